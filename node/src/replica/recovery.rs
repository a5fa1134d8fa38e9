//! Recovery after a start: the owners with which this replica has yet to synchronize.
//!
//! A node cannot tell whether its disk was rolled back, so it assumes that at every start. It counts
//! towards strong and strict quorums of a partition only after it has synchronized with enough other
//! owners to meet every quorum that it may have been part of. This is the recovery protocol of
//! Viewstamped Replication (Liskov and Cowling, 2012), with the disk as a cache. It tolerates one
//! rolled-back replica per partition, so a peer that is recovering itself is a valid source.
//!
//! Synchronizing with a peer has two steps. `membership/startup` announces the start, which moves the
//! peer's [restart fence](crate::cluster::restart_fence) and returns its promises. Then
//! `repair/exchange` fetches the records that differ.
//!
//! A node that waits has one shortcut, for strong keys. At a clean stop it names the peers that are
//! up as *witnesses*. The directory then holds all of its votes, and no later process can vote
//! without contacting a witness. If no witness knows of a later start, nothing was rolled back.
//!
//! The other state is in memory only. Data loss that the node knows of is tracked durably by
//! [`super::doubt`], in addition and regardless of [`UnverifiedStart`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use atoll_ring::{Epoch, NodeId, Owners, Partition, View};
use atoll_wire::Doubt;
use parking_lot::Mutex;

use crate::{
    cluster::Cluster,
    config::UnverifiedStart,
    mutation::{self, Mutation},
};

/// The progress of this node's recovery.
pub(crate) struct Recovery {
    cluster: Arc<Cluster>,
    mode: UnverifiedStart,
    /// The witnesses that the previous process named; empty unless it stopped cleanly.
    witnesses: Vec<NodeId>,
    partitions: Mutex<BTreeMap<Partition, Pending>>,
    /// `partitions` is empty. Spares requests the lock.
    is_complete: AtomicBool,
    /// An operator has told the node not to wait.
    is_loss_accepted: AtomicBool,
}

/// The recovery of one partition.
struct Pending {
    /// The owners with which the replica has not synchronized.
    owners: BTreeSet<NodeId>,
    /// These owners were unreachable, and the replica counts without them.
    is_waived: bool,
}

impl Pending {
    /// Returns the initial state; `None` if the node has nothing to recover in this partition.
    fn of(view: &View, me: NodeId, partition: Partition) -> Option<Pending> {
        // During a move every quorum includes one of the old owners. A joining owner therefore
        // starts its recovery when the move ends.
        let (Owners::One(old) | Owners::Joint { old, .. }) = view.owners(partition);
        let mut owners: BTreeSet<NodeId> = view.living(Owners::One(old)).into_iter().collect();
        let is_joining = !owners.remove(&me);
        if is_joining {
            owners.clear();
        }
        let is_needed = view.owners(partition).contains(me) && (is_joining || !owners.is_empty());
        is_needed.then_some(Pending { owners, is_waived: false })
    }
}

impl Recovery {
    /// Starts the recovery of every partition that the node owns.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        mode: UnverifiedStart,
        witnesses: Vec<NodeId>,
    ) -> Self {
        let view = cluster.view();
        let pending = |partition| Some((partition, Pending::of(&view, cluster.id, partition)?));
        let partitions: BTreeMap<_, _> = view.partitions().all().filter_map(pending).collect();
        Recovery {
            is_complete: partitions.is_empty().into(),
            partitions: Mutex::new(partitions),
            is_loss_accepted: false.into(),
            cluster,
            mode,
            witnesses,
        }
    }

    fn update(&self, change: impl FnOnce(&mut BTreeMap<Partition, Pending>)) {
        let mut partitions = self.partitions.lock();
        change(&mut partitions);
        self.is_complete.store(partitions.is_empty(), Ordering::Release);
    }

    /// Returns true with `unverified_start = "wait"`.
    pub(crate) fn waits(&self) -> bool {
        self.mode == UnverifiedStart::Wait
    }

    /// Returns true if all witnesses have acknowledged this start. One that knew of a later start
    /// has made the loss a known one.
    fn has_heard_witnesses(&self) -> bool {
        let is_heard = |witness: &NodeId| {
            self.cluster.starts.is_acknowledged_by(*witness)
                || mutation::is_on(Mutation::SkipWitnesses)
        };
        self.waits() && !self.witnesses.is_empty() && self.witnesses.iter().all(is_heard)
    }

    /// Returns true if the witnesses prove that no vote on a strong key with these owners was lost.
    /// They must form a majority with this node, so that any recovery includes one of them.
    pub(crate) fn is_witnessed(&self, owners: Owners<'_>) -> bool {
        let is_witness =
            |owner: &&NodeId| **owner == self.cluster.id || self.witnesses.contains(owner);
        self.has_heard_witnesses()
            && owners.sets().iter().all(|set| 2 * set.iter().filter(is_witness).count() > set.len())
    }

    /// Returns the witnesses to name at a clean stop; none if this process is unverified itself.
    pub(crate) fn next_witnesses(&self) -> Vec<NodeId> {
        let mut peers = match self.waits()
            && self.is_complete()
            && self.cluster.view_confirmation.is_confirmed()
        {
            true => self.cluster.others(),
            false if self.has_heard_witnesses() => self.witnesses.clone(),
            false => Vec::new(),
        };
        peers.retain(|peer| self.cluster.failure_detector.is_up(*peer));
        peers
    }

    /// Returns true if the node may proceed without peers that it cannot reach.
    pub(crate) fn may_skip_unreachable(&self) -> bool {
        self.is_loss_accepted.load(Ordering::Relaxed)
            || (self.mode == UnverifiedStart::Serve && self.cluster.is_start_known_to_majority())
    }

    /// Returns true if a majority of the voters is enough to verify the membership log.
    pub(crate) fn may_skip_unreachable_voters(&self) -> bool {
        self.mode == UnverifiedStart::Serve || self.is_loss_accepted.load(Ordering::Relaxed)
    }

    /// Returns [`Doubt::No`], [`Doubt::Partial`] or [`Doubt::Unheard`] for the keys of a partition
    /// that have these owners.
    pub(crate) fn doubt(&self, partition: Partition, owners: Owners<'_>) -> Doubt {
        let partitions = self.partitions.lock();
        let Some(pending) = partitions.get(&partition) else { return Doubt::No };
        let (missing, mut done): (Vec<_>, Vec<_>) =
            owners.all().into_iter().partition(|owner| pending.owners.contains(owner));
        done.retain(|owner| *owner != self.cluster.id);
        if pending.is_waived
            || missing.is_empty()
            || mutation::is_on(Mutation::SkipRecovery)
            || (mutation::is_on(Mutation::RecoverFromOne) && !done.is_empty())
        {
            return Doubt::No;
        }
        let mut quorum = atoll_paxos::Recovery::of(self.cluster.id, owners);
        done.into_iter().for_each(|owner| quorum.copied(owner));
        if quorum.is_over() { Doubt::Partial } else { Doubt::Unheard }
    }

    /// Returns true if the node has synchronized every partition with all other owners.
    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Acquire)
    }

    /// Returns true if the partition has yet to be synchronized with some owner.
    pub(crate) fn is_pending(&self, partition: Partition) -> bool {
        self.partitions.lock().get(&partition).is_some_and(|pending| !pending.owners.is_empty())
    }

    /// Returns the partitions that have yet to be synchronized with this peer.
    pub(crate) fn pending_with(&self, peer: NodeId) -> BTreeSet<Partition> {
        let partitions = self.partitions.lock();
        let shared = partitions.iter().filter(|(_, pending)| pending.owners.contains(&peer));
        shared.map(|(partition, _)| *partition).collect()
    }

    /// Records that this node holds everything that `peer` held of these partitions at the
    /// beginning of a comparison under the view of `epoch`.
    pub(crate) fn synchronized(
        &self,
        peer: NodeId,
        done: impl IntoIterator<Item = Partition>,
        epoch: Epoch,
    ) {
        let view = self.cluster.view();
        self.update(|partitions| {
            for partition in done.into_iter().filter(|it| view.last_changed(*it) <= epoch) {
                let Some(pending) = partitions.get_mut(&partition) else { continue };
                if pending.owners.remove(&peer) && pending.owners.is_empty() {
                    partitions.remove(&partition);
                }
            }
        });
    }

    /// Lets the replica count in each partition whose remaining owners are unreachable, if the
    /// setting or an operator allows that. It still synchronizes with them when they return.
    pub(crate) fn skip_unreachable(&self) {
        if self.is_complete() || !self.may_skip_unreachable() {
            return;
        }
        let is_unreachable = |owner: &NodeId| self.cluster.failure_detector.is_unreachable(*owner);
        for pending in self.partitions.lock().values_mut() {
            pending.is_waived |= pending.owners.iter().all(is_unreachable);
        }
    }

    /// Stops waiting for unreachable peers, in one partition or altogether.
    pub(crate) fn accept_loss(&self, partition: Option<Partition>) {
        match partition {
            None => self.is_loss_accepted.store(true, Ordering::Relaxed),
            Some(partition) => {
                if let Some(pending) = self.partitions.lock().get_mut(&partition) {
                    let detector = &self.cluster.failure_detector;
                    pending.is_waived |=
                        pending.owners.iter().all(|it| detector.is_unreachable(*it));
                }
            }
        }
        self.skip_unreachable();
    }

    /// Follows a view change. A recovering partition whose owners changed starts over. While the
    /// view is unconfirmed, so does any changed partition: the node may have owned it before.
    pub(crate) fn follow(&self, before: &View, next: &View) {
        let is_confirmed =
            self.cluster.view_confirmation.is_confirmed() || mutation::is_on(Mutation::TrustView);
        self.update(|partitions| {
            for partition in next.partitions().all() {
                let previous = partitions.remove(&partition);
                let has_changed = before.last_changed(partition) != next.last_changed(partition);
                let Some(mut pending) = Pending::of(next, self.cluster.id, partition) else {
                    continue;
                };
                match previous {
                    None if is_confirmed || !has_changed => continue,
                    Some(previous) if !has_changed => {
                        let is_joining = pending.owners.is_empty();
                        pending.owners = &pending.owners & &previous.owners;
                        pending.is_waived = previous.is_waived;
                        if pending.owners.is_empty() && !is_joining {
                            continue; // the remaining owners were declared dead
                        }
                    }
                    None | Some(_) => {}
                }
                partitions.insert(partition, pending);
            }
        });
    }

    /// Returns the unreachable peers without which the node does not count in some partition.
    pub(crate) fn waits_for(&self) -> BTreeSet<NodeId> {
        let view = self.cluster.view();
        let pending: Vec<_> =
            self.partitions.lock().iter().map(|(at, it)| (*at, it.owners.clone())).collect();
        let blocked = pending.into_iter().filter(|(partition, _)| {
            let owners = view.owners(*partition);
            (1..=owners.most()).any(|n| self.doubt(*partition, owners.first(n)) == Doubt::Unheard)
        });
        let owners = blocked.flat_map(|(_, owners)| owners);
        owners.filter(|owner| self.cluster.failure_detector.is_unreachable(*owner)).collect()
    }

    /// Explains for an error message why this node does not count yet, and what can be done.
    pub(crate) fn explain(&self) -> String {
        let me = self.cluster.id;
        let missing: Vec<String> = self.waits_for().iter().map(NodeId::to_string).collect();
        match missing.join(", ") {
            none if none.is_empty() => {
                format!("{me} has not synchronized with the other replicas since its start")
            }
            missing => format!(
                "{me} has restarted and waits for {missing} to verify its data; start {missing}, \
                 or run `atoll repair run --accept-loss` and, if the loss is permanent, `atoll \
                 cluster leave --dead`"
            ),
        }
    }
}
