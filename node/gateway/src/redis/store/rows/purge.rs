//! The deletion of an expired collection, which several clients may attempt at once before each
//! writes new elements to the same key.
//!
//! The deadline hides the old rows, so it is removed last. New rows are written only after that.
//! If the deadline is still present *after* a page has been read, the page therefore contains no
//! new row. Reading the deadline together with the page is not enough, because the owner that
//! returns a new row may have missed the removal, and the other owner may have answered before it.
//!
//! A client can see a removal that has reached only one owner. Its read must complete that removal
//! by blocking read repair before the client writes, or a third client could see the deadline.

use bytes::Bytes;

use crate::redis::error::RedisResult;

/// The requests of a purge. Each read must overlap with all acknowledged writes.
pub(super) trait ExpiredCollection {
    type Deadline;
    type Row;

    /// Reads the deadline. Returns `None` unless there is one and it has passed.
    async fn passed_deadline(&self) -> RedisResult<Option<Self::Deadline>>;

    /// Returns true if both deadlines were set by the same write.
    fn is_same(first: &Self::Deadline, second: &Self::Deadline) -> bool;

    /// Returns a page of rows and the token of the next page.
    async fn read_page(&self, page: Option<Bytes>) -> RedisResult<(Vec<Self::Row>, Option<Bytes>)>;

    /// Deletes the versions of the rows that were read.
    async fn delete(&self, rows: Vec<Self::Row>) -> RedisResult<()>;

    /// Removes the deadline unless it has been replaced.
    async fn remove_deadline(&self, deadline: Self::Deadline) -> RedisResult<()>;
}

/// Deletes the rows of an expired collection and then its deadline. After a failure, the remaining
/// rows are still hidden, and the next purge deletes them.
pub(super) async fn purge<C: ExpiredCollection>(collection: &C) -> RedisResult<()> {
    let Some(mut deadline) = collection.passed_deadline().await? else { return Ok(()) };
    let mut page = None;
    loop {
        let (rows, next) = collection.read_page(page).await?;
        let Some(current) = collection.passed_deadline().await? else { return Ok(()) };
        if !C::is_same(&deadline, &current) {
            // The key was written and has expired again, so earlier pages may have new rows.
            (deadline, page) = (current, None);
            continue;
        }
        collection.delete(rows).await?;
        if next.is_none() {
            return collection.remove_deadline(current).await;
        }
        page = next;
    }
}

#[cfg(test)]
mod tests;
