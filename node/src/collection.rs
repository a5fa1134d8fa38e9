//! Tombstone collection and expiry: how deleted data stops taking space.
//!
//! An owner removes a tombstone when its [floor](atoll_antientropy::Floor) covers it. No clock decides that, and there is no grace
//! period after which a node must not come back.
//!
//! ```text
//!   sweep.rs      each owner deletes expired values, removes covered tombstones, and notes the floors that the others need
//!   round.rs      one member leads a round, in which all owners come to hold every event under those floors, and raise theirs
//!   member.rs     what each member does in a round
//!   catch_up.rs   an owner that is new or has lost memory takes the floor of another
//!   remains.rs    what is still here, for operators
//! ```
//!
//! The floors of this node, and which states they keep out, are in [`crate::replica::floors`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::Floor;
use atoll_ring::{MemberState, NodeId, Partition};
use atoll_transport::CallError;
use atoll_wire::{
    Collect, CollectStep, Collected, FrameError, Lane, Reply, Request, Shard, ShardFloors,
    collection::{decode_floors, encode_floors},
    limits::BUCKET_N_MAX,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    clock::Clock,
    cluster::Cluster,
    coordinate::Coordinator,
    repair::Repair,
    replica::{LocalReplica, fence},
    request::activity::Activity,
    tasks::Tasks,
};

pub(crate) mod catch_up;
pub(crate) mod member;
pub(crate) mod remains;
pub(crate) mod round;
pub(crate) mod sweep;

/// How long a member may take to answer.
const CALL_LIMIT: Duration = Duration::from_secs(4);

/// A round that is held up now and then is normal. After so many periods without one, `status` says why.
const PERIODS_UNTIL_REPORTED: u32 = 3;

/// How collection stands on a node. All of it is found again after a restart.
pub(crate) struct Collection {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    /// Deletes expired values, with ordinary replicated writes.
    coordinator: Arc<Coordinator>,
    /// Compares partitions with the other owners before a floor is raised.
    repair: Arc<Repair>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    activity: Arc<Activity>,
    /// As [`Parts::collection_period`](crate::Parts::collection_period).
    pub(crate) period: Option<Duration>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The floors that the tombstones here need, and since when.
    wanted: BTreeMap<Shard, (Floor, Instant)>,
    /// Partitions in which a floor has risen since they were last swept.
    raised: BTreeSet<Partition>,
    /// The round in which this node takes part.
    round: Option<member::Participation>,
    /// What held up the last round, as its leader has said.
    obstacle: String,
    expired: u64,
}

/// The fields of the same names in [`atoll_wire::NodeStatus`].
pub(crate) struct Status {
    pub(crate) collected: u64,
    pub(crate) expired: u64,
    pub(crate) lag_ms: u64,
    pub(crate) obstacle: String,
}

impl Collection {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        coordinator: Arc<Coordinator>,
        repair: Arc<Repair>,
        activity: Arc<Activity>,
        period: Option<Duration>,
    ) -> Self {
        let cluster = replica.cluster.clone();
        let (clock, tasks) = (cluster.clock.clone(), cluster.tasks.clone());
        let state = Mutex::default();
        Collection { cluster, replica, coordinator, repair, clock, tasks, activity, period, state }
    }

    pub(crate) fn status(&self) -> Status {
        let state = self.state.lock();
        let oldest = state.wanted.values().map(|(_, since)| *since).min();
        let lag = oldest.map_or(Duration::ZERO, |since| self.clock.now() - since);
        let obstacle = match self.period {
            Some(period) if lag > period * PERIODS_UNTIL_REPORTED => {
                let told = Some(state.obstacle.clone()).filter(|why| !why.is_empty());
                absent(&self.cluster).or(told).unwrap_or_else(|| {
                    format!("{} leads the rounds: does it hear all members?", leader(&self.cluster))
                })
            }
            Some(_) | None => String::new(),
        };
        let lag_ms = u64::try_from(lag.as_millis()).unwrap_or(u64::MAX);
        Status {
            collected: self.replica.collected_count(),
            expired: state.expired,
            lag_ms,
            obstacle,
        }
    }
}

/// Raises floors of this node, and has the tombstones under them removed. The caller knows that the records reflect every event
/// under them.
fn raise(collection: &Collection, floors: ShardFloors) {
    collection.state.lock().raised.extend(floors.keys().map(|shard| shard.partition));
    collection.replica.floors.raise(floors);
}

/// The member with the lowest number.
fn leader(cluster: &Cluster) -> NodeId {
    cluster.others().into_iter().fold(cluster.id, NodeId::min)
}

/// The members without which there is no round, in words; none if all are up.
fn absent(cluster: &Cluster) -> Option<String> {
    let view = cluster.view();
    let is_dead = |id: &NodeId| view.member(*id).is_some_and(|it| it.state == MemberState::Dead);
    let down = cluster.others().into_iter().filter(|other| !cluster.failure_detector.is_up(*other));
    let (dead, down): (Vec<NodeId>, Vec<NodeId>) = down.partition(is_dead);
    let (nodes, advice) = match down.is_empty() {
        true => (dead, "must be out of the ring first (atoll ring moves)"),
        false => (down, "must be started, or removed (atoll cluster leave --dead)"),
    };
    let names: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
    (!names.is_empty()).then(|| format!("{} {advice}", names.join(" and ")))
}

/// A step about these shards. Floors are sent only where the step needs them.
fn step(step: CollectStep, round: u64, partitions: (u16, u16), floors: &ShardFloors) -> Collect {
    let floors = match step {
        CollectStep::Fence => encode_floors(floors),
        _ => encode_floors(&without_floors(floors.keys().copied())),
    };
    Collect { step, round, partitions, obstacle: String::new(), floors }
}

fn without_floors(shards: impl IntoIterator<Item = Shard>) -> ShardFloors {
    shards.into_iter().map(|shard| (shard, Floor::NONE)).collect()
}

/// Why a member has not taken a step.
#[derive(Debug, thiserror::Error)]
enum NoAnswer {
    #[error("{0} runs a version that collects no tombstones")]
    OlderVersion(NodeId),
    #[error("{0} does not answer")]
    Silent(NodeId),
    #[error("{0} says: {1}")]
    Refused(NodeId, String),
}

/// Asks a member, which may be this node. Afterwards our view is at least as new as the one that it answered with.
async fn ask(
    collection: &Arc<Collection>,
    member: NodeId,
    asked: Collect,
) -> Result<(Collected, ShardFloors), NoAnswer> {
    let deadline = collection.clock.now() + CALL_LIMIT;
    let envelope = collection.cluster.envelope(deadline, 0);
    let reply = if member == collection.cluster.id {
        member::answer(collection.clone(), envelope.epoch, asked).await
    } else {
        let call = collection.cluster.transport.call(
            member,
            Lane::Bulk,
            envelope,
            Request::Collect(asked),
        );
        let (epoch, reply) = match tokio::time::timeout_at(deadline, call).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(CallError::Unsendable(FrameError::TooNew { .. }))) => {
                return Err(NoAnswer::OlderVersion(member));
            }
            Ok(Err(_)) | Err(_) => return Err(NoAnswer::Silent(member)),
        };
        fence::catch_up(&collection.cluster, member, epoch, deadline).await;
        if collection.cluster.view().epoch() < epoch {
            return Err(NoAnswer::Refused(member, RING_CHANGES.into()));
        }
        reply
    };
    match reply {
        Reply::Collected(answer)
            if let Some(floors) = read_floors(&collection.cluster, &answer.floors) =>
        {
            Ok((answer, floors))
        }
        Reply::Failed(failure) => Err(NoAnswer::Refused(member, failure.detail)),
        _ => Err(NoAnswer::Silent(member)),
    }
}

/// The floors in a message, if all are of shards that can exist in this ring.
fn read_floors(cluster: &Cluster, tail: &Bytes) -> Option<ShardFloors> {
    let partitions = cluster.view().partitions();
    let exists = |shard: &Shard| {
        partitions.contains(shard.partition) && (1..=BUCKET_N_MAX).contains(&shard.copies)
    };
    decode_floors(tail).filter(|floors| floors.keys().all(exists))
}

const RING_CHANGES: &str = "the ring is changing";
