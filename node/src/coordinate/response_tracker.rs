//! Tracks the responses to a write and builds its receipt, with one entry per owner followed by one
//! per fallback.

use atoll_ring::{
    Epoch, NodeId, OwnerSet, Quorum, QuorumOutcome as TallyOutcome, QuorumTally, ReplicaVote,
};
use atoll_wire::{ErrorCode, Failure, Receipt, ReplicaOutcome, ReplicaReport, WriteEffect};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{fallbacks::Fallbacks, write::PlannedWrite};
use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::route::KeyRoute,
    request::micros,
};

/// The quorum tally and the per-replica entries for the receipt.
pub(crate) struct ResponseTracker {
    pub(crate) tally: QuorumTally,
    reports: Vec<ReplicaReport>,
    hinted: Vec<u32>,
    unhinted: Vec<u32>,
    started: Instant,
    /// The owner sets that each need a quorum: one, or two while the partition is moving.
    sets: SmallVec<[OwnerSet; 1]>,
    /// The epoch of the view that defines `sets`.
    epoch: Epoch,
}

impl ResponseTracker {
    /// Creates a tracker. Fails, before anything is applied, if too few replicas are reachable for
    /// a quorum.
    pub(super) fn open(
        write: &PlannedWrite<'_>,
        fallbacks: &mut Fallbacks,
    ) -> Result<Self, Failure> {
        let PlannedWrite { coordinator, route, quorum, slot, .. } = write;
        let local_slot = slot.owner(coordinator.cluster.id);
        let mut tracker =
            ResponseTracker::new(&coordinator.cluster, route, quorum, coordinator.clock.now());
        let down = |owner: &NodeId| {
            *owner != coordinator.cluster.id && coordinator.cluster.failure_detector.is_down(*owner)
        };
        let mut best_case = tracker.tally.clone();
        let down_owners: Vec<NodeId> = tracker.owners().into_iter().filter(down).collect();
        let spare =
            if down_owners.is_empty() { 0 } else { fallbacks.reachable(&coordinator.cluster) };
        for owner in &down_owners {
            best_case.add(*owner, ReplicaVote::Refused);
        }
        for owner in down_owners.into_iter().filter(|owner| *owner != local_slot).skip(spare) {
            best_case.add_fallback(owner, ReplicaVote::Refused);
        }
        if best_case.outcome() == TallyOutcome::Failed {
            return Err(tracker.unavailable_failure(&coordinator.cluster, quorum));
        }
        for report in &mut tracker.reports {
            report.outcome = ReplicaOutcome::Pending;
        }
        Ok(tracker)
    }

    /// Creates a tracker for the same write with the owners in a newer view and no responses.
    pub(crate) fn replan(&self, cluster: &Cluster, route: &KeyRoute, quorum: &Quorum) -> Self {
        let mut tracker = ResponseTracker::new(cluster, route, quorum, self.started);
        for report in &mut tracker.reports {
            report.outcome = ReplicaOutcome::Pending;
        }
        tracker
    }

    fn new(cluster: &Cluster, route: &KeyRoute, quorum: &Quorum, started: Instant) -> Self {
        let owners = route.owners(quorum.n());
        let down =
            |owner: &NodeId| *owner != cluster.id && cluster.failure_detector.is_down(*owner);
        ResponseTracker {
            tally: QuorumTally::new(owners, quorum.write_requirements(), quorum.sloppy()),
            reports: owners
                .all()
                .into_iter()
                .map(|owner| {
                    let outcome = if down(&owner) {
                        ReplicaOutcome::Down
                    } else {
                        ReplicaOutcome::NotContacted
                    };
                    ReplicaReport { node: owner.0, fallback_for: None, outcome, micros: 0 }
                })
                .collect(),
            hinted: Vec::new(),
            unhinted: Vec::new(),
            started,
            sets: route.owners(quorum.n()).sets(),
            epoch: route.epoch(),
        }
    }

    fn unavailable_failure(&self, cluster: &Cluster, quorum: &Quorum) -> Failure {
        let owners = self.reports.len();
        let reachable =
            self.reports.iter().filter(|report| report.outcome != ReplicaOutcome::Down).count();
        let needed = match (quorum.sloppy(), quorum.pw()) {
            (true, 0) => format!("the write requires {} acknowledgements", quorum.w()),
            (true, pw) => {
                format!(
                    "the write requires {} acknowledgements, {pw} of them from owners",
                    quorum.w()
                )
            }
            (false, _) => format!("the write requires {} acknowledgements from owners", quorum.w()),
        };
        let verb = if reachable == 1 { "is" } else { "are" };
        let fallback_suffix =
            if quorum.sloppy() { " and there are not enough fallbacks" } else { "" };
        let joint_suffix = self.joint_quorum_suffix();
        Failure {
            code: ErrorCode::WriteQuorumNotMet,
            effect: WriteEffect::NotApplied,
            received: 0,
            needed: quorum.w(),
            retry_after_ms: 0,
            detail: format!(
                "{needed}, but only {reachable} of {owners} owners {verb} \
                 reachable{fallback_suffix}{joint_suffix}"
            ),
            receipt: Some(Box::new(self.receipt(cluster, quorum))),
        }
    }

    /// Counts an owner's vote.
    pub(crate) fn count(&mut self, owner: NodeId, vote: ReplicaVote) {
        self.tally.add(owner, vote);
        if mutation::is_on(Mutation::CountJoining)
            && let [old, new] = &self.sets[..]
            && !old.contains(&owner)
            && let Some(leaving) = old.iter().find(|old| !new.contains(old))
        {
            self.tally.add(*leaving, vote);
        }
    }

    /// Returns the number of acknowledged slots. During a move, returns the lower count of the two
    /// sets.
    pub(crate) fn acks(&self) -> u8 {
        let acked = |set: &OwnerSet| {
            let acks = set.iter().filter(|owner| self.tally.has_acked(**owner)).count();
            u8::try_from(acks).expect("a partition has at most 16 owners")
        };
        self.sets.iter().map(acked).min().unwrap_or(0)
    }

    /// Returns the number of acknowledgements from owners, excluding fallbacks. During a move,
    /// returns the lower count of the two sets.
    pub(crate) fn owner_acks(&self) -> usize {
        let acked = |owner: &&NodeId| {
            let mut reports = self.reports.iter();
            reports.any(|report| {
                let is_from_owner = report.node == owner.0 && report.fallback_for.is_none();
                is_from_owner
                    && matches!(report.outcome, ReplicaOutcome::Durable | ReplicaOutcome::Written)
            })
        };
        self.sets.iter().map(|set| set.iter().filter(acked).count()).min().unwrap_or(0)
    }

    /// Returns the error suffix that explains the joint quorum during a move, or an empty string.
    pub(crate) fn joint_quorum_suffix(&self) -> &'static str {
        if self.sets.len() > 1 { JOINT_QUORUM_SUFFIX } else { "" }
    }

    /// Returns each owner once, in view order.
    pub(crate) fn owners(&self) -> Vec<NodeId> {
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
        for report in &mut self.reports {
            if report.outcome == ReplicaOutcome::Pending {
                report.outcome = ReplicaOutcome::Silent;
            }
        }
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
        let is_ack = |outcome| matches!(outcome, ReplicaOutcome::Durable | ReplicaOutcome::Written);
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
            epoch: self.epoch,
            coordinator: cluster.id.0,
            n: quorum.n(),
            needed: quorum.w(),
            owners_needed: quorum.pw(),
            durable_needed: quorum.dw(),
            replicas: self.reports.clone(),
            hinted: self.hinted.clone(),
            unhinted: self.unhinted.clone(),
            repaired: Vec::new(),
            trace: None,
            consensus: None,
            staleness: None,
            datacenters: None,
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
