//! The partitions in which garbage collection is blocked, as text and as JSON.

use std::{collections::BTreeMap, fmt, time::Duration};

use atoll_client::NodeStatus;
use serde::Serialize;

/// The number of partitions that a line of text lists.
const LISTED_MAX: usize = 16;

/// The partitions in which one condition blocks garbage collection.
#[derive(Default, Serialize)]
pub struct BlockedPartitions {
    /// The condition, including the responsible member.
    pub reason: String,
    /// The number of partitions.
    pub count: usize,
    /// The partitions in ascending order. A node lists at most 1,024.
    pub partitions: Vec<u16>,
}

impl BlockedPartitions {
    /// Combines the reports of several nodes into one entry per condition.
    pub fn merge<'a>(statuses: impl IntoIterator<Item = &'a NodeStatus>) -> Vec<Self> {
        let mut by_reason: BTreeMap<&str, BlockedPartitions> = BTreeMap::new();
        for blocker in statuses.into_iter().flat_map(|status| &status.gc_blockers) {
            let merged = by_reason.entry(&blocker.reason).or_default();
            merged.reason.clone_from(&blocker.reason);
            merged.partitions.extend(blocker.partitions.iter().map(|partition| partition.0));
            merged.partitions.sort_unstable();
            merged.partitions.dedup();
            merged.count = merged.count.max(merged.partitions.len()).max(blocker.count as usize);
        }
        by_reason.into_values().collect()
    }
}

impl fmt::Display for BlockedPartitions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BlockedPartitions { reason, count, partitions } = self;
        let mut listed: Vec<_> = partitions.iter().take(LISTED_MAX).map(u16::to_string).collect();
        listed.extend((*count > listed.len()).then(|| "...".into()));
        let noun = if *count == 1 { "partition" } else { "partitions" };
        write!(out, "{count} {noun} ({}): {reason}", listed.join(", "))
    }
}

/// Returns a warning with the duration, the partitions and the causes if garbage collection is
/// blocked on any of these nodes.
pub fn gc_warning(statuses: &[&NodeStatus]) -> Option<String> {
    let blocked = statuses.iter().filter(|status| !status.gc_blockers.is_empty());
    let lag_ms = blocked.map(|status| status.gc_lag_ms).max()?;
    let lag = humantime::format_duration(Duration::from_secs(lag_ms / 1000));
    let causes = BlockedPartitions::merge(statuses.iter().copied());
    let causes: Vec<String> = causes.iter().map(ToString::to_string).collect();
    Some(format!("tombstones have not been collected for {lag} in {}", causes.join(". In ")))
}

#[cfg(test)]
mod tests {
    use atoll_client::GcBlocker;
    use atoll_ring::Partition;

    use super::*;

    fn status(lag_ms: u64, reason: &str, partitions: impl Iterator<Item = u16>) -> NodeStatus {
        let blocked: BTreeMap<_, _> = partitions.map(|p| (Partition(p), reason.into())).collect();
        let gc_blockers = GcBlocker::group(&blocked);
        NodeStatus { gc_lag_ms: lag_ms, gc_blockers, ..NodeStatus::default() }
    }

    #[test]
    fn warning_lists_each_partition_once_under_its_cause() {
        let nodes = [status(30_000, "a", 1..3), status(61_000, "a", 2..4), status(0, "b", 9..10)];
        assert_eq!(
            gc_warning(&nodes.each_ref()).expect("collection is blocked"),
            "tombstones have not been collected for 1m 1s in 3 partitions (1, 2, 3): a. In 1 \
             partition (9): b"
        );
        assert_eq!(gc_warning(&[&status(9000, "", 0..0)]), None);
    }

    #[test]
    fn count_includes_the_partitions_that_are_not_listed() {
        let merged = BlockedPartitions::merge([&status(0, "a", 0..2000)]);
        assert_eq!((merged[0].count, merged[0].partitions.len()), (2000, 1024));
        assert!(merged[0].to_string().ends_with("14, 15, ...): a"));
    }
}
