//! The sweep: removes the tombstones that the GC watermark covers, and records the watermarks that
//! the others need.
//!
//! It finds them in the [lifetime index](crate::index::lifetimes), one bucket of a partition at a
//! time. A tombstone is usually read twice: once to propose a watermark, and once after a round has
//! raised it. While a shard waits for a round, its tombstones are read only after a raise.
//!
//! On a busy node a sweep mostly waits for the I/O pool, so several partitions are swept at a time.
//! Until it ends, anti-entropy compares the tombstones that other owners have already removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_antientropy::{GcWatermark, Lifetime};
use atoll_ring::Partition;
use atoll_wire::{BucketId, Shard, ShardWatermarks};
use bytes::Bytes;
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio::{time::Instant, time::sleep};

use super::{GarbageCollector, PASSES_PER_PERIOD};
use crate::{
    catalog::bucket_of_row,
    index::lifetimes,
    mutation::{self, Mutation, assert_invariant},
    replica::{
        self, LocalReplica,
        strong::horizon,
        watermarks::{KeyWatermark, owns, shard_of, shards_of},
    },
    storage::{Keyspace, RowScan, StoreError, lifetime_rows},
    threads::Scope,
};

/// Number of partitions that are swept concurrently.
const CONCURRENT_PARTITIONS: usize = 8;

/// Number of tombstones of one partition that are handled between yields.
const SLICE_ROWS: usize = 32;

/// Minimum number of reads in one job on the I/O pool.
const READS_PER_JOB_MIN: usize = 128;

/// Delay before a bucket is scanned again, per tombstone that was too recent and per partition of
/// the ring. It limits such reads to 4,000 per second on the node.
const RESCAN_DELAY_PER_ROW: Duration = Duration::from_micros(250);

const RESCAN_DELAY_MAX: Duration = Duration::from_secs(300);

/// Periodically sweeps the partitions that need it. Returns only if storage fails.
pub(crate) async fn sweep_loop(collector: Arc<GarbageCollector>, period: Duration) {
    let (postponed, promises) = Default::default();
    let sweeper = GcSweeper { collector: &collector, postponed, promises };
    drop(sweeper.run(period).await); // Storage failed; the node is stopping.
}

struct GcSweeper<'a> {
    collector: &'a GarbageCollector,
    /// Buckets with tombstones whose timestamps have not passed, and the time of their next scan.
    postponed: Mutex<BTreeMap<(Partition, BucketId), Instant>>,
    promises: Mutex<RecentPromises>,
}

/// The strong rows that held only a promise in this pass, and in the previous one.
///
/// Every new key is in that state between its prepare and its accept. A GC round for it would raise
/// the promise of all keys, and the next write of each would then need a prepare.
#[derive(Default)]
struct RecentPromises {
    current: BTreeSet<Bytes>,
    previous: BTreeSet<Bytes>,
}

impl RecentPromises {
    /// More rows than this are not writes in progress, so the rest counts as old.
    const ROWS_MAX: usize = 4096;

    fn begin_pass(&mut self) {
        self.previous = std::mem::take(&mut self.current);
    }

    /// Records a row and returns true unless the previous pass has seen it.
    fn is_new(&mut self, row: &Bytes) -> bool {
        self.current.len() < Self::ROWS_MAX
            && self.current.insert(row.clone())
            && !self.previous.contains(row)
    }
}

/// The result of a sweep for one tombstone.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SweepOutcome {
    /// The tombstone is gone, or other code is responsible for removing it.
    Done,
    /// A round must raise the watermark first.
    NeedsRound,
    /// The tombstone must be kept for now, whatever the watermark.
    Postponed,
}

impl GcSweeper<'_> {
    async fn run(&self, period: Duration) -> Result<(), StoreError> {
        let collector = self.collector;
        let mut reclaimed_at = 0;
        sleep(period / PASSES_PER_PERIOD).await;
        self.for_each_partition(|partition| discover_buckets(&collector.replica, partition))
            .await?;
        loop {
            let now = collector.clock.now();
            collector.cluster.time.may_have_stepped(); // Regular calls date each step.
            self.promises.lock().begin_pass();
            self.postponed.lock().retain(|_, until| *until > now);
            self.for_each_partition(|partition| self.sweep_partition(partition)).await?;
            // The engine frees space while it writes, and writes may have stopped.
            let collected = collector.replica.collected_count();
            if collected > reclaimed_at && !collector.replica.pacer.is_busy() {
                collector.replica.disk.reclaim();
                reclaimed_at = collected;
            }
            sleep(period / PASSES_PER_PERIOD).await;
        }
    }

    /// Runs `work` for all partitions, [`CONCURRENT_PARTITIONS`] at a time.
    async fn for_each_partition<F: Future<Output = Result<(), StoreError>>>(
        &self,
        work: impl Fn(Partition) -> F,
    ) -> Result<(), StoreError> {
        let partitions = self.collector.cluster.view().partitions();
        let work = &work;
        let worker = |first| async move {
            for partition in partitions.all().skip(first).step_by(CONCURRENT_PARTITIONS) {
                work(partition).await?;
            }
            Ok(())
        };
        try_join_all((0..CONCURRENT_PARTITIONS).map(worker)).await.map(drop)
    }

    async fn sweep_partition(&self, partition: Partition) -> Result<(), StoreError> {
        let collector = self.collector;
        let replica = &collector.replica;
        let (waiting, is_raised) = waiting_shards(collector, partition);
        let mut required = ShardWatermarks::new();
        for bucket in replica.indexes.lifetimes.buckets_with_tombstones(partition) {
            let is_skipped = replica.buckets.shard_of(partition, bucket).is_some_and(|shard| {
                // The other owners collect what a raise covers, even if more must wait for a round.
                let is_deferred = waiting.contains(&shard)
                    || self.postponed.lock().contains_key(&(partition, bucket));
                (is_deferred && !is_raised)
                    || !owns(&collector.cluster.view(), collector.cluster.id, shard)
            });
            if !is_skipped {
                self.sweep_bucket(partition, bucket, &mut required).await?;
            }
        }
        let now = collector.clock.now();
        let mut state = collector.state.lock();
        for (shard, watermark) in required {
            state.required.entry(shard).or_insert((GcWatermark::NONE, now)).0.join(&watermark);
        }
        Ok(())
    }

    async fn sweep_bucket(
        &self,
        partition: Partition,
        bucket: BucketId,
        required: &mut ShardWatermarks,
    ) -> Result<(), StoreError> {
        let collector = self.collector;
        let replica = &collector.replica;
        let prefix = lifetime_rows::tombstones(partition, &bucket.0);
        // Each page waits twice for the I/O pool, which is slow on a busy node. Large pages let the
        // rate of the sweep rise with its backlog.
        let mut pages = replica.disk.pages(RowScan::new(Keyspace::Lifetimes, &prefix, None));
        let mut has_remaining = false;
        let mut postponed = 0u32;
        replica.indexes.lifetimes.begin_tombstone_scan(partition, bucket);
        while let Some(page) = pages.next().await? {
            let entries = page.iter().filter_map(|(entry, _)| lifetime_rows::decode(entry));
            let data_rows: Vec<Bytes> = entries.map(|(row, _)| row).collect();
            replica.disk.prefetch_in_jobs(data_rows.clone(), READS_PER_JOB_MIN).await;
            let past_ms = collector.cluster.time.majority_past_ms();
            let keeps_counters = collector.cluster.time.may_have_stepped();
            for (index, row) in data_rows.iter().enumerate() {
                if index > 0 && index % SLICE_ROWS == 0 {
                    tokio::task::yield_now().await;
                }
                let outcome = Scope::Partition(partition).run(|| {
                    collect(replica, row, past_ms, keeps_counters, required, &self.promises)
                })?;
                has_remaining |= outcome != SweepOutcome::Done;
                postponed = postponed.saturating_add((outcome == SweepOutcome::Postponed).into());
            }
        }
        if has_remaining {
            replica.indexes.lifetimes.note_tombstones(partition, bucket);
        }
        if postponed > 0 {
            let rows = postponed.saturating_mul(collector.cluster.view().partitions().count());
            let until = collector.clock.now() + (RESCAN_DELAY_PER_ROW * rows).min(RESCAN_DELAY_MAX);
            self.postponed.lock().insert((partition, bucket), until);
        }
        Ok(())
    }
}

/// Finds the buckets that have tombstones in a partition, with one seek for each.
async fn discover_buckets(replica: &LocalReplica, partition: Partition) -> Result<(), StoreError> {
    let prefix = lifetime_rows::tombstones(partition, b"");
    let scan = RowScan::new(Keyspace::Lifetimes, &prefix, None);
    let entries = replica.disk.skip_scan(scan, prefix.len() + size_of::<BucketId>()).await?;
    for (row, _) in entries.iter().filter_map(|entry| lifetime_rows::decode(entry)) {
        replica.indexes.lifetimes.note_tombstones(partition, bucket_of_row(&row));
    }
    Ok(())
}

/// Removes a tombstone if the watermark covers it, or else adds the watermark that it needs to
/// `required`.
fn collect(
    replica: &LocalReplica,
    row: &Bytes,
    past_ms: Option<u64>,
    keeps_counters: bool,
    required: &mut ShardWatermarks,
    promises: &Mutex<RecentPromises>,
) -> Result<SweepOutcome, StoreError> {
    // The rows of a dropped bucket are purged together with their index rows.
    if !lifetimes::check_entry(&replica.indexes, row, Lifetime::Tombstone)?
        || replica.buckets.is_dropped(bucket_of_row(row))
    {
        return Ok(SweepOutcome::Done);
    }
    let shard = shard_of(replica, row)
        .filter(|shard| owns(&replica.cluster.view(), replica.cluster.id, *shard));
    let Some(shard) = shard else { return Ok(SweepOutcome::Postponed) }; // It will be handed off.
    let record = replica::read(replica, row)?
        .filter(|local| local.state.latest_stamp_ms() <= past_ms)
        .filter(|local| !(keeps_counters && local.state.has_retry_window()));
    assert_invariant!(
        record.as_ref().is_none_or(|local| !local.state.has_value(0)),
        "only a record without a value is collected"
    );
    let is_promise = record.as_ref().is_some_and(horizon::holds_only_promise);
    let Some(needed) = record.and_then(|local| horizon::watermark_to_remove(&local)) else {
        return Ok(SweepOutcome::Postponed);
    };
    let watermark = KeyWatermark::for_row(replica, row).current;
    let too_early = mutation::is_on(Mutation::GracePeriod)
        || (mutation::is_on(Mutation::CollectPartlyCovered)
            && needed.context().without(watermark.context()) != *needed.context());
    if watermark.covers(&needed) || too_early {
        replica::remove(replica, row)?;
        replica.count_collected();
        return Ok(SweepOutcome::Done);
    }
    if !(is_promise && promises.lock().is_new(row)) {
        required.entry(shard).or_default().join(&needed);
    }
    Ok(SweepOutcome::NeedsRound)
}

/// Forgets the required watermarks of a partition that are no longer needed. Returns the shards
/// that still wait for a round, and whether a watermark was raised since the last call.
fn waiting_shards(collector: &GarbageCollector, partition: Partition) -> (BTreeSet<Shard>, bool) {
    let cluster = &collector.cluster;
    let replica = &collector.replica;
    let mut state = collector.state.lock();
    let is_raised = state.raised.remove(&partition);
    let is_obsolete = |shard: &Shard, (watermark, _): &mut (GcWatermark, Instant)| {
        !replica.trees.has_tombstones_to_collect(partition)
            || !owns(&cluster.view(), cluster.id, *shard)
            || replica.watermarks.get(*shard).covers(watermark)
    };
    state.required.extract_if(shards_of(partition, partition), is_obsolete).for_each(drop);
    let waiting = state.required.range(shards_of(partition, partition));
    (waiting.map(|(shard, _)| *shard).collect(), is_raised)
}
