//! Views travel by themselves: every message carries its sender's epoch, and whoever is behind asks the sender for what it
//! misses. One question at a time, however many messages say the same.

use std::time::Duration;

use atoll_ring::{Entry, Epoch, NodeId, Update, View};
use atoll_wire::{Lane, Reply, Request, ViewQuery};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    cluster::Cluster,
    storage::{Space, meta, rows},
};

/// How long a peer may take to send what we miss.
const ANSWER_LIMIT: Duration = Duration::from_secs(2);

/// Who is known to be ahead.
#[derive(Default)]
pub(crate) struct CatchUp {
    ahead: Mutex<Option<(Epoch, NodeId)>>,
    heard: Notify,
    /// There is a new view.
    pub(crate) changed: Notify,
}

impl CatchUp {
    /// A peer speaks of this epoch, and it is newer than ours.
    pub(crate) fn behind(&self, peer: NodeId, epoch: Epoch) {
        let mut ahead = self.ahead.lock();
        if ahead.is_none_or(|(known, _)| known <= epoch) {
            *ahead = Some((epoch, peer)); // the one who spoke last is the most likely to answer
            self.heard.notify_one();
        }
    }
}

/// Waits until a peer is ahead and fetches its view. Returns the view and, if the peer sent them,
/// the log entries that led to it.
pub(crate) async fn next_view(cluster: &Cluster) -> (View, Vec<Entry>) {
    loop {
        let ahead = cluster.catch_up.ahead.lock().take();
        let Some((epoch, peer)) = ahead.filter(|(epoch, _)| *epoch > cluster.view().epoch()) else {
            cluster.catch_up.heard.notified().await;
            continue;
        };
        let envelope = cluster.envelope(cluster.clock.now() + ANSWER_LIMIT, 0);
        let asked = Request::View(ViewQuery { have: cluster.view().epoch().0 });
        let call = cluster.transport.call(peer, Lane::Control, envelope, asked);
        let Ok(Ok((_, Reply::View(reply)))) = tokio::time::timeout(ANSWER_LIMIT, call).await else {
            continue; // whoever is ahead says so again
        };
        let Ok(update) = postcard::from_bytes::<Update>(&reply.view) else {
            tracing::warn!(%peer, %epoch, "sent something that is no view");
            continue;
        };
        let view = match cluster.view().follow(&update) {
            Ok(view) => view,
            Err(why) => {
                tracing::warn!(%peer, %epoch, %why, "sent an update that does not fit");
                continue;
            }
        };
        return match update {
            Update::Entries(entries) => (view, entries),
            Update::View(_) => (view, Vec::new()),
        };
    }
}

/// What brings whoever has this epoch up to ours.
pub(crate) fn update(cluster: &Cluster, have: Epoch) -> Update {
    let passed = |epoch| {
        let row = rows::passed(epoch);
        let value = cluster.disk.get(Space::Meta, &row).ok().flatten()?;
        postcard::from_bytes(&meta::open(&row, &value).ok()?).ok()
    };
    Update::since(&cluster.view(), passed, have)
}

/// Waits until our view is at least of this epoch. False if time was over before.
pub(crate) async fn reached(cluster: &Cluster, epoch: Epoch, deadline: Instant) -> bool {
    loop {
        let changed = cluster.catch_up.changed.notified();
        tokio::pin!(changed);
        changed.as_mut().enable(); // before looking, or a change in between would be missed
        if cluster.view().epoch() >= epoch {
            return true;
        }
        if tokio::time::timeout_at(deadline, changed).await.is_err() {
            return false;
        }
    }
}
