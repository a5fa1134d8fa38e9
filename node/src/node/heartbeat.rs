//! Heartbeats: periodic pings to each peer. They feed the failure detector and carry summaries of
//! several subsystems: the current start, the Merkle roots, the bucket digest and the wall clock.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::{Lane, Ping, Reply, Request, Start};
use tokio::time::Instant;

use super::Node;
use crate::{
    cluster::failure_detector::{STARTING, is_rising},
    membership::startup,
    replica::buckets,
};

/// Pause between pings to a peer that answers.
const PING_EVERY: Duration = Duration::from_millis(500);

/// Pause between pings to one that does not: shorter, so that its return is noticed at once.
const PING_EVERY_WHILE_DOWN: Duration = Duration::from_millis(100);

/// How long a ping may take. A peer that needs longer counts as down.
const PING_LIMIT: Duration = Duration::from_secs(2);

/// What a peer is told with a ping.
pub(super) fn ping(node: &Node, peer: NodeId) -> Request {
    Request::Ping(Ping {
        node: node.cluster.id.0,
        // an earlier ping could replace the start that the peer must report
        start: match node.cluster.starts.is_acknowledged_by(peer) {
            true => node.replica.lifecycle.start(),
            false => Start::default(),
        },
        roots: node.repair.roots(peer),
        buckets: node.replica.buckets.digest(),
    })
}

/// Pings one peer as long as it is a member.
pub(super) async fn watch(node: Arc<Node>, peer: NodeId) {
    while node.cluster.view().member(peer).is_some() {
        let ping = ping(&node, peer);
        let asked: Instant = node.clock.now();
        let envelope = node.cluster.envelope(asked + PING_LIMIT, 0);
        let call = node.cluster.transport.call(peer, Lane::Control, envelope, ping);
        match tokio::time::timeout(PING_LIMIT, call).await {
            Ok(Ok((epoch, reply))) if is_rising(&reply) => {
                node.cluster.heard_epoch(peer, epoch);
                node.cluster.failure_detector.failed(peer, STARTING);
            }
            Ok(Ok((epoch, reply))) => {
                node.cluster.heard_epoch(peer, epoch);
                let round_trip = node.clock.now() - asked;
                node.cluster.failure_detector.heard(peer, Some(round_trip));
                if let Reply::Pong(pong) = reply {
                    node.cluster.hybrid_clock.compare(peer, pong.wall_ms, round_trip, &*node.clock);
                    node.cluster.restart_fence.observe(peer, pong.fence);
                    node.replica.steps.hear_floor(pong.round_floor);
                    node.repair.heard(peer, pong.roots, epoch);
                    buckets::gossip::heard(&node.replica, peer, pong.buckets);
                }
                startup::announce_to(&node.replica, peer).await;
            }
            Ok(Err(error)) => node.cluster.failure_detector.failed(peer, &error.to_string()),
            Err(_) => node.cluster.failure_detector.failed(peer, "no answer to a ping"),
        }
        node.repair.advance_recovery(peer);
        let pause = if node.cluster.failure_detector.is_up(peer) {
            PING_EVERY
        } else {
            node.access_barrier.forget(peer);
            PING_EVERY_WHILE_DOWN
        };
        tokio::select! { biased;
            () = node.cluster.failure_detector.news.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}
