//! The channel to the writer, which can withhold batches so that they share a commit.

use tokio::sync::mpsc;

use super::{CommitQueue, QueuedBatch};

/// The number of withheld batches at which they are sent regardless. Only calls that overlap on
/// several threads reach it, and these could otherwise delay all writes indefinitely.
const WITHHELD_MAX: usize = 8192;

/// The sending side of the writer's queue.
pub(super) struct BatchSender {
    channel: mpsc::UnboundedSender<QueuedBatch>,
    /// The number of running calls of [`CommitQueue::in_one_commit`].
    holds: usize,
    withheld: Option<QueuedBatch>,
}

impl BatchSender {
    pub(super) fn new(channel: mpsc::UnboundedSender<QueuedBatch>) -> Self {
        BatchSender { channel, holds: 0, withheld: None }
    }

    pub(super) fn send(&mut self, batch: QueuedBatch) {
        match &mut self.withheld {
            Some(first) => first.followers.push(batch),
            None => self.withheld = Some(batch),
        }
        self.flush_if_due();
    }

    fn flush_if_due(&mut self) {
        let is_due =
            |first: &mut QueuedBatch| self.holds == 0 || first.followers.len() >= WITHHELD_MAX;
        if let Some(first) = self.withheld.take_if(is_due) {
            let _ = self.channel.send(first); // If the writer has exited, the tickets report the error.
        }
    }
}

impl Drop for BatchSender {
    fn drop(&mut self) {
        self.holds = 0;
        self.flush_if_due();
    }
}

impl CommitQueue {
    /// Runs a step and commits all writes that it queues together. Reads see them at once.
    pub(crate) fn in_one_commit<T>(&self, step: impl FnOnce() -> T) -> T {
        if let Some(sender) = &mut *self.queue.lock() {
            sender.holds += 1;
        }
        let result = step();
        if let Some(sender) = &mut *self.queue.lock() {
            sender.holds -= 1;
            sender.flush_if_due();
        }
        result
    }
}
