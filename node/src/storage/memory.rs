//! An in-memory store with a crash model in which unsynced writes are lost, entirely or in part.
//!
//! It behaves like a correct disk with a write cache: applied batches are visible immediately,
//! `sync` makes them durable, and a crash keeps some prefix of the batches applied since the last
//! sync. A batch can be lost but never torn, which the engine's WAL ensures with checksums.
//!
//! It can also simulate a faulty disk that loses its most recent synced batches
//! ([`MemoryStore::lose_tail`]), loses everything ([`MemoryStore::wipe`]), or reverts to an older
//! copy ([`MemoryStore::restore`]).

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    DiskCapacity, Keyspace, RowScan, RowWrite, ScanDirection, Store, StoreDamage, StoreError,
    StorePage, StoreReadError,
    checkpoint::{self, CheckpointFile},
    record::HEAD_BYTES,
};

/// In-memory rows, with a record of which would survive a crash.
#[derive(Default)]
pub struct MemoryStore {
    state: Mutex<MemoryState>,
}

#[derive(Clone, Default)]
struct MemoryState {
    visible: MemoryRows,
    synced: MemoryRows,
    /// Batches applied since the last sync, oldest first.
    unsynced: Vec<Vec<RowWrite>>,
    /// Undo records for the newest synced batches, oldest first; at most [`TAIL_MAX`].
    tail: VecDeque<UndoBatch>,
    capacity: Option<DiskCapacity>,
    /// Unresolved corruption; see [`MemoryStore::lose_rows`].
    damage: Vec<StoreDamage>,
    losses: u64,
}

type QualifiedRow = (Keyspace, Bytes);
type MemoryRows = BTreeMap<QualifiedRow, Bytes>;

/// The previous values of the rows that a batch wrote, in write order.
type UndoBatch = Vec<(QualifiedRow, Option<Bytes>)>;

/// The size up to which a scan of heads returns whole values, as the engine does.
const WHOLE_VALUE_BYTES_MAX: usize = 256;

/// Maximum number of synced batches that [`MemoryStore::lose_tail`] can lose.
pub const TAIL_MAX: usize = 64;

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        MemoryStore::default()
    }

    /// Simulates a power loss in which only the first `keep` unsynced batches survive.
    pub fn crash(&self, keep: usize) {
        let mut state = self.state.lock();
        for batch in std::mem::take(&mut state.unsynced).into_iter().take(keep) {
            state.make_durable(&batch);
        }
        state.visible = state.synced.clone();
    }

    /// Simulates a power loss on a disk that ignored syncs: loses all unsynced batches and up to
    /// `batches` of the newest synced ones. Returns the number of synced batches lost.
    pub fn lose_tail(&self, batches: usize) -> usize {
        let mut state = self.state.lock();
        state.unsynced.clear();
        let retained = state.tail.len().saturating_sub(batches);
        let lost = state.tail.split_off(retained);
        for (key, before) in lost.iter().rev().flat_map(|undo| undo.iter().rev()) {
            match before {
                Some(value) => state.synced.insert(key.clone(), value.clone()),
                None => state.synced.remove(key),
            };
        }
        state.visible = state.synced.clone();
        lost.len()
    }

    /// Simulates replacing the disk with an empty one.
    pub fn wipe(&self) {
        self.restore(&MemoryStore::new());
    }

    /// Returns a new store with this store's synced rows, as a backup would contain them.
    pub fn copy(&self) -> MemoryStore {
        let synced = self.state.lock().synced.clone();
        let state = MemoryState { visible: synced.clone(), synced, ..MemoryState::default() };
        MemoryStore { state: Mutex::new(state) }
    }

    /// Returns an exact clone, including unsynced batches and undo records.
    pub fn clone_state(&self) -> MemoryStore {
        MemoryStore { state: Mutex::new(self.state.lock().clone()) }
    }

    /// Replaces the contents with the synced rows of an older copy.
    pub fn restore(&self, copy: &MemoryStore) {
        let copied = copy.copy().state.into_inner();
        let mut state = self.state.lock();
        *state = MemoryState { capacity: state.capacity, ..copied };
    }

    /// Returns the value of a row for inspection, even if it is reported as corrupt.
    ///
    /// # Errors
    /// Never fails.
    pub fn get(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.state.lock().visible.get(&(space, Bytes::copy_from_slice(row))).cloned())
    }

    /// Like [`scan_rows`](super::scan_rows), but ignores reported corruption.
    ///
    /// # Errors
    /// Never fails.
    pub fn scan(
        &self,
        space: Keyspace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Ok(self.read_page(&RowScan::first(space, prefix, after, limit))?.rows)
    }

    /// Returns the value of a row that would survive a power loss.
    pub fn synced_row(&self, space: Keyspace, row: &Bytes) -> Option<Bytes> {
        self.state.lock().synced.get(&(space, row.clone())).cloned()
    }

    /// Returns the rows that would survive a power loss.
    pub fn synced(&self, space: Keyspace) -> Vec<(Bytes, Bytes)> {
        let state = self.state.lock();
        let from = (space, Bytes::new());
        let rows = state.synced.range(from..).take_while(|((at, _), _)| *at == space);
        rows.map(|((_, row), value)| (row.clone(), value.clone())).collect()
    }

    /// Returns the number of batches that a crash could lose.
    pub fn unsynced(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// Sets the simulated capacity. Each batch consumes the size of its keys and values, and space
    /// is never freed. The default, `None`, means unknown.
    pub fn set_capacity(&self, capacity: Option<DiskCapacity>) {
        self.state.lock().capacity = capacity;
    }

    /// Corrupts a row by flipping a bit in the middle of its value, both synced and visible.
    /// Returns false if the row does not exist.
    pub fn damage(&self, space: Keyspace, row: &[u8]) -> bool {
        let mut state = self.state.lock();
        let key = (space, Bytes::copy_from_slice(row));
        let Some(value) = state.visible.get(&key) else { return false };
        let mut bytes = value.to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x10;
        let bytes = Bytes::from(bytes);
        state.losses += 1;
        state.synced.insert(key.clone(), bytes.clone());
        state.visible.insert(key, bytes);
        true
    }

    /// Loses the rows of a keyspace from `first` to `last` inclusive (`None` is the end of the
    /// keyspace) and reports that as corruption, as the engine does for a corrupt block. With
    /// `older`, the rows revert to their values in that copy of the store.
    pub fn lose_rows(
        &self,
        space: Keyspace,
        first: &[u8],
        last: Option<&[u8]>,
        older: Option<&Self>,
    ) {
        let engine_key = |row: &[u8]| Bytes::from([&[space as u8], row].concat());
        let older = older.map(|older| older.synced(space)).unwrap_or_default();
        let state = &mut *self.state.lock();
        state.losses += 1;
        let damage = StoreDamage {
            id: state.losses,
            first: engine_key(first),
            last: Some(engine_key(last.unwrap_or(&[0xff; 34]))),
            cause: "rows were lost by fault injection".into(),
        };
        let older = older.into_iter().filter(|(row, _)| damage.covers(space, row));
        let older: MemoryRows = older.map(|(row, value)| ((space, row), value)).collect();
        for rows in [&mut state.visible, &mut state.synced] {
            rows.retain(|(at, row), _| !damage.covers(*at, row));
            rows.extend(older.clone());
        }
        state.damage.push(damage);
    }
}

/// Returns the part of a value that the engine stores with its key.
fn head(value: &Bytes) -> Bytes {
    if value.len() > WHOLE_VALUE_BYTES_MAX { value.slice(..HEAD_BYTES) } else { value.clone() }
}

impl Store for MemoryStore {
    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes> {
        Some(head(&self.read_cached(Keyspace::Data, row)??))
    }

    fn found_damage(&self) -> u64 {
        self.state.lock().losses
    }

    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError> {
        match Store::damage(self).into_iter().find(|damage| damage.covers(space, row)) {
            Some(damage) => Err(StoreReadError::Damaged(damage)),
            None => Ok(self.get(space, row)?),
        }
    }

    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError> {
        let mut damage = Store::damage(self);
        damage.retain(|damage| damage.range_in(scan.space).is_some());
        let first = match (&scan.after, scan.direction) {
            (Some(after), ScanDirection::Forward) => after.max(&scan.prefix),
            _ => &scan.prefix,
        };
        let state = self.state.lock();
        let rows = state.visible.range((scan.space, first.max(&scan.within.from).clone())..);
        let rows = rows
            .take_while(|((space, row), _)| *space == scan.space && row.starts_with(&scan.prefix))
            .take_while(|((_, row), _)| scan.within.contains(row))
            .filter(|((_, row), _)| scan.includes(row))
            .map(|((_, row), value)| {
                Ok((row.clone(), if scan.heads_only { head(value) } else { value.clone() }))
            });
        let page = match scan.direction {
            ScanDirection::Forward => scan.fill_page(rows),
            ScanDirection::Reverse => scan.fill_page(rows.collect::<Vec<_>>().into_iter().rev()),
        };
        Ok(StorePage { damage, ..page? })
    }

    fn damage(&self) -> Vec<StoreDamage> {
        self.state.lock().damage.clone()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        self.state.lock().damage.retain(|damage| !ids.contains(&damage.id));
        Ok(())
    }

    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for write in writes {
            write_one(&mut state.visible, write);
        }
        if let Some(capacity) = &mut state.capacity {
            let used_bytes: usize = writes.iter().map(RowWrite::bytes).sum();
            capacity.free_bytes = capacity.free_bytes.saturating_sub(used_bytes as u64);
        }
        state.unsynced.push(writes.to_vec());
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for batch in std::mem::take(&mut state.unsynced) {
            state.make_durable(&batch);
        }
        Ok(())
    }

    fn rows(&self, space: Keyspace) -> u64 {
        self.state.lock().visible.keys().filter(|(at, _)| *at == space).count() as u64
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn capacity(&self) -> Option<DiskCapacity> {
        self.state.lock().capacity
    }

    fn reclaim(&self) {}

    fn checkpoint(&self) -> Result<Vec<CheckpointFile>, StoreError> {
        let state = self.state.lock();
        if let Some(damage) = state.damage.first() {
            return Err(StoreReadError::Damaged(damage.clone()).into());
        }
        let write = |((space, row), value): (&QualifiedRow, &Bytes)| RowWrite {
            space: *space,
            row: row.clone(),
            value: Some(value.clone()),
        };
        checkpoint::from_rows(&state.visible.iter().map(write).collect::<Vec<_>>())
    }
}

impl MemoryState {
    fn make_durable(&mut self, batch: &[RowWrite]) {
        let undo = batch.iter().map(|write| {
            let before = write_one(&mut self.synced, write);
            ((write.space, write.row.clone()), before)
        });
        let undo = undo.collect();
        self.tail.push_back(undo);
        if self.tail.len() > TAIL_MAX {
            self.tail.pop_front();
        }
    }
}

/// Applies one write and returns the row's previous value.
fn write_one(rows: &mut MemoryRows, write: &RowWrite) -> Option<Bytes> {
    let key = (write.space, write.row.clone());
    match &write.value {
        Some(value) => rows.insert(key, value.clone()),
        None => rows.remove(&key),
    }
}
