//! The nemesis, which injects and heals faults.
//!
//! At random intervals it injects one of the faults that the run allows. Faults with a duration are
//! stored in a list with their end time. Several may be active at once, and link state always
//! reflects their combined effect. A fault that would destroy the last copy of a write is skipped
//! ([`crate::durable_copies`]).

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use atoll_node::{
    storage::{DiskCapacity, Keyspace, memory::MemoryStore},
    testing::faulty_store::StoreOperation,
};
use atoll_ring::NodeId;
use atoll_transport::{memory::LinkConditions, rng::SeededRng};
use tokio::time::Instant;

use crate::{
    clients::client_address,
    cluster::SYNC_LATENCY,
    durable_copies,
    faults::SimFaultKind,
    world::{SimWorld, boot},
};

mod copies;
mod corruption;
mod datacenters;
mod destruction;
mod membership;
mod shapes;

use copies::Rollback;
use corruption::CorruptDisk;
use destruction::has_undetected_damage;
use membership::Election;
use shapes::links_between;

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
    /// The interval between the disk copies taken for a rollback.
    copy_interval_ms: u64,
    corrupt_disk: Option<CorruptDisk>,
    election: Election,
    next_status_poll: Instant,
    fault_count: u64,
}

struct ActiveSimFault {
    ends_at: Instant,
    effect: NemesisEffect,
}

#[derive(Clone)]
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
            copy_interval_ms: 0,
            corrupt_disk: None,
            election: Election::default(),
            next_status_poll: Instant::now(),
            fault_count: 0,
        }
    }

    /// Starts all nodes on healthy links.
    pub async fn begin(&mut self, world: &RefCell<SimWorld>) {
        self.set_links(&mut world.borrow_mut());
        let nodes = world.borrow().cluster.nodes();
        for node in nodes {
            boot(world, node).await;
        }
    }

    /// Injects faults until the given time.
    pub async fn run(&mut self, world: &RefCell<SimWorld>, until: Instant) {
        let mut next = self.next_fault_time();
        while Instant::now() < until {
            let wake_at = (Instant::now() + POLL_INTERVAL).min(next).min(until);
            let node_ready = world.borrow().cluster.node_ready.clone();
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
    pub async fn end(&mut self, world: &RefCell<SimWorld>) {
        world.borrow_mut().recorder.log("healing all faults");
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
        self.set_links(&mut world.borrow_mut());
        let nodes = world.borrow().cluster.nodes();
        for node in nodes {
            boot(world, node).await;
        }
    }

    /// Ends expired faults and restarts nodes whose disk has failed, which may happen long after
    /// the fault was armed.
    pub async fn tick(&mut self, world: &RefCell<SimWorld>) {
        self.check_disks(&mut world.borrow_mut());
        self.check_corrupt_disk(&mut world.borrow_mut());
        self.advance_rollback(&mut world.borrow_mut());
        self.end_expired_faults(world).await;
        self.maintain_log(&mut world.borrow_mut());
    }

    /// Stops nodes whose disk has failed since the last check, and tracks the progress of recovery.
    fn check_disks(&mut self, world: &mut SimWorld) {
        for node in world.cluster.running_nodes() {
            let running = world.cluster.node(node).expect("the node is up");
            let Err(error) = running.disk().check_writable() else { continue };
            if !world.cluster.is_member(node) {
                world.recorder.log(format_args!("{node} exits: {error}"));
                world.cluster.terminate(node); // the node has learned that it was removed
                continue;
            }
            if world.cluster.machine(node).faults.broken().is_none() {
                world.report_violation(format!(
                    "storage of {node} failed although no fault was injected: {error}"
                ));
            }
            world.recorder.log(format_args!("{node} exits: {error}"));
            self.power_loss(world, node);
            self.schedule_restart(node, 5000);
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
            let store = &cluster.machine(*node).store;
            let quarantined = durable_copies::all_rows(store, Keyspace::Quarantine);
            has_undetected_damage(store, row) || quarantined.iter().any(|(at, _)| at == row)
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
        let others: Vec<NodeId> =
            world.cluster.nodes().into_iter().filter(|other| *other != node).collect();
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

    async fn inject(&mut self, world: &RefCell<SimWorld>) {
        if self.kinds.is_empty() {
            return;
        }
        let kind = self.rng.choose(&self.kinds);
        let nodes = world.borrow().cluster.nodes();
        let node = self.rng.choose(&nodes);
        if world.borrow().cluster.is_starting(node) {
            return;
        }
        self.fault_count += 1;
        if self.fault_count.is_multiple_of(8) {
            let copy = world.borrow().cluster.machine(node).store.copy();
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
            | SimFaultKind::Majorities => Some(self.cut(world, kind)),
            SimFaultKind::Flapping => Some(self.flap(world)),
            SimFaultKind::Pause => {
                let seconds = self.rng.choose(&[1, 1, 2, 3, 6, 12, 30, 120]);
                world.cluster.network.pause(node);
                self.activate(seconds * 1000, NemesisEffect::Paused(node));
                Some(format!("{node} is paused for {seconds} s"))
            }
            SimFaultKind::Crash => world.cluster.is_up(node).then(|| {
                self.power_loss(world, node);
                self.schedule_restart(node, 8000);
                format!("{node} loses power")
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
                world
                    .cluster
                    .machine(node)
                    .store
                    .set_capacity(capacity_with_free(self.rng.below(2000)));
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

    fn schedule_restart(&mut self, node: NodeId, longest_ms: u64) {
        let longest_ms = self.rng.choose(&[50, 600, longest_ms]);
        let millis = self.rng.between(1, longest_ms);
        self.activate(millis, NemesisEffect::Down(node));
    }

    /// Cuts a node's power. In one of three cases all unsynced batches are lost; otherwise some
    /// survive.
    fn power_loss(&mut self, world: &mut SimWorld, node: NodeId) {
        let surviving_batches = self.rng.choose(&[0, 1, 3]);
        world.cluster.crash(node, surviving_batches);
        world.exempt_lost_writes();
    }

    async fn stop(&mut self, world: &RefCell<SimWorld>, node: NodeId) {
        let running = world.borrow().cluster.node(node);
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
        let millis = |from, to| (Duration::from_millis(from), Duration::from_millis(to));
        let conditions = match kind {
            SimFaultKind::Delay => {
                let delay = self.rng.choose(&[5, 20, 120, 400, 1500]);
                LinkConditions { delay: millis(delay, delay), ..LinkConditions::default() }
            }
            SimFaultKind::Reordering => {
                let longest = self.rng.choose(&[10, 50, 300, 2000]);
                LinkConditions { delay: millis(0, longest), ..LinkConditions::default() }
            }
            SimFaultKind::Loss => LinkConditions {
                lost: self.rng.choose(&[20, 100, 300, 600]),
                ..LinkConditions::default()
            },
            _ => LinkConditions {
                duplicated: self.rng.choose(&[100, 500, 1000]),
                ..LinkConditions::default()
            },
        };
        let all = self.all_links(world);
        let per_mille = self.rng.choose(&[100, 400, 1000]);
        let links: Vec<DirectedLink> =
            all.into_iter().filter(|_| self.rng.happens(per_mille)).collect();
        let description = format!("{} links: {conditions:?}", links.len());
        self.activate_randomly(NemesisEffect::Degraded(links, conditions));
        description
    }

    fn cut(&mut self, world: &SimWorld, kind: SimFaultKind) -> String {
        let (links, description) = self.shape(world, kind);
        self.activate_randomly(NemesisEffect::Cut(links));
        description
    }

    fn flap(&mut self, world: &SimWorld) -> String {
        let kind =
            self.rng.choose(&[SimFaultKind::Halves, SimFaultKind::Isolated, SimFaultKind::OneWay]);
        let (links, description) = self.shape(world, kind);
        let until = Instant::now() + Duration::from_millis(self.rng.between(1000, 9000));
        let ends_at = Instant::now() + Duration::from_millis(self.rng.between(20, 700));
        self.active
            .push(ActiveSimFault { ends_at, effect: NemesisEffect::Flapping(links, true, until) });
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

    async fn end_expired_faults(&mut self, world: &RefCell<SimWorld>) {
        let now = Instant::now();
        let (expired, active) = std::mem::take(&mut self.active)
            .into_iter()
            .partition::<Vec<_>, _>(|active| active.ends_at <= now);
        self.active = active;
        for ActiveSimFault { effect, .. } in expired {
            self.end_fault(world, effect).await;
        }
    }

    async fn end_fault(&mut self, world: &RefCell<SimWorld>, effect: NemesisEffect) {
        match effect {
            NemesisEffect::Degraded(..) => {}
            NemesisEffect::Cut(_) => world.borrow_mut().restarted_node = None,
            NemesisEffect::Flapping(links, on, until) if Instant::now() < until => {
                let ends_at = Instant::now() + Duration::from_millis(self.rng.between(20, 700));
                self.active.push(ActiveSimFault {
                    ends_at,
                    effect: NemesisEffect::Flapping(links, !on, until),
                });
            }
            NemesisEffect::Flapping(..) => {}
            NemesisEffect::Paused(node) => {
                let world = world.borrow();
                let is_same_fault = |active: &ActiveSimFault| matches!(active.effect, NemesisEffect::Paused(other) if other == node);
                if !self.active.iter().any(is_same_fault) {
                    world.cluster.network.resume(node);
                }
            }
            NemesisEffect::Down(node) => {
                let is_same_fault = |active: &ActiveSimFault| matches!(active.effect, NemesisEffect::Down(other) if other == node);
                let up = world.borrow().cluster.is_up(node);
                if !up && !self.active.iter().any(is_same_fault) {
                    boot(world, node).await;
                }
                return;
            }
            NemesisEffect::SlowDisk(node) => {
                world.borrow().cluster.machine(node).sync_latency.set(SYNC_LATENCY)
            }
            NemesisEffect::FullDisk(node) => {
                world
                    .borrow()
                    .cluster
                    .machine(node)
                    .store
                    .set_capacity(capacity_with_free(DISK_BYTES));
            }
            NemesisEffect::StaleView(_) => {}
            NemesisEffect::PendingCrash(node) => {
                let world = &mut world.borrow_mut();
                if !world.cluster.is_removed(node) && world.cluster.is_up(node) {
                    world.recorder.log(format_args!("{node} loses power"));
                    self.power_loss(world, node);
                    self.activate(50, NemesisEffect::Down(node));
                    self.activate(2000, NemesisEffect::StaleView(node));
                }
            }
            NemesisEffect::NoMajority => {} // see `maintain_log`
            NemesisEffect::LostResponses => world.borrow().cluster.log.set_reply_loss(0),
        }
        self.set_links(&mut world.borrow_mut());
    }

    fn all_links(&self, world: &SimWorld) -> Vec<DirectedLink> {
        let nodes = world.cluster.nodes();
        let clients = (0..self.clients).map(client_address);
        let all: Vec<NodeId> = nodes.iter().copied().chain(clients).collect();
        let is_node = |id: NodeId| nodes.contains(&id);
        let links_from =
            |from: NodeId| all.iter().map(move |to| (from, *to)).filter(|(from, to)| from != to);
        let links = all.iter().flat_map(|from| links_from(*from));
        links.filter(|(from, to)| is_node(*from) || is_node(*to)).collect()
    }

    /// Sets the state of all links to the combined effect of the active faults.
    fn set_links(&self, world: &mut SimWorld) {
        let network = &world.cluster.network;
        let mut conditions: BTreeMap<DirectedLink, LinkConditions> =
            self.all_links(world).into_iter().map(|link| (link, self.baseline)).collect();
        network.heal_all();
        let behind = self.active.iter().filter_map(|active| match active.effect {
            NemesisEffect::StaleView(node) => Some(node),
            _ => None,
        });
        network.block_requests(atoll_wire::MessageKind::View, behind.collect());
        for active in &self.active {
            match &active.effect {
                NemesisEffect::Degraded(links, degraded) => {
                    for link in links {
                        let combined = conditions.entry(*link).or_default();
                        combined.delay.0 = combined.delay.0.max(degraded.delay.0);
                        combined.delay.1 = combined.delay.1.max(degraded.delay.1);
                        combined.lost = combined.lost.max(degraded.lost);
                        combined.duplicated = combined.duplicated.max(degraded.duplicated);
                    }
                }
                NemesisEffect::Cut(links) | NemesisEffect::Flapping(links, true, _) => {
                    links.iter().for_each(|(from, to)| network.cut(*from, *to));
                }
                NemesisEffect::Flapping(_, false, _)
                | NemesisEffect::Paused(_)
                | NemesisEffect::Down(_)
                | NemesisEffect::SlowDisk(_)
                | NemesisEffect::FullDisk(_)
                | NemesisEffect::StaleView(_)
                | NemesisEffect::PendingCrash(_)
                | NemesisEffect::NoMajority
                | NemesisEffect::LostResponses => {}
            }
        }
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
