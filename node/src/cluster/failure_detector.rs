//! The failure detector, which determines peer liveness from traffic and pings, never from Raft.
//!
//! A peer is **up** while it responds, **down** after a failed call or a period without traffic,
//! and **unknown** until the first contact. This is only a prediction, used to order requests and
//! to reject some early. Quorums are counted from actual responses.

use std::{collections::BTreeMap, time::Duration};

use atoll_ring::{Epoch, NodeId};
use atoll_transport::CallError;
use atoll_wire::{ErrorCode, PeerStatus, ReplicaHealth, Reply};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

/// The liveness and latency of each peer.
pub(crate) struct FailureDetector {
    peers: Mutex<BTreeMap<NodeId, PeerLiveness>>,
    /// Notified when a peer comes up.
    pub(crate) peer_up: Notify,
    /// Notified when all peers should be pinged immediately, to spread a change.
    pub(crate) ping_now: Notify,
}

struct PeerLiveness {
    state: Liveness,
    /// True if a response is overdue. The peer is contacted last until it responds again.
    is_unresponsive: bool,
    round_trip_micros: u32,
    /// True if the round trip included connection setup, so the next sample replaces it.
    was_connecting: bool,
    /// The time of its last write acknowledgement.
    last_write_ack: Option<Instant>,
}

#[derive(PartialEq, Eq)]
enum Liveness {
    Unknown,
    Up,
    Down(String),
}

impl PeerLiveness {
    fn unknown() -> Self {
        PeerLiveness {
            state: Liveness::Unknown,
            is_unresponsive: false,
            round_trip_micros: 0,
            was_connecting: true,
            last_write_ack: None,
        }
    }
}

impl FailureDetector {
    pub(crate) fn new(peers: impl IntoIterator<Item = NodeId>) -> Self {
        let peers = peers.into_iter().map(|node| (node, PeerLiveness::unknown())).collect();
        FailureDetector {
            peers: Mutex::new(peers),
            peer_up: Notify::new(),
            ping_now: Notify::new(),
        }
    }

    /// Sets the peers to track.
    pub(crate) fn set_peers(&self, others: &[NodeId]) {
        let mut peers = self.peers.lock();
        peers.retain(|node, _| others.contains(node));
        for other in others {
            peers.entry(*other).or_insert_with(PeerLiveness::unknown);
        }
        drop(peers);
        self.peer_up.notify_waiters(); // Wake callers that are waiting for a removed peer.
    }

    /// Triggers an immediate ping to every peer.
    pub(crate) fn request_pings(&self) {
        self.ping_now.notify_waiters();
    }

    /// Returns true if the node is known to be down.
    pub(crate) fn is_down(&self, node: NodeId) -> bool {
        let peers = self.peers.lock();
        peers.get(&node).is_some_and(|peer| matches!(peer.state, Liveness::Down(_)))
    }

    /// Returns true if the node is down for a reason other than that it is starting.
    pub(crate) fn is_unreachable(&self, node: NodeId) -> bool {
        let peers = self.peers.lock();
        peers
            .get(&node)
            .is_some_and(|peer| matches!(&peer.state, Liveness::Down(reason) if reason != STARTING))
    }

    /// Returns true if the node has responded recently.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        let peers = self.peers.lock();
        peers.get(&node).is_some_and(|peer| peer.state == Liveness::Up)
    }

    /// Records that a response from the node is overdue.
    pub(crate) fn mark_unresponsive(&self, node: NodeId) {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get_mut(&node) {
            peer.is_unresponsive = true;
        }
    }

    /// Records that the node has acknowledged a write.
    pub(crate) fn record_write_ack(&self, node: NodeId, now: Instant) {
        let mut peers = self.peers.lock();
        if let Some(peer) = peers.get_mut(&node) {
            peer.last_write_ack = Some(now);
        }
    }

    /// Returns true if the node has acknowledged any write after `since`. If so, its outstanding
    /// requests are probably only queued.
    pub(crate) fn has_acked_since(&self, node: NodeId, since: Instant) -> bool {
        let peers = self.peers.lock();
        peers
            .get(&node)
            .and_then(|peer| peer.last_write_ack)
            .is_some_and(|acked_at| acked_at > since)
    }

    /// Returns the sort key for contacting peers: up, then unknown or unresponsive, then down, with
    /// ties broken by round-trip time.
    pub(crate) fn rank(&self, node: NodeId) -> (u8, u32) {
        let peers = self.peers.lock();
        peers.get(&node).map_or((0, 0), |peer| {
            let state = match peer.state {
                Liveness::Up if !peer.is_unresponsive => 0,
                Liveness::Up | Liveness::Unknown => 1,
                Liveness::Down(_) => 2,
            };
            (state, peer.round_trip_micros)
        })
    }

    /// Returns the node's health and its ping round-trip time in microseconds.
    pub(crate) fn health(&self, node: NodeId) -> (ReplicaHealth, u32) {
        let peers = self.peers.lock();
        let Some(peer) = peers.get(&node) else { return (ReplicaHealth::Unknown, 0) };
        let health = match &peer.state {
            Liveness::Down(reason) => ReplicaHealth::Down(reason.clone()),
            Liveness::Up | Liveness::Unknown if peer.is_unresponsive => ReplicaHealth::Silent,
            Liveness::Up => ReplicaHealth::Up,
            Liveness::Unknown => ReplicaHealth::Unknown,
        };
        (health, peer.round_trip_micros)
    }

    /// Records a response from the node.
    pub(crate) fn record_response(&self, node: NodeId, round_trip: Option<Duration>) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        peer.is_unresponsive = false;
        if let Some(round_trip) = round_trip {
            let micros = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX);
            peer.round_trip_micros = match peer.round_trip_micros {
                _ if peer.was_connecting => micros,
                smoothed => smoothed - smoothed / 8 + micros / 8,
            };
            peer.was_connecting = peer.state != Liveness::Up;
        }
        if peer.state != Liveness::Up {
            peer.state = Liveness::Up;
            drop(peers);
            tracing::info!(peer = %node, "peer is up");
            self.peer_up.notify_waiters();
        }
    }

    /// Records a failed call to the node.
    pub(crate) fn record_failure(&self, node: NodeId, reason: &str) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        if !matches!(peer.state, Liveness::Down(_)) {
            tracing::info!(peer = %node, reason, "peer is down");
        }
        peer.state = Liveness::Down(reason.into());
    }

    /// Records the result of a call. A node that is starting responds but serves no requests, so it
    /// counts as down.
    pub(crate) fn record_result(&self, node: NodeId, result: &Result<(Epoch, Reply), CallError>) {
        match result {
            Ok((_, reply)) if is_starting(reply) => self.record_failure(node, STARTING),
            Ok(_) => self.record_response(node, None),
            Err(CallError::Down(reason) | CallError::Lost(reason)) => {
                self.record_failure(node, reason)
            }
            Err(CallError::Overloaded | CallError::Unsendable(_)) => {}
        }
    }

    pub(crate) fn status(&self, hints: impl Fn(NodeId) -> u64) -> Vec<PeerStatus> {
        let peers = self.peers.lock();
        peers
            .iter()
            .map(|(node, peer)| PeerStatus {
                node: node.0,
                up: peer.state == Liveness::Up,
                round_trip_micros: peer.round_trip_micros,
                hints: hints(*node),
                reason: match &peer.state {
                    Liveness::Up => String::new(),
                    Liveness::Unknown => "no contact yet".into(),
                    Liveness::Down(reason) => reason.clone(),
                },
            })
            .collect()
    }
}

/// Returns true if the reply reports that the node is still starting.
pub(crate) fn is_starting(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(failure) if failure.code == ErrorCode::Starting)
}

/// The reason recorded for a node that is down because it is starting.
pub(crate) const STARTING: &str = "starting";
