//! The datacenters of the simulated machines.

use std::time::Duration;

use atoll_ring::{Datacenter, NodeId};
use atoll_workload::keys::NARROW_KEYS;

use super::SimCluster;

impl SimCluster {
    /// Returns the datacenter of a machine.
    pub fn datacenter_of(&self, node: NodeId) -> Datacenter {
        self.machines[&node].datacenter
    }

    /// Returns the nodes of a datacenter whose machine has not been removed.
    pub fn nodes_in(&self, datacenter: Datacenter) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| self.datacenter_of(*node) == datacenter).collect()
    }

    /// Returns the one-way delay that the distance adds to a link. Clients have none.
    pub fn distance(&self, from: NodeId, to: NodeId) -> Duration {
        match (self.machines.get(&from), self.machines.get(&to)) {
            (Some(from), Some(to)) if from.datacenter != to.datacenter => self.layout.wan_delay,
            _ => Duration::ZERO,
        }
    }

    /// Returns true if the node alone stores the pinned bucket in some partition. After a data
    /// loss, it cannot prove that the partition was empty and must wait for an operator.
    pub fn is_only_owner_of_pinned_partition(&self, node: NodeId) -> bool {
        let (head, pinned) = (self.head(), self.replication(NARROW_KEYS[0]));
        let is_only_owner =
            |partition| head.owners(partition).of(pinned).lists().any(|owners| **owners == [node]);
        pinned.is_pinned() && head.partitions().all().any(is_only_owner)
    }
}
