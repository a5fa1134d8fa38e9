//! Rebuilds the [lifetime index](crate::index::lifetimes) after corruption, and restarts the
//! builds of the [value indexes](crate::index::value_index) and the secondary indexes.
//!
//! The storage guard records the affected partitions in a metadata row, which is deleted when they
//! are done. A rebuild only adds the missing index rows. The sweeps delete stale ones.

use std::{sync::Arc, time::Duration};

use atoll_ring::Partition;
use atoll_wire::bucket::IndexKind;

use super::GarbageCollector;
use crate::{
    catalog::builds::ALL_PARTITIONS,
    index::lifetimes,
    replica::LocalReplica,
    storage::{Keyspace, RowScan, StoreError, lifetime_rows, meta, rows, summary::RecordSummary},
    threads::Scope,
};

/// Number of digest rows per page.
const PAGE_ROWS: usize = 512;

/// Rebuilds the index whenever corruption has been found in it. Returns only if storage fails.
pub(crate) async fn reindex_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let mut checked_at = None;
    loop {
        tokio::time::sleep(period).await;
        let damage_count = Some(collector.replica.disk.guard().damage_count());
        if std::mem::replace(&mut checked_at, damage_count) != damage_count
            && rebuild_requested(&collector.replica).await.is_err()
        {
            return; // Storage failed; the node is stopping.
        }
    }
}

async fn rebuild_requested(replica: &LocalReplica) -> Result<(), StoreError> {
    let disk = &replica.disk;
    for (row, _) in disk.scan(Keyspace::Meta, rows::REINDEX, None, usize::MAX)? {
        let Some(range) = rows::partitions_of_reindex(&row) else { continue };
        tracing::warn!(?range, "rebuilding the indexes of expiry times, tombstones and values");
        let partitions = replica.cluster.view().partitions();
        let affected =
            u32::from(*range.start())..partitions.count().min(u32::from(*range.end()) + 1);
        replica.buckets.builds.restart(|(_, kind)| kind == IndexKind::Values, affected);
        if rows::is_every_partition(&range) {
            replica
                .buckets
                .builds
                .restart(|(_, kind)| matches!(kind, IndexKind::Secondary(_)), ALL_PARTITIONS);
        }
        for partition in partitions.all() {
            if range.contains(&partition.0) {
                rebuild(replica, partition).await?;
            }
        }
        disk.write_durably(vec![meta::removal(row)]).await?;
    }
    Ok(())
}

async fn rebuild(replica: &LocalReplica, partition: Partition) -> Result<(), StoreError> {
    let scan = RowScan::new(Keyspace::Digests, &partition.0.to_be_bytes(), None);
    let mut pages = replica.disk.pages(RowScan { rows_max: PAGE_ROWS, ..scan });
    while let Some(page) = pages.next().await? {
        let mut indexed = Vec::new();
        for (digest_row, value) in &page {
            let row = rows::data_of_digest(digest_row);
            if lifetime_rows::entry(&row, RecordSummary::read(value).lifetime).is_some() {
                indexed.push(row);
            }
        }
        replica.disk.prefetch_digests(indexed.clone()).await;
        for row in &indexed {
            Scope::Partition(partition).run(|| lifetimes::rewrite_entry(&replica.indexes, row))?;
        }
    }
    Ok(())
}
