//! Faults based on disk copies, which a node cannot detect locally when it starts from one.

use std::{collections::BTreeSet, time::Duration};

use atoll_check::HistoryEvent;
use atoll_node::{
    UnverifiedStart,
    storage::{Keyspace, memory::MemoryStore, meta, rows},
};
use atoll_ring::NodeId;
use atoll_workload::Environment as _;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Nemesis, NemesisEffect, links_between};
use crate::{
    cluster::SimCluster,
    durable_copies::{self, DurableState},
    faults::SimFaultKind,
    world::{SharedWorld, SimWorld},
};

/// A rollback in progress: copies of all disks, and the time at which they are restored.
pub(super) struct Rollback {
    /// The time of the first copy. The copies contain all writes acknowledged before it.
    since_us: u64,
    /// The contents of the disks at that time. A node may hand data, such as a hint, to another
    /// node between their two copies. The data is then in neither copy and cannot be recovered.
    durable_state: DurableState,
    copies: Vec<(NodeId, MemoryStore)>,
    /// Nodes not yet copied. `next` is the time of the next copy.
    missing: Vec<NodeId>,
    next: Instant,
    /// The time between two copies.
    copy_interval: Duration,
    /// The time between the last copy and the rollback.
    restore_delay: Duration,
    damaged: BTreeSet<(NodeId, Bytes)>,
}

/// The minimum time between stopping a node and starting it from a restored disk. The counters of
/// two starts within one second could collide.
const RESTORE_DELAY_MS: u64 = 1100;

impl Nemesis {
    /// Restores one disk from an older copy, or drops its last batches undetectably. The node then
    /// starts partitioned from all peers, from one, or from none.
    pub(super) fn restore_one(&mut self, world: &mut SimWorld, node: NodeId) -> Option<String> {
        let needs_proof = world.cluster.unverified_start != UnverifiedStart::TrustDisk;
        let copy = match self.copies.get(&node) {
            Some(copy) if !needs_proof || self.rng.happens(500) => copy.copy(),
            _ if needs_proof => {
                let copy = world.cluster.store(node).clone_state();
                copy.lose_tail(self.rng.choose(&[1, 5, 30, 200]));
                copy
            }
            _ => return None,
        };
        if !world.has_other_verified_owner(node) || self.rollback.is_some() {
            return None;
        }
        // Known limitation: writes sent to a restored copy of a removed node are lost if they
        // arrive before it learns of its removal.
        if !world.cluster.is_member(node)
            || !durable_copies::is_fault_safe(&world.cluster, &[(node, copy.copy())])
            // There is no guarantee for a write that only one owner acknowledged.
            || !durable_copies::other_owners_cover(&world.cluster, node)
            || !(needs_proof || is_detectable_by_all(&world.cluster, node, &copy))
        {
            world.stats.skipped_faults += 1;
            return None;
        }
        // In place, on the node's other host, or after a power failure.
        match self.rng.below(3) {
            0 => {}
            1 => world.cluster.change_host(node),
            _ => world.cluster.reboot_host(node),
        }
        world.cluster.crash(node, 0);
        world.cluster.restore_disk(node, &copy);
        world.exempt_lost_writes();
        world.recovering.insert(node, false);
        world.restarted_node = Some(node);
        let mut others = world.cluster.other_nodes(node);
        match self.rng.below(3) {
            0 => others.clear(),
            1 => others = vec![self.rng.choose(&others)],
            _ => {}
        }
        self.activate_randomly(NemesisEffect::Cut(links_between(&[node], &others)));
        self.activate(RESTORE_DELAY_MS, NemesisEffect::Down(node));
        Some(format!("{node} is restored from a copy and starts partitioned from {others:?}"))
    }

    /// Starts copying all disks, either at once or one after another.
    pub(super) fn begin_rollback(&mut self, world: &mut SimWorld) -> Option<String> {
        if self.rollback.is_some()
            || !world.recovering.is_empty()
            || !world.damaged.is_empty()
            || world.cluster.corrupt_node().is_some()
        {
            return None;
        }
        let restore_delay = Duration::from_millis(self.rng.between(500, 15_000));
        let interval_ms = self.rng.choose(&[0, 0, 300, 1500]);
        self.rollback = Some(Rollback {
            since_us: world.recorder.now_us(),
            durable_state: DurableState::from_cluster(&world.cluster, &[]),
            copies: Vec::new(),
            missing: world.cluster.nodes(),
            next: Instant::now(),
            copy_interval: Duration::from_millis(interval_ms),
            restore_delay,
            damaged: BTreeSet::new(),
        });
        Some(format!("all disks are copied, {interval_ms} ms apart"))
    }

    /// Takes the next copies, and restores all disks when the delay has passed.
    pub(super) fn advance_rollback(&mut self, world: &mut SimWorld) {
        let Some(rollback) = &mut self.rollback else { return };
        while rollback.next <= Instant::now()
            && let Some(node) = rollback.missing.pop()
        {
            rollback.copies.push((node, world.cluster.store(node).copy()));
            let damaged = world.damaged.iter().filter(|(at, _)| *at == node).cloned();
            rollback.damaged.extend(damaged);
            rollback.next += if rollback.missing.is_empty() {
                rollback.restore_delay
            } else {
                rollback.copy_interval
            };
        }
        let is_ready = rollback.missing.is_empty() && rollback.next <= Instant::now();
        let is_starting = |node: &NodeId| world.cluster.is_starting(*node);
        if !is_ready || world.cluster.nodes().iter().any(is_starting) {
            return;
        }
        let Some(rollback) = self.rollback.take() else { return };
        let Rollback { since_us, durable_state, copies, damaged, .. } = rollback;
        if !DurableState::from_cluster(&world.cluster, &copies).covers(&durable_state) {
            world.stats.skipped_faults += 1;
            return;
        }
        for (node, copy) in copies {
            world.cluster.crash(node, 0);
            world.cluster.reboot_host(node);
            world.cluster.restore_disk(node, &copy);
            let millis = RESTORE_DELAY_MS + self.rng.choose(&[0, 0, 300, 4000]);
            self.activate(millis, NemesisEffect::Down(node));
        }
        world.damaged = damaged;
        // Each node may learn from its peers that it has lost data, so all count as recovering.
        world.recovering = world.cluster.nodes().into_iter().map(|node| (node, false)).collect();
        for op in world.recorder.pending_since(since_us) {
            world.stats.exempt += 1;
            let reason = "all disks were restored from earlier copies".into();
            world.recorder.event(HistoryEvent::Exempt { op, reason });
        }
        world.exempt_lost_writes();
        self.record_fault(world, SimFaultKind::Rollback, "all disks are restored");
    }

    /// Starts a duplicate of a running node. If the peers are reachable, the duplicate must not
    /// serve.
    pub(super) async fn start_twin(&mut self, world: &SharedWorld, node: NodeId) {
        let start = {
            let world = &mut world.borrow_mut();
            if !self.active.is_empty() || !world.cluster.is_up(node) || self.rollback.is_some() {
                return;
            }
            let serves = |node: &NodeId| {
                world.cluster.status(*node).is_some_and(|status| {
                    status.starting_reason.is_empty() && status.peers.iter().all(|peer| peer.up)
                })
            };
            if !world.cluster.nodes().iter().all(serves) {
                return;
            }
            let description = format!("a duplicate of {node} is started");
            self.record_fault(world, SimFaultKind::Twin, &description);
            world.cluster.start_duplicate(node)
        };
        let Some(Ok(start)) = start else { return };
        let Ok(started) = start.launch().await else { return };
        if started.would_serve().await {
            world.report_violation(format!(
                "a duplicate of {node} serves while the original is running"
            ));
        }
    }
}

/// Returns true if every other node knows of a start that this copy has not seen. With
/// `unverified_start = "trust-disk"` only such a rollback is safe while some nodes are unreachable.
fn is_detectable_by_all(cluster: &SimCluster, node: NodeId, copy: &MemoryStore) -> bool {
    let start_id = |store: &MemoryStore, row: Bytes| {
        let value = meta::open(&row, &store.synced_row(Keyspace::Meta, &row)?).ok()?;
        Some(value.slice(8..16))
    };
    let own = |store| start_id(store, Bytes::from_static(rows::START));
    let latest = own(cluster.store(node));
    let mut others = cluster.other_nodes(node).into_iter();
    own(copy) != latest
        && others.all(|other| start_id(cluster.store(other), rows::peer(node)) == latest)
}
