//! Tracks whether the node is serving clients, so that background work can slow down.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use tokio::time::Instant;

/// How long after a client's request the node counts as busy.
const BUSY_FOR: Duration = Duration::from_secs(1);

/// The time of the most recent client request.
pub(crate) struct Activity {
    started: Instant,
    /// Milliseconds after the start at which a client's request last arrived, plus one; 0 = none yet.
    served_ms: AtomicU64,
}

impl Activity {
    pub(crate) fn new(started: Instant) -> Self {
        Activity { started, served_ms: AtomicU64::new(0) }
    }

    /// A client's request has arrived, here or at another coordinator.
    pub(crate) fn served(&self, now: Instant) {
        let ms = now.saturating_duration_since(self.started).as_millis();
        self.served_ms.store(u64::try_from(ms).unwrap_or(u64::MAX - 1) + 1, Ordering::Relaxed);
    }

    /// Whether clients have been served lately.
    pub(crate) fn is_busy(&self, now: Instant) -> bool {
        match self.served_ms.load(Ordering::Relaxed) {
            0 => false,
            ms => now < self.started + Duration::from_millis(ms - 1) + BUSY_FOR,
        }
    }
}
