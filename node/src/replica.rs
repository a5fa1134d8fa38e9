//! The local replica: returns its state of a key and joins incoming states into it. On a fallback,
//! the local copy is a hint.
//!
//! Joins are commutative and idempotent, so the origin of a state does not matter. A corrupt record
//! is neither missing nor deleted. It is quarantined when first read, and the key becomes
//! unverified: incoming states are joined into a new record and acknowledged writes are stored, but
//! this node's responses for the key do not count until it has been compared with every other owner
//! ([`crate::repair::quarantine`]). A node whose disk is nearly full joins nothing new, but still
//! acknowledges states that it already has.
//!
//! Requests planned before the partition last changed are rejected ([`crate::replica::fence`]). So
//! are owner-only operations on other nodes: a node never creates a row in a partition that it does
//! not own.

pub(crate) mod batch;
pub(crate) mod buckets;
pub(crate) mod change_log;
pub(crate) mod deltas;
mod failures;
pub(crate) mod feed;
pub(crate) mod fence;
mod fetch_handler;
pub(crate) mod freshness;
pub(crate) mod hints;
pub(crate) mod index_builder;
mod joins;
pub(crate) mod lifecycle;
pub(crate) mod lifetimes;
pub(crate) mod listing;
pub(crate) mod local_copy;
pub(crate) mod permissions;
pub(crate) mod range_scan;
pub(crate) mod record_writes;
pub(crate) mod relay;
mod replicate_handler;
pub(crate) mod reservations;
pub(crate) mod route;
pub(crate) mod secondary_index;
pub(crate) mod strong;
pub(crate) mod transfer;
pub(crate) mod trees;
pub(crate) mod trust;
pub(crate) mod value_index;
pub(crate) mod watermarks;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_antientropy::{CrdtState, Kind};
use atoll_ring::{Epoch, NodeId, Partition};
use atoll_wire::{BucketId, Envelope, ErrorCode, Failure, Role, limits::RECORD_KEY_BYTES_MAX};
use buckets::BucketCatalog;
use bytes::Bytes;
use failures::disk_timeout;
pub(crate) use failures::{corrupt, hints_full, overloaded, verifying};
use fetch_handler::fetch;
pub(crate) use fetch_handler::handle_fetch;
use hints::Hints;
pub(crate) use joins::{join, remove, restore, store};
use lifecycle::Lifecycle;
pub(crate) use local_copy::{
    KeyState, LocalCopy, PriorCopy, joined_hints, key_state, read, read_prior,
};
use parking_lot::{Mutex, MutexGuard};
use replicate_handler::{AcceptedWrite, accept_write};
pub(crate) use replicate_handler::{ack_trace_event, replicate};
use strong::{steps::PaxosCounters, watches::Watches};
use tokio::time::Instant;
use trees::MerkleTrees;
use trust::Trust;
use watermarks::WatermarkStore;

use crate::{
    clock::Clock,
    cluster::Cluster,
    config::{HintLimits, UnverifiedStart},
    flow::Pacer,
    request::trace::Traces,
    storage::{StoreError, commit::CommitQueue, disk_space::DiskSpace, rows},
};

/// The data that this node stores, and the indexes that must change together with it.
pub(crate) struct LocalReplica {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) disk: Arc<CommitQueue>,
    pub(crate) traces: Arc<Traces>,
    pub(crate) pacer: Pacer,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) disk_space: Arc<DiskSpace>,
    pub(crate) buckets: Arc<BucketCatalog>,
    pub(crate) trees: MerkleTrees,
    pub(crate) lifetimes: lifetimes::LifetimeIndex,
    pub(crate) trust: Arc<Trust>,
    pub(crate) hints: Hints,
    pub(crate) watermarks: WatermarkStore,
    pub(crate) paxos: PaxosCounters,
    pub(crate) watches: Watches,
    pub(crate) changes: change_log::ChangeLog,
    pub(crate) feed: feed::FeedIndex,
    pub(crate) freshness: freshness::Freshness,
    replicate_permits: tokio::sync::Semaphore,
    orphans: Mutex<OrphanedRows>,
    corrupt: AtomicU64,
    collected: AtomicU64,
}

impl LocalReplica {
    /// Loads the buckets, hints, GC watermarks and Merkle trees from disk.
    #[expect(clippy::too_many_arguments, reason = "each argument is a separate dependency")]
    pub(crate) fn open(
        cluster: Arc<Cluster>,
        lifecycle: Arc<Lifecycle>,
        disk: Arc<CommitQueue>,
        traces: Arc<Traces>,
        pacer: Pacer,
        hint_limits: HintLimits,
        unverified_start: UnverifiedStart,
        recovery_delay: Duration,
    ) -> Result<Self, StoreError> {
        let (id, view, clock) = (cluster.id, cluster.view(), cluster.clock.clone());
        let buckets = Arc::new(BucketCatalog::open(disk.clone(), view.bucket_n())?);
        Ok(LocalReplica {
            trees: MerkleTrees::open(disk.clone(), buckets.clone(), &cluster.secret, &view, id)?,
            lifetimes: lifetimes::LifetimeIndex::new(view.partitions()),
            disk_space: Arc::new(DiskSpace::new(disk.clone())),
            trust: Arc::new(Trust::open(
                cluster.clone(),
                disk.clone(),
                buckets.clone(),
                unverified_start,
                lifecycle.boot_info.proof.clone(),
                recovery_delay,
            )?),
            hints: Hints::open(disk.clone(), hint_limits)?,
            watermarks: WatermarkStore::open(disk.clone(), &view, id)?,
            paxos: PaxosCounters::open(&disk)?,
            watches: Watches::default(),
            changes: change_log::ChangeLog::new(&cluster.secret),
            feed: feed::FeedIndex::open(cluster.clone(), disk.clone(), lifecycle.start_id())?,
            freshness: freshness::Freshness::default(),
            orphans: Mutex::default(),
            corrupt: AtomicU64::new(0),
            collected: AtomicU64::new(0),
            cluster,
            clock,
            disk,
            traces,
            pacer,
            replicate_permits: tokio::sync::Semaphore::new(
                replicate_handler::IN_FLIGHT_KIB_WITHOUT_MEMORY,
            ),
            lifecycle,
            buckets,
        })
    }

    /// Returns the owners of a bucket's keys in a partition, according to the current view.
    pub(crate) fn owners_of(
        &self,
        partition: atoll_ring::Partition,
        bucket: BucketId,
    ) -> atoll_ring::PartitionOwners {
        let bucket = self.buckets.on_ring(bucket);
        self.cluster.with_view(|view| view.bucket_owners(partition, bucket))
    }

    /// Checks that storage is working and the disk has free space.
    ///
    /// # Errors
    /// Returns the rejection to send. Nothing was changed.
    pub(crate) fn check_writable(&self) -> Result<(), Failure> {
        self.disk
            .check_writable()
            .map_err(|error| Failure::refused(ErrorCode::Stopping, error.to_string()))?;
        self.disk_space.check()
    }

    /// Like `check_writable`, but lets a change that only removes data use the reserved space.
    /// Otherwise a full disk could never be emptied.
    ///
    /// # Errors
    /// See [`check_writable`](LocalReplica::check_writable).
    pub(crate) fn check_change_allowed(&self, only_removes: bool) -> Result<(), Failure> {
        match self.check_writable() {
            Err(failure) if failure.code == ErrorCode::ReadOnly && only_removes => {
                self.disk_space.record_removal();
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Returns the kind of a bucket, or `None` if the bucket is unknown.
    pub(crate) fn kind_of(&self, bucket: BucketId) -> Option<Kind> {
        self.buckets.entry(bucket).map(|entry| entry.definition.kind)
    }

    /// Decodes a state sent by another node. Returns `None` if it is malformed or does not match
    /// the bucket's kind.
    pub(crate) fn decode_state(&self, bucket: BucketId, state: &Bytes) -> Option<CrdtState> {
        let decoded = CrdtState::decode(state).ok()?;
        (Some(decoded.kind()) == self.kind_of(bucket)).then_some(decoded)
    }

    /// Decodes the state that a restore installs.
    pub(crate) fn decode_restored(
        &self,
        bucket: BucketId,
        state: &Bytes,
    ) -> Result<CrdtState, Failure> {
        let detail = "the restored record is not valid for this bucket";
        self.decode_state(bucket, state)
            .ok_or_else(|| Failure::refused(ErrorCode::Malformed, detail))
    }

    /// Returns true if this node knows the bucket and its view is recent enough for the request.
    pub(crate) fn can_serve_now(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        !self.buckets.is_unknown(envelope.bucket) && !self.is_behind(envelope, owner, key)
    }

    /// Returns true if the request was planned under a newer view that this node needs first. That
    /// is the case for strong keys, and when `owner` does not own the key in the local view. For
    /// other keys, an owner can serve reads and writes without the newest view.
    pub(crate) fn is_behind(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        let (view, bucket) = (self.cluster.view(), envelope.bucket);
        envelope.role == Role::Node && envelope.epoch > view.epoch() && {
            let partition = view.partition(bucket.token(key));
            strong::is_strong(self, bucket)
                || !fence::node_stores_bucket(self, owner, partition, bucket)
        }
    }

    pub(crate) fn orphans(&self) -> MutexGuard<'_, OrphanedRows> {
        self.orphans.lock()
    }

    pub(crate) fn count_corrupt(&self) {
        self.corrupt.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of corrupt records found since the start.
    pub(crate) fn corrupt_count(&self) -> u64 {
        self.corrupt.load(Ordering::Relaxed)
    }

    /// Returns a number that increases whenever corruption is found. If it is equal before and
    /// after a read without a lock, then nothing was quarantined in between.
    pub(crate) fn corruption_generation(&self) -> u64 {
        self.corrupt_count() + self.disk.guard().damage_count()
    }

    /// Records the removal of a tombstone or an obsolete record. Its space is reclaimed when enough
    /// has accumulated or the disk is full.
    pub(crate) fn count_collected(&self) {
        self.disk_space.record_removal();
        self.collected.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of tombstones and obsolete records removed since the start.
    pub(crate) fn collected_count(&self) -> u64 {
        self.collected.load(Ordering::Relaxed)
    }
}

/// Returns the partition and the row key of a key.
pub(crate) fn row_of(cluster: &Cluster, bucket: BucketId, key: &[u8]) -> (Partition, Bytes) {
    let token = bucket.token(key);
    let partition = cluster.view().partition(token);
    (partition, rows::data(partition, bucket, key))
}

/// Returns true if a row key that a peer has sent names a valid key of the partition.
pub(crate) fn is_valid_row(cluster: &Cluster, partition: Partition, row: &Bytes) -> bool {
    rows::bucket_and_key(row).is_some_and(|(bucket, key)| {
        (1..=RECORD_KEY_BYTES_MAX).contains(&key.len())
            && row_of(cluster, bucket, &key) == (partition, row.clone())
    })
}

/// Checks that a request is still valid after a wait, during which the deadline may have passed or
/// the ring may have changed.
fn check_still_valid(
    cluster: &Cluster,
    partition: Partition,
    planned: Epoch,
    deadline: Instant,
) -> Result<(), Failure> {
    if cluster.clock.now() > deadline {
        return Err(disk_timeout());
    }
    // Whatever was applied counts only for the plan under which it was requested.
    let unknown = |stale| Failure { effect: atoll_wire::WriteEffect::Unknown, ..stale };
    fence::check_remote_plan(cluster, partition, planned).map_err(unknown)
}

// Orphaned rows: rows that this node still stores but no longer owns. `rebalance/clean` finds and
// removes them, and garbage collection waits for that.

/// The result of the last search for orphaned rows.
#[derive(Default)]
pub(crate) struct OrphanedRows {
    /// The approximate number of orphaned rows in each partition that has any.
    pub(crate) counts: BTreeMap<Partition, u64>,
    /// The epoch in which the search ran.
    pub(crate) surveyed: Option<Epoch>,
}

impl OrphanedRows {
    /// Returns true unless a search in `epoch` found no orphaned rows in the partition.
    pub(crate) fn may_exist(&self, partition: Partition, epoch: Epoch) -> bool {
        self.surveyed != Some(epoch) || self.counts.contains_key(&partition)
    }
}
