//! The access barrier: data does not travel to a peer ahead of the grants and revocations.
//!
//! A node that missed a revocation would pass newer data on to the revoked user until gossip caught
//! up. So before this node sends a peer a request or a reply that may carry data, the peer must be
//! known to have this node's access state. If it is not, the state is pushed first. Every node does
//! the same, so a value written through a node that has applied a removal reaches only nodes that
//! have applied it.
//!
//! A message pays for one uncontended read lock.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_transport::{CallError, Transport};
use atoll_wire::{
    AccessControl, BucketChange, Channel, Envelope, ErrorCode, Failure, Message as _,
    RegistryChange, Reply, WriteEffect, bucket::Registry,
};
use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::{
    cluster::call::node_envelope,
    mutation::{self, Mutation},
    threads::ReadMostly,
};

/// Time limit of one attempt to push the access state.
const PUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause between attempts while a reply waits for the connection back to its requester.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Pushes the access state to a peer before any data.
#[derive(Clone)]
pub(crate) struct AccessBarrier(Arc<BarrierInner>);

struct BarrierInner {
    transport: Arc<dyn Transport>,
    /// The cluster's default replica count, which an encoded registry needs.
    replicas: u8,
    /// False while the access state is the default, which every peer has.
    is_active: AtomicBool,
    state: ReadMostly<BarrierState>,
}

#[derive(Default)]
struct BarrierState {
    /// Counts the changes of the access state.
    version: u64,
    /// An encoded registry that holds only the access state.
    registry: Bytes,
    peers: BTreeMap<NodeId, BarrierPeer>,
}

struct BarrierPeer {
    /// The newest version that the peer is known to have; 0 if none.
    version: u64,
    /// Allows one push at a time.
    pushing: Arc<Semaphore>,
}

impl BarrierState {
    fn is_current(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).map_or(0, |peer| peer.version) == self.version
    }

    fn peer(&mut self, peer: NodeId) -> &mut BarrierPeer {
        let new_peer = || BarrierPeer { version: 0, pushing: Arc::new(Semaphore::new(1)) };
        self.peers.entry(peer).or_insert_with(new_peer)
    }
}

impl AccessBarrier {
    pub(crate) fn new(transport: Arc<dyn Transport>, replicas: u8) -> Self {
        let (is_active, state) = (AtomicBool::new(false), ReadMostly::default());
        AccessBarrier(Arc::new(BarrierInner { transport, replicas, is_active, state }))
    }

    /// Sets the access state that peers must have from now on.
    pub(crate) fn require(&self, access: &AccessControl) {
        // Gateways enforce the API tokens, so those alone need no barrier.
        if access.has_default_grants() || mutation::is_on(Mutation::SkipAccessBarrier) {
            return;
        }
        let mut registry = Registry::new(self.0.replicas);
        registry.set_access(access.clone());
        let mut state = self.0.state.write();
        state.version += 1;
        state.registry = registry.encode().into();
        self.0.is_active.store(true, Ordering::Release);
    }

    /// Records that a peer has the current access state.
    pub(crate) fn confirm(&self, peer: NodeId) {
        if self.blocks(peer) {
            let mut state = self.0.state.write();
            state.peer(peer).version = state.version;
        }
    }

    /// Forgets a peer's access state version, because the peer may restart with an older disk.
    pub(crate) fn forget(&self, peer: NodeId) {
        self.0.state.write().peer(peer).version = 0;
    }

    /// Returns true if data must not be sent to this peer yet.
    pub(crate) fn blocks(&self, peer: NodeId) -> bool {
        self.0.is_active.load(Ordering::Acquire) && !self.0.state.read().is_current(peer)
    }

    /// Returns `reply` once the requesting peer has the access state, or a failure if that takes
    /// longer than the request allows.
    pub(crate) async fn release(self, peer: NodeId, request: Envelope, reply: Reply) -> Reply {
        // A refusal of the peer itself carries no data, and a non-member cannot be sent a push.
        if let Reply::Failed(failure) = &reply
            && matches!(failure.code, ErrorCode::NotPermitted | ErrorCode::Removed)
        {
            return reply;
        }
        let pushed = async {
            while self.push(peer, &request).await.is_err() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        match tokio::time::timeout(Duration::from_millis(request.remaining_ms.into()), pushed).await
        {
            Ok(()) => reply,
            Err(_) => {
                let detail = format!("cannot send the current grants and revocations to {peer}");
                let failure = Failure::refused(ErrorCode::DeadlinePassed, detail);
                Reply::Failed(Box::new(Failure { effect: WriteEffect::Unknown, ..failure }))
            }
        }
    }

    /// Sends the access state until the peer has the current one.
    pub(super) async fn push(&self, peer: NodeId, template: &Envelope) -> Result<(), CallError> {
        let pushing = self.0.state.write().peer(peer).pushing.clone();
        let _permit = pushing.acquire().await.expect("the semaphore is never closed");
        let envelope = node_envelope(template.epoch, template.bucket, PUSH_TIMEOUT);
        while self.blocks(peer) {
            let (version, registry) = {
                let state = self.0.state.read();
                (state.version, state.registry.clone())
            };
            let join = BucketChange { change: RegistryChange::Join, requested_ms: 0, registry };
            let call = self.0.transport.call(peer, Channel::Control, envelope.clone(), join.wrap());
            match tokio::time::timeout(PUSH_TIMEOUT, call).await {
                Ok(Ok((_, Reply::BucketChanged(_)))) => {
                    self.0.state.write().peer(peer).version = version;
                }
                Ok(Err(error)) if error.not_sent() => return Err(error),
                // The request that waits for the push has not been sent.
                _ => {
                    return Err(CallError::Down(
                        "the node has not accepted the current grants".into(),
                    ));
                }
            }
        }
        Ok(())
    }
}
