//! Writes a delta to one replica: a remote owner, a fallback or the local disk.
//!
//! `replicate.rs` counts the responses toward the quorum.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_transport::{BoxFuture, CallError};
use atoll_wire::{
    AckLevel, Envelope, ErrorCode, RelayReply, RelayRequest, RelayedVote, ReplicaOutcome,
    ReplicateRequest, Reply, Request,
};
use tokio::sync::oneshot;

use super::Coordinator;
use crate::{
    replica::{
        fence,
        relay::vote_of,
        route::KeyRoute,
        trust::{Purpose, Rows},
    },
    request::{RequestContext, peer_latency::Hop},
    storage::commit::CommitTicket,
};

/// One replica's response to a write.
pub(super) struct ReplicaResponse {
    pub(super) target: WriteTarget,
    pub(super) requested_ack: AckLevel,
    pub(super) outcome: Result<StoredAs, ReplicaRefusal>,
}

/// The role in which a replica stored the write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoredAs {
    /// In the requested role.
    Requested,
    /// As a fallback regardless of the request, because it lost data and may no longer be an owner.
    Fallback,
}

impl StoredAs {
    pub(super) fn new(may_be_outdated: bool) -> StoredAs {
        if may_be_outdated { StoredAs::Fallback } else { StoredAs::Requested }
    }
}

#[derive(Clone, Copy)]
pub(super) enum WriteTarget {
    Owner(NodeId),
    /// A fallback, and the owner that it substitutes for.
    Fallback(NodeId, NodeId),
    /// A local hint for an owner. Does not count toward the quorum.
    Hint(NodeId),
}

pub(super) enum ReplicaRefusal {
    /// The connection is missing or broke, or the node is stopping. A hint will deliver the write.
    Unreachable,
    /// The replica's hint storage is full.
    HintsFull,
    /// The replica rejected the write.
    Refused,
    /// The replica reported that the partition changed after planning. This node has the new view
    /// too, unless fetching it timed out.
    Stale,
}

impl ReplicaRefusal {
    pub(super) fn outcome(&self) -> ReplicaOutcome {
        match self {
            ReplicaRefusal::Unreachable => ReplicaOutcome::Down,
            ReplicaRefusal::HintsFull => ReplicaOutcome::HintsFull,
            ReplicaRefusal::Refused | ReplicaRefusal::Stale => ReplicaOutcome::Refused,
        }
    }
}

/// Waits for the local commit.
pub(super) fn await_local_commit(
    coordinator: &Arc<Coordinator>,
    target: WriteTarget,
    requested_ack: AckLevel,
    ticket: CommitTicket,
) -> BoxFuture<ReplicaResponse> {
    let coordinator = coordinator.clone();
    Box::pin(async move {
        let outcome = ticket.done().await.map_err(|_| ReplicaRefusal::Unreachable);
        let is_owner = coordinator.replica.trust.counts(Rows::All, Purpose::Write);
        let outcome = outcome.map(|()| StoredAs::new(!is_owner));
        ReplicaResponse { target, requested_ack, outcome }
    })
}

/// Sends the write to a remote replica, and updates the failure detector and latency statistics.
pub(super) fn send_to_replica(
    coordinator: &Arc<Coordinator>,
    target: WriteTarget,
    route: &KeyRoute,
    replicate: ReplicateRequest,
    ctx: RequestContext,
) -> BoxFuture<ReplicaResponse> {
    let requested_ack = replicate.ack;
    let (WriteTarget::Owner(to) | WriteTarget::Fallback(to, _) | WriteTarget::Hint(to)) = target;
    let coordinator = coordinator.clone();
    let envelope = route.envelope(&coordinator.cluster, ctx);
    let (planned, sent) = (route.epoch(), coordinator.clock.now());
    let call = coordinator.cluster.call_batched(to, envelope, Request::Replicate(replicate));
    Box::pin(async move {
        let response = call.await;
        coordinator.cluster.failure_detector.record_result(to, &response);
        let outcome = match response {
            Ok((_, Reply::Replicated(ack)))
                if ack.durable || requested_ack == AckLevel::Written =>
            {
                let now = coordinator.clock.now();
                coordinator.cluster.restart_fence.observe(to, ack.fence);
                coordinator.peer_latencies.add(to, Hop::from(requested_ack), now - sent);
                coordinator.cluster.failure_detector.record_write_ack(to, now);
                coordinator.traces.merge_remote(ctx, ack.trace);
                Ok(StoredAs::new(ack.may_be_outdated))
            }
            // A rejection from a replica with an older view is handled as an ordinary failure
            // below.
            Ok((epoch, Reply::Failed(failure)))
                if failure.code == ErrorCode::StaleView && epoch > planned =>
            {
                fence::catch_up(&coordinator.cluster, to, epoch, ctx.deadline).await;
                Err(ReplicaRefusal::Stale)
            }
            Ok((_, Reply::Failed(failure))) => Err(match failure.code {
                ErrorCode::HintsFull => ReplicaRefusal::HintsFull,
                ErrorCode::Stopping | ErrorCode::Starting => ReplicaRefusal::Unreachable,
                _ => ReplicaRefusal::Refused,
            }),
            Ok(_) => Err(ReplicaRefusal::Refused),
            Err(
                CallError::Down(_)
                | CallError::Lost(_)
                | CallError::Overloaded
                | CallError::Unsendable(_),
            ) => Err(ReplicaRefusal::Unreachable),
        };
        ReplicaResponse { target, requested_ack, outcome }
    })
}

/// A relay's response to a write.
pub(super) struct RelayResponse {
    pub(super) relay: NodeId,
    pub(super) latency: Duration,
    pub(super) outcome: Result<RelayReply, ReplicaRefusal>,
}

/// Sends the write to a relay, and fetches any newer view that the reply reports.
pub(super) fn send_to_relay(
    coordinator: &Arc<Coordinator>,
    relay: NodeId,
    route: &KeyRoute,
    request: RelayRequest,
    ctx: RequestContext,
) -> BoxFuture<RelayResponse> {
    let (cluster, planned, ack) = (coordinator.cluster.clone(), route.epoch(), request.write.ack);
    let envelope = Envelope { trace: false, ..route.envelope(&cluster, ctx) };
    let sent = cluster.clock.now();
    let call = cluster.call_batched(relay, envelope, Request::Relay(request));
    Box::pin(async move {
        let response = call.await;
        let now = cluster.clock.now();
        cluster.failure_detector.record_result(relay, &response);
        let outcome = match response {
            Ok((_, Reply::Relayed(reply))) => {
                cluster.failure_detector.record_write_ack(relay, now);
                for &(owner, vote) in &reply.votes {
                    if let RelayedVote::Stale(epoch) = vote {
                        fence::catch_up(&cluster, owner, epoch, ctx.deadline).await;
                    }
                }
                Ok(reply)
            }
            other => Err(match vote_of(&other, planned, ack) {
                RelayedVote::Stale(epoch) => {
                    fence::catch_up(&cluster, relay, epoch, ctx.deadline).await;
                    ReplicaRefusal::Stale
                }
                RelayedVote::Unreachable => ReplicaRefusal::Unreachable,
                RelayedVote::Stored { .. } | RelayedVote::Refused => ReplicaRefusal::Refused,
            }),
        };
        RelayResponse { relay, latency: now - sent, outcome }
    })
}

/// Joins a state into a local hint that must be read from disk first. The hint is stored even if
/// the returned future is dropped.
pub(super) fn store_uncached_hint(
    coordinator: &Coordinator,
    owner: NodeId,
    route: &KeyRoute,
    deltas: crate::replica::deltas::Deltas,
) -> BoxFuture<ReplicaResponse> {
    let (replica, row) = (coordinator.replica.clone(), route.row.clone());
    let (sender, stored) = oneshot::channel();
    coordinator.tasks.spawn_in(route.scope(), async move {
        let merged = deltas.load_and_hint(&replica, owner, &row, || true).await;
        let outcome = match merged {
            Ok(Some(commit)) => commit.done().await.map_err(|_| ReplicaRefusal::Unreachable),
            Ok(None) => Err(ReplicaRefusal::HintsFull),
            Err(_) => Err(ReplicaRefusal::Unreachable),
        };
        let _ = sender.send(outcome.map(|()| StoredAs::Requested));
    });
    Box::pin(async move {
        let outcome = stored.await.unwrap_or(Err(ReplicaRefusal::Unreachable));
        ReplicaResponse {
            target: WriteTarget::Hint(owner),
            requested_ack: AckLevel::Durable,
            outcome,
        }
    })
}
