//! Hinted handoff: states kept for owners that missed a write.
//!
//! A hint is a state, not a message: a second missed write of a key is joined into the first hint, and a hint that
//! arrives twice, late or after newer writes changes nothing. It lies in this node's own store, survives a restart, is
//! sent as soon as the owner answers again, and is removed when the owner has it fsynced. It names the owner by its
//! number, so it is right for any incarnation.
//!
//! A hint that a fallback has acknowledged may be one of the `w` copies of a write. It is never dropped: at the byte bound
//! the fallback refuses instead, and a hint for an owner that stays away for long goes to the key's other owners and is
//! removed when one of them has it fsynced.
//!
//! Read [`Hints`] for what is kept and [`crate::repair::handoff`] for how it leaves.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use atoll_antientropy::State;
use atoll_ring::{NodeId, Partition};
use atoll_wire::{Ack, limits::STATE_TAIL_BYTES_MAX};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{
    config::HintLimits,
    replica::Own,
    storage::{
        Space, StoreError, Write,
        commit::{Disk, Ticket},
        record::{Note, Record},
        rows,
    },
};

/// Hints read from the disk at once, at most so many. Few, because each may hold as many bytes as a key may have.
pub(crate) const PAGE: usize = 64;

/// The hints of a node.
pub(crate) struct Hints {
    disk: Arc<Disk>,
    pub(crate) limits: HintLimits,
    held: Mutex<BTreeMap<NodeId, Held>>,
    refused: AtomicU64,
    pub(crate) added: Notify,
    /// The store's damage count when the hints were first counted.
    pub(crate) counted_at: u64,
}

#[derive(Clone, Copy, Default)]
struct Held {
    count: u64,
    bytes: u64,
}

impl Hints {
    /// Counts what is there.
    pub(crate) fn open(disk: Arc<Disk>, limits: HintLimits) -> Result<Self, StoreError> {
        let counted_at = disk.guard().damage_count();
        let (held, refused, added) = (Mutex::default(), AtomicU64::new(0), Notify::new());
        let hints = Hints { disk, limits, held, refused, added, counted_at };
        hints.recount()?;
        Ok(hints)
    }

    /// Counts the stored hints. Damage can remove hints, or bring back ones that were delivered.
    pub(crate) fn recount(&self) -> Result<(), StoreError> {
        let mut held: BTreeMap<NodeId, Held> = BTreeMap::new();
        let mut after: Option<Bytes> = None;
        loop {
            let page = self.disk.scan_queued(Space::Hints, &[], after.as_deref(), PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (row, value) in &page {
                let target = rows::target_of_hint(row)
                    .ok_or_else(|| StoreError("a hint has no target".into()))?;
                let held = held.entry(target).or_default();
                held.count += 1;
                held.bytes += value.len() as u64;
            }
        }
        *self.held.lock() = held;
        self.added.notify_waiters();
        Ok(())
    }

    /// What is kept of a key for one owner.
    pub(crate) fn read(&self, target: NodeId, data_row: &Bytes) -> Result<Own, StoreError> {
        let row = rows::hint(target, data_row);
        let value = self.disk.get(Space::Hints, &row)?;
        Ok(Own::of(&row, value))
    }

    /// Joins a state into what is kept for an owner. The ticket is good when it is on stable storage; none if there is no
    /// room.
    pub(crate) fn keep(
        &self,
        target: NodeId,
        data_row: &Bytes,
        state: &State,
    ) -> Result<Option<Ticket>, StoreError> {
        let (note, joined) = match self.read(target, data_row)?.record() {
            Some(Record { note, state: mut earlier, .. }) => {
                if earlier.covers(state) {
                    return Ok(Some(self.disk.settled()));
                }
                earlier.join(state.clone());
                (note, earlier)
            }
            None => (None, state.clone()),
        };
        self.put(target, data_row, note.as_ref(), &joined)
    }

    /// Keeps this state for an owner in place of what was kept. With a note, if this node has coordinated it.
    pub(crate) fn put(
        &self,
        target: NodeId,
        data_row: &Bytes,
        note: Option<&Note>,
        state: &State,
    ) -> Result<Option<Ticket>, StoreError> {
        let row = rows::hint(target, data_row);
        let earlier = self.disk.get(Space::Hints, &row)?;
        let before = earlier.as_ref().map(|value| value.len() as u64);
        let state = state.encode();
        let value = Record::encode(&row, note, &state);
        {
            let mut all = self.held.lock();
            let held = all.entry(target).or_default();
            let bytes = held.bytes.saturating_sub(before.unwrap_or(0)) + value.len() as u64;
            // what could never be sent is not kept either
            if bytes > self.limits.bytes_per_owner_max || state.len() > STATE_TAIL_BYTES_MAX {
                self.refused.fetch_add(1, Ordering::Relaxed);
                return Ok(None);
            }
            held.bytes = bytes;
            held.count += u64::from(before.is_none());
        }
        let write = Write { space: Space::Hints, row, value: Some(value) };
        let kept = self.disk.write(vec![write], Ack::Durable);
        self.added.notify_waiters();
        Ok(Some(kept))
    }

    /// Whether so many bytes more could be kept for an owner.
    pub(crate) fn has_room(&self, target: NodeId, bytes: usize) -> bool {
        let held = self.held.lock();
        let kept = held.get(&target).map_or(0, |held| held.bytes);
        kept + bytes as u64 <= self.limits.bytes_per_owner_max
    }

    /// Removes a hint if it is still the one that was delivered. Returns whether it was.
    pub(crate) fn delivered(
        &self,
        target: NodeId,
        row: &Bytes,
        value: &Bytes,
    ) -> Result<bool, StoreError> {
        if self.disk.get(Space::Hints, row)?.as_ref() != Some(value) {
            return Ok(false); // a write was missed meanwhile and joined, and the new hint goes its own way; or it is gone
        }
        self.removed(target, value);
        let write = Write { space: Space::Hints, row: row.clone(), value: None };
        self.disk.write(vec![write], Ack::Written);
        Ok(true)
    }

    /// Forgets a hint that is of no use, whoever it is for: its bucket was dropped, or it is damaged. The write that a damaged one stood
    /// for is with those who have acknowledged it too.
    pub(crate) fn forget(&self, row: &Bytes, value: &Bytes) -> Result<(), StoreError> {
        match rows::target_of_hint(row) {
            Some(target) => self.delivered(target, row, value).map(drop),
            None => Ok(()),
        }
    }

    fn removed(&self, target: NodeId, value: &Bytes) {
        let mut all = self.held.lock();
        let held = all.entry(target).or_default();
        held.count = held.count.saturating_sub(1);
        held.bytes = held.bytes.saturating_sub(value.len() as u64);
    }

    /// Hints kept for an owner.
    pub(crate) fn count(&self, target: NodeId) -> u64 {
        let held = self.held.lock();
        held.get(&target).map_or(0, |held| held.count)
    }

    /// Whether any of a partition are kept, for whomever.
    pub(crate) fn any_of(&self, partition: Partition) -> Result<bool, StoreError> {
        for target in self.targets() {
            let prefix = rows::hint(target, &partition.0.to_be_bytes());
            if !self.disk.scan_queued(Space::Hints, &prefix, None, 1)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// For whom any are kept.
    pub(crate) fn targets(&self) -> Vec<NodeId> {
        let held = self.held.lock();
        held.iter().filter(|(_, held)| held.count > 0).map(|(target, _)| *target).collect()
    }

    /// Hints kept.
    pub(crate) fn total(&self) -> u64 {
        self.held.lock().values().map(|held| held.count).sum()
    }

    /// Bytes of the hints kept.
    pub(crate) fn bytes(&self) -> u64 {
        self.held.lock().values().map(|held| held.bytes).sum()
    }

    /// Hints there was no room for.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }
}
