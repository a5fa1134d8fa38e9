//! The latest known start of each peer, and the peers that have acknowledged this node's start.
//!
//! A node may keep its incarnation only if its data directory is from its latest start; see
//! `membership/startup`. Quorums do not depend on this check.
//!
//! ```text
//!   meta   peer/<node>    number u64 | id u64
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_ring::NodeId;
use atoll_wire::NodeStart;
use parking_lot::Mutex;

use crate::storage::{Keyspace, StoreError, commit::CommitQueue, meta, rows};

/// The starts that this node and its peers have announced to each other.
pub(crate) struct PeerStarts {
    disk: Arc<CommitQueue>,
    latest: Mutex<BTreeMap<NodeId, NodeStart>>,
    acknowledged: Mutex<BTreeSet<NodeId>>,
}

impl PeerStarts {
    /// Loads the stored starts. A corrupt row is skipped: the peer's next ping replaces it.
    pub(crate) fn open(disk: Arc<CommitQueue>) -> Result<Self, StoreError> {
        let decode = |(row, value): (bytes::Bytes, _)| {
            let [number, id] = meta::open_numbers(&row, &value).ok()?;
            Some((rows::node_of_peer(&row)?, NodeStart { number, id }))
        };
        let stored = disk.scan(Keyspace::Meta, rows::PEER, None, usize::MAX)?;
        let latest = Mutex::new(stored.into_iter().filter_map(decode).collect());
        Ok(PeerStarts { disk, latest, acknowledged: Mutex::default() })
    }

    /// Records a peer's start if its number is the highest so far. Returns the previous entry.
    pub(crate) fn record(&self, peer: NodeId, start: NodeStart) -> NodeStart {
        let mut latest = self.latest.lock();
        let previous = latest.get(&peer).copied().unwrap_or_default();
        if start.number > previous.number {
            latest.insert(peer, start);
            self.disk.piggyback(meta::write_numbers(rows::peer(peer), &[start.number, start.id]));
        }
        previous
    }

    /// Records that a peer has answered the announcement of this node's start.
    pub(crate) fn acknowledge(&self, peer: NodeId) {
        self.acknowledged.lock().insert(peer);
    }

    /// Returns true if the peer has answered the announcement of this node's start.
    pub(crate) fn is_acknowledged_by(&self, peer: NodeId) -> bool {
        self.acknowledged.lock().contains(&peer)
    }
}
