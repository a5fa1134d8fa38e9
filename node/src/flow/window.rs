//! The window: bounds the data that background work has in flight between nodes.
//!
//! Three rules apply to every request:
//!
//! - **Bytes.** The limit is halved when a request is slow and doubled when one is fast, so that a
//!   narrow link delivers each request before its timeout.
//! - **Rows.** The limit follows the [queueing delay](super::congestion) at the peer, and not the
//!   peer's distance. A page of a stream counts as no rows, because its source paces the reads.
//! - **Bursts.** Rows start in small bursts that are spread over the round trip, because an entire
//!   window at once would form a queue even at an idle peer.
//!
//! A request is always admitted if nothing is in flight, however large it is.

use std::{ops::RangeInclusive, time::Duration};

use atoll_wire::{CopyRequest, limits::BATCH_MAX};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::congestion::CongestionWindow;
use crate::clock::sleep_until;

/// The smallest and the initial limit on bytes. Only the window for pages grows beyond the latter.
const BYTES_MIN: usize = 256 << 10;
const BYTES_INITIAL: usize = 4 << 20;

/// The response times below which the limit on bytes grows and above which it shrinks.
const FAST_RESPONSE: Duration = Duration::from_secs(1);
const SLOW_RESPONSE: Duration = Duration::from_millis(2500);

/// The lowest throughput, in bytes per second, that [`Permit::transfer_time`] allows for.
const THROUGHPUT_MIN: usize = 256 << 10;

/// The memory that even a small row in flight needs.
const ROW_BYTES_MIN: usize = 1 << 10;

/// The interval between bursts, and the limits on their rows. These allow 32,000 rows per second.
const BURST_INTERVAL: Duration = Duration::from_millis(4);
const BURST_MIN: usize = 16;
const BURST_MAX: usize = 128;

/// The number of pages into which the window is divided.
const PAGES: usize = 8;

/// The rows that an exchange may always have in flight: four batches, whose phases overlap.
const REPAIR_ROWS_MIN: usize = 4 * BATCH_MAX;

/// The round-trip time per unit of [`Window::scale`], and the largest scale.
const ROUND_TRIP_PER_SCALE: Duration = Duration::from_millis(2);
const SCALE_MAX: usize = 16;

/// The limits on the requests of one transfer.
pub(crate) struct Window {
    bytes_max: usize,
    rows_max: usize,
    /// The number of bursts in one round trip; 0 for a nearby peer.
    bursts_per_round_trip: usize,
    state: Mutex<WindowState>,
    /// Held by the first waiting request, so that the others are sized when their turn comes.
    queue: tokio::sync::Mutex<()>,
    /// Notified when there may be more room.
    opened: Notify,
}

struct WindowState {
    /// The amounts in flight.
    rows: usize,
    bytes: usize,
    congestion: CongestionWindow,
    bytes_limit: usize,
    /// The rows that the current burst may still start.
    credit: usize,
    next_burst_at: Instant,
}

/// A request's share of a window, which is released when the permit is dropped.
pub(crate) struct Permit<'a> {
    window: &'a Window,
    rows: usize,
    /// The size that the request and its response may have.
    pub(crate) bytes: usize,
    /// The window's limit at the time of the admission.
    bytes_limit: usize,
    pub(crate) admitted_at: Instant,
}

impl Window {
    /// Creates the window for one pass over the hints of a target. It starts with one small burst,
    /// which lets hints share fsyncs with little effect on the recipient's clients.
    pub(crate) fn for_hints(round_trip: Duration) -> Window {
        let rows_max = BURST_MIN + divide(round_trip, BURST_INTERVAL / BURST_MAX as u32);
        Window::new(round_trip, BURST_MIN..=rows_max, BURST_MIN, BYTES_INITIAL)
    }

    /// Creates the window for one exchange, halved `halvings` times. It grows with the round-trip
    /// time, so that a distant peer is repaired about as fast as a near one.
    pub(crate) fn for_repair(round_trip: Duration, halvings: u8) -> Window {
        let scale = divide(round_trip, ROUND_TRIP_PER_SCALE).min(SCALE_MAX) >> halvings;
        let rows_max = REPAIR_ROWS_MIN * scale.max(1);
        // A key takes two round trips, so growth from the minimum would dominate a short repair.
        let rows = REPAIR_ROWS_MIN.max(rows_max / 4);
        Window::new(round_trip, REPAIR_ROWS_MIN..=rows_max, rows, BYTES_INITIAL >> halvings)
    }

    /// Creates the window for the pages that a node has requested but not yet stored.
    pub(crate) fn for_pages() -> Window {
        Window::new(Duration::ZERO, 0..=0, 0, PAGES * CopyRequest::PAGE_BYTES_MAX as usize)
    }

    fn new(round_trip: Duration, rows: RangeInclusive<usize>, first: usize, bytes: usize) -> Self {
        Window {
            bytes_max: bytes,
            rows_max: *rows.end(),
            bursts_per_round_trip: divide(round_trip, BURST_INTERVAL),
            state: Mutex::new(WindowState {
                rows: 0,
                bytes: 0,
                congestion: CongestionWindow::new(first, rows, round_trip),
                bytes_limit: bytes.min(BYTES_INITIAL),
                credit: 0,
                next_burst_at: Instant::now(),
            }),
            queue: Default::default(),
            opened: Notify::new(),
        }
    }

    /// Returns the factor, from 1 to 16, by which an exchange's window exceeds the smallest one.
    pub(crate) fn scale(&self) -> usize {
        self.rows_max / REPAIR_ROWS_MIN
    }

    /// Returns the current limit on bytes.
    pub(crate) fn bytes_limit(&self) -> usize {
        self.state.lock().bytes_limit
    }

    /// Waits until a request may start. It reserves an eighth of the window, or the nearest size
    /// within `sizes`. Requests are admitted in order, and the wait may be cancelled.
    pub(crate) async fn reserve(&self, rows: usize, sizes: RangeInclusive<usize>) -> Permit<'_> {
        let _first = self.queue.lock().await;
        loop {
            let opened = self.opened.notified();
            match self.try_reserve(rows, &sizes) {
                Ok(permit) => return permit,
                Err(None) => opened.await,
                Err(next_burst_at) => sleep_until(next_burst_at).await,
            }
        }
    }

    /// Admits a request if possible. The error has a time if only the next burst is awaited.
    fn try_reserve(
        &self,
        rows: usize,
        sizes: &RangeInclusive<usize>,
    ) -> Result<Permit<'_>, Option<Instant>> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let bytes_limit = state.bytes_limit;
        let bytes = (bytes_limit / PAGES).clamp(*sizes.start(), *sizes.end());
        let rows_limit = state.congestion.size().min(bytes_limit / ROW_BYTES_MIN);
        let fits = state.rows + rows <= rows_limit && state.bytes + bytes <= bytes_limit;
        if !fits && (state.rows, state.bytes) != (0, 0) {
            return Err(None);
        }
        if state.credit == 0 {
            if now < state.next_burst_at {
                return Err(Some(state.next_burst_at));
            }
            // A timer that fires a little late must not lower the rate.
            state.next_burst_at = (state.next_burst_at + BURST_INTERVAL).max(now);
            // Twice the even share lets the window double within one round trip.
            let share = (2 * state.congestion.size()).checked_div(self.bursts_per_round_trip);
            state.credit = share.unwrap_or(BURST_MAX).clamp(BURST_MIN, BURST_MAX);
        }
        state.credit = state.credit.saturating_sub(rows);
        state.rows += rows;
        state.bytes += bytes;
        Ok(Permit { window: self, rows, bytes, bytes_limit, admitted_at: now })
    }

    /// Adapts the limit on rows to the time in which the peer has read or stored one.
    pub(crate) fn record_latency(&self, latency: Duration) {
        let mut state = self.state.lock();
        let is_in_use = 2 * state.rows >= state.congestion.size();
        state.congestion.on_reply(latency, is_in_use);
        self.opened.notify_waiters();
    }
}

impl Permit<'_> {
    /// Returns the time that a narrow link needs for all that is now in flight.
    pub(crate) fn transfer_time(&self) -> Duration {
        Duration::from_secs((self.window.state.lock().bytes / THROUGHPUT_MIN) as u64)
    }

    /// Adapts the limit on bytes to the time until the request succeeded or failed.
    pub(crate) fn record_response(&self, has_succeeded: bool) {
        let next = match self.admitted_at.elapsed() {
            elapsed if elapsed > SLOW_RESPONSE => self.bytes_limit / 2,
            elapsed if elapsed < FAST_RESPONSE && has_succeeded => self.bytes_limit * 2,
            _ => return,
        };
        // Of the requests that were admitted under one limit, only the first changes it.
        let mut state = self.window.state.lock();
        if state.bytes_limit == self.bytes_limit {
            state.bytes_limit = next.max(BYTES_MIN).min(self.window.bytes_max);
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.window.state.lock();
        state.rows -= self.rows;
        state.bytes -= self.bytes;
        self.window.opened.notify_waiters();
    }
}

/// Returns the number of whole units in a round trip.
fn divide(round_trip: Duration, unit: Duration) -> usize {
    round_trip.div_duration_f64(unit) as usize
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// Reserves pages until the window is full, and responds to all after `seconds`. Returns their
    /// total size in KiB.
    async fn fill(window: &Window, sizes: RangeInclusive<usize>, seconds: u64) -> usize {
        let reserve = || window.try_reserve(0, &sizes).ok();
        let pages: Vec<_> = std::iter::from_fn(reserve).collect();
        sleep(Duration::from_secs(seconds)).await;
        pages.iter().for_each(|page| page.record_response(true));
        pages.iter().map(|page| page.bytes >> 10).sum()
    }

    #[tokio::test(start_paused = true)]
    async fn window_shrinks_on_slow_responses_and_grows_on_fast_ones() {
        let (window, mut sizes) = (Window::for_pages(), Vec::new());
        for seconds in [0, 0, 3, 3, 3, 3, 3, 3, 2] {
            sizes.push(fill(&window, 0..=usize::MAX, seconds).await);
        }
        assert_eq!(sizes, [4096, 8192, 8192, 4096, 2048, 1024, 512, 256, 256]);
        let full = 1 << 20;
        assert_eq!(fill(&window, full..=full, 0).await, 1024, "a full page fits in every window");
        assert_eq!(fill(&window, 0..=1 << 10, 2).await, 512);
    }

    #[tokio::test(start_paused = true)]
    async fn window_of_an_exchange_does_not_grow_beyond_its_start() {
        let window = Window::for_repair(Duration::from_millis(100), 2);
        assert_eq!(window.scale(), 4);
        for _ in 0..2 {
            assert_eq!(fill(&window, 0..=usize::MAX, 0).await, 1024);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_request_starts_when_a_permit_is_dropped() {
        let window = Window::for_hints(Duration::ZERO);
        let first = window.reserve(BURST_MIN, 1..=1).await;
        let mut second = std::pin::pin!(window.reserve(1, 1..=1));
        assert!(timeout(SLOW_RESPONSE, &mut second).await.is_err());
        drop(first);
        assert!(second.now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn rows_start_in_bursts_that_are_spread_over_the_round_trip() {
        let (window, start) = (Window::for_repair(Duration::from_millis(128), 0), Instant::now());
        let mut permits = Vec::new();
        for _ in 0..1024 {
            permits.push(window.reserve(1, 1..=1).await);
        }
        assert_eq!(start.elapsed(), 15 * BURST_INTERVAL, "64 rows per burst");
        assert_eq!(window.try_reserve(1, &(1..=1)).err(), Some(None));
    }
}
