//! Workers that compete for a lock, and the check of their mutual exclusion.
//!
//! Some pause past the TTL and then continue as if they still held the lock. Only the fencing token
//! prevents their writes, which the history checks.

use std::time::Duration;

use atoll_check::history::strong::{StrongOperation, StrongPrecondition, StrongResult};
use atoll_client::{Lock, LockError, Options};
use tokio::time::Instant;

use crate::{
    Worker,
    keys::{GUARDED_KEY, LOCK_KEY},
    strong,
};

/// The name of an event for [`crate::Environment::count`].
pub(crate) const LOCK_ACQUIRED: &str = "locks acquired";

/// The time to live of the lock, in milliseconds.
const TTL_MS: u64 = 500;

/// The latest holder of the lock.
#[derive(Default)]
pub(crate) struct LockModel {
    token: u64,
    /// The end of its lease, unless it has begun to release the lock.
    holds_until: Option<Instant>,
}

impl LockModel {
    /// Records a lease that was acquired or renewed. Returns an error if it conflicts with another.
    fn claim(&mut self, token: u64, until: Instant) -> Result<(), String> {
        let now = Instant::now();
        if until <= now {
            return Ok(()); // The reply came too late to promise anything.
        }
        let is_held = self.holds_until.is_some_and(|until| until > now);
        if token < self.token || (token > self.token && is_held) {
            return Err(format!("the tokens {} and {token} hold the lock at once", self.token));
        }
        *self = LockModel { token, holds_until: Some(until) };
        Ok(())
    }
}

pub(crate) async fn run(mut worker: Worker<'_>) {
    let client = worker.client;
    let key = worker.workload.key(LOCK_KEY);
    let name = worker.number.to_string();
    let ttl = Duration::from_millis(TTL_MS);
    while worker.pause_below(TTL_MS).await {
        let deadline = Instant::now() + worker.rng.choose(&[0, 1, 6]) * ttl;
        match client.lock(&key.row, &name, ttl, deadline, &key.options(1000)).await {
            Ok(lock) => work(&mut worker, lock).await,
            Err(LockError::Request(error)) => worker.environment.count_error(error.label()),
            Err(LockError::Held(_) | LockError::Reserved(_)) => {}
            Err(other) => worker.environment.report_violation(format!("cannot lock: {other}")),
        }
    }
}

/// Writes under the lock, renews it at times, and usually releases it.
async fn work(worker: &mut Worker<'_>, mut lock: Lock<'_>) {
    let environment = worker.environment;
    let model = &worker.workload.lock;
    let claim = |lock: &Lock<'_>| {
        let claimed = model.borrow_mut().claim(lock.token(), lock.holds_until());
        claimed.unwrap_or_else(|violation| environment.report_violation(violation));
    };
    claim(&lock);
    environment.count(LOCK_ACQUIRED);
    let put = (worker.workload.key(GUARDED_KEY), StrongOperation::Put(StrongPrecondition::Always));
    for _ in 0..worker.rng.between(1, 5) {
        let is_paused = worker.rng.happens(200);
        worker.pause_below(if is_paused { 10 * TTL_MS } else { TTL_MS / 5 }).await;
        if worker.rng.happens(300) && lock.renew().await.unwrap_or(false) {
            claim(&lock);
        }
        let options = Options { token: lock.token(), ..strong::draw_options(worker, put.0) };
        if strong::execute(worker, &[put], options).await.1 == StrongResult::Outdated {
            environment.count("strong writes fenced");
            break;
        }
    }
    if worker.rng.happens(900) {
        let is_latest = model.borrow().token == lock.token();
        model.borrow_mut().holds_until.take_if(|_| is_latest);
        worker.count("locks released", &lock.release().await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn overlapping_leases_and_decreasing_tokens_are_rejected() {
        let (mut model, second) = (LockModel::default(), Duration::from_secs(1));
        model.claim(5, Instant::now() + second).unwrap();
        model.claim(5, Instant::now() + 2 * second).unwrap();
        tokio::time::sleep(second).await;
        assert!(model.claim(6, Instant::now() + second).is_err());
        tokio::time::sleep(second).await;
        assert!(model.claim(4, Instant::now() + second).is_err());
        model.claim(6, Instant::now() + second).unwrap();
    }
}
