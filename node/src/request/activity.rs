//! Tracks whether the node is serving clients, so that background work can slow down.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::time::Instant;

/// Time after a client request for which the node counts as busy.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The time of the most recent client request.
pub(crate) struct Activity {
    started: Instant,
    /// The arrival time of the last client request in milliseconds since startup, plus one; 0 if
    /// there was none.
    served_ms: AtomicU64,
}

impl Activity {
    pub(crate) fn new(started: Instant) -> Self {
        Activity { started, served_ms: AtomicU64::new(0) }
    }

    /// Records a client request that arrived directly or through another coordinator.
    pub(crate) fn record_request(&self, now: Instant) {
        let ms = now.saturating_duration_since(self.started).as_millis();
        let served_ms = u64::try_from(ms).unwrap_or(u64::MAX - 1) + 1;
        // A store would take the cache line from the other threads at every request.
        if self.served_ms.load(Ordering::Relaxed) != served_ms {
            self.served_ms.store(served_ms, Ordering::Relaxed);
        }
    }

    /// Returns true if the node has served clients recently.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        self.has_served_within(BUSY_FOR, now)
    }

    /// Returns true if a client request has arrived within `interval`, to the millisecond.
    pub(crate) fn has_served_within(&self, interval: Duration, now: Instant) -> bool {
        match self.served_ms.load(Ordering::Relaxed) {
            0 => false,
            ms => now < self.started + Duration::from_millis(ms - 1) + interval,
        }
    }
}
