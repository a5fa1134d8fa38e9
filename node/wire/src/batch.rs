//! The requests that a node sends to one replica in one event loop iteration, and their replies.
//!
//! The requests share one envelope. Consecutive requests with equal replies share one reply, so a
//! batch normally has a single one.

use bytes::Bytes;
use derive_more::From;
use serde::{Deserialize, Serialize};

use crate::{
    Failure, FetchReply, FetchRequest, ReplicateReply, ReplicateRequest, Reply, Request,
    limits::BATCH_MAX, list,
};

/// Several requests for single keys of one bucket, or the replies to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InternodeBatch {
    /// Tail: a list of [`BatchedRequest`] or of [`ReplyRun`].
    #[serde(skip)]
    pub items: Bytes,
}

/// A request in a batch.
#[derive(Clone, Debug, PartialEq, Eq, From, Serialize, Deserialize)]
pub enum BatchedRequest {
    /// See [`Request::Replicate`].
    Replicate(ReplicateRequest),
    /// See [`Request::Fetch`].
    Fetch(FetchRequest),
}

/// The reply to a request in a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchedReply {
    /// The request was not executed or its reply did not fit. The sender repeats it alone.
    Skipped,
    /// The reply to [`BatchedRequest::Replicate`].
    Replicated(ReplicateReply),
    /// The reply to [`BatchedRequest::Fetch`].
    Fetched(FetchReply),
    /// The failure of either.
    Failed(Box<Failure>),
}

/// The common reply to consecutive requests of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplyRun {
    /// The index that follows the last of the requests.
    pub end: usize,
    /// The reply to each of them.
    pub reply: BatchedReply,
}

/// A batch of complete frames, which Atoll 0.2.0 sends, or the reply to it. The sender repeats each
/// request that has no reply, so an empty reply is always valid.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrameBatch {
    /// Tail: the frames.
    #[serde(skip)]
    pub frames: Bytes,
}

/// An estimate of the size of an item without its key and state.
const ITEM_BYTES: usize = 64;

impl BatchedRequest {
    /// Returns the key that the request concerns.
    pub fn key(&self) -> &Bytes {
        match self {
            BatchedRequest::Replicate(request) => &request.key,
            BatchedRequest::Fetch(request) => &request.key,
        }
    }

    fn state(&self) -> &[u8] {
        match self {
            BatchedRequest::Replicate(request) => &request.state,
            BatchedRequest::Fetch(_) => &[],
        }
    }

    /// Returns the approximate size of the request in a batch.
    pub fn bytes(&self) -> usize {
        ITEM_BYTES + self.key().len() + self.state().len()
    }
}

impl From<BatchedRequest> for Request {
    fn from(request: BatchedRequest) -> Request {
        match request {
            BatchedRequest::Replicate(request) => Request::Replicate(request),
            BatchedRequest::Fetch(request) => Request::Fetch(request),
        }
    }
}

impl From<Reply> for BatchedReply {
    fn from(reply: Reply) -> BatchedReply {
        match reply {
            Reply::Replicated(reply) => BatchedReply::Replicated(reply),
            Reply::Fetched(reply) => BatchedReply::Fetched(reply),
            Reply::Failed(failure) => BatchedReply::Failed(failure),
            _ => BatchedReply::Skipped,
        }
    }
}

impl BatchedReply {
    /// Returns the reply that the request would have received alone, unless it was skipped.
    pub fn into_reply(self) -> Option<Reply> {
        match self {
            BatchedReply::Skipped => None,
            BatchedReply::Replicated(reply) => Some(Reply::Replicated(reply)),
            BatchedReply::Fetched(reply) => Some(Reply::Fetched(reply)),
            BatchedReply::Failed(failure) => Some(Reply::Failed(failure)),
        }
    }

    /// Returns the replica's fence token, which every successful reply has.
    pub fn fence(&self) -> Option<u64> {
        match self {
            BatchedReply::Replicated(reply) => Some(reply.fence),
            BatchedReply::Fetched(reply) => Some(reply.fence),
            BatchedReply::Skipped | BatchedReply::Failed(_) => None,
        }
    }

    /// Returns the state that the reply carries, which may be empty.
    pub fn state(&self) -> &[u8] {
        if let BatchedReply::Fetched(reply) = self { &reply.state } else { &[] }
    }
}

impl InternodeBatch {
    /// Creates a batch of requests.
    pub fn of_requests(requests: &[BatchedRequest]) -> Self {
        let list = list::Writer(Vec::with_capacity(requests.iter().map(|it| it.bytes()).sum()));
        let list = requests.iter().fold(list, |list, it| list.part(it).bytes(it.state()));
        InternodeBatch { items: list.0.into() }
    }

    /// Decodes the requests. Returns `None` if they are malformed or too many.
    pub fn requests(&self) -> Option<Vec<BatchedRequest>> {
        list::decode(&self.items, BATCH_MAX, |item| {
            let (mut request, state) = (item.part()?, item.bytes()?);
            if let BatchedRequest::Replicate(request) = &mut request {
                request.state = state;
            }
            Some(request)
        })
    }

    /// Creates the reply to a batch from the reply to each request.
    pub fn of_replies(replies: Vec<BatchedReply>) -> Self {
        let mut runs: Vec<ReplyRun> = Vec::new();
        for (end, reply) in (1..).zip(replies) {
            match runs.last_mut().filter(|run| run.reply == reply) {
                Some(run) => run.end = end,
                None => runs.push(ReplyRun { end, reply }),
            }
        }
        InternodeBatch {
            items: list::encode(&runs, |list, it| list.part(it).bytes(it.reply.state())),
        }
    }

    /// Decodes the replies. Returns `None` if they are malformed or too many.
    pub fn replies(&self) -> Option<Vec<ReplyRun>> {
        let read = |item: &mut list::Reader| {
            let (mut run, state): (ReplyRun, _) = (item.part()?, item.bytes()?);
            if let BatchedReply::Fetched(reply) = &mut run.reply {
                reply.state = state;
            }
            Some(run)
        };
        list::decode_sorted(&self.items, BATCH_MAX, read, |run, next| run.end < next.end)
    }
}
