//! The local indexes of the records: the change feed, the value index, the secondary indexes and
//! the lifetime index.
//!
//! An index is derived from the records and is never replicated. The code here can read records but
//! cannot change them. The replica calls it in the commit of each record, and builds missing
//! entries in the background.

use std::sync::Arc;

use atoll_wire::{ErrorCode, Failure};

use crate::{
    cluster::Cluster,
    replica::{
        buckets::BucketCatalog, feed::FeedIndex, lifetimes::LifetimeIndex, trees::MerkleTrees,
        trust::Trust,
    },
    storage::{StoreError, commit::CommitQueue},
};

/// The state of all local indexes, and the parts of the node that they read.
pub(crate) struct Indexes {
    pub(crate) feed: FeedIndex,
    pub(crate) lifetimes: LifetimeIndex,
    pub(super) cluster: Arc<Cluster>,
    pub(super) disk: Arc<CommitQueue>,
    pub(super) buckets: Arc<BucketCatalog>,
    pub(super) trees: Arc<MerkleTrees>,
    pub(super) trust: Arc<Trust>,
}

impl Indexes {
    /// Loads the state of the indexes. `start_id` identifies this start of the node.
    pub(crate) fn open(
        disk: Arc<CommitQueue>,
        buckets: Arc<BucketCatalog>,
        trees: Arc<MerkleTrees>,
        trust: Arc<Trust>,
        start_id: u64,
    ) -> Result<Self, StoreError> {
        let cluster = buckets.cluster.clone();
        Ok(Indexes {
            feed: FeedIndex::open(cluster.clone(), disk.clone(), start_id)?,
            lifetimes: LifetimeIndex::new(cluster.view().partitions()),
            cluster,
            disk,
            buckets,
            trees,
            trust,
        })
    }
}

/// Returns the error of a scan or a request that needs an index which is not complete.
pub(crate) fn building_failure() -> Failure {
    let detail = "too few owners have finished building the bucket's change feed or index; \
                  try again later (`atoll bucket list` shows the progress)";
    Failure { retry_after_ms: 1000, ..Failure::refused(ErrorCode::IndexBuilding, detail) }
}
