//! Batching: the requests for single keys that go to the same replica in one event loop iteration
//! share one message, one envelope and one reply.
//!
//! Most of the cost of a replicate or fetch request is the message, the task and the wake-up. A
//! batch is sent as soon as the tasks that were ready before it have run, so no request is delayed.
//! A batch of one is sent as the plain request.
//!
//! Each request keeps its own deadline, reply and error. One that the peer skips is repeated alone,
//! and so are all requests to a peer that is too old for batches. The receiving side is
//! [`crate::replica::batch`].

use std::{collections::BTreeMap, mem::DropGuard, sync::Arc};

use atoll_ring::{Epoch, NodeId};
use atoll_transport::CallError;
use atoll_wire::{
    AckLevel, BatchedReply, BatchedRequest, BucketId, InternodeBatch, Reply, ReplyRun, Request,
    limits::{BATCH_BYTES_MAX, BATCH_MAX},
};
use parking_lot::Mutex;
use tokio::{sync::SetOnce, time::Instant};

use super::{
    Cluster,
    call::{Policy, Response, Terms},
};
use crate::{
    fast_paths,
    threads::{PerThread, Scope},
};

/// The batches of each thread that still accept requests.
pub(super) type OpenBatches = PerThread<Mutex<BTreeMap<BatchKey, Arc<Batch>>>>;

/// The properties that all requests of a batch have in common.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BatchKey {
    peer: NodeId,
    class: BatchClass,
    policy: Policy,
    has_client: bool,
    bucket: Option<BucketId>,
    planned: Epoch,
    definition: Option<u64>,
}

/// A class of requests that are answered at the same point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BatchClass {
    Fetch,
    DurableFetch,
    /// A Paxos prepare, which always waits for a sync.
    Promise,
    Replicate(AckLevel),
}

impl BatchClass {
    /// Returns the class of a request, or `None` if it is too large or unusual to batch.
    fn of(request: &BatchedRequest) -> Option<BatchClass> {
        match request {
            _ if request.bytes() > BATCH_BYTES_MAX / 4 => None,
            BatchedRequest::Replicate(body) => {
                body.hint_for.is_none().then_some(BatchClass::Replicate(body.ack))
            }
            BatchedRequest::Fetch(body) if body.ballot.is_some() => Some(BatchClass::Promise),
            BatchedRequest::Fetch(body) if body.durable => Some(BatchClass::DurableFetch),
            BatchedRequest::Fetch(_) => Some(BatchClass::Fetch),
        }
    }
}

/// The requests of one message, and their replies.
pub(super) struct Batch {
    key: BatchKey,
    content: Mutex<BatchContent>,
    replies: SetOnce<Result<BatchReplies, CallError>>,
}

struct BatchContent {
    requests: Vec<BatchedRequest>,
    bytes: usize,
    /// The terms of the first request, with the latest deadline.
    terms: Terms,
}

/// The replies to a batch. Requests after the last run were skipped.
struct BatchReplies {
    epoch: Epoch,
    runs: Vec<ReplyRun>,
    received_at: Instant,
}

/// A request that has joined a batch. It is sent even if nothing waits for its reply.
#[derive(Clone)]
pub(crate) struct BatchedCall {
    batch: Arc<Batch>,
    index: usize,
}

impl BatchedCall {
    /// Returns the node to which the request goes.
    pub(crate) fn peer(&self) -> NodeId {
        self.batch.key.peer
    }

    /// Waits for the reply to the batch, and returns that of this request if the batch has one.
    pub(crate) async fn reply(&self) -> Option<&BatchedReply> {
        self.batch.replies.wait().await;
        self.arrived_reply()
    }

    /// Like [`BatchedCall::reply`], but does not wait.
    pub(crate) fn arrived_reply(&self) -> Option<&BatchedReply> {
        let runs = &self.batch.replies.get()?.as_ref().ok()?.runs;
        Some(&runs.get(runs.partition_point(|run| run.end <= self.index))?.reply)
    }

    /// Returns the time at which the reply to the batch has arrived.
    pub(crate) fn received_at(&self) -> Option<Instant> {
        Some(self.batch.replies.get()?.as_ref().ok()?.received_at)
    }

    /// Waits for the response to the request, which is repeated alone if necessary.
    pub(super) async fn response(self, cluster: &Cluster, terms: Terms) -> Response {
        let epoch = self.batch.replies.wait().await.as_ref().map_err(Clone::clone)?.epoch;
        if let Some(reply) = self.arrived_reply().cloned().and_then(BatchedReply::into_reply) {
            return Ok((epoch, reply));
        }
        let request = self.batch.content.lock().requests[self.index].clone();
        let response = cluster.send(self.peer(), request.into(), terms).await;
        cluster.observe_response(self.peer(), &response, terms.policy);
        response
    }
}

impl Cluster {
    /// Adds a request to the batch for a peer.
    ///
    /// # Errors
    /// Returns the request if it must be sent alone.
    #[expect(clippy::result_large_err, reason = "the caller sends the request that it gets back")]
    pub(crate) fn join_batch(
        self: &Arc<Self>,
        peer: NodeId,
        request: BatchedRequest,
        terms: Terms,
    ) -> Result<BatchedCall, Request> {
        let Terms { policy, bucket, definition, .. } = terms;
        let is_allowed = policy.is_batched && !terms.trace && fast_paths::are_on();
        let Some(class) = BatchClass::of(&request).filter(|_| is_allowed) else {
            return Err(request.into());
        };
        if let BatchedRequest::Replicate(_) = request {
            self.count_copy(peer);
        }
        let planned = terms.planned.unwrap_or_else(|| self.with_view(|view| view.epoch()));
        let has_client = terms.operation != 0;
        let key = BatchKey { peer, class, policy, has_client, bucket, planned, definition };
        let mut open = self.open_batches.local().lock();
        let batch = match open.get(&key).filter(|batch| batch.has_room_for(&request)) {
            Some(batch) => batch.clone(),
            None => {
                let batch = self.start_batch(key, terms.planned(planned));
                open.insert(key, batch.clone());
                batch
            }
        };
        let mut content = batch.content.lock();
        let index = content.requests.len();
        content.bytes += request.bytes();
        content.terms.deadline = terms.deadline.max(content.terms.deadline);
        content.requests.push(request);
        drop(content);
        Ok(BatchedCall { batch, index })
    }

    /// Creates an empty batch, and the task that sends it.
    fn start_batch(self: &Arc<Self>, key: BatchKey, terms: Terms) -> Arc<Batch> {
        let content = Mutex::new(BatchContent { requests: Vec::new(), bytes: 0, terms });
        let batch = Arc::new(Batch { key, content, replies: SetOnce::new() });
        // A node that halts drops the task.
        let guarded = DropGuard::new(batch.clone(), |batch| {
            if !batch.replies.initialized() {
                drop(batch.replies.set(Err(CallError::Lost("the node is stopping".into()))));
            }
        });
        let cluster = self.clone();
        self.tasks.spawn_in(Scope::Shared, async move {
            let replies = cluster.send_batch(&guarded).await;
            drop(guarded.replies.set(replies));
        });
        batch
    }

    /// Closes a batch, sends it, and records what the replies reveal about the peer.
    async fn send_batch(&self, batch: &Arc<Batch>) -> Result<BatchReplies, CallError> {
        let BatchKey { peer, policy, .. } = batch.key;
        {
            let mut open = self.open_batches.local().lock();
            if open.get(&batch.key).is_some_and(|newest| Arc::ptr_eq(newest, batch)) {
                open.remove(&batch.key);
            }
        }
        let (request, count, terms) = {
            let BatchContent { requests, terms, .. } = &*batch.content.lock();
            let request = match &requests[..] {
                [only] => only.clone().into(),
                several => Request::Batch(InternodeBatch::of_requests(several)),
            };
            (request, requests.len(), *terms)
        };
        let response = self.send(peer, request, terms).await;
        let (epoch, runs) = match response {
            Err(CallError::Unsendable(_)) => (batch.key.planned, Vec::new()),
            response => {
                self.observe_response(peer, &response, policy);
                match response? {
                    (epoch, Reply::Batched(replies)) => {
                        (epoch, replies.replies().unwrap_or_default())
                    }
                    (epoch, reply) => (epoch, vec![ReplyRun { end: count, reply: reply.into() }]),
                }
            }
        };
        for token in runs.iter().filter_map(|run| run.reply.fence()) {
            self.restart_fence.observe(peer, token);
        }
        Ok(BatchReplies { epoch, runs, received_at: self.clock.now() })
    }
}

impl Batch {
    fn has_room_for(&self, request: &BatchedRequest) -> bool {
        let content = self.content.lock();
        content.requests.len() < BATCH_MAX && content.bytes + request.bytes() <= BATCH_BYTES_MAX
    }
}
