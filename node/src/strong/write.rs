//! Writes to strong keys, from the receiving node to the reply.
//!
//! The first reachable owner is the proposer, and all other nodes with the same view of the cluster
//! forward writes to it. Correctness does not depend on this: two proposers for one key only slow
//! each other down.
//!
//! Each request has an ID and takes effect at most once, however often and to whichever node it is
//! sent, so a node that gets no reply tries the next owner. *Not applied* is reported only for a
//! request that was not sent to another node before. The outcome of a failed
//! [retry](atoll_wire::WriteRequest::is_retry) is unknown.
//!
//! The steps of a transaction take the same path ([`transact`]).

use std::{cmp::Reverse, pin::pin, sync::Arc, time::Duration};

use atoll_antientropy::{ChangeError, Increment, Operation};
use atoll_paxos::{
    ChangeCondition, ChangeOutcome as ProposalOutcome, ChangeRequest as ProposalRequest,
    LockNumber, ProposalError, TransactionPhase, ValueChange, ValueExpiry,
};
use atoll_ring::NodeId;
use atoll_wire::{
    ErrorCode, Failure, Reply, StrongWrite, TraceEvent, WriteEffect, WriteResponse,
    bucket::MinRevision,
};
use bytes::Bytes;

use super::{
    StrongCoordinator, decisions, expiry, intents,
    proposer::{self, RoundDecision},
    read, reject_quorum_options, transact,
};
use crate::{
    catalog::{
        gossip,
        route::{KeyRoute, check_value},
    },
    cluster::{
        Cluster,
        call::{CallFailure, Policy},
    },
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        strong::{horizon, owner::supports_removals, steps::PaxosCounters},
    },
    request::{RESPONSE_TIMEOUT_DIVISOR, RequestContext, failed},
    storage::strong_state::StrongState,
};

/// The maximum number of times a request is forwarded. The second hop is for a node that has just
/// found that it cannot be the proposer.
const HOPS_MAX: u8 = 2;

/// The maximum number of passes over the list of owners.
const MAX_PASSES: usize = 4;

/// The maximum time for which an owner may leave a probe unanswered before the next owner is tried.
/// Later passes allow a share of the timeout, in case all links are slow.
pub(super) const FIRST_PASS_PROBE_MAX: Duration = Duration::from_millis(400);

/// Handles a request to write a strong key.
pub(crate) async fn handle_write(
    strong: &Arc<StrongCoordinator>,
    request: StrongWrite,
    ctx: RequestContext,
) -> Reply {
    let started_at = strong.clock.now();
    let outcome = match strong.replica.buckets.is_strong(ctx.bucket) {
        true => {
            let write = pin!(write(strong, request, ctx));
            strong.cluster.unless_isolated(ctx, WriteEffect::Unknown, write).await
        }
        false => {
            let detail = "fencing tokens are supported only in strong buckets";
            let wrong_kind = Failure::refused(ErrorCode::WrongKind, detail);
            strong.replica.buckets.active(ctx.bucket).and(Err(wrong_kind))
        }
    };
    match outcome {
        Ok(reply) => {
            strong.request_stats.record_write(strong.clock.now() - started_at);
            reply
        }
        Err(failure) => {
            strong.request_stats.record_failure(&failure);
            failed(failure)
        }
    }
}

/// Writes a strong key, or executes one step of a transaction on it.
pub(super) async fn write(
    strong: &Arc<StrongCoordinator>,
    mut request: StrongWrite,
    ctx: RequestContext,
) -> Result<Reply, Failure> {
    gossip::catch_up_after_isolation(&strong.replica.buckets, ctx.deadline).await?;
    let route = strong.route(ctx.bucket, request.write.key.clone())?;
    let proposal = build_proposal(&strong.replica, &route, &request, ctx)?;
    check_space(strong, &route.key, proposal.condition, &proposal.change, ctx).await?;
    let is_first = !request.write.is_retry && request.phase == TransactionPhase::Standalone;
    if is_first && !request.write.is_restore() {
        check_context(&strong.replica, &route, proposal.since, ErrorCode::OutcomeForgotten, ctx)?;
    }
    let hops = request.write.hops.saturating_add(1);
    request.write.hops = hops;
    let yields = request.yields && request.phase != TransactionPhase::Standalone;
    let mut last_failure = None;
    for pass in 0..MAX_PASSES {
        let route = route.refresh(&strong.cluster);
        strong.traces.record(ctx, TraceEvent::Planned);
        for owner in proposer_candidates(&strong.replica, &route, hops) {
            let was_attempted = &mut request.write.is_retry;
            let failure = match owner == strong.cluster.id {
                true => {
                    match propose_locally(strong, &route, &proposal, yields, was_attempted, ctx)
                        .await
                    {
                        Ok(decided) => {
                            return build_reply(strong, &proposal, decided, *was_attempted);
                        }
                        Err(failure) => failure,
                    }
                }
                false => {
                    let probe_max = if pass == 0 { FIRST_PASS_PROBE_MAX } else { Duration::MAX };
                    let call = forward(&strong.replica, owner, &route, &request, probe_max, ctx);
                    match Box::pin(call).await {
                        Ok(reply) => return Ok(reply),
                        Err(failure) => failure,
                    }
                }
            };
            let was_attempted = &mut request.write.is_retry;
            if !should_try_next_owner(&failure, owner != strong.cluster.id) {
                return Err(adjust_effect(failure, *was_attempted));
            }
            *was_attempted |= failure.effect != WriteEffect::NotApplied;
            last_failure = Some(failure);
        }
        let view_changed = route.is_stale(&strong.cluster);
        if strong.clock.now() >= ctx.deadline || !(view_changed || request.write.is_retry) {
            break;
        }
    }
    let failure = last_failure.unwrap_or_else(|| {
        let me = strong.cluster.id;
        if strong.replica.trust.is_quarantined(&route.row) {
            let detail = format!("the key is corrupt on {me}, and no other owner can write it");
            return Failure::refused(ErrorCode::Corrupt, detail);
        }
        let is_owner = route.owners(route.bucket_n()).contains(me);
        let detail = match proposer::check_can_propose(&strong.replica, &route) {
            Err(own) if is_owner => format!("no owner can write the key: {}", own.detail),
            _ => format!("no owner of the key can be reached from {me}"),
        };
        Failure::refused(ErrorCode::NoOwnerReachable, detail)
    });
    Err(adjust_effect(failure, request.write.is_retry))
}

/// Executes the proposal with this node as the proposer, after waiting for any transaction that has
/// locked the key. See [`StrongWrite::yields`] for `yields`.
async fn propose_locally(
    strong: &Arc<StrongCoordinator>,
    route: &KeyRoute,
    proposal: &ProposalRequest,
    yields: bool,
    was_attempted: &mut bool,
    ctx: RequestContext,
) -> Result<RoundDecision, Failure> {
    let _position = match proposal.phase {
        TransactionPhase::Prepare { .. } => {
            Box::pin(intents::wait_in_queue(strong, route, proposal, yields, ctx)).await?
        }
        TransactionPhase::Cancel if yields && strong.proposers.is_coordinating(proposal.id) => {
            return Err(Failure::refused(intents::STILL_RUNNING, "the transaction is running"));
        }
        _ => None,
    };
    loop {
        let decided = proposer::decide(strong, route, Some(proposal.clone()), ctx).await?;
        *was_attempted |= decided.was_sent;
        match decided.outcome {
            Some(Err(ProposalError::BlockedByIntent(holder))) => {
                let wait = intents::wait_for_unlock(strong, route, holder, proposal, yields, ctx);
                match Box::pin(wait).await {
                    // Another attempt may still commit, so the abort must be recorded.
                    Err(failure)
                        if failure.code == ErrorCode::TransactionAborted
                            && matches!(proposal.phase, TransactionPhase::Commit { .. }) =>
                    {
                        let cancel =
                            ProposalRequest { phase: TransactionPhase::Cancel, ..proposal.clone() };
                        return proposer::decide(strong, route, Some(cancel), ctx).await;
                    }
                    waited => waited?,
                }
            }
            Some(Err(ProposalError::TooManyUnfinished)) => {
                Box::pin(transact::propagate_commits(strong, route, ctx)).await?
            }
            // Checked after the round, which may have used a newer view than the request.
            Some(Ok(_))
                if let TransactionPhase::Prepare { anchor } = &proposal.phase
                    && decisions::is_outgrown(&strong.replica, route, anchor)
                    && !mutation::is_on(Mutation::PrepareIgnoresPin)
                    && !mutation::is_on(Mutation::DecideInNarrowestPin) =>
            {
                return Err(decisions::pin_changed());
            }
            // A cancel succeeds if the transaction has committed.
            Some(Ok(outcome))
                if outcome.is_done()
                    && let TransactionPhase::Commit { .. } | TransactionPhase::Cancel =
                        proposal.phase =>
            {
                if let TransactionPhase::Commit { others } = &proposal.phase
                    && !others.is_empty()
                {
                    let since = proposal.since.max(outcome.revision());
                    let has_value =
                        matches!(proposal.change, ValueChange::Put(_) | ValueChange::Add(_));
                    transact::on_committed(strong, route, (proposal.id, since), others, has_value);
                }
                let witnessed = decisions::await_witness(strong, route, proposal.id, ctx).await;
                witnessed.map_err(|failure| Failure { effect: WriteEffect::Unknown, ..failure })?;
                return Ok(decided);
            }
            _ => return Ok(decided),
        }
    }
}

/// Validates a write and converts it to a Paxos proposal.
fn build_proposal(
    replica: &LocalReplica,
    route: &KeyRoute,
    request: &StrongWrite,
    ctx: RequestContext,
) -> Result<ProposalRequest, Failure> {
    let StrongWrite { token, phase, since, write, .. } = request;
    let token = if mutation::is_on(Mutation::IgnoreToken) { 0 } else { *token };
    let condition = write.condition;
    reject_quorum_options(&write.quorum)?;
    route.check_staging(write.is_restore())?;
    let (change, mut expiry) = match write.is_restore() {
        true => (decode_restore(replica, route, &write.operation)?, ValueExpiry::Set(None)),
        false => decode_change(replica, route, &write.operation, write.ttl_ms)?,
    };
    if write.expires_ms.is_some() {
        expiry = ValueExpiry::Set(write.expires_ms);
    }
    if let (ValueChange::Add(_), ValueExpiry::Set(end_ms), true) = (&change, expiry, write.keep_ttl)
    {
        expiry = ValueExpiry::KeepOr(end_ms);
    }
    let (id, since) = if *phase == TransactionPhase::Standalone {
        let since = match mutation::is_on(Mutation::RaiseSince) && !write.is_retry {
            true => replica.paxos.highest_step(),
            false => PaxosCounters::step_from_token(&replica.cluster, write.context.clone())?,
        };
        (ProposalRequest::id(ctx.operation, condition, token, &change), since)
    } else {
        (ctx.operation, *since)
    };
    Ok(ProposalRequest { id, since, condition, token, change, expiry, phase: phase.clone() })
}

/// Rejects a first attempt with `code` if its context predates the collection of the key's
/// tombstones. The proposer would usually reject it too, but only after a round. If that round were
/// cut short, no other node could determine the outcome for the client.
pub(super) fn check_context(
    replica: &LocalReplica,
    route: &KeyRoute,
    since: u64,
    code: ErrorCode,
    ctx: RequestContext,
) -> Result<(), Failure> {
    if ctx.may_release && since < horizon::for_row(replica, &route.row).step {
        let detail = "the client's context is too old; nothing was changed, and it can be retried";
        return Err(Failure::refused(code, detail));
    }
    Ok(())
}

/// Rejects a change that adds data if this node's disk or the bucket's quota is full.
/// A compare-and-set that shortens the
/// value adds none, and is the way in which clients remove a part of a value.
pub(super) async fn check_space(
    strong: &Arc<StrongCoordinator>,
    key: &Bytes,
    condition: ChangeCondition,
    change: &ValueChange,
    ctx: RequestContext,
) -> Result<(), Failure> {
    let is_removal = match change {
        ValueChange::Delete | ValueChange::Keep => true,
        ValueChange::Put(value) => supports_removals(key, value.len()),
        ValueChange::Add(_) | ValueChange::Restore(_) => false,
    };
    let Err(refusal) = strong.replica.disk_space.check_new_change(ctx.bucket, is_removal) else {
        return Ok(());
    };
    if matches!(refusal.code, ErrorCode::ReadOnly | ErrorCode::QuotaExceeded)
        && let (ValueChange::Put(new), ChangeCondition::Revision(expected)) = (change, condition)
        && let Ok(agreed) = Box::pin(read::agreed_record(strong, key.clone(), ctx)).await
    {
        let mut old = agreed.record()?;
        if old.revision < expected {
            old = old.with_intent_applied();
        }
        // With an outdated revision, the request only learns that it has failed or was applied.
        let fits = |old: Bytes| match refusal.code {
            // The renewal of a lock rewrites its value, whose length varies slightly.
            ErrorCode::QuotaExceeded => new.len() <= old.len().next_multiple_of(256),
            _ => new.len() < old.len(),
        };
        if expected < old.revision || old.value.is_some_and(fits) {
            return Ok(());
        }
    }
    Err(refusal)
}

/// Decodes a record from a backup, whose transactions must have been settled.
fn decode_restore(
    replica: &LocalReplica,
    route: &KeyRoute,
    state: &Bytes,
) -> Result<ValueChange, Failure> {
    let record = StrongState(replica.buckets.decode_restored(route.bucket, state)?).record()?;
    if !record.has_valid_steps(MinRevision::REVISION_MAX) {
        let detail = "the restored record has an invalid revision";
        return Err(Failure::refused(ErrorCode::Malformed, detail));
    }
    Ok(ValueChange::Restore(Box::new(record)))
}

/// Decodes an operation into the change that it makes to a strong key, and the expiry of the new
/// value. An expiry time in the operation takes precedence over `ttl_ms`.
pub(super) fn decode_change(
    replica: &LocalReplica,
    route: &KeyRoute,
    operation: &Bytes,
    ttl_ms: Option<u64>,
) -> Result<(ValueChange, ValueExpiry), Failure> {
    if operation.is_empty() {
        return Ok((ValueChange::Keep, ValueExpiry::Set(None)));
    }
    let operation = Operation::decode(operation).map_err(|error| {
        Failure::refused(ErrorCode::BadOperation, format!("cannot decode the operation: {error}"))
    })?;
    let change = match operation {
        Operation::Put { value, expires_ms } => {
            check_value(&value, route)?;
            if expires_ms.is_some() {
                return Ok((ValueChange::Put(value), ValueExpiry::Set(expires_ms)));
            }
            ValueChange::Put(value)
        }
        Operation::Clear => ValueChange::Delete,
        Operation::Increment(Increment::Once(by)) => ValueChange::Add(by),
        _ => {
            let detail = "a strong key supports only put, delete and increment";
            return Err(Failure::refused(ErrorCode::WrongKind, detail));
        }
    };
    let expiry = expiry::from_ttl(replica, route.bucket, &change, ttl_ms)?;
    Ok((change, expiry))
}

/// Returns the owners to try, in order: those that are up in preference order, with unresponsive
/// ones last. A node that received a forwarded request puts itself first if it can propose.
///
/// The datacenter with the most owners comes first, because it needs the fewest distant votes.
pub(super) fn proposer_candidates(
    replica: &LocalReplica,
    route: &KeyRoute,
    hops: u8,
) -> Vec<NodeId> {
    let me = replica.cluster.id;
    let placement = route.owners(route.bucket_n());
    let mut owners = placement.all();
    if route.view.has_several_datacenters() {
        let size = |id| placement.in_datacenter(id).max_len();
        owners.sort_by_key(|owner| Reverse(placement.datacenter_of(*owner).map(size)));
    }
    owners.retain(|owner| !replica.cluster.failure_detector.is_down(*owner));
    let can_propose = owners.contains(&me) && proposer::check_can_propose(replica, route).is_ok();
    // The sort is stable; unresponsive owners come last.
    owners.sort_by_key(|owner| replica.cluster.failure_detector.rank(*owner).0);
    if !can_propose {
        owners.retain(|owner| *owner != me);
    } else if hops > 1 {
        owners.sort_by_key(|owner| *owner != me); // stable
    }
    if hops > HOPS_MAX {
        owners.retain(|owner| *owner == me);
    }
    owners
}

/// Returns true if the next owner should be tried after this failure.
pub(super) fn should_try_next_owner(failure: &Failure, was_forwarded: bool) -> bool {
    match failure.code {
        ErrorCode::StaleView
        | ErrorCode::ReadOnly
        | ErrorCode::Stopping
        | ErrorCode::Starting
        | ErrorCode::Overloaded
        | ErrorCode::Corrupt
        | ErrorCode::NoOwnerReachable => true,
        // An owner that has just rejoined may still consider all the others down.
        ErrorCode::WriteQuorumNotMet => was_forwarded,
        _ => false,
    }
}

/// Changes "not applied" to "unknown" if an earlier attempt may have been applied, unless the
/// failure is an outcome that Paxos decided, such as an unmet condition.
fn adjust_effect(failure: Failure, was_attempted: bool) -> Failure {
    if was_attempted && failure.effect == WriteEffect::NotApplied && !failure.code.is_outcome() {
        return Failure { effect: WriteEffect::Unknown, ..failure };
    }
    failure
}

/// Forwards the request to another owner, which acts as the proposer.
async fn forward(
    replica: &LocalReplica,
    to: NodeId,
    route: &KeyRoute,
    request: &StrongWrite,
    probe_max: Duration,
    ctx: RequestContext,
) -> Result<Reply, Failure> {
    replica.traces.record_with_peer(ctx, TraceEvent::Forwarded, to);
    let call = replica.cluster.call(
        to,
        request.clone().into_request(),
        route.terms(Policy::FORWARD, ctx).under(&route.entry),
    );
    let forward_failure = |effect, reason: String| {
        let detail = format!("forwarded to {to}: {reason}");
        Failure { effect, ..Failure::refused(ErrorCode::NoOwnerReachable, detail) }
    };
    // Keep waiting for an owner that is only busy, but not for one that is down. The next proposer
    // will find any change that it made.
    let answer = tokio::select! {
        biased;
        answer = call => answer,
        () = until_silent(&replica.cluster, to, probe_max, ctx) => Err(CallFailure::TimedOut),
    };
    if !matches!(answer, Err(CallFailure::TimedOut)) {
        replica.traces.record_with_peer(ctx, TraceEvent::ForwardReturned, to);
    }
    answer.map_err(|failure| match failure {
        CallFailure::Refused(failure) | CallFailure::Outdated(_, failure) => *failure,
        CallFailure::Unreachable(error) if error.not_sent() => {
            forward_failure(WriteEffect::NotApplied, error.to_string())
        }
        CallFailure::Unreachable(error) => forward_failure(WriteEffect::Unknown, error.to_string()),
        CallFailure::TimedOut => {
            forward_failure(WriteEffect::Unknown, "timed out waiting for a reply".into())
        }
    })
}

/// Probes an owner while a request waits for it. If a probe gets no reply, marks the owner as
/// unresponsive and returns.
pub(super) async fn until_silent(
    cluster: &Arc<Cluster>,
    owner: NodeId,
    probe_max: Duration,
    ctx: RequestContext,
) {
    let remaining = ctx.deadline.saturating_duration_since(cluster.clock.now());
    let probe_after = (remaining / RESPONSE_TIMEOUT_DIVISOR).min(probe_max);
    let round_trips = cluster.failure_detector.round_trip(owner) * 3 / 2;
    // The first probe is early, because the request may have lost time at this owner before.
    let (probe_after, mut pause) = (probe_after.max(round_trips), round_trips.max(probe_after / 4));
    loop {
        tokio::time::sleep(pause.max(Duration::from_millis(1))).await;
        pause = probe_after;
        if !cluster.responds_within(owner, probe_after).await {
            return cluster.failure_detector.mark_unresponsive(owner);
        }
    }
}

/// The error detail for a valid transaction that was aborted.
const ABORTED_DETAIL: &str = "the transaction was aborted because it conflicted with another \
                                  request or took too long; nothing was changed, and it can be \
                                  retried";

/// Returns the failure of a transaction that was aborted.
pub(super) fn aborted() -> Failure {
    Failure::refused(ErrorCode::TransactionAborted, ABORTED_DETAIL)
}

/// Converts the result of a round to the reply for the client.
fn build_reply(
    strong: &StrongCoordinator,
    proposal: &ProposalRequest,
    decided: RoundDecision,
    was_attempted: bool,
) -> Result<Reply, Failure> {
    let RoundDecision { outcome, was_sent, mut receipt } = decided;
    let consensus =
        receipt.consensus.as_mut().expect("the receipt of a decision contains a consensus result");
    let mut effect = WriteEffect::NotApplied;
    let (code, detail) = match outcome {
        None | Some(Err(ProposalError::OutcomeEvicted)) => {
            let detail = "the key has changed too often for its owners to determine whether the \
                          request was applied; read the key to find out";
            if was_attempted || was_sent {
                effect = WriteEffect::Unknown;
            }
            (ErrorCode::OutcomeForgotten, detail.into())
        }
        Some(Err(ProposalError::OperationIdReused)) => {
            let detail = ChangeError::OperationIdReused.to_string();
            return Err(Failure::refused(ErrorCode::OperationIdReused, detail));
        }
        Some(Err(ProposalError::Cancelled)) => {
            (ErrorCode::TransactionAborted, ABORTED_DETAIL.into())
        }
        Some(Err(
            blocked @ (ProposalError::BlockedByIntent(_) | ProposalError::TooManyUnfinished),
        )) => {
            unreachable!("the proposer waits until the key is no longer blocked: {blocked:?}")
        }
        Some(Ok(ProposalOutcome::Outdated { token }))
            if LockNumber::are_different_locks(proposal.token, token) =>
        {
            let detail = format!(
                "fencing token {} belongs to a different lock than {token}, which the key has \
                 already seen; nothing was changed. A key stays bound to its first lock: acquire \
                 that lock (its tokens end in the same three digits), or use another key",
                proposal.token
            );
            (ErrorCode::TokenTooOld, detail)
        }
        Some(Ok(ProposalOutcome::Outdated { token })) => {
            let detail = format!(
                "fencing token {} is older than {token}, which the key has already seen, so the \
                 lock has a new holder; nothing was changed",
                proposal.token
            );
            (ErrorCode::TokenTooOld, detail)
        }
        Some(Ok(outcome @ (ProposalOutcome::Done { .. } | ProposalOutcome::Unchanged { .. }))) => {
            consensus.revision = outcome.revision();
            if let ProposalOutcome::Done { before, sum, .. } = outcome {
                (consensus.previous_revision, consensus.sum) = (Some(before), sum);
            }
            if proposal.phase == TransactionPhase::Standalone {
                strong.request_stats.count_write();
            }

            let context = strong.replica.paxos.seal(&strong.cluster);
            return Ok(Reply::Written(WriteResponse {
                session: context.clone(),
                context,
                dot: (consensus.ballot.node.0, 0, consensus.revision),
                receipt,
                returned: Default::default(),
            }));
        }
        Some(Ok(ProposalOutcome::NotMet { revision })) => {
            let actual = match revision {
                0 => "the key is at revision 0 (never written, or deleted and collected)".into(),
                revision => format!("the key is at revision {revision}"),
            };
            let expected = match proposal.condition {
                ChangeCondition::Revision(expected_revision) => {
                    format!("expected revision {expected_revision}")
                }
                ChangeCondition::Absent => "expected the key to have no value".into(),
                ChangeCondition::Value(_) => "expected a different value".into(),
                ChangeCondition::AtLeast(minimum) => {
                    format!("expected a number of at least {minimum}")
                }
                ChangeCondition::AtLeastMinRevision => {
                    "expected a number of at least the minimum revision".into()
                }
                ChangeCondition::UnusedSince { .. } => "expected an unused log offset".into(),
                ChangeCondition::None => String::new(),
            };
            consensus.revision = revision;
            (ErrorCode::ConditionNotMet, format!("{expected}, but {actual}; nothing was changed"))
        }
        Some(Ok(ProposalOutcome::NotNumeric { revision })) => {
            let detail = format!(
                "cannot increment: the value at revision {revision} is not an integer, or the sum \
                 would overflow 64 bits; nothing was changed"
            );
            consensus.revision = revision;
            (ErrorCode::NotANumber, detail)
        }
    };
    Err(Failure { effect, receipt: Some(Box::new(receipt)), ..Failure::refused(code, detail) })
}
