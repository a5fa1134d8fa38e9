//! `atoll testnet status`: prints one line per node, once or every second.
//!
//! The `status` module evaluates the cluster's health; this module formats it.

use std::time::Duration;

use atoll_cli::{
    Report,
    exit::{CliResult, Exit},
    terminal::{
        output::{self, OutputFormat, object},
        stdio,
    },
};
use atoll_output::status::{ownership, status_document};
use clap::Args;
use itertools::Itertools;
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use super::TestnetNameArg;
use crate::{
    StateDir, Testnet, readiness,
    status::{NodeConnectivity, NodeReport, TestnetNodeState, TestnetSnapshot, snapshot},
};

/// Arguments of `testnet status`.
#[derive(Args)]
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

    /// First wait until all replicas have every earlier write; exits with 5 if a node is not
    /// running or the time passes [default: 3m]
    #[arg(long, value_name = "TIME", num_args = 0..=1, value_parser = humantime::parse_duration, conflicts_with_all = ["watch", "all"])]
    wait: Option<Option<Duration>>,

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
) -> CliResult<Report> {
    if args.all {
        return super::show::list(state_dir, format);
    }
    let mut testnet = args.testnet.open(state_dir)?;
    if args.watch {
        return watch(&mut testnet, format).await;
    }
    if let Some(limit) = args.wait {
        snapshot(&mut testnet).await?; // forgets the nodes that have left the ring
        readiness::wait_for_convergence(&testnet, limit.unwrap_or(readiness::CONVERGENCE_TIMEOUT))
            .await?;
    }
    let snapshot = snapshot(&mut testnet).await?;
    print!("{}", text(&testnet, &snapshot, format));
    Ok(Report::default().exit_unless(args.wait.is_some() || snapshot.is_healthy(), Exit::Degraded))
}

/// Prints the status every second, in place on a terminal. Ends on Ctrl-C, when the testnet is
/// removed or when stdout is closed.
async fn watch(testnet: &mut Testnet, format: OutputFormat) -> CliResult<Report> {
    let redraws = format == OutputFormat::Table && stdio::is_terminal();
    let mut ticks = interval(Duration::from_secs(1));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_first = true;
    loop {
        ticks.tick().await;
        let snapshot = snapshot(testnet).await?;
        let mut rendered = text(testnet, &snapshot, format);
        if redraws {
            let health = if snapshot.is_healthy() { "healthy" } else { "degraded" };
            rendered.push_str(&format!("\n{health}; refreshing every second, Ctrl-C to quit\n"));
            stdio::clear_screen();
        } else if format == OutputFormat::Table && !is_first {
            rendered.insert(0, '\n');
        }
        print!("{rendered}");
        if !stdio::is_open().await {
            return Ok(Report::default());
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
            gateways: testnet.gateway_documents(),
        }),
        OutputFormat::Table | OutputFormat::Plain => table(snapshot, format),
    }
}

/// The text of a table cell and the escape sequence of its color, which may be empty.
type Cell = (String, &'static str);

const GREEN: &str = "\x1b[32m";
const YELLOW: &str = "\x1b[33m";
const RED: &str = "\x1b[31m";
const GREY: &str = "\x1b[90m";

/// The position of the column that only a testnet with several datacenters has.
const DATACENTER_COLUMN: usize = 3;

/// Formats the table of nodes.
pub fn table(snapshot: &TestnetSnapshot, format: OutputFormat) -> String {
    let mut headings = vec!["NODE", "STATE", "ADDRESS", "DATACENTER", "ZONE", "SHARE"];
    headings.extend(["KEYS", "HINTS", "REPAIR LAG", "NET", "EPOCH", "UPTIME", "RSS"]);
    let mut rows = with_shares(snapshot).map(|(it, share)| row(it, share)).collect_vec();
    if snapshot.reports.iter().map(|report| report.node.datacenter).all_equal() {
        headings.remove(DATACENTER_COLUMN);
        rows.iter_mut().for_each(|row| drop(row.remove(DATACENTER_COLUMN)));
    }
    let texts = rows.iter().map(|row| row.iter().map(|(text, _)| text.clone()).collect());
    let table = output::render(format, &headings, &texts.collect_vec());
    if format != OutputFormat::Table {
        return table;
    }
    // The colors are added after the layout, in which they would count as characters.
    let cells = std::iter::once(&[][..]).chain(rows.iter().map(Vec::as_slice));
    table.lines().zip(cells).map(|(line, cells)| colored(line, cells)).collect()
}

/// Colors the cells in their line of the table.
fn colored(mut line: &str, cells: &[Cell]) -> String {
    let mut result = String::new();
    for (text, color) in cells {
        let Some((padding, rest)) = line.split_once(text) else { break };
        result += &format!("{padding}{color}{text}\x1b[0m");
        line = rest;
    }
    result + line + "\n"
}

/// Returns each node with its fraction of all partition replicas, if the view is known.
fn with_shares(snapshot: &TestnetSnapshot) -> impl Iterator<Item = (&NodeReport, Option<f64>)> {
    let owned = snapshot.view.as_ref().map(ownership);
    snapshot.reports.iter().map(move |report| {
        (report, owned.as_ref().map(|all| all.get(&report.node.id).map_or(0.0, |it| it.share)))
    })
}

fn row(report: &NodeReport, share: Option<f64>) -> Vec<Cell> {
    let plain = |text: String| (text, "");
    let node = &report.node;
    let share = share.map_or("-".into(), |share| format!("{:.1} %", share * 100.0));
    let mut row = vec![plain(node.id.to_string()), state(report)];
    row.extend(
        output::cells![node.address, node.datacenter, node.zone, share].into_iter().map(plain),
    );
    let Some(status) = &report.status else {
        row.extend(vec![plain("-".into()); 7]);
        return row;
    };
    let uptime = humantime::format_duration(Duration::from_secs(status.uptime_ms / 1000));
    row.extend([
        plain(status.keys.to_string()),
        (status.hints.to_string(), if status.hints > 0 { YELLOW } else { "" }),
        plain(format_lag(status.compared_ms_ago)),
        report.net.as_ref().map_or(plain("-".into()), describe_connectivity),
        plain(status.epoch.to_string()),
        plain(uptime.to_string()),
        plain(format!("{} MiB", status.resident_bytes.div_ceil(1 << 20))),
    ]);
    row
}

/// Returns the state label of a node, prefixed with a symbol for terminals without color.
fn state(report: &NodeReport) -> Cell {
    let problems = report.problems();
    let (symbol, color) = match report.state {
        TestnetNodeState::Ready => ('●', if problems.is_empty() { GREEN } else { YELLOW }),
        TestnetNodeState::Starting => ('◐', YELLOW),
        TestnetNodeState::Paused => ('‖', YELLOW),
        TestnetNodeState::Stopped => ('○', GREY),
        TestnetNodeState::Dead => ('✗', RED),
    };
    let labels = [vec![report.state.as_str()], problems].concat();
    (format!("{symbol} {}", labels.join(", ")), color)
}

/// Formats the repair lag in seconds, rounded up so that it is never understated.
fn format_lag(compared_ms_ago: u64) -> String {
    match compared_ms_ago {
        u64::MAX => "not yet".into(),
        ms => format!("{} s", ms.div_ceil(1000)),
    }
}

/// Describes a node's connectivity.
fn describe_connectivity(net: &NodeConnectivity) -> Cell {
    let cut = output::list(&net.cut);
    let slow = match net.slow.iter().map(|(_, micros)| micros / 1000).max() {
        Some(max_ms) if net.slow.len() > 1 && net.slow.len() == net.connected => {
            format!("all, up to {max_ms} ms")
        }
        _ => output::list(
            net.slow.iter().map(|(node, micros)| format!("{node} {} ms", micros / 1000)),
        ),
    };
    match (cut.is_empty(), slow.is_empty()) {
        (true, true) => ("ok".into(), GREEN),
        (true, false) => (format!("slow to {slow}"), YELLOW),
        (false, _) if net.connected == 0 => ("cut from all".into(), RED),
        (false, true) => (format!("cut from {cut}"), RED),
        (false, false) => (format!("cut from {cut}; slow to {slow}"), RED),
    }
}

/// Returns the JSON form of the nodes. A node that responds also has the fields of its `status`
/// object in `atoll status`.
pub fn documents(snapshot: &TestnetSnapshot) -> Vec<impl Serialize> {
    let documents = with_shares(snapshot).map(|(report, share)| {
        let node = &report.node;
        let reported = report.status.as_ref().map(status_document);
        object! {
            node: node.id.to_string(),
            state: report.state.as_str(),
            ?pid: report.pid,
            address: node.address,
            datacenter: node.datacenter,
            zone: node.zone.clone(),
            log: node.log(),
            // The node's share of all partition replicas, from 0 to 1.
            ?ring_share: share,
            ?net: report.net.as_ref().map(net_document),
            ..reported,
        }
    });
    documents.collect()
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
        cut_from: output::strings(&net.cut),
        slow: slow.collect_vec(),
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::NodeId;

    use super::*;

    #[test]
    fn connectivity_has_expected_label_and_color() {
        let two = || vec![NodeId(2), NodeId(4)];
        let slow = || vec![(NodeId(3), 41_700)];
        let cases = [
            (NodeConnectivity { connected: 4, ..NodeConnectivity::default() }, "ok", GREEN),
            (
                NodeConnectivity { slow: slow(), connected: 4, ..NodeConnectivity::default() },
                "slow to n3 41 ms",
                YELLOW,
            ),
            (
                NodeConnectivity {
                    slow: vec![(NodeId(2), 70_000), (NodeId(3), 99_900)],
                    cut: vec![],
                    connected: 2,
                },
                "slow to all, up to 99 ms",
                YELLOW,
            ),
            (
                NodeConnectivity { cut: two(), connected: 2, ..NodeConnectivity::default() },
                "cut from n2, n4",
                RED,
            ),
            (NodeConnectivity { cut: two(), ..NodeConnectivity::default() }, "cut from all", RED),
            (
                NodeConnectivity { cut: two(), slow: slow(), connected: 2 },
                "cut from n2, n4; slow to n3 41 ms",
                RED,
            ),
        ];
        for (net, label, color) in cases {
            assert_eq!(describe_connectivity(&net), (label.to_owned(), color));
        }
    }

    #[test]
    fn color_is_applied_to_the_right_one_of_two_equal_cells() {
        let cells = [("n1".into(), ""), ("1".into(), ""), ("1".into(), YELLOW)];
        assert_eq!(colored("n1  1  1", &cells), "n1\x1b[0m  1\x1b[0m  \x1b[33m1\x1b[0m\n");
    }

    #[test]
    fn repair_lag_is_rounded_up() {
        let formatted = [0, 1, 1000, 1001, u64::MAX].map(format_lag);
        assert_eq!(formatted, ["0 s", "1 s", "1 s", "2 s", "not yet"]);
    }
}
