//! Garbage collection of tombstones and expired values.
//!
//! An owner removes a tombstone once its [GC watermark](atoll_antientropy::GcWatermark) covers it.
//! This does not depend on clocks, and there is no grace period after which a node must not rejoin.
//!
//! ```text
//!   expiry.rs     deletes expired values
//!   sweep.rs      removes covered tombstones; records required watermarks
//!   reindex.rs    rebuilds the index of both after corruption
//!   round.rs      leads a round: owners fetch all events below the watermarks, then raise them
//!   member.rs     handles the steps of a round on each member
//!   absent.rs     decides which shards a round may include while members are down
//!   catch_up.rs   adopts another owner's watermarks on a new or recovering owner
//!   residual.rs   reports residual records to operators
//! ```
//!
//! [`crate::replica::watermarks`] stores this node's watermarks and decides which states they
//! reject.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::GcWatermark;
use atoll_ring::{NodeId, Partition};
use atoll_wire::{
    GcBlocker, GcReply, GcRequest, GcStep, Shard, ShardWatermarks,
    gc::{decode_watermarks, encode_watermarks},
    limits::{BUCKET_N_MAX, ROUND_PARTITIONS_MAX, SHARDS_MAX},
    millis_u64,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::{
        Cluster,
        call::{self, CallFailure, Policy},
    },
    coordinate::Coordinator,
    repair::AntiEntropy,
    replica::LocalReplica,
};

pub(crate) mod absent;
pub(crate) mod catch_up;
pub(crate) mod expiry;
pub(crate) mod member;
pub(crate) mod reindex;
pub(crate) mod residual;
pub(crate) mod round;
pub(crate) mod sweep;

/// Timeout for a member's response to a step.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Number of times per GC period that a node checks for expired values and tombstones.
const PASSES_PER_PERIOD: u32 = 4;

/// Number of GC periods without progress after which `status` reports the cause. An occasional
/// blocked round is normal.
const PERIODS_UNTIL_REPORTED: u32 = 3;

/// A node's garbage collector. Its state is rebuilt after a restart.
pub(crate) struct GarbageCollector {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    /// Deletes expired values, with ordinary replicated writes.
    coordinator: Arc<Coordinator>,
    /// Compares partitions with the other owners before a watermark is raised.
    repair: Arc<AntiEntropy>,
    clock: Arc<dyn Clock>,

    /// See [`NodeParts::gc_period`](crate::NodeParts::gc_period).
    pub(crate) period: Option<Duration>,
    state: Mutex<GcState>,
    reports: Mutex<absent::HandoffReports>,
}

#[derive(Default)]
struct GcState {
    /// The watermarks needed to remove the local tombstones, and when each was first needed.
    required: BTreeMap<Shard, (GcWatermark, Instant)>,
    /// Partitions whose watermark was raised since their last sweep.
    raised: BTreeSet<Partition>,
    /// The round that this node is participating in.
    round: Option<member::RoundParticipation>,
    /// The partitions that the last round skipped, as reported by its leader.
    blocked: BlockedPartitions,
    expired: u64,
    /// True if a member has reported tombstones since the leader's last period.
    is_round_requested: bool,
}

/// Partitions that cannot be collected, each with one reason.
type BlockedPartitions = BTreeMap<Partition, String>;

/// The garbage collection fields of [`atoll_wire::NodeStatus`].
pub(crate) struct GcStatus {
    pub(crate) collected: u64,
    pub(crate) expired: u64,
    pub(crate) lag_ms: u64,
    pub(crate) blocker: String,
    pub(crate) blockers: Vec<GcBlocker>,
}

impl GarbageCollector {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        coordinator: Arc<Coordinator>,
        repair: Arc<AntiEntropy>,
        period: Option<Duration>,
    ) -> Self {
        GarbageCollector {
            cluster: replica.cluster.clone(),
            clock: replica.cluster.clock.clone(),
            replica,
            coordinator,
            repair,
            period,
            state: Mutex::default(),
            reports: Mutex::default(),
        }
    }

    /// Returns true if this node has tombstones that its watermarks do not cover.
    pub(crate) fn needs_round(&self) -> bool {
        !self.state.lock().required.is_empty()
    }

    /// Records that another member needs a round.
    pub(crate) fn request_round(&self) {
        self.state.lock().is_round_requested = true;
    }

    pub(crate) fn status(&self) -> GcStatus {
        let state = self.state.lock();
        let now = self.clock.now();
        let view = self.cluster.view();
        let lag = state.required.values().map(|(_, since)| now - *since).max().unwrap_or_default();
        let down = absent::down_members(&self.cluster);
        let mut blocked = BlockedPartitions::new();
        for (shard, (_, since)) in &state.required {
            if self.period.is_none_or(|period| now - *since <= period * PERIODS_UNTIL_REPORTED) {
                continue;
            }
            blocked.entry(shard.partition).or_insert_with(|| {
                let reported = || state.blocked.get(&shard.partition).cloned();
                absent::find_needed(&view, self.cluster.id, &down, *shard).or_else(reported).unwrap_or_else(|| {
                    format!(
                        "no progress from the GC leader {}; check that it can reach all members",
                        leader(&self.cluster)
                    )
                })
            });
        }
        let blockers = GcBlocker::group(&blocked);
        let widest = blockers.iter().max_by_key(|blocker| blocker.count);
        let blocker = widest.map_or_default(|blocker| blocker.reason.clone());

        GcStatus {
            collected: self.replica.collected_count(),
            expired: state.expired,
            lag_ms: millis_u64(lag),
            blocker,
            blockers,
        }
    }
}

/// Raises this node's watermarks and schedules removal of the tombstones that they cover. The
/// caller must ensure that the local records reflect every event below them.
fn raise_watermarks(collector: &GarbageCollector, watermarks: ShardWatermarks) {
    collector.state.lock().raised.extend(watermarks.keys().map(|shard| shard.partition));
    collector.replica.watermarks.raise(watermarks);
}

/// Returns the GC leader: the member with the lowest node ID among those that are up. Rounds are
/// safe with several leaders, so members may disagree.
fn leader(cluster: &Cluster) -> NodeId {
    let up = cluster.others().into_iter().filter(|other| cluster.failure_detector.is_up(*other));
    up.fold(cluster.id, NodeId::min)
}

/// Returns the number of partitions whose shards fit in one message. It is a power of two.
fn partitions_per_request(replica: &LocalReplica) -> u16 {
    let altered = replica.cluster.view().altered_buckets().len();
    let fitting = (SHARDS_MAX / (2 * replica.buckets.replication_count() + altered)).max(1);
    ROUND_PARTITIONS_MAX.min(1 << fitting.ilog2())
}

/// Returns the first and last partition of each range that one request can cover.
fn partition_ranges(replica: &LocalReplica) -> Vec<(u16, u16)> {
    let partitions = replica.cluster.view().partitions();
    let count = partitions_per_request(replica);
    let firsts = partitions.all().step_by(count.into());
    firsts.map(|first| (first.0, first.0 + (count - 1))).collect()
}

/// Lists each partition of a message's blockers with its reason.
fn ungroup(blockers: &[GcBlocker]) -> impl Iterator<Item = (Partition, &str)> {
    blockers.iter().flat_map(|GcBlocker { reason, partitions, .. }| {
        partitions.iter().map(move |partition| (*partition, reason.as_str()))
    })
}

/// Builds the request for one step on the given shards. Only the fence step carries watermarks.
fn step_request(
    step: GcStep,
    round: u64,
    partitions: (u16, u16),
    watermarks: &ShardWatermarks,
) -> GcRequest {
    let watermarks = match step {
        GcStep::Fence => encode_watermarks(watermarks),
        _ => encode_watermarks(&without_watermarks(watermarks)),
    };
    GcRequest { step, round, partitions, absent: Vec::new(), blockers: Vec::new(), watermarks }
}

fn without_watermarks(shards: &ShardWatermarks) -> ShardWatermarks {
    shards.keys().map(|shard| (*shard, GcWatermark::NONE)).collect()
}

/// The reason that a member did not complete a step.
#[derive(Debug, thiserror::Error)]
enum GcStepError {
    #[error("{0} did not respond")]
    NoResponse(NodeId),
    #[error("{0} rejected the request: {1}")]
    Refused(NodeId, String),
}

/// Sends a step to a member, which may be this node. On success the local view is at least as new
/// as the member's.
async fn call_member(
    collector: &Arc<GarbageCollector>,
    member: NodeId,
    request: GcRequest,
) -> Result<(GcReply, ShardWatermarks), GcStepError> {
    let cluster = &collector.cluster;
    let result = if member == cluster.id {
        let reply = member::handle_step(collector.clone(), cluster.view().epoch(), request).await;
        call::unwrap_reply::<GcRequest>(reply)
    } else {
        cluster.call(member, request, Policy::BULK_IN_VIEW.within(CALL_TIMEOUT)).await
    };
    match result {
        Ok(reply) if let Some(watermarks) = parse_watermarks(cluster, &reply.watermarks) => {
            Ok((reply, watermarks))
        }
        Err(CallFailure::Outdated(..)) => Err(GcStepError::Refused(member, RING_CHANGING.into())),
        Err(CallFailure::Refused(failure)) => Err(GcStepError::Refused(member, failure.detail)),
        _ => Err(GcStepError::NoResponse(member)),
    }
}

/// Decodes the watermarks in a message. Returns `None` if any shard is invalid for this ring.
fn parse_watermarks(cluster: &Cluster, tail: &Bytes) -> Option<ShardWatermarks> {
    let partitions = cluster.view().partitions();
    let exists = |shard: &Shard| {
        partitions.contains(shard.partition) && (1..=BUCKET_N_MAX).contains(&shard.copies)
    };
    decode_watermarks(tail).filter(|watermarks| watermarks.keys().all(exists))
}

const RING_CHANGING: &str = "the ring is changing";
