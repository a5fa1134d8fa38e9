//! Plans the partition moves of a topology change and their order.
//!
//! For a [`TopologyChange`], the planner returns a [`RebalancePlan`] with the target owners, the
//! slots that each node gains and loses, the balance before and after, and any warnings. Planning
//! has no side effects. [`RebalancePlan::command`] returns the command that commits the plan, which
//! is valid only for the view it was computed from.
//!
//! Committed moves are scheduled in [`View::wanted`]. The Raft leader calls [`next_moves`] to start
//! them without overloading any node.
//!
//! **Replica slots.** The unit of movement is a slot: a position among a partition's owners in one
//! datacenter. The new holder of slot `i` takes over all data of its previous holder. The first `n`
//! owners after a move therefore replace the first `n` before it for every `n`, and one copy serves
//! buckets of every replication factor. [`copies`] lists all required copies, including those for
//! added or removed slots.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    DatacenterEntry, DatacenterId, Epoch, Member, MembershipCommand, NodeId, OwnerList, Partition,
    Rejected, ReplicaCounts, TopologyChange, View, bounded,
    placement::{PlacementError, PlacementWarning},
    token::PARTITIONS_MAX,
};

/// The moves required by a topology change. This is also the format of a plan file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RebalancePlan {
    /// The epoch of the view that the plan was computed from and is valid for.
    pub base: Epoch,
    /// The requested topology change.
    pub change: TopologyChange,
    /// The target owners of each partition that moves, relative to the state after all active
    /// moves. A remaining owner keeps its slot, and a new owner takes its predecessor's.
    #[serde(deserialize_with = "bounded::wanted")]
    pub moves: BTreeMap<Partition, Vec<NodeId>>,
    /// The moving partitions in start order: those with dead owners first, then arranged so that
    /// consecutive moves involve different nodes.
    #[serde(deserialize_with = "bounded::list::<_, _, ORDER_MAX>")]
    pub order: Vec<Partition>,
    /// The number of replica slots that are reassigned or added.
    pub slots_moved: usize,
    /// The effect on each node that owns partitions before or after the change, sorted by ID.
    pub nodes: Vec<NodeShare>,
    /// The balance before the change, or `None` if there are no active members or the change is an
    /// alteration.
    pub balance_before: Option<Balance>,
    /// The balance after all moves.
    pub balance_after: Option<Balance>,
    /// Warnings to show the operator before the plan is committed.
    pub warnings: Vec<PlacementWarning>,
}

impl RebalancePlan {
    /// Plans a topology change. A partition that is already moving completes that move before it
    /// starts the next one.
    ///
    /// Takes about 0.3 s for 1000 nodes and 32,768 partitions.
    ///
    /// # Errors
    /// The change is not valid for this view.
    pub fn new(view: &View, change: &TopologyChange) -> Result<RebalancePlan, Rejected> {
        let changed_view = view.with_change(change)?;
        if change.is_alteration() {
            return Ok(RebalancePlan::for_alteration(view.epoch(), &changed_view, change));
        }
        let before = changed_view.target_table();
        let (after, warnings) = changed_view.table_for(change, &before)?;
        let changed =
            changed_view.partitions.all().filter(|p| before[p.index()] != after[p.index()]);
        let moves: BTreeMap<Partition, Vec<NodeId>> =
            changed.map(|partition| (partition, after[partition.index()].clone())).collect();
        let nodes = NodeShare::for_all_nodes(&changed_view, &before, &after);
        let slots_moved = nodes.iter().map(|share| share.incoming as usize).sum();
        Ok(RebalancePlan {
            base: view.epoch(),
            change: change.clone(),
            order: order(&changed_view, &moves),
            slots_moved,
            nodes,
            balance_before: Balance::for_view(view, &before),
            balance_after: Balance::for_view(&changed_view, &after),
            warnings,
            moves,
        })
    }

    /// Plans the alteration that `view` contains. Its slots are those of the altered buckets.
    fn for_alteration(base: Epoch, view: &View, change: &TopologyChange) -> RebalancePlan {
        let moves = view.alteration_moves();
        let lists = moves.values().map(|owners| view.altering(&view.owner_list(owners)));
        let (before, after): (Vec<_>, Vec<_>) =
            lists.map(|(old, new)| (old.to_vec(), new.to_vec())).unzip();
        let nodes = NodeShare::for_all_nodes(view, &before, &after);
        RebalancePlan {
            base,
            change: change.clone(),
            order: order(view, &moves),
            slots_moved: nodes.iter().map(|share| share.incoming as usize).sum(),
            nodes,
            balance_before: None,
            balance_after: None,
            warnings: Vec::new(),
            moves,
        }
    }

    /// Returns the command that commits this plan to the membership log.
    #[must_use]
    pub fn command(&self) -> MembershipCommand {
        let RebalancePlan { base, change, moves, .. } = self;
        MembershipCommand::Change { base: *base, change: change.clone(), moves: moves.clone() }
    }

    /// Estimates the bytes to copy, given the size of each partition. New slots beyond the N of the
    /// default bucket are not counted, because only buckets with a greater N have keys for them.
    #[must_use]
    pub fn bytes(&self, view: &View, size: impl Fn(Partition) -> u64) -> u64 {
        let default_n = view.replication(view.default_bucket()).wider().n;
        let copies = |(partition, target): (&Partition, &Vec<NodeId>)| {
            let new = view.owner_list(target);
            let slots = changed_slots(&view.owner_list(view.target_owners(*partition)), &new);
            let has_data = |(holder, to): &&(Option<NodeId>, NodeId)| {
                holder.is_some() || new.rank(*to) <= Some(default_n)
            };
            size(*partition) * slots.iter().filter(has_data).count() as u64
        };
        self.moves.iter().map(copies).sum()
    }
}

/// The effect of a plan on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeShare {
    /// The node.
    pub node: NodeId,
    /// The number of partitions that it owns once the currently active moves have completed.
    pub before: u32,
    /// The number of partitions that it owns after the plan.
    pub after: u32,
    /// The number of replica slots that it gains.
    pub incoming: u32,
    /// The number of replica slots that it loses.
    pub outgoing: u32,
}

impl NodeShare {
    fn for_all_nodes(view: &View, before: &[Vec<NodeId>], after: &[Vec<NodeId>]) -> Vec<NodeShare> {
        let mut shares: BTreeMap<NodeId, NodeShare> = BTreeMap::new();
        let mut count = |node: NodeId, field: fn(&mut NodeShare) -> &mut u32| {
            let empty = NodeShare { node, before: 0, after: 0, incoming: 0, outgoing: 0 };
            *field(shares.entry(node).or_insert(empty)) += 1;
        };
        for (old, new) in before.iter().zip(after) {
            for node in old {
                count(*node, |share| &mut share.before);
            }
            for node in new {
                count(*node, |share| &mut share.after);
            }
            let old = &view.owner_list(old);
            let new = &view.owner_list(new);
            for (_, new_owner) in changed_slots(old, new) {
                count(new_owner, |share| &mut share.incoming);
            }
            for old_owner in leaving(old, new) {
                count(old_owner, |share| &mut share.outgoing);
            }
        }
        shares.into_values().collect()
    }
}

/// The balance of an owner table, measured by the most loaded node relative to its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    /// The node with the most partitions relative to its weight.
    pub fullest: NodeId,
    /// The number of partitions that it owns.
    pub holds: u32,
    /// That number as a rounded percentage of its fair share within its datacenter.
    pub percent: u32,
}

impl Balance {
    /// Returns the worst balance within a datacenter that owns partitions.
    fn for_view(view: &View, table: &[Vec<NodeId>]) -> Option<Balance> {
        let balances = view.datacenters.iter().filter_map(|entry| {
            let members = view.eligible().filter(|member| member.datacenter == entry.name);
            let table = view.table_in(entry.id, table);
            let has_owners = table.iter().any(|owners| !owners.is_empty());
            Balance::for_table(members, &table).filter(|_| has_owners)
        });
        balances.max_by_key(|balance| balance.percent)
    }

    /// Computes the balance of a table. Returns `None` if there are no members.
    fn for_table<'a>(
        members: impl Iterator<Item = &'a Member>,
        table: &[Vec<NodeId>],
    ) -> Option<Balance> {
        let mut counts: BTreeMap<NodeId, u64> = BTreeMap::new();
        for owner in table.iter().flatten() {
            *counts.entry(*owner).or_default() += 1;
        }
        let total_slots: u64 = counts.values().sum();
        let members: Vec<&Member> = members.collect();
        let weights: u64 = members.iter().map(|member| u64::from(member.weight)).sum();
        let holds = |member: &Member| counts.get(&member.id).copied().unwrap_or(0);
        let fullest = members.into_iter().max_by(|a, b| {
            let for_weight = |a: &Member, b: &Member| u128::from(holds(a)) * u128::from(b.weight);
            for_weight(a, b).cmp(&for_weight(b, a)).then(b.id.cmp(&a.id))
        })?;
        let fair = (u128::from(total_slots) * u128::from(fullest.weight)).max(1);
        let percent = u128::from(holds(fullest) * 100) * u128::from(weights);
        Some(Balance {
            fullest: fullest.id,
            holds: u32::try_from(holds(fullest)).unwrap_or(u32::MAX),
            percent: u32::try_from((percent + fair / 2) / fair).unwrap_or(u32::MAX),
        })
    }
}

/// Returns the previous and new holder of each replica slot that changes. The previous holder is
/// `None` for an added slot. See [`copies`] for the data transfers that this requires.
#[must_use]
pub fn changed_slots(old: &OwnerList, new: &OwnerList) -> Vec<(Option<NodeId>, NodeId)> {
    let slots = new.iter().map(|new_owner| (counterpart(*new_owner, new, old), *new_owner));
    slots.filter(|(holder, new_owner)| *holder != Some(*new_owner)).collect()
}

/// Returns the node that has the slot in `other` that `owner` has in `owners`.
fn counterpart(owner: NodeId, owners: &OwnerList, other: &OwnerList) -> Option<NodeId> {
    let datacenter = owners.datacenter_of(owner)?;
    let rank = owners.rank(owner)?;
    let mut local = other.entries().filter(|(_, id)| *id == datacenter);
    local.nth(usize::from(rank) - 1).map(|(node, _)| node)
}

/// Returns the source and destination of each copy that must complete before the old owners are
/// released. A source that is `None` or dead means all old owners.
///
/// The new holder of a slot copies from its previous holder.
///
/// If the owner count grows, each new slot copies from all old owners. Such a bucket now counts the
/// slot towards its quorums, and its earlier writes may be stored on any one of them.
///
/// If a slot or a datacenter is removed, every new owner copies from all old owners. A write that
/// had a quorum, even only in the removed datacenter, is then stored on every new quorum.
#[must_use]
pub fn copies(old: &OwnerList, new: &OwnerList) -> Vec<(Option<NodeId>, NodeId)> {
    if old.iter().any(|holder| counterpart(*holder, old, new).is_none()) {
        new.iter().map(|owner| (None, *owner)).collect()
    } else {
        changed_slots(old, new)
    }
}

/// Returns the owners that lose a replica slot. They must learn of the move before any data is
/// copied and before it completes.
#[must_use]
pub fn leaving(old: &OwnerList, new: &OwnerList) -> Vec<NodeId> {
    old.iter().copied().filter(|holder| counterpart(*holder, old, new) != Some(*holder)).collect()
}

/// Limits on concurrent partition moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveLimits {
    /// The maximum number of moves in which one node gains or loses a slot, or is a source in place
    /// of a dead owner. Higher values finish sooner but affect requests more. 0 starts no moves.
    pub per_node: usize,
}

/// Returns the scheduled moves to start now, in order, and the blocked moves, each with a required
/// node that is down.
///
/// A move requires every owner that gives up a slot. If one of them is dead or the slots change in
/// number, it requires all other old owners. It also requires the new owners, because requests to a
/// joint partition wait for them. A blocked move waits until the node is back or declared dead. A
/// partition with an active move appears in neither list.
#[must_use]
pub fn next_moves(
    view: &View,
    limits: MoveLimits,
    is_up: impl Fn(NodeId) -> bool,
) -> (Vec<Partition>, Vec<(Partition, NodeId)>) {
    let mut busy: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (partition, active_move) in view.moves() {
        let needed = view.participants(&view.owners[partition.index()], &active_move.target);
        if !needed.iter().all(|node| is_up(*node)) {
            continue; // a stalled move does not count against the limit
        }
        for node in needed {
            *busy.entry(node).or_default() += 1;
        }
    }
    let mut to_start = Vec::new();
    let mut blocked = Vec::new();
    for partition in order(view, view.scheduled_moves()) {
        if view.moves().contains_key(&partition) {
            continue;
        }
        let needed = view.participants(&view.owners[partition.index()], &view.wanted[&partition]);
        if let Some(missing) = needed.iter().find(|node| !is_up(**node)) {
            blocked.push((partition, *missing));
            continue;
        }
        let load = |node: &NodeId| busy.get(node).copied().unwrap_or(0);
        if needed.iter().all(|node| load(node) < limits.per_node) {
            for node in needed {
                *busy.entry(node).or_default() += 1;
            }
            to_start.push(partition);
        }
    }
    (to_start, blocked)
}

/// Returns the order in which to start moves. Moves away from a dead owner come first, because
/// those partitions are missing a replica. The rest are grouped into rounds that use each node at
/// most once, by greedy edge coloring.
fn order(view: &View, moves: &BTreeMap<Partition, Vec<NodeId>>) -> Vec<Partition> {
    let mut rounds: BTreeMap<NodeId, Vec<u64>> = BTreeMap::new();
    let mut keys: Vec<(bool, usize, Partition)> = Vec::with_capacity(moves.len());
    for (&partition, target) in moves {
        let old = view.target_owners(partition);
        let is_urgent = old.iter().any(|node| view.is_dead(*node));
        let nodes = view.participants(old, target);
        let taken = |chunk_index: usize| {
            let node_rounds = |node: &NodeId| {
                rounds.get(node).and_then(|node_rounds| node_rounds.get(chunk_index))
            };
            nodes.iter().filter_map(node_rounds).fold(0, |all, bits| all | bits)
        };
        let chunk_index = (0..)
            .find(|chunk_index| taken(*chunk_index) != u64::MAX)
            .expect("the range is unbounded");
        let bit = taken(chunk_index).trailing_ones();
        for node in nodes {
            let node_rounds = rounds.entry(node).or_default();
            node_rounds.resize(node_rounds.len().max(chunk_index + 1), 0);
            node_rounds[chunk_index] |= 1 << bit;
        }
        keys.push((!is_urgent, chunk_index * 64 + bit as usize, partition));
    }
    keys.sort_unstable();
    keys.into_iter().map(|(_, _, partition)| partition).collect()
}

/// The maximum number of moves in a plan.
const ORDER_MAX: usize = PARTITIONS_MAX as usize;

impl View {
    /// Returns the owners of each partition after all active moves.
    fn target_table(&self) -> Vec<Vec<NodeId>> {
        self.partitions.all().map(|partition| self.target_owners(partition).to_vec()).collect()
    }

    /// Returns the nodes that must be up for a move: all that give up a slot or are the source or
    /// destination of a copy, except dead nodes.
    fn participants(&self, old: &[NodeId], new: &[NodeId]) -> BTreeSet<NodeId> {
        let old = &self.owner_list(old);
        let new = &self.owner_list(new);
        if old == new {
            let (old, new) = self.altering(old);
            return old.iter().chain(&new).copied().collect();
        }
        let mut needed: BTreeSet<NodeId> = leaving(old, new).into_iter().collect();
        for (from, to) in copies(old, new) {
            needed.insert(to);
            match from.filter(|node| !self.is_dead(*node)) {
                Some(from) => drop(needed.insert(from)),
                None => needed.extend(old),
            }
        }
        needed.retain(|node| !self.is_dead(*node));
        needed
    }

    /// Computes the target owner table for a view to whose members `change` has been applied.
    fn table_for(
        &self,
        change: &TopologyChange,
        before: &[Vec<NodeId>],
    ) -> Result<(Vec<Vec<NodeId>>, Vec<PlacementWarning>), Rejected> {
        let mut previous = before.to_vec();
        if let TopologyChange::Replace { old, new, .. } = change {
            for owner in previous.iter_mut().flatten().filter(|owner| **owner == *old) {
                *owner = *new;
            }
        }
        let (planned, warnings) =
            self.plan_placement(Some(&previous)).map_err(|error| self.to_rejection(&error))?;
        let mut table = vec![Vec::new(); planned.len()];
        for entry in self.storing_datacenters() {
            let mut local = self.table_in(entry.id, &previous);
            if !self.keeps_placement(change, entry) || !self.is_complete(entry.id, &local) {
                local = self.table_in(entry.id, &planned);
            }
            table.iter_mut().zip(local).for_each(|(owners, local)| owners.extend(local));
        }
        Ok((table, warnings))
    }

    /// Returns true if a change gives no reason to plan a datacenter again.
    fn keeps_placement(&self, change: &TopologyChange, entry: &DatacenterEntry) -> bool {
        let is_elsewhere = |node: &NodeId| self.datacenter_of(*node) != Some(entry.id);
        // A change during moves replaces the scheduled moves of every datacenter.
        !self.has_moves()
            && match change {
                TopologyChange::Join { node }
                | TopologyChange::Leave { node }
                | TopologyChange::RemoveDead { node }
                | TopologyChange::Reweight { node, .. }
                | TopologyChange::Rezone { node, .. } => is_elsewhere(node),
                TopologyChange::Replace { old, new, .. } => {
                    is_elsewhere(old) || self.is_equivalent_replacement(*old, *new)
                }
                TopologyChange::Replicas { replicas: ReplicaCounts::PerDatacenter(named) } => {
                    !named.0.contains_key(&entry.name)
                }
                TopologyChange::RemoveDeadDatacenter { .. }
                | TopologyChange::Replication(_)
                | TopologyChange::ResumeAlteration { .. } => true,
                TopologyChange::Replicas { .. } | TopologyChange::Rebalance => false,
            }
    }

    /// Returns true if a node replaces an owner with the same zone and weight. It then takes
    /// exactly the old node's slots, and any existing imbalance remains.
    fn is_equivalent_replacement(&self, old: NodeId, new: NodeId) -> bool {
        let (Some(old), Some(new)) = (self.member(old), self.member(new)) else { return false };
        (&old.zone, old.weight) == (&new.zone, new.weight)
            && self.owners.iter().any(|owners| owners.contains(&old.id))
    }

    /// Returns true if every partition has all its owners in a datacenter, and all are active.
    fn is_complete(&self, id: DatacenterId, table: &[Vec<NodeId>]) -> bool {
        let stays = |node: &NodeId| self.is_eligible(*node);
        let is_full = |owners: &Vec<NodeId>| owners.len() == usize::from(self.replicas_in(id));
        table.iter().all(|owners| is_full(owners) && owners.iter().all(stays))
    }

    fn to_rejection(&self, error: &PlacementError) -> Rejected {
        match error {
            PlacementError::MoreReplicasThanMembers { .. }
            | PlacementError::ReplicasOutOfRange { .. } => {
                Rejected::TooFewLeft { left: self.eligible().count(), replicas: self.replicas() }
            }
            PlacementError::TooManyMembers { .. } => Rejected::TooManyMembers,
            PlacementError::MemberTwice { id } => Rejected::IdTaken { node: *id },
            PlacementError::WeightZero { id } => Rejected::WeightZero { node: *id },
            PlacementError::PreviousTable { .. } => {
                unreachable!("the table of a view has one row per partition")
            }
        }
    }
}
