//! Versions: immutable sets of memtables, tables and WAL segments.
//!
//! Every change creates a new version. A read, scan or snapshot keeps the version that it started
//! with, and the files of that version stay open until it ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    vec,
};

use bytes::Bytes;

use crate::{
    Damage, EngineMutation,
    damage::SharedEngineState,
    files::{ReadFailure, ReadMode},
    key::{RowKey, StoredValue, ValuePointer},
    log::{Segment, WalPosition},
    memtable::Memtable,
    merge::{MergeIterator, RowSource},
    table::SsTable,
};

#[derive(Clone)]
pub(crate) struct EngineVersion {
    /// Newest first. Only the first one receives writes.
    pub memtables: Vec<Arc<Memtable>>,
    /// Newest first, all older than the memtables.
    pub tables: Vec<Arc<SsTable>>,
    pub segments: Arc<BTreeMap<u32, Arc<Segment>>>,
    /// The WAL position up to which all rows are in tables.
    pub flushed_until: WalPosition,
    /// The IDs of the holes that count as empty. An older snapshot still reports them as damage.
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
        match self.find(key, ReadMode::CachedOnly)? {
            Some(StoredValue::Separated(pointer)) => {
                let value = self.segment(pointer).and_then(|segment| segment.cached_value(pointer));
                value.map(Some).ok_or(ReadFailure::WouldBlock)
            }
            Some(StoredValue::Inline(value)) => Ok(Some(value.into())),
            Some(StoredValue::Tombstone) | None => Ok(None),
        }
    }

    fn find(&self, key: &RowKey, mode: ReadMode) -> Result<Option<StoredValue>, ReadFailure> {
        if let Some(stored) = self.memtables.iter().find_map(|memtable| memtable.get(key)) {
            return Ok(Some(stored));
        }
        for table in &self.tables {
            match table.get(key, mode) {
                Ok(None) => {}
                Err(ReadFailure::Damaged(hole)) if self.is_resolved(&hole) => {}
                result => return result,
            }
        }
        Ok(None)
    }

    /// Returns the value of a row.
    pub fn read(&self, key: &RowKey) -> Result<Option<Bytes>, Damage> {
        self.get(key)?.map_or(Ok(None), |stored| self.value(key, stored))
    }

    /// Resolves a stored value, reading it from the WAL if necessary.
    pub fn value(&self, key: &RowKey, stored: StoredValue) -> Result<Option<Bytes>, Damage> {
        match stored {
            StoredValue::Tombstone => Ok(None),
            StoredValue::Inline(value) => Ok(Some(value.into())),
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

    fn is_resolved(&self, hole: &Damage) -> bool {
        self.resolved.contains(&hole.id)
            || self.shared.mutation == Some(EngineMutation::HideDamagedBlock)
    }

    /// Returns the unresolved holes of a table.
    pub fn open_holes(&self, table: &SsTable) -> Vec<Damage> {
        let holes = table.holes().into_iter().map(|hole| hole.damage);
        holes.filter(|hole| !self.is_resolved(hole)).collect()
    }

    /// Returns all rows in order, including tombstones.
    pub fn rows(self: &Arc<Self>, from: Bound<&RowKey>) -> MergeIterator {
        let newest = self.memtables.iter().map(|memtable| memtable_rows(memtable, from));
        MergeIterator::new(
            newest.chain(self.tables.iter().map(|table| self.table_rows(table, from))),
        )
    }

    /// Returns the rows and unresolved holes of one table.
    pub fn table_rows(self: &Arc<Self>, table: &Arc<SsTable>, from: Bound<&RowKey>) -> RowSource {
        let (version, table) = (self.clone(), table.clone());
        Box::new(table.clone().rows(from).filter_map(move |row| match row {
            Ok(row) => Some(Ok(row)),
            Err(hole) if version.is_resolved(&hole) => None,
            Err(hole) => Some(Err((table.clone(), hole))),
        }))
    }

    /// Estimates the number of rows between two keys. Recently overwritten rows may be counted more
    /// than once.
    pub fn count(&self, from: &RowKey, to: Option<&RowKey>) -> u64 {
        let newest = self.memtables.iter().map(|memtable| memtable.count(from, to));
        newest.chain(self.tables.iter().map(|table| table.count(from, to))).sum()
    }
}

/// Iterates over a memtable in pages, so that concurrent writes are not blocked.
struct MemtableRows {
    memtable: Arc<Memtable>,
    from: Bound<RowKey>,
    page: vec::IntoIter<(RowKey, StoredValue)>,
    page_rows: usize,
}

const PAGE_ROWS_MAX: usize = 512;

/// Returns the rows of one memtable.
pub(crate) fn memtable_rows(memtable: &Arc<Memtable>, from: Bound<&RowKey>) -> RowSource {
    let (memtable, from) = (memtable.clone(), from.cloned());
    Box::new(MemtableRows { memtable, from, page: Vec::new().into_iter(), page_rows: 16 }.map(Ok))
}

impl Iterator for MemtableRows {
    type Item = (RowKey, StoredValue);

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.len() == 0 {
            let page = self.memtable.page(self.from.as_ref(), self.page_rows);
            self.from = Bound::Excluded(page.last()?.0.clone());
            self.page = page.into_iter();
            self.page_rows = (2 * self.page_rows).min(PAGE_ROWS_MAX);
        }
        self.page.next()
    }
}
