//! The simulated operator, which changes the ring during a run.
//!
//! It adds nodes, decommissions and replaces members, removes nodes that it has shut
//! down, changes weights, zones and the number of owners per partition, and may cancel at any step.
//! In the profile `alterations`, it mostly changes the N and the datacenters of buckets.
//! Like the CLI, it sends its commands over the network to any node and retries if there is no
//! response. A change is planned only after the previous one has finished or been canceled; only
//! the removal of a dead node may interrupt it. At the end, [`Operator::finish_changes`] leaves no
//! change incomplete.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_node::{membership::registration_request, storage::memory::MemoryStore};
use atoll_ring::{
    Alteration, Datacenter, Member, MemberState, MembershipCommand, NodeId, RebalancePlan,
    ReplicaCounts, Replicas, TopologyChange, View,
};
use atoll_transport::rng::SeededRng;
use atoll_wire::{BucketId, Channel, ErrorCode, ProposeRequest, Reply, Request, Role, to_postcard};
use atoll_workload::Environment as _;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    clients::envelope,
    cluster::{REPLICATION_FACTOR, node_address},
    durable_copies,
    world::{SharedWorld, SimWorld, boot},
};

/// The maximum number of machines at any time.
const MACHINES_MAX: usize = 8;

/// The maximum number of owners per partition beyond the default replication factor.
const SPARE_OWNERS_MAX: u8 = 2;

/// The available zones. All initial machines are in the first.
const ZONES: [&str; 3] = ["z1", "z2", "z3"];

/// The timeout for a response to a proposal.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of attempts for each proposal.
const MAX_ATTEMPTS: usize = 12;

/// The time to wait for moves before considering canceling them.
const MOVE_TIMEOUT: Duration = Duration::from_secs(25);

/// The interval between checks of the progress of moves.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a pause checks whether the workload has ended.
const SLEEP_STEP: Duration = Duration::from_millis(100);

/// The client that changes the ring.
pub struct Operator {
    rng: SeededRng,
    /// The operator's ID on the network.
    address: NodeId,
    /// The longest pause between two changes.
    pause_ms: u64,
    /// The node ID of the next machine.
    next_node_id: u32,
    /// If true, about a third of the changes alter the number of owners per partition.
    is_wide: bool,
}

/// The outcome of a proposal. The error is the reason for its rejection.
type ProposalOutcome = Result<(), String>;

impl Operator {
    /// Creates an operator for a cluster with node IDs up to `machines`. `is_wide` is true if a
    /// bucket has as many replicas as partitions have owners.
    pub fn new(
        rng: SeededRng,
        address: NodeId,
        pause_ms: u64,
        machines: u32,
        is_wide: bool,
    ) -> Self {
        Operator { rng, address, pause_ms, next_node_id: machines + 1, is_wide }
    }

    /// Changes the ring until the run ends.
    pub async fn run(&mut self, world: &SharedWorld) {
        while !world.is_finished() {
            let pause = match self.rng.below(3) {
                0 => 0, // back to back
                _ => self.rng.below(self.pause_ms),
            };
            world.sleep_while_running(pause + 1, SLEEP_STEP).await;
            if !world.is_finished() {
                self.change(world).await;
            }
        }
    }

    /// Completes or cancels all moves and reassigns the partitions of dead members. Returns when
    /// that is done or at the deadline.
    pub async fn finish_changes(&mut self, world: &SharedWorld, until: Instant) {
        if self.rng.happens(300) {
            self.propose(world, MembershipCommand::Cancel).await;
        }
        while Instant::now() < until {
            self.remove_dead_nodes(world).await;
            self.revert_blocked_removal(world).await;
            let head = world.view();
            let has = |state| head.members().iter().any(|member| member.state == state);
            let has_dead_owner = |at| head.owners(at).all().into_iter().any(|id| head.is_dead(id));
            if !head.has_moves() && undeclared_dead(&world.borrow(), &head).is_empty() {
                if head.partitions().all().any(has_dead_owner) {
                    self.plan_and_propose(world, TopologyChange::Rebalance).await;
                } else if !has(MemberState::Dead) && !has(MemberState::Leaving) {
                    return;
                }
            }
            sleep(Duration::from_millis(300)).await;
        }
    }

    /// Reverts the removal of a datacenter whose moves wait because a bucket is pinned to it. The
    /// leader accepts such a removal if it does not know the bucket yet.
    async fn revert_blocked_removal(&mut self, world: &SharedWorld) {
        let head = world.view();
        let needed = removed_datacenter_in_use(&world.borrow(), &head);
        let Some(datacenter) = needed.filter(|_| head.has_moves()) else { return };
        self.propose(world, MembershipCommand::Cancel).await;
        let active = members_in(&head, datacenter).active.len();
        self.plan_and_propose(world, set_replicas(datacenter, REPLICATION_FACTOR, active)).await;
    }

    /// Removes or replaces members that were shut down permanently and are not yet marked dead.
    async fn remove_dead_nodes(&mut self, world: &SharedWorld) {
        let head = world.view();
        let dead = undeclared_dead(&world.borrow(), &head);
        for &Member { id: node, datacenter, .. } in dead.clone() {
            let DatacenterMembers { active, joining, replicas } = members_in(&head, datacenter);
            let remaining = active.iter().filter(|id| dead.iter().all(|it| it.id != **id)).count();
            if remaining >= usize::from(replicas) {
                self.plan_and_propose(world, TopologyChange::RemoveDead { node }).await;
            } else if let Some(new) = self.joining_node(world, datacenter, &joining).await {
                self.plan_and_propose(
                    world,
                    TopologyChange::Replace { old: node, new, dead: true },
                )
                .await;
            }
        }
    }

    async fn change(&mut self, world: &SharedWorld) {
        self.remove_dead_nodes(world).await;
        let head = world.view();
        if head.has_moves() && !self.rng.happens(100) {
            return; // moves are pending; occasionally propose anyway, to test the rejection
        }
        if world.has_alterations() && self.rng.happens(750) {
            let change = self.alteration(&world.borrow(), &head);
            if self.plan_and_propose(world, change).await {
                world.count("alterations of buckets");
                self.follow_change(world).await;
            }
            return;
        }
        let Member { id: member_id, datacenter, .. } =
            *self.rng.choose(&head.eligible().collect::<Vec<_>>());
        let DatacenterMembers { active, joining, replicas } = members_in(&head, datacenter);
        let has_datacenters = head.datacenters().len() > 1;
        let machines_max = MACHINES_MAX + if has_datacenters { 2 } else { 0 };
        let has_capacity = world.nodes().len() < machines_max;
        let can_spare = active.len() > usize::from(replicas);
        let mut replica_counts =
            Vec::from_iter(REPLICATION_FACTOR..=REPLICATION_FACTOR + SPARE_OWNERS_MAX);
        replica_counts.retain(|count| *count != replicas && usize::from(*count) <= active.len());
        let changes_replicas = (self.is_wide || has_datacenters) && self.rng.happens(350);
        let topology_change = match if changes_replicas { 12 } else { self.rng.below(14) } {
            0..=2 if has_capacity || !joining.is_empty() => {
                let Some(node) = self.joining_node(world, datacenter, &joining).await else {
                    return;
                };
                TopologyChange::Join { node }
            }
            3 | 4 if can_spare => TopologyChange::Leave { node: member_id },
            5 | 6 if has_capacity || !joining.is_empty() => {
                let Some(new) = self.joining_node(world, datacenter, &joining).await else {
                    return;
                };
                let dead = self.rng.happens(400) && shut_down(world, member_id);
                TopologyChange::Replace { old: member_id, new, dead }
            }
            7 if can_spare && shut_down(world, member_id) => {
                TopologyChange::RemoveDead { node: member_id }
            }
            8 if has_capacity && self.rng.happens(500) => {
                // Register two nodes. The second waits until the moves of the first have finished.
                let Some(first) = self.joining_node(world, datacenter, &joining).await else {
                    return;
                };
                self.joining_node(world, datacenter, &[]).await;
                TopologyChange::Join { node: first }
            }
            9 if self.rng.happens(200) => TopologyChange::Rebalance,
            10 | 11 => {
                TopologyChange::Rezone { node: member_id, zone: self.rng.choose(&ZONES).to_owned() }
            }
            12 | 13 if has_datacenters => {
                // A count of 0 removes the datacenter, and any other count adds it again.
                let count = self.rng.choose(if replicas == 0 {
                    &[1, 2, 3, 3, 3]
                } else {
                    &[0, 0, 1, 2, 3]
                });
                set_replicas(datacenter, count, active.len())
            }
            12 | 13 if !replica_counts.is_empty() => {
                TopologyChange::Replicas { replicas: self.rng.choose(&replica_counts).into() }
            }
            _ => {
                TopologyChange::Reweight { node: member_id, weight: self.rng.between(1, 3) as u32 }
            }
        };
        if self.plan_and_propose(world, topology_change).await {
            self.follow_change(world).await;
        }
    }

    /// Draws an alteration of some buckets, or the step that must precede one. It may be invalid.
    fn alteration(&mut self, world: &SimWorld, head: &View) -> TopologyChange {
        if head.misplaced_count() > 0 {
            return TopologyChange::Rebalance;
        }
        if head.alteration_progress().is_some() {
            return TopologyChange::ResumeAlteration { reverse: self.rng.happens(400) };
        }
        let keys: Vec<&String> = world.all_keys().collect();
        let bucket = |_| {
            let key = self.rng.choose(&keys);
            (world.cluster.definition(key).name.to_string(), world.cluster.on_ring(key))
        };
        let buckets: BTreeSet<_> = (0..4).map(bucket).collect();
        let available = head.replica_counts().0.into_keys();
        let datacenters = (available.len() > 1 && self.rng.happens(600)).then(|| {
            // An empty list stands for all.
            available.filter(|_| self.rng.happens(400)).collect()
        });
        let n = self.rng.between(1, head.max_replicas().into()) as u8;
        let n = (datacenters.is_none() || self.rng.happens(200)).then_some(n);
        TopologyChange::Replication(Alteration {
            buckets: buckets.into_iter().collect(),
            n,
            datacenters,
        })
    }

    /// Follows an accepted change: waits for it to finish, cancels it, or kills a member during it.
    async fn follow_change(&mut self, world: &SharedWorld) {
        let roll = self.rng.below(10);
        let step_ms = self.rng.choose(&[0, 20, 60, 150, 400, 1200, 4000]);
        let started_at = Instant::now();
        match roll {
            0..=2 => {
                wait_for_moves(world, Duration::from_millis(step_ms)).await;
                if is_awaiting_moves(world) {
                    self.propose(world, MembershipCommand::Cancel).await;
                    if self.rng.happens(600) && !world.view().has_moves() {
                        // Repeat the same moves. Progress from the canceled attempt must not count.
                        world.sleep_while_running(step_ms, SLEEP_STEP).await;
                        self.plan_and_propose(world, TopologyChange::Rebalance).await;
                        wait_for_moves(world, MOVE_TIMEOUT).await;
                    }
                }
                return;
            }
            3 => {
                wait_for_moves(world, Duration::from_millis(step_ms)).await;
                self.kill_member(world).await;
            }
            _ => {}
        }
        wait_for_moves(world, MOVE_TIMEOUT).await;
        while is_awaiting_moves(world) && started_at.elapsed() < 4 * MOVE_TIMEOUT {
            if self.rng.happens(300) {
                self.propose(world, MembershipCommand::Cancel).await;
                return;
            }
            wait_for_moves(world, MOVE_TIMEOUT / 4).await;
        }
    }

    /// Kills a member during moves and immediately removes or replaces it.
    async fn kill_member(&mut self, world: &SharedWorld) {
        let head = world.view();
        let alive = |state| !matches!(state, MemberState::Dead | MemberState::Joining);
        let members = head.members().iter().filter(|member| alive(member.state));
        let member_id = self.rng.choose(&Vec::from_iter(members)).id;
        let DatacenterMembers { active, replicas, .. } =
            members_in(&head, world.cluster().datacenter_of(member_id));
        let remaining = active.iter().filter(|id| **id != member_id).count();
        if remaining >= usize::from(replicas) && !world.is_finished() && shut_down(world, member_id)
        {
            self.remove_dead_nodes(world).await;
        }
    }

    /// Returns a registered node that owns nothing, starting a new one if there is none.
    async fn joining_node(
        &mut self,
        world: &SharedWorld,
        datacenter: Datacenter,
        joining: &[NodeId],
    ) -> Option<NodeId> {
        if !joining.is_empty() {
            let member_id = self.rng.choose(joining);
            return (!world.cluster().is_removed(member_id)).then_some(member_id);
        }
        let node = NodeId(self.next_node_id);
        self.next_node_id += 1;
        let zone = self.rng.choose(&[ZONES[0], ZONES[0], ZONES[1], ZONES[2]]).to_owned();
        let request = registration_request(node, node_address(node), datacenter, zone);
        if !register(world, node, &request).await {
            return None;
        }
        world.borrow_mut().cluster.add_machine(node);
        boot(world, node).await;
        Some(node)
    }

    /// Plans a topology change against a possibly stale view and proposes it.
    async fn plan_and_propose(
        &mut self,
        world: &SharedWorld,
        topology_change: TopologyChange,
    ) -> bool {
        for _ in 0..3 {
            let view = self.planning_view(&world.borrow());
            let plan = match RebalancePlan::new(&view, &topology_change) {
                Ok(plan) => plan,
                Err(reason) => {
                    world.log(format_args!("cannot plan {topology_change:?}: {reason}"));
                    return false;
                }
            };
            match self.propose(world, plan.command()).await {
                Some(Ok(())) => return true,
                Some(Err(_)) => {} // the view may have been stale
                None => return false,
            }
        }
        false
    }

    /// Returns the view to plan against: usually the latest, sometimes that of a random node.
    fn planning_view(&mut self, world: &SimWorld) -> Arc<View> {
        let nodes = world.cluster.running_nodes();
        if !nodes.is_empty()
            && !self.rng.happens(850)
            && let Some(node) = world.cluster.node(self.rng.choose(&nodes))
        {
            return node.view();
        }
        world.cluster.head()
    }

    /// Proposes a command, retrying until its outcome is known or the attempts are exhausted.
    async fn propose(
        &mut self,
        world: &SharedWorld,
        command: MembershipCommand,
    ) -> Option<ProposalOutcome> {
        let description = describe_command(&command);
        let start_epoch = world.view().epoch();
        for _ in 0..MAX_ATTEMPTS {
            let Some(response) = self.send_to_leader(world, &command).await else {
                world.sleep_while_running(200, SLEEP_STEP).await;
                continue;
            };
            let outcome = match response {
                Reply::Proposed(_) => Some(Ok(())),
                // An earlier attempt may have been committed although its response was lost.
                _ if world
                    .cluster()
                    .log
                    .entries_since(start_epoch)
                    .iter()
                    .any(|entry| entry.command == command) =>
                {
                    Some(Ok(()))
                }
                Reply::Failed(failure)
                    if matches!(failure.code, ErrorCode::RingRejected | ErrorCode::BadBucket) =>
                {
                    Some(Err(failure.detail))
                }
                _ => None,
            };
            if let Some(outcome) = outcome {
                record_outcome(&mut world.borrow_mut(), &description, &outcome);
                return Some(outcome);
            }
            let can_wait =
                matches!(command, MembershipCommand::Cancel | MembershipCommand::Change { .. });
            if world.is_finished() && !can_wait {
                break;
            }
            sleep(Duration::from_millis(self.rng.between(20, 600))).await;
        }
        world.log(format_args!("RING outcome unknown: {description}"));
        None
    }

    /// Sends a command to each node in turn, starting at a random one, until it finds the leader.
    async fn send_to_leader(
        &mut self,
        world: &SharedWorld,
        command: &MembershipCommand,
    ) -> Option<Reply> {
        let mut nodes = world.nodes();
        let first = self.rng.choose(&nodes);
        nodes.sort_by_key(|node| (*node < first, *node));
        let command = to_postcard(command).into();
        let request = Request::Propose(ProposeRequest { command });
        let mut response = None;
        for via in nodes {
            if would_elect_non_voter(&world.borrow(), via) {
                continue;
            }
            response = send(world, self.address, Role::Operator, via, request.clone()).await;
            let Some(Reply::Failed(failure)) = &response else { break };
            if failure.code != ErrorCode::RingFrozen {
                break;
            }
        }
        response
    }
}

/// Waits until no moves are pending, for at most `longest`.
async fn wait_for_moves(world: &SharedWorld, longest: Duration) {
    let started_at = Instant::now();
    while is_awaiting_moves(world) && started_at.elapsed() < longest {
        sleep(POLL_INTERVAL.min(longest)).await;
    }
}

/// Shuts a machine down permanently if the cluster can tolerate it. Returns true if it did.
fn shut_down(world: &SharedWorld, node: NodeId) -> bool {
    let world = &mut world.borrow_mut();
    let head = world.cluster.head();
    let majority_stays = 2 * head
        .voters()
        .iter()
        .filter(|voter| **voter == node || world.cluster.is_removed(**voter))
        .count()
        < head.voters().len();
    let has_removed_member = head.member_ids().any(|id| world.cluster.is_removed(id));
    if !majority_stays
        || has_removed_member
        || world.cluster.is_removed(node)
        || world.cluster.is_starting(node)
        || !world.may_lose_data(node)
    {
        return false;
    }
    if !durable_copies::is_fault_safe(&world.cluster, &[(node, MemoryStore::new())])
        || !durable_copies::other_owners_cover(&world.cluster, node)
    {
        world.stats.skipped_faults += 1;
        return false;
    }
    world.recorder.log(format_args!("{node} is shut down permanently"));
    world.cluster.remove_machine(node);
    world.exempt_lost_writes();
    true
}

/// Sends the registration of a new host to each node in turn, as `atolld run --join` does.
/// Returns true once the host is a member.
async fn register(world: &SharedWorld, node: NodeId, request: &Request) -> bool {
    for _ in 0..MAX_ATTEMPTS {
        for via in world.nodes() {
            if !would_elect_non_voter(&world.borrow(), via) {
                send(world, node, Role::Node, via, request.clone()).await;
            }
            if world.cluster().is_member(node) {
                let description = format!("{node} registers");
                record_outcome(&mut world.borrow_mut(), &description, &Ok(()));
                return true;
            }
        }
        if world.is_finished() {
            break;
        }
        world.sleep_while_running(200, SLEEP_STEP).await;
    }
    world.log(format_args!("RING outcome unknown: {node} registers"));
    false
}

/// Sends a request to one node. Returns `None` if there is no response.
async fn send(
    world: &SharedWorld,
    from: NodeId,
    role: Role,
    to: NodeId,
    request: Request,
) -> Option<Reply> {
    let envelope = envelope(role, BucketId::default_bucket(REPLICATION_FACTOR), RESPONSE_TIMEOUT);
    let port = world.cluster().network.port(from);
    let call = port.call(to, Channel::Control, envelope, request);
    Some(timeout(RESPONSE_TIMEOUT, call).await.ok()?.ok()?.1)
}

/// Returns true while moves are pending and the run has not finished.
fn is_awaiting_moves(world: &SharedWorld) -> bool {
    world.view().has_moves() && !world.is_finished()
}

/// Returns the members that were shut down permanently and are not yet marked dead.
fn undeclared_dead<'a>(world: &SimWorld, head: &'a View) -> Vec<&'a Member> {
    head.members()
        .iter()
        .filter(|it| world.cluster.is_removed(it.id) && it.state != MemberState::Dead)
        .collect()
}

/// Returns the change that gives a datacenter `count` replicas, but at most one per active member.
fn set_replicas(datacenter: Datacenter, count: u8, active: usize) -> TopologyChange {
    let count = count.min(u8::try_from(active).expect("a small cluster"));
    let replicas = ReplicaCounts::PerDatacenter(Replicas([(datacenter, count)].into()));
    TopologyChange::Replicas { replicas }
}

/// The members and the replica count of one datacenter.
struct DatacenterMembers {
    active: Vec<NodeId>,
    joining: Vec<NodeId>,
    replicas: u8,
}

fn members_in(view: &View, datacenter: Datacenter) -> DatacenterMembers {
    let in_state = |state| {
        view.members()
            .iter()
            .filter(|member| member.datacenter == datacenter)
            .filter(|member| member.state == state)
            .map(|member| member.id)
            .collect()
    };
    DatacenterMembers {
        active: in_state(MemberState::Active),
        joining: in_state(MemberState::Joining),
        replicas: view.datacenter_id(datacenter).map_or(0, |id| view.replicas_in(id)),
    }
}

/// Returns a datacenter of a bucket that would have no replicas once all moves have completed.
fn removed_datacenter_in_use(world: &SimWorld, head: &View) -> Option<Datacenter> {
    let stored_in = |key: &String| head.replication(world.cluster.on_ring(key)).narrower();
    let remaining = head.target_datacenters();
    let stranded = world
        .all_keys()
        .map(|key| stored_in(key).datacenters)
        .find(|datacenters| datacenters.intersection(remaining).is_empty())?;
    head.datacenter_name(stranded.iter().next()?)
}

/// Returns true if a proposal would make a node the leader that Raft cannot elect. Without a
/// leader, the simulated log elects the next proposer, even one that no other member knows yet.
fn would_elect_non_voter(world: &SimWorld, via: NodeId) -> bool {
    world.cluster.log.leader().is_none() && !world.cluster.head().voters().contains(&via)
}

/// Records the outcome of a proposal in the statistics and the trace.
fn record_outcome(world: &mut SimWorld, description: &str, outcome: &ProposalOutcome) {
    match outcome {
        Ok(()) => {
            world.stats.ring_changes += 1;
            let epoch = world.cluster.head().epoch();
            world.recorder.log(format_args!("RING {epoch}: {description}"));
        }
        Err(reason) => {
            world.stats.ring_refused += 1;
            world.recorder.log(format_args!("RING rejected {description}: {reason}"));
        }
    }
}

/// Formats a command for the trace, without the details of its moves.
pub(crate) fn describe_command(command: &MembershipCommand) -> String {
    match command {
        MembershipCommand::Change { base, change: topology_change, moves } => {
            format!("{topology_change:?} with {} moves, planned at {base}", moves.len())
        }
        MembershipCommand::Begin { partitions } => format!("begin {partitions:?}"),
        MembershipCommand::Finish { partitions } => format!("finish {partitions:?}"),
        other => format!("{other:?}"),
    }
}
