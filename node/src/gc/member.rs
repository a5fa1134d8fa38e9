//! The member side of a garbage collection round ([`super::round`]).
//!
//! From the fence step onward, a member keeps the round's state in memory only. A restart, a
//! corrupt record or a new view ends its participation and thereby aborts the round.

use std::{collections::BTreeSet, sync::Arc};

use atoll_antientropy::GcWatermark;
use atoll_ring::{Epoch, NodeId, Partition};
use atoll_wire::{
    ErrorCode, Failure, GcBlocker, GcReply, GcRequest, GcStep, RecoveryStatus, Reply, Shard,
    ShardWatermarks, gc::encode_watermarks, limits::ROUND_PARTITIONS_MAX,
};

use super::{
    BlockedPartitions, GarbageCollector, RING_CHANGING, absent,
    catch_up::{self, CompareMode},
    parse_watermarks, raise_watermarks, ungroup, without_watermarks,
};
use crate::{
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        strong::horizon,
        watermarks::{datacenters_of, owns, shards_of},
    },
    request::failed,
    storage::StoreError,
    trust::{Purpose, Rows},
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
    let first = Partition(first);
    let last = Partition(last);
    let range = first..=last;
    if request.step == GcStep::Watermarks && request.round != 0 {
        let blocked = &mut collector.state.lock().blocked;
        blocked.retain(|partition, _| !range.contains(partition));
        blocked
            .extend(ungroup(&request.blockers).map(|(partition, text)| (partition, text.into())));
    }
    let id = RoundId { number: request.round, epoch, continuity: collector.replica.continuity() };
    let response = match request.step {
        GcStep::Watermarks => {
            watermark_response(&current_watermarks(&collector.replica, first, last))
        }
        GcStep::Propose => watermark_response(&required_watermarks(collector, first, last)),
        GcStep::Fence => {
            let absent: Vec<NodeId> = request.absent.iter().copied().map(NodeId).collect();
            fence(collector, id, watermarks, &absent).await?
        }
        GcStep::Report => {
            watermark_response(&absent::build_report(&collector.replica, range, epoch))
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
    watermarks.retain(|shard, _| replica.trust.counts(Rows::Shard(*shard), Purpose::Watermark));
    watermarks
}

fn required_watermarks(
    collector: &GarbageCollector,
    first: Partition,
    last: Partition,
) -> ShardWatermarks {
    let state = collector.state.lock();
    state
        .required
        .range(shards_of(first, last))
        .map(|(shard, (watermark, _))| (*shard, watermark.clone()))
        .collect()
}

/// Joins a round. Responds with the shards for which all data on this node is in an owner's
/// records.
async fn fence(
    collector: &GarbageCollector,
    id: RoundId,
    mut watermarks: ShardWatermarks,
    absent: &[NodeId],
) -> Result<GcReply, StoreError> {
    horizon::promise(&collector.replica, &watermarks);
    // The fence comes first, so that no hint below it is stored after the search.
    if !mutation::is_on(Mutation::CollectWithoutFence) {
        collector.replica.watermarks.fence(&watermarks);
    }
    let hinted = absent::partitions_with_hints(&collector.replica);
    let mut blocked = BlockedPartitions::new();
    watermarks.retain(|shard, watermark| {
        // A hint is addressed to a datacenter that stores its bucket, or once did.
        let datacenters = datacenters_of(&collector.cluster.view(), *shard);
        let has_hints = hinted
            .get(&shard.partition)
            .is_some_and(|addressed| !addressed.intersection(datacenters).is_empty());
        let reason = find_blocker(collector, *shard, watermark, has_hints, absent);
        reason.map(|reason| blocked.insert(shard.partition, reason)).is_none()
    });
    let response = verified_response(&watermarks, &blocked);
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

/// Returns the reason that a shard's watermark cannot be raised to `proposed`, if any. The leader
/// puts this node's name in front of it.
fn find_blocker(
    collector: &GarbageCollector,
    shard: Shard,
    proposed: &GcWatermark,
    has_hints: bool,
    absent: &[NodeId],
) -> Option<String> {
    let cluster = &collector.cluster;
    let replica = &collector.replica;
    let partition = shard.partition;
    let view = cluster.view();
    let knows_of_start = view.living_members().all(|member| {
        member.id == cluster.id
            || absent.contains(&member.id)
            || cluster.starts.is_acknowledged_by(member.id)
    });
    let is_confirmed = knows_of_start && cluster.is_start_known_to_majority();
    let checks_hints = !mutation::is_on(Mutation::IgnoreHints);
    let status = replica.trust.status(Rows::Shard(shard), Purpose::Collect);
    let reason = if !is_confirmed || status == RecoveryStatus::Unconfirmed {
        "has not contacted enough members since it started"
    } else if status == RecoveryStatus::Recovering {
        "is recovering from data loss"
    } else if status == RecoveryStatus::Partial {
        "has restarted and not yet synchronized"
    } else if status != RecoveryStatus::Verified {
        "has a corrupt record"
    } else if collector.state.lock().raised.contains(&partition) {
        // Safe, but the comparison would refetch tombstones that other owners have already removed.
        "is still removing tombstones"
    } else if checks_hints && has_hints {
        "has undelivered hints"
    } else if checks_hints && replica.orphans().may_exist(partition, view.epoch()) {
        "has not yet handed off its orphaned rows"
    } else {
        return absent::find_risk(collector, absent, shard, proposed);
    };
    Some(reason.into())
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
            collector.cluster.tasks.spawn(compare_with_all(
                collector.clone(),
                id,
                round.watermarks.keys().copied().collect(),
            ));
        }
        if round.comparison == ComparisonProgress::Running {
            return GcReply { pending: true, ..GcReply::default() };
        }
        let failed = shards.keys().filter(|shard| !round.watermarks.contains_key(shard));
        let blocked: BlockedPartitions = failed
            .map(|shard| (shard.partition, "could not repair the partition".into()))
            .collect();
        verified_response(&round.watermarks, &blocked)
    })
}

async fn compare_with_all(
    collector: Arc<GarbageCollector>,
    id: RoundId,
    mut shards: BTreeSet<Shard>,
) {
    let cluster = &collector.cluster;
    let view = cluster.view();
    // Whatever the owners in this datacenter have need not cross the WAN.
    let mut peers = cluster.others();
    peers.sort_by_key(|peer| cluster.is_remote(*peer));
    peers.retain(|peer| {
        let is_ignored =
            mutation::is_on(Mutation::CollectWithinDatacenter) && cluster.is_remote(*peer);
        !is_ignored && !mutation::is_on(Mutation::SkipComparison)
    });
    for peer in peers {
        if with_round(&collector, id, |_| ()).is_err() {
            return;
        }
        let is_shared =
            |shard: &Shard| owns(&view, cluster.id, *shard) && owns(&view, peer, *shard);
        let partitions =
            shards.iter().copied().filter(is_shared).map(|shard| shard.partition).collect();
        let done = match collector.repair.is_catching_up(peer) {
            true => BTreeSet::new(), // Each owner would fetch the entire backlog.
            false => catch_up::with_peer(&collector, peer, &partitions, CompareMode::Always).await,
        };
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

/// Builds a response that lists the shards of `verified`, and the reasons against the others.
fn verified_response(verified: &ShardWatermarks, blocked: &BlockedPartitions) -> GcReply {
    let shards = without_watermarks(verified);
    GcReply { blockers: GcBlocker::group(blocked), ..watermark_response(&shards) }
}

fn watermark_response(watermarks: &ShardWatermarks) -> GcReply {
    GcReply { watermarks: encode_watermarks(watermarks), ..GcReply::default() }
}
