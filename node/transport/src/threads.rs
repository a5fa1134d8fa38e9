//! The request threads of a node, each with its own runtime, sockets and connections.
//!
//! A task stays on the thread that has spawned it, so a request is received, coordinated and
//! answered by one thread. Thread 0 is the *main thread*, and the request threads follow it. A
//! process without request threads, such as a client or the simulator, has only thread 0.

use std::{
    cell::{Cell, RefCell},
    io,
    sync::Arc,
    thread::JoinHandle,
};

use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// The maximum number of request threads. One byte of a connection ID identifies the thread.
pub const THREADS_MAX: usize = u8::MAX as usize;

thread_local! {
    static INDEX: Cell<usize> = const { Cell::new(0) };
    static RUNTIMES: RefCell<Option<Arc<[Handle]>>> = const { RefCell::new(None) };
    static IS_IN_DIRECT_CALL: Cell<bool> = const { Cell::new(false) };
}

/// Returns the number of the calling thread, or 0 if it is not a request thread.
#[inline]
pub fn index() -> usize {
    INDEX.get()
}

/// Returns the number of request threads, or 0 if the caller is neither one of them nor their main
/// thread.
pub fn request_thread_count() -> usize {
    RUNTIMES.with_borrow(|runtimes| runtimes.as_ref().map_or(0, |all| all.len() - 1))
}

/// Returns the runtime of a thread. Without request threads, this is the caller's runtime.
///
/// # Panics
/// There is no such thread, or the caller is outside a runtime.
pub fn runtime(index: usize) -> Handle {
    RUNTIMES.with_borrow(|all| all.as_ref().map_or_else(Handle::current, |all| all[index].clone()))
}

/// Returns true while a thread of an embedded gateway runs code of its node.
pub fn is_in_direct_call() -> bool {
    IS_IN_DIRECT_CALL.get()
}

/// The number and the runtime of one of a node's threads, for use by a thread outside the node.
pub(crate) struct ThreadContext {
    index: usize,
    runtime: Handle,
    runtimes: Option<Arc<[Handle]>>,
}

impl ThreadContext {
    /// Returns the context of the calling thread.
    pub(crate) fn current() -> Self {
        let runtimes = RUNTIMES.with_borrow(Clone::clone);
        ThreadContext { index: index(), runtime: Handle::current(), runtimes }
    }

    /// Runs `call` on the calling thread. Its tasks, timers and [`PerThread`] values are those of
    /// this context. A panic must abort the process; see [`is_in_direct_call`].
    pub(crate) fn run<T>(&self, call: impl FnOnce() -> T) -> T {
        let _runtime = self.runtime.enter();
        let (index, runtimes) =
            (INDEX.replace(self.index), RUNTIMES.replace(self.runtimes.clone()));
        IS_IN_DIRECT_CALL.set(true);
        let result = call();
        IS_IN_DIRECT_CALL.set(false);
        INDEX.set(index);
        RUNTIMES.set(runtimes);
        result
    }
}

/// The running request threads. Dropping this on the main thread cancels their tasks and joins
/// them.
pub struct RequestThreads {
    stops: Vec<oneshot::Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

impl RequestThreads {
    /// Starts 1 to [`THREADS_MAX`] request threads. The caller becomes their main thread and must
    /// drive `main`. Each new thread calls `init`, including those for blocking work.
    ///
    /// # Errors
    /// A thread or a runtime cannot be created.
    pub fn start(main: &Handle, count: usize, init: fn()) -> io::Result<RequestThreads> {
        assert!((1..=THREADS_MAX).contains(&count), "cannot start {count} request threads");
        let build = |_| Builder::new_current_thread().on_thread_start(init).enable_all().build();
        let runtimes = (0..count).map(build).collect::<io::Result<Vec<_>>>()?;
        let handles = runtimes.iter().map(|runtime| runtime.handle().clone());
        let handles: Arc<[Handle]> = std::iter::once(main.clone()).chain(handles).collect();
        let mut started = RequestThreads { stops: Vec::new(), threads: Vec::new() };
        for (index, runtime) in (1..).zip(runtimes) {
            let ((stop, stopped), handles) = (oneshot::channel(), handles.clone());
            let builder = std::thread::Builder::new().name("atoll-request".into());
            started.stops.push(stop);
            started.threads.push(builder.spawn(move || {
                INDEX.set(index);
                RUNTIMES.set(Some(handles));
                init();
                let _ = runtime.block_on(stopped);
            })?);
        }
        RUNTIMES.set(Some(handles));
        Ok(started)
    }
}

impl Drop for RequestThreads {
    fn drop(&mut self) {
        self.stops.clear();
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
        RUNTIMES.set(None);
    }
}

/// One value for the main thread and one for each request thread, on separate cache lines. All
/// other threads share the value of the main thread.
pub struct PerThread<T>(Box<[Padded<T>]>);

#[repr(align(128))]
struct Padded<T>(T);

impl<T> PerThread<T> {
    /// Creates the value of each thread from its number.
    pub fn new(create: impl FnMut(usize) -> T) -> Self {
        PerThread((0..=request_thread_count()).map(create).map(Padded).collect())
    }

    /// Returns the value of the calling thread.
    pub fn local(&self) -> &T {
        &self.0.get(index()).unwrap_or(&self.0[0]).0
    }

    /// Returns the values in the order of their threads.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.0.iter().map(|padded| &padded.0)
    }
}

impl<T: Default> Default for PerThread<T> {
    fn default() -> Self {
        PerThread::new(|_| T::default())
    }
}
