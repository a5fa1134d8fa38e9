//! Checks whether all replicas are in sync, so that they have every write and may lose a disk.

use std::time::Duration;

use atoll_cli::exit::{CliError, CliResult, Exit};
use atoll_client::{NodeId, NodeStatus};
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use crate::{
    convergence::pending_work, probe::NodeProbe, status::STATUS_TIMEOUT, testnet::Testnet,
};

/// The default time to wait for convergence. A node that has lost data needs at least a minute.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(3);

/// Each check connects to every node, so it is not repeated more often.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until all replicas have every earlier write. Fails at once if a node is not running.
pub(crate) async fn wait_for_convergence(testnet: &Testnet, limit: Duration) -> CliResult {
    let started_at = Instant::now();
    for node in testnet.nodes() {
        if !node.is_running()? {
            return Err(not_converged(format!("{} is not running", node.id)));
        }
    }
    while let Some(problem) = find_problem(testnet, started_at.elapsed()).await? {
        if started_at.elapsed() >= limit {
            return Err(not_converged(problem));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn not_converged(problem: String) -> CliError {
    CliError::new(Exit::Degraded, format!("the replicas have not converged: {problem}"))
        .hint("start or resume all nodes, and run `atoll testnet heal`")
}

/// Returns the first reason why the replicas are not in sync yet. Every partition must have been
/// compared within `quiet_for`, such as the time since the last fault.
pub(crate) async fn find_problem(
    testnet: &Testnet,
    quiet_for: Duration,
) -> CliResult<Option<String>> {
    let probe = NodeProbe::open(testnet)?;
    for node in testnet.nodes() {
        if !node.is_running()? {
            return Ok(Some(format!("{} is not running", node.id)));
        }
        let problem = match probe.query_status(&node, STATUS_TIMEOUT).await {
            Err(reason) => Some(reason),
            Ok(status) => node_problem(&status, quiet_for),
        };
        if let Some(problem) = problem {
            return Ok(Some(format!("{}: {problem}", node.id)));
        }
    }
    Ok(None)
}

fn node_problem(status: &NodeStatus, quiet_for: Duration) -> Option<String> {
    let down = status.peers.iter().filter(|peer| !peer.up);
    let unreachable = down.map(|peer| NodeId(peer.node)).join(" ");
    if status.starting_reason.is_empty() && !unreachable.is_empty() {
        return Some(format!("cannot reach {unreachable}"));
    }
    let has_compared = Duration::from_millis(status.compared_ms_ago) < quiet_for;
    pending_work(status).or_else(|| {
        (!has_compared).then(|| "has not compared all partitions since the last fault".into())
    })
}
