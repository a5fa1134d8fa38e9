//! The threads of a node, and which of its work may run at the same time.
//!
//! A node's code is written in **steps**: stretches between two awaits, in which nobody else changes what the step looks at. With one
//! thread that is so by itself. With several, each task names its [`Scope`], and the scope's lock is held while the task is polled:
//!
//! | scope | who | runs beside |
//! |---|---|---|
//! | `Partition` | gets, puts, replicates and rounds of one key | other partitions, and `Shared` |
//! | `Shared` | what only splits and gathers: batches, many keys, a transaction's coordinator | all but `Node` |
//! | `Node` | the default: views, buckets, repair, moves, collection, Raft | nothing |
//!
//! This is locking with multiple granularities (Gray, Lorie, Putzolu, "Granularity of locks in a shared data base", 1975), for one step
//! at a time. QUIC, TLS and the encoding of frames are outside all scopes. What partitions share (the disk's queue, trees, counters,
//! the failure detector) has short mutexes of its own, and may change during their steps.
//!
//! **No deadlock**: a thread takes the node's lock once, then one partition's at most. It gives up that one before it takes another, and both
//! before it takes the whole node. So entering a scope that the present one does not cover ends a step, as an await does.
//!
//! **Checked on one thread, too.** There no lock is taken, but scopes are tracked. In tests and in the simulator every access to a row
//! and every change of the whole node asserts its scope ([`Scope::assert_held`]), so a missing lock fails without any race.
//!
//! The price: a step of the whole node stops all keys, for as long as it would on one thread.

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

/// Runs a node's life on so many threads. One is the caller's own.
pub(crate) fn block_on<T>(threads: NonZeroUsize, life: impl Future<Output = T>) -> io::Result<T> {
    let is_parallel = threads.get() > 1;
    let mut builder =
        if is_parallel { Builder::new_multi_thread() } else { Builder::new_current_thread() };
    let begin = move || THREAD.with_borrow_mut(|thread| thread.is_parallel = is_parallel);
    begin();
    builder.worker_threads(threads.get()).thread_name("atoll-worker").on_thread_start(begin);
    Ok(builder.enable_all().build()?.block_on(Scope::Node.around(life)))
}

/// Whether the caller's node has more than one.
pub(crate) fn are_several() -> bool {
    THREAD.with_borrow(|thread| thread.is_parallel)
}

/// What a step has to itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Nothing. The view, the buckets and the incarnation stay as they are.
    Shared,
    /// The records, hints and leases of one partition.
    Partition(Partition),
    /// Everything.
    Node,
}

impl Scope {
    /// Takes one step in this scope. The caller holds no mutex.
    pub(crate) fn run<T>(self, step: impl FnOnce() -> T) -> T {
        let _entered = Entered::new(self);
        step()
    }

    /// The same work, each step of it in this scope.
    pub(crate) fn around<F: Future>(self, work: F) -> Scoped<F> {
        Scoped { scope: self, work }
    }

    /// In tests and in the simulator: panics unless the present step has this to itself.
    #[track_caller]
    pub(crate) fn assert_held(self) {
        if cfg!(any(debug_assertions, feature = "mutations")) {
            let (held, is_parallel) = THREAD.with_borrow(|it| (it.scope, it.is_parallel));
            let is_held = held.map_or(!is_parallel, |held| held.covers(self));
            assert!(is_held, "a step in {held:?} needs {self:?}");
        }
    }

    fn covers(self, other: Scope) -> bool {
        self == other || self == Scope::Node || other == Scope::Shared
    }
}

pin_project! {
    /// Work that is polled in a scope.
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

/// Goes back to the outer scope when it is dropped.
struct Entered {
    outer: Option<Scope>,
}

impl Entered {
    fn new(scope: Scope) -> Option<Entered> {
        THREAD.with_borrow_mut(|thread| match thread.scope {
            Some(outer) if outer.covers(scope) => None,
            outer => {
                thread.switch_to(Some(scope));
                Some(Entered { outer })
            }
        })
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        THREAD.with_borrow_mut(|thread| thread.switch_to(self.outer));
    }
}

/// The scope that a thread is in, and its locks.
#[derive(Default)]
struct Thread {
    is_parallel: bool,
    scope: Option<Scope>,
    exclusive: Option<RwLockWriteGuard<'static, ()>>,
    shared: Option<RwLockReadGuard<'static, ()>>,
    stripe: Option<MutexGuard<'static, ()>>,
}

impl Thread {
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
            Some(Scope::Partition(at)) => {
                self.stripe = Some(STRIPES[at.index() % STRIPES.len()].0.lock());
            }
            Some(Scope::Shared) | None => {}
        }
    }
}

thread_local! {
    static THREAD: RefCell<Thread> = RefCell::default();
}

/// A process runs one node. The lock is eventually fair: neither requests nor background work can starve the other.
static NODE: RwLock<()> = RwLock::new(());

/// One for each partition of the default ring. Those of a larger ring share them.
static STRIPES: [Stripe; 1024] = [const { Stripe(Mutex::new(())) }; _];

/// A lock on a cache line of its own.
#[repr(align(64))]
struct Stripe(Mutex<()>);

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    };

    use super::*;

    const FOUR: NonZeroUsize = NonZeroUsize::new(4).expect("not zero");
    const A: Scope = Scope::Partition(Partition(0));
    const B: Scope = Scope::Partition(Partition(1));

    /// Loses updates unless it is alone.
    fn add(number: &AtomicU64) {
        let before = number.load(Relaxed);
        std::thread::yield_now();
        number.store(before + 1, Relaxed);
    }

    /// Also in opposite orders, and from a partition to the whole node: plain nested locks would deadlock.
    #[test]
    fn steps_lose_no_update_however_scopes_are_nested() {
        let numbers = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
        let work = |outer: Scope| {
            let numbers = numbers.clone();
            tokio::spawn(outer.around(async move {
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
        block_on(FOUR, all).expect("threads");
        assert_eq!([numbers[0].load(Relaxed), numbers[1].load(Relaxed)], [1600, 1600]);
    }

    #[test]
    fn a_partition_leaves_the_others_free() {
        THREAD.with_borrow_mut(|thread| thread.is_parallel = true);
        Scope::Partition(Partition(7)).run(|| {
            assert!(STRIPES[7].0.is_locked() && !STRIPES[8].0.is_locked());
            assert!(NODE.try_read_recursive().is_some() && NODE.try_write().is_none());
        });
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic = "needs Partition"]
    fn a_missing_lock_is_noticed_on_one_thread() {
        A.run(|| B.assert_held());
    }
}
