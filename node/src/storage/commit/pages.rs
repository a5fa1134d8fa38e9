//! Reads that run on the I/O pool, so that no runtime thread and no lock waits for the disk.

use std::{collections::BTreeMap, time::Duration};

use atoll_wire::{
    AckLevel,
    range::{Interval, Intervals},
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use super::{CommitQueue, CommitState, io_pool::IoClass};
use crate::fast_paths;
use crate::storage::{
    Keyspace, RowPage, RowScan, ScanDirection, Store, StoreError, StorePage,
    feed_rows::FeedRowKind, rows,
};

/// The maximum number of concurrent jobs of one prefetch, and the minimum number of rows per job.
const PREFETCH_JOBS_MAX: usize = 16;
const PREFETCH_ROWS_MIN: usize = 4;

/// The limits of a scan on a request thread: intervals, examined entries and bytes.
const INLINE_INTERVALS_MAX: usize = 32;
const INLINE_EXAMINED_MAX: usize = 512;
const INLINE_BYTES_MAX: usize = 256 << 10;

/// The time after which a scan [by prefix](RowScan::by_prefix) begins no further prefix. Each may
/// cost several disk reads without yielding a row.
const PREFIXES_TIME_MAX: Duration = Duration::from_millis(50);

/// A background scan that reads one page after another.
pub(crate) struct PagedScan<'a> {
    disk: &'a CommitQueue,
    remaining: Option<RowScan>,
}

impl PagedScan<'_> {
    /// Returns the rows of the next page, or `None` after the last one. It first waits for
    /// [room](CommitQueue::wait_for_room) for the writes that the page may cause.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<(Bytes, Bytes)>>, StoreError> {
        let Some(scan) = self.remaining.take() else { return Ok(None) };
        self.disk.wait_for_room().await?;
        let page = self.disk.read_page(scan.clone()).await?;
        self.remaining = page.next.map(|next| RowScan { after: Some(next), ..scan });
        Ok(Some(page.rows))
    }
}

impl CommitQueue {
    /// Starts a background scan. The limits of `scan` apply to each page.
    pub(crate) fn pages(&self, scan: RowScan) -> PagedScan<'_> {
        PagedScan { disk: self, remaining: Some(scan) }
    }

    /// Waits for the queued writes if they fill half of the queue. Background work calls this
    /// before it writes, so that the other half remains for clients.
    pub(crate) async fn wait_for_room(&self) -> Result<(), StoreError> {
        if self.is_half_full() { self.all_queued(AckLevel::Written).done().await } else { Ok(()) }
    }

    /// Reads one page of a scan without holding a lock. The page includes every write that was
    /// queued before the call, and may be stale by the time that it is returned. Queued rows may
    /// make it exceed the limits of the scan.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub async fn read_page(&self, scan: RowScan) -> Result<RowPage, StoreError> {
        let list = vec![scan.within.clone()];
        let reverse = scan.direction == ScanDirection::Reverse;
        self.read_intervals(scan, Intervals { list, reverse }).await
    }

    /// Like [`CommitQueue::read_page`], for the rows in several intervals, which share the limits.
    /// With [`RowScan::cached_only`], a short page of cached rows is read on the calling thread,
    /// and only other pages on the pool.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub async fn read_intervals(
        &self,
        scan: RowScan,
        intervals: Intervals,
    ) -> Result<RowPage, StoreError> {
        // Read the queue first: a row that leaves it afterwards is already in the store.
        let mut queued =
            self.queued_rows(scan.space, |row| scan.includes(row) && intervals.contains(row));
        let page = match self.read_inline(&scan, &intervals) {
            Some(page) => Ok(page),
            None => {
                let scan = RowScan { cached_only: false, ..scan.clone() };
                let read = move |shared: &CommitState| read_applied(shared, scan, &intervals);
                Box::pin(self.run_on_pool(IoClass::Scan, read)).await
            }
        };
        let page = page.inspect_err(|error| self.shared.fail(error.clone()))?;
        page.rows.iter().for_each(|(row, _)| self.shared.pool.simulate_caching(scan.space, row));
        queued.retain(|(row, _)| page.next.as_ref().is_none_or(|next| !scan.follows(row, next)));
        if queued.is_empty() {
            return Ok(RowPage { rows: page.rows, next: page.next });
        }
        let applied = page.rows.into_iter().map(|(row, value)| (row, Some(value)));
        let mut merged: BTreeMap<Bytes, Option<Bytes>> = applied.collect();
        merged.extend(queued);
        let mut rows: Vec<_> =
            merged.into_iter().filter_map(|(row, value)| Some((row, value?))).collect();
        if scan.direction == ScanDirection::Reverse {
            rows.reverse();
        }
        Ok(RowPage { rows, next: page.next })
    }

    /// Returns at least one row key for each distinct prefix of `prefix_bytes` bytes in a forward
    /// scan, in no particular order. One job on the pool seeks from each prefix to the next. Queued
    /// rows are included, and so may be rows whose deletion is queued.
    ///
    /// # Errors
    /// The engine failed; the node stops.
    pub async fn skip_scan(
        &self,
        scan: RowScan,
        prefix_bytes: usize,
    ) -> Result<Vec<Bytes>, StoreError> {
        let queued = self.queued_rows(scan.space, |row| scan.includes(row)).into_iter();
        let mut found: Vec<Bytes> =
            queued.filter_map(|(row, value)| value.and(Some(row))).collect();
        let mut scan = RowScan { rows_max: 1, heads_only: true, ..scan };
        let seek = move |shared: &CommitState| {
            while scan.within.contains(&scan.within.from) {
                let StorePage { rows, next, .. } = shared.store.read_page(&scan)?;
                let passed = match (rows.into_iter().next(), next) {
                    (Some((row, _)), _) => {
                        found.push(row.clone());
                        row.get(..prefix_bytes).map_or(Interval::single(&row), Interval::prefix)
                    }
                    (None, Some(position)) => Interval::single(&position),
                    (None, None) => break,
                };
                let Some(from) = passed.to else { break };
                scan.within.from = from;
            }
            Ok(found)
        };
        let found = self.run_on_pool(IoClass::Scan, seek).await;
        found.inspect_err(|error: &StoreError| self.shared.fail(error.clone()))
    }

    /// Returns the stored rows of a page if they are few and cached. A switch to another thread and
    /// back would cost more than reading them.
    fn read_inline(&self, scan: &RowScan, intervals: &Intervals) -> Option<StorePage> {
        if !scan.cached_only
            || !fast_paths::are_on()
            || intervals.list.len() > INLINE_INTERVALS_MAX
            || self.shared.pool.is_simulated_miss(scan.space, &scan.prefix)
        {
            return None;
        }
        // A long page is given up early, unless the key turns out to have only a few rows.
        let divisor = if scan.rows_max > INLINE_EXAMINED_MAX / 2 { 8 } else { 1 };
        let examined_max = scan.examined_max.min(INLINE_EXAMINED_MAX / divisor);
        let bytes_max = scan.bytes_max.min(INLINE_BYTES_MAX);
        let short = RowScan { examined_max, bytes_max, ..scan.clone() };
        let page = read_applied(&self.shared, short, intervals).ok()?;
        let is_complete = page.next.is_none() || page.rows.len() >= scan.rows_max;
        (is_complete && !page.would_block).then_some(page)
    }

    /// Loads the records and digests of these data rows into the caches, so that the next step
    /// does not wait for the disk. That step reports any error.
    pub async fn prefetch(&self, data_rows: impl IntoIterator<Item = Bytes>) {
        self.prefetch_in_jobs(data_rows, PREFETCH_ROWS_MIN).await;
    }

    /// Like [`CommitQueue::prefetch`], with at least `reads_min` reads per job. Concurrent callers
    /// fill the disk's queue together, and small jobs would only add thread switches.
    pub(crate) async fn prefetch_in_jobs(
        &self,
        data_rows: impl IntoIterator<Item = Bytes>,
        reads_min: usize,
    ) {
        let both = |row: Bytes| [(Keyspace::Digests, rows::digest(&row)), (Keyspace::Data, row)];
        self.prefetch_rows(data_rows.into_iter().flat_map(both).collect(), reads_min).await;
    }

    /// Like [`CommitQueue::prefetch`], but loads only the digests.
    pub async fn prefetch_digests(&self, data_rows: impl IntoIterator<Item = Bytes>) {
        let rows =
            data_rows.into_iter().map(|row| (Keyspace::Digests, rows::digest(&row))).collect();
        self.prefetch_rows(rows, PREFETCH_ROWS_MIN).await;
    }

    /// Loads those of the rows that are not cached. It uses no other thread if all of them are.
    pub(crate) async fn prefetch_uncached(&self, mut rows: Vec<(Keyspace, Bytes)>) {
        rows.retain(|(space, row)| !self.is_cached(*space, row));
        self.prefetch_rows(rows, PREFETCH_ROWS_MIN).await;
    }

    /// Returns true if a row, or its absence, can be read without waiting for the disk.
    pub(crate) fn is_cached(&self, space: Keyspace, row: &Bytes) -> bool {
        self.shared.read_cached(space, row).is_some()
    }

    async fn prefetch_rows(&self, mut rows: Vec<(Keyspace, Bytes)>, reads_min: usize) {
        // A step that changes a digest also reads the record's place in the feed index.
        let digests = rows.iter().filter(|(space, _)| *space == Keyspace::Digests);
        let stamps = digests.filter_map(|(_, row)| {
            let row = rows::data_of_digest(row);
            let (bucket, _) = rows::bucket_and_key(&row)?;
            self.feeds.read().contains(&bucket).then(|| FeedRowKind::Stamp.row_for(&row))?
        });
        let stamps: Vec<_> = stamps.map(|row| (Keyspace::Feed, row)).collect();
        rows.extend(stamps);
        let job = |rows: &[(Keyspace, Bytes)]| {
            let rows = rows.to_vec();
            self.run_on_pool(IoClass::Prefetch, move |shared| {
                for (space, row) in rows {
                    if shared.pool.is_simulated_miss(space, &row)
                        || shared.store.read_cached(space, &row).is_none()
                    {
                        shared.pool.count_pooled(space, &row);
                        drop(shared.store.read(space, &row));
                    }
                }
            })
        };
        let rows_per_job = rows.len().div_ceil(PREFETCH_JOBS_MAX).max(reads_min);
        join_all(rows.chunks(rows_per_job).map(job).collect::<Vec<_>>()).await;
        rows.iter().for_each(|(space, row)| self.shared.pool.simulate_caching(*space, row));
    }

    /// Records the corruption that the store has found in the background, which reads and syncs
    /// the metadata.
    pub(crate) async fn process_damage(&self) -> Result<(), StoreError> {
        if self.shared.store.has_unprocessed_damage() {
            self.run_on_pool(IoClass::Scan, |shared| shared.store.process_damage()).await
        } else {
            Ok(())
        }
    }
}

/// Reads the stored rows of one interval after another, until the scan reaches a limit.
fn read_applied(
    shared: &CommitState,
    mut scan: RowScan,
    Intervals { list, reverse }: &Intervals,
) -> Result<StorePage, StoreError> {
    scan.examined_max = scan.examined_max.div_ceil(list.len().max(1));
    let mut page = StorePage::default();
    let mut started = None;
    let mut list = list.iter().filter(|interval| interval.contains(&interval.from));
    while let Some(interval) = if *reverse { list.next_back() } else { list.next() } {
        if scan.by_prefix {
            scan.prefix = interval.from.clone();
            let now = Instant::now();
            if now - *started.get_or_insert(now) > PREFIXES_TIME_MAX {
                return Ok(StorePage { next: Some(scan.prefix), ..page });
            }
        } else {
            scan.within = interval.clone();
        }
        let StorePage { rows, next, would_block, .. } = read_interval(shared, &scan)?;
        let bytes = rows.iter().map(|(row, value)| row.len() + value.len()).sum();
        scan.bytes_max = scan.bytes_max.saturating_sub(bytes);
        scan.rows_max = scan.rows_max.saturating_sub(rows.len());
        page.rows.extend(rows);
        if next.is_some() || would_block {
            return Ok(StorePage { next, would_block, ..page });
        }
    }
    Ok(page)
}

/// Reads the interval of a scan, with a point read if it names one cached row.
fn read_interval(shared: &CommitState, scan: &RowScan) -> Result<StorePage, StoreError> {
    let row = &scan.within.from;
    let is_single = scan.within.to.as_ref().and_then(|to| to.strip_suffix(&[0])) == Some(row);
    if is_single
        && scan.cached_only
        && scan.includes(row)
        && let Some(value) = shared.read_cached(scan.space, row)
    {
        return scan.fill_page(value.map(|value| Ok((row.clone(), value))).into_iter());
    }
    shared.store.read_page(scan)
}
