//! Removes the data of dropped buckets, row by row in the background. Each node purges
//! independently.
//!
//! Once a node knows of a drop, it rejects all writes to the bucket, including those from nodes
//! that do not know yet. One pass over the digest rows therefore finds everything. After a crash
//! the pass starts again.

use std::{sync::Arc, time::Duration};

use atoll_wire::BucketId;
use bytes::Bytes;

use super::{CatalogState, bucket_of_row};
use crate::{
    replica::{self, LocalReplica},
    request::activity::Activity,
    storage::{Keyspace, StoreError, rows},
};

/// Rows scanned without yielding.
const PAGE_ROWS: usize = 256;

/// Pause after each page while the node is serving clients.
const THROTTLE_PAUSE: Duration = Duration::from_millis(20);

/// Purges dropped buckets as the drops become known. Returns only if storage fails.
pub(crate) async fn purge_loop(replica: Arc<LocalReplica>, activity: Arc<Activity>) {
    loop {
        let dropped = replica.buckets.dropped.notified();
        tokio::pin!(dropped);
        dropped.as_mut().enable(); // Register before checking so that no drop is missed.
        let any = replica.buckets.read(|CatalogState { registry, .. }| {
            !registry.retired().is_empty() || registry.entries().any(|(_, entry)| entry.dropped)
        });
        if any && purge(&replica, &activity).await.is_err() {
            return; // Storage failed; the node is stopping.
        }
        dropped.await;
    }
}

async fn purge(replica: &LocalReplica, activity: &Activity) -> Result<(), StoreError> {
    let mut removed = 0u64;
    let mut after: Option<Bytes> = None;
    loop {
        let page = replica.disk.scan_queued(Keyspace::Digests, b"", after.as_deref(), PAGE_ROWS)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (row, _) in page {
            if is_dropped_bucket(replica, bucket_of_row(&row)) {
                replica::remove(replica, &row)?;
                removed += 1;
            }
        }
        throttle(replica, activity).await;
    }
    for (row, corruption_id) in replica.quarantine.keys() {
        if is_dropped_bucket(replica, bucket_of_row(&row)) {
            replica.quarantine.release(&row, corruption_id).await?;
        }
    }
    let mut after: Option<Bytes> = None;
    loop {
        let page = replica.disk.scan(Keyspace::Hints, b"", after.as_deref(), PAGE_ROWS)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        for (row, value) in page {
            if is_dropped_bucket(replica, bucket_of_row(&rows::data_of_hint(&row))) {
                replica.hints.discard(&row, &value)?;
                removed += 1;
            }
        }
        throttle(replica, activity).await;
    }
    replica.disk.synced().done().await?;
    replica.disk_space.record_removal();
    if removed > 0 {
        // Otherwise the space is freed only by later writes, which may never come.
        replica.disk.reclaim();
    }
    tracing::info!(rows = removed, "purged the data of dropped buckets");
    Ok(())
}

fn is_dropped_bucket(replica: &LocalReplica, bucket: BucketId) -> bool {
    replica.buckets.is_dropped(bucket)
}

async fn throttle(replica: &LocalReplica, activity: &Activity) {
    if activity.is_busy(replica.clock.now()) || replica.disk.is_full() {
        tokio::time::sleep(THROTTLE_PAUSE).await;
    }
    tokio::task::yield_now().await;
}
