//! The queue of clients that wait for a lock.
//!
//! The queue has its own key, so waiters never conflict with the holder's renewals. It decides only
//! whose turn it is; mutual exclusion does not depend on it. Each line of the value is the lease of
//! a waiter, in the order of their tickets. The key is deleted when the last waiter leaves.

use super::{
    LockKey,
    lease::{LockLease, Uptimes},
};
use crate::{ReadValue, RequestError};

/// The maximum length of a queue. Further clients wait outside it until there is room.
const WAITERS_MAX: usize = 100;

/// The state of a queue's key.
#[derive(Debug, Default)]
pub(super) struct LockQueue {
    revision: u64,
    pub(super) waiters: Vec<LockLease>,
}

impl LockQueue {
    /// Returns the ticket of the waiter with this ID, or else a ticket after all earlier ones.
    pub(super) fn ticket(&self, id: u128) -> u64 {
        let last = self.waiters.last().map_or(0, |waiter| waiter.number);
        let own = self.waiters.iter().find(|waiter| waiter.id == id);
        own.map_or(last.max(self.revision).saturating_add(1), |waiter| waiter.number)
    }

    /// Returns the number of waiters ahead of a client, whether or not it is in the queue.
    pub(super) fn position(&self, id: u128, ticket: u64) -> usize {
        let is_not_ahead = |waiter: &LockLease| waiter.id == id || waiter.number > ticket;
        self.waiters.iter().position(is_not_ahead).unwrap_or(self.waiters.len())
    }

    pub(super) fn contains(&self, id: u128) -> bool {
        self.waiters.iter().any(|waiter| waiter.id == id)
    }

    /// Adds a waiter or renews its lease. Returns false if the queue is full.
    pub(super) fn insert(&mut self, waiter: LockLease) -> bool {
        let position = self.position(waiter.id, waiter.number);
        self.remove(waiter.id);
        let has_room = self.waiters.len() < WAITERS_MAX;
        if has_room {
            self.waiters.insert(position, waiter);
        }
        has_room
    }

    pub(super) fn remove(&mut self, id: u128) {
        self.waiters.retain(|waiter| waiter.id != id);
    }

    pub(super) fn remove_expired(&mut self, now: &Uptimes) {
        self.waiters.retain(|waiter| !waiter.remaining(now).is_zero());
    }
}

/// Returns the key in which the waiters of a lock are queued. The lock's key is hashed because it
/// may have the maximum size.
pub fn lock_queue_key(lock: &[u8]) -> String {
    format!("lock-queue/{}", &blake3::hash(lock).to_hex()[..32])
}

impl LockKey<'_> {
    pub(super) async fn read_queue(&self) -> Result<LockQueue, RequestError> {
        let row = self.row(lock_queue_key(&self.key).as_bytes()).await?;
        let reply = self.client.read(row, &self.options).await?;
        let ReadValue::Strong { revision, value, .. } = reply.value else {
            return Ok(LockQueue::default());
        };
        let text = String::from_utf8_lossy(value.as_deref().unwrap_or_default());
        let waiters = text.lines().filter_map(LockLease::decode).take(WAITERS_MAX).collect();
        Ok(LockQueue { revision, waiters })
    }

    /// Stores a queue. Returns false if another client has changed it since it was read.
    pub(super) async fn write_queue(&self, queue: &LockQueue) -> Result<bool, RequestError> {
        let text: String = queue.waiters.iter().map(|waiter| format!("{waiter}\n")).collect();
        let value = Some(text).filter(|text| !text.is_empty());
        Ok(self
            .replace(lock_queue_key(&self.key).as_bytes(), queue.revision, value)
            .await?
            .is_some())
    }

    /// Removes a waiter. If it was served, also removes those ahead, which have missed their turn.
    pub(super) async fn leave_queue(&self, id: u128, was_served: bool) -> Result<(), RequestError> {
        loop {
            let mut queue = self.read_queue().await?;
            if !queue.contains(id) {
                return Ok(());
            }
            if was_served {
                queue.waiters.drain(..queue.position(id, u64::MAX));
            }
            queue.remove(id);
            if self.write_queue(&queue).await? {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lock::lease::tests::{lease, uptimes};

    fn join(queue: &mut LockQueue, id: u128, at_ms: u64) -> bool {
        queue.revision += 1;
        queue.insert(lease(queue.ticket(id), id, &[(1, at_ms)]))
    }

    fn ids(queue: &LockQueue) -> Vec<u128> {
        queue.waiters.iter().map(|waiter| waiter.id).collect()
    }

    #[test]
    fn renewal_and_return_after_expiry_keep_the_order_of_arrival() {
        let mut queue = LockQueue::default();
        assert!([7, 5, 6].into_iter().all(|id| join(&mut queue, id, 0)));
        let ticket = queue.ticket(5);
        assert!(join(&mut queue, 6, 900) && join(&mut queue, 7, 900));
        assert_eq!(ids(&queue), [7, 5, 6]);
        queue.remove_expired(&uptimes(&[(1, 1000)]));
        assert_eq!(ids(&queue), [7, 6]);
        assert_eq!(queue.position(8, queue.ticket(8)), 2, "a new client is last");
        queue.insert(lease(ticket, 5, &[(1, 1000)]));
        assert_eq!(ids(&queue), [7, 5, 6]);
    }

    #[test]
    fn full_queue_renews_its_waiters_but_admits_no_others() {
        let mut queue = LockQueue::default();
        assert!((0..WAITERS_MAX as u128).all(|id| join(&mut queue, id, 0)));
        assert!(!join(&mut queue, 1000, 0) && join(&mut queue, 3, 0));
        assert_eq!(ids(&queue), Vec::from_iter(0..WAITERS_MAX as u128));
    }
}
