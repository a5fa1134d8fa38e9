//! The topology changes that an operator can request.

use std::str::FromStr;

use derive_more::{Display, From};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{Alteration, Datacenter, DatacenterError, Member, NodeId, Replicas, ViewError};

/// A topology change requested by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum TopologyChange {
    /// Assigns a registered member its share of the partitions.
    #[display("join {node}")]
    Join {
        /// The joining node.
        node: NodeId,
    },
    /// Decommissions a member: moves its partitions away and then removes it.
    #[display("decommission {node}")]
    Leave {
        /// The leaving node.
        node: NodeId,
    },
    /// Removes a permanently failed member. Data that only this member held is lost.
    #[display("remove dead node {node}")]
    RemoveDead {
        /// The failed node.
        node: NodeId,
    },
    /// Transfers the replica slots of one member to a newly registered member.
    #[display("replace {}{old} with {new}", if *dead { "dead node " } else { "" })]
    Replace {
        /// The node being replaced.
        old: NodeId,
        /// The replacement node.
        new: NodeId,
        /// True if the old node has failed permanently.
        dead: bool,
    },
    /// Changes a member's share of the data.
    #[display("set the weight of {node} to {weight}")]
    Reweight {
        /// The member.
        node: NodeId,
        /// The new weight, at least 1.
        weight: u32,
    },
    /// Assigns a member to another zone.
    #[display("move {node} to zone {zone}")]
    Rezone {
        /// The member.
        node: NodeId,
        /// The new zone.
        zone: String,
    },
    /// Changes the number of owners per partition. Raising the count of a datacenter from 0 adds
    /// that datacenter, and lowering it to 0 removes it.
    #[display("set {replicas} replicas per partition")]
    Replicas {
        /// The new counts. A datacenter that is not named keeps its count.
        replicas: ReplicaCounts,
    },
    /// Moves the partitions that differ from the planner's placement.
    #[display("rebalance")]
    Rebalance,
    /// Removes a permanently failed datacenter and all its members. Writes that had not reached
    /// another datacenter are lost.
    #[display("remove dead datacenter {datacenter}")]
    RemoveDeadDatacenter {
        /// The failed datacenter.
        datacenter: Datacenter,
    },
    /// Changes the N or the datacenters of buckets.
    Replication(Alteration),
    /// Continues a cancelled alteration.
    #[display("{} the cancelled alteration", if *reverse { "reverse" } else { "resume" })]
    ResumeAlteration {
        /// True to give the finished partitions their previous replication instead.
        reverse: bool,
    },
}

impl TopologyChange {
    /// Returns true if the change concerns the replication of buckets, and no partition changes
    /// its owners.
    #[must_use]
    pub fn is_alteration(&self) -> bool {
        matches!(self, TopologyChange::Replication(_) | TopologyChange::ResumeAlteration { .. })
    }
}

/// Requested replica counts, written as `3` or as `eu=3,us=3`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display, From)]
pub enum ReplicaCounts {
    /// This many in each datacenter that has replicas, or in each datacenter of a new cluster.
    #[from]
    Each(u8),
    /// The counts of the named datacenters.
    PerDatacenter(Replicas),
}

impl ReplicaCounts {
    /// Returns the counts for a new cluster with these members.
    ///
    /// # Errors
    /// The named datacenters are not exactly those of the members.
    pub fn for_new_cluster(&self, members: &[Member]) -> Result<Replicas, ViewError> {
        let each = |count| Replicas(members.iter().map(|it| (it.datacenter, count)).collect());
        let (named, present) = match self {
            ReplicaCounts::Each(count) => return Ok(each(*count)),
            ReplicaCounts::PerDatacenter(named) => (named, each(0).0),
        };
        if let Some(&name) = named.0.keys().find(|name| !present.contains_key(name)) {
            let choices = present.keys().map(Datacenter::as_str).join(", ");
            return Err(ViewError::UnknownDatacenter { name, choices });
        }
        match present.keys().find(|name| !named.0.contains_key(name)) {
            Some(&name) => Err(ViewError::NoReplicaCount { name }),
            None => Ok(named.clone()),
        }
    }

    /// Returns the lowest number of nodes that these counts require.
    #[must_use]
    pub fn nodes_min(&self) -> u8 {
        match self {
            ReplicaCounts::Each(count) => *count,
            ReplicaCounts::PerDatacenter(named) => named.total(),
        }
    }
}

impl FromStr for ReplicaCounts {
    type Err = DatacenterError;

    fn from_str(text: &str) -> Result<Self, DatacenterError> {
        match text.parse() {
            Ok(count) => Ok(ReplicaCounts::Each(count)),
            Err(_) => text.parse().map(ReplicaCounts::PerDatacenter),
        }
    }
}
