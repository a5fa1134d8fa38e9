//! Timers with a precision of about 60 µs (the kernel's timer slack).
//!
//! Tokio's timers have a resolution of one millisecond. An open loop at 20,000/s schedules an
//! arrival every 50 µs, and a probe may read 100 µs after its write. A dedicated thread therefore
//! does the waiting and uses no CPU between wakeups. Spinning would be more precise, but would take
//! a core from the cluster under test.

use std::{
    collections::BTreeMap,
    io,
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread::{self, JoinHandle},
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

/// A high-resolution timer thread. It exits when this value is dropped.
pub(crate) struct PreciseTimer {
    sender: Option<Sender<WakeRequest>>,
    thread: Option<JoinHandle<()>>,
}

struct WakeRequest {
    at: std::time::Instant,
    wake: oneshot::Sender<()>,
}

impl PreciseTimer {
    /// Starts the thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> io::Result<PreciseTimer> {
        let (sender, requests) = channel();
        let thread =
            thread::Builder::new().name("alarm".into()).spawn(move || run_timer(&requests))?;
        Ok(PreciseTimer { sender: Some(sender), thread: Some(thread) })
    }

    /// Waits until `at`. Returns immediately if that time has passed.
    pub async fn sleep_until(&self, at: Instant) {
        if at <= Instant::now() {
            return;
        }
        let (wake, woken) = oneshot::channel();
        self.sender
            .as_ref()
            .expect("the sender is only taken on drop")
            .send(WakeRequest { at: at.into_std(), wake })
            .expect("the timer thread is running");
        woken.await.expect("the timer thread handles every request");
    }
}

/// Wakes each waiter at its deadline, until the channel is closed.
fn run_timer(requests: &Receiver<WakeRequest>) {
    let mut waiting = BTreeMap::<(std::time::Instant, u64), _>::new();
    for number in 0.. {
        let now = std::time::Instant::now();
        let wait = waiting
            .keys()
            .next()
            .map_or(Duration::MAX, |(at, _)| at.saturating_duration_since(now));
        match requests.recv_timeout(wait) {
            Ok(WakeRequest { at, wake }) => drop(waiting.insert((at, number), wake)),
            Err(RecvTimeoutError::Timeout) => {
                let (_, wake) = waiting.pop_first().expect("a timeout implies a waiter");
                let _ = wake.send(()); // the waiter may have been canceled
            }
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

impl Drop for PreciseTimer {
    fn drop(&mut self) {
        self.sender = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join(); // returns at once because the channel is closed
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Deadlines are requested in any order, and a canceled wait does not affect the others.
    #[tokio::test]
    async fn all_waiters_are_woken_and_none_early() {
        let timer = PreciseTimer::start().unwrap();
        let zero = Instant::now();
        let wait = async |ms| {
            let at = zero + Duration::from_millis(ms);
            timer.sleep_until(at).await;
            assert!(Instant::now() >= at, "{ms} ms");
        };
        let canceled = async {
            tokio::select! { biased;
                () = timer.sleep_until(zero + Duration::from_secs(3600)) => unreachable!("the wait is canceled first"),
                () = async {} => {}
            }
        };
        tokio::join!(wait(30), wait(10), canceled, wait(20), wait(20), wait(0));
    }

    /// This test hangs if the thread does not exit.
    #[tokio::test]
    async fn drop_stops_the_thread_during_a_long_wait() {
        let timer = PreciseTimer::start().unwrap();
        tokio::select! { biased;
            () = timer.sleep_until(Instant::now() + Duration::from_secs(3600)) => panic!("the timer fired an hour early"),
            () = tokio::task::yield_now() => {}
        }
        drop(timer);
    }
}
