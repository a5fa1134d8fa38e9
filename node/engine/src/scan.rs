//! Ordered scans of a version, one key range after another.

use std::{
    ops::{Bound, Range},
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;

use crate::{
    Damage, EngineResult,
    key::{KeySpan, StoredValue},
    merge::RowMerge,
    version::EngineVersion,
};

/// The options of [`Engine::scan`](crate::Engine::scan).
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanOptions {
    /// If true, keys descend.
    pub is_reverse: bool,
    /// If true, a value of more than 256 bytes is cut to [`HEAD_BYTES`](crate::HEAD_BYTES) bytes,
    /// which saves a read of the WAL.
    pub heads_only: bool,
    /// The number of stored entries, including deleted and overwritten ones, after which the scan
    /// stops. At least one key is examined.
    pub examined_max: Option<usize>,
}

/// An iterator over keys and values. Damage appears as an error at its position in the order, and
/// the iterator continues after it.
pub struct EngineRows {
    version: Arc<EngineVersion>,
    options: ScanOptions,
    prefix: Bytes,
    span: KeySpan,
    /// The key ranges that have not been started.
    ranges: Range<usize>,
    /// The current key range and its rows.
    merge: Option<(usize, RowMerge)>,
    examined: usize,
    stopped_at: Option<Bytes>,
    /// The IDs of the holes returned so far. A hole may extend over several key ranges.
    reported: Vec<u64>,
}

impl EngineRows {
    pub(crate) fn new(
        version: Arc<EngineVersion>,
        prefix: &[u8],
        from: Bound<&[u8]>,
        options: ScanOptions,
    ) -> EngineRows {
        let whole = KeySpan::with_prefix(prefix);
        let span = match from {
            Bound::Unbounded => whole.clone(),
            Bound::Excluded(key) => whole.beyond(key, options.is_reverse),
            Bound::Included(key) if options.is_reverse => whole.beyond(&[key, &[0]].concat(), true),
            Bound::Included(key) => whole.intersect(&KeySpan::new(key, None)),
        };
        let (prefix, ranges) = (whole.start, version.ranges_in(&span));
        let (merge, examined, stopped_at, reported) = Default::default();
        EngineRows { version, options, prefix, span, ranges, merge, examined, stopped_at, reported }
    }

    /// Restricts a scan that has not begun to the keys from `from`, inclusive, to `to`, exclusive.
    #[must_use]
    pub fn within(mut self, from: &[u8], to: Option<&[u8]>) -> EngineRows {
        self.span = self.span.intersect(&KeySpan::new(from, to));
        self.ranges = self.version.ranges_in(&self.span);
        self
    }

    /// Returns the last key examined, if the scan has reached [`ScanOptions::examined_max`].
    /// Another scan can resume after that key.
    pub fn stopped_at(&self) -> Option<&Bytes> {
        self.stopped_at.as_ref()
    }

    /// Returns the next row that is not a tombstone, without reading a separated value.
    pub(crate) fn next_stored(&mut self) -> Option<Result<(Bytes, StoredValue), Damage>> {
        let ScanOptions { is_reverse, examined_max, .. } = self.options;
        while self.stopped_at.is_none() {
            let Some((index, merge)) = &mut self.merge else {
                let index = if is_reverse { self.ranges.next_back() } else { self.ranges.next() }?;
                let (version, range) = (&self.version, &self.version.ranges[index]);
                let slices = range
                    .slices
                    .iter()
                    .filter(|slice| slice.table.may_contain_prefix(&self.prefix));
                let span = self.span.intersect(&range.span);
                let merge = RowMerge::new(version, &version.memtables, slices, &span, is_reverse);
                self.merge = Some((index, merge));
                continue;
            };
            match merge.next_row() {
                None => self.merge = None,
                Some(Err(hole)) if self.reported.contains(&hole.id) => {}
                Some(Err(hole)) => {
                    self.reported.push(hole.id);
                    return Some(Err(hole));
                }
                Some(Ok(row)) => {
                    self.examined += row.versions;
                    if examined_max.is_some_and(|max| self.examined >= max) {
                        self.stopped_at = Some(Bytes::copy_from_slice(row.key));
                    }
                    if !row.value.is_tombstone() && !row.is_hidden {
                        return Some(Ok((Bytes::copy_from_slice(row.key), row.value.decode())));
                    }
                    if row.is_in_table {
                        let skipped = &self.version.ranges[*index].skipped_rows;
                        skipped.fetch_add(row.versions as u64, Ordering::Relaxed);
                    }
                }
            }
        }
        None
    }
}

impl Iterator for EngineRows {
    type Item = EngineResult<(Bytes, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        let row = self.next_stored()?.and_then(|(key, stored)| match stored {
            StoredValue::Separated(pointer) if self.options.heads_only => {
                Ok((key, Bytes::copy_from_slice(&pointer.head)))
            }
            stored => {
                let value = self.version.value(&key, stored)?;
                Ok((key, value.expect("tombstones are skipped")))
            }
        });
        Some(row.map_err(Into::into))
    }
}
