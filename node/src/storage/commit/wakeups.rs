//! Wakes the tasks that wait for a commit.
//!
//! Waking a task from the writer thread takes a system call. The writer therefore passes all
//! waiters of one thread to a task on that thread, which costs one call per commit instead of one
//! per write.

use tokio::sync::{mpsc, oneshot};

use crate::threads::{self, PerThread};

/// A task that waits for a write.
pub(super) struct Waiter {
    thread: usize,
    sender: oneshot::Sender<()>,
}

impl Waiter {
    /// Creates a waiter for a task on the calling thread.
    pub(super) fn new() -> (Waiter, oneshot::Receiver<()>) {
        let (sender, receiver) = oneshot::channel();
        (Waiter { thread: threads::index(), sender }, receiver)
    }

    pub(super) fn wake(self) {
        let _ = self.sender.send(()); // The task may have been dropped.
    }
}

/// The channels to the waking task of each thread.
pub(super) struct Wakeups(PerThread<mpsc::UnboundedSender<Vec<Waiter>>>);

impl Wakeups {
    /// Starts the tasks. Must be called inside a runtime.
    pub(super) fn start() -> Wakeups {
        Wakeups(PerThread::new(|thread| {
            let (sender, mut groups) = mpsc::unbounded_channel::<Vec<Waiter>>();
            threads::runtime(thread).spawn(async move {
                while let Some(group) = groups.recv().await {
                    group.into_iter().for_each(Waiter::wake);
                }
            });
            sender
        }))
    }

    pub(super) fn wake(&self, waiters: impl Iterator<Item = Waiter>) {
        let mut groups: Vec<_> = self.0.iter().map(|_| Vec::new()).collect();
        waiters.for_each(|waiter| groups[waiter.thread].push(waiter));
        for (channel, group) in self.0.iter().zip(groups).filter(|(_, group)| !group.is_empty()) {
            let _ = channel.send(group); // If the runtime has stopped, no task is waiting.
        }
    }
}
