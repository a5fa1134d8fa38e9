//! Background work on the feed index: its repair, the expiry of markers and the removal of buckets.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_wire::{BucketId, feed::RETENTION_MS_DEFAULT};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    CHECKPOINTS_PER_RETENTION, earliest_now_ms,
    entries::{self, IndexedRecord, queue},
    markers,
};
use crate::{
    replica::{LocalReplica, buckets::bucket_of_row},
    storage::{
        Keyspace, RowScan, StoreError,
        commit::pages::PagedScan,
        feed_rows::{self, FeedRowKind},
        rows,
    },
};

/// The interval at which the index is checked for work.
const PERIOD: Duration = Duration::from_secs(1);

/// The number of times per retention that a bucket's markers are read. A marker can outlive the
/// retention by one such interval.
const SWEEPS_PER_RETENTION: u32 = 4;

/// The number of rows that are handled between two yields.
const PAGE_ROWS: usize = 256;

/// Repairs the index when necessary and drops expired markers. Returns only if storage fails.
pub(crate) async fn maintain(replica: Arc<LocalReplica>) {
    let mut swept_at = BTreeMap::new();
    while run_once(&replica, &mut swept_at).await.is_ok() {
        match replica.buckets.with_feed().is_empty() {
            true => replica.buckets.feed_changed.notified().await,
            false => tokio::time::sleep(PERIOD).await,
        }
    }
}

async fn run_once(
    replica: &LocalReplica,
    swept_at: &mut BTreeMap<BucketId, Instant>,
) -> Result<(), StoreError> {
    let (feed, buckets) = (&replica.feed, replica.buckets.with_feed());
    feed.notifications.expire(replica.clock.now());
    if buckets.is_empty() {
        return Ok(());
    }
    feed.lower_future_horizons();
    if let (name, true) = feed.check()? {
        tracing::info!("checking the feed index against the records");
        repair(replica).await?;
        let mut state = feed.state.lock();
        state.stored.needs_repair = state.end().index != name;
        feed.save(&mut state);
    }
    swept_at.retain(|bucket, _| !replica.buckets.is_dropped(*bucket));
    for (bucket, entry) in buckets {
        let retention_ms = entry.definition.properties.feed_retention_ms;
        let retention_ms = retention_ms.unwrap_or(RETENTION_MS_DEFAULT);
        let interval = Duration::from_millis(retention_ms) / SWEEPS_PER_RETENTION;
        let Some(now_ms) = earliest_now_ms(&replica.cluster) else { continue };
        feed.add_checkpoint(bucket, now_ms, retention_ms);
        if swept_at.get(&bucket).is_none_or(|at| *at + interval <= replica.clock.now()) {
            swept_at.insert(bucket, replica.clock.now());
            // A cursor appears older than it is, by the time between two checkpoints.
            let kept_ms = retention_ms + retention_ms / CHECKPOINTS_PER_RETENTION;
            markers::drop_expired(replica, bucket, now_ms.saturating_sub(kept_ms)).await?;
        }
    }
    Ok(())
}

/// Removes the stale entries and adds the missing ones.
async fn repair(replica: &LocalReplica) -> Result<(), StoreError> {
    let mut index = pages(replica, Keyspace::Feed, b"");
    while let Some(page) = index.next().await? {
        for (index_row, value) in page {
            let Some(row) = feed_rows::data_row(&index_row, &value) else { continue };
            let step = || match FeedRowKind::of(&index_row) {
                Some(FeedRowKind::Entry) => remove_if_stale(replica, &row, &index_row),
                _ => entries::repair(replica, &row),
            };
            replica.disk.in_partition(&row, step).await?;
        }
    }
    let mut digests = pages(replica, Keyspace::Digests, b"");
    while let Some(page) = digests.next().await? {
        for (digest_row, _) in page {
            let row = rows::data_of_digest(&digest_row);
            if bucket_of_row(&row).has_feed() {
                replica.disk.in_partition(&row, || entries::repair(replica, &row)).await?;
            }
        }
    }
    Ok(())
}

/// Removes an entry that was replaced, or that lies beyond the end of the index because the stored
/// generation was lost.
fn remove_if_stale(replica: &LocalReplica, row: &Bytes, entry: &Bytes) -> Result<(), StoreError> {
    let current = IndexedRecord::find(replica, row)?.and_then(|record| record.entry_row);
    let end = replica.feed.state.lock().end().stamp;
    if current.as_ref() != Some(entry) || feed_rows::stamp_of_entry(entry) > Some(end) {
        queue(replica, vec![feed_rows::write(entry.clone(), None)]);
    }
    Ok(())
}

/// Removes what remains of a dropped bucket after its records: markers, their entries and the
/// horizon.
pub(crate) async fn purge(replica: &LocalReplica, bucket: BucketId) -> Result<(), StoreError> {
    if !bucket.has_feed() {
        return Ok(());
    }
    let mut scan = pages(replica, Keyspace::Feed, &bucket.0);
    while let Some(page) = scan.next().await? {
        queue(replica, page.into_iter().map(|(row, _)| feed_rows::write(row, None)).collect());
    }
    let mut state = replica.feed.state.lock();
    let had_checkpoints = state.stored.checkpoints.remove(&bucket).is_some();
    if state.stored.horizons.remove(&bucket).is_some() || had_checkpoints {
        replica.feed.save(&mut state);
    }
    Ok(())
}

/// Starts a scan of all rows with a prefix.
pub(super) fn pages<'a>(
    replica: &'a LocalReplica,
    space: Keyspace,
    prefix: &[u8],
) -> PagedScan<'a> {
    replica.disk.pages(RowScan { rows_max: PAGE_ROWS, ..RowScan::new(space, prefix, None) })
}
