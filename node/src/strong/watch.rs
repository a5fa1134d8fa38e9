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

use std::{sync::Arc, time::Duration};

use atoll_wire::{BucketId, ErrorCode, Failure, Found, Get, Repair, Reply};
use bytes::Bytes;
use tokio::{
    sync::Notify,
    time::{sleep, timeout_at},
};

use super::{Strong, read};
use crate::{
    mutation::{self, Mutation},
    replica::{
        LocalReplica, fence,
        place::Place,
        strong::{
            is_strong,
            watches::{LOOK_AGAIN_SOON, revision},
        },
    },
    request::{Due, HOP_LIMIT, failed, trace::Traced},
};

/// How long an owner looks at nothing if it hears nothing.
const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// The pause after news, for each watcher that was told: some thirty times what it takes to tell one. So 3,000 watchers on a node hear
/// of a change at once, and of the next one three seconds later at the earliest.
const PAUSE_PER_WATCHER: Duration = Duration::from_millis(1);

/// So many watchers of a key cost no pause.
const WATCHERS_UNPACED: usize = 16;

/// The longest pause: well below the time for which a watcher asks.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// So long before a request's time is over it is told that there is nothing newer.
const ANSWER_EARLY: Duration = Duration::from_millis(50);

/// Answers when a key has a newer revision than this one; shortly before time is over with what there is.
pub(crate) async fn newer(strong: Arc<Strong>, get: Get, than: u64, due: Due) -> Reply {
    let than = than.saturating_sub(mutation::is_on(Mutation::WatchRepeats).into());
    match try_newer(&strong, get, than, due).await {
        Ok(found) => Reply::Found(found),
        Err(failure) => failed(failure),
    }
}

async fn try_newer(strong: &Arc<Strong>, get: Get, than: u64, due: Due) -> Result<Found, Failure> {
    if !is_strong(&strong.replica, due.bucket) {
        let detail = "only keys of strong buckets can be watched: elsewhere there is no order in which values come";
        return Err(Failure::refused(ErrorCode::WrongKind, detail));
    }
    super::check_levels(&get.quorum)?;
    let place = Place::of(&strong.replica, due.bucket, get.key.clone())?;
    let _waits = strong.replica.watches.enter()?;
    let (shown, look) = strong.replica.watches.join(&place.row, than, strong.clock.now())?;
    let changed = strong.replica.watches.changed(&place.row);
    if let Some(look) = look {
        strong.tasks.spawn_in(
            place.scope(),
            follow(strong.clone(), due.bucket, get.key.clone(), place.row, look),
        );
    }
    let until = due.deadline - ANSWER_EARLY.min(due.deadline - strong.clock.now());
    let (mut is_told, mut is_verified) = (false, mutation::is_on(Mutation::WatchLostRevision));
    loop {
        let next = changed.notified();
        let is_ahead = matches!(&*shown.borrow(), Some(Ok(found)) if revision(found) < than);
        if is_ahead && !is_verified {
            verify(strong, &get, than, due).await?;
            is_verified = true;
        }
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

/// Rejects a revision that the key has not reached. The state that watchers share may merely be
/// stale, so this takes a linearizable read, which returns at least any revision a client has seen.
async fn verify(strong: &Arc<Strong>, get: &Get, seen: u64, due: Due) -> Result<(), Failure> {
    let current = revision(&read::get(strong, Get { newer_than: None, ..get.clone() }, due).await?);
    if current >= seen {
        return Ok(());
    }
    let detail = format!(
        "cannot watch from revision {seen}: the key is at revision {current}. The revision was lost \
         (restore, accepted loss, re-created bucket) or belongs to another key. Discard the value \
         that you hold and watch again without a revision"
    );
    Err(Failure::refused(ErrorCode::PositionLost, detail))
}

/// Looks at a key for as long as somebody waits for it.
async fn follow(strong: Arc<Strong>, bucket: BucketId, key: Bytes, row: Bytes, look: Arc<Notify>) {
    while strong.replica.watches.is_wanted(&row) {
        let due = Due {
            deadline: strong.clock.now() + HOP_LIMIT,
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
        let found = read::get(&strong, get, due).await;
        let hears = found.is_ok() && hears_of(&strong.replica, bucket, &key);
        let told = strong.replica.watches.show(&row, found, strong.clock.now());
        let crowd = told.saturating_sub(WATCHERS_UNPACED);
        if crowd > 0 {
            sleep(PAUSE_MAX.min(PAUSE_PER_WATCHER * crowd as u32)).await;
        }
        let again = strong.clock.now() + if hears { LOOK_AGAIN } else { LOOK_AGAIN_SOON };
        let _ = timeout_at(again, look.notified()).await;
    }
}

/// Whether this node is among those who accept what becomes of the key.
fn hears_of(replica: &LocalReplica, bucket: BucketId, key: &Bytes) -> bool {
    let place = Place::of(replica, bucket, key.clone());
    place.is_ok_and(|place| fence::owners_only(replica, place.partition, bucket).is_ok())
}
