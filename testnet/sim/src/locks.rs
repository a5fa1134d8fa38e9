//! Clients that work under a lock, a simplified form of `atoll_client::Client::lock`. The lock is a
//! strong key, and a client takes it over after seeing it unchanged for its TTL.
//!
//! Some clients pause past the TTL and then continue as if they still held the lock. Only the
//! fencing token prevents their writes.

use std::{cell::RefCell, time::Duration};

use atoll_check::history::strong::{StrongOperation, StrongPrecondition, StrongResult};
use atoll_paxos::LockNumber;
use atoll_transport::rng::SeededRng;

use crate::{strong::StrongClient, world::SimWorld};

/// The number of clients that compete for the lock.
pub const CLIENTS: u32 = 3;

/// The lock key, and the key that it protects.
const LOCK: &str = "strong/lock";
const GUARDED: &str = "strong/guarded";

/// The time to live of the lock, in milliseconds.
const TTL_MS: u64 = 500;

/// Creates the clients, numbered from `first`, and registers their keys with the run.
pub fn clients(world: &mut SimWorld, rng: &mut SeededRng, first: u32) -> Vec<SimLockClient> {
    world.strong_keys.extend([LOCK, GUARDED].map(str::to_owned));
    let client = |index, rng: &mut SeededRng| StrongClient::new(first + index, rng.split(), 1);
    (0..CLIENTS)
        .map(|index| SimLockClient { client: client(index, rng), rng: rng.split() })
        .collect()
}

/// A client that works under the lock.
pub struct SimLockClient {
    client: StrongClient,
    rng: SeededRng,
}

impl SimLockClient {
    /// Acquires and uses the lock repeatedly until the run ends.
    pub async fn run(mut self, world: &RefCell<SimWorld>) {
        while !world.borrow().is_finished {
            self.random_sleep(TTL_MS).await;
            if let Some(revision) = self.acquire(world).await {
                self.work(world, revision).await;
            }
        }
    }

    /// Acquires the lock if it is free or has expired. Returns its new revision.
    async fn acquire(&mut self, world: &RefCell<SimWorld>) -> Option<u64> {
        let (revision, holder) = self.read_lock(world).await?;
        if holder.is_some() {
            tokio::time::sleep(Duration::from_millis(TTL_MS)).await;
            self.read_lock(world).await.filter(|(current, _)| *current == revision)?;
        }
        match self
            .client
            .execute(world, LOCK, StrongOperation::Put(StrongPrecondition::Revision(revision)))
            .await?
        {
            StrongResult::Done { revision, .. } => Some(revision),
            _ => None, // another client won the race
        }
    }

    async fn read_lock(&mut self, world: &RefCell<SimWorld>) -> Option<(u64, Option<i64>)> {
        match self.client.execute(world, LOCK, StrongOperation::Get).await? {
            StrongResult::Found { revision, value } => Some((revision, value)),
            _ => None,
        }
    }

    /// Writes under the lock, then releases it if it is still held.
    async fn work(&mut self, world: &RefCell<SimWorld>, revision: u64) {
        self.client.token = LockNumber::for_key("strong", b"lock").token(revision);
        for _ in 0..self.rng.between(1, 5) {
            let is_paused = self.rng.happens(200);
            self.random_sleep(if is_paused { 10 * TTL_MS } else { TTL_MS / 5 }).await;
            let response = self
                .client
                .execute(world, GUARDED, StrongOperation::Put(StrongPrecondition::Always))
                .await;
            if response == Some(StrongResult::Outdated) {
                world.borrow_mut().stats.fenced += 1;
                break;
            }
        }
        self.client.token = None;
        self.client
            .execute(world, LOCK, StrongOperation::Delete(StrongPrecondition::Revision(revision)))
            .await;
    }

    async fn random_sleep(&mut self, below_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.rng.below(below_ms))).await;
    }
}
