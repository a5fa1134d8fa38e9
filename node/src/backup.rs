//! Backup and restore.
//!
//! A backup is taken of running nodes. Each answers with all its rows as they were at one moment, page behind page; this file
//! is that answer, and `atoll_wire::backup` says what is asked. [`mod@file`] is how a node's rows lie in a file, [`mod@set`] the
//! folder with all files of one backup, [`mod@restore`] makes a data directory of them.
//!
//! **What a backup promises.** Whatever was acknowledged before it began is in it. Each node takes its snapshot after all that
//! it had queued is applied. Nodes take theirs at different moments, and what one hands to another between the two (a
//! hint, a partition) could be missing in both: too early for the one, too late for the other. So nothing is removed here
//! because others have it (`Backups::removal`) from the time a backup is announced until the snapshot is taken, and whoever
//! backs up announces it to all nodes before the first takes its snapshot.
//!
//! **What it costs.** Rows are read by a thread of their own, so no request waits for the disk because of a backup. While
//! clients are served the pages are small and leave time between them (`REST_PER_PAGE`). Until the backup ends, the engine keeps what
//! is overwritten and removed.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_wire::{Backup, BackupPage, BackupRow, ErrorCode, Failure, Reply, limits::DUMP_ROWS_MAX};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

use crate::{
    clock::Clock,
    replica,
    request::{activity::Activity, failed},
    storage::{Snapshot, Space, StoreError, commit::Disk, rows},
    tasks::Tasks,
};

pub mod file;
pub mod restore;
pub mod revision_floor;
pub mod set;

/// Bytes of a page, unless a single row has more.
const PAGE_BYTES: usize = 512 << 10;

/// The same while clients are served: a page is encrypted in one go, and fits on a lane.
const BUSY_PAGE_BYTES: usize = 56 << 10;

/// Between two pages while clients are served a node rests so many times as long as the page has taken, so that a backup costs
/// it a tenth of its time at most. Where cores are scarce a page takes longer, and so does the rest.
const REST_PER_PAGE: u32 = 10;

/// The shortest and the longest rest: at most four megabytes per second, and at least 200 KB.
const REST: (Duration, Duration) = (Duration::from_millis(14), Duration::from_millis(250));

/// How long an announced backup holds up removals. All nodes are within reach of whoever announces it, so a second is long.
const ANNOUNCED_MAX: Duration = Duration::from_secs(5);

/// After so long without a question the backup is forgotten: whoever took it is gone, and the snapshot takes room.
const SILENT_MAX: Duration = Duration::from_secs(20);

/// The order in which spaces are sent. What says whose rows these are comes first.
const ORDER: [Space; 5] =
    [Space::Meta, Space::Data, Space::Digests, Space::Hints, Space::Quarantine];

/// The backup of this node that is under way, if any.
pub(crate) struct Backups {
    id: NodeId,
    clock: Arc<dyn Clock>,
    disk: Arc<Disk>,
    tasks: Arc<Tasks>,
    activity: Arc<Activity>,
    state: Mutex<State>,
    /// One page at a time.
    turn: Semaphore,
    /// There is a snapshot, or none is waited for any more.
    moved_on: Notify,
}

#[derive(Default)]
enum State {
    #[default]
    Nothing,
    Announced {
        backup: u128,
        at: Instant,
    },
    Taken(Taken),
}

/// A moment, and how much of it has been told.
#[derive(Clone)]
struct Taken {
    backup: u128,
    /// None when all is told.
    snapshot: Option<Arc<dyn Snapshot>>,
    rows_in_all: u64,
    /// Where the next page begins.
    place: Place,
    /// The number of the last page, and the page.
    last: (u32, BackupPage),
    heard: Instant,
}

impl Backups {
    pub(crate) fn new(
        id: NodeId,
        clock: Arc<dyn Clock>,
        disk: Arc<Disk>,
        tasks: Arc<Tasks>,
        activity: Arc<Activity>,
    ) -> Self {
        let (state, turn, moved_on) = (Mutex::default(), Semaphore::new(1), Notify::new());
        Backups { id, clock, disk, tasks, activity, state, turn, moved_on }
    }

    /// To be awaited before anything is removed because others have it. Returns at once, unless a backup was announced whose
    /// snapshot is not taken yet.
    pub(crate) async fn removal(&self) {
        loop {
            let moved_on = self.moved_on.notified();
            tokio::pin!(moved_on);
            moved_on.as_mut().enable();
            let until = match &*self.state.lock() {
                State::Announced { at, .. } => *at + ANNOUNCED_MAX,
                State::Nothing | State::Taken(_) => return,
            };
            if tokio::time::timeout_at(until, moved_on).await.is_err() {
                return;
            }
        }
    }
}

/// Answers with a page.
pub(crate) async fn answer(backups: Arc<Backups>, asked: Backup) -> Reply {
    let _turn = backups.turn.acquire().await.expect("it is never closed");
    let page = match asked.page {
        0 => announce(&backups, asked.backup),
        1 => take(&backups, asked.backup).await,
        _ => Ok(()),
    };
    match page {
        Ok(()) => next_page(&backups, &asked).await.map_or_else(failed, Reply::BackedUp),
        Err(failure) => failed(failure),
    }
}

/// Page 0: from now on nothing is removed that others have.
fn announce(backups: &Backups, backup: u128) -> Result<(), Failure> {
    let now = backups.clock.now();
    let mut state = backups.state.lock();
    if let State::Taken(taken) = &*state
        && taken.backup != backup
        && taken.snapshot.is_some()
        && now - taken.heard < SILENT_MAX
    {
        let detail = format!(
            "another backup of {} is under way; one that was interrupted is forgotten after {} s",
            backups.id,
            SILENT_MAX.as_secs()
        );
        let refused = Failure::refused(ErrorCode::Overloaded, detail);
        return Err(Failure { retry_after_ms: 1000, ..refused });
    }
    *state = State::Announced { backup, at: now };
    Ok(())
}

/// Page 1: this is the moment.
async fn take(backups: &Arc<Backups>, backup: u128) -> Result<(), Failure> {
    match &*backups.state.lock() {
        State::Announced { backup: announced, at }
            if *announced == backup && backups.clock.now() - *at < ANNOUNCED_MAX => {}
        State::Taken(taken) if taken.backup == backup => return Ok(()), // asked once more
        State::Announced { .. } | State::Taken(_) | State::Nothing => return Err(unknown()),
    }
    // all that was queued before, so that what is acknowledged is in it
    backups.disk.settled().done().await.map_err(|error| replica::stopping(&error))?;
    let rows_in_all = ORDER.iter().map(|space| backups.disk.rows(*space)).sum();
    let taken = Taken {
        backup,
        snapshot: Some(backups.disk.snapshot()),
        rows_in_all,
        place: (0, None),
        last: (0, BackupPage::default()),
        heard: backups.clock.now(),
    };
    *backups.state.lock() = State::Taken(taken);
    backups.moved_on.notify_waiters();
    backups.tasks.spawn(forget_when_silent(backups.clone(), backup));
    Ok(())
}

async fn next_page(backups: &Backups, asked: &Backup) -> Result<BackupPage, Failure> {
    let taken = match &mut *backups.state.lock() {
        State::Announced { .. } if asked.page == 0 => return Ok(BackupPage::default()),
        State::Taken(taken) if taken.backup == asked.backup => {
            taken.heard = backups.clock.now();
            taken.clone()
        }
        State::Announced { .. } | State::Taken(_) | State::Nothing => return Err(unknown()),
    };
    let (number, last) = &taken.last;
    if asked.page == *number && asked.page > 0 {
        return Ok(last.clone());
    }
    let Some(snapshot) = taken.snapshot.clone().filter(|_| asked.page == number + 1) else {
        return Err(unknown());
    };
    let began = backups.clock.now();
    let is_busy = backups.activity.is_busy(began);
    let bytes_max = if is_busy { BUSY_PAGE_BYTES } else { PAGE_BYTES };
    let place = taken.place.clone();
    let gathered = tokio::task::spawn_blocking(move || gather(&*snapshot, place, bytes_max)).await;
    let (rows, place) = gathered.expect("reading does not panic").map_err(unreadable)?;
    let ends = place.0 == ORDER.len();
    let page = BackupPage { rows_in_all: taken.rows_in_all, ends, rows: Bytes::new() };
    let page = page.with(&rows);
    if let State::Taken(now) = &mut *backups.state.lock()
        && now.backup == asked.backup
    {
        (now.place, now.last, now.heard) = (place, (asked.page, page.clone()), backups.clock.now());
        if ends {
            now.snapshot = None;
        }
    }
    if is_busy {
        let rest = (backups.clock.now() - began) * REST_PER_PAGE;
        tokio::time::sleep(rest.clamp(REST.0, REST.1)).await;
    }
    Ok(page)
}

/// An index into [`ORDER`], and the last row of that space that was told.
type Place = (usize, Option<Bytes>);

/// The next rows, and behind which one to go on.
fn gather(
    snapshot: &dyn Snapshot,
    mut place: Place,
    bytes_max: usize,
) -> Result<(Vec<BackupRow>, Place), StoreError> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    while let Some(space) = ORDER.get(place.0) {
        for row in snapshot.rows_after(*space, place.1.as_deref()) {
            let (row, value) = row?;
            let is_wanted = *space != Space::Meta || rows::is_of_any_life(&row);
            if is_wanted {
                let size = BackupRow::HEAD_BYTES + row.len() + value.len();
                if !page.is_empty() && (bytes + size > bytes_max || page.len() == DUMP_ROWS_MAX) {
                    return Ok((page, place));
                }
                bytes += size;
                page.push(BackupRow { space: *space as u8, row: row.clone(), value });
            }
            place.1 = Some(row);
        }
        place = (place.0 + 1, None);
    }
    Ok((page, place))
}

/// Lets go of the snapshot when it has been told to the end, or nobody asks any more.
async fn forget_when_silent(backups: Arc<Backups>, backup: u128) {
    loop {
        let silent_from = match &*backups.state.lock() {
            State::Taken(taken) if taken.backup == backup => taken.heard,
            State::Announced { .. } | State::Taken(_) | State::Nothing => return,
        };
        if backups.clock.now() - silent_from >= SILENT_MAX {
            *backups.state.lock() = State::Nothing;
            return;
        }
        tokio::time::sleep_until(silent_from + SILENT_MAX).await;
    }
}

fn unknown() -> Failure {
    let detail = "this backup was not begun here, or too long ago; begin another one";
    Failure::refused(ErrorCode::Malformed, detail)
}

/// A backup is no reason to stop the node. The scrub reads the same rows, and says so itself.
fn unreadable(error: StoreError) -> Failure {
    Failure::refused(ErrorCode::Corrupt, format!("the engine cannot read all rows: {error}"))
}
