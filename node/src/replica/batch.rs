//! Handles a batch: the requests of another node for several keys ([`crate::cluster::batch`]).
//!
//! Each request is checked, executed and replied to independently, and one failure does not affect
//! the others. They share only the disk wait: all states are queued first, followed by one wait for
//! the commit that contains the last of them.
//!
//! A request for a cached key never waits for another key's disk read. If a batch has both kinds,
//! the requests for uncached keys are skipped, and the sender repeats them individually. If no key
//! is cached, all of them are read concurrently. So are the uncached keys of a batch for which no
//! client waits, because repeating them might send their states over a long link again. Likewise,
//! a client's durable fetch is skipped if it would make others wait for a sync.

use std::sync::Arc;

use atoll_transport::{BoxFuture, HandlerReply};
use atoll_wire::{
    BatchedReply, BatchedRequest, Envelope, ErrorCode, Failure, InternodeBatch, Reply,
    limits::{HEADER_BYTES_MAX, MANY_TAIL_BYTES_MAX},
};
use futures_util::future::join_all;

use super::{AcceptedWrite, LocalReplica, accept_write, deltas, fetch};
use crate::request::{RequestContext, failed};

/// The result of executing one request of a batch.
enum ItemOutcome {
    Replied(BatchedReply),
    /// The reply follows the commit.
    Accepted(AcceptedWrite),
    /// The reply to a durable fetch follows the sync.
    Syncing(BoxFuture<Reply>),
}

const SKIPPED: ItemOutcome = ItemOutcome::Replied(BatchedReply::Skipped);

/// Handles all requests in the batch and returns one combined reply.
pub(crate) fn handle_batch(
    replica: &Arc<LocalReplica>,
    envelope: Envelope,
    batch: &InternodeBatch,
    ctx: RequestContext,
) -> HandlerReply {
    let Some(requests) = batch.requests() else {
        let detail = "the batch is malformed or contains too many requests";
        return Failure::refused(ErrorCode::Malformed, detail).into();
    };
    let (mut outcomes, mut uncached) = (Vec::with_capacity(requests.len()), Vec::new());
    for (index, request) in requests.into_iter().enumerate() {
        let scope = replica.cluster.scope_of(envelope.bucket, request.key());
        let step = || execute(replica, &envelope, &request, ctx);
        outcomes.push(scope.run(|| replica.disk.try_step(step)).unwrap_or_else(|cold| {
            let (replica, envelope) = (replica.clone(), envelope.clone());
            uncached.push(scope.wrap(async move {
                let step = || execute(&replica, &envelope, &request, ctx);
                (index, replica.disk.resume_step(cold, ctx.deadline, step).await)
            }));
            SKIPPED
        }));
    }
    let has_client = ctx.operation != 0;
    let is_answered =
        |it: &ItemOutcome| matches!(it, ItemOutcome::Replied(reply) if reply.fence().is_some());
    if has_client && uncached.len() < outcomes.len() {
        uncached.clear();
    }
    if has_client && outcomes.iter().any(is_answered) {
        let syncing = outcomes.iter_mut().filter(|it| matches!(it, ItemOutcome::Syncing(_)));
        syncing.for_each(|outcome| *outcome = SKIPPED);
    }
    let replica = replica.clone();
    let reply = HandlerReply::defer(async move {
        for (index, outcome) in join_all(uncached).await {
            let timed_out = |timeout| ItemOutcome::Replied(failed(Failure::from(timeout)).into());
            outcomes[index] = outcome.unwrap_or_else(timed_out);
        }
        finish(&replica, outcomes, ctx).await
    });
    reply.poll_once()
}

fn execute(
    replica: &Arc<LocalReplica>,
    envelope: &Envelope,
    request: &BatchedRequest,
    ctx: RequestContext,
) -> ItemOutcome {
    if !replica.buckets.can_serve_now(envelope, replica.cluster.id, request.key()) {
        return SKIPPED; // Alone, the request waits until this node has caught up.
    }
    match request {
        BatchedRequest::Fetch(request) => match fetch(replica, envelope, request, ctx) {
            HandlerReply::Ready(reply) => ItemOutcome::Replied(reply.into()),
            HandlerReply::Deferred(reply) => ItemOutcome::Syncing(reply),
        },
        BatchedRequest::Replicate(request) if deltas::is_ready(replica, ctx.bucket, request) => {
            match accept_write(replica, envelope, request, ctx) {
                Ok((write, _)) => ItemOutcome::Accepted(write),
                Err(refusal) => ItemOutcome::Replied(failed(refusal).into()),
            }
        }
        BatchedRequest::Replicate(_) => SKIPPED,
    }
}

/// Returns the combined reply, once the fetched states and the accepted writes are committed.
async fn finish(replica: &LocalReplica, outcomes: Vec<ItemOutcome>, ctx: RequestContext) -> Reply {
    let acks = outcomes.iter().filter_map(|outcome| match outcome {
        ItemOutcome::Accepted(write) => Some(write.ack),
        ItemOutcome::Replied(_) | ItemOutcome::Syncing(_) => None,
    });
    let written = match acks.max() {
        Some(ack) => {
            tokio::time::timeout_at(ctx.deadline, replica.disk.all_queued(ack).done()).await.ok()
        }
        None => None,
    };
    let mut replies = Vec::with_capacity(outcomes.len());
    let mut remaining_bytes = MANY_TAIL_BYTES_MAX - outcomes.len() * HEADER_BYTES_MAX;
    for outcome in outcomes {
        let reply = match outcome {
            ItemOutcome::Replied(reply) => reply,
            ItemOutcome::Accepted(write) => {
                write.into_reply(replica, written.clone()).unwrap_or_else(failed).into()
            }
            ItemOutcome::Syncing(reply) => reply.await.into(),
        };
        let rest = remaining_bytes.checked_sub(reply.state().len());
        remaining_bytes = rest.unwrap_or(remaining_bytes);
        replies.push(if rest.is_some() { reply } else { BatchedReply::Skipped });
    }
    Reply::Batched(InternodeBatch::of_replies(replies))
}
