//! Collections in a `map` database, which stores each element as a row of a sorted bucket.
//!
//! ```text
//!  format.rs   the sort keys and fields of the rows
//!  load.rs     reads the rows that a command needs
//!  sweep.rs    runs purges in the background
//! ```
//!
//! This file writes edits as batches, sets the deadline of a collection, and purges the elements of
//! a large collection that has ended.

pub(crate) mod format;
mod load;
pub(crate) mod sweep;

use std::time::Duration;

use atoll_client::{
    BucketId, Client, ConsistencyLevel, ContextToken, ErrorCode, Interval, Kind, Operation,
    Options, Range, RangeContent, RangePage, ReadReply, Receipt, RequestError, Row, RowChange,
    RowValue, Ttl, WriteReply, row_key,
};
use atoll_wire::{
    limits::{ROW_BATCH_BYTES_MAX, ROWS_MAX},
    millis_i64,
};
use bytes::Bytes;
use format::{ELEMENTS, Generation, HEAD, Head, TRIM_POINT};
use itertools::Itertools;
pub(super) use load::{LoadBudget, StoredRows};
use parking_lot::Mutex;

use super::{
    DatabaseHandle,
    history::{ConnectionHistory, Repetition},
    layout, now_ms,
};
use crate::redis::{
    arguments::integer,
    error::{RedisError, RedisResult},
    keys::{CollectionType, KeyEdit},
};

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
        if options.downgrade_after.is_some()
            && self.history.lock().last_write(self.bucket, key).is_some()
        {
            options.downgrade_after = None; // A connection always reads its own writes.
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
            if generation == Generation::FIRST && intervals[0].from.is_empty() {
                list[0].to = list.remove(1).to; // No row lies between them, so one seek suffices.
            }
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
            let mut head = Head::take_from(&mut page.rows, now_ms(self.client));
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
        let mut page = self
            .client
            .range(self.key, range, &self.options)
            .await
            .map_err(RedisError::from_read)?;
        let mut repetition = self.history.lock().repetition(self.bucket, self.key, &page.receipt);
        if let Some(Repetition::FromOwners { count, coordinator }) = repetition {
            let mut options = self.options.clone();
            options.quorum.r = Some(ConsistencyLevel::Count(count));
            match self.client.range(self.key, range, &options).await {
                Err(error)
                    if matches!(error, RequestError::Quorum(_))
                        || error.code() == Some(ErrorCode::BadQuorum) =>
                {
                    repetition = Some(Repetition::Via(coordinator));
                }
                repeated => page = repeated.map_err(RedisError::from_read)?,
            }
        }
        if let Some(Repetition::Via(coordinator)) = repetition {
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
        let mut scan = RowScan::new(range);
        let mut rows = Vec::new();
        while let Some(page) = scan.next(self, limit.saturating_sub(rows.len())).await? {
            rows.extend(page.rows);
        }
        Ok(rows)
    }

    async fn head(&self) -> RedisResult<Head> {
        Ok(Head::take_from(
            &mut self.first(Range::rows([HEAD, TRIM_POINT]), 2).await?,
            now_ms(self.client),
        ))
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
        let options = self.write_options(ttl);
        let mut done = 0;
        let mut count = 0;
        while done < changes.len() {
            let batch = leading_batch(&changes[done..]);
            let written =
                Box::pin(self.client.batch(self.key, batch, &options)).await.map_err(|error| {
                    match done {
                        0 => RedisError::from_write(error),
                        _ => RedisError::uncertain(error),
                    }
                })?;
            self.record_write(&written.receipt);
            count += i64::from(written.added) + i64::from(written.removed);
            done += batch.len();
        }
        Ok(count)
    }

    async fn change_one(&self, change: &RowChange, ttl: Ttl) -> RedisResult<WriteReply> {
        let row = Row::new(self.key, &change.sort_key);
        let options = self.write_options(ttl);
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

// The expiry of collections, which takes effect in one of two ways.
//
// - If the collection fits in one batch when its deadline is set, the head stores the deadline.
//   The head and all rows get it as their time to live, and so does each row that is inserted
//   later. The nodes hide and delete them without a gateway.
// - Otherwise the trim point stores the deadline, and no row has a time to live, so that changing
//   the deadline costs one write. The deadline [ends the generation](super::purge).
//
// In the first case, an insertion can race with a change of the deadline. The insertion reads the
// head again after its write, and the change reads the rows again after its write, so one of them
// corrects the new row. An insertion that saw no deadline skips this read, and its row can
// therefore outlive a concurrently set deadline, as it would survive a concurrent delete.
//
// If a collection becomes large after its deadline was set, an insertion copies the deadline to
// the trim point, so that later commands need not pass over the expired rows. The copy has its own
// field and cannot overwrite a concurrent change. A change reads the trim point after it has
// written the head, and the insertion does the opposite, so one of them removes an outdated copy.

/// The maximum number of times that a command corrects the time to live of its rows. If the
/// deadline keeps changing, the commands that change it find these rows themselves.
const CORRECTIONS_MAX: usize = 4;

/// The average number of inserted rows between two checks of the size of an expiring collection.
const ROWS_PER_SIZE_CHECK: usize = 256;

impl KeyRows<'_> {
    /// Like [`KeyRows::set_deadline`], for a command that names the deadline. It counts only
    /// owners, because a change that arrives after the old deadline has no effect.
    async fn change_deadline(&self, mut head: Head, end: Option<i64>) -> RedisResult<bool> {
        let strict = self.strict();
        if head.large_deadline.is_some() {
            let current = strict.head().await?;
            if current.generation >= head.generation {
                head = current;
            }
        }
        strict.set_deadline(head, end).await
    }

    /// Applies idempotent changes that give rows this expiry time, which needs a majority of the
    /// owners. If the bucket's time to live has called for it, the nodes otherwise extend the rows
    /// by that time themselves, so that the insertion stays available.
    async fn change_expiry(&self, changes: &[RowChange], end: Option<u64>) -> RedisResult {
        match self.change_all(changes, end.map_or(Ttl::Forever, Ttl::Until)).await {
            Err(_) if self.may_extend() && end.is_some() => {
                self.change_all(changes, Ttl::BucketDefault).await.map(drop)
            }
            outcome => outcome.map(drop),
        }
    }

    /// Returns true if the command sets a deadline only because the bucket has a time to live.
    fn may_extend(&self) -> bool {
        self.bucket_ttl.is_some() && self.options.quorum.sloppy != Some(false)
    }

    /// Sets or removes the deadline. Returns false if the collection no longer exists.
    async fn set_deadline(&self, head: Head, end: Option<i64>) -> RedisResult<bool> {
        let (head, rows) =
            if head.large_deadline.is_some() { (head, None) } else { self.read_if_small().await? };
        if head.generation != self.generation {
            return Ok(false);
        }
        let Some(rows) = rows.filter(|_| head.large_deadline.is_none()) else {
            let rows_expire =
                head.large_deadline.is_some_and(|old| old.rows_expire) || head.expires_ms.is_some();
            return self.set_large_deadline(head, end, rows_expire).await;
        };
        let mut changes = RowChange::for_each(rows, &Operation::Touch);
        changes.push(head.change_small_deadline(end));
        self.change_expiry(&changes, end.map(i64::unsigned_abs)).await?;
        self.correct_concurrent_rows(end).await.map_err(RedisError::after_write)
    }

    /// Applies a new deadline to the rows that were inserted while it was being set.
    async fn correct_concurrent_rows(&self, end: Option<i64>) -> RedisResult<bool> {
        let (head, rows) = self.read_if_small().await?;
        if head.generation != self.generation {
            return Ok(false);
        }
        let Some(mut rows) = rows else { return self.set_large_deadline(head, end, true).await };
        let exists = !rows.is_empty();
        rows.retain(|row| row.expires_ms != head.expires_ms);
        if !rows.is_empty() {
            let changes = RowChange::for_each(rows, &Operation::Touch);
            self.change_expiry(&changes, head.expires_ms).await?;
            self.follow_head(&changes, head.expires_ms).await?;
        }
        Ok(exists)
    }

    /// Corrects rows that were inserted with this expiry time if the deadline has changed since.
    async fn confirm_expiry(
        &self,
        inserted: Vec<RowChange>,
        expires_ms: Option<u64>,
    ) -> RedisResult {
        if expires_ms.is_none() {
            return Ok(());
        }
        let touches = inserted
            .into_iter()
            .map(|row| RowChange::new(row.sort_key, Operation::Touch))
            .collect_vec();
        Box::pin(self.follow_head(&touches, expires_ms)).await.map_err(RedisError::after_write)?;
        if rand::random_range(0..ROWS_PER_SIZE_CHECK) < touches.len() {
            Box::pin(self.copy_deadline_if_large()).await.map_err(RedisError::after_write)?;
        }
        Ok(())
    }

    /// Copies the head's deadline to the trim point if the collection has become large.
    async fn copy_deadline_if_large(&self) -> RedisResult {
        let elements = self.range(&Interval::default()).content(RangeContent::SortKeys);
        if self.first(elements, ROWS_MAX).await?.len() < ROWS_MAX {
            return Ok(());
        }
        let head = self.head().await?;
        let is_needed = head.large_deadline.is_none() && head.generation == self.generation;
        let Some(end) = head.small_deadline_ms.filter(|_| is_needed) else { return Ok(()) };
        self.change_all(&[head.change_copied_deadline(Some(end))], Ttl::Forever).await?;
        let head = self.head().await?;
        if head.small_deadline_ms != Some(end) && head.generation == self.generation {
            self.change_all(&[head.change_copied_deadline(None)], Ttl::Forever).await?;
        }
        Ok(())
    }

    /// Repeats `touches` until the expiry time that they have `written` is that of the head.
    async fn follow_head(&self, touches: &[RowChange], mut written: Option<u64>) -> RedisResult {
        for _ in 0..CORRECTIONS_MAX {
            let current = self.head().await?.expires_ms;
            // A head that has just expired must not make the rows permanent.
            let has_passed = written.is_some_and(|end| end <= now_ms(self.client).unsigned_abs());
            if current == written || (current.is_none() && has_passed) {
                break;
            }
            self.change_expiry(touches, current).await?;
            written = current;
        }
        Ok(())
    }

    /// Sets the deadline in the trim point. If `rows_expire`, their time to live is removed first.
    /// The old deadline applies until then, so an interruption leaves no partial collection.
    async fn set_large_deadline(
        &self,
        mut head: Head,
        end: Option<i64>,
        rows_expire: bool,
    ) -> RedisResult<bool> {
        let old = head.deadline_ms();
        let has_expired = || old.is_some_and(|old| old <= now_ms(self.client));
        let mut rows_still_expire = false;
        if rows_expire && !has_expired() {
            self.change_all(&[head.change_large_deadline(old, true)], Ttl::Forever).await?;
            self.change_all(&[head.change_small_deadline(None)], Ttl::Forever).await?;
            head = self.head().await?;
            head.generation = self.generation;
            let mut scan = RowScan::new(self.range(&Interval::default()));
            while !has_expired()
                && let Some(mut page) = scan.next(self, ROWS_MAX).await?
            {
                page.rows.retain(|row| row.expires_ms.is_some());
                let touches = RowChange::for_each(page.rows, &Operation::Touch);
                match self.change_all(&touches, Ttl::Forever).await {
                    Ok(_) => {}
                    // As in `change_expiry`. The extended rows outlast the new deadline.
                    Err(_) if self.may_extend() => {
                        self.change_all(&touches, Ttl::BucketDefault).await?;
                        rows_still_expire = true;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        if has_expired() {
            return Ok(false);
        }
        self.change_all(&[head.change_large_deadline(end, rows_still_expire)], Ttl::Forever)
            .await?;
        if has_expired() {
            return Err(RedisError::uncertain(
                "the key expired while its expiry was being changed, and may have lost elements",
            ));
        }
        Ok(true)
    }
}

// The end of a large collection, which has too many elements to delete within a command.
//
// Each element belongs to a [`Generation`], and the key's trim point names the current one. A
// generation ends when its deadline passes or a delete raises the number. Writers then use the
// next one at once. A purge deletes the earlier generations, and cannot conflict with the writers.
//
// The number and the deadline share a row, so any copy that shows either of them hides the old
// elements. The first writer and the purge both raise the number, after which a delayed extension
// of the deadline has no effect.
//
// A purge gives the trim point of an empty key a time to live, after which the key is *reset* to
// the first generation. An insertion removes that time to live after it has written its rows, and
// the purge looks for rows after it has set it, so one of them notices the other. A write shortly
// before a reset waits for it, so that no two writers use different generations.

/// The time to live of the trim point of an empty key. Meanwhile, reads skip the tombstones of the
/// old elements, and [sweeps](super::sweep) delete the elements of delayed writes.
const RESET_DELAY: Duration = Duration::from_secs(24 * 3600);

impl KeyRows<'_> {
    /// Ends the head's generation, which hides its elements, and tries to delete them.
    async fn delete_generation(&self, head: &Head) -> RedisResult {
        self.change_one(&head.raise(head.generation.next()), Ttl::Forever).await?;
        if let Err(cause) = self.purge().await {
            tracing::debug!("a sweep will purge a deleted collection: {cause}");
        }
        Ok(())
    }

    /// Deletes the elements of all generations that have ended. After a failure, the remaining ones
    /// are still hidden, and the next purge deletes them.
    async fn purge(&self) -> RedisResult {
        let rows = self.strict();
        let Head { generation, has_expired, reset_ms, .. } = rows.trim_point().await?;
        if generation == Generation::FIRST {
            return Ok(());
        }
        if has_expired {
            rows.change_one(&generation.raise(), Ttl::Forever).await?;
        }
        let from = Generation::FIRST.prefix(b"");
        let to = generation.prefix(b"");
        let mut scan = RowScan::new(Range::between(from, to).content(RangeContent::BeforeRemoval));
        while let Some(page) = scan.next(&rows, ROWS_MAX).await? {
            if rows.trim_point().await?.generation < generation {
                return Ok(()); // The key has been reset, so the page may contain new elements.
            }
            rows.change_all(&RowChange::for_each(page.rows, &Operation::Clear), Ttl::BucketDefault)
                .await?;
        }
        rows.schedule_reset(generation, reset_ms.is_some()).await
    }

    /// Ensures that the trim point has a time to live exactly if the key has no elements.
    async fn schedule_reset(&self, current: Generation, mut is_scheduled: bool) -> RedisResult {
        let elements = Range::starting_at(current.prefix(b"")).content(RangeContent::BeforeRemoval);
        if !is_scheduled && self.first(elements.clone(), 1).await?.is_empty() {
            self.change_one(&current.raise(), Ttl::For(RESET_DELAY)).await?;
            is_scheduled = true;
        }
        if is_scheduled && !self.first(elements, 1).await?.is_empty() {
            self.change_one(&current.raise(), Ttl::Forever).await?;
        }
        Ok(())
    }

    /// Reads the trim point, including every acknowledged change of it.
    async fn trim_point(&self) -> RedisResult<Head> {
        // The first read has the necessary quorum but no values. The second one covers its result.
        let range = Range::rows([TRIM_POINT]).content(RangeContent::BeforeRemoval);
        let context = self.first(range, 1).await?.pop().and_then(|row| row.context);
        let Some(context) = context else { return Ok(Head::default()) };
        let record_key = row_key::encode(self.key, TRIM_POINT);
        let ReadReply { value, context, expires_ms, .. } = self
            .client
            .read_in_session(&record_key, &context, &self.options)
            .await
            .map_err(RedisError::from_read)?;
        let row = RowValue { sort_key: TRIM_POINT.into(), value: Some(value), context, expires_ms };
        Ok(Head::take_from(&mut vec![row], now_ms(self.client)))
    }

    /// Returns a handle whose writes count only owners, and whose reads before a removal overlap
    /// with these writes at any R.
    fn strict(&self) -> Self {
        let mut strict = self.clone();
        let quorum = &mut strict.options.quorum;
        (quorum.r, quorum.pr, quorum.pw, quorum.sloppy) = (None, None, None, Some(false));
        strict
    }
}

// Applies the edit of a command to the rows of its key.

/// The result of [`KeyRows::apply`].
pub(crate) enum RowsOutcome {
    /// The edit is complete. The number, if any, is the coordinator's count or sum for the reply.
    Done(Option<i64>),
    /// The caller must still apply the edit to the string in the head.
    EditString {
        /// True if a collection has been deleted for it.
        has_deleted: bool,
    },
}

impl KeyRows<'_> {
    /// Applies an edit as far as it concerns a collection.
    pub(crate) async fn apply(
        mut self,
        edit: &KeyEdit,
        stored: &StoredRows,
    ) -> RedisResult<RowsOutcome> {
        let has_elements = stored.collection_type.is_some();
        let inserts = matches!(edit, KeyEdit::Insert(..) | KeyEdit::IncrementField(..));
        let mut head = stored.head.clone();
        self.generation = head.generation;
        if !has_elements && head.deadline_ms().is_some() && !(inserts && self.bucket_ttl.is_some())
        {
            // The deadline has outlived the last element and must not apply to a new value.
            self.change_all(&head.remove_deadlines(), Ttl::BucketDefault).await?;
            head = Head::default();
        }
        let number = match edit {
            KeyEdit::Insert(collection_type, new) => {
                let insert = |(name, value): (&Bytes, &Bytes)| {
                    let has_counter = stored.elements.get(name).is_some_and(|old| old.has_counter);
                    let operation = format::insertion(
                        self.generation,
                        *collection_type,
                        name,
                        value,
                        has_counter,
                    );
                    stored.change(*collection_type, name, operation)
                };
                let changes = new.iter().map(insert).collect_vec();
                let expires_ms = self.expiry_of_new_rows(head, has_elements).await?;
                let added = self.change_all(&changes, self.insertion_ttl(expires_ms)).await?;
                self.confirm_expiry(changes, expires_ms).await?;
                Some(added)
            }
            KeyEdit::IncrementField(name, by) => {
                let increment = layout::blind_increment(Kind::Map, *by);
                let change = stored.change(CollectionType::Hash, name, increment);
                let expires_ms = self.expiry_of_new_rows(head, has_elements).await?;
                // An existing field keeps its expiry time, which only a majority may change.
                let mut rows = self.clone();
                rows.options.keep_ttl = expires_ms.is_some();
                let after = rows.change_one(&change, self.insertion_ttl(expires_ms)).await?.after;
                self.confirm_expiry(vec![change], expires_ms).await?;
                after.and_then(|after| integer(&layout::string_in_map(&after.value)?).ok())
            }
            KeyEdit::Remove(collection_type, names) => {
                let changes = names
                    .iter()
                    .map(|name| stored.change(*collection_type, name, Operation::Clear))
                    .collect_vec();
                Some(self.change_all(&changes, Ttl::BucketDefault).await?)
            }
            KeyEdit::Expire(end) if has_elements => {
                let extends = head.deadline_ms().is_some_and(|old| end.is_none_or(|new| old < new));
                let exists = Box::pin(self.change_deadline(head, *end)).await?;
                (extends && !exists).then_some(0)
            }
            KeyEdit::Set(..) | KeyEdit::Delete | KeyEdit::Expire(_) | KeyEdit::Increment(_) => {
                // A string can hide elements, which must not appear when it is deleted.
                if has_elements || (stored.is_string && matches!(edit, KeyEdit::Delete)) {
                    Box::pin(self.delete_collection()).await?;
                }
                return Ok(RowsOutcome::EditString { has_deleted: has_elements });
            }
        };
        let may_be_reset = !has_elements || stored.head.reset_ms.is_some();
        if inserts && may_be_reset && self.generation > Generation::FIRST {
            self.change_one(&stored.head.raise(self.generation), Ttl::Forever)
                .await
                .map_err(RedisError::after_write)?;
        }
        Ok(RowsOutcome::Done(number))
    }

    /// Applies the bucket's time to live, if any, and returns the expiry time for inserted rows.
    async fn expiry_of_new_rows(&self, head: Head, exists: bool) -> RedisResult<Option<u64>> {
        let Some(ttl) = self.bucket_ttl else { return Ok(head.expires_ms) };
        let end = now_ms(self.client).saturating_add(millis_i64(ttl));
        if exists && head.deadline_ms().is_none_or(|old| old >= end) {
            return Ok(head.expires_ms);
        }
        Box::pin(self.set_deadline(head, Some(end))).await?;
        Ok(self.head().await?.expires_ms)
    }

    fn insertion_ttl(&self, expires_ms: Option<u64>) -> Ttl {
        match expires_ms {
            Some(end) => Ttl::Until(end),
            None if self.bucket_ttl.is_some() => Ttl::Forever,
            None => Ttl::BucketDefault, // An explicit value would cost the coordinator a read.
        }
    }

    /// Deletes all elements and the deadline. A collection that needs several batches first ends
    /// its generation, so that no client sees a part of it.
    async fn delete_collection(&self) -> RedisResult {
        let (head, rows) = self.read_if_small().await?;
        let Some(rows) = rows else { return self.delete_generation(&head).await };
        let mut changes = RowChange::for_each(rows, &Operation::Clear);
        changes.extend(head.remove_deadlines());
        self.change_all(&changes, Ttl::BucketDefault).await.map(drop)
    }
}

impl StoredRows {
    fn change(&self, of: CollectionType, name: &[u8], operation: Operation) -> RowChange {
        let context = self.elements.get(name).and_then(|element| element.context.clone());
        let sort_key = self.head.generation.prefix(&format::sort_key(of, name));
        RowChange { sort_key, operation, context }
    }
}
