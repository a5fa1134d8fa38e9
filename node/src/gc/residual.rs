//! Reports residual records of deleted data: all rows of one key, or the counts for a bucket.

use atoll_antientropy::Lifetime;
use atoll_wire::{BucketId, Reply, ResidualQuery, ResidualReport, RowKind};
use bytes::Bytes;

use crate::{
    replica::{
        self, LocalCopy, LocalReplica, buckets::bucket_of_row, storage_failure,
        watermarks::KeyWatermark,
    },
    request::failed,
    storage::{Keyspace, StoreError, rows, summary::RecordSummary},
};

/// Maximum number of rows scanned to count expired values. The scan blocks all other tasks.
const ROWS_MAX: usize = 20_000;

pub(crate) fn handle_query(
    replica: &LocalReplica,
    bucket: BucketId,
    request: &ResidualQuery,
) -> Reply {
    let residuals = match request.key.is_empty() {
        true => bucket_residuals(replica, bucket),
        false => key_residuals(replica, &replica::row_of(&replica.cluster, bucket, &request.key).1),
    };
    residuals.map_or_else(|error| failed(storage_failure(&error)), Reply::Residual)
}

fn bucket_residuals(
    replica: &LocalReplica,
    bucket: BucketId,
) -> Result<ResidualReport, StoreError> {
    let (trees, now_ms) = (&replica.trees, replica.clock.wall_ms());
    let (mut expired, mut rows_left) = (0, ROWS_MAX);
    let has_expired = |(row, digest_value): &&(Bytes, Bytes)| {
        bucket_of_row(&rows::data_of_digest(row)) == bucket
            && row_kind(RecordSummary::read(digest_value).lifetime, now_ms) == RowKind::Expired
    };
    for partition in replica.cluster.view().partitions().all() {
        if rows_left > 0 && trees.next_expiry_ms(partition) <= now_ms {
            let prefix = partition.0.to_be_bytes();
            let page = replica.disk.scan_queued(Keyspace::Digests, &prefix, None, rows_left)?;
            rows_left -= page.len();
            expired += page.iter().filter(has_expired).count() as u64;
        }
    }
    let tombstones = trees.tombstones(Some(bucket));
    Ok(ResidualReport {
        tombstones: tombstones.to_collect,
        permanent_tombstones: tombstones.permanent,
        expired,
        more_expired: rows_left == 0,
        ..ResidualReport::default()
    })
}

fn key_residuals(replica: &LocalReplica, row: &Bytes) -> Result<ResidualReport, StoreError> {
    let (disk, mut residual_rows) = (&replica.disk, Vec::new());
    let mut add = |kind, value: Option<Bytes>| {
        residual_rows.extend(value.map(|bytes| (kind, bytes.len() as u64)))
    };
    let record = disk.get(Keyspace::Data, row)?;
    match LocalCopy::decode(row, record.clone()) {
        LocalCopy::Present(local) => {
            add(row_kind(local.state.lifetime(), replica.clock.wall_ms()), record)
        }
        LocalCopy::Missing | LocalCopy::Corrupt => add(RowKind::Damaged, record),
    }
    for target in replica.hints.targets() {
        add(RowKind::Hint(target.0), disk.get(Keyspace::Hints, &rows::hint(target, row))?);
    }
    let quarantined = disk.get(Keyspace::Quarantine, row)?;
    add(RowKind::Damaged, quarantined.or(replica.quarantine.covers(row).then(Bytes::new)));
    Ok(ResidualReport {
        rows: residual_rows,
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
