//! Corruption as reported by a [`Store`](super::Store): rows that cannot be read while the store
//! itself keeps working.

use bytes::Bytes;

pub use atoll_engine::VerifyProgress;

use super::{Keyspace, StoreError};

/// A range of rows that may be missing or stale because a file is corrupt.
///
/// The bounds are engine keys (one byte for the [`Keyspace`], then the row key), because a range
/// can span several keyspaces. Rows in the range that are known to be unaffected remain readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreDamage {
    /// Identifies the corruption, also across restarts.
    pub id: u64,
    /// The first engine key of the range.
    pub first: Bytes,
    /// The last engine key of the range, inclusive; `None` if the range has no upper bound.
    pub last: Option<Bytes>,
    /// The file, the offset and the kind of fault.
    pub cause: String,
}

impl StoreDamage {
    /// Returns the corrupt row if the range consists of exactly one.
    pub fn row(&self) -> Option<(Keyspace, Bytes)> {
        let byte = *self.first.first().filter(|_| self.last.as_ref() == Some(&self.first))?;
        let space = Keyspace::ALL.into_iter().find(|space| *space as u8 == byte)?;
        Some((space, self.first.slice(1..)))
    }

    /// Returns the first and last row (inclusive; `None` is unbounded) of the part of the range
    /// within a keyspace, or `None` if the keyspace is not affected.
    pub fn range_in(&self, space: Keyspace) -> Option<(Bytes, Option<Bytes>)> {
        let prefix = [space as u8];
        let row =
            |engine_key: &Bytes| engine_key.starts_with(&prefix).then(|| engine_key.slice(1..));
        let starts_later = self.first.first().is_some_and(|byte| *byte > prefix[0]);
        let ends_earlier = self.last.as_ref().is_some_and(|last| last[..] < prefix[..]);
        let range = (row(&self.first).unwrap_or_default(), self.last.as_ref().and_then(row));
        (!starts_later && !ends_earlier).then_some(range)
    }

    /// Returns true if the range contains the row.
    pub fn covers(&self, space: Keyspace, row: &[u8]) -> bool {
        let range = self.range_in(space);
        range.is_some_and(|(first, last)| *first <= *row && last.is_none_or(|last| *row <= *last))
    }
}

/// The reason why a read returned no row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreReadError {
    /// The newest version of the row is, or may be, corrupt. The store keeps working.
    #[error("stored data is corrupt: {}", .0.cause)]
    Damaged(StoreDamage),
    /// The store has failed.
    #[error(transparent)]
    Failed(#[from] StoreError),
}

impl From<StoreReadError> for StoreError {
    fn from(error: StoreReadError) -> StoreError {
        match error {
            StoreReadError::Damaged(_) => StoreError(error.to_string()),
            StoreReadError::Failed(error) => error,
        }
    }
}
