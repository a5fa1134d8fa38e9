//! What copies and backups do to a cluster: nothing looks wrong to whoever starts on one.

use std::{cell::RefCell, collections::BTreeSet, time::Duration};

use atoll_check::Event;
use atoll_node::{
    UnverifiedStart,
    storage::{Space, memory::MemoryStore, meta, rows},
};
use atoll_ring::NodeId;
use bytes::Bytes;
use tokio::time::Instant;

use super::{Nemesis, What, shapes::pairs};
use crate::{
    cluster::Cluster,
    durable_copies::{self, Whole},
    faults::Kind,
    world::World,
};

/// Copies of all disks, and when they take their place.
pub(super) struct Rollback {
    /// When the first copy was made: what was acknowledged before that is in them.
    since_us: u64,
    /// What the disks held then. A node may hand something to another between their two copies, a hint say. It is missing in
    /// both then, and no node could bring it back.
    held: Whole,
    copies: Vec<(NodeId, MemoryStore)>,
    /// Nodes of which there is no copy yet, and when the next one is made.
    missing: Vec<NodeId>,
    next: Instant,
    /// How long after the last copy the cluster goes on.
    goes_on: Duration,
    damaged: BTreeSet<(NodeId, Bytes)>,
}

/// A start comes at least so long after the end of the process before it: putting a disk back takes its time. Counters of two
/// starts within one second may meet.
const PUT_BACK_MS: u64 = 1100;

impl Nemesis {
    /// Puts one disk back to an older copy, or takes its last batches without a trace. The node
    /// then starts alone, without one peer, or with all of them.
    pub(super) fn restore_one(&mut self, world: &mut World, node: NodeId) -> Option<String> {
        let waits = world.cluster.unverified_start == UnverifiedStart::Wait;
        let copy = match self.copies.get(&node) {
            Some(copy) if !waits || self.chance.happens(500) => copy.copy(),
            _ if waits => {
                let copy = world.cluster.machine(node).store.twin();
                copy.lose_tail(self.chance.of(&[1, 5, 30, 200]));
                copy
            }
            _ => return None,
        };
        if !world.leaves_somebody_sure(node) || self.rollback.is_some() {
            return None;
        }
        // what a copy of a removed node is given before it hears of that ends with it: see the known limits
        if !world.cluster.is_member(node)
            || !durable_copies::allows(&world.cluster, &[(node, copy.copy())])
            // nothing is promised for a write that no second owner had acknowledged
            || !durable_copies::others_hold(&world.cluster, node)
            || !(waits || is_noticed_by_all(&world.cluster, node, &copy))
        {
            world.figures.forbidden += 1;
            return None;
        }
        world.cluster.crash(node, 0);
        world.cluster.put_back(node, &copy);
        world.excuse_what_is_gone();
        world.forgetful.insert(node, false);
        world.newcomer = Some(node);
        let mut others: Vec<NodeId> =
            world.cluster.nodes().into_iter().filter(|other| *other != node).collect();
        match self.chance.below(3) {
            0 => others.clear(),
            1 => others = vec![self.chance.of(&others)],
            _ => {}
        }
        self.lasts_a_while(What::Cut(pairs(&[node], &others)));
        self.lasts(PUT_BACK_MS, What::Down(node));
        Some(format!("{node} is restored in place, and starts cut off from {others:?}"))
    }

    /// Begins to copy all disks: at once, or one after the other.
    pub(super) fn begin_rollback(&mut self, world: &mut World) -> Option<String> {
        if self.rollback.is_some() || !world.forgetful.is_empty() || !world.damaged.is_empty() {
            return None;
        }
        if world.cluster.corrupt_node().is_some() {
            return None;
        }
        self.rollback = Some(Rollback {
            since_us: world.recorder.now_us(),
            held: Whole::of(&world.cluster, &[]),
            copies: Vec::new(),
            missing: world.cluster.nodes(),
            next: Instant::now(),
            goes_on: Duration::from_millis(self.chance.between(500, 15_000)),
            damaged: BTreeSet::new(),
        });
        self.apart_ms = self.chance.of(&[0, 0, 300, 1500]);
        Some(format!("all disks are copied, {} ms apart", self.apart_ms))
    }

    /// Makes the next copies, and puts all back when it is time.
    pub(super) fn go_on_with_rollback(&mut self, world: &mut World) {
        let Some(rollback) = &mut self.rollback else { return };
        while rollback.next <= Instant::now()
            && let Some(node) = rollback.missing.pop()
        {
            rollback.copies.push((node, world.cluster.machine(node).store.copy()));
            let damaged = world.damaged.iter().filter(|(at, _)| *at == node).cloned();
            rollback.damaged.extend(damaged);
            let pause = match rollback.missing.is_empty() {
                true => rollback.goes_on,
                false => Duration::from_millis(self.apart_ms),
            };
            rollback.next += pause;
        }
        let is_due = rollback.missing.is_empty() && rollback.next <= Instant::now();
        let is_starting = |node: &NodeId| world.cluster.is_starting(*node);
        if !is_due || world.cluster.nodes().iter().any(is_starting) {
            return;
        }
        let Some(rollback) = self.rollback.take() else { return };
        let Rollback { since_us, held, copies, damaged, .. } = rollback;
        if !Whole::of(&world.cluster, &copies).covers(&held) {
            world.figures.forbidden += 1;
            return;
        }
        for (node, copy) in copies {
            world.cluster.crash(node, 0);
            world.cluster.put_back(node, &copy);
            let millis = PUT_BACK_MS + self.chance.of(&[0, 0, 300, 4000]);
            self.lasts(millis, What::Down(node));
        }
        world.damaged = damaged;
        // each may find out from the others that it has forgotten something, and is sure of nothing until then
        world.forgetful = world.cluster.nodes().into_iter().map(|node| (node, false)).collect();
        for op in world.recorder.open_since(since_us) {
            world.figures.exempt += 1;
            let why = "all disks were put back to copies from before".into();
            world.recorder.event(Event::Exempt { op, why });
        }
        world.excuse_what_is_gone();
        self.happened(world, Kind::Rollback, "all disks are put back");
    }

    /// Starts a copy of a node beside it. If the others are there to say so, it must not serve.
    pub(super) async fn start_twin(&mut self, world: &RefCell<World>, node: NodeId) {
        let start = {
            let world = &mut world.borrow_mut();
            if !self.lasting.is_empty() || !world.cluster.is_up(node) || self.rollback.is_some() {
                return;
            }
            let serves = |node: &NodeId| {
                world.cluster.status(*node).is_some_and(|status| {
                    status.rising.is_empty() && status.peers.iter().all(|peer| peer.up)
                })
            };
            if !world.cluster.nodes().iter().all(serves) {
                return;
            }
            let said = format!("a copy of {node} is started beside it");
            self.happened(world, Kind::Twin, &said);
            world.cluster.twin(node)
        };
        let Some(start) = start else { return };
        let Ok(started) = start.done().await else { return };
        if started.would_serve().await {
            world.borrow_mut().breaks(format!("a copy of {node} serves beside it"));
        }
    }
}

/// Returns true if every other node knows of a start that this copy has not seen. With
/// `unverified_start = "serve"` only such a rollback is safe while some nodes are unreachable.
fn is_noticed_by_all(cluster: &Cluster, node: NodeId, copy: &MemoryStore) -> bool {
    let start_id = |store: &MemoryStore, row: Bytes| {
        let value = meta::open(&row, &store.synced_row(Space::Meta, &row)?).ok()?;
        Some(value.slice(8..16))
    };
    let own = |store| start_id(store, Bytes::from_static(rows::START));
    let latest = own(&cluster.machine(node).store);
    let mut others = cluster.nodes().into_iter().filter(|other| *other != node);
    own(copy) != latest
        && others.all(|other| start_id(&cluster.machine(other).store, rows::peer(node)) == latest)
}
