//! The writes that wait for the commit writer, and the tasks that wait for their commits.

use std::collections::VecDeque;

use atoll_wire::{AckLevel, BucketId};
use foldhash::HashMap;
use tokio::sync::{mpsc, oneshot};

use super::wakeups::Waiter;
use crate::storage::RowWrite;

/// Maximum number of batches per sync: enough to amortize the sync while keeping memory use small.
pub(super) const GROUP_MAX: usize = 1024;

/// The number of batches at which a group ends although it is held. Only holds that overlap on
/// several threads reach it, and these could otherwise delay all writes indefinitely.
const HELD_GROUP_MAX: usize = GROUP_MAX + 8192;

/// The state that the request threads share with the writer.
pub(super) struct WriteQueue {
    /// Oldest first. All but the last are complete.
    groups: VecDeque<Group>,
    /// The number of the last batch that was accepted.
    last_queued: u64,
    /// The number of the last batch with a record of each bucket.
    pub(super) last_of_bucket: HashMap<BucketId, u64>,
    /// The number of running calls of [`in_one_commit`](super::CommitQueue::in_one_commit).
    holds: usize,
    /// Wakes the writer; `None` once the queue is closed.
    pub(super) doorbell: Option<mpsc::Sender<()>>,
    /// `None` once the writer has exited.
    waiters: Option<Vec<Waiter>>,
}

/// Consecutive batches that share a commit.
#[derive(Default)]
pub(super) struct Group {
    pub(super) writes: Vec<RowWrite>,
    pub(super) batches: usize,
    /// The number of the last batch.
    pub(super) last: u64,
    is_complete: bool,
}

impl WriteQueue {
    pub(super) fn new(doorbell: mpsc::Sender<()>) -> Self {
        WriteQueue {
            groups: VecDeque::new(),
            last_queued: 0,
            last_of_bucket: HashMap::default(),
            holds: 0,
            doorbell: Some(doorbell),
            waiters: Some(Vec::new()),
        }
    }

    /// Adds a batch. Returns true if it starts a group, for which the writer must be woken.
    pub(super) fn push(&mut self, number: u64, mut writes: Vec<RowWrite>) -> bool {
        self.complete_if_full();
        self.last_queued = number;
        match self.groups.back_mut().filter(|group| !group.is_complete) {
            Some(group) => {
                group.writes.append(&mut writes);
                group.batches += 1;
                group.last = number;
                false
            }
            None => {
                self.groups.push_back(Group {
                    writes,
                    batches: 1,
                    last: number,
                    is_complete: false,
                });
                true
            }
        }
    }

    fn complete_if_full(&mut self) {
        let batches_max = if self.holds > 0 { HELD_GROUP_MAX } else { GROUP_MAX };
        if let Some(group) = self.groups.back_mut() {
            group.is_complete |= group.batches >= batches_max;
        }
    }

    /// Keeps the following batches in one group until the matching [`WriteQueue::release`].
    pub(super) fn hold(&mut self) {
        self.complete_if_full();
        self.holds += 1;
    }

    /// Ends a hold. Returns true if the writer must be woken.
    pub(super) fn release(&mut self) -> bool {
        self.holds -= 1;
        self.holds == 0 && !self.groups.is_empty()
    }

    /// Removes the oldest group, unless it is held.
    pub(super) fn pop(&mut self) -> Option<Group> {
        self.groups.pop_front_if(|group| group.is_complete || self.holds == 0)
    }

    /// Returns true if the queue is closed and has no group to commit. A held one would
    /// be incomplete.
    pub(super) fn is_finished(&self) -> bool {
        self.doorbell.is_none() && (self.groups.is_empty() || self.holds > 0)
    }

    /// Returns all queued writes, oldest first.
    pub(super) fn writes(&self) -> impl Iterator<Item = &RowWrite> {
        self.groups.iter().flat_map(|group| &group.writes)
    }

    /// Registers a task that waits for a batch. The channel closes if the batch is never committed.
    pub(super) fn add_waiter(&mut self, number: u64, ack: AckLevel) -> oneshot::Receiver<()> {
        let (waiter, woken) = Waiter::new(number, ack);
        if let Some(waiters) = self.waiters.as_mut().filter(|_| number <= self.last_queued) {
            waiters.push(waiter);
        }
        woken
    }

    /// Removes the waiters that are satisfied when the batch `last` has reached the level `ack`.
    pub(super) fn take_waiters(&mut self, last: u64, ack: AckLevel) -> Vec<Waiter> {
        let Some(waiters) = &mut self.waiters else { return Vec::new() };
        waiters.extract_if(.., |waiter| waiter.number <= last && waiter.ack <= ack).collect()
    }

    /// Fails all present and future waiters, because the writer has exited.
    pub(super) fn fail_waiters(&mut self) {
        self.waiters = None;
    }
}
