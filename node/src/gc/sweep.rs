//! The sweep: scans a partition, deletes expired values and removes the tombstones covered by the
//! GC watermark.
//!
//! It scans the digest rows and reads a record only if its digest shows that there is work to do.
//! The Merkle trees track which partitions have tombstones and when their next value expires, so a
//! node with neither reads nothing. There is no index within a partition: with deletes spread over
//! ten million keys, one pass takes eight minutes ([`PAUSE_PER_ROW`]).

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{GcWatermark, Lifetime};
use atoll_ring::Partition;
use atoll_wire::{GcStep, Shard, ShardWatermarks};
use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};

use super::{GarbageCollector, GcStepError, call_member, step_request};
use crate::{
    cluster::Cluster,
    coordinate::write,
    mutation::{self, Mutation},
    replica::{
        self, LocalReplica,
        watermarks::{KeyWatermark, owns, shard_of, shards_of},
    },
    storage::{Keyspace, StoreError, rows, summary::RecordSummary},
};

/// Number of times per GC period that a node checks for partitions to sweep.
const PASSES_PER_PERIOD: u32 = 4;

/// Rows scanned without yielding. The scan blocks all other tasks.
const PAGE_ROWS: usize = 128;

/// Pause per row that needs no work, which limits the scan to 20,000 rows per second. Removed rows
/// add no pause, so the sweep keeps up with any delete rate.
const PAUSE_PER_ROW: Duration = Duration::from_micros(50);

/// Minimum sleep. Shorter pauses are accumulated.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// Number of expired values deleted concurrently, so that they share messages and fsyncs.
const EXPIRY_BATCH_SIZE: usize = 128;

/// Delay before an owner deletes an expired value, per live owner that precedes it in the
/// preference list. The earlier owner may never delete it: if it is read-only, it may not have the
/// value.
const EXPIRY_STAGGER_MS: u64 = 60_000;

/// Periodically sweeps the partitions that need it. Returns only if storage fails.
pub(crate) async fn sweep_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let mut sweep = GcSweeper {
        collector: &collector,
        pending_pause: Duration::ZERO,
        expired: Vec::new(),
        all_support_expiry: false,
    };
    let mut reclaimed_at = 0;
    loop {
        tokio::time::sleep(period / PASSES_PER_PERIOD).await;
        if sweep.pass().await.is_err() {
            return; // Storage failed; the node is stopping.
        }
        // The engine frees space only while it writes, and writes may have stopped. Forcing it
        // rewrites all keys, so wait until a fifth of them have been removed.
        let collected = collector.replica.collected_count();
        let should_reclaim = collected - reclaimed_at > collector.replica.trees.all_keys() / 4;
        if should_reclaim && !collector.activity.is_busy(collector.clock.now()) {
            collector.replica.disk.reclaim();
            reclaimed_at = collected;
        }
    }
}

struct GcSweeper<'a> {
    collector: &'a Arc<GarbageCollector>,
    /// Accumulated pause that has not been slept yet.
    pending_pause: Duration,
    /// Rows with an expired value that this node must delete, with their expiry times.
    expired: Vec<(Bytes, u64)>,
    /// True once every member is known to run a version that deletes expired values.
    all_support_expiry: bool,
}

impl GcSweeper<'_> {
    async fn pass(&mut self) -> Result<(), StoreError> {
        let collector = self.collector;
        let mut may_expire = None;
        for partition in collector.cluster.view().partitions().all() {
            let collects = needs_tombstone_sweep(collector, partition);
            let next_expiry = collector.replica.trees.next_expiry_ms(partition);
            let has_expired_values = next_expiry < u64::MAX
                && Some(next_expiry) <= expiry_cutoff_ms(&collector.cluster, partition);
            if has_expired_values && may_expire.is_none() {
                may_expire = Some(!self.has_peer_without_expiry().await);
            }
            let expires = has_expired_values && may_expire == Some(true);
            if collects || expires {
                self.sweep_partition(partition, collects, expires).await?;
            }
        }
        self.delete_expired().await;
        Ok(())
    }

    async fn sweep_partition(
        &mut self,
        partition: Partition,
        collects: bool,
        expires: bool,
    ) -> Result<(), StoreError> {
        let (collector, prefix) = (self.collector, partition.0.to_be_bytes());
        let (mut required, mut after) = (ShardWatermarks::new(), None::<Bytes>);
        collector.replica.trees.forget_expiries(partition);
        loop {
            let page = collector.replica.disk.scan_queued(
                Keyspace::Digests,
                &prefix,
                after.as_deref(),
                PAGE_ROWS,
            )?;
            after = page.get(PAGE_ROWS - 1).map(|(row, _)| row.clone());
            let (past_ms, cutoff_ms) = (
                majority_time_ms(&collector.cluster),
                expiry_cutoff_ms(&collector.cluster, partition),
            );
            for (digest_row, digest_value) in page {
                let row = rows::data_of_digest(&digest_row);
                match RecordSummary::read(&digest_value).lifetime {
                    Lifetime::Tombstone if collects => {
                        if !collect(&collector.replica, &row, past_ms, &mut required)? {
                            self.pending_pause += PAUSE_PER_ROW;
                        }
                    }
                    Lifetime::Expires(end) if expires && Some(end) <= cutoff_ms => {
                        self.expired.push((row, end));
                    }
                    Lifetime::Expires(end) => {
                        collector.replica.trees.note_expiry(&row, end);
                        self.pending_pause += PAUSE_PER_ROW;
                    }
                    Lifetime::Alive | Lifetime::Tombstone | Lifetime::PermanentTombstone => {
                        self.pending_pause += PAUSE_PER_ROW;
                    }
                }
            }
            if self.expired.len() >= EXPIRY_BATCH_SIZE {
                self.delete_expired().await;
            }
            self.throttle().await;
            if after.is_none() {
                break;
            }
        }
        let (now, mut state) = (collector.clock.now(), collector.state.lock());
        for (shard, watermark) in required {
            state.required.entry(shard).or_insert((GcWatermark::NONE, now)).0.join(&watermark);
        }
        Ok(())
    }

    /// Returns true if a live member runs a version without expiry. That member would keep an
    /// expired `lww` value despite the delete, and the replicas would repair each other endlessly.
    async fn has_peer_without_expiry(&mut self) -> bool {
        if self.all_support_expiry {
            return false;
        }
        let (collector, others) = (self.collector, self.collector.cluster.others());
        let request = step_request(GcStep::Watermarks, 0, (0, 0), &ShardWatermarks::new());
        let up = others.iter().filter(|other| collector.cluster.failure_detector.is_up(**other));
        let calls: Vec<_> =
            up.map(|other| call_member(collector, *other, request.clone())).collect();
        let responses = join_all(calls).await;
        self.all_support_expiry = responses.iter().flatten().count() == others.len();
        responses.iter().any(|response| matches!(response, Err(GcStepError::OlderVersion(_))))
    }

    /// Deletes the expired values found so far. Failed deletes are retried in a later pass.
    async fn delete_expired(&mut self) {
        let collector = self.collector;
        let delete = async |(row, end): (Bytes, u64)| {
            let Some((bucket, key)) = rows::bucket_and_key(&row) else { return };
            if mutation::is_on(Mutation::ExpireLocally) {
                return drop(replica::remove(&collector.replica, &row));
            }
            match write::expire(&collector.coordinator, bucket, key).await {
                true => collector.state.lock().expired += 1,
                false => collector.replica.trees.note_expiry(&row, end),
            }
        };
        let mut deletes = FuturesUnordered::new();
        for expired in self.expired.drain(..) {
            deletes.push(delete(expired));
        }
        self.wait_for(async { while deletes.next().await.is_some() {} }).await;
    }

    async fn throttle(&mut self) {
        match self.pending_pause >= PAUSE_MIN || self.collector.replica.disk.is_full() {
            true => {
                tokio::time::sleep(std::mem::take(&mut self.pending_pause).max(PAUSE_MIN)).await
            }
            false => self.wait_for(tokio::task::yield_now()).await,
        }
    }

    /// Awaits `work` and deducts the time from the pending pause. Otherwise a busy node would sweep
    /// slowest when it has the most to remove.
    async fn wait_for(&mut self, work: impl Future<Output = ()>) {
        let started_at = self.collector.clock.now();
        work.await;
        self.pending_pause =
            self.pending_pause.saturating_sub(self.collector.clock.now() - started_at);
    }
}

/// Removes a tombstone if the watermark covers it, or else adds the watermark that it needs to
/// `required`. Returns false if neither is possible.
fn collect(
    replica: &LocalReplica,
    row: &Bytes,
    past_ms: Option<u64>,
    required: &mut ShardWatermarks,
) -> Result<bool, StoreError> {
    let shard = shard_of(replica, row)
        .filter(|shard| owns(&replica.cluster.view(), replica.cluster.id, *shard));
    let Some(shard) = shard else { return Ok(false) }; // The row will be handed off.
    let record =
        replica::read(replica, row)?.filter(|local| local.state.latest_stamp_ms() <= past_ms);
    let Some(needed) = record.and_then(|local| local.state.watermark_to_collect()) else {
        return Ok(false);
    };
    let watermark = KeyWatermark::for_row(replica, row).current;
    let too_early = mutation::is_on(Mutation::GracePeriod)
        || (mutation::is_on(Mutation::CollectPartlyCovered)
            && needed.context().without(watermark.context()) != *needed.context());
    if watermark.covers(&needed) || too_early {
        replica::remove(replica, row)?;
        replica.count_collected();
    } else {
        required.entry(shard).or_default().join(&needed);
    }
    Ok(true)
}

/// Returns true if a partition has tombstones that are not already waiting for a round. This avoids
/// rescanning them while rounds are blocked.
fn needs_tombstone_sweep(collector: &GarbageCollector, partition: Partition) -> bool {
    let shards = collector.replica.trees.with_tombstones_to_collect(partition);
    let mut state = collector.state.lock();
    let range = shards_of(partition, partition);
    let is_obsolete = |(shard, (watermark, _)): &(&Shard, &(GcWatermark, _))| {
        shards == 0
            || !owns(&collector.cluster.view(), collector.cluster.id, **shard)
            || collector.replica.watermarks.get(**shard).covers(watermark)
    };
    let obsolete: Vec<Shard> =
        state.required.range(range.clone()).filter(is_obsolete).map(|entry| *entry.0).collect();
    obsolete.iter().for_each(|shard| drop(state.required.remove(shard)));
    let is_raised = state.raised.remove(&partition);
    shards > 0 && (is_raised || state.required.range(range).count() < shards)
}

/// Returns a time that has passed on the clocks of a majority of members.
fn majority_time_ms(cluster: &Cluster) -> Option<u64> {
    cluster.hybrid_clock.majority_past_ms(&*cluster.clock, cluster.others().len())
}

/// Returns the time by which a value in the partition must have expired for this node to delete it.
/// It is harmless if two owners delete the same value.
fn expiry_cutoff_ms(cluster: &Cluster, partition: Partition) -> Option<u64> {
    let owners = cluster.view().owners(partition).all();
    let before = &owners[..owners.iter().position(|owner| *owner == cluster.id)?];
    let up = before.iter().filter(|owner| !cluster.failure_detector.is_down(**owner)).count();
    majority_time_ms(cluster)?.checked_sub(up as u64 * EXPIRY_STAGGER_MS)
}
