//! Batches: what a node asks of another in one turn of the event loop travels in one message, and is answered together.
//!
//! Most of what a replicate costs is not the join but the message, the task and the wake-up. Under load several keys are on their
//! way to the same owner at once, and share these. A lone request does not wait for company, and travels as it always did: the queue
//! is emptied as soon as everything that is ready now has had its turn.
//!
//! Nobody above notices. Each request has an envelope with a deadline, an answer and an error of its own, and what the other side
//! leaves unanswered is asked again alone. On the other side is [`crate::replica::batch`].

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::{Epoch, NodeId};
use atoll_transport::{Boxed, CallError};
use atoll_wire::{
    Ack, Batch, Envelope, Lane, Reply, Request,
    frame::{Encoded, encode_request},
    limits::{BATCH_BYTES_MAX, BATCH_MAX},
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{cluster::Cluster, short_paths, threads::Scope};

type Answered = Result<(Epoch, Reply), CallError>;

/// What waits for the end of this turn; none, once the node has ended.
pub(crate) struct Batches(Mutex<Option<Waiting>>);

type Waiting = BTreeMap<(NodeId, Sort), Vec<Asked>>;

impl Default for Batches {
    fn default() -> Self {
        Batches(Mutex::new(Some(Waiting::new())))
    }
}

impl Batches {
    /// Nobody sends any more: whoever waits hears it.
    pub(crate) fn end(&self) {
        self.0.lock().take();
    }
}

/// What is answered at the same moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Sort {
    Fetch,
    Replicate(Ack),
}

impl Sort {
    /// Of what may travel with others: small, and of the usual kind.
    fn of(envelope: &Envelope, request: &Request) -> Option<Sort> {
        match request {
            _ if envelope.trace || !short_paths::are_on() => None,
            Request::Replicate(asked) if asked.hint_for.is_none() => {
                let is_small = asked.state.len() + asked.key.len() < BATCH_BYTES_MAX / 4;
                is_small.then_some(Sort::Replicate(asked.ack))
            }
            Request::Fetch(asked) if !asked.durable => Some(Sort::Fetch),
            _ => None,
        }
    }
}

struct Asked {
    envelope: Envelope,
    request: Request,
    answer: oneshot::Sender<Answered>,
}

impl Cluster {
    /// Asks another node for something about a key.
    pub(crate) fn ask(
        self: &Arc<Self>,
        to: NodeId,
        envelope: Envelope,
        request: Request,
    ) -> Boxed<Answered> {
        let Some(sort) = Sort::of(&envelope, &request) else {
            return self.transport.call(to, Lane::Request, envelope, request);
        };
        let (answer, answered) = oneshot::channel();
        let is_first = match &mut *self.batches.0.lock() {
            Some(waiting) => {
                let waiting = waiting.entry((to, sort)).or_default();
                waiting.push(Asked { envelope, request, answer });
                waiting.len() == 1
            }
            None => false,
        };
        if is_first {
            let cluster = self.clone();
            self.tasks.spawn_in(Scope::Shared, async move { cluster.send_waiting(to, sort).await });
        }
        Box::pin(async move {
            answered.await.unwrap_or_else(|_| Err(CallError::Lost("the node is stopping".into())))
        })
    }

    async fn send_waiting(self: Arc<Self>, to: NodeId, sort: Sort) {
        tokio::task::yield_now().await; // all that is ready has its turn
        let mut waiting = {
            let mut all = self.batches.0.lock();
            let waiting = all.as_mut().and_then(|all| all.get_mut(&(to, sort)));
            waiting.map(std::mem::take).unwrap_or_default()
        };
        let mut groups = Vec::with_capacity(1);
        while !waiting.is_empty() {
            groups.push(self.exchange(to, Group::first_of(&mut waiting)));
        }
        join_all(groups).await;
    }

    /// Sends a group and hands out the answers.
    async fn exchange(&self, to: NodeId, Group { asked, frames }: Group) {
        if asked.len() < 2 {
            return self.ask_alone(to, asked).await;
        }
        let mut envelope = asked[0].envelope.clone();
        envelope.left_ms = asked.iter().map(|asked| asked.envelope.left_ms).max().unwrap_or(0);
        let batch = Request::Batch(Batch::of(&frames));
        let answer = self.transport.call(to, Lane::Request, envelope, batch).await;
        let mut asked: Vec<Option<Asked>> = asked.into_iter().map(Some).collect();
        match answer {
            Ok((_, Reply::Batched(batched))) => {
                for frame in batched.read().unwrap_or_default() {
                    let place = usize::try_from(frame.id).unwrap_or(usize::MAX);
                    if let Some(asked) = asked.get_mut(place).and_then(Option::take) {
                        let answer = frame.reply().map_err(|e| CallError::Lost(e.to_string()));
                        let _ = asked.answer.send(answer); // whoever asked may have given up
                    }
                }
            }
            Err(CallError::Unsendable(_)) => {} // nothing was sent; the requests go singly
            other => {
                for asked in asked.iter_mut().filter_map(Option::take) {
                    let _ = asked.answer.send(other.clone());
                }
            }
        }
        self.ask_alone(to, asked.into_iter().flatten()).await;
    }

    async fn ask_alone(&self, to: NodeId, asked: impl IntoIterator<Item = Asked>) {
        let each = asked.into_iter().map(|Asked { envelope, request, answer }| async move {
            let call = self.transport.call(to, Lane::Request, envelope, request);
            let _ = answer.send(call.await);
        });
        join_all(each).await;
    }
}

/// What goes in one message, and the frames of it; of a lone request there are none.
struct Group {
    asked: Vec<Asked>,
    frames: Vec<Encoded>,
}

impl Group {
    /// As many of the first as fit. Their ids are their places: they are known to this message alone.
    fn first_of(waiting: &mut Vec<Asked>) -> Self {
        let (mut frames, mut bytes) = (Vec::new(), 0);
        for (id, asked) in (0..).zip(waiting.iter().take(BATCH_MAX)) {
            let Ok([head, tail]) = encode_request(id, &asked.envelope, &asked.request) else {
                break; // alone it says why
            };
            bytes += head.len() + tail.len();
            if bytes > BATCH_BYTES_MAX {
                break;
            }
            frames.push([head, tail]);
        }
        let rest = waiting.split_off(frames.len().max(1));
        Group { asked: std::mem::replace(waiting, rest), frames }
    }
}
