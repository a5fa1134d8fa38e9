//! A member's part in a round of tombstone collection ([`super::round`]).
//!
//! From the fence on a member remembers the round, in memory only. A restart, a damaged record or a new view ends its part, and
//! with it the round.

use std::{collections::BTreeSet, sync::Arc};

use atoll_ring::{Epoch, Partition};
use atoll_wire::{
    Collect, CollectStep, Collected, ErrorCode, Failure, Reply, Shard, ShardFloors,
    collection::encode_floors, limits::ROUND_PARTITIONS_MAX,
};
use bytes::Bytes;

use super::{
    RING_CHANGES,
    catch_up::{self, Compare},
    floors::shard_of,
    owns, raise, read_floors, shards_of, without_floors,
};
use crate::{
    node::{Local, Node, failed},
    replica::stopping,
    storage::StoreError,
    testing::mutation::{self, Mutation},
};

/// What a member remembers of a round.
pub(super) struct Participation {
    id: RoundId,
    /// The proposed floors for which it still vouches.
    floors: ShardFloors,
    comparison: Comparison,
}

/// A round, and what must stay the same on this node while it lasts.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RoundId {
    number: u64,
    epoch: Epoch,
    continuity: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    NotBegun,
    Running,
    Done,
}

/// Takes a step that was asked for under the view of `epoch`.
pub(crate) async fn answer(node: Arc<Node>, epoch: Epoch, asked: Collect) -> Reply {
    take_step(&node, epoch, asked).await.map_or_else(failed, Reply::Collected)
}

async fn take_step(node: &Arc<Node>, epoch: Epoch, asked: Collect) -> Result<Collected, Failure> {
    let (first, last) = asked.partitions;
    let is_range = last.checked_sub(first).is_some_and(|more| more < ROUND_PARTITIONS_MAX);
    let Some(floors) = read_floors(node, &asked.floors).filter(|_| is_range) else {
        return Err(Failure::refused(ErrorCode::Malformed, "there are no such shards"));
    };
    if asked.step != CollectStep::Floors && epoch != node.view().epoch() {
        return Err(Failure::refused(ErrorCode::StaleView, RING_CHANGES));
    }
    if asked.round != 0 {
        node.collection().state().obstacle = asked.obstacle;
    }
    let id = RoundId { number: asked.round, epoch, continuity: node.floors().continuity(node) };
    let said = match asked.step {
        CollectStep::Floors => listing(&held(node, Partition(first), Partition(last))),
        CollectStep::Propose => listing(&wanted(node, Partition(first), Partition(last))),
        CollectStep::Fence => fence(node, id, floors).await.map_err(|error| stopping(&error))?,
        CollectStep::Compare => compare(node, id, &floors)?,
        CollectStep::Raise => finish(node, id, &floors)?,
    };
    Ok(Collected { continuity: id.continuity, ..said })
}

/// The floors that hold for every key of their shard.
fn held(node: &Local, first: Partition, last: Partition) -> ShardFloors {
    let mut floors = node.floors().between(first, last);
    floors.retain(|shard, _| !has_damaged_key(node, *shard));
    floors
}

fn wanted(node: &Local, first: Partition, last: Partition) -> ShardFloors {
    let state = node.collection().state();
    let wanted = state.wanted.range(shards_of(first, last));
    wanted.map(|(shard, (floor, _))| (*shard, floor.clone())).collect()
}

/// Joins a round. Names the shards of which everything that this node has is in an owner's records.
async fn fence(node: &Local, id: RoundId, proposed: ShardFloors) -> Result<Collected, StoreError> {
    let (mut floors, mut obstacle) = (ShardFloors::new(), String::new());
    for (shard, floor) in proposed {
        match obstacle_in(node, shard)? {
            Some(why) => obstacle = format!("{why} partition {}", shard.partition),
            None => drop(floors.insert(shard, floor)),
        }
    }
    if !mutation::is_on(Mutation::CollectWithoutFence) {
        node.floors().fence(&floors);
    }
    let said = Collected { obstacle, ..listing(&without_floors(floors.keys().copied())) };
    {
        let round = &mut node.collection().state().round;
        if round.as_ref().is_none_or(|round| round.id.number != id.number) {
            *round = Some(Participation { id, floors, comparison: Comparison::NotBegun });
        }
    }
    node.disk().settled().done().await?; // a hint that was delivered must not come back with a crash
    Ok(said)
}

/// Why this node cannot vouch for a shard, in words that "partition 7" completes.
fn obstacle_in(node: &Local, shard: Shard) -> Result<Option<&'static str>, StoreError> {
    let (partition, epoch) = (shard.partition, node.view().epoch());
    Ok(if !node.was_told_by_all() || node.may_be_outdated() {
        Some("has not heard all members since its start, and cannot vouch for")
    } else if node.doubt().covers_partition(partition) {
        Some("has lost data of")
    } else if has_damaged_key(node, shard) {
        Some("has a damaged record in")
    } else if node.collection().state().raised.contains(&partition) {
        // no danger, but the comparison would fetch each tombstone that others have removed already
        Some("is still removing the tombstones of")
    } else if mutation::is_on(Mutation::IgnoreHints) {
        None
    } else if node.hints().any_of(partition)? {
        Some("keeps hints for")
    } else if node.rebalance().may_have_strays(partition, epoch) {
        Some("has not handed over its rows of")
    } else {
        None
    })
}

/// Begins to compare these shards, if that has not begun. When it is done, names those for which it has succeeded.
fn compare(node: &Arc<Node>, id: RoundId, shards: &ShardFloors) -> Result<Collected, Failure> {
    in_round(node, id, |round| {
        round.floors.retain(|shard, _| shards.contains_key(shard));
        if round.comparison == Comparison::NotBegun {
            round.comparison = Comparison::Running;
            node.spawn(compare_with_all(node.clone(), id, round.floors.keys().copied().collect()));
        }
        if round.comparison == Comparison::Running {
            return Collected { pending: true, ..Collected::default() };
        }
        let failed = shards.keys().find(|shard| !round.floors.contains_key(shard));
        let words = |shard: &Shard| format!("could not repair partition {}", shard.partition);
        let obstacle = failed.map(words).unwrap_or_default();
        Collected { obstacle, ..listing(&without_floors(round.floors.keys().copied())) }
    })
}

async fn compare_with_all(node: Arc<Node>, id: RoundId, mut shards: BTreeSet<Shard>) {
    let view = node.view();
    for peer in node.others().into_iter().filter(|_| !mutation::is_on(Mutation::SkipComparison)) {
        if in_round(&node, id, |_| ()).is_err() {
            return;
        }
        let is_shared = |shard: &Shard| owns(&view, node.id(), *shard) && owns(&view, peer, *shard);
        let partitions = shards.iter().copied().filter(is_shared).map(|it| it.partition).collect();
        let done = catch_up::with(&node, peer, &partitions, Compare::Always).await;
        shards.retain(|shard| !is_shared(shard) || done.contains(&shard.partition));
    }
    let _ = in_round(&node, id, |round| {
        round.floors.retain(|shard, _| shards.contains(shard));
        round.comparison = Comparison::Done;
    });
}

/// Raises the floors of those of these shards that this node owns and has compared.
fn finish(node: &Local, id: RoundId, shards: &ShardFloors) -> Result<Collected, Failure> {
    let mut floors = in_round(node, id, |round| match round.comparison {
        Comparison::Done => std::mem::take(&mut round.floors),
        Comparison::NotBegun | Comparison::Running => ShardFloors::new(),
    })?;
    let view = node.view();
    floors.retain(|shard, _| shards.contains_key(shard) && owns(&view, node.id(), *shard));
    raise(node, floors);
    Ok(Collected::default())
}

/// Does something in a round, if this node still takes part in it.
fn in_round<T>(
    node: &Local,
    id: RoundId,
    work: impl FnOnce(&mut Participation) -> T,
) -> Result<T, Failure> {
    let mut state = node.collection().state();
    state.round.as_mut().filter(|round| round.id == id).map(work).ok_or_else(|| {
        Failure::refused(ErrorCode::StaleView, "it has restarted or found damage during the round")
    })
}

fn has_damaged_key(node: &Local, shard: Shard) -> bool {
    let damaged = node.doubt().keys_of(shard.partition, &Bytes::new(), usize::MAX);
    damaged.iter().any(|row| shard_of(node, row) == Some(shard))
}

fn listing(floors: &ShardFloors) -> Collected {
    Collected { floors: encode_floors(floors), ..Collected::default() }
}
