//! Bulk rebuild: an owner that has lost data refills its empty and mostly different partitions by
//! streaming them, before anti-entropy compares them.
//!
//! Streaming only saves work. It joins the same states that anti-entropy would fetch one by one,
//! and concludes nothing from their absence: the comparison that follows verifies the partition,
//! adopts GC watermarks and inherits quarantined ranges.
//!
//! A distant owner is the last source, whichever comparison starts first.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_ring::{NodeId, Partition};
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;

use super::{
    CONCURRENT_PARTITIONS_MAX, Rebalance,
    copy::CopyInterruption,
    diff::{differing_ranges, is_most_of_partition},
    distance::is_nearer,
    job::CopyJob,
    pages::stream_records,
};

/// The progress of the rebuilds since startup.
#[derive(Default)]
pub(super) struct PartitionRebuilds {
    /// The partitions for which a source has nothing more to stream.
    finished: Mutex<BTreeSet<(Partition, NodeId)>>,
    /// Held while a partition is rebuilt, so that two sources do not both send it.
    locks: Mutex<BTreeMap<Partition, Arc<tokio::sync::Mutex<()>>>>,
}

/// Streams the unverified partitions that mostly differ from a peer's, each at most once. Stops at
/// the first failure; the next call continues.
pub(crate) async fn from_peer(rebalance: &Rebalance, peer: NodeId) {
    let mut partitions = rebalance.replica.trust.to_compare_with(peer);
    let rebuilds = &rebalance.rebuilds;
    partitions.retain(|partition| !rebuilds.finished.lock().contains(&(*partition, peer)));
    let mut outcomes = stream::iter(partitions)
        .map(|partition| rebuild(rebalance, partition, peer))
        .buffer_unordered(CONCURRENT_PARTITIONS_MAX);
    while let Some(Ok(()) | Err(CopyInterruption::Cancelled)) = outcomes.next().await {}
}

/// Streams a partition from the owners that are nearer than `peer`, and then from `peer`.
async fn rebuild(
    rebalance: &Rebalance,
    partition: Partition,
    peer: NodeId,
) -> Result<(), CopyInterruption> {
    let cluster = &rebalance.cluster;
    let lock = rebalance.rebuilds.locks.lock().entry(partition).or_default().clone();
    let _lock = lock.lock().await;
    let _permit = rebalance.partition_permits.acquire().await;
    let mut nearer = cluster.view().owners(partition).all();
    nearer.retain(|owner| {
        *owner != cluster.id
            && !cluster.failure_detector.is_down(*owner)
            && is_nearer(cluster, *owner, peer)
    });
    nearer.sort_by_cached_key(|owner| cluster.is_remote(*owner));
    for source in nearer {
        // Whatever a nearer owner fails to send comes from `peer`.
        let _ = stream_from(rebalance, partition, source).await;
    }
    stream_from(rebalance, partition, peer).await
}

async fn stream_from(
    rebalance: &Rebalance,
    partition: Partition,
    source: NodeId,
) -> Result<(), CopyInterruption> {
    let replica = &rebalance.replica;
    let finished = &rebalance.rebuilds.finished;
    let job = CopyJob::rebuild(partition, source);
    if !job.is_required(replica) || finished.lock().contains(&(partition, source)) {
        return Err(CopyInterruption::Cancelled);
    }
    replica
        .disk_space
        .check_writable()
        .map_err(|_| CopyInterruption::WaitFor(replica.cluster.id))?;
    replica.trees.resized(partition).await;
    if replica.trees.keys(partition) == 0
        || is_most_of_partition(replica, &differing_ranges(replica, &job, source).await?)
    {
        let count = |keys, bytes| rebalance.repair.count_streamed(partition, keys, bytes);
        stream_records(rebalance, &job, source, count).await?;
    }
    finished.lock().insert((partition, source));
    Ok(())
}
