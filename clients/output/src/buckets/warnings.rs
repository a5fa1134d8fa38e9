//! Finds the buckets whose durability or availability differs from what the ring suggests.
//!
//! A bucket keeps its N and its datacenters when the ring changes. `atoll status` and every plan
//! therefore name the affected buckets, together with the command that corrects them.

use std::{collections::BTreeMap, fmt};

use atoll_client::{
    Kind, View,
    bucket::{MissedGoals, Registry},
};
use atoll_ring::{Alteration, Datacenter, PartitionOwners, RingBucket, ShellWord};
use itertools::Itertools;
use serde::Serialize;

/// A problem that some buckets share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BucketWarning {
    /// The kind of problem: `fewer_copies`, `too_few_replicas`, `spans_datacenters`,
    /// `alteration_cancelled`, `goals_missed` or, only in a plan, [`DATA_LOST`].
    pub problem: &'static str,
    /// The names that select the buckets, in alphabetical order.
    pub buckets: Vec<String>,
    /// The problem in words, without the names. The wording may change.
    pub summary: String,
    /// The command that corrects it.
    pub command: String,
}

impl fmt::Display for BucketWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BucketWarning { buckets, summary, command, .. } = self;
        let noun = if buckets.len() == 1 { "bucket" } else { "buckets" };
        write!(f, "{noun} {}: {summary}:\n  {command}", buckets.join(", "))
    }
}

/// The problem of the buckets that lose data because a change declares their owners dead.
pub const DATA_LOST: &str = "data_lost";

/// Returns the warning for the buckets that become unavailable, because all owners of a partition,
/// or a majority in a strong bucket, are dead in the view `after` a change.
pub fn data_lost(before: &View, after: &View, registry: &Registry) -> Option<BucketWarning> {
    let mut buckets = Vec::new();
    let mut is_lost = false;
    let strong = registry.needing_a_majority(before);
    for (id, entry) in registry.in_use(before) {
        let bucket = id.on_ring(&entry.definition);
        let loses_data = |partition| {
            let (PartitionOwners::One(old) | PartitionOwners::Joint { old, .. }) =
                before.bucket_owners(partition, bucket);
            let live = |view: &View| view.live_owners(PartitionOwners::One(old)).len();
            let needed = if strong.contains_key(&id) { old.len().div_ceil(2) } else { 1 };
            live(after) < live(before) && live(after) < needed
        };
        let matters = !id.holds_decisions() || strong.contains_key(&id);
        if matters && before.partitions().all().any(loses_data) {
            is_lost = true;
            if !id.holds_decisions() {
                buckets.push(super::qualified_name(registry, id, entry));
            }
        }
    }
    if buckets.is_empty() {
        // Only the outcomes of transactions across buckets are lost.
        let live = registry.user_entries().filter(|(id, _)| strong.contains_key(id));
        buckets.extend(live.map(|(id, entry)| super::qualified_name(registry, id, entry)));
    }
    buckets.sort();
    is_lost.then(|| BucketWarning {
        problem: DATA_LOST,
        buckets,
        summary: "only the dead nodes have some acknowledged writes, so requests fail and \
                  partitions do not move until you accept the loss; to do so, run"
            .into(),
        command: "atoll repair run --accept-loss".into(),
    })
}

/// Returns the warning for a node's report, unless the bucket is gone or has no goals any longer.
pub fn goals_missed(registry: &Registry, report: &MissedGoals) -> Option<BucketWarning> {
    let entry = registry.entry(report.bucket);
    let entry = entry.filter(|it| !it.dropped && it.definition.properties.goals.is_some())?;
    let name = super::qualified_name(registry, report.bucket, entry);
    let (advice, command) = match &report.remedy {
        Some(options) => ("to meet all goals", format!("bucket alter {options} -- ")),
        None => {
            ("no other setting meets all goals; to see which to relax", "tune --bucket=".into())
        }
    };
    Some(BucketWarning {
        problem: "goals_missed",
        summary: format!(
            "its requests miss the goal for {}; {advice}, run",
            report.goals.iter().join(" and ")
        ),
        command: format!("atoll {command}{}", ShellWord(&name)),
        buckets: vec![name],
    })
}

/// The kind of a problem, its summary, and the N and datacenters that correct it.
type Problem = (&'static str, String, Option<u8>, Option<Vec<Datacenter>>);

/// Returns the warnings for the live buckets, once the moves in `view` have finished.
pub fn warnings(view: &View, registry: &Registry) -> Vec<BucketWarning> {
    let mut found: BTreeMap<Problem, Vec<(String, RingBucket)>> = BTreeMap::new();
    let mut cancelled = Vec::new();
    let available = view.target_datacenters();
    for (id, entry) in
        registry.user_entries().filter(|(_, entry)| !entry.dropped && !entry.is_staged)
    {
        let definition = &entry.definition;
        let bucket = id.on_ring(&entry.definition);
        let name = || super::qualified_name(registry, id, entry);
        let transition = view.replication(bucket);
        if !transition.is_settled() && !view.is_alteration_running() {
            // Its partitions differ, and any other alteration would be refused.
            cancelled.push(name());
            continue;
        }
        let mut add = |problem| found.entry(problem).or_default().push((name(), bucket));
        let n = transition.to.n;
        let replicas = view.max_replicas_in(transition.to.datacenters);
        if n < replicas {
            let summary =
                format!("N = {n}, although partitions have {replicas} replicas; to use all, run");
            add(("fewer_copies", summary, Some(replicas), None));
        } else if n > replicas && replicas > 0 {
            let summary = format!(
                "N = {n}, but partitions have only {replicas} replicas; to match them, run"
            );
            add(("too_few_replicas", summary, Some(replicas), None));
        }
        let needs_majority = definition.kind == Kind::Strong || definition.layout.feed;
        if needs_majority && !transition.to.is_pinned() && available.len() > 1 {
            let summary = format!(
                "strong keys and feeds need a majority across the datacenters {}, so they depend \
                 on the links between them; to use only one, or to confirm a list, run",
                view.datacenter_names(available)
            );
            let first = available.iter().take(1).filter_map(|id| view.datacenter_name(id));
            add(("spans_datacenters", summary, None, Some(first.collect())));
        }
    }
    let mut all = Vec::new();
    if let Some(finished) = view.alteration_progress().filter(|_| !cancelled.is_empty()) {
        cancelled.sort();
        let summary = format!(
            "an alteration was cancelled after {finished} of {} partitions; to finish it, or with \
             --reverse to undo it, run",
            view.partitions().count()
        );
        let problem = "alteration_cancelled";
        let command = "atoll ring resume".into();
        all.push(BucketWarning { problem, buckets: cancelled, summary, command });
    }
    for ((problem, summary, n, datacenters), mut buckets) in found {
        buckets.sort();
        let names = buckets.iter().map(|(name, _)| name.clone()).collect();
        let command = Alteration { buckets, n, datacenters }.command();
        all.push(BucketWarning { problem, buckets: names, summary, command });
    }
    all
}
