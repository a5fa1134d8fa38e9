//! Writes a delta to one replica: a remote owner, a fallback or the local disk.
//!
//! `replicate.rs` counts the responses toward the quorum.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_transport::BoxFuture;
use atoll_wire::{
    AckLevel, ErrorCode, RelayReply, RelayRequest, RelayedVote, ReplicaOutcome, ReplicateRequest,
    TraceEvent,
};
use futures_util::FutureExt as _;
use tokio::{sync::oneshot, time::Instant};

use super::Replication;
use crate::{
    cluster::{
        call::{CallFailure, Terms},
        catch_up,
    },
    request::peer_latency::Hop,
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

/// A relay's response to a write.
pub(super) struct RelayResponse {
    pub(super) relay: NodeId,
    pub(super) latency: Duration,
    pub(super) outcome: Result<RelayReply, ReplicaRefusal>,
}

impl Replication {
    /// Starts waiting for a local commit.
    pub(super) fn await_local_commit(
        &mut self,
        target: WriteTarget,
        requested_ack: AckLevel,
        ticket: CommitTicket,
    ) {
        let coordinator = self.coordinator.clone();
        let rows = Rows::Bucket(self.write.route.partition, self.write.route.bucket);
        self.steps.push(Box::pin(async move {
            let outcome = ticket.done().await.map_err(|_| ReplicaRefusal::Unreachable);
            let is_owner = coordinator.replica.trust.counts(rows, Purpose::Write);
            let outcome = outcome.map(|()| StoredAs::new(!is_owner));
            ReplicaResponse { target, requested_ack, outcome }
        }));
    }

    /// Sends the write to a remote replica, and updates the latency statistics.
    pub(super) fn send_to_replica(&mut self, target: WriteTarget, requested_ack: AckLevel) {
        let (to, hint_for, event) = match target {
            WriteTarget::Owner(to) | WriteTarget::Hint(to) => (to, None, TraceEvent::Sent),
            WriteTarget::Fallback(to, owner) => (to, Some(owner), TraceEvent::SentToFallback),
        };
        let (coordinator, ctx) = (self.coordinator.clone(), self.write.ctx);
        coordinator.traces.record_with_peer(ctx, event, to);
        let (cluster, terms) = (&coordinator.cluster, self.write.terms());
        let (call, sent) = match self.write.calls.iter().position(|call| call.peer() == to) {
            Some(index) => {
                let call =
                    cluster.resume_call::<ReplicateRequest>(self.write.calls.remove(index), terms);
                (call.left_future(), self.write.sent_at)
            }
            None => {
                let call = cluster.call(to, self.write.request(requested_ack, hint_for), terms);
                (call.right_future(), coordinator.clock.now())
            }
        };
        self.steps.push(Box::pin(async move {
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
        }));
    }

    /// Sends the write to a relay, and fetches any newer view that the reply reports.
    pub(super) fn send_to_relay(
        &self,
        relay: NodeId,
        request: RelayRequest,
        deadline: Instant,
    ) -> BoxFuture<RelayResponse> {
        let (cluster, sent) = (self.coordinator.cluster.clone(), self.coordinator.clock.now());
        let call =
            cluster.call(relay, request, Terms { deadline, trace: false, ..self.write.terms() });
        Box::pin(async move {
            let outcome = call.await.map_err(ReplicaRefusal::from);
            let now = cluster.clock.now();
            if let Ok(reply) = &outcome {
                cluster.failure_detector.record_write_ack(relay, now);
                for &(owner, vote) in &reply.votes {
                    if let RelayedVote::Stale(epoch) = vote {
                        cluster.on_peer_epoch(owner, epoch);
                        catch_up::wait_briefly(&cluster, epoch, deadline).await;
                    }
                }
            }
            RelayResponse { relay, latency: now - sent, outcome }
        })
    }

    /// Joins the write into a local hint that must be read from disk first. The hint is stored even
    /// if the step is dropped.
    pub(super) fn store_uncached_hint(&mut self, owner: NodeId) {
        let (replica, row) = (self.coordinator.replica.clone(), self.write.route.row.clone());
        let deltas = self.write.deltas.clone();
        let (sender, stored) = oneshot::channel();
        self.coordinator.tasks.spawn_in(self.write.route.scope(), async move {
            let outcome = match deltas.load_and_hint(&replica, owner, &row, || true).await {
                Ok(Some(commit)) => commit.done().await.map_err(|_| ReplicaRefusal::Unreachable),
                Ok(None) => Err(ReplicaRefusal::HintsFull),
                Err(_) => Err(ReplicaRefusal::Unreachable),
            };
            let _ = sender.send(outcome.map(|()| StoredAs::Requested));
        });
        self.steps.push(Box::pin(async move {
            let outcome = stored.await.unwrap_or(Err(ReplicaRefusal::Unreachable));
            ReplicaResponse {
                target: WriteTarget::Hint(owner),
                requested_ack: AckLevel::Durable,
                outcome,
            }
        }));
    }
}
