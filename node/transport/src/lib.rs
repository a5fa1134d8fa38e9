//! The network layer: authenticated request and reply frames over QUIC.
//!
//! [`Transport`] sends a request to a node. It has two interchangeable implementations: [`Peers`]
//! uses QUIC, and [`memory::Network`] simulates a faulty network within one process. [`Handler`] is
//! the receiving side, which a node implements.
//!
//! - [`link`]: one outbound connection, with its channels and pending requests
//! - [`serve`]: inbound connections
//! - [`threads`]: the request threads of a node
//! - [`drain`]: the graceful end of inbound connections
//! - [`relay`]: connections through another node
//! - [`admission`]: limits on connections and memory
//! - [`peers`]: persistent connections with reconnection
//! - [`resolver`]: DNS names
//! - [`tls`]: all QUIC and TLS settings, with their rationale
//! - [`identity`], [`holder`], [`authority`], [`node_issuer`]: certificates
//! - [`renewal`]: certificate reloading in a running node or client
//! - [`https`]: TLS over TCP for the gateways
//! - [`link_faults`]: network fault injection
//!
//! This is the only crate that uses quinn and rustls.

#![expect(clippy::disallowed_methods, reason = "certificates use the local clock")]

use std::{
    future::Future,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use atoll_ring::{Address, ClusterId, Epoch, NodeId};
use atoll_wire::{AccessControl, Channel, Envelope, Failure, Reply, Request};
use derive_more::From;
use tokio::{sync::watch, time::Instant};

mod address_book;
pub mod admission;
pub mod authority;
mod call_error;
mod channel;
mod congestion;
pub mod drain;
mod endpoints;
mod faulty_socket;
pub mod holder;
pub mod https;
pub mod identity;
mod inbound_trust;
pub mod issued;
pub mod link;
pub mod link_faults;
pub mod memory;
pub mod memory_limit;
pub mod node_issuer;
pub mod peers;
mod race;
pub mod relay;
pub mod removal_record;
pub mod renewal;
pub mod resolver;
pub mod rng;
pub mod serve;
mod signing_key;
mod simulated_wan;
pub mod small_file;
mod streams;
pub mod threads;
pub mod tls;
mod traffic;
mod transit;
mod trust;
mod validity;
pub mod volume;

pub use authority::{Authority, AuthorityError};
pub use call_error::{CallError, DownReason};
pub use congestion::CongestionControl;
pub use drain::Drain;
pub use endpoints::{BindError, source_address};
pub use holder::CertificateHolder;
pub use https::Https;
pub use identity::{Identity, IdentityError, IdentityFiles};
pub use issued::IssuedCertificate;
pub use link::{CloseReason, Link};
pub use link_faults::LinkFaults;
pub use node_issuer::NodeIssuer;
pub use peers::Peers;
pub use relay::Relay;
pub use renewal::{CertificateState, Renewal};
pub use resolver::{ResolveError, resolve};
pub use simulated_wan::read_simulated_wan;
pub use tls::{DialError, ExpectedPeer, Quic};
pub use traffic::ByteCounts;

/// A boxed future, needed because `async fn` in a trait is not object safe.
pub type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Sends requests to nodes.
pub trait Transport: Send + Sync {
    /// Sends a request to a node and waits for the reply. The caller must apply its own timeout.
    ///
    /// Dropping the future discards the reply but does not cancel the request.
    fn call(
        &self,
        to: NodeId,
        channel: Channel,
        envelope: Envelope,
        request: Request,
    ) -> BoxFuture<Result<(Epoch, Reply), CallError>>;

    /// Returns a future that completes when the connection to a node is next established, replaced
    /// or lost. By default it never completes, for transports without connections.
    fn link_changed(&self, _node: NodeId) -> BoxFuture<()> {
        Box::pin(std::future::pending())
    }

    /// Returns the smoothed round-trip time to a node, or `None` if there is no connection. It does
    /// not dial.
    fn round_trip_time(&self, _node: NodeId) -> Option<Duration> {
        None
    }

    /// Reports that a message arrived from a node. If there is no connection to it, this triggers
    /// an immediate reconnect.
    fn on_peer_activity(&self, _node: NodeId) {}

    /// Reports the address of a node that has a newer view. If it is not a known member, it can
    /// still be called until the next member update, because all known members may have been
    /// replaced.
    fn add_provisional_peer(&self, _node: NodeId, _address: SocketAddr) {}

    /// Returns the last time at which the transfer of an unanswered request to a node made
    /// progress. Only requests that are too large for a channel are tracked.
    fn last_progress(&self, _node: NodeId, _operation: u128) -> Option<Instant> {
        None
    }

    /// Returns the bytes exchanged with a node, in connections opened by either side.
    fn bytes_exchanged(&self, _node: NodeId) -> ByteCounts {
        ByteCounts::default()
    }

    /// Sets the cluster members, including this node, and their addresses.
    fn set_members(&self, _members: &[(NodeId, Address)]) {}
}

/// The request handler of a node.
pub trait Handler: Send + Sync {
    /// Returns the ID of this node.
    fn node(&self) -> NodeId;
    /// Returns the ID of its cluster.
    fn cluster(&self) -> ClusterId;
    /// Returns the epoch of its view, which is sent with each reply. The reply may have been
    /// computed in an earlier epoch.
    fn epoch(&self) -> Epoch;
    /// Subscribes to the access control state. Revoked certificates are rejected, and their open
    /// connections are closed.
    fn access(&self) -> watch::Receiver<Arc<AccessControl>> {
        watch::channel(Arc::default()).1
    }
    /// Returns the handle through which the node ends its inbound connections before it stops.
    fn drain(&self) -> Arc<Drain> {
        Arc::default()
    }
    /// Returns the address of a member, to which callers may then [`relay`] through this node.
    fn member_address(&self, _node: NodeId) -> Option<Address> {
        None
    }
    /// Reports the certificate of a connection that was accepted.
    fn on_connected(&self, _holder: &CertificateHolder) {}
    /// Reports a connection or request that the transport rejected, with the certificate, address
    /// and reason.
    fn on_rejected(&self, _holder: &CertificateHolder, _from: SocketAddr, _reason: &str) {}
    /// Returns true if the calling thread has more work than it can do.
    fn is_overloaded(&self) -> bool {
        false
    }
    /// Returns true if an embedded gateway should pass this read to [`Handler::handle`] on its own
    /// thread, because the reply is likely to be ready at once.
    fn accepts_direct_read(&self, _envelope: &Envelope, _get: &atoll_wire::GetRequest) -> bool {
        false
    }
    /// Handles a request. The transport has already checked that the certificate contains the
    /// envelope's role and that this role may send the request.
    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply;
}

/// A handler's reply. One that is ready immediately is sent without spawning a task.
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for every immediate reply")]
#[derive(From)]
pub enum HandlerReply {
    /// The reply is available.
    #[from]
    Ready(Reply),
    /// The reply requires waiting.
    Deferred(BoxFuture<Reply>),
}

impl From<Failure> for HandlerReply {
    fn from(failure: Failure) -> Self {
        HandlerReply::Ready(Reply::Failed(Box::new(failure)))
    }
}

impl HandlerReply {
    /// Creates a reply that requires waiting.
    pub fn defer(reply: impl Future<Output = Reply> + Send + 'static) -> HandlerReply {
        HandlerReply::Deferred(Box::pin(reply))
    }

    /// Waits for the reply.
    pub async fn wait(self) -> Reply {
        match self {
            HandlerReply::Ready(reply) => reply,
            HandlerReply::Deferred(reply) => reply.await,
        }
    }

    /// Calls `observe` when the reply is ready.
    #[must_use]
    pub fn inspect(self, observe: impl FnOnce(&Reply) + Send + 'static) -> HandlerReply {
        match self {
            HandlerReply::Ready(reply) => {
                observe(&reply);
                HandlerReply::Ready(reply)
            }
            HandlerReply::Deferred(reply) => HandlerReply::defer(async move {
                let reply = reply.await;
                observe(&reply);
                reply
            }),
        }
    }

    /// Polls a deferred reply once, as a fast path. A request that completes immediately, such as a
    /// local read, then needs no task and leaves the CPU cache warm for the next one. Both paths
    /// run the same future, so no logic is duplicated.
    #[must_use]
    pub fn poll_once(self) -> HandlerReply {
        let HandlerReply::Deferred(mut reply) = self else { return self };
        // If the reply is pending, the caller polls it again with a real waker.
        match reply.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reply) => HandlerReply::Ready(reply),
            Poll::Pending => HandlerReply::Deferred(reply),
        }
    }
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The identity in its certificate.
    pub holder: Arc<CertificateHolder>,
    /// Its node ID, if its hello named one and the certificate confirmed it.
    pub node: Option<NodeId>,
    /// Its source address, which behind a NAT is not the address that it advertises.
    pub address: Option<SocketAddr>,
    /// The [protocol version](atoll_wire::PROTOCOL) in its hello.
    pub protocol: u16,
}
