//! A round of tombstone collection, seen from its leader: the member with the lowest number.
//!
//! ```text
//!   propose   owners         name the floors that their tombstones need
//!   fence     all members    take no more changes under them, and have no hints or former rows of the shard
//!   compare   owners         fetch what each other owner has, and fsync it
//!   confirm   owners         have lost nothing since the fence
//!   raise     owners         take the floors
//! ```
//!
//! Each step begins when all have finished the one before. A shard for which one member cannot vouch waits for the next round.
//!
//! **Why it is safe.** An actor gives its counters in order, and a proposed floor ends at a counter that a tombstone knows. So
//! every event under it was made before the round. If it was acknowledged it is on some disk; after the fence that is an owner's,
//! and after the comparison it is on every owner's. If it is on no disk, the fence keeps it from being acknowledged later.
//!
//! Any member may hold a hint, so a round needs all of them. That is also why the leader needs no election.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::Floor;
use atoll_ring::{NodeId, View};
use atoll_wire::{
    Collect, CollectStep, Collected, Shard, ShardFloors, limits::ROUND_PARTITIONS_MAX,
};
use futures_util::future::try_join_all;

use super::{Collection, NoAnswer, RING_CHANGES, absent, ask, leader, step};

/// The pause before the fence is this share of a period: changes that are on their way arrive, instead of being refused.
const FENCE_DELAY_SHARE: u32 = 4;

/// So often in a period the leader asks whether comparisons are done.
const POLLS_PER_PERIOD: u32 = 16;

/// Leads rounds whenever this node is the leader and all members are up. For ever.
pub(crate) async fn lead(collection: Arc<Collection>, period: Duration) {
    let (mut number, mut obstacle) = (collection.replica.lifecycle.start_id(), String::new());
    loop {
        tokio::time::sleep(period).await;
        if leader(&collection.cluster) != collection.cluster.id
            || absent(&collection.cluster).is_some()
        {
            continue;
        }
        let told = std::mem::take(&mut obstacle);
        for first in
            collection.cluster.view().partitions().all().step_by(ROUND_PARTITIONS_MAX.into())
        {
            number = number.wrapping_add(1);
            let mut round = Round {
                collection: &collection,
                view: collection.cluster.view(),
                number,
                partitions: (first.0, first.0 + (ROUND_PARTITIONS_MAX - 1)),
                floors: ShardFloors::new(),
                last_obstacle: &told,
                obstacle: &mut obstacle,
            };
            if let Err(why) = round.run(period).await {
                obstacle = why.to_string();
                break;
            }
        }
    }
}

struct Round<'a> {
    collection: &'a Arc<Collection>,
    view: Arc<View>,
    number: u64,
    partitions: (u16, u16),
    /// The floors to be raised. Shards drop out step by step.
    floors: ShardFloors,
    /// What held up the rounds before: members show it in their status.
    last_obstacle: &'a str,
    /// What holds up this one.
    obstacle: &'a mut String,
}

type Answers = BTreeMap<NodeId, (Collected, ShardFloors)>;

impl Round<'_> {
    async fn run(&mut self, period: Duration) -> Result<(), NoAnswer> {
        self.propose().await?;
        if self.floors.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(period / FENCE_DELAY_SHARE).await;
        self.keep_vouched(self.ask_all(CollectStep::Fence).await?);
        while self.ask_all(CollectStep::Compare).await?.values().any(|(said, _)| said.pending) {
            tokio::time::sleep(period / POLLS_PER_PERIOD).await;
        }
        // once more: an owner that was done early may have lost a record before the last one fetched it
        self.keep_vouched(self.ask_all(CollectStep::Compare).await?);
        self.ask_all(CollectStep::Raise).await.map(drop)
    }

    /// Finds the shards in which some owner lacks a floor that a tombstone needs, or that another owner has.
    async fn propose(&mut self) -> Result<(), NoAnswer> {
        let held = self.ask_all(CollectStep::Floors).await?;
        let wanted = self.ask_all(CollectStep::Propose).await?;
        let mut highest = ShardFloors::new();
        for (shard, floor) in held.values().chain(wanted.values()).flat_map(|(_, floors)| floors) {
            highest.entry(*shard).or_default().join(floor);
        }
        for (shard, floor) in highest {
            let Shard { partition, copies } = shard;
            let has_it =
                |owner| held.get(owner).and_then(|(_, own)| own.get(&shard)) == Some(&floor);
            if self.view.owners(partition).first(copies).all().iter().all(has_it) {
                continue;
            }
            if self.view.moves().contains_key(&partition) {
                *self.obstacle = format!("partition {partition} is moving");
            } else if floor.context().intervals() > Floor::ACTORS_MAX {
                *self.obstacle = format!(
                    "more than {} incarnations of nodes have written in partition {partition}",
                    Floor::ACTORS_MAX
                );
            } else {
                self.floors.insert(shard, floor);
            }
        }
        Ok(())
    }

    /// Goes on with the shards that every member has named.
    fn keep_vouched(&mut self, answers: Answers) {
        for (member, (said, vouched)) in answers {
            self.floors.retain(|shard, _| vouched.contains_key(shard));
            if !said.obstacle.is_empty() {
                *self.obstacle = format!("{member} {}", said.obstacle);
            }
        }
    }

    async fn ask_all(&self, what: CollectStep) -> Result<Answers, NoAnswer> {
        if self.collection.cluster.view().epoch() != self.view.epoch() {
            return Err(NoAnswer::Refused(self.collection.cluster.id, RING_CHANGES.into()));
        }
        let asked = step(what, self.number, self.partitions, &self.floors);
        let asked = Collect { obstacle: self.last_obstacle.into(), ..asked };
        let members: Vec<NodeId> = self.view.members().iter().map(|member| member.id).collect();
        let calls: Vec<_> =
            members.iter().map(|at| ask(self.collection, *at, asked.clone())).collect();
        Ok(members.into_iter().zip(try_join_all(calls).await?).collect())
    }
}
