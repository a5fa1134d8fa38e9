//! Removes the data of dropped buckets, row by row in the background. Each node purges
//! independently.
//!
//! Once a node knows of a drop, it rejects all writes to the bucket, including those from nodes
//! that do not know yet. One pass over the bucket's rows therefore finds everything, at the cost of
//! one seek per partition. A metadata row records that the pass is complete. It is valid until the
//! store is found to be corrupt, because discarding corrupt data may expose older rows.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_wire::{AckLevel, BucketId};

use super::{CatalogState, bucket_of_row};
use crate::{
    replica::{self, LocalReplica, value_index},
    request::activity::Activity,
    storage::{Keyspace, RowScan, StoreError, meta, rows},
    threads::Scope,
};

/// Rows removed in one step.
const PAGE_ROWS: usize = 256;

/// Pause after each full page while the node is serving clients.
const THROTTLE_PAUSE: Duration = Duration::from_millis(5);

/// Purges dropped buckets as the drops become known. Returns only if storage fails.
pub(crate) async fn purge_loop(replica: Arc<LocalReplica>, activity: Arc<Activity>) {
    loop {
        let dropped = replica.buckets.dropped.notified();
        tokio::pin!(dropped);
        dropped.as_mut().enable(); // Register before checking so that no drop is missed.
        if purge(&replica, &activity).await.is_err() {
            return; // Storage failed; the node is stopping.
        }
        dropped.await;
    }
}

async fn purge(replica: &LocalReplica, activity: &Activity) -> Result<(), StoreError> {
    let damage_count = replica.disk.guard().damage_count();
    let buckets = unpurged_buckets(replica, damage_count).await?;
    if buckets.is_empty() {
        return Ok(());
    }
    let mut removed = 0;
    for bucket in &buckets {
        removed += purge_records(replica, activity, *bucket).await?;
        replica::feed::maintenance::purge(replica, *bucket).await?;
        if bucket.is_indexed() {
            purge_value_index(replica, activity, *bucket).await?;
        }
    }
    for (row, corruption_id) in replica.quarantine.keys() {
        if buckets.contains(&bucket_of_row(&row)) {
            replica.quarantine.release(&row, corruption_id).await?;
        }
    }
    removed += purge_hints(replica, activity, &buckets).await?;
    let marker = |bucket: &BucketId| meta::write_number(rows::purged(*bucket), damage_count);
    replica.disk.write(buckets.iter().map(marker).collect(), AckLevel::Durable).done().await?;
    if removed > 0 {
        replica.disk_space.record_removal();
        // Otherwise the space is freed only by later writes, which may never come.
        replica.disk.reclaim();
    }
    tracing::info!(rows = removed, "purged the data of dropped buckets");
    Ok(())
}

/// Returns the dropped buckets that may still have rows.
async fn unpurged_buckets(
    replica: &LocalReplica,
    damage_count: u64,
) -> Result<BTreeSet<BucketId>, StoreError> {
    let mut buckets: BTreeSet<BucketId> =
        replica.buckets.read(|CatalogState { registry, .. }| {
            let dropped = registry.entries().filter(|(_, entry)| entry.dropped).map(|(id, _)| id);
            dropped.chain(registry.retired().keys().copied()).collect()
        });
    if buckets.is_empty() {
        return Ok(buckets);
    }
    let scan = RowScan { prefix: rows::PURGED.into(), ..RowScan::unbounded(Keyspace::Meta) };
    for (row, sealed) in replica.disk.read_page(scan).await?.rows {
        if let Ok(id) = row[rows::PURGED.len()..].try_into()
            && meta::open_number(&row, &sealed) == Ok(damage_count)
        {
            buckets.remove(&BucketId(id));
        }
    }
    Ok(buckets)
}

/// Removes a bucket's records and returns their number.
async fn purge_records(
    replica: &LocalReplica,
    activity: &Activity,
    bucket: BucketId,
) -> Result<u64, StoreError> {
    let mut removed = 0;
    for partition in replica.cluster.view().partitions().all() {
        let scan = RowScan::new(Keyspace::Data, &rows::data(partition, bucket, b""), None);
        let mut scan = RowScan { rows_max: PAGE_ROWS, heads_only: true, ..scan };
        loop {
            let page = replica.disk.read_page(scan.clone()).await?;
            let names: Vec<_> = page.rows.into_iter().map(|(row, _)| row).collect();
            if !names.is_empty() {
                replica.disk.prefetch_digests(names.iter().cloned()).await;
                Scope::Partition(partition)
                    .run(|| names.iter().try_for_each(|row| replica::remove(replica, row)))?;
                removed += names.len() as u64;
                throttle(replica, activity).await?;
            }
            scan.after = page.next;
            if scan.after.is_none() {
                break;
            }
        }
    }
    Ok(removed)
}

async fn purge_value_index(
    replica: &LocalReplica,
    activity: &Activity,
    bucket: BucketId,
) -> Result<(), StoreError> {
    for partition in replica.cluster.view().partitions().all() {
        let (prefix, mut after) = (rows::data(partition, bucket, b""), Some(bytes::Bytes::new()));
        while after.is_some() {
            let page =
                replica.disk.read_page(RowScan::new(Keyspace::ValueIndex, &prefix, after)).await?;
            if !page.rows.is_empty() {
                let removals =
                    page.rows.into_iter().map(|(row, _)| value_index::removal(row)).collect();
                drop(
                    Scope::Partition(partition)
                        .run(|| replica.disk.write(removals, AckLevel::Written)),
                );
                throttle(replica, activity).await?;
            }
            after = page.next;
        }
    }
    Ok(())
}

/// Removes the hints of the buckets and returns their number.
async fn purge_hints(
    replica: &LocalReplica,
    activity: &Activity,
    buckets: &BTreeSet<BucketId>,
) -> Result<u64, StoreError> {
    let (mut removed, mut after) = (0, None);
    loop {
        let scan = RowScan { rows_max: PAGE_ROWS, ..RowScan::new(Keyspace::Hints, b"", after) };
        let page = replica.disk.read_page(scan).await?;
        for (row, value) in page.rows {
            if let Some(partition) = rows::partition_of_hint(&row)
                && buckets.contains(&bucket_of_row(&rows::data_of_hint(&row)))
            {
                Scope::Partition(partition).run(|| replica.hints.discard(&row, &value))?;
                removed += 1;
            }
        }
        after = page.next;
        if after.is_none() {
            return Ok(removed);
        }
        throttle(replica, activity).await?;
    }
}

async fn throttle(replica: &LocalReplica, activity: &Activity) -> Result<(), StoreError> {
    if activity.is_busy(replica.clock.now()) {
        tokio::time::sleep(THROTTLE_PAUSE).await;
    }
    // Without this wait, the removals would fill the queue and client writes would be rejected.
    replica.disk.all_queued(AckLevel::Written).done().await
}
