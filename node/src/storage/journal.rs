//! The journal of changes to the Merkle trees, which is written atomically with the records.
//!
//! The commit writer collects a group's [entries](entry) into one row, which overwrites the next of
//! a fixed number of slots. When the slots are full, it writes all their entries again as one
//! segment, so that a start needs few reads however small the commits were.
//!
//! ```text
//!   trees   t | slot u16      checksum of the previous row u64 | entries
//!   trees   s | number u64    checksum of the previous segment u64 | entries
//! ```
//!
//! The [`JournalHead`] is stored with the commit number. Checksums chain backwards from it, so a
//! reader sees exactly the newest entries, up to the first row that is missing, corrupt or stale.
//! This module does not interpret entries.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use xxhash_rust::xxh3::xxh3_64;

use super::{Keyspace, RowWrite, Store, StoreError};

/// The maximum number of commits in a segment.
const SLOTS: u64 = 256;

/// The size of the entries at which a segment is written early.
const SEGMENT_BYTES: usize = 256 << 10;

/// The size of a sequential read that costs as much as reading one more segment.
const SEGMENT_COST_MIN: u64 = 32 << 10;

/// The prefix of the segment rows.
pub(crate) const SEGMENTS: &[u8] = b"s";

/// Returns a write that appends `bytes` to the journal in the commit of its batch.
pub(crate) fn entry(bytes: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::Trees, row: Bytes::new(), value: Some(bytes) }
}

/// Returns true if the write was created by [`entry`] and is not a row.
pub(super) fn is_entry(write: &RowWrite) -> bool {
    write.space == Keyspace::Trees && write.row.is_empty()
}

/// Returns the row key of a segment.
pub(crate) fn segment_row(number: u64) -> Bytes {
    [SEGMENTS, &number.to_be_bytes()].concat().into()
}

fn slot_row(slot: u64) -> Bytes {
    [b"t", &slot.to_be_bytes()[6..]].concat().into()
}

/// The end of the journal.
#[derive(Clone, Copy, Default)]
pub(super) struct JournalHead {
    /// The number of the segment that the slots will become.
    pub(super) segment: u64,
    /// The number of slots in use.
    pub(super) slots: u64,
    /// The checksum of the newest row; 0 if the journal is empty.
    pub(super) checksum: u64,
}

/// The journal of a store.
pub(crate) struct TreeJournal {
    state: Mutex<JournalState>,
    /// Notified when a segment has been written.
    pub(crate) segment_written: Notify,
}

#[derive(Default)]
struct JournalState {
    head: JournalHead,
    /// The checksum of the newest segment.
    segment_checksum: u64,
    /// The entries in the slots.
    recent: Vec<u8>,
    /// See [`TreeJournal::take_cost`].
    cost: u64,
}

impl TreeJournal {
    /// Opens the journal that ends at `head`. If a slot is unreadable, the journal starts empty.
    pub(super) fn open(store: &dyn Store, head: JournalHead) -> Result<Self, StoreError> {
        let (mut checksum, mut slots) = (head.checksum, Vec::new());
        for slot in (0..head.slots).rev() {
            let Some(entries) = read_row(store, &slot_row(slot), &mut checksum)? else { break };
            slots.push(entries);
        }
        slots.reverse();
        let state = match slots.len() as u64 == head.slots {
            true => {
                JournalState { head, segment_checksum: checksum, recent: slots.concat(), cost: 0 }
            }
            false => {
                let head = JournalHead { segment: head.segment, ..JournalHead::default() };
                JournalState { head, ..JournalState::default() }
            }
        };
        Ok(TreeJournal { state: Mutex::new(state), segment_written: Notify::new() })
    }

    /// Replaces the entries among a commit's writes by one row. Returns the new head, which the
    /// same commit must store.
    pub(super) fn append(&self, writes: &mut Vec<RowWrite>) -> JournalHead {
        let state = &mut *self.state.lock();
        let start = state.recent.len();
        for write in writes.extract_if(.., |write| is_entry(write)) {
            state.recent.extend_from_slice(write.value.as_deref().unwrap_or_default());
        }
        if state.recent.len() == start {
            return state.head;
        }
        let head = &mut state.head;
        let is_segment = head.slots + 1 == SLOTS || state.recent.len() >= SEGMENT_BYTES;
        let (row, previous, entries) = match is_segment {
            true => (segment_row(head.segment), state.segment_checksum, &state.recent[..]),
            false => (slot_row(head.slots), head.checksum, &state.recent[start..]),
        };
        let value = [&previous.to_be_bytes(), entries].concat();
        (head.slots, head.checksum) = (head.slots + 1, xxh3_64(&value));
        if is_segment {
            (head.segment, head.slots) = (head.segment + 1, 0);
            state.segment_checksum = head.checksum;
            state.cost += SEGMENT_COST_MIN.max(value.len() as u64);
            state.recent.clear();
            self.segment_written.notify_one();
        }
        writes.push(RowWrite { space: Keyspace::Trees, row, value: Some(value.into()) });
        *head
    }

    /// Returns the number of the current segment. Entries queued later are not in an earlier one.
    pub(crate) fn segment(&self) -> u64 {
        self.state.lock().head.segment
    }

    /// Returns the cost, in bytes, of replaying the segments written since the last call.
    pub(crate) fn take_cost(&self) -> u64 {
        std::mem::take(&mut self.state.lock().cost)
    }

    /// Passes the number and entries of each segment to `visit`, beginning with the current one,
    /// until it returns false or the readable part of the journal ends.
    pub(crate) fn read_backwards(
        &self,
        store: &dyn Store,
        mut visit: impl FnMut(u64, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let (mut number, mut checksum, mut entries) = {
            let state = self.state.lock();
            (state.head.segment, state.segment_checksum, Bytes::copy_from_slice(&state.recent))
        };
        while visit(number, &entries) && number > 0 {
            number -= 1;
            let Some(older) = read_row(store, &segment_row(number), &mut checksum)? else { break };
            entries = older;
        }
        Ok(())
    }
}

/// Returns the entries of a row if it has the given checksum, which is then replaced by that of the
/// previous row.
fn read_row(
    store: &dyn Store,
    row: &[u8],
    checksum: &mut u64,
) -> Result<Option<Bytes>, StoreError> {
    let value = store.read(Keyspace::Trees, row)?.filter(|value| xxh3_64(value) == *checksum);
    Ok(value.and_then(|value| {
        *checksum = u64::from_be_bytes(*value.first_chunk()?);
        Some(value.slice(size_of::<u64>()..))
    }))
}
