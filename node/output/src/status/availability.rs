//! Determines how many partitions have a quorum.
//!
//! A partition has a quorum if one of its owners is connected to a majority of the owners. Requests
//! with the default R and W then succeed without fallbacks, as do requests on strong buckets.
//! Without a quorum, a request may still succeed with a lower R or W, or through fallbacks.
//!
//! A node that does not respond to the status request counts as down.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::{NodeId, NodeStatus, View};
use atoll_ring::PartitionOwners;
use serde::Serialize;

use super::{connectivity::Connectivity, is_recovering};

/// The availability of the cluster's data.
#[derive(Clone, Debug, Serialize)]
pub struct Availability {
    /// True if every partition of every bucket has a quorum for reads and writes.
    pub available: bool,
    /// One sentence for people. The wording may change.
    pub summary: String,
    /// The counts for each replication factor in use, starting with that of the default bucket.
    pub by_n: Vec<ReplicaAvailability>,
}

/// The availability of the buckets with one replication factor. Each partition is counted in at
/// most one of the `partitions_*` fields, the first that applies.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplicaAvailability {
    /// The replication factor.
    pub n: u8,
    /// The lowest number of connected, serving replicas of any partition.
    pub min_replicas_up: usize,
    /// Partitions of which no replica is up.
    pub partitions_without_replica: u32,
    /// Partitions of which some replicas are up, but not a majority.
    pub partitions_without_quorum: u32,
    /// Partitions whose majority includes a read-only node.
    pub partitions_without_write_quorum: u32,
    /// Partitions whose majority includes a recovering node. A node does not report which of its
    /// partitions are unverified, so these may or may not have a quorum.
    pub partitions_awaiting_recovery: u32,
}

impl Availability {
    /// Computes the availability of the default bucket and of buckets with the replication factors
    /// in `bucket_ns`. `statuses` contains the nodes that responded.
    pub(super) fn new(
        view: &View,
        bucket_ns: &BTreeSet<u8>,
        statuses: &BTreeMap<NodeId, &NodeStatus>,
        links: &Connectivity,
    ) -> Availability {
        // A bucket whose N exceeds the number of owners is stored on all owners.
        let partitions = view.partitions();
        let owner_count = partitions.all().map(|partition| view.owners(partition).max_len()).max();
        let effective = |n: &u8| owner_count.map_or(*n, |count| count.min(*n));
        let default_n = effective(&view.bucket_n());
        let mut other_ns: BTreeSet<u8> = bucket_ns.iter().map(effective).collect();
        other_ns.remove(&default_n);
        let by_n: Vec<_> = std::iter::once(default_n)
            .chain(other_ns)
            .map(|n| ReplicaAvailability::new(view, n, statuses, links))
            .collect();
        let summary = match statuses.is_empty() {
            true => "Availability is unknown: no node responds".to_owned(),
            false => summary(&by_n, partitions.count()),
        };
        let available = by_n.iter().all(|counts| counts.problems(partitions.count()).is_none());
        Availability { available, summary, by_n }
    }

    /// Returns the counts for the replication factor of the default bucket.
    pub fn default_bucket(&self) -> &ReplicaAvailability {
        &self.by_n[0]
    }
}

impl ReplicaAvailability {
    fn new(
        view: &View,
        n: u8,
        statuses: &BTreeMap<NodeId, &NodeStatus>,
        links: &Connectivity,
    ) -> ReplicaAvailability {
        let mut counts = ReplicaAvailability { n, min_replicas_up: n.into(), ..Default::default() };
        for partition in view.partitions().all() {
            let owners = view.owners(partition).first(n);
            let coordinators = owners.all();
            let has_majority = |is_usable: fn(&NodeStatus) -> bool| {
                let counts_for = |coordinator, owner| {
                    links.are_connected(coordinator, owner) && is_usable(statuses[&owner])
                };
                has_quorum(owners, &coordinators, |size| size / 2 + 1, counts_for)
            };
            // Only the old owners are known to have the data.
            let (PartitionOwners::One(current) | PartitionOwners::Joint { old: current, .. }) =
                owners;
            let count_up = |coordinator: &NodeId| {
                current.iter().filter(|owner| links.are_connected(*coordinator, **owner)).count()
            };
            let up = coordinators.iter().map(count_up).max().unwrap_or(0);
            counts.min_replicas_up = counts.min_replicas_up.min(up);
            if up == 0 {
                counts.partitions_without_replica += 1;
            } else if !has_majority(|_| true) {
                counts.partitions_without_quorum += 1;
            } else if !has_majority(|status| status.read_only.is_empty()) {
                counts.partitions_without_write_quorum += 1;
            } else if !has_majority(|status| !is_recovering(status)) {
                counts.partitions_awaiting_recovery += 1;
            }
        }
        counts
    }

    /// Returns the number of partitions without a connected, serving majority of replicas.
    pub fn partitions_without_majority(&self) -> u32 {
        self.partitions_without_replica + self.partitions_without_quorum
    }

    /// Describes the partitions that lack a quorum, if there are any.
    fn problems(&self, partitions: u32) -> Option<String> {
        let kinds = [
            (self.partitions_without_replica, "has", "have", "no replica up"),
            (self.partitions_without_quorum, "has", "have", "no quorum"),
            (self.partitions_without_write_quorum, "has", "have", "no quorum for writes"),
            (self.partitions_awaiting_recovery, "may", "may", "have no quorum until recovery ends"),
        ];
        let present = kinds.into_iter().filter(|(count, ..)| *count > 0);
        let clauses = present.enumerate().map(|(index, (count, singular, plural, problem))| {
            let verb = if count == 1 { singular } else { plural };
            match index {
                0 => format!("{count} of {partitions} partitions {verb} {problem}"),
                _ => format!("{count} more {verb} {problem}"),
            }
        });
        Some(clauses.collect::<Vec<_>>().join(", ")).filter(|text| !text.is_empty())
    }
}

/// Counts the partitions in which no coordinator is connected to `needed` of the first `n` owners.
/// The coordinator is `via`, or else any of those owners.
pub(super) fn partitions_below_quorum(
    view: &View,
    links: &Connectivity,
    n: u8,
    needed: u8,
    via: Option<NodeId>,
) -> usize {
    let lacks_quorum = |partition: &_| {
        let owners = view.owners(*partition).first(n);
        let coordinators = via.map_or_else(|| owners.all(), |node| vec![node]);
        !has_quorum(owners, &coordinators, |_| needed.into(), |a, b| links.are_connected(a, b))
    };
    view.partitions().all().filter(lacks_quorum).count()
}

/// Returns true if enough owners count for one of the coordinators. `needed` maps the size of an
/// owner set to its quorum. A moving partition needs a quorum of both the old and the new owners.
fn has_quorum(
    owners: PartitionOwners,
    coordinators: &[NodeId],
    needed: impl Fn(usize) -> usize,
    counts_for: impl Fn(NodeId, NodeId) -> bool,
) -> bool {
    let sets = owners.sets();
    coordinators.iter().any(|coordinator| {
        sets.iter().all(|set| {
            let usable = set.iter().filter(|owner| counts_for(*coordinator, **owner));
            usable.count() >= needed(set.len())
        })
    })
}

fn summary(by_n: &[ReplicaAvailability], partitions: u32) -> String {
    let problems = by_n.iter().filter_map(|counts| {
        let problems = counts.problems(partitions)?;
        Some(match by_n.len() {
            1 => problems,
            _ => format!("{problems} in buckets with N = {}", counts.n),
        })
    });
    let mut problems: Vec<String> = problems.collect();
    if !problems.is_empty() {
        if problems.len() < by_n.len() {
            problems.push("all other buckets are available".into());
        }
        return problems.join("; ");
    }
    if by_n.iter().all(|counts| counts.min_replicas_up == usize::from(counts.n)) {
        return "All data is available: every partition has all its replicas up".into();
    }
    let fraction =
        |counts: &ReplicaAvailability| format!("{} of {}", counts.min_replicas_up, counts.n);
    let others = by_n[1..].iter().map(|it| format!(", or {} with N = {}", fraction(it), it.n));
    format!(
        "All data is available: every partition has at least {} replicas up{}",
        fraction(&by_n[0]),
        others.collect::<String>()
    )
}
