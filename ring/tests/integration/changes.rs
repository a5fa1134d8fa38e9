//! Property tests of the membership state machine.
//!
//! About 1,400 random sequences of up to 60 commands are applied, most of which are rejected. After
//! each accepted command, invariants are checked between the old and new view. Finally all moves
//! are completed and the ring must be optimally balanced.

use std::collections::BTreeSet;

use atoll_ring::{
    ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, MoveLimits, NodeId,
    Partition, PartitionOwners, Partitions, QuorumOutcome, QuorumRequirements, QuorumTally,
    RebalancePlan, Rejected, ReplicaVote, TopologyChange, View, next_moves,
};
use proptest::prelude::*;

use crate::placement::ideal::{ReferencePlacement, check_valid, replica_counts};

const PARTITIONS: u32 = 16;
const NOW_MS: u64 = 1_000_000;

fn cluster(nodes: u32, replicas: u8) -> View {
    let members = (1..=nodes).map(|id| Member { address: address(id), ..member(id) }).collect();
    let partitions = Partitions::new(PARTITIONS).unwrap();
    View::create(ClusterId([7; 16]), partitions, replicas, members).unwrap().0
}

fn member(id: u32) -> Member {
    crate::placement::ideal::member(id, id as usize % 2, 1)
}

fn address(id: u32) -> atoll_ring::Address {
    ([10, 0, (id >> 8) as u8, id as u8], 7400).into()
}

fn next(view: &View, command: MembershipCommand) -> MembershipEntry {
    MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: NOW_MS, command }
}

fn apply(view: &View, command: MembershipCommand) -> Result<View, Rejected> {
    view.apply(&next(view, command))
}

/// One step of a random sequence: the command kind and three random parameters.
type RandomStep = (u8, u8, u8, u8);

/// A view, together with all IDs and actors that have ever appeared in it.
struct RingModel {
    view: View,
    ids: BTreeSet<NodeId>,
    actors: BTreeSet<(NodeId, u32)>,
    /// Pairs of stages whose quorums have already been checked for overlap.
    checked_overlaps: BTreeSet<Vec<Vec<usize>>>,
    accepted: usize,
    rejected: usize,
}

impl RingModel {
    fn new(view: View) -> RingModel {
        let ids = view.members().iter().map(|member| member.id).collect();
        let actors = view.members().iter().map(|m| (m.id, m.incarnation)).collect();
        RingModel { view, ids, actors, checked_overlaps: BTreeSet::new(), accepted: 0, rejected: 0 }
    }

    fn node(&self, choice: u8) -> NodeId {
        let highest = self.ids.last().expect("a cluster has members").0;
        NodeId(1 + u32::from(choice) % (highest + 2))
    }

    fn change(&self, kind: u8, a: u8, b: u8) -> TopologyChange {
        let node = self.node(a);
        match kind % 9 {
            0 | 1 => TopologyChange::Join { node },
            2 => TopologyChange::Leave { node },
            3 => TopologyChange::RemoveDead { node },
            4 => TopologyChange::Replace { old: node, new: self.node(b), dead: false },
            5 => TopologyChange::Replace { old: node, new: self.node(b), dead: true },
            6 => TopologyChange::Reweight { node, weight: u32::from(b % 5) },
            7 => TopologyChange::Rezone { node, zone: "z".repeat(usize::from(b % 3)) },
            _ if a.is_multiple_of(2) => TopologyChange::Replicas { replicas: (b % 6).into() },
            _ => TopologyChange::Rebalance,
        }
    }

    /// Builds the command for a step. Fails if the planner rejects the change.
    fn command(&self, (kind, a, b, c): RandomStep) -> Result<MembershipCommand, Rejected> {
        let partition = Partition(u16::from(b) % (PARTITIONS as u16 + 1));
        Ok(match kind % 20 {
            0..=2 => {
                // Usually pick an unused ID.
                let node = self.view.next_id().filter(|_| c % 3 != 0).unwrap_or(self.node(b));
                let (address, zone) = (address(node.0), format!("z{}", b % 3));
                MembershipCommand::Register {
                    node,
                    address,
                    datacenter: Default::default(),
                    zone,
                    weight: u32::from(a % 4),
                }
            }
            3..=8 => self.plan(&self.change(a, b, c))?.command(),
            9 => {
                // A manually edited plan.
                let mut plan = self.plan(&self.change(a, b, c))?;
                if c.is_multiple_of(2) {
                    plan.moves.pop_first();
                } else {
                    plan.moves.insert(partition, vec![self.node(a), self.node(c)]);
                }
                plan.base.0 -= u64::from(c.is_multiple_of(5));
                plan.command()
            }
            10..=12 => {
                let limits = MoveLimits { per_node: usize::from(a % 4) };
                let partitions = next_moves(&self.view, limits, |_| true).0;
                if partitions.is_empty() {
                    return Ok(self.plan(&self.change(a, b, c))?.command());
                }
                MembershipCommand::Begin { partitions }
            }
            13 => MembershipCommand::Begin { partitions: vec![partition] },
            14 | 15 => {
                let some = self.view.moves().keys().skip(usize::from(a % 3)).take(usize::from(b));
                let sessions =
                    some.map(|partition_id| (*partition_id, self.view.last_changed(*partition_id)));
                MembershipCommand::Finish { partitions: sessions.collect() }
            }
            16 => {
                // Finish either the current move or an older one.
                let session = Epoch(self.view.last_changed(Partition(0)).0 - u64::from(a % 2));
                let partition = Partition(0);
                MembershipCommand::Finish { partitions: vec![(partition, session)] }
            }
            17 if a.is_multiple_of(4) => MembershipCommand::Cancel,
            17 => MembershipCommand::Recovered { by: self.node(b) },
            18 if a.is_multiple_of(2) => {
                MembershipCommand::Incarnation { node: self.node(b), incarnation: u32::from(c % 4) }
            }
            18 => MembershipCommand::Voters { voters: vec![self.node(b), self.node(c)] },
            _ => {
                let departing = |member: &&Member| member.state != MemberState::Active;
                let departing =
                    self.view.members().iter().filter(departing).nth(usize::from(b % 2));
                MembershipCommand::Retire {
                    node: departing.map_or(self.node(a), |member| member.id),
                }
            }
        })
    }

    /// Plans a change and checks that the result is valid, optimally balanced and has the fewest
    /// moves.
    fn plan(&self, change: &TopologyChange) -> Result<RebalancePlan, Rejected> {
        let plan = RebalancePlan::new(&self.view, change)?;
        let committed = apply(&self.view, plan.command()).expect("a fresh plan is accepted");
        let before: Vec<Vec<NodeId>> = committed
            .partitions()
            .all()
            .map(|partition_id| committed.target_owners(partition_id).to_vec())
            .collect();
        let mut after = before.clone();
        for (partition, target) in &plan.moves {
            after[partition.index()].clone_from(target);
        }
        // An equivalent replacement changes nothing else, even after a cancelled change of a zone.
        if let TopologyChange::Replace { old, new, .. } = *change {
            let traits = |node| committed.member(node).map(|it| (&it.zone, it.weight));
            let substitute = |owner: &NodeId| if *owner == old { new } else { *owner };
            let substituted = before.iter().flatten().map(substitute);
            if traits(old) == traits(new) && substituted.eq(after.iter().flatten().copied()) {
                return Ok(plan);
            }
        }
        let members: Vec<Member> = committed.eligible().cloned().collect();
        let ideal = check_valid(&members, PARTITIONS as usize, committed.replicas().into(), &after);
        let takes_all_slots = matches!(change, TopologyChange::Replace { .. });
        if !takes_all_slots {
            ideal.check_shares(&after);
            assert!(!ideal.has_cheaper_solution(&before, &after));
        }
        Ok(plan)
    }

    fn step(&mut self, step: RandomStep) {
        let Ok(command) = self.command(step) else {
            self.rejected += 1;
            return;
        };
        let entry = next(&self.view, command);
        match self.view.apply(&entry) {
            Ok(after) => {
                self.accepted += 1;
                self.compare(&entry.command, &after);
                self.view = after;
            }
            Err(_) => self.rejected += 1,
        }
    }

    fn compare(&mut self, command: &MembershipCommand, after: &View) {
        let before = &self.view;
        assert_eq!(after.epoch().0, before.epoch().0 + 1);
        if let MembershipCommand::Register { node, .. } = command {
            assert!(self.ids.insert(*node), "ID {node} was reused");
        }
        for member in after.members() {
            let previous = before.member(member.id);
            if previous.is_none_or(|previous| previous.incarnation != member.incarnation) {
                let actor = (member.id, member.incarnation);
                assert!(self.actors.insert(actor), "actor {actor:?} was reused");
            }
            assert!(!after.removed().iter().any(|removed_node| removed_node.id == member.id));
        }
        assert!(
            before.removed().iter().all(|removed_node| after.removed().contains(removed_node)),
            "removal must be permanent"
        );
        for voter in after.voters() {
            assert!(after.member(*voter).is_some());
        }
        let mut changed = Vec::new();
        for partition in after.partitions().all() {
            let (old, new) = (before.owners(partition), after.owners(partition));
            let is_changed = old != new;
            // An owner with a new incarnation has lost its Paxos promises.
            let is_new_incarnation = matches!(command, MembershipCommand::Incarnation { node, .. } if old.contains(*node));
            let last = match is_changed || is_new_incarnation {
                true => after.epoch(),
                false => before.last_changed(partition),
            };
            assert_eq!(
                after.last_changed(partition),
                last,
                "last_changed must be the epoch of the change"
            );
            for set in sets(new) {
                let distinct: BTreeSet<&NodeId> = set.iter().collect();
                assert_eq!(distinct.len(), set.len());
                assert!(set.len() >= usize::from(after.bucket_n()));
            }
            if is_changed {
                changed.push((sets(old), sets(new)));
                match (old, new) {
                    (PartitionOwners::One(old), PartitionOwners::Joint { old: stays, .. }) => {
                        assert_eq!(old, stays)
                    }
                    (PartitionOwners::Joint { old, new: target }, PartitionOwners::One(alone)) => {
                        // The final owners must be one of the two joint sets.
                        assert!(alone == target || alone == old);
                    }
                    (PartitionOwners::One(_), PartitionOwners::One(_))
                    | (PartitionOwners::Joint { .. }, PartitionOwners::Joint { .. }) => {
                        panic!("{command:?} skipped a stage of {partition}: {old:?} to {new:?}")
                    }
                }
            }
            let scheduled = after.scheduled_moves().get(&partition).map(Vec::as_slice);
            assert_ne!(
                scheduled,
                Some(after.target_owners(partition)),
                "a scheduled move must change the owners"
            );
            let final_owners = scheduled.unwrap_or(after.target_owners(partition));
            if !after.scheduled_moves().is_empty() || !after.moves().is_empty() {
                for owner in final_owners {
                    let state = after.member(*owner).unwrap().state;
                    assert_eq!(
                        state,
                        MemberState::Active,
                        "final owner {owner} of {partition} must be active"
                    );
                }
            }
        }
        let max_n = after.bucket_n();
        for (old, new) in changed {
            self.check_quorum_overlap(&old, &new, max_n);
        }
    }

    /// Checks that every write quorum of one stage overlaps every read quorum of the next, and vice
    /// versa, for every n and every R+W>N.
    fn check_quorum_overlap(&mut self, old: &[Vec<NodeId>], new: &[Vec<NodeId>], max_n: u8) {
        let mut node_ids: Vec<NodeId> = old.iter().chain(new).flatten().copied().collect();
        node_ids.sort_unstable();
        node_ids.dedup();
        let to_indices =
            |set: &Vec<NodeId>| set.iter().map(|n| node_ids.binary_search(n).unwrap()).collect();
        let pattern: Vec<Vec<usize>> = old
            .iter()
            .map(to_indices)
            .chain([vec![99]])
            .chain(new.iter().map(to_indices))
            .collect();
        if !self.checked_overlaps.insert(pattern) {
            return;
        }
        for n in 1..=max_n {
            for w in 1..=n {
                let r = n - w + 1; // the smallest of those with R+W>N
                for (one, other) in [(old, new), (new, old)] {
                    let (writes, reads) =
                        (quorum_sets(&node_ids, one, n, w), quorum_sets(&node_ids, other, n, r));
                    assert!(writes.iter().all(|write| reads.iter().all(|read| write & read != 0)));
                }
            }
        }
    }

    /// Completes all moves, rebalances, and checks that the result is optimally balanced.
    fn finish_all_moves(&mut self) {
        loop {
            while !self.view.scheduled_moves().is_empty() || !self.view.moves().is_empty() {
                let limits = MoveLimits { per_node: 2 };
                let partitions = next_moves(&self.view, limits, |_| true).0;
                let command = if partitions.is_empty() {
                    let moves = self.view.moves().keys();
                    let sessions = moves
                        .map(|partition_id| (*partition_id, self.view.last_changed(*partition_id)));
                    MembershipCommand::Finish { partitions: sessions.collect() }
                } else {
                    MembershipCommand::Begin { partitions }
                };
                let after = apply(&self.view, command.clone()).expect("scheduled moves are valid");
                self.compare(&command, &after);
                self.view = after;
            }
            let rest = self.plan(&TopologyChange::Rebalance).expect("no moves are pending");
            if rest.moves.is_empty() {
                break;
            }
            self.view = apply(&self.view, rest.command()).unwrap();
        }
        let table = table(&self.view);
        let members: Vec<Member> = self.view.eligible().cloned().collect();
        let replicas = self.view.replicas().into();
        check_valid(&members, PARTITIONS as usize, replicas, &table).check_shares(&table);
    }
}

fn table(view: &View) -> Vec<Vec<NodeId>> {
    view.partitions().all().map(|partition_id| sets(view.owners(partition_id)).remove(0)).collect()
}

fn sets(owners: PartitionOwners) -> Vec<Vec<NodeId>> {
    match owners {
        PartitionOwners::One(set) => vec![set.to_vec()],
        PartitionOwners::Joint { old, new } => vec![old.to_vec(), new.to_vec()],
    }
}

/// Returns all node subsets that form a quorum, as bit masks.
fn quorum_sets(node_ids: &[NodeId], sets: &[Vec<NodeId>], n: u8, needed: u8) -> Vec<u32> {
    let owners = match sets {
        [one] => PartitionOwners::single(one),
        [old, new] => PartitionOwners::joint(old, new),
        _ => panic!("one or two sets"),
    };
    let is_quorum = |chosen: &u32| {
        let needs = QuorumRequirements::counts(needed, needed, 0);
        let mut tally = QuorumTally::new(owners.first(n), needs, false);
        for (index, node) in node_ids.iter().enumerate() {
            if chosen >> index & 1 == 1 {
                tally.add(*node, ReplicaVote::Durable);
            }
        }
        tally.outcome() == QuorumOutcome::Reached
    };
    (0..1 << node_ids.len()).filter(is_quorum).collect()
}

/// Registers n6, changes the zone of n1, cancels those moves, and replaces n3 with n6.
#[test]
fn replacement_after_a_cancelled_zone_change_is_balanced_by_a_rebalance() {
    let mut ring = RingModel::new(cluster(5, 3));
    for step in [(60, 125, 67, 4), (143, 187, 64, 76), (137, 124, 0, 0), (3, 130, 10, 173)] {
        ring.step(step);
    }
    assert_eq!(ring.accepted, 4);
    ring.finish_all_moves();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn random_command_sequences_preserve_ring_invariants(
        nodes in 3..6_u32,
        replicas in 1..4_u8,
        steps in prop::collection::vec(any::<RandomStep>(), 0..60),
    ) {
        let mut ring = RingModel::new(cluster(nodes, replicas));
        for step in steps {
            ring.step(step);
        }
        ring.finish_all_moves();
    }
}

/// Checks the generator's coverage: with a fixed seed, every kind of command is accepted several
/// times and many commands are rejected.
#[test]
fn generator_covers_every_command_kind() {
    let mut number = 1_u32;
    let mut byte = || {
        number = number.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (number >> 24) as u8
    };
    let mut kinds = [0_usize; 20];
    let (mut accepted, mut rejected, mut queued_moves) = (0, 0, 0);
    for run in 0..400 {
        let mut ring = RingModel::new(cluster(3 + run % 3, 1 + (run % 3) as u8));
        for _ in 0..60 {
            let step = (byte(), byte(), byte(), byte());
            let before = ring.accepted;
            ring.step(step);
            kinds[usize::from(step.0 % 20)] += ring.accepted - before;
            let behind = |partition_id: &Partition| ring.view.moves().contains_key(partition_id);
            queued_moves += usize::from(ring.view.scheduled_moves().keys().any(behind));
        }
        ring.finish_all_moves();
        accepted += ring.accepted;
        rejected += ring.rejected;
    }
    println!(
        "accepted {accepted} {kinds:?}, rejected {rejected}, queued behind a move {queued_moves}"
    );
    assert!(kinds.iter().all(|accepted| *accepted > 10), "{kinds:?}");
    assert!(rejected > accepted / 4 && queued_moves > 50, "{queued_moves}");
}

/// Three nodes join a four-node cluster in every order, and one node leaves at every possible
/// point. The final partition counts are the same. The specific partitions depend on the order,
/// because existing assignments are preserved.
#[test]
fn join_order_does_not_affect_balance() {
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    let mut counts = BTreeSet::new();
    for order in orders {
        for leave_after in 0..=3 {
            let mut ring = RingModel::new(cluster(4, 3));
            for (index, extra) in order.into_iter().enumerate() {
                if index == leave_after {
                    let plan = ring.plan(&TopologyChange::Leave { node: NodeId(1) }).unwrap();
                    ring.view = apply(&ring.view, plan.command()).unwrap();
                    ring.finish_all_moves();
                }
                let node = NodeId(10 + extra);
                let (address, zone) = (address(node.0), member(node.0).zone);
                let register = MembershipCommand::Register {
                    node,
                    address,
                    datacenter: Default::default(),
                    zone,
                    weight: 1,
                };
                ring.view = apply(&ring.view, register).unwrap();
                let plan = ring.plan(&TopologyChange::Join { node }).unwrap();
                ring.view = apply(&ring.view, plan.command()).unwrap();
                ring.finish_all_moves();
            }
            if leave_after == 3 {
                let plan = ring.plan(&TopologyChange::Leave { node: NodeId(1) }).unwrap();
                ring.view = apply(&ring.view, plan.command()).unwrap();
                ring.finish_all_moves();
            }
            let members: Vec<Member> = ring.view.eligible().cloned().collect();
            let table = table(&ring.view);
            let ideal = ReferencePlacement::new(&members, 3);
            let mut per_node = replica_counts(&table, &members);
            per_node.sort_unstable();
            let zones: Vec<usize> = members.iter().map(|member| ideal.zone(member.id)).collect();
            counts.insert((per_node, zones));
        }
    }
    assert_eq!(counts.len(), 1, "{counts:?}");
}

/// Regression test: the replacement of a node that had never joined became active without data.
#[test]
fn replacement_of_a_node_without_partitions_takes_its_own_share() {
    let mut ring = RingModel::new(cluster(3, 3));
    let [old, new] = [4, 5].map(NodeId);
    for node in [old, new] {
        let (address, datacenter, zone) = (address(node.0), Default::default(), "z2".into());
        let command = MembershipCommand::Register { node, address, datacenter, zone, weight: 1 };
        ring.view = apply(&ring.view, command).unwrap();
    }
    let plan = ring.plan(&TopologyChange::Replace { old, new, dead: true }).unwrap();
    assert!(plan.nodes.iter().any(|share| share.node == new && share.after == PARTITIONS));
}
