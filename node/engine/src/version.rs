//! Versions: immutable sets of memtables, tables and WAL segments.
//!
//! Every change creates a new version. A read or a scan keeps the version that it started
//! with, and the files of that version stay open until it ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;

use crate::{
    Damage, EngineMutation,
    damage::SharedEngineState,
    files::{ReadFailure, ReadMode},
    filter::key_hash,
    key::{KeySpan, RowKey, StoredValue, ValuePointer},
    log::{Segment, WalPosition},
    memtable::Memtable,
    ranges::{KeyRange, TableSlice},
    table::SsTable,
};

#[derive(Clone, Default)]
pub(crate) struct EngineVersion {
    /// Newest first. Only the first one receives writes.
    pub memtables: Vec<Arc<Memtable>>,
    /// In key order and without gaps. Their tables are older than the memtables.
    pub ranges: Arc<Vec<KeyRange>>,
    /// The tables of all ranges, ordered by number.
    pub tables: Vec<Arc<SsTable>>,
    /// The largest number of tables in one range.
    pub depth: usize,
    /// The total size of the tables.
    pub table_bytes: u64,
    pub segments: Arc<BTreeMap<u32, Arc<Segment>>>,
    /// The estimated size of the values in each segment that the tables have not replaced. A
    /// segment without an entry has never had a value that a table points to.
    pub live_bytes: Arc<BTreeMap<u32, u64>>,
    /// The WAL position up to which all rows are in tables.
    pub flushed_until: WalPosition,
    /// The IDs of the holes that count as empty. An older version still reports them as damage.
    pub resolved: Arc<BTreeSet<u64>>,
    pub shared: Arc<SharedEngineState>,
}

impl EngineVersion {
    /// Looks up the latest version of a row.
    pub fn get(&self, key: &RowKey) -> Result<Option<StoredValue>, Damage> {
        self.find(key, ReadMode::Blocking).map_err(ReadFailure::into_damage)
    }

    /// Returns the value of a row without waiting for the disk.
    pub fn read_cached(&self, key: &RowKey) -> Result<Option<Bytes>, ReadFailure> {
        self.find(key, ReadMode::CachedOnly)?.map_or(Ok(None), |stored| self.cached_value(stored))
    }

    /// Like [`EngineVersion::value`], without waiting for the disk.
    pub fn cached_value(&self, stored: StoredValue) -> Result<Option<Bytes>, ReadFailure> {
        match stored {
            StoredValue::Separated(pointer) => {
                let value = self.segment(pointer).and_then(|segment| segment.cached_value(pointer));
                value.map(Some).ok_or(ReadFailure::WouldBlock)
            }
            StoredValue::Inline(value) => Ok(Some(value.into_vec().into())),
            StoredValue::Tombstone => Ok(None),
        }
    }

    /// Like [`EngineVersion::get`], in either mode.
    pub fn find(&self, key: &RowKey, mode: ReadMode) -> Result<Option<StoredValue>, ReadFailure> {
        if let Some(stored) = self.memtables.iter().find_map(|memtable| memtable.get(key)) {
            return Ok(Some(stored));
        }
        let key = key.as_bytes();
        self.find_in(&self.ranges[self.range_of(key)], key, key_hash(key), mode)
    }

    /// Looks up a key with its hash in the tables of its range.
    pub fn find_in(
        &self,
        range: &KeyRange,
        key: &[u8],
        hash: u64,
        mode: ReadMode,
    ) -> Result<Option<StoredValue>, ReadFailure> {
        for TableSlice { table, .. } in range.slices.iter().rev() {
            if !table.check_filter(hash, mode)? {
                continue;
            }
            for block in table.blocks_of(key, mode)? {
                match table.get(key, block, mode) {
                    Ok(None) => {}
                    Err(ReadFailure::Damaged(hole))
                        if self.is_resolved(&hole) || !hole.covers(key) => {}
                    result => return result,
                }
            }
        }
        Ok(None)
    }

    /// Returns the value of a row.
    pub fn read(&self, key: &RowKey) -> Result<Option<Bytes>, Damage> {
        self.get(key)?.map_or(Ok(None), |stored| self.value(key.as_bytes(), stored))
    }

    /// Resolves a stored value, reading it from the WAL if necessary.
    pub fn value(&self, key: &[u8], stored: StoredValue) -> Result<Option<Bytes>, Damage> {
        match stored {
            StoredValue::Tombstone => Ok(None),
            StoredValue::Inline(value) => Ok(Some(value.into_vec().into())),
            StoredValue::Separated(pointer) => {
                // Garbage collection leaves a damaged row pointing at the segment that it removes.
                let segment = self.segment(pointer).ok_or_else(|| "the file is missing".to_owned());
                let value = segment.and_then(|segment| segment.value(pointer));
                value.map(Some).map_err(|fault| self.shared.report_row(key, pointer, &fault))
            }
        }
    }

    fn segment(&self, pointer: ValuePointer) -> Option<Arc<Segment>> {
        let number = pointer.segment;
        let older = self.segments.get(&number).cloned();
        // The WAL may have switched to a new segment since this version was created.
        older.or_else(|| self.memtables.iter().find_map(|memtable| memtable.segment(number)))
    }

    pub fn is_resolved(&self, hole: &Damage) -> bool {
        self.resolved.contains(&hole.id)
            || self.shared.mutation == Some(EngineMutation::HideDamagedBlock)
    }

    /// Returns the unresolved holes of a table, except those in slices that have been compacted.
    pub fn open_holes(&self, table: &SsTable) -> Vec<Damage> {
        let is_listed = |hole: &Damage| {
            let last = hole.last.as_ref().map_or(self.ranges.len() - 1, |last| self.range_of(last));
            let ranges = self.ranges[self.range_of(&hole.first)..=last].iter();
            ranges.flat_map(KeyRange::table_numbers).any(|number| number == table.number)
        };
        let holes = table.holes().into_iter().map(|hole| hole.damage);
        holes.filter(|hole| !self.is_resolved(hole) && is_listed(hole)).collect()
    }

    /// Returns the index of the range that contains a key.
    pub fn range_of(&self, key: &[u8]) -> usize {
        self.ranges[1..].partition_point(|range| *range.span.start <= *key)
    }

    /// Returns the indexes of the ranges that overlap a span.
    pub fn ranges_in(&self, span: &KeySpan) -> Range<usize> {
        let starts_earlier = |range: &KeyRange| span.end.iter().all(|end| range.span.start < end);
        let end = if span.is_empty() { 0 } else { self.ranges.partition_point(starts_earlier) };
        self.range_of(&span.start)..end
    }

    /// Adds a table as the newest of each range in which it has keys.
    pub fn push_table(&mut self, table: &Arc<SsTable>) {
        Arc::make_mut(&mut self.ranges).iter_mut().for_each(|range| range.push(table, table.bytes));
        self.list_tables();
    }

    /// Derives `tables`, `depth` and `table_bytes` from the ranges.
    pub fn list_tables(&mut self) {
        self.check_ranges();
        let slices = self.ranges.iter().flat_map(|range| &range.slices);
        let tables: BTreeMap<_, _> =
            slices.map(|slice| (slice.table.number, &slice.table)).collect();
        self.tables = tables.into_values().cloned().collect();
        self.depth = self.ranges.iter().map(|range| range.slices.len()).max().unwrap_or(0);
        self.table_bytes = self.tables.iter().map(|table| table.bytes).sum();
    }

    /// Asserts that each key is in exactly one range, and that a range lists a table once.
    fn check_ranges(&self) {
        let spans = || self.ranges.iter().map(|range| &range.span);
        debug_assert!(
            spans().next().is_some_and(|first| first.start.is_empty()),
            "the first range has no lower bound"
        );
        debug_assert!(
            spans().next_back().is_some_and(|last| last.end.is_none()),
            "the last range has no upper bound"
        );
        debug_assert!(
            spans()
                .zip(spans().skip(1))
                .all(|(span, next)| span.end.as_ref() == Some(&next.start)
                    && span.start < next.start),
            "each range begins where the previous one ends"
        );
        debug_assert!(
            self.ranges.iter().all(|range| BTreeSet::from_iter(range.table_numbers()).len() == range.slices.len()),
            "a range has one slice of a table"
        );
    }

    /// Estimates the number of rows in a span. Recently overwritten rows may be counted more than
    /// once.
    pub fn count(&self, span: &KeySpan) -> u64 {
        let ranges = self.ranges_in(span);
        let flushed = ranges.clone().flat_map(|index| {
            let is_inner = ranges.start < index && index + 1 < ranges.end;
            let slices = self.ranges[index].slices.iter();
            slices.map(move |slice| if is_inner { slice.rows } else { slice.count(span) })
        });
        self.memtables.iter().map(|memtable| memtable.count(span)).chain(flushed).sum()
    }
}
