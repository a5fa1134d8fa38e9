//! A store in memory with a crash model: what was not synced is lost, wholly or in part.
//!
//! It behaves like a disk whose cache is honest: applied batches are visible at once, `sync` makes them last, and a
//! crash keeps some prefix of the batches that were applied since. A batch is never torn (the engine's log has checksums
//! for that), only lost.
//!
//! A disk may also lie: lose batches that it had synced, from the end ([`MemoryStore::lose_tail`]), all it ever had
//! ([`MemoryStore::wipe`]), or come back as an older copy of itself ([`MemoryStore::restore`]).

use std::{
    collections::{BTreeMap, VecDeque},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Damage, Page, ReadError, Room, Snapshot, Space, Store, StoreError, Write};

/// Rows in memory, and which of them a crash would spare.
#[derive(Default)]
pub struct MemoryStore {
    state: Mutex<State>,
}

#[derive(Clone, Default)]
struct State {
    visible: Rows,
    synced: Rows,
    /// Batches applied since the last sync, oldest first.
    unsynced: Vec<Vec<Write>>,
    /// How to take back the newest synced batches, oldest first; at most [`TAIL_MAX`].
    tail: VecDeque<Undo>,
    room: Option<Room>,
    /// Unresolved damage; see [`MemoryStore::lose_rows`].
    damage: Vec<Damage>,
    losses: u64,
}

type Name = (Space, Bytes);
type Rows = BTreeMap<Name, Bytes>;

/// What rows held before a batch, in the order in which it wrote them.
type Undo = Vec<(Name, Option<Bytes>)>;

/// Synced batches that can be lost from the end.
pub const TAIL_MAX: usize = 64;

impl MemoryStore {
    /// An empty store.
    pub fn new() -> Self {
        MemoryStore::default()
    }

    /// Power loss: of the batches that were not synced only the first `keep` survive.
    pub fn crash(&self, keep: usize) {
        let mut state = self.state.lock();
        let survivors: Vec<_> =
            std::mem::take(&mut state.unsynced).into_iter().take(keep).collect();
        for batch in survivors {
            state.make_last(&batch);
        }
        state.visible = state.synced.clone();
    }

    /// Power loss on a disk that had lied: of the batches that were synced the last few are lost too, and all that was
    /// not. Returns how many could be lost.
    pub fn lose_tail(&self, batches: usize) -> usize {
        let mut state = self.state.lock();
        state.unsynced.clear();
        let kept = state.tail.len().saturating_sub(batches);
        let lost = state.tail.split_off(kept);
        for (name, before) in lost.iter().rev().flat_map(|undo| undo.iter().rev()) {
            match before {
                Some(value) => state.synced.insert(name.clone(), value.clone()),
                None => state.synced.remove(name),
            };
        }
        state.visible = state.synced.clone();
        lost.len()
    }

    /// An empty disk in the place of this one.
    pub fn wipe(&self) {
        let mut state = self.state.lock();
        *state = State { room: state.room, ..State::default() };
    }

    /// A disk that holds what this one had synced: what a backup takes, and a way to see what a fault would do.
    pub fn copy(&self) -> MemoryStore {
        let synced = self.state.lock().synced.clone();
        let state = State { visible: synced.clone(), synced, ..State::default() };
        MemoryStore { state: Mutex::new(state) }
    }

    /// The same disk once more, what is not synced and what can be lost included.
    pub fn twin(&self) -> MemoryStore {
        MemoryStore { state: Mutex::new(self.state.lock().clone()) }
    }

    /// An older copy in the place of this disk.
    pub fn restore(&self, copy: &MemoryStore) {
        let synced = copy.state.lock().synced.clone();
        let mut state = self.state.lock();
        *state = State { visible: synced.clone(), synced, room: state.room, ..State::default() };
    }

    /// What a power loss would leave in a row.
    pub fn synced_row(&self, space: Space, row: &Bytes) -> Option<Bytes> {
        self.state.lock().synced.get(&(space, row.clone())).cloned()
    }

    /// The rows that a power loss would spare.
    pub fn synced(&self, space: Space) -> Vec<(Bytes, Bytes)> {
        let state = self.state.lock();
        let from = (space, Bytes::new());
        let rows = state.synced.range(from..).take_while(|((at, _), _)| *at == space);
        rows.map(|((_, row), value)| (row.clone(), value.clone())).collect()
    }

    /// Batches a crash could take.
    pub fn unsynced(&self) -> usize {
        self.state.lock().unsynced.len()
    }

    /// How much fits from now on: each batch takes what its rows and values have in bytes, and gives nothing back.
    /// `None`, and so from the beginning: nobody can tell.
    pub fn set_room(&self, room: Option<Room>) {
        self.state.lock().room = room;
    }

    /// Damages a row: flips a bit in the middle of its value, on disk and in view.
    pub fn damage(&self, space: Space, row: &[u8]) -> bool {
        let mut state = self.state.lock();
        let name = (space, Bytes::copy_from_slice(row));
        let Some(value) = state.visible.get(&name) else { return false };
        let mut bytes = value.to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x10;
        let bytes = Bytes::from(bytes);
        state.synced.insert(name.clone(), bytes.clone());
        state.visible.insert(name, bytes);
        true
    }

    /// Loses the rows of a space from `first` to `last` inclusive (`None` is the end of the space)
    /// and reports that as damage, as the engine does for a corrupt block. With `older`, the rows
    /// revert to their values in that copy of the store.
    pub fn lose_rows(&self, space: Space, first: &[u8], last: Option<&[u8]>, older: Option<&Self>) {
        let name = |row: &[u8]| Bytes::from([&[space as u8], row].concat());
        let older = older.map(|older| older.synced(space)).unwrap_or_default();
        let state = &mut *self.state.lock();
        state.losses += 1;
        let damage = Damage {
            id: state.losses,
            first: name(first),
            last: Some(name(last.unwrap_or(&[0xff; 34]))),
            cause: "rows were lost on command".into(),
        };
        let older = older.into_iter().filter(|(row, _)| damage.covers(space, row));
        let older: Rows = older.map(|(row, value)| ((space, row), value)).collect();
        for rows in [&mut state.visible, &mut state.synced] {
            rows.retain(|(at, row), _| !damage.covers(*at, row));
            rows.extend(older.clone());
        }
        state.damage.push(damage);
    }
}

impl Store for MemoryStore {
    fn get(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.state.lock().visible.get(&(space, Bytes::copy_from_slice(row))).cloned())
    }

    fn scan(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let from = match after {
            Some(row) => Bound::Excluded((space, Bytes::copy_from_slice(row))),
            None => Bound::Included((space, Bytes::copy_from_slice(prefix))),
        };
        Ok(self
            .state
            .lock()
            .visible
            .range((from, Bound::Unbounded))
            .take_while(|((at, row), _)| *at == space && row.starts_with(prefix))
            .take(limit)
            .map(|((_, row), value)| (row.clone(), value.clone()))
            .collect())
    }

    fn read(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, ReadError> {
        match Store::damage(self).into_iter().find(|damage| damage.covers(space, row)) {
            Some(damage) => Err(ReadError::Damaged(damage)),
            None => Ok(self.get(space, row)?),
        }
    }

    fn read_page(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page, StoreError> {
        let mut damage = Store::damage(self);
        damage.retain(|damage| damage.range_in(space).is_some());
        Ok(Page { rows: self.scan(space, prefix, after, limit)?, damage })
    }

    fn damage(&self) -> Vec<Damage> {
        self.state.lock().damage.clone()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        self.state.lock().damage.retain(|damage| !ids.contains(&damage.id));
        Ok(())
    }

    fn apply(&self, writes: &[Write]) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for write in writes {
            write_one(&mut state.visible, write);
        }
        if let Some(room) = &mut state.room {
            let taken: usize = writes.iter().map(Write::bytes).sum();
            room.free_bytes = room.free_bytes.saturating_sub(taken as u64);
        }
        state.unsynced.push(writes.to_vec());
        Ok(())
    }

    fn sync(&self) -> Result<(), StoreError> {
        let mut state = self.state.lock();
        for batch in std::mem::take(&mut state.unsynced) {
            state.make_last(&batch);
        }
        Ok(())
    }

    fn rows(&self, space: Space) -> u64 {
        self.state.lock().visible.keys().filter(|(at, _)| *at == space).count() as u64
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn room(&self) -> Option<Room> {
        self.state.lock().room
    }

    fn reclaim(&self) {}

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(Copied(self.state.lock().visible.clone()))
    }
}

/// All rows once more.
struct Copied(Rows);

impl Snapshot for Copied {
    fn rows_after(&self, space: Space, after: Option<&[u8]>) -> super::Rows<'_> {
        let from = match after {
            Some(row) => Bound::Excluded((space, Bytes::copy_from_slice(row))),
            None => Bound::Included((space, Bytes::new())),
        };
        let rows = self.0.range((from, Bound::Unbounded));
        let rows = rows.take_while(move |((at, _), _)| *at == space);
        Box::new(rows.map(|((_, row), value)| Ok((row.clone(), value.clone()))))
    }
}

impl State {
    fn make_last(&mut self, batch: &[Write]) {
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

/// Returns what the row held before.
fn write_one(rows: &mut Rows, write: &Write) -> Option<Bytes> {
    let name = (write.space, write.row.clone());
    match &write.value {
        Some(value) => rows.insert(name, value.clone()),
        None => rows.remove(&name),
    }
}
