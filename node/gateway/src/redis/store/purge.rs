//! ATOLL.PURGE deletes expired keys. In `map` and strong buckets the gateway implements expiry, so
//! the nodes do not delete them.
//!
//! A strong key is deleted by compare-and-set. In a map, the removal of an lww gets a new timestamp
//! and would win against a write that its coordinator has not received. The purge therefore reads
//! all owners first and sends the removal to the first owner, like every write to an expired key. A
//! write that could not reach that owner can still be lost, which is why the gateway never purges
//! automatically.

use atoll_client::{
    ChangeCondition, ConsistencyLevel, ErrorCode, Kind, Operation, Options, QuorumRequest,
    ReadReply, ReadValue, RequestError,
};
use bytes::Bytes;
use futures_util::future::try_join_all;

use super::{DatabaseHandle, layout};
use crate::redis::error::{RedisError, RedisResult};

impl DatabaseHandle<'_> {
    /// Deletes those of `keys` that had expired by `cutoff_ms` and returns their number.
    pub(crate) async fn purge(&self, keys: &[Bytes], cutoff_ms: i64) -> RedisResult<usize> {
        let quorum = match self.kind {
            Kind::Strong => QuorumRequest::default(),
            Kind::Map => QuorumRequest {
                r: Some(ConsistencyLevel::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            },
            _ => return Ok(0),
        };
        let store = DatabaseHandle {
            options: Options { quorum, via: None, ..self.options.clone() },
            ..*self
        };
        let loaded = store.load(keys.iter().collect()).await?;
        let expired = loaded.reads.iter().filter(|(_, read)| {
            layout::entry_from_read(read)
                .and_then(|entry| entry.expires_ms)
                .is_some_and(|end| end <= cutoff_ms)
        });
        let deleted =
            try_join_all(expired.map(|(key, read)| store.delete_if_unchanged(key, read))).await?;
        Ok(deleted.into_iter().map(usize::from).sum())
    }

    async fn delete_if_unchanged(&self, key: &Bytes, read: &ReadReply) -> RedisResult<bool> {
        let mut options = self.options.clone();
        let (operation, context) = if let ReadValue::Strong { revision, .. } = read.value {
            options.only_if = ChangeCondition::Revision(revision);
            (Operation::Clear, None)
        } else {
            let Some(removal) = layout::purge(&read.value) else { return Ok(false) };
            options.returning = true; // routes the write to the first owner
            (removal, read.context.as_ref())
        };
        match self.gateway.client.change(key, &operation, context, &options).await {
            Ok(_) => Ok(true),
            Err(RequestError::Failed(failure)) if failure.code == ErrorCode::ConditionNotMet => {
                Ok(false)
            }
            Err(error) => Err(RedisError::from_write(error)),
        }
    }
}
