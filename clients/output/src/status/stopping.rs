//! Determines whether nodes can be stopped without making requests fail: `atoll.ok-to-stop/v1`.
//!
//! A node counts only if it is fully serving. Every partition must keep the default read and write
//! quorum of every bucket, or a majority for a strong bucket, and the Raft group must keep a
//! majority. A partition that is moving or scheduled to move needs them among both owner sets.
//! With several datacenters, the default quorums are those of the clients in each datacenter in
//! which a node is stopped.

use std::collections::{BTreeMap, BTreeSet};

use atoll_client::{Kind, NodeId, View};
use atoll_ring::{
    DatacenterId, DatacenterSet, PartitionOwners, Quorum, QuorumClause, QuorumRequest, RingBucket,
};
use atoll_wire::bucket::Definition;
use itertools::Itertools;
use serde::Serialize;

use super::{MemberReport, connectivity::Connectivity};
use crate::{format::strings, object};

/// The number of bucket names in one reason.
const NAMES_MAX: usize = 5;

/// The result of checking whether some nodes can be stopped.
pub struct StopCheck {
    /// The nodes to stop.
    pub nodes: Vec<NodeId>,
    /// The quorums that would be lost, as sentences without a final period. Empty if the nodes can
    /// be stopped.
    pub reasons: Vec<String>,
    /// The other members that do not count, each with its condition and the details.
    pub unavailable: Vec<(NodeId, &'static str, String)>,
}

impl StopCheck {
    /// Checks the cluster without `nodes`. `members` are the reports of all members of `view`.
    pub fn new<'a>(
        view: &View,
        members: &[MemberReport],
        buckets: impl IntoIterator<Item = &'a Definition>,
        nodes: &[NodeId],
    ) -> StopCheck {
        let mut serving = BTreeSet::new();
        let mut unavailable = Vec::new();
        for report in members.iter().filter(|report| !nodes.contains(&report.member.id)) {
            let is_writable = report.status.as_ref().is_some_and(|it| it.read_only.is_empty());
            match report.condition() {
                "healthy" | "degraded" if is_writable => drop(serving.insert(report.member.id)),
                condition => {
                    let details = report.reason.clone().unwrap_or_default();
                    unavailable.push((report.member.id, condition, details));
                }
            }
        }
        let links = Connectivity::new(members.iter().filter_map(|report| report.status.as_ref()));
        let connected_to = |node: &NodeId| {
            let peers = serving.iter().copied().filter(|peer| links.are_connected(*node, *peer));
            (*node, peers.collect())
        };
        let remaining = Remaining(serving.iter().map(connected_to).collect());

        let mut by_settings: Vec<(Requirement, Vec<&str>)> = Vec::new();
        let affected: DatacenterSet =
            nodes.iter().filter_map(|it| view.datacenter_of(*it)).collect();
        for bucket in buckets {
            let name = bucket.name.as_str();
            let stored_in = view.replication(bucket.on_ring()).wider().datacenters;
            for id in
                affected.intersection(stored_in).intersection(view.populated_datacenters()).iter()
            {
                let requirement = Requirement::for_bucket(view, bucket, id);
                match by_settings.iter_mut().find(|(other, _)| *other == requirement) {
                    Some((_, names)) if names.contains(&name) => {}
                    Some((_, names)) => names.push(name),
                    None => by_settings.push((requirement, vec![name])),
                }
            }
        }
        let mut reasons = by_settings
            .iter()
            .filter_map(|(requirement, names)| remaining.explain(view, *requirement, names))
            .collect_vec();
        let voters = view.voters();
        let voters_left = remaining.most_connected(voters);
        if 2 * voters_left <= voters.len() {
            reasons.push(format!(
                "the Raft group would have {voters_left} of {} voters and no majority",
                voters.len()
            ));
        }
        StopCheck { nodes: nodes.to_vec(), reasons, unavailable }
    }

    /// Returns true if the nodes can be stopped.
    pub fn is_ok(&self) -> bool {
        self.reasons.is_empty()
    }

    /// Builds the `atoll.ok-to-stop/v1` document.
    pub fn document(&self) -> impl Serialize {
        object! {
            schema: "atoll.ok-to-stop/v1",
            ok: self.is_ok(),
            nodes: strings(&self.nodes),
            reasons: &self.reasons,
            unavailable: self.unavailable.iter().map(|(node, condition, details)| object! {
                node: node.to_string(),
                condition: *condition,
                reason: details,
            }).collect_vec(),
        }
    }
}

/// The replicas that the requests of a bucket need by default.
#[derive(Clone, Copy, PartialEq)]
struct Requirement {
    bucket: RingBucket,
    /// The quorum and the datacenter of the clients, or `None` for a majority of all owners.
    quorum: Option<(Quorum, DatacenterId)>,
}

impl Requirement {
    fn for_bucket(view: &View, bucket: &Definition, clients_in: DatacenterId) -> Requirement {
        let datacenter = view.datacenter_name(clients_in);
        let class = view.class_of(bucket.on_ring());
        let request = QuorumRequest { datacenter, ..QuorumRequest::default() };
        let quorum = bucket.quorum(&request, view);
        let quorum = quorum.ok().filter(|_| bucket.kind != Kind::Strong);
        Requirement { bucket: class, quorum: quorum.map(|quorum| (quorum, clients_in)) }
    }
}

/// Each node that keeps serving, and those among them with which it is connected, including itself.
struct Remaining(BTreeMap<NodeId, BTreeSet<NodeId>>);

impl Remaining {
    /// Returns the highest number of `nodes` that one of them is connected to.
    fn most_connected(&self, nodes: &[NodeId]) -> usize {
        let count = |peers: &BTreeSet<NodeId>| nodes.iter().filter(|it| peers.contains(it)).count();
        nodes.iter().filter_map(|node| self.0.get(node)).map(count).max().unwrap_or(0)
    }

    /// Returns true if one of the owners could coordinate reads and writes.
    fn meets(&self, view: &View, owners: PartitionOwners, requirement: Requirement) -> bool {
        let all = owners.all();
        all.iter().filter_map(|owner| self.0.get(owner)).any(|peers| {
            let up = |nodes: &[NodeId]| nodes.iter().filter(|it| peers.contains(it)).count();
            let Some((quorum, _)) = requirement.quorum else {
                return owners.lists().all(|set| 2 * up(set) > set.len());
            };
            // A fallback takes only a slot of its own datacenter. Owners that are down outside the
            // clause may use up the fallbacks first.
            let substitutes = |clause: &QuorumClause, id: DatacenterId| {
                let is_local = |node: &&NodeId| view.datacenter_of(**node) == Some(id);
                let fallbacks = peers.iter().filter(is_local).filter(|it| !all.contains(it));
                let down = all.iter().filter(is_local).filter(|it| !peers.contains(it));
                let (inside, outside): (Vec<&NodeId>, _) =
                    down.partition(|owner| clause.owners.contains(owner));
                fallbacks.count().saturating_sub(outside.len()).min(inside.len())
            };
            let can_write = |clause: &QuorumClause| {
                let usable = owners.datacenters().iter().filter(|_| quorum.sloppy());
                let substitutes: usize = usable.map(|id| substitutes(clause, id)).sum();
                up(&clause.owners) >= usize::from(clause.owner_acks)
                    && up(&clause.owners) + substitutes >= usize::from(clause.acks)
            };
            let can_read = |clause: &QuorumClause| up(&clause.owners) >= usize::from(clause.acks);
            quorum.read_requirements().clauses(owners).iter().all(can_read)
                && quorum.write_requirements().clauses(owners).iter().all(can_write)
        })
    }

    /// Describes the partitions that would not meet the requirement of these buckets, if any.
    fn explain(&self, view: &View, requirement: Requirement, buckets: &[&str]) -> Option<String> {
        let transition = view.replication(requirement.bucket);
        let is_altering = view.is_alteration_running();
        let loses_quorum = |partition: &_| {
            let scheduled = view.scheduled_moves().get(partition).map(|new| {
                // Only an alteration changes the partition's replication.
                let replication = if is_altering {
                    transition.to
                } else {
                    view.replication_in(*partition, requirement.bucket).to
                };
                PartitionOwners::One(view.owner_list(new).of(replication))
            });
            let current = view.bucket_owners(*partition, requirement.bucket);
            let mut stages = scheduled.into_iter().chain([current]);
            stages.any(|owners| !self.meets(view, owners, requirement))
        };
        let count = view.partitions().all().filter(loses_quorum).count();
        let quorum = match requirement.quorum {
            None => format!("a majority (N = {})", transition.narrower().n),
            Some((_, id)) if view.has_several_datacenters() => {
                let name = view.datacenter_names(DatacenterSet::only(id));
                format!("the default quorum of clients in {name}")
            }
            Some((it, _)) => {
                format!("the default quorum (N = {}, R = {}, W = {})", it.n(), it.r(), it.w())
            }
        };
        let mut names = buckets[..buckets.len().min(NAMES_MAX)].join(", ");
        if buckets.len() > NAMES_MAX {
            names += &format!(" and {} more", buckets.len() - NAMES_MAX);
        }
        let noun = if buckets.len() == 1 { "bucket" } else { "buckets" };
        let total = view.partitions().count();
        (count > 0)
            .then(|| format!("{count} of {total} partitions would lack {quorum} in {noun} {names}"))
    }
}
