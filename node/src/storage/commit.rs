//! Group commit: concurrent writes share one sync, and none is acknowledged as durable before it.
//!
//! [`CommitQueue::write`] queues a batch and returns immediately. Reads through the [`CommitQueue`]
//! see the batch from then on ([`super::row_table`]), so the next write to a key need not wait for
//! the disk. A single writer takes everything queued, applies it as one batch under the next commit
//! number, syncs once, and wakes all waiters. An idle writer is woken at the end of the event
//! loop's iteration, so the writes of that iteration share a commit. The next group accumulates
//! during the sync, and a busy writer waits briefly for it to grow.
//!
//! The writer is a thread in a real node ([`CommitQueue::on_thread`]) and a task on virtual time in
//! a simulated one ([`CommitQueue::on_task`]). Both use the same code to apply, sync and
//! acknowledge. Only the thread lingers.
//!
//! After the first error the writer never touches the store again: all pending and later writes
//! fail, and the node stops.
//!
//! Commits are numbered, and the last number is also kept outside the store ([`DurableMark`]). A
//! store that has lost its newest commits or was replaced by an older copy is thus detected when it
//! is opened ([`CommitQueue::lost`]). The engine detects neither.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
};

use atoll_antientropy::{CrdtState, Digest};
use atoll_metrics::Histogram;
use atoll_transport::memory_limit::MemoryShare;
use atoll_wire::{AckLevel, BucketId};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedMutexGuard, mpsc};

use super::{
    DiskCapacity, Keyspace, RowWrite, Store, StoreError,
    causal_summary::CausalSummary,
    directory::DataDirectory,
    guard::GuardedStore,
    journal::{self, JournalHead, TreeJournal},
    mark::{self, DurableMark},
    meta,
    record::{RecordHead, uncompressed_state},
    row_table::{CachedReply, Lookup, RowTable},
    rows,
    volatile_mark::VolatileMark,
};
use crate::{
    fast_paths,
    mutation::{self, Mutation, assert_invariant},
    threads::{self, ReadMostly, Scope},
};

mod io_pool;
pub(crate) mod pages;
mod queue;
mod steps;
mod wakeups;
mod writer;

use io_pool::IoPool;
pub use io_pool::{ColdReads, ReadCounts};
use queue::WriteQueue;
use steps::RowTurns;
pub(crate) use steps::{DiskTimeout, begin_changes};
use wakeups::Wakeups;
pub use writer::SyncLatency;
use writer::Writer;

/// A node's store, with the queue and writer that commit to it.
pub struct CommitQueue {
    shared: Arc<CommitState>,
    is_closed: AtomicBool,
    lost: Option<String>,
    turns: RowTurns,
    /// The buckets with a change feed, whose records are prefetched together with their stamps.
    pub(crate) feeds: ReadMostly<BTreeSet<BucketId>>,
    /// The directory that holds the store, unless the store is in memory.
    pub directory: Option<Arc<DataDirectory>>,
}

struct CommitState {
    store: GuardedStore,
    pool: IoPool,
    journal: TreeJournal,
    /// Rows to include in the next commit, whenever it happens.
    piggybacked: Mutex<BTreeMap<Bytes, RowWrite>>,
    /// Reads check here first.
    table: RowTable,
    queue: Mutex<WriteQueue>,
    /// The writes that have left the queue and are being applied. Locked after `queue`.
    applying: RwLock<Vec<RowWrite>>,
    queued_bytes: AtomicUsize,
    /// Total bytes queued since startup.
    total_queued_bytes: AtomicU64,
    /// The number of the last queued batch.
    last_assigned: AtomicU64,
    /// The number of the last batch that concerns the whole node, such as a promise for all keys.
    last_node_wide: AtomicU64,
    /// The number of the last batch that has reached each [`AckLevel`].
    last_reached: [AtomicU64; 2],
    /// The last commit on stable storage.
    fsynced: Mutex<u64>,
    sync_times: Histogram,
    mark: Option<DurableMark>,
    volatile_mark: OnceLock<VolatileMark>,
    /// Set only if the writer is a thread.
    wakes: OnceLock<Wakeups>,
    failure: OnceLock<StoreError>,
    failed: Notify,
    /// Held by the writer while it applies a group, and by [`CommitQueue::pause`].
    gate: Arc<tokio::sync::Mutex<()>>,
    /// The number of groups that the writer has begun to apply.
    applied_groups: AtomicU64,
}

/// A handle for waiting until a write has reached the requested durability.
#[derive(Clone)]
pub struct CommitTicket {
    /// The number of the batch. Batches reach each level in the order of their numbers.
    number: u64,
    ack: AckLevel,
    shared: Arc<CommitState>,
}

impl CommitTicket {
    /// Waits until the write has reached the requested durability.
    ///
    /// # Errors
    /// The storage failed. The write may or may not be on disk.
    pub async fn done(self) -> Result<(), StoreError> {
        let CommitTicket { number, ack, shared } = self;
        let is_done = || shared.last_reached[ack as usize].load(Ordering::Acquire) >= number;
        if is_done() {
            return Ok(());
        }
        let woken = {
            let mut queue = shared.queue.lock();
            if is_done() {
                return Ok(()); // The writer has already collected its waiters.
            }
            queue.add_waiter(number, ack)
        };
        woken.await.map_err(|_| shared.failure())
    }
}

impl Drop for CommitQueue {
    fn drop(&mut self) {
        self.close();
    }
}

impl CommitQueue {
    /// Creates a commit queue whose writer is a dedicated thread.
    ///
    /// # Errors
    /// The commit number cannot be read, or the thread cannot be spawned.
    pub fn on_thread(
        store: Arc<dyn Store>,
        mark: Option<DurableMark>,
    ) -> Result<(Self, std::thread::JoinHandle<()>), StoreError> {
        let (disk, writer) = Self::new(store, mark)?;
        if tokio::runtime::Handle::try_current().is_ok() {
            let _ = disk.shared.wakes.set(Wakeups::start());
        }
        let writer = std::thread::Builder::new()
            .name("atoll-commit".into())
            .spawn(move || drop(writer.run_on_thread()))
            .map_err(|error| StoreError(error.to_string()))?;
        Ok((disk, writer))
    }

    /// Creates a commit queue whose writer is a task. Each sync takes `sync_duration` on the
    /// runtime's clock.
    ///
    /// # Errors
    /// The commit number cannot be read.
    pub fn on_task(
        store: Arc<dyn Store>,
        sync_duration: impl Into<SyncLatency>,
        mark: Option<DurableMark>,
    ) -> Result<(Self, tokio::task::JoinHandle<()>), StoreError> {
        let (disk, writer) = Self::new(store, mark)?;
        let commits = writer.run_on_task(sync_duration.into());
        Ok((disk, tokio::spawn(async { drop(commits.await) })))
    }

    /// Creates a commit queue for inspecting a store. It commits nothing and never sets the mark.
    pub fn without_writer(
        store: Arc<dyn Store>,
        mark: Option<DurableMark>,
    ) -> Result<Self, StoreError> {
        Ok(Self::new(store, mark)?.0)
    }

    fn new(store: Arc<dyn Store>, mark: Option<DurableMark>) -> Result<(Self, Writer), StoreError> {
        let table = RowTable::new(store.clone());
        let store = GuardedStore::open(store)?;
        let sequence = store.read(Keyspace::Meta, rows::SEQUENCE)?;
        let sequence = sequence.map(|value| meta::open_numbers(rows::SEQUENCE, &value));
        let [last_commit, segment, slots, checksum] = sequence.transpose()?.unwrap_or_default();
        let behind =
            mark.as_ref().and_then(|mark| mark::describe_lost_commits(last_commit, mark.read()));
        let lost = behind.or_else(|| store.lost());
        // After data loss, an empty journal invalidates all stored Merkle trees.
        let (slots, checksum) = if lost.is_some() { (0, 0) } else { (slots, checksum) };
        let journal = TreeJournal::open(&store, JournalHead { segment, slots, checksum })?;
        let (ring, doorbell) = mpsc::channel(1);
        let shared = Arc::new(CommitState {
            store,
            pool: IoPool::default(),
            journal,
            piggybacked: Mutex::default(),
            table,
            queue: Mutex::new(WriteQueue::new(ring)),
            applying: RwLock::default(),
            queued_bytes: AtomicUsize::new(0),
            total_queued_bytes: AtomicU64::new(0),
            last_assigned: AtomicU64::new(0),
            last_node_wide: AtomicU64::new(0),
            last_reached: Default::default(),
            fsynced: Mutex::new(last_commit),
            sync_times: Histogram::new(),
            mark,
            volatile_mark: OnceLock::new(),
            wakes: OnceLock::new(),
            failure: OnceLock::new(),
            failed: Notify::new(),
            gate: Arc::default(),
            applied_groups: AtomicU64::new(0),
        });
        let writer = Writer { shared: shared.clone(), doorbell };
        let (is_closed, turns, feeds) = Default::default();
        Ok((CommitQueue { shared, is_closed, lost, turns, feeds, directory: None }, writer))
    }

    /// Returns the value of a row, including queued writes. A row that is not cached abandons a
    /// repeatable step. Outside such a step, it blocks the thread and is counted.
    ///
    /// # Errors
    /// The engine failed and the node stops, or the step was abandoned.
    pub fn get(&self, space: Keyspace, row: &Bytes) -> Result<Option<Bytes>, StoreError> {
        scope_of(space, row).assert_held();
        steps::check_not_abandoned()?;
        if let Some(value) = self.shared.read_cached(space, row) {
            return Ok(value);
        }
        steps::abandon(space, row)?;
        self.shared.pool.count_blocking(space, row);
        let value = self.shared.read(space, row);
        value.inspect_err(|error| self.shared.fail(error.clone()))
    }

    /// Returns a metadata row like [`CommitQueue::get`], decoded by `open`, which is one of the
    /// functions in [`meta`].
    ///
    /// # Errors
    /// The engine failed, or the row is invalid.
    pub fn read_meta<T>(
        &self,
        row: &'static [u8],
        open: fn(&[u8], &Bytes) -> Result<T, StoreError>,
    ) -> Result<Option<T>, StoreError> {
        self.get(Keyspace::Meta, &row.into())?.map(|sealed| open(row, &sealed)).transpose()
    }

    /// Returns the applied rows whose key begins with `prefix`, after `after`. Queued writes are
    /// not included. It blocks, so it is for startup and for metadata; see
    /// [`CommitQueue::read_page`].
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub fn scan(
        &self,
        space: Keyspace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        if space != Keyspace::Meta {
            Scope::Node.assert_held();
            self.shared.pool.count_blocking(space, prefix);
        }
        let rows = super::scan_rows(self.guard(), space, prefix, after, limit);
        rows.inspect_err(|error| self.shared.fail(error.clone()))
    }

    /// Queues an atomic batch of writes. The ticket completes when they reach the level `ack`.
    pub fn write(&self, writes: Vec<RowWrite>, ack: AckLevel) -> CommitTicket {
        self.write_summarized(writes, None, ack)
    }

    /// Queues an atomic batch of writes and waits until it is durable.
    ///
    /// # Errors
    /// The storage failed. The writes may or may not be on disk.
    pub async fn write_durably(&self, writes: Vec<RowWrite>) -> Result<(), StoreError> {
        self.write(writes, AckLevel::Durable).done().await
    }

    /// Queues writes that nobody waits for. Does nothing if there are none.
    pub(crate) fn write_behind(&self, writes: Vec<RowWrite>) {
        if !writes.is_empty() {
            drop(self.write(writes, AckLevel::Written));
        }
    }

    /// Like [`CommitQueue::write`], and caches the causal summary of its only record.
    pub(crate) fn write_summarized(
        &self,
        writes: Vec<RowWrite>,
        summary: Option<&CausalSummary>,
        ack: AckLevel,
    ) -> CommitTicket {
        let shared = &self.shared;
        let mut is_node_wide = writes.is_empty();
        for write in &writes {
            let scope = scope_of(write.space, &write.row);
            scope.assert_held();
            is_node_wide |= write.space == Keyspace::Meta && scope == Scope::Shared;
            shared.pool.simulate_caching(write.space, &write.row);
        }
        if !writes.is_empty() {
            begin_changes();
        }
        let bytes: usize = writes.iter().map(RowWrite::bytes).sum();
        shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        shared.total_queued_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        assert_invariant!(
            summary.is_none() || writes.iter().filter(|it| it.space == Keyspace::Data).count() == 1,
            "a summary is cached only together with its record"
        );
        let summary = summary.filter(|_| fast_paths::are_on());
        // Hold the lock from here on, so that batches reach the writer in sequence order.
        let mut queue = shared.queue.lock();
        let number = shared.last_assigned.fetch_add(1, Ordering::Relaxed) + 1;
        if is_node_wide {
            shared.last_node_wide.store(number, Ordering::Relaxed);
        }
        for write in writes.iter().filter(|write| !journal::is_entry(write)) {
            shared.table.write(number, write, summary);
            if write.space == Keyspace::Data {
                queue
                    .last_of_bucket
                    .extend(rows::bucket_of_data(&write.row).map(|id| (id, number)));
            }
        }
        let is_open = shared.failure.get().is_none() && queue.doorbell.is_some();
        if is_open && queue.push(number, writes) {
            shared.wake_writer(&queue);
        }
        self.ticket(number, ack)
    }

    fn ticket(&self, number: u64, ack: AckLevel) -> CommitTicket {
        CommitTicket { number, ack, shared: self.shared.clone() }
    }

    /// Returns the cached causal summary of a record.
    pub fn causal_summary(&self, row: &[u8]) -> Option<CausalSummary> {
        scope_of(Keyspace::Data, row).assert_held();
        steps::check_not_abandoned().ok()?;
        self.shared.table.summary(row)
    }

    /// Returns the cached digest of a record's state.
    pub fn digest(&self, row: &[u8]) -> Option<Digest> {
        scope_of(Keyspace::Data, row).assert_held();
        self.shared.table.digest(row)
    }

    /// Returns the digest in the head of a record, without reading a long value. Returns `None` if
    /// that would wait for the disk, or if the record is missing or corrupt.
    pub(crate) fn digest_in_head(&self, row: &Bytes) -> Option<Digest> {
        scope_of(Keyspace::Data, row).assert_held();
        let CommitState { table, store, .. } = &*self.shared;
        let head = match table.value(Keyspace::Data, row) {
            Lookup::Unsynced(value) => value?,
            Lookup::Cached(value) => value,
            Lookup::Unknown(_) => store.read_cached_head(row)?,
        };
        let digest = RecordHead::read(row, &head).ok()?.digest;
        table.cache_digest(row, digest);
        Some(digest)
    }

    /// Returns the encoding of a state that this step has stored in a record. It shares the buffer
    /// of the record if possible, so that the write-ahead log and the other owners need only one.
    pub(crate) fn encode_stored(&self, row: &Bytes, state: &CrdtState) -> Bytes {
        let shared = match self.shared.table.value(Keyspace::Data, row) {
            Lookup::Unsynced(Some(record)) => uncompressed_state(&record),
            _ => None,
        };
        assert_invariant!(
            shared.as_ref().is_none_or(|it| *it == state.encode()),
            "the state is stored"
        );
        shared.unwrap_or_else(|| state.encode().into())
    }

    /// Returns the cached reply to a get of a record, and the record's digest.
    pub(crate) fn cached_reply(&self, row: &[u8]) -> Option<(CachedReply, Digest)> {
        scope_of(Keyspace::Data, row).assert_held();
        self.shared.table.reply(row)
    }

    /// Caches the reply for a record that was read in this step.
    pub(crate) fn cache_reply(&self, row: &[u8], reply: CachedReply, digest: Digest) {
        self.shared.table.cache_reply(row, reply, digest);
    }

    /// Forgets all cached records, because they may have changed without being written.
    pub fn clear_caches(&self) {
        self.shared.table.clear();
    }

    /// Returns the size of the cached records in bytes.
    pub(crate) fn cache_bytes(&self) -> u64 {
        self.shared.table.bytes()
    }

    /// Returns the journal of changes to the Merkle trees.
    pub(crate) fn journal(&self) -> &TreeJournal {
        &self.shared.journal
    }

    /// Returns the guarded store, which tracks corruption.
    pub fn guard(&self) -> &GuardedStore {
        &self.shared.store
    }

    /// Caches the causal summary of a record that was just read. The next write to the
    /// record invalidates it.
    pub fn cache_causal_summary(&self, row: &[u8], causal_summary: Option<CausalSummary>) {
        if let Some(causal_summary) = causal_summary.filter(|_| fast_paths::are_on()) {
            self.shared.table.cache_summary(row, &causal_summary);
        }
    }

    /// Adds a metadata row to the next commit without triggering one or waiting for it. A later
    /// call for the same row replaces it. [`CommitQueue::get`] does not see it until it is applied.
    pub fn piggyback(&self, write: RowWrite) {
        self.shared.piggybacked.lock().insert(write.row.clone(), write);
    }

    /// Checks that the queue is accepting writes.
    ///
    /// # Errors
    /// The storage has failed or the queue is closed.
    pub fn check_writable(&self) -> Result<(), StoreError> {
        if !self.is_closed.load(Ordering::SeqCst) && self.shared.failure.get().is_none() {
            Ok(())
        } else {
            Err(self.shared.failure())
        }
    }

    /// Returns a ticket that completes when everything queued so far has reached the level `ack`.
    pub fn all_queued(&self, ack: AckLevel) -> CommitTicket {
        if threads::is_beside_requests() {
            // The caller may have seen a change in a Merkle tree whose rows are about to be queued.
            threads::wait_for_steps();
        }
        self.ticket(self.shared.last_assigned.load(Ordering::Relaxed), ack)
    }

    /// Returns a ticket that completes when everything queued so far is durable.
    pub fn synced(&self) -> CommitTicket {
        self.all_queued(AckLevel::Durable)
    }

    /// Returns a ticket that completes when a record, as this step reads it, and the node's
    /// metadata are durable. It does not wait for later writes of other keys.
    pub(crate) fn record_synced(&self, row: &[u8]) -> CommitTicket {
        scope_of(Keyspace::Data, row).assert_held();
        let own = match mutation::is_on(Mutation::ReadUnsyncedRecord) {
            true => 0,
            false => self.shared.table.unsynced(row),
        };
        self.ticket(own.max(self.shared.last_node_wide.load(Ordering::Relaxed)), AckLevel::Durable)
    }

    /// Like [`CommitQueue::record_synced`], for all records of a bucket.
    pub(crate) fn bucket_synced(&self, bucket: BucketId) -> CommitTicket {
        let last = self.shared.queue.lock().last_of_bucket.get(&bucket).copied();
        let node_wide = self.shared.last_node_wide.load(Ordering::Relaxed);
        self.ticket(last.unwrap_or(0).max(node_wide), AckLevel::Durable)
    }

    /// Returns true if the queue is over its size limit.
    pub fn is_full(&self) -> bool {
        self.shared.queued_bytes.load(Ordering::Relaxed) > MemoryShare::COMMIT_QUEUE.bytes()
    }

    /// Returns true if the queue has no room for optional writes.
    pub(crate) fn is_half_full(&self) -> bool {
        self.shared.queued_bytes.load(Ordering::Relaxed) > MemoryShare::COMMIT_QUEUE.bytes() / 2
    }

    /// Returns the number of the last commit on stable storage.
    pub fn commit(&self) -> u64 {
        *self.shared.fsynced.lock()
    }

    /// Returns the durations of the syncs since startup.
    pub(crate) fn sync_times(&self) -> &Histogram {
        &self.shared.sync_times
    }

    /// Records every further commit in the volatile mark too. Call it just before the node starts.
    pub fn keep_volatile_mark(&self, mark: VolatileMark) {
        assert!(self.shared.volatile_mark.set(mark).is_ok(), "a store has one volatile mark");
    }

    /// Returns the volatile mark, if the host provides one.
    pub(crate) fn volatile_mark(&self) -> Option<&VolatileMark> {
        self.shared.volatile_mark.get()
    }

    /// Returns a description of the data loss detected when the store was opened, if any.
    pub fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    /// Returns the bytes used on disk.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.store.disk_bytes()
    }

    /// Returns the current size and free space of the file system, or `None` if they are unknown.
    /// Queued writes are not deducted.
    pub fn capacity(&self) -> Option<DiskCapacity> {
        self.shared.store.capacity()
    }

    /// Starts reclaiming the space of deleted rows; see [`Store::reclaim`].
    pub fn reclaim(&self) {
        self.shared.store.reclaim();
    }

    /// Returns the bytes that are queued but not yet applied.
    pub fn queued_bytes(&self) -> u64 {
        self.shared.queued_bytes.load(Ordering::Relaxed) as u64
    }

    /// Returns the total bytes queued since startup, including those already applied.
    pub fn total_queued_bytes(&self) -> u64 {
        self.shared.total_queued_bytes.load(Ordering::Relaxed)
    }

    /// Marks the store as permanently failed, because it is no longer safe to serve from it.
    pub fn fail_permanently(&self, error: StoreError) {
        self.shared.fail(error);
    }

    /// Raises the format of the data directory before data is written that needs this protocol
    /// version. If that fails, so does every later write.
    pub(crate) fn raise_format(&self, min_protocol: u16) {
        if let Some(Err(error)) = self.directory.as_ref().map(|it| it.raise_format(min_protocol)) {
            self.fail_permanently(StoreError(error.to_string()));
        }
    }

    /// Resolves when the storage has failed. The node must then stop.
    pub async fn failed(&self) -> StoreError {
        loop {
            let failed = self.shared.failed.notified();
            if let Some(error) = self.shared.failure.get() {
                return error.clone();
            }
            failed.await;
        }
    }

    /// Stops accepting writes. The writer exits after syncing the queued ones.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        if let Some(doorbell) = self.shared.queue.lock().doorbell.take() {
            let _ = doorbell.try_send(()); // Fails if it has already rung.
        }
    }
}

impl CommitState {
    /// Returns the value of a row, or `None` if that would wait for the disk.
    fn read_cached(&self, space: Keyspace, row: &Bytes) -> Option<Option<Bytes>> {
        match self.table.value(space, row) {
            Lookup::Unsynced(value) => Some(value),
            _ if self.pool.is_simulated_miss(space, row) => None,
            Lookup::Cached(value) => Some(Some(value)),
            Lookup::Unknown(version) => {
                let value = self.store.read_cached(space, row)?;
                self.table.cache_value(space, row, version, value.as_ref());
                Some(value)
            }
        }
    }

    /// Returns the value of a row, and waits for the disk if necessary.
    fn read(&self, space: Keyspace, row: &Bytes) -> Result<Option<Bytes>, StoreError> {
        match self.table.value(space, row) {
            Lookup::Unsynced(value) => Ok(value),
            Lookup::Cached(value) => Ok(Some(value)),
            Lookup::Unknown(version) => {
                let value = self.store.read(space, row)?;
                self.table.cache_value(space, row, version, value.as_ref());
                Ok(value)
            }
        }
    }

    /// Wakes the writer after the tasks that are ready now have run.
    fn wake_writer(&self, queue: &WriteQueue) {
        let Some(doorbell) = &queue.doorbell else { return };
        match self.wakes.get() {
            Some(wakes) => wakes.ring_later(doorbell.clone()),
            None => drop(doorbell.try_send(())), // Fails if it has already rung.
        }
    }

    fn fail(&self, error: StoreError) {
        // Also logged for a removed node, whose storage is healthy.
        tracing::error!(reason = error.0, "stopping");
        let _ = self.failure.set(error);
        self.failed.notify_waiters();
    }

    fn failure(&self) -> StoreError {
        let stopped = || StoreError("the node is stopping".into());
        self.failure.get().cloned().unwrap_or_else(stopped)
    }
}

/// Returns the scope that a task must hold to read or write a row.
pub(crate) fn scope_of(space: Keyspace, row: &[u8]) -> Scope {
    let partition = match space {
        Keyspace::Data | Keyspace::Digests | Keyspace::Quarantine => rows::partition_of_data(row),
        Keyspace::Lifetimes | Keyspace::ValueIndex => rows::partition_of_data(row),
        Keyspace::Hints => rows::partition_of_hint(row),
        Keyspace::Meta if row.starts_with(rows::RESERVATION) => rows::partition_of_reservation(row),
        // The key of an entry does not contain its partition.
        Keyspace::Feed | Keyspace::SecondaryIndex => return Scope::Shared,
        Keyspace::Meta | Keyspace::Mirror | Keyspace::Trees => return Scope::Shared,
    };
    partition.map_or(Scope::Node, Scope::Partition)
}

// Pausing the commit writer, so that the stores of several nodes can be captured at one instant.

impl CommitQueue {
    /// Stops the writer before its next commit, until the guard is dropped. Writes are still queued
    /// and visible to reads, but are not acknowledged. This does not wait for a sync in progress.
    pub(crate) async fn pause(&self) -> OwnedMutexGuard<()> {
        self.shared.gate.clone().lock_owned().await
    }

    /// Returns a counter that increases before each change to the store.
    pub(crate) fn applied_groups(&self) -> u64 {
        self.shared.applied_groups.load(Ordering::SeqCst)
    }
}

// Ordered scans that include queued writes.
//
// Point reads simply check the queue first. A scan must merge two sorted lists, while the writer
// may be moving rows from the queue to the store.

impl CommitQueue {
    /// Returns the newest queued write of each selected row. Each row of a batch is either included
    /// or applied, unless the whole batch is queued later.
    fn queued_rows(
        &self,
        space: Keyspace,
        is_selected: impl Fn(&Bytes) -> bool,
    ) -> Vec<(Bytes, Option<Bytes>)> {
        let queue = self.shared.queue.lock();
        let applying = self.shared.applying.read();
        let mut rows = BTreeMap::new();
        for write in applying.iter().chain(queue.writes()) {
            if write.space == space && is_selected(&write.row) && !journal::is_entry(write) {
                rows.insert(write.row.clone(), write.value.clone());
            }
        }
        Vec::from_iter(rows)
    }

    /// Like [`CommitQueue::scan`], but as if all queued writes had been applied.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub fn scan_queued(
        &self,
        space: Keyspace,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        // Read the queue first: anything that the writer applies afterwards appears identically in
        // both.
        let queued = self.queued_rows(space, |row| {
            row.starts_with(prefix) && after.is_none_or(|after| row[..] > *after)
        });
        let queued = BTreeMap::from_iter(queued);
        // Read one extra row for each queued delete.
        let deletions = queued.values().filter(|value| value.is_none()).count();
        let wanted = limit.saturating_add(deletions);
        let applied = self.scan(space, prefix, after, wanted)?;
        if queued.is_empty() {
            return Ok(applied);
        }
        let is_page_full = applied.len() == wanted;
        let mut rows: BTreeMap<Bytes, Bytes> = applied.into_iter().collect();
        let last = rows.last_key_value().map(|(row, _)| row.clone());
        for (row, value) in queued {
            // Beyond the last row of a full page, unread stored rows may precede this one.
            if is_page_full && last.as_ref().is_some_and(|last| row > *last) {
                continue;
            }
            match value {
                Some(value) => drop(rows.insert(row, value)),
                None => drop(rows.remove(&row)),
            }
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}

impl CommitQueue {
    /// Runs a step and commits all writes that it queues together. Reads see them at once.
    pub(crate) fn in_one_commit<T>(&self, step: impl FnOnce() -> T) -> T {
        self.shared.queue.lock().hold();
        let result = step();
        let mut queue = self.shared.queue.lock();
        if queue.release() {
            self.shared.wake_writer(&queue);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{queue::GROUP_MAX, *};
    use crate::{
        storage::memory::MemoryStore,
        testing::faulty_store::{FaultyStore, StoreFaults, StoreOperation},
    };

    fn row(name: &'static str, value: &'static str) -> Vec<RowWrite> {
        vec![RowWrite {
            space: Keyspace::Data,
            row: Bytes::from_static(name.as_bytes()),
            value: Some(Bytes::from_static(value.as_bytes())),
        }]
    }

    fn read(disk: &CommitQueue, name: &'static str) -> Option<Bytes> {
        disk.get(Keyspace::Data, &Bytes::from_static(name.as_bytes()))
            .expect("the memory store cannot fail")
    }

    /// Fails if the sync is removed from `sync_and_acknowledge`.
    #[tokio::test(start_paused = true)]
    async fn durable_write_survives_a_crash() {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) =
            CommitQueue::on_task(store.clone(), Duration::from_millis(2), None).expect("new");
        disk.write(row("a", "1"), AckLevel::Durable).done().await.expect("memory");
        store.crash(0);
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"1"[..]));
    }

    #[tokio::test(start_paused = true)]
    async fn unsynced_write_is_visible_but_lost_in_a_crash() {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) =
            CommitQueue::on_task(store.clone(), Duration::from_millis(2), None).expect("new");
        disk.write(row("a", "1"), AckLevel::Written).done().await.expect("memory");
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"1"[..]));
        store.crash(0);
        assert!(store.read(Keyspace::Data, b"a").expect("memory").is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn read_sees_the_newest_queued_write() {
        let (disk, _writer) =
            CommitQueue::on_task(Arc::new(MemoryStore::new()), Duration::from_millis(2), None)
                .expect("new");
        let first = disk.write(row("a", "1"), AckLevel::Durable);
        let second = disk.write(row("a", "2"), AckLevel::Durable);
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"2"[..]));
        first.done().await.expect("memory");
        second.done().await.expect("memory");
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"2"[..]));
        assert_eq!(disk.shared.table.unsynced(b"a"), 0, "no pending write remains");
    }

    /// Applying a group must not clear writes that were queued after it.
    #[tokio::test(start_paused = true)]
    async fn read_never_returns_an_older_value_while_a_group_is_applied() {
        let (disk, _writer) =
            CommitQueue::on_task(Arc::new(MemoryStore::new()), Duration::from_millis(2), None)
                .expect("new");
        for _ in 1..GROUP_MAX {
            drop(disk.write(row("a", "1"), AckLevel::Durable));
        }
        let last_of_group = disk.write(row("a", "1"), AckLevel::Written);
        let next = disk.write(row("a", "2"), AckLevel::Durable);
        last_of_group.done().await.expect("memory");
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"2"[..]));
        next.done().await.expect("memory");
        assert_eq!(disk.commit(), 2);
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"2"[..]));
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_writes_share_one_sync() {
        let (disk, _writer) =
            CommitQueue::on_task(Arc::new(MemoryStore::new()), Duration::from_millis(2), None)
                .expect("new");
        let tickets: Vec<_> =
            (0..100).map(|_| disk.write(row("a", "1"), AckLevel::Durable)).collect();
        for ticket in tickets {
            ticket.done().await.expect("memory");
        }
        assert!(disk.commit() <= 2, "{:?} for 100 writes", disk.commit());
    }

    /// With an empty queue, it completes without a commit.
    #[tokio::test(start_paused = true)]
    async fn synced_ticket_covers_earlier_writes() {
        let store = Arc::new(MemoryStore::new());
        let (disk, _writer) =
            CommitQueue::on_task(store.clone(), Duration::from_millis(2), None).expect("new");
        disk.synced().done().await.expect("nothing to do");
        assert_eq!(disk.commit(), 0);
        disk.write(row("a", "1"), AckLevel::Written).done().await.expect("memory");
        disk.synced().done().await.expect("memory");
        store.crash(0);
        assert_eq!(read(&disk, "a").as_deref(), Some(&b"1"[..]));
    }

    #[tokio::test(start_paused = true)]
    async fn failed_sync_fails_all_later_writes_and_is_reported() {
        let faults = StoreFaults::new();
        let store = Arc::new(FaultyStore::new(Arc::new(MemoryStore::new()), faults.clone()));
        let (disk, _writer) =
            CommitQueue::on_task(store, Duration::from_millis(2), None).expect("new");
        faults.fail_next(StoreOperation::Sync);
        assert!(disk.write(row("a", "1"), AckLevel::Durable).done().await.is_err());
        assert_eq!(Some(disk.failed().await), faults.broken());
        assert!(disk.write(row("b", "1"), AckLevel::Durable).done().await.is_err());
        assert_eq!(faults.count(StoreOperation::Sync), 1, "the store was touched again");
    }
}
