//! The background tasks of a node. All of them are aborted when the node halts.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::AbortHandle};

use crate::threads::{self, PerThread, Scope};

/// The set of running background tasks, shared by all subsystems of a node.
#[derive(Default)]
pub(crate) struct Tasks {
    /// The tasks that each thread has spawned.
    tables: PerThread<Arc<Mutex<TaskTable>>>,
    /// The number of [`AcceptedWork`] guards.
    accepted: Arc<AtomicUsize>,
}

/// A client's request, or work that it has left behind. A draining node waits until it is dropped.
pub(crate) struct AcceptedWork(Arc<AtomicUsize>);

impl Drop for AcceptedWork {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

#[derive(Default)]
struct TaskTable {
    next_id: u64,
    running: BTreeMap<u64, AbortHandle>,
    stopped: bool,
}

impl Tasks {
    /// Spawns a background task that runs until it completes or the node halts. Its steps run
    /// beside client requests, but one at a time with those of other background tasks.
    pub(crate) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_in(Scope::Background, work);
    }

    /// Like `spawn`, but in the given scope. Work for requests stays on the calling thread.
    pub(crate) fn spawn_in(
        self: &Arc<Self>,
        scope: Scope,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_boxed(scope, None, Box::pin(work));
    }

    /// Spawns a task that holds `accepted` until it ends. All tasks have the same type, because
    /// the runtime's code is compiled once per type.
    fn spawn_boxed(
        self: &Arc<Self>,
        scope: Scope,
        accepted: Option<AcceptedWork>,
        work: BoxFuture<'static, ()>,
    ) {
        let table = self.tables.local();
        let mut tasks = table.lock();
        if tasks.stopped {
            return;
        }
        let task_id = tasks.next_id;
        tasks.next_id += 1;
        let table = Arc::downgrade(table);
        let runtime = match scope {
            Scope::Background | Scope::Node => threads::main_runtime(),
            Scope::Shared | Scope::Partition(_) => Handle::current(),
        };
        let task = runtime.spawn(scope.wrap(work).map(move |()| {
            drop(accepted);
            if let Some(table) = table.upgrade() {
                table.lock().running.remove(&task_id);
            }
        }));
        tasks.running.insert(task_id, task.abort_handle());
    }

    /// Like `spawn_in`, for the part of a request that continues after the reply. A draining node
    /// waits for it unless `operation` is 0, which marks the node's own periodic work.
    pub(crate) fn spawn_for_request(
        self: &Arc<Self>,
        scope: Scope,
        operation: u128,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let accepted = (operation != 0).then(|| self.accept());
        self.spawn_boxed(scope, accepted, Box::pin(work));
    }

    /// Registers work that a drain must wait for.
    pub(crate) fn accept(&self) -> AcceptedWork {
        self.accepted.fetch_add(1, Ordering::SeqCst);
        AcceptedWork(self.accepted.clone())
    }

    /// Returns the amount of accepted work that has not ended.
    pub(crate) fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    /// Aborts all running tasks and ignores any that are spawned later.
    pub(crate) fn abort_all(&self) {
        for table in self.tables.iter() {
            let mut tasks = table.lock();
            tasks.stopped = true;
            for task in std::mem::take(&mut tasks.running).into_values() {
                task.abort();
            }
        }
    }
}
