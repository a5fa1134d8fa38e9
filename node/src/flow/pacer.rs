//! Limits the share of the node's time that background work takes from clients.
//!
//! Rebalancing, anti-entropy and the purge of dropped buckets share one budget. They do their local
//! work in short slices, and while the node serves clients, each slice is followed by a pause in
//! proportion to its duration, in which no other slice starts. Time spent waiting for another node
//! is never part of a slice, so the rate does not depend on the distance to that node.
//!
//! Work that mostly reads or writes the disk marks its slices with [`Pacer::begin`]. Work that is
//! interleaved with requests to peers runs in [`Pacer::throttle`], which measures its CPU time.

use std::{
    future::poll_fn,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    task::Poll,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
    time::sleep_until,
};

use crate::request::admission::AdmissionControl;

/// Pause as a multiple of work time under heavy load. Limits the work to a fifth of the time.
const PAUSE_PER_WORK: u32 = 4;

/// Additional pause as a multiple of the scheduling delay. When CPU is scarce, that delay is
/// affecting client requests.
const PAUSE_PER_WAIT: u32 = 16;

/// The factor by which pauses are shorter under light load, where few requests meet a slice.
const LIGHT_LOAD_DIVISOR: u32 = 4;

/// The load is light or heavy if a client request has arrived within these times.
const LIGHT_LOAD_INTERVAL: Duration = Duration::from_secs(1);
const HEAVY_LOAD_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum pause, which also applies while the node is overloaded.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Timers cannot measure shorter pauses, so these accumulate, and oversleeping is credited.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// The CPU time that ends a slice of [`Pacer::throttle`].
const CPU_SLICE: Duration = Duration::from_millis(2);

/// The longest wait of [`Pacer::throttle`] as a multiple of its own pause. Recovery thus keeps a
/// share of the time while other work is held back.
const SHARERS_MAX: u32 = 4;

/// The client load on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientLoad {
    None,
    Light,
    Heavy,
}

/// Schedules the slices of all background work of a node.
pub(crate) struct Pacer {
    admission: Arc<AdmissionControl>,
    started: Instant,
    /// The arrival time of the last client request in milliseconds since startup, plus one; 0 if
    /// there was none.
    served_ms: AtomicU64,
    /// Held during a slice, and the pause before it, while the node is serving clients.
    turn: Semaphore,
    /// The earliest start of the next slice.
    next_start: Mutex<Instant>,
}

/// A running slice of work, which must not wait for another node.
pub(crate) struct WorkSlice<'a> {
    pacer: &'a Pacer,
    started_at: Instant,
    turn: Option<SemaphorePermit<'a>>,
}

impl Pacer {
    pub(crate) fn new(admission: Arc<AdmissionControl>) -> Self {
        let started = Instant::now();
        let turn = Semaphore::new(1);
        Pacer { admission, started, served_ms: 0.into(), turn, next_start: started.into() }
    }

    /// Records a client request that arrived directly or through another coordinator.
    pub(crate) fn record_request(&self, now: Instant) {
        let ms = now.saturating_duration_since(self.started).as_millis();
        let served_ms = ms as u64 + 1;
        // A store would take the cache line from the other threads at every request.
        if self.served_ms.load(Relaxed) != served_ms {
            self.served_ms.store(served_ms, Relaxed);
        }
    }

    /// Returns true if the node has served clients recently.
    pub(crate) fn is_busy(&self) -> bool {
        self.load() != ClientLoad::None
    }

    fn load(&self) -> ClientLoad {
        let served_ms = self.served_ms.load(Relaxed).checked_sub(1);
        match served_ms.map(|ms| (self.started + Duration::from_millis(ms)).elapsed()) {
            Some(idle) if idle < HEAVY_LOAD_INTERVAL => ClientLoad::Heavy,
            Some(idle) if idle < LIGHT_LOAD_INTERVAL => ClientLoad::Light,
            Some(_) | None => ClientLoad::None,
        }
    }

    /// Returns the bytes of records to process in one slice, during which a partition is locked.
    pub(crate) fn slice_bytes(&self) -> usize {
        match self.load() {
            ClientLoad::None => 128 << 10,
            ClientLoad::Light => 64 << 10,
            ClientLoad::Heavy => 32 << 10,
        }
    }

    /// Waits until the next slice may start.
    pub(crate) async fn begin(&self) -> WorkSlice<'_> {
        let mut turn = None;
        if self.is_busy() {
            turn = Some(self.turn.acquire().await.expect("the semaphore is never closed"));
            let next_start = *self.next_start.lock();
            if next_start > Instant::now() + TIMER_RESOLUTION {
                sleep_until(next_start).await;
            }
        }
        WorkSlice { pacer: self, started_at: Instant::now(), turn }
    }

    /// Runs work, and pauses it whenever it has used a slice of CPU time. It does not queue behind
    /// the slices of other work, so that its requests to peers cannot time out during a pause.
    pub(crate) async fn throttle<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let mut worked = Duration::ZERO;
            let slice = poll_fn(|context| {
                let started_at = Instant::now();
                let polled = work.as_mut().poll(context);
                worked += started_at.elapsed();
                match polled {
                    Poll::Pending if worked >= CPU_SLICE => Poll::Ready(None),
                    polled => polled.map(Some),
                }
            });
            if let Some(result) = slice.await {
                return result;
            }
            match self.load() {
                ClientLoad::None => tokio::task::yield_now().await,
                load => {
                    let pause = pause_after(worked, Duration::ZERO, load);
                    let latest = Instant::now() + pause * SHARERS_MAX;
                    sleep_until(self.charge(worked, pause).min(latest)).await;
                }
            }
        }
    }

    /// Accounts for a slice that has just ended and for its pause. Returns the start of the next.
    fn charge(&self, duration: Duration, pause: Duration) -> Instant {
        let now = Instant::now();
        let earliest = now.checked_sub(duration + TIMER_RESOLUTION).unwrap_or(self.started);
        let mut next_start = self.next_start.lock();
        // A long slice overlaps the throttled work that was charged in the meantime.
        *next_start = (earliest.max(*next_start) + duration + pause).min(now + PAUSE_MAX);
        *next_start
    }
}

impl WorkSlice<'_> {
    /// Yields to other tasks and schedules the next slice.
    pub(crate) async fn end(self) {
        let WorkSlice { pacer, started_at, turn } = self;
        let ready = Instant::now();
        tokio::task::yield_now().await; // Let all ready tasks run first.
        if turn.is_none() {
            return;
        }
        let now = Instant::now();
        let pause = if pacer.admission.all_keep_up(now) {
            pause_after(ready - started_at, now - ready, pacer.load())
        } else {
            PAUSE_MAX
        };
        pacer.charge(now - started_at, pause);
    }
}

/// Returns the pause after a slice that worked and then waited to be scheduled for these times.
fn pause_after(worked: Duration, waited: Duration, load: ClientLoad) -> Duration {
    let pause = worked * PAUSE_PER_WORK + waited * PAUSE_PER_WAIT;
    match load {
        ClientLoad::None => Duration::ZERO,
        ClientLoad::Light => (pause / LIGHT_LOAD_DIVISOR).min(PAUSE_MAX),
        ClientLoad::Heavy => pause.min(PAUSE_MAX),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;
    use crate::clock::SimulatedClock;

    const SLICE: Duration = Duration::from_millis(2);

    /// Returns the milliseconds that `work` takes if a client request arrives at this interval.
    async fn duration_ms(request_ms: Option<u64>, work: impl AsyncFnOnce(&Pacer)) -> u128 {
        let start = Instant::now();
        let pacer = Pacer::new(Arc::new(AdmissionControl::new(&SimulatedClock::starting_at(0))));
        let clients = async {
            let Some(interval) = request_ms else { return std::future::pending().await };
            loop {
                pacer.record_request(Instant::now());
                tokio::time::sleep(Duration::from_millis(interval)).await;
            }
        };
        tokio::select! { biased;
            () = clients => unreachable!("the clients never stop"),
            () = work(&pacer) => start.elapsed().as_millis(),
        }
    }

    /// Works for 20 ms on the disk.
    async fn read_slices(pacer: &Pacer) {
        for _ in 0..10 {
            let slice = pacer.begin().await;
            tokio::time::sleep(SLICE).await;
            slice.end().await;
        }
    }

    /// Works for 20 ms on the CPU: the clock advances while the future is being polled.
    async fn compute_slices(pacer: &Pacer) {
        let work = async {
            for _ in 0..10 {
                tokio::time::advance(SLICE).await;
            }
        };
        pacer.throttle(work).await;
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_tasks_share_one_part_of_the_time() {
        let work = async |pacer: &Pacer| drop(join_all((0..8).map(|_| read_slices(pacer))).await);
        assert_eq!(duration_ms(None, work).await, 20);
        let light = duration_ms(Some(500), work).await;
        assert!((310..=340).contains(&light), "160 ms of work took {light} ms");
        let heavy = duration_ms(Some(1), work).await;
        assert!((780..=800).contains(&heavy), "160 ms of work took {heavy} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_work_shares_the_budget_with_slices() {
        let work = async |pacer: &Pacer| {
            tokio::join!(compute_slices(pacer), compute_slices(pacer), read_slices(pacer));
        };
        assert!(duration_ms(None, work).await <= 60);
        let heavy = duration_ms(Some(1), work).await;
        assert!(heavy >= 270, "60 ms of work took {heavy} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn long_slice_beside_throttled_work_is_followed_by_one_pause() {
        let work = async |pacer: &Pacer| {
            let slice = pacer.begin().await;
            tokio::time::sleep(Duration::from_secs(4)).await;
            compute_slices(pacer).await;
            slice.end().await;
            pacer.begin().await;
        };
        let heavy = duration_ms(Some(1), work).await;
        assert!(heavy <= 4400, "4,100 ms of work and pauses, then one pause, took {heavy} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_work_continues_while_slices_are_held_back() {
        let work = async |pacer: &Pacer| {
            let held_back = async {
                loop {
                    tokio::time::sleep_until(pacer.charge(SLICE, PAUSE_MAX)).await;
                }
            };
            tokio::select! { biased;
                _ = held_back => {}
                () = compute_slices(pacer) => {}
            }
        };
        let heavy = duration_ms(Some(1), work).await;
        assert!(heavy <= 400, "20 ms of work took {heavy} ms");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_a_peer_uses_none_of_the_budget() {
        let work = async |pacer: &Pacer| {
            tokio::select! { biased;
                () = pacer.throttle(std::future::pending()) => {}
                () = read_slices(pacer) => {}
            }
        };
        assert_eq!(duration_ms(Some(1), work).await, duration_ms(Some(1), read_slices).await);
    }
}
