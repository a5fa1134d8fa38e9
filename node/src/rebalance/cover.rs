//! The owner side of cleanup: checks which of a former owner's rows are stored identically here.

use std::collections::BTreeSet;

use atoll_ring::Partition;
use atoll_wire::{BucketId, CoverageReply, CoverageRequest, ErrorCode, Failure};
use bytes::Bytes;

use crate::{
    catalog::{bucket_of_row, fence},
    replica::{self, LocalReplica},
    storage::{StoreError, rows},
    threads::Scope,
};

/// Bytes of records read without yielding.
const SLICE_BYTES: usize = 256 << 10;

/// Records read concurrently. Few, because each may be large.
const BATCH_ROWS: usize = 32;

/// Reports which of a former owner's rows this node has. It reads the full records, because the
/// caller will delete its copies, and replies only after they are committed.
pub(crate) async fn covers(
    replica: &LocalReplica,
    request: &CoverageRequest,
) -> Result<CoverageReply, Failure> {
    let partition = Partition(request.partition);
    let is_valid = replica.cluster.view().partitions().contains(partition);
    let Some(rows) = request.decode_rows().filter(|_| is_valid) else {
        let detail = "handoff request names an invalid partition or contains malformed rows";
        return Err(Failure::refused(ErrorCode::Malformed, detail));
    };
    let (flags, buckets) = compare(replica, partition, rows).await?;
    replica.disk.synced().done().await?;
    // Check ownership last, so that it still holds for everything in the reply.
    if let Some(bucket) =
        buckets.iter().find(|it| !fence::stores_bucket(&replica.buckets, partition, **it))
    {
        let me = replica.cluster.id;
        let detail = format!("{me} is not an owner of bucket {bucket} in partition {partition}");
        return Err(Failure::refused(ErrorCode::StaleView, detail));
    }
    Ok(CoverageReply { flags: flags.into() })
}

/// Returns a flag per row (1 if the local copy is identical) and the buckets of the matching rows.
async fn compare(
    replica: &LocalReplica,
    partition: Partition,
    rows: Vec<(Bytes, [u8; 16])>,
) -> Result<(Vec<u8>, BTreeSet<BucketId>), StoreError> {
    let mut flags = Vec::with_capacity(rows.len());
    let mut buckets = BTreeSet::new();
    let mut bytes = 0;
    let mut work = replica.pacer.begin().await;
    let is_owned = |row: &Bytes| {
        rows::partition_of_data(row) == Some(partition)
            && fence::stores_bucket(&replica.buckets, partition, bucket_of_row(row))
    };
    for batch in rows.chunks(BATCH_ROWS) {
        let owned: Vec<Bytes> = batch.iter().map(|(row, _)| row.clone()).filter(is_owned).collect();
        replica.disk.prefetch(owned).await;
        for (row, digest) in batch {
            let local = if is_owned(row) {
                Scope::Partition(partition).run(|| replica::read(replica, row))?
            } else {
                None
            };
            let is_identical =
                local.as_ref().is_some_and(|local| local.summary().digest.0 == *digest);
            flags.push(u8::from(is_identical));
            if is_identical {
                buckets.insert(bucket_of_row(row));
            }
            bytes += row.len() + local.map_or(0, |local| local.bytes.len());
        }
        if bytes >= SLICE_BYTES {
            work.end().await;
            bytes = 0;
            work = replica.pacer.begin().await;
        }
    }
    work.end().await;
    Ok((flags, buckets))
}
