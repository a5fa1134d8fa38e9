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
    key::{EncodedValue, KeySpan, RowKey, StoredValue},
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

/// The memory overhead of a row, excluding its key and an inline value.
const ROW_BYTES: usize = 144;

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
        let mut segments = self.segments.write();
        debug_assert!(
            segments.last().is_none_or(|last| last.number <= segment.number),
            "segments are added in order"
        );
        segments.push(segment);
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
        let inline_bytes = |stored: &StoredValue| match stored {
            StoredValue::Inline(value) => value.len(),
            _ => 0,
        };
        let key_bytes = ROW_BYTES + key.as_bytes().len();
        let bytes = self.bytes() + key_bytes + inline_bytes(&stored);
        let old = self.rows.write().insert(key, stored);
        let old_bytes = old.map_or(0, |old| key_bytes + inline_bytes(&old));
        self.bytes.store(bytes - old_bytes, Ordering::Relaxed);
    }

    pub fn get(&self, key: &RowKey) -> Option<StoredValue> {
        self.rows.read().get(key).cloned()
    }

    /// Passes the first `rows_max` rows of a span to `add`, in the order of a scan.
    pub fn read_rows(
        &self,
        span: &KeySpan,
        is_reverse: bool,
        rows_max: usize,
        mut add: impl FnMut(&[u8], EncodedValue),
    ) {
        let rows = self.rows.read();
        let mut buffer = Vec::new();
        // A search for the far end of the span would cost more than checking a page of rows.
        let (start, end) = bounds(span);
        let mut rows = rows.range(if is_reverse {
            (Bound::Unbounded, end)
        } else {
            (start, Bound::Unbounded)
        });
        let rows = std::iter::from_fn(|| if is_reverse { rows.next_back() } else { rows.next() });
        for (key, stored) in
            rows.take(rows_max).take_while(|(key, _)| span.contains(key.as_bytes()))
        {
            add(key.as_bytes(), stored.encode_in(&mut buffer));
        }
    }

    /// Returns the number of rows in a span.
    pub fn count(&self, span: &KeySpan) -> u64 {
        self.rows.read().range(bounds(span)).count() as u64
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

fn bounds(span: &KeySpan) -> (Bound<RowKey>, Bound<RowKey>) {
    let end = span.end.as_ref().map(|end| RowKey::new(&end.max(&span.start)[..]));
    (Bound::Included(RowKey::new(&span.start[..])), end.map_or(Bound::Unbounded, Bound::Excluded))
}
