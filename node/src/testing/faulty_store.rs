//! Storage fault injection: a store that fails, blocks or slows down on demand.
//!
//! A [`FaultyStore`] wraps a real store and delegates every call to it unless its [`StoreFaults`]
//! specify otherwise. The `StoreFaults` are controlled by a test, or by a node that was started
//! with `--allow-faults`. They may change at any time and from any thread.
//!
//! **Numbering.** Writes ([`Store::apply`]) and syncs are numbered from 1 at each start. A commit
//! is one write followed by one sync, however many requests it contains, so the Nth write and the
//! Nth sync belong to the Nth commit. A node's first commit is part of startup (see `node.rs`), so
//! a node whose first write or sync fails never serves requests.
//!
//! **Failures.** A failed write has no effect. Data applied before a failed sync stays visible and
//! may or may not survive a restart. After the first failure every write and sync fails, while
//! reads continue to work.
//!
//! **Slow disk.** Each sync is delayed on the thread that calls it, which is only the writer thread
//! of `commit`. Reads and requests that do not need the disk are unaffected. Removing the fault
//! also ends a delay that is in progress.
//!
//! **Not simulated.** The engine flushes and compacts SSTables on its own threads. Their errors
//! occur below this wrapper and are reported by a later write or sync. The engine's own tests use a
//! file system that can fail at any step.

use std::{
    collections::BTreeSet,
    num::NonZeroU64,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

pub use atoll_wire::faults::MoveStep;
use bytes::Bytes;
use derive_more::Display;
use parking_lot::{Condvar, Mutex};

use crate::storage::{
    DiskCapacity, Keyspace, RowScan, RowWrite, Store, StoreDamage, StoreError, StorePage,
    StoreReadError, VerifyProgress, checkpoint::CheckpointFile,
};

/// A store wrapper that injects [`StoreFaults`].
pub struct FaultyStore {
    store: Arc<dyn Store>,
    faults: Arc<StoreFaults>,
}

/// The storage faults to inject, and counters of the operations attempted so far.
#[derive(Debug, Default)]
pub struct StoreFaults {
    writes: OperationCounter,
    syncs: OperationCounter,
    scanned: AtomicU64,
    /// The injected error that made the disk fail.
    broken: OnceLock<StoreError>,
    free_bytes: Mutex<Option<u64>>,
    paused_steps: Mutex<BTreeSet<MoveStep>>,
    sync_delay: Mutex<Duration>,
    sync_delay_changed: Condvar,
}

/// A store operation that can be made to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum StoreOperation {
    /// [`Store::apply`].
    #[display("write")]
    Write,
    /// [`Store::sync`].
    #[display("fsync")]
    Sync,
}

impl StoreFaults {
    /// Creates an instance with no faults.
    pub fn new() -> Arc<StoreFaults> {
        Arc::default()
    }

    /// Makes the operation with this number (counted from 1) fail, along with all later writes and
    /// syncs.
    pub fn fail(&self, operation: StoreOperation, number: NonZeroU64) {
        self.counter(operation).fails_at.store(number.get(), Relaxed);
    }

    /// Makes the next operation of this type fail.
    pub fn fail_next(&self, operation: StoreOperation) {
        let next = self.count(operation).saturating_add(1);
        self.fail(operation, NonZeroU64::new(next).expect("at least 1"));
    }

    /// Returns the number of times the operation was attempted.
    pub fn count(&self, operation: StoreOperation) -> u64 {
        self.counter(operation).attempts.load(Relaxed)
    }

    /// Returns the number of pages plus the number of rows read from the digests and the lifetime
    /// index.
    pub fn scanned(&self) -> u64 {
        self.scanned.load(Relaxed)
    }

    /// Returns the injected error, if the disk has failed.
    pub fn broken(&self) -> Option<StoreError> {
        self.broken.get().cloned()
    }

    /// Overrides the reported free space in bytes. `None` restores the file system's value.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        *self.free_bytes.lock() = bytes;
    }

    /// Adds a delay to each sync. Zero removes it.
    pub fn set_sync_delay(&self, delay: Duration) {
        *self.sync_delay.lock() = delay;
        self.sync_delay_changed.notify_all();
    }

    /// Sleeps for the sync delay, or until the delay is changed.
    fn delay_sync(&self) {
        let mut guard = self.sync_delay.lock();
        let delay = *guard;
        let is_unchanged = |current: &mut Duration| *current == delay;
        if !delay.is_zero() {
            self.sync_delay_changed.wait_while_for(&mut guard, is_unchanged, delay);
        }
    }

    /// Pauses these steps until the next call.
    pub fn hold(&self, steps: impl IntoIterator<Item = MoveStep>) {
        *self.paused_steps.lock() = steps.into_iter().collect();
    }

    /// Returns true if the step is paused.
    pub fn holds(&self, step: MoveStep) -> bool {
        self.paused_steps.lock().contains(&step)
    }

    /// Counts one attempt of an operation, and fails it if it is scheduled to fail or the disk has
    /// already failed.
    fn record_attempt(&self, operation: StoreOperation) -> Result<(), StoreError> {
        let counter = self.counter(operation);
        let number = counter.attempts.fetch_add(1, Relaxed) + 1;
        if number == counter.fails_at.load(Relaxed) {
            let _ = self
                .broken
                .set(StoreError(format!("{operation} {number} failed (injected fault)")));
        }
        self.broken().map_or(Ok(()), Err)
    }

    fn counter(&self, operation: StoreOperation) -> &OperationCounter {
        match operation {
            StoreOperation::Write => &self.writes,
            StoreOperation::Sync => &self.syncs,
        }
    }
}

#[derive(Debug, Default)]
struct OperationCounter {
    attempts: AtomicU64,
    /// The number of the attempt that fails, or 0 for none.
    fails_at: AtomicU64,
}

impl FaultyStore {
    /// Wraps `store` so that it injects `faults`.
    pub fn new(store: Arc<dyn Store>, faults: Arc<StoreFaults>) -> Self {
        FaultyStore { store, faults }
    }
}

impl Store for FaultyStore {
    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError> {
        self.store.read(space, row)
    }

    fn read_cached(&self, space: Keyspace, row: &[u8]) -> Option<Option<Bytes>> {
        self.store.read_cached(space, row)
    }

    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError> {
        let page = self.store.read_page(scan)?;
        if matches!(scan.space, Keyspace::Digests | Keyspace::Lifetimes) {
            self.faults.scanned.fetch_add(1 + page.rows.len() as u64, Relaxed);
        }
        Ok(page)
    }

    fn damage(&self) -> Vec<StoreDamage> {
        self.store.damage()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        self.store.resolve_damage(ids)
    }

    fn verify(&self, budget_bytes: u64) -> Result<VerifyProgress, StoreError> {
        self.store.verify(budget_bytes)
    }

    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        self.faults.record_attempt(StoreOperation::Write)?;
        self.store.apply(writes)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.faults.delay_sync();
        self.faults.record_attempt(StoreOperation::Sync)?;
        self.store.sync()
    }

    fn lost(&self) -> Option<String> {
        self.store.lost()
    }

    fn rows(&self, space: Keyspace) -> u64 {
        self.store.rows(space)
    }

    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    fn engine_stats(&self) -> crate::storage::EngineStats {
        self.store.engine_stats()
    }

    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes> {
        self.store.read_cached_head(row)
    }

    fn found_damage(&self) -> u64 {
        self.store.found_damage()
    }

    fn capacity(&self) -> Option<DiskCapacity> {
        let capacity = self.store.capacity()?;
        let override_bytes = *self.faults.free_bytes.lock();
        Some(DiskCapacity { free_bytes: override_bytes.unwrap_or(capacity.free_bytes), ..capacity })
    }

    fn reclaim(&self) {
        self.store.reclaim();
    }

    fn checkpoint(&self) -> Result<Vec<CheckpointFile>, StoreError> {
        self.store.checkpoint()
    }
}
