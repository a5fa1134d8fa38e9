//! The threads of a node, and the rules for which tasks may run concurrently.
//!
//! Requests run on the thread of their connection ([`atoll_transport::threads`]), and background
//! tasks on the main thread.
//!
//! Node code is written in **steps**: the code between two awaits, during which no other task
//! modifies the state that the step accesses. With one thread this holds automatically. With
//! several, each task declares a [`Scope`], whose lock is held while the task is polled:
//!
//! - `Partition` is for gets, puts, replication and Paxos rounds of one key. It runs concurrently
//!   with other partitions, with `Shared` and with `Background`.
//! - `Shared` is for work that only fans out and collects results: batches, listings, multi-key
//!   requests and transaction coordinators. It runs concurrently with everything except `Node`.
//! - `Background` is the default, used for repair, partition moves, garbage collection, pings and
//!   Raft. Its steps exclude each other, but not client requests. To access rows, such a step also
//!   enters their partition.
//! - `Node` is exclusive. It is for changes of the view, the buckets and the incarnation.
//!
//! This is multiple granularity locking (Gray, Lorie, Putzolu, "Granularity of locks in a shared
//! data base", 1975), applied to one step at a time. QUIC, TLS, frame encoding and disk reads run
//! outside all scopes. State that partitions share (the commit queue, Merkle trees, counters, the
//! failure detector) has its own briefly held `locks` and may change during a step. A background
//! step that changes such state and relies on requests having seen it calls `wait_for_steps`.
//!
//! **Deadlock freedom.** Locks are taken in the order background, node, partition. A thread
//! releases its partition lock before it takes any other, except in `wait_for_steps`, which only
//! the holder of the background lock runs. Entering a scope that the current one does not cover
//! therefore ends a step, just as an await does. A background step keeps the background lock in
//! all nested scopes, so it remains atomic with respect to other background and `Node` steps.
//!
//! **Single-threaded checks.** With one thread and no embedded gateway, scopes are tracked but take
//! no locks. In tests and in the simulator, every row access and every node-wide change asserts its
//! scope (`Scope::assert_held`), so a missing lock is detected without a race.

use std::{
    cell::RefCell,
    io,
    num::NonZeroUsize,
    pin::Pin,
    task::{Context, Poll},
};

use atoll_ring::Partition;
pub use atoll_transport::threads::is_in_direct_call;
pub(crate) use atoll_transport::threads::{PerThread, index, runtime};
use atoll_transport::{
    memory_limit::MemoryShare,
    threads::{RequestThreads, request_thread_count},
};
use futures_util::future::LocalBoxFuture;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use pin_project_lite::pin_project;
use tokio::runtime::{Builder, Handle};

mod locks;

pub(crate) use locks::{ReadMostly, STRIPE_COUNT, Striped};

/// The blocking threads beyond [`io_threads`], for the pool's minimum sizes and for small files.
const SPARE_BLOCKING_THREADS: usize = 8;

/// One in this many releases of a partition's lock hands it to a waiting thread, which a hot key
/// could otherwise keep waiting. Doing so every time would cost a context switch per request.
const FAIR_RELEASE_INTERVAL: u32 = 64;

/// Returns the number of threads that the memory limit grants to the I/O pool.
pub(crate) fn io_threads() -> usize {
    MemoryShare::IO_THREADS.bytes() >> 20
}

/// Runs a node's main future on the calling thread. If `threads` is 1, that thread also serves the
/// requests. Otherwise it runs only background work, beside this number of request threads.
/// `has_gateway` enables the locks even for one thread, because a gateway runs steps too.
pub fn block_on(
    threads: NonZeroUsize,
    has_gateway: bool,
    main: LocalBoxFuture<'_, ()>,
) -> io::Result<()> {
    let is_parallel = threads.get() > 1;
    let init: fn() = match is_parallel || has_gateway {
        true => || THREAD.with_borrow_mut(|thread| thread.is_parallel = true),
        false => || THREAD.with_borrow_mut(|thread| thread.is_parallel = false),
    };
    init();
    let mut builder = Builder::new_current_thread();
    // A thread that has finished a job may wait for a core before it counts as idle, so a limit on
    // the jobs does not bound the threads.
    builder.max_blocking_threads(io_threads() + SPARE_BLOCKING_THREADS);
    let runtime = builder.thread_name("atoll-worker").on_thread_start(init).enable_all().build()?;
    let start = || RequestThreads::start(runtime.handle(), threads.get(), init);
    let _request_threads = is_parallel.then(start).transpose()?;
    runtime.block_on(Scope::Node.wrap(main));
    Ok(())
}

/// Returns true if the scopes of the calling thread take locks.
pub(crate) fn uses_locks() -> bool {
    THREAD.with_borrow(|thread| thread.is_parallel)
}

/// Returns the runtime of the main thread, which runs the background tasks.
pub(crate) fn main_runtime() -> Handle {
    runtime(0)
}

/// Waits until each request thread has run a task.
pub(crate) async fn ping_request_threads() {
    for thread in 1..=request_thread_count() {
        let _ = runtime(thread).spawn(async {}).await;
    }
}

/// Waits until every partition step that is running on another thread has ended. Later steps see
/// what the caller has changed, and the caller sees what earlier steps have written. This is the
/// grace period of read-copy-update. It takes about ten microseconds plus the rest of those steps.
///
/// The caller must not hold a mutex.
pub(crate) fn wait_for_steps() {
    Scope::Background.run(|| {
        THREAD.with_borrow(|thread| {
            if !thread.is_parallel || thread.exclusive.is_some() {
                return;
            }
            let own = thread.stripe.as_ref().map(MutexGuard::mutex);
            for Padded(lock) in &STRIPES {
                if own.is_none_or(|own| !std::ptr::eq(own, lock)) {
                    drop(lock.lock());
                }
            }
        });
    });
}

/// Returns true in a background step that has not entered a partition or the node.
pub(crate) fn is_beside_requests() -> bool {
    THREAD.with_borrow(|thread| thread.held.is_some_and(|held| held.scope == Scope::Background))
}

/// Returns true in a step of background work, also while it has entered a partition.
pub(crate) fn is_background() -> bool {
    THREAD.with_borrow(|thread| thread.held.is_some_and(|held| held.has_background))
}

/// The state to which a step has exclusive access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// No exclusive access. The view, the buckets and the incarnation do not change during the
    /// step.
    Shared,
    /// The records, hints and counter reservations of one partition.
    Partition(Partition),
    /// Like `Shared`, plus the state that only background and control work changes.
    Background,
    /// The entire node.
    Node,
}

impl Scope {
    /// Runs one step in this scope. The caller must not hold a mutex.
    pub(crate) fn run<T>(self, step: impl FnOnce() -> T) -> T {
        let _entered = ScopeGuard::new(self);
        step()
    }

    /// Wraps a future so that each of its steps runs in this scope.
    pub fn wrap<F: Future>(self, work: F) -> Scoped<F> {
        Scoped { scope: self, work }
    }

    /// Panics unless the current step holds this scope. Active only in tests and in the simulator.
    #[track_caller]
    pub(crate) fn assert_held(self) {
        if cfg!(any(debug_assertions, feature = "mutations")) {
            let (held, is_parallel) =
                THREAD.with_borrow(|thread| (thread.held, thread.is_parallel));
            let is_held = held.map_or(!is_parallel, |held| held.covers(self));
            assert!(is_held, "a step in {held:?} needs {self:?}");
        }
    }
}

/// The innermost scope of a step, and whether the step holds the background lock.
#[derive(Clone, Copy, Debug)]
struct HeldScopes {
    scope: Scope,
    has_background: bool,
}

impl HeldScopes {
    fn covers(self, other: Scope) -> bool {
        match other {
            Scope::Shared => true,
            Scope::Background => self.has_background,
            Scope::Partition(_) | Scope::Node => self.scope == other || self.scope == Scope::Node,
        }
    }
}

pin_project! {
    /// A future that is polled inside a scope.
    pub struct Scoped<F> {
        scope: Scope,
        #[pin]
        work: F,
    }
}

impl<F: Future> Future for Scoped<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let this = self.project();
        this.scope.run(|| this.work.poll(context))
    }
}

/// Restores the outer scope when dropped.
struct ScopeGuard {
    outer: Option<HeldScopes>,
}

impl ScopeGuard {
    fn new(scope: Scope) -> Option<ScopeGuard> {
        THREAD.with_borrow_mut(|thread| match thread.held {
            Some(outer) if outer.covers(scope) => None,
            outer => {
                let has_background = matches!(scope, Scope::Background | Scope::Node)
                    || outer.is_some_and(|outer| outer.has_background);
                thread.switch_to(Some(HeldScopes { scope, has_background }));
                Some(ScopeGuard { outer })
            }
        })
    }
}

impl Drop for ScopeGuard {
    fn drop(&mut self) {
        THREAD.with_borrow_mut(|thread| thread.switch_to(self.outer));
    }
}

/// A thread's current scope and the locks that it holds.
#[derive(Default)]
struct ThreadScope {
    is_parallel: bool,
    held: Option<HeldScopes>,
    background: Option<MutexGuard<'static, ()>>,
    exclusive: Option<Vec<RwLockWriteGuard<'static, ()>>>,
    shared: Option<RwLockReadGuard<'static, ()>>,
    stripe: Option<MutexGuard<'static, ()>>,
    stripe_releases: u32,
}

impl ThreadScope {
    fn switch_to(&mut self, held: Option<HeldScopes>) {
        self.held = held;
        self.is_parallel = self.is_parallel || is_in_direct_call();
        if !self.is_parallel {
            return;
        }
        self.release_stripe();
        self.exclusive.take().into_iter().flatten().for_each(RwLockWriteGuard::unlock_fair);
        let Some(HeldScopes { scope, has_background }) = held else {
            self.shared = None;
            self.release_background();
            return;
        };
        if has_background {
            // The `Node` scope needs the background lock too, so this alone excludes it.
            self.shared = None;
            self.background.get_or_insert_with(|| BACKGROUND.lock());
        } else {
            self.shared.get_or_insert_with(|| NODE[index() % NODE.len()].0.read());
            self.release_background();
        }
        match scope {
            Scope::Node => self.exclusive = Some(NODE.iter().map(|part| part.0.write()).collect()),
            Scope::Partition(partition) => {
                self.stripe = Some(STRIPES[partition.index() % STRIPES.len()].0.lock());
            }
            Scope::Shared | Scope::Background => {}
        }
    }

    /// Hands the background lock to a waiting thread. The main thread would otherwise take it again
    /// at once, and a request thread could wait for as long as there is background work.
    fn release_background(&mut self) {
        if let Some(guard) = self.background.take() {
            MutexGuard::unlock_fair(guard);
        }
    }

    fn release_stripe(&mut self) {
        let Some(guard) = self.stripe.take() else { return };
        self.stripe_releases = self.stripe_releases.wrapping_add(1);
        if self.stripe_releases.is_multiple_of(FAIR_RELEASE_INTERVAL) {
            MutexGuard::unlock_fair(guard);
        }
    }
}

thread_local! {
    static THREAD: RefCell<ThreadScope> = RefCell::default();
}

/// Serializes the `Background` and `Node` steps.
static BACKGROUND: Mutex<()> = Mutex::new(());

/// The node-wide lock; a process runs only one node. A waiting writer stops new readers and hands
/// the lock back to them, so requests and view changes cannot starve each other. A reader locks
/// only the part of its thread, and a writer locks all parts.
static NODE: [Padded<RwLock<()>>; 64] = [const { Padded(RwLock::new(())) }; _];

/// One lock per partition of the default ring. In a larger ring, partitions share locks.
static STRIPES: [Padded<Mutex<()>>; 1024] = [const { Padded(Mutex::new(())) }; _];

/// A lock padded to its own cache line.
#[repr(align(64))]
struct Padded<T>(T);

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    };

    use super::*;

    const FOUR_THREADS: NonZeroUsize = NonZeroUsize::new(4).expect("not zero");
    const A: Scope = Scope::Partition(Partition(0));
    const B: Scope = Scope::Partition(Partition(1));

    /// Held by the tests that take the process-wide locks.
    static ALONE: Mutex<()> = Mutex::new(());

    /// Increments non-atomically, so updates are lost without mutual exclusion.
    fn add(number: &AtomicU64) {
        let before = number.load(Relaxed);
        std::thread::yield_now();
        number.store(before + 1, Relaxed);
    }

    /// Includes opposite lock orders and escalation from a partition to the node, where plain
    /// nested locks would deadlock.
    #[test]
    fn nested_scopes_neither_deadlock_nor_lose_updates() {
        let _alone = ALONE.lock();
        let numbers = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let work = |(thread, outer): (usize, Scope)| {
            let numbers = numbers.clone();
            runtime(thread).spawn(outer.wrap(async move {
                for _ in 0..200 {
                    A.run(|| add(&numbers[0]));
                    B.run(|| add(&numbers[1]));
                    Scope::Node.run(|| numbers.iter().for_each(add));
                    Scope::Background.run(wait_for_steps);
                    A.run(wait_for_steps);
                    tokio::task::yield_now().await;
                }
            }))
        };
        let all = async {
            let scopes = [Scope::Background, A, B, Scope::Shared, Scope::Node];
            for task in Vec::from_iter(scopes.into_iter().enumerate().map(work)) {
                task.await.expect("no panic");
            }
        };
        block_on(FOUR_THREADS, false, Box::pin(all)).expect("threads");
        assert_eq!([numbers[0].load(Relaxed), numbers[1].load(Relaxed)], [2000, 2000]);
    }

    /// The busy thread takes its lock again sooner than a waiting thread can wake up.
    #[test]
    fn thread_that_repeats_steps_does_not_starve_another() {
        const TURNS: u64 = 3;
        const STEP: std::time::Duration = std::time::Duration::from_micros(200);
        /// The number of steps for which one turn may wait.
        const WAIT_MAX: u64 = 2000;
        let _alone = ALONE.lock();
        let enable_locks = || THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
        enable_locks();
        for (busy, waiting) in [(A, A), (Scope::Background, Scope::Background), (Scope::Node, B)] {
            let (steps, turns) = (AtomicU64::new(0), AtomicU64::new(0));
            std::thread::scope(|threads| {
                threads.spawn(|| {
                    enable_locks();
                    while turns.load(Relaxed) < TURNS && steps.load(Relaxed) < TURNS * WAIT_MAX {
                        busy.run(|| {
                            steps.fetch_add(1, Relaxed);
                            std::thread::sleep(STEP);
                        });
                    }
                });
                let mut seen = 0;
                for _ in 0..TURNS {
                    // On a busy machine, a thread that yields instead would miss many steps.
                    while steps.load(Relaxed) == seen {
                        std::thread::sleep(STEP);
                    }
                    let before = steps.load(Relaxed);
                    seen = waiting.run(|| steps.load(Relaxed));
                    turns.fetch_add(1, Relaxed);
                    let has_starved = seen - before >= WAIT_MAX || seen == TURNS * WAIT_MAX;
                    assert!(!has_starved, "{waiting:?} has waited for all steps of {busy:?}");
                }
            });
        }
    }

    #[test]
    fn partition_scope_does_not_lock_other_partitions() {
        let _alone = ALONE.lock();
        THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
        Scope::Partition(Partition(7)).run(|| {
            assert!(STRIPES[7].0.is_locked() && !STRIPES[8].0.is_locked());
            assert!(NODE[0].0.try_read().is_some() && NODE[0].0.try_write().is_none());
        });
    }

    #[test]
    fn background_step_holds_no_lock_that_requests_need() {
        let _alone = ALONE.lock();
        THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
        Scope::Background.run(|| {
            assert!(NODE[0].0.try_read().is_some());
            Scope::Node.run(|| assert!(NODE[0].0.try_read().is_none()));
            Scope::Partition(Partition(9)).run(|| assert!(STRIPES[9].0.is_locked()));
            assert!(BACKGROUND.is_locked() && NODE[0].0.try_read().is_some());
        });
    }

    #[test]
    fn wait_for_steps_returns_after_the_running_partition_step() {
        let _alone = ALONE.lock();
        let (entered, has_entered) = std::sync::mpsc::channel();
        let number = AtomicU64::new(0);
        std::thread::scope(|threads| {
            threads.spawn(|| {
                THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
                Scope::Partition(Partition(11)).run(|| {
                    entered.send(()).expect("the test is waiting");
                    (0..1000).for_each(|_| add(&number));
                });
            });
            THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
            has_entered.recv().expect("the step starts");
            wait_for_steps();
            assert_eq!(number.load(Relaxed), 1000);
        });
    }

    #[test]
    #[cfg(any(debug_assertions, feature = "mutations"))]
    #[should_panic = "needs Partition"]
    fn background_step_must_enter_a_partition_to_access_rows() {
        Scope::Background.run(|| A.assert_held());
    }

    #[test]
    #[cfg(any(debug_assertions, feature = "mutations"))]
    #[should_panic = "needs Partition"]
    fn missing_scope_panics_on_a_single_thread() {
        A.run(|| B.assert_held());
    }
}
