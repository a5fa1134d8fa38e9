//! Detection of connections on which the peer has fallen silent.
//!
//! *Quiet* connections send no QUIC keep-alives. The nodes of a large cluster connect to each other
//! this way, so that an idle connection costs no packets. The dialing side checks the connection
//! only while it waits for a reply. It also sends the first packet after every pause, which
//! restores any NAT or firewall entry that has expired.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::frame::EncodedFrame;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{Link, PendingRequests, close};
use crate::tls::{IDLE_TIMEOUT, KEEP_ALIVE_INTERVAL};

/// A link is stalled after two periods of this length, plus two round trips each, without a packet.
const STALL_PERIOD: Duration = Duration::from_millis(250);

impl Link {
    /// Returns the number of datagrams that the link's own connection has received.
    pub(crate) fn datagrams_received(&self) -> u64 {
        self.connection().stats().udp_rx.datagrams
    }

    /// Makes [`REPLACED`](crate::peers::REPLACED) the reason with which requests are lost.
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
        self.guard.tasks.push(tokio::spawn(task));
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
