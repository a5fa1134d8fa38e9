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
    Collection, RING_CHANGES,
    catch_up::{self, Compare},
    raise, read_floors, without_floors,
};
use crate::{
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        floors::{owns, shard_of, shards_of},
        stopping,
    },
    request::failed,
    storage::{StoreError, guard::RowRange},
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
pub(crate) async fn answer(collection: Arc<Collection>, epoch: Epoch, asked: Collect) -> Reply {
    take_step(&collection, epoch, asked).await.map_or_else(failed, Reply::Collected)
}

async fn take_step(
    collection: &Arc<Collection>,
    epoch: Epoch,
    asked: Collect,
) -> Result<Collected, Failure> {
    let (first, last) = asked.partitions;
    let is_range = last.checked_sub(first).is_some_and(|more| more < ROUND_PARTITIONS_MAX);
    let Some(floors) = read_floors(&collection.cluster, &asked.floors).filter(|_| is_range) else {
        return Err(Failure::refused(ErrorCode::Malformed, "there are no such shards"));
    };
    if asked.step != CollectStep::Floors && epoch != collection.cluster.view().epoch() {
        return Err(Failure::refused(ErrorCode::StaleView, RING_CHANGES));
    }
    if asked.round != 0 {
        collection.state.lock().obstacle = asked.obstacle;
    }
    let id = RoundId {
        number: asked.round,
        epoch,
        continuity: collection.replica.floors.continuity(&collection.replica),
    };
    let said = match asked.step {
        CollectStep::Floors => {
            listing(&held(&collection.replica, Partition(first), Partition(last)))
        }
        CollectStep::Propose => listing(&wanted(collection, Partition(first), Partition(last))),
        CollectStep::Fence => {
            fence(collection, id, floors).await.map_err(|error| stopping(&error))?
        }
        CollectStep::Compare => compare(collection, id, &floors)?,
        CollectStep::Raise => finish(collection, id, &floors)?,
    };
    Ok(Collected { continuity: id.continuity, ..said })
}

/// The floors that hold for every key of their shard.
fn held(replica: &LocalReplica, first: Partition, last: Partition) -> ShardFloors {
    let mut floors = replica.floors.between(first, last);
    floors.retain(|shard, _| !has_damaged_key(replica, *shard));
    floors
}

fn wanted(collection: &Collection, first: Partition, last: Partition) -> ShardFloors {
    let state = collection.state.lock();
    let wanted = state.wanted.range(shards_of(first, last));
    wanted.map(|(shard, (floor, _))| (*shard, floor.clone())).collect()
}

/// Joins a round. Names the shards of which everything that this node has is in an owner's records.
async fn fence(
    collection: &Collection,
    id: RoundId,
    proposed: ShardFloors,
) -> Result<Collected, StoreError> {
    let (mut floors, mut obstacle) = (ShardFloors::new(), String::new());
    for (shard, floor) in proposed {
        match obstacle_in(collection, shard)? {
            Some(why) => obstacle = format!("{why} partition {}", shard.partition),
            None => drop(floors.insert(shard, floor)),
        }
    }
    if !mutation::is_on(Mutation::CollectWithoutFence) {
        collection.replica.floors.fence(&floors);
    }
    let said = Collected { obstacle, ..listing(&without_floors(floors.keys().copied())) };
    {
        let round = &mut collection.state.lock().round;
        if round.as_ref().is_none_or(|round| round.id.number != id.number) {
            *round = Some(Participation { id, floors, comparison: Comparison::NotBegun });
        }
    }
    collection.replica.disk.settled().done().await?; // a hint that was delivered must not come back with a crash
    Ok(said)
}

/// Why this node cannot vouch for a shard, in words that "partition 7" completes.
fn obstacle_in(collection: &Collection, shard: Shard) -> Result<Option<&'static str>, StoreError> {
    let (partition, epoch) = (shard.partition, collection.cluster.view().epoch());
    let (acknowledged, all) = collection.cluster.start_acknowledgements();
    Ok(if acknowledged < all || collection.replica.lifecycle.may_be_outdated() {
        Some("has not heard all members since its start, and cannot vouch for")
    } else if collection.replica.doubt.covers_partition(partition) {
        Some("has lost data of")
    } else if collection.replica.lifecycle.recovery.is_pending(partition) {
        Some("has restarted and not yet synchronized")
    } else if has_damaged_key(&collection.replica, shard) {
        Some("has a damaged record in")
    } else if collection.state.lock().raised.contains(&partition) {
        // no danger, but the comparison would fetch each tombstone that others have removed already
        Some("is still removing the tombstones of")
    } else if mutation::is_on(Mutation::IgnoreHints) {
        None
    } else if collection.replica.hints.any_of(partition)? {
        Some("keeps hints for")
    } else if collection.replica.strays().may_exist(partition, epoch) {
        Some("has not handed over its rows of")
    } else {
        None
    })
}

/// Begins to compare these shards, if that has not begun. When it is done, names those for which it has succeeded.
fn compare(
    collection: &Arc<Collection>,
    id: RoundId,
    shards: &ShardFloors,
) -> Result<Collected, Failure> {
    in_round(collection, id, |round| {
        round.floors.retain(|shard, _| shards.contains_key(shard));
        if round.comparison == Comparison::NotBegun {
            round.comparison = Comparison::Running;
            collection.tasks.spawn(compare_with_all(
                collection.clone(),
                id,
                round.floors.keys().copied().collect(),
            ));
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

async fn compare_with_all(collection: Arc<Collection>, id: RoundId, mut shards: BTreeSet<Shard>) {
    let view = collection.cluster.view();
    for peer in collection
        .cluster
        .others()
        .into_iter()
        .filter(|_| !mutation::is_on(Mutation::SkipComparison))
    {
        if in_round(&collection, id, |_| ()).is_err() {
            return;
        }
        let is_shared =
            |shard: &Shard| owns(&view, collection.cluster.id, *shard) && owns(&view, peer, *shard);
        let partitions = shards.iter().copied().filter(is_shared).map(|it| it.partition).collect();
        let done = catch_up::with(&collection, peer, &partitions, Compare::Always).await;
        shards.retain(|shard| !is_shared(shard) || done.contains(&shard.partition));
    }
    let _ = in_round(&collection, id, |round| {
        round.floors.retain(|shard, _| shards.contains(shard));
        round.comparison = Comparison::Done;
    });
}

/// Raises the floors of those of these shards that this node owns and has compared.
fn finish(
    collection: &Collection,
    id: RoundId,
    shards: &ShardFloors,
) -> Result<Collected, Failure> {
    let mut floors = in_round(collection, id, |round| match round.comparison {
        Comparison::Done => std::mem::take(&mut round.floors),
        Comparison::NotBegun | Comparison::Running => ShardFloors::new(),
    })?;
    let view = collection.cluster.view();
    floors.retain(|shard, _| {
        shards.contains_key(shard) && owns(&view, collection.cluster.id, *shard)
    });
    raise(collection, floors);
    Ok(Collected::default())
}

/// Does something in a round, if this node still takes part in it.
fn in_round<T>(
    collection: &Collection,
    id: RoundId,
    work: impl FnOnce(&mut Participation) -> T,
) -> Result<T, Failure> {
    let mut state = collection.state.lock();
    state.round.as_mut().filter(|round| round.id == id).map(work).ok_or_else(|| {
        Failure::refused(ErrorCode::StaleView, "it has restarted or found damage during the round")
    })
}

fn has_damaged_key(replica: &LocalReplica, shard: Shard) -> bool {
    let damaged = replica.quarantine.keys_of(shard.partition, &Bytes::new(), usize::MAX);
    let rows = RowRange::of_partition(shard.partition);
    replica.quarantine.has_range(&rows, shard.copies)
        || replica.quarantine.has_unverified_digests(&rows)
        || damaged.iter().any(|row| shard_of(replica, row) == Some(shard))
}

fn listing(floors: &ShardFloors) -> Collected {
    Collected { floors: encode_floors(floors), ..Collected::default() }
}
