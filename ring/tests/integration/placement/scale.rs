//! Tests of balance and data movement with 100 and 1000 nodes.
//!
//! No plan can move fewer than `sum(max(0, quota - held))` replicas, which serves as the lower
//! bound. The quotas are computed from weights and zones independently of the planner. To print the
//! results of every case, run `cargo test -p atoll-ring at_scale -- --nocapture`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use atoll_ring::{Member, Partitions, Placement};

use crate::placement::ideal::{
    OwnerTable, ReferencePlacement, Rounding, check_slots_retained, check_valid, count_moved,
    member, plan, replica_counts,
};

/// The parameters of a test cluster with zones of about equal size.
#[derive(Clone, Copy)]
struct ClusterShape {
    nodes: usize,
    replicas: usize,
    zones: usize,
    weights: Weights,
}

#[derive(Clone, Copy, Debug)]
enum Weights {
    Equal,
    /// Pseudo-random weights of 1, 2, 3, 4 and 8.
    Varied,
}

impl ClusterShape {
    fn partitions(self) -> usize {
        let recommended = Partitions::recommended(self.nodes as u32, self.replicas as u8);
        recommended.unwrap().count() as usize
    }

    /// Returns the member with this number.
    fn member(self, number: usize) -> Member {
        let weight = match self.weights {
            Weights::Equal => 1,
            Weights::Varied => [1, 2, 3, 4, 8][PlacementRng(number as u64).below(5)],
        };
        member(number as u32, number % self.zones, weight)
    }

    fn members(self) -> Vec<Member> {
        (1..=self.nodes).map(|number| self.member(number)).collect()
    }

    /// Returns the member lists after various joins, leaves and weight changes.
    fn changes(self) -> Vec<(&'static str, Vec<Member>)> {
        let grown = |by: usize| (1..=self.nodes + by).map(|number| self.member(number)).collect();
        let without = |step: usize, count: usize| {
            let mut members = self.members();
            for number in 0..count {
                members.remove((number * step + 41) % members.len());
            }
            members
        };
        let reweighted = |step: usize| {
            let mut members = self.members();
            for member in members.iter_mut().skip(step / 2).step_by(step) {
                member.weight *= 3;
            }
            members
        };
        vec![
            ("no change", self.members()),
            ("1 joins", grown(1)),
            ("5 join", grown(5)),
            ("a tenth joins", grown(self.nodes / 10)),
            ("1 leaves", without(1, 1)),
            ("5 leave", without(7, 5)),
            ("a tenth leaves", without(7, self.nodes / 10)),
            ("1 is reweighted", reweighted(self.nodes)),
            ("a tenth is reweighted", reweighted(10)),
        ]
    }

    fn plan(self, members: &[Member], before: Option<&OwnerTable>) -> OwnerTable {
        plan(members, self.partitions() as u32, self.replicas as u8, before).table
    }

    /// Asserts that owners are spread over zones and every node is within one partition of its
    /// share. Returns the lower bound on moves.
    fn check_even(
        self,
        members: &[Member],
        before: &OwnerTable,
        after: &OwnerTable,
    ) -> (ReferencePlacement, usize) {
        let ideal = check_valid(members, self.partitions(), self.replicas, after);
        ideal.check_shares(after);
        let bound = self.lower_bound(&ideal, &replica_counts(before, members));
        (ideal, bound)
    }

    /// Returns the lower bound `sum(max(0, quota - held))`. A quota is the share rounded down or
    /// up, and nodes that already hold the higher count are rounded up first.
    fn lower_bound(self, ideal: &ReferencePlacement, current: &[usize]) -> usize {
        let shares = ideal.shares(self.partitions(), self.partitions() * self.replicas);
        let mut pools: BTreeMap<Rounding, RoundingPool> = BTreeMap::new();
        for (share, current) in shares.iter().zip(current) {
            let pool = pools.entry(share.rounding).or_default();
            let rounded_down = (share.replicas + 1e-6).floor();
            let fraction = (share.replicas - rounded_down).max(0.0);
            pool.gains += (rounded_down as usize).saturating_sub(*current);
            pool.fractions += fraction;
            pool.hold_more += usize::from(fraction > 1e-6 && *current > rounded_down as usize);
        }
        let (mut gains, mut to_round_up, mut hold_more) = (0, 0.0, 0);
        for (rounding, pool) in pools {
            gains += pool.gains;
            let within = pool.fractions.round() as usize;
            match rounding {
                Rounding::WithinZone(_) => gains += within.saturating_sub(pool.hold_more),
                Rounding::FullZone(_) => {
                    to_round_up += pool.fractions;
                    hold_more += pool.hold_more.min(within);
                }
                Rounding::Free => {
                    to_round_up += pool.fractions;
                    hold_more += pool.hold_more;
                }
            }
        }
        gains + (to_round_up.round() as usize).saturating_sub(hold_more)
    }

    /// Plans each change from a fresh table and asserts that it exceeds the lower bound by at most
    /// `percent_max` percent. Returns the plans for further checks.
    fn check_changes(self, percent_max: f64) -> Vec<(ReferencePlacement, OwnerTable, OwnerTable)> {
        let members = self.members();
        let before = self.plan(&members, None);
        self.check_even(&members, &before, &before);
        let mut plans = Vec::new();
        for (change, members) in self.changes() {
            let after = self.plan(&members, Some(&before));
            let (ideal, bound) = self.check_even(&members, &before, &after);
            check_slots_retained(&before, &after);
            let moved = count_moved(&before, &after);
            let percent = percent_above(moved, bound);
            let ClusterShape { nodes, replicas, zones, weights } = self;
            println!(
                "{nodes:5} nodes x {replicas}, {zones:2} zones, {weights:?} weights, {change:21}: \
                 moved {moved:6}, bound {bound:6}, {percent:+.1} %"
            );
            assert!(moved >= bound, "{change}: moved {moved}, below the lower bound {bound}");
            assert!(percent <= percent_max, "{change}: moved {moved}, bound {bound}");
            plans.push((ideal, before.clone(), after));
        }
        plans
    }
}

/// A group of nodes whose shares are rounded together.
#[derive(Default)]
struct RoundingPool {
    /// The replicas gained if all shares are rounded down.
    gains: usize,
    /// The sum of the fractional parts, which is the number of shares to round up.
    fractions: f64,
    /// The number of nodes that already hold more than their share rounded down.
    hold_more: usize,
}

fn percent_above(moved: usize, bound: usize) -> f64 {
    match moved.cmp(&bound) {
        Ordering::Equal => 0.0,
        Ordering::Less | Ordering::Greater => (moved as f64 / bound as f64 - 1.0) * 100.0,
    }
}

/// A seeded pseudo-random number generator (splitmix64).
struct PlacementRng(u64);

impl PlacementRng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// With 100 nodes and one zone, as many zones as replicas, or at least two more, every change moves
/// at most 5 % more than the lower bound.
#[test]
fn at_scale_100_nodes_move_near_the_lower_bound() {
    for weights in [Weights::Equal, Weights::Varied] {
        for (replicas, zones) in [(3, 1), (3, 3), (3, 5), (3, 8), (5, 1), (5, 5), (5, 10)] {
            ClusterShape { nodes: 100, replicas, zones, weights }.check_changes(5.0);
        }
    }
}

/// The same bound holds for 1000 nodes.
#[test]
#[ignore = "slow"]
fn at_scale_1000_nodes_move_near_the_lower_bound() {
    for weights in [Weights::Equal, Weights::Varied] {
        for zones in [1, 3, 5] {
            ClusterShape { nodes: 1000, replicas: 3, zones, weights }.check_changes(5.0);
        }
    }
}

/// With fewer zones than replicas, or one more, a vacant slot must often be filled from one zone
/// while another is below its quota. This exceeds the lower bound, but is still optimal for these
/// quotas and zones.
#[test]
fn at_scale_tight_zones_still_use_the_fewest_moves() {
    for (replicas, zones) in [(3, 2), (3, 4), (5, 3), (5, 4), (5, 6)] {
        let shape = ClusterShape { nodes: 100, replicas, zones, weights: Weights::Equal };
        for (ideal, before, after) in shape.check_changes(60.0) {
            assert!(!ideal.has_cheaper_solution(&before, &after));
        }
    }
}

/// Balance and movement do not degrade over thirty random changes. Zones become uneven, so with
/// five zones a change occasionally exceeds the bound by more than 5 %; it must then still be
/// optimal.
#[test]
fn at_scale_random_changes_do_not_degrade_placement() {
    for (seed, zones, weights) in [
        (1, 1, Weights::Varied),
        (2, 3, Weights::Equal),
        (3, 3, Weights::Varied),
        (4, 5, Weights::Varied),
    ] {
        let shape = ClusterShape { nodes: 100, replicas: 3, zones, weights };
        let mut rng = PlacementRng(seed);
        let mut members = shape.members();
        let mut before = shape.plan(&members, None);
        let (mut total_moved, mut total_bound) = (0, 0);
        for number in 1..=30 {
            match rng.below(3) {
                0 => {
                    for extra in 0..=rng.below(4) {
                        members.push(shape.member(1000 + 10 * number + extra));
                    }
                }
                1 => {
                    for _ in 0..=rng.below(4) {
                        members.remove(rng.below(members.len()));
                    }
                }
                _ => {
                    let index = rng.below(members.len());
                    members[index].weight = 1 + rng.below(8) as u32;
                }
            }
            let after = shape.plan(&members, Some(&before));
            let (ideal, bound) = shape.check_even(&members, &before, &after);
            check_slots_retained(&before, &after);
            let moved = count_moved(&before, &after);
            assert!(
                percent_above(moved, bound) <= 5.0 || !ideal.has_cheaper_solution(&before, &after),
                "{number}: moved {moved}, bound {bound}"
            );
            total_moved += moved;
            total_bound += bound;
            before = after;
        }
        println!(
            "30 changes from 100 to {} nodes, {zones} zones, {weights:?} weights: moved \
             {total_moved}, bound {total_bound}",
            members.len()
        );
        assert!(percent_above(total_moved, total_bound) <= 5.0);
    }
}

/// Shuffling the members yields the same table.
#[test]
fn at_scale_the_order_of_members_does_not_matter() {
    for nodes in [100, 1000] {
        let shape = ClusterShape { nodes, replicas: 3, zones: 3, weights: Weights::Varied };
        let members = shape.members();
        let fresh = shape.plan(&members, None);
        let (_, fewer) = shape.changes().swap_remove(5);
        let after = shape.plan(&fewer, Some(&fresh));
        let mut rng = PlacementRng(7);
        let mut shuffled = |mut members: Vec<Member>| {
            for index in (1..members.len()).rev() {
                members.swap(index, rng.below(index + 1));
            }
            members
        };
        assert_eq!(shape.plan(&shuffled(members), None), fresh);
        let Placement { table, .. } =
            plan(&shuffled(fewer), shape.partitions() as u32, shape.replicas as u8, Some(&fresh));
        assert_eq!(table, after);
    }
}
