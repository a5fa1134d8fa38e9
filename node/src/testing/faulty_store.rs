//! Fault injection in storage: a store that fails, blocks or slows down on command.
//!
//! A [`FaultyStore`] stands in front of a real store and passes everything on until [`Faults`] say otherwise. Whoever
//! commands holds the `Faults`: a node that was started with `--allow-faults`, or a test. They may change at any time and
//! from any thread.
//!
//! **What counts.** Writes ([`Store::apply`]) and syncs are counted from 1, beginning with this start. A commit is one
//! write and then one sync, however many requests it carries, so the N-th of either belongs to the N-th commit. The first
//! commit of a node is its start's own (`begin` in `node.rs`): a node whose first write or sync fails never serves anybody.
//!
//! **What happens.** A write that fails on command leaves nothing behind; what was applied before a sync that fails stays
//! visible and may or may not outlive the process. From then on the disk stays broken: every write and sync fails. Reads
//! go on.
//!
//! **A slow disk.** Each sync takes so much longer, in the thread that syncs, which is the writer's of `commit` and no other:
//! reads and all that is answered without a disk go on as fast as before. A disk that is healed meanwhile is fast at once.
//!
//! **What is not simulated here.** The engine has threads of its own that write out and merge tables. Their errors arise below this
//! seam, and it reports them with a later write or sync. Its own tests have a file system that refuses at any step.

use std::{
    collections::BTreeSet,
    fmt,
    num::NonZeroU64,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Condvar, Mutex};

pub use atoll_wire::faults::Step;
use bytes::Bytes;

use crate::storage::{
    Damage, Page, ReadError, Room, Snapshot, Space, Store, StoreError, Verified, Write,
};

/// A store with [`Faults`].
pub struct FaultyStore {
    store: Arc<dyn Store>,
    faults: Arc<Faults>,
}

/// What shall go wrong, and how often it could have.
#[derive(Debug, Default)]
pub struct Faults {
    writes: Counted,
    syncs: Counted,
    /// The error that broke the disk.
    broken: OnceLock<StoreError>,
    free_bytes: Mutex<Option<u64>>,
    held: Mutex<BTreeSet<Step>>,
    slow: Mutex<Duration>,
    slow_changed: Condvar,
}

/// What can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deed {
    /// [`Store::apply`].
    Write,
    /// [`Store::sync`].
    Sync,
}

impl Faults {
    /// None.
    pub fn new() -> Arc<Faults> {
        Arc::default()
    }

    /// The deed of this number, counted from 1, fails, and so does everything after it.
    pub fn fail(&self, deed: Deed, number: NonZeroU64) {
        self.counted(deed).fails_at.store(number.get(), Ordering::Relaxed);
    }

    /// The next one fails.
    pub fn fail_next(&self, deed: Deed) {
        let next = self.count(deed).saturating_add(1);
        self.fail(deed, NonZeroU64::new(next).expect("one more than something"));
    }

    /// How often it was tried.
    pub fn count(&self, deed: Deed) -> u64 {
        self.counted(deed).tried.load(Ordering::Relaxed)
    }

    /// The error that broke the disk, if one has.
    pub fn broken(&self) -> Option<StoreError> {
        self.broken.get().cloned()
    }

    /// So many bytes are free, whatever the file system says; `None`: what it says.
    pub fn pretend_free(&self, bytes: Option<u64>) {
        *self.free_bytes.lock() = bytes;
    }

    /// Each sync takes so much longer; zero: as long as it takes.
    pub fn slow(&self, by: Duration) {
        *self.slow.lock() = by;
        self.slow_changed.notify_all();
    }

    /// Takes the time that a slow disk takes, or until it is another one.
    fn linger(&self) {
        let mut slow = self.slow.lock();
        let by = *slow;
        let same = |now: &mut Duration| *now == by;
        if !by.is_zero() {
            self.slow_changed.wait_while_for(&mut slow, same, by);
        }
    }

    /// These steps wait until told otherwise.
    pub fn hold(&self, steps: impl IntoIterator<Item = Step>) {
        *self.held.lock() = steps.into_iter().collect();
    }

    /// Whether a step waits.
    pub fn holds(&self, step: Step) -> bool {
        self.held.lock().contains(&step)
    }

    /// Counts one more try of a deed, and fails it if that was commanded or the disk is broken.
    fn meet(&self, deed: Deed) -> Result<(), StoreError> {
        let counted = self.counted(deed);
        let number = counted.tried.fetch_add(1, Ordering::Relaxed) + 1;
        if number == counted.fails_at.load(Ordering::Relaxed) {
            let _ = self.broken.set(StoreError(format!("{deed} {number} failed, on command")));
        }
        self.broken.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    fn counted(&self, deed: Deed) -> &Counted {
        match deed {
            Deed::Write => &self.writes,
            Deed::Sync => &self.syncs,
        }
    }
}

#[derive(Debug, Default)]
struct Counted {
    tried: AtomicU64,
    /// 0: never.
    fails_at: AtomicU64,
}

impl fmt::Display for Deed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Deed::Write => "write",
            Deed::Sync => "fsync",
        })
    }
}

impl FaultyStore {
    /// A store that obeys these faults.
    pub fn new(store: Arc<dyn Store>, faults: Arc<Faults>) -> Self {
        FaultyStore { store, faults }
    }
}

impl Store for FaultyStore {
    fn get(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get(space, row)
    }

    fn scan(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.store.scan(space, prefix, after, limit)
    }

    fn read(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.store.read(space, row)
    }

    fn read_page(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page, StoreError> {
        self.store.read_page(space, prefix, after, limit)
    }

    fn damage(&self) -> Vec<Damage> {
        self.store.damage()
    }

    fn damage_found(&self) -> u64 {
        self.store.damage_found()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        self.store.resolve_damage(ids)
    }

    fn verify(&self, budget_bytes: u64) -> Result<Verified, StoreError> {
        self.store.verify(budget_bytes)
    }

    fn apply(&self, writes: &[Write]) -> Result<(), StoreError> {
        self.faults.meet(Deed::Write)?;
        self.store.apply(writes)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.faults.linger();
        self.faults.meet(Deed::Sync)?;
        self.store.sync()
    }

    fn lost(&self) -> Option<String> {
        self.store.lost()
    }

    fn rows(&self, space: Space) -> u64 {
        self.store.rows(space)
    }

    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    fn room(&self) -> Option<Room> {
        let room = self.store.room()?;
        let pretended = *self.faults.free_bytes.lock();
        Some(Room { free_bytes: pretended.unwrap_or(room.free_bytes), ..room })
    }

    fn reclaim(&self) {
        self.store.reclaim();
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        self.store.snapshot()
    }
}
