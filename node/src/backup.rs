//! The node's side of a backup: it pauses commits, takes a snapshot, and returns the snapshot's
//! files. The client's side is in `node/backup`.
//!
//! Files are read on a blocking thread, so requests do not wait for them. The client limits the
//! rate. Until the backup ends, the engine retains the snapshot's files.

use std::{
    collections::BTreeSet,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_antientropy::Kind;
use atoll_ring::View;
use atoll_wire::{
    AckLevel, BackupExtent, BackupPage, BackupRequest, BackupStatus, BackupStep, ErrorCode,
    Failure, Reply, to_postcard,
};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use tokio::{sync::oneshot, time::Instant};

use crate::{
    catalog,
    mutation::{self, Mutation},
    replica::LocalReplica,
    request::failed,
    storage::{
        Keyspace, Store as _, StoreError,
        checkpoint::{self, CheckpointFile, ChecksumCache},
        meta, rows, scan_rows,
    },
    threads::Scope,
    trust::{Purpose, Rows},
};

/// The longest pause of commits that a node grants.
pub const PAUSE_MAX: Duration = Duration::from_secs(5);

/// A snapshot is discarded after this time without a request, because it occupies disk space.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The backup of this node that is in progress, if any.
pub(crate) struct Backups {
    replica: Arc<LocalReplica>,
    checksums: ChecksumCache,
    session: Mutex<Option<BackupSession>>,
    /// Serializes the steps that create or discard a snapshot.
    step_lock: tokio::sync::Mutex<()>,
    /// See [`rows::LAST_BACKUP`]; 0 if there has been none.
    completed_ms: AtomicU64,
}

/// A snapshot that a client is taking or copying.
struct BackupSession {
    backup: u128,
    attempt: u32,
    /// Dropping this resumes commits.
    resume: Option<oneshot::Sender<()>>,
    /// The store's count of applied groups when the snapshot was taken.
    applied_groups: u64,
    /// True if the store was still unchanged when the client resumed it.
    is_confirmed: bool,
    /// The snapshot, or the reason why the store has provided none.
    snapshot: Result<Arc<NodeSnapshot>, StoreError>,
    last_request: Instant,
}

/// A file of a snapshot, in the encoding of `BackupFile` (`node/backup/src/file.rs`).
#[derive(Serialize)]
struct ListedFile {
    name: String,
    bytes: u64,
    is_replayed: bool,
    /// Always empty, because the client divides the file.
    pieces: Vec<()>,
}

/// A node's store at one instant.
struct NodeSnapshot {
    files: Vec<CheckpointFile>,
    /// The data rows that were quarantined.
    quarantined: Vec<Bytes>,
}

/// Performs one step of a backup.
pub(crate) async fn handle_step(
    backups: Arc<Backups>,
    BackupRequest { backup, step }: BackupRequest,
) -> Reply {
    let _lock = match step {
        BackupStep::Check { .. } | BackupStep::Read(_) => None,
        _ => Some(backups.step_lock.lock().await),
    };
    let page = match step {
        BackupStep::Prepare => backups.prepare(backup).await,
        BackupStep::Pause { attempt, limit_ms } => {
            let limit = Duration::from_millis(limit_ms.into()).min(PAUSE_MAX);
            backups.pause(backup, attempt, limit).await.map(|()| BackupPage::default())
        }
        BackupStep::Resume { attempt } => backups.resume(backup, attempt),
        BackupStep::List => backups.list(backup),
        BackupStep::Check { extent, expected } => backups.check(backup, extent, expected).await,
        BackupStep::Read(extent) => backups.read(backup, extent).await,
        BackupStep::KeepAlive => backups.snapshot(backup).map(|_| BackupPage::default()),
        BackupStep::Cancel => {
            backups.discard(|session| session.backup == backup).await;
            Ok(BackupPage::default())
        }
        BackupStep::Completed => backups.record_completion().await,
    };
    page.map_or_else(failed, Reply::BackedUp)
}

impl Backups {
    pub(crate) fn new(replica: Arc<LocalReplica>) -> Self {
        let (checksums, session, step_lock) = Default::default();
        let stored = replica.disk.read_meta(rows::LAST_BACKUP, meta::open_number);
        let completed_ms = AtomicU64::new(stored.ok().flatten().unwrap_or(0));
        Backups { replica, checksums, session, step_lock, completed_ms }
    }

    /// Returns the time of the last complete backup in milliseconds since 1970, or 0.
    pub(crate) fn completed_ms(&self) -> u64 {
        self.completed_ms.load(Relaxed)
    }

    async fn record_completion(&self) -> Result<BackupPage, Failure> {
        // A wrong clock that is ahead would silence the alert on all nodes.
        let now_ms = self.replica.cluster.time.now_ms()?;
        self.completed_ms.store(now_ms, Relaxed);
        let write = meta::write_number(rows::LAST_BACKUP, now_ms);
        self.replica.disk.write_durably(vec![write]).await?;
        Ok(BackupPage::default())
    }

    async fn prepare(&self, backup: u128) -> Result<BackupPage, Failure> {
        self.check_no_other_backup(backup)?;
        self.checksums.prune();
        // A restore uses only one copy of the metadata, so that copy must be intact.
        let disk = self.replica.disk.clone();
        self.replica.disk.run_blocking(move || disk.guard().check_metadata()).await?;
        let page = self.status(self.replica.cluster.view().epoch().0);
        // The status may depend on repairs that are only queued. The snapshot must contain them.
        self.replica.disk.all_queued(AckLevel::Written).done().await?;
        Ok(page)
    }

    async fn pause(
        self: &Arc<Self>,
        backup: u128,
        attempt: u32,
        limit: Duration,
    ) -> Result<(), Failure> {
        self.check_no_other_backup(backup)?;
        let disk = &self.replica.disk;
        let tasks = &self.replica.cluster.tasks;
        // A repeated or delayed request must not replace the snapshot.
        let is_repeated =
            |current: &BackupSession| current.backup == backup && current.attempt >= attempt;
        if self.session.lock().as_ref().is_some_and(is_repeated) {
            return Ok(());
        }
        self.discard(|_| true).await;
        let guard = disk.pause().await;
        let applied_groups = disk.applied_groups();
        let (resume, resumed) = oneshot::channel();
        if !mutation::is_on(Mutation::BackupWithoutPause) {
            tasks.spawn_in(Scope::Shared, async move {
                drop(tokio::time::timeout(limit, resumed).await);
                drop(guard);
            });
        }
        let queue = disk.clone();
        let take = move || {
            let marks =
                scan_rows(queue.guard(), Keyspace::Meta, rows::QUARANTINED, None, usize::MAX)?;
            let quarantined = marks.iter().map(|(row, _)| row.slice(rows::QUARANTINED.len()..));
            let files = queue.guard().checkpoint()?;
            Ok(Arc::new(NodeSnapshot { files, quarantined: quarantined.collect() }))
        };
        let snapshot = disk.run_blocking(take).await;
        *self.session.lock() = Some(BackupSession {
            backup,
            attempt,
            resume: Some(resume),
            applied_groups,
            is_confirmed: false,
            snapshot,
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
        let view = disk
            .get(Keyspace::Meta, &rows::VIEW.into())?
            .and_then(|sealed| meta::open_value::<View>(rows::VIEW, &sealed).ok());
        Ok(self.status(view.map_or(0, |view| view.epoch().0)))
    }

    fn list(&self, backup: u128) -> Result<BackupPage, Failure> {
        let snapshot = self.snapshot(backup)?;
        let mut status = BackupStatus::default();
        for row in &snapshot.quarantined {
            if let Some(partition) = rows::partition_of_data(row)
                && self.replica.buckets.is_strong(catalog::bucket_of_row(row))
            {
                status.mark_incomplete(partition.0);
            }
        }
        let describe = |file: &CheckpointFile| ListedFile {
            name: file.name.clone(),
            bytes: file.bytes,
            is_replayed: file.is_replayed,
            pieces: Vec::new(),
        };
        let files: Vec<ListedFile> = snapshot.files.iter().map(describe).collect();
        let data = to_postcard(&files).into();
        let min_protocol = self.replica.buckets.min_protocol();
        Ok(BackupPage { status, data, min_protocol, ..BackupPage::default() })
    }

    async fn check(
        self: &Arc<Self>,
        backup: u128,
        extent: BackupExtent,
        expected: Option<[u8; 16]>,
    ) -> Result<BackupPage, Failure> {
        let backups = self.clone();
        self.with_range(backup, extent, move |file, range| {
            let cached = backups.checksums.get(file, range).filter(|own| Some(*own) == expected);
            let checksum = cached.map_or_else(|| backups.checksums.compute(file, range), Ok)?;
            Ok(BackupPage { checksum, is_cached: cached.is_some(), ..BackupPage::default() })
        })
        .await
    }

    async fn read(&self, backup: u128, extent: BackupExtent) -> Result<BackupPage, Failure> {
        let data = self.with_range(backup, extent, checkpoint::read).await?;
        Ok(BackupPage { data, ..BackupPage::default() })
    }

    /// Calls `read` on a blocking thread with a range of one of the snapshot's files.
    async fn with_range<T: Send + 'static>(
        &self,
        backup: u128,
        BackupExtent { file, offset, bytes }: BackupExtent,
        read: impl FnOnce(&CheckpointFile, &Range<u64>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Failure> {
        let snapshot = self.snapshot(backup)?;
        let range = offset..offset.saturating_add(bytes.into());
        let is_inside =
            snapshot.files.get(file as usize).is_some_and(|file| range.end <= file.bytes);
        if !is_inside || bytes > BackupExtent::BYTES_MAX {
            let detail = "the requested range is too long or is not part of the snapshot";
            return Err(Failure::refused(ErrorCode::Malformed, detail));
        }
        let read = move || read(&snapshot.files[file as usize], &range);
        self.replica.disk.run_blocking(read).await.map_err(|error| unreadable(&error))
    }

    /// Returns the confirmed snapshot of this backup.
    fn snapshot(&self, backup: u128) -> Result<Arc<NodeSnapshot>, Failure> {
        let confirmed =
            |session: &mut BackupSession| session.is_confirmed.then(|| session.snapshot.clone());
        self.with_session(backup, confirmed)?.map_err(|error| unreadable(&error))
    }

    /// Ends the session if `condition` holds. Closing the last handles of removed files can be
    /// slow, so it happens on a blocking thread.
    async fn discard(&self, condition: impl FnOnce(&mut BackupSession) -> bool) {
        let snapshot = self.session.lock().take_if(condition).map(|session| session.snapshot);
        if snapshot.is_some() {
            self.replica.disk.run_blocking(move || drop(snapshot)).await;
        }
    }

    /// Returns a reply that describes the node's buckets and its incomplete partitions.
    fn status(&self, epoch: u64) -> BackupPage {
        let replica = &self.replica;
        let registry = replica.buckets.registry();
        let view = replica.cluster.view();
        let buckets: BTreeSet<_> = registry
            .in_use(&view)
            .map(|(id, it)| {
                (view.class_of(id.on_ring(&it.definition)), it.definition.kind == Kind::Strong)
            })
            .collect();
        let mut status = BackupStatus {
            epoch,
            buckets: buckets.iter().copied().collect(),
            incomplete: Vec::new(),
        };
        for (bucket, _) in buckets.into_iter().filter(|(_, is_strong)| *is_strong) {
            for partition in view.partitions().all() {
                if view.bucket_owners(partition, bucket).contains(replica.cluster.id)
                    && !replica.trust.counts(Rows::Strong(partition, bucket), Purpose::Scan)
                {
                    status.mark_incomplete(partition.0);
                }
            }
        }
        BackupPage { status, ..BackupPage::default() }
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
        if !self.session.lock().as_ref().is_some_and(|session| session.backup != backup) {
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
                return self.discard(|_| true).await;
            }
            tokio::time::sleep_until(deadline).await;
        }
    }
}

/// Converts an error of the snapshot, which fails the backup but does not stop the node.
fn unreadable(error: &StoreError) -> Failure {
    Failure::refused(ErrorCode::Corrupt, format!("cannot read the snapshot: {}", error.0))
}

fn no_snapshot() -> Failure {
    let detail = "the node has no snapshot for this step of the backup; it may have restarted or \
                  discarded an idle snapshot. Start a new backup";
    Failure::refused(ErrorCode::Malformed, detail)
}
