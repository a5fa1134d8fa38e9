//! Damage as a [`Store`](super::Store) reports it: rows that cannot be read while the store
//! itself keeps working.

use bytes::Bytes;

pub use atoll_engine::Verified;

use super::{Space, StoreError};

/// A range of rows that may be missing or stale because a file is corrupt.
///
/// The bounds are full names (one byte for the [`Space`], then the row), because a range can span
/// several spaces. Rows in the range that are known to be unaffected remain readable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    /// Identifies the damage, also across restarts.
    pub id: u64,
    /// The first full name of the range.
    pub first: Bytes,
    /// The last full name of the range, inclusive; `None` if the range has no upper bound.
    pub last: Option<Bytes>,
    /// The file, the offset and the kind of fault.
    pub cause: String,
}

impl Damage {
    /// Returns the damaged row if the range consists of exactly one.
    pub fn row(&self) -> Option<(Space, Bytes)> {
        let byte = *self.first.first().filter(|_| self.last.as_ref() == Some(&self.first))?;
        let space = Space::ALL.into_iter().find(|space| *space as u8 == byte)?;
        Some((space, self.first.slice(1..)))
    }

    /// Returns the first and last row (inclusive; `None` is unbounded) of the part of the range
    /// that lies in a space, or `None` if the space is not affected.
    pub fn range_in(&self, space: Space) -> Option<(Bytes, Option<Bytes>)> {
        let prefix = [space as u8];
        let row = |name: &Bytes| name.starts_with(&prefix).then(|| name.slice(1..));
        let starts_later = self.first.first().is_some_and(|byte| *byte > prefix[0]);
        let ends_earlier = self.last.as_ref().is_some_and(|last| last[..] < prefix[..]);
        let range = (row(&self.first).unwrap_or_default(), self.last.as_ref().and_then(row));
        (!starts_later && !ends_earlier).then_some(range)
    }

    /// Returns true if the row lies in the range.
    pub fn covers(&self, space: Space, row: &[u8]) -> bool {
        let range = self.range_in(space);
        range.is_some_and(|(first, last)| *first <= *row && last.is_none_or(|last| *row <= *last))
    }
}

/// The reason why a read returned no row.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The newest version of the row is, or may be, damaged. The store keeps working.
    #[error("stored data is damaged: {}", .0.cause)]
    Damaged(Damage),
    /// The store has failed.
    #[error(transparent)]
    Failed(#[from] StoreError),
}

impl From<ReadError> for StoreError {
    fn from(error: ReadError) -> StoreError {
        match error {
            ReadError::Damaged(_) => StoreError(error.to_string()),
            ReadError::Failed(error) => error,
        }
    }
}

/// The result of [`Store::read_page`](super::Store::read_page).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// Intact rows in order. Fewer than the limit means that the scan is complete.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The damage that overlaps the part of the key space that this page covers.
    pub damage: Vec<Damage>,
}

/// Names and values in order. The iterator continues after a [`ReadError::Damaged`].
pub type Entries<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), ReadError>> + 'a>;
