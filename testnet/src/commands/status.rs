//! `atoll testnet status`: prints one line per node, once or every second.
//!
//! `atoll_testnet` evaluates the cluster's health; this module formats it.

use std::time::Duration;

use atoll_cli::{
    exit::{CliError, CliResult, Exit},
    output::{self, ColoredCell, OutputFormat, object, unless_empty},
    stdio,
};
use atoll_client::{NodeId, NodeStatus};
use clap::Args;
use comfy_table::Color;
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use super::TestnetNameArg;
use crate::{
    NodeConnectivity, NodeProblem, NodeReport, STATUS_TIMEOUT, StateDir, Testnet, TestnetMonitor,
    TestnetNodeState, TestnetSnapshot,
};

/// Arguments of `testnet status`.
#[derive(Args, Debug)]
#[command(after_help = "\
SHARE       the node's share of all partition replicas
KEYS        stored records, including tombstones
HINTS       hinted writes stored for other nodes
REPAIR LAG  longest time since one of its partitions was in sync with all other owners
NET         links to other running nodes: ok, slow (20 ms or more above --rtt) or cut

Exits with 0 if all nodes are up and none is cut off, recovering or read-only; otherwise with 5.
This command shows local processes. See `atoll status` for details of each node, and
`atoll console` for a live view of the ring.")]
pub struct TestnetStatusArgs {
    /// Refresh every second until Ctrl-C
    #[arg(long)]
    watch: bool,

    /// List all testnets instead, one per line
    #[arg(long, conflicts_with = "watch")]
    all: bool,

    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Runs the command.
pub async fn run(
    args: TestnetStatusArgs,
    state_dir: &StateDir,
    format: OutputFormat,
) -> CliResult<()> {
    if args.all {
        return super::show::list(state_dir, format);
    }
    let testnet = args.testnet.open(state_dir)?;
    let mut monitor = TestnetMonitor::new(testnet);
    if args.watch {
        return watch(&mut monitor, format).await;
    }
    let snapshot = monitor.snapshot(STATUS_TIMEOUT).await?;
    print!("{}", text(monitor.testnet(), &snapshot, format));
    if snapshot.is_healthy() { Ok(()) } else { Err(CliError::silent(Exit::Degraded)) }
}

/// Prints the status every second, in place on a terminal. Ends on Ctrl-C, when the testnet is
/// removed or when stdout is closed.
async fn watch(monitor: &mut TestnetMonitor, format: OutputFormat) -> CliResult<()> {
    let redraws = format == OutputFormat::Table && stdio::is_terminal();
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_first = true;
    loop {
        ticks.tick().await;
        let snapshot = monitor.snapshot(STATUS_TIMEOUT).await?;
        let mut rendered = text(monitor.testnet(), &snapshot, format);
        if redraws {
            let health = if snapshot.is_healthy() { "healthy" } else { "degraded" };
            rendered.push_str(&format!("\n{health}; refreshing every second, Ctrl-C to quit\n"));
        } else if format == OutputFormat::Table && !is_first {
            rendered.insert(0, '\n');
        }
        if redraws {
            stdio::clear_screen();
        }
        print!("{rendered}");
        if !stdio::is_open().await {
            return Ok(());
        }
        is_first = false;
    }
}

fn text(testnet: &Testnet, snapshot: &TestnetSnapshot, format: OutputFormat) -> String {
    match format {
        OutputFormat::Json => output::json_text(&object! {
            schema: "atoll.testnet-status/v1",
            name: testnet.name(),
            directory: testnet.dir(),
            profile: testnet.profile(),
            // All nodes are up.
            up: snapshot.reports.iter().all(|report| report.state == TestnetNodeState::Ready),
            // All nodes are up and have no problems; matches the exit code.
            healthy: snapshot.is_healthy(),
            nodes: documents(snapshot),
        }),
        OutputFormat::Table | OutputFormat::Plain => table(snapshot, format),
    }
}

/// The position of the column that only a testnet with several datacenters has.
const DATACENTER_COLUMN: usize = 3;

/// Formats the table of nodes.
pub fn table(snapshot: &TestnetSnapshot, format: OutputFormat) -> String {
    let rows: Vec<Vec<ColoredCell>> =
        snapshot.reports.iter().map(|report| row(snapshot, report)).collect();
    let mut headings = vec![
        "NODE",
        "STATE",
        "ADDRESS",
        "ZONE",
        "SHARE",
        "KEYS",
        "HINTS",
        "REPAIR LAG",
        "NET",
        "EPOCH",
        "UPTIME",
        "RSS",
    ];
    if snapshot.has_several_datacenters() {
        headings.insert(DATACENTER_COLUMN, "DATACENTER");
    }
    output::render_colored(format, &headings, rows)
}

fn row(snapshot: &TestnetSnapshot, report: &NodeReport) -> Vec<ColoredCell> {
    let node = &report.node;
    let (state, color) = state(snapshot, report);
    let mut row = vec![
        node.id.to_string().into(),
        color.cell(state),
        node.address.to_string().into(),
        node.zone.clone().into(),
        snapshot
            .share(node.id)
            .map_or("-".into(), |share| format!("{:.1} %", share * 100.0))
            .into(),
    ];
    if snapshot.has_several_datacenters() {
        row.insert(DATACENTER_COLUMN, node.datacenter.to_string().into());
    }
    let Some(status) = &report.status else {
        row.extend((0..7).map(|_| "-".into()));
        return row;
    };
    row.extend([
        status.keys.to_string().into(),
        match status.hints {
            0 => "0".into(),
            hints => StatusColor::Warning.cell(hints.to_string()),
        },
        format_lag(status.compared_ms_ago).into(),
        snapshot.connectivity(node.id).map_or("-".into(), |net| {
            let (label, color) = describe_connectivity(&net);
            color.cell(label)
        }),
        status.epoch.to_string().into(),
        humantime::format_duration(Duration::from_secs(status.uptime_ms / 1000)).to_string().into(),
        format!("{} MiB", status.resident_bytes.div_ceil(1 << 20)).into(),
    ]);
    row
}

/// The color class of a status value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusColor {
    /// Healthy.
    Good,
    /// Degraded.
    Warning,
    /// Failed.
    Bad,
    /// Intentionally stopped or not relevant.
    Inactive,
}

impl StatusColor {
    fn color(self) -> Color {
        match self {
            StatusColor::Good => Color::Green,
            StatusColor::Warning => Color::Yellow,
            StatusColor::Bad => Color::Red,
            StatusColor::Inactive => Color::DarkGrey,
        }
    }

    fn cell(self, label: String) -> ColoredCell {
        ColoredCell::new(label, Some(self.color()))
    }
}

/// Returns the state label of a node, prefixed with a symbol for terminals without color.
pub fn state(snapshot: &TestnetSnapshot, report: &NodeReport) -> (String, StatusColor) {
    let problems = snapshot.problems(report);
    let mut label = format!("{} {}", symbol(report.state), report.state.as_str());
    for problem in &problems {
        match problem {
            NodeProblem::Recovering => label.push_str(", recovering"),
            NodeProblem::ReadOnly => label.push_str(", read-only"),
            // shown by the state and in the NET column
            NodeProblem::NotReady | NodeProblem::Cut => {}
        }
    }
    let color = match report.state {
        TestnetNodeState::Ready if problems.is_empty() || problems == [NodeProblem::Cut] => {
            StatusColor::Good
        }
        TestnetNodeState::Ready | TestnetNodeState::Starting | TestnetNodeState::Paused => {
            StatusColor::Warning
        }
        TestnetNodeState::Stopped => StatusColor::Inactive,
        TestnetNodeState::Dead => StatusColor::Bad,
    };
    (label, color)
}

fn symbol(state: TestnetNodeState) -> char {
    match state {
        TestnetNodeState::Ready => '●',
        TestnetNodeState::Starting => '◐',
        TestnetNodeState::Paused => '‖',
        TestnetNodeState::Stopped => '○',
        TestnetNodeState::Dead => '✗',
    }
}

/// Formats the repair lag in seconds, rounded up so that it is never understated.
pub fn format_lag(compared_ms_ago: u64) -> String {
    match compared_ms_ago {
        u64::MAX => "not yet".into(),
        ms => format!("{} s", ms.div_ceil(1000)),
    }
}

/// Describes a node's connectivity.
pub fn describe_connectivity(net: &NodeConnectivity) -> (String, StatusColor) {
    let cut = net.cut.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    let slow = match net.slow.iter().map(|(_, micros)| micros / 1000).max() {
        Some(max_ms) if net.slow.len() > 1 && net.slow.len() == net.connected => {
            format!("all, up to {max_ms} ms")
        }
        _ => {
            let entries =
                net.slow.iter().map(|(node, micros)| format!("{node} {} ms", micros / 1000));
            entries.collect::<Vec<_>>().join(", ")
        }
    };
    match (cut.is_empty(), slow.is_empty()) {
        (true, true) => ("ok".into(), StatusColor::Good),
        (true, false) => (format!("slow to {slow}"), StatusColor::Warning),
        (false, _) if net.connected == 0 => ("cut from all".into(), StatusColor::Bad),
        (false, true) => (format!("cut from {cut}"), StatusColor::Bad),
        (false, false) => (format!("cut from {cut}; slow to {slow}"), StatusColor::Bad),
    }
}

/// Returns the JSON form of the nodes. Fields that a node reports itself are absent if it did not
/// respond.
pub fn documents(snapshot: &TestnetSnapshot) -> Vec<impl Serialize> {
    let documents = snapshot.reports.iter().map(|report| {
        let node = &report.node;
        let reported = report.status.as_ref().map(status_document);
        object! {
            node: node.id.to_string(),
            state: report.state.as_str(),
            ?pid: report.pid,
            address: node.address.to_string(),
            datacenter: node.datacenter,
            zone: node.zone.clone(),
            log: node.log(),
            // The node's share of all partition replicas, from 0 to 1.
            ?ring_share: snapshot.share(node.id),
            ?net: snapshot.connectivity(node.id).as_ref().map(net_document),
            ..reported,
        }
    });
    documents.collect()
}

fn status_document(status: &NodeStatus) -> impl Serialize {
    object! {
        epoch: status.epoch,
        keys: status.keys,
        hints: status.hints,
        incarnation: status.incarnation,
        // The condition that the node is waiting for before it serves requests.
        ?starting: unless_empty(&status.starting_reason),
        unverified_partitions: status.unverified_partitions,
        unverified_keys: status.unverified_keys,
        quarantined_ranges: status.quarantined_ranges,
        ?read_only: unless_empty(&status.read_only),
        // Absent if some partition has not been compared since startup.
        ?compared_ms_ago: Some(status.compared_ms_ago).filter(|ms| *ms != u64::MAX),
        uptime_ms: status.uptime_ms,
        resident_bytes: status.resident_bytes,
    }
}

fn net_document(net: &NodeConnectivity) -> impl Serialize + use<> {
    let slow = net.slow.iter().map(|(node, micros)| {
        object! {
            node: node.to_string(),
            round_trip_ms: f64::from(*micros) / 1000.0,
        }
    });
    object! {
        state: match (net.cut.is_empty(), net.slow.is_empty()) {
            (false, _) => "cut",
            (true, false) => "slow",
            (true, true) => "ok",
        },
        cut_from: net.cut.iter().map(ToString::to_string).collect::<Vec<_>>(),
        slow: slow.collect::<Vec<_>>(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connectivity_has_expected_label_and_color() {
        let two = || vec![NodeId(2), NodeId(4)];
        let slow = || vec![(NodeId(3), 41_700)];
        let cases = [
            (
                NodeConnectivity { connected: 4, ..NodeConnectivity::default() },
                "ok",
                StatusColor::Good,
            ),
            (
                NodeConnectivity { slow: slow(), connected: 4, ..NodeConnectivity::default() },
                "slow to n3 41 ms",
                StatusColor::Warning,
            ),
            (
                NodeConnectivity {
                    slow: vec![(NodeId(2), 70_000), (NodeId(3), 99_900)],
                    cut: vec![],
                    connected: 2,
                },
                "slow to all, up to 99 ms",
                StatusColor::Warning,
            ),
            (
                NodeConnectivity { cut: two(), connected: 2, ..NodeConnectivity::default() },
                "cut from n2, n4",
                StatusColor::Bad,
            ),
            (
                NodeConnectivity { cut: two(), ..NodeConnectivity::default() },
                "cut from all",
                StatusColor::Bad,
            ),
            (
                NodeConnectivity { cut: two(), slow: slow(), connected: 2 },
                "cut from n2, n4; slow to n3 41 ms",
                StatusColor::Bad,
            ),
        ];
        for (net, label, color) in cases {
            assert_eq!(describe_connectivity(&net), (label.to_owned(), color));
        }
    }

    #[test]
    fn repair_lag_is_rounded_up() {
        let formatted = [0, 1, 1000, 1001, u64::MAX].map(format_lag);
        assert_eq!(formatted, ["0 s", "1 s", "1 s", "2 s", "not yet"]);
    }
}
