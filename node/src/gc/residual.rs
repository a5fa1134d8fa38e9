//! Reports residual records of deleted data: all rows of one key, or the counts for a bucket.

use std::sync::Arc;

use atoll_antientropy::Lifetime;
use atoll_wire::{BucketId, Reply, ResidualQuery, ResidualReport, RowKind};
use bytes::Bytes;

use crate::{
    catalog::{bucket_of_row, placement::row_of},
    replica::{LocalCopy, LocalReplica, watermarks::KeyWatermark},
    request::failed,
    storage::{Keyspace, RowScan, StoreError, feed_rows::FeedRowKind, lifetime_rows, rows},
    threads::Scope,
};

/// Maximum number of full pages of the lifetime index that are read to count expired values.
const PAGES_MAX: usize = 64;

pub(crate) async fn handle_query(
    replica: Arc<LocalReplica>,
    bucket: BucketId,
    request: ResidualQuery,
) -> Reply {
    let residuals = if request.key.is_empty() {
        bucket_residuals(&replica, bucket).await
    } else {
        let (partition, row) = row_of(&replica.cluster, bucket, &request.key);
        replica.disk.prefetch([row.clone()]).await;
        Scope::Partition(partition).run(|| key_residuals(&replica, &row))
    };
    residuals.map_or_else(|error| failed(error.into()), Reply::Residual)
}

async fn bucket_residuals(
    replica: &LocalReplica,
    bucket: BucketId,
) -> Result<ResidualReport, StoreError> {
    let trees = &replica.trees;
    let now_ms = replica.cluster.time.estimate_ms();
    let mut expired = 0;
    let mut pages_left = PAGES_MAX;
    let is_due = |row: &Bytes| lifetime_rows::expiry_ms(row).is_some_and(|end| end <= now_ms);
    for partition in replica.cluster.view().partitions().all() {
        trees.built(partition).await; // Until then, its tombstones are not counted.
        let prefix = lifetime_rows::expiries(partition, b"");
        let from_ms = replica.indexes.lifetimes.earliest_expiry_ms(partition);
        let mut after = Some(lifetime_rows::expiries(partition, &from_ms.to_be_bytes()));
        while pages_left > 0 && after.as_ref().is_some_and(is_due) {
            let scan = RowScan::new(Keyspace::Lifetimes, &prefix, after);
            let page = replica.disk.read_page(RowScan { rows_max: 256, ..scan }).await?;
            let due = page
                .rows
                .iter()
                .filter(|(entry, _)| is_due(entry))
                .filter_map(|(entry, _)| lifetime_rows::decode(entry));
            expired += due.filter(|(row, _)| bucket_of_row(row) == bucket).count() as u64;
            after = page.next;
            pages_left -= usize::from(after.as_ref().is_some_and(is_due));
        }
    }
    let tombstones = trees.tombstones(Some(bucket));
    Ok(ResidualReport {
        tombstones: tombstones.to_collect,
        permanent_tombstones: tombstones.permanent,
        expired,
        more_expired: pages_left == 0,
        ..ResidualReport::default()
    })
}

fn key_residuals(replica: &LocalReplica, row: &Bytes) -> Result<ResidualReport, StoreError> {
    let disk = &replica.disk;
    let mut residual_rows = Vec::new();
    let mut add = |kind, value: Option<Bytes>| {
        residual_rows.extend(value.map(|bytes| (kind, bytes.len() as u64)))
    };
    let record = disk.get(Keyspace::Data, row)?;
    match LocalCopy::decode(row, record.clone()) {
        LocalCopy::Present(local) => {
            add(row_kind(local.state.lifetime(), replica.cluster.time.estimate_ms()), record)
        }
        LocalCopy::Missing | LocalCopy::Corrupt => add(RowKind::Damaged, record),
    }
    for target in replica.hints.targets() {
        add(RowKind::Hint(target.0), disk.get(Keyspace::Hints, &rows::hint(target, row))?);
    }
    if let Some(marker) = FeedRowKind::Marker.row_for(row) {
        add(RowKind::FeedMarker, disk.get(Keyspace::Feed, &marker)?);
    }
    let quarantined = disk.get(Keyspace::Quarantine, row)?;
    add(RowKind::Damaged, quarantined.or(replica.trust.is_quarantined(row).then(Bytes::new)));
    Ok(ResidualReport {
        rows: residual_rows,
        partition: rows::partition_of_data(row),
        watermark: KeyWatermark::for_row(replica, row).current,
        ..ResidualReport::default()
    })
}

fn row_kind(lifetime: Lifetime, now_ms: u64) -> RowKind {
    match lifetime {
        Lifetime::Expires(end) if end <= now_ms => RowKind::Expired,
        Lifetime::Alive | Lifetime::Expires(_) => RowKind::Value,
        Lifetime::Tombstone => RowKind::Tombstone,
        Lifetime::PermanentTombstone => RowKind::PermanentTombstone,
    }
}
