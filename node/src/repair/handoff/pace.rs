//! The rate of hint delivery, which follows the recipient's capacity and not its distance.
//!
//! A [congestion window](crate::repair::congestion) limits the hints in flight. They start in small
//! bursts that are spread over the round trip, because an entire window at once would form a queue
//! even at an idle recipient.

use std::time::Duration;

use tokio::time::Instant;

use crate::repair::congestion::CongestionWindow;

/// The interval between bursts.
const BURST_INTERVAL: Duration = Duration::from_millis(4);

/// The maximum number of hints in a burst, which gives 32,000 hints per second.
const BURST_MAX: usize = 128;

/// The smallest window. It lets hints share fsyncs with little effect on the recipient's clients.
const WINDOW_MIN: usize = 16;

/// The maximum size of the hints in flight to one target, unless a single hint is larger.
const WINDOW_BYTES_MAX: usize = 4 << 20;

/// The memory that a hint in flight needs in addition to its value.
const OVERHEAD_BYTES: usize = 1 << 10;

/// The timeout for delivering one hint on an idle link.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// The lowest throughput, in bytes per second, at which a full window does not time out.
const THROUGHPUT_MIN: usize = 256 << 10;

/// The hints in flight during one pass.
pub(super) struct Pace {
    window: CongestionWindow,
    /// The number of bursts in one round trip; 0 for a nearby recipient.
    bursts_per_round_trip: usize,
    hints: usize,
    bytes: usize,
    /// The hints that the current burst may still start.
    credit: usize,
    next_burst_at: Instant,
}

impl Pace {
    pub(super) fn new(round_trip: Duration, now: Instant) -> Self {
        let micros = round_trip.min(DELIVERY_TIMEOUT).as_micros() as usize;
        let interval_micros = BURST_INTERVAL.as_micros() as usize;
        let window_max = WINDOW_MIN + micros * BURST_MAX / interval_micros;
        Pace {
            window: CongestionWindow::new(WINDOW_MIN..=window_max, round_trip),
            bursts_per_round_trip: micros / interval_micros,
            hints: 0,
            bytes: 0,
            credit: 0,
            next_burst_at: now,
        }
    }

    /// Returns true if the window has room for a hint of this size.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let memory = self.bytes + bytes + self.hints * OVERHEAD_BYTES;
        self.hints == 0 || (self.hints < self.window.size() && memory <= WINDOW_BYTES_MAX)
    }

    /// Starts a hint and returns its timeout.
    ///
    /// # Errors
    /// The hint must wait until this time.
    pub(super) fn start(&mut self, bytes: usize, now: Instant) -> Result<Duration, Instant> {
        if self.credit == 0 {
            if now < self.next_burst_at {
                return Err(self.next_burst_at);
            }
            // A timer that fires a little late must not lower the rate.
            self.next_burst_at = (self.next_burst_at + BURST_INTERVAL).max(now);
            // Twice the even share lets the window double within one round trip.
            let share = (2 * self.window.size()).checked_div(self.bursts_per_round_trip);
            self.credit = share.unwrap_or(BURST_MAX).clamp(WINDOW_MIN, BURST_MAX);
        }
        (self.credit, self.hints, self.bytes) =
            (self.credit - 1, self.hints + 1, self.bytes + bytes);
        Ok(DELIVERY_TIMEOUT + Duration::from_secs((self.bytes / THROUGHPUT_MIN) as u64))
    }

    /// Removes a hint from the window. `latency` is `None` unless the recipient has stored it.
    pub(super) fn finish(&mut self, bytes: usize, latency: Option<Duration>) {
        if let Some(latency) = latency {
            self.window.on_reply(latency, 2 * self.hints >= self.window.size());
        }
        (self.hints, self.bytes) = (self.hints - 1, self.bytes - bytes);
    }
}
