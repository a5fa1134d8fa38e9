//! Collects the status of a testnet from the operating system and from the nodes.
//!
//! The responses are evaluated as in `atoll status`. The difference is that a testnet knows its
//! processes: it can tell a dead node from a paused one, and does not wait for either.

use std::time::Duration;

use atoll_cli::exit::CliResult;
use atoll_client::NodeStatus;
use atoll_output::status::{Connectivity, is_recovering};
use atoll_ring::{NodeId, View};
use atoll_transport::Link;
use atoll_wire::faults::SimulatedWan;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use self::TestnetNodeState::{Dead, Paused, Ready, Starting, Stopped};
use crate::{
    node::TestnetNode,
    pid_file::ProcessCondition,
    probe::{self, NodeProbe},
    state_dir::StateDirError,
    testnet::{Testnet, TestnetLock},
};

/// The status of a testnet at one point in time.
pub struct TestnetSnapshot {
    /// The reports of all nodes, sorted by ID.
    pub reports: Vec<NodeReport>,
    /// The newest view reported by any node, if there is one.
    pub view: Option<View>,
}

/// The status of one node.
pub struct NodeReport {
    /// The node.
    pub node: TestnetNode,
    /// Its overall state.
    pub state: TestnetNodeState,
    /// Its process ID, if it has a process.
    pub pid: Option<u32>,
    /// The status that the node reported, if it responded.
    pub status: Option<NodeStatus>,
    /// Its links, if it is ready.
    pub net: Option<NodeConnectivity>,
}

/// The overall state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestnetNodeState {
    /// It serves requests.
    Ready,
    /// It is running but does not respond or serve requests yet.
    Starting,
    /// Its process was paused.
    Paused,
    /// It was never started, or was stopped cleanly.
    Stopped,
    /// It was killed or exited on its own.
    Dead,
}

impl TestnetNodeState {
    /// Returns the label used in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Ready => "up",
            Starting => "starting",
            Paused => "paused",
            Stopped => "stopped",
            Dead => "dead",
        }
    }
}

/// The links of a ready node to the other ready nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeConnectivity {
    /// Peers whose link is down in either direction.
    pub cut: Vec<NodeId>,
    /// Peers whose link is slow in either direction, with the longer round trip in microseconds.
    pub slow: Vec<(NodeId, u32)>,
    /// The number of connected peers.
    pub connected: usize,
}

impl TestnetSnapshot {
    /// Returns true if all nodes are ready, connected, and neither recovering nor read-only. Slow
    /// links do not count, because they are common on a busy machine.
    pub fn is_healthy(&self) -> bool {
        self.reports.iter().all(|report| {
            report.net.as_ref().is_some_and(|net| net.cut.is_empty())
                && report.problems().is_empty()
        })
    }
}

impl NodeReport {
    /// Returns the labels of the problems that a ready node has apart from its links.
    pub fn problems(&self) -> Vec<&'static str> {
        let status = self.status.as_ref().filter(|_| self.state == Ready);
        let recovering = status.filter(|status| is_recovering(status)).map(|_| "recovering");
        let read_only = status.filter(|status| !status.read_only.is_empty()).map(|_| "read-only");
        recovering.into_iter().chain(read_only).collect()
    }
}

/// Reloads the membership and queries all nodes. Stopped nodes that have left the ring are omitted,
/// and their removal is saved unless another command holds the lock.
pub async fn snapshot(testnet: &mut Testnet) -> CliResult<TestnetSnapshot> {
    if !testnet.exists() {
        return Err(StateDirError::Removed { name: testnet.name().to_owned() }.into());
    }
    testnet.reload()?;
    let TestnetSnapshot { reports, view } = query(testnet).await?;
    let (gone, reports): (Vec<_>, _) = reports.into_iter().partition(|report| {
        let is_removed = |view: &View| view.removal_epoch(report.node.id).is_some();
        report.pid.is_none() && view.as_ref().is_some_and(is_removed)
    });
    if !gone.is_empty()
        && let Ok(Some(_lock)) = TestnetLock::try_acquire(testnet.dir())
    {
        testnet.reload()?;
        gone.iter().try_for_each(|report| testnet.record_removed(report.node.id))?;
    }
    Ok(TestnetSnapshot { reports, view })
}

/// Queries all nodes, and then the one with the highest epoch for its view. Takes at most twice
/// [`STATUS_TIMEOUT`].
pub async fn query(testnet: &Testnet) -> CliResult<TestnetSnapshot> {
    // No node can be running if there are no credentials yet.
    let probe = NodeProbe::open(testnet).ok();
    let queries = testnet.nodes().into_iter().map(|node| report(node, probe.as_ref()));
    let (mut reports, links): (Vec<_>, Vec<_>) = try_join_all(queries).await?.into_iter().unzip();
    evaluate_links(&mut reports, &testnet.simulated_wan());
    let epoch = |index: &usize| reports[*index].status.as_ref().map(|status| status.epoch);
    let view = match (0..reports.len()).max_by_key(epoch).and_then(|index| links[index].as_ref()) {
        Some(link) => timeout(STATUS_TIMEOUT, probe::view(link)).await.ok().and_then(Result::ok),
        None => None,
    };
    Ok(TestnetSnapshot { reports, view })
}

/// Returns the report of a node, and the connection to it if it responded.
async fn report(
    node: TestnetNode,
    probe: Option<&NodeProbe>,
) -> CliResult<(NodeReport, Option<Link>)> {
    let condition = node.condition()?;
    let pid = condition.pid();
    let state = match condition {
        ProcessCondition::Stopped => Stopped,
        ProcessCondition::Dead => Dead,
        ProcessCondition::Paused(_) => Paused,
        ProcessCondition::Running(_) => Starting,
    };
    let exchange = async {
        let link = probe.filter(|_| state == Starting)?.dial(&node).await.ok()?;
        Some((probe::status(&link).await.ok()?, link))
    };
    let (status, link) = timeout(STATUS_TIMEOUT, exchange).await.ok().flatten().unzip();
    let state = if status.as_ref().is_some_and(|status| status.starting_reason.is_empty()) {
        Ready
    } else {
        state
    };
    Ok((NodeReport { node, state, pid, status, net: None }, link))
}

/// Sets the connectivity of each ready node. Other nodes are unreachable for another reason, so
/// they do not count as cut links.
fn evaluate_links(reports: &mut [NodeReport], wan: &SimulatedWan) {
    let ready: Vec<NodeStatus> = reports
        .iter()
        .filter(|report| report.state == Ready)
        .filter_map(|report| report.status.clone())
        .collect();
    let links = Connectivity::new(ready.iter());
    let round_trip = |from: &NodeStatus, to: &NodeStatus| {
        from.peers.iter().find(|peer| peer.node == to.node).map_or(0, |peer| peer.round_trip_micros)
    };
    for report in reports {
        let id = report.node.id;
        let Some(own) = ready.iter().find(|status| status.node == id.0) else { continue };
        let net = report.net.insert(NodeConnectivity::default());
        for other in ready.iter().filter(|other| other.node != id.0) {
            let peer = NodeId(other.node);
            if !links.are_connected(id, peer) {
                net.cut.push(peer);
                continue;
            }
            net.connected += 1;
            let micros = round_trip(own, other).max(round_trip(other, own));
            if micros.saturating_sub(wan.rtt_ms(id, peer).saturating_mul(1000)) >= SLOW_MICROS {
                net.slow.push((peer, micros));
            }
        }
    }
}

/// The round-trip time from which a link counts as slow. A local round trip takes about 0.2 ms, or
/// a few milliseconds under load, so this indicates an injected delay or an overloaded machine.
const SLOW_MICROS: u32 = 20_000;

/// Timeout of a status request. A local node usually responds within milliseconds, but the machine
/// may be busy.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use atoll_ring::ClusterId;
    use atoll_wire::PeerStatus;

    use super::*;
    use crate::spec::SpecOverrides;

    /// Builds three nodes, each with a 200 µs round trip to all ready peers, and lets `edit` change
    /// the status of n1.
    fn evaluated(
        states: [TestnetNodeState; 3],
        edit: impl FnOnce(&mut NodeStatus),
    ) -> TestnetSnapshot {
        let overrides = SpecOverrides { nodes: Some(3), ..SpecOverrides::default() };
        let testnet = Testnet::new("/".into(), overrides.resolve(ClusterId([7; 16])).unwrap().0);
        let peer = |(node, state)| PeerStatus {
            node,
            up: state == Ready,
            round_trip_micros: 200,
            hints: 0,
            reason: String::new(),
        };
        let report = |(node, state): (TestnetNode, TestnetNodeState)| {
            let peers = (1..).zip(states).filter(|(id, _)| *id != node.id.0).map(peer).collect();
            let status = NodeStatus { node: node.id.0, peers, ..NodeStatus::default() };
            let status = (state == Ready).then_some(status);
            NodeReport { node, state, pid: None, status, net: None }
        };
        let mut reports: Vec<_> = testnet.nodes().into_iter().zip(states).map(report).collect();
        edit(reports[0].status.as_mut().unwrap());
        evaluate_links(&mut reports, &SimulatedWan::default());
        TestnetSnapshot { reports, view: None }
    }

    fn net(snapshot: &TestnetSnapshot, node: usize) -> NodeConnectivity {
        snapshot.reports[node - 1].net.clone().unwrap()
    }

    fn connected(connected: usize) -> NodeConnectivity {
        NodeConnectivity { connected, ..NodeConnectivity::default() }
    }

    #[test]
    fn link_down_in_one_direction_is_cut_on_both_sides() {
        assert!(evaluated([Ready; 3], |_| {}).is_healthy());
        let snapshot = evaluated([Ready; 3], |n1| n1.peers[0].up = false);
        assert_eq!(net(&snapshot, 1).cut, [NodeId(2)]);
        assert_eq!(net(&snapshot, 2).cut, [NodeId(1)]);
        assert_eq!(net(&snapshot, 3), connected(2));
        assert!(!snapshot.is_healthy());
    }

    #[test]
    fn nodes_that_are_not_ready_do_not_count_as_cut_links() {
        for state in [Dead, Paused, Stopped, Starting] {
            let snapshot = evaluated([Ready, state, Ready], |_| {});
            assert_eq!(net(&snapshot, 1), connected(1));
            assert_eq!(snapshot.reports[1].net, None);
            assert!(!snapshot.is_healthy());
        }
    }

    #[test]
    fn slow_link_uses_longer_round_trip_and_is_still_healthy() {
        let snapshot = evaluated([Ready; 3], |n1| {
            n1.peers[0].round_trip_micros = 41_000;
            n1.peers[1].round_trip_micros = SLOW_MICROS - 1;
        });
        assert_eq!(net(&snapshot, 1).slow, [(NodeId(2), 41_000)]);
        assert_eq!(net(&snapshot, 2).slow, [(NodeId(1), 41_000)]);
        assert!(snapshot.is_healthy());
    }

    #[test]
    fn recovering_or_read_only_node_is_unhealthy() {
        let snapshot = evaluated([Ready; 3], |n1| {
            n1.unverified_keys = 1;
            n1.read_only = "1 MiB free".into();
        });
        assert_eq!(snapshot.reports[0].problems(), ["recovering", "read-only"]);
        assert!(!snapshot.is_healthy());
    }
}
