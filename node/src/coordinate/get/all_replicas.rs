//! Reads from every node that may hold a key when too many owners have lost data to form a quorum.
//!
//! Together these responses contain all surviving data, so the read can succeed. This lets a fully
//! restored cluster serve reads immediately. Querying only the owners is not enough: the last copy
//! of a write may be a hint, which would appear a moment later through hinted handoff.

use std::time::Duration;

use atoll_wire::ReplicaOutcome;
use futures_util::stream::StreamExt as _;

use super::{Fallbacks, QuorumRead, RESPONSE_TIMEOUT_DIVISOR, ReadTarget};

impl QuorumRead {
    /// Returns true if a response did not count because the replica's data is unverified.
    pub(super) fn has_recovering_replica(&self) -> bool {
        self.reports.iter().any(|report| report.outcome == ReplicaOutcome::Unverified)
    }

    /// Queries all owners and then all fallbacks. Returns true if all responded and no record was
    /// corrupt.
    ///
    /// A sloppy read does not wait for fallbacks that are down, because it gives no guarantee about
    /// their hints.
    pub(super) async fn query_all_replicas(&mut self) -> bool {
        self.query_remaining_owners().await;
        let answered =
            |owner| self.responses.iter().any(|(target, _)| *target == ReadTarget::Owner(owner));
        let owners = self.route.owners(self.route.bucket_n()).all();
        if self.saw_corruption || !owners.into_iter().all(answered) {
            return false;
        }
        let (fallbacks, owner) =
            (Fallbacks::for_route(&self.route).all(), self.route.first_owner());
        for fallback in &fallbacks {
            if self.outcome_of(ReadTarget::Fallback(*fallback, owner)).is_none() {
                self.report_fallback(*fallback, owner);
                self.query(ReadTarget::Fallback(*fallback, owner));
            }
        }
        self.await_in_flight(self.response_timeout()).await;
        let is_sloppy = self.options.quorum.sloppy();
        let has_responded = |fallback| match self.outcome_of(ReadTarget::Fallback(fallback, owner))
        {
            Some(ReplicaOutcome::Current | ReplicaOutcome::NoData) => true,
            Some(ReplicaOutcome::Down) => is_sloppy,
            _ => false,
        };
        !self.saw_corruption && fallbacks.into_iter().all(has_responded)
    }

    /// Queries the remaining owners and waits briefly for their responses.
    pub(super) async fn query_remaining_owners(&mut self) {
        self.fallbacks = Fallbacks::none();
        while let Some(owner) = self.reserve.pop_front() {
            self.query(ReadTarget::Owner(owner));
        }
        self.await_in_flight(self.response_timeout()).await;
    }

    fn response_timeout(&self) -> Duration {
        self.ctx.deadline.saturating_duration_since(self.coordinator.clock.now())
            / RESPONSE_TIMEOUT_DIVISOR
    }

    /// Waits up to `timeout` for in-flight responses.
    pub(super) async fn await_in_flight(&mut self, timeout: Duration) {
        let now = self.coordinator.clock.now();
        while let Ok(Some((target, fetched))) =
            tokio::time::timeout_at(now + timeout, self.in_flight.next()).await
        {
            self.record_response(target, fetched);
        }
    }
}
