//! The coordinator's write path, for puts and deletes.
//!
//! A write starts when a request arrives at an owner of the key. The local write assigns the change
//! an event and joins it into the local record. The delta is sent to the other owners while the
//! local fsync runs. The client gets a success after `w` acknowledgements. If `w` becomes
//! unreachable or the deadline passes, it gets an error that reports the progress.
//!
//! If the quorum is sloppy, a fallback substitutes for each owner that is known to be down or has
//! not responded within a quarter of the timeout. The fallback stores the delta as a hint and fills
//! that owner's slot. The coordinator stores a hint for each owner that missed the write and has no
//! fallback.
//!
//! If the partition changes before the event is assigned, the write restarts with the new view. If
//! it changes later, the same event is sent to the new owners ([`super::replicate`]), so one
//! request never creates more than one event.
//!
//! A coordinator that is isolated lets the client carry the event to another node ([`released`]).
//! A put that is sent again after its coordinator has failed takes effect once ([`attempts`]).
//!
//! A node that does not own the key forwards the request to an owner. If none is reachable, a
//! fallback coordinates and stores its local copy as a hint for the first owner in its datacenter.

use std::{
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use atoll_antientropy::{CausalContext, Operation};
use atoll_ring::Quorum;
use atoll_wire::{
    BucketId, ErrorCode, Failure, Reply, TraceEvent, WriteEffect, WriteRequest, WriteResponse,
    row_key,
};
use bytes::Bytes;
use parking_lot::Mutex;
pub(crate) use pending::PendingWrite;

use super::{
    Coordinator, PLANS_MAX,
    deadline_changes::{self, DeadlineNeeds, DeadlinePlan},
    forward::ForwardOutcome,
    local_write::{LocalWrite, ReplicaSlot},
    read_before_write::{PriorRead, resolve_context},
    replanning_exhausted,
    replicate::{AppliedWrite, replicate},
    response_tracker::ResponseTracker,
};
use crate::{
    catalog::route::{KeyRoute, check_value},
    mutation::{self, Mutation},
    replica::{self, PriorCopy, deltas},
    request::{RequestContext, failed},
    storage::commit::DiskTimeout,
    strong,
};

mod attempts;
mod batch;
mod pending;
pub(super) mod released;

/// Applies a write on `w` of the key's owners. Returns as soon as the quorum is met or becomes
/// impossible.
pub(crate) async fn write(
    coordinator: Arc<Coordinator>,
    request: WriteRequest,
    ctx: RequestContext,
) -> Reply {
    let started_at = coordinator.clock.now();
    let is_batch = deltas::is_batch(ctx.bucket, &request.key);
    if !is_batch && coordinator.replica.buckets.is_strong(ctx.bucket) {
        return Box::pin(strong::write::handle_write(&coordinator.strong, request.into(), ctx))
            .await;
    }
    let request = resolve_context(&coordinator, request, ctx).await;
    let outcome = match request.and_then(|it| PendingWrite::decode(it, &coordinator.replica, ctx)) {
        Ok(ref change) => try_write(&coordinator, change, ctx).await,
        Err(failure) => Err(failure),
    };
    match outcome {
        Ok(WriteOutcome::Stored(stored)) => {
            coordinator.request_stats.record_write(coordinator.clock.now() - started_at);
            coordinator.traffic.count_write(ctx.bucket);
            Reply::Written(stored)
        }
        Ok(WriteOutcome::Forwarded(reply)) => reply,
        Err(failure) => {
            coordinator.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

/// Deletes the expired values of a key that this node owns, replicating it like any other delete.
/// Returns true if there were expired values and the delete is fsynced.
pub(crate) async fn expire(coordinator: &Arc<Coordinator>, bucket: BucketId, key: Bytes) -> bool {
    if coordinator.replica.buckets.is_strong(bucket) {
        return Box::pin(strong::expiry::expire(&coordinator.strong, bucket, key)).await;
    }
    let Some(expired_by_ms) = coordinator.cluster.time.majority_past_ms() else { return false };
    let change = PendingWrite::of_expired(key, expired_by_ms);
    let ctx = RequestContext::background(bucket, coordinator.clock.now());
    try_write(coordinator, &change, ctx).await.is_ok()
}

enum WriteOutcome {
    Stored(WriteResponse),
    Forwarded(Reply),
}

async fn try_write(
    coordinator: &Arc<Coordinator>,
    change: &PendingWrite,
    ctx: RequestContext,
) -> Result<WriteOutcome, Failure> {
    let deadline_needs = Mutex::new(DeadlineNeeds::default());
    let mut view_changes = 0;
    while view_changes < PLANS_MAX {
        let deadline_plan = deadline_needs.lock().next_plan;
        match try_planned(coordinator, change, &deadline_needs, ctx).await {
            Err(failure)
                if failure.effect == WriteEffect::NotApplied
                    && deadline_needs.lock().next_plan > deadline_plan => {}
            Err(failure)
                if failure.code == ErrorCode::StaleView
                    && failure.effect == WriteEffect::NotApplied
                    && coordinator.clock.now() < ctx.deadline =>
            {
                view_changes += 1;
            }
            Err(failure) if deadline_plan == DeadlinePlan::Change => {
                return Err(deadline_changes::explain_failure(failure));
            }
            Ok(outcome) if deadline_plan == DeadlinePlan::Change => {
                deadline_needs.lock().check_in_time(&coordinator.cluster.time)?;
                return Ok(outcome);
            }
            outcome => return outcome,
        }
    }
    Err(replanning_exhausted(WriteEffect::NotApplied))
}

/// A write with its route, quorum and causal context resolved against one view.
pub(super) struct PlannedWrite<'a> {
    pub(super) coordinator: &'a Arc<Coordinator>,
    pub(super) change: &'a PendingWrite,
    pub(super) ctx: RequestContext,
    pub(super) route: KeyRoute,
    pub(super) quorum: Quorum,
    /// The role in which this node stores its local copy.
    pub(super) slot: ReplicaSlot,
    /// The causal context supplied by the writer.
    pub(super) context: CausalContext,
    /// The session's context for the key, if the write is part of a session.
    pub(super) session: Option<CausalContext>,
    /// True if the write has waited for the disk or for an earlier write to its key.
    has_waited: AtomicBool,
    pub(super) deadline_plan: DeadlinePlan,
    pub(super) deadline_needs: &'a Mutex<DeadlineNeeds>,
}

/// Makes one attempt under the current view. Fails with `StaleView` and no effect if the view
/// changes before the event is assigned.
async fn try_planned(
    coordinator: &Arc<Coordinator>,
    change: &PendingWrite,
    deadline_needs: &Mutex<DeadlineNeeds>,
    ctx: RequestContext,
) -> Result<WriteOutcome, Failure> {
    let mut write = PlannedWrite::new(coordinator, change, deadline_needs, ctx)?;
    coordinator.traces.record(ctx, TraceEvent::Planned);
    if let PendingWrite::Released(_) = change {
        write.avoid_isolated_node();
    } else if write.quorum.w() == 1
        && ctx.may_release
        && coordinator.cluster.failure_detector.misses_all_peers()
    {
        // This node may have missed a change of the bucket, and no replica would reject the write.
        return Err(coordinator.cluster.isolation_failure());
    }
    if !write.route.owners(write.quorum.n()).contains(coordinator.cluster.id) {
        match Box::pin(write.forward()).await? {
            ForwardOutcome::Answered(reply) => return Ok(WriteOutcome::Forwarded(reply)),
            ForwardOutcome::CoordinateLocally(owner) => {
                write.slot = ReplicaSlot::FallbackFor(owner)
            }
        }
    }
    if let Err(failure) = write.check_local_acceptance() {
        return Box::pin(write.forward_after_refusal(failure)).await;
    }
    let started = coordinator.clock.now();
    ResponseTracker::check_reachable(&write)?;
    let local_write = match change {
        PendingWrite::Single(_) | PendingWrite::Expiry { .. } | PendingWrite::Restore { .. } => {
            write.apply_single().await?
        }
        PendingWrite::Resent(_) => Box::pin(write.apply_resent()).await?,
        PendingWrite::Batch { rows, .. } => Box::pin(write.apply_batch(rows)).await?,
        PendingWrite::Released(_) => Box::pin(write.apply_released()).await?,
    };
    coordinator.traces.record(ctx, TraceEvent::Queued);
    if !change.is_expiry() {
        coordinator.request_stats.count_write();
    }
    replicate(coordinator, AppliedWrite::new(write, local_write, started))
        .await
        .map(WriteOutcome::Stored)
}

impl<'a> PlannedWrite<'a> {
    fn new(
        coordinator: &'a Arc<Coordinator>,
        change: &'a PendingWrite,
        deadline_needs: &'a Mutex<DeadlineNeeds>,
        ctx: RequestContext,
    ) -> Result<Self, Failure> {
        let route = KeyRoute::unchecked(
            &coordinator.replica.buckets,
            ctx.bucket,
            change.request().key.clone(),
        )?;
        route.check_staging(matches!(change, PendingWrite::Restore { .. }))?;
        check(&route, change)?;
        let deadline_plan = deadline_needs.lock().next_plan;
        let quorum = deadline_plan.quorum(&change.request().quorum, &route)?;
        let context = route.open_context(&coordinator.cluster, change.request().context.clone())?;
        let session = match change.request().session.clone() {
            Some(_) if mutation::is_on(Mutation::ForgetSession) => Some(CausalContext::new()),
            Some(token) => Some(route.open_context(&coordinator.cluster, token)?),
            None => None,
        };
        Ok(PlannedWrite {
            coordinator,
            change,
            ctx,
            route,
            quorum,
            slot: ReplicaSlot::Owner,
            context,
            session,
            has_waited: AtomicBool::new(false),
            deadline_plan,
            deadline_needs,
        })
    }

    /// Applies the write of one record locally.
    async fn apply_single(&self) -> Result<LocalWrite, Failure> {
        let prior = self.read_before().await?;
        let local = self.read_for_write(&prior).await?;
        if let Some(attempt) = self.find_attempt(&prior, local.as_ref())? {
            return Box::pin(self.complete(attempt)).await;
        }
        if mutation::is_on(Mutation::DotOutsideCriticalSection) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        self.coordinator.traces.record(self.ctx, TraceEvent::LocalWriteStarted);
        self.apply_locally(prior, local)
    }

    /// Waits until the write can start, and reads the local copy. The caller must apply the write
    /// without another await.
    async fn read_for_write(&self, prior: &PriorRead) -> Result<Option<PriorCopy>, Failure> {
        if self.coordinator.replica.disk.is_full() {
            return Err(replica::overloaded());
        }
        self.reserve_counters().await?;
        self.coordinator.traces.record(self.ctx, TraceEvent::CounterReserved);
        self.read_in_order(|| self.read_for_change(prior)).await?
    }

    /// Reads the local copy in a repeatable step, after the earlier writes to the key.
    pub(super) fn read_in_order<T>(
        &self,
        read: impl FnMut() -> T,
    ) -> impl Future<Output = Result<T, DiskTimeout>> {
        self.coordinator.replica.disk.run_step_in_order(
            &self.route.row,
            &self.has_waited,
            self.ctx.deadline,
            read,
        )
    }

    /// Checks that this node can accept the write: it has disk space and, if the operation uses
    /// timestamps, knows the cluster time.
    fn check_local_acceptance(&self) -> Result<(), Failure> {
        let coordinator = self.coordinator;
        if self.change.needs_time(self.route.kind) {
            coordinator.cluster.time.now_ms()?;
        }
        let only_removes = self.change.is_allowed_on_full_disk();
        coordinator.replica.disk_space.check_new_change(self.route.bucket, only_removes)
    }

    /// Forwards a write that this node cannot accept. Returns `failure` if no other node accepts
    /// it.
    async fn forward_after_refusal(&self, failure: Failure) -> Result<WriteOutcome, Failure> {
        if !matches!(failure.code, ErrorCode::ReadOnly | ErrorCode::ClockSkew) {
            return Err(failure);
        }
        match self.forward().await {
            Ok(ForwardOutcome::Answered(reply)) => Ok(WriteOutcome::Forwarded(reply)),
            Err(forward_failure) if forward_failure.effect != WriteEffect::NotApplied => {
                Err(forward_failure)
            }
            Ok(ForwardOutcome::CoordinateLocally(_)) | Err(_) => Err(failure),
        }
    }
}

/// Checks the key of a write to one record, and that its operation matches the bucket's kind and is
/// not too large.
fn check(route: &KeyRoute, change: &PendingWrite) -> Result<(), Failure> {
    if let PendingWrite::Batch { .. } | PendingWrite::Released(_) = change {
        return Ok(()); // The rows are checked one by one, or were checked by another node.
    }
    row_key::check(&route.key, route.definition())?;
    let Some(operation) = change.operation() else { return Ok(()) };
    if !operation.is_valid_for(route.kind) {
        let detail = format!(
            "the operation is not valid for this bucket, whose values are all of kind `{}`",
            route.kind
        );
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    match operation {
        Operation::Put { value, .. } => check_value(value, route),
        _ => Ok(()), // Other operations are bounded by the frame size and their own limits.
    }
}
