//! Key ranges: the units of compaction.
//!
//! The ranges of a version partition the key space. Each has its own stack of tables, and a lookup
//! checks only that stack. A table may be in the stacks of many ranges, so a flush writes one file
//! however many ranges there are. When a range is compacted, its *slice* of each input table leaves
//! its stack and is never read again. A file is removed when no range lists it.

use std::{
    ops::Range,
    sync::{Arc, atomic::AtomicU64},
};

use crate::{files::ReadMode, key::KeySpan, table::SsTable};

/// A span of keys and the tables that hold its rows.
#[derive(Clone, Default)]
pub(crate) struct KeyRange {
    pub span: KeySpan,
    /// Oldest first, so that a flush does not change the positions that a compaction has chosen.
    pub slices: Vec<TableSlice>,
    /// The estimated uncompressed size of its tombstones and replaced rows.
    pub dead_bytes: u64,
    /// The number of deleted entries that scans have passed since its last full compaction.
    pub skipped_rows: Arc<AtomicU64>,
}

/// The part of a table that lies in one key range.
#[derive(Clone)]
pub(crate) struct TableSlice {
    pub table: Arc<SsTable>,
    /// The blocks that overlap the range, their number of rows and their size.
    pub blocks: Range<usize>,
    pub rows: u64,
    pub bytes: u64,
    /// The total size of the flushes that were merged into it, reduced by the share of dropped
    /// rows. Unlike `bytes`, it is about equal in all ranges, so they become due together.
    pub weight: u64,
}

impl TableSlice {
    pub fn new(table: &Arc<SsTable>, span: &KeySpan, weight: u64) -> TableSlice {
        let blocks =
            table.blocks_in(span, ReadMode::Blocking).expect("a blocking search cannot fail");
        let extent = table.index.extent(blocks.clone());
        let bytes = extent.end.min(table.bytes).saturating_sub(extent.start);
        let rows = table.index.count(blocks.clone());
        TableSlice { table: table.clone(), blocks, rows, bytes, weight: weight.max(1) }
    }

    /// Estimates the number of its rows in a span, to within a block at each end.
    pub fn count(&self, span: &KeySpan) -> u64 {
        let Range { start, end } =
            self.table.blocks_in(span, ReadMode::Blocking).unwrap_or_default();
        self.table.index.count(start.max(self.blocks.start)..end.min(self.blocks.end))
    }

    /// Estimates the size of its rows before prefix compression.
    pub fn row_bytes(&self) -> u64 {
        let scaled = u128::from(self.bytes) * u128::from(self.table.index.row_bytes);
        (scaled / u128::from(self.table.bytes.max(1))) as u64
    }
}

impl KeyRange {
    /// Adds a table as the newest, unless it has no keys in this range.
    pub fn push(&mut self, table: &Arc<SsTable>, weight: u64) {
        let slice = TableSlice::new(table, &self.span, weight);
        self.slices.extend((!slice.blocks.is_empty()).then_some(slice));
    }

    pub fn bytes(&self) -> u64 {
        self.slices.iter().map(|slice| slice.bytes).sum()
    }

    pub fn table_numbers(&self) -> impl Iterator<Item = u32> {
        self.slices.iter().map(|slice| slice.table.number)
    }

    /// Extends this range over the next one if both list the same tables. Returns true if it did.
    pub fn absorb(&mut self, next: &KeyRange) -> bool {
        let is_same = self.table_numbers().eq(next.table_numbers());
        if is_same {
            self.span.end.clone_from(&next.span.end);
            self.dead_bytes += next.dead_bytes;
            for (slice, other) in self.slices.iter_mut().zip(&next.slices) {
                *slice = TableSlice::new(&slice.table, &self.span, slice.weight.max(other.weight));
            }
        }
        is_same
    }
}

/// Returns false if none of the tables has a row whose key has this hash.
pub(crate) fn may_contain(slices: &[TableSlice], hash: u64) -> bool {
    slices.iter().any(|slice| slice.table.may_contain(hash))
}
