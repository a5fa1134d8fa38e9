//! The newest rows, in memory: what the log holds and no table does.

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
    key::{Key, Slot},
    log::{Position, Segment},
};

/// One thread writes to it, one row at a time, so that readers hardly ever wait.
#[derive(Default)]
pub(crate) struct Memtable {
    rows: RwLock<BTreeMap<Key, Slot>>,
    bytes: AtomicUsize,
    /// Where its values lie.
    segments: RwLock<Vec<Arc<Segment>>>,
    /// Where the log went on when this one was closed. Everything before that is here or in older ones.
    end: OnceLock<Position>,
}

/// What a row takes beside its name.
const ROW_BYTES: usize = 112;

impl Memtable {
    /// One whose values will lie in this segment, until another is [added](Memtable::begin).
    pub fn of(segment: Arc<Segment>) -> Arc<Memtable> {
        let memtable = Memtable::default();
        memtable.begin(segment);
        Arc::new(memtable)
    }

    /// Values will lie in this segment, too.
    pub fn begin(&self, segment: Arc<Segment>) {
        self.segments.write().push(segment);
    }

    pub fn segment(&self, number: u32) -> Option<Arc<Segment>> {
        let segments = self.segments.read();
        segments.iter().find(|segment| segment.number == number).cloned()
    }

    /// In how many segments its values lie.
    pub fn segments(&self) -> usize {
        self.segments.read().len()
    }

    /// Puts a row in, or in the place of an older one.
    pub fn put(&self, key: Key, slot: Slot) {
        debug_assert!(self.end.get().is_none(), "it is closed");
        let bytes = ROW_BYTES + key.name().len();
        if self.rows.write().insert(key, slot).is_none() {
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    pub fn get(&self, key: &Key) -> Option<Slot> {
        self.rows.read().get(key).cloned()
    }

    /// Rows in order, a page of them.
    pub fn page(&self, from: Bound<&Key>, rows_max: usize) -> Vec<(Key, Slot)> {
        let rows = self.rows.read();
        let page = rows.range((from, Bound::Unbounded)).take(rows_max);
        page.map(|(key, slot)| (key.clone(), slot.clone())).collect()
    }

    /// How many rows lie between two keys.
    pub fn count(&self, from: &Key, to: Option<&Key>) -> u64 {
        let rows = self.rows.read();
        let to = to.map_or(Bound::Unbounded, Bound::Excluded);
        rows.range((Bound::Included(from), to)).count() as u64
    }

    /// Rows in all.
    pub fn len(&self) -> usize {
        self.rows.read().len()
    }

    /// About how much memory it takes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Nothing is written to it from here on.
    pub fn close(&self, end: Position) {
        self.end.set(end).expect("closed once");
    }

    /// Where the log goes on after it.
    pub fn end(&self) -> Option<Position> {
        self.end.get().copied()
    }
}
