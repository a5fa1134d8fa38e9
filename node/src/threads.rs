//! The threads of a node, and the rules for which tasks may run concurrently.
//!
//! Node code is written in **steps**: the code between two awaits, during which no other task
//! modifies the state that the step accesses. With one thread this holds automatically. With
//! several, each task declares a [`Scope`], whose lock is held while the task is polled:
//!
//! - `Partition` is for gets, puts, replication and Paxos rounds of one key. It runs concurrently
//!   with other partitions and with `Shared`.
//! - `Shared` is for work that only fans out and collects results: batches, multi-key requests and
//!   transaction coordinators. It runs concurrently with everything except `Node`.
//! - `Node` is the default, used for views, buckets, repair, partition moves, garbage collection
//!   and Raft. It is exclusive.
//!
//! This is multiple granularity locking (Gray, Lorie, Putzolu, "Granularity of locks in a shared
//! data base", 1975), applied to one step at a time. QUIC, TLS and frame encoding run outside all
//! scopes. State that partitions share (the commit queue, Merkle trees, counters, the failure
//! detector) has its own briefly held mutexes and may change during a partition's step.
//!
//! **Deadlock freedom.** A thread takes the node lock once and then at most one partition lock. It
//! releases the partition lock before taking another, and releases both before locking the node
//! exclusively. Entering a scope that the current one does not cover therefore ends a step, just as
//! an await does.
//!
//! **Single-threaded checks.** With one thread no locks are taken, but scopes are still tracked. In
//! tests and in the simulator, every row access and every node-wide change asserts its scope
//! ([`Scope::assert_held`]), so a missing lock is detected without a race.
//!
//! The cost is that a step in the `Node` scope blocks all keys for as long as it would on a single
//! thread.

use std::{
    cell::RefCell,
    io,
    num::NonZeroUsize,
    pin::Pin,
    task::{Context, Poll},
};

use atoll_ring::Partition;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use pin_project_lite::pin_project;
use tokio::runtime::Builder;

/// Runs a node's main future on a runtime with the given number of threads. A single-threaded
/// runtime uses the calling thread.
pub(crate) fn block_on<T>(threads: NonZeroUsize, main: impl Future<Output = T>) -> io::Result<T> {
    let is_parallel = threads.get() > 1;
    let mut builder =
        if is_parallel { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    let init_thread = move || THREAD.with_borrow_mut(|thread| thread.is_parallel = is_parallel);
    init_thread();
    builder.worker_threads(threads.get()).thread_name("atoll-worker").on_thread_start(init_thread);
    Ok(builder.enable_all().build()?.block_on(Scope::Node.wrap(main)))
}

/// Returns true if the calling node runs on more than one thread.
pub(crate) fn is_multi_threaded() -> bool {
    THREAD.with_borrow(|thread| thread.is_parallel)
}

/// The state to which a step has exclusive access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// No exclusive access. The view, the buckets and the incarnation do not change during the
    /// step.
    Shared,
    /// The records, hints and counter reservations of one partition.
    Partition(Partition),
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
    pub(crate) fn wrap<F: Future>(self, work: F) -> Scoped<F> {
        Scoped { scope: self, work }
    }

    /// Panics unless the current step holds this scope. Active only in tests and in the simulator.
    #[track_caller]
    pub(crate) fn assert_held(self) {
        if cfg!(any(debug_assertions, feature = "mutations")) {
            let (held, is_parallel) =
                THREAD.with_borrow(|thread| (thread.scope, thread.is_parallel));
            let is_held = held.map_or(!is_parallel, |held| held.covers(self));
            assert!(is_held, "a step in {held:?} needs {self:?}");
        }
    }

    fn covers(self, other: Scope) -> bool {
        self == other || self == Scope::Node || other == Scope::Shared
    }
}

pin_project! {
    /// A future that is polled inside a scope.
    pub(crate) struct Scoped<F> {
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
    outer: Option<Scope>,
}

impl ScopeGuard {
    fn new(scope: Scope) -> Option<ScopeGuard> {
        THREAD.with_borrow_mut(|thread| match thread.scope {
            Some(outer) if outer.covers(scope) => None,
            outer => {
                thread.switch_to(Some(scope));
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
    scope: Option<Scope>,
    exclusive: Option<RwLockWriteGuard<'static, ()>>,
    shared: Option<RwLockReadGuard<'static, ()>>,
    stripe: Option<MutexGuard<'static, ()>>,
}

impl ThreadScope {
    fn switch_to(&mut self, scope: Option<Scope>) {
        self.scope = scope;
        if !self.is_parallel {
            return;
        }
        (self.stripe, self.exclusive) = (None, None);
        self.shared = match scope {
            Some(Scope::Shared | Scope::Partition(_)) => {
                self.shared.take().or_else(|| Some(NODE.read()))
            }
            Some(Scope::Node) | None => None,
        };
        match scope {
            Some(Scope::Node) => self.exclusive = Some(NODE.write()),
            Some(Scope::Partition(partition)) => {
                self.stripe = Some(STRIPES[partition.index() % STRIPES.len()].0.lock());
            }
            Some(Scope::Shared) | None => {}
        }
    }
}

thread_local! {
    static THREAD: RefCell<ThreadScope> = RefCell::default();
}

/// The node-wide lock; a process runs only one node. The lock is eventually fair, so requests and
/// background work cannot starve each other.
static NODE: RwLock<()> = RwLock::new(());

/// One lock per partition of the default ring. In a larger ring, partitions share locks.
static STRIPES: [Stripe; 1024] = [const { Stripe(Mutex::new(())) }; _];

/// A lock padded to its own cache line.
#[repr(align(64))]
struct Stripe(Mutex<()>);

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
        let numbers = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let work = |outer: Scope| {
            let numbers = numbers.clone();
            tokio::spawn(outer.wrap(async move {
                for _ in 0..200 {
                    A.run(|| add(&numbers[0]));
                    B.run(|| add(&numbers[1]));
                    Scope::Node.run(|| numbers.iter().for_each(add));
                    tokio::task::yield_now().await;
                }
            }))
        };
        let all = async {
            for task in [A, B, Scope::Shared, Scope::Node].map(work) {
                task.await.expect("no panic");
            }
        };
        block_on(FOUR_THREADS, all).expect("threads");
        assert_eq!([numbers[0].load(Relaxed), numbers[1].load(Relaxed)], [1600, 1600]);
    }

    #[test]
    fn partition_scope_does_not_lock_other_partitions() {
        THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
        Scope::Partition(Partition(7)).run(|| {
            assert!(STRIPES[7].0.is_locked() && !STRIPES[8].0.is_locked());
            assert!(NODE.try_read_recursive().is_some() && NODE.try_write().is_none());
        });
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic = "needs Partition"]
    fn missing_scope_panics_on_a_single_thread() {
        A.run(|| B.assert_held());
    }
}
