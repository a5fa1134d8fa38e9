//! Bulk reads and replacements of whole sets, each of which takes its own requests.

use std::sync::atomic::Ordering::Relaxed;

use atoll_antientropy::{Kind, Operation, ReadValue};
use bytes::Bytes;
use futures_util::future::join_all;

use super::{BulkClient, backoff::Backoff, plan::difference};
use crate::{
    Options, ReadReply, RequestError, Ttl, WriteReply,
    export::{ExportEntry, ExportValue},
};

/// The number of sets in a batch. Each can take about 10 MB.
const BATCH_SETS: usize = 8;

impl BulkClient {
    /// Reads whole sets, as [`Client::read`](crate::Client::read) does. The outcomes are in the
    /// order of the keys.
    pub async fn read_sets(&self, keys: &[Bytes]) -> Vec<Result<ReadReply, RequestError>> {
        let reads: Vec<_> = keys.iter().map(|key| self.read_set(key)).collect();
        join_all(reads).await
    }

    /// Like [`BulkClient::replace`], for entries that are whole sets.
    pub async fn replace_sets(
        &self,
        entries: &[ExportEntry],
    ) -> Vec<Result<Option<WriteReply>, RequestError>> {
        let writes: Vec<_> = entries.iter().map(|entry| self.replace_set(entry)).collect();
        join_all(writes).await
    }

    async fn read_set(&self, key: &[u8]) -> Result<ReadReply, RequestError> {
        self.read_keys_max.store(BATCH_SETS, Relaxed);
        let mut backoff = Backoff::new();
        loop {
            match self.client.read_set(key, None, &self.options).await {
                Err(error) if backoff.allows(&error) => backoff.wait(&self.client.random).await,
                outcome => return outcome,
            }
        }
    }

    async fn replace_set(&self, entry: &ExportEntry) -> Result<Option<WriteReply>, RequestError> {
        let read = self.read_set(&entry.key).await?;
        let (ReadValue::Set(current), ExportValue::Set(target)) = (&read.value, &entry.value)
        else {
            return Err(RequestError::OtherKind(Kind::Set));
        };
        let kept = if read.expires_ms == entry.expires_ms { &current[..] } else { &[] };
        // The addition comes first, so that an invalid element removes nothing.
        let steps = [
            difference(target, kept).map(Operation::Add),
            difference(current, target).map(Operation::Remove),
        ];
        let options = Options {
            ttl: entry.expires_ms.map_or(self.options.ttl, Ttl::Until),
            ..self.options.clone()
        };
        let (mut written, mut backoff) = (None, Backoff::new());
        for step in steps.into_iter().flatten() {
            written = loop {
                match self.client.change_set(&entry.key, &step, None, None, &options).await {
                    Err(error) if backoff.allows(&error) => backoff.wait(&self.client.random).await,
                    Err(error) if written.is_some() => {
                        return Err(crate::sets::partly_applied(error));
                    }
                    outcome => break Some(outcome?),
                }
            };
        }
        Ok(written)
    }
}
