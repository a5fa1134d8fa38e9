//! Derives link status and overall health from a snapshot of a testnet.
//!
//! Each node pings the others and reports reachability and round-trip time. A one-way cut fails the
//! pings in both directions. Dead and paused nodes are unreachable for another reason, so links are
//! evaluated only between ready nodes.

use atoll_ring::{NodeId, PartitionOwners};

use crate::status::{NodeReport, TestnetNodeState, TestnetSnapshot};

/// The status of a link, as observed by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LinkStatus {
    /// The peer responds.
    Healthy {
        /// The smoothed round-trip time in microseconds, or 0 if not measured yet.
        micros: u32,
    },
    /// The peer responds more slowly than expected on one machine and the simulated WAN.
    Slow {
        /// The smoothed round-trip time in microseconds.
        micros: u32,
    },
    /// The peer does not respond.
    Down {
        /// The reason that the node reported.
        reason: String,
    },
    /// The node reported nothing about this peer.
    Unknown,
}

/// The connectivity of a ready node to the other ready nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeConnectivity {
    /// Peers whose link is down in either direction.
    pub cut: Vec<NodeId>,
    /// Peers whose link is slow in either direction, with the longer round trip in microseconds.
    pub slow: Vec<(NodeId, u32)>,
    /// The number of connected peers.
    pub connected: usize,
}

/// A condition that makes a node unhealthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeProblem {
    /// The node is not ready.
    NotReady,
    /// The node cannot reach some other ready node.
    Cut,
    /// The node is recovering from data loss, and some of its data is unverified.
    Recovering,
    /// The node rejects writes.
    ReadOnly,
}

impl TestnetSnapshot {
    /// Returns the report of a node.
    #[must_use]
    pub fn report(&self, node: NodeId) -> Option<&NodeReport> {
        self.reports.iter().find(|report| report.node.id == node)
    }

    /// Returns true if the nodes are in more than one datacenter.
    #[must_use]
    pub fn has_several_datacenters(&self) -> bool {
        self.reports.windows(2).any(|pair| pair[0].node.datacenter != pair[1].node.datacenter)
    }

    /// Returns the status of the link to `other`, as reported by `observer`.
    #[must_use]
    pub fn link_status(&self, observer: NodeId, other: NodeId) -> LinkStatus {
        let status = self.report(observer).and_then(|report| report.status.as_ref());
        let peers = status.map_or(&[][..], |status| &status.peers);
        let wan_micros = self.wan.rtt_ms(observer, other).saturating_mul(1000);
        match peers.iter().find(|peer| peer.node == other.0) {
            None => LinkStatus::Unknown,
            Some(peer) if !peer.up => LinkStatus::Down { reason: peer.reason.clone() },
            Some(peer) if peer.round_trip_micros.saturating_sub(wan_micros) < SLOW_MICROS => {
                LinkStatus::Healthy { micros: peer.round_trip_micros }
            }
            Some(peer) => LinkStatus::Slow { micros: peer.round_trip_micros },
        }
    }

    /// Returns a node's connectivity, or `None` if it is not ready.
    #[must_use]
    pub fn connectivity(&self, node: NodeId) -> Option<NodeConnectivity> {
        if self.report(node)?.state != TestnetNodeState::Ready {
            return None;
        }
        let mut net = NodeConnectivity::default();
        for other in self.reports.iter().filter(|other| other.state == TestnetNodeState::Ready) {
            let other = other.node.id;
            if other == node {
                continue;
            }
            let both = [self.link_status(node, other), self.link_status(other, node)];
            let is_cut =
                both.iter().any(|link_status| matches!(link_status, LinkStatus::Down { .. }));
            let slowest = both.iter().filter_map(|link_status| match link_status {
                LinkStatus::Slow { micros } => Some(*micros),
                LinkStatus::Healthy { .. } | LinkStatus::Down { .. } | LinkStatus::Unknown => None,
            });
            match slowest.max() {
                _ if is_cut => net.cut.push(other),
                Some(micros) => net.slow.push((other, micros)),
                None => {}
            }
            net.connected += usize::from(!is_cut);
        }
        Some(net)
    }

    /// Returns true if the node is ready and is not cut off from all other ready nodes.
    #[must_use]
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.connectivity(node).is_some_and(|net| net.cut.is_empty() || net.connected > 0)
    }

    /// Returns the node's fraction of all partition replicas, or `None` if the view is unknown.
    #[must_use]
    pub fn share(&self, node: NodeId) -> Option<f64> {
        let view = self.view.as_ref()?;
        let (mut owned, mut all) = (0u32, 0u32);
        for partition in view.partitions().all() {
            let (PartitionOwners::One(owners) | PartitionOwners::Joint { old: owners, .. }) =
                view.owners(partition);
            owned += u32::from(owners.contains(&node));
            all += u32::try_from(owners.len()).unwrap_or(u32::MAX);
        }
        (all > 0).then(|| f64::from(owned) / f64::from(all))
    }

    /// Returns a node's problems, most severe first.
    #[must_use]
    pub fn problems(&self, report: &NodeReport) -> Vec<NodeProblem> {
        let Some(status) =
            report.status.as_ref().filter(|_| report.state == TestnetNodeState::Ready)
        else {
            return vec![NodeProblem::NotReady];
        };
        let is_cut = self.connectivity(report.node.id).is_some_and(|net| !net.cut.is_empty());
        let is_recovering = status.unverified_partitions > 0
            || status.unverified_keys > 0
            || status.quarantined_ranges > 0;
        let problems = [
            (is_cut, NodeProblem::Cut),
            (is_recovering, NodeProblem::Recovering),
            (!status.read_only.is_empty(), NodeProblem::ReadOnly),
        ];
        problems.into_iter().filter_map(|(applies, problem)| applies.then_some(problem)).collect()
    }

    /// Returns true if no node has a problem. Slow links do not count, because they are common on a
    /// busy machine.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.reports.iter().all(|report| self.problems(report).is_empty())
    }
}

/// The round-trip time from which a link counts as slow. A local round trip takes about 0.2 ms, or
/// a few milliseconds under load, so this indicates an injected delay or an overloaded machine.
pub const SLOW_MICROS: u32 = 20_000;

#[cfg(test)]
mod tests {
    use std::path::Path;

    use atoll_client::NodeStatus;
    use atoll_ring::{Member, MemberState};
    use atoll_wire::PeerStatus;

    use super::*;
    use crate::node::TestnetNode;

    fn member(id: NodeId) -> Member {
        Member {
            id,
            incarnation: 0,
            address: "127.0.0.1:1".parse().unwrap(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        }
    }

    /// Builds nodes 1 to `states.len()`, each with a 200 µs round trip to all ready peers.
    fn make_snapshot(states: &[TestnetNodeState]) -> TestnetSnapshot {
        let ids = || (1..).map(NodeId).zip(states);
        let report = |(id, state): (NodeId, &TestnetNodeState)| NodeReport {
            node: TestnetNode::new(Path::new("/"), member(id)),
            state: *state,
            pid: None,
            status: (*state == TestnetNodeState::Ready).then(|| NodeStatus {
                node: id.0,
                peers: ids()
                    .filter(|(other, _)| *other != id)
                    .map(|(other, state)| PeerStatus {
                        node: other.0,
                        up: *state == TestnetNodeState::Ready,
                        round_trip_micros: 200,
                        hints: 0,
                        reason: String::new(),
                    })
                    .collect(),
                ..NodeStatus::default()
            }),
        };
        TestnetSnapshot { reports: ids().map(report).collect(), ..TestnetSnapshot::default() }
    }

    fn status(snapshot: &mut TestnetSnapshot, node: u32) -> &mut NodeStatus {
        snapshot.reports[node as usize - 1].status.as_mut().unwrap()
    }

    fn peer(snapshot: &mut TestnetSnapshot, observer: u32, other: u32) -> &mut PeerStatus {
        let peers = &mut status(snapshot, observer).peers;
        peers.iter_mut().find(|peer| peer.node == other).unwrap()
    }

    use TestnetNodeState::{Dead, Paused, Ready, Starting, Stopped};

    #[test]
    fn link_down_in_one_direction_is_cut_on_both_sides() {
        let mut snapshot = make_snapshot(&[Ready, Ready, Ready]);
        assert!(snapshot.is_healthy());
        peer(&mut snapshot, 1, 2).up = false;
        assert_eq!(snapshot.connectivity(NodeId(1)).unwrap().cut, [NodeId(2)]);
        assert_eq!(snapshot.connectivity(NodeId(2)).unwrap().cut, [NodeId(1)]);
        assert_eq!(
            snapshot.connectivity(NodeId(3)).unwrap(),
            NodeConnectivity { connected: 2, ..NodeConnectivity::default() }
        );
        assert!(!snapshot.is_healthy());
        assert!(snapshot.is_reachable(NodeId(1)), "n3 still reaches it");
        peer(&mut snapshot, 3, 1).up = false;
        assert!(!snapshot.is_reachable(NodeId(1)), "no node reaches it");
    }

    #[test]
    fn nodes_that_are_not_ready_do_not_count_as_cut_links() {
        for state in [Dead, Paused, Stopped, Starting] {
            let snapshot = make_snapshot(&[Ready, state, Ready]);
            assert_eq!(
                snapshot.connectivity(NodeId(1)).unwrap(),
                NodeConnectivity { connected: 1, ..NodeConnectivity::default() }
            );
            assert_eq!(snapshot.connectivity(NodeId(2)), None);
            assert_eq!(snapshot.problems(&snapshot.reports[1]), [NodeProblem::NotReady]);
            assert!(snapshot.problems(&snapshot.reports[0]).is_empty());
            assert!(!snapshot.is_healthy() && !snapshot.is_reachable(NodeId(2)));
        }
        assert!(make_snapshot(&[Ready]).is_reachable(NodeId(1)), "a single node is never cut off");
    }

    #[test]
    fn slow_link_uses_longer_round_trip_and_is_still_healthy() {
        let mut snapshot = make_snapshot(&[Ready, Ready]);
        peer(&mut snapshot, 1, 2).round_trip_micros = SLOW_MICROS - 1;
        peer(&mut snapshot, 2, 1).round_trip_micros = 41_000;
        assert_eq!(
            snapshot.link_status(NodeId(1), NodeId(2)),
            LinkStatus::Healthy { micros: SLOW_MICROS - 1 }
        );
        assert_eq!(snapshot.link_status(NodeId(2), NodeId(1)), LinkStatus::Slow { micros: 41_000 });
        for (node, other) in [(1, 2), (2, 1)] {
            assert_eq!(
                snapshot.connectivity(NodeId(node)).unwrap().slow,
                [(NodeId(other), 41_000)]
            );
        }
        assert!(snapshot.is_healthy());
        assert_eq!(snapshot.link_status(NodeId(1), NodeId(9)), LinkStatus::Unknown);
    }

    #[test]
    fn recovering_or_read_only_node_is_unhealthy() {
        let mut snapshot = make_snapshot(&[Ready, Ready]);
        status(&mut snapshot, 2).unverified_keys = 1;
        status(&mut snapshot, 2).read_only = "1 MiB free".into();
        assert_eq!(
            snapshot.problems(&snapshot.reports[1]),
            [NodeProblem::Recovering, NodeProblem::ReadOnly]
        );
        assert!(!snapshot.is_healthy());
    }
}
