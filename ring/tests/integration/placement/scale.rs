//! Placements of 100 and of 1000 nodes: how even they are, and how little a change moves.
//!
//! The measure of movement is what the quotas alone say: a node that shall hold more than it held
//! must be sent the difference, so no plan moves less than `sum(max(0, quota - held))`. The quotas
//! follow from weights and zones alone and are found by other means than the planner's. Figures of
//! every case: `cargo test -p atoll-ring at_scale -- --nocapture`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use atoll_ring::{Member, Partitions, Placement};

use crate::placement::ideal::{
    Ideal, Rounding, Table, check_places, check_valid, held, member, moved, plan,
};

/// A number of nodes, in zones of about the same size.
#[derive(Clone, Copy)]
struct Scale {
    nodes: usize,
    replicas: usize,
    zones: usize,
    weights: Weights,
}

#[derive(Clone, Copy, Debug)]
enum Weights {
    Equal,
    /// 1, 2, 3, 4 and 8, without any order.
    Varied,
}

impl Scale {
    fn partitions(self) -> usize {
        let recommended = Partitions::recommended(self.nodes as u32, self.replicas as u8);
        recommended.unwrap().count() as usize
    }

    /// The node with this number.
    fn member(self, number: usize) -> Member {
        let weight = match self.weights {
            Weights::Equal => 1,
            Weights::Varied => [1, 2, 3, 4, 8][SeededRng(number as u64).below(5)],
        };
        member(number as u32, number % self.zones, weight)
    }

    fn members(self) -> Vec<Member> {
        (1..=self.nodes).map(|number| self.member(number)).collect()
    }

    /// What happens to a cluster: nodes of the next numbers join, others leave or change weight.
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

    fn plan(self, members: &[Member], before: Option<&Table>) -> Table {
        plan(members, self.partitions() as u32, self.replicas as u8, before).table
    }

    /// Owners spread over zones, and every node within one partition of its share. Returns what
    /// must have moved at the least.
    fn check_even(self, members: &[Member], before: &Table, after: &Table) -> (Ideal, usize) {
        let ideal = check_valid(members, self.partitions(), self.replicas, after);
        ideal.check_shares(after);
        let bound = self.bound(&ideal, &held(before, members));
        (ideal, bound)
    }

    /// What must move at the least, from quotas alone: `sum(max(0, quota - held))`. A quota is the
    /// share rounded down, or up for as many nodes as it takes; here for those who hold so much
    /// already, as long as there are any.
    fn bound(self, ideal: &Ideal, held: &[usize]) -> usize {
        let shares = ideal.shares(self.partitions(), self.partitions() * self.replicas);
        let mut pools: BTreeMap<Rounding, Pool> = BTreeMap::new();
        for (share, held) in shares.iter().zip(held) {
            let pool = pools.entry(share.rounding).or_default();
            let whole = (share.replicas + 1e-6).floor();
            let fraction = (share.replicas - whole).max(0.0);
            pool.gains += (whole as usize).saturating_sub(*held);
            pool.fractions += fraction;
            pool.hold_more += usize::from(fraction > 1e-6 && *held > whole as usize);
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

    /// Plans all changes from a fresh table and checks each; `most` is what a change may move above
    /// the bound, in percent. Returns what else there is to check.
    fn check_changes(self, percent_max: f64) -> Vec<(Ideal, Table, Table)> {
        let members = self.members();
        let before = self.plan(&members, None);
        self.check_even(&members, &before, &before);
        let mut plans = Vec::new();
        for (change, members) in self.changes() {
            let after = self.plan(&members, Some(&before));
            let (ideal, bound) = self.check_even(&members, &before, &after);
            check_places(&before, &after);
            let moved = moved(&before, &after);
            let percent = percent_above(moved, bound);
            let Scale { nodes, replicas, zones, weights } = self;
            println!(
                "{nodes:5} nodes x {replicas}, {zones:2} zones, {weights:?} weights, {change:21}: \
                 moved {moved:6}, bound {bound:6}, {percent:+.1} %"
            );
            assert!(moved >= bound, "{change}: moved {moved}, and {bound} is no bound");
            assert!(percent <= percent_max, "{change}: moved {moved}, bound {bound}");
            plans.push((ideal, before.clone(), after));
        }
        plans
    }
}

/// Nodes that share out some replicas among them.
#[derive(Default)]
struct Pool {
    /// What they gain if all are rounded down.
    gains: usize,
    /// Together, how many must be rounded up.
    fractions: f64,
    /// How many hold more than rounded down already.
    hold_more: usize,
}

fn percent_above(moved: usize, bound: usize) -> f64 {
    match moved.cmp(&bound) {
        Ordering::Equal => 0.0,
        Ordering::Less | Ordering::Greater => (moved as f64 / bound as f64 - 1.0) * 100.0,
    }
}

/// A seeded row of numbers (splitmix64).
struct SeededRng(u64);

impl SeededRng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound as u64) as usize
    }
}

/// Without zones, with as many as replicas and with two more or above, 100 nodes: every change
/// moves what the quotas ask for and at most 5 % more.
#[test]
fn at_scale_100_nodes() {
    for weights in [Weights::Equal, Weights::Varied] {
        for (replicas, zones) in [(3, 1), (3, 3), (3, 5), (3, 8), (5, 1), (5, 5), (5, 10)] {
            Scale { nodes: 100, replicas, zones, weights }.check_changes(5.0);
        }
    }
}

/// 1000 nodes likewise.
#[test]
fn at_scale_1000_nodes() {
    for weights in [Weights::Equal, Weights::Varied] {
        for zones in [1, 3, 5] {
            Scale { nodes: 1000, replicas: 3, zones, weights }.check_changes(5.0);
        }
    }
}

/// Where zones are fewer than replicas, or one more, a vacant place must often be taken in a
/// certain zone while nodes of another are to gain. That costs moves which quotas know nothing of;
/// but no table with these quotas and zones moves less.
#[test]
fn at_scale_tight_zones() {
    for (replicas, zones) in [(3, 2), (3, 4), (5, 3), (5, 4), (5, 6)] {
        let scale = Scale { nodes: 100, replicas, zones, weights: Weights::Equal };
        for (ideal, before, after) in scale.check_changes(60.0) {
            assert!(!ideal.less_could_move(&before, &after));
        }
    }
}

/// Thirty changes one after the other, drawn by chance: the last one moves as little and ends as
/// even as the first one. Chance makes the zones uneven, so now and then one change out of five
/// zones costs more than 5 %; then no table with these quotas and zones moves less.
#[test]
fn at_scale_thirty_changes() {
    for (seed, zones, weights) in [
        (1, 1, Weights::Varied),
        (2, 3, Weights::Equal),
        (3, 3, Weights::Varied),
        (4, 5, Weights::Varied),
    ] {
        let scale = Scale { nodes: 100, replicas: 3, zones, weights };
        let mut chance = SeededRng(seed);
        let mut members = scale.members();
        let mut before = scale.plan(&members, None);
        let (mut moved_in_all, mut bound_in_all) = (0, 0);
        for number in 1..=30 {
            match chance.below(3) {
                0 => {
                    for extra in 0..=chance.below(4) {
                        members.push(scale.member(1000 + 10 * number + extra));
                    }
                }
                1 => {
                    for _ in 0..=chance.below(4) {
                        members.remove(chance.below(members.len()));
                    }
                }
                _ => {
                    let index = chance.below(members.len());
                    members[index].weight = 1 + chance.below(8) as u32;
                }
            }
            let after = scale.plan(&members, Some(&before));
            let (ideal, bound) = scale.check_even(&members, &before, &after);
            check_places(&before, &after);
            let moved = moved(&before, &after);
            assert!(
                percent_above(moved, bound) <= 5.0 || !ideal.less_could_move(&before, &after),
                "{number}: moved {moved}, bound {bound}"
            );
            moved_in_all += moved;
            bound_in_all += bound;
            before = after;
        }
        println!(
            "30 changes from 100 to {} nodes, {zones} zones, {weights:?} weights: \
             moved {moved_in_all}, bound {bound_in_all}",
            members.len()
        );
        assert!(percent_above(moved_in_all, bound_in_all) <= 5.0);
    }
}

/// The same change planned with the members in another order, and again: the same table.
#[test]
fn at_scale_the_order_of_members_does_not_matter() {
    for nodes in [100, 1000] {
        let scale = Scale { nodes, replicas: 3, zones: 3, weights: Weights::Varied };
        let members = scale.members();
        let fresh = scale.plan(&members, None);
        let (_, fewer) = scale.changes().swap_remove(5);
        let after = scale.plan(&fewer, Some(&fresh));
        let mut chance = SeededRng(7);
        let mut shuffled = |mut members: Vec<Member>| {
            for index in (1..members.len()).rev() {
                members.swap(index, chance.below(index + 1));
            }
            members
        };
        assert_eq!(scale.plan(&shuffled(members), None), fresh);
        let Placement { table, .. } =
            plan(&shuffled(fewer), scale.partitions() as u32, scale.replicas as u8, Some(&fresh));
        assert_eq!(table, after);
    }
}
