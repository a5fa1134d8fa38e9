//! Handles a batch: several per-key requests from another node in one message
//! ([`crate::cluster::batch`]).
//!
//! Each request is checked, executed and replied to independently, and one failure does not affect
//! the others. They share only the disk wait: all states are queued first, followed by one wait for
//! the commit that contains the last of them.

use std::sync::Arc;

use atoll_transport::HandlerReply;
use atoll_wire::{
    BatchReply, ErrorCode, Failure, InternodeBatch, MessageKind, Reply, Request,
    frame::{EncodedFrame, encode_reply},
    limits::MANY_TAIL_BYTES_MAX,
};

use super::{AcceptedWrite, LocalReplica, accept_write, fetch};
use crate::request::{RequestContext, failed};

/// Handles all requests in the batch and returns one combined reply.
pub(crate) fn handle_batch(replica: &Arc<LocalReplica>, batch: &InternodeBatch) -> HandlerReply {
    let Some(frames) = batch.decode_frames() else {
        let detail = "the batch is malformed or contains too many requests";
        return HandlerReply::Ready(failed(Failure::refused(ErrorCode::Malformed, detail)));
    };
    let mut replies = BatchReplies { replica: replica.clone(), frames: Vec::new(), bytes: 0 };
    let mut accepted: Vec<(u64, AcceptedWrite)> = Vec::new();
    for frame in frames {
        // The sender retries skipped requests individually. This includes those that must wait for
        // this node to catch up.
        let Ok((envelope, request)) = frame.request() else { continue };
        let ctx = RequestContext::new(&envelope, replica.clock.now());
        replica.cluster.scope_of_request(envelope.bucket, &request).run(|| match request {
            Request::Fetch(request)
                if replica.can_serve_now(&envelope, replica.cluster.id, &request.key) =>
            {
                if let HandlerReply::Ready(reply) = fetch(replica, &envelope, &request, ctx) {
                    replies.add(MessageKind::Fetch, frame.id, &reply);
                }
            }
            Request::Replicate(request)
                if replica.can_serve_now(&envelope, replica.cluster.id, &request.key) =>
            {
                match accept_write(replica, &envelope, &request, ctx) {
                    Ok((write, _)) => accepted.push((frame.id, write)),
                    Err(refusal) => replies.add(MessageKind::Replicate, frame.id, &failed(refusal)),
                }
            }
            _ => {}
        });
    }
    let latest = accepted.iter().map(|(_, write)| write.ctx.deadline).max();
    let strongest_ack = accepted.iter().map(|(_, write)| write.ack).max();
    let (Some(latest), Some(strongest_ack)) = (latest, strongest_ack) else {
        return HandlerReply::Ready(replies.into_reply());
    };
    let all = replica.disk.all_queued(strongest_ack);
    HandlerReply::Deferred(Box::pin(async move {
        let written = tokio::time::timeout_at(latest, all.done()).await.ok();
        for (id, write) in accepted {
            let reply = write.into_reply(&replies.replica, written.clone());
            replies.add(MessageKind::Replicate, id, &reply);
        }
        replies.into_reply()
    }))
}

struct BatchReplies {
    replica: Arc<LocalReplica>,
    frames: Vec<EncodedFrame>,
    bytes: usize,
}

impl BatchReplies {
    /// Adds a reply, or omits it if it does not fit in the frame.
    fn add(&mut self, kind: MessageKind, id: u64, reply: &Reply) {
        if let Ok([head, tail]) = encode_reply(kind, id, self.replica.cluster.view().epoch(), reply)
            && self.bytes + head.len() + tail.len() <= MANY_TAIL_BYTES_MAX
        {
            self.bytes += head.len() + tail.len();
            self.frames.push([head, tail]);
        }
    }

    fn into_reply(self) -> Reply {
        Reply::Batched(BatchReply::new(&self.frames))
    }
}
