//! The threshold, the rate limit and the latest entries of the slow-request log.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use atoll_wire::{BucketId, activity::SlowRequest};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::SLOW_REQUEST_THRESHOLD;

/// The log admits one entry per interval, after a burst of this many.
const INTERVAL: Duration = Duration::from_secs(1);
const BURST: u32 = 20;

/// The number of entries that `atoll top` can show.
const RETAINED_MAX: usize = 64;

/// The slow-request log of a node.
pub(crate) struct SlowLog {
    pub(crate) threshold_ms: AtomicU32,
    /// The number of requests that have reached the threshold.
    pub(crate) slow_count: AtomicU64,
    state: Mutex<LogState>,
}

#[derive(Default)]
struct LogState {
    /// The time at which the admitted entries are within the rate.
    paced_until: Option<Instant>,
    omitted: u64,
    entries: VecDeque<(Instant, SlowRequest)>,
}

impl Default for SlowLog {
    fn default() -> Self {
        let threshold_ms = AtomicU32::new(SLOW_REQUEST_THRESHOLD.as_millis() as u32);
        SlowLog { threshold_ms, slow_count: AtomicU64::new(0), state: Mutex::default() }
    }
}

impl SlowLog {
    /// Returns true, and counts the request, if its latency has reached the threshold.
    pub(crate) fn check(&self, latency: Duration) -> bool {
        let is_slow = latency >= Duration::from_millis(self.threshold_ms.load(Relaxed).into());
        is_slow.then(|| self.slow_count.fetch_add(1, Relaxed)).is_some()
    }

    /// Applies the rate limit. If an entry may be written, returns the number of entries that were
    /// omitted since the previous one.
    pub(crate) fn admit(&self, now: Instant) -> Option<u64> {
        let mut state = self.state.lock();
        let paced_until = state.paced_until.map_or(now, |until| until.max(now)) + INTERVAL;
        if paced_until > now + INTERVAL * BURST {
            state.omitted += 1;
            return None;
        }
        state.paced_until = Some(paced_until);
        Some(std::mem::take(&mut state.omitted))
    }

    /// Retains an admitted entry.
    pub(crate) fn push(&self, now: Instant, entry: SlowRequest) {
        let entries = &mut self.state.lock().entries;
        if entries.len() == RETAINED_MAX {
            entries.pop_front();
        }
        entries.push_back((now, entry));
    }

    /// Returns the retained entries of the visible buckets, oldest first.
    pub(crate) fn entries(
        &self,
        now: Instant,
        is_visible: impl Fn(&BucketId) -> bool,
    ) -> Vec<SlowRequest> {
        let with_age = |(at, entry): &(Instant, SlowRequest)| SlowRequest {
            age_ms: now.saturating_duration_since(*at).as_millis() as u64,
            ..entry.clone()
        };
        let entries = &self.state.lock().entries;
        entries.iter().filter(|(_, entry)| is_visible(&entry.bucket)).map(with_age).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_beyond_the_rate_are_counted_in_the_next_one() {
        let (log, start) = (SlowLog::default(), Instant::now());
        assert_eq!((0..1000).filter_map(|_| log.admit(start)).count(), BURST as usize);
        assert_eq!(log.admit(start + INTERVAL), Some(1000 - u64::from(BURST)));
        assert_eq!(log.admit(start + INTERVAL), None);
        assert_eq!(log.admit(start + INTERVAL * 2), Some(1));
    }
}
