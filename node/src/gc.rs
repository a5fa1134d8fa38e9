//! Garbage collection of tombstones and expired values.
//!
//! An owner removes a tombstone once its [GC watermark](atoll_antientropy::GcWatermark) covers it.
//! This does not depend on clocks, and there is no grace period after which a node must not rejoin.
//!
//! ```text
//!   sweep.rs      deletes expired values and covered tombstones; records required watermarks
//!   round.rs      leads a round: owners fetch all events below the watermarks, then raise them
//!   member.rs     handles the steps of a round on each member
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
use atoll_ring::{MemberState, NodeId, Partition};
use atoll_transport::CallError;
use atoll_wire::{
    Channel, FrameError, GcReply, GcRequest, GcStep, Reply, Request, Shard, ShardWatermarks,
    gc::{decode_watermarks, encode_watermarks},
    limits::BUCKET_N_MAX,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::Cluster,
    coordinate::Coordinator,
    repair::AntiEntropy,
    replica::{LocalReplica, fence},
    request::activity::Activity,
    tasks::Tasks,
};

pub(crate) mod catch_up;
pub(crate) mod member;
pub(crate) mod residual;
pub(crate) mod round;
pub(crate) mod sweep;

/// Timeout for a member's response to a step.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);

/// Number of GC periods without progress after which `status` reports the cause. An occasional
/// blocked round is normal.
const PERIODS_UNTIL_REPORTED: u32 = 3;

/// A node's garbage collector. Its state is in memory only and is rebuilt after a restart.
pub(crate) struct GarbageCollector {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    /// Deletes expired values, with ordinary replicated writes.
    coordinator: Arc<Coordinator>,
    /// Compares partitions with the other owners before a watermark is raised.
    repair: Arc<AntiEntropy>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    activity: Arc<Activity>,
    /// See [`NodeParts::gc_period`](crate::NodeParts::gc_period).
    pub(crate) period: Option<Duration>,
    state: Mutex<GcState>,
}

#[derive(Default)]
struct GcState {
    /// The watermarks needed to remove the local tombstones, and when each was first needed.
    required: BTreeMap<Shard, (GcWatermark, Instant)>,
    /// Partitions whose watermark was raised since their last sweep.
    raised: BTreeSet<Partition>,
    /// The round that this node is participating in.
    round: Option<member::RoundParticipation>,
    /// The reason that the last round was blocked, as reported by its leader.
    blocker: String,
    expired: u64,
}

/// The garbage collection fields of [`atoll_wire::NodeStatus`].
pub(crate) struct GcStatus {
    pub(crate) collected: u64,
    pub(crate) expired: u64,
    pub(crate) lag_ms: u64,
    pub(crate) blocker: String,
}

impl GarbageCollector {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        coordinator: Arc<Coordinator>,
        repair: Arc<AntiEntropy>,
        activity: Arc<Activity>,
        period: Option<Duration>,
    ) -> Self {
        let cluster = replica.cluster.clone();
        let (clock, tasks) = (cluster.clock.clone(), cluster.tasks.clone());
        let state = Mutex::default();
        GarbageCollector {
            cluster,
            replica,
            coordinator,
            repair,
            clock,
            tasks,
            activity,
            period,
            state,
        }
    }

    pub(crate) fn status(&self) -> GcStatus {
        let state = self.state.lock();
        let oldest = state.required.values().map(|(_, since)| *since).min();
        let lag = oldest.map_or(Duration::ZERO, |since| self.clock.now() - since);
        let blocker = match self.period {
            Some(period) if lag > period * PERIODS_UNTIL_REPORTED => {
                let reported = Some(state.blocker.clone()).filter(|reason| !reason.is_empty());
                describe_absent_members(&self.cluster).or(reported).unwrap_or_else(|| {
                    format!(
                        "no progress from the GC leader {}; check that it can reach all members",
                        leader(&self.cluster)
                    )
                })
            }
            Some(_) | None => String::new(),
        };
        let lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
        GcStatus {
            collected: self.replica.collected_count(),
            expired: state.expired,
            lag_ms,
            blocker,
        }
    }
}

/// Raises this node's watermarks and schedules removal of the tombstones that they cover. The
/// caller must ensure that the local records reflect every event below them.
fn raise_watermarks(collector: &GarbageCollector, watermarks: ShardWatermarks) {
    collector.state.lock().raised.extend(watermarks.keys().map(|shard| shard.partition));
    collector.replica.watermarks.raise(watermarks);
}

/// Returns the GC leader: the member with the lowest node ID.
fn leader(cluster: &Cluster) -> NodeId {
    cluster.others().into_iter().fold(cluster.id, NodeId::min)
}

/// Returns a message naming the unreachable members that block a round, or `None` if all are up.
fn describe_absent_members(cluster: &Cluster) -> Option<String> {
    let view = cluster.view();
    let is_dead =
        |id: &NodeId| view.member(*id).is_some_and(|member| member.state == MemberState::Dead);
    let down = cluster.others().into_iter().filter(|other| !cluster.failure_detector.is_up(*other));
    let (dead, down): (Vec<NodeId>, Vec<NodeId>) = down.partition(is_dead);
    let (nodes, advice) = match down.is_empty() {
        true => (dead, "must finish leaving the ring first (see `atoll ring moves`)"),
        false => (down, "must be started, or removed with `atoll cluster leave --dead`"),
    };
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    (!names.is_empty()).then(|| format!("{} {advice}", names.join(" and ")))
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
        _ => encode_watermarks(&without_watermarks(watermarks.keys().copied())),
    };
    GcRequest { step, round, partitions, blocked_reason: String::new(), watermarks }
}

fn without_watermarks(shards: impl IntoIterator<Item = Shard>) -> ShardWatermarks {
    shards.into_iter().map(|shard| (shard, GcWatermark::NONE)).collect()
}

/// The reason that a member did not complete a step.
#[derive(Debug, thiserror::Error)]
enum GcStepError {
    #[error("{0} runs an older version without tombstone garbage collection")]
    OlderVersion(NodeId),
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
    let deadline = collector.clock.now() + CALL_TIMEOUT;
    let envelope = collector.cluster.envelope(deadline, 0);
    let reply = if member == collector.cluster.id {
        member::handle_step(collector.clone(), envelope.epoch, request).await
    } else {
        let call = collector.cluster.transport.call(
            member,
            Channel::Bulk,
            envelope,
            Request::Collect(request),
        );
        let (epoch, reply) = match tokio::time::timeout_at(deadline, call).await {
            Ok(Ok(response)) => response,
            Ok(Err(CallError::Unsendable(FrameError::TooNew { .. }))) => {
                return Err(GcStepError::OlderVersion(member));
            }
            Ok(Err(_)) | Err(_) => return Err(GcStepError::NoResponse(member)),
        };
        fence::catch_up(&collector.cluster, member, epoch, deadline).await;
        if collector.cluster.view().epoch() < epoch {
            return Err(GcStepError::Refused(member, RING_CHANGING.into()));
        }
        reply
    };
    match reply {
        Reply::Collected(response)
            if let Some(watermarks) =
                parse_watermarks(&collector.cluster, &response.watermarks) =>
        {
            Ok((response, watermarks))
        }
        Reply::Failed(failure) => Err(GcStepError::Refused(member, failure.detail)),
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
