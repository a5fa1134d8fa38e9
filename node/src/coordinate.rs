//! The request coordinator, which executes client requests. Each operation has its own module.
//!
//! [`mod@write`] implements put and delete, with the replication phase in [`replicate`]. [`get`]
//! implements reads. Both start from a [`KeyRoute`], the key's placement in one view.
//! [`response_tracker`] counts write acknowledgements, [`forward`] sends a write to another
//! coordinator, [`fallbacks`] selects substitutes for unreachable owners, and [`local_write`]
//! applies a write locally. [`hop_latencies`] and [`traffic`] measure what tuning needs.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::Kind;
use atoll_ring::{ConsistencyLevel, NodeId, Quorum, QuorumRequest};
use atoll_wire::{ErrorCode, Failure, ReadRepairMode, Receipt, ReplicaReport, WriteEffect};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::{
    catalog::{permissions::Permissions, route::KeyRoute},
    clock::Clock,
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::LocalReplica,
    request::{
        hedge::HedgePolicy, peer_latency::PeerLatencies, stats::RequestStats, trace::Traces,
    },
    strong::StrongCoordinator,
    tasks::Tasks,
};

mod deadline_changes;
pub(crate) mod explain;
pub(crate) mod fallbacks;
pub(crate) mod feed;
pub(crate) mod find;
mod forward;
pub(crate) mod get;
pub(crate) mod goals;
pub(crate) mod hop_latencies;
pub(crate) mod list;
mod local_write;
pub(crate) mod many;
mod paging;
pub(crate) mod proof;
pub(crate) mod range;
mod read_before_write;
mod read_memory;
mod replicate;
mod response_tracker;
mod scan_quorum;
pub(crate) mod session_quota;

pub(crate) mod traffic;
pub(crate) mod write;

/// Maximum number of concurrent read repairs. Each holds the key's state until the slowest owner
/// has responded. Beyond this limit, reads respond as usual but skip the repair.
pub const READ_REPAIRS_MAX: usize = 256;

/// The coordinator of quorum reads and writes. Passes requests for strong keys on to
/// [`StrongCoordinator`].
pub(crate) struct Coordinator {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    strong: Arc<StrongCoordinator>,
    permissions: Arc<Permissions>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    traces: Arc<Traces>,
    request_stats: Arc<RequestStats>,
    pub(crate) hedge: Arc<HedgePolicy>,
    pub(crate) peer_latencies: PeerLatencies,
    /// Held while latency probes are being sent.
    probing: tokio::sync::Mutex<()>,
    pub(crate) traffic: traffic::Traffic,
    pub(crate) goals: goals::GoalMonitor,
    session_quotas: session_quota::SessionQuotas,
    write_batches: replicate::OpenBatches,
    large_reads: read_memory::LargeReads,
    value_reads: read_memory::LargeReads,
    sufficient_sets: find::candidates::SufficientSets,
    read_repair_permits: Arc<Semaphore>,
    repaired: AtomicU64,
}

impl Coordinator {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        strong: Arc<StrongCoordinator>,
        permissions: Arc<Permissions>,
        request_stats: Arc<RequestStats>,
        hedge: Arc<HedgePolicy>,
        staleness_samples: u32,
    ) -> Self {
        Coordinator {
            probing: Default::default(),
            goals: Default::default(),
            traffic: traffic::Traffic::new(staleness_samples, replica.clock.now()),
            cluster: replica.cluster.clone(),
            clock: replica.clock.clone(),
            tasks: replica.cluster.tasks.clone(),
            traces: replica.traces.clone(),
            replica,
            strong,
            permissions,
            request_stats,
            hedge,
            peer_latencies: PeerLatencies::default(),
            session_quotas: session_quota::SessionQuotas::default(),
            write_batches: Default::default(),
            large_reads: Default::default(),
            value_reads: Default::default(),
            sufficient_sets: Default::default(),
            read_repair_permits: Arc::new(Semaphore::new(READ_REPAIRS_MAX)),
            repaired: AtomicU64::new(0),
        }
    }

    /// Returns a permit for one read repair, or `None` if the limit has been reached.
    fn try_acquire_repair_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.read_repair_permits.clone().try_acquire_owned().ok()
    }

    fn count_repair(&self) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of read repairs since the start.
    pub(crate) fn repair_count(&self) -> u64 {
        self.repaired.load(Ordering::Relaxed)
    }
}

/// Resolves a request's quorum, using the bucket's defaults for unspecified values.
///
/// A request names no datacenter only if its client has not yet learned that the cluster has
/// several. It then refers to the datacenter of this node.
pub(crate) fn quorum(request: &QuorumRequest, route: &KeyRoute) -> Result<Quorum, Failure> {
    let mut request = *request;
    if request.datacenter.is_none() && route.view.has_several_datacenters() {
        request.datacenter = route.view.member(route.local_id).map(|member| member.datacenter);
    }
    let (view, bucket) = (&route.view, route.on_ring());
    let (mut transition, mut stored) =
        (view.replication(bucket), view.replication_in(route.partition, bucket).wider());
    if mutation::is_on(Mutation::CountsNotLevels) {
        (transition, stored) = (atoll_ring::Transition::settled(transition.to), transition.to);
    }
    route.definition().quorum_during(&request, view, transition, stored).map_err(|error| {
        let is_datacenter = error.is_about_datacenter();
        let code = if is_datacenter { ErrorCode::BadDatacenter } else { ErrorCode::BadQuorum };
        Failure::refused(code, error.to_string())
    })
}

/// Returns the time from which a read that began at `now` may return without meeting its level.
///
/// # Errors
/// Fails if the read has a guarantee that a downgrade would break.
fn downgrade_time(
    after_ms: Option<u32>,
    route: &KeyRoute,
    repair: ReadRepairMode,
    in_session: bool,
    now: Instant,
) -> Result<Option<Instant>, Failure> {
    let Some(after_ms) = after_ms else { return Ok(None) };
    let conflict = if route.kind == Kind::Strong {
        "the reads of a strong bucket are always linearizable"
    } else if in_session {
        "a session must observe its earlier reads and writes"
    } else if repair == ReadRepairMode::Blocking {
        "blocking read repair must wait for a quorum"
    } else {
        return Ok(Some(now + Duration::from_millis(after_ms.into())));
    };
    let detail = format!("the read cannot be downgraded, because {conflict}; omit downgrade-after");
    Err(Failure::refused(ErrorCode::BadQuorum, detail))
}

/// Returns true if a node is in another datacenter than this one.
fn is_distant(route: &KeyRoute, node: NodeId) -> bool {
    let view = &route.view;
    view.has_several_datacenters() && view.datacenter_of(node) != view.datacenter_of(route.local_id)
}

/// Returns the error for a request that reached its replanning limit because the partition kept
/// changing.
pub(crate) fn replanning_exhausted(effect: WriteEffect) -> Failure {
    let detail = format!(
        "the owners of the key's partition kept changing and the request failed after {PLANS_MAX} \
         attempts; try again (`atoll ring moves` lists the moves in progress)"
    );
    let retry_after_ms = 100;
    Failure { effect, retry_after_ms, ..Failure::refused(ErrorCode::StaleView, detail) }
}

/// Explains why a request that failed with `code` has received no more replies.
fn describe_cause(code: ErrorCode) -> &'static str {
    match code {
        ErrorCode::DeadlinePassed => "before the deadline",
        ErrorCode::StaleView => {
            "because other nodes have a newer view of the ring that this node has not received \
             yet; try again or use another node"
        }
        _ => "and no other replica is available",
    }
}

/// Maximum number of times that a request is planned, including the first. A move changes its
/// partition twice, so this covers one complete move during the request plus the start of the next.
pub(crate) const PLANS_MAX: usize = 4;

/// Time that a request that can no longer succeed waits for in-flight responses before failing.
const FAILURE_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// Describes the replies of a quorum that was not met, which may be numerous enough but come from
/// fallbacks or lack an fsync.
fn describe_count(received: u8, needed: u8, replies: &str) -> String {
    if received < needed {
        format!("received only {received} of {needed} required {replies}")
    } else {
        format!("received too few of the {replies} that this level requires")
    }
}

/// Returns the request with the strict majority of owners as its read level.
fn strict_majority(request: QuorumRequest) -> QuorumRequest {
    let majority = Some(ConsistencyLevel::Quorum);
    QuorumRequest { r: majority, pr: majority, sloppy: Some(false), ..request }
}

/// Returns the receipt of a read that this node has coordinated, without repairs.
fn read_receipt(route: &KeyRoute, quorum: &Quorum, reports: Vec<ReplicaReport>) -> Receipt {
    Receipt::for_read(&route.view, route.owners(quorum.n()), quorum, route.local_id, reports)
}
