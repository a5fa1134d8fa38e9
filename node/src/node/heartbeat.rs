//! Heartbeats: periodic pings to each peer. They feed the failure detector and carry summaries of
//! several subsystems: the current start, the Merkle roots, the bucket digest and the wall clock.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::{Channel, NodeStart, Ping, Reply, Request};
use tokio::time::Instant;

use super::Node;
use crate::{
    cluster::failure_detector::{STARTING, is_starting},
    membership::startup,
    replica::buckets,
};

/// Interval between pings to a peer that is up.
const PING_INTERVAL: Duration = Duration::from_millis(500);

/// Interval between pings to a peer that is down. It is shorter so that the peer's return is
/// detected quickly.
const PING_INTERVAL_WHILE_DOWN: Duration = Duration::from_millis(100);

/// Timeout for a ping. A slower peer counts as down.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds the ping for a peer.
pub(super) fn ping(node: &Node, peer: NodeId) -> Request {
    Request::Ping(Ping {
        node: node.cluster.id.0,
        // Sending the new start earlier could overwrite the previous start that the peer must
        // report.
        start: match node.cluster.starts.is_acknowledged_by(peer) {
            true => node.replica.lifecycle.start(),
            false => NodeStart::default(),
        },
        roots: node.repair.roots(peer),
        buckets: node.replica.buckets.digest(),
    })
}

/// Pings one peer as long as it is a member.
pub(super) async fn heartbeat_loop(node: Arc<Node>, peer: NodeId) {
    while node.cluster.view().member(peer).is_some() {
        let ping = ping(&node, peer);
        let sent_at: Instant = node.clock.now();
        let envelope = node.cluster.envelope(sent_at + PING_TIMEOUT, 0);
        let call = node.cluster.transport.call(peer, Channel::Control, envelope, ping);
        match tokio::time::timeout(PING_TIMEOUT, call).await {
            Ok(Ok((epoch, reply))) if is_starting(&reply) => {
                node.cluster.on_peer_epoch(peer, epoch);
                node.cluster.failure_detector.record_failure(peer, STARTING);
            }
            Ok(Ok((epoch, reply))) => {
                node.cluster.on_peer_epoch(peer, epoch);
                let round_trip = node.clock.now() - sent_at;
                node.cluster.failure_detector.record_response(peer, Some(round_trip));
                if let Reply::Pong(pong) = reply {
                    node.cluster.hybrid_clock.record_sample(
                        peer,
                        pong.wall_ms,
                        round_trip,
                        &*node.clock,
                    );
                    node.cluster.restart_fence.observe(peer, pong.fence);
                    node.replica.paxos.observe_peer_min_round(pong.min_round);
                    node.repair.on_peer_roots(peer, pong.roots, epoch);
                    buckets::gossip::on_peer_digest(&node.replica, peer, pong.buckets);
                }
                startup::announce_to(&node.replica, peer).await;
            }
            Ok(Err(error)) => {
                node.cluster.failure_detector.record_failure(peer, &error.to_string())
            }
            Err(_) => node.cluster.failure_detector.record_failure(peer, "ping timed out"),
        }
        node.repair.advance_recovery(peer);
        let pause = if node.cluster.failure_detector.is_up(peer) {
            PING_INTERVAL
        } else {
            node.access_barrier.forget(peer);
            PING_INTERVAL_WHILE_DOWN
        };
        tokio::select! { biased;
            () = node.cluster.failure_detector.ping_now.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}
