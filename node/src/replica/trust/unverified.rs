//! Tracks the partitions whose data is unverified after a data loss, and for which this replica's
//! responses do not count.
//!
//! A node that has lost data (an empty or restored directory, a truncated WAL) still holds valid
//! states, but the absence of a write no longer proves anything. Its responses for a partition are
//! therefore joined but not counted until it has **compared the partition with every other owner**,
//! verified or not. This status is durable and ends no earlier than the commit that holds the
//! result of the comparison. Receiving a delta does not end it, since a delta carries one write and
//! not the lost ones.
//!
//! ```text
//!   meta   `doubt/why`             the reason, as human-readable text
//!   meta   `doubt/<partition>`     the owners still to be compared with, 4 bytes each
//!   meta   `unheard/<partition>`   the owners that have not confirmed their strong keys
//! ```
//!
//! For local consistency levels, the owners in its datacenter can suffice
//! ([`super::recovery_status`]). Corrupt keys and ranges are tracked in [`super::quarantine`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_paxos::AcceptorRecovery;
use atoll_ring::{MemberState, NodeId, Partition, PartitionOwners, View};
use atoll_wire::AckLevel;
use bytes::{BufMut as _, Bytes, BytesMut};
use tokio::time::Instant;

use crate::{
    mutation::{self, Mutation},
    storage::{Keyspace, RowWrite, StoreError, commit::CommitQueue, meta, rows},
    threads::{self, ReadMostly},
};

/// The partitions in which this node may have lost data.
pub(crate) struct UnverifiedSet {
    disk: Arc<CommitQueue>,
    state: ReadMostly<UnverifiedState>,
    /// A comparison that starts sooner than this after a loss does not end the recovery.
    pub(crate) recovery_delay: Duration,
}

#[derive(Default)]
struct UnverifiedState {
    reason: String,
    /// For each unverified partition, the owners still to be compared with.
    partitions: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// For each partition, the owners whose strong keys this node has not yet confirmed. Responses
    /// from unverified owners do not count here, so this can last longer than `partitions`.
    unconfirmed: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Finished comparisons whose result is queued for disk.
    ending: BTreeSet<(Partition, NodeId)>,
    /// The time at which partitions were last marked as unverified, or the startup time.
    since: Option<Instant>,
    /// The time at which the owners of each unverified partition last changed.
    owners_since: BTreeMap<Partition, Instant>,
}

impl UnverifiedSet {
    /// Loads the unverified partitions from disk.
    pub(crate) fn open(
        disk: Arc<CommitQueue>,
        now: Instant,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let mut state = UnverifiedState { since: Some(now), ..UnverifiedState::default() };
        for (row, value) in disk.scan(Keyspace::Meta, rows::UNVERIFIED, None, usize::MAX)? {
            let value = meta::open(&row, &value)?;
            match rows::partition_of_unverified(&row) {
                Some(partition) => {
                    state.partitions.insert(partition, decode_ids(&value));
                }
                None => state.reason = String::from_utf8_lossy(&value).into_owned(),
            }
        }
        for (row, value) in disk.scan(Keyspace::Meta, rows::UNCONFIRMED, None, usize::MAX)? {
            if let Some(partition) = rows::partition_of_unconfirmed(&row) {
                state.unconfirmed.insert(partition, decode_ids(&meta::open(&row, &value)?));
            }
        }
        Ok(UnverifiedSet { disk, state: ReadMostly::new(state), recovery_delay })
    }

    /// Returns true if the data row is in an unverified partition.
    pub(crate) fn covers(&self, row: &Bytes) -> bool {
        let state = self.state.read();
        rows::partition_of_data(row)
            .is_some_and(|partition| state.partitions.contains_key(&partition))
    }

    /// Returns true if the entire partition is unverified.
    pub(crate) fn covers_partition(&self, partition: Partition) -> bool {
        self.state.read().partitions.contains_key(&partition)
    }

    /// Returns true if any partition is unverified. Such a node never confirms that replicas are in
    /// sync.
    pub(crate) fn covers_any_partition(&self) -> bool {
        !self.state.read().partitions.is_empty()
    }

    /// Returns the partitions that must still be compared with this owner.
    pub(crate) fn to_compare_with(&self, owner: NodeId) -> BTreeSet<Partition> {
        let state = self.state.read();
        let partitions = state.partitions.iter().filter(|(_, owners)| owners.contains(&owner));
        partitions.map(|(partition, _)| *partition).collect()
    }

    /// Returns true if the partition is verified, or was compared with this owner and the owner had
    /// lost no data itself.
    pub(crate) fn has_recovered_from(&self, partition: Partition, owner: NodeId) -> bool {
        let state = self.state.read();
        let Some(pending) = state.partitions.get(&partition) else { return true };
        let unconfirmed = state.unconfirmed.get(&partition);
        !pending.contains(&owner)
            && (unconfirmed.is_none_or(|unconfirmed| !unconfirmed.contains(&owner))
                || mutation::is_on(Mutation::RecoverFromUnverifiedNeighbor))
    }

    /// Returns the number of unverified partitions. If `any_strong` is true, includes those in
    /// which only strong keys are unverified.
    pub(crate) fn partition_count(&self, any_strong: bool) -> usize {
        let state = self.state.read();
        let strong_only =
            state.unconfirmed.keys().filter(|partition| !state.partitions.contains_key(partition));
        state.partitions.len() + if any_strong { strong_only.count() } else { 0 }
    }

    /// Returns true if the partition is unverified, or if `any_strong` is true and its strong keys
    /// are.
    pub(crate) fn covers_any_of(&self, partition: Partition, any_strong: bool) -> bool {
        let state = self.state.read();
        state.partitions.contains_key(&partition)
            || (any_strong && state.unconfirmed.contains_key(&partition))
    }

    /// Returns a human-readable reason, or an empty string if no partition is unverified.
    pub(crate) fn reason(&self) -> String {
        let state = self.state.read();
        if state.partitions.is_empty() { String::new() } else { state.reason.clone() }
    }

    /// Marks each partition as unverified until it has been compared with the given owners. The
    /// returned writes must be committed before any further response. A partition without other
    /// owners cannot be compared and is skipped.
    pub(crate) fn mark_unverified(
        &self,
        reason: &str,
        partitions: impl IntoIterator<Item = (Partition, BTreeSet<NodeId>)>,
        now: Instant,
    ) -> Vec<RowWrite> {
        let mut state = self.state.write();
        state.since = Some(now);
        reason.clone_into(&mut state.reason);
        let mut writes =
            vec![meta::write(Bytes::from_static(rows::UNVERIFIED_REASON), reason.as_bytes())];
        for (partition, owners) in partitions {
            if !owners.is_empty() {
                writes.push(partition_write(partition, &owners));
                writes.push(node_ids_write(rows::unconfirmed(partition), &owners));
                state.ending.retain(|(ending, _)| *ending != partition);
                state.unconfirmed.insert(partition, owners.clone());
                state.partitions.insert(partition, owners);
            }
        }
        writes
    }

    /// Applies a new view, and returns the writes to commit with it.
    ///
    /// Partitions that this node no longer owns are dropped. A departed owner is replaced by its
    /// successors, which have all its data. They are compared again even if they already were,
    /// because they may not have had everything then. Dead owners are excluded; if that leaves
    /// none, all live owners are used.
    pub(crate) fn follow(
        &self,
        before: &View,
        next: &View,
        me: NodeId,
        now: Instant,
    ) -> Vec<RowWrite> {
        let mut state = self.state.write();
        let mut writes = state.follow_unconfirmed(before, next, me);
        for partition in state.partitions.keys().copied().collect::<Vec<_>>() {
            let old_owners = before.owners(partition).all();
            let new_owners = next.owners(partition).all();
            if !new_owners.contains(&me) {
                state.partitions.remove(&partition);
                writes.push(partition_write(partition, &BTreeSet::new()));
                continue;
            }
            let alive = |owner: &NodeId| {
                let state = next.member(*owner).map(|member| member.state);
                *owner != me && state.is_some_and(|state| state != MemberState::Dead)
            };
            let pending = state.partitions[&partition].clone();
            let mut next_pending = pending.clone();
            next_pending.retain(|owner| new_owners.contains(owner) && alive(owner));
            let is_new = |owner: &&NodeId| !old_owners.contains(owner);
            next_pending.extend(new_owners.iter().filter(is_new).filter(|owner| alive(owner)));
            if pending.iter().any(|owner| !new_owners.contains(owner)) {
                let took_over = match before.owners(partition) {
                    PartitionOwners::Joint { old, new } => {
                        new.iter().copied().filter(|owner| !old.contains(owner)).collect()
                    }
                    PartitionOwners::One(_) => Vec::new(),
                };
                let is_live_owner = |owner: &NodeId| new_owners.contains(owner) && alive(owner);
                next_pending.extend(took_over.into_iter().filter(is_live_owner));
            }
            if next_pending.is_empty() {
                next_pending.extend(new_owners.iter().copied().filter(alive));
            }
            if next_pending != pending {
                state.ending.retain(|(ending, _)| *ending != partition);
                state.owners_since.insert(partition, now);
                writes.push(partition_write(partition, &next_pending));
                match next_pending.is_empty() {
                    // No other owner is left to compare with.
                    true => drop(state.partitions.remove(&partition)),
                    false => drop(state.partitions.insert(partition, next_pending)),
                }
            }
        }
        writes
    }

    /// Returns the partitions whose strong keys have not been confirmed by all owners since the
    /// data loss.
    pub(crate) fn unconfirmed(&self) -> Vec<Partition> {
        self.state.read().unconfirmed.keys().copied().collect()
    }

    /// Returns true if this node has synchronized with enough of these owners since its data loss
    /// to know every value that they agreed on.
    pub(crate) fn has_enough_confirmations(
        &self,
        me: NodeId,
        partition: Partition,
        owners: PartitionOwners,
    ) -> bool {
        let state = self.state.read();
        let Some(unconfirmed) = state.unconfirmed.get(&partition) else { return true };
        let mut recovery = AcceptorRecovery::new(me, owners);
        let confirmed = owners.all().into_iter().filter(|owner| !unconfirmed.contains(owner));
        if mutation::is_on(Mutation::VoteAfterOne) {
            return confirmed.into_iter().any(|owner| owner != me);
        }
        confirmed.for_each(|owner| recovery.copied(owner));
        recovery.is_complete()
    }

    /// Records that this node has everything that the verified owner `from` has in these
    /// partitions.
    pub(crate) fn confirm(&self, partitions: impl IntoIterator<Item = Partition>, from: NodeId) {
        if self.state.read().unconfirmed.is_empty() {
            return;
        }
        threads::wait_for_steps(); // A record that made the trees equal may not be queued yet.
        let mut state = self.state.write();
        for partition in partitions {
            let Some(pending) = state.unconfirmed.get_mut(&partition) else { continue };
            if !pending.remove(&from) {
                continue;
            }
            // If this write is lost, the next start synchronizes again.
            self.disk.piggyback(node_ids_write(rows::unconfirmed(partition), pending));
            if pending.is_empty() {
                state.unconfirmed.remove(&partition);
            }
        }
    }

    /// Records that a partition was compared with an owner and that all results are queued locally.
    /// The owner is removed from the pending set once they are durable. Has no effect if the
    /// comparison started too early ([`Self::recovery_delay`]).
    ///
    /// # Errors
    /// The storage failed.
    pub(crate) async fn record_comparison(
        &self,
        partition: Partition,
        peer: NodeId,
        started_at: Instant,
    ) -> Result<(), StoreError> {
        let too_early = |state: &UnverifiedState| {
            let changed = state.owners_since.get(&partition);
            state.since.is_some_and(|since| started_at < since + self.recovery_delay)
                || changed.is_some_and(|changed| started_at < *changed)
        };
        threads::wait_for_steps(); // A record that made the trees equal may not be queued yet.
        let ticket = {
            let mut state = self.state.write();
            if too_early(&state) {
                return Ok(());
            }
            let Some(mut pending) = state.partitions.get(&partition).cloned() else {
                return Ok(());
            };
            state.ending.insert((partition, peer));
            // Two comparisons may finish concurrently, and the later row must reflect both.
            pending.retain(|owner| !state.ending.contains(&(partition, *owner)));
            self.disk.write(vec![partition_write(partition, &pending)], AckLevel::Durable)
        };
        ticket.done().await?;
        let mut state = self.state.write();
        if too_early(&state) {
            return Ok(()); // The partition was marked as unverified again.
        }
        state.ending.remove(&(partition, peer));
        if let Some(owners) = state.partitions.get_mut(&partition) {
            owners.remove(&peer);
            if owners.is_empty() {
                state.partitions.remove(&partition);
            }
        }
        Ok(())
    }

    /// Records an operator's decision to accept the loss of this partition's strong keys.
    pub(crate) fn accept_loss(&self, partition: Partition) {
        if self.state.write().unconfirmed.remove(&partition).is_some() {
            self.disk.piggyback(node_ids_write(rows::unconfirmed(partition), &BTreeSet::new()));
        }
    }
}

impl UnverifiedState {
    /// Replaces departed owners in the unconfirmed sets with their successors, which have all their
    /// data. Dead owners are removed.
    fn follow_unconfirmed(&mut self, before: &View, next: &View, me: NodeId) -> Vec<RowWrite> {
        let mut writes = Vec::new();
        self.unconfirmed.retain(|partition, unconfirmed| {
            let live_owners = next.live_owners(next.owners(*partition));
            let mut pending = unconfirmed.clone();
            pending.retain(|owner| live_owners.contains(owner));
            if pending.len() < unconfirmed.len()
                && let PartitionOwners::Joint { old, new } = before.owners(*partition)
            {
                let took_over = new.iter().copied().filter(|owner| !old.contains(owner));
                pending
                    .extend(took_over.filter(|owner| *owner != me && live_owners.contains(owner)));
            }
            if !next.owners(*partition).contains(me) {
                pending.clear();
            }
            if pending != *unconfirmed {
                writes.push(node_ids_write(rows::unconfirmed(*partition), &pending));
                *unconfirmed = pending;
            }
            !unconfirmed.is_empty()
        });
        writes
    }
}

fn partition_write(partition: Partition, pending: &BTreeSet<NodeId>) -> RowWrite {
    node_ids_write(rows::unverified(partition), pending)
}

fn decode_ids(value: &Bytes) -> BTreeSet<NodeId> {
    let ids = value.chunks_exact(4);
    ids.map(|id| NodeId(u32::from_be_bytes(id.try_into().expect("four bytes")))).collect()
}

/// Returns the write that stores these node IDs, or deletes the row if there are none.
fn node_ids_write(row: Bytes, pending: &BTreeSet<NodeId>) -> RowWrite {
    if pending.is_empty() {
        return RowWrite { space: Keyspace::Meta, row, value: None };
    }
    let mut ids = BytesMut::with_capacity(4 * pending.len());
    pending.iter().for_each(|owner| ids.put_u32(owner.0));
    meta::write(row, &ids)
}
