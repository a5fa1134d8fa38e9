//! The text of a receipt in a cluster with several datacenters, where a number of owners no longer
//! describes a quorum.

use atoll_client::{DatacenterReceipt, Guarantee, Receipt, ReplicaOutcome};
use itertools::Itertools;

use super::{RequestClass, describe_replica};
use crate::terminal::output;

/// Describes the level of a request and what it guarantees. Returns `None` with one datacenter, and
/// for guarantees that do not depend on the level.
pub(super) fn describe_guarantee(request_class: RequestClass, receipt: &Receipt) -> Option<String> {
    let datacenters = receipt.datacenters.as_deref()?;
    let guarantee = receipt.guarantee();
    let level = datacenters.level();
    let overlaps = alternatives(datacenters.overlaps());
    let mut text = match guarantee {
        Guarantee::Strict { .. } | Guarantee::LocalStrict { .. } if request_class.writes() => {
            format!("visible to every strict read at level {overlaps}")
        }
        Guarantee::Strict { .. } | Guarantee::LocalStrict { .. } => {
            format!("reflects every strict write at level {overlaps}")
        }
        Guarantee::Eventual => {
            "fallbacks may substitute for owners (use --strict to count only owners)".into()
        }
        _ => return None,
    };
    if request_class.writes() {
        let lost_with = datacenters.may_be_lost_with();
        if !lost_with.is_empty() {
            let names = alternatives(lost_with);
            text += &format!("; may be lost if datacenter {names} is lost");
        }
    } else if level.datacenter.is_some() && datacenters.partition_owners().datacenters().len() > 1 {
        text += "; may miss recent writes from other datacenters";
    }
    Some(format!("{} ({level}): {text}", guarantee.as_str()))
}

/// Lists the clauses that the request had to meet, e.g. `required 2 of n1, n2, n3 in eu`.
pub(super) fn describe_clauses(datacenters: &DatacenterReceipt) -> String {
    let clauses = datacenters.clauses();
    let mut clauses = clauses.iter().map(|clause| {
        let place =
            datacenters.datacenter_of_clause(clause).map_or_default(|name| format!(" in {name}"));
        let owners = output::list(clause.owners.iter());
        format!("{} of {owners}{place}", clause.acks)
    });
    format!("required {}", clauses.join(" and "))
}

/// Lists the replicas by datacenter, e.g. `eu: n1 current 0.1 ms; us: not contacted`.
pub(super) fn describe_replicas(receipt: &Receipt, datacenters: &DatacenterReceipt) -> String {
    let mut groups = datacenters.nodes.0.iter().filter_map(|group| {
        let reports = receipt.replicas.iter().filter(|report| group.nodes.contains(&report.node));
        reports.clone().next()?;
        let text = if reports.clone().all(|report| report.outcome == ReplicaOutcome::NotContacted) {
            ReplicaOutcome::NotContacted.as_str().to_owned()
        } else {
            reports.map(describe_replica).join(", ")
        };
        Some(format!("{}: {text}", group.name))
    });
    groups.join("; ")
}

/// Joins words as `a, b or c`.
fn alternatives(words: Vec<impl ToString>) -> String {
    let mut words = output::strings(words);
    match words.pop() {
        Some(last) if !words.is_empty() => format!("{} or {last}", words.join(", ")),
        last => last.unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::{NodeId, QuorumRequest, ReplicaReport, View};
    use atoll_ring::{ClusterId, Member, MemberState, Partition, Partitions, Quorum, Replication};

    use super::{super::line, *};

    /// Returns the receipt of a strict request in eu (n1 to n3) that no replica in us (n4 to n6)
    /// took part in.
    fn receipt(level: &str, request_class: RequestClass) -> Receipt {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400).into(),
            client_address: None,
            datacenter: if id <= 3 { "eu" } else { "us" }.parse().unwrap(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let (partitions, members) = (Partitions::new(1).unwrap(), (1..=6).map(member).collect());
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap();
        let level = level.parse().ok();
        let (sloppy, datacenter) = (Some(false), "eu".parse().ok());
        let request =
            QuorumRequest { r: level, w: level, sloppy, datacenter, ..Default::default() };
        let quorum = Quorum::resolve(&request, &view, Replication::everywhere(3)).unwrap();
        let report = |node| ReplicaReport {
            node,
            fallback_for: None,
            outcome: if node <= 2 { ReplicaOutcome::Current } else { ReplicaOutcome::NotContacted },
            micros: 400,
        };
        let build = if request_class.writes() { Receipt::for_write } else { Receipt::for_read };
        build(&view, view.owners(Partition(0)), &quorum, NodeId(1), (1..=6).map(report).collect())
    }

    #[test]
    fn guarantee_names_the_level_and_the_requests_that_overlap_it() {
        let text = |level, class| describe_guarantee(class, &receipt(level, class)).unwrap();
        assert_eq!(
            text("local-quorum", RequestClass::Write),
            "local-strict (local-quorum in eu): visible to every strict read at level \
             local-quorum in eu, each-quorum or all; may be lost if datacenter eu is lost"
        );
        assert_eq!(
            text("local-one", RequestClass::Read),
            "local-strict (local-one in eu): reflects every strict write at level all; may miss \
             recent writes from other datacenters"
        );
        assert_eq!(
            text("quorum", RequestClass::Write),
            "strict (quorum): visible to every strict read at level quorum, each-quorum or all"
        );
        assert_eq!(
            text("each-quorum", RequestClass::Read),
            "strict (each-quorum): reflects every strict write at level local-quorum in eu, \
             local-quorum in us, quorum, each-quorum or all"
        );
    }

    #[test]
    fn receipt_line_groups_replicas_by_datacenter() {
        assert_eq!(
            line(&receipt("local-quorum", RequestClass::Read)),
            "n1 in eu coordinated: eu: n1 current 0.4 ms, n2 current 0.4 ms, n3 not contacted; us: \
             not contacted"
        );
    }
}
