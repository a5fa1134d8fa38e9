//! The errors of a write that has an event but did not reach its quorum.

use atoll_ring::NodeId;
use atoll_wire::{
    AckLevel, ErrorCode, Failure, Receipt, WriteEffect,
    limits::{HEADER_BYTES_MAX, WRITE_TAIL_BYTES_MAX},
};

use super::Replication;
use crate::{
    coordinate::{
        STALE_VIEW_REASON, replanning_exhausted,
        response_tracker::{place_of, required_acks},
        write::released,
    },
    mutation::{self, Mutation},
};

impl Replication {
    /// Returns the effect of a write that has an event but did not reach its quorum.
    fn effect(&self) -> WriteEffect {
        match self.tracker.tally.durable_acks() + self.uncounted_durable {
            0 => WriteEffect::Unknown,
            durable => WriteEffect::Applied(durable),
        }
    }

    /// Returns the error for a write that needs another plan but cannot have one.
    pub(super) fn replanning_failure(mut self: Box<Self>) -> Failure {
        self.tracker.mark_timed_out();
        let receipt = Some(Box::new(self.tracker.receipt(&self.coordinator.cluster, &self.quorum)));
        let clause = self.tracker.weakest_clause();
        let (received, needed) = (self.tracker.acks(clause), required_acks(clause));
        let failure = Failure { received, needed, receipt, ..replanning_exhausted(self.effect()) };
        let tasks = self.coordinator.tasks.clone();
        tasks.spawn_for_request(self.route.scope(), self.ctx.operation, self.finish());
        failure
    }

    /// Returns true if the client allows a release, and the write fits in its next request.
    pub(super) fn may_release(&self) -> bool {
        let bytes = self.state.len() + self.returned.reading.len();
        self.ctx.may_release && bytes + HEADER_BYTES_MAX <= WRITE_TAIL_BYTES_MAX
    }

    /// Adds the write to the failure of an isolated node, so that another node can complete it.
    pub(super) fn release(&self, isolation: Failure, receipt: Receipt) -> Failure {
        if mutation::is_on(Mutation::ReleaseAsNotApplied) {
            return isolation;
        }
        let (cluster, request) =
            (&self.coordinator.cluster, self.replicate(AckLevel::Written, None));
        Failure {
            detail: isolation.detail,
            released_write: released::seal(
                cluster,
                &self.route,
                &request,
                self.event,
                &self.returned,
            ),
            ..self.quorum_failure(isolation.code, receipt)
        }
    }

    pub(super) fn quorum_failure(&self, code: ErrorCode, receipt: Receipt) -> Failure {
        let clause = self.tracker.weakest_clause();
        let (received, durable) = (self.tracker.acks(clause), self.tracker.durable_acks(clause));
        let (needed, place) = (required_acks(clause), place_of(&self.coordinator.cluster, clause));
        let cause = match code {
            ErrorCode::DeadlinePassed => "before the deadline",
            ErrorCode::StaleView => STALE_VIEW_REASON,
            _ => "and no other replica is available",
        };
        Failure {
            code,
            effect: self.effect(),
            received,
            needed,
            retry_after_ms: 0,
            released_write: Default::default(),
            detail: format!(
                "received only {received} of {needed} required acknowledgements{place} {cause}, \
                 {durable} of {} fsynced{}{}{}",
                clause.durable,
                match (self.quorum.sloppy(), clause.owner_acks) {
                    (true, 1..) => format!(
                        ", {} of {} from owners (--pw)",
                        self.tracker.owner_acks(clause),
                        clause.owner_acks
                    ),
                    (true, 0) | (false, _) => String::new(),
                },
                self.tracker.joint_quorum_suffix(),
                self.describe_outdated()
            ),
            receipt: Some(Box::new(receipt)),
        }
    }

    /// Returns an error suffix that lists the nodes that stored the write but did not count as
    /// owners.
    fn describe_outdated(&self) -> String {
        let names: Vec<String> = self.outdated.iter().map(NodeId::to_string).collect();
        match names.is_empty() {
            true => String::new(),
            false => format!(
                "; {} stored the write but did not count: too few other nodes have responded since \
                 startup to confirm ownership of the key. Start the other nodes, or remove those \
                 that will not return (`atoll cluster leave --dead`)",
                names.join(" and ")
            ),
        }
    }
}
