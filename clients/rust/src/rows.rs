//! The rows of sorted buckets: their names, range reads, batches and range deletes.

use std::ops::Deref;

use atoll_wire::{ErrorCode, row_key};
use bytes::Bytes;

use crate::{Client, Options, RequestError};

mod batch;
mod contexts;
mod range;
mod read;

pub use batch::{BatchReply, DeletedPage, RowChange};
pub use range::Range;
pub use read::{RangePage, RowValue};

/// The name of a record: a key and, in a sorted bucket, a sort key.
///
/// A reference to a plain key converts to a `Row`. A `Row` dereferences to its
/// [record key](row_key), which every method that takes a key as bytes accepts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Row {
    record_key: Bytes,
    pub(crate) has_sort_key: bool,
}

impl Row {
    /// Names a row of a sorted bucket. The key has 1 to 1,024 bytes and the sort key 0 to 1,024.
    pub fn new(key: impl AsRef<[u8]>, sort_key: impl AsRef<[u8]>) -> Row {
        Row { record_key: row_key::encode(key.as_ref(), sort_key.as_ref()), has_sort_key: true }
    }
}

impl<T: AsRef<[u8]> + ?Sized> From<&T> for Row {
    fn from(key: &T) -> Row {
        Row { record_key: Bytes::copy_from_slice(key.as_ref()), has_sort_key: false }
    }
}

impl From<&Row> for Row {
    fn from(row: &Row) -> Row {
        row.clone()
    }
}

impl From<Row> for Bytes {
    fn from(row: Row) -> Bytes {
        row.record_key
    }
}

impl Deref for Row {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.record_key
    }
}

impl Client {
    /// Returns the record key of a row in the bucket that `options` names.
    ///
    /// # Errors
    /// `wrong kind` if the row has a sort key and the bucket is not sorted.
    pub async fn record_key(&self, row: Row, options: &Options) -> Result<Bytes, RequestError> {
        if row.has_sort_key {
            Box::pin(self.sorted_bucket(options)).await?;
        }
        Ok(row.record_key)
    }

    /// Checks that a name from a user has a sort key exactly if its bucket is sorted. Without this
    /// check, a binary key could be mistaken for a record key. A key alone may name a set.
    ///
    /// # Errors
    /// `wrong kind` if the sort key is missing or superfluous.
    pub async fn check_row(&self, row: &Row, options: &Options) -> Result<(), RequestError> {
        if row.has_sort_key {
            return Box::pin(self.sorted_bucket(options)).await.map(drop);
        }
        let needs_sort_key = |bucket: &crate::buckets::ResolvedBucket| {
            bucket.id.is_sorted() && !crate::is_set_bucket(bucket.definition())
        };
        if !needs_sort_key(&self.bucket(options).await?) {
            return Ok(());
        }
        let bucket = Box::pin(self.refresh_bucket(options)).await?;
        if !needs_sort_key(&bucket) {
            return Ok(());
        }
        let detail = format!(
            "bucket `{}` is sorted, so the request needs a sort key, which may be empty (--sort \
             in the CLI, `sort` in HTTP and Python)",
            bucket.definition().name
        );
        Err(RequestError::refused(ErrorCode::WrongKind, detail))
    }

    /// Resolves a bucket that must be sorted. The cached definition may be that of a dropped bucket
    /// with the same name, so it is refreshed before a request is refused.
    async fn sorted_bucket(
        &self,
        options: &Options,
    ) -> Result<crate::buckets::ResolvedBucket, RequestError> {
        let mut bucket = self.bucket(options).await?;
        if !bucket.id.is_sorted() {
            bucket = self.refresh_bucket(options).await?;
        }
        bucket.definition().require_sorted()?;
        Ok(bucket)
    }
}
