//! Shows the progress of the builds of change feeds and value indexes, and waits for them.

use std::time::Duration;

use atoll_client::{
    BucketId, Client, NodeId,
    bucket::{BuildState, IndexBuild, IndexKind},
};
use tokio::time::sleep;

use super::REQUEST_TIMEOUT;
use crate::{CliError, CliResult, Exit, change::watch::ProgressLine, output};

/// The interval between two queries of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until every member has built or removed the indexes of these buckets. Fails if only
/// unreachable members remain.
pub async fn wait(client: &Client, buckets: &[BucketId]) -> CliResult<()> {
    let mut line = ProgressLine::default();
    loop {
        let mut builds = client.index_builds(REQUEST_TIMEOUT).await;
        builds.retain(|(_, build)| buckets.contains(&build.bucket));
        if let Some(progress) = summary(&builds) {
            line.update(&progress);
            sleep(POLL_INTERVAL).await;
            continue;
        }
        line.clear();
        builds.dedup_by_key(|(node, _)| *node);
        if builds.is_empty() {
            return Ok(());
        }
        let nodes = output::list(builds.iter().map(|(node, _)| node));
        let message = format!("cannot confirm the builds on {nodes}: no response");
        let hint = "the other nodes have finished; a node that is down builds when it returns";
        return Err(CliError::new(Exit::Degraded, message).hint(hint));
    }
}

/// Describes the build that is furthest behind, or returns `None` if no reachable node has one.
pub fn summary(builds: &[(NodeId, IndexBuild)]) -> Option<String> {
    let reachable = builds.iter().filter(|(_, build)| build.state != BuildState::Unreachable);
    reachable.min_by_key(|(_, build)| (build.percent, build.rows)).map(describe)
}

/// Formats one build, e.g. `feed on n2: building, 40%, 81920 rows`.
pub fn describe((node, build): &(NodeId, IndexBuild)) -> String {
    let IndexBuild { percent, rows, .. } = build;
    let state = match build.state {
        BuildState::Building => format!("building, {percent}%, {rows} rows"),
        BuildState::Removing => format!("removing, {percent}%"),
        BuildState::DiskFull => format!("paused at {percent}% because the disk is full"),
        BuildState::Pending => "pending".into(),
        BuildState::Unreachable => "unknown, because the node did not respond".into(),
    };
    format!("{} on {node}: {state}", if build.index == IndexKind::Feed { "feed" } else { "index" })
}
