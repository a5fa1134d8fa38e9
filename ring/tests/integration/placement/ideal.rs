//! A reference implementation of the placement rules that is independent of the planner. It
//! enumerates zone distributions, searches for the lowest maximum load, and looks for cheaper sets
//! of moves.

use std::collections::BTreeMap;

use atoll_ring::{Member, MemberState, NodeId, Partitions, Placement};

pub type OwnerTable = Vec<Vec<NodeId>>;

pub fn member(id: u32, zone: usize, weight: u32) -> Member {
    Member {
        id: NodeId(id),
        incarnation: 1,
        address: ([127, 0, 0, 1], 4000).into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: format!("z{zone}"),
        weight,
        state: MemberState::Active,
    }
}

pub fn plan(
    members: &[Member],
    partitions: u32,
    replicas: u8,
    previous: Option<&OwnerTable>,
) -> Placement {
    let partitions = Partitions::new(partitions).unwrap();
    Placement::plan(members, partitions, replicas, previous.map(Vec::as_slice)).unwrap()
}

pub fn replica_counts(table: &OwnerTable, members: &[Member]) -> Vec<usize> {
    let mut counts: BTreeMap<NodeId, usize> = BTreeMap::new();
    for owner in table.iter().flatten() {
        *counts.entry(*owner).or_default() += 1;
    }
    count(members, |id| counts.get(&id).copied().unwrap_or(0))
}

pub fn count(members: &[Member], count_for: impl Fn(NodeId) -> usize) -> Vec<usize> {
    members.iter().map(|member| count_for(member.id)).collect()
}

/// Counts the replicas that are on a node that did not own the partition before.
pub fn count_moved(before: &OwnerTable, after: &OwnerTable) -> usize {
    let pairs = before.iter().zip(after);
    pairs.map(|(old, new)| new.iter().filter(|node| !old.contains(node)).count()).sum()
}

/// The optimal placement properties of a cluster, computed without the planner.
pub struct ReferencePlacement {
    pub members: Vec<Member>,
    pub zones: Vec<String>,
    pub sizes: Vec<usize>,
    zone_of: BTreeMap<NodeId, usize>,
    /// The most even distributions of one partition's owners, as counts per zone.
    spreads: Vec<Vec<usize>>,
}

impl ReferencePlacement {
    pub fn new(members: &[Member], replicas: usize) -> ReferencePlacement {
        let mut zones: Vec<String> = members.iter().map(|member| member.zone.clone()).collect();
        zones.sort();
        zones.dedup();
        let size = |zone: &String| members.iter().filter(|member| member.zone == *zone).count();
        let sizes: Vec<usize> = zones.iter().map(size).collect();
        // The most even distribution has the smallest sum of squares.
        let mut ways = vec![vec![]];
        for size in &sizes {
            let longer =
                |way: Vec<usize>| (0..=*size).map(move |count| [way.clone(), vec![count]].concat());
            let fits = |way: &Vec<usize>| way.iter().sum::<usize>() <= replicas;
            ways = ways.into_iter().flat_map(longer).filter(fits).collect();
        }
        ways.retain(|way| way.iter().sum::<usize>() == replicas);
        let squares = |way: &Vec<usize>| way.iter().map(|count| count * count).sum::<usize>();
        let least = ways.iter().map(squares).min().unwrap();
        ways.retain(|way| squares(way) == least);
        let index = |member: &Member| zones.iter().position(|zone| *zone == member.zone).unwrap();
        let zone_of = members.iter().map(|member| (member.id, index(member))).collect();
        ReferencePlacement { members: members.to_vec(), zones, sizes, zone_of, spreads: ways }
    }

    pub fn zone(&self, node: NodeId) -> usize {
        self.zone_of[&node]
    }

    pub fn counts(&self, owners: &[NodeId]) -> Vec<usize> {
        let mut counts = vec![0; self.zones.len()];
        for owner in owners {
            counts[self.zone(*owner)] += 1;
        }
        counts
    }

    pub fn min_owners(&self, zone: usize) -> usize {
        self.spreads.iter().map(|spread| spread[zone]).min().unwrap()
    }

    pub fn max_owners(&self, zone: usize) -> usize {
        self.spreads.iter().map(|spread| spread[zone]).max().unwrap()
    }

    /// Returns each node's fractional share: proportional to its weight, within the zone and
    /// partition limits. Uses bisection, first across zones and then within each zone.
    pub fn shares(&self, partitions: usize, total: usize) -> Vec<IdealShare> {
        let mut weights = vec![Vec::new(); self.zones.len()];
        for member in &self.members {
            weights[self.zone(member.id)].push(member.weight);
        }
        let node = |weight: u32, level: f64| (level * f64::from(weight)).min(partitions as f64);
        let unlimited = |zone: usize, level: f64| {
            weights[zone].iter().map(|weight| node(*weight, level)).sum::<f64>()
        };
        let in_zone = |zone: usize, level: f64| {
            let (least, most) =
                (self.min_owners(zone) * partitions, self.max_owners(zone) * partitions);
            unlimited(zone, level).clamp(least as f64, most as f64)
        };
        let zones = 0..self.zones.len();
        let all = level(total as f64, |level| zones.clone().map(|zone| in_zone(zone, level)).sum());
        let levels: Vec<f64> =
            zones.map(|zone| level(in_zone(zone, all), |level| unlimited(zone, level))).collect();
        let share = |member: &Member| {
            let zone = self.zone(member.id);
            let rounding = if self.min_owners(zone) == self.max_owners(zone) {
                Rounding::WithinZone(zone)
            } else if levels[zone] < all * (1.0 - 1e-9) {
                Rounding::FullZone(zone)
            } else {
                Rounding::Free
            };
            IdealShare { replicas: node(member.weight, levels[zone]), rounding }
        };
        self.members.iter().map(share).collect()
    }

    /// Asserts that every node is less than one replica away from its share.
    pub fn check_shares(&self, table: &OwnerTable) {
        let total = table.iter().map(Vec::len).sum();
        let shares = self.shares(table.len(), total);
        for ((member, share), count) in
            self.members.iter().zip(shares).zip(replica_counts(table, &self.members))
        {
            let difference = (count as f64 - share.replicas).abs();
            assert!(difference < 1.0, "{} holds {count}, its share is {share:?}", member.id);
        }
    }

    /// Returns the lowest possible maximum replica count among nodes of equal weight.
    pub fn lowest_maximum(&self, partitions: usize, total: usize) -> usize {
        let zones = || 0..self.zones.len();
        let possible = |cap: usize| {
            let capacity = zones()
                .map(|zone| (cap * self.sizes[zone]).min(partitions * self.max_owners(zone)));
            capacity.sum::<usize>() >= total
                && zones().all(|zone| cap * self.sizes[zone] >= partitions * self.min_owners(zone))
        };
        (0..).find(|cap| possible(*cap)).unwrap()
    }

    /// Returns the highest possible minimum replica count among nodes of equal weight.
    pub fn highest_minimum(&self, partitions: usize, total: usize) -> usize {
        let zones = || 0..self.zones.len();
        let possible = |minimum: &usize| {
            let need = zones()
                .map(|zone| (minimum * self.sizes[zone]).max(partitions * self.min_owners(zone)));
            need.sum::<usize>() <= total
                && zones()
                    .all(|zone| minimum * self.sizes[zone] <= partitions * self.max_owners(zone))
        };
        (0..=partitions).take_while(possible).last().unwrap()
    }

    /// Returns true if another table has the same replica counts, respects the zones and needs
    /// fewer moves.
    ///
    /// Such a table exists if the flow network partition → (partition, zone) → node has a negative
    /// cycle, where a replica on a new node costs 1. Bellman-Ford detects such a cycle.
    pub fn has_cheaper_solution(&self, before: &OwnerTable, after: &OwnerTable) -> bool {
        let (zones, nodes) = (self.zones.len(), self.members.len());
        let hub = |partition: usize| nodes + partition * (zones + 1);
        let mut edges: Vec<(usize, usize, i64)> = Vec::new();
        for (partition, owners) in after.iter().enumerate() {
            for (zone, count) in self.counts(owners).into_iter().enumerate() {
                let at_zone = hub(partition) + 1 + zone;
                if count < self.max_owners(zone) {
                    edges.push((hub(partition), at_zone, 0));
                }
                if count > self.min_owners(zone) {
                    edges.push((at_zone, hub(partition), 0));
                }
            }
            for (index, member) in self.members.iter().enumerate() {
                let at_zone = hub(partition) + 1 + self.zone(member.id);
                let cost = i64::from(!before[partition].contains(&member.id));
                if owners.contains(&member.id) {
                    edges.push((index, at_zone, -cost));
                } else {
                    edges.push((at_zone, index, cost));
                }
            }
        }
        let vertices = hub(after.len());
        let mut distance = vec![0; vertices];
        for _ in 0..vertices {
            let mut changed = false;
            for &(from, to, cost) in &edges {
                if distance[from] + cost < distance[to] {
                    distance[to] = distance[from] + cost;
                    changed = true;
                }
            }
            if !changed {
                return false;
            }
        }
        true
    }
}

/// A node's fractional replica count.
#[derive(Debug)]
pub struct IdealShare {
    pub replicas: f64,
    pub rounding: Rounding,
}

/// The constraint on how many nodes may be rounded up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rounding {
    /// As many as needed to assign all replicas.
    Free,
    /// Exactly as many as needed to reach this zone's fixed total.
    WithinZone(usize),
    /// At most as many as fit in this zone, which is at its maximum.
    FullZone(usize),
}

/// Finds by bisection the level at which the increasing function `amount` reaches `goal`.
fn level(goal: f64, amount: impl Fn(f64) -> f64) -> f64 {
    let (mut below, mut above) = (0.0, goal.max(1.0));
    for _ in 0..100 {
        let middle = (below + above) / 2.0;
        if amount(middle) < goal {
            below = middle;
        } else {
            above = middle;
        }
    }
    above
}

/// Asserts that each partition has the right number of distinct owners, spread evenly over the
/// zones. Returns the reference placement for further checks.
pub fn check_valid(
    members: &[Member],
    partitions: usize,
    replicas: usize,
    table: &OwnerTable,
) -> ReferencePlacement {
    let ideal = ReferencePlacement::new(members, replicas);
    assert_eq!(table.len(), partitions);
    for owners in table {
        let mut distinct = owners.clone();
        distinct.sort();
        distinct.dedup();
        assert_eq!((owners.len(), distinct.len()), (replicas, replicas), "{owners:?}");
        assert!(ideal.spreads.contains(&ideal.counts(owners)), "{owners:?} could be more even");
    }
    ideal
}

/// Asserts that a change uses the fewest moves and that remaining owners keep their slots.
pub fn check_change(ideal: &ReferencePlacement, before: &OwnerTable, after: &OwnerTable) {
    assert!(!ideal.has_cheaper_solution(before, after));
    check_slots_retained(before, after);
}

/// Asserts that remaining owners keep their slots, so that a successor takes its predecessor's.
pub fn check_slots_retained(before: &OwnerTable, after: &OwnerTable) {
    for (old, new) in before.iter().zip(after) {
        for (slot, owner) in old.iter().enumerate() {
            let now = new.iter().position(|node| node == owner);
            assert!(now.is_none_or(|now| now == slot), "{old:?} became {new:?}");
        }
    }
}
