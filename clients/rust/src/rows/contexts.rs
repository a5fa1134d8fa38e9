//! The read that precedes the puts of a batch, so that they do not create siblings.

use std::collections::BTreeMap;

use atoll_antientropy::{ContextToken, Kind, Operation};
use atoll_wire::limits::ROWS_MAX;
use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::{
    Client, MissedOwners, Options, PrewriteRead, Range, RequestError, Row, RowChange,
    prewrite_read::is_quorum_error,
};

/// The number of rows that are read at once if they must be read individually.
const CONCURRENT_READS: usize = 32;

impl Client {
    /// Gives each put without a context the current context of its row, as [`PrewriteRead`] does
    /// for a single put. [`Client::batch`] then replaces the current values. A put with an empty
    /// context stays blind. Returns whether the read has missed owners.
    ///
    /// # Errors
    /// See [`PrewriteRead::perform`]. Nothing is written.
    pub async fn read_batch_contexts(
        &self,
        key: &[u8],
        changes: &mut [RowChange],
        options: &Options,
    ) -> Result<Option<MissedOwners>, RequestError> {
        let kind = self.sorted_bucket(options).await?.definition().kind;
        let mut puts: Vec<&mut RowChange> = changes
            .iter_mut()
            .filter(|put| put.context.is_none() && matches!(put.operation, Operation::Put { .. }))
            .collect();
        // The batch itself reports a wrong kind or size.
        if !matches!(kind, Kind::Register | Kind::Lww) || !(1..=ROWS_MAX).contains(&puts.len()) {
            return Ok(None);
        }
        let range = Range::rows(puts.iter().map(|put| &put.sort_key));
        match self.contexts_in(key, range, options).await {
            Ok(mut contexts) => {
                puts.into_iter().for_each(|put| put.context = contexts.remove(&put.sort_key));
                return Ok(None);
            }
            // Unlike a range read, a get can count fallbacks.
            Err(error) if is_quorum_error(&error) => {}
            Err(error) => return Err(error),
        }
        let mut missed = None;
        for puts in puts.chunks_mut(CONCURRENT_READS) {
            let reads: Vec<_> = puts
                .iter()
                .map(|put| self.read_before_put(Row::new(key, &put.sort_key), options))
                .collect();
            for (read, put) in try_join_all(reads).await?.into_iter().zip(puts) {
                (put.context, missed) = (read.context, missed.or(read.missed));
            }
        }
        Ok(missed)
    }

    async fn read_before_put(
        &self,
        row: Row,
        options: &Options,
    ) -> Result<PrewriteRead, RequestError> {
        let row = &row;
        let read = |options: Options| async move { self.read_after(row, None, &options).await };
        PrewriteRead::perform(options, read).await
    }

    async fn contexts_in(
        &self,
        key: &[u8],
        mut range: Range,
        options: &Options,
    ) -> Result<BTreeMap<Bytes, ContextToken>, RequestError> {
        let mut contexts = BTreeMap::new();
        loop {
            let page = self.range(key, &range, options).await?;
            // Copies, because a slice would keep the values of its page in memory.
            contexts.extend(page.rows.into_iter().filter_map(|row| {
                let context = Bytes::copy_from_slice(row.context?.as_bytes());
                Some((Bytes::copy_from_slice(&row.sort_key), ContextToken::from(context)))
            }));
            if page.next.is_none() {
                return Ok(contexts);
            }
            range.page = page.next;
        }
    }
}
