//! The datacenters of the simulated machines, and the replication of keys across them.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_ring::{Datacenter, DatacenterId, NodeId, Quorum, QuorumRequest, Replication};
use atoll_wire::bucket::{Definition, PinnedDatacenters};

use super::{NARROW_BUCKET, NARROW_KEYS, NARROW_REPLICAS, SimCluster};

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

    /// Returns the definition of [`NARROW_BUCKET`].
    pub fn narrow_bucket(&self) -> Definition {
        let first = (DatacenterId(0), self.layout.nodes[0]);
        let pinned = self.layout.pins_narrow_bucket.then_some(first);
        Definition {
            name: NARROW_BUCKET.to_owned().try_into().expect("a valid name"),
            kind: Kind::Register,
            layout: self.bucket_layout(NARROW_BUCKET),
            datacenters: PinnedDatacenters(pinned.into_iter().collect()),
            ..Definition::default_bucket(NARROW_REPLICAS)
        }
    }

    /// Returns which owners of its partition store a key.
    pub fn replication(&self, key: &str) -> Replication {
        match self.layout.pins_narrow_bucket && NARROW_KEYS.contains(&key) {
            true => self.narrow_bucket().replication(),
            false => Replication::everywhere(self.replicas(key)),
        }
    }

    /// Returns true if the node alone stores the pinned bucket in some partition. After a data
    /// loss, it cannot prove that the partition was empty and must wait for an operator.
    pub fn is_only_owner_of_pinned_partition(&self, node: NodeId) -> bool {
        let (head, pinned) = (self.head(), self.narrow_bucket().replication());
        let is_only_owner =
            |partition| head.owners(partition).of(pinned).lists().any(|owners| **owners == [node]);
        pinned.is_pinned() && head.partitions().all().any(is_only_owner)
    }

    /// Resolves the levels of a request for a key in the latest view. Returns `None` if they are
    /// not available there.
    pub fn resolve(&self, request: &QuorumRequest, key: &str) -> Option<Quorum> {
        Quorum::resolve(request, &self.head(), self.replication(key)).ok()
    }
}
