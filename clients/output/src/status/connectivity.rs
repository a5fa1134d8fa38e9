//! Attributes failed pings to a node or to a link.
//!
//! When a node fails, all other nodes report that they cannot reach it. Those reports are symptoms
//! of one failure and say nothing about the nodes that make them. A failed ping counts as a link
//! failure only if the peer is serving requests and is not isolated.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::{NodeId, NodeStatus};

/// The links between the nodes that are serving requests.
pub struct Connectivity {
    /// Each serving node, and the serving peers that it cannot reach.
    failed_pings: BTreeMap<NodeId, BTreeSet<NodeId>>,
    isolated: BTreeSet<NodeId>,
}

impl Connectivity {
    /// Evaluates the statuses of the nodes that responded.
    pub fn new<'a>(statuses: impl Iterator<Item = &'a NodeStatus>) -> Connectivity {
        let serving: BTreeMap<NodeId, &NodeStatus> = statuses
            .filter(|status| status.starting_reason.is_empty())
            .map(|status| (NodeId(status.node), status))
            .collect();
        let failed_pings = serving.iter().map(|(node, status)| {
            let down = status.peers.iter().filter(|peer| !peer.up).map(|peer| NodeId(peer.node));
            (*node, down.filter(|peer| serving.contains_key(peer)).collect())
        });
        let mut links =
            Connectivity { failed_pings: failed_pings.collect(), isolated: BTreeSet::new() };
        let (connected, alone): (BTreeSet<NodeId>, _) = serving.keys().partition(|node| {
            serving.keys().any(|peer| peer != *node && links.are_connected(**node, *peer))
        });
        // If no link works at all, no single node can be identified as the cause.
        if !connected.is_empty() {
            links.isolated = alone;
        }
        links
    }

    /// Returns true if both nodes are serving and each reaches the other. A serving node is
    /// connected to itself.
    pub fn are_connected(&self, a: NodeId, b: NodeId) -> bool {
        let reaches =
            |from, to| self.failed_pings.get(&from).is_some_and(|down| !down.contains(&to));
        reaches(a, b) && reaches(b, a)
    }

    /// Returns true if the node is serving but has no working link, although other nodes do.
    pub(super) fn is_isolated(&self, node: NodeId) -> bool {
        self.isolated.contains(&node)
    }

    /// Returns the peers that the node cannot reach because of a link failure.
    pub(super) fn cannot_reach(&self, node: NodeId) -> Vec<NodeId> {
        let down = self.failed_pings.get(&node).into_iter().flatten().copied();
        down.filter(|peer| !self.is_isolated(node) && !self.is_isolated(*peer)).collect()
    }
}
