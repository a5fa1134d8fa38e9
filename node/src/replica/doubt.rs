//! Amnesia: what this replica may have forgotten, and until when its answers do not count.
//!
//! A node that has lost memory (an empty or restored directory, a journal without its tail) still holds states, and they
//! are still true; but that it holds nothing of a write says nothing any more. So its answers are joined and do not count,
//! partition by partition, until it has been **compared with every other owner**, in doubt or not.
//! Doubt is durable, and it ends no earlier than the commit that holds what the
//! comparison brought. A delta does not end it: it brings one write and not those that were lost.
//!
//! ```text
//!   meta        doubt/why                 text, for people
//!   meta        doubt/<partition>         the owners still to be compared with, 4 bytes each
//!   meta        unheard/<partition>       owners that have not said for sure what they have of strong keys
//! ```
//!
//! Damaged keys and ranges are in [`super::quarantine`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_paxos::Recovery;
use atoll_ring::{MemberState, NodeId, Owners, Partition, View};
use atoll_wire::Ack;
use bytes::{BufMut as _, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    mutation::{self, Mutation},
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// What a node may have forgotten.
pub(crate) struct Doubt {
    disk: Arc<Disk>,
    state: Mutex<State>,
    /// A comparison that starts sooner than this after a loss does not end the recovery.
    pub(crate) recovery_delay: Duration,
}

#[derive(Default)]
struct State {
    why: String,
    /// Per partition in doubt the owners still to be compared with.
    partitions: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Per partition the owners of which this node does not know yet what they have of strong keys. Answers of those in doubt do not count
    /// here, so this may last longer.
    unheard: BTreeMap<Partition, BTreeSet<NodeId>>,
    /// Comparisons whose end is queued for the disk.
    ending: BTreeSet<(Partition, NodeId)>,
    /// When partitions were last put in doubt, or the node started with some that were.
    since: Option<Instant>,
    /// When the owners of a partition in doubt last changed.
    owners_since: BTreeMap<Partition, Instant>,
}

impl Doubt {
    /// What was in doubt when the node stopped still is.
    pub(crate) fn open(
        disk: Arc<Disk>,
        now: Instant,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let mut state = State { since: Some(now), ..State::default() };
        for (row, value) in disk.scan(Space::Meta, rows::DOUBT, None, usize::MAX)? {
            let value = meta::open(&row, &value)?;
            match rows::partition_of_doubt(&row) {
                Some(partition) => {
                    state.partitions.insert(partition, ids_in(&value));
                }
                None => state.why = String::from_utf8_lossy(&value).into_owned(),
            }
        }
        for (row, value) in disk.scan(Space::Meta, rows::UNHEARD, None, usize::MAX)? {
            if let Some(partition) = rows::partition_of_unheard(&row) {
                state.unheard.insert(partition, ids_in(&meta::open(&row, &value)?));
            }
        }
        Ok(Doubt { disk, state: Mutex::new(state), recovery_delay })
    }

    /// Whether what this node says of a key may be less than it once knew. The row is a data row.
    pub(crate) fn covers(&self, row: &Bytes) -> bool {
        let state = self.state.lock();
        rows::partition_of_data(row).is_some_and(|at| state.partitions.contains_key(&at))
    }

    /// Whether a partition as a whole is in doubt.
    pub(crate) fn covers_partition(&self, partition: Partition) -> bool {
        self.state.lock().partitions.contains_key(&partition)
    }

    /// Whether any partition is: such a node confirms no equality.
    pub(crate) fn covers_any_partition(&self) -> bool {
        !self.state.lock().partitions.is_empty()
    }

    /// The partitions that must still be compared with this owner.
    pub(crate) fn to_compare_with(&self, owner: NodeId) -> BTreeSet<Partition> {
        let state = self.state.lock();
        let partitions = state.partitions.iter().filter(|(_, owners)| owners.contains(&owner));
        partitions.map(|(partition, _)| *partition).collect()
    }

    /// How many partitions are in doubt, those included of whose strong keys alone that is so, if there are any.
    pub(crate) fn partition_count(&self, any_strong: bool) -> usize {
        let state = self.state.lock();
        let of_strong = state.unheard.keys().filter(|one| !state.partitions.contains_key(one));
        state.partitions.len() + if any_strong { of_strong.count() } else { 0 }
    }

    /// Whether a partition is in doubt, be it only its strong keys.
    pub(crate) fn covers_any_of(&self, partition: Partition, any_strong: bool) -> bool {
        let state = self.state.lock();
        state.partitions.contains_key(&partition)
            || (any_strong && state.unheard.contains_key(&partition))
    }

    /// Why, for people; empty if nothing is.
    pub(crate) fn why(&self) -> String {
        let state = self.state.lock();
        if state.partitions.is_empty() { String::new() } else { state.why.clone() }
    }

    /// Puts these partitions in doubt, each until it was compared with these owners. The writes belong into the commit
    /// before which nothing is answered. A partition without other owners cannot be compared and is not doubted.
    pub(crate) fn begin(
        &self,
        why: &str,
        partitions: impl IntoIterator<Item = (Partition, BTreeSet<NodeId>)>,
        now: Instant,
    ) -> Vec<Write> {
        let mut state = self.state.lock();
        state.since = Some(now);
        why.clone_into(&mut state.why);
        let mut writes = vec![meta::write(Bytes::from_static(rows::DOUBT_WHY), why.as_bytes())];
        for (partition, owners) in partitions {
            if !owners.is_empty() {
                writes.push(write_of(partition, &owners));
                writes.push(ids_of(rows::unheard(partition), &owners));
                state.ending.retain(|(ending, _)| *ending != partition);
                state.unheard.insert(partition, owners.clone());
                state.partitions.insert(partition, owners);
            }
        }
        writes
    }

    /// Partitions have other owners from now on. Doubt about what this node owns no longer is over. An owner that is gone
    /// cannot be compared with: those who took its place have all it held, and are compared with (again, if that has been
    /// done: they may not have had it all by then). The dead are left out, unless nobody would be left. The writes belong
    /// into the commit of the view.
    pub(crate) fn follow(
        &self,
        before: &View,
        next: &View,
        me: NodeId,
        now: Instant,
    ) -> Vec<Write> {
        let mut state = self.state.lock();
        let mut writes = state.follow_unheard(before, next, me);
        for partition in state.partitions.keys().copied().collect::<Vec<_>>() {
            let owners_then = before.owners(partition).all();
            let owners_now = next.owners(partition).all();
            if !owners_now.contains(&me) {
                state.partitions.remove(&partition);
                writes.push(write_of(partition, &BTreeSet::new()));
                continue;
            }
            let alive = |owner: &NodeId| {
                let state = next.member(*owner).map(|member| member.state);
                *owner != me && state.is_some_and(|state| state != MemberState::Dead)
            };
            let left = state.partitions[&partition].clone();
            let mut then = left.clone();
            then.retain(|owner| owners_now.contains(owner) && alive(owner));
            let came = |owner: &&NodeId| !owners_then.contains(owner);
            then.extend(owners_now.iter().filter(came).filter(|owner| alive(owner)));
            if left.iter().any(|owner| !owners_now.contains(owner)) {
                let took_over = match before.owners(partition) {
                    Owners::Joint { old, new } => {
                        new.iter().copied().filter(|owner| !old.contains(owner)).collect()
                    }
                    Owners::One(_) => Vec::new(),
                };
                let still = |owner: &NodeId| owners_now.contains(owner) && alive(owner);
                then.extend(took_over.into_iter().filter(still));
            }
            if then.is_empty() {
                then.extend(owners_now.iter().copied().filter(alive));
            }
            if then != left {
                state.ending.retain(|(ending, _)| *ending != partition);
                state.owners_since.insert(partition, now);
                writes.push(write_of(partition, &then));
                match then.is_empty() {
                    true => drop(state.partitions.remove(&partition)), // there is nobody to ask
                    false => drop(state.partitions.insert(partition, then)),
                }
            }
        }
        writes
    }

    /// The partitions of which this node has not heard from all owners since it lost its memory.
    pub(crate) fn unheard(&self) -> Vec<Partition> {
        self.state.lock().unheard.keys().copied().collect()
    }

    /// Whether this node has heard from so many of these owners since it lost its memory that it knows what they have agreed on.
    pub(crate) fn has_heard_enough(
        &self,
        me: NodeId,
        partition: Partition,
        owners: Owners<'_>,
    ) -> bool {
        let state = self.state.lock();
        let Some(unheard) = state.unheard.get(&partition) else { return true };
        let mut recovery = Recovery::of(me, owners);
        let heard = owners.all().into_iter().filter(|owner| !unheard.contains(owner));
        if mutation::is_on(Mutation::VoteAfterOne) {
            return heard.into_iter().any(|owner| owner != me);
        }
        heard.for_each(|owner| recovery.copied(owner));
        recovery.is_over()
    }

    /// Of these partitions this node holds all that another owner has, which is in no doubt.
    pub(crate) fn heard(&self, partitions: impl IntoIterator<Item = Partition>, from: NodeId) {
        let mut state = self.state.lock();
        if state.unheard.is_empty() {
            return;
        }
        for partition in partitions {
            let Some(left) = state.unheard.get_mut(&partition) else { continue };
            if !left.remove(&from) {
                continue;
            }
            self.disk.along(ids_of(rows::unheard(partition), left)); // until then the next start asks once more
            if left.is_empty() {
                state.unheard.remove(&partition);
            }
        }
    }

    /// A partition was compared with an owner, and all that was found there is queued here. Doubt goes back by this owner
    /// when that is on stable storage; not at all if the comparison began too early ([`Self::recovery_delay`]).
    ///
    /// # Errors
    /// The storage failed.
    pub(crate) async fn compared(
        &self,
        partition: Partition,
        with: NodeId,
        began: Instant,
    ) -> Result<(), StoreError> {
        let too_early = |state: &State| {
            let changed = state.owners_since.get(&partition);
            state.since.is_some_and(|since| began < since + self.recovery_delay)
                || changed.is_some_and(|changed| began < *changed)
        };
        let ticket = {
            let mut state = self.state.lock();
            if too_early(&state) {
                return Ok(());
            }
            let Some(mut left) = state.partitions.get(&partition).cloned() else { return Ok(()) };
            state.ending.insert((partition, with));
            // two comparisons may end at the same time, and the later row must say both
            left.retain(|owner| !state.ending.contains(&(partition, *owner)));
            self.disk.write(vec![write_of(partition, &left)], Ack::Durable)
        };
        ticket.done().await?;
        let mut state = self.state.lock();
        if too_early(&state) {
            return Ok(()); // it is in doubt anew
        }
        state.ending.remove(&(partition, with));
        if let Some(owners) = state.partitions.get_mut(&partition) {
            owners.remove(&with);
            if owners.is_empty() {
                state.partitions.remove(&partition);
            }
        }
        Ok(())
    }

    /// Records an operator's decision that what is left of this partition's strong keys is all
    /// there is.
    pub(crate) fn accept(&self, partition: Partition) {
        if self.state.lock().unheard.remove(&partition).is_some() {
            self.disk.along(ids_of(rows::unheard(partition), &BTreeSet::new()));
        }
    }
}

impl State {
    /// Who owns a partition no longer has nothing more to say of it: those are heard instead who took its place, and have all it held. The dead
    /// say nothing.
    fn follow_unheard(&mut self, before: &View, next: &View, me: NodeId) -> Vec<Write> {
        let mut writes = Vec::new();
        self.unheard.retain(|partition, unheard| {
            let now = next.living(next.owners(*partition));
            let mut left = unheard.clone();
            left.retain(|owner| now.contains(owner));
            if left.len() < unheard.len()
                && let Owners::Joint { old, new } = before.owners(*partition)
            {
                let took_over = new.iter().copied().filter(|owner| !old.contains(owner));
                left.extend(took_over.filter(|owner| *owner != me && now.contains(owner)));
            }
            if !next.owners(*partition).contains(me) {
                left.clear();
            }
            if left != *unheard {
                writes.push(ids_of(rows::unheard(*partition), &left));
                *unheard = left;
            }
            !unheard.is_empty()
        });
        writes
    }
}

fn write_of(partition: Partition, left: &BTreeSet<NodeId>) -> Write {
    ids_of(rows::doubt(partition), left)
}

fn ids_in(value: &Bytes) -> BTreeSet<NodeId> {
    let ids = value.chunks_exact(4);
    ids.map(|id| NodeId(u32::from_be_bytes(id.try_into().expect("four bytes")))).collect()
}

/// A row with these nodes; none, if there are none.
fn ids_of(row: Bytes, left: &BTreeSet<NodeId>) -> Write {
    if left.is_empty() {
        return Write { space: Space::Meta, row, value: None };
    }
    let mut ids = BytesMut::with_capacity(4 * left.len());
    left.iter().for_each(|owner| ids.put_u32(owner.0));
    meta::write(row, &ids)
}
