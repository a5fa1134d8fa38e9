//! Cleanup: a former owner hands off and deletes its rows of partitions that it no longer owns. An
//! owner that moved down the preference list does the same for buckets whose replication factor no
//! longer includes it, and so does one that an alteration has removed from a bucket.
//!
//! Each row is verified individually. It is deleted only after an owner has confirmed an identical
//! durable copy or has fsynced the row sent to it, and only if the row is unchanged and still
//! orphaned. Counter reservations are never deleted, so that no counter is assigned twice even if
//! the partition returns.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use atoll_ring::{Epoch, NodeId, Partition, RingBucket};
use atoll_wire::{AckLevel, CoverageRequest, ReplicateRequest};
use bytes::Bytes;
use futures_util::{
    future::select,
    stream::{self, StreamExt as _},
};

use crate::{
    catalog::{bucket_of_row, fence},
    cluster::call::Policy,
    mutation::{self, Mutation},
    rebalance::{Rebalance, distance},
    replica::{LocalCopy, LocalReplica, record_writes::removal_writes, transfer::send_row},
    storage::{Keyspace, RowScan, StoreError, rows, summary::RecordSummary},
    testing::faulty_store::MoveStep,
    threads::Scope,
    trust::{Purpose, Rows},
};

/// Maximum number of rows per request, and maximum total size of their keys.
const PAGE_ROWS: usize = 1024;
const PAGE_BYTES: usize = 256 << 10;

/// Maximum number of rows sent concurrently to an owner that lacks them.
const CONCURRENT_SENDS_MAX: usize = 4;

/// Maximum number of partitions handed off concurrently if members are distant.
const CONCURRENT_PARTITIONS_DISTANT: usize = 16;

/// Timeout for an owner's response.
const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// Delay before retrying an incomplete handoff.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Interval at which all partitions are rescanned, including those believed to be clean.
const SURVEY_INTERVAL: Duration = Duration::from_secs(600);

/// Delay before all partitions are rescanned after corruption, so that a burst causes one scan.
const CORRUPTION_DELAY: Duration = Duration::from_secs(2);

/// A data row key and the digest of its record.
type DigestedRow = (Bytes, [u8; 16]);

/// Partitions checked before yielding.
const SURVEY_BATCH: usize = 64;

/// Partitions without orphaned rows, with the epoch in which each last changed.
type CleanPartitions = BTreeMap<Partition, Epoch>;

/// Hands off orphaned rows after each view change and after corruption. Returns only if storage
/// fails.
pub(crate) async fn cleanup_loop(rebalance: Arc<Rebalance>) {
    let mut clean = CleanPartitions::new();
    let mut pause = SURVEY_INTERVAL;
    loop {
        let mut changed = pin!(rebalance.cluster.catch_up.changed.notified());
        // Repairing corruption can reveal rows or quarantined keys in a seemingly clean partition.
        let key_quarantined = pin!(rebalance.replica.trust.key_quarantined());
        let ranges_changed = pin!(rebalance.replica.disk.guard().changed.notified());
        let corruption = select(key_quarantined, ranges_changed);
        // A retry is sequential, because an overloaded owner may have timed out.
        let is_concurrent =
            pause != RETRY_DELAY && distance::has_distant_members(&rebalance.cluster);
        let concurrency = if is_concurrent { CONCURRENT_PARTITIONS_DISTANT } else { 1 };
        pause = match hand_off_all(&rebalance, &mut clean, concurrency).await {
            Ok(true) => SURVEY_INTERVAL,
            Ok(false) => RETRY_DELAY,
            Err(_) => return, // Storage failed; the node is stopping.
        };
        tokio::select! { biased;
            _ = corruption => {
                let _ = tokio::time::timeout(CORRUPTION_DELAY, changed).await;
                clean.clear();
            }
            () = &mut changed => {}
            () = tokio::time::sleep(pause) => if pause == SURVEY_INTERVAL { clean.clear() },
        }
    }
}

/// Makes one pass over all partitions that may have orphaned rows. Returns true if none remain.
async fn hand_off_all(
    rebalance: &Rebalance,
    clean: &mut CleanPartitions,
    concurrency: usize,
) -> Result<bool, StoreError> {
    survey(&rebalance.replica, clean).await?;
    let orphans: Vec<Partition> = rebalance.replica.orphans().counts.keys().copied().collect();
    let mut complete = true;
    let mut outcomes = stream::iter(orphans)
        .map(|partition| async move {
            let changed = rebalance.cluster.view().last_changed(partition);
            (partition, changed, hand_off_partition(rebalance, partition).await)
        })
        .buffer_unordered(concurrency);
    while let Some((partition, changed, outcome)) = outcomes.next().await {
        if outcome? {
            rebalance.replica.orphans().counts.remove(&partition);
            clean.insert(partition, changed);
        } else {
            complete = false;
        }
    }
    Ok(complete)
}

/// Counts the orphaned rows in each partition.
async fn survey(replica: &LocalReplica, clean: &mut CleanPartitions) -> Result<(), StoreError> {
    let view = replica.cluster.view();
    for (number, partition) in view.partitions().all().enumerate() {
        if number % SURVEY_BATCH == SURVEY_BATCH - 1 {
            tokio::task::yield_now().await;
        }
        if !may_have_orphans(replica, partition) {
            clean.remove(&partition);
            replica.orphans().counts.remove(&partition);
            continue;
        }
        let changed = view.last_changed(partition);
        if clean.get(&partition) == Some(&changed) {
            continue;
        }
        match count(replica, partition).await? {
            0 => {
                clean.insert(partition, changed);
                replica.orphans().counts.remove(&partition);
            }
            orphans => {
                clean.remove(&partition);
                replica.orphans().counts.insert(partition, orphans);
            }
        }
    }
    replica.orphans().surveyed = Some(view.epoch());
    Ok(())
}

/// Returns true if this node does not own the partition, is beyond the first N owners for some
/// bucket, or does not store some altered bucket.
fn may_have_orphans(replica: &LocalReplica, partition: Partition) -> bool {
    let view = replica.cluster.view();
    let me = replica.cluster.id;
    let Some(from) = view.owners(partition).min_n(me) else { return true };
    let is_elsewhere = |bucket| !view.bucket_owners(partition, bucket).contains(me);
    replica.buckets.any_with_copies(&view, 1..from)
        || (view.altered_buckets().any(is_elsewhere)
            && !mutation::is_on(Mutation::KeepUnpinnedRows))
}

/// Returns true if this node should not store the row. Rows of dropped buckets are purged
/// separately.
fn is_orphan(replica: &LocalReplica, partition: Partition, row: &Bytes) -> bool {
    let bucket = bucket_of_row(row);
    !replica.buckets.is_dropped(bucket)
        && !fence::stores_bucket(&replica.buckets, partition, bucket)
}

/// Counts a partition's orphaned rows from their digests, plus its orphaned quarantined keys.
async fn count(replica: &LocalReplica, partition: Partition) -> Result<u64, StoreError> {
    let quarantined = replica.trust.quarantined_keys(partition);
    let mut count =
        quarantined.iter().filter(|row| is_orphan(replica, partition, row)).count() as u64;
    let is_owner = replica.cluster.view().owners(partition).contains(replica.cluster.id);
    if is_owner && !has_orphaned_record(replica, partition).await? {
        return Ok(count);
    }
    let mut after = None;
    loop {
        let (page, next) = scan_orphans(replica, partition, after).await?;
        count += page.len() as u64;
        after = next;
        if after.is_none() {
            return Ok(count);
        }
    }
}

/// Returns true if a partition has an orphaned record. Reads one row of each bucket.
async fn has_orphaned_record(
    replica: &LocalReplica,
    partition: Partition,
) -> Result<bool, StoreError> {
    let mut after = None;
    loop {
        let scan = RowScan::new(Keyspace::Data, &partition.0.to_be_bytes(), after);
        let page =
            replica.disk.read_page(RowScan { rows_max: 1, heads_only: true, ..scan }).await?;
        if page.rows.iter().any(|(row, _)| is_orphan(replica, partition, row)) {
            return Ok(true);
        }
        let Some(next) = page.next else { return Ok(false) };
        after = Some(match page.rows.last() {
            Some((row, _)) => super::end_of_bucket(partition, bucket_of_row(row)).max(next),
            None => next,
        });
    }
}

/// Returns the orphaned rows in the next page of a partition's digests, and the position of the
/// following page.
async fn scan_orphans(
    replica: &LocalReplica,
    partition: Partition,
    after: Option<Bytes>,
) -> Result<(Vec<DigestedRow>, Option<Bytes>), StoreError> {
    let scan = RowScan::new(Keyspace::Digests, &partition.0.to_be_bytes(), after);
    let scan = RowScan { rows_max: PAGE_ROWS, bytes_max: PAGE_BYTES, ..scan };
    let page = replica.disk.read_page(scan).await?;
    let mut orphans = Vec::new();
    let mut bytes = 0;
    for (digest_row, value) in page.rows {
        let row = rows::data_of_digest(&digest_row);
        if is_orphan(replica, partition, &row) {
            bytes += row.len();
            orphans.push((row, RecordSummary::read(&value).digest.0));
        }
        // Queued rows can make a page exceed the limits of a request.
        if orphans.len() == PAGE_ROWS || bytes >= PAGE_BYTES {
            return Ok((orphans, Some(digest_row)));
        }
    }
    Ok((orphans, page.next))
}

/// Hands off one partition. Returns true if no orphaned rows remain or this node owns the partition
/// again.
async fn hand_off_partition(
    rebalance: &Rebalance,
    partition: Partition,
) -> Result<bool, StoreError> {
    let replica = &rebalance.replica;
    if !may_have_orphans(replica, partition) {
        return Ok(true);
    }
    release_quarantined(replica, partition).await?;
    let mut complete = true;
    let mut after = None;
    loop {
        rebalance.hold(partition, MoveStep::Clean).await;
        if !may_have_orphans(replica, partition) {
            return Ok(true);
        }
        let work = replica.pacer.begin().await;
        let (page, next) = scan_orphans(replica, partition, after).await?;
        let mut strong = Vec::new();
        let mut by_class = BTreeMap::<_, Vec<_>>::new();
        for (row, digest) in page {
            let bucket = bucket_of_row(&row);
            let class = rebalance.cluster.view().class_of(replica.buckets.on_ring(bucket));
            let has_owners = || !replica.buckets.owners_of(partition, bucket).all().is_empty();
            // A decision bucket loses its owners only after all buckets that depended on it.
            if replica.buckets.is_strong(bucket) && (has_owners() || bucket.holds_decisions()) {
                strong.push((row, digest))
            } else {
                by_class.entry(class).or_default().push((row, digest))
            }
        }
        delete_orphans(replica, partition, &strong).await?; // The owners have them.
        work.end().await;
        for (class, page) in by_class {
            complete &= hand_off_page(rebalance, partition, class, page).await?;
        }
        after = next;
        if after.is_none() {
            break;
        }
    }
    replica.disk.synced().done().await?;
    Ok(complete)
}

/// Releases orphaned keys from quarantine. Repairing them is up to the current owners.
async fn release_quarantined(
    replica: &LocalReplica,
    partition: Partition,
) -> Result<(), StoreError> {
    if replica.trust.counts(Rows::Partition(partition), Purpose::Record) {
        return Ok(());
    }
    let is_here = |row: &Bytes| rows::partition_of_data(row) == Some(partition);
    replica.trust.discard_keys(|row| is_here(row) && is_orphan(replica, partition, row)).await
}

/// Hands off rows of buckets of this class. Returns true if an owner has them all.
async fn hand_off_page(
    rebalance: &Rebalance,
    partition: Partition,
    class: RingBucket,
    page: Vec<DigestedRow>,
) -> Result<bool, StoreError> {
    let replica = &rebalance.replica;
    if mutation::is_on(Mutation::DeleteEarly) {
        delete_orphans(replica, partition, &page).await?;
        return Ok(true);
    }
    let Some(owner) = handoff_target(rebalance, partition, class) else { return Ok(false) };
    let rows = page.iter().map(|(row, digest)| (&row[..], *digest));
    let request = CoverageRequest::new(partition.0, rows);
    let terms = Policy::BULK.within(CALL_TIMEOUT);
    let Ok(coverage) = rebalance.cluster.call(owner, request, terms).await else {
        return Ok(false);
    };
    if coverage.flags.len() != page.len() {
        return Ok(false);
    }
    let mut covered = Vec::new();
    let mut missing = Vec::new();
    for (orphan, flag) in page.into_iter().zip(coverage.flags) {
        if flag == 1 { &mut covered } else { &mut missing }.push(orphan);
    }
    let work = replica.pacer.begin().await;
    delete_orphans(replica, partition, &covered).await?;
    work.end().await;
    let sent: Vec<_> = stream::iter(missing)
        .map(|(row, digest)| send(replica, partition, owner, row, digest))
        .buffered(CONCURRENT_SENDS_MAX)
        .collect()
        .await;
    sent.into_iter().try_fold(true, |all, result| Ok(all & result?))
}

/// Sends a row to an owner that lacks it, and deletes it once the owner has fsynced it. Returns
/// true on success.
async fn send(
    replica: &LocalReplica,
    partition: Partition,
    owner: NodeId,
    row: Bytes,
    digest: [u8; 16],
) -> Result<bool, StoreError> {
    replica.disk.prefetch([row.clone()]).await;
    let read = || replica.disk.get(Keyspace::Data, &row);
    let value = Scope::Partition(partition).run(read)?;
    let Some(record) = LocalCopy::decode(&row, value).record() else {
        // The row has no readable data to hand off.
        delete_orphans(replica, partition, &[(row, digest)]).await?;
        return Ok(true);
    };
    let Some((bucket, key)) = rows::bucket_and_key(&row) else { return Ok(false) };
    let replicate = ReplicateRequest::durable(key, record.bytes);
    let terms = Policy::BULK.within(CALL_TIMEOUT).bucket(bucket);
    let is_durable = send_row(replica, owner, replicate, terms).await.is_ok_and(|ack| ack.durable);
    // An acknowledgement does not count if the node is no longer an owner.
    if is_durable && fence::node_stores_bucket(&replica.buckets, owner, partition, bucket) {
        delete_orphans(replica, partition, &[(row, digest)]).await?;
        return Ok(true);
    }
    Ok(false)
}

/// Deletes the handed-off rows that are unchanged and still orphaned.
async fn delete_orphans(
    replica: &LocalReplica,
    partition: Partition,
    orphans: &[DigestedRow],
) -> Result<(), StoreError> {
    let rows: Vec<Bytes> = orphans.iter().map(|(row, _)| row.clone()).collect();
    replica.disk.prefetch_digests(rows).await;
    orphans.iter().try_for_each(|(row, digest)| {
        Scope::Partition(partition).run(|| delete_orphan(replica, partition, row, digest))
    })
}

/// Deletes a handed-off row if it is unchanged and still orphaned.
fn delete_orphan(
    replica: &LocalReplica,
    partition: Partition,
    row: &Bytes,
    digest: &[u8; 16],
) -> Result<(), StoreError> {
    let summary = replica.trees.summary(row)?;
    if !is_orphan(replica, partition, row)
        || summary.is_none_or(|summary| summary.digest.0 != *digest)
    {
        return Ok(()); // The row has changed or is no longer orphaned.
    }
    drop(replica.disk.write(removal_writes(replica, row, summary), AckLevel::Written));
    if let Some(orphans) = replica.orphans().counts.get_mut(&partition) {
        // The count is cleared only after the full pass.
        *orphans = orphans.saturating_sub(1).max(1);
    }
    Ok(())
}

/// Returns the owner to hand off to: this node's successor if known, otherwise the best reachable
/// owner, preferably in this datacenter.
fn handoff_target(
    rebalance: &Rebalance,
    partition: Partition,
    class: RingBucket,
) -> Option<NodeId> {
    let view = rebalance.cluster.view();
    let successor = rebalance.state.lock().successors.get(&partition).copied();
    let owners = view.bucket_owners(partition, class).all();
    let up = owners.into_iter().filter(|owner| !rebalance.cluster.failure_detector.is_down(*owner));
    up.min_by_key(|owner| {
        let is_remote = rebalance.cluster.is_remote(*owner);
        (Some(*owner) != successor, is_remote, rebalance.cluster.failure_detector.rank(*owner))
    })
}
