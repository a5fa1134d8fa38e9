//! Polling helpers for conditions that have no notification: the exit of a process that is not a
//! child, the release of a lock, the first response of a starting node, and new log lines.
//!
//! All other waits in this crate are event-driven.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Calls `check` until it returns a value or `limit` expires.
pub(crate) async fn until<T>(limit: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + limit;
    loop {
        if let Some(value) = check() {
            return Some(value);
        }
        if Instant::now() >= deadline {
            return None;
        }
        pause().await;
    }
}

/// Sleeps for one polling interval, which is short relative to a node's shutdown and long relative
/// to one check.
pub(crate) async fn pause() {
    sleep(Duration::from_millis(20)).await;
}
