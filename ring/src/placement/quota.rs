//! Computes the number of partition replicas for each node.
//!
//! A node's **share** is proportional to its weight, subject to two limits: a node holds each
//! partition at most once, and a zone holds between `min_owners` and `max_owners` replicas of each
//! partition. If no limit is reached, all nodes have the same share per unit of weight. A zone at
//! its limit has its own rate, and a node at its limit holds one replica of every partition.
//!
//! A **quota** is the share rounded down, or rounded up for as many nodes as needed to assign every
//! replica, so it differs from the share by less than one. (The Webster/Sainte-Laguë method alone
//! accumulates rounding errors: with 900 nodes of weight 1 and 100 of weight 3, the heavy nodes
//! were 1.4 below their share.) Nodes that already hold the higher count are rounded up first,
//! which minimizes moves, followed by those with the lowest load relative to their weight.

use super::{PlacementProblem, ZoneLimits};

/// Returns the quota of each node, given its current replica count.
///
/// The quotas sum to `replicas` per partition, and an exact assignment that respects the zones
/// exists: giving every node `quota / partitions` of each partition is a fractional solution, and a
/// flow problem with integer bounds and a fractional solution also has an integer one. The same
/// argument shows that the quotas exist, because the shares satisfy all limits.
pub(super) fn quotas(
    problem: &PlacementProblem,
    zone_limits: &ZoneLimits,
    replicas_held: Vec<usize>,
) -> Vec<usize> {
    let shares = shares(problem, zone_limits);
    let mut quotas: Vec<usize> = shares.iter().map(FractionalShare::rounded_down).collect();
    let mut in_zone = vec![0; zone_limits.zone_count()];
    for node in problem.nodes() {
        in_zone[zone_limits.zone(node)] += quotas[node];
    }
    let mut fractional: Vec<usize> =
        problem.nodes().filter(|node| !shares[*node].is_integer()).collect();
    fractional.sort_by(|&a, &b| {
        let would_move = |node: usize| replicas_held[node] <= quotas[node];
        let for_weight = problem.cmp_load(a, b, |node| quotas[node]);
        would_move(a).cmp(&would_move(b)).then(for_weight).then(a.cmp(&b))
    });
    // Serve zones below their minimum first. Both passes greedily take the first node that fits,
    // which is optimal because the limits are nested (nodes within zones): Federgruen and
    // Groenevelt, "The greedy procedure for resource allocation problems", 1986.
    let mut remaining = problem.partition_count() * problem.replicas - quotas.iter().sum::<usize>();
    for limit in [ZoneLimits::min_owners, ZoneLimits::max_owners] {
        fractional.retain(|&node| {
            let zone = zone_limits.zone(node);
            let fits = remaining > 0
                && in_zone[zone] < limit(zone_limits, zone) * problem.partition_count();
            if fits {
                quotas[node] += 1;
                in_zone[zone] += 1;
                remaining -= 1;
            }
            !fits
        });
    }
    assert_eq!(remaining, 0, "shares within the limits can always be rounded");
    quotas
}

/// A node's replica count before rounding, as a fraction.
#[derive(Clone, Copy)]
struct FractionalShare {
    numerator: u128,
    denominator: u128,
}

impl FractionalShare {
    fn rounded_down(&self) -> usize {
        (self.numerator / self.denominator) as usize
    }

    fn is_integer(&self) -> bool {
        self.numerator.is_multiple_of(self.denominator)
    }
}

/// Computes the shares, initially ignoring zone limits. While zones violate their limits, the zones
/// on the side with the larger total violation are fixed at their limit and the others share the
/// rest (Bitran and Hax, "Disaggregation and resource allocation using convex knapsack problems
/// with bounded variables", 1981).
fn shares(problem: &PlacementProblem, zone_limits: &ZoneLimits) -> Vec<FractionalShare> {
    let mut shares = vec![FractionalShare { numerator: 0, denominator: 1 }; problem.nodes().len()];
    let mut open: Vec<usize> = (0..zone_limits.zone_count()).collect();
    let mut remaining = problem.partition_count() * problem.replicas;
    loop {
        let level = FillLevel::new(
            problem,
            open.iter().flat_map(|zone| zone_limits.nodes(*zone)),
            remaining,
        );
        // Amounts are in units of `1 / level.weights` replicas.
        let limit = |limit: usize| (limit * problem.partition_count()) as u128 * level.weights;
        let total = |zone: usize| -> u128 {
            zone_limits.nodes(zone).iter().map(|node| level.scaled_share(problem, *node)).sum()
        };
        let above = |zone: usize| total(zone).saturating_sub(limit(zone_limits.max_owners(zone)));
        let below = |zone: usize| limit(zone_limits.min_owners(zone)).saturating_sub(total(zone));
        let surplus: u128 = open.iter().map(|zone| above(*zone)).sum();
        let deficit: u128 = open.iter().map(|zone| below(*zone)).sum();
        if surplus == 0 && deficit == 0 {
            for node in open.iter().flat_map(|zone| zone_limits.nodes(*zone)) {
                shares[*node] = level.share(problem, *node);
            }
            return shares;
        }
        let (closed, still_open): (Vec<usize>, Vec<usize>) = open.iter().partition(|zone| {
            if surplus >= deficit { above(**zone) > 0 } else { below(**zone) > 0 }
        });
        for zone in closed {
            let per_partition = if surplus >= deficit {
                zone_limits.max_owners(zone)
            } else {
                zone_limits.min_owners(zone)
            };
            let amount = per_partition * problem.partition_count();
            let level = FillLevel::new(problem, zone_limits.nodes(zone).iter(), amount);
            for node in zone_limits.nodes(zone) {
                shares[*node] = level.share(problem, *node);
            }
            remaining -= amount;
        }
        open = still_open;
    }
}

/// The replicas per unit of weight, `amount / weights`. A node is capped at the partition count.
struct FillLevel {
    amount: u128,
    weights: u128,
}

impl FillLevel {
    /// Computes the level at which these nodes hold `amount` replicas in total.
    fn new<'a>(
        problem: &PlacementProblem,
        nodes: impl Iterator<Item = &'a usize>,
        amount: usize,
    ) -> FillLevel {
        let mut weights: Vec<u128> = nodes.map(|node| u128::from(problem.weight(*node))).collect();
        weights.sort_unstable();
        let mut level =
            FillLevel { amount: amount as u128, weights: weights.iter().sum::<u128>().max(1) };
        // The heaviest nodes reach the cap first, and their excess raises the level of the others.
        while let Some(heaviest) = weights.pop()
            && level.amount * heaviest > problem.partition_count() as u128 * level.weights
        {
            level.amount -= problem.partition_count() as u128;
            level.weights -= heaviest;
        }
        level
    }

    /// Returns the node's share at this level, multiplied by `weights`.
    fn scaled_share(&self, problem: &PlacementProblem, node: usize) -> u128 {
        let proportional = self.amount * u128::from(problem.weight(node));
        proportional.min(problem.partition_count() as u128 * self.weights)
    }

    fn share(&self, problem: &PlacementProblem, node: usize) -> FractionalShare {
        FractionalShare { numerator: self.scaled_share(problem, node), denominator: self.weights }
    }
}
