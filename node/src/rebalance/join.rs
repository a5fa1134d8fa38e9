//! Joins a copied page into the local replica, writing all its rows in one batch.

use atoll_antientropy::{Kind, WatermarkedState};
use atoll_ring::Token;
use atoll_wire::{AckLevel, DumpedRow, limits::KEY_BYTES_MAX};
use bytes::Bytes;

use super::job::CopyJob;
use crate::{
    cluster::Cluster,
    replica::{
        self, LocalReplica,
        buckets::bucket_of_row,
        fence,
        record_writes::record_writes,
        strong::{StrongState, moves, owner},
        watermarks::KeyWatermark,
    },
    storage::{commit::CommitTicket, record::StoredRecord, rows},
};

/// The reason that rows were not joined.
pub(super) enum JoinPageError {
    /// The copy is no longer needed.
    Cancelled,
    /// The disk is full, storage failed, or a GC watermark is awaited.
    RetryLater,
    /// The rows do not belong to this partition or contain invalid states.
    InvalidRows,
}

/// Joins rows of a page. No other task runs between the view check and queuing the batch, so a late
/// page from a finished session has no effect. The ticket completes when the rows are visible to
/// store reads.
pub(super) fn join(
    replica: &LocalReplica,
    job: &CopyJob,
    page: &[DumpedRow],
) -> Result<CommitTicket, JoinPageError> {
    if !job.is_required(replica) {
        return Err(JoinPageError::Cancelled);
    }
    replica.check_writable().map_err(|_| JoinPageError::RetryLater)?;
    let states = page.iter().filter_map(|dumped| Some((&dumped.row, dumped.state.as_ref()?)));
    let mut incoming = Vec::with_capacity(page.len());
    for (row, state) in states {
        let bucket = bucket_of_row(row);
        if replica.buckets.is_dropped(bucket) {
            continue; // The source does not know of the drop yet.
        }
        if !belongs_to_job(&replica.cluster, job, row)
            || incoming.last().is_some_and(|(last, _)| *last >= row)
        {
            return Err(JoinPageError::InvalidRows);
        }
        if !fence::stores_bucket(replica, job.partition, bucket) {
            return Err(JoinPageError::InvalidRows);
        }
        incoming
            .push((row, replica.decode_state(bucket, state).ok_or(JoinPageError::InvalidRows)?));
    }
    let mut writes = Vec::with_capacity(2 * incoming.len());
    let (view, mut is_complete) = (replica.cluster.view(), true);
    for (row, incoming) in incoming {
        if incoming.kind() == Kind::Strong {
            let n = replica.buckets.copies(bucket_of_row(row));
            if !moves::sources(&view, replica.cluster.id, job.partition, n).is_empty() {
                let copied = owner::store_moved_record(replica, row, StrongState(incoming));
                writes.extend(copied.map_err(|_| JoinPageError::RetryLater)?);
            }
            continue;
        }
        let incoming = WatermarkedState::from(incoming);
        if !KeyWatermark::for_row(replica, row).is_irrelevant_to(&incoming) {
            is_complete &= replica::join(replica, row, incoming, AckLevel::Written).is_ok();
            continue;
        }
        let incoming = incoming.state;
        let local = replica::read(replica, row).map_err(|_| JoinPageError::RetryLater)?;
        let (note, before, state) = match local {
            None => (None, None, incoming),
            Some(record) => {
                if record.state.covers(&incoming) {
                    continue;
                }
                let before = record.summary();
                let StoredRecord { note, state: mut local, .. } = record;
                local.join(incoming);
                (note, Some(before), local)
            }
        };
        // A slice would keep the entire page alive in the engine's memory.
        let row = &Bytes::copy_from_slice(row);
        writes.extend(record_writes(replica, row, note.as_ref(), before, &state).writes);
    }
    // Write even if incomplete: the trees were already updated.
    let written = replica.disk.write(writes, AckLevel::Written);
    if is_complete { Ok(written) } else { Err(JoinPageError::RetryLater) }
}

/// Returns true if `row` is a valid row key in the job's partition.
fn belongs_to_job(cluster: &Cluster, job: &CopyJob, row: &Bytes) -> bool {
    let Some((bucket, key)) = rows::bucket_and_key(row) else { return false };
    let token = Token::for_key(&bucket.0, &key);
    !key.is_empty()
        && key.len() <= KEY_BYTES_MAX
        && cluster.view().partition(token) == job.partition
        && rows::data(job.partition, bucket, &key) == *row
}
