//! Watching strong keys: a read that waits until there is something newer.
//!
//! All who wait for a key here share one look at it, which is a read as any other one. It is taken when this owner has accepted something of the
//! key, and now and then in any case: a majority may have decided without this owner, and who is no owner hears of nothing.
//!
//! ```text
//!   accepted here ─▶ look ─▶ read, from a majority ─▶ shown to all who wait
//!        ▲             │
//!        └── a pause that grows with their number, so that a crowd does not slow writers down
//! ```
//!
//! What is shown is a state that the key had, and revisions rise. What came between two looks is skipped; the last state is always shown.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use atoll_wire::{BucketId, ErrorCode, Failure, Found, Get, Repair, Reply};
use bytes::Bytes;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, timeout_at},
};

use super::{is_strong, read};
use crate::{
    coordinate::{HOP_LIMIT, Place, trace::Traced},
    node::{Due, Node, failed},
    replica::fence,
    testing::mutation::{self, Mutation},
};

/// Who may wait at the same time, for all keys together. A few KiB each.
const WATCHERS_MAX: usize = 65_536;

/// And for how many keys. The last value of each is in memory.
const KEYS_MAX: usize = 8192;

/// How long an owner looks at nothing if it hears nothing, and who is no owner, or has met an error.
const LOOK_AGAIN: Duration = Duration::from_secs(10);
const LOOK_AGAIN_SOON: Duration = Duration::from_secs(1);

/// The pause after news, for each watcher that was told: some thirty times what it takes to tell one. So 3,000 watchers on a node hear
/// of a change at once, and of the next one three seconds later at the earliest.
const PAUSE_PER_WATCHER: Duration = Duration::from_millis(1);

/// So many watchers of a key cost no pause.
const WATCHERS_UNPACED: usize = 16;

/// The longest pause: well below the time for which a watcher asks.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// So long before a request's time is over it is told that there is nothing newer.
const ANSWER_EARLY: Duration = Duration::from_millis(50);

type Shown = Option<Result<Found, Failure>>;

/// The keys that somebody waits for.
#[derive(Default)]
pub(crate) struct Watches {
    keys: Mutex<BTreeMap<Bytes, Watched>>,
    /// Whether there are any: every write asks.
    any: AtomicBool,
    waiting: AtomicUsize,
}

/// One who waits.
struct Waits<'a>(&'a AtomicUsize);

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
            && let Some(watched) = self.keys().get(row)
        {
            watched.look.notify_one();
        }
    }

    /// The ring has changed: what an owner was told before, another one may be told from now on.
    pub(crate) fn look_at_all(&self) {
        self.keys().values().for_each(|watched| watched.look.notify_one());
    }

    /// Lets somebody wait, if there are not too many.
    fn enter(&self) -> Result<Waits<'_>, Failure> {
        let waits = Waits(&self.waiting);
        match self.waiting.fetch_add(1, Ordering::Relaxed) < WATCHERS_MAX {
            true => Ok(waits),
            false => Err(crowded()),
        }
    }

    /// A receiver of what is shown of a key. Also gives what is needed to look at it, if nobody does that yet.
    fn join(
        &self,
        row: &Bytes,
        seen: u64,
        now: Instant,
    ) -> Result<(watch::Receiver<Shown>, Option<Arc<Notify>>), Failure> {
        let mut keys = self.keys();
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
    fn is_wanted(&self, row: &Bytes) -> bool {
        let mut keys = self.keys();
        let is_wanted = keys.get(row).is_some_and(|watched| watched.shown.receiver_count() > 0);
        if !is_wanted {
            keys.remove(row);
            self.any.store(!keys.is_empty(), Ordering::Relaxed);
        }
        is_wanted
    }

    /// Shows all who wait what there is, and gives to how many that is news.
    fn show(&self, row: &Bytes, found: Result<Found, Failure>, now: Instant) -> usize {
        let mut keys = self.keys();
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

    fn keys(&self) -> MutexGuard<'_, BTreeMap<Bytes, Watched>> {
        self.keys.lock().expect("no panic holds it")
    }
}

/// Answers when a key has a newer revision than this one; shortly before time is over with what there is.
pub(crate) async fn newer(node: Arc<Node>, get: Get, than: u64, due: Due) -> Reply {
    let than = than.saturating_sub(mutation::is_on(Mutation::WatchRepeats).into());
    match try_newer(&node, get, than, due).await {
        Ok(found) => Reply::Found(found),
        Err(failure) => failed(failure),
    }
}

async fn try_newer(node: &Arc<Node>, get: Get, than: u64, due: Due) -> Result<Found, Failure> {
    if !is_strong(node, due.bucket) {
        let detail = "only keys of strong buckets can be watched: elsewhere there is no order in which values come";
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    super::check_levels(&get.quorum)?;
    let place = Place::of(node, due.bucket, get.key.clone())?;
    let _waits = node.watches().enter()?;
    let (shown, look) = node.watches().join(&place.row, than, node.clock().now())?;
    let changed = node.watches().keys()[&place.row].changed.clone();
    if let Some(look) = look {
        node.spawn_in(place.scope(), follow(node.clone(), due.bucket, get.key, place.row, look));
    }
    let until = due.deadline - ANSWER_EARLY.min(due.deadline - node.clock().now());
    let mut is_told = false;
    loop {
        let next = changed.notified();
        match &*shown.borrow() {
            Some(Ok(found)) if revision(found) > than => return Ok(found.clone()),
            // one from before we came may be over
            Some(Err(failure)) if is_told => return Err(failure.clone()),
            Some(_) | None => {}
        }
        match timeout_at(until, next).await {
            Ok(()) => is_told = true,
            Err(_) => break,
        }
    }
    shown.borrow().clone().unwrap_or_else(|| {
        let detail = "the owners have not said in time what there is";
        Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
    })
}

/// Looks at a key for as long as somebody waits for it.
async fn follow(node: Arc<Node>, bucket: BucketId, key: Bytes, row: Bytes, look: Arc<Notify>) {
    while node.watches().is_wanted(&row) {
        let due = Due {
            deadline: node.clock().now() + HOP_LIMIT,
            operation: 0,
            bucket,
            traced: Traced::No,
        };
        let get = Get {
            key: key.clone(),
            session: None,
            quorum: Default::default(),
            repair: Repair::default(),
            newer_than: None,
        };
        let found = read::get(&node, get, due).await;
        let hears = found.is_ok() && hears_of(&node, bucket, &key);
        let told = node.watches().show(&row, found, node.clock().now());
        let crowd = told.saturating_sub(WATCHERS_UNPACED);
        if crowd > 0 {
            sleep(PAUSE_MAX.min(PAUSE_PER_WATCHER * crowd as u32)).await;
        }
        let again = node.clock().now() + if hears { LOOK_AGAIN } else { LOOK_AGAIN_SOON };
        let _ = timeout_at(again, look.notified()).await;
    }
}

fn crowded() -> Failure {
    let detail = "too many watch keys through this node; ask another";
    Failure::refused(ErrorCode::Overloaded, detail)
}

/// Whether this node is among those who accept what becomes of the key.
fn hears_of(node: &Node, bucket: BucketId, key: &Bytes) -> bool {
    let place = Place::of(node, bucket, key.clone());
    place.is_ok_and(|place| fence::owners_only(node, place.partition, bucket).is_ok())
}

fn revision(found: &Found) -> u64 {
    found.receipt.agreed.as_ref().map_or(0, |agreed| agreed.revision)
}
