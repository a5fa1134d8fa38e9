//! Shows the progress of the builds of change feeds and indexes, and waits for them.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{
    BucketId, Client,
    bucket::{BuildState, RegistryEntry},
};
use atoll_output::buckets::{self, BuildDocument};
use tokio::time::sleep;

use super::REQUEST_TIMEOUT;
use crate::{CliError, CliResult, Exit, admin::change::watch::ProgressLine, terminal::output};

/// The interval between two queries of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until every member has built or removed the indexes of these buckets. Fails if only
/// unreachable members remain.
pub async fn wait(client: &Client, buckets: &[BucketId]) -> CliResult {
    let mut line = ProgressLine::default();
    loop {
        let all = client.index_builds(REQUEST_TIMEOUT).await;
        let registry = client.poll_buckets(REQUEST_TIMEOUT).await?;
        let is_awaited = |entry: &RegistryEntry| buckets.contains(&entry.definition.id());
        let mut builds = Vec::new();
        for mut bucket in buckets::documents(&client.view(), &registry, is_awaited) {
            bucket.set_builds(&all);
            builds.extend(bucket.builds);
        }
        if let Some(progress) = summary(&builds) {
            line.update(&progress);
            sleep(POLL_INTERVAL).await;
            continue;
        }
        line.clear();
        if builds.is_empty() {
            return Ok(());
        }
        let nodes = output::list(BTreeSet::from_iter(builds.iter().map(|build| &build.node)));
        let message = format!("cannot confirm the builds on {nodes}: no response");
        let hint = "the other nodes have finished; a node that is down builds when it returns";
        return Err(CliError::new(Exit::Degraded, message).hint(hint));
    }
}

/// Describes the build that is furthest behind, or returns `None` if no reachable node has one.
pub fn summary(builds: &[BuildDocument]) -> Option<String> {
    let reachable = builds.iter().filter(|build| build.state != BuildState::Unreachable);
    reachable.min_by_key(|build| (build.percent, build.rows)).map(describe)
}

/// Formats one build, e.g. `feed on n2: building, 40%, 81920 rows`.
pub fn describe(build: &BuildDocument) -> String {
    let BuildDocument { node, index, percent, rows, .. } = build;
    let state = match build.state {
        BuildState::Building => format!("building, {percent}%, {rows} rows"),
        BuildState::Removing => format!("removing, {percent}%"),
        BuildState::DiskFull => format!("paused at {percent}% because the disk is full"),
        BuildState::Pending => "pending".into(),
        BuildState::Unreachable => "unknown, because the node did not respond".into(),
    };
    match &build.name {
        Some(name) => format!("index {name} on {node}: {state}"),
        None if *index == "secondary" => format!("dropped index on {node}: {state}"),
        None => format!("{index} on {node}: {state}"),
    }
}
