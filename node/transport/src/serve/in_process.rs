//! Passes the requests of an embedded gateway to its own node without a socket.
//!
//! The gateway still opens a QUIC connection, which authenticates it and ends at a drain or a
//! revocation. Both ends derive a name from the TLS session (RFC 5705), under which the node offers
//! two replacements for the request channel. Both have its checks and its limit on requests in
//! flight. A direct call has no frame, and therefore reserves no memory for one.
//!
//! - A read that needs only the local replica is a [direct call](DirectCaller) of the handler.
//! - Any other request waits for the disk or for other nodes, whose events arrive on the node's
//!   threads. It crosses to that thread through a queue, in a batch that shares one wake-up.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use atoll_ring::Epoch;
use atoll_wire::{Channel, Envelope, Frame, Reply, Request, frame::EncodedFrame};
use parking_lot::Mutex;
use tokio::{sync::mpsc, task::JoinHandle};

use super::InboundConnection;
use crate::{
    HandlerReply,
    channel::{QUEUE_FRAMES_MAX, forward_batches},
    threads::ThreadContext,
};

/// The maximum number of batches that wait for the other thread.
const BATCHES_MAX: usize = 64;

/// The gateway's ends of the queues. Each reply has the ID of its request.
pub(crate) struct InProcessQueues {
    pub(crate) requests: mpsc::Sender<Vec<(EncodedFrame, ())>>,
    pub(crate) replies: mpsc::Receiver<Vec<(u64, Epoch, Reply)>>,
    pub(crate) direct: DirectCaller,
}

/// Calls the handler of a node on the thread of its gateway.
pub(crate) struct DirectCaller {
    inbound: Weak<InboundConnection>,
    thread: ThreadContext,
}

/// The reply to a direct call.
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for every immediate reply")]
pub(crate) enum DirectReply {
    Ready(Epoch, Reply),
    /// The read had to wait, and continues on the node's thread.
    Spawned(JoinHandle<(Epoch, Reply)>),
}

impl DirectCaller {
    /// Starts a request. Returns `None` if it must use the queue instead.
    pub(crate) fn try_call(&self, envelope: &Envelope, request: &Request) -> Option<DirectReply> {
        let Request::Get(get) = request else { return None };
        self.thread.run(|| {
            let inbound = self.inbound.upgrade()?;
            if !inbound.handler.accepts_direct_read(envelope, get)
                || inbound.connection.close_reason().is_some()
            {
                return None;
            }
            let in_flight = inbound.in_flight[Channel::Request as usize].clone();
            let permits = (in_flight.try_acquire_owned().ok()?, inbound.requests.begin(0)?);
            let channel = &mut Some(Channel::Request);
            Some(match inbound.dispatch_decoded(envelope.clone(), request.clone(), channel) {
                HandlerReply::Ready(reply) => DirectReply::Ready(inbound.handler.epoch(), reply),
                HandlerReply::Deferred(reply) => DirectReply::Spawned(tokio::spawn(async move {
                    let reply = reply.await;
                    drop(permits);
                    (inbound.handler.epoch(), reply)
                })),
            })
        })
    }
}

/// The queues that a node has opened and that its gateway has not taken yet.
#[derive(Default)]
pub(crate) struct OfferedQueues(Mutex<BTreeMap<[u8; 16], InProcessQueues>>);

impl OfferedQueues {
    /// Returns the queues of a connection if its other end is in this process.
    pub(crate) fn take(&self, connection: &quinn::Connection) -> Option<InProcessQueues> {
        self.0.lock().remove(&session_name(connection))
    }
}

fn session_name(connection: &quinn::Connection) -> [u8; 16] {
    let mut name = [0; 16];
    let exported = connection.export_keying_material(&mut name, b"atoll in-process", b"");
    exported.expect("the handshake is complete and the output is short");
    name
}

impl InboundConnection {
    /// Opens the queues, and serves them in the background until the connection closes.
    pub(super) fn offer_queues(self: Arc<Self>, offered: Arc<OfferedQueues>) {
        let ((requests, incoming), (outgoing, replies)) =
            (mpsc::channel(BATCHES_MAX), mpsc::channel(BATCHES_MAX));
        let name = session_name(&self.connection);
        let direct =
            DirectCaller { inbound: Arc::downgrade(&self), thread: ThreadContext::current() };
        offered.0.lock().insert(name, InProcessQueues { requests, replies, direct });
        let (queue, queued) = mpsc::channel(QUEUE_FRAMES_MAX);
        tokio::spawn(forward_batches(queued, outgoing));
        tokio::spawn(async move {
            tokio::select! { biased;
                _ = self.connection.closed() => {}
                () = self.serve_queues(incoming, queue) => {}
            }
            offered.0.lock().remove(&name);
        });
    }

    async fn serve_queues(
        &self,
        mut incoming: mpsc::Receiver<Vec<(EncodedFrame, ())>>,
        queue: mpsc::Sender<(u64, Epoch, Reply)>,
    ) {
        while let Some(batch) = incoming.recv().await {
            for ([head, tail], ()) in batch {
                let bytes = if tail.is_empty() { head } else { [head, tail].concat().into() };
                let frame = match Frame::parse(&bytes) {
                    Ok(frame) => frame,
                    Err(error) => return self.close_malformed(error),
                };
                let permit =
                    self.in_flight[Channel::Request as usize].clone().acquire_owned().await;
                let memory = self.connection_permit.reserve_request(frame.length()).await;
                let id = frame.id;
                let Some(running) = self.requests.begin(id) else { return };
                // If the queue has closed, no caller is waiting.
                match self.dispatch(&frame, &mut Some(Channel::Request)) {
                    HandlerReply::Ready(reply) => {
                        drop(queue.send((id, self.handler.epoch(), reply)).await);
                    }
                    HandlerReply::Deferred(reply) => {
                        let (handler, queue) = (self.handler.clone(), queue.clone());
                        tokio::spawn(async move {
                            let reply = reply.await;
                            drop(queue.send((id, handler.epoch(), reply)).await);
                            drop((permit, memory, running));
                        });
                    }
                }
            }
        }
    }
}
