//! Whether a cluster is well enough to lose a disk.

use std::time::Duration;

use atoll_client::{NodeId, NodeStatus};

use crate::{
    files::FileError,
    pid_file::Condition,
    probe::{Probe, ProbeError},
    settle::unsettled,
    testnet::Testnet,
};

/// What is still amiss, if anything. `calm_since` is how long ago the last thing was broken: every partition must have been
/// compared since.
pub(super) async fn amiss(
    testnet: &Testnet,
    calm_since: Duration,
) -> Result<Option<String>, WellError> {
    let probe = Probe::open(testnet)?;
    for node in testnet.nodes() {
        let Condition::Running(_) = node.condition()? else {
            return Ok(Some(format!("{} does not run", node.id)));
        };
        let amiss = match probe.ask(&node, ANSWER_LIMIT).await {
            Err(reason) => Some(reason),
            Ok(status) => amiss_with(&status, calm_since),
        };
        if let Some(amiss) = amiss {
            return Ok(Some(format!("{}: {amiss}", node.id)));
        }
    }
    Ok(None)
}

fn amiss_with(status: &NodeStatus, calm_since: Duration) -> Option<String> {
    let silent = status.peers.iter().filter(|peer| !peer.up).map(|peer| NodeId(peer.node));
    let silent: Vec<NodeId> = silent.collect();
    if status.rising.is_empty() && !silent.is_empty() {
        return Some(format!("does not hear {}", names(&silent)));
    }
    let has_compared = Duration::from_millis(status.compared_ms_ago) < calm_since;
    unsettled(status)
        .or_else(|| (!has_compared).then(|| "has not compared everything since".into()))
}

/// Joins node names with spaces.
pub(super) fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ")
}

/// Nobody can be asked, or not about its process.
#[derive(Debug, thiserror::Error)]
pub enum WellError {
    /// See there.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// A file.
    #[error(transparent)]
    File(#[from] FileError),
}

/// For one status, of a node that may be busy.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
