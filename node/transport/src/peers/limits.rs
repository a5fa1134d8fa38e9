//! Limits on the outbound handshakes of a node or client in a large cluster.
//!
//! Nodes that start together on a busy machine would otherwise dial so many peers at once that
//! every handshake times out after its CPU time has been spent, and is repeated. No fixed limit
//! suits both that machine and a long-distance network, so the limit adapts like a congestion
//! window (Jacobson, SIGCOMM 1988): it grows with each fast handshake and is halved by a slow one.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep_until, timeout},
};

use crate::tls::DIAL_TIMEOUT;

/// The limits of one kind of process.
struct DialBounds {
    /// The minimum, initial and maximum number of dials to peers that are presumed to be up.
    window: (usize, usize, usize),
    /// The number of dials per [`RETRY_INTERVAL`] to peers that are presumed to be down.
    retries: usize,
}

const NODE: DialBounds = DialBounds { window: (1, 2, 16), retries: 1 };

/// A request is waiting for a client's dials, and no node dials a client when it returns.
const CLIENT: DialBounds = DialBounds { window: (16, 16, 64), retries: 6 };

/// A handshake that is faster than this widens the window. One that takes twice as long halves it.
const FAST: Duration = Duration::from_secs(1);

/// The time after which an unanswered dial leaves the window, so that dials to failed nodes do not
/// delay the others.
const UNANSWERED_AFTER: Duration = Duration::from_millis(500);

/// The time after a handshake that was not fast for which silence is attributed to overload. An
/// unanswered dial then keeps its place.
const CONGESTION_TIME: Duration = DIAL_TIMEOUT.saturating_mul(2);

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The dials in progress.
pub(super) struct DialLimits {
    bounds: DialBounds,
    window: Mutex<DialWindow>,
    /// Admits the waiting dials in order.
    queue: Semaphore,
    has_room: Notify,
    retries: Arc<Semaphore>,
}

struct DialWindow {
    size: usize,
    used: usize,
    congested_until: Instant,
}

/// A place in the window.
struct DialPermit<'a>(&'a DialLimits);

impl Drop for DialPermit<'_> {
    fn drop(&mut self) {
        self.0.window.lock().used -= 1;
        self.0.has_room.notify_one();
    }
}

impl DialLimits {
    pub(super) fn new(is_node: bool) -> Self {
        let bounds = if is_node { NODE } else { CLIENT };
        let window = DialWindow { size: bounds.window.1, used: 0, congested_until: Instant::now() };
        DialLimits {
            window: Mutex::new(window),
            queue: Semaphore::new(1),
            has_room: Notify::new(),
            retries: Arc::new(Semaphore::new(bounds.retries)),
            bounds,
        }
    }

    /// Runs a dial to a peer that is presumed to be up. The dial sets `has_responded`.
    pub(super) async fn handshake<T, E>(
        &self,
        dial: impl Future<Output = Result<T, E>>,
        has_responded: &AtomicBool,
    ) -> Result<T, E> {
        let permit = self.enter_window().await;
        self.run(dial, has_responded, permit, UNANSWERED_AFTER).await.0
    }

    /// Runs a dial to a peer that is presumed to be down.
    pub(super) async fn retry<T, E>(
        &self,
        dial: impl Future<Output = Result<T, E>>,
        has_responded: &AtomicBool,
    ) -> Result<T, E> {
        let permit = self.retries.clone().acquire_owned().await;
        let release_at = Instant::now() + RETRY_INTERVAL;
        let (result, permit) = self.run(dial, has_responded, permit, RETRY_INTERVAL).await;
        if result.is_err() {
            // A dial may also fail immediately.
            tokio::spawn(async move {
                sleep_until(release_at).await;
                drop(permit);
            });
        }
        result
    }

    async fn enter_window(&self) -> DialPermit<'_> {
        let _turn = self.queue.acquire().await.expect("the semaphore is never closed");
        loop {
            {
                let mut window = self.window.lock();
                if window.used < window.size {
                    window.used += 1;
                    return DialPermit(self);
                }
            }
            self.has_room.notified().await;
        }
    }

    /// Runs a dial and adapts the window to its duration. Drops the permit early if the peer seems
    /// to be down after `patience`, and otherwise returns it.
    async fn run<T, E, P>(
        &self,
        dial: impl Future<Output = Result<T, E>>,
        has_responded: &AtomicBool,
        permit: P,
        patience: Duration,
    ) -> (Result<T, E>, Option<P>) {
        let (started_at, mut permit) = (Instant::now(), Some(permit));
        tokio::pin!(dial);
        let result = match timeout(patience, &mut dial).await {
            Ok(result) => result,
            Err(_) => {
                let is_congested = Instant::now() < self.window.lock().congested_until;
                permit = permit.filter(|_| is_congested || has_responded.load(Ordering::Relaxed));
                dial.await
            }
        };
        if has_responded.load(Ordering::Relaxed) {
            self.adapt(started_at.elapsed(), result.is_ok());
        }
        (result, permit)
    }

    fn adapt(&self, duration: Duration, has_succeeded: bool) {
        let ((min, _, max), mut window) = (self.bounds.window, self.window.lock());
        if duration >= FAST {
            window.congested_until = Instant::now() + CONGESTION_TIME;
        } else if has_succeeded {
            window.congested_until = Instant::now();
            window.size = (window.size + 1).min(max);
            self.has_room.notify_one();
        }
        if duration >= 2 * FAST {
            window.size = (window.size / 2).max(min);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    /// Dials 60 peers whose handshakes share a CPU and each need `ticks` × 10 ms of it. Returns the
    /// number of dials that timed out and the highest number that ran at once.
    async fn dial_all(ticks: u32) -> (usize, u32) {
        let (limits, has_responded) = (DialLimits::new(true), AtomicBool::new(true));
        let (running, peak) = (Cell::new(0), Cell::new(0));
        let dial = || async {
            running.set(running.get() + 1);
            peak.set(peak.get().max(running.get()));
            let work = async {
                for _ in 0..ticks {
                    sleep(Duration::from_millis(10) * running.get()).await;
                }
            };
            let result = timeout(DIAL_TIMEOUT, work).await;
            running.set(running.get() - 1);
            result
        };
        let results = join_all((0..60).map(|_| limits.handshake(dial(), &has_responded))).await;
        (results.iter().filter(|result| result.is_err()).count(), peak.get())
    }

    #[tokio::test(start_paused = true)]
    async fn window_opens_on_a_fast_machine_and_prevents_timeouts_on_a_slow_one() {
        assert_eq!(dial_all(1).await, (0, 16));
        assert_eq!(dial_all(30).await.0, 0);
        assert_eq!(dial_all(150).await, (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_dials_delay_the_others_only_briefly() {
        let (limits, start) = (DialLimits::new(true), Instant::now());
        let has_responded = AtomicBool::new(false);
        let dial = || timeout(DIAL_TIMEOUT, std::future::pending::<()>());
        join_all((0..6).map(|_| limits.handshake(async { dial().await }, &has_responded))).await;
        assert_eq!(start.elapsed(), 2 * UNANSWERED_AFTER + DIAL_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn retries_that_fail_immediately_have_a_bounded_rate() {
        let (limits, start) = (DialLimits::new(true), Instant::now());
        let has_responded = AtomicBool::new(false);
        join_all((0..10).map(|_| limits.retry(async { Err::<(), ()>(()) }, &has_responded))).await;
        assert_eq!(start.elapsed(), 9 * RETRY_INTERVAL);
    }
}
