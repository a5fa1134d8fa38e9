//! `atoll repair`: shows the anti-entropy status and triggers repairs.
//!
//! Owners compare their data continuously in the background. `status` reports the progress, and
//! `run` schedules a comparison with top priority and waits for it. A partition is in sync once one
//! owner has compared itself with all the others and repaired any differences.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::IsTerminal as _,
    time::{Duration, Instant},
};

use atoll_client::{Client, ErrorCode, NodeId, PartitionRepair, View};
use atoll_ring::Partition;
use atoll_wire::millis_u64;
use clap::{Args, Subcommand};
use itertools::Itertools;
use serde::Serialize;

use crate::{
    CliError, CliResult, Context, Exit, Report,
    admin::{
        change::{
            NODE_TIMEOUT,
            watch::{PRINT_INTERVAL, ProgressLine},
        },
        debug::check_partition,
        residual,
    },
    cells, object,
    terminal::{
        failure::operator_error,
        output::{self, OutputFormat},
    },
};

/// Show anti-entropy status or run a repair.
#[derive(Subcommand)]
pub enum RepairCommand {
    /// Show when each partition was last in sync and how many keys were repaired
    Status(RepairStatusArgs),
    /// Run anti-entropy now and wait for it to finish
    Run(RepairRunArgs),
}

/// The arguments of `atoll repair status`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll repair status
  atoll repair status --all           list every partition
  atoll repair status -o json

Counts are since the start of each node. Exits with 5 if a node is unreachable. Requires an operator
certificate, which testnet profiles include.")]
pub struct RepairStatusArgs {
    /// List every partition, not only those with repaired or pending keys
    #[arg(long)]
    all: bool,
}

/// The arguments of `atoll repair run`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll repair run                    repair all partitions on all nodes
  atoll repair run 307                repair one partition (see `atoll ring lookup KEY`)
  atoll repair run 307 --accept-loss  make keys readable again whose replicas are all corrupt
  atoll repair run --accept-loss      serve what remains after a restore or a loss of nodes

Running a repair is optional: every partition is compared automatically about every ten seconds.
Exits with 5 if some partitions could not be compared on all their owners. Requires an operator
certificate, which testnet profiles include.")]
pub struct RepairRunArgs {
    /// Partition number, starting at 0 [default: all partitions]
    partition: Option<u32>,

    /// Accept data loss and treat the remaining data as authoritative. Applies to keys whose
    /// replicas are all corrupt, emptied or dead, and to strong keys that have lost a majority.
    /// These keys become available again, and data held only by the lost replicas is lost
    /// permanently. Restarted nodes stop waiting for unreachable nodes to verify their disks
    #[arg(long)]
    accept_loss: bool,

    /// Maximum time to wait for the repair; restored nodes first verify their data for a minute
    #[arg(long, value_name = "DURATION", default_value = "3m", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// The interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A healthy cluster compares every partition within this time.
const RECENT_MS: u64 = 12_000;

#[derive(Serialize)]
struct PartitionDocument {
    partition: u16,
    owners: Vec<String>,
    /// Milliseconds since all owners were last in sync, or `None` if they have not been since
    /// startup.
    agreed_ms_ago: Option<u64>,
    keys_repaired: u64,
    bytes: u64,
    backlog: u64,
    /// The owners whose data for this partition is unverified.
    unverified: Vec<String>,
}

/// Runs the command.
pub async fn run(command: RepairCommand, cx: &Context) -> CliResult<Report> {
    let client = cx.connect().await?;
    match command {
        RepairCommand::Status(args) => status(&client, &args, cx.format).await,
        RepairCommand::Run(args) => run_now(&client, &args).await,
    }
}

async fn status(
    client: &Client,
    args: &RepairStatusArgs,
    format: OutputFormat,
) -> CliResult<Report> {
    let view = client.view();
    let report = RepairSnapshot::fetch(client, &view.member_ids().collect_vec()).await?;
    let documents =
        view.partitions().all().map(|partition| report.document(&view, partition)).collect_vec();
    let lag = documents.iter().try_fold(0, |lag, entry| entry.agreed_ms_ago.map(|ms| ms.max(lag)));
    let sum = |extract: fn(&PartitionDocument) -> u64| documents.iter().map(extract).sum::<u64>();
    let keys = sum(|entry| entry.keys_repaired);
    let backlog = sum(|entry| entry.backlog);
    let unreachable = report.unreachable_messages();
    let responding = report.by_node.keys().copied().collect_vec();
    let gc_warning = residual::gc_delay_warning(client, &responding).await;
    let document = object! {
        schema: "atoll.repair/v1",
        cluster: view.cluster(),
        // every partition was in sync within this time; null if some have not been since startup
        lag_ms: lag,
        keys_repaired: keys, bytes: sum(|entry| entry.bytes), backlog,
        unreachable: &unreachable,
        ?gc_warning: gc_warning.as_ref(),
        partitions: &documents,
    };
    let lists_all = args.all || format == OutputFormat::Plain;
    let listed =
        documents.iter().filter(|entry| lists_all || entry.keys_repaired > 0 || entry.backlog > 0);
    let unreachable_nodes = report.unreachable.keys().map(NodeId::to_string).collect();
    let mut footer = state_lines(&documents, &unreachable_nodes);
    footer.push(summary_line(lag, keys, backlog));
    footer.extend(gc_warning.clone());
    let footer = footer.join("\n");
    let headings =
        ["PARTITION", "OWNERS", "LAST IN SYNC", "REPAIRED", "BYTES", "BACKLOG", "UNVERIFIED"];
    Ok(Report::table(&document, &headings, listed.map(row), &footer)
        .without_empty_table()
        .warnings(unreachable.iter().filter(|_| format == OutputFormat::Table))
        .exit_unless(unreachable.is_empty(), Exit::Degraded))
}

async fn run_now(client: &Client, args: &RepairRunArgs) -> CliResult<Report> {
    let view = client.view();
    let single = args.partition.map(|number| check_partition(&view, number)).transpose()?;
    let (selected, nodes) = match single {
        Some(partition) => (vec![partition], view.owners(partition).all()),
        None => (view.partitions().all().collect(), view.member_ids().collect()),
    };
    let before = RepairSnapshot::fetch(client, &nodes).await?;
    let started_at = Instant::now();
    for node in before.by_node.keys() {
        let number = single.map(|partition| partition.0);
        client
            .repair_run(*node, number, args.accept_loss, NODE_TIMEOUT)
            .await
            .map_err(|error| operator_error("repair", &error))?;
    }
    let is_comparable = |partition: &Partition| {
        let owners = view.owners(*partition).all();
        !owners.iter().any(|owner| before.unreachable.contains_key(owner))
    };
    let comparable = selected.iter().copied().filter(is_comparable).collect_vec();
    let mut progress = ProgressLine::default();
    let (compared, repaired) = loop {
        let polled_at = started_at.elapsed();
        let report = RepairSnapshot::fetch(client, &nodes).await?;
        let since = millis_u64(polled_at);
        let is_compared = |partition: &&Partition| {
            report.in_sync_ms_ago(**partition).is_some_and(|ms| ms <= since)
        };
        let compared = comparable.iter().filter(is_compared).count();
        let repaired =
            report.keys_repaired(&selected).saturating_sub(before.keys_repaired(&selected));
        if std::io::stderr().is_terminal() || polled_at >= PRINT_INTERVAL {
            let all = comparable.len();
            progress.update(&format!(
                "compared {compared} of {all} partitions, {repaired} keys repaired"
            ));
        }
        if compared == comparable.len() || started_at.elapsed() >= args.timeout {
            break (compared, repaired);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    progress.clear();
    let elapsed = started_at.elapsed();
    let document = object! {
        schema: "atoll.repair-run/v1",
        partitions: selected.len(),
        compared,
        keys_repaired: repaired,
        elapsed_ms: millis_u64(elapsed),
        unreachable: before.unreachable_messages(),
    };
    let accepted = if args.accept_loss { "accepted the loss of unrecoverable data; " } else { "" };
    let summary = format!(
        "{accepted}compared {compared} of {} partitions in {:.1} s; {repaired} keys repaired",
        selected.len(),
        elapsed.as_secs_f64()
    );
    let remaining = selected.len() - compared;
    let reason = if before.unreachable.is_empty() {
        format!("within {}", humantime::format_duration(args.timeout))
    } else {
        format!("with all their owners: {}", before.unreachable_messages().join("; "))
    };
    let message = format!("{remaining} partitions could not be compared {reason}");
    let incomplete = if args.accept_loss && compared == comparable.len() {
        CliError::new(Exit::Degraded, format!("the running nodes accepted the loss, but {message}"))
            .hint("start the unreachable nodes, or remove them with `atoll cluster leave --dead`")
    } else {
        CliError::new(Exit::Degraded, message)
            .hint("run `atoll status` to see which nodes are down or recovering, then retry")
    };
    Ok(Report::new(&document, &summary, &summary).failing((remaining > 0).then_some(incomplete)))
}

/// The repair status reported by each node.
#[derive(Default)]
struct RepairSnapshot {
    by_node: BTreeMap<NodeId, BTreeMap<u16, PartitionRepair>>,
    /// The nodes that did not respond, with the error.
    unreachable: BTreeMap<NodeId, String>,
}

impl RepairSnapshot {
    async fn fetch(client: &Client, nodes: &[NodeId]) -> CliResult<RepairSnapshot> {
        let mut report = RepairSnapshot::default();
        for node in nodes {
            match client.repair_status(*node, NODE_TIMEOUT).await {
                Ok(entries) => {
                    let entries = entries.into_iter().map(|entry| (entry.partition, entry));
                    report.by_node.insert(*node, entries.collect());
                }
                Err(error) if error.code() == Some(ErrorCode::NotPermitted) => {
                    return Err(operator_error("repair", &error));
                }
                Err(error) => drop(report.unreachable.insert(*node, error.reason())),
            }
        }
        if report.by_node.is_empty() {
            let message =
                format!("no node responded: {}", report.unreachable_messages().join("; "));
            return Err(CliError::new(Exit::CannotConnect, message).hint("atoll status"));
        }
        Ok(report)
    }

    fn entries(&self, partition: Partition) -> impl Iterator<Item = (NodeId, &PartitionRepair)> {
        self.by_node
            .iter()
            .filter_map(move |(node, entries)| Some((*node, entries.get(&partition.0)?)))
    }

    /// Returns the time since an owner last found all other owners in sync with it.
    fn in_sync_ms_ago(&self, partition: Partition) -> Option<u64> {
        self.entries(partition)
            .map(|(_, entry)| entry.in_sync_ms_ago)
            .min()
            .filter(|ms| *ms != u64::MAX)
    }

    fn keys_repaired(&self, partitions: &[Partition]) -> u64 {
        let entries = partitions.iter().flat_map(|partition| self.entries(*partition));
        entries.map(|(_, entry)| entry.keys_repaired).sum()
    }

    fn unreachable_messages(&self) -> Vec<String> {
        self.unreachable
            .iter()
            .map(|(node, reason)| format!("{node} is unreachable: {reason}"))
            .collect()
    }

    fn document(&self, view: &View, partition: Partition) -> PartitionDocument {
        let sum = |extract: fn(&PartitionRepair) -> u64| {
            self.entries(partition).map(|(_, entry)| extract(entry)).sum()
        };
        let recovering = self.entries(partition).filter(|(_, entry)| entry.unverified);
        PartitionDocument {
            partition: partition.0,
            owners: output::strings(view.owners(partition).all()),
            agreed_ms_ago: self.in_sync_ms_ago(partition),
            keys_repaired: sum(|entry| entry.keys_repaired),
            bytes: sum(|entry| entry.bytes),
            backlog: sum(|entry| u64::from(entry.backlog)),
            unverified: output::strings(recovering.map(|(node, _)| node)),
        }
    }
}

/// Summarizes the partitions in one line per state.
fn state_lines(documents: &[PartitionDocument], unreachable: &BTreeSet<String>) -> Vec<String> {
    const LIST_ALL: &str = "(list with --all)";
    let (blocked, rest): (Vec<_>, Vec<_>) = documents
        .iter()
        .partition(|entry| entry.owners.iter().any(|owner| unreachable.contains(owner)));
    let (unverified, rest): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|entry| !entry.unverified.is_empty());
    let (in_sync, overdue): (Vec<_>, Vec<_>) =
        rest.into_iter().partition(|entry| entry.agreed_ms_ago.is_some_and(|ms| ms <= RECENT_MS));
    let subject = |entries: &[&PartitionDocument], singular, plural| match entries.len() {
        1 => format!("1 partition {singular}"),
        count => format!("{count} partitions {plural}"),
    };
    let mut lines = Vec::new();
    if let Some(oldest) = in_sync.iter().filter_map(|entry| entry.agreed_ms_ago).max() {
        let subject = subject(&in_sync, "was", "were");
        let age = seconds(oldest);
        lines.push(format!("{subject} in sync when last compared (within {age})"));
    }
    if !blocked.is_empty() {
        let subject = subject(&blocked, "cannot", "cannot");
        let verb = if unreachable.len() == 1 { "is" } else { "are" };
        let nodes = output::list(unreachable);
        lines.push(format!("{subject} be compared because {nodes} {verb} unreachable {LIST_ALL}"));
    }
    if !unverified.is_empty() {
        let subject = subject(&unverified, "is", "are");
        let nodes =
            output::list(BTreeSet::from_iter(unverified.iter().flat_map(|it| &it.unverified)));
        lines.push(format!("{subject} unverified on {nodes} {LIST_ALL}"));
    }
    if !overdue.is_empty() {
        let subject = subject(&overdue, "has", "have");
        let age = seconds(RECENT_MS);
        lines.push(format!("{subject} not been found in sync in the last {age} {LIST_ALL}"));
    }
    lines
}

fn row(entry: &PartitionDocument) -> Vec<String> {
    cells![
        entry.partition,
        entry.owners.join(","),
        entry.agreed_ms_ago.map_or("not yet".into(), |ms| format!("{} ago", seconds(ms))),
        entry.keys_repaired,
        entry.bytes,
        entry.backlog,
        entry.unverified.join(","),
    ]
}

fn summary_line(lag_ms: Option<u64>, keys_repaired: u64, backlog: u64) -> String {
    let lag = match lag_ms {
        Some(ms) => format!("every partition compared within {}", seconds(ms)),
        None => "some partitions have not been compared on all their owners yet".into(),
    };
    let waiting = if backlog > 0 { format!(", {backlog} pending") } else { String::new() };
    format!("{lag}; {keys_repaired} keys repaired since the nodes started{waiting}")
}

/// Formats whole seconds, rounded up so that the reported bound holds.
fn seconds(ms: u64) -> String {
    format!("{} s", ms.div_ceil(1000))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn partition(owner: &str, agreed_ms_ago: Option<u64>) -> PartitionDocument {
        PartitionDocument {
            partition: 0,
            owners: vec!["n1".into(), owner.into()],
            agreed_ms_ago,
            keys_repaired: 0,
            bytes: 0,
            backlog: 0,
            unverified: Vec::new(),
        }
    }

    /// A partition with an unreachable owner is not in sync, however recently it was compared.
    #[test]
    fn partitions_are_summarized_by_state() {
        let documents = [
            partition("n2", Some(100)),
            partition("n2", Some(30_000)),
            partition("n3", Some(3500)),
            partition("n3", Some(30_000)),
            partition("n3", None),
            PartitionDocument { unverified: vec!["n3".into()], ..partition("n3", Some(100)) },
        ];
        let expected = [
            "1 partition was in sync when last compared (within 4 s)",
            "2 partitions cannot be compared because n2 is unreachable (list with --all)",
            "1 partition is unverified on n3 (list with --all)",
            "2 partitions have not been found in sync in the last 12 s (list with --all)",
        ];
        assert_eq!(state_lines(&documents, &["n2".to_owned()].into()), expected);
    }
}
