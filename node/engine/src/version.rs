//! All that there is at one moment: memtables, tables and the segments with their values.
//!
//! A version never changes; whatever changes makes another one. So a read, a scan or a snapshot goes on with what it has begun with,
//! and the files that only it still needs stay open until it ends.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    vec,
};

use bytes::Bytes;

use crate::{
    Damage, Mutation,
    damage::Shared,
    key::{Key, Place, Slot},
    log::{Position, Segment},
    memtable::Memtable,
    merge::{Merged, Rows},
    table::Table,
};

#[derive(Clone)]
pub(crate) struct Version {
    /// Newest first. The first one is written to.
    pub memtables: Vec<Arc<Memtable>>,
    /// Newest first, all older than the memtables.
    pub tables: Vec<Arc<Table>>,
    pub segments: Arc<BTreeMap<u32, Arc<Segment>>>,
    /// Up to here the log is in the tables.
    pub in_tables: Position,
    /// The IDs of the holes that count as empty. An older snapshot still reports them as damage.
    pub resolved: Arc<BTreeSet<u64>>,
    pub shared: Arc<Shared>,
}

impl Version {
    /// What is known of a row.
    pub fn get(&self, key: &Key) -> Result<Option<Slot>, Damage> {
        if let Some(slot) = self.memtables.iter().find_map(|memtable| memtable.get(key)) {
            return Ok(Some(slot));
        }
        for table in &self.tables {
            match table.get(key) {
                Ok(None) => {}
                Err(hole) if self.is_resolved(&hole) => {}
                found => return found,
            }
        }
        Ok(None)
    }

    /// Returns the value of a row.
    pub fn read(&self, key: &Key) -> Result<Option<Bytes>, Damage> {
        self.get(key)?.map_or(Ok(None), |slot| self.value(key, slot))
    }

    /// The value that a slot stands for.
    pub fn value(&self, key: &Key, slot: Slot) -> Result<Option<Bytes>, Damage> {
        match slot {
            Slot::Gone => Ok(None),
            Slot::Beside(value) => Ok(Some(value.into())),
            Slot::Apart(place) => {
                // Garbage collection leaves a damaged row pointing at the segment that it removes.
                let segment = self.segment(place).ok_or_else(|| "the file is missing".to_owned());
                let value = segment.and_then(|segment| segment.value(place));
                value.map(Some).map_err(|fault| self.shared.report_row(key, place, &fault))
            }
        }
    }

    fn segment(&self, place: Place) -> Option<Arc<Segment>> {
        let number = place.segment;
        let older = self.segments.get(&number).cloned();
        // the log may have gone on in another segment since this version was taken
        older.or_else(|| self.memtables.iter().find_map(|memtable| memtable.segment(number)))
    }

    fn is_resolved(&self, hole: &Damage) -> bool {
        self.resolved.contains(&hole.id) || self.shared.mutation == Some(Mutation::HideDamagedBlock)
    }

    /// Returns the unresolved holes of a table.
    pub fn open_holes(&self, table: &Table) -> Vec<Damage> {
        let holes = table.holes().into_iter().map(|hole| hole.damage);
        holes.filter(|hole| !self.is_resolved(hole)).collect()
    }

    /// All rows in order, removed ones too.
    pub fn rows(self: &Arc<Self>, from: Bound<&Key>) -> Merged {
        let newest = self.memtables.iter().map(|memtable| memtable_rows(memtable, from));
        Merged::of(newest.chain(self.tables.iter().map(|table| self.table_rows(table, from))))
    }

    /// Returns the rows and unresolved holes of one table.
    pub fn table_rows(self: &Arc<Self>, table: &Arc<Table>, from: Bound<&Key>) -> Rows {
        let (version, table) = (self.clone(), table.clone());
        Box::new(table.clone().rows(from).filter_map(move |row| match row {
            Ok(row) => Some(Ok(row)),
            Err(hole) if version.is_resolved(&hole) => None,
            Err(hole) => Some(Err((table.clone(), hole))),
        }))
    }

    /// About how many rows lie between two keys. Those that were changed lately may count several times.
    pub fn count(&self, from: &Key, to: Option<&Key>) -> u64 {
        let newest = self.memtables.iter().map(|memtable| memtable.count(from, to));
        newest.chain(self.tables.iter().map(|table| table.count(from, to))).sum()
    }
}

/// The rows of a memtable in order, page by page: it may be written to meanwhile.
struct MemtableRows {
    memtable: Arc<Memtable>,
    from: Bound<Key>,
    page: vec::IntoIter<(Key, Slot)>,
    page_rows: usize,
}

const PAGE_ROWS_MAX: usize = 512;

/// Returns the rows of one memtable.
pub(crate) fn memtable_rows(memtable: &Arc<Memtable>, from: Bound<&Key>) -> Rows {
    let (memtable, from) = (memtable.clone(), from.cloned());
    Box::new(MemtableRows { memtable, from, page: Vec::new().into_iter(), page_rows: 16 }.map(Ok))
}

impl Iterator for MemtableRows {
    type Item = (Key, Slot);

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
