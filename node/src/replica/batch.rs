//! Answers a batch: what another node asks in one message about several keys ([`crate::cluster::batch`]).
//!
//! Each request is judged, done and answered as if it had come alone; one that fails does so alone. What they share is the wait for the
//! disk: all states are queued first, and then there is one wait for the commit that holds the last of them.

use std::sync::Arc;

use atoll_transport::Answer;
use atoll_wire::{
    Batch, Batched, ErrorCode, Failure, Kind, Reply, Request,
    frame::{Encoded, encode_reply},
    limits::MANY_TAIL_BYTES_MAX,
};

use super::{LocalReplica, TakenIn, fetch, take_in};
use crate::request::{Due, failed};

/// Answers all of them together.
pub(crate) fn answer(replica: &Arc<LocalReplica>, batch: &Batch) -> Answer {
    let Some(frames) = batch.read() else {
        let detail = "these bytes are no requests, or too many";
        return Answer::Now(failed(Failure::refused(ErrorCode::Malformed, detail)));
    };
    let mut replies = Replies { replica: replica.clone(), frames: Vec::new(), bytes: 0 };
    let mut taken: Vec<(u64, TakenIn)> = Vec::new();
    for frame in frames {
        // what is not answered here is asked again alone: also what must wait until this node knows more
        let Ok((envelope, request)) = frame.request() else { continue };
        let due = Due::of(&envelope, replica.clock.now());
        replica.cluster.scope_of_request(envelope.bucket, &request).run(|| match request {
            Request::Fetch(asked)
                if replica.knows_enough(&envelope, replica.cluster.id, &asked.key) =>
            {
                if let Answer::Now(reply) = fetch(replica, &envelope, &asked, due) {
                    replies.add(Kind::Fetch, frame.id, &reply);
                }
            }
            Request::Replicate(asked)
                if replica.knows_enough(&envelope, replica.cluster.id, &asked.key) =>
            {
                match take_in(replica, &envelope, &asked, due) {
                    Ok((state, _)) => taken.push((frame.id, state)),
                    Err(refusal) => replies.add(Kind::Replicate, frame.id, &failed(refusal)),
                }
            }
            _ => {}
        });
    }
    let latest = taken.iter().map(|(_, state)| state.due.deadline).max();
    let safest = taken.iter().map(|(_, state)| state.ack).max();
    let (Some(latest), Some(safest)) = (latest, safest) else { return Answer::Now(replies.all()) };
    let all = replica.disk.all_queued(safest);
    Answer::Later(Box::pin(async move {
        let written = tokio::time::timeout_at(latest, all.done()).await.ok();
        for (id, state) in taken {
            let reply = state.confirmed(&replies.replica, written.clone());
            replies.add(Kind::Replicate, id, &reply);
        }
        replies.all()
    }))
}

struct Replies {
    replica: Arc<LocalReplica>,
    frames: Vec<Encoded>,
    bytes: usize,
}

impl Replies {
    /// An answer for which there is no room is left out.
    fn add(&mut self, kind: Kind, id: u64, reply: &Reply) {
        if let Ok([head, tail]) = encode_reply(kind, id, self.replica.cluster.view().epoch(), reply)
            && self.bytes + head.len() + tail.len() <= MANY_TAIL_BYTES_MAX
        {
            self.bytes += head.len() + tail.len();
            self.frames.push([head, tail]);
        }
    }

    fn all(self) -> Reply {
        Reply::Batched(Batched::of(&self.frames))
    }
}
