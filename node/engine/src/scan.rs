//! Ordered scans of a version, one key range after another.

use std::{
    ops::{Bound, Range},
    sync::{Arc, atomic::Ordering},
};

use bytes::{Bytes, BytesMut};

use crate::{
    EngineResult,
    files::{ReadFailure, ReadMode},
    filter::key_hash,
    key::{KeySpan, StoredValue, ValuePointer},
    merge::RowMerge,
    ranges::TableSlice,
    table::TableReader,
    version::EngineVersion,
};

/// Consecutive rows share an allocation of this size, which one retained row keeps in memory.
const BUFFER_BYTES: usize = 1 << 10;

/// A key, its value or the head of a separated one, and the location of a separated value.
type StoredRow = (Bytes, Bytes, Option<ValuePointer>);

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
    /// If true, the scan uses the block cache, and [ends](EngineRows::would_block) where it would
    /// have to wait for the disk. Other scans always read the files.
    pub cached_only: bool,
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
    would_block: bool,
    /// The buffer of which the next keys and short values are slices.
    buffer: BytesMut,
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
        let prefix = whole.start;
        let ranges = version.ranges_in(&span);
        let (merge, examined, stopped_at, would_block, buffer, reported) = Default::default();
        EngineRows {
            version,
            options,
            prefix,
            span,
            ranges,
            merge,
            examined,
            stopped_at,
            would_block,
            buffer,
            reported,
        }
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

    /// Returns true if a scan with [`ScanOptions::cached_only`] has ended early.
    pub fn would_block(&self) -> bool {
        self.would_block
    }

    /// Opens the memtables and those tables of a key range that may have rows of the scan.
    fn open_range(&self, index: usize) -> Result<RowMerge, ReadFailure> {
        let version = &self.version;
        let range = &self.version.ranges[index];
        let ScanOptions { is_reverse, cached_only, .. } = self.options;
        let mode = if cached_only { ReadMode::CachedOnly } else { ReadMode::Blocking };
        let span = self.span.intersect(&range.span);
        let mut tables = Vec::new();
        let only_key = span.end.as_ref().and_then(|end| end.strip_suffix(&[0]));
        let only_key = only_key.filter(|key| span.start == key).map(key_hash);
        for TableSlice { table, .. } in &range.slices {
            let may_have_rows = match only_key {
                Some(hash) => table.check_filter(hash, mode)?,
                None => table.may_contain_prefix(&self.prefix, mode)?,
            };
            if may_have_rows {
                tables.push(TableReader::new(
                    table.clone(),
                    table.blocks_in(&span, mode)?,
                    is_reverse,
                ));
            }
        }
        Ok(RowMerge::new(version, &version.memtables, tables, &span, is_reverse, mode))
    }

    /// Returns the next row that is not a tombstone, without reading a separated value.
    pub(crate) fn next_stored(&mut self) -> Option<Result<StoredRow, ReadFailure>> {
        let ScanOptions { is_reverse, examined_max, .. } = self.options;
        while self.stopped_at.is_none() && !self.would_block {
            let Some((index, merge)) = &mut self.merge else {
                let index = if is_reverse { self.ranges.next_back() } else { self.ranges.next() }?;
                match self.open_range(index) {
                    Ok(merge) => self.merge = Some((index, merge)),
                    Err(failure) => return Some(Err(failure)),
                }
                continue;
            };
            match merge.next_row() {
                None => self.merge = None,
                Some(Err(ReadFailure::Damaged(hole))) if self.reported.contains(&hole.id) => {}
                Some(Err(failure)) => {
                    if let ReadFailure::Damaged(hole) = &failure {
                        self.reported.push(hole.id);
                    }
                    return Some(Err(failure));
                }
                Some(Ok(row)) => {
                    self.examined += row.versions;
                    if examined_max.is_some_and(|max| self.examined >= max) {
                        self.stopped_at = Some(Bytes::copy_from_slice(row.key));
                    }
                    if !row.value.is_tombstone() && !row.is_hidden {
                        let pointer = row.value.pointer();
                        let buffer = &mut self.buffer;
                        let value = pointer.as_ref().map_or(row.value.inline(), |it| &it.head);
                        if buffer.capacity() < row.key.len() + value.len() {
                            *buffer = BytesMut::with_capacity(BUFFER_BYTES);
                        }
                        buffer.extend_from_slice(row.key);
                        buffer.extend_from_slice(value);
                        let mut bytes = buffer.split().freeze();
                        return Some(Ok((bytes.split_to(row.key.len()), bytes, pointer)));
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
        let row = self.next_stored()?.and_then(|(key, value, pointer)| {
            match pointer.filter(|_| !self.options.heads_only).map(StoredValue::Separated) {
                None => Ok((key, value)),
                Some(stored) => {
                    let value = if self.options.cached_only {
                        self.version.cached_value(stored)?
                    } else {
                        self.version.value(&key, stored).map_err(ReadFailure::Damaged)?
                    };
                    Ok((key, value.expect("tombstones are skipped")))
                }
            }
        });
        self.would_block = matches!(row, Err(ReadFailure::WouldBlock));
        (!self.would_block).then(|| row.map_err(|failure| failure.into_damage().into()))
    }
}
