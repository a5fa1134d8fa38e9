//! `atoll cluster ok-to-stop`: tells a restart script whether it may stop nodes.

use std::{sync::Arc, time::Duration};

use atoll_client::{Client, NodeId};
use atoll_output::status::{ClusterStatus, StopCheck};
use clap::Args;
use tokio::time::{Instant, sleep};

use crate::{
    CliError, CliResult, Context, Exit, Report, admin::change::NODE_TIMEOUT, terminal::output,
};

/// The pause between two checks with `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `atoll cluster ok-to-stop`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster ok-to-stop n2 && ssh host2 systemctl restart atolld
  atoll cluster ok-to-stop n1 n4                     both at the same time
  atoll cluster ok-to-stop n2 --wait --timeout 10m   e.g. while the previous node recovers

Exits with 0 if, without these nodes, every partition keeps the default read and write quorum of
every bucket (a majority in strong buckets) and the Raft voters keep a majority. Otherwise prints
the reasons and exits with 17. Nodes that are unreachable, starting, draining, isolated, recovering
or read-only do not count. A partition that is moving needs its quorums among the old and the new
owners. The command reserves nothing, so run one restart script at a time. It requires the operator
role. With several datacenters, those in which a node is stopped must keep their local quorums.")]
pub struct OkToStopArgs {
    /// Nodes to stop together, e.g. n2
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<NodeId>,

    /// Repeat the check until it succeeds
    #[arg(long)]
    wait: bool,

    /// Time limit of --wait, e.g. 10m [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

/// Runs the command.
pub async fn run(mut args: OkToStopArgs, cx: &Context) -> CliResult<Report> {
    let client = cx.connect().await?;
    args.nodes.sort();
    args.nodes.dedup();
    let started_at = Instant::now();
    let mut shown = Vec::new();
    loop {
        let check = check(&client, &args.nodes).await?;
        let is_late = args.timeout.is_some_and(|limit| started_at.elapsed() >= limit);
        if check.is_ok() || !args.wait || is_late {
            let text = describe(&check);
            let report = Report::new(&check.document(), &text, &text);
            return Ok(report.exit_unless(check.is_ok(), Exit::NotOkToStop));
        }
        if check.reasons != shown {
            eprintln!("waiting; {}", describe(&check));
            shown = check.reasons;
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn check(client: &Arc<Client>, nodes: &[NodeId]) -> CliResult<StopCheck> {
    let status = ClusterStatus::fetch_current(client, NODE_TIMEOUT).await;
    if let Some(unknown) = nodes.iter().find(|node| status.view.member(**node).is_none()) {
        let members = output::list(status.nodes.iter().map(|node| node.member.id));
        let message = format!("{unknown} is not a member of this cluster; its nodes are {members}");
        return Err(CliError::refused(message));
    }
    // Other users are not told about all buckets.
    if let Some(node) = status.nodes.iter().find(|node| node.status.is_some())
        && let Err(error) = client.moves_of(node.member.id, NODE_TIMEOUT).await
        && error.is_access_denied()
    {
        return Err(CliError::other(format!("cannot check the cluster: {error}"))
            .hint("pass --cluster FILE with a profile that has the operator role"));
    }
    let registry = client.buckets(None, NODE_TIMEOUT).await;
    let entries = registry.iter().flat_map(|registry| registry.in_use(&status.view));
    let buckets = entries.map(|(_, entry)| &entry.definition);
    let mut check = StopCheck::new(&status.view, &status.nodes, buckets, nodes);
    if let Err(error) = &registry {
        check.reasons.push(format!("the bucket definitions cannot be read: {error}"));
    }
    Ok(check)
}

fn describe(check: &StopCheck) -> String {
    let nodes = output::list(&check.nodes);
    let verdict = if check.is_ok() {
        format!("ok to stop {nodes}")
    } else {
        format!("not ok to stop {nodes}:")
    };
    let unavailable = check.unavailable.iter().map(|(node, condition, details)| {
        format!("{node} does not count because it is {condition} ({details})")
    });
    let details = check.reasons.iter().cloned().chain(unavailable);
    details.fold(verdict, |text, line| format!("{text}\n  {}", atoll_output::text::sanitize(&line)))
}
