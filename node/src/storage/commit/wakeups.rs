//! Wakes the tasks that wait for a commit.
//!
//! Waking a task from the writer thread takes a system call. The writer therefore passes all
//! waiters of one thread to a task on that thread, which costs one call per commit instead of one
//! per write.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio::sync::{mpsc, oneshot};

use crate::threads::{self, PerThread};

/// Limits the effect of a single stall on the average delay.
const DELAY_SAMPLE_MAX: Duration = Duration::from_millis(2);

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
pub(super) struct Wakeups {
    channels: PerThread<mpsc::UnboundedSender<(Instant, Vec<Waiter>)>>,
    /// See [`Wakeups::delay`].
    delay_micros: Arc<AtomicU64>,
}

impl Wakeups {
    /// Starts the tasks. Must be called inside a runtime.
    pub(super) fn start() -> Wakeups {
        let delay_micros = Arc::new(AtomicU64::new(0));
        let channels = PerThread::new(|thread| {
            let (sender, mut groups) = mpsc::unbounded_channel::<(Instant, Vec<Waiter>)>();
            let average = delay_micros.clone();
            threads::runtime(thread).spawn(async move {
                while let Some((sent_at, group)) = groups.recv().await {
                    let micros = sent_at.elapsed().min(DELAY_SAMPLE_MAX).as_micros() as u64;
                    average.store((15 * average.load(Relaxed) + micros) / 16, Relaxed);
                    group.into_iter().for_each(Waiter::wake);
                }
            });
            sender
        });
        Wakeups { channels, delay_micros }
    }

    /// Returns the moving average of the time until a woken task runs. It is a few microseconds
    /// unless the request threads are busy or wait for a core.
    pub(super) fn delay(&self) -> Duration {
        Duration::from_micros(self.delay_micros.load(Relaxed))
    }

    pub(super) fn wake(&self, waiters: impl Iterator<Item = Waiter>) {
        let mut groups: Vec<_> = self.channels.iter().map(|_| Vec::new()).collect();
        waiters.for_each(|waiter| groups[waiter.thread].push(waiter));
        for (channel, group) in
            self.channels.iter().zip(groups).filter(|(_, group)| !group.is_empty())
        {
            // If the runtime has stopped, no task is waiting.
            let _ = channel.send((Instant::now(), group));
        }
    }
}
