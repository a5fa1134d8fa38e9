//! Collections in a `map` database, which stores each element as a row of a sorted bucket.
//!
//! ```text
//!  format.rs   the sort keys and fields of the rows
//!  load.rs     reads the rows that a command needs
//!  write.rs    turns an edit into batches
//!  expiry.rs   sets the deadline of a collection
//!  purge.rs    deletes the elements of a large collection that has ended
//!  sweep.rs    runs purges in the background
//! ```
//!
//! This file contains the requests that they share.

mod expiry;
pub(crate) mod format;
mod load;
mod purge;
pub(crate) mod sweep;
mod write;

use std::time::Duration;

use atoll_client::{
    BucketId, Client, ConsistencyLevel, ContextToken, Interval, Operation, Options, Range,
    RangeContent, RangePage, Receipt, Row, RowChange, RowValue, Ttl, WriteReply,
};
use atoll_wire::limits::{ROW_BATCH_BYTES_MAX, ROWS_MAX};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    DatabaseHandle,
    history::{ConnectionHistory, Repetition},
    now_ms,
};
use crate::redis::error::{RedisError, RedisResult};
use format::{ELEMENTS, Generation, HEAD, Head, TRIM_POINT};
pub(super) use load::{LoadBudget, StoredRows};
pub(super) use write::RowsOutcome;

/// The rows of one key, with the options of the current command.
#[derive(Clone)]
pub(super) struct KeyRows<'a> {
    client: &'a Client,
    bucket: BucketId,
    bucket_ttl: Option<Duration>,
    key: &'a Bytes,
    options: Options,
    /// The latest generation that the command has seen.
    generation: Generation,
    history: &'a Mutex<ConnectionHistory>,
    sequence: u64,
}

/// A paged read in progress.
struct RowScan {
    /// The range at its next page, or `None` at its end.
    remaining: Option<Range>,
    /// A page that has been read but not returned yet.
    pending: Option<RangePage>,
}

impl DatabaseHandle<'_> {
    pub(super) fn rows<'a>(&'a self, key: &'a Bytes) -> KeyRows<'a> {
        let mut options = self.options.clone();
        if options.max_staleness.is_some() {
            options.quorum.sloppy = None; // A read with a bound is always strict.
        }
        KeyRows {
            client: &self.gateway.client,
            bucket: self.bucket,
            bucket_ttl: if let Ttl::For(ttl) = self.default_ttl { Some(ttl) } else { None },
            key,
            options,
            generation: Generation::FIRST,
            history: self.history,
            sequence: self.sequence,
        }
    }
}

impl RowScan {
    fn new(range: Range) -> RowScan {
        RowScan { remaining: Some(range), pending: None }
    }

    /// Reads the next page, with at most `limit` rows. Returns `None` at the end of the range or if
    /// the limit is 0. The page that [`KeyRows::open`] has read ignores the limit.
    async fn next(&mut self, rows: &KeyRows<'_>, limit: usize) -> RedisResult<Option<RangePage>> {
        if self.pending.is_some() {
            return Ok(self.pending.take());
        }
        let Some(range) = self.remaining.take_if(|_| limit > 0) else { return Ok(None) };
        let range = range.limit(limit.min(ROWS_MAX));
        let page = Box::pin(rows.page(&range)).await?;
        self.remaining = page.next.clone().map(|next| range.page(Some(next)));
        Ok(Some(page))
    }
}

impl KeyRows<'_> {
    /// Returns the range of an interval of sort keys or indexed values in the current generation.
    fn range(&self, interval: &Interval) -> Range {
        Range::intervals(vec![self.generation.scope(interval)])
    }

    /// Reads the head and begins a scan of the intervals in its generation, for about `limit` rows.
    ///
    /// One request does both if the generation is the expected one. Tombstones count towards its
    /// limit, so that it stays cheap if that generation has been purged.
    async fn open(&self, intervals: &[Interval], limit: usize) -> RedisResult<(Head, RowScan)> {
        let mut generation = self.generation;
        loop {
            let mut list = vec![Interval { from: HEAD.into(), to: Some(ELEMENTS.into()) }];
            list.extend(intervals.iter().map(|interval| generation.scope(interval)));
            let range = Range::intervals(list).limit(ROWS_MAX.min(limit + 2));
            let first = range.clone().content(RangeContent::ValuesAndTombstones);
            let mut page = Box::pin(self.page(&first)).await?;
            // A long string in the head can fill a page.
            while page.next.is_some()
                && page.rows.last().is_none_or(|row| row.sort_key < TRIM_POINT)
            {
                let next = Box::pin(self.page(&first.clone().page(page.next))).await?;
                page.rows.extend(next.rows);
                page.next = next.next;
            }
            page.rows.retain(|row| row.value.as_ref().is_some_and(|value| !value.is_absent()));
            let mut head = Head::take_from(&mut page.rows, now_ms());
            if head.generation <= generation {
                head.generation = generation; // An owner may have missed the change.
                let remaining = page.next.clone().map(|next| range.page(Some(next)));
                return Ok((head, RowScan { remaining, pending: Some(page) }));
            }
            generation = head.generation;
        }
    }

    /// Reads one page, and reads it again if its quorum may have missed a write of this connection.
    async fn page(&self, range: &Range) -> RedisResult<RangePage> {
        let page = self.client.range(self.key, range, &self.options).await;
        let mut page = page.map_err(RedisError::from_read)?;
        let repetition = self.history.lock().repetition(self.bucket, self.key, &page.receipt);
        if let Some(Repetition::FromOwners(count)) = repetition {
            let mut options = self.options.clone();
            options.quorum.r = Some(ConsistencyLevel::Count(count));
            let repeated = self.client.range(self.key, range, &options).await;
            page = repeated.map_err(RedisError::from_read)?;
        } else if let Some(Repetition::Via(coordinator)) = repetition {
            let options = Options { via: Some(coordinator), ..self.options.clone() };
            match self.client.range(self.key, range, &options).await {
                Ok(repeated) => page = repeated,
                Err(_) => self.history.lock().forget_coordinator(self.bucket, self.key),
            }
        }
        self.history.lock().record_read(self.sequence, &page.receipt);
        Ok(page)
    }

    /// Reads the first `limit` rows of a range. The limit must be small, because the rows are not
    /// charged to the client's memory.
    async fn first(&self, range: Range, limit: usize) -> RedisResult<Vec<RowValue>> {
        let (mut scan, mut rows) = (RowScan::new(range), Vec::new());
        while let Some(page) = scan.next(self, limit.saturating_sub(rows.len())).await? {
            rows.extend(page.rows);
        }
        Ok(rows)
    }

    async fn head(&self) -> RedisResult<Head> {
        Ok(Head::take_from(&mut self.first(Range::rows([HEAD, TRIM_POINT]), 2).await?, now_ms()))
    }

    /// Reads the head and, if they fit in one batch with it, all elements without their values.
    async fn read_if_small(&self) -> RedisResult<(Head, Option<Vec<RowValue>>)> {
        let (head, mut scan) = self.open(&[Interval::default()], ROWS_MAX).await?;
        let mut rows = Vec::new();
        while let Some(page) = scan.next(self, ROWS_MAX.saturating_sub(rows.len())).await? {
            rows.extend(page.rows.iter().map(without_value));
        }
        Ok((head, (rows.len() < ROWS_MAX).then_some(rows)))
    }

    /// Applies the changes in as few batches as possible. Returns the number of rows that gained or
    /// lost their value.
    async fn change_all(&self, changes: &[RowChange], ttl: Ttl) -> RedisResult<i64> {
        let (options, mut done, mut count) = (self.write_options(ttl), 0, 0);
        while done < changes.len() {
            let batch = leading_batch(&changes[done..]);
            let written = Box::pin(self.client.batch(self.key, batch, &options)).await;
            let written = written.map_err(|error| match done {
                0 => RedisError::from_write(error),
                _ => RedisError::uncertain(error),
            })?;
            self.record_write(&written.receipt);
            count += i64::from(written.added) + i64::from(written.removed);
            done += batch.len();
        }
        Ok(count)
    }

    async fn change_one(&self, change: &RowChange, ttl: Ttl) -> RedisResult<WriteReply> {
        let (row, options) = (Row::new(self.key, &change.sort_key), self.write_options(ttl));
        let write = self.client.change(row, &change.operation, change.context.as_ref(), &options);
        let written = Box::pin(write).await.map_err(RedisError::from_write)?;
        self.record_write(&written.receipt);
        Ok(written)
    }

    /// Returns options that send a write to the first owner, so that concurrent writers see each
    /// other's changes in their counts and sums.
    fn write_options(&self, ttl: Ttl) -> Options {
        Options { returning: true, ttl, ..self.options.clone() }
    }

    fn record_write(&self, receipt: &Receipt) {
        let mut history = self.history.lock();
        history.set_last_row_write(self.bucket, self.key, receipt);
        history.record_write(self.sequence, receipt);
    }
}

/// Returns as many of the first changes as fit in one batch.
fn leading_batch(changes: &[RowChange]) -> &[RowChange] {
    let mut bytes = 0;
    let fitting = changes.iter().take(ROWS_MAX).take_while(|change| {
        bytes += change.sort_key.len() + change.operation.encode().len();
        bytes += change.context.as_ref().map_or(0, |context| context.as_bytes().len());
        bytes <= ROW_BATCH_BYTES_MAX
    });
    &changes[..fitting.count().max(1)]
}

/// Returns the same change for each of the rows, with the contexts that were read.
fn change_each(rows: Vec<RowValue>, operation: &Operation) -> Vec<RowChange> {
    let change = |RowValue { sort_key, context, .. }| RowChange {
        sort_key,
        operation: operation.clone(),
        context,
    };
    rows.into_iter().map(change).collect()
}

/// Copies the metadata of a row, whose slices would keep its whole page in memory.
fn without_value(row: &RowValue) -> RowValue {
    let copy = |context: &ContextToken| Bytes::copy_from_slice(context.as_bytes()).into();
    RowValue {
        sort_key: Bytes::copy_from_slice(&row.sort_key),
        value: None,
        context: row.context.as_ref().map(copy),
        expires_ms: row.expires_ms,
    }
}
