//! The background tasks of a node. All of them are aborted when the node halts.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::threads::Scope;

/// The set of running background tasks, shared by all subsystems of a node.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<TaskTable>);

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

    /// Like `spawn`, but in the given scope.
    pub(crate) fn spawn_in(
        self: &Arc<Self>,
        scope: Scope,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut tasks = self.0.lock();
        if tasks.stopped {
            return;
        }
        let task_id = tasks.next_id;
        tasks.next_id += 1;
        let registry = Arc::downgrade(self);
        let task = tokio::spawn(scope.wrap(work).map(move |()| {
            if let Some(registry) = registry.upgrade() {
                registry.0.lock().running.remove(&task_id);
            }
        }));
        tasks.running.insert(task_id, task.abort_handle());
    }

    /// Aborts all running tasks and ignores any that are spawned later.
    pub(crate) fn abort_all(&self) {
        let mut tasks = self.0.lock();
        tasks.stopped = true;
        for task in std::mem::take(&mut tasks.running).into_values() {
            task.abort();
        }
    }
}
