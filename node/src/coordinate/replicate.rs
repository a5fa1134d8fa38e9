//! Write replication: sends a delta to all owners and counts their acknowledgements.
//!
//! Writes start in a [`batch`], and continue here if it cannot complete them.
//!
//! If the quorum is sloppy, a fallback substitutes for each owner that is known to be down or has
//! not responded within a quarter of the timeout. The coordinator stores a hint for each owner that
//! missed the write and has no fallback.
//!
//! The owners in another datacenter receive the delta through a relay ([`remote`]).
//!
//! If the partition changes during the write, the same delta is sent to the owners in the new view
//! and counting restarts ([`Replication::replan`]). Acknowledgements for an earlier plan do not
//! count, but replicas that already have the delta acknowledge it again immediately. Each plan
//! resolves the requested levels in its own view, because the number of owners may have changed.

use itertools::Itertools;
use std::{collections::BTreeSet, pin::pin, sync::Arc};

use atoll_ring::{
    NodeId, OwnerSet, Quorum, QuorumClause, QuorumOutcome as TallyOutcome, ReplicaVote,
};
use atoll_wire::{
    AckLevel, ErrorCode, Failure, Receipt, ReplicaOutcome, TraceEvent, WriteEffect, WriteResponse,
    limits::{HEADER_BYTES_MAX, WRITE_TAIL_BYTES_MAX},
};
use futures_util::{FutureExt as _, future::OptionFuture, stream::StreamExt as _};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::{
    Coordinator, FAILURE_GRACE_PERIOD, PLANS_MAX,
    deadline_changes::DeadlinePlan,
    describe_cause, describe_count,
    fallbacks::Fallbacks,
    local_write::ReplicaSlot,
    replanning_exhausted,
    response_tracker::{ResponseTracker, place_of, required_acks},
    write::released,
};
use crate::{
    catalog::fence,
    mutation::{self, Mutation},
    replica,
    request::{in_flight::InFlight, peer_latency::Hop},
    storage::commit::CommitTicket,
    trust::WAIT_ADVICE,
};
mod applied;
mod batch;
mod remote;
mod step;

pub(super) use applied::AppliedWrite;
use batch::OwnerAck;
pub(super) use batch::{OpenBatches, replicate};
use remote::{RemoteEvent, RemoteReplication};
use step::{ReplicaRefusal, ReplicaResponse, StoredAs, WriteTarget};

/// The state of a write that is replicated on its own.
struct Replication {
    coordinator: Arc<Coordinator>,
    write: Box<AppliedWrite>,
    give_up_at: Instant,
    /// True once the client's reply has been determined.
    is_decided: bool,
    /// True if `response_timeout` has already elapsed once.
    has_timed_out_before: bool,
    /// The time at which the local copy was queued; cleared once it is written.
    queued: Option<Instant>,
    tracker: ResponseTracker,
    /// The remaining fallbacks.
    fallbacks: Fallbacks,
    steps: InFlight<ReplicaResponse>,
    /// `None` if all owners are in this node's datacenter.
    remote: Option<Box<RemoteReplication>>,
    /// The replica slots for which an fsync was requested and is still expected.
    fsyncs: OwnerSet,
    /// Owners that have written the delta but have not been requested to confirm an fsync.
    only_written: Vec<NodeId>,
    /// Owners for which a fallback was already sought.
    missed: BTreeSet<NodeId>,
    /// Owners whose view may be outdated. They count as fallbacks.
    outdated: BTreeSet<NodeId>,
    /// The number of `outdated` owners that fsynced the delta but could not be counted.
    uncounted_durable: u8,
    /// Owners for which this node stores a hint.
    hinted: BTreeSet<NodeId>,
    /// True if a replica rejected the write because it has a view that this node lacks.
    has_stale_view: bool,
    /// The failure that releases the write, if this node was found to be isolated.
    isolation: Option<Failure>,
}

/// Returns the acknowledgement level initially requested from other owners: durable, unless dw < w.
fn first_ack(quorum: &Quorum) -> AckLevel {
    if quorum.dw() < quorum.w() { AckLevel::Written } else { AckLevel::Durable }
}

/// Returns the number of a clause's owners that are among `nodes`.
fn overlap(clause: &QuorumClause, nodes: &[NodeId]) -> usize {
    clause.owners.iter().filter(|owner| nodes.contains(owner)).count()
}

/// The next event that the coordinator must handle.
enum ReplicationEvent {
    Response(ReplicaResponse),
    Remote(RemoteEvent),
    /// Replicas that have not responded by now are treated as unreachable.
    ResponseTimeout,
    Deadline,
    /// All replicas have responded.
    Drained,
}

impl Replication {
    /// Sends the delta to every other owner, or to a fallback if the owner is known to be down, and
    /// starts waiting for the local disk. `acks` are those that the write's batch has received.
    fn start(
        coordinator: &Arc<Coordinator>,
        write: Box<AppliedWrite>,
        acks: &[OwnerAck],
        isolation: Option<Failure>,
    ) -> Box<Self> {
        let local = (write.slot, write.local_ack, Some(write.on_disk.clone()));
        let mut replication = Box::new(Replication {
            coordinator: coordinator.clone(),
            give_up_at: write.sent_at + write.response_timeout,
            is_decided: false,
            has_timed_out_before: false,
            queued: Some(write.sent_at),
            tracker: ResponseTracker::new(&write.route, &write.quorum, write.started),
            fallbacks: Fallbacks::excluding_local(
                &coordinator.cluster,
                &write.route,
                &write.quorum,
            ),
            steps: InFlight::new(),
            remote: None,
            fsyncs: OwnerSet::new(),
            only_written: Vec::new(),
            missed: BTreeSet::new(),
            outdated: BTreeSet::new(),
            uncounted_durable: 0,
            hinted: BTreeSet::new(),
            has_stale_view: false,
            isolation,
            write,
        });
        replication.begin(Some(local), acks);
        for &OwnerAck { owner, level, at } in acks {
            let (target, outcome) = (WriteTarget::Owner(owner), Ok(StoredAs::Requested));
            replication
                .count_response(ReplicaResponse { target, requested_ack: level, outcome }, at);
        }
        replication
    }

    /// Starts waiting for the local copy, if it counts, and sends the delta to all other owners,
    /// except those in `acks`. A missing ticket means that the local copy could not be stored.
    fn begin(
        &mut self,
        local: Option<(ReplicaSlot, AckLevel, Option<CommitTicket>)>,
        acks: &[OwnerAck],
    ) {
        let has_acked = |owner| acks.iter().any(|ack| ack.owner == owner);
        let local_id = self.coordinator.cluster.id;
        let local_slot = local.as_ref().map(|(slot, ..)| slot.owner(local_id));
        if let Some((slot, requested_ack, on_disk)) = local {
            let target = match slot {
                ReplicaSlot::Owner => WriteTarget::Owner(local_id),
                ReplicaSlot::FallbackFor(owner) => {
                    self.tracker.add_fallback(local_id, owner);
                    self.missed.insert(owner);
                    WriteTarget::Fallback(local_id, owner)
                }
            };
            match on_disk {
                _ if has_acked(local_id) => {}
                Some(on_disk) => self.await_local_commit(target, requested_ack, on_disk),
                None => self.steps.push(Box::pin(async move {
                    ReplicaResponse { target, requested_ack, outcome: Err(ReplicaRefusal::Refused) }
                })),
            }
            self.fsyncs.extend(local_slot.filter(|_| requested_ack == AckLevel::Durable));
        }
        let now = self.coordinator.clock.now();
        self.remote = self.plan_remote();
        for owner in self.tracker.owners() {
            if owner == local_id || self.is_remote(owner) {
                continue;
            }
            let ack = first_ack(&self.write.quorum);
            // A write that leaves a batch has a call, and may not access its partition yet.
            let is_sent = self.write.calls.iter().any(|call| call.peer() == owner);
            if has_acked(owner) {
                self.write.calls.retain(|call| call.peer() != owner);
                self.fsyncs.extend((ack == AckLevel::Durable).then_some(owner));
            } else if !is_sent && self.coordinator.cluster.failure_detector.is_down(owner) {
                self.tracker.update_report(owner, ReplicaOutcome::Down, now);
                self.tracker.count(owner, ReplicaVote::Refused);
                if Some(owner) != local_slot {
                    self.handle_missed_owner(owner);
                }
            } else {
                self.send_to_owner(owner, ack);
            }
        }
        self.begin_remote();
    }

    /// Returns true if the partition has changed since this write was planned.
    fn is_stale(&self) -> bool {
        fence::check_local_plan(
            &self.coordinator.cluster,
            self.write.route.partition,
            self.write.route.epoch(),
        )
        .is_err()
    }

    /// Returns true if the quorum is met but may include an owner that has restarted since it
    /// acknowledged. This matters only if the write requires more than one owner.
    fn is_fenced(&self) -> bool {
        self.write.quorum.pw() > 1
            && self.tracker.tally.outcome() == TallyOutcome::Reached
            && self.coordinator.cluster.restart_fence.has_changed_since(self.write.fence)
    }

    /// Restarts replication of the same event with the owners in the current view. Local hints
    /// remain valid because they are states.
    ///
    /// Fails and keeps the previous plan if the requested quorum is invalid in the current view.
    fn replan(&mut self) -> Result<(), Failure> {
        let (coordinator, from) = (self.coordinator.clone(), self.write.route.epoch());
        let route = self.write.route.refresh(&coordinator.cluster);
        self.write.quorum =
            self.write.deadline_plan.quorum(&self.write.requested_quorum, &route)?;
        self.write.route = route;
        self.queued = None;
        coordinator.traces.record(self.write.ctx, TraceEvent::Replanned);
        tracing::debug!(%from, to = %self.write.route.epoch(), "replanning a write");
        self.tracker = self.tracker.replan(&self.write.route, &self.write.quorum);
        self.steps.clear();
        self.remote = None;
        self.fsyncs.clear();
        self.only_written.clear();
        self.missed.clear();
        self.outdated.clear();
        self.uncounted_durable = 0;
        self.has_stale_view = false;
        self.write.fence = coordinator.cluster.restart_fence.mark();
        self.fallbacks =
            Fallbacks::excluding_local(&coordinator.cluster, &self.write.route, &self.write.quorum);
        let owners = self.tracker.owners();
        self.hinted.retain(|owner| owners.contains(owner));
        for owner in self.hinted.clone() {
            let synced = coordinator.replica.disk.synced();
            self.await_local_commit(WriteTarget::Hint(owner), AckLevel::Durable, synced);
        }
        let local = self.store_locally();
        self.write.sent_at = coordinator.clock.now();
        self.begin(local, &[]);
        Ok(())
    }

    /// Stores the local copy for a new plan: as a record if this node is now an owner, or as a hint
    /// if it was a fallback. A former owner's copy does not count; it is handed off with the rest
    /// of the partition.
    fn store_locally(&mut self) -> Option<(ReplicaSlot, AckLevel, Option<CommitTicket>)> {
        let coordinator = &self.coordinator;
        let (slot, commit) = if self.tracker.owners().contains(&coordinator.cluster.id) {
            let joined = self.write.deltas.clone().join(&coordinator.replica, AckLevel::Durable);
            (ReplicaSlot::Owner, joined.ok())
        } else {
            let ReplicaSlot::FallbackFor(_) = self.write.slot else { return None };
            let owner = self.write.route.first_owner_near(coordinator.cluster.id)?;
            let commit = self.write.deltas.hint(&coordinator.replica, owner);
            (ReplicaSlot::FallbackFor(owner), commit.ok().flatten())
        };
        self.write.slot = slot;
        Some((slot, AckLevel::Durable, commit))
    }

    /// Requests fsync confirmations until dw are outstanding in each clause. The other replicas
    /// also fsync, but confirming that would cost another message each.
    fn request_fsyncs(&mut self) {
        while let Some(index) = self.only_written.iter().rposition(|it| self.lacks_fsyncs(*it)) {
            let owner = self.only_written.remove(index);
            self.send_to_owner(owner, AckLevel::Durable);
        }
    }

    /// Returns true if a clause that includes this owner needs more fsyncs than were requested.
    fn lacks_fsyncs(&self, owner: NodeId) -> bool {
        self.tracker.tally.clauses().iter().any(|clause| {
            clause.owners.contains(&owner) && overlap(clause, &self.fsyncs) < clause.durable.into()
        })
    }

    fn send_to_owner(&mut self, owner: NodeId, ack: AckLevel) {
        self.fsyncs.extend((ack == AckLevel::Durable).then_some(owner));
        self.record_contact(owner);
        let target = WriteTarget::Owner(owner);
        if owner == self.coordinator.cluster.id {
            self.await_local_commit(target, ack, self.coordinator.replica.disk.synced());
        } else {
            self.send_to_replica(target, ack);
        }
    }

    /// Counts responses until the quorum is met, becomes impossible, or the deadline passes.
    /// Replication to the remaining replicas continues in the background.
    async fn wait_for_quorum(mut self: Box<Self>) -> Result<WriteResponse, Failure> {
        let mut acked_early = false;
        let mut plan = 1;
        let (mut invalid_quorum, mut isolation) = (None, self.isolation.take());
        let coordinator = self.coordinator.clone();
        let mut isolated = pin!(coordinator.cluster.until_isolated(self.may_release()));
        loop {
            while self.tracker.tally.is_pending()
                && !acked_early
                && !self.is_stale()
                && isolation.is_none()
            {
                self.complete_remote_quorum(false);
                if self.remote.is_some() && !self.tracker.tally.is_pending() {
                    break; // The remaining fallbacks were too few.
                }
                let event = tokio::select! { biased;
                    event = self.next_event() => event,
                    failure = &mut isolated => {
                        isolation = Some(failure);
                        continue;
                    }
                };
                match event {
                    ReplicationEvent::Response(step) => self.record_response(step),
                    ReplicationEvent::Remote(event) => self.handle_remote_event(event),
                    ReplicationEvent::ResponseTimeout => self.replace_unresponsive(),
                    ReplicationEvent::Deadline | ReplicationEvent::Drained => break,
                }
                acked_early = mutation::is_on(Mutation::AckEarly)
                    && self.tracker.tally.acks() + 1 >= self.write.quorum.w();
            }
            while let Some(Some(step)) = self.steps.next().now_or_never() {
                // Include responses that have already arrived in the receipt.
                self.record_response(step);
            }
            let in_time = self.coordinator.clock.now() < self.write.ctx.deadline;
            let must_repeat = if self.is_stale() { plan < PLANS_MAX } else { self.is_fenced() };
            if !must_repeat || !in_time || isolation.is_some() {
                break;
            }
            plan += usize::from(self.is_stale());
            Box::pin(self.coordinator.replica.disk.prefetch(self.write.deltas.row_keys())).await;
            if let Err(failure) = self.replan() {
                invalid_quorum = Some(failure.detail);
                break;
            }
        }
        self.is_decided = true;
        self.coordinator.traces.record(self.write.ctx, TraceEvent::Decided);
        if let Some(reason) = invalid_quorum {
            let detail = format!("the datacenters changed during the write: {reason}");
            return Err(Failure { detail, ..self.replanning_failure() });
        }
        if self.is_stale() || self.is_fenced() {
            return Err(self.replanning_failure());
        }
        let verdict = match acked_early {
            true => TallyOutcome::Reached,
            false => self.tracker.tally.outcome(),
        };
        match verdict {
            TallyOutcome::Reached => {}
            TallyOutcome::Failed => self.await_in_flight().await,
            TallyOutcome::Pending => self.tracker.mark_timed_out(),
        }
        let receipt = self.tracker.receipt(&self.coordinator.cluster, &self.write.quorum);
        let response = match verdict {
            TallyOutcome::Reached => Ok(self.write.acknowledge(&coordinator, receipt)),
            TallyOutcome::Failed if self.has_stale_view => {
                Err(self.quorum_failure(ErrorCode::StaleView, receipt))
            }
            TallyOutcome::Failed => {
                Err(match coordinator.cluster.check_links(self.may_release()) {
                    Some(failure) => self.release(failure, receipt),
                    None => self.quorum_failure(ErrorCode::WriteQuorumNotMet, receipt),
                })
            }
            TallyOutcome::Pending => Err(match isolation {
                Some(failure) => self.release(failure, receipt),
                None => self.quorum_failure(ErrorCode::DeadlinePassed, receipt),
            }),
        };
        if !self.steps.is_empty() || self.remote.is_some() {
            self.finish_in_background();
        }
        response
    }

    async fn next_event(&mut self) -> ReplicationEvent {
        let expects_votes = self.remote.as_ref().is_some_and(|remote| remote.expects_votes());
        if self.steps.is_empty() && (self.is_decided || !expects_votes) {
            return ReplicationEvent::Drained;
        }
        let remote_event = OptionFuture::from(self.remote.as_mut().map(|it| it.next_event()));
        tokio::select! { biased;
            Some(step) = self.steps.next() => ReplicationEvent::Response(step),
            Some(event) = remote_event => ReplicationEvent::Remote(event),
            () = tokio::time::sleep_until(self.give_up_at.min(self.write.ctx.deadline)) => {
                match Instant::now() >= self.write.ctx.deadline {
                    true => ReplicationEvent::Deadline,
                    false => ReplicationEvent::ResponseTimeout,
                }
            }
        }
    }

    /// Replaces the replicas that have not responded within `response_timeout`. They may still
    /// respond, in which case the hint is redundant but harmless.
    ///
    /// Once the quorum is met, nothing is replaced: a local hint at the deadline is enough.
    /// Otherwise an overloaded cluster would write everything twice and slow down further. For the
    /// same reason, a replica that recently acknowledged another write is considered busy and gets
    /// one more timeout period. A distant replica also has the time that the transfer takes.
    fn replace_unresponsive(&mut self) {
        let (local_id, recently) =
            (self.coordinator.cluster.id, self.give_up_at - self.write.response_timeout / 2);
        let is_first = !std::mem::replace(&mut self.has_timed_out_before, true);
        self.give_up_at += self.write.response_timeout;
        if !self.tracker.tally.is_pending() {
            return;
        }
        for owner in std::mem::take(&mut self.only_written) {
            // The replica chosen to fsync may be the unresponsive one.
            if self.tracker.tally.counts(owner) {
                self.send_to_owner(owner, AckLevel::Durable);
            }
        }
        let (cluster, now) = (&self.coordinator.cluster, self.coordinator.clock.now());
        let has_more_time = |node| {
            let remote = self.remote.as_deref();
            let sent_at = remote.and_then(|it| it.contacted_at(node)).unwrap_or(self.write.sent_at);
            let progress = cluster.last_progress(node, self.write.ctx.operation);
            let expected = cluster.transfer_time(node, self.write.state.len())
                + self.write.response_timeout / 2;
            node == local_id
                || (is_first && cluster.failure_detector.has_acked_since(node, recently))
                || remote.is_some_and(|remote| remote.is_relayed(node))
                || now < progress.unwrap_or(sent_at) + expected
        };
        for (node, owner) in self.tracker.time_out_pending(has_more_time) {
            self.coordinator.traces.record_with_peer(
                self.write.ctx,
                TraceEvent::StoppedWaiting,
                node,
            );
            self.coordinator.cluster.failure_detector.mark_unresponsive(node);
            if node != owner {
                self.send_to_next_fallback(owner);
            } else if self.write.quorum.sloppy() {
                self.handle_missed_owner(owner);
            }
        }
        self.complete_remote_quorum(true);
    }

    /// Waits briefly for in-flight responses after a failed quorum, so that the error can report
    /// where the write was applied.
    async fn await_in_flight(&mut self) {
        let until =
            self.write.ctx.deadline.min(self.coordinator.clock.now() + FAILURE_GRACE_PERIOD);
        while let Ok(Some(step)) = tokio::time::timeout_at(until, self.steps.next()).await {
            self.record_response(step);
        }
    }

    /// Continues the replication after the client has its reply.
    fn finish_in_background(mut self: Box<Self>) {
        self.is_decided = true;
        let tasks = self.coordinator.tasks.clone();
        tasks.spawn_for_request(self.write.route.scope(), self.write.ctx.operation, self.finish());
    }

    /// Waits for the remaining replicas, and stores a hint for each owner that has neither
    /// acknowledged nor been hinted by the deadline. This includes owners that rejected a stale
    /// plan, since they got no fallback and no further plan follows.
    async fn finish(mut self: Box<Self>) {
        let may_have_missed = loop {
            match self.next_event().await {
                ReplicationEvent::Response(step) => self.record_response(step),
                ReplicationEvent::Remote(event) => self.handle_remote_event(event),
                ReplicationEvent::ResponseTimeout => self.replace_unresponsive(),
                ReplicationEvent::Deadline => break true,
                ReplicationEvent::Drained => break self.is_stale(),
            }
        };
        if may_have_missed {
            for owner in self.tracker.owners() {
                if !self.is_remote(owner) && self.needs_hint(owner) {
                    self.hint(owner);
                }
            }
        }
        self.finish_remote().await;
    }

    /// Records a response in the trace and measures the latency of the local disk.
    fn trace_response(&mut self, step: &ReplicaResponse, now: Instant) {
        let (local_id, target) = (self.coordinator.cluster.id, step.target);
        let (WriteTarget::Owner(from) | WriteTarget::Fallback(from, _)) = target else { return };
        match &step.outcome {
            Ok(_) if from == local_id => {
                self.coordinator
                    .traces
                    .record(self.write.ctx, replica::ack_trace_event(step.requested_ack));
                if let Some(queued) = self.queued.take() {
                    self.coordinator.peer_latencies.add(
                        local_id,
                        Hop::from(step.requested_ack),
                        now - queued,
                        now,
                    );
                }
            }
            Ok(_) => {
                self.coordinator.traces.record_with_peer(self.write.ctx, TraceEvent::Answered, from)
            }
            Err(_) => {
                self.coordinator.traces.record_with_peer(self.write.ctx, TraceEvent::Refused, from)
            }
        }
    }

    fn record_response(&mut self, step: ReplicaResponse) {
        let now = self.coordinator.clock.now();
        self.trace_response(&step, now);
        self.count_response(step, now);
    }

    fn count_response(&mut self, step: ReplicaResponse, now: Instant) {
        match (step.target, step.outcome, step.requested_ack) {
            (WriteTarget::Owner(owner), Ok(stored_as), requested_ack)
                if stored_as == StoredAs::Fallback || self.outdated.contains(&owner) =>
            {
                self.outdated.insert(owner);
                self.tracker.count(owner, ReplicaVote::Refused);
                if !self.write.quorum.sloppy() || !self.tracker.tally.counts(owner) {
                    self.uncounted_durable += u8::from(requested_ack == AckLevel::Durable);
                    return self.tracker.update_report(owner, ReplicaOutcome::Unverified, now);
                }
                self.tracker.demote_to_fallback(owner);
                match requested_ack {
                    // Fallbacks must always fsync.
                    AckLevel::Written => self.send_to_owner(owner, AckLevel::Durable),
                    AckLevel::Durable => {
                        self.tracker.update_report(owner, ReplicaOutcome::Durable, now);
                        self.tracker.tally.add_fallback(owner, ReplicaVote::Durable);
                    }
                }
            }
            (WriteTarget::Owner(owner), Ok(_), AckLevel::Durable) => {
                self.tracker.update_report(owner, ReplicaOutcome::Durable, now);
                self.tracker.count(owner, ReplicaVote::Durable);
            }
            (WriteTarget::Owner(owner), Ok(_), AckLevel::Written) => {
                self.tracker.update_report(owner, ReplicaOutcome::Written, now);
                self.tracker.count(owner, ReplicaVote::Written);
                self.only_written.push(owner);
                self.request_fsyncs();
            }
            (WriteTarget::Owner(owner), Err(refusal), requested_ack) => {
                self.tracker.update_report(owner, refusal.outcome(), now);
                self.tracker.count(owner, ReplicaVote::Refused);
                if requested_ack == AckLevel::Durable {
                    self.fsyncs.retain(|slot| *slot != owner);
                }
                self.request_fsyncs();
                let may_replace = self.tracker.tally.counts(owner) || !self.is_remote(owner);
                if may_replace && self.should_try_fallback(&refusal) {
                    self.handle_missed_owner(owner);
                }
            }
            (WriteTarget::Fallback(node, owner), Ok(_), _) => {
                self.tracker.update_report(node, ReplicaOutcome::Durable, now);
                self.tracker.record_hinted(owner);
                match mutation::is_on(Mutation::FallbackIsOwner) {
                    true => self.tracker.tally.add(owner, ReplicaVote::Durable),
                    false => self.tracker.tally.add_fallback(owner, ReplicaVote::Durable),
                };
            }
            (WriteTarget::Fallback(node, owner), Err(refusal), _) => {
                self.tracker.update_report(node, refusal.outcome(), now);
                if self.should_try_fallback(&refusal) {
                    self.send_to_next_fallback(owner);
                }
            }
            (WriteTarget::Hint(owner), Ok(_), _) => self.record_hint(owner, true),
            (WriteTarget::Hint(owner), Err(ReplicaRefusal::HintsFull), _) => {
                self.record_hint(owner, false)
            }
            (WriteTarget::Hint(_), Err(_), _) => {} // The local disk failed; the node is stopping.
        }
    }

    /// Returns true if a fallback should replace a replica that refused. Returns false if the plan
    /// is stale.
    fn should_try_fallback(&mut self, refusal: &ReplicaRefusal) -> bool {
        match refusal {
            ReplicaRefusal::Stale if self.is_stale() => false,
            ReplicaRefusal::Stale => {
                self.has_stale_view = true;
                true
            }
            ReplicaRefusal::Unreachable | ReplicaRefusal::HintsFull | ReplicaRefusal::Refused => {
                true
            }
        }
    }
}

// The errors of a write that has an event but did not reach its quorum.

impl Replication {
    /// Returns the effect of a write that has an event but did not reach its quorum.
    fn effect(&self) -> WriteEffect {
        match self.tracker.tally.durable_acks() + self.uncounted_durable {
            0 => WriteEffect::Unknown,
            durable => WriteEffect::Applied(durable),
        }
    }

    /// Returns the error for a write that needs another plan but cannot have one.
    fn replanning_failure(mut self: Box<Self>) -> Failure {
        self.tracker.mark_timed_out();
        let receipt =
            Some(Box::new(self.tracker.receipt(&self.coordinator.cluster, &self.write.quorum)));
        let clause = self.tracker.weakest_clause();
        let (received, needed) = (self.tracker.acks(clause), required_acks(clause));
        let failure = Failure { received, needed, receipt, ..replanning_exhausted(self.effect()) };
        self.finish_in_background();
        failure
    }

    /// Returns true if the client allows a release, and the write fits in its next request. A
    /// deadline change is never released, because the next coordinator would count fallbacks.
    fn may_release(&self) -> bool {
        let bytes = self.write.state.len() + self.write.returned.reading.len();
        self.write.ctx.may_release
            && self.write.deadline_plan != DeadlinePlan::Change
            && bytes + HEADER_BYTES_MAX <= WRITE_TAIL_BYTES_MAX
    }

    /// Adds the write to the failure of an isolated node, so that another node can complete it.
    fn release(&self, isolation: Failure, receipt: Receipt) -> Failure {
        if mutation::is_on(Mutation::ReleaseAsNotApplied) {
            return isolation;
        }
        let (cluster, request) =
            (&self.coordinator.cluster, self.write.request(AckLevel::Written, None));
        Failure {
            detail: isolation.detail,
            reason: Default::default(),
            released_write: released::seal(
                cluster,
                &self.write.route,
                &request,
                self.write.event,
                &self.write.returned,
            ),
            ..self.quorum_failure(isolation.code, receipt)
        }
    }

    fn quorum_failure(&self, code: ErrorCode, receipt: Receipt) -> Failure {
        let clause = self.tracker.weakest_clause();
        let (received, durable) = (self.tracker.acks(clause), self.tracker.durable_acks(clause));
        let (needed, place) = (required_acks(clause), place_of(&self.coordinator.cluster, clause));
        let cause = describe_cause(code);
        let detail = format!(
            "{}{place} {cause}, {durable} of {} fsynced{}{}{}",
            describe_count(received, needed, "acknowledgements"),
            clause.durable,
            match (self.write.quorum.sloppy(), clause.owner_acks) {
                (true, 1..) => format!(
                    ", {} of {} from owners",
                    self.tracker.owner_acks(clause),
                    clause.owner_acks
                ),
                (true, 0) | (false, _) => String::new(),
            },
            self.tracker.joint_quorum_suffix(),
            self.describe_outdated()
        );
        let (effect, receipt) = (self.effect(), Some(Box::new(receipt)));
        Failure { effect, received, needed, receipt, ..Failure::refused(code, detail) }
    }

    /// Returns an error suffix that lists the nodes that stored the write but did not count as
    /// owners.
    fn describe_outdated(&self) -> String {
        match self.outdated.is_empty() {
            true => String::new(),
            false => format!(
                "; {} stored the write but did not count: too few other nodes have responded since \
                 startup to confirm ownership of the key; {WAIT_ADVICE}",
                self.outdated.iter().join(" and ")
            ),
        }
    }
}

// Fallbacks and hints for the owners that miss a write.

impl Replication {
    /// Assigns a fallback to an owner that missed the write, at most once per owner. In another
    /// datacenter, this happens only when the quorum needs it.
    fn handle_missed_owner(&mut self, owner: NodeId) {
        if self.missed.insert(owner)
            && !self.remote.as_mut().is_some_and(|remote| remote.defer_fallback(owner))
        {
            self.send_to_next_fallback(owner);
        }
    }

    /// Sends the delta to the next fallback on behalf of `owner`, or stores a local hint if none
    /// remains.
    fn send_to_next_fallback(&mut self, owner: NodeId) {
        match self.fallbacks.next_for(&self.coordinator.cluster, owner) {
            Some(fallback) => {
                self.tracker.add_fallback(fallback, owner);
                self.record_contact(fallback);
                self.send_to_replica(WriteTarget::Fallback(fallback, owner), AckLevel::Durable);
            }
            None => {
                if !self.tracker.has_pending_fallback(owner) {
                    self.tracker.tally.add_fallback(owner, ReplicaVote::Refused);
                }
                if !self.is_remote(owner) {
                    self.hint(owner);
                }
            }
        }
    }

    /// Stores a local hint for an owner or a datacenter that missed the write.
    fn hint(&mut self, owner: NodeId) {
        if owner == self.coordinator.cluster.id || !self.hinted.insert(owner) {
            // Either the local disk failed and the node is stopping, or the hint already exists.
            return;
        }
        if let Err(failure) = self
            .coordinator
            .replica
            .disk_space
            .check_change_allowed(self.write.deltas.only_removes())
        {
            if failure.code == ErrorCode::ReadOnly {
                self.record_hint(owner, false); // A hint needs disk space like any other write.
            }
            return;
        }
        let replica = &self.coordinator.replica;
        let is_for_datacenter = atoll_wire::relay::hinted_datacenter(owner).is_some();
        if is_for_datacenter
            && (replica.disk.is_half_full()
                || !replica.hints.has_capacity(owner, self.write.state.len()))
        {
            // The disk must stay available to local writes. Anti-entropy replaces the hint.
            replica.hints.count_refused();
            return self.record_hint(owner, false);
        }
        let merge = || self.write.deltas.hint(replica, owner);
        // The hints of a batch are always loaded first.
        let merged =
            (!self.write.deltas.is_batch).then(|| replica.disk.try_step(merge).ok()).flatten();
        match merged {
            Some(Ok(Some(commit))) => {
                self.await_local_commit(WriteTarget::Hint(owner), AckLevel::Durable, commit);
            }
            Some(Ok(None)) => self.record_hint(owner, false),
            Some(Err(_)) => {} // The local disk failed; the node is stopping.
            None => self.store_uncached_hint(owner),
        }
    }

    /// Records for the receipt whether the hint for an owner or a datacenter is on disk.
    fn record_hint(&mut self, target: NodeId, is_stored: bool) {
        let owners = self.remote.as_ref().and_then(|remote| remote.owners_behind(target));
        for owner in owners.unwrap_or_else(|| SmallVec::from([target])) {
            match is_stored {
                true => self.tracker.record_hinted(owner),
                false => self.tracker.record_unhinted(owner),
            }
        }
    }

    /// Returns true if an owner has not acknowledged the write and still owns the key. A former
    /// owner does not need the write, and a new owner receives it through the move.
    fn needs_hint(&self, owner: NodeId) -> bool {
        let view = self.coordinator.cluster.view();
        view.bucket_owners(self.write.route.partition, self.write.route.on_ring()).contains(owner)
            && !self.tracker.tally.has_acked(owner)
    }
}
