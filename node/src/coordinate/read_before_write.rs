//! Read before write: fetches the state that a coordinator needs before it can change a key.
//!
//! Most writes need none: a put's context identifies what it replaces, and an addition replaces
//! nothing. A removal, however, must know what it removes. Without a context, the coordinator first
//! reads enough replicas to overlap every write acknowledged at the same `w`, and removes what it
//! finds. That read is sloppy if the request is, and a value that it misses then survives as a
//! concurrent write. If the read fails, nothing is changed. With a context, or in a session, the
//! local copy must cover everything that the client has observed; if it does not, other replicas
//! are read until it does.
//!
//! A put that is to replace the current values has the context [`ContextToken::CURRENT`]. The
//! coordinator reads the key as a get would, and continues as if the client had sent the resulting
//! context. Replicas that agree exchange only digests.
//!
//! A write that sets or inherits a key's deadline is preceded by a read too
//! ([`super::deadline_changes`]). The removal of an expired key reads all owners, because any of
//! them may hold an extension. Except for that removal, every read here stays within the scope of
//! `w`, so a local write waits for another datacenter only to fetch writes that its client has
//! observed.

use std::sync::Arc;

use atoll_antientropy::{
    CausalContext, ContextToken, ExpiryRule, Kind, Operation, WatermarkedState,
};
use atoll_ring::Quorum;
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ReadRepairMode, RecoveryStatus, TraceEvent, WriteRequest,
    limits::NO_STALENESS_BOUND,
};

use super::{
    Coordinator,
    deadline_changes::DeadlinePlan,
    get::{ReadOptions, read_state, try_get},
    write::PlannedWrite,
};
use crate::{
    request::RequestContext,
    trust::{Purpose, Rows},
};

/// The input to the local write in addition to the local copy.
#[derive(Default)]
pub(super) struct PriorRead {
    /// The joined state of the other replicas, if they were read.
    pub(super) others: Option<WatermarkedState>,
    /// The events that the change may remove. `None` means all events known at the time of the
    /// write.
    pub(super) observed: Option<CausalContext>,
    /// The context observed by the writer's session. A replica that applies the change must also
    /// cover it.
    pub(super) after: CausalContext,
    /// The context that the local copy joined with `others` must cover. Rechecked in the local
    /// write, where corruption of the local copy is first detected.
    pub(super) required_context: CausalContext,
    /// If set, `others` includes every deadline change that was acknowledged by this time, and the
    /// write removes the content that had expired by then.
    pub(super) removes_expired_by_ms: Option<u64>,
    /// True if too few replicas have responded to verify the key's deadline.
    pub(super) is_deadline_unverified: bool,
}

/// Replaces [`ContextToken::CURRENT`] in a request. The read gets half of the remaining time.
pub(super) async fn resolve_context(
    coordinator: &Arc<Coordinator>,
    mut request: WriteRequest,
    ctx: RequestContext,
) -> Result<WriteRequest, Failure> {
    if request.context != ContextToken::CURRENT.as_bytes() {
        return Ok(request);
    }
    request.context.clear();
    if request.is_retry {
        return Ok(request); // A released write already has its delta.
    }
    let get = GetRequest {
        key: request.key.clone(),
        session: request.session.clone(),
        quorum: request.quorum,
        repair: ReadRepairMode::None,
        max_staleness_ms: Some(NO_STALENESS_BOUND),
        ..GetRequest::default()
    };
    let ctx = RequestContext { deadline: ctx.halfway(coordinator.clock.now()), ..ctx };
    let current = Box::pin(try_get(coordinator, get, ctx)).await?.context;
    // A delayed first attempt must not replace the resent put or its successors.
    if !ContextToken::from(current.clone()).peek().is_ok_and(|it| it.cancels(ctx.operation)) {
        request.context = current;
    }
    Ok(request)
}

impl PlannedWrite<'_> {
    /// Reads from other replicas if the change requires it.
    pub(super) async fn read_before(&self) -> Result<PriorRead, Failure> {
        if self.change.is_expiry() {
            let others = match self.route.kind.expires_as_a_whole() {
                true => {
                    let all = self.quorum.read_of_all();
                    Some(self.read_unrepaired(all, CausalContext::new()).await?)
                }
                false => None,
            };
            return Ok(PriorRead { others, ..PriorRead::default() });
        }
        if self.change.expiry() == ExpiryRule::Keep && self.deadline_plan == DeadlinePlan::Ordinary
        {
            return self.read_for_operation(false).await;
        }
        Box::pin(self.read_for_expiring_key()).await
    }

    /// Reads the replicas that show whether the first attempt of a resent put was applied.
    pub(super) async fn read_before_resend(&self) -> Result<PriorRead, Failure> {
        let after = self.session.clone().unwrap_or_default();
        let mut required_context = after.clone();
        required_context.join(&self.context);
        let others = Some(self.read_overlapping_quorum(required_context.clone()).await?);
        Ok(PriorRead { others, after, required_context, ..PriorRead::default() })
    }

    async fn read_for_expiring_key(&self) -> Result<PriorRead, Failure> {
        self.anticipate_deadline_change().await?;
        let local = self.expiring_local_state().await?;
        let has_deadline = self.change.expiry() != ExpiryRule::Keep || local.is_some();
        let mut prior = self.read_for_operation(has_deadline).await?;
        let now_ms = self.coordinator.cluster.time.estimate_ms();
        if local.is_some_and(|local| local.has_excess_expired_content(now_ms)) {
            self.read_before_removing_expired(&mut prior).await?;
        }
        Ok(prior)
    }

    /// Reads what the operation depends on. That includes the key's deadline if the write sets or
    /// inherits one.
    async fn read_for_operation(&self, has_deadline: bool) -> Result<PriorRead, Failure> {
        let Some(operation) = self.change.operation() else {
            return Ok(PriorRead::default()); // A restore installs its state regardless.
        };
        let kind = self.route.kind;
        let removes_data = operation.removes_observed(kind);
        let changes_deadline = self.deadline_plan == DeadlinePlan::Change && self.names_deadline();
        let after = self.session.clone().unwrap_or_default();
        let mut required_context = after.clone();
        if self.context.is_empty() && (removes_data || changes_deadline) {
            let joined = self.read_overlapping_quorum(required_context.clone()).await?;
            self.coordinator.traces.record(self.ctx, TraceEvent::ReadBeforeWrite);
            return Ok(PriorRead {
                observed: removes_data.then(|| joined.state.context().clone()),
                others: Some(joined),
                after,
                required_context,
                ..PriorRead::default()
            });
        }
        // With timestamp-ordered values, a write must get a later timestamp than any value that it
        // observed.
        let by_time = operation.depends_on_clock(kind);
        if by_time || has_deadline || (removes_data && !needs_only_context(operation, kind)) {
            required_context.join(&self.context);
        }
        // Read no more replicas than the write needs.
        let quorum = self.quorum.read_within_write();
        let reads_deadline = has_deadline && self.context.is_empty() && quorum.r() > 1;
        let needs_quorum = (reads_deadline && self.names_deadline())
            || (operation.resumes_session()
                && self.read_in_order(|| self.is_session_doubtful(operation)).await??);
        let mut others = if needs_quorum && quorum.r() > 1 {
            Some(self.read_unrepaired(quorum, required_context.clone()).await?)
        } else if reads_deadline {
            self.read_if_available(quorum, required_context.clone()).await?
        } else {
            None
        };
        let is_deadline_unverified = reads_deadline && others.is_none();
        if others.is_none() {
            others = self.read_missing_context(&required_context).await?;
        }
        if others.is_some() {
            self.coordinator.traces.record(self.ctx, TraceEvent::ReadBeforeWrite);
        }
        let observed = (!self.context.is_empty()).then(|| self.context.clone());
        Ok(PriorRead {
            others,
            observed,
            after,
            required_context,
            removes_expired_by_ms: None,
            is_deadline_unverified,
        })
    }

    /// Reads from enough replicas to observe every write acknowledged by `w` of them.
    async fn read_overlapping_quorum(
        &self,
        required_context: CausalContext,
    ) -> Result<WatermarkedState, Failure> {
        let requested = &self.change.request().quorum;
        let is_r_explicit = requested.r.is_some();
        let quorum = if self.deadline_plan == DeadlinePlan::Change {
            // Earlier writes had the requested w, which may be lower than that of this one.
            super::quorum(requested, &self.route)?.read_before_expiry_change(is_r_explicit)
        } else {
            self.quorum.read_before_removal(is_r_explicit)
        };
        let options =
            ReadOptions { required_context, ..ReadOptions::new(quorum, ReadRepairMode::Async) };
        let joined = Box::pin(read_state(self.coordinator, &self.route, options, self.ctx)).await;
        let joined = joined.map_err(|failure| self.prior_read_failure(failure))?;
        // Evaluate at time 0, so that expired values count: they still use space and can be
        // deleted.
        if self.change.operation() == Some(&Operation::Clear) && !joined.state.has_value(0) {
            let detail = "the key has no value";
            return Err(Failure::refused(ErrorCode::NothingToDelete, detail));
        }
        Ok(joined)
    }

    /// Reads from other replicas if the local copy does not cover `required_context`.
    async fn read_missing_context(
        &self,
        required_context: &CausalContext,
    ) -> Result<Option<WatermarkedState>, Failure> {
        if !self.returns_corrupt_copy() {
            if required_context.is_empty() {
                return Ok(None);
            }
            let local = self.read_in_order(|| self.local_context()).await??;
            let missing = required_context.without(&local);
            if missing.is_empty() || self.local_watermark().current.context().covers(&missing) {
                return Ok(None);
            }
        }
        let quorum = self.quorum.read_of_one();
        self.read_unrepaired(quorum, required_context.clone()).await.map(Some)
    }

    async fn read_unrepaired(
        &self,
        quorum: Quorum,
        required_context: CausalContext,
    ) -> Result<WatermarkedState, Failure> {
        let options =
            ReadOptions { required_context, ..ReadOptions::new(quorum, ReadRepairMode::None) };
        let read = Box::pin(read_state(self.coordinator, &self.route, options, self.ctx)).await;
        read.map_err(|failure| Failure {
            detail: format!("nothing was changed: {}", failure.detail),
            ..failure
        })
    }

    /// Reads for at most half of the remaining time. Returns `None` if too few replicas respond.
    pub(super) async fn read_if_available(
        &self,
        quorum: Quorum,
        required_context: CausalContext,
    ) -> Result<Option<WatermarkedState>, Failure> {
        let deadline = self.ctx.halfway(self.coordinator.clock.now());
        let ctx = RequestContext { deadline, ..self.ctx };
        let options =
            ReadOptions { required_context, ..ReadOptions::new(quorum, ReadRepairMode::None) };
        match Box::pin(read_state(self.coordinator, &self.route, options, ctx)).await {
            Ok(joined) => Ok(Some(joined)),
            Err(Failure {
                code: ErrorCode::ReadQuorumNotMet | ErrorCode::DeadlinePassed, ..
            }) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Wraps the failure of the read that precedes a removal or a deadline change.
    fn prior_read_failure(&self, failure: Failure) -> Failure {
        let advice = match self.deadline_plan {
            DeadlinePlan::Change => "",
            DeadlinePlan::Ordinary | DeadlinePlan::Verify => {
                ". Pass a context to skip this read (`atoll get KEY -o json` shows it)"
            }
        };
        let detail = format!(
            "nothing was changed: the read before the write failed: {}{advice}",
            failure.detail
        );
        Failure { detail, ..failure }
    }

    /// Returns true if the reply would show the client a copy that may have lost data, such as a
    /// counter that starts again from zero.
    pub(super) fn returns_corrupt_copy(&self) -> bool {
        let trust = &self.coordinator.replica.trust;
        self.change.request().returning
            && matches!(
                trust.status(Rows::Key(&self.route.row), Purpose::Read),
                RecoveryStatus::Corrupt | RecoveryStatus::Recovering
            )
    }
}

/// Returns true if the context alone identifies what to remove, because the operation removes
/// entire dotted values.
fn needs_only_context(operation: &Operation, kind: Kind) -> bool {
    let removes_all = matches!(operation, Operation::Clear | Operation::Disable);
    removes_all && matches!(kind, Kind::Register | Kind::Set | Kind::Flag | Kind::Max)
}
