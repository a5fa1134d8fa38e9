//! Times the hedged request of a read. [`crate::request::hedge`] limits their number.
//!
//! An owner is late once it has exceeded its own p95, so a distant owner is not mistaken for a slow
//! one. The hedge also waits for one round trip to the spare owner, because it could not be
//! answered any sooner than that. The spare owner shares a clause with the late one, so a local
//! level is never hedged to another datacenter.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{ReplicaOutcome, TraceEvent};
use tokio::time::Instant;

use super::{QuorumRead, query::sent_at};
use crate::request::peer_latency::Hop;

impl QuorumRead {
    /// Adds the read's share to the hedge budget and returns the earliest time for a hedge.
    pub(super) fn first_hedge_time(&self) -> Option<Instant> {
        if self.in_flight.is_empty() {
            return None;
        }
        self.coordinator.hedge.count_read();
        self.pending_owners().filter_map(|(owner, sent)| Some(sent + self.p95(owner)?)).min()
    }

    /// Sends the hedged request if an owner is late. Otherwise returns the time to check again.
    pub(super) fn hedge(&mut self) -> Option<Instant> {
        let detector = &self.coordinator.cluster.failure_detector;
        let due = |(owner, sent): (NodeId, Instant)| {
            let spare =
                self.reserve.iter().find(|spare| self.tally.share_clause(owner, **spare))?;
            Some((sent + self.p95(owner)?.max(detector.round_trip(*spare)), owner))
        };
        let (due_at, late) = self.pending_owners().filter_map(due).min()?;
        if self.coordinator.clock.now() < due_at {
            return Some(due_at);
        }
        if self.coordinator.hedge.try_acquire() {
            self.coordinator.traces.record(self.ctx, TraceEvent::Hedged);
            self.query_next_owners(Some(late));
        }
        None
    }

    /// Returns the owners whose response is outstanding, with the time at which they were queried.
    fn pending_owners(&self) -> impl Iterator<Item = (NodeId, Instant)> {
        let reports = self.reports.iter();
        reports
            .filter(|report| {
                report.fallback_for.is_none() && report.outcome == ReplicaOutcome::Pending
            })
            .map(|report| (NodeId(report.node), sent_at(self.started, report)))
    }

    /// Returns the p95 of an owner's response times. The p95 of all nearby owners substitutes for
    /// it if there are too few samples, and for the local disk, whose samples are mostly cache
    /// hits.
    fn p95(&self, owner: NodeId) -> Option<Duration> {
        let coordinator = &self.coordinator;
        if owner != coordinator.cluster.id
            && let Some(p95) = coordinator.peer_latencies.p95(owner, Hop::Fetch)
        {
            return Some(p95);
        }
        let round_trip = coordinator.cluster.failure_detector.round_trip(owner);
        Some(coordinator.hedge.p95()?.max(round_trip * 5 / 4))
    }
}
