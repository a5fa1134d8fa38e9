//! Catching up with the floors of another owner: after a lost or restored disk, a move, or a round that was missed.
//!
//! A floor cannot simply be copied. It claims that the records beside it hold every living value under it, and no obsolete one. A
//! full comparison with the floor's holder makes both true key by key. Meanwhile the floor is *awaited*, which keeps obsolete values
//! from coming back into keys that are done.

use std::{collections::BTreeSet, sync::Arc};

use atoll_ring::{NodeId, Partition};
use atoll_wire::{CollectStep, ShardFloors, limits::ROUND_PARTITIONS_MAX};

use super::{Collection, NoAnswer, ask, raise, step};
use crate::{
    mutation::{self, Mutation},
    repair::exchange,
    replica::floors::owns,
};

/// Which partitions are compared.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compare {
    /// Those in which the other owner has a higher floor.
    IfBehind,
    /// All: a round needs what lies above the floors, too.
    Always,
}

/// Takes the floors that `peer` has in these partitions. Gives the partitions for which that is done, on stable storage.
pub(crate) async fn with(
    collection: &Arc<Collection>,
    peer: NodeId,
    partitions: &BTreeSet<Partition>,
    compare: Compare,
) -> BTreeSet<Partition> {
    if collection.period.is_none() {
        return partitions.clone();
    }
    let all: Vec<Partition> = partitions.iter().copied().collect();
    let mut done = BTreeSet::new();
    for some in all.chunk_by(|a, b| a.0 / ROUND_PARTITIONS_MAX == b.0 / ROUND_PARTITIONS_MAX) {
        match catch_up(collection, peer, some, compare).await {
            Ok(partitions) => done.extend(partitions),
            Err(NoAnswer::OlderVersion(_)) if compare == Compare::IfBehind => done.extend(some),
            Err(why) => tracing::debug!(%why, "floors could not be taken"),
        }
    }
    done
}

/// The same for some partitions in order, whose floors fit into one message.
async fn catch_up(
    collection: &Arc<Collection>,
    peer: NodeId,
    partitions: &[Partition],
    compare: Compare,
) -> Result<BTreeSet<Partition>, NoAnswer> {
    let (view, continuity) =
        (collection.cluster.view(), collection.replica.floors.continuity(&collection.replica));
    let range = (partitions[0].0, partitions[partitions.len() - 1].0);
    let question = step(CollectStep::Floors, 0, range, &ShardFloors::new());
    let (before, mut higher) = ask(collection, peer, question.clone()).await?;
    higher.retain(|shard, floor| {
        partitions.binary_search(&shard.partition).is_ok()
            && [collection.cluster.id, peer].iter().all(|owner| owns(&view, *owner, *shard))
            && !collection.replica.floors.of(*shard).covers(floor)
    });
    if mutation::is_on(Mutation::FloorFirst) {
        raise(collection, std::mem::take(&mut higher));
    }
    let all: BTreeSet<Partition> = partitions.iter().copied().collect();
    let to_compare = match compare {
        Compare::IfBehind => higher.keys().map(|shard| shard.partition).collect(),
        Compare::Always => all.clone(),
    };
    let mut done = &all - &to_compare;
    if to_compare.is_empty() {
        return Ok(done);
    }
    let _awaited = collection.replica.floors.await_floors(higher.clone());
    let mut compared = exchange::compare_fully(&collection.repair, peer, &to_compare).await;
    let (after, _) = ask(collection, peer, question).await?;
    // a record that either side has lost or handed over meanwhile would pass for deleted
    if (after.continuity, collection.replica.floors.continuity(&collection.replica))
        == (before.continuity, continuity)
    {
        compared
            .retain(|partition| collection.cluster.view().last_changed(*partition) <= view.epoch());
        higher.retain(|shard, _| compared.contains(&shard.partition));
        raise(collection, higher);
        if collection.replica.disk.settled().done().await.is_ok() {
            done.extend(compared);
        }
    }
    Ok(done)
}
