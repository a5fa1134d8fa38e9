//! The votes of a key's owners, which proposers and reads request and wait for.

use std::{sync::Arc, time::Duration};

use atoll_paxos::{CollectionHorizon, Majority};
use atoll_ring::NodeId;
use atoll_transport::{BoxFuture, CallError};
use atoll_wire::{ErrorCode, RecoveryStatus, ReplicaOutcome, Reply, Request, TraceEvent};
use futures_util::StreamExt as _;
use tokio::time::Instant;

use super::{ReplicaReports, StrongCoordinator};
use crate::{
    catalog::route::KeyRoute,
    cluster::{
        Cluster,
        call::{CallFailure, Policy},
    },
    replica::strong::horizon,
    request::{RequestContext, in_flight::InFlight},
    storage::strong_state::StrongState,
};

/// The time, beyond a round trip, for which a preempted attempt waits for the remaining owners.
const PREEMPTED_WAIT: Duration = Duration::from_millis(50);

/// An owner's response to a prepare, accept or read request.
pub(super) enum OwnerVote {
    /// The owner has promised and stores this record under this horizon. `None` means the same
    /// record as the proposer.
    Promised(Option<StrongState>, CollectionHorizon),
    /// Like `Promised`, but the owner copied the record during recovery and has not accepted it.
    Copied(Option<StrongState>, CollectionHorizon),
    Accepted,
    /// The owner may agree in a later attempt: it has promised a higher ballot or is overloaded.
    Preempted,
    Refused(ReplicaOutcome),
}

impl OwnerVote {
    /// Returns the owner's outcome for the receipt, which is `agreed` unless it has refused.
    pub(super) fn outcome(&self, agreed: ReplicaOutcome) -> ReplicaOutcome {
        match self {
            OwnerVote::Promised(..) | OwnerVote::Copied(..) | OwnerVote::Accepted => agreed,
            OwnerVote::Preempted => ReplicaOutcome::Refused,
            OwnerVote::Refused(outcome) => *outcome,
        }
    }
}

/// Limits the wait for votes after an owner has rejected an attempt. The remaining owners could
/// still form a majority, but if one of them has failed, only another attempt can succeed.
pub(super) struct Preemption {
    wait: Duration,
    retry_at: Option<Instant>,
}

impl Preemption {
    /// Creates the limit for an attempt, counted from 1. From the third on, the wait doubles, so
    /// that a slow owner can complete a majority while another stays overloaded.
    pub(super) fn new(attempt: u32) -> Self {
        let wait = PREEMPTED_WAIT * (1 << attempt.saturating_sub(2).min(8));
        Preemption { wait, retry_at: None }
    }

    /// Starts the wait at the first rejection. `reports` must already include the vote.
    pub(super) fn observe(
        &mut self,
        cluster: &Cluster,
        vote: &OwnerVote,
        reports: &ReplicaReports,
    ) {
        if matches!(vote, OwnerVote::Preempted) && self.retry_at.is_none() {
            let round_trip = |owner| cluster.failure_detector.round_trip(owner);
            let slowest = awaited(reports).map(round_trip).max().unwrap_or_default();
            self.retry_at = Some(cluster.clock.now() + self.wait + slowest);
        }
    }

    /// Returns the time until which the attempt waits. If it is before `deadline`, the attempt is
    /// repeated at that time.
    pub(super) fn limit(&self, deadline: Instant) -> Instant {
        self.retry_at.map_or(deadline, |retry_at| retry_at.min(deadline))
    }
}

/// Returns the owners that have not answered the latest request.
fn awaited(reports: &ReplicaReports) -> impl Iterator<Item = NodeId> {
    let is_awaited = |outcome| matches!(outcome, ReplicaOutcome::Pending | ReplicaOutcome::Behind);
    let entries = reports.entries.iter().filter(move |entry| is_awaited(entry.outcome));
    entries.map(|entry| NodeId(entry.node))
}

/// Marks the owners that have not answered as unresponsive, so that the next attempt avoids them.
pub(super) fn suspect_awaited(cluster: &Cluster, reports: &ReplicaReports) {
    awaited(reports).for_each(|owner| cluster.failure_detector.mark_unresponsive(owner));
}

/// The outstanding votes for a request that was sent to all owners.
pub(super) struct PendingVotes {
    pub(super) majority: Majority,
    pub(super) responses: InFlight<(NodeId, OwnerVote)>,
}

/// Collects the remaining votes in the background after a majority has responded. If an owner has
/// promised a higher ballot, the next ballot will exceed it.
pub(super) fn drain_votes(
    mut responses: InFlight<(NodeId, OwnerVote)>,
    cluster: &Cluster,
    route: &KeyRoute,
    ctx: RequestContext,
) {
    if !responses.is_empty() {
        let drain = async move { while responses.next().await.is_some() {} };
        cluster.tasks.spawn_for_request(route.scope(), ctx.operation, async move {
            drop(tokio::time::timeout_at(ctx.deadline, drain).await)
        });
    }
}

/// Sends a request to an owner and converts its reply to a vote.
pub(super) fn request_vote(
    strong: &Arc<StrongCoordinator>,
    to: NodeId,
    route: &KeyRoute,
    request: Request,
    ctx: RequestContext,
) -> BoxFuture<(NodeId, OwnerVote)> {
    let (strong, row, bucket) = (strong.clone(), route.row.clone(), route.bucket);
    let call = strong.cluster.call(to, request, route.terms(Policy::QUORUM, ctx));
    Box::pin(async move {
        let answer = call.await;
        let outbid = |promised| {
            strong.proposers.outbid(&row, promised);
            OwnerVote::Preempted
        };
        let vote = match answer {
            Ok(Reply::Replicated(replicated)) => {
                strong.traces.merge_remote(ctx, replicated.trace);
                match replicated.promised {
                    Some(promised) => outbid(promised),
                    None if replicated.may_be_outdated => {
                        OwnerVote::Refused(ReplicaOutcome::Unverified)
                    }
                    None => OwnerVote::Accepted,
                }
            }
            Ok(Reply::Fetched(fetched)) => {
                strong.traces.merge_remote(ctx, fetched.trace);
                let make_vote =
                    if fetched.copied { OwnerVote::Copied } else { OwnerVote::Promised };
                let horizon = horizon::from_watermark(&fetched.watermark);
                match (fetched.promised, fetched.recovery_status) {
                    (Some(promised), _) => outbid(promised),
                    (None, RecoveryStatus::Verified) if fetched.digest_matches => {
                        make_vote(None, horizon)
                    }
                    (None, RecoveryStatus::Verified) if !fetched.exists => {
                        OwnerVote::Promised(Some(StrongState::empty()), horizon)
                    }
                    (None, RecoveryStatus::Verified) => {
                        match strong.replica.buckets.decode_state(bucket, &fetched.state) {
                            Some(state) => make_vote(Some(StrongState(state)), horizon),
                            None => OwnerVote::Refused(ReplicaOutcome::Corrupt),
                        }
                    }
                    (None, RecoveryStatus::Corrupt) => OwnerVote::Refused(ReplicaOutcome::Corrupt),
                    (None, _) => OwnerVote::Refused(ReplicaOutcome::Unverified),
                }
            }
            Ok(_) => OwnerVote::Refused(ReplicaOutcome::Corrupt),
            Err(CallFailure::Refused(failure)) if failure.code == ErrorCode::Overloaded => {
                OwnerVote::Preempted
            }
            Err(CallFailure::Refused(failure) | CallFailure::Outdated(_, failure)) => {
                OwnerVote::Refused(match failure.code {
                    ErrorCode::Corrupt if failure.retry_after_ms == 0 => ReplicaOutcome::Corrupt,
                    ErrorCode::Corrupt => ReplicaOutcome::Unverified,
                    ErrorCode::Starting | ErrorCode::Stopping => ReplicaOutcome::Down,
                    _ => ReplicaOutcome::Refused,
                })
            }
            Err(CallFailure::Unreachable(CallError::Overloaded)) => OwnerVote::Preempted,
            Err(_) => OwnerVote::Refused(ReplicaOutcome::Down),
        };
        strong.traces.record_with_peer(
            ctx,
            if matches!(vote, OwnerVote::Preempted | OwnerVote::Refused(_)) {
                TraceEvent::Refused
            } else {
                TraceEvent::Answered
            },
            to,
        );
        (to, vote)
    })
}
