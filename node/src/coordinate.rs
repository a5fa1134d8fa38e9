//! The request coordinator: what a node does for a client. One file per operation, the same parts in the same order.
//!
//! [`write`] is the story of a put and of a delete, its second half in [`replicate`]; [`get`] is that of a read. Both begin with
//! a [`Place`]: where the key lives, as one view sees it. [`response_tracker`] counts the votes on a write, [`forward`] gives one to
//! another node, [`fallbacks`] says who takes the seat of an owner that is out of reach, and [`local_write`] is the local step of a
//! write.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_ring::{Quorum, QuorumRequest};
use atoll_wire::{Effect, ErrorCode, Failure, bucket::Definition};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{
    clock::Clock,
    cluster::Cluster,
    replica::{LocalReplica, permissions::Permissions, place::Place},
    request::{hedge::Hedge, peer_latency::PeerLatencies, stats::RequestStats, trace::Traces},
    strong::Strong,
    tasks::Tasks,
};

pub(crate) mod explain;
pub(crate) mod fallbacks;
mod forward;
pub(crate) mod get;
pub(crate) mod list;
mod local_write;
pub(crate) mod many;
mod read_before_write;
mod replicate;
mod response_tracker;
pub(crate) mod session_quota;
mod step;
pub(crate) mod write;

/// Read repairs under way at the same time. Each holds the key's state until the slowest owner has answered. Past that a
/// read answers as usual and repairs nothing; the next one may.
pub const MENDS_MAX: usize = 256;

/// The coordinator of quorum reads and writes. Passes requests for strong keys on to [`Strong`].
pub(crate) struct Coordinator {
    cluster: Arc<Cluster>,
    replica: Arc<LocalReplica>,
    strong: Arc<Strong>,
    permissions: Arc<Permissions>,
    clock: Arc<dyn Clock>,
    tasks: Arc<Tasks>,
    traces: Arc<Traces>,
    request_stats: Arc<RequestStats>,
    pub(crate) hedge: Arc<Hedge>,
    pub(crate) peer_latencies: PeerLatencies,
    session_quotas: session_quota::SessionQuotas,
    large_reads: get::LargeReads,
    mends: Arc<Semaphore>,
    repaired: AtomicU64,
}

impl Coordinator {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        strong: Arc<Strong>,
        permissions: Arc<Permissions>,
        traces: Arc<Traces>,
        request_stats: Arc<RequestStats>,
        hedge: Arc<Hedge>,
    ) -> Self {
        Coordinator {
            cluster: replica.cluster.clone(),
            clock: replica.clock.clone(),
            tasks: replica.cluster.tasks.clone(),
            replica,
            strong,
            permissions,
            traces,
            request_stats,
            hedge,
            peer_latencies: PeerLatencies::default(),
            session_quotas: session_quota::SessionQuotas::default(),
            large_reads: get::LargeReads::default(),
            mends: Arc::new(Semaphore::new(MENDS_MAX)),
            repaired: AtomicU64::new(0),
        }
    }

    /// A place among the read repairs under way, if there is one left.
    fn room_to_mend(&self) -> Option<OwnedSemaphorePermit> {
        self.mends.clone().try_acquire_owned().ok()
    }

    fn count_repair(&self) {
        self.repaired.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of read repairs since the start.
    pub(crate) fn repair_count(&self) -> u64 {
        self.repaired.load(Ordering::Relaxed)
    }
}

/// What a request needs, what it leaves out being as the bucket has it.
pub(crate) fn quorum(request: &QuorumRequest, place: &Place) -> Result<Quorum, Failure> {
    let Definition { n, properties, .. } = place.definition();
    Quorum::new(&properties.fill(request, *n), *n)
        .map_err(|error| Failure::refused(ErrorCode::BadQuorum, error.to_string()))
}

/// The partition has changed again and again, and the request has been planned as often as it may.
pub(crate) fn planned_in_vain(effect: Effect) -> Failure {
    let detail = format!(
        "the key's partition has changed its owners under the request, which is planned at most {PLANS_MAX} times; try \
         again (`atoll ring moves` shows what moves)"
    );
    let retry_after_ms = 100;
    Failure { effect, retry_after_ms, ..Failure::refused(ErrorCode::StaleView, detail) }
}

/// Why too few have answered, if others know what we do not.
pub(crate) const LEFT_BEHIND: &str = "because others know a newer view of the ring, which has not come here; try again, or through another node";

/// How often a request is planned, the first time included. A move changes its partition twice, so this is enough for one
/// that begins and ends under a request, and the beginning of the next.
pub(crate) const PLANS_MAX: usize = 4;

/// How long the error of a request that is lost waits for answers that are on their way.
const LOST_PATIENCE: Duration = Duration::from_millis(100);
