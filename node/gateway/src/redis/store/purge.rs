//! ATOLL.PURGE: deleting expired keys. In `map` and strong buckets expiry is the door's own, so no node does that.
//!
//! A strong key goes by compare-and-set. In a map the removal of an lww is stamped anew, and would win against a write that its
//! coordinator has not heard of. So all owners are read first, and the removal goes to the first owner, as every write to an
//! expired key does. A write that could not reach that owner can still lose, which is why no door purges unasked.

use atoll_client::{
    Condition, ErrorCode, Kind, Level, Operation, Options, QuorumRequest, ReadReply, Reading,
    RequestError,
};
use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{Store, layout};
use crate::redis::error::{Error, Result};

impl Store<'_> {
    /// Deletes those of a few keys that had expired by `by_ms`, and counts them.
    pub(crate) async fn purge(&self, keys: &[Bytes], by_ms: i64) -> Result<usize> {
        let quorum = match self.kind {
            Kind::Strong => QuorumRequest::default(),
            Kind::Map => QuorumRequest {
                r: Some(Level::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            },
            _ => return Ok(0),
        };
        let store =
            Store { options: Options { quorum, via: None, ..self.options.clone() }, ..*self };
        let loaded = store.load(keys.iter().collect()).await?;
        let expired = loaded.reads.iter().filter(|(_, read)| {
            layout::entry(read).and_then(|entry| entry.expires_ms).is_some_and(|end| end <= by_ms)
        });
        let deleted =
            try_join_all(expired.map(|(key, read)| store.delete_as_read(key, read))).await?;
        Ok(deleted.into_iter().map(usize::from).sum())
    }

    async fn delete_as_read(&self, key: &Bytes, read: &ReadReply) -> Result<bool> {
        let mut options = self.options.clone();
        let (operation, seen) = if let Reading::Strong { revision, .. } = read.reading {
            options.only_if = Condition::Revision(revision);
            (Operation::Clear, None)
        } else {
            let Some(removal) = layout::purge(&read.reading) else { return Ok(false) };
            options.returning = true; // to the first owner
            (removal, read.context.as_ref())
        };
        match self.door.client.change(key, &operation, seen, &options).await {
            Ok(_) => Ok(true),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::ConditionNotMet => {
                Ok(false)
            }
            Err(error) => Err(Error::of_write(error)),
        }
    }
}
