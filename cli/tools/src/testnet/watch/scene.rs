//! The content of the dashboard, independent of the screen size.
//!
//! A scene is rebuilt for each frame as a pure function of the latest snapshots.

use std::time::Duration;

use atoll_client::NodeId;
use atoll_testnet::{LinkStatus, NodeReport, TestnetNodeState, TestnetSnapshot};

use super::{
    rates::{RequestRates, SnapshotHistory},
    ring::RingDiagram,
};
use crate::testnet::status::{self, StatusColor};

/// The content of one frame.
pub struct DashboardScene {
    pub name: String,
    pub overall_health: (String, StatusColor),
    pub epoch: Option<u64>,
    pub nodes: Vec<NodeRow>,
    /// Index of the selected node.
    pub selected: usize,
    pub ring: Option<RingDiagram>,
    /// The link matrix. Row `i` holds the links as observed by node `i`.
    pub links: Vec<Vec<LinkDisplay>>,
    pub load: ClusterLoad,
    /// The progress or result of the last action.
    pub message: Option<(String, StatusColor)>,
}

/// One node.
pub struct NodeRow {
    pub id: NodeId,
    pub state: (String, StatusColor),
    pub address: String,
    /// `None` if all nodes are in one datacenter.
    pub datacenter: Option<String>,
    pub zone: String,
    pub share: Option<f64>,
    pub net: Option<(String, StatusColor)>,
    pub rates: Option<RequestRates>,
    /// `None` if the node did not respond.
    pub stats: Option<ReportedStats>,
}

/// Statistics that a node reports about itself.
pub struct ReportedStats {
    pub keys: u64,
    pub hints: u64,
    pub lag: String,
    pub epoch: u64,
    pub uptime: Duration,
    pub resident_bytes: u64,
}

/// One cell of the link matrix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkDisplay {
    /// The same node.
    Itself,
    /// Connected, with the round-trip time in microseconds (0 if not measured yet).
    Connected { micros: u32, is_slow: bool },
    /// Both nodes are ready but cannot reach each other.
    Cut,
    /// The state is unknown, e.g. because one of the nodes is not ready.
    Unknown,
}

/// The load on all nodes together.
pub struct ClusterLoad {
    pub rates: RequestRates,
    /// Gets per second at each snapshot.
    pub reads: Vec<f64>,
    /// Puts and deletes per second at each snapshot.
    pub writes: Vec<f64>,
    pub hints: u64,
}

impl DashboardScene {
    /// Builds the scene from the latest snapshot. Before the first snapshot it has only the name.
    pub fn new(
        name: &str,
        history: &SnapshotHistory,
        selected: Option<NodeId>,
        message: Option<(String, StatusColor)>,
    ) -> DashboardScene {
        let empty_snapshot = TestnetSnapshot::default();
        let snapshot = history.latest().unwrap_or(&empty_snapshot);
        let nodes: Vec<NodeRow> =
            snapshot.reports.iter().map(|report| NodeRow::new(snapshot, report, history)).collect();
        let hints =
            nodes.iter().filter_map(|node| node.stats.as_ref()).map(|stats| stats.hints).sum();
        DashboardScene {
            name: name.to_owned(),
            overall_health: overall_health(snapshot),
            epoch: snapshot.view.as_ref().map(|view| view.epoch().0),
            selected: nodes.iter().position(|node| Some(node.id) == selected).unwrap_or(0),
            nodes,
            ring: RingDiagram::from_snapshot(snapshot),
            links: links(snapshot),
            load: ClusterLoad {
                rates: history.total(),
                reads: history.series(|rates| rates.reads.rate),
                writes: history.series(|rates| rates.writes.rate),
                hints,
            },
            message,
        }
    }
}

impl NodeRow {
    fn new(snapshot: &TestnetSnapshot, report: &NodeReport, history: &SnapshotHistory) -> NodeRow {
        let node = &report.node;
        NodeRow {
            id: node.id,
            state: status::state(snapshot, report),
            address: node.address.to_string(),
            datacenter: snapshot.has_several_datacenters().then(|| node.datacenter.to_string()),
            zone: node.zone.clone(),
            share: snapshot.share(node.id),
            net: snapshot.connectivity(node.id).map(|net| status::describe_connectivity(&net)),
            rates: history.rates(node.id),
            stats: report.status.as_ref().map(|status| ReportedStats {
                keys: status.keys,
                hints: status.hints,
                lag: status::format_lag(status.compared_ms_ago),
                epoch: status.epoch,
                uptime: Duration::from_secs(status.uptime_ms / 1000),
                resident_bytes: status.resident_bytes,
            }),
        }
    }
}

fn overall_health(snapshot: &TestnetSnapshot) -> (String, StatusColor) {
    let unhealthy =
        snapshot.reports.iter().filter(|report| !snapshot.problems(report).is_empty()).count();
    match (snapshot.reports.is_empty(), unhealthy) {
        (true, _) => ("loading".into(), StatusColor::Inactive),
        (false, 0) => ("healthy".into(), StatusColor::Good),
        (false, unhealthy) => {
            (format!("degraded: {unhealthy} of {} nodes", snapshot.reports.len()), StatusColor::Bad)
        }
    }
}

fn links(snapshot: &TestnetSnapshot) -> Vec<Vec<LinkDisplay>> {
    let is_ready = |report: &NodeReport| report.state == TestnetNodeState::Ready;
    let link = |observer: &NodeReport, other: &NodeReport| {
        if observer.node.id == other.node.id {
            return LinkDisplay::Itself;
        }
        match snapshot.link_status(observer.node.id, other.node.id) {
            _ if !is_ready(observer) || !is_ready(other) => LinkDisplay::Unknown,
            LinkStatus::Healthy { micros } => LinkDisplay::Connected { micros, is_slow: false },
            LinkStatus::Slow { micros } => LinkDisplay::Connected { micros, is_slow: true },
            LinkStatus::Down { .. } => LinkDisplay::Cut,
            LinkStatus::Unknown => LinkDisplay::Unknown,
        }
    };
    let row = |observer| snapshot.reports.iter().map(|other| link(observer, other)).collect();
    snapshot.reports.iter().map(row).collect()
}
