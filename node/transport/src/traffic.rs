//! Counts the bytes that a node exchanges with each other node, over all of their connections.

use std::collections::BTreeMap;

use atoll_ring::NodeId;
use parking_lot::Mutex;

/// The bytes exchanged with a peer since the start of the process. Over QUIC, these are UDP
/// payload bytes, including retransmissions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ByteCounts {
    /// The bytes sent to the peer.
    pub sent: u64,
    /// The bytes received from it.
    pub received: u64,
    /// The packets sent to the peer.
    pub packets_sent: u64,
    /// Those of them that QUIC has declared lost.
    pub packets_lost: u64,
}

impl ByteCounts {
    fn plus(self, connection: &quinn::Connection) -> ByteCounts {
        let stats = connection.stats();
        ByteCounts {
            sent: self.sent + stats.udp_tx.bytes,
            received: self.received + stats.udp_rx.bytes,
            packets_sent: self.packets_sent + stats.path.sent_packets,
            packets_lost: self.packets_lost + stats.path.lost_packets,
        }
    }
}

/// The inbound and outbound connections of each peer. QUIC does the counting.
#[derive(Default)]
pub(crate) struct PeerTraffic(Mutex<BTreeMap<NodeId, PeerConnections>>);

#[derive(Default)]
struct PeerConnections {
    closed: ByteCounts,
    open: Vec<quinn::Connection>,
}

impl PeerTraffic {
    /// Adds a connection, and releases all that have closed.
    pub(crate) fn track(&self, node: NodeId, connection: &quinn::Connection) {
        let mut peers = self.0.lock();
        for PeerConnections { closed, open } in peers.values_mut() {
            let ended = open.extract_if(.., |older| older.close_reason().is_some());
            *closed = ended.fold(*closed, |counts, ended| counts.plus(&ended));
        }
        peers.entry(node).or_default().open.push(connection.clone());
    }

    pub(crate) fn counts(&self, node: NodeId) -> ByteCounts {
        let peers = self.0.lock();
        let total = |peer: &PeerConnections| peer.open.iter().fold(peer.closed, ByteCounts::plus);
        peers.get(&node).map(total).unwrap_or_default()
    }
}
