//! The expiry of collections, which takes effect in one of two ways.
//!
//! - If the collection fits in one batch when its deadline is set, the head stores the deadline.
//!   The head and all rows get it as their time to live, and so does each row that is inserted
//!   later. The nodes hide and delete them without a gateway.
//! - Otherwise the trim point stores the deadline, and no row has a time to live, so that changing
//!   the deadline costs one write. The deadline [ends the generation](super::purge).
//!
//! In the first case, an insertion can race with a change of the deadline. The insertion reads the
//! head again after its write, and the change reads the rows again after its write, so one of them
//! corrects the new row. An insertion that saw no deadline skips this read, and its row can
//! therefore outlive a concurrently set deadline, as it would survive a concurrent delete.
//!
//! If a collection becomes large after its deadline was set, an insertion copies the deadline to
//! the trim point, so that later commands need not pass over the expired rows. The copy has its own
//! field and cannot overwrite a concurrent change. A change reads the trim point after it has
//! written the head, and the insertion does the opposite, so one of them removes an outdated copy.

use atoll_client::{Interval, Operation, RangeContent, RowChange, Ttl};
use atoll_wire::limits::ROWS_MAX;

use super::{KeyRows, RowScan, change_each, format::Head};
use crate::redis::{
    error::{RedisError, RedisResult},
    store::now_ms,
};

/// The maximum number of times that a command corrects the time to live of its rows. If the
/// deadline keeps changing, the commands that change it find these rows themselves.
const CORRECTIONS_MAX: usize = 4;

/// The average number of inserted rows between two checks of the size of an expiring collection.
const ROWS_PER_SIZE_CHECK: usize = 256;

impl KeyRows<'_> {
    /// Sets or removes the deadline. Returns false if the collection no longer exists.
    pub(super) async fn set_deadline(&self, head: Head, end: Option<i64>) -> RedisResult<bool> {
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
        let mut changes = change_each(rows, &Operation::Touch);
        changes.push(head.change_small_deadline(end));
        self.change_all(&changes, ttl(end.map(i64::unsigned_abs))).await?;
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
        Box::pin(self.follow_head(&touches, expires_ms)).await.map_err(RedisError::after_write)?;
        if rand::random_range(0..ROWS_PER_SIZE_CHECK) < touches.len() {
            Box::pin(self.copy_deadline_if_large()).await.map_err(RedisError::after_write)?;
        }
        Ok(())
    }

    /// Copies the head's deadline to the trim point if the collection has become large.
    async fn copy_deadline_if_large(&self) -> RedisResult<()> {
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

    /// Sets the deadline in the trim point. If `rows_expire`, their time to live is removed first.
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
            self.change_all(&[head.change_large_deadline(old, true)], Ttl::Forever).await?;
            self.change_all(&[head.change_small_deadline(None)], Ttl::Forever).await?;
            head = self.head().await?;
            head.generation = self.generation;
            let mut scan = RowScan::new(self.range(&Interval::default()));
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
        self.change_all(&[head.change_large_deadline(end, false)], Ttl::Forever).await?;
        if has_expired() {
            return Err(RedisError::uncertain(
                "the key expired while its expiry was being changed, and may have lost elements",
            ));
        }
        Ok(true)
    }
}

fn ttl(expires_ms: Option<u64>) -> Ttl {
    expires_ms.map_or(Ttl::Forever, Ttl::Until)
}
