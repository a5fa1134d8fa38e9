//! Fair queueing: a user that exceeds its share waits behind its own requests instead of delaying
//! other users.
//!
//! A node normally handles requests in arrival order, so a user with a thousand requests in flight
//! would delay every request of another user. While the node is overloaded by several users, it
//! therefore runs at most [`USER_CONCURRENCY`] requests per user and queues the rest in order.
//! Before starting each one it yields to read newly arrived requests, which may belong to other
//! users. Nothing is queued while the node keeps up or has only one user.
//!
//! This module divides a node's capacity among users. [`super::load_shedding`] determines whether
//! the node keeps up, and rejects the excess.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

/// Maximum number of in-flight requests per user while a busy node has other users.
///
/// Other users wait behind this many requests at each step within the node. A user with 16 requests
/// in flight waited 1.2 ms with a limit of 32, 0.5 ms with 8, and 0.3 ms when alone. With 8, a user
/// with 512 in flight loses a tenth of its throughput, or a quarter if half of its requests are
/// puts.
pub const USER_CONCURRENCY: usize = 8;

/// Time after a user's last request for which that user still counts as active.
const CONTENTION_WINDOW: Duration = Duration::from_millis(100);

/// The in-flight and queued requests of each user on one thread.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct FairShares(Mutex<FairShareState>);

#[derive(Default)]
struct FairShareState {
    /// The users with requests in flight.
    users: BTreeMap<u128, UserQueue>,
    /// The most recent requester, and (`before`) the most recent different one.
    last: Option<(u128, Instant)>,
    before: Option<(u128, Instant)>,
}

#[derive(Default)]
struct UserQueue {
    in_flight: usize,
    waiting: VecDeque<oneshot::Sender<UserPermit>>,
}

/// A permit for one in-flight request. Dropping it starts the user's next queued request.
pub(crate) struct UserPermit {
    scheduler: Arc<FairShares>,
    user: u128,
}

/// Indicates when a request may start.
pub(crate) enum Admission {
    /// Immediately: there is no other user, or the node keeps up.
    Now(UserPermit),
    /// After yielding, so that newly arrived requests from other users are read first.
    AfterYield(UserPermit),
    Queued(oneshot::Receiver<UserPermit>),
}

impl Admission {
    /// Waits for the permit. Returns `None` if the deadline passes first.
    pub(crate) async fn wait(self, deadline: Instant) -> Option<UserPermit> {
        let permit = match self {
            Admission::Now(permit) | Admission::AfterYield(permit) => permit,
            Admission::Queued(waiter) => {
                tokio::time::timeout_at(deadline, waiter).await.ok()?.ok()?
            }
        };
        tokio::task::yield_now().await;
        Some(permit)
    }
}

impl FairShares {
    /// Requests a permit for a user. `keeps_up` is false if the node is overloaded.
    pub(crate) fn request(self: &Arc<Self>, user: u128, keeps_up: bool, now: Instant) -> Admission {
        let mut state = self.0.lock();
        state.record_request(user, now);
        let is_free = keeps_up || state.is_alone(user);
        let queue = state.users.entry(user).or_default();
        if queue.in_flight < USER_CONCURRENCY || (is_free && queue.waiting.is_empty()) {
            queue.in_flight += 1;
            let permit = UserPermit { scheduler: self.clone(), user };
            return if is_free { Admission::Now(permit) } else { Admission::AfterYield(permit) };
        }
        let (waiter, receiver) = oneshot::channel();
        queue.waiting.push_back(waiter);
        Admission::Queued(receiver)
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut unclaimed = Vec::new();
        let mut state = self.scheduler.0.lock();
        let is_alone = state.is_alone(self.user);
        let queue = state.users.get_mut(&self.user).expect("the user has a request in flight");
        queue.in_flight -= 1;
        while queue.in_flight < USER_CONCURRENCY || is_alone {
            let Some(waiter) = queue.waiting.pop_front() else { break };
            if waiter.is_closed() {
                continue; // The request was abandoned.
            }
            queue.in_flight += 1;
            let permit = UserPermit { scheduler: self.scheduler.clone(), user: self.user };
            unclaimed.extend(waiter.send(permit).err());
        }
        if queue.in_flight == 0 {
            state.users.remove(&self.user);
        }
        drop(state); // Unlock before dropping the unclaimed permits.
    }
}

impl FairShareState {
    fn record_request(&mut self, user: u128, now: Instant) {
        if let Some(last) = self.last
            && last.0 != user
        {
            self.before = Some(last);
        }
        self.last = Some((user, now));
    }

    /// Returns true if the most recent request was from this user and no other user was active at
    /// that time.
    fn is_alone(&self, user: u128) -> bool {
        let Some((last, now)) = self.last else { return true };
        let is_recent = |(other, at): (u128, Instant)| {
            other != user && now.saturating_duration_since(at) < CONTENTION_WINDOW
        };
        last == user && !self.before.is_some_and(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: u128 = 1;
    const EVE: u128 = 2;

    /// Submits `times` requests. Returns the granted permits and the receivers of the queued
    /// requests.
    fn submit(
        shares: &Arc<FairShares>,
        user: u128,
        times: usize,
        now: Instant,
    ) -> (Vec<UserPermit>, Vec<oneshot::Receiver<UserPermit>>) {
        let (mut in_flight, mut waiting) = (Vec::new(), Vec::new());
        for _ in 0..times {
            match shares.request(user, false, now) {
                Admission::Now(permit) | Admission::AfterYield(permit) => in_flight.push(permit),
                Admission::Queued(receiver) => waiting.push(receiver),
            }
        }
        (in_flight, waiting)
    }

    /// Removes and returns the permits that have been granted.
    fn take_granted(waiting: &mut Vec<oneshot::Receiver<UserPermit>>) -> Vec<UserPermit> {
        let mut granted = Vec::new();
        waiting.retain_mut(|waiter| waiter.try_recv().map(|permit| granted.push(permit)).is_err());
        granted
    }

    /// A single user is never queued. Queued requests start in order, and all of them start once
    /// the other user is gone.
    #[tokio::test(start_paused = true)]
    async fn user_is_limited_only_while_other_users_are_active() {
        let (shares, now) = (Arc::new(FairShares::default()), Instant::now());
        let (mut early, waiting) = submit(&shares, EVE, 1000, now);
        assert!(waiting.is_empty(), "there is no other user");
        let (_ann, waiting) = submit(&shares, ANN, USER_CONCURRENCY, now);
        assert!(waiting.is_empty());
        let (none, mut waiting) = submit(&shares, EVE, 100, now);
        assert_eq!((none.len(), waiting.len()), (0, 100));
        early.truncate(USER_CONCURRENCY);
        assert_eq!(take_granted(&mut waiting).len(), 0);
        early.pop();
        let mut started = take_granted(&mut waiting);
        assert_eq!(started.len(), 1);
        drop(waiting.remove(0)); // Abandoned.
        early.pop();
        started.extend(take_granted(&mut waiting));
        assert_eq!((started.len(), waiting.len()), (2, 97));
        let (none, mut last) = submit(&shares, EVE, 1, now + CONTENTION_WINDOW);
        assert!(none.is_empty(), "the user's earlier requests go first");
        early.pop();
        started.extend(take_granted(&mut waiting));
        assert_eq!((started.len(), take_granted(&mut last).len()), (99, 1));
    }

    /// Users without in-flight requests are removed, and a permit granted to an abandoned request
    /// is released.
    #[tokio::test(start_paused = true)]
    async fn idle_users_and_unclaimed_permits_are_released() {
        let (shares, now) = (Arc::new(FairShares::default()), Instant::now());
        for user in 0..1000 {
            drop(submit(&shares, user, 2 * USER_CONCURRENCY, now));
        }
        let (in_flight, waiting) = submit(&shares, ANN, 2 * USER_CONCURRENCY, now);
        drop(in_flight);
        drop(waiting);
        assert!(shares.0.lock().users.is_empty());
    }
}
