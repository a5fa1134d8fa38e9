//! The coordinator's read path.
//!
//! A read queries `r` owners: the local replica first if this node is an owner, then the nearest
//! others. An owner that fails is replaced by the next one immediately. A slower response than
//! usual triggers a hedged request ([`hedging`]), and an owner that has not responded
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
//! ([`crate::replica::trust`]). An owner with unverified data may have lost part of the key. Its
//! state is joined, but its response does not count, and another replica is queried instead.
//! Regardless of data loss, the read succeeds once every node that may hold data for the key has
//! responded ([`all_replicas`]).
//!
//! A large state is fetched only under a memory permit ([`large`]). The read restarts once it has
//! one.
//!
//! In a session, the result must include everything that the session has observed
//! ([`ReadOptions::required_context`]). Until it does, the read queries further owners, then
//! fallbacks, and then retries until the deadline.
//!
//! Stale owners receive the joined state in the background, before the reply (`repair = blocking`),
//! or not at all, depending on the repair mode. An owner that has only a corrupt record does not
//! count toward the quorum, but is repaired like any other.

use std::{collections::VecDeque, pin::pin, sync::Arc, time::Duration};

use atoll_antientropy::{CausalContext, CrdtState, WatermarkedState};
use atoll_ring::{NodeId, Quorum, QuorumOutcome as TallyOutcome, QuorumTally, ReplicaVote, View};
use atoll_transport::BoxFuture;
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ReadRepairMode, ReadResponse, RecoveryStatus, ReplicaOutcome,
    ReplicaReport, Reply, TraceEvent, WriteEffect,
};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::{
    Coordinator, FAILURE_GRACE_PERIOD, PLANS_MAX, fallbacks::Fallbacks, replanning_exhausted,
};
use crate::{
    mutation::{self, Mutation},
    replica::{fence, route::KeyRoute, strong::is_strong},
    request::{RequestContext, failed, micros},
    strong,
};

mod all_replicas;
mod bounded;
mod distant;
mod fetch;
mod hedging;
mod large;
mod local;
mod query;
mod repair;
mod replica_selection;
mod reply;

use fetch::{EncodedState, FetchOutcome, ReplicaState};
use large::LargeReadPermit;
pub(crate) use large::LargeReads;

/// Reads a key from `r` of its owners.
pub(crate) async fn get(
    coordinator: Arc<Coordinator>,
    get: GetRequest,
    ctx: RequestContext,
) -> Reply {
    let started_at = coordinator.clock.now();
    let read = pin!(try_get(&coordinator, get, ctx));
    match coordinator.cluster.read_unless_isolated(ctx, read).await {
        Ok(response) => {
            coordinator.request_stats.record_read(coordinator.clock.now() - started_at, &response);
            Reply::Found(response)
        }
        Err(failure) => {
            coordinator.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

async fn try_get(
    coordinator: &Arc<Coordinator>,
    get: GetRequest,
    ctx: RequestContext,
) -> Result<ReadResponse, Failure> {
    if get.max_staleness_ms.is_none() && is_strong(&coordinator.replica, ctx.bucket) {
        return Box::pin(strong::read::get(&coordinator.strong, get, ctx)).await;
    }
    loop {
        let route = KeyRoute::new(&coordinator.replica, ctx.bucket, get.key.clone())?;
        let planned = route.view.clone();
        let failure = if let Some(bound_ms) = get.max_staleness_ms {
            match Box::pin(bounded::get(coordinator, &get, route, bound_ms, ctx)).await {
                Ok(response) => return Ok(response),
                Err(failure) => failure,
            }
        } else {
            let quorum = super::quorum(&get.quorum, &route)?;
            let options = ReadOptions::for_request(coordinator, &get, quorum, &route)?;
            if let Some(response) = local::read_alone(coordinator, &route, &options, ctx) {
                coordinator.request_stats.count_read();
                return Ok(response);
            }
            match Box::pin(read(coordinator, route, options, ctx)).await {
                Ok((read, joined)) => {
                    coordinator.request_stats.count_read();
                    return read.into_reply(joined);
                }
                Err(failure) => failure,
            }
        };
        if failure.code != ErrorCode::StaleView
            || !must_resolve_again(&planned, &coordinator.cluster.view())
        {
            return Err(failure);
        }
    }
}

/// Returns true if a level may have other totals in the `current` view than in the `planned` one.
/// With one datacenter, the totals depend only on the bucket.
fn must_resolve_again(planned: &View, current: &View) -> bool {
    current.datacenters().len() > 1
        && (current.populated_datacenters() != planned.populated_datacenters()
            || current.replica_counts() != planned.replica_counts())
}

/// Reads the joined state of a key on behalf of a write coordinator.
pub(super) async fn read_state(
    coordinator: &Arc<Coordinator>,
    route: &KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
) -> Result<WatermarkedState, Failure> {
    let read = pin!(read(coordinator, route.clone(), options, ctx));
    let (read, joined) = coordinator.cluster.read_unless_isolated(ctx, read).await?;
    let state = joined.clone();
    drop(read.into_reply(joined)); // Stale replicas are repaired as after any other read.
    Ok(state)
}

/// Retries a read until it succeeds or the deadline passes. It replans after each view change, and
/// retries while writes that the session has observed are still propagating.
///
/// Fails with `StaleView` if the datacenters or their replica counts changed, because the quorum in
/// `options` was resolved for the previous ones: a majority of three owners is not one of six.
async fn read(
    coordinator: &Arc<Coordinator>,
    mut route: KeyRoute,
    options: ReadOptions,
    ctx: RequestContext,
) -> Result<(Box<QuorumRead>, WatermarkedState), Failure> {
    let mut plans = 1;
    let mut permit = None;
    loop {
        let fence = coordinator.cluster.restart_fence.mark();
        let read =
            QuorumRead::start(coordinator, route.clone(), options.clone(), ctx, permit.clone());
        match read.outcome().await {
            // A blocking read counts replicas like a write.
            ReadAttemptOutcome::Read(..)
                if options.repair == ReadRepairMode::Blocking
                    && coordinator.cluster.restart_fence.has_changed_since(fence) => {}
            ReadAttemptOutcome::Read(read, joined) => return Ok((read, joined)),
            ReadAttemptOutcome::Failed(failure) => return Err(failure),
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
        if must_resolve_again(&planned, &route.view) {
            let detail = "the replica counts of the datacenters changed during the read; try again";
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
}

impl ReadOptions {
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
        Ok(ReadOptions { quorum, repair: get.repair, in_session, required_context })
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
    Failed(Failure),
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
    tally: QuorumTally,
    reports: Vec<ReplicaReport>,
    /// Owners that count toward a clause and have not been queried yet, best first.
    reserve: VecDeque<NodeId>,
    /// Fallbacks not yet queried.
    fallbacks: Fallbacks,
    /// Owners that did not respond and have no replacement yet.
    vacant_slots: VecDeque<NodeId>,
    in_flight: FuturesUnordered<BoxFuture<(ReadTarget, FetchOutcome)>>,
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
}

impl QuorumRead {
    /// Returns true if the partition has changed since this read was planned.
    fn is_stale(&self) -> bool {
        fence::check_local_plan(&self.coordinator.cluster, self.route.partition, self.route.epoch())
            .is_err()
    }

    async fn outcome(mut self: Box<Self>) -> ReadAttemptOutcome {
        self.wait_for_quorum().await;
        let mut verdict = self.tally.outcome();
        if verdict == TallyOutcome::Failed
            && self.has_recovering_replica()
            && Box::pin(self.query_all_replicas()).await
        {
            verdict = TallyOutcome::Reached;
        }
        self.coordinator.traces.record(self.ctx, TraceEvent::Decided);
        if self.is_stale() {
            return ReadAttemptOutcome::StalePlan;
        }
        if self.too_large > 0 {
            return ReadAttemptOutcome::TooLarge(self.too_large);
        }
        let failure = match verdict {
            TallyOutcome::Reached if !self.satisfies_session() => {
                return ReadAttemptOutcome::SessionUnsatisfied(self.session_failure());
            }
            TallyOutcome::Reached => {
                let joined = match self.joined() {
                    Ok(joined) => joined,
                    Err(failure) => return ReadAttemptOutcome::Failed(failure),
                };
                if self.options.repair == ReadRepairMode::Blocking {
                    let repair_result = Box::pin(self.repair_blocking(&joined)).await;
                    self.coordinator.traces.record(self.ctx, TraceEvent::ReplicationConfirmed);
                    if self.is_stale() {
                        return ReadAttemptOutcome::StalePlan;
                    }
                    if let Err(failure) = repair_result {
                        return ReadAttemptOutcome::Failed(failure);
                    }
                }
                return ReadAttemptOutcome::Read(self, joined);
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
        ReadAttemptOutcome::Failed(failure)
    }

    /// Returns true if the responses cover the session's required context.
    fn satisfies_session(&self) -> bool {
        self.known_context.covers(&self.options.required_context)
    }

    /// Returns true if more responses are needed, either for the quorum or for the session's
    /// context.
    fn needs_more_responses(&self) -> bool {
        match self.tally.outcome() {
            TallyOutcome::Pending => true,
            TallyOutcome::Reached => !self.satisfies_session(),
            TallyOutcome::Failed => false,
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
                FetchOutcome::Unverified(..)
                | FetchOutcome::Nothing
                | FetchOutcome::Corrupt
                | FetchOutcome::Down
                | FetchOutcome::Refused
                | FetchOutcome::TooLarge(_)
                | FetchOutcome::Stale => TraceEvent::Refused,
            };
            self.coordinator.traces.record_with_peer(self.ctx, event, target.node());
        }
        match fetched {
            FetchOutcome::State(state) => {
                // Changed to `Behind` after the join if the state is stale.
                self.update_report(target, ReplicaOutcome::Current);
                self.merge_context(&state);
                self.responses.push((target, state));
                match target {
                    ReadTarget::Owner(owner) => self.tally.add(owner, ReplicaVote::Durable),
                    ReadTarget::Fallback(_, owner) => {
                        self.tally.add_fallback(owner, ReplicaVote::Durable)
                    }
                };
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
                self.merge_context(&state);
                self.responses.push((target, state));
                self.unconfirmed.push(target.node());
                let (ReadTarget::Owner(owner) | ReadTarget::Fallback(_, owner)) = target;
                self.tally.add_fallback(owner, ReplicaVote::Durable);
            }
            FetchOutcome::Unverified(state, recovery_status) => {
                self.saw_corruption |= recovery_status == RecoveryStatus::Corrupt;
                if recovery_status == RecoveryStatus::Unconfirmed {
                    self.unconfirmed.push(target.node());
                }
                self.merge_context(&state);
                self.responses.push((target, state));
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

    /// Adds a response's context to `known_context` if the read has a required context.
    fn merge_context(&mut self, response: &ReplicaState) {
        if self.options.required_context.is_empty() {
            return;
        }
        self.known_context.join(response.watermark.context());
        if let Some(state) =
            self.coordinator.replica.decode_state(self.route.bucket, &response.state)
        {
            self.known_context.join(state.context());
        }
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
            let (ReadTarget::Owner(owner) | ReadTarget::Fallback(_, owner)) = target;
            // An owner that timed out already has a replacement.
            self.query_replacement(Some(owner));
        }
    }

    fn outcome_of(&self, target: ReadTarget) -> Option<ReplicaOutcome> {
        let report = self.reports.iter().find(|report| report.node == target.node().0);
        report.map(|report| report.outcome)
    }

    fn update_report(&mut self, target: ReadTarget, outcome: ReplicaOutcome) {
        let micros = micros(self.started, self.coordinator.clock.now());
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
