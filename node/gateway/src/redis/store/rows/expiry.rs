//! The expiry of collections. The deadline is a field of the head, and takes effect in one of two
//! ways.
//!
//! - If the collection fits in one batch when its deadline is set, the head and all rows get the
//!   deadline as their time to live, and so does each row that is inserted later. The nodes hide
//!   and delete them without a gateway.
//! - Otherwise no row has a time to live, so that changing the deadline costs one write. After the
//!   deadline, gateways hide the rows and [purge](super::purge) them.
//!
//! In the first case, an insertion can race with a change of the deadline. The insertion reads the
//! head again after its write, and the change reads the rows again after its write, so one of them
//! corrects the new row. An insertion that saw no deadline skips this read, and its row can
//! therefore outlive a concurrently set deadline, as it would survive a concurrent delete.

use atoll_client::{Operation, Range, RangeContent, RowChange, RowValue, Ttl, row_key};
use atoll_wire::limits::ROWS_MAX;
use bytes::Bytes;

use super::{
    KeyRows, RowScan, change_each,
    format::{HEAD, Head},
    purge::{self, ExpiredCollection},
};
use crate::redis::{
    error::{RedisError, RedisResult},
    store::now_ms,
};

/// The maximum number of times that a command corrects the time to live of its rows. If the
/// deadline keeps changing, the commands that change it find these rows themselves.
const CORRECTIONS_MAX: usize = 4;

/// The maximum number of purges before one write.
const PURGES_MAX: usize = 4;

impl KeyRows<'_> {
    /// Sets or removes the deadline. Returns false if the collection no longer exists.
    pub(super) async fn set_deadline(&self, head: Head, end: Option<i64>) -> RedisResult<bool> {
        let is_large = |head: &Head| head.deadline.is_some() && head.expires_ms.is_none();
        let (head, rows) =
            if is_large(&head) { (head, None) } else { self.read_if_small().await? };
        let Some(rows) = rows.filter(|_| !is_large(&head)) else {
            let is_converting = head.deadline.as_ref().is_some_and(|old| old.is_converting);
            let rows_expire = is_converting || head.expires_ms.is_some();
            return self.set_large_deadline(head, end, rows_expire).await;
        };
        let mut changes = change_each(rows, &Operation::Touch);
        changes.push(head.change_deadline(end, false));
        self.change_all(&changes, ttl(end.map(i64::unsigned_abs))).await?;
        self.correct_concurrent_rows(end).await.map_err(RedisError::after_write)
    }

    /// Applies a new deadline to the rows that were inserted while it was being set.
    async fn correct_concurrent_rows(&self, end: Option<i64>) -> RedisResult<bool> {
        let (head, rows) = self.read_if_small().await?;
        let Some(mut rows) = rows else { return self.set_large_deadline(head, end, true).await };
        let exists = !rows.is_empty();
        rows.retain(|row| row.expires_ms != head.expires_ms);
        if !rows.is_empty() {
            let changes = change_each(rows, &Operation::Touch);
            self.change_all(&changes, ttl(head.expires_ms)).await?;
            self.follow_head(&changes, head.expires_ms).await?;
        }
        Ok(exists)
    }

    /// Corrects rows that were inserted with this expiry time if the deadline has changed since.
    pub(super) async fn confirm_expiry(
        &self,
        inserted: Vec<RowChange>,
        expires_ms: Option<u64>,
    ) -> RedisResult<()> {
        if expires_ms.is_none() {
            return Ok(());
        }
        let touch = |row: RowChange| RowChange::new(row.sort_key, Operation::Touch);
        let touches: Vec<_> = inserted.into_iter().map(touch).collect();
        Box::pin(self.follow_head(&touches, expires_ms)).await.map_err(RedisError::after_write)
    }

    /// Repeats `touches` until the expiry time that they have `written` is that of the head.
    async fn follow_head(
        &self,
        touches: &[RowChange],
        mut written: Option<u64>,
    ) -> RedisResult<()> {
        for _ in 0..CORRECTIONS_MAX {
            let current = self.head().await?.expires_ms;
            // A head that has just expired must not make the rows permanent.
            let has_passed = written.is_some_and(|end| end <= now_ms().unsigned_abs());
            if current == written || (current.is_none() && has_passed) {
                break;
            }
            self.change_all(touches, ttl(current)).await?;
            written = current;
        }
        Ok(())
    }

    /// Sets the deadline in the head alone. If `rows_expire`, their time to live is removed first.
    /// The old deadline applies until then, so an interruption leaves no partial collection.
    async fn set_large_deadline(
        &self,
        mut head: Head,
        end: Option<i64>,
        rows_expire: bool,
    ) -> RedisResult<bool> {
        let old = head.deadline_ms();
        let has_expired = || old.is_some_and(|old| old <= now_ms());
        if rows_expire && !has_expired() {
            let marked = self.change_one(&head.change_deadline(old, true), Ttl::Forever).await?;
            head.context = Some(marked.context);
            let mut scan = RowScan::new(after_head());
            while !has_expired()
                && let Some(mut page) = scan.next(self, ROWS_MAX).await?
            {
                page.rows.retain(|row| row.expires_ms.is_some());
                self.change_all(&change_each(page.rows, &Operation::Touch), Ttl::Forever).await?;
            }
        }
        if has_expired() {
            return Ok(false);
        }
        self.change_one(&head.change_deadline(end, false), Ttl::Forever).await?;
        if has_expired() {
            return Err(RedisError::uncertain(
                "the key expired while its expiry was being changed, and may have lost elements",
            ));
        }
        Ok(true)
    }

    /// Deletes the rows and the deadline if the collection has expired.
    pub(super) async fn purge(&self) -> RedisResult<()> {
        Box::pin(purge::purge(&self.strict())).await
    }

    /// Purges the collection until a read finds its deadline removed, and returns that head.
    pub(super) async fn purge_before_write(&self) -> RedisResult<Head> {
        for _ in 0..PURGES_MAX {
            self.purge().await?;
            let head = self.clone().before_write().head().await?;
            if !head.needs_purge(now_ms()) {
                return Ok(head);
            }
        }
        Err(RedisError::new("TRYAGAIN another client is deleting the key's expired elements"))
    }

    /// Returns a handle whose writes count only owners, and whose reads before a removal overlap
    /// with these writes at any R.
    pub(super) fn strict(&self) -> Self {
        let mut strict = self.clone();
        let quorum = &mut strict.options.quorum;
        (quorum.r, quorum.pr, quorum.pw, quorum.sloppy) = (None, None, None, Some(false));
        strict
    }
}

impl ExpiredCollection for KeyRows<'_> {
    type Deadline = Head;
    type Row = RowValue;

    async fn passed_deadline(&self) -> RedisResult<Option<Head>> {
        // The first read has the necessary quorum but no values. The second one covers its result.
        let range = Range::rows([HEAD]).content(RangeContent::BeforeRemoval);
        let context = self.first(range, 1).await?.pop().and_then(|row| row.context);
        let Some(context) = context else { return Ok(None) };
        let record_key = row_key::encode(self.key, HEAD);
        let read = self.client.read_in_session(&record_key, &context, &self.options).await;
        let read = read.map_err(RedisError::from_read)?;
        let (value, context, expires_ms) = (Some(read.value), read.context, read.expires_ms);
        let head = Head::from(RowValue { sort_key: HEAD.into(), value, context, expires_ms });
        Ok(head.needs_purge(now_ms()).then_some(head))
    }

    fn is_same(first: &Head, second: &Head) -> bool {
        first.deadline == second.deadline
    }

    async fn read_page(&self, page: Option<Bytes>) -> RedisResult<(Vec<RowValue>, Option<Bytes>)> {
        let range = after_head().content(RangeContent::BeforeRemoval).limit(ROWS_MAX).page(page);
        self.page(&range).await.map(|page| (page.rows, page.next))
    }

    async fn delete(&self, rows: Vec<RowValue>) -> RedisResult<()> {
        self.change_all(&change_each(rows, &Operation::Clear), Ttl::BucketDefault).await.map(drop)
    }

    async fn remove_deadline(&self, head: Head) -> RedisResult<()> {
        self.change_one(&head.change_deadline(None, false), Ttl::BucketDefault).await.map(drop)
    }
}

fn after_head() -> Range {
    Range::starting_at([0])
}

fn ttl(expires_ms: Option<u64>) -> Ttl {
    expires_ms.map_or(Ttl::Forever, Ttl::Until)
}
