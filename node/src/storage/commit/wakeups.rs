//! Wakes the tasks that wait for a commit, and the writer.
//!
//! Waking a task from the writer thread takes a system call. The writer therefore passes all
//! waiters of one thread to a task on that thread, which costs one call per commit instead of one
//! per write. The same task wakes the writer, after the tasks that were ready before it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use atoll_wire::AckLevel;
use tokio::sync::{mpsc, oneshot};

use crate::threads::{self, PerThread};

/// Limits the effect of a single stall on the average delay.
const DELAY_SAMPLE_MAX: Duration = Duration::from_millis(2);

/// A task that waits for a write.
pub(super) struct Waiter {
    pub(super) number: u64,
    pub(super) ack: AckLevel,
    thread: usize,
    sender: oneshot::Sender<()>,
}

impl Waiter {
    /// Creates a waiter for a task on the calling thread.
    pub(super) fn new(number: u64, ack: AckLevel) -> (Waiter, oneshot::Receiver<()>) {
        let (sender, receiver) = oneshot::channel();
        (Waiter { number, ack, thread: threads::index(), sender }, receiver)
    }

    pub(super) fn wake(self) {
        let _ = self.sender.send(()); // The task may have been dropped.
    }
}

/// A request to the waking task of a thread.
enum Wakeup {
    Writer(mpsc::Sender<()>),
    Waiters { sent_at: Instant, waiters: Vec<Waiter> },
}

/// The channels to the waking task of each thread.
pub(super) struct Wakeups {
    channels: PerThread<mpsc::UnboundedSender<Wakeup>>,
    /// See [`Wakeups::delay`].
    delay_micros: Arc<AtomicU64>,
}

impl Wakeups {
    /// Starts the tasks. Must be called inside a runtime.
    pub(super) fn start() -> Wakeups {
        let delay_micros = Arc::new(AtomicU64::new(0));
        let channels = PerThread::new(|thread| {
            let (sender, mut wakeups) = mpsc::unbounded_channel();
            let average = delay_micros.clone();
            threads::runtime(thread).spawn(async move {
                while let Some(wakeup) = wakeups.recv().await {
                    match wakeup {
                        Wakeup::Writer(doorbell) => drop(doorbell.try_send(())),
                        Wakeup::Waiters { sent_at, waiters } => {
                            let micros = sent_at.elapsed().min(DELAY_SAMPLE_MAX).as_micros() as u64;
                            average.store((15 * average.load(Relaxed) + micros) / 16, Relaxed);
                            waiters.into_iter().for_each(Waiter::wake);
                        }
                    }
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

    /// Wakes the writer when the tasks that are ready on this thread have run.
    pub(super) fn ring_later(&self, doorbell: mpsc::Sender<()>) {
        let _ = self.channels.local().send(Wakeup::Writer(doorbell));
    }

    pub(super) fn wake(&self, mut all: Vec<Waiter>) {
        for (thread, channel) in self.channels.iter().enumerate() {
            let waiters: Vec<_> = all.extract_if(.., |waiter| waiter.thread == thread).collect();
            if !waiters.is_empty() {
                // If the runtime has stopped, no task is waiting.
                let _ = channel.send(Wakeup::Waiters { sent_at: Instant::now(), waiters });
            }
        }
    }
}
