//! The background tasks of a node. All of them are aborted when the node halts.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use crate::threads::Scope;

/// The set of running background tasks, shared by all subsystems of a node.
#[derive(Default)]
pub(crate) struct Tasks(Mutex<State>);

#[derive(Default)]
struct State {
    next: u64,
    running: BTreeMap<u64, AbortHandle>,
    stopped: bool,
}

impl Tasks {
    /// Runs something in the background, until it ends or the node does. Each of its steps has the whole node to itself.
    pub(crate) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_in(Scope::Node, work);
    }

    /// The same for work that needs less, and may run beside other work.
    pub(crate) fn spawn_in(
        self: &Arc<Self>,
        scope: Scope,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut tasks = self.0.lock();
        if tasks.stopped {
            return;
        }
        let number = tasks.next;
        tasks.next += 1;
        let all = Arc::downgrade(self);
        let task = tokio::spawn(scope.around(work).map(move |()| {
            if let Some(all) = all.upgrade() {
                all.0.lock().running.remove(&number);
            }
        }));
        tasks.running.insert(number, task.abort_handle());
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
