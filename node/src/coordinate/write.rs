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

use atoll_antientropy::{CausalContext, CrdtState, DotEvent, ExpiryRule, GcWatermark, Operation};
use atoll_ring::{ConsistencyLevel, Quorum, QuorumRequest};
use atoll_wire::{
    AckLevel, BucketId, ErrorCode, Failure, Reply, ReturnedValue, TraceEvent, WriteEffect,
    WritePurpose, WriteRequest, WriteResponse,
    limits::{OPERATION_TAIL_BYTES_MAX, TTL_MS_MAX},
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::{
    Coordinator, PLANS_MAX,
    deadline_changes::{self, DeadlineNeeds, DeadlinePlan},
    fallbacks::Fallbacks,
    forward::ForwardOutcome,
    local_write::{LocalWrite, ReplicaSlot, local_ack},
    read_before_write::PriorRead,
    replanning_exhausted,
    replicate::Replication,
    response_tracker::ResponseTracker,
};
use crate::{
    mutation::{self, Mutation},
    replica::{
        LocalReplica, PriorCopy, deltas,
        deltas::Deltas,
        route::{KeyRoute, check_value},
        strong::is_strong,
        {self},
    },
    request::{RequestContext, failed},
    storage::commit::DiskTimeout,
    strong,
};
mod attempts;
pub(super) mod released;

/// A write request with its decoded operation.
pub(crate) struct PendingWrite {
    pub(crate) request: WriteRequest,
    pub(crate) operation: Operation,
    /// The effect on the deadline of a key that expires as a whole.
    pub(crate) expiry: ExpiryRule,
    /// Set for an internal delete that removes only the values that expired by this time.
    pub(crate) expired_by_ms: Option<u64>,
    /// The rows of a batch, whose own `operation` shows only whether it adds data; otherwise empty.
    rows: Vec<PendingWrite>,
    /// The state that a restore installs. Its `operation` also shows only that it adds data.
    pub(super) restored: Option<CrdtState>,
}

impl PendingWrite {
    fn from_restore(
        request: WriteRequest,
        replica: &LocalReplica,
        ctx: RequestContext,
    ) -> Result<Self, Failure> {
        let restored = Some(replica.decode_restored(ctx.bucket, &request.operation)?);
        let (operation, expiry, rows) = (Operation::Enable, ExpiryRule::Keep, Vec::new());
        Ok(PendingWrite { request, operation, expiry, expired_by_ms: None, rows, restored })
    }

    fn from_request(
        request: WriteRequest,
        replica: &LocalReplica,
        ctx: RequestContext,
    ) -> Result<Self, Failure> {
        if request.operation.len() > OPERATION_TAIL_BYTES_MAX {
            let detail = format!(
                "the operation has {} bytes (limit {OPERATION_TAIL_BYTES_MAX}); split it",
                request.operation.len()
            );
            return Err(Failure::refused(ErrorCode::ValueTooLarge, detail));
        }
        let mut operation = Operation::decode(&request.operation).map_err(|error| {
            let detail = format!("cannot decode the operation: {error}");
            Failure::refused(ErrorCode::BadOperation, detail)
        })?;
        let bucket_ttl = || replica.buckets.entry(ctx.bucket)?.definition.properties.ttl_ms;
        let after = |ttl: u64| replica.cluster.time.now_ms().map(|now| now.saturating_add(ttl));
        let mut expiry = match (request.expires_ms, request.ttl_ms) {
            (Some(end_ms), _) => ExpiryRule::Set(Some(end_ms)),
            (None, Some(WriteRequest::NO_EXPIRY)) => ExpiryRule::Set(None),
            (None, Some(ttl)) if ttl == 0 || ttl > TTL_MS_MAX => {
                let detail = "the TTL must be greater than 0 and at most 100 years";
                return Err(Failure::refused(ErrorCode::BadOperation, detail));
            }
            (None, Some(ttl)) => ExpiryRule::Set(Some(after(ttl)?)),
            (None, None) if operation.only_removes() => ExpiryRule::Keep,
            (None, None) => {
                bucket_ttl().map(after).transpose()?.map_or(ExpiryRule::Keep, ExpiryRule::Extend)
            }
        };
        if let Operation::Put { expires_ms, .. } = &mut operation {
            match std::mem::take(&mut expiry) {
                ExpiryRule::Set(end_ms) => *expires_ms = end_ms,
                // A rewritten value retains its own expiry time.
                ExpiryRule::Extend(end_ms) => *expires_ms = expires_ms.or(Some(end_ms)),
                ExpiryRule::Keep | ExpiryRule::Initial(_) => {}
            }
        }
        let expiry = match expiry {
            _ if operation == Operation::Clear => ExpiryRule::Keep,
            ExpiryRule::Set(Some(end_ms)) | ExpiryRule::Extend(end_ms) if request.keep_ttl => {
                ExpiryRule::Initial(end_ms)
            }
            ExpiryRule::Set(None) if request.keep_ttl => ExpiryRule::Keep,
            expiry => expiry,
        };
        Ok(PendingWrite {
            request,
            operation,
            expiry,
            expired_by_ms: None,
            rows: Vec::new(),
            restored: None,
        })
    }

    /// Returns true if the change only removes data or moves a trim point, as a full disk allows.
    pub(crate) fn frees_space(&self) -> bool {
        let WriteRequest { key, operation, .. } = &self.request;
        self.operation.only_removes()
            || (row_key::is_trim_point(key) && operation.len() <= row_key::TRIM_POINT_BYTES_MAX)
    }

    /// Returns the approximate size of a state that contains only this change.
    pub(crate) fn bytes(&self) -> usize {
        let WriteRequest { key, context, operation, .. } = &self.request;
        key.len() + context.len() + operation.len()
    }
}

/// Applies a write on `w` of the key's owners. Returns as soon as the quorum is met or becomes
/// impossible.
pub(crate) async fn write(
    coordinator: Arc<Coordinator>,
    request: WriteRequest,
    ctx: RequestContext,
) -> Reply {
    let started_at = coordinator.clock.now();
    let is_batch = deltas::is_batch(ctx.bucket, &request.key);
    if !is_batch && is_strong(&coordinator.replica, ctx.bucket) {
        return Box::pin(strong::write::handle_write(&coordinator.strong, request.into(), ctx))
            .await;
    }
    let decode = match (request.is_retry, is_batch) {
        _ if request.is_restore() => PendingWrite::from_restore,
        (true, _) => PendingWrite::from_released,
        (false, true) => PendingWrite::from_batch,
        (false, false) => PendingWrite::from_request,
    };
    let outcome = match decode(request, &coordinator.replica, ctx) {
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
    if is_strong(&coordinator.replica, bucket) {
        return Box::pin(strong::expiry::expire(&coordinator.strong, bucket, key)).await;
    }
    let expired_by_ms = coordinator.cluster.time.majority_past_ms();
    let (w, sloppy) = (Some(ConsistencyLevel::Count(1)), Some(false));
    let quorum = QuorumRequest { r: w, w, dw: w, sloppy, ..QuorumRequest::default() };
    let request = WriteRequest::new(key, quorum, &Operation::Clear);
    let change = PendingWrite {
        request,
        operation: Operation::Clear,
        expiry: ExpiryRule::Keep,
        expired_by_ms,
        rows: Vec::new(),
        restored: None,
    };
    let ctx = RequestContext::background(bucket, coordinator.clock.now());
    expired_by_ms.is_some() && try_write(coordinator, &change, ctx).await.is_ok()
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
    if change.request.is_retry {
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
    let fallbacks = Fallbacks::excluding_local(&coordinator.cluster, &write.route, &write.quorum);
    let tracker = ResponseTracker::open(&write, &fallbacks)?;
    let local_write = match change.rows.is_empty() {
        _ if change.request.is_retry => Box::pin(write.apply_released()).await?,
        _ if change.request.purpose == WritePurpose::Resend => {
            Box::pin(write.apply_resent()).await?
        }
        true => write.apply_single().await?,
        false => Box::pin(write.apply_batch()).await?,
    };
    coordinator.traces.record(ctx, TraceEvent::Queued);
    if change.expired_by_ms.is_none() {
        coordinator.request_stats.count_write();
    }
    Replication::start(write, local_write, tracker, fallbacks)
        .wait_for_quorum()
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
        let route =
            KeyRoute::unchecked(&coordinator.replica, ctx.bucket, change.request.key.clone())?;
        route.check_staging(change.request.is_restore())?;
        if change.rows.is_empty() && !change.request.is_retry {
            atoll_wire::row_key::check(&route.key, route.definition())?;
            if change.restored.is_none() {
                check(&route, &change.operation)?;
            }
        }
        let deadline_plan = deadline_needs.lock().next_plan;
        let quorum = deadline_plan.quorum(&change.request.quorum, &route)?;
        let context = route.open_context(&coordinator.cluster, change.request.context.clone())?;
        let session = match change.request.session.clone() {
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
        let is_expiry = self.change.expired_by_ms.is_some();
        let uses_clock = self.change.rows.iter().chain([self.change]).any(|change| {
            change.operation.depends_on_clock(self.route.kind) || change.expiry != ExpiryRule::Keep
        });
        if uses_clock && !is_expiry {
            coordinator.cluster.time.now_ms()?;
        }
        coordinator.replica.check_change_allowed(self.change.frees_space())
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

/// Checks that an operation matches the bucket's kind and is not too large.
fn check(route: &KeyRoute, operation: &Operation) -> Result<(), Failure> {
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

// The local part of a [batch](atoll_wire::row_batch).
//
// Each row is validated and read like a single write. Then, in one step, all changes are computed
// under one counter and queued as one commit, so a rejected row leaves all others unchanged.

impl PendingWrite {
    /// Decodes and validates a batch.
    fn from_batch(
        request: WriteRequest,
        replica: &LocalReplica,
        ctx: RequestContext,
    ) -> Result<Self, Failure> {
        let refused = |detail| Failure::refused(ErrorCode::BadOperation, detail);
        let rows = row_batch::decode(&request.operation)
            .ok_or_else(|| refused("the batch is malformed or has too many rows"))?;
        row_batch::check(&rows, &replica.buckets.active(ctx.bucket)?.definition)?;
        if request.session.is_some() {
            return Err(refused("a batch cannot be part of a session; write each row separately"));
        }
        let decode = |BatchRow { sort_key, context, change: operation }| {
            let key = row_key::with_sort_key(&request.key, &sort_key);
            let row = WriteRequest { key, context, operation, ..request.clone() };
            PendingWrite::from_request(row, replica, ctx)
        };
        let rows: Vec<PendingWrite> = rows.into_iter().map(decode).collect::<Result<_, _>>()?;
        let only_removes = rows.iter().all(|row| row.operation.only_removes());
        let operation = if only_removes { Operation::Clear } else { Operation::Enable };
        Ok(PendingWrite {
            request,
            operation,
            expiry: ExpiryRule::Keep,
            expired_by_ms: None,
            rows,
            restored: None,
        })
    }
}

impl<'a> PlannedWrite<'a> {
    /// Applies all rows of a batch locally.
    async fn apply_batch(&self) -> Result<LocalWrite, Failure> {
        let plan = |row| self.plan_row(row).map_err(|failure| name_row(row, failure));
        let rows = self.change.rows.iter().map(plan).collect::<Result<Vec<_>, _>>()?;
        let reads: Vec<_> = rows.iter().map(PlannedWrite::read_before).collect();
        let mut changes = Vec::with_capacity(rows.len());
        for (row, prior) in rows.iter().zip(join_all(reads).await) {
            match prior {
                Err(failure) if failure.code == ErrorCode::NothingToDelete => {}
                prior => changes.push((row, prior?)),
            }
        }
        let replica = &self.coordinator.replica;
        let row_keys = rows.iter().map(|row| row.route.row.clone()).collect();
        let hint_for = match self.slot {
            ReplicaSlot::Owner => None,
            ReplicaSlot::FallbackFor(owner) => Some(owner),
        };
        deltas::load_copies(replica, row_keys, hint_for).await;
        if replica.disk.is_full() {
            return Err(replica::overloaded());
        }
        self.reserve_counters().await?;
        self.commit_rows(changes)
    }

    fn plan_row(&self, change: &'a PendingWrite) -> Result<PlannedWrite<'a>, Failure> {
        row_key::check(&change.request.key, self.route.definition())?;
        let route = self.route.for_row(change.request.key.clone());
        check(&route, &change.operation)?;
        let context =
            route.open_context(&self.coordinator.cluster, change.request.context.clone())?;
        let has_waited = AtomicBool::new(false);
        Ok(PlannedWrite { change, route, context, session: None, has_waited, ..*self })
    }

    fn commit_rows(
        &self,
        changes: Vec<(&PlannedWrite<'a>, PriorRead)>,
    ) -> Result<LocalWrite, Failure> {
        let replica = &self.coordinator.replica;
        self.check_preconditions()?;
        let (counter, now_ms) = (self.take_counter()?, replica.cluster.time.estimate_ms());
        let event =
            DotEvent::single(replica.lifecycle.actor_state(self.route.partition).actor, counter);
        let (mut prepared, mut returned) =
            (Vec::with_capacity(changes.len()), ReturnedValue::default());
        let mut bytes = 0;
        for (row, prior) in changes {
            let local = row.read_local_copy(|_| None)?;
            bytes += local.as_ref().map_or(0, |local| local.bytes);
            check_stored_bytes(bytes)?;
            let known = prior.others.as_ref().map(|others| &others.state);
            let known = known.or(local.as_ref().map(|local| &local.state));
            let had_value = known.is_some_and(|state| state.has_value(now_ms));
            let write = row.prepare(prior, local, Some(counter));
            let write = write.map_err(|failure| name_row(row.change, failure))?;
            let has_value = write.state.has_value(now_ms);
            returned.added += u32::from(has_value && !had_value);
            returned.removed += u32::from(had_value && !has_value);
            prepared.push((row, write));
        }
        let mut deltas =
            Deltas { rows: Default::default(), watermark: GcWatermark::NONE, is_batch: true };
        let ack = match self.slot {
            ReplicaSlot::Owner => local_ack(&self.quorum),
            ReplicaSlot::FallbackFor(_) => AckLevel::Durable,
        };
        replica.disk.in_one_commit(|| {
            for (row, write) in prepared {
                match row.commit(write) {
                    Ok(write) => deltas.rows.extend(write.deltas.rows),
                    Err(failure) if deltas.rows.is_empty() => return Err(failure),
                    // The hints have reached their limit, and the earlier rows remain.
                    Err(failure) => {
                        return Err(Failure { effect: WriteEffect::Unknown, ..failure });
                    }
                }
            }
            Ok(LocalWrite { event, deltas, on_disk: replica.disk.all_queued(ack), returned })
        })
    }
}

/// Maximum size of the stored rows that a batch changes, all of which are in memory at once.
const STORED_BYTES_MAX: usize = 256 << 20;

fn check_stored_bytes(bytes: usize) -> Result<(), Failure> {
    if bytes <= STORED_BYTES_MAX {
        return Ok(());
    }
    let detail = format!("the rows of the batch hold more than {STORED_BYTES_MAX} bytes; split it");
    Err(Failure::refused(ErrorCode::BadOperation, detail))
}

/// Adds the beginning of a row's sort key to the error that rejects it.
fn name_row(row: &PendingWrite, failure: Failure) -> Failure {
    let (_, mut sort_key) = row_key::decode(&row.request.key).unwrap_or_default();
    sort_key.truncate(64);
    let detail = format!("row `{}`: {}", sort_key.escape_ascii(), failure.detail);
    Failure { detail, ..failure }
}
