//! The nemesis, which injects and heals faults.
//!
//! At random intervals it injects one of the faults that the run allows. Faults with a duration are
//! stored in a list with their end time. Several may be active at once, and link state always
//! reflects their combined effect. A fault that would destroy the last copy of a write is skipped
//! ([`crate::durable_copies`]).

use std::{collections::BTreeMap, time::Duration};

use atoll_node::{
    DiskHistory,
    storage::{DiskCapacity, Keyspace, memory::MemoryStore},
    testing::faulty_store::StoreOperation,
};
use atoll_ring::NodeId;
use atoll_transport::{memory::LinkConditions, rng::SeededRng};
use atoll_workload::Environment as _;
use bytes::Bytes;
use itertools::iproduct;
use tokio::time::Instant;

use crate::{
    buckets,
    clients::client_address,
    cluster::{SYNC_LATENCY, decode_state, read_row},
    durable_copies,
    faults::SimFaultKind,
    world::{SharedWorld, SimWorld, boot},
};

mod copies;
mod membership;

use copies::Rollback;

/// The interval between checks for failed disks and expired faults.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The interval between status queries to nodes that have lost data.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The capacity of a node's disk.
const DISK_BYTES: u64 = 1 << 30;

/// A link as a (source, destination) pair.
type DirectedLink = (NodeId, NodeId);

/// The fault injector.
pub struct Nemesis {
    rng: SeededRng,
    kinds: Vec<SimFaultKind>,
    /// The longest pause between two faults.
    pause_ms: u64,
    clients: u32,
    /// The link conditions when no fault is active.
    baseline: LinkConditions,
    active: Vec<ActiveSimFault>,
    /// Earlier copies of disks.
    copies: BTreeMap<NodeId, MemoryStore>,
    /// A pending rollback of all disks.
    rollback: Option<Rollback>,
    corrupt_disk: Option<CorruptDisk>,
    /// The time at which the simulated leader election ends, if one is in progress.
    election_ends_at: Option<Instant>,
    /// The last epoch of the membership log that was written to the trace.
    last_traced: atoll_ring::Epoch,
    next_status_poll: Instant,
    fault_count: u64,
}

struct ActiveSimFault {
    ends_at: Instant,
    effect: NemesisEffect,
}

#[derive(PartialEq)]
enum NemesisEffect {
    Degraded(Vec<DirectedLink>, LinkConditions),
    Cut(Vec<DirectedLink>),
    /// A cut that toggles until the given time. The flag is true while the links are cut.
    Flapping(Vec<DirectedLink>, bool, Instant),
    Paused(NodeId),
    Down(NodeId),
    SlowDisk(NodeId),
    FullDisk(NodeId),
    /// A node that gets no newer views.
    StaleView(NodeId),
    /// A node that loses power when this fault ends.
    PendingCrash(NodeId),
    /// The voters of the membership log have no majority.
    NoMajority,
    /// The response to a membership proposal may be lost.
    LostResponses,
}

impl Nemesis {
    /// Creates a nemesis that injects faults of the given kinds at most `pause_ms` apart.
    pub fn new(mut rng: SeededRng, kinds: Vec<SimFaultKind>, pause_ms: u64, clients: u32) -> Self {
        let longest = rng.choose(&[0, 1, 2, 5]);
        let baseline = LinkConditions {
            delay: (Duration::ZERO, Duration::from_millis(longest)),
            ..LinkConditions::default()
        };
        Nemesis {
            rng,
            kinds,
            pause_ms,
            clients,
            baseline,
            active: Vec::new(),
            copies: BTreeMap::new(),
            rollback: None,
            corrupt_disk: None,
            election_ends_at: None,
            last_traced: atoll_ring::Epoch(1),
            next_status_poll: Instant::now(),
            fault_count: 0,
        }
    }

    /// Starts all nodes on healthy links.
    pub async fn begin(&mut self, world: &SharedWorld) {
        self.set_links(&mut world.borrow_mut());
        for node in world.nodes() {
            boot(world, node).await;
        }
    }

    /// Injects faults until the given time.
    pub async fn run(&mut self, world: &SharedWorld, until: Instant) {
        let mut next = self.next_fault_time();
        while Instant::now() < until {
            let wake_at = (Instant::now() + POLL_INTERVAL).min(next).min(until);
            let node_ready = world.cluster().node_ready.clone();
            tokio::select! { biased;
                () = node_ready.notified() => self.next_status_poll = Instant::now(),
                () = tokio::time::sleep_until(wake_at) => {}
            }
            self.tick(world).await;
            if Instant::now() >= next {
                self.inject(world).await;
                next = self.next_fault_time();
            }
        }
    }

    /// Heals all links and disks and starts every node.
    pub async fn end(&mut self, world: &SharedWorld) {
        world.log("healing all faults");
        self.kinds.clear();
        self.rollback = None;
        for active in &mut self.active {
            active.ends_at = Instant::now();
            if let NemesisEffect::Flapping(_, _, until) = &mut active.effect {
                *until = Instant::now();
            }
        }
        self.tick(world).await;
        self.heal_log(&mut world.borrow_mut());
        self.baseline = LinkConditions::default();
        self.begin(world).await;
    }

    /// Ends expired faults and restarts nodes whose disk has failed, which may happen long after
    /// the fault was armed.
    pub async fn tick(&mut self, world: &SharedWorld) {
        self.check_disks(&mut world.borrow_mut());
        self.check_corrupt_disk(&mut world.borrow_mut());
        self.advance_rollback(&mut world.borrow_mut());
        let now = Instant::now();
        for expired in Vec::from_iter(self.active.extract_if(.., |active| active.ends_at <= now)) {
            self.end_fault(world, expired.effect).await;
        }
        self.maintain_log(&mut world.borrow_mut());
    }

    /// Stops nodes whose disk has failed since the last check, and tracks the progress of recovery.
    fn check_disks(&mut self, world: &mut SimWorld) {
        for node in world.cluster.running_nodes() {
            let running = world.cluster.node(node).expect("the node is up");
            let Err(error) = running.disk().check_writable() else { continue };
            let is_member = world.cluster.is_member(node);
            if is_member && world.cluster.machine(node).faults.broken().is_none() {
                world.report_violation(format!(
                    "storage of {node} failed although no fault was injected: {error}"
                ));
            }
            world.recorder.log(format_args!("{node} exits: {error}"));
            if is_member {
                self.kill(world, node);
                self.schedule_restart(node, 5000);
            } else {
                world.cluster.terminate(node); // the node has learned that it was removed
            }
        }
        if self.next_status_poll > Instant::now() {
            return; // status queries are expensive
        }
        world.accept_losses();
        self.next_status_poll = Instant::now() + STATUS_POLL_INTERVAL;
        let SimWorld { cluster, recovering, damaged, .. } = world;
        let mut newly_serving = Vec::new();
        recovering.retain(|node, _| !cluster.is_removed(*node));
        damaged.retain(|(node, _)| !cluster.is_removed(*node));
        recovering.retain(|node, is_serving| {
            let Some(status) = cluster.status(*node) else { return true };
            if status.starting_reason.is_empty() && !*is_serving {
                *is_serving = true;
                newly_serving.push(*node);
            }
            // The node may detect its data loss late, from a peer that was unreachable before.
            let is_recovered = cluster.node(*node).is_some_and(|node| node.is_recovered());
            !status.starting_reason.is_empty() || status.unverified_partitions > 0 || !is_recovered
        });
        damaged.retain(|(node, row)| {
            let store = cluster.store(*node);
            has_undetected_damage(store, row)
                || read_row(store, Keyspace::Quarantine, row).is_some()
        });
        self.shut_down_removed_nodes(world);
        for node in newly_serving {
            self.on_node_serving(world, node);
        }
    }

    /// Handles a node that starts serving again after data loss. It has almost no data, so this is
    /// the best time to partition it from its peers and direct clients to it.
    fn on_node_serving(&mut self, world: &mut SimWorld, node: NodeId) {
        if self.kinds.is_empty() || !self.rng.happens(800) {
            return;
        }
        world.restarted_node = Some(node);
        let others = world.cluster.other_nodes(node);
        self.activate_randomly(NemesisEffect::Cut(links_between(&[node], &others)));
        self.record_fault(
            world,
            SimFaultKind::Isolated,
            &format!("{node} has just started serving and is isolated"),
        );
    }

    fn next_fault_time(&mut self) -> Instant {
        Instant::now() + Duration::from_millis(self.rng.between(100, self.pause_ms))
    }

    async fn inject(&mut self, world: &SharedWorld) {
        if self.kinds.is_empty() {
            return;
        }
        let kind = self.rng.choose(&self.kinds);
        let nodes = world.nodes();
        let node = self.rng.choose(&nodes);
        if world.cluster().is_starting(node) {
            return;
        }
        self.fault_count += 1;
        if self.fault_count.is_multiple_of(8) {
            let copy = world.cluster().store(node).copy();
            self.copies.insert(node, copy);
        }
        match kind {
            SimFaultKind::Stop => return self.stop(world, node).await,
            SimFaultKind::Twin => return self.start_twin(world, node).await,
            _ => {}
        }
        let world = &mut world.borrow_mut();
        let description = match kind {
            SimFaultKind::Delay
            | SimFaultKind::Reordering
            | SimFaultKind::Loss
            | SimFaultKind::Duplication => Some(self.degrade_links(world, kind)),
            SimFaultKind::Halves
            | SimFaultKind::Isolated
            | SimFaultKind::OneWay
            | SimFaultKind::Bridge
            | SimFaultKind::Majorities => {
                let (links, description) = self.shape(world, kind);
                self.activate_randomly(NemesisEffect::Cut(links));
                Some(description)
            }
            SimFaultKind::Flapping => Some(self.flap(world)),
            SimFaultKind::Pause => {
                let seconds = self.rng.choose(&[1, 1, 2, 3, 6, 12, 30, 120]);
                world.cluster.network.pause(node);
                self.activate(seconds * 1000, NemesisEffect::Paused(node));
                Some(format!("{node} is paused for {seconds} s"))
            }
            SimFaultKind::Crash => world.cluster.is_up(node).then(|| {
                self.schedule_restart(node, 8000);
                if self.fault_count.is_multiple_of(2) {
                    self.kill(world, node);
                    format!("{node} is killed")
                } else {
                    self.power_loss(world, node);
                    format!("{node} loses power")
                }
            }),
            SimFaultKind::Blackout => {
                for node in world.cluster.running_nodes() {
                    self.power_loss(world, node);
                    self.schedule_restart(node, 3000);
                }
                Some("all nodes lose power".to_owned())
            }
            SimFaultKind::Wipe
            | SimFaultKind::LostTail
            | SimFaultKind::OldCopy
            | SimFaultKind::Damage => self.destroy(world, kind, node),
            SimFaultKind::Corruption => self.corrupt_file(world, node),
            SimFaultKind::Restored => self.restore_one(world, node),
            SimFaultKind::Rollback => self.begin_rollback(world),
            SimFaultKind::Clock if world.cluster.needs_correct_clocks() && node != NodeId(1) => {
                None
            }
            SimFaultKind::Clock => Some(self.skew_clock(world, node)),
            SimFaultKind::SlowDisk => {
                let millis = self.rng.choose(&[20, 60, 150, 500, 2000]);
                world.cluster.machine(node).sync_latency.set(Duration::from_millis(millis));
                self.activate_randomly(NemesisEffect::SlowDisk(node));
                Some(format!("fsync on {node} takes {millis} ms"))
            }
            SimFaultKind::FullDisk => {
                world.cluster.store(node).set_capacity(capacity_with_free(self.rng.below(2000)));
                self.activate_randomly(NemesisEffect::FullDisk(node));
                Some(format!("the disk of {node} is full"))
            }
            SimFaultKind::BrokenDisk => {
                let operation = self.rng.choose(&[StoreOperation::Write, StoreOperation::Sync]);
                world.cluster.machine(node).faults.fail_next(operation);
                Some(format!("the next {operation} of {node} fails"))
            }
            SimFaultKind::WanCut => Some(self.cut_datacenter(world, node)),
            SimFaultKind::DatacenterBlackout => Some(self.black_out_datacenter(world, node)),
            SimFaultKind::Ring => self.inject_ring_fault(world),
            SimFaultKind::Stop | SimFaultKind::Twin => unreachable!("handled above"),
            SimFaultKind::Backup => unreachable!("backups have their own client"),
        };
        if let Some(description) = description {
            self.record_fault(world, kind, &description);
        }
    }

    fn record_fault(&mut self, world: &mut SimWorld, kind: SimFaultKind, description: &str) {
        *world.stats.faults.entry(kind).or_default() += 1;
        world.recorder.log(format_args!("FAULT {kind}: {description}"));
        self.set_links(world);
    }

    fn activate(&mut self, millis: u64, effect: NemesisEffect) {
        self.active.push(ActiveSimFault {
            ends_at: Instant::now() + Duration::from_millis(millis),
            effect,
        });
    }

    fn activate_randomly(&mut self, effect: NemesisEffect) {
        let millis = self.rng.choose(&[300, 1000, 2500, 5000, 12_000]);
        let millis = self.rng.between(millis / 2, millis);
        self.activate(millis, effect);
    }

    fn is_active(&self, effect: &NemesisEffect) -> bool {
        self.active.iter().any(|active| active.effect == *effect)
    }

    /// Returns the links that the active faults currently cut.
    fn cut_links(&self) -> impl Iterator<Item = DirectedLink> {
        self.active.iter().flat_map(|active| match &active.effect {
            NemesisEffect::Cut(links) | NemesisEffect::Flapping(links, true, _) => links.clone(),
            _ => Vec::new(),
        })
    }

    fn schedule_restart(&mut self, node: NodeId, longest_ms: u64) {
        let longest_ms = self.rng.choose(&[50, 600, longest_ms]);
        let millis = self.rng.between(1, longest_ms);
        self.activate(millis, NemesisEffect::Down(node));
    }

    /// Kills a node together with its host, which loses the volatile mark.
    fn power_loss(&mut self, world: &mut SimWorld, node: NodeId) {
        self.kill(world, node);
        world.cluster.reboot_host(node);
    }

    /// Kills a node. In one of three cases all unsynced batches are lost; otherwise some survive.
    fn kill(&mut self, world: &mut SimWorld, node: NodeId) {
        let surviving_batches = self.rng.choose(&[0, 1, 3]);
        world.cluster.crash(node, surviving_batches);
        world.exempt_lost_writes();
    }

    async fn stop(&mut self, world: &SharedWorld, node: NodeId) {
        let running = world.cluster().node(node);
        let Some(running) = running else { return };
        let stopped = tokio::time::timeout(Duration::from_secs(5), running.stop()).await;
        let world = &mut world.borrow_mut();
        self.record_fault(world, SimFaultKind::Stop, &format!("{node} is stopped"));
        match stopped {
            Ok(Ok(())) => world.cluster.terminate(node),
            // clean shutdown failed or timed out
            Ok(Err(_)) | Err(_) => self.power_loss(world, node),
        }
        self.schedule_restart(node, 6000);
    }

    fn degrade_links(&mut self, world: &SimWorld, kind: SimFaultKind) -> String {
        let mut conditions = LinkConditions::default();
        match kind {
            SimFaultKind::Delay => {
                let delay = Duration::from_millis(self.rng.choose(&[5, 20, 120, 400, 1500]));
                conditions.delay = (delay, delay);
            }
            SimFaultKind::Reordering => {
                conditions.delay.1 = Duration::from_millis(self.rng.choose(&[10, 50, 300, 2000]));
            }
            SimFaultKind::Loss => conditions.lost = self.rng.choose(&[20, 100, 300, 600]),
            _ => conditions.duplicated = self.rng.choose(&[100, 500, 1000]),
        }
        let mut links = self.all_links(world);
        let per_mille = self.rng.choose(&[100, 400, 1000]);
        links.retain(|_| self.rng.happens(per_mille));
        let description = format!("{} links: {conditions:?}", links.len());
        self.activate_randomly(NemesisEffect::Degraded(links, conditions));
        description
    }

    fn flap(&mut self, world: &SimWorld) -> String {
        let kind =
            self.rng.choose(&[SimFaultKind::Halves, SimFaultKind::Isolated, SimFaultKind::OneWay]);
        let (links, description) = self.shape(world, kind);
        let until = Instant::now() + Duration::from_millis(self.rng.between(1000, 9000));
        let millis = self.rng.between(20, 700);
        self.activate(millis, NemesisEffect::Flapping(links, true, until));
        format!("{description}, flapping")
    }

    fn skew_clock(&mut self, world: &SimWorld, node: NodeId) -> String {
        let clock = &world.cluster.machine(node).clock;
        if self.rng.happens(500) {
            let ppm = self.rng.choose(&[-100_000, -200, 200, 100_000]);
            clock.drift(ppm);
            return format!("the clock of {node} drifts by {ppm} ppm");
        }
        let hour_ms = 3_600_000;
        let offset_ms = self.rng.choose(&[-hour_ms, hour_ms, 24 * hour_ms]);
        clock.jump(offset_ms);
        format!("the clock of {node} jumps by {offset_ms} ms")
    }

    async fn end_fault(&mut self, world: &SharedWorld, effect: NemesisEffect) {
        match effect {
            NemesisEffect::Cut(_) => world.borrow_mut().restarted_node = None,
            NemesisEffect::Flapping(links, on, until) if Instant::now() < until => {
                let millis = self.rng.between(20, 700);
                self.activate(millis, NemesisEffect::Flapping(links, !on, until));
            }
            NemesisEffect::Degraded(..)
            | NemesisEffect::Flapping(..)
            | NemesisEffect::StaleView(_) => {}
            NemesisEffect::Paused(node) => {
                if !self.is_active(&effect) {
                    world.cluster().network.resume(node);
                }
            }
            NemesisEffect::Down(node) => {
                if !self.is_active(&effect) {
                    boot(world, node).await;
                }
                return;
            }
            NemesisEffect::SlowDisk(node) => {
                world.cluster().machine(node).sync_latency.set(SYNC_LATENCY)
            }
            NemesisEffect::FullDisk(node) => {
                world.cluster().store(node).set_capacity(capacity_with_free(DISK_BYTES));
            }
            NemesisEffect::PendingCrash(node) => {
                let world = &mut world.borrow_mut();
                if world.cluster.is_up(node) {
                    world.recorder.log(format_args!("{node} loses power"));
                    self.power_loss(world, node);
                    self.activate(50, NemesisEffect::Down(node));
                    self.activate(2000, NemesisEffect::StaleView(node));
                }
            }
            NemesisEffect::NoMajority => {} // see `maintain_log`
            NemesisEffect::LostResponses => world.cluster().log.set_reply_loss(0),
        }
        self.set_links(&mut world.borrow_mut());
    }

    fn all_links(&self, world: &SimWorld) -> Vec<DirectedLink> {
        let nodes = world.cluster.nodes();
        let clients = (0..self.clients).map(client_address);
        let all = nodes.iter().copied().chain(clients);
        let links = iproduct!(all.clone(), all).filter(|(from, to)| from != to);
        links.filter(|(from, to)| nodes.contains(from) || nodes.contains(to)).collect()
    }

    /// Sets the state of all links to the combined effect of the active faults.
    fn set_links(&self, world: &mut SimWorld) {
        let network = &world.cluster.network;
        let mut conditions: BTreeMap<_, _> =
            self.all_links(world).into_iter().map(|link| (link, self.baseline)).collect();
        network.heal_all();
        let behind = self.active.iter().filter_map(|active| match active.effect {
            NemesisEffect::StaleView(node) => Some(node),
            _ => None,
        });
        network.block_requests(atoll_wire::MessageKind::View, behind.collect());
        for active in &self.active {
            if let NemesisEffect::Degraded(links, degraded) = &active.effect {
                for link in links {
                    let combined = conditions.entry(*link).or_default();
                    combined.delay.0 = combined.delay.0.max(degraded.delay.0);
                    combined.delay.1 = combined.delay.1.max(degraded.delay.1);
                    combined.lost = combined.lost.max(degraded.lost);
                    combined.duplicated = combined.duplicated.max(degraded.duplicated);
                }
            }
        }
        self.cut_links().for_each(|(from, to)| network.cut(from, to));
        for ((from, to), mut conditions) in conditions {
            let distance = world.cluster.distance(from, to);
            conditions.delay = (conditions.delay.0 + distance, conditions.delay.1 + distance);
            network.set_conditions(from, to, conditions);
        }
    }
}

fn capacity_with_free(free_bytes: u64) -> Option<DiskCapacity> {
    Some(DiskCapacity { free_bytes, total_bytes: DISK_BYTES })
}

// Faults that affect a whole datacenter.

impl Nemesis {
    /// Cuts the links between one datacenter and one or all others, possibly in one direction only.
    fn cut_datacenter(&mut self, world: &SimWorld, node: NodeId) -> String {
        let cluster = &world.cluster;
        let near = cluster.datacenter_of(node);
        let far = cluster.datacenter_of(self.rng.choose(&cluster.nodes()));
        let only = (far != near && self.rng.happens(300)).then_some(far);
        let is_far = |other: &NodeId| match only {
            Some(far) => cluster.datacenter_of(*other) == far,
            None => cluster.datacenter_of(*other) != near,
        };
        let far_nodes: Vec<NodeId> = cluster.nodes().into_iter().filter(is_far).collect();
        let mut links = links_between(&cluster.nodes_in(near), &far_nodes);
        let is_one_way = self.rng.happens(200);
        links.retain(|(from, _)| !is_one_way || cluster.datacenter_of(*from) == near);
        let millis = self.rng.choose(&[300, 2000, 5000, 12_000, 30_000]);
        self.activate(millis, NemesisEffect::Cut(links));
        let verb = if is_one_way { "cannot send to" } else { "is cut off from" };
        format!("{near} {verb} {far_nodes:?} for {millis} ms")
    }

    /// Cuts the power of every node in a datacenter.
    fn black_out_datacenter(&mut self, world: &mut SimWorld, node: NodeId) -> String {
        let datacenter = world.cluster.datacenter_of(node);
        for node in world.cluster.nodes_in(datacenter) {
            if world.cluster.is_up(node) {
                self.power_loss(world, node);
                self.schedule_restart(node, 8000);
            }
        }
        format!("all nodes in {datacenter} lose power")
    }
}

// The shapes of network partitions, and the links that each one cuts.

impl Nemesis {
    /// Returns the links that a network partition of this shape cuts, and a description.
    fn shape(&mut self, world: &SimWorld, kind: SimFaultKind) -> (Vec<DirectedLink>, String) {
        let mut nodes = world.cluster.nodes();
        for at in (1..nodes.len()).rev() {
            nodes.swap(at, self.rng.index(at + 1));
        }
        let (half, rest) = nodes.split_at(nodes.len() / 2);
        let (mut cut_links, description) = match kind {
            SimFaultKind::Isolated => {
                (links_between(&nodes[..1], &nodes[1..]), format!("{} is isolated", nodes[0]))
            }
            SimFaultKind::OneWay => (
                vec![(nodes[0], nodes[1])],
                format!("{} receives nothing from {}", nodes[1], nodes[0]),
            ),
            SimFaultKind::Bridge => (
                links_between(half, &rest[1..]),
                format!("{half:?} are partitioned off, {} reaches all nodes", rest[0]),
            ),
            SimFaultKind::Majorities => (
                ring_of_majorities(&nodes),
                format!("overlapping majorities in the order {nodes:?}"),
            ),
            _ => (links_between(half, rest), format!("{half:?} are partitioned off")),
        };
        if kind == SimFaultKind::Halves && self.rng.happens(300) {
            // Each client is also placed on one side.
            for client in (0..self.clients).map(client_address) {
                let far = if client.0 % 2 == 0 { half } else { rest };
                cut_links.extend(links_between(&[client], far));
            }
        }
        (cut_links, description)
    }
}

/// Returns all links between two groups, in both directions.
fn links_between(near: &[NodeId], far: &[NodeId]) -> Vec<DirectedLink> {
    iproduct!(near, far).flat_map(|(&near, &far)| [(near, far), (far, near)]).collect()
}

/// Returns the cuts that leave each node connected to just enough ring neighbors for a majority.
fn ring_of_majorities(nodes: &[NodeId]) -> Vec<DirectedLink> {
    let count = nodes.len();
    let reach = count.div_ceil(4);
    let is_far =
        |&(from, to): &(usize, usize)| (reach + 1..count - reach).contains(&from.abs_diff(to));
    iproduct!(0..count, 0..count)
        .filter(is_far)
        .map(|(from, to)| (nodes[from], nodes[to]))
        .collect()
}

// Faults that destroy synced data: a wiped disk, a lost tail, an older copy or a corrupt record.
//
// They are injected only if the cluster can tolerate them: another disk holds everything that is
// lost ([`crate::durable_copies`]), enough peers remember the node's incarnations, and each key
// has another owner with verified data.

impl Nemesis {
    /// Injects a destructive fault if the cluster can tolerate it. Returns a description for the
    /// trace.
    fn destroy(
        &mut self,
        world: &mut SimWorld,
        kind: SimFaultKind,
        node: NodeId,
    ) -> Option<String> {
        if !world.has_other_verified_owner(node) || self.rollback.is_some() {
            return None; // data missing from one copy must exist in another
        }
        if kind != SimFaultKind::Damage && !world.may_lose_data(node) {
            return None;
        }
        let after_fault = world.cluster.store(node).clone_state();
        let description = match kind {
            SimFaultKind::Wipe => {
                after_fault.wipe();
                format!("the disk of {node} is wiped")
            }
            SimFaultKind::LostTail => {
                let batches = self.rng.choose(&[1, 2, 5, 30]);
                let lost = after_fault.lose_tail(batches);
                format!("the disk of {node} loses {lost} batches")
            }
            SimFaultKind::OldCopy => {
                after_fault.restore(self.copies.get(&node)?);
                format!("the disk of {node} is replaced by an old copy")
            }
            _ => {
                let mut rows = after_fault.synced(Keyspace::Data);
                // Only the recorded keys are read at the end, which reveals hidden damage.
                rows.retain(|(row, _)| buckets::is_recorded(&world.cluster.key_name(row)));
                let (row, _) = self.rng.pick(&rows)?;
                if durable_copies::has_only_copy_unsynced(&world.cluster, node, row) {
                    world.stats.skipped_faults += 1;
                    return None;
                }
                after_fault.damage(Keyspace::Data, row);
                format!("a record on {node} is corrupted (key {})", world.cluster.key_name(row))
            }
        };
        if !world.permits_fault(node, after_fault.copy()) {
            return None;
        }
        if kind == SimFaultKind::Damage {
            let rows = after_fault.synced(Keyspace::Data);
            let store = world.cluster.store(node);
            let (row, _) = rows.iter().find(|(row, value)| {
                store.synced_row(Keyspace::Data, row).is_some_and(|before| before != *value)
            })?;
            store.damage(Keyspace::Data, row);
            world.damaged.insert((node, row.clone()));
            world.exempt_lost_writes(); // unsynced writes to the row are corrupted too
            return Some(description);
        }
        // No unsynced batch may survive: it would count as synced and then be destroyed.
        world.cluster.crash(node, 0);
        let machine = world.cluster.machine_mut(node);
        machine.store.restore(&after_fault);
        machine.disk_history = DiskHistory::Lost(description.clone());
        world.exempt_lost_writes();
        world.recovering.insert(node, false);
        self.schedule_restart(node, 4000);
        Some(description)
    }

    /// Returns the keys that have a corrupt record which no node has detected.
    pub fn keys_with_hidden_damage(world: &SimWorld) -> Vec<String> {
        let hidden = world
            .damaged
            .iter()
            .filter(|(node, row)| has_undetected_damage(world.cluster.store(*node), row));
        let rows: Vec<&Bytes> = hidden.map(|(_, row)| row).collect();
        world.all_keys().filter(|key| rows.contains(&&world.cluster.row(key))).cloned().collect()
    }
}

/// Returns true if a corrupt record is still in the data keyspace, that is, not yet quarantined.
fn has_undetected_damage(store: &MemoryStore, row: &Bytes) -> bool {
    read_row(store, Keyspace::Data, row).is_some_and(|value| decode_state(row, &value).is_none())
}

// Corruption of the storage engine's files.
//
// A fault is injected only if other nodes hold everything that it makes unreadable. Until the
// node has repaired the damage, no other fault may destroy data.

/// The interval between checks of a disk that has unrepaired damage.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A disk with unrepaired damage.
struct CorruptDisk {
    node: NodeId,
    next_check: Instant,
    is_scrubbed: bool,
}

impl Nemesis {
    /// Corrupts a file of a node and describes the fault, unless the cluster could not survive it.
    fn corrupt_file(&mut self, world: &mut SimWorld, node: NodeId) -> Option<String> {
        let is_quiet = world.recovering.is_empty() && self.rollback.is_none();
        if !is_quiet || !world.cluster.is_member(node) || !world.may_lose_data(node) {
            return None;
        }
        let machine = world.cluster.machine_mut(node);
        let disk = machine.engine.as_mut().filter(|disk| disk.is_current())?;
        disk.quiesce();
        let fault = disk.draw_fault()?;
        let inspection = disk.inspect(Some(&fault));
        let remaining = machine.store.copy();
        for space in [Keyspace::Data, Keyspace::Hints] {
            for row in inspection.unreadable(&machine.store, space) {
                remaining.damage(space, &row);
            }
        }
        if inspection.has_unknown_loss
            || !inspection.unreadable(&machine.store, Keyspace::Meta).is_empty()
        {
            remaining.wipe();
        }
        if !inspection.is_clean() && !world.permits_fault(node, remaining) {
            return None;
        }
        let machine = world.cluster.machine_mut(node);
        machine.engine.as_ref()?.corrupt(&fault);
        machine.is_corrupt = true;
        let latency = if inspection.is_clean() { 0 } else { self.rng.below(8000) };
        let next_check = Instant::now() + Duration::from_millis(latency);
        self.corrupt_disk = Some(CorruptDisk { node, next_check, is_scrubbed: false });
        *world.stats.corrupt_files.entry(fault.file_type().to_owned()).or_default() += 1;
        if world.cluster.is_up(node) && self.rng.happens(300) {
            self.power_loss(world, node);
            self.schedule_restart(node, 2000);
        }
        Some(format!("{:?} in {} of {node}", fault.corruption, fault.file))
    }

    /// Scrubs a corrupt disk in case no read finds the damage, and detects when it is repaired.
    fn check_corrupt_disk(&mut self, world: &mut SimWorld) {
        for violation in world.cluster.engine_violations() {
            world.report_violation(violation);
        }
        let Some(corrupt) = &mut self.corrupt_disk else { return };
        if corrupt.next_check > Instant::now() {
            return;
        }
        corrupt.next_check = Instant::now() + CHECK_INTERVAL;
        let cluster = &mut world.cluster;
        let node = corrupt.node;
        // A node that has left the ring never repairs its files, and nothing depends on them.
        let has_left =
            cluster.is_removed(node) || !(cluster.is_member(node) || cluster.is_up(node));
        if let Some(disk) = cluster.machine(node).engine.as_ref().filter(|_| !has_left) {
            let Some(status) = cluster.status(node) else { return };
            if !disk.inspect(None).is_clean() {
                if !std::mem::replace(&mut corrupt.is_scrubbed, true) {
                    world.recorder.log(format_args!("{node} scrubs its files"));
                }
                return disk.scrub();
            }
            if crate::cluster::is_repairing(&status) {
                return;
            }
        }
        cluster.machine_mut(node).is_corrupt = false;
        self.corrupt_disk = None;
    }
}
