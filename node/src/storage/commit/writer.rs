//! The commit writer, which applies, syncs and acknowledges one group after the other.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_wire::{AckLevel, micros_u64};
use parking_lot::RwLockWriteGuard;
use tokio::sync::mpsc;

use super::{CommitState, queue::Group, wakeups::Waiter};
use crate::{
    mutation::{self, Mutation, assert_invariant},
    storage::{RowWrite, Store as _, StoreError, journal::JournalHead, meta, rows},
};

/// After a group of at least this many batches, the writer waits [`LINGER`] for the next, but only
/// if the node is short of CPU time: woken tasks run with at least this delay.
const BUSY_FROM: usize = 3;
const BUSY_DELAY: Duration = Duration::from_micros(300);

/// Time that a busy writer lets the next group accumulate before applying it.
///
/// Each sync costs CPU time, and so do the acknowledgements after it, which are cheaper in larger
/// batches. On three nodes sharing two cores at half of their maximum load, 1.5 ms instead of 0.5
/// ms lowered the p99 of puts from 33-34 ms to 13-18 ms with a tenth less work. 3 ms gained nothing
/// more.
const LINGER: Duration = Duration::from_micros(1500);

/// The writer of a commit queue. Dropping it fails all writes that it has not acknowledged.
pub(super) struct Writer {
    pub(super) shared: Arc<CommitState>,
    pub(super) doorbell: mpsc::Receiver<()>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.shared.queue.lock().fail_waiters();
    }
}

impl Writer {
    /// Commits on the calling thread until the queue is closed and empty, or the store fails.
    pub(super) fn run_on_thread(mut self) -> Result<(), StoreError> {
        loop {
            let gate = self.shared.gate.blocking_lock();
            let applied = self.apply_next()?;
            drop(gate);
            let Some(group) = applied else {
                if self.is_finished() {
                    return Ok(());
                }
                self.doorbell.blocking_recv();
                continue;
            };
            let is_busy = group.batches >= BUSY_FROM
                && self.shared.wakes.get().is_some_and(|wakes| wakes.delay() >= BUSY_DELAY);
            self.sync_and_acknowledge(group)?;
            if is_busy {
                std::thread::sleep(LINGER); // Writes that arrive meanwhile need no wake-up.
            }
        }
    }

    /// Like [`Writer::run_on_thread`], on the runtime's clock.
    pub(super) async fn run_on_task(mut self, latency: SyncLatency) -> Result<(), StoreError> {
        loop {
            let gate = self.shared.gate.lock().await;
            let applied = self.apply_next()?;
            drop(gate);
            let Some(group) = applied else {
                if self.is_finished() {
                    return Ok(());
                }
                self.doorbell.recv().await;
                continue;
            };
            tokio::time::sleep(latency.sync_duration()).await;
            self.sync_and_acknowledge(group)?;
        }
    }

    /// Returns true if the queue is closed and has no more writes.
    fn is_finished(&self) -> bool {
        self.shared.queue.lock().is_finished()
    }

    /// Applies the oldest group as one batch under the next commit number, if there is one.
    fn apply_next(&self) -> Result<Option<Group>, StoreError> {
        let shared = &*self.shared;
        let mut queue = shared.queue.lock();
        let Some(mut group) = queue.pop() else { return Ok(None) };
        let mut writes = shared.applying.write();
        drop(queue);
        shared.applied_groups.fetch_add(1, Ordering::SeqCst);
        let bytes: usize = group.writes.iter().map(RowWrite::bytes).sum();
        *writes = std::mem::take(&mut group.writes);
        // Apply these first, so that queued writes take precedence.
        writes.splice(..0, std::mem::take(&mut *shared.piggybacked.lock()).into_values());
        let commit = *shared.fsynced.lock() + 1;
        let JournalHead { segment, slots, checksum } = shared.journal.append(&mut writes);
        writes.push(meta::write_numbers(rows::SEQUENCE, &[commit, segment, slots, checksum]));
        shared.store.complete_commit(&mut writes);
        let applied = shared.store.apply_commit(&RwLockWriteGuard::downgrade(writes));
        applied.inspect_err(|error| shared.fail(error.clone()))?;
        group.writes = std::mem::take(&mut *shared.applying.write());
        assert_invariant!(
            shared.queued_bytes.load(Ordering::Relaxed) >= bytes,
            "the bytes of a batch were counted when it was queued"
        );
        shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        self.acknowledge(group.last, AckLevel::Written);
        Ok(Some(group))
    }

    /// Syncs and then acknowledges. This order is the store's durability guarantee.
    fn sync_and_acknowledge(&self, group: Group) -> Result<(), StoreError> {
        let shared = &*self.shared;
        if !mutation::is_on(Mutation::SkipFsync) {
            let started = std::time::Instant::now();
            shared.store.sync().inspect_err(|error| shared.fail(error.clone()))?;
            shared.sync_times.record(started.elapsed());
        }
        let commit = *shared.fsynced.lock() + 1;
        *shared.fsynced.lock() = commit;
        if let Some(mark) = &shared.mark {
            mark.set(commit);
        }
        if let Some(mark) = shared.volatile_mark.get() {
            mark.set_commit(commit);
        }
        self.acknowledge(group.last, AckLevel::Durable);
        for write in group.writes {
            shared.table.release(write, group.last);
        }
        Ok(())
    }

    /// Records that all batches up to `last` have reached a level, and wakes their waiters.
    fn acknowledge(&self, last: u64, ack: AckLevel) {
        let previous = self.shared.last_reached[ack as usize].swap(last, Ordering::AcqRel);
        assert_invariant!(previous < last, "batches are committed in the order of their numbers");
        let waiters = self.shared.queue.lock().take_waiters(last, ack);
        match self.shared.wakes.get() {
            None => waiters.into_iter().for_each(Waiter::wake),
            Some(wakes) => wakes.wake(waiters),
        }
    }
}

/// The simulated duration of a sync when the writer is a task. Clones share the value, which may
/// change at any time.
#[derive(Clone, Debug)]
pub struct SyncLatency {
    micros: Arc<AtomicU64>,
}

impl From<Duration> for SyncLatency {
    fn from(sync_duration: Duration) -> Self {
        let latency = SyncLatency { micros: Arc::default() };
        latency.set(sync_duration);
        latency
    }
}

impl SyncLatency {
    /// Sets the duration of subsequent syncs.
    pub fn set(&self, sync_duration: Duration) {
        let micros = micros_u64(sync_duration);
        self.micros.store(micros, Ordering::Relaxed);
    }

    fn sync_duration(&self) -> Duration {
        Duration::from_micros(self.micros.load(Ordering::Relaxed))
    }
}
