//! All that there is at one moment: memtables, tables and the segments with their values.
//!
//! A version never changes; whatever changes makes another one. So a read, a scan or a snapshot goes on with what it has begun with,
//! and the files that only it still needs stay open until it ends.

use std::{collections::BTreeMap, ops::Bound, sync::Arc, vec};

use bytes::Bytes;

use crate::{
    EngineError, Result,
    block_cache::BlockCache,
    key::{Key, Place, Slot},
    log::{Position, Segment},
    memtable::Memtable,
    merge::{Merged, Rows},
    table::Table,
};

#[derive(Clone, Default)]
pub(crate) struct Version {
    /// Newest first. The first one is written to.
    pub memtables: Vec<Arc<Memtable>>,
    /// Newest first, all older than the memtables.
    pub tables: Vec<Arc<Table>>,
    pub segments: Arc<BTreeMap<u32, Arc<Segment>>>,
    /// Up to here the log is in the tables.
    pub in_tables: Position,
}

impl Version {
    /// What is known of a row.
    pub fn get(&self, key: &Key, cache: &BlockCache) -> Result<Option<Slot>> {
        if let Some(slot) = self.memtables.iter().find_map(|memtable| memtable.get(key)) {
            return Ok(Some(slot));
        }
        for table in &self.tables {
            if let Some(slot) = table.get(key, cache)? {
                return Ok(Some(slot));
            }
        }
        Ok(None)
    }

    /// The value that a slot stands for.
    pub fn value(&self, slot: Slot) -> Result<Option<Bytes>> {
        match slot {
            Slot::Gone => Ok(None),
            Slot::Beside(value) => Ok(Some(value.into())),
            Slot::Apart(place) => self.segment(place)?.value(place).map(Some),
        }
    }

    fn segment(&self, place: Place) -> Result<Arc<Segment>> {
        let number = place.segment;
        let older = self.segments.get(&number).cloned();
        // the log may have gone on in another segment since this version was taken
        let segment =
            older.or_else(|| self.memtables.iter().find_map(|memtable| memtable.segment(number)));
        segment.ok_or_else(|| EngineError::new(format!("{} is missing", Segment::name(number))))
    }

    /// All rows in order, removed ones too.
    pub fn rows(&self, from: Bound<&Key>) -> Merged<'static> {
        let newest = self.memtables.iter().map(|memtable| {
            Box::new(MemtableRows::of(memtable.clone(), from.cloned())) as Rows<'static>
        });
        let older = self.tables.iter().map(|table| Box::new(table.clone().rows(from)) as Rows);
        Merged::of(newest.chain(older))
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

impl MemtableRows {
    fn of(memtable: Arc<Memtable>, from: Bound<Key>) -> MemtableRows {
        MemtableRows { memtable, from, page: Vec::new().into_iter(), page_rows: 16 }
    }
}

impl Iterator for MemtableRows {
    type Item = Result<(Key, Slot)>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.page.len() == 0 {
            let page = self.memtable.page(self.from.as_ref(), self.page_rows);
            self.from = Bound::Excluded(page.last()?.0.clone());
            self.page = page.into_iter();
            self.page_rows = (2 * self.page_rows).min(PAGE_ROWS_MAX);
        }
        self.page.next().map(Ok)
    }
}
