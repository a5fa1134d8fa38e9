//! The memtable: rows that are in the WAL but not yet in a table.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::RwLock;

use crate::{
    key::{RowKey, StoredValue},
    log::{Segment, WalPosition},
};

/// A sorted in-memory map. Its single writer locks it for one row at a time, so readers rarely
/// wait.
#[derive(Default)]
pub(crate) struct Memtable {
    rows: RwLock<BTreeMap<RowKey, StoredValue>>,
    bytes: AtomicUsize,
    /// The segments that contain its values.
    segments: RwLock<Vec<Arc<Segment>>>,
    /// The WAL position at which it was closed. All earlier rows are here or in older memtables and
    /// tables.
    end: OnceLock<WalPosition>,
}

/// The memory overhead of a row, excluding its key.
const ROW_BYTES: usize = 112;

impl Memtable {
    /// Creates a memtable whose values are in this segment, until another is
    /// [added](Memtable::add_segment).
    pub fn new(segment: Arc<Segment>) -> Arc<Memtable> {
        let memtable = Memtable::default();
        memtable.add_segment(segment);
        Arc::new(memtable)
    }

    /// Registers another segment that will contain its values.
    pub fn add_segment(&self, segment: Arc<Segment>) {
        self.segments.write().push(segment);
    }

    pub fn segment(&self, number: u32) -> Option<Arc<Segment>> {
        let segments = self.segments.read();
        segments.iter().find(|segment| segment.number == number).cloned()
    }

    /// Returns the number of segments that contain its values.
    pub fn segment_count(&self) -> usize {
        self.segments.read().len()
    }

    /// Inserts or replaces a row.
    pub fn put(&self, key: RowKey, stored: StoredValue) {
        debug_assert!(self.end.get().is_none(), "cannot write to a closed memtable");
        let bytes = ROW_BYTES + key.as_bytes().len();
        if self.rows.write().insert(key, stored).is_none() {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub fn get(&self, key: &RowKey) -> Option<StoredValue> {
        self.rows.read().get(key).cloned()
    }

    /// Returns up to `rows_max` rows in order.
    pub fn page(&self, from: Bound<&RowKey>, rows_max: usize) -> Vec<(RowKey, StoredValue)> {
        let rows = self.rows.read();
        let page = rows.range((from, Bound::Unbounded)).take(rows_max);
        page.map(|(key, stored)| (key.clone(), stored.clone())).collect()
    }

    /// Returns the number of rows between two keys.
    pub fn count(&self, from: &RowKey, to: Option<&RowKey>) -> u64 {
        let rows = self.rows.read();
        let to = to.map_or(Bound::Unbounded, Bound::Excluded);
        rows.range((Bound::Included(from), to)).count() as u64
    }

    /// Returns the number of rows.
    pub fn len(&self) -> usize {
        self.rows.read().len()
    }

    /// Returns the approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Makes the memtable immutable.
    pub fn close(&self, end: WalPosition) {
        self.end.set(end).expect("closed once");
    }

    /// Returns the WAL position at which it was closed.
    pub fn end(&self) -> Option<WalPosition> {
        self.end.get().copied()
    }
}
