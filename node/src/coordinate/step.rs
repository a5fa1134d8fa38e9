//! Writes a delta to one replica: a remote owner, a fallback or the local disk.
//!
//! `replicate.rs` counts the responses toward the quorum.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_transport::BoxFuture;
use atoll_wire::{
    AckLevel, ErrorCode, RelayReply, RelayRequest, RelayedVote, ReplicaOutcome, ReplicateRequest,
};
use tokio::sync::oneshot;

use super::Coordinator;
use crate::{
    catalog::route::KeyRoute,
    cluster::{
        call::{CallFailure, Policy, Terms},
        catch_up,
    },
    request::{RequestContext, peer_latency::Hop},
    storage::commit::CommitTicket,
    trust::{Purpose, Rows},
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

impl From<CallFailure> for ReplicaRefusal {
    fn from(failure: CallFailure) -> Self {
        match (&failure, failure.code()) {
            (CallFailure::Outdated(..), _) => ReplicaRefusal::Stale,
            (_, Some(ErrorCode::HintsFull)) => ReplicaRefusal::HintsFull,
            (_, Some(ErrorCode::Stopping | ErrorCode::Starting) | None) => {
                ReplicaRefusal::Unreachable
            }
            (_, Some(_)) => ReplicaRefusal::Refused,
        }
    }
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
    route: &KeyRoute,
    target: WriteTarget,
    requested_ack: AckLevel,
    ticket: CommitTicket,
) -> BoxFuture<ReplicaResponse> {
    let coordinator = coordinator.clone();
    let rows = Rows::Bucket(route.partition, route.bucket);
    Box::pin(async move {
        let outcome = ticket.done().await.map_err(|_| ReplicaRefusal::Unreachable);
        let is_owner = coordinator.replica.trust.counts(rows, Purpose::Write);
        let outcome = outcome.map(|()| StoredAs::new(!is_owner));
        ReplicaResponse { target, requested_ack, outcome }
    })
}

/// Sends the write to a remote replica, and updates the latency statistics.
pub(super) fn send_to_replica(
    coordinator: &Arc<Coordinator>,
    target: WriteTarget,
    route: &KeyRoute,
    replicate: ReplicateRequest,
    ctx: RequestContext,
) -> BoxFuture<ReplicaResponse> {
    let requested_ack = replicate.ack;
    let (WriteTarget::Owner(to) | WriteTarget::Fallback(to, _) | WriteTarget::Hint(to)) = target;
    let (coordinator, sent) = (coordinator.clone(), coordinator.clock.now());
    let call = coordinator.cluster.call(
        to,
        replicate,
        route.terms(Policy::QUORUM, ctx).under(&route.entry),
    );
    Box::pin(async move {
        let outcome = match call.await {
            Ok(ack) if ack.durable || requested_ack == AckLevel::Written => {
                let now = coordinator.clock.now();
                coordinator.peer_latencies.add(to, Hop::from(requested_ack), now - sent, now);
                coordinator.cluster.failure_detector.record_write_ack(to, now);
                coordinator.traces.merge_remote(ctx, ack.trace);
                Ok(StoredAs::new(ack.may_be_outdated))
            }
            Ok(_) => Err(ReplicaRefusal::Refused),
            Err(failure) => Err(failure.into()),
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
    let (cluster, sent) = (coordinator.cluster.clone(), coordinator.clock.now());
    let call = cluster.call(
        relay,
        request,
        Terms { trace: false, ..route.terms(Policy::QUORUM, ctx).under(&route.entry) },
    );
    Box::pin(async move {
        let outcome = call.await.map_err(ReplicaRefusal::from);
        let now = cluster.clock.now();
        if let Ok(reply) = &outcome {
            cluster.failure_detector.record_write_ack(relay, now);
            for &(owner, vote) in &reply.votes {
                if let RelayedVote::Stale(epoch) = vote {
                    cluster.on_peer_epoch(owner, epoch);
                    catch_up::wait_briefly(&cluster, epoch, ctx.deadline).await;
                }
            }
        }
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
