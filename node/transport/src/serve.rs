//! Inbound connections, from the first packet to the replies.
//!
//! After mutual TLS, a connection needs a permit ([`admission`](crate::admission)) and must send a
//! hello promptly. It is closed when its certificate expires or is no longer trusted. Each
//! channel starts with a hello. Each request names a role, which must be in the certificate and
//! allowed to send that kind of request.
//!
//! In-flight requests are limited by count per channel and by bytes per certificate. At the limit,
//! the server stops reading, and QUIC flow control blocks the sender. Other channels continue, so a
//! peer with a request backlog still gets replies to its pings.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use atoll_ring::{Epoch, NodeId};
use atoll_wire::{
    AccessControl, CaId, Channel, Envelope, ErrorCode, Failure, Frame, FrameError, HelloReply,
    MessageKind, PROTOCOL, Reply, Request, WriteEffect,
    frame::{EncodedFrame, FramePrefix, encode_reply},
    limits::TIMEOUT_MS_MAX,
    messages::Effect,
};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch},
    task::{JoinHandle, JoinSet},
    time::Instant,
};

use crate::{
    Caller, CertificateHolder, Handler, HandlerReply,
    address_book::AddressBook,
    admission::{
        CONNECTIONS_MAX, ConnectionLimiter, ConnectionPermit, HANDSHAKES_MAX, Handshakes,
        PeerClass, ReplyPermit, RequestPermit,
    },
    channel::{
        FrameReadError, FrameReader, QUEUE_FRAMES_MAX, forward_batches, {self},
    },
    drain::DrainedConnection,
    endpoints::Endpoints,
    identity,
    inbound_trust::{InboundTrust, InboundTrustEntry},
    link::{NodeConnections, REVOKED, UNTRUSTED, close_when_invalid},
    relay,
    streams::{LargeFrames, prioritize_channel, send_on_new_stream},
    threads,
    threads::ThreadContext,
    tls::{DIAL_TIMEOUT, gateway},
    traffic::PeerTraffic,
    transit::TransitMeter,
    trust::{PeerChain, Side, Trust},
};

/// Maximum number of in-flight requests per channel class on one connection.
pub const IN_FLIGHT_MAX: usize = 1024;

/// Maximum number of requests on dedicated streams that one connection may have in transfer or in
/// flight. It is low because each may be as large as its kind allows.
pub const LARGE_IN_FLIGHT_MAX: usize = 64;

/// The timeout for the handshake, and again for the first hello. The dialing side gives up after
/// the same time.
pub const HELLO_TIMEOUT: Duration = DIAL_TIMEOUT;

/// The timeout for receiving a request on a dedicated stream. It equals the maximum request
/// timeout, after which no caller is waiting.
pub const RECEIVE_TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// Accepts connections until the endpoint is closed.
pub(crate) async fn accept(
    endpoint: Endpoints,
    handler: Arc<dyn Handler>,
    trust: watch::Receiver<Arc<Trust>>,
    book: Arc<AddressBook>,
    inbound_trust: Arc<InboundTrust>,
    traffic: Arc<PeerTraffic>,
    offered: Arc<OfferedQueues>,
) {
    let listener = Arc::new(Listener {
        book,
        trust,
        inbound_trust,
        handler,
        limiter: ConnectionLimiter::new(),
        handshakes: Mutex::default(),
        node_connections: NodeConnections::default(),
        traffic,
        endpoint,
        offered,
    });
    let mut others = JoinSet::new();
    for thread in 1..=listener.endpoint.request_threads() {
        others.spawn_on(listener.clone().accept(thread), &threads::runtime(thread));
    }
    listener.accept(0).await;
}

/// Maximum number of connections in the QUIC endpoint: admitted ones, pending handshakes, and as
/// many again that are draining. Further connection attempts are ignored, and legitimate clients
/// retransmit.
const OPEN_CONNECTIONS_MAX: usize = CONNECTIONS_MAX + 2 * HANDSHAKES_MAX;

/// Accepts QUIC connections, completes the TLS handshake and enforces connection limits.
struct Listener {
    book: Arc<AddressBook>,
    trust: watch::Receiver<Arc<Trust>>,
    inbound_trust: Arc<InboundTrust>,
    handler: Arc<dyn Handler>,
    limiter: Arc<ConnectionLimiter>,
    handshakes: Mutex<Handshakes>,
    node_connections: NodeConnections,
    traffic: Arc<PeerTraffic>,
    endpoint: Endpoints,
    offered: Arc<OfferedQueues>,
}

impl Listener {
    async fn accept(self: Arc<Self>, thread: usize) {
        while let Some(incoming) = self.endpoint.accept(thread).await {
            if self.endpoint.open_connections() >= OPEN_CONNECTIONS_MAX {
                incoming.ignore();
            } else if self.handshakes.lock().needs_address_validation()
                && !incoming.remote_address_validated()
            {
                let _ = incoming.retry(); // Fails only if the address is already validated.
            } else {
                self.start_handshake(incoming);
            }
        }
    }

    fn start_handshake(self: &Arc<Self>, incoming: quinn::Incoming) {
        let mut handshakes = self.handshakes.lock(); // Hold the lock until the task is registered.
        let handshake_id = handshakes.next_id(incoming.remote_address().ip());
        let listener = self.clone();
        let task = tokio::spawn(async move {
            let handshake = tokio::time::timeout(HELLO_TIMEOUT, incoming.into_future()).await;
            listener.handshakes.lock().remove(handshake_id);
            match handshake {
                Ok(Ok(connection)) => listener.admit(connection).await,
                Ok(Err(error)) => tracing::debug!(%error, "handshake failed"),
                Err(_) => tracing::debug!("handshake timed out"),
            }
        });
        handshakes.insert(handshake_id, task.abort_handle());
    }

    async fn admit(self: Arc<Self>, connection: quinn::Connection) {
        let chain = match PeerChain::verify(&connection, Side::Dialing, self.trust.clone()) {
            Ok(chain) => chain,
            Err(error) => {
                let reason = format!("the certificate is not trusted: {error}");
                return connection.close(UNTRUSTED.into(), reason.as_bytes());
            }
        };
        let mut holder = CertificateHolder::from_chain(&chain);
        if gateway::is_gateway(&connection) {
            holder = holder.and_then(|node| node.of_embedded_gateway(chain.leaf()));
        }
        let Some(holder) = holder else {
            connection.close(2u32.into(), b"the certificate does not name a valid user or node");
            return;
        };
        let access = self.handler.access();
        if holder.is_revoked(&access.borrow()) {
            self.handler.on_rejected(&holder, connection.remote_address(), "certificate revoked");
            connection.close(REVOKED.into(), b"certificate revoked");
            return;
        }
        let class = PeerClass::from_roles(holder.roles);
        let Some(requests) = self.handler.drain().admit(&connection, class) else { return };
        self.handler.on_connected(&holder);
        let connection_permit = match self.limiter.admit(holder.id, holder.roles) {
            Ok(connection_permit) => connection_permit,
            Err(limit_error) => {
                tracing::debug!(%limit_error, peer = %connection.remote_address(), "connection rejected");
                connection.close(5u32.into(), limit_error.to_string().as_bytes());
                return;
            }
        };
        let (receive_window, send_window) = connection_permit.windows();
        connection.set_receive_window(receive_window.into());
        connection.set_send_window(send_window);
        let inbound = Arc::new(InboundConnection {
            listener: self.clone(),
            connection,
            handler: self.handler.clone(),
            certificate: chain.leaf().clone(),
            holder: Arc::new(holder),
            connection_permit,
            signed_by: chain.verified.ca,
            trust_entry: Mutex::default(),
            requests,
            relays: Semaphore::new(1),
            node: OnceLock::new(),
            protocol: OnceLock::new(),
            transit: Mutex::new(TransitMeter::new(Instant::now())),
            large_frames: LargeFrames::default(),
            hello_received: Semaphore::new(0),
            in_flight: Channel::ALL.map(|_| Arc::new(Semaphore::new(IN_FLIGHT_MAX))),
        });
        if inbound.holder.host == Some(self.handler.node()) {
            inbound.clone().offer_queues();
        }
        inbound.run(chain, access).await;
    }
}

/// An admitted inbound connection.
struct InboundConnection {
    listener: Arc<Listener>,
    connection: quinn::Connection,
    handler: Arc<dyn Handler>,
    certificate: CertificateDer<'static>,
    holder: Arc<CertificateHolder>,
    connection_permit: ConnectionPermit,
    signed_by: CaId,
    /// Set from the first hello until the connection closes.
    trust_entry: Mutex<Option<InboundTrustEntry>>,
    requests: Arc<DrainedConnection>,
    /// Allows one relay at a time, because each needs a socket.
    relays: Semaphore,
    node: OnceLock<NodeId>,
    /// The protocol version in the caller's hello.
    protocol: OnceLock<u16>,
    transit: Mutex<TransitMeter>,
    /// Closed when the first valid hello arrives.
    hello_received: Semaphore,
    in_flight: [Arc<Semaphore>; 3],
    large_frames: LargeFrames,
}

/// The permits that a reply holds until QUIC has accepted it.
struct ReplyGuard {
    _permit: Option<OwnedSemaphorePermit>,
    _memory: ReplyPermit,
}

impl InboundConnection {
    /// Serves the connection until it closes or its certificate expires.
    async fn run(self: Arc<Self>, chain: PeerChain, access: watch::Receiver<Arc<AccessControl>>) {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().serve_large_requests());
        tasks.spawn(close_when_invalid(
            self.connection.clone(),
            chain.verified.validity.until,
            chain,
        ));
        tasks.spawn(self.clone().close_when_revoked(access));
        let inbound = self.clone();
        tasks.spawn(async move {
            if tokio::time::timeout(HELLO_TIMEOUT, inbound.wait_for_hello()).await.is_err() {
                inbound.connection.close(6u32.into(), b"no hello");
            }
        });
        while let Ok((send, receive)) = self.connection.accept_bi().await {
            tokio::spawn(self.clone().serve_channel(send, FrameReader::for_channel(receive)));
        }
        // A request that is still being handled keeps `self` alive.
        self.trust_entry.lock().take();
    }

    async fn close_when_revoked(self: Arc<Self>, mut access: watch::Receiver<Arc<AccessControl>>) {
        let is_revoked = |access: &Arc<AccessControl>| self.holder.is_revoked(access);
        if access.wait_for(is_revoked).await.is_err() {
            return; // The access control state is no longer published.
        }
        let reason = "certificate revoked";
        self.handler.on_rejected(&self.holder, self.connection.remote_address(), reason);
        self.connection.close(REVOKED.into(), reason.as_bytes());
    }

    async fn wait_for_hello(&self) {
        // Returns an error once the semaphore is closed.
        let _ = self.hello_received.acquire().await;
    }

    /// Serves one channel until it ends.
    async fn serve_channel(self: Arc<Self>, send: quinn::SendStream, mut reader: FrameReader) {
        if reader.starts_with(&relay::PREFACE).await {
            return self.serve_relay(send, reader.into_stream()).await;
        }
        prioritize_channel(&send);
        let (queue, frames) = mpsc::channel(QUEUE_FRAMES_MAX);
        tokio::spawn(channel::write(send, frames));
        let mut channel_class = None;
        loop {
            if channel_class != Some(Channel::Control) {
                self.connection_permit.wait_for_reply_capacity().await;
            }
            let frame = match reader.next().await {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(FrameReadError::Frame(error)) => return self.close_malformed(error),
                Err(FrameReadError::Stream(_) | FrameReadError::Truncated) => return,
            };
            let permit = match channel_class {
                Some(channel) => {
                    let permit = self.in_flight[channel as usize].clone().acquire_owned();
                    Some(permit.await.expect("never closed"))
                }
                None => None, // Before the hello, requests are answered immediately.
            };
            let memory = self.connection_permit.reserve_request(frame.length()).await;
            let (kind, id) = (frame.kind, frame.id);
            let Some(running) = self.requests.begin(id) else { return };
            match self.dispatch(&frame, &mut channel_class) {
                HandlerReply::Ready(reply) => {
                    drop(running);
                    let (reply, reply_memory) = self.encode(kind, id, reply);
                    let guard = ReplyGuard { _permit: permit, _memory: reply_memory };
                    drop((frame, memory));
                    if channel::is_large(&reply) {
                        // Use a separate task, so that later requests on this channel do not wait
                        // for the transfer.
                        tokio::spawn(self.clone().reply_on_new_stream(channel_class, reply, guard));
                    } else {
                        // If the channel has closed, no caller is waiting.
                        let _ = queue.send((reply, guard)).await;
                    }
                }
                HandlerReply::Deferred(reply) => {
                    let (inbound, queue) = (self.clone(), queue.clone());
                    tokio::spawn(async move {
                        let reply = reply.await;
                        drop(running);
                        let (reply, reply_memory) = inbound.encode(kind, id, reply);
                        let guard = ReplyGuard { _permit: permit, _memory: reply_memory };
                        drop((frame, memory));
                        if channel::is_large(&reply) {
                            Box::pin(inbound.reply_on_new_stream(channel_class, reply, guard))
                                .await;
                        } else {
                            let _ = queue.send((reply, guard)).await;
                        }
                    });
                }
            }
        }
    }

    /// Serves a relay. A drain waits for it as for a request, because it may carry requests.
    async fn serve_relay(&self, send: quinn::SendStream, receive: quinn::RecvStream) {
        let Some(_running) = self.requests.begin(0) else { return };
        if !self.hello_received.is_closed() {
            return;
        }
        let _permit = self.relays.acquire().await;
        if let Err(error) =
            relay::serve(&*self.handler, self.listener.book.faults(), send, receive).await
        {
            tracing::warn!(%error, "cannot open a socket to relay a client's connections");
        }
    }

    async fn reply_on_new_stream(
        self: Arc<Self>,
        channel: Option<Channel>,
        reply: EncodedFrame,
        guard: ReplyGuard,
    ) {
        let channel = channel.unwrap_or(Channel::Bulk);
        let _ = self.large_frames.send(&self.connection, channel, reply, guard).await;
    }

    /// Serves requests that are too large for a channel. Their replies are small but also use
    /// dedicated streams, because the requests belong to no channel.
    ///
    /// The permit is acquired before the stream is read. Reading a stream lets the peer open
    /// another, so requests that waited in memory for a permit would be unbounded.
    async fn serve_large_requests(self: Arc<Self>) {
        self.wait_for_hello().await;
        let in_flight = Arc::new(Semaphore::new(LARGE_IN_FLIGHT_MAX));
        loop {
            let permit = in_flight.clone().acquire_owned().await.expect("never closed");
            let Ok(stream) = self.connection.accept_uni().await else { return };
            let inbound = self.clone();
            tokio::spawn(async move {
                inbound.serve_large_request(FrameReader::for_single_frame(stream)).await;
                drop(permit);
            });
        }
    }

    async fn serve_large_request(&self, mut reader: FrameReader) {
        let (prefix, received) =
            match tokio::time::timeout(RECEIVE_TIMEOUT, self.receive_large_request(&mut reader))
                .await
            {
                Ok(Ok(Some(received))) => received,
                Ok(Err(FrameReadError::Frame(error))) => return self.close_malformed(error),
                // A cancelled caller leaves its stream incomplete.
                Ok(Ok(None) | Err(FrameReadError::Stream(_) | FrameReadError::Truncated)) => return,
                Err(_) => return tracing::debug!("timed out receiving a request"),
            };
        let Some(running) = self.requests.begin(prefix.id) else { return };
        let reply = match &received {
            LargeRequest::Refused(refusal) => Reply::Failed(refusal.clone()),
            LargeRequest::Frame { frame, .. } => {
                self.dispatch(frame, &mut Some(Channel::Bulk)).wait().await
            }
        };
        drop(running);
        let (reply, memory) = self.encode(prefix.kind, prefix.id, reply);
        let _ = send_on_new_stream(&self.connection, Channel::Request, reply).await;
        drop((received, memory));
    }

    /// Reads a large request. If its prefix shows that the certificate may not send this kind, the
    /// body is discarded without buffering.
    async fn receive_large_request(
        &self,
        reader: &mut FrameReader,
    ) -> Result<Option<(FramePrefix, LargeRequest)>, FrameReadError> {
        let Some(prefix) = reader.prefix().await? else { return Ok(None) };
        if prefix.reply {
            return Err(FrameError::Direction.into());
        }
        if !self.holder.roles.may_send(prefix.kind) {
            reader.discard().await;
            let detail =
                format!("the certificate is not permitted to send {:?} requests", prefix.kind);
            let refusal = Failure::refused(ErrorCode::NotPermitted, detail);
            return Ok(Some((prefix, LargeRequest::Refused(Box::new(refusal)))));
        }
        let Ok(memory) = self.connection_permit.reserve_unread_request(prefix.length).await else {
            reader.discard().await;
            let detail = "the node has no memory for the request; send fewer requests at a time";
            let refusal = Failure::refused(ErrorCode::Overloaded, detail);
            let refusal = Failure { retry_after_ms: RETRY_AFTER_MS, ..refusal };
            return Ok(Some((prefix, LargeRequest::Refused(Box::new(refusal)))));
        };
        let frame = reader.next().await?;
        Ok(frame.map(|frame| (prefix, LargeRequest::Frame { frame, _memory: memory })))
    }

    /// Closes a connection after a framing error, from which the stream cannot recover.
    fn close_malformed(&self, error: FrameError) {
        tracing::warn!(%error, peer = %self.connection.remote_address(), "closing the connection: the peer sent a malformed frame");
        self.connection.close(3u32.into(), b"malformed frame");
    }

    /// Authorizes and dispatches a request. `channel_class` is set once the channel's hello has
    /// been accepted.
    fn dispatch(&self, frame: &Frame, channel_class: &mut Option<Channel>) -> HandlerReply {
        match frame.request() {
            Ok((envelope, request)) => self.dispatch_decoded(envelope, request, channel_class),
            Err(error) => refuse(ErrorCode::Malformed, error.to_string()),
        }
    }

    fn dispatch_decoded(
        &self,
        mut envelope: Envelope,
        request: Request,
        channel_class: &mut Option<Channel>,
    ) -> HandlerReply {
        let (role, kind) = (envelope.role, request.kind());
        let reason = if !self.holder.roles.contains(role) {
            Some(format!("the certificate does not have the role {role}"))
        } else if !role.may_send(kind) {
            Some(format!("the role {role} may not send {kind:?} requests"))
        } else if !role.may_send_request(&request) {
            Some(format!("the role {role} may not make this change; use an operator's certificate"))
        } else {
            None
        };
        if let Some(reason) = reason {
            self.handler.on_rejected(&self.holder, self.connection.remote_address(), &reason);
            return refuse(ErrorCode::NotPermitted, reason);
        }
        if let Request::Hello(hello) = request {
            let response = self.handle_hello(&hello, role);
            if matches!(response, HandlerReply::Ready(Reply::Welcome(_))) {
                self.trust_entry.lock().get_or_insert_with(|| {
                    self.listener.inbound_trust.add(
                        self.signed_by,
                        &hello.trusted,
                        &self.holder.name,
                    )
                });
                self.hello_received.close();
                channel_class.get_or_insert(hello.channel);
            }
            return response;
        }
        if channel_class.is_none() {
            return refuse(
                ErrorCode::NotPermitted,
                "the first message on a channel must be a hello".into(),
            );
        }
        if envelope.sent_ms != 0 {
            let timeout_ms = envelope.remaining_ms;
            let remaining_ms =
                self.transit.lock().remaining_ms(envelope.sent_ms, timeout_ms, Instant::now());
            // An overloaded thread lets a backlog expire at once. If it served the oldest requests
            // first, the others would grow as old, and all would finish too late.
            let is_backlog = remaining_ms < timeout_ms / 4 * 3 && self.handler.is_overloaded();
            envelope.remaining_ms = if is_backlog { 0 } else { remaining_ms };
        }
        let address = Some(self.connection.remote_address());
        let (holder, node) = (self.holder.clone(), self.node.get().copied());
        let protocol = self.protocol.get().copied().unwrap_or_default();
        let caller = Caller { holder, node, address, protocol };
        self.handler.clone().handle(caller, envelope, request)
    }

    fn handle_hello(&self, hello: &atoll_wire::Hello, role: atoll_wire::Role) -> HandlerReply {
        let local_cluster = self.handler.cluster();
        if hello.cluster.is_some_and(|peer_cluster| peer_cluster != local_cluster.0) {
            return refuse(
                ErrorCode::OtherCluster,
                format!("this node belongs to cluster {local_cluster}"),
            );
        }
        if let Some(node) = hello.node.map(NodeId) {
            if !identity::is_for_node(&self.certificate, node) {
                return refuse(
                    ErrorCode::NotPermitted,
                    format!("the certificate is not valid for {node}"),
                );
            }
            // The other channels report the same node.
            if self.node.set(node).is_ok() {
                if !hello.is_pooled {
                    self.listener.node_connections.add(node, &self.connection);
                }
                self.listener.traffic.track(node, &self.connection);
            }
        }
        self.protocol.get_or_init(|| hello.protocol);
        let addresses = match hello.node.map(NodeId).zip(hello.address.as_ref()) {
            Some(peer) if role == atoll_wire::Role::Node => self.listener.book.on_hello(
                self.handler.node(),
                peer,
                self.connection.remote_address(),
            ),
            Some(_) | None => Vec::new(),
        };
        HandlerReply::Ready(Reply::Welcome(HelloReply {
            node: self.handler.node().0,
            cluster: local_cluster.0,
            role,
            protocol: PROTOCOL,
            addresses,
            request_threads: u8::try_from(threads::request_thread_count()).unwrap_or(u8::MAX),
        }))
    }

    /// Encodes a reply and reserves memory for it. If the budget is exhausted because the peer is
    /// not reading its replies, returns an overload failure instead.
    fn encode(&self, kind: MessageKind, id: u64, reply: Reply) -> (EncodedFrame, ReplyPermit) {
        let epoch = self.handler.epoch();
        let encode_failure = |failure| {
            encode_reply(kind, id, epoch, &Reply::Failed(Box::new(failure)))
                .expect("a failure is within all size limits")
        };
        let reply = encode_reply(kind, id, epoch, &reply).unwrap_or_else(|error| {
            // The request may have been executed even though its reply cannot be encoded.
            let failure = Failure {
                effect: WriteEffect::Unknown,
                ..Failure::refused(ErrorCode::Internal, format!("cannot encode the reply: {error}"))
            };
            encode_failure(failure)
        });
        if let Some(memory) = self.connection_permit.try_reserve_reply(channel::size(&reply)) {
            return (reply, memory);
        }
        let effect = match kind.rules().effect {
            Effect::Reads => WriteEffect::NotApplied,
            Effect::Repeatable | Effect::Once => WriteEffect::Unknown,
        };
        let detail = "too many unread replies; read them, or send fewer requests at a time";
        let failure = Failure {
            effect,
            retry_after_ms: RETRY_AFTER_MS,
            ..Failure::refused(ErrorCode::Overloaded, detail)
        };
        (encode_failure(failure), ReplyPermit::default())
    }
}

/// The result of receiving a request on a dedicated stream.
enum LargeRequest {
    /// The complete frame and its memory reservation.
    Frame { frame: Frame, _memory: Option<RequestPermit> },
    /// The request was rejected based on its prefix.
    Refused(Box<Failure>),
}

/// Enough time for an active reader to drain its pending replies.
const RETRY_AFTER_MS: u32 = 100;

fn refuse(code: ErrorCode, detail: String) -> HandlerReply {
    Failure::refused(code, detail).into()
}

// Passes the requests of an embedded gateway to its own node without a socket.
//
// The gateway still opens a QUIC connection, which authenticates it and ends at a drain or a
// revocation. Both ends derive a name from the TLS session (RFC 5705), under which the node offers
// two replacements for the request channel. Both have its checks and its limit on requests in
// flight. A direct call has no frame, and therefore reserves no memory for one.
//
// - A read that needs only the local replica is a [direct call](DirectCaller) of the handler.
// - Any other request waits for the disk or for other nodes, whose events arrive on the node's
//   threads. It crosses to that thread through a queue, in a batch that shares one wake-up.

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
    fn offer_queues(self: Arc<Self>) {
        let ((requests, incoming), (outgoing, replies)) =
            (mpsc::channel(BATCHES_MAX), mpsc::channel(BATCHES_MAX));
        let name = session_name(&self.connection);
        let direct =
            DirectCaller { inbound: Arc::downgrade(&self), thread: ThreadContext::current() };
        self.listener.offered.0.lock().insert(name, InProcessQueues { requests, replies, direct });
        let (queue, queued) = mpsc::channel(QUEUE_FRAMES_MAX);
        tokio::spawn(forward_batches(queued, outgoing));
        tokio::spawn(async move {
            tokio::select! { biased;
                _ = self.connection.closed() => {}
                () = self.serve_queues(incoming, queue) => {}
            }
            self.listener.offered.0.lock().remove(&name);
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
