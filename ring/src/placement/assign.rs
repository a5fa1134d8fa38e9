//! Assigns partitions to nodes so that all quotas are met exactly.
//!
//! Starting from the previous owners:
//!
//! 1. **Keep** owners that are still members. If zone limits force drops, choose heuristically.
//! 2. **Restore** dropped owners where that benefits a node below its quota, correcting step 1.
//! 3. **Fill** vacant slots with nodes below their quota.
//! 4. **Transfer** slots from nodes above their quota to nodes below it.
//! 5. **Repair** the rest with chains of transfers.
//!
//! A chain is needed when no node below its quota can take a slot, because it already owns the
//! partition or its zone is full. Another node then takes the slot and passes one of its own to a
//! third node, and so on, until the chain ends at a node below its quota:
//!
//! ```text
//!    n1 (one too many) ──partition 7──▶ n4 ──partition 2──▶ n6 (one too few)
//! ```
//!
//! This is minimum-cost flow by successive shortest paths over the network partition → zone → node.
//! A slot costs one move, or nothing if the node held it before, so giving up an already moved slot
//! has negative cost. The initial state has no moves and no negative-cost steps, so it is optimal
//! for its replica counts. Each cheapest chain preserves optimality, so the result has the
//! **minimum number of moves** for these quotas and zones (Ahuja, Magnanti and Orlin, "Network
//! Flows", section 9.7). Steps 3 and 4 are a faster way to find chains of one link: after step 2,
//! every chain costs at least one move. The shortest cheapest chain never conflicts with itself: if
//! two of its links shared a partition and zone, going directly from the first donor to the second
//! receiver would be equally cheap and shorter. A chain always exists because an exact assignment
//! exists.
//!
//! The minimum can exceed `sum(max(0, quota - held))`, the number of moves that the quotas alone
//! require. When there are at most one or two more zones than replicas, a vacant slot must often be
//! filled from one zone although the nodes of another are below their quota, so slots are passed
//! between zones. `tests/integration/placement/scale.rs` measures the effect.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::PlacementProblem;

/// A partial assignment that converges on the quotas and always respects the zone limits.
pub(super) struct Assignment<'a> {
    problem: &'a PlacementProblem,
    quotas: &'a [usize],
    /// The owners of each partition, unordered.
    owners: Vec<Vec<usize>>,
    /// The previous owners of each partition that are still members, including dropped ones.
    /// Assigning one of them costs no move.
    previous_owners: Vec<Vec<usize>>,
    /// The lowest known cost of a chain to each node. These potentials (Johnson) keep the edge
    /// costs of later searches non-negative.
    potential: Vec<i32>,
    /// The partitions of each node.
    replicas_held: Vec<BTreeSet<usize>>,
    /// The number of partitions in which each node is the primary (first owner), as far as known
    /// before the owners are ordered.
    primary_counts: Vec<usize>,
}

impl<'a> Assignment<'a> {
    /// Runs step 1: starts from the previous owners that can be kept.
    pub fn new(problem: &'a PlacementProblem, quotas: &'a [usize]) -> Assignment<'a> {
        let nodes = problem.nodes().len();
        let owners =
            problem.previous_slots.iter().map(|slots| slots.iter().flatten().copied().collect());
        let mut assignment = Assignment {
            problem,
            quotas,
            owners: owners.collect(),
            previous_owners: Vec::new(),
            potential: vec![0; nodes],
            replicas_held: vec![BTreeSet::new(); nodes],
            primary_counts: vec![0; nodes],
        };
        for (partition, owners) in assignment.owners.iter().enumerate() {
            for owner in owners {
                assignment.replicas_held[*owner].insert(partition);
            }
        }
        assignment.count_primaries();
        assignment.previous_owners.clone_from(&assignment.owners);
        for partition in 0..problem.partition_count() {
            assignment.enforce_zone_limits(partition);
        }
        assignment
    }

    /// Runs steps 2 to 5 and returns the owners of each partition.
    pub fn complete(mut self) -> Vec<Vec<usize>> {
        self.restore_dropped_owners();
        self.count_primaries();
        self.fill();
        for node in self.problem.nodes() {
            self.transfer_surplus_to(node);
        }
        self.repair();
        for node in self.problem.nodes() {
            assert_eq!(
                self.replicas_held[node].len(),
                self.quotas[node],
                "every quota must be met"
            );
        }
        for owners in &self.owners {
            assert_eq!(owners.len(), self.problem.replicas, "every slot must be filled");
            let crowded = self.problem.zone_limits.crowded(owners.iter().copied());
            let mut zones = owners.iter().map(|owner| self.problem.zone_limits.zone(*owner));
            assert!(!zones.any(crowded), "zone limits must hold");
        }
        self.owners
    }

    /// Drops owners until no zone exceeds its limit.
    fn enforce_zone_limits(&mut self, partition: usize) {
        let primary = self.retained_primary(partition);
        while let Some(owner) = self.owner_to_drop(partition, primary) {
            self.remove(partition, owner);
        }
        if let Some(primary) = primary.filter(|_| self.retained_primary(partition).is_none()) {
            self.primary_counts[primary] -= 1;
        }
    }

    /// Selects the owner in an overfull zone that is farthest above its quota, or the last one on a
    /// tie. A primary within its share of primaries is selected only if it is much farther above.
    fn owner_to_drop(&self, partition: usize, primary: Option<usize>) -> Option<usize> {
        let primary_bonus =
            (self.problem.partition_count() / self.problem.nodes().len() / PRIMARY_BONUS_DIVISOR)
                .cast_signed();
        let owners = &self.owners[partition];
        let crowded = self.problem.zone_limits.crowded(owners.iter().copied());
        let is_protected =
            |owner: usize| primary == Some(owner) && !self.is_primary_above_share(owner);
        owners
            .iter()
            .copied()
            .filter(|owner| crowded(self.problem.zone_limits.zone(*owner)))
            .max_by_key(|owner| {
                self.excess(*owner) - if is_protected(*owner) { primary_bonus } else { 0 }
            })
    }

    /// Fills vacant slots with nodes below their quota where possible: the nearest node on the
    /// ring, or for the first slot the node with the lowest primary load.
    fn fill(&mut self) {
        let problem = self.problem;
        let mut below: Vec<usize> = problem.nodes().filter(|node| self.excess(*node) < 0).collect();
        for partition in 0..problem.partition_count() {
            if self.vacant(partition) == 0 {
                continue;
            }
            if self.loses_primary(partition) {
                let receivers =
                    below.iter().copied().filter(|node| self.may_take(partition, *node));
                let distance = |node| problem.distance(partition, node);
                let by_primary_load = |a: &usize, b: &usize| {
                    problem
                        .cmp_load(*a, *b, |node| self.primary_counts[node])
                        .then(distance(*a).cmp(&distance(*b)))
                };
                if let Some(node) = receivers.min_by(by_primary_load) {
                    self.add(partition, node);
                    self.primary_counts[node] += 1;
                }
            }
            // Both branches yield the same order. Walking the ring is faster when there are many
            // candidates, and sorting is faster when there are few.
            let nearest: Box<dyn Iterator<Item = usize>> =
                if below.len() > problem.nodes().len() / 16 {
                    Box::new(problem.ring_order(partition))
                } else {
                    let mut near = below.clone();
                    near.sort_by_cached_key(|node| problem.distance(partition, *node));
                    Box::new(near.into_iter())
                };
            for node in nearest {
                if self.vacant(partition) == 0 {
                    break;
                }
                if self.may_take(partition, node) {
                    self.add(partition, node);
                }
            }
            below.retain(|node| self.excess(*node) < 0);
        }
    }

    /// Transfers slots from nodes above their quota to `receiver`, nearest partitions first:
    /// primary slots while that improves the primary balance, then other slots, then any slots.
    fn transfer_surplus_to(&mut self, receiver: usize) {
        if self.excess(receiver) >= 0 {
            return;
        }
        let problem = self.problem;
        for filter in [SlotFilter::Primary, SlotFilter::NonPrimary, SlotFilter::Any] {
            if filter == SlotFilter::Primary && !self.has_excess_primary_donor(receiver) {
                continue;
            }
            for partition in problem.nearest(receiver) {
                if let Some(donor) = self.donor(partition, receiver, filter) {
                    if self.retained_primary(partition) == Some(donor) {
                        self.primary_counts[donor] -= 1;
                        self.primary_counts[receiver] += 1;
                    }
                    self.remove(partition, donor);
                    self.add(partition, receiver);
                    if self.excess(receiver) >= 0 {
                        return;
                    }
                    if filter == SlotFilter::Primary && !self.has_excess_primary_donor(receiver) {
                        break;
                    }
                }
            }
        }
    }

    /// Returns an owner whose slot in this partition `receiver` may take.
    fn donor(&self, partition: usize, receiver: usize, filter: SlotFilter) -> Option<usize> {
        let owners = &self.owners[partition];
        if owners.contains(&receiver) {
            return None;
        }
        let primary = self.retained_primary(partition);
        let matches_filter = |donor: usize| match filter {
            SlotFilter::Primary => {
                primary == Some(donor) && self.improves_primary_balance(donor, receiver)
            }
            SlotFilter::NonPrimary => primary != Some(donor),
            SlotFilter::Any => true,
        };
        let fits = |donor: usize| {
            let others = owners.iter().copied().filter(|owner| *owner != donor);
            self.problem.zone_limits.capacity_check(others)(self.problem.zone_limits.zone(receiver))
        };
        owners
            .iter()
            .copied()
            .filter(|donor| self.excess(*donor) > 0 && matches_filter(*donor) && fits(*donor))
            .max_by_key(|donor| self.excess(*donor))
    }

    /// Restores dropped owners while a chain of them leads to a node below its quota. Afterwards,
    /// every chain from a vacancy or surplus to such a node costs at least one move.
    fn restore_dropped_owners(&mut self) {
        let mut exhausted = vec![false; self.problem.nodes().len()];
        for origin in self.origins() {
            while self.is_open(origin) {
                let search = ChainSearch::new(self, 0, exhausted);
                let (search, end) = self.search(search, origin);
                exhausted = search.exhausted;
                match end {
                    Some(end) => self.apply_chain(&search.best, end),
                    None => {
                        for (node, chain) in search.best.iter().enumerate() {
                            exhausted[node] |= chain.is_some();
                        }
                        break;
                    }
                }
            }
        }
        self.potential = exhausted.iter().map(|exhausted| i32::from(!exhausted)).collect();
    }

    /// Resolves the remaining vacancies and surpluses with chains of transfers.
    fn repair(&mut self) {
        for origin in self.origins() {
            while self.is_open(origin) {
                let none_exhausted = vec![false; self.problem.nodes().len()];
                let search = ChainSearch::new(self, i32::MAX, none_exhausted);
                let (search, end) = self.search(search, origin);
                let end = end.expect("a chain exists because an exact assignment exists");
                self.apply_chain(&search.best, end);
                let farthest = search.reduced_cost(end).expect("the search reached the end node");
                for (node, potential) in self.potential.iter_mut().enumerate() {
                    *potential +=
                        search.reduced_cost(node).map_or(farthest, |cost| cost.min(farthest));
                }
            }
        }
    }

    fn origins(&self) -> Vec<Origin> {
        let vacancies =
            (0..self.problem.partition_count()).map(|partition| Origin::Vacancy { partition });
        let surpluses = self.problem.nodes().map(|node| Origin::Surplus { node });
        vacancies.chain(surpluses).filter(|origin| self.is_open(*origin)).collect()
    }

    fn is_open(&self, origin: Origin) -> bool {
        match origin {
            Origin::Vacancy { partition } => self.vacant(partition) > 0,
            Origin::Surplus { node } => self.excess(node) > 0,
        }
    }

    /// Finds the cheapest chain from the origin to a node below its quota, preferring the shortest.
    fn search(&self, mut search: ChainSearch, origin: Origin) -> (ChainSearch, Option<usize>) {
        let start = Chain { moves: 0, links: 0, last: None };
        match origin {
            Origin::Vacancy { partition } => {
                self.offer(&mut search, start, ChainLink { partition, donor: None });
            }
            Origin::Surplus { node } => search.reach(node, start),
        }
        while let Some((node, chain)) = search.pop_nearest() {
            if self.excess(node) < 0 {
                return (search, Some(node));
            }
            for &partition in &self.replicas_held[node] {
                self.offer(&mut search, chain, ChainLink { partition, donor: Some(node) });
            }
        }
        (search, None)
    }

    /// Extends the chain by one link to every node that may take the slot.
    fn offer(&self, search: &mut ChainSearch, chain: Chain, link: ChainLink) {
        let zone_limits = &self.problem.zone_limits;
        let owners = &self.owners[link.partition];
        let previous_owners = &self.previous_owners[link.partition];
        let has_capacity = zone_limits
            .capacity_check(owners.iter().copied().filter(|owner| Some(*owner) != link.donor));
        let undone = link.donor.is_some_and(|donor| !previous_owners.contains(&donor));
        let links = chain.links + 1;
        assert!(links <= self.problem.nodes().len(), "a shortest chain passes each node once");
        let longer = |moves: i32| Chain { moves, links, last: Some(link) };
        let taken_back = longer(chain.moves - i32::from(undone));
        for &node in previous_owners {
            if !owners.contains(&node) && has_capacity(zone_limits.zone(node)) {
                search.reach(node, taken_back);
            }
        }
        let moved = longer(taken_back.moves + 1);
        if moved.moves > search.moves_max {
            return;
        }
        for zone in 0..zone_limits.zone_count() {
            if !search.improves_zone(zone, moved) || !has_capacity(zone) {
                continue;
            }
            let zone_offer = &mut search.zone_offers[zone];
            let is_covered = zone_offer.best.is_some_and(|best| best <= moved.cost());
            let candidates =
                if is_covered { zone_offer.excluded.as_slice() } else { zone_limits.nodes(zone) };
            let (excluded, receivers): (Vec<usize>, Vec<usize>) =
                candidates.iter().partition(|node| owners.contains(node));
            if !is_covered {
                *zone_offer = ZoneOffer { best: Some(moved.cost()), excluded };
            }
            for node in receivers {
                search.reach(node, moved);
            }
        }
    }

    /// Applies the transfers of the chain that ends at node `end`.
    fn apply_chain(&mut self, best: &[Option<Chain>], end: usize) {
        let mut receiver = Some(end);
        while let Some(node) = receiver {
            let Some(ChainLink { partition, donor }) = best[node].and_then(|chain| chain.last)
            else {
                break;
            };
            if let Some(donor) = donor {
                self.remove(partition, donor);
            }
            self.add(partition, node);
            receiver = donor;
        }
    }

    fn add(&mut self, partition: usize, node: usize) {
        self.owners[partition].push(node);
        self.replicas_held[node].insert(partition);
    }

    fn remove(&mut self, partition: usize, node: usize) {
        self.owners[partition].retain(|owner| *owner != node);
        self.replicas_held[node].remove(&partition);
    }

    /// Returns the node's replica count minus its quota.
    fn excess(&self, node: usize) -> isize {
        self.replicas_held[node].len().cast_signed() - self.quotas[node].cast_signed()
    }

    fn vacant(&self, partition: usize) -> usize {
        self.problem.replicas - self.owners[partition].len()
    }

    /// Returns true if the node is below its quota and may take a vacant slot of the partition.
    fn may_take(&self, partition: usize, node: usize) -> bool {
        let owners = &self.owners[partition];
        self.excess(node) < 0
            && !owners.contains(&node)
            && self.problem.zone_limits.capacity_check(owners.iter().copied())(
                self.problem.zone_limits.zone(node),
            )
    }

    /// Returns the previous primary of the partition if it is still an owner.
    fn retained_primary(&self, partition: usize) -> Option<usize> {
        let primary = self.problem.previous_slots[partition].first().copied().flatten();
        primary.filter(|node| self.owners[partition].contains(node))
    }

    fn count_primaries(&mut self) {
        self.primary_counts.fill(0);
        for partition in 0..self.problem.partition_count() {
            if let Some(primary) = self.retained_primary(partition) {
                self.primary_counts[primary] += 1;
            }
        }
    }

    /// Returns true if the partition keeps some owners but not its primary.
    fn loses_primary(&self, partition: usize) -> bool {
        self.retained_primary(partition).is_none() && !self.owners[partition].is_empty()
    }

    /// Returns true if the node is primary for more partitions than its weight warrants.
    fn is_primary_above_share(&self, node: usize) -> bool {
        self.primary_counts[node] as u64 * self.problem.total_weight
            > self.problem.partition_count() as u64 * self.problem.weight(node)
    }

    /// Returns true if any node above its quota should give `receiver` a primary slot.
    fn has_excess_primary_donor(&self, receiver: usize) -> bool {
        let mut donors = self.problem.nodes().filter(|donor| self.excess(*donor) > 0);
        donors.any(|donor| self.improves_primary_balance(donor, receiver))
    }

    /// Returns true if moving one primary slot from `donor` to `receiver` improves the balance.
    fn improves_primary_balance(&self, donor: usize, receiver: usize) -> bool {
        self.problem.improves_balance(donor, receiver, |node| self.primary_counts[node])
    }
}

/// Controls how strongly primaries are protected from being dropped: the bonus is the average
/// number of primaries per node divided by this value. Without a bonus, a node that adds a second
/// zone to a single-zone cluster gets 4 times its share of primaries.
const PRIMARY_BONUS_DIVISOR: usize = 4;

/// The kind of slot that a node tries to take over.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlotFilter {
    Primary,
    NonPrimary,
    Any,
}

/// The start of a chain of transfers.
#[derive(Clone, Copy)]
enum Origin {
    /// A slot without an owner.
    Vacancy { partition: usize },
    /// A node above its quota.
    Surplus { node: usize },
}

/// One step of a chain: a slot in this partition and the node that gives it up, if any.
#[derive(Clone, Copy)]
struct ChainLink {
    partition: usize,
    donor: Option<usize>,
}

/// The best chain so far from the origin to some node.
#[derive(Clone, Copy)]
struct Chain {
    /// The number of replicas moved, minus the number of moves undone.
    moves: i32,
    links: usize,
    /// The last link, or `None` at the origin.
    last: Option<ChainLink>,
}

impl Chain {
    fn cost(self) -> (i32, usize) {
        (self.moves, self.links)
    }
}

/// Dijkstra's search for a chain, with potentials that keep edge costs non-negative.
struct ChainSearch {
    /// The best chain to each node.
    best: Vec<Option<Chain>>,
    potential: Vec<i32>,
    /// Reached nodes, ordered by reduced cost, chain length and insertion order.
    queue: BinaryHeap<Reverse<(i32, usize, usize, usize)>>,
    reached: usize,
    /// Indexed by zone.
    zone_offers: Vec<ZoneOffer>,
    /// The maximum cost of a chain to consider.
    moves_max: i32,
    /// Nodes from which no chain leads to a node below its quota.
    exhausted: Vec<bool>,
}

/// The best cost offered to all nodes of a zone so far.
#[derive(Clone, Default)]
struct ZoneOffer {
    best: Option<(i32, usize)>,
    /// The nodes that could not take the offer.
    excluded: Vec<usize>,
}

impl ChainSearch {
    fn new(assignment: &Assignment, moves_max: i32, exhausted: Vec<bool>) -> ChainSearch {
        ChainSearch {
            best: vec![None; assignment.potential.len()],
            potential: assignment.potential.clone(),
            queue: BinaryHeap::new(),
            reached: 0,
            zone_offers: vec![ZoneOffer::default(); assignment.problem.zone_limits.zone_count()],
            moves_max,
            exhausted,
        }
    }

    fn reach(&mut self, node: usize, chain: Chain) {
        if self.is_improved_by(node, chain)
            && chain.moves <= self.moves_max
            && !self.exhausted[node]
        {
            self.best[node] = Some(chain);
            let reduced = chain.moves - self.potential[node];
            self.queue.push(Reverse((reduced, chain.links, self.reached, node)));
            self.reached += 1;
        }
    }

    /// Returns true if `chain` is cheaper than every known chain to `node`.
    fn is_improved_by(&self, node: usize, chain: Chain) -> bool {
        self.best[node].is_none_or(|best| chain.cost() < best.cost())
    }

    /// Returns true if offering this chain to the zone could improve the best chain of any of its
    /// nodes. After an equally good offer, only nodes that were excluded from it because they
    /// already own its partition can benefit.
    fn improves_zone(&self, zone: usize, chain: Chain) -> bool {
        let ZoneOffer { best, excluded } = &self.zone_offers[zone];
        let is_covered = best.is_some_and(|best| best <= chain.cost());
        !is_covered || excluded.iter().any(|node| self.is_improved_by(*node, chain))
    }

    /// Removes the nearest unvisited node from the queue and returns it with its chain.
    fn pop_nearest(&mut self) -> Option<(usize, Chain)> {
        loop {
            let Reverse((reduced, links, _, node)) = self.queue.pop()?;
            let chain = self.best[node].expect("a queued node has a chain");
            if (reduced, links) == (chain.moves - self.potential[node], chain.links) {
                return Some((node, chain));
            }
        }
    }

    /// Returns the cost of reaching a node minus its potential.
    fn reduced_cost(&self, node: usize) -> Option<i32> {
        self.best[node].map(|chain| chain.moves - self.potential[node])
    }
}
