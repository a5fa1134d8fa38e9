//! An outbound connection.
//!
//! A link has one channel per traffic class and one table of pending requests. Request IDs are
//! scoped to the connection, so a reply that is too large for a channel can arrive on a dedicated
//! stream. When the connection closes, pending and later requests fail with the reason.
//!
//! When the peer [drains](crate::drain), only later requests fail, and the link closes itself after
//! the last reply.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use atoll_ring::{Address, ClusterId, Epoch, NodeId};
use atoll_wire::{
    AccessControl, BucketId, Channel, Envelope, Hello, PROTOCOL, Reply, Request, Role,
    frame::{EncodedFrame, encode_request},
    messages::Admission,
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::Instant,
};

use crate::{
    CallError, CertificateHolder, DialError, DownReason,
    address_book::AddressBook,
    channel::{self, FrameReadError, FrameReader, QUEUE_FRAMES_MAX},
    drain::{DRAINING, highest_dispatched},
    relay::Relay,
    serve::{DirectCaller, DirectReply, InProcessQueues},
    streams::{LargeFrames, prioritize_channel},
    tls::{IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL, hello_error},
    trust::{PeerChain, Side, Trust},
    validity::Validity,
};

mod pending;
mod pool;

use pending::{CallResult, PendingReply, PendingRequests};

/// A connection with all channels open.
pub struct Link {
    guard: ConnectionGuard,
    channels: [mpsc::Sender<(EncodedFrame, ())>; 3],
    pending: Arc<PendingRequests>,
    large_frames: LargeFrames,
    next_id: AtomicU64,
    /// The hello of the first channel.
    hello: EncodedFrame,
    node: NodeId,
    cluster: ClusterId,
    /// The peer's protocol version.
    peer_protocol: u16,
    /// The time at which the handshake was complete.
    established: Instant,
    expires: SystemTime,
    /// The identity in the peer's certificate.
    holder: Option<CertificateHolder>,
    /// The relay that carries the connection, if any.
    relay: Option<Arc<Relay>>,
    address: Address,
    /// The number of the peer's request threads.
    peer_threads: u8,
    pool: Option<Box<pool::ConnectionPool>>,
    /// Set if the peer is a node in this process.
    direct: Option<DirectCaller>,
}

/// The close code for an expired certificate.
pub(crate) const EXPIRED: u32 = 4;

/// The close code for a revoked certificate.
pub(crate) const REVOKED: u32 = 7;

/// The close code for a certificate whose CA is not trusted.
pub(crate) const UNTRUSTED: u32 = 20;

/// The reason why a connection closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CloseReason {
    /// The peer has restarted and responded with a stateless reset.
    #[error("the peer was restarted")]
    Reset,
    /// Nothing was received within the idle timeout.
    #[error("idle timeout: no packets received for {} s", crate::tls::IDLE_TIMEOUT.as_secs())]
    IdleTimeout,
    /// The peer closed the connection.
    #[error("closed by the peer")]
    ByPeer,
    /// The peer is stopping. It accepts no further requests, but answers the pending ones.
    #[error("{DRAINING}")]
    Draining,
    /// This side closed the connection.
    #[error("closed locally")]
    Local,
    /// The certificate of one side has expired since the handshake.
    #[error("a certificate of this connection has expired")]
    Expired,
    /// The certificate was revoked.
    #[error("the certificate was revoked; request a new one from the cluster's operator")]
    Revoked,
    /// The peer has removed the CA of the local certificate from its bundle.
    #[error("the peer no longer trusts the CA of this certificate; request a new one")]
    Untrusted,
    /// Any other reason.
    #[error("{0}")]
    Other(String),
}

impl From<quinn::ConnectionError> for CloseReason {
    fn from(error: quinn::ConnectionError) -> Self {
        match error {
            _ if highest_dispatched(&error).is_some() => CloseReason::Draining,
            quinn::ConnectionError::Reset => CloseReason::Reset,
            quinn::ConnectionError::TimedOut => CloseReason::IdleTimeout,
            quinn::ConnectionError::ApplicationClosed(close) => {
                match close.error_code.into_inner().try_into() {
                    Ok(EXPIRED) => CloseReason::Expired,
                    Ok(REVOKED) => CloseReason::Revoked,
                    Ok(UNTRUSTED) => CloseReason::Untrusted,
                    _ => CloseReason::ByPeer,
                }
            }
            quinn::ConnectionError::ConnectionClosed(_) => CloseReason::ByPeer,
            quinn::ConnectionError::LocallyClosed => CloseReason::Local,
            quinn::ConnectionError::VersionMismatch
            | quinn::ConnectionError::TransportError(_)
            | quinn::ConnectionError::CidsExhausted => CloseReason::Other(error.to_string()),
        }
    }
}

impl Link {
    /// Opens all channels and completes the hello exchange on each. `expires` is the expiry time of
    /// the local certificate.
    pub(crate) async fn open(
        connection: quinn::Connection,
        role: Role,
        me: Option<NodeId>,
        is_pooled: bool,
        expires: SystemTime,
        trust: watch::Receiver<Arc<Trust>>,
        book: &AddressBook,
    ) -> Result<Self, DialError> {
        let established = Instant::now();
        let trusted = trust.borrow().ids();
        let chain = PeerChain::verify(&connection, Side::Listening, trust).map_err(|error| {
            DialError::Handshake(format!("the node's certificate is not trusted: {error}"))
        })?;
        let holder = CertificateHolder::from_chain(&chain);
        let expires = expires.min(chain.verified.validity.until);
        let pending = Arc::new(PendingRequests::default());
        let mut tasks = JoinSet::new();
        tasks.spawn(read_large_replies(connection.clone(), pending.clone()));
        // From here on, the guard closes the connection and aborts its tasks on failure or
        // cancellation.
        let mut guard = ConnectionGuard { connection, tasks };
        let mut channels = Vec::with_capacity(Channel::ALL.len());
        let next_id = AtomicU64::new(1);
        let (mut first_hello, mut hello_reply) = (None, None);
        let readers = Arc::new(AtomicUsize::new(0));
        for channel in Channel::ALL {
            let (send, receive) = guard.connection.open_bi().await.map_err(hello_error)?;
            prioritize_channel(&send);
            let (queue, frames) = mpsc::channel(QUEUE_FRAMES_MAX);
            guard.tasks.spawn(async move {
                // A write error ends the stream, and the reader below reports the reason.
                let _ = channel::write(send, frames).await;
            });
            readers.fetch_add(1, Ordering::SeqCst);
            guard.tasks.spawn(read_replies(
                FrameReader::for_channel(receive),
                guard.connection.clone(),
                pending.clone(),
                readers.clone(),
            ));
            let hello = Hello {
                channel,
                node: me.map(|node| node.0),
                cluster: None,
                protocol: PROTOCOL,
                address: me.filter(|_| channel == Channel::Control).and_then(|_| book.advertised()),
                trusted: trusted.clone(),
                is_pooled,
            };
            let envelope = Envelope::plain(role, BucketId([0; 16]));
            let id = next_id.fetch_add(1, Ordering::Relaxed);
            let frame = encode_request(id, &envelope, &Request::Hello(hello))
                .expect("a hello is within all size limits");
            let reply = pending.register(id).map_err(|error| match error {
                CallError::Down(DownReason::Draining) => DialError::Draining,
                CallError::Down(DownReason::Revoked(_)) => DialError::Revoked,
                _ => DialError::Refused(error.to_string()),
            })?;
            first_hello.get_or_insert_with(|| frame.clone());
            let _ = queue.try_send((frame, ()));
            match reply.receive().await {
                Ok((_, Reply::Welcome(welcome))) => {
                    let node = Some(NodeId(welcome.node))
                        .filter(|node| crate::identity::is_for_node(chain.leaf(), *node));
                    book.on_reply(node, guard.connection.remote_address(), &welcome.addresses);
                    hello_reply = Some(welcome);
                }
                Ok((_, Reply::Failed(failure))) => {
                    return Err(DialError::Refused(failure.to_string()));
                }
                Ok(_) => return Err(DialError::Refused("unexpected reply to the hello".into())),
                Err(CallError::Lost(DownReason::Revoked(_))) => return Err(DialError::Revoked),
                Err(lost) => {
                    // Prefer the peer's reason, such as an expired certificate, if it gave one.
                    return Err(match guard.connection.close_reason() {
                        None | Some(quinn::ConnectionError::LocallyClosed) => {
                            DialError::Refused(lost.to_string())
                        }
                        Some(reason) => hello_error(reason),
                    });
                }
            }
            channels.push(queue);
        }
        let hello_reply = hello_reply.expect("there is at least one channel");
        // Start this only now, so that the peer rejects an already expired certificate with its own
        // reason.
        guard.tasks.spawn(close_when_invalid(guard.connection.clone(), expires, chain));
        guard.tasks.spawn(close_when_drained(guard.connection.clone(), pending.clone()));
        Ok(Link {
            address: guard.connection.remote_address().into(),
            guard,
            channels: channels.try_into().expect("one queue per channel"),
            pending,
            large_frames: LargeFrames::default(),
            next_id,
            hello: first_hello.expect("there is at least one channel"),
            node: NodeId(hello_reply.node),
            cluster: ClusterId(hello_reply.cluster),
            peer_protocol: hello_reply.protocol,
            established,
            expires,
            holder,
            relay: None,
            peer_threads: hello_reply.request_threads,
            pool: None,
            direct: None,
        })
    }

    /// Replaces the request channel by queues to a node in this process.
    pub(crate) fn use_queues(
        &mut self,
        InProcessQueues { requests, mut replies, direct }: InProcessQueues,
    ) {
        self.direct = Some(direct);
        let ((queue, frames), pending) = (mpsc::channel(QUEUE_FRAMES_MAX), self.pending.clone());
        let stream = std::mem::replace(&mut self.channels[Channel::Request as usize], queue);
        self.guard.tasks.spawn(channel::forward_batches(frames, requests));
        self.guard.tasks.spawn(async move {
            while let Some(batch) = replies.recv().await {
                for (id, epoch, reply) in batch {
                    pending.deliver(id, || Ok((epoch, reply)));
                }
            }
            drop(stream); // The end of the unused stream closes the link.
        });
    }

    /// Records the address or name through which the peer was found.
    pub(crate) fn dialed_as(mut self, address: Address) -> Self {
        self.address = address;
        self
    }

    /// Returns the address or name through which the peer was found.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Returns the earlier expiry time of the two certificates. The connection closes at that time.
    pub fn expires(&self) -> SystemTime {
        self.expires
    }

    /// Records the relay that carries the connection.
    pub(crate) fn relayed_by(mut self, relay: Arc<Relay>) -> Self {
        self.relay = Some(relay);
        self
    }

    pub(crate) fn connection(&self) -> &quinn::Connection {
        &self.guard.connection
    }

    /// Returns true if the peer's certificate is revoked or has no name by which to revoke it.
    pub fn is_revoked(&self, access: &AccessControl) -> bool {
        self.holder.as_ref().is_none_or(|holder| holder.is_revoked(access))
    }

    /// Waits until the peer's certificate is revoked.
    pub(crate) async fn revoked(&self, access: Option<watch::Receiver<Arc<AccessControl>>>) {
        let is_revoked = |access: &Arc<AccessControl>| self.is_revoked(access);
        let was_revoked = match access {
            Some(mut access) => access.wait_for(is_revoked).await.is_ok(),
            None => false,
        };
        if !was_revoked {
            std::future::pending().await
        }
    }

    /// Returns the node ID that the peer reported. It was verified against the certificate only if
    /// a specific node was expected.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns the smoothed round-trip time (RFC 9002, section 5.3), which includes queueing.
    pub fn round_trip_time(&self) -> Duration {
        self.guard.connection.rtt()
    }

    /// Returns the shortest round trip since the connection was opened.
    pub fn min_round_trip_time(&self) -> Duration {
        self.guard.connection.stats().path.min_rtt
    }

    /// Returns the peer's cluster ID.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Sends a request and waits for its reply. Dropping the future discards the reply but does not
    /// cancel the request.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call(
        &self,
        channel: Channel,
        envelope: &Envelope,
        request: &Request,
    ) -> Result<(Epoch, Reply), CallError> {
        if let Some(direct) = &self.direct
            && channel == Channel::Request
            && self.pending.is_open()
            && let Some(reply) = direct.try_call(envelope, request)
        {
            return self.pending.note_draining(match reply {
                DirectReply::Ready(epoch, reply) => Ok((epoch, reply)),
                DirectReply::Spawned(task) => {
                    task.await.map_err(|_| CallError::Lost("the node has stopped".into()))
                }
            });
        }
        let pool = self.pool.as_ref().filter(|_| channel == Channel::Request);
        let selected = pool.map(|pool| pool.select(self));
        if let Some(pooled) = selected.as_ref().and_then(|selected| selected.link.as_ref()) {
            let result = pooled.send(channel, envelope, request).await;
            if !matches!(result, Err(CallError::Down(_))) {
                return result;
            }
        }
        let Some(relay) = &self.relay else { return self.send(channel, envelope, request).await };
        // An entry in the carrier's table keeps a draining carrier open, and fails when it closes.
        let carrier = relay.carrier();
        let entry = carrier.pending.register(carrier.next_id.fetch_add(1, Ordering::Relaxed))?;
        Box::pin(async {
            tokio::select! { biased;
                result = self.send(channel, envelope, request) => result,
                _ = entry.receive() => {
                    Err(CallError::Lost(DownReason::Other(format!("the relay through {} has closed", carrier.node))))
                }
            }
        })
        .await
    }

    async fn send(&self, channel: Channel, envelope: &Envelope, request: &Request) -> CallResult {
        request.check_supported(self.peer_protocol)?;
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = if let Admission::Client(_) = request.admission() {
            let sent_ms = crate::transit::sent_ms(self.established.elapsed());
            encode_request(id, &Envelope { sent_ms, ..envelope.clone() }, request)?
        } else {
            encode_request(id, envelope, request)?
        };
        let reply = self.pending.register(id)?;
        if channel::is_large(&frame) {
            return Box::pin(self.send_large(channel, envelope.operation, frame, reply)).await;
        }
        self.channels[channel as usize].try_send((frame, ())).map_err(|e| match e {
            mpsc::error::TrySendError::Full(_) => CallError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => CallError::Down("channel closed".into()),
        })?;
        reply.receive().await
    }

    async fn send_large(
        &self,
        channel: Channel,
        operation: u128,
        frame: EncodedFrame,
        reply: PendingReply,
    ) -> CallResult {
        let (connection, tracked) = (self.connection(), self.large_frames.track(operation));
        let transfer = self.large_frames.send(connection, channel, frame, ());
        let reply = reply.receive();
        tokio::pin!(reply);
        let sent = tokio::select! { biased;
            result = &mut reply => return result,
            sent = tracked.observe(connection, transfer) => sent,
        };
        match sent {
            // A draining node states whether it has dispatched the request.
            Ok(()) | Err(CloseReason::Draining) => reply.await,
            Err(reason) => Err(CallError::Lost(reason.into())),
        }
    }

    /// Returns the last time at which the transfer of a large, unanswered request made progress.
    pub fn last_progress(&self, operation: u128) -> Option<Instant> {
        let in_pool = self.pooled_links().filter_map(|pooled| pooled.last_progress(operation));
        in_pool.max().max(self.large_frames.last_progress(operation))
    }

    /// Waits until the link accepts no further requests, and returns the reason. After
    /// [`CloseReason::Draining`], requests may still be pending, so do not call [`Link::close`].
    pub async fn closed(&self) -> CloseReason {
        let error = tokio::select! { biased;
            () = self.pending.draining() => return CloseReason::Draining,
            error = self.guard.connection.closed() => error,
        };
        match CloseReason::from(error) {
            CloseReason::Local if self.pending.is_silent() => CloseReason::IdleTimeout,
            CloseReason::Local if SystemTime::now() > self.expires => CloseReason::Expired,
            reason => reason,
        }
    }

    /// Closes the connection and its pooled connections.
    pub fn close(&self) {
        self.pooled_links().for_each(|pooled| pooled.close());
        close(&self.guard.connection, 0, b"done");
    }

    /// Returns true if the link accepts requests.
    pub fn is_open(&self) -> bool {
        self.guard.connection.close_reason().is_none()
            && !self.pending.is_draining()
            && self.relay.as_ref().is_none_or(|relay| relay.carrier().is_open())
    }
}

/// Owns a connection and its tasks, and stops both on drop.
struct ConnectionGuard {
    connection: quinn::Connection,
    tasks: JoinSet<()>,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        close(&self.connection, 0, b"done");
    }
}

/// Closes the connection when a certificate expires or the peer's CA is removed, because a new
/// handshake would no longer accept it.
pub(crate) async fn close_when_invalid(
    connection: quinn::Connection,
    expires: SystemTime,
    peer: PeerChain,
) {
    tokio::select! { biased;
        () = Validity::wait_for_expiry(expires) => {
            close(&connection, EXPIRED, b"certificate expired");
        }
        () = peer.wait_for_distrust() => {
            close(&connection, UNTRUSTED, b"the CA is no longer trusted");
        }
    }
}

/// Waits until the peer drains, which it announces by opening a stream, and closes the connection
/// after the last reply.
async fn close_when_drained(connection: quinn::Connection, pending: Arc<PendingRequests>) {
    tokio::select! { biased;
        () = pending.draining() => {}
        Ok(_) = connection.accept_bi() => pending.start_draining(),
    }
    pending.drained().await;
    close(&connection, 0, b"done");
}

/// Closes a connection if it is open. Calling quinn's `close` on a closed connection would
/// overwrite the original reason.
fn close(connection: &quinn::Connection, code: u32, reason: &[u8]) {
    if connection.close_reason().is_none() {
        connection.close(code.into(), reason);
    }
}

/// Delivers the replies of one channel to their callers. When the channel ends, fails all pending
/// requests. `readers` counts the running instances of this function.
async fn read_replies(
    mut reader: FrameReader,
    connection: quinn::Connection,
    pending: Arc<PendingRequests>,
    readers: Arc<AtomicUsize>,
) {
    let error = loop {
        match reader.next().await {
            Ok(Some(frame)) => pending.complete(&frame),
            ended => break ended.err(),
        }
    };
    let is_last = readers.fetch_sub(1, Ordering::SeqCst) == 1;
    match connection.close_reason().as_ref().and_then(highest_dispatched) {
        Some(highest) if is_last => pending.fail_after_drain(highest),
        Some(_) => {} // Another channel may still have replies in its buffer.
        None => fail_link(&connection, &pending, error),
    }
}

/// Receives replies that are too large for a channel, each on a dedicated stream.
async fn read_large_replies(connection: quinn::Connection, pending: Arc<PendingRequests>) {
    while let Ok(stream) = connection.accept_uni().await {
        let pending = pending.clone();
        let connection = connection.clone();
        tokio::spawn(async move {
            let mut reader = FrameReader::for_single_frame(stream);
            match reader.prefix().await {
                // Skip replies with no pending request, so that a server cannot make this side
                // buffer unrequested data.
                Ok(Some(prefix)) if !pending.expects(prefix.id) => return,
                Ok(_) => {}
                Err(error) => return fail_link(&connection, &pending, Some(error)),
            }
            match reader.next().await {
                Ok(Some(frame)) => pending.complete(&frame),
                // A pending request will never get its reply.
                ended => fail_link(&connection, &pending, ended.err()),
            }
        });
    }
}

/// Fails all pending requests and closes the connection if it is still open.
fn fail_link(
    connection: &quinn::Connection,
    pending: &PendingRequests,
    error: Option<FrameReadError>,
) {
    let reason = match (connection.close_reason(), error) {
        // The last reader of a channel fails the requests.
        (Some(reason), _) if highest_dispatched(&reason).is_some() => return,
        (Some(reason), _) => CloseReason::from(reason).into(),
        (None, Some(error)) => DownReason::other(error),
        (None, None) => "the peer closed the channel".into(),
    };
    pending.fail_all(reason);
    close(connection, 1, b"channel closed");
}

// Detection of connections on which the peer has fallen silent.
//
// *Quiet* connections send no QUIC keep-alives. The nodes of a large cluster connect to each other
// this way, so that an idle connection costs no packets. The dialing side checks the connection
// only while it waits for a reply. It also sends the first packet after every pause, which
// restores any NAT or firewall entry that has expired.

/// A link is stalled after two periods of this length, plus two round trips each, without a packet.
const STALL_PERIOD: Duration = Duration::from_millis(250);

impl Link {
    /// Returns the number of datagrams that the link's own connection has received.
    pub(crate) fn datagrams_received(&self) -> u64 {
        self.connection().stats().udp_rx.datagrams
    }

    /// Makes [`DownReason::Replaced`] the reason with which requests are lost.
    pub(crate) fn mark_replaced(&self) {
        self.pooled_links().for_each(|pooled| pooled.mark_replaced());
        self.pending.mark_replaced();
    }

    /// Waits until the peer has left data or a probe unacknowledged for half a second.
    pub(crate) async fn stalled(&self) {
        let frames_sent = || {
            let frames = self.connection().stats().frame_tx;
            frames.stream + frames.ping
        };
        loop {
            let (period, sent) = (STALL_PERIOD + 2 * self.round_trip_time(), frames_sent());
            if !receives_within(self.connection(), period).await
                && frames_sent() != sent
                && !receives_within(self.connection(), period).await
            {
                return;
            }
        }
    }

    /// Makes the link close if the peer is silent for [`IDLE_TIMEOUT`] after a request.
    pub(crate) fn close_on_silence(mut self) -> Self {
        let probe = (self.channels[0].clone(), self.hello.clone());
        let task = watch_requests(self.guard.connection.clone(), self.pending.clone(), probe);
        self.guard.tasks.spawn(task);
        self
    }
}

/// Checks the connection while a reply is outstanding. A repeated hello serves as the keep-alive,
/// because the peer's transport answers it without involving the node.
async fn watch_requests(
    connection: quinn::Connection,
    pending: Arc<PendingRequests>,
    (channel, hello): (mpsc::Sender<(EncodedFrame, ())>, EncodedFrame),
) {
    let mut silent_for = Duration::ZERO;
    while silent_for < IDLE_TIMEOUT {
        while !pending.expects_any() {
            silent_for = Duration::ZERO;
            pending.registered().await;
        }
        if receives_within(&connection, KEEP_ALIVE_INTERVAL).await {
            silent_for = Duration::ZERO;
        } else if pending.expects_any() {
            silent_for += KEEP_ALIVE_INTERVAL;
            let _ = channel.try_send((hello.clone(), ())); // A full queue is being sent anyway.
        }
    }
    if connection.close_reason().is_none() {
        pending.fail_after_silence();
        close(&connection, 0, b"idle timeout");
    }
}

/// Waits for `period` and returns true if a packet has arrived meanwhile.
async fn receives_within(connection: &quinn::Connection, period: Duration) -> bool {
    let before = connection.stats().udp_rx.datagrams;
    tokio::time::sleep(period).await;
    connection.stats().udp_rx.datagrams != before
}

/// The inbound connections of each node.
///
/// The connection of a crashed node would stay open for minutes, and its unsent replies would
/// occupy the memory budget that it shares with the node's next connection.
#[derive(Default)]
pub(crate) struct NodeConnections(Mutex<BTreeMap<NodeId, Vec<quinn::Connection>>>);

impl NodeConnections {
    /// Records a node's new connection, and closes its older ones if they then stay silent.
    pub(crate) fn add(&self, node: NodeId, connection: &quinn::Connection) {
        let mut by_node = self.0.lock();
        let connections = by_node.entry(node).or_default();
        connections.retain(|older| older.close_reason().is_none());
        for older in connections.iter() {
            let (older, newer) = (older.clone(), connection.clone());
            tokio::spawn(async move {
                // Of two parallel dials, the node may have kept the older connection.
                if !receives_within(&older, IDLE_TIMEOUT).await && newer.close_reason().is_none() {
                    close(&older, 0, b"replaced");
                }
            });
        }
        connections.push(connection.clone());
    }
}
