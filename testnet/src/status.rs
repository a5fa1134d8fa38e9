//! Collects the status of a testnet from the operating system and from the nodes.
//!
//! [`snapshot`] queries once. A [`TestnetMonitor`] keeps its connections for repeated queries. The
//! `health` module evaluates a [`TestnetSnapshot`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_client::NodeStatus;
use atoll_ring::{NodeId, View};
use atoll_transport::Link;
use atoll_wire::faults::SimulatedWan;
use tokio::{task::JoinSet, time::timeout};

use crate::{
    files::FileError,
    node::TestnetNode,
    pid_file::ProcessCondition,
    probe::{self, NodeProbe},
    state_dir::StateDirError,
    testnet::{Testnet, TestnetOpenError},
};

/// The status of one node.
#[derive(Clone, Debug)]
pub struct NodeReport {
    /// The node.
    pub node: TestnetNode,
    /// Its overall state.
    pub state: TestnetNodeState,
    /// Its process ID, if it has a process.
    pub pid: Option<u32>,
    /// The status that the node reported, if it responded.
    pub status: Option<NodeStatus>,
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
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            TestnetNodeState::Ready => "up",
            TestnetNodeState::Starting => "starting",
            TestnetNodeState::Paused => "paused",
            TestnetNodeState::Stopped => "stopped",
            TestnetNodeState::Dead => "dead",
        }
    }
}

/// The status of a testnet at one point in time.
#[derive(Clone, Debug, Default)]
pub struct TestnetSnapshot {
    /// The reports of all nodes, sorted by ID.
    pub reports: Vec<NodeReport>,
    /// The newest view reported by any node, if there is one.
    pub view: Option<Arc<View>>,
    /// The configured delays between the nodes.
    pub wan: SimulatedWan,
}

/// Queries all nodes once and returns their reports, sorted by ID. Takes at most
/// [`STATUS_TIMEOUT`].
///
/// # Errors
/// A pid file cannot be read.
pub async fn status(testnet: &Testnet) -> Result<Vec<NodeReport>, FileError> {
    TestnetMonitor::new(testnet.clone()).query_all(STATUS_TIMEOUT).await
}

/// Queries all nodes and the ring once. Takes at most twice [`STATUS_TIMEOUT`].
///
/// # Errors
/// See [`TestnetMonitor::snapshot`].
pub async fn snapshot(testnet: &Testnet) -> Result<TestnetSnapshot, TestnetOpenError> {
    TestnetMonitor::new(testnet.clone()).snapshot(STATUS_TIMEOUT).await
}

/// Returns the newest view that any node reports. Takes at most twice [`STATUS_TIMEOUT`].
///
/// # Errors
/// As [`status`].
pub(crate) async fn ring(testnet: &Testnet) -> Result<Option<Arc<View>>, FileError> {
    let mut monitor = TestnetMonitor::new(testnet.clone());
    let reports = monitor.query_all(STATUS_TIMEOUT).await?;
    monitor.refresh_view(&reports, STATUS_TIMEOUT).await;
    Ok(monitor.view)
}

/// Queries a testnet repeatedly over persistent connections.
pub struct TestnetMonitor {
    testnet: Testnet,
    /// `None` until the probe can be opened. No node can be running without credentials.
    probe: Option<NodeProbe>,
    links: BTreeMap<NodeId, NodeConnection>,
    view: Option<Arc<View>>,
}

/// A connection to one node process. It must be replaced after a restart, when the old one would
/// hang.
#[derive(Clone)]
struct NodeConnection {
    pid: u32,
    link: Arc<Link>,
}

impl TestnetMonitor {
    /// Creates a monitor for the testnet.
    #[must_use]
    pub fn new(testnet: Testnet) -> TestnetMonitor {
        TestnetMonitor { testnet, probe: None, links: BTreeMap::new(), view: None }
    }

    /// Returns the testnet as of the last snapshot.
    #[must_use]
    pub fn testnet(&self) -> &Testnet {
        &self.testnet
    }

    /// Reloads the membership and queries all nodes, with `limit` as the timeout. Stopped nodes
    /// that have left the ring are omitted, and their removal is saved unless another command holds
    /// the lock.
    ///
    /// # Errors
    /// The testnet was removed, or its files cannot be read.
    pub async fn snapshot(&mut self, limit: Duration) -> Result<TestnetSnapshot, TestnetOpenError> {
        if !self.testnet.exists() {
            let name = self.testnet.name().to_owned();
            return Err(StateDirError::Removed { name }.into());
        }
        self.testnet.reload()?;
        let mut reports = self.query_all(limit).await?;
        self.refresh_view(&reports, limit).await;
        let gone = removed_nodes(&reports, self.view.as_deref());
        reports.retain(|report| !gone.contains(&report.node.id));
        if !gone.is_empty()
            && let Ok(_lock) = self.testnet.lock(Duration::ZERO).await
        {
            self.testnet.reload()?;
            gone.into_iter().try_for_each(|node| self.testnet.record_removed(node))?;
        }
        Ok(TestnetSnapshot { reports, view: self.view.clone(), wan: self.testnet.simulated_wan() })
    }

    async fn query_all(&mut self, limit: Duration) -> Result<Vec<NodeReport>, FileError> {
        let probe = self.probe.take().or_else(|| NodeProbe::open(&self.testnet).ok());
        let mut queries = JoinSet::new();
        for node in self.testnet.nodes() {
            let connection = self.links.remove(&node.id);
            queries.spawn(report(node, probe.clone(), connection, limit));
        }
        let mut reports = Vec::new();
        while let Some(joined) = queries.join_next().await {
            let (report, connection) = joined.expect("the status query does not panic")?;
            self.links.extend(connection.map(|connection| (report.node.id, connection)));
            reports.push(report);
        }
        reports.sort_by_key(|report| report.node.id);
        // If a running node did not respond, the credentials may have changed, so reopen the probe.
        let all_responded = reports.iter().all(|report| report.state != TestnetNodeState::Starting);
        self.probe = probe.filter(|_| all_responded);
        Ok(reports)
    }

    /// Fetches the view from the node with the highest epoch, if that is newer than the cached
    /// view.
    async fn refresh_view(&mut self, reports: &[NodeReport], limit: Duration) {
        let epoch = |report: &NodeReport| report.status.as_ref().map(|status| status.epoch);
        let newest = reports.iter().max_by_key(|report| epoch(report));
        let Some((newest, newest_epoch)) = newest.and_then(|report| Some((report, epoch(report)?)))
        else {
            return;
        };
        let is_newer = |view: &Arc<View>| newest_epoch > view.epoch().0;
        if self.view.as_ref().is_none_or(is_newer)
            && let Some(connection) = self.links.get(&newest.node.id)
            && let Ok(Ok(view)) = timeout(limit, probe::view(&connection.link)).await
        {
            self.view = Some(Arc::new(view));
        }
    }
}

/// Returns the nodes that are not running and have been removed from the ring.
fn removed_nodes(reports: &[NodeReport], view: Option<&View>) -> Vec<NodeId> {
    let is_gone = |report: &&NodeReport| {
        matches!(report.state, TestnetNodeState::Stopped | TestnetNodeState::Dead)
            && view.is_some_and(|view| view.removal_epoch(report.node.id).is_some())
    };
    reports.iter().filter(is_gone).map(|report| report.node.id).collect()
}

async fn report(
    node: TestnetNode,
    probe: Option<NodeProbe>,
    connection: Option<NodeConnection>,
    limit: Duration,
) -> Result<(NodeReport, Option<NodeConnection>), FileError> {
    let (state, pid) = match node.condition()? {
        ProcessCondition::Stopped => (TestnetNodeState::Stopped, None),
        ProcessCondition::Dead => (TestnetNodeState::Dead, None),
        ProcessCondition::Paused(process) => (TestnetNodeState::Paused, Some(process.pid)),
        ProcessCondition::Running(process) => (TestnetNodeState::Starting, Some(process.pid)),
    };
    let response = match (state, pid, probe) {
        (TestnetNodeState::Starting, Some(pid), Some(probe)) => {
            timeout(limit, query_node(&node, pid, &probe, connection)).await.ok().flatten()
        }
        _ => None,
    };
    let (status, connection) = response.unzip();
    let is_ready = |status: &NodeStatus| status.starting_reason.is_empty();
    let state = if status.as_ref().is_some_and(is_ready) { TestnetNodeState::Ready } else { state };
    Ok((NodeReport { node, state, pid, status }, connection))
}

/// Queries a node's status. Reconnects if the connection is broken or belongs to an earlier
/// process.
async fn query_node(
    node: &TestnetNode,
    pid: u32,
    probe: &NodeProbe,
    connection: Option<NodeConnection>,
) -> Option<(NodeStatus, NodeConnection)> {
    if let Some(connection) =
        connection.filter(|connection| connection.pid == pid && connection.link.is_open())
        && let Ok(status) = probe::status(&connection.link).await
    {
        return Some((status, connection));
    }
    let link = Arc::new(probe.dial(node).await.ok()?);
    let status = probe::status(&link).await.ok()?;
    Some((status, NodeConnection { pid, link }))
}

/// Timeout of a status request. A local node usually responds within milliseconds, but the machine
/// may be busy.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
