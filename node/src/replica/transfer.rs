//! Copies one row between nodes: fetches an owner's state, or has a state stored durably.
//!
//! Either function also accepts this node as the other side, and then applies the same checks as
//! for a peer's request. Whether a result is sufficient, for example to delete a hint or to release
//! a quarantined key, is for each caller to decide.

use std::sync::Arc;

use atoll_antientropy::{CrdtState, GcWatermark, WatermarkedState};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, FetchRequest, RecoveryStatus, ReplicateReply, ReplicateRequest};
use tokio::time::timeout_at;

use super::{LocalReplica, handle_fetch, replicate};
use crate::{
    cluster::call::{CallFailure, Terms, unwrap_reply},
    request::RequestContext,
};

/// An owner's response to a fetch.
pub(crate) struct FetchedRow {
    pub(crate) copy: OwnerCopy,
    /// False if the owner may have lost data, so that its copy may be incomplete.
    pub(crate) is_verified: bool,
    /// The size of the state that was transferred.
    pub(crate) bytes: usize,
}

/// An owner's copy of a row.
#[expect(clippy::large_enum_variant, reason = "short-lived, and usually the large variant")]
pub(crate) enum OwnerCopy {
    /// The state, which is unknown if the owner has no record.
    State(WatermarkedState),
    /// The state has the digest that the request named, and the owner has this watermark.
    Same(GcWatermark),
    /// The state has this size, which exceeds the limit of the request.
    TooLarge(usize),
    /// The owner's record is corrupt.
    Corrupt,
    /// The owner sent a state that is not valid for the bucket.
    Invalid,
}

/// Fetches an owner's copy of a row. If the owner is this node, the caller must hold the scope of
/// the row's partition.
pub(crate) async fn fetch_row(
    replica: &Arc<LocalReplica>,
    owner: NodeId,
    request: FetchRequest,
    terms: Terms,
) -> Result<FetchedRow, CallFailure> {
    let envelope = replica.cluster.envelope(terms);
    let (bucket, ctx) = (envelope.bucket, RequestContext::new(&envelope, replica.clock.now()));
    let reply = if owner == replica.cluster.id {
        let reply = handle_fetch(replica, envelope, request, ctx).wait();
        let reply = Box::pin(timeout_at(terms.deadline, reply)).await;
        reply.map_or(Err(CallFailure::TimedOut), unwrap_reply::<FetchRequest>)
    } else {
        replica.cluster.call(owner, request, terms).await
    };
    let reply = match reply {
        Err(failure) if failure.code() == Some(ErrorCode::Corrupt) => {
            return Ok(FetchedRow { copy: OwnerCopy::Corrupt, is_verified: false, bytes: 0 });
        }
        reply => reply?,
    };
    let (watermark, bytes) = (reply.watermark, reply.state.len());
    let copy = if reply.digest_matches {
        OwnerCopy::Same(watermark)
    } else if reply.omitted_bytes > 0 {
        OwnerCopy::TooLarge(reply.omitted_bytes as usize)
    } else {
        let state = match reply.exists {
            true => replica.buckets.decode_state(bucket, &reply.state),
            false => replica.buckets.kind_of(bucket).map(CrdtState::unknown),
        };
        state.map_or(OwnerCopy::Invalid, |state| {
            OwnerCopy::State(WatermarkedState { state, watermark })
        })
    };
    Ok(FetchedRow { copy, is_verified: reply.recovery_status == RecoveryStatus::Verified, bytes })
}

/// Has a node join a state into its record or hint, and waits for its acknowledgement. The request
/// is normally [`ReplicateRequest::durable`].
pub(crate) async fn send_row(
    replica: &LocalReplica,
    to: NodeId,
    request: ReplicateRequest,
    terms: Terms,
) -> Result<ReplicateReply, CallFailure> {
    if to != replica.cluster.id {
        return replica.cluster.call(to, request, terms).await;
    }
    let envelope = replica.cluster.envelope(terms);
    let ctx = RequestContext::new(&envelope, replica.clock.now());
    let scope = replica.cluster.scope_of(envelope.bucket, &request.key);
    let reply = Box::pin(scope.wrap(replicate(replica, &envelope, &request, ctx))).await;
    unwrap_reply::<ReplicateRequest>(reply)
}
