//! Frames over QUIC: who is at the other end, and how a request gets there and its reply back.
//!
//! The door is [`Transport`]: "say this to that node". It has two real implementations, [`Peers`] over QUIC and
//! [`memory::Network`] inside one process with links that can be cut; what stands above cannot tell them apart. The
//! other side of the door is [`Handler`]: what a node does with a request.
//!
//! Read [`link`] for the life of one connection (lanes, the table of waiting requests), [`serve`] for the accepting
//! side, [`admission`] for how much anybody may hold there, [`peers`] for connections that are kept up, [`tls`] for every
//! setting of QUIC and TLS and why it is set, [`identity`], [`holder`] and [`authority`] for certificates, and [`renewal`] for one that
//! is replaced while its node runs. [`https`] is TLS over TCP, for the HTTP door. [`link_faults`] is for links that are broken on purpose. This crate is the only one that knows quinn and rustls.

use std::{
    future::Future,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_wire::{Access, Envelope, FrameError, Lane, Reply, Request};
use tokio::sync::watch;

pub mod admission;
pub mod authority;
mod faulty_socket;
pub mod holder;
pub mod https;
pub mod identity;
pub mod issued;
mod lane;
pub mod link;
pub mod link_faults;
pub mod memory;
pub mod peers;
pub mod removal_record;
pub mod renewal;
pub mod rng;
pub mod serve;
pub mod small_file;
pub mod tls;
mod validity;

pub use authority::{Authority, AuthorityError};
pub use holder::Holder;
pub use https::Https;
pub use identity::{Identity, IdentityError, IdentityFiles};
pub use issued::Issued;
pub use link::{CloseReason, Link};
pub use link_faults::LinkFaults;
pub use peers::Peers;
pub use renewal::{CertificateState, Renewal};
pub use tls::{DialError, Expect, Quic};

/// A boxed future: `async fn` in a trait is not object safe.
pub type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Says things to nodes.
pub trait Transport: Send + Sync {
    /// Sends a request to a node and waits for the reply, without a limit of its own: the caller brings the deadline.
    ///
    /// Dropping the future forgets the reply, not the request.
    fn call(
        &self,
        to: NodeId,
        lane: Lane,
        envelope: Envelope,
        request: Request,
    ) -> Boxed<Result<(Epoch, Reply), CallError>>;

    /// A node that we have no connection to has just spoken to us: it is there, so this is a good moment to connect.
    fn heard_from(&self, node: NodeId);

    /// A node that knows a newer view has spoken to us from this address. If it is none of those we follow, it can be called
    /// from now on all the same, until we follow others: of the members that we know, all may have been replaced.
    fn meet(&self, node: NodeId, address: SocketAddr);

    /// These are the members from now on, this node among them, and where to reach them.
    fn follow(&self, members: &[(NodeId, SocketAddr)]);
}

/// What a node does with a request.
pub trait Handler: Send + Sync {
    /// The node that answers.
    fn node(&self) -> NodeId;
    /// Its cluster.
    fn cluster(&self) -> ClusterId;
    /// The epoch of its view, sent with each reply. The reply may have been made under an earlier one.
    fn epoch(&self) -> Epoch;
    /// Who may do what, as it changes. Whose certificate it revokes is not let in, and connections that are open end.
    fn access(&self) -> watch::Receiver<Arc<Access>> {
        watch::channel(Arc::default()).1
    }
    /// Reports the certificate of a connection that was accepted.
    fn connected(&self, _who: &Holder) {}
    /// Somebody was turned away before a request of theirs came here: whose certificate it was, from where, and why.
    fn turned_away(&self, _who: &Holder, _from: SocketAddr, _why: &str) {}
    /// Answers. Roles have been checked: the certificate carries the envelope's role, which may send this kind.
    fn handle(self: Arc<Self>, caller: Caller, envelope: Envelope, request: Request) -> Answer;
}

/// An answer that is ready is sent without a task of its own.
#[expect(clippy::large_enum_variant, reason = "a box would be an allocation for each ready answer")]
pub enum Answer {
    /// Ready.
    Now(Reply),
    /// Has to wait for something.
    Later(Boxed<Reply>),
}

impl Answer {
    /// The short path: does now what needs no waiting. If that is all, as for a read that the own copy answers, it takes no task, and
    /// the next request finds the same memory in the processor's cache. It is the same future either way, so no rule is written twice.
    #[must_use]
    pub fn begun(self) -> Answer {
        let Answer::Later(mut reply) = self else { return self };
        // whoever takes a later answer polls it again, with a waker that wakes
        match reply.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reply) => Answer::Now(reply),
            Poll::Pending => Answer::Later(reply),
        }
    }
}

/// Who sent a request.
#[derive(Clone, Debug)]
pub struct Caller {
    /// As its certificate says.
    pub holder: Arc<Holder>,
    /// The node it is, once its hello has said so and the certificate has confirmed it.
    pub node: Option<NodeId>,
    /// Where it spoke from. A node speaks from where it listens.
    pub address: Option<SocketAddr>,
}

/// Why a call has no reply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// There is no connection. Nothing was sent.
    #[error("not connected: {0}")]
    Down(String),
    /// The queue to the node is full. Nothing was sent.
    #[error("the queue to the node is full")]
    Overloaded,
    /// The message is over a cap. Nothing was sent.
    #[error("cannot be sent: {0}")]
    Unsendable(#[from] FrameError),
    /// The connection broke while we waited. The request may have been carried out.
    #[error("connection lost: {0}")]
    Lost(String),
}

impl CallError {
    /// Whether the other side has certainly not seen the request.
    pub fn not_sent(&self) -> bool {
        match self {
            CallError::Down(_) | CallError::Overloaded | CallError::Unsendable(_) => true,
            CallError::Lost(_) => false,
        }
    }
}
