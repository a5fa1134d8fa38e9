//! The Paxos proposer of a strong key: the owner that applies changes to it.
//!
//! At most one round per key is in progress. Requests that arrive during a round are batched into
//! the next one, so a hundred clients of one key cost about as much as a few. If this node was also
//! the previous proposer, it skips the prepare phase and a round takes one round trip to the
//! owners. Otherwise it first collects promises.
//!
//! ```text
//!   pending ─▶ [ plan ─(prepare)─▶ build next record ─▶ accept, at a majority ] ─▶ answered
//!                 ▲                                         │
//!                 └──────── a higher ballot was promised ───┘   exponential backoff
//! ```
//!
//! Retrying a round is idempotent: both the record and the proposer recognize requests by their
//! IDs.

use std::{sync::Arc, time::Duration};

use atoll_paxos::{
    Acceptor, Ballot, ChangeOutcome as ProposalOutcome, ChangeRequest as ProposalRequest,
    HorizonVotes, MajorityVerdict, ProposalError, ProposalPlan, Proposer, RegisterRecord,
};
use atoll_ring::{Epoch, NodeId, QuorumRequirements};
use atoll_wire::{
    BucketId, ConsensusResult, ErrorCode, Failure, FetchRequest, Receipt, ReplicaOutcome,
    ReplicateRequest, Request, TraceEvent, WriteEffect,
};
use bytes::Bytes;
use derive_more::From;
use futures_util::StreamExt as _;
use tokio::{sync::oneshot, time::Instant};

use super::{
    ReplicaReports, StrongCoordinator, expiry,
    proposers::PendingProposal,
    transact,
    votes::{OwnerVote, PendingVotes, Preemption, drain_votes, request_vote, suspect_awaited},
};
use crate::{
    catalog::{fence, route::KeyRoute},
    cluster::{Cluster, restart_fence::FenceMark},
    flow::Backoff,
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        strong::{horizon, min_revision, owner},
    },
    request::{
        HOP_TIMEOUT, RequestContext, in_flight::InFlight, indeterminate, trace::TraceHandle,
    },
    storage::{commit::CommitTicket, strong_state::StrongState, summary::RecordSummary},
};

/// The initial and maximum backoff of a proposer whose ballot was rejected. Both grow with the
/// round-trip time, so that the competing proposer can finish its round.
const INITIAL_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// Time past its deadline for which a request waits for the round before it reports a timeout
/// itself.
const DEADLINE_GRACE: Duration = Duration::from_millis(20);

/// The result of a Paxos round for one request.
#[derive(Clone)]
pub(super) struct RoundDecision {
    /// `None` if the request contained no proposal.
    pub(super) outcome: Option<Result<ProposalOutcome, ProposalError>>,
    /// True if any attempt of the round sent a record that contains the request.
    pub(super) was_sent: bool,
    pub(super) receipt: Receipt,
}

/// The bucket, key and storage row of a strong key.
#[derive(Clone)]
struct StrongKeyId {
    bucket: BucketId,
    key: Bytes,
    row: Bytes,
}

/// Submits a proposal for a key that this node owns and waits for the round that decides it.
///
/// # Errors
/// Returns the failure that stopped the round. Its effect is [`WriteEffect::NotApplied`] only if
/// the proposal was not sent to any owner.
pub(super) async fn decide(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    proposal: Option<ProposalRequest>,
    ctx: RequestContext,
) -> Result<RoundDecision, Failure> {
    let key_id =
        StrongKeyId { bucket: route.bucket, key: route.key.clone(), row: route.row.clone() };
    let (reply_tx, reply_rx) = oneshot::channel();
    let pending = PendingProposal { proposal, ctx, reply_tx, is_sent: false };
    if strong.proposers.enqueue(&key_id.row, pending) {
        strong.tasks.spawn_in(route.scope(), run_rounds(strong.clone(), key_id));
    }
    // The round may outlast this request's deadline. Prefer its result if it arrives in time,
    // because only the round knows whether anything was sent.
    match tokio::time::timeout_at(ctx.deadline + DEADLINE_GRACE, reply_rx).await {
        Ok(answer) => answer
            .unwrap_or_else(|_| Err(indeterminate(ErrorCode::Stopping, "the node is stopping"))),
        Err(_) => Err(indeterminate(
            ErrorCode::DeadlinePassed,
            "timed out waiting for the owners to reach consensus",
        )),
    }
}

/// Completes any unfinished round for a key in the background, if this node may propose. Called
/// when an owner has promised the ballot `promised` and therefore rejects the newest record, whose
/// ballot is lower.
pub(crate) fn complete_unfinished_round(
    strong: &Arc<StrongCoordinator>,
    bucket: BucketId,
    key: Bytes,
    promised: Ballot,
) {
    let Ok(route) = strong.route(bucket, key) else { return };
    if check_can_propose(&strong.replica, &route).is_err() {
        return;
    }
    let ctx = strong.background(bucket);
    let task_strong = strong.clone();
    strong.tasks.spawn_in(route.scope(), async move {
        task_strong.proposers.raise_ballot(&route.row, promised);
        drop(decide(&task_strong, &route, None, ctx).await);
    });
}

/// Checks that this node may act as the proposer for a key.
pub(super) fn check_can_propose(replica: &LocalReplica, route: &KeyRoute) -> Result<(), Failure> {
    fence::require_ownership(&replica.buckets, route.partition, route.bucket)?;
    if !owner::may_vote(replica, &route.row) {
        return Err(owner::unverified_failure(replica, &route.row));
    }
    replica.disk_space.check_change_allowed(true) // Writes that add data were already rejected earlier.
}

/// Runs rounds for a key until no requests are pending.
async fn run_rounds(strong: Arc<StrongCoordinator>, key_id: StrongKeyId) {
    loop {
        let batch = strong.proposers.next_batch(&key_id.row);
        if batch.is_empty() {
            return;
        }
        Box::pin(ProposerRound::new(&strong, &key_id, batch).run()).await;
    }
}

/// Reports a failure to a request. Its effect is unknown if a record with the request was sent.
fn fail(pending: PendingProposal, mut failure: Failure) {
    if pending.is_sent && !mutation::is_on(Mutation::RefusedIsNotApplied) {
        failure.effect = WriteEffect::Unknown;
    }
    let _ = pending.reply_tx.send(Err(failure));
}

/// The reason why an attempt failed.
#[derive(From)]
enum AttemptError {
    /// Another proposer has a higher ballot, or the ring changed.
    Retry,
    #[from]
    Failed(Failure),
}

/// A record queued for the local disk, the outcome of each request, and the commit ticket.
type LocalAccept = (StrongState, Vec<Option<Result<ProposalOutcome, ProposalError>>>, CommitTicket);

/// One Paxos round for a batch of requests.
struct ProposerRound<'a> {
    strong: &'a Arc<StrongCoordinator>,
    key_id: &'a StrongKeyId,
    batch: Vec<PendingProposal>,
    started_at: Instant,
    round_trips: u8,
    /// Taken at the beginning of the current attempt.
    fence: FenceMark,
    preemption: Preemption,
}

impl<'a> ProposerRound<'a> {
    fn new(
        strong: &'a Arc<StrongCoordinator>,
        key_id: &'a StrongKeyId,
        batch: Vec<PendingProposal>,
    ) -> Self {
        let started_at = strong.clock.now();
        let fence = strong.cluster.restart_fence.mark();
        let preemption = Preemption::new(1);
        ProposerRound { strong, key_id, batch, started_at, round_trips: 0, fence, preemption }
    }

    async fn run(mut self) {
        let mut backoff = Backoff::default();
        loop {
            let outcome = self.attempt().await;
            let now = self.strong.clock.now();
            match outcome {
                Ok((outcomes, receipt)) => {
                    for (pending, request_outcome) in self.batch.into_iter().zip(outcomes) {
                        let _ = pending.reply_tx.send(Ok(RoundDecision {
                            outcome: request_outcome,
                            was_sent: pending.is_sent,
                            receipt: receipt.clone(),
                        }));
                    }
                    return;
                }
                Err(AttemptError::Failed(failure)) => {
                    self.batch.into_iter().for_each(|pending| fail(pending, failure.clone()));
                    return;
                }
                Err(AttemptError::Retry) => {}
            }
            let (cluster, StrongKeyId { bucket, key, .. }) = (&self.strong.cluster, self.key_id);
            let route = self.strong.route(*bucket, key.clone());
            let round_trip =
                route.map_or(Duration::ZERO, |route| super::majority_round_trip(cluster, &route));
            let (min, max) = (INITIAL_BACKOFF.max(round_trip), MAX_BACKOFF.max(2 * round_trip));
            // Vary the delay by node ID so that competing proposers do not retry at the same time.
            let delay = backoff.next_delay(min, max) * (2 + self.strong.cluster.id.0 % 3) / 2;
            self.fail_expired(now + delay);
            if self.batch.is_empty() {
                return;
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Fails the requests whose deadline is at or before `at`.
    fn fail_expired(&mut self, at: Instant) {
        let detail = "timed out: competing proposers kept preempting this one, owners were \
                      overloaded, or the ring changed during the request";
        for pending in self.batch.extract_if(.., |pending| pending.ctx.deadline <= at) {
            fail(pending, Failure::refused(ErrorCode::DeadlinePassed, detail));
        }
    }

    /// Returns the request context for this round's messages. Only a batch of one request is
    /// traced.
    fn request_context(&self) -> RequestContext {
        let first = self.batch[0].ctx;
        let latest = self.batch.iter().map(|pending| pending.ctx.deadline).max();
        let traced = if self.batch.len() == 1 { first.traced } else { TraceHandle::Off };
        let limit = self.strong.clock.now() + HOP_TIMEOUT;
        RequestContext { deadline: latest.unwrap_or(first.deadline).min(limit), traced, ..first }
    }

    /// Runs one attempt, from planning until a majority has accepted. Returns the outcome of each
    /// request and the receipt that they share.
    async fn attempt(
        &mut self,
    ) -> Result<(Vec<Option<Result<ProposalOutcome, ProposalError>>>, Receipt), AttemptError> {
        let (strong, key_id) = (self.strong, self.key_id);
        let load = || {
            let route = strong.route(key_id.bucket, key_id.key.clone())?;
            check_can_propose(&strong.replica, &route)?;
            Ok::<_, Failure>((route, owner::load_for_voting(&strong.replica, &key_id.row)?))
        };
        let loaded = strong.replica.disk.run_step(self.request_context().deadline, load).await;
        let (route, (summary, local)) = loaded.map_err(Failure::from)??;
        self.fence = strong.cluster.restart_fence.mark();
        let partition_epoch = route.view.last_changed(route.partition);
        let ctx = self.request_context();
        let mut reports = ReplicaReports::new(&route, self.started_at);
        self.check_majority_available(&route, &mut reports)?;

        let refused_by = strong.proposers.with(&key_id.row, |key| key.refused_by);
        let refused_by = refused_by.max(strong.replica.paxos.promised_by_peers(partition_epoch));
        let (ballot, base, local) = match Proposer::plan(
            &local,
            refused_by,
            partition_epoch,
            strong.cluster.id,
            strong.replica.lifecycle.start_id(),
        ) {
            // No other task has run since the local record was read.
            ProposalPlan::SkipPrepare(ballot) => {
                (ballot, local.record().clone(), Some((summary, local)))
            }
            ProposalPlan::Prepare(ballot) if mutation::is_on(Mutation::NoPrepare) => {
                drop(owner::promise(&strong.replica, &key_id.row, ballot)?);
                (ballot, local.record().clone(), None)
            }
            ProposalPlan::Prepare(ballot) => (
                ballot,
                Box::pin(self.prepare(&route, &local, ballot, ctx, &mut reports)).await?,
                None,
            ),
        };
        let has_new_ballot = local.is_none();
        let local = match local {
            Some(local) => local,
            None => {
                let load = || owner::load_for_voting(&strong.replica, &key_id.row);
                let loaded = strong.replica.disk.run_step(ctx.deadline, load).await;
                if route.is_stale(&strong.cluster) {
                    return Err(AttemptError::Retry);
                }
                loaded.map_err(Failure::from)??
            }
        };
        let (record, outcomes, ticket) =
            self.accept_locally(&route, partition_epoch, ballot, &base, local)?;
        strong.traces.record(ctx, TraceEvent::Queued);
        let state = strong.replica.disk.encode_stored(&key_id.row, &record.0);
        let accept = Request::Replicate(ReplicateRequest::durable(key_id.key.clone(), state));
        let mut votes =
            self.broadcast(&route, ctx, &mut reports, accept, ticket, OwnerVote::Accepted);
        let (me, mut has_voted) = (strong.cluster.id, false);
        let is_early = mutation::is_on(Mutation::EarlyNotMet)
            && matches!(outcomes[..], [Some(Ok(ProposalOutcome::NotMet { .. }))]);
        if !is_early {
            let agrees = |owner, vote| {
                has_voted |= owner == me;
                matches!(vote, OwnerVote::Accepted)
            };
            self.await_majority(&mut votes, &route, ctx, &mut reports, agrees).await?;
        }
        if !has_voted {
            // The other owners were faster than the local disk.
            reports.update(me, ReplicaOutcome::Pending, strong.clock.now());
        }
        strong.traces.record(ctx, TraceEvent::Decided);
        if has_new_ballot {
            transact::resume_commits(strong, &route, &base);
        }
        let consensus = ConsensusResult {
            revision: record.revision(),
            previous_revision: None,
            sum: None,
            ballot,
            round_trips: self.round_trips,
        };
        let receipt = receipt(&strong.cluster, &route, reports, consensus);
        drain_votes(votes.responses, &strong.cluster, &route, ctx);
        Ok((outcomes, receipt))
    }

    /// Fails immediately, with no effect, if too few owners are up to form a majority.
    fn check_majority_available(
        &self,
        route: &KeyRoute,
        reports: &mut ReplicaReports,
    ) -> Result<(), AttemptError> {
        let owners = route.owners(route.bucket_n());
        let mut majority = super::majority(owners);
        let now = self.strong.clock.now();
        for owner in owners.all() {
            if self.strong.cluster.failure_detector.is_down(owner) {
                majority.refuse(owner);
                reports.update(owner, ReplicaOutcome::Down, now);
            }
        }
        match majority.verdict() {
            MajorityVerdict::Failed => Err(AttemptError::Failed(no_majority(reports))),
            MajorityVerdict::Reached | MajorityVerdict::Pending => Ok(()),
        }
    }

    /// Runs the prepare phase: collects promises for `ballot` from a majority and returns the
    /// newest record among them that is not obsolete.
    async fn prepare(
        &mut self,
        route: &KeyRoute,
        local: &Acceptor<StrongState>,
        ballot: Ballot,
        ctx: RequestContext,
        reports: &mut ReplicaReports,
    ) -> Result<StrongState, AttemptError> {
        let (strong, key_id) = (self.strong, self.key_id);
        let (local, own_horizon) =
            (local.record().clone(), horizon::for_row(&strong.replica, &key_id.row));
        let ticket = match owner::promise(&strong.replica, &key_id.row, ballot)? {
            Ok(ticket) => ticket,
            Err(promised) => {
                strong.proposers.outbid(&key_id.row, promised);
                return Err(AttemptError::Retry);
            }
        };
        let fetch = FetchRequest::durable(key_id.key.clone(), Some(local.0.digest().0));
        let fetch = Request::Fetch(FetchRequest { ballot: Some(ballot), ..fetch });
        let own_vote = OwnerVote::Promised(None, own_horizon);
        let mut votes = self.broadcast(route, ctx, reports, fetch, ticket, own_vote);
        let mut records = HorizonVotes::default();
        records.add(&local, own_horizon);
        let agrees = |_, vote| match vote {
            OwnerVote::Promised(record, horizon) | OwnerVote::Copied(record, horizon) => {
                records.add(record.as_ref().unwrap_or(&local), horizon);
                true
            }
            OwnerVote::Accepted | OwnerVote::Preempted | OwnerVote::Refused(_) => false,
        };
        self.await_majority(&mut votes, route, ctx, reports, agrees).await?;
        Ok(records.newest().cloned().unwrap_or_else(|| {
            StrongState::from_record(&RegisterRecord::collected(records.highest_horizon()))
        }))
    }

    /// Builds the next record and accepts it locally. This is a critical section: there is no await
    /// between checking the local promise and queueing the record.
    fn accept_locally(
        &mut self,
        route: &KeyRoute,
        partition_epoch: Epoch,
        ballot: Ballot,
        base: &StrongState,
        (summary, mut local): (Option<RecordSummary>, Acceptor<StrongState>),
    ) -> Result<LocalAccept, AttemptError> {
        let (strong, row) = (self.strong, &self.key_id.row);
        if strong.cluster.view().last_changed(route.partition) != partition_epoch {
            return Err(AttemptError::Retry);
        }
        check_can_propose(&strong.replica, route)?;
        if local.promised() != ballot && !mutation::is_on(Mutation::IgnoreOwnPromise) {
            return Err(AttemptError::Retry);
        }
        let mut base = base.record()?;
        let min_revision = min_revision::for_key(&strong.replica, route)?;
        let log_min_revision =
            if mutation::is_on(Mutation::ReuseLogOffsets) { 0 } else { min_revision };
        let proposals = self.batch.iter().filter_map(|pending| pending.proposal.clone());
        let proposals: Vec<ProposalRequest> = proposals
            .map(|proposal| ProposalRequest {
                condition: proposal
                    .condition
                    .with_min_revision(log_min_revision, base.max_evicted_step()),
                ..proposal
            })
            .collect();
        let highest_step = strong.replica.paxos.highest_step().max(min_revision);
        // The time is read first, so that the check notices any step that it includes.
        if base.expires_ms.is_some()
            && let Ok(now_ms) = strong.cluster.time.now_ms()
            && !expiry::is_postponed(&strong.cluster, &route.key)
        {
            base.expire(now_ms, highest_step);
        }
        let (record, results) = strong
            .proposers
            .with(row, |key| key.proposer.next(ballot, &base, &proposals, highest_step));
        strong.replica.paxos.observe_step_of(row, record.stamp.step);
        let encoded = StrongState::from_record(&record);
        let accepted = owner::accept_own(&strong.replica, row, summary, &mut local, &encoded);
        let ticket = match accepted {
            Ok(ticket) => ticket,
            Err(failure) => {
                // The proposer's state refers to a record that was not stored.
                strong.proposers.with(row, |key| key.proposer = Proposer::default());
                return Err(AttemptError::Failed(failure));
            }
        };
        if base.intent().is_some_and(|old| record.intent().is_none_or(|new| new.id != old.id)) {
            strong.proposers.with(row, |key| key.unlocked.notify_waiters());
        }
        let mut results = results.into_iter();
        let outcomes = self.batch.iter_mut().map(|pending| {
            let outcome = pending.proposal.as_ref().and_then(|_| results.next());
            // A rejected request is not in the record, so it cannot take effect later.
            pending.is_sent |= matches!(outcome, Some(Ok(_)));
            outcome
        });
        Ok((encoded, outcomes.collect(), ticket))
    }

    /// Starts a round trip: sends a request to the other owners. This node casts `own_vote` once
    /// `ticket` has completed.
    fn broadcast(
        &mut self,
        route: &KeyRoute,
        ctx: RequestContext,
        reports: &mut ReplicaReports,
        request: Request,
        ticket: CommitTicket,
        own_vote: OwnerVote,
    ) -> PendingVotes {
        self.round_trips += 1;
        self.preemption = Preemption::new(self.round_trips.into());
        let (strong, owners) = (self.strong, route.owners(route.bucket_n()));
        let (me, now) = (strong.cluster.id, strong.clock.now());
        let mut majority = super::majority(owners);
        let mut responses = InFlight::new();
        for owner in owners.all().into_iter().filter(|owner| *owner != me) {
            if strong.cluster.failure_detector.is_down(owner) {
                majority.refuse(owner);
                continue;
            }
            reports.update(owner, ReplicaOutcome::Pending, now);
            strong.traces.record_with_peer(ctx, TraceEvent::Sent, owner);
            responses.push(request_vote(strong, owner, route, request.clone(), ctx));
        }
        responses.push(Box::pin(async move {
            let is_durable = ticket.done().await.is_ok();
            (me, if is_durable { own_vote } else { OwnerVote::Refused(ReplicaOutcome::Refused) })
        }));
        PendingVotes { majority, responses }
    }

    /// Counts votes until `agrees` has held for a majority. If that becomes impossible because of a
    /// higher ballot, the attempt is retried.
    async fn await_majority(
        &mut self,
        votes: &mut PendingVotes,
        route: &KeyRoute,
        ctx: RequestContext,
        reports: &mut ReplicaReports,
        mut agrees: impl FnMut(NodeId, OwnerVote) -> bool,
    ) -> Result<(), AttemptError> {
        let cluster = &self.strong.cluster;
        while votes.majority.verdict() == MajorityVerdict::Pending {
            let limit = self.preemption.limit(ctx.deadline);
            let next = tokio::time::timeout_at(limit, votes.responses.next()).await;
            if route.is_stale(cluster) || cluster.restart_fence.has_changed_since(self.fence) {
                return Err(AttemptError::Retry);
            }
            if next.is_err() && limit < ctx.deadline {
                suspect_awaited(cluster, reports);
                return Err(AttemptError::Retry);
            }
            let Ok(Some((owner, vote))) = next else {
                let detail = format!(
                    "timed out waiting for a majority of the owners ({})",
                    reports.describe_failures()
                );
                return Err(Failure::refused(ErrorCode::DeadlinePassed, detail).into());
            };
            reports.update(owner, vote.outcome(ReplicaOutcome::Durable), self.strong.clock.now());
            self.preemption.observe(cluster, &vote, reports);
            match agrees(owner, vote) {
                true => votes.majority.agree(owner),
                false => votes.majority.refuse(owner),
            };
        }
        if votes.majority.verdict() == MajorityVerdict::Reached {
            return Ok(());
        }
        let is_outbid =
            reports.entries.iter().any(|entry| entry.outcome == ReplicaOutcome::Refused);
        Err(if is_outbid { AttemptError::Retry } else { no_majority(reports).into() })
    }
}

/// Builds the receipt that is returned to the client.
pub(super) fn receipt(
    cluster: &Cluster,
    route: &KeyRoute,
    reports: ReplicaReports,
    consensus: ConsensusResult,
) -> Receipt {
    let owners = route.owners(route.bucket_n());
    let n = owners.lists().last().map_or(0, |list| list.count());
    let majority = QuorumRequirements::majority(n);
    Receipt {
        consensus: Some(Box::new(consensus)),
        ..Receipt::new(&route.view, owners, n, majority, cluster.id, reports.entries)
    }
}

/// Returns the failure for a write that cannot reach a majority of the owners.
fn no_majority(reports: &ReplicaReports) -> Failure {
    let owners = reports.entries.len();
    let detail = format!(
        "a write to a strong key needs a majority of its {owners} owners, but too many are \
         unavailable ({}); restart or replace them (see `atoll status`)",
        reports.describe_failures()
    );
    Failure::refused(ErrorCode::WriteQuorumNotMet, detail)
}
