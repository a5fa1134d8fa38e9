//! Determines how many partitions have a quorum.
//!
//! A partition has a quorum if one of its owners is connected to a majority of the owners. Requests
//! with the default R and W then succeed without fallbacks, as do requests on strong buckets.
//! Without a quorum, a request may still succeed with a lower R or W, or through fallbacks.
//!
//! With several datacenters, this is determined for all owners together and for the owners in each
//! datacenter, which serve the default level `local-quorum`.
//!
//! A node that does not respond to the status request counts as down.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::{NodeId, NodeStatus, View};
use atoll_ring::{Datacenter, DatacenterSet, PartitionOwners, Quorum, Replication};
use itertools::Itertools;
use serde::Serialize;

use super::{connectivity::Connectivity, is_recovering};

/// The availability of the cluster's data.
#[derive(Clone, Debug, Serialize)]
pub struct Availability {
    /// True if every partition of every bucket has a quorum for reads and writes.
    pub available: bool,
    /// One sentence for people. The wording may change.
    pub summary: String,
    /// The counts for each replication factor in use, starting with that of the default bucket
    /// unless it is pinned to other datacenters.
    pub by_n: Vec<ReplicaAvailability>,
    /// The availability at `local-quorum` in each serving datacenter, if there are several.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datacenters: Vec<DatacenterAvailability>,
}

/// The availability of the data among the owners in one datacenter.
#[derive(Clone, Debug, Serialize)]
pub struct DatacenterAvailability {
    /// The datacenter.
    pub name: Datacenter,
    /// The availability of the buckets that it stores.
    #[serde(flatten)]
    pub local: Availability,
}

/// The availability of the buckets with one replication factor. Each partition is counted in at
/// most one of the `partitions_*` fields, the first that applies.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplicaAvailability {
    /// The replication factor per datacenter.
    pub n: u8,
    /// The number of replicas of a partition in all counted datacenters.
    pub replicas: usize,
    /// The datacenters of these buckets, separated by commas, if they are pinned to some.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pinned_to: Option<String>,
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
    /// Computes the availability of the default bucket and of buckets with these `replications`.
    /// `statuses` contains the nodes that responded.
    pub(super) fn new(
        view: &View,
        replications: &BTreeSet<Replication>,
        statuses: &BTreeMap<NodeId, &NodeStatus>,
        links: &Connectivity,
    ) -> Availability {
        let within = |scope| Availability::within(view, scope, replications, statuses, links);
        let mut all = within(view.populated_datacenters());
        if view.has_several_datacenters() {
            let entries = view.datacenters().iter();
            for entry in entries.filter(|entry| view.serving_datacenters().contains(entry.id)) {
                let local = within(DatacenterSet::only(entry.id));
                all.available &= local.available;
                all.datacenters.push(DatacenterAvailability { name: entry.name, local });
            }
        }
        if all.datacenters.iter().any(|it| it.local.summary != all.summary) {
            let locals = all.datacenters.iter();
            let locals =
                locals.map(|it| format!("Local quorums in {}: {}. ", it.name, it.local.summary));
            all.summary =
                format!("{}Across datacenters: {}", locals.collect::<String>(), all.summary);
        }
        all
    }

    /// Computes the availability among the owners in some datacenters.
    fn within(
        view: &View,
        scope: DatacenterSet,
        replications: &BTreeSet<Replication>,
        statuses: &BTreeMap<NodeId, &NodeStatus>,
        links: &Connectivity,
    ) -> Availability {
        let partitions = view.partitions();
        // A bucket whose N exceeds the number of owners is stored on all owners.
        let effective = |replication: &Replication| {
            let datacenters = replication.datacenters.intersection(scope);
            let owners = |it| view.owners(it).of(Replication { datacenters, ..*replication });
            let n = partitions.all().map(|it| owners(it).max_len()).max().unwrap_or(0);
            Replication { n, datacenters }
        };
        let default = effective(&view.replication(view.default_bucket()).to);
        let mut others: BTreeSet<Replication> = replications.iter().map(effective).collect();
        others.remove(&default);
        let by_n = std::iter::once(default)
            .chain(others)
            .filter(|replication| replication.n > 0)
            .map(|replication| ReplicaAvailability {
                pinned_to: (replication.datacenters != scope)
                    .then(|| view.datacenter_names(replication.datacenters)),
                ..ReplicaAvailability::new(view, replication, statuses, links)
            })
            .collect_vec();
        let summary = if statuses.is_empty() {
            "Availability is unknown: no node responds".to_owned()
        } else {
            summary(&by_n, partitions.count())
        };
        let available = by_n.iter().all(|counts| counts.problems(partitions.count()).is_none());
        Availability { available, summary, by_n, datacenters: Vec::new() }
    }

    /// Returns the counts for the replication factor of the default bucket.
    ///
    /// # Panics
    /// If these are the counts of one datacenter, which stores no bucket.
    pub fn default_bucket(&self) -> &ReplicaAvailability {
        &self.by_n[0]
    }
}

impl ReplicaAvailability {
    fn new(
        view: &View,
        replication: Replication,
        statuses: &BTreeMap<NodeId, &NodeStatus>,
        links: &Connectivity,
    ) -> ReplicaAvailability {
        let n = replication.n;
        let min_replicas_up = usize::MAX;
        let mut counts = ReplicaAvailability { n, min_replicas_up, ..Default::default() };
        for partition in view.partitions().all() {
            let owners = view.owners(partition).of(replication);
            counts.replicas = owners.lists().map(|set| set.len()).fold(counts.replicas, usize::max);
            let coordinators = owners.all();
            let has_majority = |is_usable: fn(&NodeStatus) -> bool| {
                coordinators.iter().any(|coordinator| {
                    let is_counted = |owner: &&NodeId| {
                        links.are_connected(*coordinator, **owner) && is_usable(statuses[*owner])
                    };
                    // A moving partition needs a majority of both the old and the new owners.
                    owners.lists().all(|set| 2 * set.iter().filter(is_counted).count() > set.len())
                })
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

    /// Describes the buckets, e.g. `N = 3` or `N = 3 in eu`.
    fn label(&self) -> String {
        match &self.pinned_to {
            None => format!("N = {}", self.n),
            Some(datacenters) => format!("N = {} in {datacenters}", self.n),
        }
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
        clauses.reduce(|all, next| all + ", " + &next)
    }
}

/// Counts the partitions of the default bucket in which no coordinator is connected to enough
/// owners for a read and a write. The coordinator is `via`, or else any owner.
pub(super) fn partitions_below_quorum(
    view: &View,
    links: &Connectivity,
    quorum: &Quorum,
    via: Option<NodeId>,
) -> usize {
    let lacks_quorum = |partition: &_| {
        let owners = view.bucket_owners(*partition, view.default_bucket()).first(quorum.n());
        let mut clauses = quorum.read_requirements().clauses(owners);
        clauses.extend(quorum.write_requirements().clauses(owners));
        let coordinators = via.map_or_else(|| owners.all(), |node| vec![node]);
        !coordinators.into_iter().any(|coordinator| {
            clauses.iter().all(|clause| {
                let up = clause.owners.iter().filter(|it| links.are_connected(coordinator, **it));
                up.count() >= usize::from(clause.acks)
            })
        })
    };
    view.partitions().all().filter(lacks_quorum).count()
}

fn summary(by_n: &[ReplicaAvailability], partitions: u32) -> String {
    let has_pins = by_n.iter().any(|counts| counts.pinned_to.is_some());
    let problems = by_n.iter().filter_map(|counts| {
        let problems = counts.problems(partitions)?;
        Some(match by_n.len() {
            1 => problems,
            _ if has_pins && counts.pinned_to.is_none() => {
                format!("{problems} in unpinned buckets with {}", counts.label())
            }
            _ => format!("{problems} in buckets with {}", counts.label()),
        })
    });
    let mut problems = problems.collect_vec();
    if !problems.is_empty() {
        if problems.len() < by_n.len() {
            problems.push("all other buckets are available".into());
        }
        return problems.join("; ");
    }
    if by_n.iter().all(|counts| counts.min_replicas_up == counts.replicas) {
        return "All data is available: every partition has all its replicas up".into();
    }
    let fraction =
        |counts: &ReplicaAvailability| format!("{} of {}", counts.min_replicas_up, counts.replicas);
    let others = by_n[1..].iter().map(|it| format!(", or {} with {}", fraction(it), it.label()));
    format!(
        "All data is available: every partition has at least {} replicas up{}",
        fraction(&by_n[0]),
        others.collect::<String>()
    )
}
