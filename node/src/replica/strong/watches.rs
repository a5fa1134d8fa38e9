//! The strong keys on which clients wait. The acceptor signals changes here, and
//! [`crate::strong::watch`] reads the keys and replies to the clients.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use atoll_wire::{ErrorCode, Failure, ReadResponse};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::mutation::{self, Mutation};

/// Maximum number of concurrent watchers across all keys. Each takes a few KiB.
const WATCHERS_MAX: usize = 65_536;

/// Maximum number of watched keys. The latest value of each is kept in memory.
const KEYS_MAX: usize = 8192;

/// Delay before a key is read again after an error, or by a node that is not an owner.
pub(crate) const REREAD_DELAY: Duration = Duration::from_secs(1);

pub(crate) type WatchResult = Option<Result<ReadResponse, Failure>>;

/// The watched keys of a node.
#[derive(Default)]
pub(crate) struct Watches {
    keys: Mutex<BTreeMap<Bytes, WatchedKey>>,
    /// True if any key is watched. Checked on every write.
    any: AtomicBool,
    waiting: AtomicUsize,
    is_draining: AtomicBool,
}

/// Counts one watcher until dropped.
pub(crate) struct WatcherGuard<'a>(&'a AtomicUsize);

impl Drop for WatcherGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

struct WatchedKey {
    reread: Arc<Notify>,
    read_at: Instant,
    /// The result of the latest read. Each watcher holds a receiver.
    latest: watch::Sender<WatchResult>,
    /// Wakes watchers in arrival order. The channel would wake them in random order, making
    /// simulated runs irreproducible.
    changed: Arc<Notify>,
}

impl Watches {
    /// Triggers a reread of a watched key after this node has accepted a record for it.
    pub(crate) fn accepted(&self, row: &Bytes) {
        if self.any.load(Ordering::Relaxed)
            && let Some(watched) = self.keys.lock().get(row)
        {
            watched.reread.notify_one();
        }
    }

    /// Triggers a reread of all watched keys after a ring change, since changes may now go to other
    /// owners.
    pub(crate) fn reread_all(&self) {
        self.keys.lock().values().for_each(|watched| watched.reread.notify_one());
    }

    /// Wakes all watchers, which then continue on other nodes.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Ordering::SeqCst);
        self.keys.lock().values().for_each(|watched| watched.changed.notify_waiters());
    }

    /// Fails if watchers must continue on other nodes.
    pub(crate) fn check_not_draining(&self) -> Result<(), Failure> {
        let detail = "this node is stopping; continue the watch on another node";
        match self.is_draining.load(Ordering::SeqCst) {
            true => Err(Failure::refused(ErrorCode::Draining, detail)),
            false => Ok(()),
        }
    }

    /// Admits a watcher, unless the limit has been reached.
    pub(crate) fn enter(&self) -> Result<WatcherGuard<'_>, Failure> {
        let guard = WatcherGuard(&self.waiting);
        match self.waiting.fetch_add(1, Ordering::Relaxed) < WATCHERS_MAX {
            true => Ok(guard),
            false => Err(too_many_watches()),
        }
    }

    /// Subscribes to a key. For its first watcher, also returns the reread notification, and the
    /// caller must start reading the key.
    pub(crate) fn join(
        &self,
        row: &Bytes,
        seen_revision: u64,
        now: Instant,
    ) -> Result<(watch::Receiver<WatchResult>, Option<Arc<Notify>>), Failure> {
        let mut keys = self.keys.lock();
        if let Some(watched) = keys.get(row) {
            // Reread for a new watcher, unless it already has the result of a recent read.
            let is_up_to_date = matches!(&*watched.latest.borrow(), Some(Ok(response)) if revision(response) == seen_revision);
            if !is_up_to_date || now >= watched.read_at + REREAD_DELAY {
                watched.reread.notify_one();
            }
            return Ok((watched.latest.subscribe(), None));
        }
        if keys.len() >= KEYS_MAX {
            return Err(too_many_watches());
        }
        let (reread, (latest, receiver)) = (Arc::new(Notify::new()), watch::channel(None));
        keys.insert(
            row.clone(),
            WatchedKey { reread: reread.clone(), read_at: now, latest, changed: Arc::default() },
        );
        self.any.store(true, Ordering::Relaxed);
        Ok((receiver, Some(reread)))
    }

    /// Returns true if the key still has watchers. Otherwise stops watching it.
    pub(crate) fn has_watchers(&self, row: &Bytes) -> bool {
        let mut keys = self.keys.lock();
        let has_watchers = keys.get(row).is_some_and(|watched| watched.latest.receiver_count() > 0);
        if !has_watchers {
            keys.remove(row);
            self.any.store(!keys.is_empty(), Ordering::Relaxed);
        }
        has_watchers
    }

    /// Publishes a read result to the key's watchers. Returns how many of them see a change.
    pub(crate) fn publish(
        &self,
        row: &Bytes,
        result: Result<ReadResponse, Failure>,
        now: Instant,
    ) -> usize {
        let mut keys = self.keys.lock();
        let Some(watched) = keys.get_mut(row) else { return 0 };
        watched.read_at = now;
        let has_changed = watched.latest.send_if_modified(|latest| {
            if mutation::is_on(Mutation::WatchKeepsFirst) && matches!(latest, Some(Ok(_))) {
                return false;
            }
            let is_known = matches!((&*latest, &result), (Some(Ok(known)), Ok(found))
                if revision(known) == revision(found));
            *latest = Some(result);
            !is_known
        });
        if has_changed {
            watched.changed.notify_waiters();
        }
        if has_changed { watched.latest.receiver_count() } else { 0 }
    }

    /// Returns the notification that fires when a watched key changes.
    pub(crate) fn changed(&self, row: &Bytes) -> Arc<Notify> {
        self.keys.lock()[row].changed.clone()
    }
}

fn too_many_watches() -> Failure {
    let detail = "this node has reached its limit of watches; use another node";
    Failure::refused(ErrorCode::Overloaded, detail)
}

pub(crate) fn revision(response: &ReadResponse) -> u64 {
    response.receipt.consensus.as_ref().map_or(0, |consensus| consensus.revision)
}
