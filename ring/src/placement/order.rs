//! Orders the owners of each partition.
//!
//! A remaining owner keeps its slot, and new owners fill the vacant slots in ring order. Requests
//! go to the first owner (the primary) first, and buckets with a smaller N use only the leading
//! owners, so the primary role is balanced across nodes. A node with too many primaries passes one
//! to another new owner of that partition, which may pass on one of its own, until a node with too
//! few is reached. When no such path exists, the balance is optimal (Harvey, Ladner, Lovász and
//! Tamir, "Semi-matchings for bipartite graphs and load balancing", 2006). In an initial placement
//! all owners are new, so nodes of equal weight differ by at most one primary unless zones prevent
//! it.

use std::collections::{BTreeSet, VecDeque};

use super::PlacementProblem;

/// Puts the owners of every partition in order.
pub(super) fn order_owners(problem: &PlacementProblem, owners: Vec<Vec<usize>>) -> Vec<Vec<usize>> {
    let mut order = PrimaryBalancer::new(problem, owners);
    order.balance();
    order.partitions.into_iter().map(OwnerSlots::filled).collect()
}

struct PrimaryBalancer<'a> {
    problem: &'a PlacementProblem,
    partitions: Vec<OwnerSlots>,
    /// For each node, the partitions whose primary role it holds and may pass on.
    movable_primaries: Vec<BTreeSet<usize>>,
    /// For each node, the number of partitions in which it remains the primary.
    fixed_primaries: Vec<usize>,
}

/// The owners of one partition.
struct OwnerSlots {
    /// The owner that remains in each slot, or `None` if the slot is vacant.
    staying: Vec<Option<usize>>,
    /// The nodes that fill the vacant slots, in order.
    newcomers: Vec<usize>,
}

impl OwnerSlots {
    fn new(problem: &PlacementProblem, partition: usize, owners: &[usize]) -> OwnerSlots {
        let before = &problem.previous_slots[partition];
        let previous_owner = |slot: usize| before.get(slot).copied().flatten();
        let staying: Vec<Option<usize>> = (0..problem.replicas)
            .map(|index| previous_owner(index).filter(|node| owners.contains(node)))
            .collect();
        let mut newcomers: Vec<usize> =
            owners.iter().copied().filter(|node| !staying.contains(&Some(*node))).collect();
        newcomers.sort_by_key(|node| problem.distance(partition, *node));
        OwnerSlots { newcomers, staying }
    }

    /// Returns the candidates for primary: the new owners, if the first slot is vacant.
    fn candidates(&self) -> &[usize] {
        match self.staying.first() {
            Some(None) => &self.newcomers,
            Some(Some(_)) | None => &[],
        }
    }

    fn filled(self) -> Vec<usize> {
        let mut newcomers = self.newcomers.into_iter();
        self.staying
            .into_iter()
            .map(|slot| slot.or_else(|| newcomers.next()))
            .map(|node| node.expect("there is one owner per slot"))
            .collect()
    }
}

impl<'a> PrimaryBalancer<'a> {
    fn new(problem: &'a PlacementProblem, owners: Vec<Vec<usize>>) -> PrimaryBalancer<'a> {
        let partitions: Vec<OwnerSlots> = owners
            .iter()
            .enumerate()
            .map(|(partition, owners)| OwnerSlots::new(problem, partition, owners))
            .collect();
        let mut movable_primaries = vec![BTreeSet::new(); problem.nodes().len()];
        let mut fixed_primaries = vec![0; problem.nodes().len()];
        for (partition, slots) in partitions.iter().enumerate() {
            match (slots.staying[0], slots.newcomers.first()) {
                (Some(node), _) => fixed_primaries[node] += 1,
                (None, Some(node)) => {
                    movable_primaries[*node].insert(partition);
                }
                (None, None) => {}
            }
        }
        PrimaryBalancer { problem, partitions, movable_primaries, fixed_primaries }
    }

    fn balance(&mut self) {
        // Each step reduces the sum of squared loads, so the loop terminates.
        loop {
            let mut improved = false;
            for node in self.problem.nodes() {
                while self.shed_primary(node) {
                    improved = true;
                }
            }
            if !improved {
                return;
            }
        }
    }

    /// Moves one primary slot away from this node if that improves the balance.
    fn shed_primary(&mut self, node: usize) -> bool {
        // Search breadth-first. `through` records the partition and donor by which each node could
        // gain a primary slot.
        let mut least = node;
        for other in self.problem.nodes() {
            if self.prefers(other, least) {
                least = other;
            }
        }
        if !self.improves_balance(node, least) {
            return false; // no receiver can improve the balance
        }
        let mut through: Vec<Option<(usize, usize)>> = vec![None; self.problem.nodes().len()];
        let mut queue = VecDeque::from([node]);
        let mut receiver = node;
        'search: while let Some(donor) = queue.pop_front() {
            for &partition in &self.movable_primaries[donor] {
                for &next in self.partitions[partition].candidates() {
                    if next == node || through[next].is_some() {
                        continue;
                    }
                    through[next] = Some((partition, donor));
                    queue.push_back(next);
                    if receiver == node || self.prefers(next, receiver) {
                        receiver = next;
                        if !self.prefers(least, receiver) {
                            break 'search; // no better receiver exists
                        }
                    }
                }
            }
        }
        if receiver == node || !self.improves_balance(node, receiver) {
            return false;
        }
        let mut next = receiver;
        while let Some((partition, donor)) = through[next] {
            self.movable_primaries[donor].remove(&partition);
            self.movable_primaries[next].insert(partition);
            let newcomers = &mut self.partitions[partition].newcomers;
            newcomers.retain(|other| *other != next);
            newcomers.insert(0, next);
            next = donor;
        }
        true
    }

    fn load(&self, node: usize) -> usize {
        self.fixed_primaries[node] + self.movable_primaries[node].len()
    }

    /// Returns true if `a` is a better choice than `b` for one more primary slot, given their
    /// weights.
    fn prefers(&self, a: usize, b: usize) -> bool {
        self.problem.cmp_load(a, b, |node| self.load(node)).is_lt()
    }

    /// Returns true if moving one primary slot from `donor` to `receiver` improves the balance.
    fn improves_balance(&self, donor: usize, receiver: usize) -> bool {
        self.problem.improves_balance(donor, receiver, |node| self.load(node))
    }
}
