//! A congestion window that keeps background requests from building queues at their recipient.
//!
//! The smallest latency seen so far is that of the link, the disk and the request itself. Any
//! latency beyond it was spent in a queue, which client requests pass through as well: for the
//! sender's or the recipient's CPU, for a disk, or in a router. The window grows while requests
//! wait less than a target and shrinks while they wait longer. Senders therefore share a recipient
//! without coordination, and distance does not lower their rate. This follows LEDBAT (RFC 6817).

use std::{ops::RangeInclusive, time::Duration};

/// The queueing delay that background requests may cause.
const TARGET_DELAY: Duration = Duration::from_millis(30);

/// The window is counted in this fraction of a request, and each reply changes it by one unit. It
/// is stable when half of the replies are late, and halves in a round trip in which all are late.
const UNITS_PER_REQUEST: usize = 2;

/// The number of requests that one sender may have in flight to one recipient.
pub(super) struct CongestionWindow {
    units: usize,
    limits: RangeInclusive<usize>,
    round_trip: Duration,
    latency_min: Duration,
    /// True until the first late reply. The window then doubles in each round trip.
    is_slow_start: bool,
}

impl CongestionWindow {
    /// Creates a window of `size` requests within its limits, for a link with the given ping time.
    pub(super) fn new(size: usize, limits: RangeInclusive<usize>, round_trip: Duration) -> Self {
        let units = size * UNITS_PER_REQUEST;
        let latency_min = Duration::MAX;
        CongestionWindow { units, limits, round_trip, latency_min, is_slow_start: true }
    }

    /// Returns the number of requests that may be in flight.
    pub(super) fn size(&self) -> usize {
        self.units / UNITS_PER_REQUEST
    }

    /// Records the latency of a successful request. The window grows only if `is_in_use`, since
    /// an idle window proves nothing about a larger one.
    pub(super) fn on_reply(&mut self, latency: Duration, is_in_use: bool) {
        self.latency_min = self.latency_min.min(latency);
        // A request that just misses an fsync waits for two, without any overload.
        let service_time = self.latency_min.saturating_sub(self.round_trip);
        if latency > self.latency_min + service_time.max(TARGET_DELAY) {
            self.units = self.units.saturating_sub(1);
            self.is_slow_start = false;
        } else if is_in_use {
            self.units += if self.is_slow_start { UNITS_PER_REQUEST } else { 1 };
        }
        let min = self.limits.start();
        let max = self.limits.end();
        self.units = self.units.clamp(min * UNITS_PER_REQUEST, max * UNITS_PER_REQUEST);
    }
}

#[cfg(test)]
mod tests {
    use std::{cmp::Reverse, collections::BinaryHeap};

    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(60);

    /// Runs senders against one recipient that serves `capacity` requests per second in order and
    /// then waits for the next fsync. Returns the requests per second and the longest queueing
    /// delay in ten seconds.
    fn simulate(senders: usize, capacity: u32, fsync: Duration) -> (u32, Duration) {
        let mut windows: Vec<_> =
            (0..senders).map(|_| (CongestionWindow::new(16, 16..=2000, ROUND_TRIP), 0)).collect();
        let (mut replies, mut idle_at) = (BinaryHeap::new(), Duration::ZERO);
        let (mut now, mut completed, mut longest) = (Duration::ZERO, 0, Duration::ZERO);
        while now < Duration::from_secs(10) {
            for (sender, (window, in_flight)) in windows.iter_mut().enumerate() {
                while *in_flight < window.size() {
                    longest = longest.max(idle_at.saturating_sub(now));
                    idle_at = idle_at.max(now) + Duration::from_secs(1) / capacity;
                    let fsyncs = idle_at.as_nanos().div_ceil(fsync.as_nanos()) + 1;
                    let synced_at = fsync * u32::try_from(fsyncs).unwrap();
                    replies.push(Reverse((synced_at + ROUND_TRIP, now, sender)));
                    *in_flight += 1;
                }
            }
            let Reverse((at, sent_at, sender)) = replies.pop().unwrap();
            let (window, in_flight) = &mut windows[sender];
            window.on_reply(at - sent_at, true);
            (now, completed, *in_flight) = (at, completed + 1, *in_flight - 1);
        }
        (completed / 10, longest)
    }

    #[test]
    fn senders_use_the_capacity_of_a_slow_recipient_without_a_long_queue() {
        for (senders, capacity) in [(1, 2_000), (3, 5_000), (6, 20_000)] {
            let (rate, longest) = simulate(senders, capacity, Duration::from_millis(1));
            assert!(rate >= capacity * 8 / 10, "{senders} senders reach {rate} of {capacity}");
            assert!(longest <= 2 * ROUND_TRIP, "{senders} senders cause a queue of {longest:?}");
        }
    }

    #[test]
    fn slow_fsyncs_are_not_mistaken_for_congestion() {
        let (rate, _) = simulate(1, 100_000, Duration::from_millis(30));
        assert!(rate >= 10_000, "{rate} requests per second");
    }
}
