//! The threads that run scripts, so that a slow script does not block the async runtime.

use std::{
    io,
    sync::{Arc, mpsc},
    thread,
};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of scripts that run at once. Threads are started on demand.
const WORKERS_MAX: usize = 12;

/// The stack size of a thread. Lua nests at most 200 native calls, and the libraries limit their
/// own recursion. Together they need a small fraction of this, even without optimization.
pub(super) const STACK_BYTES: usize = 32 << 20;

type WorkerQueue = mpsc::Sender<Box<dyn FnOnce() + Send>>;

pub(super) struct ScriptWorkers {
    slots: Arc<Semaphore>,
    idle: Mutex<Vec<WorkerQueue>>,
}

/// The right to occupy one thread.
pub(super) struct ReservedWorker {
    workers: Arc<ScriptWorkers>,
    _permits: [OwnedSemaphorePermit; 2],
}

impl Default for ScriptWorkers {
    fn default() -> Self {
        ScriptWorkers { slots: Arc::new(Semaphore::new(WORKERS_MAX)), idle: Mutex::default() }
    }
}

impl ScriptWorkers {
    /// Waits for one of the token's slots and then for a thread, each in order of arrival.
    pub(super) async fn reserve(self: &Arc<Self>, token_slots: Arc<Semaphore>) -> ReservedWorker {
        const OPEN: &str = "the semaphores are never closed";
        let of_token = token_slots.acquire_owned().await.expect(OPEN);
        let of_gateway = self.slots.clone().acquire_owned().await.expect(OPEN);
        ReservedWorker { workers: self.clone(), _permits: [of_token, of_gateway] }
    }
}

impl ReservedWorker {
    /// Starts `work`. The reservation lasts until it returns, even if no caller waits for it.
    ///
    /// # Errors
    /// Fails if a thread cannot be created.
    pub(super) fn start(self, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let idle = self.workers.idle.lock().pop();
        let queue = idle.map_or_else(spawn, Ok)?;
        let own_queue = queue.clone();
        let job = move || {
            let reservation = self;
            work();
            reservation.workers.idle.lock().push(own_queue);
        };
        queue.send(Box::new(job)).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// Starts a thread that ends when its queue is dropped.
fn spawn() -> io::Result<WorkerQueue> {
    let (queue, jobs): (WorkerQueue, _) = mpsc::channel();
    let thread = thread::Builder::new().name("lua".into()).stack_size(STACK_BYTES);
    thread.spawn(move || {
        crate::embedded::enter_script_thread();
        jobs.into_iter().for_each(|job| job());
    })?;
    Ok(queue)
}
