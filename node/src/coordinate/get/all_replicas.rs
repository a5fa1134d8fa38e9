//! Reads from every node that may hold a key when too many owners have lost data to form a quorum.
//!
//! Together these responses contain all surviving data, so the read can succeed. This lets a fully
//! restored cluster serve reads immediately. Querying only the owners is not enough: the last copy
//! of a write may be a hint, which would appear a moment later through hinted handoff.
//!
//! This includes other datacenters even at a local level, because the read would otherwise fail.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::ReplicaOutcome;
use futures_util::stream::StreamExt as _;

use super::{Fallbacks, QuorumRead, ReadTarget};
use crate::request::RESPONSE_TIMEOUT_DIVISOR;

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
        let has_answered = |read: &Self, owner| {
            read.responses.iter().any(|(target, _)| *target == ReadTarget::Owner(owner))
        };
        let owners = self.route.owners(self.route.bucket_n()).all();
        let is_missing = |owner: &NodeId| self.tally.counts(*owner) && !has_answered(self, *owner);
        if self.saw_corruption || owners.iter().any(is_missing) {
            return false;
        }
        if self.query_other_datacenters() {
            self.await_in_flight(self.response_timeout()).await;
        }
        if self.saw_corruption || !owners.into_iter().all(|owner| has_answered(self, owner)) {
            return false;
        }
        let (fallbacks, owner) =
            (Fallbacks::for_route(&self.route).all(), self.route.first_owner());
        for fallback in &fallbacks {
            if self.outcome_of(ReadTarget::Fallback(*fallback, owner)).is_none() {
                let datacenter = self.route.view.datacenter_of(*fallback).unwrap_or_default();
                let beside = self.route.owners(1).in_datacenter(datacenter).all();
                let slot = beside.first().copied().unwrap_or(owner);
                self.report_fallback(*fallback, slot);
                self.query(ReadTarget::Fallback(*fallback, slot));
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

    /// Returns a share of the remaining time, or one and a half round trips to the farthest pending
    /// replica if that is more.
    fn response_timeout(&self) -> Duration {
        let remaining = self.ctx.deadline.saturating_duration_since(self.coordinator.clock.now());
        let pending =
            self.reports.iter().filter(|report| report.outcome == ReplicaOutcome::Pending);
        let detector = &self.coordinator.cluster.failure_detector;
        let allowances = pending.map(|report| detector.round_trip(NodeId(report.node)) * 3 / 2);
        allowances.fold(remaining / RESPONSE_TIMEOUT_DIVISOR, Duration::max).min(remaining)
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
