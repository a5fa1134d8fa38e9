//! The rate of hint delivery, which does not depend on the distance to the recipient.
//!
//! Hints start in bursts at a fixed rate. The window is what that rate sends in a round trip, so a
//! slow recipient lowers the rate but a long link does not. The rate also falls while it leaves
//! the node's clients too little CPU time.

use std::time::Duration;

use tokio::time::Instant;

use crate::repair::AntiEntropy;

/// The number of hints that start at once.
const BURST: u32 = 128;

/// The minimum and maximum interval between bursts: 32,000 and 4,000 hints per second.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(4), Duration::from_millis(32));

/// The interval at which the idle time of the node is measured.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// While there are clients, the rate falls until the node is idle for 1/N of the time.
const IDLE_FRACTION_DIVISOR: u32 = 4;

/// The number of hints at the recipient, in addition to those on the link. It lets hints share
/// fsyncs with little effect on the recipient's clients.
const AT_RECIPIENT: u128 = 16;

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
    round_trip: Duration,
    hints: usize,
    bytes: usize,
    /// The hints that the current burst may still start.
    credit: u32,
    next_burst_at: Instant,
    interval: Duration,
    /// The time of the last sample, and the node's total busy time then.
    sample: (Instant, Duration),
}

impl Pace {
    pub(super) fn new(repair: &AntiEntropy, round_trip: Duration) -> Self {
        let now = repair.clock.now();
        Pace {
            round_trip,
            hints: 0,
            bytes: 0,
            credit: 0,
            next_burst_at: now,
            interval: INTERVAL.0,
            sample: (now, repair.clock.busy_time()),
        }
    }

    /// Returns true if the window has room for a hint of this size.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        let on_link = self.round_trip.as_micros() * u128::from(BURST) / self.interval.as_micros();
        let memory = self.bytes + bytes + self.hints * OVERHEAD_BYTES;
        self.hints == 0
            || ((self.hints as u128) < AT_RECIPIENT + on_link && memory <= WINDOW_BYTES_MAX)
    }

    /// Starts a hint and returns its timeout.
    ///
    /// # Errors
    /// The hint must wait until this time.
    pub(super) fn start(
        &mut self,
        repair: &AntiEntropy,
        bytes: usize,
    ) -> Result<Duration, Instant> {
        if self.credit == 0 {
            let now = repair.clock.now();
            if now < self.next_burst_at {
                return Err(self.next_burst_at);
            }
            self.adapt(repair, now);
            // A timer that fires a little late must not lower the rate.
            self.next_burst_at = (self.next_burst_at + self.interval).max(now);
            self.credit = BURST;
        }
        (self.credit, self.hints, self.bytes) =
            (self.credit - 1, self.hints + 1, self.bytes + bytes);
        Ok(DELIVERY_TIMEOUT + Duration::from_secs((self.bytes / THROUGHPUT_MIN) as u64))
    }

    /// Removes a hint from the window.
    pub(super) fn finish(&mut self, bytes: usize) {
        (self.hints, self.bytes) = (self.hints - 1, self.bytes - bytes);
    }

    fn adapt(&mut self, repair: &AntiEntropy, now: Instant) {
        let elapsed = now - self.sample.0;
        if elapsed < SAMPLE_INTERVAL {
            return;
        }
        let busy_time = repair.clock.busy_time();
        let idle = elapsed.saturating_sub(busy_time.saturating_sub(self.sample.1));
        let must_yield = repair.activity.is_busy(now) && idle * IDLE_FRACTION_DIVISOR < elapsed;
        let interval = if must_yield { self.interval * 2 } else { self.interval / 2 };
        self.interval = interval.clamp(INTERVAL.0, INTERVAL.1);
        self.sample = (now, busy_time);
    }
}
