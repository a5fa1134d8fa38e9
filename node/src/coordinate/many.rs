//! Multi-key requests. Each key is read or written as an independent request, all concurrently.
//!
//! There is no atomicity across keys. Batching only saves network overhead: the client sends one
//! frame, and the frames to the other owners are sent together.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use atoll_transport::Caller;
use atoll_wire::{
    ErrorCode, Failure, GetRequest, KeyRequest, ManyItem, ManyReply, ManyRequest, Reply, Right,
    WriteRequest,
    limits::{MANY_MAX, MANY_TAIL_BYTES_MAX},
};
use bytes::Bytes;
use futures_util::future::join_all;

use super::{Coordinator, get::get, write::write};
use crate::{
    catalog::permissions,
    request::{
        RequestContext, failed,
        trace::{TraceGuard, TraceHandle},
    },
};

/// Executes all requests in the batch and returns a separate reply for each.
pub(crate) async fn many(
    coordinator: &Arc<Coordinator>,
    caller: Caller,
    many: ManyRequest,
    ctx: RequestContext,
    trace: bool,
) -> Reply {
    let Some(requests) = many.decode_items() else {
        let detail = format!("the batch is malformed or contains more than {MANY_MAX} requests");
        return failed(Failure::refused(ErrorCode::Malformed, detail));
    };
    let check_right =
        |right| permissions::check_right(&coordinator.permissions, &caller, right, ctx.bucket);
    let (may_read, may_write) = (check_right(Right::Read), check_right(Right::Write));
    let remaining_bytes = &AtomicUsize::new(MANY_TAIL_BYTES_MAX - MANY_MAX * REPLY_BYTES_MAX);
    let replies =
        join_all(requests.into_iter().map(|ManyItem { operation, request }| {
            let permission =
                if matches!(request, KeyRequest::Write(_)) { &may_write } else { &may_read };
            let refused = permission.clone().err().map(failed);
            let (coordinator, caller) = (coordinator.clone(), caller.clone());
            let (KeyRequest::Write(WriteRequest { key, .. })
            | KeyRequest::Get(GetRequest { key, .. })) = &request;
            Box::pin(coordinator.cluster.scope_of(ctx.bucket, key).wrap(async move {
                let tracing =
                    trace.then(|| TraceGuard::begin(&coordinator.traces, coordinator.clock.now()));
                let traced = tracing.as_ref().map_or(TraceHandle::Off, TraceGuard::traced);
                let ctx = RequestContext { operation, traced, ..ctx };
                let reply = match (refused, request) {
                    (Some(refused), _) => refused,
                    (None, KeyRequest::Write(change)) => {
                        write(coordinator, permissions::with_user(&caller, change), ctx).await
                    }
                    (None, KeyRequest::Get(read)) => get(coordinator, read, ctx).await,
                };
                let reply = limit_to_frame(reply, remaining_bytes);
                match tracing {
                    Some(tracing) => tracing.end(reply),
                    None => reply,
                }
            }))
        }));
    Reply::Many(ManyReply::from_replies(&replies.await))
}

/// Replaces a reply that does not fit in the rest of the frame with an error, before further ones
/// accumulate. That key can be read individually. A released write that does not fit is left out,
/// so that write fails.
fn limit_to_frame(reply: Reply, remaining_bytes: &AtomicUsize) -> Reply {
    let fits = |tail: &Bytes| {
        remaining_bytes.try_update(Relaxed, Relaxed, |rest| rest.checked_sub(tail.len())).is_ok()
    };
    match reply {
        Reply::Found(found) if !fits(&found.reading) => {
            let detail = "the responses do not fit in one frame; read this key separately";
            failed(Failure { retry_after_ms: 1, ..Failure::refused(ErrorCode::Overloaded, detail) })
        }
        Reply::Failed(failure) if !fits(&failure.released_write) => {
            failed(Failure { released_write: Bytes::new(), ..*failure })
        }
        other => other,
    }
}

/// Upper bound on a reply excluding its value: a context of up to 1,000 intervals, a receipt and a
/// message.
const REPLY_BYTES_MAX: usize = 24 << 10;
