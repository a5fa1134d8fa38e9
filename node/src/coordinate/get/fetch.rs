//! Fetches a key's state from one remote replica.
//!
//! A replica whose state matches the coordinator's reports the match instead of sending the state.
//! Owners usually agree, so most fetches neither read nor transfer a value.

use atoll_antientropy::{CrdtState, Digest, GcWatermark};
use atoll_transport::{BoxFuture, CallError};
use atoll_wire::{ErrorCode, FetchRequest, RecoveryStatus};
use bytes::Bytes;
use futures_util::FutureExt as _;

use super::{QuorumRead, ReadTarget};
use crate::{
    cluster::{
        batch::BatchedCall,
        call::{CallFailure, Policy},
    },
    coordinate::is_distant,
    fast_paths,
    request::peer_latency::Hop,
};

/// The outcome of querying one replica.
pub(super) enum FetchOutcome {
    State(ReplicaState),
    /// A state that may be incomplete, with the reason.
    Unverified(ReplicaState, RecoveryStatus),
    /// The state has this size in bytes and requires a large-read permit.
    TooLarge(usize),
    /// A fallback without a hint for the key.
    Nothing,
    Corrupt,
    Down,
    Refused,
    /// The replica reported that the partition changed after planning. This node has the new view
    /// too, unless fetching it timed out.
    Stale,
}

/// A replica's state and GC watermark for a key.
#[derive(PartialEq, Eq)]
pub(super) struct ReplicaState {
    /// The canonical encoding; empty if the replica has no record.
    pub(super) state: Bytes,
    pub(super) watermark: GcWatermark,
}

impl FetchOutcome {
    pub(super) fn new(
        state: Bytes,
        watermark: GcWatermark,
        recovery_status: RecoveryStatus,
    ) -> Self {
        let response = ReplicaState { state, watermark };
        match recovery_status {
            RecoveryStatus::Verified => FetchOutcome::State(response),
            _ => FetchOutcome::Unverified(response, recovery_status),
        }
    }
}

/// A state known to the coordinator, which the queried replica may also have.
#[derive(Clone)]
pub(super) struct EncodedState {
    pub(super) state: CrdtState,
    /// The canonical encoding of `state`.
    pub(super) bytes: Bytes,
}

impl EncodedState {
    pub(super) fn digest(&self) -> Digest {
        self.state.digest_with(&self.bytes)
    }
}

impl QuorumRead {
    /// Fetches a remote replica's state. If it equals `expected`, the replica only confirms the
    /// match. A state above `bytes_max` bytes is omitted; 0 means no limit. `sent` is the same
    /// request, if the first stage has sent it.
    pub(super) fn fetch(
        &self,
        target: ReadTarget,
        expected: Option<EncodedState>,
        bytes_max: usize,
        sent: Option<BatchedCall>,
    ) -> BoxFuture<(ReadTarget, FetchOutcome)> {
        let expected =
            expected.filter(|_| matches!(target, ReadTarget::Owner(_)) && fast_paths::are_on());
        let request = FetchRequest {
            key: self.route.key.clone(),
            durable: self.options.durable(),
            hints: matches!(target, ReadTarget::Fallback(..)),
            bytes_max: u32::try_from(bytes_max).unwrap_or(0),
            known_digest: expected.as_ref().map(|expected| expected.digest().0),
            ballot: None,
        };
        let (coordinator, durable) = (self.coordinator.clone(), request.durable);
        let (route, ctx) = (&self.route, self.ctx);
        let node = target.node();
        let is_distant = is_distant(route, node);
        let (cluster, terms) = (&coordinator.cluster, route.terms(Policy::QUORUM, ctx));
        let (call, sent_at) = match sent {
            Some(call) => {
                let call = cluster.resume_call::<FetchRequest>(call, terms);
                (call.left_future(), self.first_stage.sent_at)
            }
            None => (cluster.call(node, request, terms).right_future(), coordinator.clock.now()),
        };
        Box::pin(async move {
            let mut result = call.await;
            let latency = coordinator.clock.now() - sent_at;
            if matches!(result, Ok(_) | Err(CallFailure::Refused(_))) && !durable && !is_distant {
                coordinator.hedge.record_latency(latency);
            }
            if let Ok(reply) = &mut result {
                if !durable {
                    coordinator.peer_latencies.add(node, Hop::Fetch, latency, sent_at + latency);
                }
                coordinator.traces.merge_remote(ctx, reply.trace.take());
            }
            let fetched = match result {
                Ok(reply) if reply.omitted_bytes > 0 => {
                    FetchOutcome::TooLarge(reply.omitted_bytes as usize)
                }
                Ok(reply) if !reply.exists && matches!(target, ReadTarget::Fallback(..)) => {
                    FetchOutcome::Nothing
                }
                Ok(reply) if reply.digest_matches => match expected {
                    Some(expected) => {
                        FetchOutcome::new(expected.bytes, reply.watermark, reply.recovery_status)
                    }
                    None => FetchOutcome::Refused, // The request contained no digest to match.
                },
                Ok(reply) => FetchOutcome::new(reply.state, reply.watermark, reply.recovery_status),
                Err(CallFailure::Outdated(..)) => FetchOutcome::Stale,
                Err(CallFailure::Unreachable(CallError::Down(_) | CallError::Lost(_))) => {
                    FetchOutcome::Down
                }
                Err(failure) => match failure.code() {
                    Some(ErrorCode::Corrupt) => FetchOutcome::Corrupt,
                    Some(ErrorCode::Starting) => FetchOutcome::Down,
                    _ => FetchOutcome::Refused,
                },
            };
            (target, fetched)
        })
    }
}
