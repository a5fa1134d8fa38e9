//! Limits the share of the node's time that rebalancing takes from clients.
//!
//! Rebalancing does its local work in short slices. While the node serves clients, the slices of
//! all copies, sends and cleanups run one at a time, and each is followed by a pause in proportion
//! to its duration. Time spent waiting for another node is never part of a slice, so the rate does
//! not depend on the distance to that node.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use crate::{
    clock::Clock,
    request::{activity::Activity, load_shedding::LoadShedder},
};

/// Pause as a multiple of work time under heavy load. Limits rebalancing to a fifth of the time.
const PAUSE_PER_WORK: u32 = 4;

/// Additional pause as a multiple of the scheduling delay. When CPU is scarce, that delay is
/// affecting client requests.
const PAUSE_PER_WAIT: u32 = 16;

/// The factor by which pauses are shorter under light load, where few requests meet a slice.
const LIGHT_LOAD_DIVISOR: u32 = 4;

/// The load is heavy if a client request has arrived within this time.
const HEAVY_LOAD_INTERVAL: Duration = Duration::from_millis(5);

/// Maximum pause, which also applies while the node is overloaded.
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Timers cannot measure shorter pauses, so these accumulate, and oversleeping is credited.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// The client load on the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClientLoad {
    None,
    Light,
    Heavy,
}

/// Schedules the slices of rebalancing work.
pub(super) struct Pacer {
    clock: Arc<dyn Clock>,
    activity: Arc<Activity>,
    load_shedder: Arc<LoadShedder>,
    /// Held during a slice, and the pause before it, while the node is serving clients.
    turn: Semaphore,
    /// The earliest start of the next slice.
    next_start: Mutex<Instant>,
}

/// A running slice of work, which must not wait for another node.
pub(super) struct WorkSlice<'a> {
    pacer: &'a Pacer,
    started_at: Instant,
    turn: Option<SemaphorePermit<'a>>,
}

impl Pacer {
    pub(super) fn new(
        clock: Arc<dyn Clock>,
        activity: Arc<Activity>,
        load_shedder: Arc<LoadShedder>,
    ) -> Self {
        let next_start = Mutex::new(clock.now());
        Pacer { clock, activity, load_shedder, turn: Semaphore::new(1), next_start }
    }

    /// Returns true if the node has served clients recently.
    pub(super) fn is_busy(&self) -> bool {
        self.activity.is_busy(self.clock.now())
    }

    fn load(&self) -> ClientLoad {
        match self.is_busy() {
            false => ClientLoad::None,
            true if self.activity.has_served_within(HEAVY_LOAD_INTERVAL, self.clock.now()) => {
                ClientLoad::Heavy
            }
            true => ClientLoad::Light,
        }
    }

    /// Returns the bytes of records to process in one slice, during which a partition is locked.
    pub(super) fn slice_bytes(&self) -> usize {
        match self.load() {
            ClientLoad::None => 128 << 10,
            ClientLoad::Light => 64 << 10,
            ClientLoad::Heavy => 32 << 10,
        }
    }

    /// Waits until the next slice may start.
    pub(super) async fn begin(&self) -> WorkSlice<'_> {
        let mut turn = None;
        if self.is_busy() {
            turn = Some(self.turn.acquire().await.expect("the semaphore is never closed"));
            let next_start = *self.next_start.lock();
            if next_start > self.clock.now() + TIMER_RESOLUTION {
                tokio::time::sleep_until(next_start).await;
            }
        }
        WorkSlice { pacer: self, started_at: self.clock.now(), turn }
    }
}

impl WorkSlice<'_> {
    /// Yields to other tasks and schedules the next slice.
    pub(super) async fn end(self) {
        let WorkSlice { pacer, started_at, turn } = self;
        let ready = pacer.clock.now();
        tokio::task::yield_now().await; // Let all ready tasks run first.
        if turn.is_none() {
            return;
        }
        let now = pacer.clock.now();
        let pause = match pacer.load_shedder.all_keep_up(now) {
            true => pause_after(ready - started_at, now - ready, pacer.load()),
            false => PAUSE_MAX,
        };
        let mut next_start = pacer.next_start.lock();
        let earliest = started_at.checked_sub(TIMER_RESOLUTION).unwrap_or(started_at);
        *next_start = earliest.max(*next_start) + (now - started_at) + pause;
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

    /// Returns the milliseconds that eight tasks need for ten slices of 2 ms each, if a client
    /// request arrives at the given interval.
    async fn duration_ms(request_interval: Option<Duration>) -> u128 {
        let start = Instant::now();
        let activity = Arc::new(Activity::new(start));
        let clock = Arc::new(SimulatedClock::starting_at(0));
        let load_shedder = Arc::new(LoadShedder::new(&*clock));
        let pacer = Pacer::new(clock, activity.clone(), load_shedder);
        let clients = async {
            let Some(interval) = request_interval else { return std::future::pending().await };
            loop {
                activity.record_request(Instant::now());
                tokio::time::sleep(interval).await;
            }
        };
        let work = join_all((0..8).map(|_| async {
            for _ in 0..10 {
                let slice = pacer.begin().await;
                tokio::time::sleep(Duration::from_millis(2)).await;
                slice.end().await;
            }
        }));
        tokio::select! { biased;
            () = clients => unreachable!("the clients never stop"),
            _ = work => start.elapsed().as_millis(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_tasks_share_one_part_of_the_time() {
        assert_eq!(duration_ms(None).await, 20);
        let light = duration_ms(Some(Duration::from_millis(500))).await;
        assert!((310..=340).contains(&light), "160 ms of work took {light} ms");
        let heavy = duration_ms(Some(Duration::from_millis(1))).await;
        assert!((780..=800).contains(&heavy), "160 ms of work took {heavy} ms");
    }
}
