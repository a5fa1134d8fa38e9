//! Checks and notes for the topology changes that add or remove a datacenter.

use atoll_client::{NodeId, View};
use atoll_ring::TopologyChange;

use super::{MemberStatus, is_reachable};
use crate::{CliError, CliResult};

/// Refuses to declare a datacenter dead while one of its nodes is reachable.
pub fn check_removal(view: &View, change: &TopologyChange, statuses: &[MemberStatus]) -> CliResult {
    if let TopologyChange::RemoveDeadDatacenter { datacenter } = change
        && let Some(node) = dead_nodes(view, change).find(|node| is_reachable(*node, statuses))
    {
        let message = format!(
            "{node} is reachable, so datacenter {datacenter} cannot be removed with --dead"
        );
        let hint = format!("atoll cluster replicas {datacenter}=0");
        return Err(CliError::unchanged(message).hint(hint));
    }
    Ok(())
}

/// Returns the members of the datacenter that a change declares dead, if it does.
pub fn dead_nodes(view: &View, change: &TopologyChange) -> impl Iterator<Item = NodeId> {
    let dead = match change {
        TopologyChange::RemoveDeadDatacenter { datacenter } => Some(*datacenter),
        _ => None,
    };
    view.members().iter().filter(move |it| Some(it.datacenter) == dead).map(|member| member.id)
}

/// Returns the consequence of a change for a datacenter, if the operator must know of one.
pub fn warning(view: &View, change: &TopologyChange) -> Option<String> {
    match change {
        TopologyChange::RemoveDeadDatacenter { datacenter } => {
            let after = view.with_change(change).ok()?;
            let pin = |view: &View, bucket| view.replication(bucket).narrower().datacenters;
            let mut stranded = String::new();
            for bucket in view.altered_buckets().filter(|it| pin(view, *it) != pin(&after, *it)) {
                let sentence = if view.replication(bucket).is_settled() {
                    ". The bucket `default` is stored only there: it loses its data and its pin"
                } else {
                    ". Buckets with an unfinished alteration (see `atoll bucket list`) lose \
                     all data in the partitions that are stored only there"
                };
                if !stranded.contains(sentence) {
                    stranded += sentence;
                }
            }
            Some(format!(
                "writes that only {datacenter} has stored are lost, including those acknowledged \
                 at local-quorum, and those of strong buckets that had most replicas \
                 there. A datacenter that is only cut off looks the \
                 same from here: make sure that its nodes are stopped{stranded}"
            ))
        }
        TopologyChange::Join { node } => {
            let name = view.member(*node)?.datacenter;
            (view.replicas_in(view.datacenter_id(name)?) == 0).then(|| {
                format!(
                    "datacenter {name} has no replicas, so {node} receives no data until you run \
                     `atoll cluster replicas {name}=N`"
                )
            })
        }
        _ => {
            let remaining = view.datacenters_after_removal(change)?;
            let removed = view.populated_datacenters().iter().filter(|id| !remaining.contains(*id));
            Some(format!(
                "local consistency levels stop working in {}: move its clients first",
                view.datacenter_names(removed.collect())
            ))
        }
    }
}
