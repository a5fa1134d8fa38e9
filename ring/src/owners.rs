//! The owners of a partition, and the subsets of them that store a bucket.

use std::fmt;
use std::ops::Deref;

use smallvec::SmallVec;

use crate::{DatacenterId, DatacenterSet, NodeId, REPLICAS_MAX, Replication};

const CAPACITY: usize = REPLICAS_MAX as usize;

/// A set of owners. Up to four are stored inline, because these sets would otherwise account for
/// half of a request's allocations.
pub type OwnerSet = SmallVec<NodeId, 4>;

/// Up to [`REPLICAS_MAX`] ordered owners with their datacenters. Dereferences to the node IDs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OwnerList {
    /// Unused entries are zero, so that the derived comparisons are correct.
    nodes: [NodeId; CAPACITY],
    datacenters: [DatacenterId; CAPACITY],
    len: u8,
}

impl OwnerList {
    /// Returns a list of owners that are all in the first datacenter.
    ///
    /// # Panics
    /// If there are more than [`REPLICAS_MAX`] nodes.
    #[must_use]
    pub fn new(nodes: &[NodeId]) -> OwnerList {
        nodes.iter().map(|node| (*node, DatacenterId::default())).collect()
    }

    /// Returns each owner with its datacenter.
    pub fn entries(&self) -> impl Iterator<Item = (NodeId, DatacenterId)> {
        self.iter().copied().zip(self.datacenters)
    }

    /// Returns the datacenter of an owner, or `None` if the node is not in the list.
    #[must_use]
    pub fn datacenter_of(&self, node: NodeId) -> Option<DatacenterId> {
        self.entries().find(|(owner, _)| *owner == node).map(|(_, datacenter)| datacenter)
    }

    /// Returns the datacenters that have an owner.
    #[must_use]
    pub fn datacenters(&self) -> DatacenterSet {
        self.entries().map(|(_, datacenter)| datacenter).collect()
    }

    /// Returns the owners in one datacenter.
    #[must_use]
    pub fn in_datacenter(&self, id: DatacenterId) -> OwnerList {
        self.entries().filter(|(_, datacenter)| *datacenter == id).collect()
    }

    /// Returns the datacenter that has more than half of the owners, if there is one.
    #[must_use]
    pub fn majority_datacenter(&self) -> Option<DatacenterId> {
        self.datacenters().iter().find(|id| 2 * self.in_datacenter(*id).len() > self.len())
    }

    /// Returns the owners that store a bucket with this replication.
    #[must_use]
    pub fn of(&self, replication: Replication) -> OwnerList {
        let is_included = |id: &DatacenterId| replication.datacenters.contains(*id);
        if self.len <= replication.n && self.datacenters[..self.len()].iter().all(is_included) {
            return *self;
        }
        let stores = |index: &usize| {
            replication.datacenters.contains(self.datacenters[*index])
                && self.rank_at(*index) <= replication.n
        };
        let indices = (0..self.len()).filter(stores);
        indices.map(|index| (self.nodes[index], self.datacenters[index])).collect()
    }

    /// Returns the 1-based position of an owner among the owners in its datacenter.
    #[must_use]
    pub fn rank(&self, node: NodeId) -> Option<u8> {
        self.iter().position(|owner| *owner == node).map(|index| self.rank_at(index))
    }

    /// Returns the largest number of owners in one datacenter.
    fn max_rank(&self) -> u8 {
        (0..self.len()).map(|index| self.rank_at(index)).max().unwrap_or(0)
    }

    /// Returns the number of owners.
    #[must_use]
    pub fn count(&self) -> u8 {
        self.len
    }

    fn rank_at(&self, index: usize) -> u8 {
        let datacenter = self.datacenters[index];
        self.datacenters[..=index].iter().map(|other| u8::from(*other == datacenter)).sum()
    }
}

/// Collects owners in order. Panics if there are more than [`REPLICAS_MAX`].
impl FromIterator<(NodeId, DatacenterId)> for OwnerList {
    fn from_iter<I: IntoIterator<Item = (NodeId, DatacenterId)>>(entries: I) -> Self {
        let mut list = OwnerList {
            nodes: [NodeId(0); CAPACITY],
            datacenters: [DatacenterId(0); CAPACITY],
            len: 0,
        };
        for (node, datacenter) in entries {
            let index = usize::from(list.len);
            list.nodes[index] = node;
            list.datacenters[index] = datacenter;
            list.len += 1;
        }
        list
    }
}

impl Deref for OwnerList {
    type Target = [NodeId];

    fn deref(&self) -> &[NodeId] {
        &self.nodes[..usize::from(self.len)]
    }
}

impl<'a> IntoIterator for &'a OwnerList {
    type Item = &'a NodeId;
    type IntoIter = std::slice::Iter<'a, NodeId>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl fmt::Debug for OwnerList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

/// The ordered owners of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PartitionOwners {
    /// The partition is not moving.
    One(OwnerList),
    /// The partition is moving. Reads and writes need a quorum in both sets.
    Joint {
        /// The owners before the move.
        old: OwnerList,
        /// The owners after it.
        new: OwnerList,
    },
}

impl PartitionOwners {
    /// Returns the owners of a partition that is not moving, all in the first datacenter.
    ///
    /// # Panics
    /// If there are more than [`REPLICAS_MAX`] nodes.
    #[must_use]
    pub fn single(nodes: &[NodeId]) -> PartitionOwners {
        PartitionOwners::One(OwnerList::new(nodes))
    }

    /// Returns the owners of a moving partition, all in the first datacenter.
    ///
    /// # Panics
    /// If a set has more than [`REPLICAS_MAX`] nodes.
    #[must_use]
    pub fn joint(old: &[NodeId], new: &[NodeId]) -> PartitionOwners {
        PartitionOwners::Joint { old: OwnerList::new(old), new: OwnerList::new(new) }
    }

    /// Returns true if there are old and new owners.
    #[must_use]
    pub fn is_joint(self) -> bool {
        matches!(self, PartitionOwners::Joint { .. })
    }

    /// Returns the lists that each require a quorum: one, or the old and the new one.
    pub fn lists(&self) -> impl Iterator<Item = &OwnerList> {
        let (first, second) = match self {
            PartitionOwners::One(list) => (list, None),
            PartitionOwners::Joint { old, new } => (old, Some(new)),
        };
        std::iter::once(first).chain(second)
    }

    /// Returns the node IDs of [`PartitionOwners::lists`].
    #[must_use]
    pub fn sets(self) -> SmallVec<OwnerSet, 1> {
        self.lists().map(|list| OwnerSet::from(&list[..])).collect()
    }

    /// Returns the owners that store the keys of a bucket with this replication.
    #[must_use]
    pub fn of(self, replication: Replication) -> PartitionOwners {
        self.map(|list| list.of(replication))
    }

    /// Returns the first `n` owners of each datacenter in each set.
    #[must_use]
    pub fn first(self, n: u8) -> PartitionOwners {
        self.of(Replication::everywhere(n))
    }

    /// Returns the owners in one datacenter. A set without such owners becomes empty.
    #[must_use]
    pub fn in_datacenter(self, id: DatacenterId) -> PartitionOwners {
        self.map(|list| list.in_datacenter(id))
    }

    /// Returns the datacenter of an owner, or `None` if the node is not an owner.
    #[must_use]
    pub fn datacenter_of(self, node: NodeId) -> Option<DatacenterId> {
        self.lists().find_map(|list| list.datacenter_of(node))
    }

    /// Returns the datacenters that have an owner in either set.
    #[must_use]
    pub fn datacenters(self) -> DatacenterSet {
        self.lists().map(OwnerList::datacenters).fold(DatacenterSet::EMPTY, DatacenterSet::union)
    }

    /// Returns the smallest N for which this node stores a bucket's keys: its lowest 1-based
    /// position within its datacenter in either set. Returns `None` if it is not an owner.
    #[must_use]
    pub fn min_n(self, node: NodeId) -> Option<u8> {
        self.lists().filter_map(|list| list.rank(node)).min()
    }

    /// Returns the largest number of owners in one datacenter of either set. A bucket with a
    /// greater N is stored on all owners in its datacenters.
    #[must_use]
    pub fn max_len(self) -> u8 {
        self.lists().map(OwnerList::max_rank).max().unwrap_or(0)
    }

    /// Returns true if the node is in either set.
    #[must_use]
    pub fn contains(self, node: NodeId) -> bool {
        self.lists().any(|list| list.contains(&node))
    }

    /// Returns each owner once, with the old owners first.
    #[must_use]
    pub fn all(self) -> Vec<NodeId> {
        match self {
            PartitionOwners::One(list) => list.to_vec(),
            PartitionOwners::Joint { old, new } => {
                let joining = new.iter().filter(|node| !old.contains(node));
                old.iter().chain(joining).copied().collect()
            }
        }
    }

    fn map(self, select: impl Fn(&OwnerList) -> OwnerList) -> PartitionOwners {
        match self {
            PartitionOwners::One(list) => PartitionOwners::One(select(&list)),
            PartitionOwners::Joint { old, new } => {
                PartitionOwners::Joint { old: select(&old), new: select(&new) }
            }
        }
    }
}
