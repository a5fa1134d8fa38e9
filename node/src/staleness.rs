//! Bounded staleness: collects the votes of a quorum read in advance, so that one replica can
//! answer a read alone.
//!
//! ```text
//!   poll       ask a peer for the changes after a cursor           poller.rs, responder.rs
//!   fetch      get a reported change that has not arrived          fetch.rs
//!   compare    close a gap in the reports, with Merkle trees       gc/catch_up.rs
//! ```
//!
//! In a single datacenter, a node polls only the peers whose votes a recent read has needed. With
//! several, it polls all that share a partition with it. The peers answer from their
//! [change logs](crate::replica::change_log), and the results are kept in
//! [`crate::replica::freshness`]. `docs/internals/staleness.md` explains why the votes are valid.

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::NodeId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::{gc::GarbageCollector, repair::AntiEntropy, replica::LocalReplica};

mod fetch;
pub(crate) mod poller;
pub(crate) mod responder;

/// The maximum number of peers with which a node closes gaps concurrently.
const COMPARISONS_MAX: usize = 8;

/// The maximum number of large states that a node fetches concurrently.
const LARGE_FETCHES_MAX: usize = 4;

/// The state that the pollers and the responder of a node share.
pub(crate) struct VoteCollector {
    replica: Arc<LocalReplica>,
    repair: Arc<AntiEntropy>,
    gc: Arc<GarbageCollector>,
    comparisons: Semaphore,
    large_fetches: Semaphore,
    /// For each peer that polls this node, the log position at which the last reply ended.
    sent: Mutex<BTreeMap<NodeId, u64>>,
}

impl VoteCollector {
    pub(crate) fn new(
        replica: Arc<LocalReplica>,
        repair: Arc<AntiEntropy>,
        gc: Arc<GarbageCollector>,
    ) -> Self {
        VoteCollector {
            replica,
            repair,
            gc,
            comparisons: Semaphore::new(COMPARISONS_MAX),
            large_fetches: Semaphore::new(LARGE_FETCHES_MAX),
            sent: Mutex::default(),
        }
    }
}
