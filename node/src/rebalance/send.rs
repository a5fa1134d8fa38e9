//! Streaming: the source side of a bootstrap. Sends pages of rows, including writes that are still
//! queued.
//!
//! A response also guarantees that this node's fsynced view contains the requested session, so it
//! rejects all requests planned earlier. A locally corrupt row is marked as such, and the receiver
//! retries until it has been repaired.

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::{NodeId, Partition, PartitionOwners};
use atoll_transport::{Caller, HandlerReply};
use atoll_wire::{
    CopyRequest, DumpReply, DumpedRow, ErrorCode, Failure, Reply,
    limits::{DUMP_ROWS_MAX, KEY_BYTES_MAX},
};
use bytes::Bytes;

use super::{Rebalance, job::CopyJob};
use crate::{
    mutation::{self, Mutation},
    replica::{
        self, LocalCopy, LocalReplica,
        buckets::bucket_of_row,
        fence,
        strong::{is_strong, moves},
    },
    request::failed,
    storage::{Keyspace, StoreError, guard::RowRange, rows},
};

/// Maximum page size, unless a single row is larger. Pages are smaller under client load, because
/// building one blocks other tasks.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_BYTES_BUSY: usize = 32 << 10;

/// The minimum number of rows per scan, and the maximum when rows are small.
const SCAN_BATCH_ROWS: usize = 16;
const SCAN_BATCH_ROWS_MAX: usize = 128;

/// Handles a joining owner's request for a page of rows.
pub(crate) fn send_page(
    rebalance: &Arc<Rebalance>,
    caller: Caller,
    request: &CopyRequest,
) -> HandlerReply {
    let Some(peer) = caller.node else {
        let detail = "only a node that identifies itself can copy a partition";
        return HandlerReply::Ready(failed(Failure::refused(ErrorCode::NotPermitted, detail)));
    };
    if let Err(failure) = may_send(&rebalance.replica, peer, request) {
        return HandlerReply::Ready(failed(failure));
    }
    let (rebalance, request) = (rebalance.clone(), request.clone());
    HandlerReply::Deferred(Box::pin(async move {
        let _permit = rebalance.acquire_send_permit().await;
        if let Err(failure) = may_send(&rebalance.replica, peer, &request) {
            return failed(failure); // The state changed while waiting for the permit.
        }
        let started_at = rebalance.clock.now();
        let page = match build_page(&rebalance, peer, &request) {
            Ok(page) => page,
            Err(error) => return failed(replica::storage_failure(&error)),
        };
        if let Err(failure) = may_send(&rebalance.replica, peer, &request) {
            // The scan found so much corruption that the entire partition is unverified.
            return failed(failure);
        }
        let session = atoll_ring::Epoch(request.session);
        rebalance.update_progress(Partition(request.partition), session, |progress| {
            if !progress.is_joining {
                progress.keys += page.rows.len() as u64;
                progress.bytes += page.bytes as u64;
            }
        });
        super::throttle(&rebalance, rebalance.clock.now() - started_at).await;
        Reply::Copied(DumpReply::new(&page.rows, page.full))
    }))
}

/// Checks that this node is currently a valid source for the copy.
fn may_send(replica: &LocalReplica, peer: NodeId, request: &CopyRequest) -> Result<(), Failure> {
    let (view, partition) = (replica.cluster.view(), Partition(request.partition));
    let malformed = |detail: String| Failure::refused(ErrorCode::Malformed, detail);
    if !view.partitions().contains(partition) || request.after.len() > 2 * KEY_BYTES_MAX {
        return Err(malformed("copy request names an invalid partition or row".into()));
    }
    if mutation::is_on(Mutation::SkipBarrier) {
        return Ok(());
    }
    let session = view.last_changed(partition);
    if !view.moves().contains_key(&partition) || session.0 != request.session {
        let detail = format!(
            "partition {partition} last changed in epoch {session} on this node, which does not \
             match the move of epoch {}",
            request.session
        );
        return Err(Failure::refused(ErrorCode::StaleView, detail));
    }
    let strong = moves::copies(replica);
    if !CopyJob::for_partition(&view, peer, partition, &strong)
        .is_some_and(|job| job.sources.contains(&replica.cluster.id))
    {
        return Err(malformed(format!("{peer} does not copy from {}", replica.cluster.id)));
    }
    if is_barred_from_strong_copy(replica, peer, partition, &strong) {
        let detail = format!(
            "{} is recovering from data loss and has not synchronized the strong keys of partition \
             {partition} with enough other owners; if they have lost data too, accept the loss \
             with `atoll repair run {partition} --accept-loss`",
            replica.cluster.id
        );
        let failure = Failure::refused(ErrorCode::Corrupt, detail);
        return Err(Failure { retry_after_ms: 1000, ..failure });
    }
    // Only a range that affects a bucket which the peer will store holds up the copy.
    let (rows, copies) = (RowRange::for_partition(partition), view.owners(partition).min_n(peer));
    if replica.unverified.covers_partition(partition)
        || replica.quarantine.has_range(&rows, copies.unwrap_or(0))
        || replica.quarantine.has_unverified_digests(&rows)
    {
        let detail = format!(
            "{} may have lost data of partition {partition} and cannot serve as a source yet",
            replica.cluster.id
        );
        let failure = Failure::refused(ErrorCode::Corrupt, detail);
        return Err(Failure { retry_after_ms: 1000, ..failure });
    }
    let (view, recovery) = (replica.cluster.view(), &replica.lifecycle.recovery);
    if recovery.status(partition, view.owners(partition)) != atoll_wire::RecoveryStatus::Verified {
        let failure = Failure::refused(ErrorCode::Corrupt, recovery.explain());
        return Err(Failure { retry_after_ms: 100, ..failure });
    }
    Ok(())
}

/// Returns true if this node is a source for strong keys but has lost data and not yet synchronized
/// with enough other owners.
fn is_barred_from_strong_copy(
    replica: &LocalReplica,
    peer: NodeId,
    partition: Partition,
    strong: &[u8],
) -> bool {
    let (view, me) = (replica.cluster.view(), replica.cluster.id);
    let is_source = |n: &&u8| moves::sources(&view, peer, partition, **n).contains(&me);
    let mut relevant = strong.iter().filter(is_source);
    relevant.any(|n| {
        // Joining owners have no data yet and do not count.
        let (PartitionOwners::One(old) | PartitionOwners::Joint { old, .. }) =
            view.owners(partition).first(*n);
        !replica.unverified.has_enough_confirmations(me, partition, PartitionOwners::One(old))
    })
}

/// A page under construction.
struct CopyPage {
    rows: Vec<DumpedRow>,
    bytes: usize,
    bytes_max: usize,
    /// The size of the largest row so far.
    largest: usize,
    /// True if the page is full and more rows may follow.
    full: bool,
}

impl CopyPage {
    /// Adds a row if it fits.
    fn add(
        &mut self,
        replica: &LocalReplica,
        row: Bytes,
        value: Option<Bytes>,
    ) -> Result<(), StoreError> {
        let state = match LocalCopy::decode(&row, value.clone()) {
            LocalCopy::Present(record) => Some(record.bytes),
            LocalCopy::Missing => None,
            LocalCopy::Corrupt => {
                replica::quarantine_record(replica, &row, value.unwrap_or_default())?;
                None
            }
        };
        let bytes = row.len() + state.as_ref().map_or(0, Bytes::len);
        let fits = self.bytes + bytes <= self.bytes_max && self.rows.len() < DUMP_ROWS_MAX;
        if self.full || (!fits && !self.rows.is_empty()) {
            self.full = true;
            return Ok(());
        }
        self.bytes += bytes;
        self.largest = self.largest.max(bytes);
        let unverified = replica.quarantine.covers(&row);
        self.rows.push(DumpedRow { row, key: Bytes::new(), hint_for: None, unverified, state });
        Ok(())
    }

    /// Returns the number of rows to read in the next scan.
    fn batch_rows(&self) -> usize {
        match self.largest {
            0 => SCAN_BATCH_ROWS,
            largest => ((self.bytes_max - self.bytes) / largest + 1)
                .clamp(SCAN_BATCH_ROWS, SCAN_BATCH_ROWS_MAX),
        }
    }
}

/// Builds the next page of the requested range, including corrupt rows. Blocks all other tasks.
fn build_page(
    rebalance: &Rebalance,
    peer: NodeId,
    request: &CopyRequest,
) -> Result<CopyPage, StoreError> {
    let partition = Partition(request.partition);
    let (first, last) = request.tokens;
    let bytes_max = if super::is_busy(rebalance) { PAGE_BYTES_BUSY } else { PAGE_BYTES };
    let mut page = CopyPage { rows: Vec::new(), bytes: 0, bytes_max, largest: 0, full: false };
    // Skip dropped buckets, and buckets whose replication factor does not include the peer.
    let view = rebalance.cluster.view();
    let should_send = |row: &Bytes| {
        let bucket = bucket_of_row(row);
        let is_source = || {
            let n = rebalance.replica.buckets.copies(bucket);
            moves::sources(&view, peer, partition, n).contains(&rebalance.cluster.id)
        };
        !rebalance.replica.buckets.is_dropped(bucket)
            && fence::node_stores_bucket(&rebalance.replica, peer, partition, bucket)
            && (!is_strong(&rebalance.replica, bucket) || is_source())
    };
    let from = rebalance.cluster.view().owners(partition).min_n(peer).unwrap_or(u8::MAX);
    if !rebalance.replica.buckets.any_with_copies(from..u8::MAX) {
        return Ok(page); // In most clusters, no bucket uses a newly added slot.
    }
    let mut after = request.after.clone();
    if first > last {
        let unverified =
            rebalance.replica.quarantine.keys_of(partition, &request.after, DUMP_ROWS_MAX + 1);
        for row in unverified.into_iter().filter(should_send) {
            let value = rebalance.replica.disk.get(Keyspace::Data, &row)?;
            page.add(&rebalance.replica, row, value)?;
        }
        return Ok(page);
    }
    let prefix = partition.0.to_be_bytes();
    while !page.full {
        let step = page.batch_rows();
        let from = (!after.is_empty()).then_some(&after[..]);
        let records = rebalance.replica.disk.scan_queued(Keyspace::Data, &prefix, from, step)?;
        // More rows may follow the last row of a full scan.
        let batch_end = records.get(step - 1).map(|(row, _)| row.clone());
        let in_batch = |row: &Bytes| batch_end.as_ref().is_none_or(|batch_end| row <= batch_end);
        let unverified = rebalance.replica.quarantine.keys_of(partition, &after, DUMP_ROWS_MAX + 1);
        let mut all: BTreeMap<Bytes, Option<Bytes>> =
            unverified.into_iter().filter(in_batch).map(|row| (row, None)).collect();
        let records = records.into_iter().filter(|(row, _)| in_batch(row));
        all.extend(records.map(|(row, value)| (row, Some(value))));
        for (row, value) in all {
            let token = rows::token_of_data(&row);
            if token.is_some_and(|token| (first..=last).contains(&token.0)) && should_send(&row) {
                page.add(&rebalance.replica, row, value)?;
            }
        }
        match batch_end {
            Some(batch_end) => after = batch_end,
            None => break,
        }
    }
    Ok(page)
}
