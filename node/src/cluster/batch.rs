//! Batching: requests to the same node within one event loop iteration share one message and one
//! reply.
//!
//! Most of the cost of a replicate request is the message, the task and the wake-up, not the merge.
//! Under load, several keys go to the same owner at once and share this cost. A single request is
//! not delayed and is sent unbatched, because the queue is flushed as soon as all currently ready
//! tasks have run.
//!
//! Batching is transparent to callers. Each request keeps its own envelope, deadline, reply and
//! error, and a request that the peer leaves unanswered is retried individually. The receiving side
//! is [`crate::replica::batch`].

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::NodeId;
use atoll_transport::{CallError, DownReason};
use atoll_wire::{
    AckLevel, Channel, Envelope, InternodeBatch, Reply, Request,
    frame::{EncodedFrame, encode_request},
    limits::{BATCH_BYTES_MAX, BATCH_MAX},
};
use futures_util::{FutureExt as _, future::join_all};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{
    cluster::{Cluster, call::Response},
    fast_paths,
    threads::{PerThread, Scope},
};

/// The requests waiting for each thread's next flush; `None` once the node has stopped.
pub(crate) struct BatchQueues(PerThread<Mutex<Option<QueuedByPeer>>>);

type QueuedByPeer = BTreeMap<(Destination, BatchClass), Vec<QueuedRequest>>;

type Destination = (NodeId, Channel);

impl Default for BatchQueues {
    fn default() -> Self {
        BatchQueues(PerThread::new(|_| Mutex::new(Some(QueuedByPeer::new()))))
    }
}

impl BatchQueues {
    /// Stops batching and fails all queued requests.
    pub(crate) fn close(&self) {
        self.0.iter().for_each(|queues| drop(queues.lock().take()));
    }
}

/// A class of requests that are answered at the same point and can share a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BatchClass {
    Fetch,
    DurableFetch,
    Replicate(AckLevel),
}

impl BatchClass {
    /// Returns the class of a request, or `None` if it is too large or unusual to batch.
    fn for_request(envelope: &Envelope, request: &Request) -> Option<BatchClass> {
        match request {
            _ if envelope.trace || !fast_paths::are_on() => None,
            Request::Replicate(body) if body.hint_for.is_none() => {
                let is_small = body.state.len() + body.key.len() < BATCH_BYTES_MAX / 4;
                is_small.then_some(BatchClass::Replicate(body.ack))
            }
            Request::Fetch(body) if !body.durable => Some(BatchClass::Fetch),
            // Anti-entropy, which limits the size of the replies.
            Request::Fetch(body)
                if envelope.operation == 0 && body.bytes_max > 0 && body.ballot.is_none() =>
            {
                Some(BatchClass::DurableFetch)
            }
            _ => None,
        }
    }
}

struct QueuedRequest {
    envelope: Envelope,
    request: Request,
    reply_sender: oneshot::Sender<Response>,
}

impl Cluster {
    /// Sends a request to another node, batching it if possible.
    pub(super) fn send_batched(
        self: &Arc<Self>,
        node: NodeId,
        channel: Channel,
        envelope: Envelope,
        request: Request,
    ) -> impl Future<Output = Response> + Send + use<> {
        if matches!(request, Request::Replicate(_) | Request::Relay(_)) {
            self.count_copy(node);
        }
        let Some(class) = BatchClass::for_request(&envelope, &request) else {
            return self.send(node, channel, envelope, request).left_future();
        };
        let to = (node, channel);
        let (reply_sender, reply_receiver) = oneshot::channel();
        let is_first = match &mut *self.batches.0.local().lock() {
            Some(queue) => {
                let queue = queue.entry((to, class)).or_default();
                queue.push(QueuedRequest { envelope, request, reply_sender });
                queue.len() == 1
            }
            None => false,
        };
        if is_first {
            let cluster = self.clone();
            self.tasks.spawn_in(Scope::Shared, async move { cluster.flush_batch(to, class).await });
        }
        let stopping = |_| Err(CallError::Lost("the node is stopping".into()));
        reply_receiver.map(move |reply| reply.unwrap_or_else(stopping)).right_future()
    }

    async fn flush_batch(self: Arc<Self>, to: Destination, class: BatchClass) {
        tokio::task::yield_now().await; // Let all ready tasks queue their requests.
        let mut queue = {
            let mut all = self.batches.0.local().lock();
            let queue = all.as_mut().and_then(|all| all.get_mut(&(to, class)));
            let take = |queue: &mut Vec<_>| {
                std::mem::replace(queue, Vec::with_capacity(queue.len().min(BATCH_MAX)))
            };
            queue.map(take).unwrap_or_default()
        };
        let mut groups = Vec::with_capacity(1);
        while !queue.is_empty() {
            groups.push(self.send_group(to, BatchGroup::take_first(&mut queue)));
        }
        join_all(groups).await;
    }

    /// Sends a group and delivers the replies.
    async fn send_group(&self, to: Destination, BatchGroup { requests, frames }: BatchGroup) {
        if requests.len() < 2 {
            return self.call_individually(to, requests).await;
        }
        let mut envelope = requests[0].envelope.clone();
        envelope.remaining_ms =
            requests.iter().map(|queued| queued.envelope.remaining_ms).max().unwrap_or(0);
        let batch = Request::Batch(InternodeBatch::new(&frames));
        let result = self.send(to.0, to.1, envelope, batch).await;
        let mut requests: Vec<Option<QueuedRequest>> = requests.into_iter().map(Some).collect();
        match result {
            Ok((_, Reply::Batched(batched))) => {
                for frame in batched.decode_frames().unwrap_or_default() {
                    let index = usize::try_from(frame.id).unwrap_or(usize::MAX);
                    if let Some(queued) = requests.get_mut(index).and_then(Option::take) {
                        let reply =
                            frame.reply().map_err(|e| CallError::Lost(DownReason::other(e)));
                        // The caller may have been cancelled.
                        let _ = queued.reply_sender.send(reply);
                    }
                }
            }
            // Nothing was sent, so the requests are sent individually.
            Err(CallError::Unsendable(_)) => {}
            other => {
                for queued in requests.iter_mut().filter_map(Option::take) {
                    let _ = queued.reply_sender.send(other.clone());
                }
            }
        }
        self.call_individually(to, requests.into_iter().flatten()).await;
    }

    async fn call_individually(
        &self,
        (to, channel): Destination,
        requests: impl IntoIterator<Item = QueuedRequest>,
    ) {
        let calls = requests.into_iter().map(
            |QueuedRequest { envelope, request, reply_sender }| async move {
                let call = self.send(to, channel, envelope, request);
                let _ = reply_sender.send(call.await);
            },
        );
        join_all(calls).await;
    }
}

/// The requests for one message and their encoded frames. A request that cannot be batched has no
/// frame.
struct BatchGroup {
    requests: Vec<QueuedRequest>,
    frames: Vec<EncodedFrame>,
}

impl BatchGroup {
    /// Takes as many requests from the front as fit. Their frame IDs are their indexes within this
    /// batch.
    fn take_first(queue: &mut Vec<QueuedRequest>) -> Self {
        let (mut frames, mut bytes) = (Vec::with_capacity(queue.len().min(BATCH_MAX)), 0);
        for (id, queued) in (0..).zip(queue.iter().take(BATCH_MAX)) {
            let Ok([head, tail]) = encode_request(id, &queued.envelope, &queued.request) else {
                break; // Sending it individually reports the error.
            };
            bytes += head.len() + tail.len();
            if bytes > BATCH_BYTES_MAX {
                break;
            }
            frames.push([head, tail]);
        }
        let rest = queue.split_off(frames.len().max(1));
        BatchGroup { requests: std::mem::replace(queue, rest), frames }
    }
}
