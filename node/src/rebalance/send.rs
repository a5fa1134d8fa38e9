//! Streaming: the source side of a bootstrap or a rebuild. Sends pages of rows, including writes
//! that are still queued. All reads run on the I/O pool.
//!
//! A response to a bootstrap also guarantees that this node's fsynced view contains the requested
//! session, so it rejects all requests planned earlier.
//!
//! An entire partition is read sequentially, in key order. A token range is read through its
//! digests, which reveals lost records. A corrupt or lost record is marked as such, and the
//! receiver retries until it has been repaired.

use std::collections::BTreeMap;

use atoll_ring::{NodeId, Partition, RingBucket};
use atoll_wire::{
    BucketId, CopyRequest, CopyRows, DumpReply, DumpedRow, ErrorCode, Failure, RecoveryStatus,
    limits::{DUMP_ROWS_MAX, RECORD_KEY_BYTES_MAX},
};
use bytes::Bytes;

use super::{Rebalance, end_of_bucket, job::CopyJob, pages::page_bytes_max};
use crate::{
    catalog::{bucket_of_row, fence},
    mutation::{self, Mutation},
    replica::{self, LocalReplica, strong::moves},
    storage::{Keyspace, RowScan, StoreError, record::StoredRecord, rows},
    threads::Scope,
    trust::{Purpose, Rows},
};

/// The minimum number of records read concurrently, and the maximum when they are small.
const BATCH_ROWS_MIN: usize = 16;
const BATCH_ROWS_MAX: usize = 128;

/// Handles another owner's request for a page of rows.
pub(crate) async fn send_page(
    rebalance: &Rebalance,
    peer: NodeId,
    request: &CopyRequest,
) -> Result<DumpReply, Failure> {
    let replica = &*rebalance.replica;
    let partition = Partition(request.partition);
    may_send(rebalance, peer, request)?;
    let _permit = rebalance.send_permits.acquire().await;
    may_send(rebalance, peer, request)?; // The state may have changed while waiting for the permit.
    let damage_count = replica.disk.guard().damage_count();
    let page = CopyPage::build(replica, peer, request).await?;
    may_send(rebalance, peer, request)?;
    if replica.disk.guard().damage_count() != damage_count {
        return Err(replica::verifying(&replica.cluster)); // The scan may have missed rows.
    }
    rebalance.update_progress(partition, atoll_ring::Epoch(request.session), |progress| {
        if !progress.is_joining {
            progress.keys += page.rows.len() as u64;
            progress.bytes += page.bytes as u64;
        }
    });
    if request.session == CopyRequest::REBUILD_SESSION {
        // Like anti-entropy, a rebuild spreads only durable states.
        replica.disk.synced().done().await?;
    }
    Ok(DumpReply::new(&page.rows, page.full))
}

/// Checks that this node is currently a valid source for the copy.
fn may_send(rebalance: &Rebalance, peer: NodeId, request: &CopyRequest) -> Result<(), Failure> {
    let replica = &*rebalance.replica;
    let me = replica.cluster.id;
    let view = replica.cluster.view();
    let partition = Partition(request.partition);
    let malformed = |detail: String| Failure::refused(ErrorCode::Malformed, detail);
    if !view.partitions().contains(partition) || request.after.len() > 2 * RECORD_KEY_BYTES_MAX {
        return Err(malformed("copy request names an invalid partition or row".into()));
    }
    if request.session == CopyRequest::REBUILD_SESSION {
        // The receiver concludes nothing from the pages, so they need not be complete.
        let owners = view.owners(partition);
        if owners.contains(peer) && owners.contains(me) {
            return Ok(());
        }
        let detail = format!("{peer} and {me} do not both own partition {partition}");
        return Err(Failure::refused(ErrorCode::StaleView, detail));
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
    let strong = replica.buckets.strong_classes(&view);
    let job = CopyJob::for_partition(&view, peer, partition, &strong);
    let Some(job) = job.filter(|job| job.sources.contains(&me)) else {
        return Err(malformed(format!("{peer} does not copy from {me}")));
    };
    if job.seed == Some(me) && !rebalance.has_copied(partition, session) {
        let detail = format!("{me} has not finished its own copy of partition {partition}");
        return Err(Failure::refused(ErrorCode::StaleView, detail));
    }
    let not_yet = |detail: String, retry_after_ms| {
        Err(Failure { retry_after_ms, ..Failure::refused(ErrorCode::Corrupt, detail) })
    };
    let is_barred = |bucket: &RingBucket| {
        moves::sources(&view, peer, partition, *bucket).contains(&me)
            && !replica.trust.counts(Rows::Strong(partition, *bucket), Purpose::StreamStrong)
    };
    // The registers of the catalog alone hold up no move, because the registries refill them.
    if strong.iter().any(is_barred) && replica.buckets.has_strong_user_bucket() {
        let detail = format!(
            "{me} is recovering from data loss and has not synchronized the strong keys of \
             partition {partition} with enough other owners; if they have lost data too, accept \
             the loss with `atoll repair run {partition} --accept-loss`"
        );
        return not_yet(detail, 1000);
    }
    // Only a range that affects a bucket which the peer will store holds up the copy. In an
    // alteration, that bucket may so far have had any N.
    let rank = view.owners(partition).min_n(peer).filter(|_| !view.is_altering(partition));
    let rows = Rows::Rank(partition, rank.unwrap_or(0));
    match replica.trust.status(rows, Purpose::Stream) {
        RecoveryStatus::Verified => Ok(()),
        RecoveryStatus::Recovering | RecoveryStatus::Corrupt => {
            let detail = format!(
                "{me} may have lost data of partition {partition} and cannot serve as a source yet"
            );
            not_yet(detail, 1000)
        }
        _ => not_yet(replica.trust.explain(), 100),
    }
}

/// A page under construction.
struct CopyPage<'a> {
    replica: &'a LocalReplica,
    peer: NodeId,
    request: &'a CopyRequest,
    partition: Partition,
    /// True if this node passes on what it has copied itself; see [`CopyJob::seed`].
    is_seed: bool,
    rows: Vec<DumpedRow>,
    bytes: usize,
    bytes_max: usize,
    /// The size of the largest row so far.
    largest: usize,
    /// True if the page is full and more rows may follow.
    full: bool,
}

impl<'a> CopyPage<'a> {
    /// Builds the next page of the requested rows.
    async fn build(
        replica: &'a LocalReplica,
        peer: NodeId,
        request: &'a CopyRequest,
    ) -> Result<CopyPage<'a>, StoreError> {
        let view = replica.cluster.view();
        let partition = Partition(request.partition);
        let job =
            CopyJob::for_partition(&view, peer, partition, &replica.buckets.strong_classes(&view));
        let limit = page_bytes_max(replica);
        let mut page = CopyPage {
            replica,
            peer,
            request,
            partition,
            is_seed: job.is_some_and(|job| job.seed == Some(replica.cluster.id)),
            rows: Vec::new(),
            bytes: 0,
            bytes_max: request.bytes_max.min(limit) as usize,
            largest: 0,
            full: false,
        };
        let from = view.owners(partition).min_n(peer).unwrap_or(u8::MAX);
        match request.rows {
            // In most clusters, no bucket uses a newly added slot.
            _ if !replica.buckets.any_with_copies(&view, from..u8::MAX) => {}
            CopyRows::AllRecords => page.add_all_records().await?,
            CopyRows::Tokens(first, last) if first > last => {}
            CopyRows::Tokens(first, last) => page.add_token_range(first, last).await?,
            CopyRows::Quarantined => {
                let keys =
                    replica.trust.quarantined_keys_after(partition, &request.after, usize::MAX);
                page.add_keys(keys).await?;
            }
        }
        Ok(page)
    }

    /// Adds the readable records in key order.
    async fn add_all_records(&mut self) -> Result<(), StoreError> {
        let prefix = self.partition.0.to_be_bytes();
        let pacer = &self.replica.pacer;
        let mut after = Some(self.request.after.clone()).filter(|after| !after.is_empty());
        let mut last_bucket: Option<(BucketId, bool)> = None;
        loop {
            let work = pacer.begin().await;
            let room = self.bytes_max.saturating_sub(self.bytes).max(1);
            let slice = if pacer.is_busy() { pacer.slice_bytes() } else { room };
            let scan = RowScan::new(Keyspace::Data, &prefix, after);
            let scan = RowScan { rows_max: DUMP_ROWS_MAX, bytes_max: room.min(slice), ..scan };
            let scanned = self.replica.disk.read_page(scan).await?;
            for (row, value) in scanned.rows {
                let bucket = bucket_of_row(&row);
                if last_bucket.is_none_or(|(last, _)| last != bucket) {
                    last_bucket = Some((bucket, self.should_send(bucket)));
                }
                if last_bucket == Some((bucket, false)) {
                    continue;
                }
                match StoredRecord::decode(&row, &value) {
                    Ok(record) => self.add(row, Some(record.bytes)),
                    // The page may be stale, so read the record again before quarantining it.
                    Err(_) => self.add_batch(&[row]).await?,
                }
                if self.full {
                    break;
                }
            }
            work.end().await;
            let Some(next) = scanned.next.filter(|_| !self.full) else { return Ok(()) };
            if !self.rows.is_empty() && room <= slice {
                self.full = true;
                return Ok(());
            }
            after = Some(match last_bucket {
                Some((bucket, false)) => end_of_bucket(self.partition, bucket).max(next),
                _ => next,
            });
        }
    }

    /// Adds the keys with a digest or in quarantine whose tokens are in a range, in token order.
    async fn add_token_range(&mut self, first: u64, last: u64) -> Result<(), StoreError> {
        let prefix = self.partition.0.to_be_bytes();
        let mut after = if self.request.after.is_empty() {
            rows::digests_begin(self.partition, first)
        } else {
            rows::digest(&self.request.after)
        };
        let is_in_range =
            |row: &Bytes| rows::token_of_digest(row).is_some_and(|token| token.0 <= last);
        let replica = self.replica;
        let partition = self.partition;
        let quarantined = || replica.trust.quarantined_keys(partition);
        while !self.full {
            // A key may enter or leave the quarantine during the scan.
            let quarantined_before = quarantined();
            let scan = RowScan::new(Keyspace::Digests, &prefix, Some(after.clone()));
            let scanned =
                replica.disk.read_page(RowScan { rows_max: self.batch_rows(), ..scan }).await?;
            let digest_rows = quarantined_before.into_iter().chain(quarantined());
            let digest_rows = digest_rows
                .map(|row| rows::digest(&row))
                .filter(|row| *row > after && scanned.next.as_ref().is_none_or(|next| row <= next))
                .chain(scanned.rows.into_iter().map(|(row, _)| row));
            let keys: BTreeMap<Bytes, Bytes> = digest_rows
                .filter(is_in_range)
                .map(|row| (row.clone(), rows::data_of_digest(&row)))
                .collect();
            self.add_keys(keys.into_values().collect()).await?;
            match scanned.next.filter(is_in_range) {
                Some(next) => after = next,
                None => break,
            }
        }
        Ok(())
    }

    /// Adds those of these keys that the peer copies, until the page is full.
    async fn add_keys(&mut self, mut keys: Vec<Bytes>) -> Result<(), StoreError> {
        keys.retain(|row| self.should_send(bucket_of_row(row)));
        let mut rest = &keys[..];
        while !rest.is_empty() && !self.full {
            let (batch, later) = rest.split_at(self.batch_rows().min(rest.len()));
            rest = later;
            let work = self.replica.pacer.begin().await;
            self.add_batch(batch).await?;
            work.end().await;
        }
        Ok(())
    }

    /// Reads these keys concurrently and adds those that exist or are quarantined.
    async fn add_batch(&mut self, batch: &[Bytes]) -> Result<(), StoreError> {
        self.replica.disk.prefetch(batch.iter().cloned()).await;
        for row in batch {
            let read = || replica::read(self.replica, row);
            let state = Scope::Partition(self.partition).run(read)?.map(|record| record.bytes);
            if state.is_some() || self.replica.trust.is_quarantined(row) {
                self.add(row.clone(), state);
            }
        }
        Ok(())
    }

    /// Adds a row if it fits. Without a state, the row is reported as corrupt.
    fn add(&mut self, row: Bytes, state: Option<Bytes>) {
        let bytes = row.len() + state.as_ref().map_or(0, Bytes::len);
        let fits = self.bytes + bytes <= self.bytes_max && self.rows.len() < DUMP_ROWS_MAX;
        let may_exceed =
            self.rows.is_empty() && self.request.bytes_max >= CopyRequest::PAGE_BYTES_MAX;
        if self.full || !(fits || may_exceed) {
            self.full = true;
            return;
        }
        self.bytes += bytes;
        self.largest = self.largest.max(bytes);
        let unverified = self.replica.trust.is_quarantined(&row);
        self.rows.push(DumpedRow { row, key: Bytes::new(), hint_for: None, unverified, state });
    }

    /// Returns the number of records to read next.
    fn batch_rows(&self) -> usize {
        let fitting = self.bytes_max.saturating_sub(self.bytes).checked_div(self.largest);
        (fitting.unwrap_or(0) + 1).clamp(BATCH_ROWS_MIN, BATCH_ROWS_MAX)
    }

    /// Returns true if the peer stores the bucket and may copy it from this node.
    fn should_send(&self, bucket: BucketId) -> bool {
        let CopyPage { replica, peer, partition, .. } = *self;
        let buckets = &replica.buckets;
        let is_source = if self.request.session == CopyRequest::REBUILD_SESSION {
            fence::stores_bucket(buckets, partition, bucket)
        } else if buckets.is_strong(bucket) {
            let view = replica.cluster.view();
            let bucket = buckets.on_ring(bucket);
            let sources = moves::sources(&view, peer, partition, bucket);
            sources.contains(&replica.cluster.id) || (self.is_seed && !sources.is_empty())
        } else {
            buckets.owners_of(partition, bucket).is_joint()
                || mutation::is_on(Mutation::SkipBarrier)
        };
        is_source
            && !buckets.is_dropped(bucket)
            && fence::node_stores_bucket(buckets, peer, partition, bucket)
    }
}
