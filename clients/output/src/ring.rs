//! Partition ownership (`atoll.ring/v1`), and messages about blocked or cancelled topology changes.

use atoll_client::{MovesReport, View};
use atoll_ring::Member;
use itertools::Itertools;
use serde::Serialize;

use crate::{format::strings, object};

/// A member and its share of the ring.
pub struct MemberShare<'a> {
    /// The member.
    pub member: &'a Member,
    /// The number of partitions that the member owns.
    pub partitions: usize,
    /// The number of partitions for which it is the first owner in its datacenter.
    pub primary_partitions: usize,
    /// Its fraction of all replicas, from 0 to 1.
    pub fraction: f64,
}

/// Computes each member's share of the ring. The members are grouped by datacenter.
pub fn shares(view: &View) -> Vec<MemberShare<'_>> {
    let total = f64::from(view.partitions().count()) * f64::from(view.replicas());
    let empty_share =
        |member| MemberShare { member, partitions: 0, primary_partitions: 0, fraction: 0.0 };
    let mut shares = view.members().iter().map(empty_share).collect_vec();
    for partition in view.partitions().all() {
        let owners = view.owners(partition);
        let current = owners.lists().next().expect("a partition has an owner list");
        for share in shares.iter_mut().filter(|share| owners.contains(share.member.id)) {
            share.partitions += 1;
            share.primary_partitions += usize::from(current.rank(share.member.id) == Some(1));
        }
    }
    for share in &mut shares {
        share.fraction = share.partitions as f64 / total;
    }
    shares.sort_by_key(|share| view.datacenter_id(share.member.datacenter));
    shares
}

/// Describes the partitions and their replica counts, e.g. `64 partitions with 3 replicas each`.
pub fn describe_replicas(view: &View) -> String {
    let partitions = view.partitions().count();
    let replicas = view.replicas();
    let text = format!("{partitions} partitions with {replicas} replicas each");
    match view.member_datacenters().len() {
        1 => text,
        _ => format!("{text} ({})", view.replica_counts()),
    }
}

/// Builds the `datacenters` field of a document: the datacenters that have members.
pub fn datacenters(view: &View) -> impl Serialize + use<> {
    let existing = view.member_datacenters();
    let entries = view.datacenters().iter().filter(|entry| existing.contains(entry.id));
    let documents = entries.map(|entry| {
        let members = view.members().iter().filter(|member| member.datacenter == entry.name);
        object! {
            name: entry.name,
            // the count once all moves have completed
            replicas: entry.replicas,
            // true if local levels are available
            serving: view.serving_datacenters().contains(entry.id),
            nodes: strings(members.map(|member| member.id)),
        }
    });
    documents.collect_vec()
}

/// Returns warnings about the replica placement.
pub fn warnings(view: &View) -> Vec<String> {
    view.warnings().iter().map(ToString::to_string).chain(cancelled_change_warning(view)).collect()
}

/// Builds the `atoll.ring/v1` document.
pub fn document(view: &View) -> impl Serialize + use<> {
    let shares = shares(view);
    let members = shares.iter().map(|share| {
        let Member { id, address, datacenter, zone, weight, incarnation, .. } =
            share.member.clone();
        object! {
            node: id.to_string(),
            address: address.to_string(),
            datacenter,
            zone,
            weight,
            incarnation,
            partitions_owned: share.partitions,
            partitions_first: share.primary_partitions,
            share: share.fraction,
        }
    });
    object! {
        schema: "atoll.ring/v1",
        cluster: view.cluster(),
        epoch: view.epoch().0,
        partitions: view.partitions().count(),
        replicas: view.replicas(),
        datacenters: datacenters(view),
        warnings: warnings(view),
        members: members.collect_vec(),
    }
}

/// Returns a warning if a cancelled topology change has left partitions with the wrong owners.
pub fn cancelled_change_warning(view: &View) -> Option<String> {
    let left = view.misplaced_count();
    let replicas = view.replicas();
    let (partitions, verb) = if left == 1 { ("partition", "does") } else { ("partitions", "do") };
    (left > 0).then(|| {
        format!(
            "a topology change was cancelled: {left} {partitions} {verb} not have {replicas} \
             permanent owners; run `atoll cluster rebalance` to finish the change, or request the \
             previous topology"
        )
    })
}

/// Formats the warning for a ring that is frozen for the given reason.
pub fn frozen_message(reason: &str) -> String {
    format!("membership changes are blocked: {reason}")
}

/// Returns the reason why topology changes are blocked, if all responding nodes report one. Uses
/// the report of the node that reaches the most voters.
pub fn frozen<'a>(reports: &[&'a MovesReport]) -> Option<&'a str> {
    if reports.iter().any(|report| report.frozen.is_empty()) {
        return None;
    }
    let best = reports.iter().max_by_key(|report| report.voters_reachable)?;
    Some(&best.frozen)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(voters_reachable: u8, frozen: &str) -> MovesReport {
        MovesReport { voters_reachable, frozen: frozen.into(), ..MovesReport::default() }
    }

    #[test]
    fn ring_is_frozen_only_if_every_node_reports_it() {
        let (alone, two, healthy) = (report(1, "1 of 5"), report(2, "2 of 5"), report(3, ""));
        assert_eq!(frozen(&[&alone, &healthy]), None);
        assert_eq!(frozen(&[&alone, &two]), Some("2 of 5"));
        assert_eq!(frozen(&[]), None);
    }
}
