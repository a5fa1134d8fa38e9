//! Bounded scans of a range of rows.

use atoll_wire::range::Interval;
use bytes::Bytes;

use super::{Keyspace, Store, StoreDamage, StoreError, StoreReadError};

/// The order in which a scan returns rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ScanDirection {
    /// Ascending row keys.
    Forward,
    /// Descending row keys.
    Reverse,
}

/// A request for one page of rows. The page ends as soon as it reaches any of the limits.
#[derive(Clone, Debug)]
pub struct RowScan {
    /// The keyspace.
    pub space: Keyspace,
    /// The prefix of all returned row keys.
    pub prefix: Bytes,
    /// The position at which to resume, exclusive. A reverse scan returns the rows before it.
    pub after: Option<Bytes>,
    /// The bounds of the row keys, in addition to the prefix.
    pub within: Interval,
    /// The maximum number of rows; at least 1.
    pub rows_max: usize,
    /// The size of row keys and values in bytes. The last row may exceed it.
    pub bytes_max: usize,
    /// The maximum number of stored entries to examine, including deleted and overwritten ones.
    pub examined_max: usize,
    /// The order of the rows.
    pub direction: ScanDirection,
    /// If true, a long value may be cut to its first [`HEAD_BYTES`](super::record::HEAD_BYTES)
    /// bytes, which saves a disk read per row.
    pub heads_only: bool,
    /// If true, the scan never waits for the disk; see [`StorePage::would_block`].
    pub cached_only: bool,
    /// If true, each interval of a forward scan of several intervals consists of the rows with one
    /// prefix, which the Bloom filters can rule out. Such a page also has a time limit. If its
    /// `next` is one of the prefixes, no row with that prefix has been read.
    pub by_prefix: bool,
}

impl RowScan {
    /// Creates a forward scan of up to 1,024 rows, 1 MiB and 16,384 examined entries.
    pub fn new(space: Keyspace, prefix: &[u8], after: Option<Bytes>) -> RowScan {
        RowScan {
            space,
            prefix: Bytes::copy_from_slice(prefix),
            after,
            within: Interval::default(),
            rows_max: 1024,
            bytes_max: 1 << 20,
            examined_max: 16_384,
            direction: ScanDirection::Forward,
            heads_only: false,
            cached_only: false,
            by_prefix: false,
        }
    }

    /// Creates a scan that returns an entire keyspace as one page.
    pub fn unbounded(space: Keyspace) -> RowScan {
        let rows_max = usize::MAX;
        let bytes_max = usize::MAX;
        let examined_max = usize::MAX;
        RowScan { rows_max, bytes_max, examined_max, ..RowScan::new(space, b"", None) }
    }

    /// Creates a scan of the first `limit` rows that begin with `prefix` and follow `after`,
    /// whatever their size. The limit is at least 1.
    pub(super) fn first(
        space: Keyspace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> RowScan {
        let prefix = Bytes::copy_from_slice(prefix);
        let after = after.map(Bytes::copy_from_slice);
        RowScan { prefix, after, rows_max: limit, ..RowScan::unbounded(space) }
    }

    /// Returns true if `row` comes after `position` in the direction of the scan.
    pub fn follows(&self, row: &[u8], position: &[u8]) -> bool {
        match self.direction {
            ScanDirection::Forward => row > position,
            ScanDirection::Reverse => row < position,
        }
    }

    /// Returns true if the row is within the bounds and lies beyond the resume position.
    pub fn includes(&self, row: &[u8]) -> bool {
        row.starts_with(&self.prefix)
            && self.within.contains(row)
            && self.after.as_ref().is_none_or(|after| self.follows(row, after))
    }

    /// Builds a page from the scan's rows, which must be in order, up to the row and size limits.
    pub(super) fn fill_page(
        &self,
        entries: impl Iterator<Item = Result<(Bytes, Bytes), StoreReadError>>,
    ) -> Result<StorePage, StoreError> {
        let mut page = StorePage::default();
        let mut bytes = 0;
        for entry in entries {
            match entry {
                Ok((row, value)) => {
                    bytes += row.len() + value.len();
                    let is_full = page.rows.len() + 1 >= self.rows_max || bytes >= self.bytes_max;
                    page.next = is_full.then(|| row.clone());
                    page.rows.push((row, value));
                    if is_full {
                        break;
                    }
                }
                Err(StoreReadError::Damaged(damage)) => page.damage.push(damage),
                Err(StoreReadError::Failed(error)) => return Err(error),
            }
        }
        Ok(page)
    }
}

/// Returns up to `limit` rows whose key begins with `prefix`, in order, after the row `after`. The
/// limit is at least 1.
///
/// # Errors
/// The store has failed, or the scanned range contains corruption.
pub fn scan_rows(
    store: &dyn Store,
    space: Keyspace,
    prefix: &[u8],
    after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
    let page = store.read_page(&RowScan::first(space, prefix, after, limit))?;
    match page.damage.into_iter().next() {
        Some(damage) => Err(StoreReadError::Damaged(damage).into()),
        None => Ok(page.rows),
    }
}

/// The result of [`Store::read_page`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorePage {
    /// Intact rows in the order of the scan.
    pub rows: Vec<(Bytes, Bytes)>,
    /// See [`RowPage::next`].
    pub next: Option<Bytes>,
    /// The corruption that overlaps the key range of this page.
    pub damage: Vec<StoreDamage>,
    /// True if the page is invalid, because a scan with [`RowScan::cached_only`] needs the disk.
    pub would_block: bool,
}

/// One page of a scan that met no corruption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowPage {
    /// Row keys and values in the order of the scan.
    pub rows: Vec<(Bytes, Bytes)>,
    /// The position up to which the page is complete, from which the scan resumes. Only `None`
    /// marks the end: a page may be short or empty because it passed many deleted entries.
    pub next: Option<Bytes>,
}
