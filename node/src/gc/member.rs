//! The member side of a garbage collection round ([`super::round`]).
//!
//! From the fence step onward, a member keeps the round's state in memory only. A restart, a
//! corrupt record or a new view ends its participation and thereby aborts the round.

use std::{collections::BTreeSet, sync::Arc};

use atoll_ring::{Epoch, Partition};
use atoll_wire::{
    ErrorCode, Failure, GcReply, GcRequest, GcStep, Reply, Shard, ShardWatermarks,
    gc::encode_watermarks, limits::ROUND_PARTITIONS_MAX,
};
use bytes::Bytes;

use super::{
    GarbageCollector, RING_CHANGING,
    catch_up::{self, CompareMode},
    parse_watermarks, raise_watermarks, without_watermarks,
};
use crate::{
    mutation::{self, Mutation},
    replica::{
        LocalReplica, storage_failure,
        watermarks::{owns, shard_of, shards_of},
    },
    request::failed,
    storage::{StoreError, guard::RowRange},
};

/// A member's state for the current round.
pub(super) struct RoundParticipation {
    id: RoundId,
    /// The proposed watermarks that this member still considers safe to raise.
    watermarks: ShardWatermarks,
    comparison: ComparisonProgress,
}

/// Identifies a round, together with the local values that must not change while it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
struct RoundId {
    number: u64,
    epoch: Epoch,
    continuity: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ComparisonProgress {
    NotStarted,
    Running,
    Done,
}

/// Handles a step requested under the view with the given `epoch`.
pub(crate) async fn handle_step(
    collector: Arc<GarbageCollector>,
    epoch: Epoch,
    request: GcRequest,
) -> Reply {
    run_step(&collector, epoch, request).await.map_or_else(failed, Reply::Collected)
}

async fn run_step(
    collector: &Arc<GarbageCollector>,
    epoch: Epoch,
    request: GcRequest,
) -> Result<GcReply, Failure> {
    let (first, last) = request.partitions;
    let is_range = last.checked_sub(first).is_some_and(|span| span < ROUND_PARTITIONS_MAX);
    let Some(watermarks) =
        parse_watermarks(&collector.cluster, &request.watermarks).filter(|_| is_range)
    else {
        return Err(Failure::refused(
            ErrorCode::Malformed,
            "garbage collection request names invalid shards",
        ));
    };
    if request.step != GcStep::Watermarks && epoch != collector.cluster.view().epoch() {
        return Err(Failure::refused(ErrorCode::StaleView, RING_CHANGING));
    }
    if request.round != 0 {
        collector.state.lock().blocker = request.blocked_reason;
    }
    let id = RoundId {
        number: request.round,
        epoch,
        continuity: collector.replica.watermarks.continuity(&collector.replica),
    };
    let response = match request.step {
        GcStep::Watermarks => watermark_response(&current_watermarks(
            &collector.replica,
            Partition(first),
            Partition(last),
        )),
        GcStep::Propose => {
            watermark_response(&required_watermarks(collector, Partition(first), Partition(last)))
        }
        GcStep::Fence => {
            fence(collector, id, watermarks).await.map_err(|error| storage_failure(&error))?
        }
        GcStep::Compare => compare(collector, id, &watermarks)?,
        GcStep::Raise => finish(collector, id, &watermarks)?,
    };
    Ok(GcReply { continuity: id.continuity, ..response })
}

/// Returns the watermarks that are valid for every key of their shard.
fn current_watermarks(
    replica: &LocalReplica,
    first: Partition,
    last: Partition,
) -> ShardWatermarks {
    let mut watermarks = replica.watermarks.between(first, last);
    watermarks.retain(|shard, _| !has_corrupt_key(replica, *shard));
    watermarks
}

fn required_watermarks(
    collector: &GarbageCollector,
    first: Partition,
    last: Partition,
) -> ShardWatermarks {
    let state = collector.state.lock();
    let required = state.required.range(shards_of(first, last));
    required.map(|(shard, (watermark, _))| (*shard, watermark.clone())).collect()
}

/// Joins a round. Responds with the shards for which all data on this node is in an owner's
/// records.
async fn fence(
    collector: &GarbageCollector,
    id: RoundId,
    proposed: ShardWatermarks,
) -> Result<GcReply, StoreError> {
    let (mut watermarks, mut blocker) = (ShardWatermarks::new(), String::new());
    for (shard, watermark) in proposed {
        match find_blocker(collector, shard)? {
            Some(reason) => blocker = format!("{reason} partition {}", shard.partition),
            None => drop(watermarks.insert(shard, watermark)),
        }
    }
    if !mutation::is_on(Mutation::CollectWithoutFence) {
        collector.replica.watermarks.fence(&watermarks);
    }
    let response = GcReply {
        blocked_reason: blocker,
        ..watermark_response(&without_watermarks(watermarks.keys().copied()))
    };
    {
        let round = &mut collector.state.lock().round;
        if round.as_ref().is_none_or(|round| round.id.number != id.number) {
            *round = Some(RoundParticipation {
                id,
                watermarks,
                comparison: ComparisonProgress::NotStarted,
            });
        }
    }
    // A delivered hint must not reappear after a crash.
    collector.replica.disk.synced().done().await?;
    Ok(response)
}

/// Returns the reason that a shard cannot be collected, if any. The caller appends "partition N".
fn find_blocker(
    collector: &GarbageCollector,
    shard: Shard,
) -> Result<Option<&'static str>, StoreError> {
    let (partition, epoch) = (shard.partition, collector.cluster.view().epoch());
    let (acknowledged, all) = collector.cluster.start_acknowledgements();
    Ok(if acknowledged < all || collector.replica.lifecycle.may_be_outdated() {
        Some("has not contacted all members since startup and cannot verify")
    } else if collector.replica.unverified.covers_partition(partition) {
        Some("is recovering from data loss in")
    } else if collector.replica.lifecycle.recovery.is_pending(partition) {
        Some("has restarted and not yet synchronized")
    } else if has_corrupt_key(&collector.replica, shard) {
        Some("has a corrupt record in")
    } else if collector.state.lock().raised.contains(&partition) {
        // Safe, but the comparison would refetch tombstones that other owners have already removed.
        Some("is still removing tombstones from")
    } else if mutation::is_on(Mutation::IgnoreHints) {
        None
    } else if collector.replica.hints.any_for_partition(partition)? {
        Some("has undelivered hints for")
    } else if collector.replica.orphans().may_exist(partition, epoch) {
        Some("has not yet handed off its orphaned rows in")
    } else {
        None
    })
}

/// Starts comparing the given shards, unless already started. Once the comparison has finished,
/// responds with the shards for which it succeeded.
fn compare(
    collector: &Arc<GarbageCollector>,
    id: RoundId,
    shards: &ShardWatermarks,
) -> Result<GcReply, Failure> {
    with_round(collector, id, |round| {
        round.watermarks.retain(|shard, _| shards.contains_key(shard));
        if round.comparison == ComparisonProgress::NotStarted {
            round.comparison = ComparisonProgress::Running;
            collector.tasks.spawn_in(
                crate::threads::Scope::Node,
                compare_with_all(collector.clone(), id, round.watermarks.keys().copied().collect()),
            );
        }
        if round.comparison == ComparisonProgress::Running {
            return GcReply { pending: true, ..GcReply::default() };
        }
        let failed = shards.keys().find(|shard| !round.watermarks.contains_key(shard));
        let describe = |shard: &Shard| format!("could not repair partition {}", shard.partition);
        let blocker = failed.map(describe).unwrap_or_default();
        GcReply {
            blocked_reason: blocker,
            ..watermark_response(&without_watermarks(round.watermarks.keys().copied()))
        }
    })
}

async fn compare_with_all(
    collector: Arc<GarbageCollector>,
    id: RoundId,
    mut shards: BTreeSet<Shard>,
) {
    let view = collector.cluster.view();
    for peer in collector
        .cluster
        .others()
        .into_iter()
        .filter(|_| !mutation::is_on(Mutation::SkipComparison))
    {
        if with_round(&collector, id, |_| ()).is_err() {
            return;
        }
        let is_shared =
            |shard: &Shard| owns(&view, collector.cluster.id, *shard) && owns(&view, peer, *shard);
        let partitions =
            shards.iter().copied().filter(is_shared).map(|shard| shard.partition).collect();
        let done = catch_up::with_peer(&collector, peer, &partitions, CompareMode::Always).await;
        shards.retain(|shard| !is_shared(shard) || done.contains(&shard.partition));
    }
    let _ = with_round(&collector, id, |round| {
        round.watermarks.retain(|shard, _| shards.contains(shard));
        round.comparison = ComparisonProgress::Done;
    });
}

/// Raises the watermarks of the given shards that this node owns and has compared.
fn finish(
    collector: &GarbageCollector,
    id: RoundId,
    shards: &ShardWatermarks,
) -> Result<GcReply, Failure> {
    let mut watermarks = with_round(collector, id, |round| match round.comparison {
        ComparisonProgress::Done => std::mem::take(&mut round.watermarks),
        ComparisonProgress::NotStarted | ComparisonProgress::Running => ShardWatermarks::new(),
    })?;
    let view = collector.cluster.view();
    watermarks
        .retain(|shard, _| shards.contains_key(shard) && owns(&view, collector.cluster.id, *shard));
    raise_watermarks(collector, watermarks);
    Ok(GcReply::default())
}

/// Runs `work` on the round's state, or fails if this node is no longer participating.
fn with_round<T>(
    collector: &GarbageCollector,
    id: RoundId,
    work: impl FnOnce(&mut RoundParticipation) -> T,
) -> Result<T, Failure> {
    let mut state = collector.state.lock();
    state.round.as_mut().filter(|round| round.id == id).map(work).ok_or_else(|| {
        Failure::refused(
            ErrorCode::StaleView,
            "the node restarted or found corruption during the GC round",
        )
    })
}

fn has_corrupt_key(replica: &LocalReplica, shard: Shard) -> bool {
    let corrupt = replica.quarantine.keys_of(shard.partition, &Bytes::new(), usize::MAX);
    let rows = RowRange::for_partition(shard.partition);
    replica.quarantine.has_range(&rows, shard.copies)
        || replica.quarantine.has_unverified_digests(&rows)
        || corrupt.iter().any(|row| shard_of(replica, row) == Some(shard))
}

fn watermark_response(watermarks: &ShardWatermarks) -> GcReply {
    GcReply { watermarks: encode_watermarks(watermarks), ..GcReply::default() }
}
