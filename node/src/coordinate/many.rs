//! Several keys in one request: each is written or read as if it had been asked for alone, and all at the same time.
//!
//! Nothing ties them together. What is saved is the way: one frame from the client instead of many, and the frames to the other
//! owners leave together.

use std::sync::Arc;

use atoll_transport::Caller;
use atoll_wire::{
    Ask, ErrorCode, Failure, Get, Many, ManyReply, One, Reply, Right, Write,
    limits::{MANY_MAX, MANY_TAIL_BYTES_MAX},
};
use futures_util::future::join_all;

use super::{Coordinator, get::get, write::write};
use crate::{
    replica::permissions,
    request::{
        Due, failed,
        trace::{Traced, Tracing},
    },
};

/// Answers all of them, each with its own outcome.
pub(crate) async fn many(
    coordinator: &Arc<Coordinator>,
    caller: Caller,
    many: Many,
    due: Due,
    trace: bool,
) -> Reply {
    let Some(requests) = many.read() else {
        let detail = format!("these bytes are no requests, or more than {MANY_MAX}");
        return failed(Failure::refused(ErrorCode::Malformed, detail));
    };
    let may = |right| permissions::may(&coordinator.permissions, &caller, right, due.bucket);
    let (may_read, may_write) = (may(Right::Read), may(Right::Write));
    let replies = join_all(requests.into_iter().map(|One { operation, ask }| {
        let may = if matches!(ask, Ask::Write(_)) { &may_write } else { &may_read };
        let refused = may.clone().err().map(failed);
        let (coordinator, caller) = (coordinator.clone(), caller.clone());
        let (Ask::Write(Write { key, .. }) | Ask::Get(Get { key, .. })) = &ask;
        Box::pin(coordinator.cluster.scope_of(due.bucket, key).around(async move {
            let tracing =
                trace.then(|| Tracing::begin(&coordinator.traces, coordinator.clock.now()));
            let traced = tracing.as_ref().map_or(Traced::No, Tracing::traced);
            let due = Due { operation, traced, ..due };
            let reply = match (refused, ask) {
                (Some(refused), _) => refused,
                (None, Ask::Write(change)) => {
                    write(coordinator, permissions::of_user(&caller, change), due).await
                }
                (None, Ask::Get(read)) => get(coordinator, read, due).await,
            };
            match tracing {
                Some(tracing) => tracing.end(reply),
                None => reply,
            }
        }))
    }));
    Reply::Many(ManyReply::of(&fitting(replies.await)))
}

/// What does not fit into the frame any more is refused: whoever asks for it alone gets it. Only readings are long.
fn fitting(replies: Vec<Reply>) -> Vec<Reply> {
    let mut left = MANY_TAIL_BYTES_MAX - MANY_MAX * REPLY_BYTES_MAX;
    let short = |reply| match reply {
        Reply::Found(found) if found.reading.len() > left => {
            let detail = "the answers are too long for one frame; read this key alone";
            failed(Failure { retry_after_ms: 1, ..Failure::refused(ErrorCode::Overloaded, detail) })
        }
        Reply::Found(found) => {
            left -= found.reading.len();
            Reply::Found(found)
        }
        other => other,
    };
    replies.into_iter().map(short).collect()
}

/// What an answer has beside its reading: a context of up to a thousand intervals, a receipt, words.
const REPLY_BYTES_MAX: usize = 24 << 10;
