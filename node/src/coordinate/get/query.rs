//! Decides which replicas a read queries, and when it queries more.
//!
//! A read queries only the owners that count toward its clauses, so a local level stays within its
//! datacenter even if replicas there fail. The exception is a session that has observed a write
//! which that datacenter lacks: after the local owners and fallbacks, it queries the other owners.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use atoll_antientropy::CausalContext;
use atoll_ring::{NodeId, QuorumOutcome as TallyOutcome, QuorumTally, ReplicaVote};
use atoll_wire::{ReplicaOutcome, ReplicaReport, TraceEvent};
use futures_util::stream::StreamExt as _;
use tokio::time::Instant;

use super::{
    Confirmation, FetchOutcome, LargeReadPermit, QuorumRead, ReadOptions, ReadTarget,
    distant::DistantFetches, replica_selection,
};
use crate::{
    catalog::route::KeyRoute,
    coordinate::{
        Coordinator, fallbacks::Fallbacks, is_distant, response_tracker::may_still_respond,
    },
    mutation::{self, Mutation},
    request::{READ_RESPONSE_TIMEOUT_MAX, RESPONSE_TIMEOUT_DIVISOR, RequestContext, not_contacted},
};

impl QuorumRead {
    pub(super) fn start(
        coordinator: &Arc<Coordinator>,
        route: KeyRoute,
        options: ReadOptions,
        ctx: RequestContext,
        permit: Option<LargeReadPermit>,
        first_stage: Confirmation,
    ) -> Box<Self> {
        let (cluster, quorum) = (&coordinator.cluster, options.quorum);
        let mut owners = route.owners_to_read(quorum.n());
        if mutation::is_on(Mutation::ReadOneDatacenter)
            && quorum.read_requirements().local_datacenter().is_none()
            && let Some(here) = owners.datacenter_of(cluster.id)
        {
            owners = owners.in_datacenter(here);
        }
        let tally = QuorumTally::new(owners, quorum.read_requirements(), quorum.sloppy());
        let all = owners.all();
        let mut order = all.clone();
        order.retain(|owner| tally.counts(*owner));
        // During a move, break ties in favor of owners in both sets: their responses count twice.
        let is_in_all_sets = |owner: &NodeId| owners.lists().all(|list| list.contains(owner));
        order.sort_by_key(|owner| {
            let (state, round_trip) = cluster.failure_detector.rank(*owner);
            let is_distant = is_distant(&route, *owner);
            (*owner != cluster.id, state, is_distant, !is_in_all_sets(owner), round_trip)
        });
        let (reserve, initial_count) = replica_selection::select_owners(&order, tally.clauses());
        let is_uncounted_owner = owners.contains(cluster.id) && !tally.counts(cluster.id);
        let mut read = Box::new(QuorumRead {
            coordinator: coordinator.clone(),
            tally,
            reports: all.into_iter().map(not_contacted).collect(),
            reserve,
            fallbacks: match quorum.sloppy() {
                true => Fallbacks::for_route(&route),
                false => Fallbacks::none(),
            },
            vacant_slots: VecDeque::new(),
            in_flight: super::InFlight::new(),
            distant: DistantFetches::default(),
            has_left_datacenter: false,
            responses: Vec::new(),
            repaired: Vec::new(),
            has_stale_view: false,
            known_context: CausalContext::new(),
            saw_corruption: false,
            unconfirmed: Vec::new(),
            local_state: None,
            permit,
            too_large: 0,
            is_downgraded: false,
            started: first_stage.started,
            first_stage,
            route,
            options,
            ctx,
        });
        if is_uncounted_owner {
            read.load_local_digest();
        }
        for _ in 0..initial_count {
            if let Some(owner) = read.reserve.pop_front() {
                read.query(ReadTarget::Owner(owner));
            }
        }
        read
    }

    pub(super) async fn wait_for_quorum(&mut self) {
        let remaining = self.ctx.deadline.saturating_duration_since(self.started);
        let timeout = READ_RESPONSE_TIMEOUT_MAX.min(remaining / RESPONSE_TIMEOUT_DIVISOR);
        let mut give_up_at = self.started + timeout;
        let (mut hedge_at, mut downgrade_at) = (self.first_hedge_time(), self.options.downgrade_at);
        while self.needs_more_responses() && !self.is_stale() && self.too_large == 0 {
            if self.in_flight.is_empty() {
                if self.query_replacement(None)
                    || self.query_extra_fallback()
                    || self.query_for_session()
                {
                    continue;
                }
                return;
            }
            let timers = [hedge_at, self.distant.wait_until, downgrade_at];
            let next = timers.into_iter().flatten().fold(give_up_at, Instant::min);
            tokio::select! { biased;
                Some((target, fetched)) = self.in_flight.next() => {
                    self.record_response(target, fetched);
                }
                () = tokio::time::sleep_until(next.min(self.ctx.deadline)) => {
                    if Instant::now() >= self.ctx.deadline {
                        return;
                    } else if downgrade_at.take_if(|at| *at <= next).is_some() {
                        continue;
                    } else if self.distant.wait_until.take_if(|at| *at <= next).is_some() {
                        self.stop_waiting_for_digest();
                    } else if hedge_at.take_if(|at| *at <= next).is_some() {
                        hedge_at = self.hedge();
                    } else {
                        // The session's write may have reached the local replicas in the meantime.
                        if self.replace_unresponsive(2 * timeout) && self.has_left_datacenter {
                            return;
                        }
                        give_up_at += timeout;
                    }
                }
            }
        }
    }

    /// Queries a replica. The local replica is read immediately.
    pub(super) fn query(&mut self, target: ReadTarget) {
        self.update_report(target, ReplicaOutcome::Pending);
        let node = target.node();
        if node == self.coordinator.cluster.id {
            self.query_local(target);
        } else if self.coordinator.cluster.failure_detector.is_down(node) {
            // The connection to a killed process appears alive for a while; a call on it would
            // waste the timeout.
            self.record_response(target, FetchOutcome::Down);
        } else if target == ReadTarget::Owner(node) && self.is_distant(node) {
            self.query_distant(node);
        } else {
            let event = match target {
                ReadTarget::Owner(_) => TraceEvent::Sent,
                ReadTarget::Fallback(..) => TraceEvent::SentToFallback,
            };
            self.coordinator.traces.record_with_peer(self.ctx, event, node);
            let sent = self.first_stage.take_call(node, self.local_state.as_ref());
            if sent.is_some() {
                self.update_report_at(target, ReplicaOutcome::Pending, self.first_stage.sent_at);
            }
            self.in_flight.push(self.fetch(
                target,
                self.local_state.clone(),
                self.bytes_max(),
                sent,
            ));
        }
    }

    /// Queries a replacement for the owner `unresponsive` in each of its clauses, or if it is
    /// `None`, one extra owner for each unmet clause. If no owner remains, queries a fallback for a
    /// vacant slot.
    pub(super) fn query_replacement(&mut self, unresponsive: Option<NodeId>) -> bool {
        let (has_queried, covers_all_clauses) = self.query_next_owners(unresponsive);
        match covers_all_clauses {
            true => has_queried,
            false => self.query_fallback(unresponsive) || has_queried,
        }
    }

    /// Queries the next owners. Returns whether any was queried, and whether every affected clause
    /// got one.
    pub(super) fn query_next_owners(&mut self, unresponsive: Option<NodeId>) -> (bool, bool) {
        let tally = &self.tally;
        let (next, covers_all_clauses) = match unresponsive {
            None if tally.outcome() == TallyOutcome::Reached => {
                // Any owner may have the write that a session is missing.
                let next = self.reserve.pop_front();
                (Vec::from_iter(next), next.is_some())
            }
            _ => {
                let affected = tally.clauses().iter().filter(|clause| match unresponsive {
                    Some(owner) => clause.owners.contains(&owner),
                    None => tally.outcome_in(clause) != TallyOutcome::Reached,
                });
                let affected: Vec<_> = affected.collect();
                replica_selection::select_replacements(&mut self.reserve, &affected)
            }
        };
        let has_queried = !next.is_empty();
        for owner in next {
            self.query(ReadTarget::Owner(owner));
        }
        (has_queried, covers_all_clauses)
    }

    /// Queries another fallback when the owners' responses do not cover the session's context. The
    /// missing write may be in a hint.
    fn query_extra_fallback(&mut self) -> bool {
        if self.tally.is_pending() || !self.vacant_slots.is_empty() {
            return false;
        }
        for owner in self.route.owners(self.route.bucket_n()).all() {
            if (self.has_left_datacenter || self.tally.counts(owner))
                && let Some(fallback) = self.fallbacks.next_for(&self.coordinator.cluster, owner)
            {
                self.query_substitute(fallback, owner);
                return true;
            }
        }
        false
    }

    /// Queries the owners outside a local level's datacenter for a write that the session has
    /// observed. Returns false if there are none, or if they have already been queried.
    fn query_for_session(&mut self) -> bool {
        if self.tally.is_pending() || self.has_left_datacenter {
            return false;
        }
        self.query_other_datacenters()
    }

    /// Queries the owners that do not count toward any clause, nearest first. Returns false if
    /// there are none.
    pub(super) fn query_other_datacenters(&mut self) -> bool {
        let is_left_out = |report: &&ReplicaReport| {
            report.fallback_for.is_none() && !self.tally.counts(NodeId(report.node))
        };
        let mut owners: Vec<NodeId> =
            self.reports.iter().filter(is_left_out).map(|report| NodeId(report.node)).collect();
        owners.sort_by_key(|owner| self.coordinator.cluster.failure_detector.rank(*owner));
        self.has_left_datacenter = !owners.is_empty();
        for owner in owners {
            self.query(ReadTarget::Owner(owner));
        }
        self.has_left_datacenter
    }

    /// Adds a report for a fallback that substitutes for `owner`, and queries it.
    pub(super) fn query_substitute(&mut self, fallback: NodeId, owner: NodeId) {
        self.reports.push(ReplicaReport { fallback_for: Some(owner.0), ..not_contacted(fallback) });
        self.query(ReadTarget::Fallback(fallback, owner));
    }

    /// Queries a fallback for a vacant slot that can make up for `unresponsive`, or for any vacant
    /// slot if it is `None`. A slot for which no fallback remains counts as refused.
    fn query_fallback(&mut self, unresponsive: Option<NodeId>) -> bool {
        let datacenter_of = |read: &Self, node| read.route.view.datacenter_of(node);
        while let Some(index) = self.vacant_slots.iter().position(|slot| {
            unresponsive.is_none_or(|owner| {
                datacenter_of(self, owner) == datacenter_of(self, *slot)
                    || self.tally.share_clause(owner, *slot)
            })
        }) {
            let owner = self.vacant_slots.remove(index).expect("the index is valid");
            if let Some(fallback) = self.fallbacks.next_for(&self.coordinator.cluster, owner) {
                self.query_substitute(fallback, owner);
                return true;
            }
            let is_awaited = |report: &ReplicaReport| {
                report.fallback_for == Some(owner.0) && may_still_respond(report.outcome)
            };
            if !self.reports.iter().any(is_awaited) {
                self.tally.add_fallback(owner, ReplicaVote::Refused);
            }
        }
        false
    }

    /// Queries replacements for the replicas that have not responded yet, and returns true if there
    /// were any. Their late responses still count.
    ///
    /// A distant replica is allowed one and a half round trips, up to `allowance_max`.
    fn replace_unresponsive(&mut self, allowance_max: Duration) -> bool {
        let (detector, now) =
            (&self.coordinator.cluster.failure_detector, self.coordinator.clock.now());
        let mut unresponsive = Vec::new();
        for report in &mut self.reports {
            let node = NodeId(report.node);
            let allowance = (detector.round_trip(node) * 3 / 2).min(allowance_max);
            if report.outcome != ReplicaOutcome::Pending
                || now < sent_at(self.started, report) + allowance
            {
                continue;
            }
            report.outcome = ReplicaOutcome::Silent;
            self.coordinator.traces.record_with_peer(self.ctx, TraceEvent::StoppedWaiting, node);
            detector.mark_unresponsive(node);
            unresponsive.push(NodeId(report.fallback_for.unwrap_or(report.node)));
        }
        self.vacant_slots.extend(&unresponsive);
        for owner in &unresponsive {
            self.query_replacement(Some(*owner));
        }
        self.release_deferred();
        !unresponsive.is_empty()
    }
}

/// Returns the time at which a pending replica was queried.
pub(super) fn sent_at(started: Instant, report: &ReplicaReport) -> Instant {
    started + Duration::from_micros(report.micros.into())
}
