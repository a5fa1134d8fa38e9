//! Tracks the responses to a write and builds its receipt, with one entry per owner followed by one
//! per fallback.

use std::sync::Arc;

use atoll_ring::{
    NodeId, OwnerSet, PartitionOwners, Quorum, QuorumClause, QuorumOutcome as TallyOutcome,
    QuorumTally, ReplicaVote, View,
};
use atoll_wire::{ErrorCode, Failure, Receipt, ReplicaOutcome, ReplicaReport};
use tokio::time::Instant;

use super::{fallbacks::Fallbacks, write::PlannedWrite};
use crate::{
    catalog::route::KeyRoute,
    cluster::Cluster,
    mutation::{self, Mutation},
    request::{micros, not_contacted},
};

/// The quorum tally and the per-replica entries for the receipt.
pub(crate) struct ResponseTracker {
    pub(crate) tally: QuorumTally,
    reports: Vec<ReplicaReport>,
    hinted: Vec<u32>,
    unhinted: Vec<u32>,
    started: Instant,
    owners: PartitionOwners,
    /// The view that defines `owners`.
    view: Arc<View>,
}

impl ResponseTracker {
    /// Checks, before anything is applied, that enough replicas are reachable for a quorum.
    pub(super) fn check_reachable(write: &PlannedWrite<'_>) -> Result<(), Failure> {
        let PlannedWrite { coordinator, route, quorum, slot, .. } = write;
        let cluster = &coordinator.cluster;
        let owners = route.owners(quorum.n());
        let mut down = owners.all();
        down.retain(|owner| cluster.failure_detector.is_down(*owner));
        let mut best_case = QuorumTally::new(owners, quorum.write_requirements(), quorum.sloppy());
        let mut spare = Fallbacks::excluding_local(cluster, route, quorum);
        for &owner in &down {
            best_case.add(owner, ReplicaVote::Refused);
            if owner != slot.owner(cluster.id)
                && best_case.counts(owner)
                && spare.next_for(cluster, owner).is_none()
            {
                best_case.add_fallback(owner, ReplicaVote::Refused);
            }
        }
        if best_case.outcome() == TallyOutcome::Failed {
            let mut tracker = ResponseTracker::new(route, quorum, coordinator.clock.now());
            for report in &mut tracker.reports {
                let is_down = down.contains(&NodeId(report.node));
                report.outcome =
                    if is_down { ReplicaOutcome::Down } else { ReplicaOutcome::NotContacted };
            }
            return Err(tracker.unavailable_failure(cluster, quorum));
        }
        Ok(())
    }

    /// Creates a tracker for the same write with the owners in a newer view and no responses.
    pub(crate) fn replan(&self, route: &KeyRoute, quorum: &Quorum) -> Self {
        ResponseTracker::new(route, quorum, self.started)
    }

    /// Creates a tracker without responses, whose times count from `started`.
    pub(super) fn new(route: &KeyRoute, quorum: &Quorum, started: Instant) -> Self {
        let owners = route.owners(quorum.n());
        let pending =
            |owner| ReplicaReport { outcome: ReplicaOutcome::Pending, ..not_contacted(owner) };
        ResponseTracker {
            tally: QuorumTally::new(owners, quorum.write_requirements(), quorum.sloppy()),
            reports: owners.all().into_iter().map(pending).collect(),
            hinted: Vec::new(),
            unhinted: Vec::new(),
            started,
            owners,
            view: route.view.clone(),
        }
    }

    fn unavailable_failure(&self, cluster: &Cluster, quorum: &Quorum) -> Failure {
        let clause = self.weakest_clause();
        let is_relevant = |report: &&ReplicaReport| {
            clause.datacenter.is_none() || clause.owners.contains(&NodeId(report.node))
        };
        let reports = self.reports.iter().filter(is_relevant);
        let owners = reports.clone().count();
        let reachable = reports.filter(|report| report.outcome != ReplicaOutcome::Down).count();
        let (acks, place) = (required_acks(clause), place_of(cluster, clause));
        let counts_fallbacks = quorum.sloppy() && clause.owner_acks < acks;
        let needed = match (counts_fallbacks, clause.owner_acks) {
            (true, 0) => format!("the write requires {acks} acknowledgements{place}"),
            (true, pw) => {
                format!(
                    "the write requires {acks} acknowledgements{place}, {pw} of them from owners"
                )
            }
            (false, _) => format!("the write requires {acks} acknowledgements from owners{place}"),
        };
        let verb = if reachable == 1 { "is" } else { "are" };
        let fallback_suffix =
            if counts_fallbacks { " and there are not enough fallbacks" } else { "" };
        let joint_suffix = self.joint_quorum_suffix();
        let detail = format!(
            "{needed}, but only {reachable} of {owners} owners {verb} \
             reachable{fallback_suffix}{joint_suffix}"
        );
        Failure {
            needed: acks,
            receipt: Some(Box::new(self.receipt(cluster, quorum))),
            ..Failure::refused(ErrorCode::WriteQuorumNotMet, detail)
        }
    }

    /// Counts an owner's vote.
    pub(crate) fn count(&mut self, owner: NodeId, vote: ReplicaVote) {
        self.tally.add(owner, vote);
        if mutation::is_on(Mutation::CountJoining)
            && let PartitionOwners::Joint { old, new } = &self.owners
            && !old.contains(&owner)
            && let Some(leaving) = old.iter().find(|old| !new.contains(old))
        {
            self.tally.add(*leaving, vote);
        }
    }

    /// Returns the clause that is furthest from being met: the one that lacks the most replicas
    /// that may still respond, and then the most acknowledgements.
    ///
    /// [`Receipt::shortfall`] cannot replace this ranking. It has no clauses in a cluster with one
    /// datacenter, and it counts a replica that timed out as failed, whereas a running write still
    /// accepts that replica's acknowledgement.
    pub(super) fn weakest_clause(&self) -> &QuorumClause {
        let may_ack = |outcome| {
            is_ack(outcome) || may_still_respond(outcome) || outcome == ReplicaOutcome::NotContacted
        };
        let deficit = |clause: &&QuorumClause| {
            let (required, acks) = (required_acks(clause), self.acks(clause));
            let possible = self.slots(clause, |report| may_ack(report.outcome));
            let owner_acks = clause.owner_acks.saturating_sub(self.owner_acks(clause));
            (required.saturating_sub(possible), required.saturating_sub(acks), owner_acks)
        };
        self.tally.clauses().iter().max_by_key(deficit).expect("a write has a clause")
    }

    /// Returns the number of acknowledged slots in a clause.
    pub(super) fn acks(&self, clause: &QuorumClause) -> u8 {
        clause.owners.iter().map(|owner| u8::from(self.tally.has_acked(*owner))).sum()
    }

    /// Returns the number of acknowledgements from a clause's owners, excluding fallbacks.
    pub(super) fn owner_acks(&self, clause: &QuorumClause) -> u8 {
        self.slots(clause, |report| report.fallback_for.is_none() && is_ack(report.outcome))
    }

    /// Returns the number of fsynced copies that are relevant to a clause.
    pub(super) fn durable_acks(&self, clause: &QuorumClause) -> u8 {
        match clause.datacenter {
            Some(_) => self.slots(clause, |report| report.outcome == ReplicaOutcome::Durable),
            None => self.tally.durable_acks(),
        }
    }

    /// Returns the number of a clause's slots for which a report matches.
    fn slots(&self, clause: &QuorumClause, matches: impl Fn(&ReplicaReport) -> bool) -> u8 {
        let is_filled = |owner: &NodeId| {
            let mut reports = self.reports.iter().filter(|report| matches(report));
            reports.any(|report| report.fallback_for.unwrap_or(report.node) == owner.0)
        };
        clause.owners.iter().map(|owner| u8::from(is_filled(owner))).sum()
    }

    /// Returns the error suffix that explains the joint quorum during a move, or an empty string.
    pub(crate) fn joint_quorum_suffix(&self) -> &'static str {
        if self.owners.lists().count() > 1 { JOINT_QUORUM_SUFFIX } else { "" }
    }

    /// Returns each owner once, in view order.
    pub(crate) fn owners(&self) -> OwnerSet {
        let is_owner =
            |report: &&ReplicaReport| report.fallback_for.is_none_or(|owner| owner == report.node);
        let owners = self.reports.iter().filter(is_owner);
        owners.map(|report| NodeId(report.node)).collect()
    }

    /// Marks all pending replicas as timed out, except those for which `has_more_time` is true.
    /// Returns each such node with the owner whose slot it was filling.
    pub(crate) fn time_out_pending(
        &mut self,
        has_more_time: impl Fn(NodeId) -> bool,
    ) -> Vec<(NodeId, NodeId)> {
        let pending =
            self.reports.iter_mut().filter(|report| report.outcome == ReplicaOutcome::Pending);
        pending
            .filter(|report| !has_more_time(NodeId(report.node)))
            .map(|report| {
                report.outcome = ReplicaOutcome::Silent;
                (NodeId(report.node), NodeId(report.fallback_for.unwrap_or(report.node)))
            })
            .collect()
    }

    /// Returns true if a fallback for this owner may still respond.
    pub(crate) fn has_pending_fallback(&self, owner: NodeId) -> bool {
        let mut reports = self.reports.iter();
        reports
            .any(|report| report.fallback_for == Some(owner.0) && may_still_respond(report.outcome))
    }

    /// Marks all pending replicas as timed out.
    pub(crate) fn mark_timed_out(&mut self) {
        self.time_out_pending(|_| false);
    }

    /// Records that `node` is a fallback for `owner`.
    pub(crate) fn add_fallback(&mut self, node: NodeId, owner: NodeId) {
        let (fallback_for, outcome) = (Some(owner.0), ReplicaOutcome::Pending);
        self.reports.push(ReplicaReport { node: node.0, fallback_for, outcome, micros: 0 });
    }

    /// Counts an owner as a fallback because it lost data and may no longer own the key.
    pub(crate) fn demote_to_fallback(&mut self, owner: NodeId) {
        if let Some(report) = self.reports.iter_mut().find(|report| report.node == owner.0) {
            report.fallback_for = Some(owner.0);
        }
    }

    pub(crate) fn update_report(&mut self, node: NodeId, outcome: ReplicaOutcome, now: Instant) {
        let now = micros(self.started, now);
        if let Some(report) = self.reports.iter_mut().find(|report| report.node == node.0)
            && (is_ack(outcome) || !is_ack(report.outcome))
        // Never overwrite an acknowledgement that was counted.
        {
            report.outcome = outcome;
            report.micros = now;
        }
        if is_ack(outcome) {
            // The owner was late but did not miss the write.
            self.unhinted.retain(|owner| *owner != node.0);
        }
    }

    /// Records that a hint for this owner is on stable storage, locally or on a fallback.
    pub(crate) fn record_hinted(&mut self, owner: NodeId) {
        if !self.hinted.contains(&owner.0) {
            self.hinted.push(owner.0);
        }
        // A slow fallback stored the hint after all.
        self.unhinted.retain(|unhinted| *unhinted != owner.0);
    }

    /// Records that no hint could be stored for this owner.
    pub(crate) fn record_unhinted(&mut self, owner: NodeId) {
        if !self.hinted.contains(&owner.0) {
            self.unhinted.push(owner.0);
        }
    }

    pub(crate) fn receipt(&self, cluster: &Cluster, quorum: &Quorum) -> Receipt {
        Receipt {
            hinted: self.hinted.clone(),
            unhinted: self.unhinted.clone(),
            ..Receipt::for_write(&self.view, self.owners, quorum, cluster.id, self.reports.clone())
        }
    }
}

/// The error suffix for a quorum that was missed while the partition is moving.
pub(crate) const JOINT_QUORUM_SUFFIX: &str =
    "; the partition is moving, so both its old and its new owners must reach the quorum";

/// Returns true if a replica with this outcome may still respond.
pub(crate) fn may_still_respond(outcome: ReplicaOutcome) -> bool {
    matches!(outcome, ReplicaOutcome::Pending | ReplicaOutcome::Silent)
}

fn is_ack(outcome: ReplicaOutcome) -> bool {
    matches!(outcome, ReplicaOutcome::Durable | ReplicaOutcome::Written)
}

/// Returns the number of slots that a clause requires.
pub(super) fn required_acks(clause: &QuorumClause) -> u8 {
    clause.acks.max(clause.owner_acks).max(clause.durable)
}

/// Returns the error text that names a clause's datacenter, or an empty string.
pub(super) fn place_of(cluster: &Cluster, clause: &QuorumClause) -> String {
    let name = clause.datacenter.and_then(|id| cluster.view().datacenter_name(id));
    name.map(|name| format!(" in datacenter {name}")).unwrap_or_default()
}
