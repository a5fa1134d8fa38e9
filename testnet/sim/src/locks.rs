//! The clients of a run that work under a lock, one at a time, as `atoll_client::Client::lock` does: the lock is a strong key, and whoever finds it
//! unchanged for its time to live takes it.
//!
//! Some of them sleep over it. They wake up believing that the lock is theirs, and go on with their work: what keeps them from
//! doing harm is the token alone.

use std::{cell::RefCell, time::Duration};

use atoll_check::history::strong::{If, Says, Wish};
use atoll_paxos::LockNumber;
use atoll_transport::rng::SeededRng;

use crate::{strong::Client, world::World};

/// Clients that want the lock.
pub const CLIENTS: u32 = 3;

/// The lock, and what is changed under it.
const LOCK: &str = "strong/lock";
const GUARDED: &str = "strong/guarded";

/// The time to live of the lock, in milliseconds.
const TTL_MS: u64 = 500;

/// The clients, the first of them with this number. From now on their keys belong to the run.
pub fn clients(world: &mut World, chance: &mut SeededRng, first: u32) -> Vec<Worker> {
    world.strong_keys.extend([LOCK, GUARDED].map(str::to_owned));
    let client = |index, chance: &mut SeededRng| Client::new(first + index, chance.split(), 1);
    (0..CLIENTS)
        .map(|index| Worker { client: client(index, chance), chance: chance.split() })
        .collect()
}

/// One client.
pub struct Worker {
    client: Client,
    chance: SeededRng,
}

impl Worker {
    /// Works until the run is over.
    pub async fn run(mut self, world: &RefCell<World>) {
        while !world.borrow().is_over {
            self.rest(TTL_MS).await;
            if let Some(revision) = self.take(world).await {
                self.work(world, revision).await;
            }
        }
    }

    /// Takes the lock if it is free, or its holder silent. Gives its new revision.
    async fn take(&mut self, world: &RefCell<World>) -> Option<u64> {
        let (revision, holder) = self.look(world).await?;
        if holder.is_some() {
            tokio::time::sleep(Duration::from_millis(TTL_MS)).await;
            self.look(world).await.filter(|(now, _)| *now == revision)?;
        }
        match self.client.ask(world, LOCK, Wish::Put(If::Revision(revision))).await? {
            Says::Done { revision, .. } => Some(revision),
            _ => None, // somebody was faster
        }
    }

    async fn look(&mut self, world: &RefCell<World>) -> Option<(u64, Option<i64>)> {
        match self.client.ask(world, LOCK, Wish::Get).await? {
            Says::Found { revision, value } => Some((revision, value)),
            _ => None,
        }
    }

    /// Does some work under the lock, and gives it back if it is still there.
    async fn work(&mut self, world: &RefCell<World>, revision: u64) {
        self.client.token = LockNumber::of("strong", b"lock").token(revision);
        for _ in 0..self.chance.between(1, 5) {
            let is_asleep = self.chance.happens(200);
            self.rest(if is_asleep { 10 * TTL_MS } else { TTL_MS / 5 }).await;
            let done = self.client.ask(world, GUARDED, Wish::Put(If::Always)).await;
            if done == Some(Says::Outdated) {
                world.borrow_mut().figures.fenced += 1;
                break;
            }
        }
        self.client.token = None;
        self.client.ask(world, LOCK, Wish::Delete(If::Revision(revision))).await;
    }

    async fn rest(&mut self, below_ms: u64) {
        tokio::time::sleep(Duration::from_millis(self.chance.below(below_ms))).await;
    }
}
