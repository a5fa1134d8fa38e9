//! Background maintenance: the threads for flushes, compaction and garbage collection, and the
//! backpressure on writers.
//!
//! Each step creates files, records them in the manifest, and only then releases the old ones.
//! Readers that still use the old files keep them open.

use std::{
    cell::Cell,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::{Condvar, Mutex};

use crate::{
    EngineError, EngineResult,
    collection::{choose_segment, collect_next, expose_garbage},
    compaction::{DEPTH_MAX, DEPTH_TO_DELAY, compact_next},
    engine::EngineCore,
    flush::FlushedMemtable,
    log::KeyLog,
};

/// The interval at which the flush thread calls [`EngineCore::tick`].
const TICK: Duration = Duration::from_millis(250);

/// The interval at which the other threads check whether the engine is idle or scans are slow.
const IDLE_TICK: Duration = Duration::from_secs(2);

/// The delay of a writer per byte at the first level of backpressure: 50 MB/s.
const DELAY_NANOS_PER_BYTE: u64 = 20;
const DELAY_MAX: Duration = Duration::from_millis(100);

/// Wakes the maintenance threads and stalled writers.
#[derive(Default)]
pub(crate) struct MaintenanceSignal {
    state: Mutex<MaintenanceState>,
    changed: Condvar,
    /// The size of the keys and values that the caller has written.
    applied_bytes: AtomicU64,
    /// The value of `applied_bytes` up to which space is reclaimed eagerly.
    eager_until: AtomicU64,
    /// The manifest generation at which a compaction found the disk full. It is retried only after
    /// another change or a request.
    pub full_at: AtomicU64,
    /// True if a range has too many tables and cannot be compacted, so flushes must not wait.
    is_compaction_stuck: AtomicBool,
    /// The garbage that collection must free per 100 bytes written; 0 while it keeps up.
    collection_percent: AtomicU64,
    /// The number of delayed batches, and the sum of their delays.
    pub stalls: AtomicU64,
    pub stalled_nanos: AtomicU64,
}

#[derive(Default)]
struct MaintenanceState {
    /// A generation counter that prevents lost wake-ups.
    generation: u64,
    is_stopping: bool,
    /// True if a reclaim was requested.
    reclaim_requested: bool,
    /// The garbage, in bytes, that collection must still free for the writes admitted so far.
    collection_debt: u64,
}

impl MaintenanceSignal {
    fn change(&self, change: impl FnOnce(&mut MaintenanceState)) {
        let mut state = self.state.lock();
        change(&mut state);
        state.generation += 1;
        self.changed.notify_all();
    }

    /// Signals that there may be new work.
    pub fn wake(&self) {
        self.change(|_| {});
    }

    pub fn stop(&self) {
        self.change(|state| state.is_stopping = true);
    }

    pub fn reclaim(&self) {
        self.full_at.store(0, Ordering::Relaxed);
        self.change(|state| state.reclaim_requested = true);
    }

    pub fn begin_eager_period(&self, bytes: u64) {
        self.eager_until
            .store(self.applied_bytes.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
        self.wake();
    }

    /// Returns true if little has been written since the engine was idle or asked to reclaim space.
    pub fn is_eager(&self) -> bool {
        self.applied_bytes.load(Ordering::Relaxed) < self.eager_until.load(Ordering::Relaxed)
    }

    pub fn set_compaction_stuck(&self, is_stuck: bool) {
        if self.is_compaction_stuck.swap(is_stuck, Ordering::AcqRel) != is_stuck {
            self.wake();
        }
    }

    /// Sets the garbage that collection must free per 100 bytes written.
    pub fn set_collection_percent(&self, percent: u64) {
        if self.collection_percent.swap(percent, Ordering::Relaxed) > 0 && percent == 0 {
            self.count_collected(u64::MAX);
        }
    }

    /// Reports the progress of collection to the writers that wait for it.
    pub fn count_collected(&self, garbage_bytes: u64) {
        let mut state = self.state.lock();
        state.collection_debt = state.collection_debt.saturating_sub(garbage_bytes);
        self.changed.notify_all();
    }

    /// Paces a writer by the progress of collection, so that the garbage stays bounded on a disk of
    /// any speed. The pacer of Go's garbage collector charges allocations in the same way.
    fn wait_for_collection(&self, core: &EngineCore, bytes: u64) {
        let mut state = self.state.lock();
        let must_wait = |state: &mut MaintenanceState| {
            state.collection_debt > core.settings.segment_bytes / 16 && core.check_healthy().is_ok()
        };
        if must_wait(&mut state) {
            self.stall(|| self.changed.wait_while(&mut state, must_wait));
        }
        state.collection_debt += bytes * self.collection_percent.load(Ordering::Relaxed) / 100;
    }

    /// Counts a batch of the caller, and delays it while collection is behind, and by the square
    /// of the compaction backlog.
    pub fn admit(&self, core: &EngineCore, bytes: usize) {
        self.applied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        if !core.settings.has_threads {
            return;
        }
        self.wait_for_collection(core, bytes as u64);
        let depth = core.version().depth.min(DEPTH_MAX);
        let is_stuck = self.is_compaction_stuck.load(Ordering::Acquire);
        let backlog = if is_stuck { 0 } else { depth.saturating_sub(DEPTH_TO_DELAY) as u64 };
        if backlog > 0 {
            let nanos = bytes as u64 * backlog * backlog * DELAY_NANOS_PER_BYTE;
            self.stall(|| thread::sleep(Duration::from_nanos(nanos).min(DELAY_MAX)));
        }
    }

    /// Counts the time for which `wait` delays a writer.
    pub fn stall<T>(&self, wait: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let result = wait();
        self.stalls.fetch_add(1, Ordering::Relaxed);
        self.stalled_nanos.fetch_add(started.elapsed().as_nanos() as u64, Ordering::Relaxed);
        result
    }

    pub fn take_reclaim_request(&self) -> bool {
        std::mem::take(&mut self.state.lock().reclaim_requested)
    }

    /// Blocks until at most `closed_max` memtables are waiting to be flushed.
    pub fn wait_for_flush(&self, core: &EngineCore, closed_max: usize) -> EngineResult<()> {
        let is_full = || core.version().memtables.len() > closed_max + 1;
        if !core.settings.has_threads {
            while is_full() {
                let _ = flush(core)? || compact_next(core)?;
            }
            return Ok(());
        }
        let mut state = self.state.lock();
        while is_full() && !state.is_stopping {
            core.check_healthy()?;
            self.changed.wait(&mut state);
        }
        Ok(())
    }

    /// Runs `step` whenever there is work, until the engine is closed or has failed. Also calls
    /// `tick` after each `interval` without a wake-up.
    fn run_loop(
        &self,
        core: &EngineCore,
        step: fn(&EngineCore) -> EngineResult<bool>,
        interval: Duration,
        tick: impl Fn() -> EngineResult<()>,
    ) {
        let mut should_tick = false;
        loop {
            let generation = self.state.lock().generation;
            loop {
                if self.state.lock().is_stopping {
                    return;
                }
                let tick = |()| if std::mem::take(&mut should_tick) { tick() } else { Ok(()) };
                match core.check_healthy().and_then(tick).and_then(|()| step(core)) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        core.fail(&error); // before logging, to stop concurrent writers
                        return tracing::error!(error = %error, "the storage engine has failed");
                    }
                }
            }
            let mut state = self.state.lock();
            let unchanged =
                |state: &mut MaintenanceState| state.generation == generation && !state.is_stopping;
            should_tick = self.changed.wait_while_for(&mut state, unchanged, interval).timed_out();
        }
    }
}

/// Spawns one thread for each kind of work. Collection writes, writers wait for flushes, and
/// flushes wait for compaction, so no two of them could share a thread.
pub(crate) fn spawn_threads(core: &Arc<EngineCore>) -> EngineResult<Vec<JoinHandle<()>>> {
    let thread = |name: &str, run: fn(&EngineCore, &MaintenanceSignal)| {
        let core = core.clone();
        let spawned = thread::Builder::new().name(name.into());
        spawned.spawn(move || run(&core, &core.maintenance_signal)).map_err(|error| {
            EngineError::new(format!("cannot start a storage engine thread: {error}"))
        })
    };
    Ok(vec![
        thread("atoll-tables", |core, signal| signal.run_loop(core, flush, TICK, || core.tick()))?,
        thread("atoll-merge", |core, signal| {
            signal.run_loop(core, compact_next, IDLE_TICK, || Ok(()));
        })?,
        thread("atoll-collect", run_collection)?,
    ])
}

/// Collects segments, and looks for more garbage when the caller has written little since the last
/// tick.
fn run_collection(core: &EngineCore, signal: &MaintenanceSignal) {
    let at_last_tick = Cell::new(0);
    let at_last_search = Cell::new(None);
    signal.run_loop(core, collect_next, IDLE_TICK, || {
        let applied = signal.applied_bytes.load(Ordering::Relaxed);
        let is_idle = applied - at_last_tick.replace(applied) <= core.settings.segment_bytes / 64;
        let is_new = is_idle && at_last_search.replace(Some(applied)) != Some(applied);
        if is_new { expose_garbage(core, true) } else { Ok(()) }
    });
}

/// Runs one pending maintenance step. Returns true if there was work.
pub(crate) fn step(core: &EngineCore) -> EngineResult<bool> {
    core.check_healthy()?;
    core.tick()?; // the first tick writes, the second syncs
    core.tick()?;
    let is_flushed = flush(core)?;
    // Both run in each step, so that neither starves the other. A stuck compaction unblocks a
    // flush.
    Ok(is_flushed || (collect_next(core)? | compact_next(core)?) || flush(core)?)
}

/// Flushes the oldest closed memtable to a table, unless compaction must catch up first.
fn flush(core: &EngineCore) -> EngineResult<bool> {
    let version = core.version();
    let signal = &core.maintenance_signal;
    let [_, .., oldest] = &version.memtables[..] else { return Ok(false) };
    if version.depth >= DEPTH_MAX && !signal.is_compaction_stuck.load(Ordering::Acquire) {
        return Ok(false);
    }
    let end = oldest.end().expect("only the newest memtable is open");
    // A table must not point to unsynced values. Closed segments are already synced.
    version.segments[&end.segment].sync()?;
    let number = core.next_table.fetch_add(1, Ordering::Relaxed);
    let flushed =
        FlushedMemtable::write(&*core.dir, &version, oldest, number, core.settings.segment_bytes)?;
    core.install(|version| {
        version.memtables.pop();
        flushed.add_to(version);
    })?;
    for number in version.flushed_until.segment..end.segment {
        drop(core.dir.remove(&KeyLog::name(number))); // on failure, the next open removes it
    }
    drop(version); // so that collection can recycle a segment
    choose_segment(core); // paces the writers even while collection is busy with one segment
    signal.wake();
    Ok(true)
}
