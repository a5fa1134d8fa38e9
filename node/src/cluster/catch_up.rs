//! View propagation. Every message carries its sender's epoch, and a node that is behind fetches
//! the missing changes from the sender. At most one fetch is in progress at a time.

use std::{sync::Arc, time::Duration};

use atoll_ring::{Epoch, MembershipEntry, NodeId, View, ViewUpdate};
use atoll_wire::ViewQuery;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    cluster::{Cluster, call::Policy},
    storage::{Keyspace, meta, rows},
};

/// The timeout for fetching a view update.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time that a request waits for this node to fetch a newer view. It is longer than a view
/// normally takes to arrive, and half of the default request timeout.
const BRIEF_WAIT: Duration = Duration::from_millis(500);

/// Tracks the peer with the newest known epoch.
#[derive(Default)]
pub(crate) struct CatchUp {
    ahead: Mutex<Option<(Epoch, NodeId)>>,
    peer_ahead: Notify,
    /// Notified when a new view is installed.
    pub(crate) changed: Notify,
}

impl CatchUp {
    /// Records that a peer has an epoch newer than the local one.
    pub(crate) fn on_newer_epoch(&self, peer: NodeId, epoch: Epoch) {
        let mut ahead = self.ahead.lock();
        if ahead.is_none_or(|(newest, _)| newest <= epoch) {
            *ahead = Some((epoch, peer)); // The most recent sender is the most likely to respond.
            self.peer_ahead.notify_one();
        }
    }
}

/// Waits until a peer is ahead and fetches its view. Returns the view and, if the peer sent them,
/// the log entries that led to it.
pub(crate) async fn next_view(cluster: &Arc<Cluster>) -> (View, Vec<MembershipEntry>) {
    loop {
        let ahead = cluster.catch_up.ahead.lock().take();
        let Some((epoch, peer)) = ahead.filter(|(epoch, _)| *epoch > cluster.view().epoch()) else {
            cluster.catch_up.peer_ahead.notified().await;
            continue;
        };
        let query = ViewQuery { known_epoch: cluster.view().epoch().0 };
        let Ok(reply) = cluster.call(peer, query, Policy::PROBE.within(FETCH_TIMEOUT)).await else {
            continue; // The peer's next message triggers another attempt.
        };
        let Ok(update) = postcard::from_bytes::<ViewUpdate>(&reply.view) else {
            tracing::warn!(%peer, %epoch, "the peer sent a malformed view update");
            continue;
        };
        let view = match cluster.view().apply_update(&update) {
            Ok(view) => view,
            Err(error) => {
                tracing::warn!(%peer, %epoch, %error, "the peer sent a view update that cannot be applied");
                continue;
            }
        };
        return match update {
            ViewUpdate::Entries(entries) => (view, entries),
            ViewUpdate::View(_) => (view, Vec::new()),
        };
    }
}

/// Returns the update that takes a node from epoch `known_epoch` to the local view.
pub(crate) fn update(cluster: &Cluster, known_epoch: Epoch) -> ViewUpdate {
    let entry_at = |epoch| {
        let row = rows::history_entry(epoch);
        let value = cluster.disk.get(Keyspace::Meta, &row).ok().flatten()?;
        meta::open_value(&row, &value).ok()
    };
    ViewUpdate::since(&cluster.view(), entry_at, known_epoch)
}

/// Waits until the local view has reached this epoch. Returns false if the deadline passes first.
pub(crate) async fn wait_for_epoch(cluster: &Cluster, epoch: Epoch, deadline: Instant) -> bool {
    loop {
        let changed = cluster.catch_up.changed.notified();
        if cluster.view().epoch() >= epoch {
            return true;
        }
        if tokio::time::timeout_at(deadline, changed).await.is_err() {
            return false;
        }
    }
}

/// Like [`wait_for_epoch`], for a request that can also proceed without the view.
pub(crate) async fn wait_briefly(cluster: &Cluster, epoch: Epoch, deadline: Instant) -> bool {
    wait_for_epoch(cluster, epoch, deadline.min(cluster.clock.now() + BRIEF_WAIT)).await
}
