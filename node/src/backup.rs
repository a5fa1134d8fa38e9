//! Backup and restore.
//!
//! This file is the node's side of a backup: it pauses commits, takes a snapshot, and returns the
//! snapshot page by page.
//!
//! | module | contents |
//! |---|---|
//! | [`mod@cut`] | the client's side, and why the snapshots of all nodes are consistent |
//! | [`mod@coverage`] | which nodes a backup must include |
//! | `scan` | which rows of a snapshot are sent |
//! | [`mod@file`], [`mod@set`] | the file of one node, and the directory of a backup |
//! | [`mod@verify`] | offline verification |
//! | [`mod@restore`] | creating a data directory from a backup |
//!
//! Rows are read on a blocking thread, so requests do not wait for them. While clients are served,
//! pages are small and are spaced out (`REST_PER_PAGE`). Until the backup ends, the engine retains
//! overwritten and deleted rows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::Kind;
use atoll_ring::Token;
use atoll_wire::{Ack, Backup, BackupPage, BackupStatus, BackupStep, ErrorCode, Failure, Reply};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::Instant,
};

use crate::{
    mutation::{self, Mutation},
    replica::{
        self, LocalReplica, buckets,
        strong::{is_strong, owner},
    },
    request::{activity::Activity, failed},
    storage::{Snapshot, Space, guard::RowRange, rows},
    threads::Scope,
};

pub mod coverage;
pub mod cut;
pub mod file;
pub mod restore;
pub mod restore_access;
pub mod revision_floor;
mod scan;
pub mod set;
pub mod verify;

/// The longest pause of commits that a node grants.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Bytes of a page, unless a single row has more.
const PAGE_BYTES: usize = 512 << 10;

/// The same while clients are served: a page is encrypted in one go, and fits on a lane.
const BUSY_PAGE_BYTES: usize = 56 << 10;

/// Between two pages while clients are served a node rests so many times as long as the page has taken, so that a backup costs
/// it a tenth of its time at most. Where cores are scarce a page takes longer, and so does the rest.
const REST_PER_PAGE: u32 = 10;

/// The shortest and the longest rest: at most four megabytes per second, and at least 200 KB.
const REST: (Duration, Duration) = (Duration::from_millis(14), Duration::from_millis(250));

/// A snapshot is discarded after this time without a request, because it occupies disk space.
const SILENT_MAX: Duration = Duration::from_secs(20);

/// The backup of this node that is in progress, if any.
pub(crate) struct Backups {
    replica: Arc<LocalReplica>,
    activity: Arc<Activity>,
    session: Mutex<Option<Session>>,
    /// Serializes the steps.
    turn: Semaphore,
}

/// A snapshot and the progress of its transfer.
struct Session {
    backup: u128,
    attempt: u32,
    /// Dropping this resumes commits.
    resume: Option<oneshot::Sender<()>>,
    /// The store's count of applied groups when the snapshot was taken.
    applied_groups: u64,
    /// True if the store was still unchanged when the client resumed it.
    is_confirmed: bool,
    /// `None` after the last page.
    snapshot: Option<Arc<dyn Snapshot>>,
    cursor: scan::Cursor,
    /// The number and contents of the last page, which the client may request again.
    last: (u32, BackupPage),
    last_request: Instant,
}

/// Performs one step of a backup.
pub(crate) async fn answer(backups: Arc<Backups>, Backup { backup, step }: Backup) -> Reply {
    let _turn = backups.turn.acquire().await.expect("it is never closed");
    let page = match step {
        BackupStep::Prepare => backups.prepare(backup).await,
        BackupStep::Pause { attempt, limit_ms } => {
            let limit = Duration::from_millis(limit_ms.into()).min(PAUSE_MAX);
            backups.pause(backup, attempt, limit).await.map(|()| BackupPage::default())
        }
        BackupStep::Resume { attempt } => backups.resume(backup, attempt),
        BackupStep::Page(number) => backups.page(backup, number).await,
        BackupStep::Cancel => {
            backups.session.lock().take_if(|session| session.backup == backup);
            Ok(BackupPage::default())
        }
    };
    page.map_or_else(failed, Reply::BackedUp)
}

impl Backups {
    pub(crate) fn new(replica: Arc<LocalReplica>, activity: Arc<Activity>) -> Self {
        Backups { replica, activity, session: Mutex::default(), turn: Semaphore::new(1) }
    }

    async fn prepare(&self, backup: u128) -> Result<BackupPage, Failure> {
        self.check_no_other_backup(backup)?;
        let page = self.status(self.replica.cluster.view().epoch().0);
        // The status may depend on repairs that are only queued. The snapshot must contain them.
        let applied = self.replica.disk.all_queued(Ack::Written).done().await;
        applied.map_err(|error| replica::stopping(&error))?;
        Ok(page)
    }

    async fn pause(
        self: &Arc<Self>,
        backup: u128,
        attempt: u32,
        limit: Duration,
    ) -> Result<(), Failure> {
        self.check_no_other_backup(backup)?;
        let (disk, tasks) = (&self.replica.disk, &self.replica.cluster.tasks);
        {
            let mut session = self.session.lock();
            // A repeated or delayed request must not replace the snapshot.
            if session.as_ref().is_some_and(|own| own.backup == backup && own.attempt >= attempt) {
                return Ok(());
            }
            *session = None;
        }
        let guard = disk.pause().await;
        let (applied_groups, snapshot) = (disk.applied_groups(), disk.snapshot());
        let (resume, resumed) = oneshot::channel();
        if !mutation::is_on(Mutation::BackupWithoutPause) {
            tasks.spawn_in(Scope::Shared, async move {
                drop(tokio::time::timeout(limit, resumed).await);
                drop(guard);
            });
        }
        *self.session.lock() = Some(Session {
            backup,
            attempt,
            resume: Some(resume),
            applied_groups,
            is_confirmed: false,
            snapshot: Some(snapshot),
            cursor: scan::Cursor::default(),
            last: (0, BackupPage::default()),
            last_request: self.replica.clock.now(),
        });
        tasks.spawn(self.clone().discard_when_abandoned(backup, attempt));
        Ok(())
    }

    fn resume(&self, backup: u128, attempt: u32) -> Result<BackupPage, Failure> {
        let disk = &self.replica.disk;
        let is_confirmed = self.with_session(backup, |session| {
            (session.attempt == attempt).then(|| {
                session.is_confirmed |= disk.applied_groups() == session.applied_groups
                    || mutation::is_on(Mutation::BackupWithoutPause)
                    || mutation::is_on(Mutation::BackupIgnoresExpiry);
                session.resume = None;
                session.is_confirmed
            })
        })?;
        if !is_confirmed {
            let detail = "the pause of commits expired before all nodes had taken their snapshots";
            return Err(Failure::refused(ErrorCode::DeadlinePassed, detail));
        }
        // A view is stored before it is published, so the snapshot's epoch lies between the
        // published epoch that `prepare` reported and this one.
        let stored = disk.get(Space::Meta, &Bytes::from_static(rows::VIEW));
        let view = stored.map_err(|error| replica::stopping(&error))?;
        Ok(self.status(view.as_ref().and_then(file::view_of).map_or(0, |view| view.epoch().0)))
    }

    async fn page(&self, backup: u128, number: u32) -> Result<BackupPage, Failure> {
        let (last, snapshot, mut cursor) = self.with_session(backup, |session| {
            let state = (session.last.clone(), session.snapshot.clone(), session.cursor.clone());
            session.is_confirmed.then_some(state)
        })?;
        if number == last.0 && number > 0 {
            return Ok(last.1);
        }
        let snapshot = snapshot.filter(|_| number == last.0 + 1).ok_or_else(unknown)?;
        let (replica, began) = (&self.replica, self.replica.clock.now());
        let is_busy = self.activity.is_busy(began);
        let bytes_max = if is_busy { BUSY_PAGE_BYTES } else { PAGE_BYTES };
        let read = move || (cursor.next_rows(&*snapshot, bytes_max), cursor);
        let (found, cursor) = replica.disk.run_blocking(read).await;
        // A failed scan does not stop the node. The scrub reads the same rows and reports them.
        let found = found.map_err(|error| {
            Failure::refused(ErrorCode::Corrupt, format!("cannot read the snapshot: {}", error.0))
        })?;
        let mut page =
            BackupPage { ends: cursor.is_at_end(), ..BackupPage::default() }.with(&found);
        for damaged in found.iter().filter(|row| row.space == Space::Quarantine as u8) {
            let Some(partition) = rows::partition_of_data(&damaged.row) else { continue };
            if is_strong(replica, buckets::of_row(&damaged.row)) {
                page.status.mark_incomplete(partition.0);
            }
            // Reading the live row starts its repair if the scan was the first to find the damage.
            drop(replica::read(replica, &damaged.row));
        }
        self.with_session(backup, |session| {
            (session.cursor, session.last) = (cursor, (number, page.clone()));
            session.snapshot.take_if(|_| page.ends);
            Some(())
        })?;
        if is_busy {
            let rest = (replica.clock.now() - began) * REST_PER_PAGE;
            tokio::time::sleep(rest.clamp(REST.0, REST.1)).await;
        }
        Ok(page)
    }

    /// Returns a reply that describes the node's buckets and its incomplete partitions.
    fn status(&self, epoch: u64) -> BackupPage {
        let replica = &self.replica;
        let (registry, view) = (replica.buckets.registry(), replica.cluster.view());
        let buckets: BTreeMap<_, _> = registry
            .entries()
            .filter(|(_, entry)| !entry.dropped)
            .map(|(id, entry)| ((entry.definition.n, entry.definition.kind == Kind::Strong), id))
            .collect();
        let mut status = BackupStatus {
            epoch,
            buckets: buckets.keys().copied().collect(),
            incomplete: Vec::new(),
        };
        for ((n, _), bucket) in buckets.into_iter().filter(|((_, is_strong), _)| *is_strong) {
            for partition in view.partitions().all() {
                // No key is empty, so this row stands for the partition as a whole.
                let row = rows::data(partition, Token(0), bucket, b"");
                if view.owners(partition).first(n).contains(replica.cluster.id)
                    && (!owner::may_vote(replica, &row)
                        || replica.quarantine.has_range(&RowRange::of_partition(partition), n))
                {
                    status.mark_incomplete(partition.0);
                }
            }
        }
        let rows_in_all = scan::ORDER.iter().map(|space| replica.disk.rows(*space)).sum();
        BackupPage { rows_in_all, status, ..BackupPage::default() }
    }

    /// Applies `step` to the session of this backup. Fails if there is none or `step` refuses it.
    fn with_session<T>(
        &self,
        backup: u128,
        step: impl FnOnce(&mut Session) -> Option<T>,
    ) -> Result<T, Failure> {
        let mut session = self.session.lock();
        let session = session.as_mut().filter(|own| own.backup == backup).ok_or_else(unknown)?;
        session.last_request = self.replica.clock.now();
        step(session).ok_or_else(unknown)
    }

    fn check_no_other_backup(&self, backup: u128) -> Result<(), Failure> {
        let is_other = |session: &Session| session.backup != backup && session.snapshot.is_some();
        if !self.session.lock().as_ref().is_some_and(is_other) {
            return Ok(());
        }
        let detail = format!(
            "another backup of {} is under way; one that was interrupted is forgotten after {} s",
            self.replica.cluster.id,
            SILENT_MAX.as_secs()
        );
        Err(Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Overloaded, detail) })
    }

    /// Discards the session of this attempt when the client has stopped sending requests.
    async fn discard_when_abandoned(self: Arc<Self>, backup: u128, attempt: u32) {
        loop {
            let deadline = match &*self.session.lock() {
                Some(own) if (own.backup, own.attempt) == (backup, attempt) => {
                    own.last_request + SILENT_MAX
                }
                Some(_) | None => return,
            };
            if self.replica.clock.now() >= deadline {
                *self.session.lock() = None;
                return;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

fn unknown() -> Failure {
    let detail = "the node has no snapshot for this step of the backup; it may have restarted or \
                  discarded an idle snapshot. Start a new backup";
    Failure::refused(ErrorCode::Malformed, detail)
}
