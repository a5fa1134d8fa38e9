//! Pausing the commit writer, so that the stores of several nodes can be captured at one instant.

use std::sync::atomic::Ordering;

use tokio::sync::OwnedMutexGuard;

use super::CommitQueue;

impl CommitQueue {
    /// Stops the writer before its next commit, until the guard is dropped. Writes are still queued
    /// and visible to reads, but are not acknowledged. This does not wait for a sync in progress.
    pub(crate) async fn pause(&self) -> OwnedMutexGuard<()> {
        self.shared.gate.clone().lock_owned().await
    }

    /// Returns a counter that increases before each change to the store.
    pub(crate) fn applied_groups(&self) -> u64 {
        self.shared.applied_groups.load(Ordering::SeqCst)
    }
}
