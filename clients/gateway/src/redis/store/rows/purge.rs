//! The end of a large collection, which has too many elements to delete within a command.
//!
//! Each element belongs to a [`Generation`], and the key's trim point names the current one. A
//! generation ends when its deadline passes or a delete raises the number. Writers then use the
//! next one at once. A purge deletes the earlier generations, and cannot conflict with the writers.
//!
//! The number and the deadline share a row, so any copy that shows either of them hides the old
//! elements. The first writer and the purge both raise the number, after which a delayed extension
//! of the deadline has no effect.
//!
//! A purge gives the trim point of an empty key a time to live, after which the key is *reset* to
//! the first generation. An insertion removes that time to live after it has written its rows, and
//! the purge looks for rows after it has set it, so one of them notices the other. A write shortly
//! before a reset waits for it, so that no two writers use different generations.

use std::time::Duration;

use atoll_client::{Operation, Range, RangeContent, RowValue, Ttl, row_key};
use atoll_wire::limits::ROWS_MAX;

use super::{
    KeyRows, RowScan, change_each,
    format::{Generation, Head, TRIM_POINT},
};
use crate::redis::{
    error::{RedisError, RedisResult},
    store::now_ms,
};

/// The time to live of the trim point of an empty key. Meanwhile, reads skip the tombstones of the
/// old elements, and [sweeps](super::sweep) delete the elements of delayed writes.
const RESET_DELAY: Duration = Duration::from_secs(24 * 3600);

impl KeyRows<'_> {
    /// Ends a generation and deletes its elements.
    pub(super) async fn delete_generation(&self, generation: Generation) -> RedisResult<()> {
        self.strict().change_one(&generation.next().raise(), Ttl::Forever).await?;
        self.purge().await.map_err(RedisError::after_write)
    }

    /// Deletes the elements of all generations that have ended. After a failure, the remaining ones
    /// are still hidden, and the next purge deletes them.
    pub(super) async fn purge(&self) -> RedisResult<()> {
        let rows = self.strict();
        let Head { generation, has_expired, reset_ms, .. } = rows.trim_point().await?;
        if generation == Generation::FIRST {
            return Ok(());
        }
        if has_expired {
            rows.change_one(&generation.raise(), Ttl::Forever).await?;
        }
        let (from, to) = (Generation::FIRST.prefix(b""), generation.prefix(b""));
        let mut scan = RowScan::new(Range::between(from, to).content(RangeContent::BeforeRemoval));
        while let Some(page) = scan.next(&rows, ROWS_MAX).await? {
            if rows.trim_point().await?.generation < generation {
                return Ok(()); // The key has been reset, so the page may contain new elements.
            }
            rows.change_all(&change_each(page.rows, &Operation::Clear), Ttl::BucketDefault).await?;
        }
        rows.schedule_reset(generation, reset_ms.is_some()).await
    }

    /// Ensures that the trim point has a time to live exactly if the key has no elements.
    async fn schedule_reset(&self, current: Generation, mut is_scheduled: bool) -> RedisResult<()> {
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
        let read = self.client.read_in_session(&record_key, &context, &self.options).await;
        let read = read.map_err(RedisError::from_read)?;
        let (value, context, expires_ms) = (Some(read.value), read.context, read.expires_ms);
        let row = RowValue { sort_key: TRIM_POINT.into(), value, context, expires_ms };
        Ok(Head::take_from(&mut vec![row], now_ms()))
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
