//! Bulk rebuild: an owner that has lost data refills its empty and mostly different partitions by
//! streaming them, before anti-entropy compares them.
//!
//! Streaming only saves work. It joins the same states that anti-entropy would fetch one by one,
//! and concludes nothing from their absence: the comparison that follows verifies the partition,
//! adopts GC watermarks and inherits quarantined ranges.

use std::collections::BTreeSet;

use atoll_ring::{NodeId, Partition};
use futures_util::stream::{self, StreamExt as _};
use parking_lot::Mutex;

use super::{
    CONCURRENT_PARTITIONS_MAX, Rebalance,
    copy::{CopyInterruption, stream_records},
    diff::{differing_ranges, is_most_of_partition},
    job::CopyJob,
};
use crate::repair::AntiEntropy;

/// The progress of the rebuilds since startup.
#[derive(Default)]
pub(super) struct PartitionRebuilds {
    /// The partitions for which a source has nothing more to stream.
    finished: Mutex<BTreeSet<(Partition, NodeId)>>,
    /// Held while a partition is rebuilt, so that two sources do not both send it.
    locks: [tokio::sync::Mutex<()>; 32],
}

/// Streams the unverified partitions that mostly differ from a peer's, each at most once. Stops at
/// the first failure; the next call continues.
pub(crate) async fn from_peer(rebalance: &Rebalance, repair: &AntiEntropy, peer: NodeId) {
    let mut partitions = rebalance.replica.unverified.to_compare_with(peer);
    let rebuilds = &rebalance.rebuilds;
    partitions.retain(|partition| !rebuilds.finished.lock().contains(&(*partition, peer)));
    // Allows for the partitions that wait while other sources stream them.
    let concurrency = 2 * CONCURRENT_PARTITIONS_MAX;
    let mut outcomes = stream::iter(partitions)
        .map(|partition| rebuild(rebalance, repair, partition, peer))
        .buffer_unordered(concurrency);
    while let Some(Ok(()) | Err(CopyInterruption::Cancelled)) = outcomes.next().await {}
}

async fn rebuild(
    rebalance: &Rebalance,
    repair: &AntiEntropy,
    partition: Partition,
    source: NodeId,
) -> Result<(), CopyInterruption> {
    let (replica, rebuilds) = (&rebalance.replica, &rebalance.rebuilds);
    let _lock = rebuilds.locks[partition.index() % rebuilds.locks.len()].lock().await;
    let job = CopyJob::rebuild(partition, source);
    if !job.is_required(replica) {
        return Err(CopyInterruption::Cancelled);
    }
    replica.check_writable().map_err(|_| CopyInterruption::WaitFor(replica.cluster.id))?;
    if is_most_of_partition(replica, &differing_ranges(replica, &job, source).await?) {
        let count = |keys, bytes| repair.count_streamed(partition, keys, bytes);
        stream_records(rebalance, &job, source, count).await?;
    }
    rebuilds.finished.lock().insert((partition, source));
    Ok(())
}
