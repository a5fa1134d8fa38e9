//! The strong keys on which clients wait. The acceptor signals changes here, and
//! [`crate::strong::watch`] reads the keys and answers the clients.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use atoll_wire::{ErrorCode, Failure, Found};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::Instant,
};

use crate::mutation::{self, Mutation};

/// Who may wait at the same time, for all keys together. A few KiB each.
const WATCHERS_MAX: usize = 65_536;

/// And for how many keys. The last value of each is in memory.
const KEYS_MAX: usize = 8192;

/// How soon a key is read again after an error, or by a node that is not an owner.
pub(crate) const LOOK_AGAIN_SOON: Duration = Duration::from_secs(1);

pub(crate) type Shown = Option<Result<Found, Failure>>;

/// The keys that somebody waits for.
#[derive(Default)]
pub(crate) struct Watches {
    keys: Mutex<BTreeMap<Bytes, Watched>>,
    /// Whether there are any: every write asks.
    any: AtomicBool,
    waiting: AtomicUsize,
}

/// One who waits.
pub(crate) struct Waits<'a>(&'a AtomicUsize);

impl Drop for Waits<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Watched {
    look: Arc<Notify>,
    looked_at: Instant,
    /// What the last look has shown. Whoever waits has a receiver.
    shown: watch::Sender<Shown>,
    /// Wakes them in the order in which they came. The channel would draw an order, and a simulated run would not repeat.
    changed: Arc<Notify>,
}

impl Watches {
    /// Something of a key was accepted here.
    pub(crate) fn accepted(&self, row: &Bytes) {
        if self.any.load(Ordering::Relaxed)
            && let Some(watched) = self.keys.lock().get(row)
        {
            watched.look.notify_one();
        }
    }

    /// The ring has changed: what an owner was told before, another one may be told from now on.
    pub(crate) fn look_at_all(&self) {
        self.keys.lock().values().for_each(|watched| watched.look.notify_one());
    }

    /// Lets somebody wait, if there are not too many.
    pub(crate) fn enter(&self) -> Result<Waits<'_>, Failure> {
        let waits = Waits(&self.waiting);
        match self.waiting.fetch_add(1, Ordering::Relaxed) < WATCHERS_MAX {
            true => Ok(waits),
            false => Err(crowded()),
        }
    }

    /// A receiver of what is shown of a key. Also gives what is needed to look at it, if nobody does that yet.
    pub(crate) fn join(
        &self,
        row: &Bytes,
        seen: u64,
        now: Instant,
    ) -> Result<(watch::Receiver<Shown>, Option<Arc<Notify>>), Failure> {
        let mut keys = self.keys.lock();
        if let Some(watched) = keys.get(row) {
            // whoever comes is told what there is now, unless it comes back for what follows a recent look
            let is_back =
                matches!(&*watched.shown.borrow(), Some(Ok(found)) if revision(found) == seen);
            if !is_back || now >= watched.looked_at + LOOK_AGAIN_SOON {
                watched.look.notify_one();
            }
            return Ok((watched.shown.subscribe(), None));
        }
        if keys.len() >= KEYS_MAX {
            return Err(crowded());
        }
        let (look, (shown, waits)) = (Arc::new(Notify::new()), watch::channel(None));
        keys.insert(
            row.clone(),
            Watched { look: look.clone(), looked_at: now, shown, changed: Arc::default() },
        );
        self.any.store(true, Ordering::Relaxed);
        Ok((waits, Some(look)))
    }

    /// Whether somebody waits for a key. If not it is looked at no longer.
    pub(crate) fn is_wanted(&self, row: &Bytes) -> bool {
        let mut keys = self.keys.lock();
        let is_wanted = keys.get(row).is_some_and(|watched| watched.shown.receiver_count() > 0);
        if !is_wanted {
            keys.remove(row);
            self.any.store(!keys.is_empty(), Ordering::Relaxed);
        }
        is_wanted
    }

    /// Shows all who wait what there is, and gives to how many that is news.
    pub(crate) fn show(&self, row: &Bytes, found: Result<Found, Failure>, now: Instant) -> usize {
        let mut keys = self.keys.lock();
        let Some(watched) = keys.get_mut(row) else { return 0 };
        watched.looked_at = now;
        let is_news = watched.shown.send_if_modified(|shown| {
            if mutation::is_on(Mutation::WatchKeepsFirst) && matches!(shown, Some(Ok(_))) {
                return false;
            }
            let is_known = matches!((&*shown, &found), (Some(Ok(known)), Ok(found))
                if revision(known) == revision(found));
            *shown = Some(found);
            !is_known
        });
        if is_news {
            watched.changed.notify_waiters();
        }
        if is_news { watched.shown.receiver_count() } else { 0 }
    }

    /// Returns the notification that fires when a watched key changes.
    pub(crate) fn changed(&self, row: &Bytes) -> Arc<Notify> {
        self.keys.lock()[row].changed.clone()
    }
}

fn crowded() -> Failure {
    let detail = "too many watch keys through this node; ask another";
    Failure::refused(ErrorCode::Overloaded, detail)
}

pub(crate) fn revision(found: &Found) -> u64 {
    found.receipt.agreed.as_ref().map_or(0, |agreed| agreed.revision)
}
