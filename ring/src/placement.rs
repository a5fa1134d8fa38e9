//! The placement planner, which assigns partitions to owners.
//!
//! Planning has four steps, each in its own module:
//!
//! 1. `spread` limits the owners of one partition per zone: at most one if there are enough zones.
//! 2. `quota` computes each node's exact replica count, by weight and within the zone limits.
//! 3. `assign` picks partitions to meet the quotas exactly, keeping existing owners where possible.
//! 4. `order` orders each partition's owners and balances how often each node is the first owner.
//!
//! The quotas respect the zone limits, so an exact assignment always exists. An initial placement
//! orders owners by the hash ring; later, a new owner takes the slot of the owner it replaces.
//! `advice` recommends a partition count and warns when zones or weights prevent a balanced
//! placement.
//!
//! The planner uses only integers and breaks ties by ring position or node ID, so all nodes that
//! plan the same change obtain the same table.

mod advice;
mod assign;
mod order;
mod quota;
mod spread;

use std::cmp::Ordering;

use crate::preference::Distances;
use crate::{Member, NodeId, Partition, Partitions, Preference};
pub use advice::PlacementWarning;
use assign::Assignment;
use spread::ZoneLimits;

/// The result of placement planning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The ordered owners of each partition.
    pub table: Vec<Vec<NodeId>>,
    /// Warnings to show the operator before the placement is applied.
    pub warnings: Vec<PlacementWarning>,
}

impl Placement {
    /// Plans the owners of all partitions with the fewest moves from the `previous` table.
    ///
    /// The order of `members` does not matter. The previous table may contain former members; their
    /// replicas are reassigned.
    pub fn plan(
        members: &[Member],
        partitions: Partitions,
        replicas: u8,
        previous: Option<&[Vec<NodeId>]>,
    ) -> Result<Placement, PlacementError> {
        let problem = PlacementProblem::new(members, partitions, replicas, previous)?;
        let quotas = quota::quotas(&problem, &problem.zone_limits, problem.previous_counts());
        let owners = Assignment::new(&problem, &quotas).complete();
        let table = order::order_owners(&problem, owners);
        Ok(Placement {
            table: table.iter().map(|owners| problem.node_ids(owners)).collect(),
            warnings: problem.warnings(&quotas),
        })
    }
}

/// Returns the warnings of [`Placement::plan`] without computing the assignment.
pub(crate) fn warnings(
    members: &[Member],
    partitions: Partitions,
    replicas: u8,
    table: &[Vec<NodeId>],
) -> Result<Vec<PlacementWarning>, PlacementError> {
    let problem = PlacementProblem::new(members, partitions, replicas, Some(table))?;
    Ok(problem.warnings(&quota::quotas(&problem, &problem.zone_limits, problem.previous_counts())))
}

/// The maximum number of replicas per partition. More replicas would add acks to every write
/// without improving durability, because at 16 disk failure is no longer the main risk.
pub const REPLICAS_MAX: u8 = 16;

/// The maximum number of members. Nodes form a full mesh, and each member adds 64 ring points that
/// must be computed whenever a view is decoded.
pub const MEMBERS_MAX: usize = 4096;

/// The reason why no placement exists for the given members and replica count.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlacementError {
    /// The replica count is out of range.
    #[error("invalid replica count {replicas}: must be from 1 to {REPLICAS_MAX}")]
    ReplicasOutOfRange {
        /// The requested replica count.
        replicas: u8,
    },
    /// There are fewer members than replicas, and the owners of a partition must be distinct.
    #[error("{replicas} replicas require at least as many members, but the cluster has {members}")]
    MoreReplicasThanMembers {
        /// The requested replica count.
        replicas: u8,
        /// The number of members.
        members: usize,
    },
    /// Too many members.
    #[error("{members} members: a cluster has at most {MEMBERS_MAX}")]
    TooManyMembers {
        /// The number of members.
        members: usize,
    },
    /// Two members have the same ID.
    #[error("member {id} is listed twice")]
    MemberTwice {
        /// The duplicate ID.
        id: NodeId,
    },
    /// A member has weight 0.
    #[error("{id} has weight 0: use a weight of at least 1, or remove the node")]
    WeightZero {
        /// The member.
        id: NodeId,
    },
    /// The previous table belongs to a cluster with another number of partitions.
    #[error("the previous table has {entries} entries for {partitions} partitions")]
    PreviousTable {
        /// The number of entries in the table.
        entries: usize,
        /// The number of partitions.
        partitions: u32,
    },
}

/// Checks that the members are valid and can hold `replicas` replicas.
pub(crate) fn check_members(members: &[Member], replicas: u8) -> Result<(), PlacementError> {
    if replicas == 0 || replicas > REPLICAS_MAX {
        return Err(PlacementError::ReplicasOutOfRange { replicas });
    }
    if members.len() < usize::from(replicas) {
        return Err(PlacementError::MoreReplicasThanMembers { replicas, members: members.len() });
    }
    if members.len() > MEMBERS_MAX {
        return Err(PlacementError::TooManyMembers { members: members.len() });
    }
    if let Some(member) = members.iter().find(|member| member.weight == 0) {
        return Err(PlacementError::WeightZero { id: member.id });
    }
    let mut ids: Vec<NodeId> = members.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(PlacementError::MemberTwice { id: pair[0] }),
        None => Ok(()),
    }
}

/// The input of the planner.
///
/// Within the planner, nodes, partitions and zones are indices: into the members sorted by ID, the
/// owner table, and the zones sorted by name.
struct PlacementProblem {
    /// Sorted by ID.
    members: Vec<Member>,
    partitions: Partitions,
    replicas: usize,
    zone_limits: ZoneLimits,
    preference: Preference,
    distances: Distances,
    /// The sum of all weights.
    total_weight: u64,
    /// The previous owner of each slot of each partition, or `None` if the slot was empty or its
    /// owner is no longer a member.
    previous_slots: Vec<Vec<Option<usize>>>,
}

impl PlacementProblem {
    fn new(
        members: &[Member],
        partitions: Partitions,
        replicas: u8,
        previous: Option<&[Vec<NodeId>]>,
    ) -> Result<PlacementProblem, PlacementError> {
        check_members(members, replicas)?;
        let count = partitions.count() as usize;
        let replicas = usize::from(replicas);
        let mut members = members.to_vec();
        members.sort_by_key(|member| member.id);
        let previous_slots = match previous {
            None => vec![vec![None; replicas]; count],
            Some(table) if table.len() == count => {
                table.iter().map(|owners| remaining_owners(&members, owners)).collect()
            }
            Some(table) => {
                let partitions = partitions.count();
                return Err(PlacementError::PreviousTable { entries: table.len(), partitions });
            }
        };
        let zones: Vec<&str> = members.iter().map(|member| member.zone.as_str()).collect();
        let preference = Preference::new(partitions, members.iter().map(|member| member.id));
        Ok(PlacementProblem {
            zone_limits: ZoneLimits::new(&zones, replicas),
            distances: preference.distances(),
            preference,
            total_weight: members.iter().map(|member| u64::from(member.weight)).sum(),
            members,
            partitions,
            replicas,
            previous_slots,
        })
    }

    fn nodes(&self) -> std::ops::Range<usize> {
        0..self.members.len()
    }

    /// Returns the number of partitions.
    fn partition_count(&self) -> usize {
        self.previous_slots.len()
    }

    fn weight(&self, node: usize) -> u64 {
        u64::from(self.members[node].weight)
    }

    /// Orders two nodes by their load per weight if each received one more unit.
    fn cmp_load(&self, a: usize, b: usize, load: impl Fn(usize) -> usize) -> Ordering {
        // No overflow: a factor is at most 2^17 + 1 and a weight is below 2^32.
        let key = |node, other| (2 * load(node) as u64 + 1) * self.weight(other);
        key(a, b).cmp(&key(b, a))
    }

    /// Returns true if moving one unit of load from `donor` to `receiver` improves their balance.
    fn improves_balance(
        &self,
        donor: usize,
        receiver: usize,
        load: impl Fn(usize) -> usize,
    ) -> bool {
        let before = (2 * load(donor) as u64).saturating_sub(1) * self.weight(receiver);
        let after = (2 * load(receiver) as u64 + 1) * self.weight(donor);
        after < before
    }

    /// Returns the number of replicas per node in the previous placement.
    fn previous_counts(&self) -> Vec<usize> {
        let mut counts = vec![0; self.members.len()];
        for node in self.previous_slots.iter().flatten().flatten() {
            counts[*node] += 1;
        }
        counts
    }

    /// Returns all nodes in ring order, starting at this partition.
    fn ring_order(&self, partition: usize) -> impl Iterator<Item = usize> {
        self.preference.walk(partition_at(partition))
    }

    /// Returns the clockwise ring distance from the partition to the node.
    fn distance(&self, partition: usize, node: usize) -> u64 {
        self.distances.between(partition_at(partition), node)
    }

    /// Returns all partitions by increasing distance to the node.
    fn nearest(&self, node: usize) -> impl Iterator<Item = usize> {
        self.distances.nearest(node).map(Partition::index)
    }

    fn node_ids(&self, owners: &[usize]) -> Vec<NodeId> {
        owners.iter().map(|owner| self.members[*owner].id).collect()
    }
}

fn partition_at(index: usize) -> Partition {
    Partition(u16::try_from(index).expect("a partition index fits in u16"))
}

/// Maps owners to member indices, with `None` for former members and duplicates.
fn remaining_owners(members: &[Member], owners: &[NodeId]) -> Vec<Option<usize>> {
    let mut slots: Vec<Option<usize>> = Vec::with_capacity(owners.len());
    for owner in owners {
        let node = members.binary_search_by_key(owner, |member| member.id).ok();
        slots.push(node.filter(|_| !slots.contains(&node)));
    }
    slots
}
