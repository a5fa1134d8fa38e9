//! The I/O pool: threads that wait for the disk in place of the runtime's threads.
//!
//! Each [`IoClass`] has its own limit and its own first-in, first-out queue, so scans and
//! background work cannot delay the reads of requests. A job that is cancelled while it is queued
//! never reaches the disk. Threads are started on demand and exit when they are idle.
//!
//! The lookup that misses the page cache also starts the read. The rows that steps miss in one turn
//! of the event loop are therefore in flight together, and one job collects them.
//!
//! If the commit writer is a task, jobs run on the runtime's thread, which keeps a simulation
//! deterministic. [`ColdReads`] then makes rows miss the cache and jobs take virtual time.

use std::{
    any::Any,
    cell::Cell,
    collections::HashMap,
    mem::DropGuard,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_transport::rng::SeededRng;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{CommitQueue, CommitState};
use crate::{
    storage::{Keyspace, StoreError, rows},
    threads::PerThread,
};

/// The kind of a job, which determines its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum IoClass {
    /// Rows for steps that are waiting for them.
    Row,
    /// Rows that background work is about to access.
    Prefetch,
    /// A page of a scan, or other long work.
    Scan,
}

/// The concurrent jobs of each [`IoClass`]. An SSD needs a queue depth of at least 32 for its full
/// throughput. Scans get few threads, because a scan of cached rows keeps a core busy. A low memory
/// limit reduces these numbers in proportion, down to [`JOBS_MIN`].
const JOBS_MAX: [usize; 3] = [48, 16, 4];
const JOBS_MIN: usize = 4;

/// The maximum number of rows that one job collects.
const JOB_ROWS_MAX: usize = 16;

/// The time after which a step also loads its row alone, because another row of its job may be
/// slow.
const SHARED_JOB_WAIT: Duration = Duration::from_millis(20);

/// The number of rows in a simulated cache above which the expired ones are removed.
const SIMULATED_ROWS_MAX: usize = 4096;

/// The queues and counters of a node's disk reads.
pub(super) struct IoPool {
    permits: [Arc<Semaphore>; 3],
    /// The rows that each thread has missed in this iteration.
    missed: PerThread<Mutex<Vec<RowLoad>>>,
    pooled: AtomicU64,
    blocking: AtomicU64,
    simulated: OnceLock<Mutex<SimulatedCache>>,
}

/// A row that a step has missed.
struct RowLoad {
    space: Keyspace,
    row: Bytes,
    /// Dropped when the job has ended. It is closed if the step has given up.
    loaded: oneshot::Sender<()>,
}

impl Default for IoPool {
    fn default() -> Self {
        let share = |jobs| jobs * crate::threads::io_threads() / JOBS_MAX.iter().sum::<usize>();
        IoPool {
            permits: JOBS_MAX
                .map(|jobs: usize| Arc::new(Semaphore::new(JOBS_MIN.max(share(jobs))))),
            missed: PerThread::default(),
            pooled: 0.into(),
            blocking: 0.into(),
            simulated: OnceLock::new(),
        }
    }
}

/// The number of reads that missed the cache since the node began to serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadCounts {
    /// Rows that were read on the I/O pool.
    pub pooled: u64,
    /// Rows and scans that were read on a runtime thread, e.g. because a row was evicted again
    /// before its step was repeated.
    pub blocking: u64,
}

/// The settings of a simulated cache that holds only part of the store. Metadata is always cached.
#[derive(Clone, Copy, Debug)]
pub struct ColdReads {
    /// The seed of all random choices.
    pub seed: u64,
    /// The share of the rows that are not cached, in thousandths.
    pub misses_per_mille: u64,
    /// The shortest and the longest duration of a job.
    pub delay: (Duration, Duration),
    /// The time for which a row stays cached after it was read or written.
    pub cached_for: Duration,
}

struct SimulatedCache {
    settings: ColdReads,
    rng: SeededRng,
    cached_until: HashMap<(Keyspace, Bytes), Instant>,
}

impl SimulatedCache {
    fn insert(&mut self, space: Keyspace, row: &[u8]) {
        let now = Instant::now();
        if self.cached_until.len() % SIMULATED_ROWS_MAX == SIMULATED_ROWS_MAX - 1 {
            self.cached_until.retain(|_, until| *until >= now);
        }
        self.cached_until
            .insert((space, Bytes::copy_from_slice(row)), now + self.settings.cached_for);
    }
}

impl IoPool {
    /// Returns true if a simulated cache lacks the row.
    pub(super) fn is_simulated_miss(&self, space: Keyspace, row: &Bytes) -> bool {
        let Some(cache) = self.simulated.get().filter(|_| space != Keyspace::Meta) else {
            return false;
        };
        let mut cache = cache.lock();
        if cache
            .cached_until
            .get(&(space, row.clone()))
            .is_some_and(|until| *until >= Instant::now())
        {
            return false;
        }
        let is_miss = cache.rng.below(1000) < cache.settings.misses_per_mille;
        if !is_miss {
            cache.insert(space, row);
        }
        is_miss
    }

    /// Adds a row to the simulated cache, if there is one.
    pub(super) fn simulate_caching(&self, space: Keyspace, row: &[u8]) {
        if let Some(cache) = self.simulated.get() {
            cache.lock().insert(space, row);
        }
    }

    /// Records a read on the pool.
    pub(super) fn count_pooled(&self, space: Keyspace, row: &[u8]) {
        self.pooled.fetch_add(1, Ordering::Relaxed);
        self.simulate_caching(space, row);
    }

    /// Records a read that blocks a runtime thread.
    pub(super) fn count_blocking(&self, space: Keyspace, row: &[u8]) {
        tracing::trace!(?space, "a read blocks a runtime thread");
        self.blocking.fetch_add(1, Ordering::Relaxed);
        self.simulate_caching(space, row);
    }

    fn simulated_delay(&self) -> Option<Duration> {
        let mut cache = self.simulated.get()?.lock();
        let (shortest, longest) = cache.settings.delay;
        Some(shortest + longest.saturating_sub(shortest) * cache.rng.below(101) as u32 / 100)
    }
}

impl CommitState {
    /// Reads a row from disk into the cache. Runs on the pool.
    fn load(&self, space: Keyspace, row: &Bytes) -> Result<Option<Bytes>, StoreError> {
        self.pool.count_pooled(space, row);
        self.read(space, row)
    }

    /// Loads a row for a step, which reports any error when it is repeated.
    fn load_for_step(&self, space: Keyspace, row: &Bytes) {
        if self.load(space, row) == Ok(None) && space == Keyspace::Data {
            // The digest shows whether a missing record was lost.
            drop(self.load(Keyspace::Digests, &rows::digest(row)));
        }
    }

    /// Loads the rows that this thread has missed, and wakes their steps.
    async fn load_missed(self: Arc<Self>) {
        let mut missed = std::mem::take(&mut *self.pool.missed.local().lock());
        let mut jobs = Vec::new();
        while !missed.is_empty() {
            let loads: Vec<_> = missed.drain(..JOB_ROWS_MAX.min(missed.len())).collect();
            // The loads return to this thread, which can wake the steps without system calls.
            let job = self.clone().run(
                IoClass::Row,
                Box::new(move |state| {
                    for load in loads.iter().filter(|load| !load.loaded.is_closed()) {
                        state.load_for_step(load.space, &load.row);
                    }
                    Box::new(loads)
                }),
            );
            jobs.push(async { drop(job.await) });
        }
        join_all(jobs).await;
    }

    /// Runs a job. It is not generic, so that its task is compiled only once.
    async fn run(self: Arc<Self>, class: IoClass, work: BoxedWork) -> Box<dyn Any + Send> {
        let permits = self.pool.permits[class as usize].clone();
        let permit = permits.acquire_owned().await.expect("the semaphore is never closed");
        if self.wakes.get().is_none() {
            if let Some(delay) = self.pool.simulated_delay() {
                tokio::time::sleep(delay).await;
            }
            return work(&self);
        }
        let job = crate::threads::main_runtime().spawn_blocking(move || {
            let _permit = permit;
            lower_thread_priority();
            work(&self)
        });
        join(job).await
    }
}

/// Returns the result of a task, or continues its panic.
async fn join<T>(task: JoinHandle<T>) -> T {
    match task.await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => std::future::pending().await, // The runtime is shutting down.
    }
}

/// Lets the runtime's threads preempt this thread, so that a request for cached rows does not wait
/// for a core behind dozens of pool threads. Only Linux has a nice value per thread.
fn lower_thread_priority() {
    const NICE: i32 = 10;
    thread_local!(static IS_LOWERED: Cell<bool> = const { Cell::new(false) });
    if cfg!(target_os = "linux") && !IS_LOWERED.replace(true) {
        let _ = rustix::process::nice(NICE); // The priority is only an optimization.
    }
}

type BoxedWork = Box<dyn FnOnce(&CommitState) -> Box<dyn Any + Send> + Send>;

impl CommitQueue {
    /// Runs a job on the pool. Dropping the future cancels the job unless it has started.
    pub(super) async fn run_on_pool<T: Send + 'static>(
        &self,
        class: IoClass,
        work: impl FnOnce(&CommitState) -> T + Send + 'static,
    ) -> T {
        let result = self.run_boxed(class, Box::new(move |state| Box::new(work(state)))).await;
        *result.downcast().expect("the job returns a T")
    }

    /// The body of `run_on_pool`. It is not generic, so that its task is compiled only once.
    async fn run_boxed(&self, class: IoClass, work: BoxedWork) -> Box<dyn Any + Send> {
        // A task of its own takes the permit, which a caller that is not polled would hold up.
        let task = tokio::spawn(self.shared.clone().run(class, work));
        let _cancel = DropGuard::new(task.abort_handle(), |task| task.abort());
        join(task).await
    }

    /// Loads a row that a step has missed, together with the others of this iteration.
    pub(super) async fn load_row(&self, space: Keyspace, row: Bytes) {
        let missed = &self.shared.pool.missed;
        let (loaded, mut ended) = oneshot::channel();
        {
            let mut missed = missed.local().lock();
            if missed.is_empty() {
                tokio::spawn(self.shared.clone().load_missed());
            }
            missed.push(RowLoad { space, row: row.clone(), loaded });
        }
        if timeout(SHARED_JOB_WAIT, &mut ended).await.is_err() {
            tokio::select! { biased;
                _ = ended => {}
                () = self.run_on_pool(IoClass::Row, move |it| it.load_for_step(space, &row)) => {}
            }
        }
    }

    /// Runs a long read of the store on the pool.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        self.run_on_pool(IoClass::Scan, |_| read()).await
    }

    /// Returns the number of reads that missed the cache.
    pub fn read_counts(&self) -> ReadCounts {
        let IoPool { pooled, blocking, .. } = &self.shared.pool;
        ReadCounts {
            pooled: pooled.load(Ordering::Relaxed),
            blocking: blocking.load(Ordering::Relaxed),
        }
    }

    /// Discards the counts of the startup, during which blocking delays no request.
    pub(crate) fn reset_read_counts(&self) {
        self.shared.pool.pooled.store(0, Ordering::Relaxed);
        self.shared.pool.blocking.store(0, Ordering::Relaxed);
    }

    /// Simulates a store that is larger than its cache, which starts empty. For tests and the
    /// simulator, with a queue from [`CommitQueue::on_task`].
    pub fn simulate_cold_reads(&self, settings: ColdReads) {
        let empty = || SimulatedCache {
            settings,
            rng: SeededRng::from_seed(settings.seed),
            cached_until: HashMap::new(),
        };
        *self.shared.pool.simulated.get_or_init(|| Mutex::new(empty())).lock() = empty();
        self.clear_caches();
    }
}
