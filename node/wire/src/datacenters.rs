//! The part of a receipt that describes datacenters, and the guarantees that follow from it.
//!
//! The coordinator sends only facts: the owners, their datacenters and the requirements. The
//! receiver derives the clauses with the code that the coordinator used to count them.

use atoll_ring::{
    ConsistencyLevel, DATACENTERS_MAX, Datacenter, DatacenterId, NodeId, OwnerList,
    PartitionOwners, QuorumClause, QuorumClauses, QuorumRequirements, QuorumScope, QuorumSize,
    REPLICAS_MAX, Threshold, View,
};
use serde::{Deserialize, Serialize};

use crate::Guarantee;

/// The datacenters of the nodes that a reply mentions. Empty in a cluster with one datacenter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDatacenters(
    #[serde(deserialize_with = "atoll_ring::bounded_list::<_, _, DATACENTERS_MAX>")]
    pub  Vec<DatacenterNodes>,
);

/// Some of the nodes in one datacenter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterNodes {
    /// The datacenter's ID in the view.
    pub id: DatacenterId,
    /// The datacenter's name.
    pub name: Datacenter,
    /// The nodes.
    pub nodes: Vec<u32>,
}

impl NodeDatacenters {
    /// Groups members by datacenter, in the order of the datacenter IDs.
    pub fn new(view: &View, nodes: impl IntoIterator<Item = NodeId>) -> NodeDatacenters {
        let mut groups: Vec<DatacenterNodes> = Vec::new();
        if !view.has_several_datacenters() {
            return NodeDatacenters(groups);
        }
        for member in nodes.into_iter().filter_map(|node| view.member(node)) {
            let (node, name) = (member.id.0, member.datacenter);
            match groups.iter_mut().find(|group| group.name == name) {
                Some(group) if group.nodes.contains(&node) => {}
                Some(group) => group.nodes.push(node),
                None => {
                    let id = view.datacenter_id(name).unwrap_or_default();
                    groups.push(DatacenterNodes { id, name, nodes: vec![node] });
                }
            }
        }
        groups.sort_by_key(|group| group.id);
        NodeDatacenters(groups)
    }

    /// Returns true in a cluster with one datacenter.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the datacenter of a node.
    pub fn of(&self, node: u32) -> Option<&DatacenterNodes> {
        self.0.iter().find(|group| group.nodes.contains(&node))
    }

    /// Returns the name of a datacenter.
    pub fn name(&self, id: DatacenterId) -> Option<Datacenter> {
        self.0.iter().find(|group| group.id == id).map(|group| group.name)
    }

    /// Pairs owners with their datacenters. Entries beyond [`REPLICAS_MAX`] are ignored.
    pub fn owners(&self, owners: &[u32], joining: Option<&[u32]>) -> PartitionOwners {
        let list = |nodes: &[u32]| -> OwnerList {
            let id = |node| self.of(node).map(|group| group.id).unwrap_or_default();
            nodes.iter().take(REPLICAS_MAX.into()).map(|node| (NodeId(*node), id(*node))).collect()
        };
        match joining {
            None => PartitionOwners::One(list(owners)),
            Some(new) => PartitionOwners::Joint { old: list(owners), new: list(new) },
        }
    }
}

/// The quorum of a request in a cluster with several datacenters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterReceipt {
    /// The responses that the request needed.
    pub requirements: QuorumRequirements,
    /// The participating owners.
    pub owners: Vec<u32>,
    /// While the partition is moving, the owners after the move.
    pub joining: Option<Vec<u32>>,
    /// The datacenters of the coordinator and the replicas.
    pub nodes: NodeDatacenters,
}

/// A consistency level together with the datacenter to which it refers, if it is local.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlacedLevel {
    /// The level.
    pub level: ConsistencyLevel,
    /// The datacenter of a local level.
    pub datacenter: Option<Datacenter>,
}

impl PlacedLevel {
    /// Returns the level of a threshold.
    pub fn new(threshold: Threshold, nodes: &NodeDatacenters) -> PlacedLevel {
        let datacenter = match threshold.scope {
            QuorumScope::Local(id) => nodes.name(id),
            QuorumScope::Global | QuorumScope::Each => None,
        };
        PlacedLevel { level: threshold.level(), datacenter }
    }
}

/// Formats the level as `quorum` or `local-quorum in eu`.
impl std::fmt::Display for PlacedLevel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.datacenter {
            Some(datacenter) => write!(f, "{} in {datacenter}", self.level),
            None => self.level.fmt(f),
        }
    }
}

impl DatacenterReceipt {
    /// Returns the level of the request: its r or w.
    pub fn level(&self) -> PlacedLevel {
        PlacedLevel::new(self.requirements.acks, &self.nodes)
    }

    /// Returns the participating owners with their datacenters.
    pub fn partition_owners(&self) -> PartitionOwners {
        self.nodes.owners(&self.owners, self.joining.as_deref())
    }

    /// Returns the clauses that the request had to meet.
    pub fn clauses(&self) -> QuorumClauses {
        self.requirements.clauses(self.partition_owners())
    }

    /// Returns the levels at which a strict opposite request shares an owner with this one: for a
    /// write, the reads that are certain to see it, and for a read, the writes that it is certain
    /// to see. `all` overlaps whenever any level does, and is listed last.
    pub fn overlaps(&self) -> Vec<PlacedLevel> {
        let owners = self.partition_owners();
        let threshold = |scope, size| Threshold { scope, size, total: 0 };
        let in_every_list =
            |id: &DatacenterId| owners.lists().all(|list| list.datacenters().contains(*id));
        let datacenters = || owners.datacenters().iter().filter(in_every_list);
        let local = |size| datacenters().map(move |id| threshold(QuorumScope::Local(id), size));
        let candidates = local(QuorumSize::Count(1)).chain(local(QuorumSize::Majority)).chain([
            threshold(QuorumScope::Global, QuorumSize::Majority),
            threshold(QuorumScope::Each, QuorumSize::Majority),
            threshold(QuorumScope::Global, QuorumSize::All),
        ]);
        let own = self.requirements.owners;
        candidates
            .filter(|other| owners.lists().all(|list| own.overlaps(*other, list)))
            .map(|other| PlacedLevel::new(other, &self.nodes))
            .collect()
    }

    /// Returns the datacenters whose permanent loss may lose a write that was just acknowledged,
    /// because all of its acknowledgements may have come from there.
    pub fn may_be_lost_with(&self) -> Vec<Datacenter> {
        let owners = self.partition_owners();
        let datacenters = owners.datacenters().iter();
        let sufficient = datacenters.filter(|id| self.requirements.can_be_met_in(owners, *id));
        sufficient.filter_map(|id| self.nodes.name(id)).collect()
    }

    /// Returns the name of the datacenter to which a clause is restricted.
    pub fn datacenter_of_clause(&self, clause: &QuorumClause) -> Option<Datacenter> {
        self.nodes.name(clause.datacenter?)
    }

    /// Returns the guarantee of a request that had to count at least one owner.
    pub(crate) fn strict_guarantee(&self) -> Guarantee {
        let (owners, own) = (self.partition_owners(), self.requirements.owners);
        let overlaps_with = |among: PartitionOwners| {
            let spare = among.lists().map(|list| list.count().saturating_sub(own.needed_of(list)));
            spare.max().unwrap_or(0) + 1
        };
        if let QuorumScope::Local(id) = own.scope
            && owners.datacenters().len() > 1
            && let Some(datacenter) = self.nodes.name(id)
        {
            let overlaps_with = overlaps_with(owners.in_datacenter(id));
            return Guarantee::LocalStrict { datacenter, overlaps_with };
        }
        Guarantee::Strict { overlaps_with: overlaps_with(owners) }
    }
}
