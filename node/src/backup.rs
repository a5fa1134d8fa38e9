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
//! Rows are read on a blocking thread, so requests do not wait for them. While the node is serving
//! clients, pages are small and throttled (`THROTTLE_FACTOR`). Until the backup ends, the engine
//! retains overwritten and deleted rows.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::Kind;
use atoll_wire::{
    AckLevel, BackupPage, BackupRequest, BackupStatus, BackupStep, ErrorCode, Failure, Reply,
};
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
    storage::{Keyspace, StoreSnapshot, guard::RowRange, rows},
    threads::Scope,
};

pub mod coverage;
pub mod cut;
pub mod file;
pub mod min_revision;
pub mod restore;
pub mod restore_access;
mod scan;
pub mod set;
pub mod verify;

/// The longest pause of commits that a node grants.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The maximum size of a page, unless a single row is larger.
const PAGE_BYTES: usize = 512 << 10;

/// The page size while the node is serving clients. Such a page is encrypted in one step and fits
/// on a channel.
const BUSY_PAGE_BYTES: usize = 56 << 10;

/// While serving clients, a node sleeps between pages for this multiple of the time that the page
/// took, so that a backup uses at most a tenth of its time. When CPU is scarce, pages take longer
/// and so do the pauses.
const THROTTLE_FACTOR: u32 = 10;

/// The minimum and maximum sleep between pages, which give a rate between 200 KB/s and 4 MB/s.
const THROTTLE_DELAY: (Duration, Duration) =
    (Duration::from_millis(14), Duration::from_millis(250));

/// A snapshot is discarded after this time without a request, because it occupies disk space.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The backup of this node that is in progress, if any.
pub(crate) struct Backups {
    replica: Arc<LocalReplica>,
    activity: Arc<Activity>,
    session: Mutex<Option<BackupSession>>,
    /// Serializes the steps.
    step_lock: Semaphore,
}

/// A snapshot and the progress of its transfer.
struct BackupSession {
    backup: u128,
    attempt: u32,
    /// Dropping this resumes commits.
    resume: Option<oneshot::Sender<()>>,
    /// The store's count of applied groups when the snapshot was taken.
    applied_groups: u64,
    /// True if the store was still unchanged when the client resumed it.
    is_confirmed: bool,
    /// `None` after the last page.
    snapshot: Option<Arc<dyn StoreSnapshot>>,
    cursor: scan::SnapshotCursor,
    /// The number and contents of the last page, which the client may request again.
    last: (u32, BackupPage),
    last_request: Instant,
}

/// Performs one step of a backup.
pub(crate) async fn handle_step(
    backups: Arc<Backups>,
    BackupRequest { backup, step }: BackupRequest,
) -> Reply {
    let _permit = backups.step_lock.acquire().await.expect("it is never closed");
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
        Backups { replica, activity, session: Mutex::default(), step_lock: Semaphore::new(1) }
    }

    async fn prepare(&self, backup: u128) -> Result<BackupPage, Failure> {
        self.check_no_other_backup(backup)?;
        let page = self.status(self.replica.cluster.view().epoch().0);
        // The status may depend on repairs that are only queued. The snapshot must contain them.
        let applied = self.replica.disk.all_queued(AckLevel::Written).done().await;
        applied.map_err(|error| replica::storage_failure(&error))?;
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
            if session
                .as_ref()
                .is_some_and(|current| current.backup == backup && current.attempt >= attempt)
            {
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
        *self.session.lock() = Some(BackupSession {
            backup,
            attempt,
            resume: Some(resume),
            applied_groups,
            is_confirmed: false,
            snapshot: Some(snapshot),
            cursor: scan::SnapshotCursor::default(),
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
        let stored = disk.get(Keyspace::Meta, &Bytes::from_static(rows::VIEW));
        let view = stored.map_err(|error| replica::storage_failure(&error))?;
        Ok(self.status(view.as_ref().and_then(file::decode_view).map_or(0, |view| view.epoch().0)))
    }

    async fn page(&self, backup: u128, number: u32) -> Result<BackupPage, Failure> {
        let (last, snapshot, mut cursor) = self.with_session(backup, |session| {
            let state = (session.last.clone(), session.snapshot.clone(), session.cursor.clone());
            session.is_confirmed.then_some(state)
        })?;
        if number == last.0 && number > 0 {
            return Ok(last.1);
        }
        let snapshot = snapshot.filter(|_| number == last.0 + 1).ok_or_else(no_snapshot)?;
        let (replica, started) = (&self.replica, self.replica.clock.now());
        let is_busy = self.activity.is_busy(started);
        let bytes_max = if is_busy { BUSY_PAGE_BYTES } else { PAGE_BYTES };
        let read = move || (cursor.next_rows(&*snapshot, bytes_max), cursor);
        let (page_rows, cursor) = replica.disk.run_blocking(read).await;
        // A failed scan does not stop the node. The scrub reads the same rows and reports them.
        let page_rows = page_rows.map_err(|error| {
            Failure::refused(ErrorCode::Corrupt, format!("cannot read the snapshot: {}", error.0))
        })?;
        let mut page = BackupPage { is_last: cursor.is_at_end(), ..BackupPage::default() }
            .with_rows(&page_rows);
        for damaged in page_rows.iter().filter(|row| row.keyspace == Keyspace::Quarantine as u8) {
            let Some(partition) = rows::partition_of_data(&damaged.key) else { continue };
            if is_strong(replica, buckets::bucket_of_row(&damaged.key)) {
                page.status.mark_incomplete(partition.0);
            }
            // Reading the live row starts its repair if the scan was the first to find the
            // corruption.
            let read = || replica::read(replica, &damaged.key).map(drop);
            drop(replica.disk.in_partition(&damaged.key, read).await);
        }
        self.with_session(backup, |session| {
            (session.cursor, session.last) = (cursor, (number, page.clone()));
            session.snapshot.take_if(|_| page.is_last);
            Some(())
        })?;
        if is_busy {
            let delay = (replica.clock.now() - started) * THROTTLE_FACTOR;
            tokio::time::sleep(delay.clamp(THROTTLE_DELAY.0, THROTTLE_DELAY.1)).await;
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
                // No key is empty, so this row represents the entire partition.
                let row = rows::data(partition, bucket, b"");
                if view.owners(partition).first(n).contains(replica.cluster.id)
                    && (!owner::may_vote(replica, &row)
                        || replica.quarantine.has_range(&RowRange::for_partition(partition), n))
                {
                    status.mark_incomplete(partition.0);
                }
            }
        }
        let total_rows = scan::ORDER.iter().map(|space| replica.disk.rows(*space)).sum();
        BackupPage { total_rows, status, ..BackupPage::default() }
    }

    /// Applies `step` to the session of this backup. Fails if there is none or `step` refuses it.
    fn with_session<T>(
        &self,
        backup: u128,
        step: impl FnOnce(&mut BackupSession) -> Option<T>,
    ) -> Result<T, Failure> {
        let mut session = self.session.lock();
        let session =
            session.as_mut().filter(|current| current.backup == backup).ok_or_else(no_snapshot)?;
        session.last_request = self.replica.clock.now();
        step(session).ok_or_else(no_snapshot)
    }

    fn check_no_other_backup(&self, backup: u128) -> Result<(), Failure> {
        let is_other =
            |session: &BackupSession| session.backup != backup && session.snapshot.is_some();
        if !self.session.lock().as_ref().is_some_and(is_other) {
            return Ok(());
        }
        let detail = format!(
            "another backup of {} is in progress; an interrupted backup is discarded after {} s",
            self.replica.cluster.id,
            IDLE_TIMEOUT.as_secs()
        );
        Err(Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::Overloaded, detail) })
    }

    /// Discards the session of this attempt when the client has stopped sending requests.
    async fn discard_when_abandoned(self: Arc<Self>, backup: u128, attempt: u32) {
        loop {
            let deadline = match &*self.session.lock() {
                Some(current) if (current.backup, current.attempt) == (backup, attempt) => {
                    current.last_request + IDLE_TIMEOUT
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

fn no_snapshot() -> Failure {
    let detail = "the node has no snapshot for this step of the backup; it may have restarted or \
                  discarded an idle snapshot. Start a new backup";
    Failure::refused(ErrorCode::Malformed, detail)
}
