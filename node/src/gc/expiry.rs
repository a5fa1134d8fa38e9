//! Deletes expired values, which it finds in the [lifetime index](crate::index::lifetimes).
//!
//! A partition's expiry rows form a queue in time order. A scan resumes where the last one ended
//! and stops at the first row that is not due, so its cost depends only on the number of values
//! that have expired or were replaced. Failed deletes stay behind that position and are retried
//! together later, so they do not delay other keys.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::Lifetime;
use atoll_ring::Partition;
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::time::Instant;

use super::{GarbageCollector, PASSES_PER_PERIOD};
use crate::{
    coordinate::write,
    index::{feed::entries, lifetimes},
    mutation::{self, Mutation},
    replica::{self, LocalReplica},
    storage::{Keyspace, RowScan, StoreError, lifetime_rows, rows},
    threads::Scope,
};

/// Number of expired values deleted concurrently, so that they share messages and fsyncs.
const BATCH_ROWS: usize = 128;

/// The rows and the examined entries of the first page of a scan. Usually few values are due, and
/// behind them lie the deleted rows of every value whose TTL was refreshed.
const FIRST_PAGE: (usize, usize) = (16, 256);

/// The same limits for further pages.
const NEXT_PAGE: (usize, usize) = (BATCH_ROWS, 4096);

/// Delay before an owner deletes an expired value, per live owner that precedes it in the
/// preference list. The earlier owner may never delete it: if it is read-only, it may not have the
/// value.
const EXPIRY_STAGGER_MS: u64 = 60_000;

/// Delay before a retry, per failed delete. It limits retries to 1,000 keys per second on average.
const RETRY_DELAY_PER_KEY: Duration = Duration::from_millis(1);

const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// Periodically deletes the values that have expired. Returns only if storage fails.
pub(crate) async fn expiry_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let mut expirer = Expirer { collector: &collector, due: Vec::new(), failures: None };
    loop {
        tokio::time::sleep(period / PASSES_PER_PERIOD).await;
        if expirer.pass().await.is_err() {
            return; // Storage failed; the node is stopping.
        }
    }
}

struct Expirer<'a> {
    collector: &'a GarbageCollector,
    /// The keys to delete with the next batch.
    due: Vec<DueKey>,
    /// The time of the first failed delete since the last retry, and the number of failures.
    failures: Option<(Instant, u32)>,
}

/// The content of an expiry row.
struct DueKey {
    partition: Partition,
    row: Bytes,
    end_ms: u64,
}

impl Expirer<'_> {
    async fn pass(&mut self) -> Result<(), StoreError> {
        let cluster = &self.collector.cluster;
        let index = &self.collector.replica.indexes.lifetimes;
        let is_retry_due = |(since, count): &mut (Instant, u32)| {
            cluster.clock.now() >= *since + (RETRY_DELAY_PER_KEY * *count).min(RETRY_DELAY_MAX)
        };
        if self.failures.take_if(is_retry_due).is_some() {
            index.retry_failed_expiries();
        }
        let Some(past_ms) = cluster.time.majority_past_ms() else { return Ok(()) };
        for partition in cluster.view().partitions().all() {
            if index.is_expiry_due(partition, past_ms)
                && let Some(cutoff_ms) = cutoff_ms(&self.collector.replica, partition, past_ms)
                && index.is_expiry_due(partition, cutoff_ms)
            {
                let from_ms = index.begin_expiry_scan(partition);
                let reached_ms = self.scan(partition, from_ms, cutoff_ms).await?;
                index.end_expiry_scan(partition, reached_ms);
            }
        }
        self.delete_due().await
    }

    /// Visits the expiry rows from `from_ms` to `cutoff_ms`. Returns a lower bound on the times of
    /// the later rows.
    async fn scan(
        &mut self,
        partition: Partition,
        from_ms: u64,
        cutoff_ms: u64,
    ) -> Result<u64, StoreError> {
        let prefix = lifetime_rows::expiries(partition, b"");
        let mut after = Some(lifetime_rows::expiries(partition, &from_ms.to_be_bytes()));
        let mut limits = FIRST_PAGE;
        while let Some(position) = after {
            if let Some(reached_ms) = lifetime_rows::expiry_ms(&position)
                && reached_ms > cutoff_ms
            {
                return Ok(reached_ms);
            }
            let (rows_max, examined_max) = std::mem::replace(&mut limits, NEXT_PAGE);
            let scan = RowScan::new(Keyspace::Lifetimes, &prefix, Some(position));
            let scan = RowScan { rows_max, examined_max, ..scan };
            let page = self.collector.replica.disk.read_page(scan).await?;
            for (entry, _) in page.rows {
                let Some((row, Lifetime::Expires(end_ms))) = lifetime_rows::decode(&entry) else {
                    continue;
                };
                if end_ms > cutoff_ms {
                    return Ok(end_ms);
                }
                self.due.push(DueKey { partition, row, end_ms });
                if self.due.len() == BATCH_ROWS {
                    self.delete_due().await?;
                }
            }
            after = page.next;
        }
        Ok(u64::MAX)
    }

    async fn delete_due(&mut self) -> Result<(), StoreError> {
        let collector = self.collector;
        let due = std::mem::take(&mut self.due);
        if due.is_empty() {
            return Ok(());
        }
        let data_rows: Vec<Bytes> = due.iter().map(|key| key.row.clone()).collect();
        collector.replica.disk.prefetch(data_rows).await;
        let mut deletes = FuturesUnordered::new();
        for key in due {
            deletes.push(Scope::Partition(key.partition).wrap(delete(collector, key)));
        }
        while let Some(is_done) = deletes.next().await {
            if !is_done? {
                let (_, count) = self.failures.get_or_insert((collector.clock.now(), 0));
                *count = count.saturating_add(1);
            }
        }
        collector.replica.disk.wait_for_room().await
    }
}

/// Deletes the expired values of a key. Returns false if this must be retried.
async fn delete(collector: &GarbageCollector, due: DueKey) -> Result<bool, StoreError> {
    let replica = &collector.replica;
    let DueKey { partition, row, end_ms } = due;
    let Some((bucket, key)) = rows::bucket_and_key(&row) else { return Ok(true) };
    // The rows of a dropped bucket are purged together with their index rows.
    if !lifetimes::check_entry(&replica.indexes, &row, Lifetime::Expires(end_ms))?
        || replica.buckets.is_dropped(bucket)
    {
        return Ok(true);
    }
    if mutation::is_on(Mutation::ExpireLocally) {
        return replica::remove(replica, &row).map(|()| true);
    }
    if write::expire(&collector.coordinator, bucket, key).await {
        collector.state.lock().expired += 1;
        return Ok(true);
    }
    replica.indexes.lifetimes.note_failed_expiry(partition, end_ms);
    if let Some(past_ms) = replica.cluster.time.majority_past_ms() {
        let read_record = || replica::read(replica, &row);
        let note_expiry = || entries::note_expiry(&replica.indexes, &row, past_ms, read_record);
        replica.disk.in_partition(&row, note_expiry).await?;
    }
    Ok(false)
}

/// Returns the time by which a value in the partition must have expired for this node to delete it,
/// or `None` if it is not an owner. It is harmless if two owners delete the same value.
fn cutoff_ms(replica: &LocalReplica, partition: Partition, past_ms: u64) -> Option<u64> {
    let cluster = &replica.cluster;
    let mut owners = cluster.view().owners(partition);
    if replica.buckets.any_pinned(&cluster.view()) {
        // The owners in other datacenters may not store the value.
        owners = owners.in_datacenter(owners.datacenter_of(cluster.id)?);
    }
    let owners = owners.all();
    let before = &owners[..owners.iter().position(|owner| *owner == cluster.id)?];
    let up = before.iter().filter(|owner| !cluster.failure_detector.is_down(**owner)).count();
    past_ms.checked_sub(up as u64 * EXPIRY_STAGGER_MS)
}
