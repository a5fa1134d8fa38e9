//! Handles the fetch requests of coordinators.

use atoll_paxos::Ballot;
use atoll_ring::Partition;
use std::sync::Arc;

use atoll_antientropy::{Digest, GcWatermark};
use atoll_transport::HandlerReply;
use atoll_wire::{Envelope, Failure, FetchReply, FetchRequest, RecoveryStatus, Reply, TraceEvent};
use bytes::Bytes;

use super::{
    KeyState, LocalReplica, check_still_valid, corrupt, joined_hints, key_state,
    local_copy::key_state_if_different, strong::owner, watermarks::KeyWatermark,
};
use crate::{
    catalog::{fence, placement::row_of},
    request::{RequestContext, failed},
};

/// Handles a fetch request. A record that is not cached is loaded first.
pub(crate) fn handle_fetch(
    replica: &Arc<LocalReplica>,
    envelope: Envelope,
    request: FetchRequest,
    ctx: RequestContext,
) -> HandlerReply {
    let cold = match replica.disk.try_step(|| fetch(replica, &envelope, &request, ctx)) {
        Ok(reply) => return reply,
        Err(cold) => cold,
    };
    let replica = replica.clone();
    HandlerReply::defer(async move {
        let step = || fetch(&replica, &envelope, &request, ctx);
        match replica.disk.resume_step(cold, ctx.deadline, step).await {
            Ok(reply) => reply.wait().await,
            Err(timeout) => failed(timeout.into()),
        }
    })
}

/// Executes a fetch request in one step, which may be abandoned and repeated.
pub(super) fn fetch(
    replica: &Arc<LocalReplica>,
    envelope: &Envelope,
    fetch: &FetchRequest,
    ctx: RequestContext,
) -> HandlerReply {
    let (partition, row) = row_of(&replica.cluster, envelope.bucket, &fetch.key);
    let planned = envelope.epoch;
    let promised = match check_and_promise(replica, envelope, fetch, partition, &row) {
        Ok(promised) => promised,
        Err(failure) => return failure.into(),
    };
    let local_state = match (fetch.hints, fetch.known_digest) {
        (true, _) => joined_hints(replica, envelope.bucket, &fetch.key)
            .map(|hints| (hints, RecoveryStatus::Verified)),
        (false, Some(digest)) => {
            key_state_if_different(replica, &row, Digest(digest), fetch.durable)
        }
        (false, None) => key_state(replica, &row),
    };
    if local_state.is_ok() {
        replica.traces.record(ctx, TraceEvent::LocalRead);
    }
    let reply = match local_state {
        Ok((KeyState::Corrupt, _)) => failed(corrupt(&replica.cluster)),
        Ok((key_state, recovery_status)) => {
            let exists = !matches!(key_state, KeyState::Nothing);
            let digest_matches = matches!(key_state, KeyState::Same);
            let state =
                if let KeyState::State(record) = key_state { record.bytes } else { Bytes::new() };
            let length = u32::try_from(state.len()).unwrap_or(u32::MAX);
            let is_too_large = fetch.bytes_max > 0 && length > fetch.bytes_max;
            let (omitted_bytes, state) =
                if is_too_large { (length, Bytes::new()) } else { (0, state) };
            let watermark = if fetch.hints {
                GcWatermark::NONE
            } else {
                KeyWatermark::for_row(replica, &row).current
            };
            Reply::Fetched(FetchReply {
                exists,
                recovery_status,
                trace: None,
                omitted_bytes,
                digest_matches,
                promised,
                copied: owner::holds_copy(replica, &row),
                fence: replica.cluster.restart_fence.token(),
                watermark,
                state,
            })
        }
        Err(error) => failed(error.into()),
    };
    if !fetch.durable {
        return HandlerReply::Ready(reply);
    }
    // The state that was read may still be in the commit queue.
    let synced = if fetch.hints { replica.disk.synced() } else { replica.disk.record_synced(&row) };
    let replica = replica.clone();
    HandlerReply::defer(async move {
        let outcome = synced.done().await.map_err(Failure::from);
        replica.traces.record(ctx, TraceEvent::Fsynced);
        outcome
            .and_then(|()| check_still_valid(&replica.cluster, partition, planned, ctx.deadline))
            .map_or_else(failed, |()| reply)
    })
    .poll_once()
}

/// Checks that this node may answer a fetch, and promises its ballot if it has one. Returns the
/// higher ballot that was already promised, if any.
fn check_and_promise(
    replica: &LocalReplica,
    envelope: &Envelope,
    fetch: &FetchRequest,
    partition: Partition,
    row: &Bytes,
) -> Result<Option<Ballot>, Failure> {
    replica.buckets.active(envelope.bucket)?;
    fence::check_remote_plan(&replica.cluster, partition, envelope.epoch)?;
    if !fetch.hints {
        fence::require_ownership(&replica.buckets, partition, envelope.bucket)?;
    }
    if replica.buckets.is_strong(envelope.bucket) {
        fence::check_not_ahead(&replica.cluster, envelope.epoch)?;
    }
    let Some(ballot) = fetch.ballot else { return Ok(None) };
    // A request for a promise is always durable, so its reply waits for the disk.
    Ok(owner::promise(replica, row, ballot)?.err())
}
