//! Where dots come from: counters per (actor, partition), leased in fsynced blocks, never given twice.
//!
//! The end of a lease is on disk before the first counter below it is used. After a start every lease resumes at its
//! end, so the rest of a block is skipped rather than repeated. Ends are kept as long as the node goes on under the same
//! incarnation.
//!
//! **Counters jump at every start**, to the time of day and 20 random bits ([`first_counter`]). The ends on a disk are all
//! that a node needs to continue after a crash. They say nothing if the disk itself was put back to an earlier moment, and if
//! all nodes were, at the same moment, nobody can tell. The counters given out since then are still known to clients, in
//! contexts; the jump keeps new ones apart from them.

use std::{collections::HashMap, sync::Arc};

use atoll_antientropy::{Actor, Lease};
use atoll_ring::Partition;
use atoll_wire::Ack;
use parking_lot::Mutex;

use crate::{
    mutation::{self, Mutation},
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// Counters taken per fsync. A crash skips what is left of a block, which costs nothing: counters have 64 bits.
const BLOCK: u64 = 1 << 16;

/// Seconds at which the count for [`first_counter`] begins: 2025.
const COUNTED_FROM_S: u64 = 1_735_689_600;

/// So many low bits of a first counter are random: a million counters for each second, in each partition.
const DRAWN_BITS: u32 = 20;

/// Counters skipped after an unclean stop, even if the clock has not advanced. The directory may be
/// a snapshot of a running node, which went on to lease further blocks.
const UNCLEAN_SKIP: u64 = 4 * BLOCK;

/// Returns the bound above which a process that starts at this time, with these random bits, takes
/// its counters. `unclean` is the bound of the previous process, unless that stopped cleanly.
pub(crate) fn first_counter(wall_ms: u64, drawn: u64, unclean: Option<u64>) -> u64 {
    let no_jump =
        [Mutation::ReuseDot, Mutation::ReuseActor, Mutation::TrustCopy, Mutation::SameCounters];
    if no_jump.into_iter().any(mutation::is_on) {
        return 0;
    }
    let seconds = (wall_ms / 1000).saturating_sub(COUNTED_FROM_S);
    let by_clock = (seconds << DRAWN_BITS) | (drawn & ((1 << DRAWN_BITS) - 1));
    by_clock.max(unclean.map_or(0, |previous| previous + UNCLEAN_SKIP))
}

/// The leases of one actor.
pub(crate) struct Leases {
    actor: Actor,
    /// Every counter lies above this.
    first: u64,
    disk: Arc<Disk>,
    held: Mutex<HashMap<Partition, Lease>>,
}

impl Leases {
    /// Resumes every lease at its end, or at `first` if that is higher.
    pub(crate) fn open(actor: Actor, first: u64, disk: Arc<Disk>) -> Result<Self, StoreError> {
        let prefix = rows::leases_of(actor);
        let mut held = HashMap::new();
        for (row, value) in disk.scan(Space::Meta, &prefix, None, usize::MAX)? {
            let partition = rows::partition_of_lease(&row)
                .ok_or_else(|| StoreError("a lease row has no partition".into()))?;
            let mut end = meta::open_number(&row, &value)?.max(first);
            if mutation::is_on(Mutation::ReuseDot) {
                end = end.saturating_sub(BLOCK);
            }
            held.insert(partition, Lease::resume(end));
        }
        Ok(Leases { actor, first, disk, held: Mutex::new(held) })
    }

    /// Removes the leases of all incarnations but this one: a node never goes on under a former one.
    pub(crate) fn end_of_others(actor: Actor, disk: &Disk) -> Result<Vec<Write>, StoreError> {
        let own = rows::leases_of(actor);
        let all = disk.scan(Space::Meta, rows::LEASE, None, usize::MAX)?;
        let others = all.into_iter().filter(|(row, _)| !row.starts_with(&own));
        Ok(others.map(|(row, _)| Write { space: Space::Meta, row, value: None }).collect())
    }

    /// Waits until the partition has counters left.
    pub(crate) async fn ready(&self, partition: Partition) -> Result<(), StoreError> {
        loop {
            let end = {
                let mut held = self.held.lock();
                let lease = held.entry(partition).or_insert_with(|| Lease::resume(self.first));
                if lease.remaining() > 0 {
                    return Ok(());
                }
                lease.next_end(BLOCK)
            };
            // Several may come here at once and write the same end. Queued in the order in which they looked, so a
            // later, greater end is never followed by a smaller one on disk; in memory the greater one stays.
            let write = meta::write_number(rows::lease(self.actor, partition), end);
            self.disk.write(vec![write], Ack::Durable).done().await?;
            let mut held = self.held.lock();
            let lease = held.entry(partition).or_insert_with(|| Lease::resume(self.first));
            if end > lease.next_end(0) {
                lease.extend_to(end);
            }
        }
    }

    /// A deliberate bug: counters go with the partition.
    pub(crate) fn forget(&self, partition: Partition) {
        self.held.lock().remove(&partition);
        let row = rows::lease(self.actor, partition);
        drop(self.disk.write(vec![Write { space: Space::Meta, row, value: None }], Ack::Written));
    }

    /// The next counter; `None` if the block is used up ([`Leases::ready`] gets a new one).
    pub(crate) fn take(&self, partition: Partition) -> Option<u64> {
        self.held.lock().get_mut(&partition)?.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whoever starts a second later begins above a million counters of whoever started before, whatever was drawn.
    #[test]
    fn later_starts_begin_higher() {
        let wall_ms = 1_766_000_000_000;
        let (before, after) =
            (first_counter(wall_ms, u64::MAX, None), first_counter(wall_ms + 1000, 0, None));
        assert!(after > before && after - first_counter(wall_ms, 0, None) == 1 << DRAWN_BITS);
        assert_eq!(first_counter(0, 7, None), 7, "a clock that was never set");
        assert_eq!(first_counter(0, 7, Some(9)), 9 + UNCLEAN_SKIP);
        assert!(first_counter(wall_ms, 0, None) < 1 << 46, "seven bytes in a context");
    }
}
