//! The coordinator's read path.
//!
//! Most reads end in their first stage, [`confirm`]. The rules below apply to all others.
//!
//! A read queries `r` owners: the local replica first if this node is an owner, then the nearest
//! others. An owner that fails is replaced by the next one immediately. A slower response than
//! usual triggers a hedged request, and an owner that has not responded
//! after a quarter of the timeout is replaced. If no owners remain and the quorum is sloppy,
//! fallbacks are queried for their hints; a fallback without a hint does not count. After `r`
//! responses the states are joined and returned to the client.
//!
//! With several datacenters, the responses must meet every clause of the level. [`query`] keeps a
//! local level within its datacenter, and [`distant`] keeps values off the WAN.
//!
//! While the partition is moving, `r` responses are required from both the old and the new owner
//! set ([`replica_selection`]). If the partition changes during the read, the responses are
//! discarded and the read restarts.
//!
//! An owner that is still synchronizing after a restart counts as a fallback
//! ([`crate::trust`]). An owner with unverified data may have lost part of the key. Its
//! state is joined, but its response does not count, and another replica is queried instead.
//! Regardless of data loss, the read succeeds once every node that may hold data for the key has
//! responded.
//!
//! A large state is fetched only under a memory permit. The read restarts once it has
//! one.
//!
//! In a session, the result must include everything that the session has observed
//! ([`ReadOptions::required_context`]). Until it does, the read queries further owners, then
//! fallbacks, and then retries until the deadline.
//!
//! A read that allows a downgrade returns at that time with the responses that it has, or with the
//! first one after it. It returns sooner if no further response can arrive.
//!
//! Stale owners receive the joined state in the background, before the reply (`repair = blocking`),
//! or not at all, depending on the repair mode. An owner that has only a corrupt record does not
//! count toward the quorum, but is repaired like any other.

use std::{collections::VecDeque, pin::pin, sync::Arc, time::Duration};

use atoll_antientropy::{CausalContext, CrdtState, GcWatermark, WatermarkedState};
use atoll_ring::{NodeId, Quorum, QuorumOutcome as TallyOutcome, QuorumTally, ReplicaVote, View};
use atoll_transport::memory_limit::MemoryShare;
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ReadRepairMode, ReadResponse, RecoveryStatus, ReplicaOutcome,
    ReplicaReport, Reply, TraceEvent, WriteEffect, histogram, limits::NO_STALENESS_BOUND,
};
use bytes::Bytes;
use futures_util::stream::StreamExt as _;
use query::sent_at;
use tokio::time::Instant;

use super::{
    Coordinator, FAILURE_GRACE_PERIOD, PLANS_MAX, downgrade_time,
    fallbacks::Fallbacks,
    read_memory::{self, LARGE_BYTES, LargeReadPermit},
    replanning_exhausted,
};
use crate::{
    catalog::{fence, route::KeyRoute},
    mutation::{self, Mutation},
    replica::{self, KeyState, watermarks::KeyWatermark},
    request::{
        RESPONSE_TIMEOUT_DIVISOR, RequestContext, failed, hedge, in_flight::InFlight, micros,
        peer_latency::Hop, trace::TraceHandle,
    },
    storage::{commit::CommitTicket, record::StoredRecord},
    strong,
};
mod bounded;
mod confirm;
mod distant;
mod fetch;
mod query;
mod repair;
mod replica_selection;
mod reply;

use confirm::Confirmation;
use fetch::{EncodedState, FetchOutcome, ReplicaState};

/// Reads a key from `r` of its owners.
pub(crate) async fn get(
    coordinator: Arc<Coordinator>,
    get: GetRequest,
    ctx: RequestContext,
) -> Reply {
    let (started_at, key) = (coordinator.clock.now(), get.key.clone());
    // Such a read inspects a replica, as the web console does, and is not application traffic.
    let is_inspection = ctx.traced != TraceHandle::Off && get.repair == ReadRepairMode::None;
    // With ample memory, admission is enough, and a read need not wait for the local disk first.
    let _memory = match MemoryShare::LARGE_READS.is_reduced() {
        true => match Box::pin(read_memory::reserve_value(&coordinator, &key, ctx)).await {
            Ok(permit) => permit,
            Err(failure) => return failed(failure),
        },
        false => None,
    };
    match try_get(&coordinator, get, ctx).await {
        result if is_inspection => result.map_or_else(failed, Reply::Found),
        Ok(response) => {
            coordinator.request_stats.record_read(coordinator.clock.now() - started_at, &response);
            if response.receipt.coordinator == coordinator.cluster.id.0 {
                coordinator.traffic.record_read(ctx, key, &response, started_at);
            }
            Reply::Found(response)
        }
        Err(failure) => {
            coordinator.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

/// Like [`get`], but records no statistics of a client's request.
pub(super) async fn try_get(
    coordinator: &Arc<Coordinator>,
    get: GetRequest,
    ctx: RequestContext,
) -> Result<ReadResponse, Failure> {
    let is_bounded = get.max_staleness_ms.is_some_and(|ms| ms != NO_STALENESS_BOUND);
    let is_relaxed = is_bounded || get.downgrade_after_ms.is_some();
    if !is_relaxed && coordinator.replica.buckets.is_strong(ctx.bucket) {
        return unless_isolated(coordinator, ctx, strong::read::get(&coordinator.strong, get, ctx))
            .await;
    }
    loop {
        let route = KeyRoute::new(&coordinator.replica.buckets, ctx.bucket, get.key.clone())?;
        let (planned, location) = (route.view.clone(), (route.partition, route.on_ring()));
        let bound =
            route.definition().properties.staleness_bound(get.max_staleness_ms, &get.quorum);
        let failure = if let Some(bound_ms) = bound {
            let read = bounded::get(coordinator, &get, route, bound_ms, ctx);
            match unless_isolated(coordinator, ctx, read).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            }
        } else {
            let quorum = super::quorum(&get.quorum, &route)?;
            let options = ReadOptions::for_request(coordinator, &get, quorum, &route)?;
            let mut confirmation = Confirmation::new(coordinator.clock.now());
            if let Some(response) = confirmation.read(coordinator, &route, &options, ctx).await {
                coordinator.request_stats.count_read();
                return Ok(response);
            }
            let read = read_after(Some(confirmation), coordinator, route, options, ctx);
            match unless_isolated(coordinator, ctx, read).await {
                Ok((read, joined)) => {
                    coordinator.request_stats.count_read();
                    return read.into_reply(joined);
                }
                Err(failure) => failure,
            }
        };
        if failure.code != ErrorCode::StaleView
            || !must_resolve_again(&planned, &coordinator.cluster.view(), location)
        {
            return Err(failure);
        }
    }
}

/// Runs a read unless this node is found to be isolated. The box keeps its caller's future small.
fn unless_isolated<T>(
    coordinator: &Coordinator,
    ctx: RequestContext,
    read: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    let mut read = Box::pin(read);
    async move { coordinator.cluster.read_unless_isolated(ctx, read.as_mut()).await }
}

/// Returns true if a level may have other totals in the `current` view than in the `planned` one.
/// With one datacenter, the totals depend only on the bucket's replication in the partition.
fn must_resolve_again(
    planned: &View,
    current: &View,
    (partition, bucket): (atoll_ring::Partition, atoll_ring::RingBucket),
) -> bool {
    current.replication_in(partition, bucket) != planned.replication_in(partition, bucket)
        || (current.datacenters().len() > 1
            && (current.populated_datacenters() != planned.populated_datacenters()
                || current.replica_counts() != planned.replica_counts()))
}

/// Reads the joined state of a key on behalf of a write coordinator.
pub(super) async fn read_state(
    coordinator: &Arc<Coordinator>,
    route: &KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
) -> Result<WatermarkedState, Failure> {
    Ok(read_state_or_downgrade(coordinator, route, options, ctx).await?.0)
}

/// Like [`read_state`], and also returns true if the read was downgraded.
pub(super) async fn read_state_or_downgrade(
    coordinator: &Arc<Coordinator>,
    route: &KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
) -> Result<(WatermarkedState, bool), Failure> {
    let read = pin!(read_after(None, coordinator, route.clone(), options, ctx));
    let (read, joined) = coordinator.cluster.read_unless_isolated(ctx, read).await?;
    let result = (joined.clone(), read.is_downgraded);
    drop(read.into_reply(joined)); // Stale replicas are repaired as after any other read.
    Ok(result)
}

/// Retries a read, after its first stage if it had one, until it succeeds or the deadline passes.
/// It replans after each view change, and retries while writes that the session has observed are
/// still propagating.
///
/// Fails with `StaleView` if the bucket's replication, the datacenters or their replica counts
/// changed, because the quorum in `options` was resolved for the previous ones: a majority of three
/// owners is not one of six.
async fn read_after(
    mut confirmation: Option<Confirmation>,
    coordinator: &Arc<Coordinator>,
    mut route: KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
) -> Result<(Box<QuorumRead>, WatermarkedState), Failure> {
    let mut plans = 1;
    let mut permit = None;
    loop {
        let fence = coordinator.cluster.restart_fence.mark();
        let first_stage =
            confirmation.take().unwrap_or_else(|| Confirmation::new(coordinator.clock.now()));
        let read = QuorumRead::start(
            coordinator,
            route.clone(),
            options.clone(),
            ctx,
            permit.clone(),
            first_stage,
        );
        match read.outcome().await? {
            // A blocking read counts replicas like a write.
            ReadAttemptOutcome::Read(..)
                if options.repair == ReadRepairMode::Blocking
                    && coordinator.cluster.restart_fence.has_changed_since(fence) => {}
            ReadAttemptOutcome::Read(read, joined) => return Ok((read, joined)),

            ReadAttemptOutcome::TooLarge(bytes) => {
                permit = Some(
                    Box::pin(coordinator.large_reads.acquire_permit(bytes, ctx.deadline)).await?,
                )
            }
            ReadAttemptOutcome::SessionUnsatisfied(failure) => {
                if coordinator.clock.now() + SESSION_RETRY_DELAY >= ctx.deadline {
                    return Err(failure);
                }
                tokio::time::sleep(SESSION_RETRY_DELAY).await;
            }
            ReadAttemptOutcome::StalePlan => {
                if plans == PLANS_MAX || coordinator.clock.now() >= ctx.deadline {
                    return Err(replanning_exhausted(WriteEffect::NotApplied));
                }
                plans += 1;
                coordinator.traces.record(ctx, TraceEvent::Replanned);
                tracing::debug!("replanning a read");
            }
        }
        let planned = route.view.clone();
        route = route.refresh(&coordinator.cluster);
        if must_resolve_again(&planned, &route.view, (route.partition, route.on_ring())) {
            let detail = "the number of replicas changed during the read; try again";
            let failure = Failure::refused(ErrorCode::StaleView, detail);
            return Err(Failure { retry_after_ms: 100, ..failure });
        }
    }
}

/// The consistency options of a read.
#[derive(Clone)]
pub(super) struct ReadOptions {
    pub(super) quorum: Quorum,
    pub(super) repair: ReadRepairMode,
    /// If true, replicas respond only after the returned state is committed, so that nothing a
    /// session has observed can be lost.
    pub(super) in_session: bool,
    /// The causal context that the result must cover.
    pub(super) required_context: CausalContext,
    /// The time from which the read may return without meeting its level.
    pub(super) downgrade_at: Option<Instant>,
}

impl ReadOptions {
    /// Returns the options of a read outside a session, which must meet its level.
    pub(super) fn new(quorum: Quorum, repair: ReadRepairMode) -> Self {
        let required_context = CausalContext::new();
        ReadOptions { quorum, repair, in_session: false, required_context, downgrade_at: None }
    }

    fn for_request(
        coordinator: &Coordinator,
        get: &GetRequest,
        quorum: Quorum,
        route: &KeyRoute,
    ) -> Result<Self, Failure> {
        let session = get.session.clone().filter(|_| !mutation::is_on(Mutation::ForgetSession));
        let in_session = session.is_some();
        let required_context =
            route.open_context(&coordinator.cluster, session.unwrap_or_default())?;
        let (repair, now) = (get.repair, coordinator.clock.now());
        let downgrade_at = downgrade_time(get.downgrade_after_ms, route, repair, in_session, now)?;
        Ok(ReadOptions { quorum, repair, in_session, required_context, downgrade_at })
    }

    /// Returns true if replicas must respond with durable state only.
    fn durable(&self) -> bool {
        self.in_session || self.repair == ReadRepairMode::Blocking
    }
}

/// The outcome of one attempt at a read.
#[expect(clippy::large_enum_variant, reason = "boxing would add an allocation to every read")]
enum ReadAttemptOutcome {
    /// The quorum was met. Contains the joined state.
    Read(Box<QuorumRead>, WatermarkedState),
    /// The reachable replicas lack writes that the session has observed.
    SessionUnsatisfied(Failure),
    /// The partition's owners changed during the read.
    StalePlan,
    /// A state of this size in bytes requires a large-read permit.
    TooLarge(usize),
}

/// Delay before retrying a session read, to let an in-flight write or hint arrive.
const SESSION_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The state of a read in progress.
struct QuorumRead {
    coordinator: Arc<Coordinator>,
    route: KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
    started: Instant,
    first_stage: Confirmation,
    tally: QuorumTally,
    reports: Vec<ReplicaReport>,
    /// Owners that count toward a clause and have not been queried yet, best first.
    reserve: VecDeque<NodeId>,
    /// Fallbacks not yet queried.
    fallbacks: Fallbacks,
    /// Owners that did not respond and have no replacement yet.
    vacant_slots: VecDeque<NodeId>,
    in_flight: InFlight<(ReadTarget, FetchOutcome)>,
    distant: distant::DistantFetches,
    /// True if a read at a local level has queried the owners in other datacenters.
    has_left_datacenter: bool,
    responses: Vec<(ReadTarget, ReplicaState)>,
    /// The nodes reported to the client as repaired.
    repaired: Vec<u32>,
    /// True if a replica rejected the read because it has a view that this node lacks.
    has_stale_view: bool,
    /// The joined context of the responses so far. Maintained only if the read has a required
    /// context.
    known_context: CausalContext,
    /// True if a replica's record was corrupt. It may have held the only copy of a write.
    saw_corruption: bool,
    /// Nodes that have not synchronized with enough replicas since they started.
    unconfirmed: Vec<NodeId>,
    /// The local replica's state. Other owners are sent its digest and omit their state if it
    /// matches.
    local_state: Option<EncodedState>,
    /// The permit required to fetch a large state.
    permit: Option<LargeReadPermit>,
    /// The size in bytes of a state that was too large to fetch without a permit, or 0.
    too_large: usize,
    /// True if the read returns without having met its level.
    is_downgraded: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadTarget {
    Owner(NodeId),
    /// A fallback, and the owner that it substitutes for.
    Fallback(NodeId, NodeId),
}

impl ReadTarget {
    fn node(self) -> NodeId {
        match self {
            ReadTarget::Owner(node) | ReadTarget::Fallback(node, _) => node,
        }
    }

    /// Returns the owner whose slot the target fills.
    fn slot(self) -> NodeId {
        let (ReadTarget::Owner(owner) | ReadTarget::Fallback(_, owner)) = self;
        owner
    }

    /// Counts the target's vote for its slot.
    fn vote(self, tally: &mut QuorumTally, vote: ReplicaVote) {
        match self {
            ReadTarget::Owner(owner) => tally.add(owner, vote),
            ReadTarget::Fallback(_, owner) => tally.add_fallback(owner, vote),
        };
    }
}

impl QuorumRead {
    /// Returns true if the partition has changed since this read was planned.
    fn is_stale(&self) -> bool {
        fence::check_local_plan(&self.coordinator.cluster, self.route.partition, self.route.epoch())
            .is_err()
    }

    async fn outcome(mut self: Box<Self>) -> Result<ReadAttemptOutcome, Failure> {
        self.wait_for_quorum().await;
        let mut verdict = self.tally.outcome();
        if verdict != TallyOutcome::Reached && self.may_downgrade() {
            (verdict, self.is_downgraded) = (TallyOutcome::Reached, true);
        }
        if verdict == TallyOutcome::Failed
            && self.has_recovering_replica()
            && Box::pin(self.query_all_replicas()).await
        {
            verdict = TallyOutcome::Reached;
        }
        self.coordinator.traces.record(self.ctx, TraceEvent::Decided);
        if self.is_stale() {
            return Ok(ReadAttemptOutcome::StalePlan);
        }
        if self.too_large > 0 {
            return Ok(ReadAttemptOutcome::TooLarge(self.too_large));
        }
        let failure = match verdict {
            TallyOutcome::Reached if !self.satisfies_session() => {
                return Ok(ReadAttemptOutcome::SessionUnsatisfied(self.session_failure()));
            }
            TallyOutcome::Reached => {
                let joined = self.joined()?;
                if self.options.repair == ReadRepairMode::Blocking {
                    let repair_result = Box::pin(self.repair_blocking(&joined)).await;
                    self.coordinator.traces.record(self.ctx, TraceEvent::ReplicationConfirmed);
                    if self.is_stale() {
                        return Ok(ReadAttemptOutcome::StalePlan);
                    }
                    repair_result?;
                }
                return Ok(ReadAttemptOutcome::Read(self, joined));
            }
            TallyOutcome::Failed => {
                if self.saw_corruption {
                    // The error must state whether all replicas are corrupt.
                    Box::pin(self.query_remaining_owners()).await;
                } else {
                    // The error lists the replicas that responded.
                    self.await_in_flight(FAILURE_GRACE_PERIOD).await;
                }
                let code = match self.has_stale_view {
                    true => ErrorCode::StaleView,
                    false => ErrorCode::ReadQuorumNotMet,
                };
                self.quorum_failure(code)
            }
            TallyOutcome::Pending => self.quorum_failure(ErrorCode::DeadlinePassed),
        };
        Err(failure)
    }

    /// Returns true if the responses cover the session's required context.
    fn satisfies_session(&self) -> bool {
        self.known_context.covers(&self.options.required_context)
    }

    /// Returns true if the request allows a downgrade, and a replica that counts has responded.
    fn may_downgrade(&self) -> bool {
        self.options.downgrade_at.is_some()
            && self.reports.iter().any(|report| report.outcome == ReplicaOutcome::Current)
    }

    /// Returns true if more responses are needed: for the quorum, for the session's context, or to
    /// improve a downgraded result.
    fn needs_more_responses(&self) -> bool {
        let is_due = |at| self.coordinator.clock.now() >= at;
        match self.tally.outcome() {
            TallyOutcome::Reached => !self.satisfies_session(),
            _ if self.may_downgrade() && self.options.downgrade_at.is_some_and(is_due) => false,
            TallyOutcome::Pending => true,
            TallyOutcome::Failed => {
                self.options.downgrade_at.is_some() && !self.in_flight.is_empty()
            }
        }
    }

    fn record_response(&mut self, target: ReadTarget, fetched: FetchOutcome) {
        if !self.defer_omitted(target, &fetched) {
            self.count_response(target, fetched);
        }
        self.release_deferred();
    }

    fn count_response(&mut self, target: ReadTarget, fetched: FetchOutcome) {
        if target.node() != self.coordinator.cluster.id {
            let event = match fetched {
                FetchOutcome::State(_) => TraceEvent::Answered,
                _ => TraceEvent::Refused,
            };
            self.coordinator.traces.record_with_peer(self.ctx, event, target.node());
        }
        match fetched {
            FetchOutcome::State(state) => {
                // Changed to `Behind` after the join if the state is stale.
                self.update_report(target, ReplicaOutcome::Current);
                self.add_response(target, state);
                target.vote(&mut self.tally, ReplicaVote::Durable);
            }
            FetchOutcome::Unverified(state, _) if mutation::is_on(Mutation::CountUnverified) => {
                self.record_response(target, FetchOutcome::State(state));
            }
            FetchOutcome::Unverified(state, status)
                if self.route.status_for(&self.options.quorum, status) != status =>
            {
                let status = self.route.status_for(&self.options.quorum, status);
                self.record_response(
                    target,
                    FetchOutcome::new(state.state, state.watermark, status),
                );
            }
            FetchOutcome::Unverified(state, RecoveryStatus::Unconfirmed)
                if self.options.quorum.sloppy() =>
            {
                self.update_report(target, ReplicaOutcome::Current);
                self.add_response(target, state);
                self.unconfirmed.push(target.node());
                self.tally.add_fallback(target.slot(), ReplicaVote::Durable);
                // The node will not respond again, so `pr` must be met without it.
                self.tally.add(target.node(), ReplicaVote::Refused);
            }
            FetchOutcome::Unverified(state, recovery_status) => {
                self.saw_corruption |= recovery_status == RecoveryStatus::Corrupt;
                if recovery_status == RecoveryStatus::Unconfirmed {
                    self.unconfirmed.push(target.node());
                }
                self.add_response(target, state);
                self.record_refusal(target, ReplicaOutcome::Unverified);
            }
            FetchOutcome::TooLarge(bytes) => self.too_large = self.too_large.max(bytes),
            FetchOutcome::Nothing => self.record_refusal(target, ReplicaOutcome::NoData),
            FetchOutcome::Corrupt => {
                self.saw_corruption = true;
                self.record_refusal(target, ReplicaOutcome::Corrupt);
            }
            FetchOutcome::Down => self.record_refusal(target, ReplicaOutcome::Down),
            FetchOutcome::Refused => self.record_refusal(target, ReplicaOutcome::Refused),
            // The read will be replanned.
            FetchOutcome::Stale if self.is_stale() => {
                self.update_report(target, ReplicaOutcome::Refused)
            }
            FetchOutcome::Stale => {
                self.has_stale_view = true;
                self.record_refusal(target, ReplicaOutcome::Refused);
            }
        }
    }

    /// Stores a response, and adds its context to `known_context` if the read has a required one.
    fn add_response(&mut self, target: ReadTarget, response: ReplicaState) {
        if !self.options.required_context.is_empty() {
            self.known_context.join(response.watermark.context());
            if let Some(state) =
                self.coordinator.replica.buckets.decode_state(self.route.bucket, &response.state)
            {
                self.known_context.join(state.context());
            }
        }
        self.responses.push((target, response));
    }

    fn record_refusal(&mut self, target: ReadTarget, outcome: ReplicaOutcome) {
        let has_timed_out = self.outcome_of(target) == Some(ReplicaOutcome::Silent);
        self.update_report(target, outcome);
        match target {
            ReadTarget::Owner(owner) => {
                self.tally.add(owner, ReplicaVote::Refused);
                if !has_timed_out {
                    self.vacant_slots.push_back(owner);
                }
            }
            // Fill this slot before the others, because it has been vacant longest.
            ReadTarget::Fallback(_, owner) => self.vacant_slots.push_front(owner),
        }
        if !has_timed_out || matches!(target, ReadTarget::Fallback(..)) {
            // An owner that timed out already has a replacement.
            self.query_replacement(Some(target.slot()));
        }
    }

    fn outcome_of(&self, target: ReadTarget) -> Option<ReplicaOutcome> {
        let report = self.reports.iter().find(|report| report.node == target.node().0);
        report.map(|report| report.outcome)
    }

    fn update_report(&mut self, target: ReadTarget, outcome: ReplicaOutcome) {
        self.update_report_at(target, outcome, self.coordinator.clock.now());
    }

    fn update_report_at(&mut self, target: ReadTarget, outcome: ReplicaOutcome, at: Instant) {
        let micros = micros(self.started, at);
        if let Some(report) = self.reports.iter_mut().find(|report| report.node == target.node().0)
        {
            report.outcome = outcome;
            report.micros = micros;
        }
    }
}

/// Returns the canonical encoding of a state, or empty bytes for a key with no record.
fn encoded(state: &CrdtState) -> Bytes {
    if state.is_unknown() { Bytes::new() } else { Bytes::from(state.encode()) }
}

// Times the hedged request of a read. [`crate::request::hedge`] limits their number.
//
// An owner is late once it has exceeded its own p95, so a distant owner is not mistaken for a slow
// one. The hedge also waits for one round trip to the spare owner, because it could not be
// answered any sooner than that. The spare owner shares a clause with the late one, so a local
// level is never hedged to another datacenter.

impl QuorumRead {
    /// Adds the read's share to the hedge budget and returns the earliest time for a hedge.
    fn first_hedge_time(&self) -> Option<Instant> {
        if self.in_flight.is_empty() {
            return None;
        }
        self.coordinator.hedge.count_read();
        self.pending_owners()
            .filter_map(|(owner, sent)| Some(sent + hedge_delay(&self.coordinator, owner)?))
            .min()
    }

    /// Sends the hedged request if an owner is late. Otherwise returns the time to check again.
    fn hedge(&mut self) -> Option<Instant> {
        let detector = &self.coordinator.cluster.failure_detector;
        let due = |(owner, sent): (NodeId, Instant)| {
            let spare =
                self.reserve.iter().find(|spare| self.tally.share_clause(owner, **spare))?;
            Some((
                sent + hedge_delay(&self.coordinator, owner)?.max(detector.round_trip(*spare)),
                owner,
            ))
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
}

/// Returns the p95 of an owner's response times. The p95 of all nearby owners substitutes for it if
/// there are too few samples, and for the local disk, whose samples are mostly cache hits.
fn hedge_delay(coordinator: &Coordinator, owner: NodeId) -> Option<Duration> {
    let samples_min = hedge::SAMPLES_MIN.into();
    if owner != coordinator.cluster.id
        && let Some(p95) = coordinator.peer_latencies.percentile(owner, Hop::Fetch, 95, samples_min)
    {
        // Rounding up spares a replica whose latency is constant.
        return Some(histogram::upper_bound(histogram::bucket(p95)));
    }
    let round_trip = coordinator.cluster.failure_detector.round_trip(owner);
    Some(coordinator.hedge.p95()?.max(round_trip * 5 / 4))
}

impl QuorumRead {
    /// Returns the maximum size of a state to fetch, or 0 for no limit.
    fn bytes_max(&self) -> usize {
        if self.permit.is_some() { 0 } else { LARGE_BYTES }
    }
}

// Reads a key's state from the coordinator's own replica.
//
// A cached record is read immediately, so that the other owners can be sent its digest. An
// uncached one is awaited like a remote response. The other owners then read their disks at the
// same time, and a slow local disk is hedged like a slow peer.

impl QuorumRead {
    /// Loads the cached local record only for its digest. Used if the request refers to another
    /// datacenter, so that this owner's response does not count.
    fn load_local_digest(&mut self) {
        let target = ReadTarget::Owner(self.coordinator.cluster.id);
        let read = || read_local(&self.coordinator, &self.route, target, self.permit.is_some()).1;
        self.local_state = self.coordinator.replica.disk.try_step(read).ok().flatten();
    }

    /// Reads the local record or hints.
    fn query_local(&mut self, target: ReadTarget) {
        let (ctx, has_permit) = (self.ctx, self.permit.is_some());
        let (disk, started_at) = (&self.coordinator.replica.disk, self.coordinator.clock.now());
        let read = || read_local(&self.coordinator, &self.route, target, has_permit);
        let (fetched, local_state) = match disk.try_step(read) {
            Ok(read) => read,
            Err(cold) => {
                let (coordinator, route) = (self.coordinator.clone(), self.route.clone());
                let is_durable = self.options.durable();
                self.in_flight.push(Box::pin(async move {
                    let disk = &coordinator.replica.disk;
                    let read = || read_local(&coordinator, &route, target, has_permit).0;
                    let Ok(fetched) = disk.resume_step(cold, ctx.deadline, read).await else {
                        return (target, FetchOutcome::Refused);
                    };
                    record_local_read(&coordinator, ctx, started_at);
                    let has_failed = is_durable
                        && local_synced(&coordinator, &route, target).done().await.is_err();
                    (target, if has_failed { FetchOutcome::Refused } else { fetched })
                }));
                return;
            }
        };
        record_local_read(&self.coordinator, ctx, started_at);
        if local_state.is_some() {
            self.local_state = local_state;
        }
        if self.options.durable() && !matches!(fetched, FetchOutcome::Stale) {
            // The state that was read may still be in the commit queue.
            let synced = local_synced(&self.coordinator, &self.route, target);
            self.in_flight.push(Box::pin(async move {
                (target, if synced.done().await.is_ok() { fetched } else { FetchOutcome::Refused })
            }));
        } else {
            self.record_response(target, fetched);
        }
    }
}

/// Returns the ticket for the sync of what [`read_local`] has returned in this step.
fn local_synced(coordinator: &Coordinator, route: &KeyRoute, target: ReadTarget) -> CommitTicket {
    match target {
        ReadTarget::Owner(_) => coordinator.replica.disk.record_synced(&route.row),
        ReadTarget::Fallback(..) => coordinator.replica.disk.synced(),
    }
}

/// Records the end of a local read and returns its time.
fn record_local_read(
    coordinator: &Coordinator,
    ctx: RequestContext,
    started_at: Instant,
) -> Instant {
    coordinator.traces.record(ctx, TraceEvent::LocalRead);
    let now = coordinator.clock.now();
    coordinator.peer_latencies.add(coordinator.cluster.id, Hop::Fetch, now - started_at, now);
    now
}

/// Returns the local replica's response, and the decoded state if this node is an owner.
fn read_local(
    coordinator: &Coordinator,
    route: &KeyRoute,
    target: ReadTarget,
    has_permit: bool,
) -> (FetchOutcome, Option<EncodedState>) {
    if fence::check_local_plan(&coordinator.cluster, route.partition, route.epoch()).is_err() {
        return (FetchOutcome::Stale, None);
    }
    let (replica, is_owner) = (&coordinator.replica, matches!(target, ReadTarget::Owner(_)));
    let (key_state, watermark) = match is_owner {
        true => (
            replica::key_state(replica, &route.row),
            KeyWatermark::for_row(replica, &route.row).current,
        ),
        false => {
            let hints = replica::joined_hints(replica, route.bucket, &route.key);
            (hints.map(|key_state| (key_state, RecoveryStatus::Verified)), GcWatermark::NONE)
        }
    };
    let fetched = match key_state {
        Ok((KeyState::Corrupt, _)) => FetchOutcome::Corrupt,
        Ok((KeyState::Nothing, _)) if !is_owner => FetchOutcome::Nothing,
        Ok((KeyState::Nothing, recovery_status)) => {
            FetchOutcome::new(Bytes::new(), watermark, recovery_status)
        }
        Ok((KeyState::State(record), _)) if !has_permit && record.bytes.len() > LARGE_BYTES => {
            FetchOutcome::TooLarge(record.bytes.len())
        }
        Ok((KeyState::State(StoredRecord { state, bytes, .. }), recovery_status)) => {
            let local_state = is_owner.then(|| EncodedState { state, bytes: bytes.clone() });
            return (FetchOutcome::new(bytes, watermark, recovery_status), local_state);
        }
        Ok((KeyState::Same, _)) | Err(_) => FetchOutcome::Refused,
    };
    (fetched, None)
}

// Reads from every node that may hold a key when too many owners have lost data to form a quorum.
//
// Together these responses contain all surviving data, so the read can succeed. This lets a fully
// restored cluster serve reads immediately. Querying only the owners is not enough: the last copy
// of a write may be a hint, which would appear a moment later through hinted handoff.
//
// This includes other datacenters even at a local level, because the read would otherwise fail.

impl QuorumRead {
    /// Returns true if a response did not count as an owner's because its data is unverified.
    fn has_recovering_replica(&self) -> bool {
        self.reports.iter().any(|report| self.is_unverified(NodeId(report.node)))
    }

    /// Queries all owners and then all fallbacks. Returns true if all responded and no record was
    /// corrupt.
    ///
    /// A sloppy read does not wait for fallbacks that are down, because it gives no guarantee about
    /// their hints.
    async fn query_all_replicas(&mut self) -> bool {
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
                self.query_substitute(*fallback, slot);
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
    async fn query_remaining_owners(&mut self) {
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
    async fn await_in_flight(&mut self, timeout: Duration) {
        let now = self.coordinator.clock.now();
        while let Ok(Some((target, fetched))) =
            tokio::time::timeout_at(now + timeout, self.in_flight.next()).await
        {
            self.record_response(target, fetched);
        }
    }
}
