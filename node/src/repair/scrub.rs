//! The scrub: periodically reads all stored data, so that corruption is found while other replicas
//! are still intact.
//!
//! Records and hints are read in small batches, with pauses that spread a full scan over the scrub
//! period. A corrupt record is quarantined and refetched ([`super::quarantine`]); a corrupt hint is
//! dropped. The scrub's share of time is bounded, so it takes longer if the period is too short for
//! the disk. Small stores finish earlier, because a pause lasts at most one hour.
//!
//! The position is saved once a minute, so that a node that restarts often also completes its
//! scrub:
//!
//! ```text
//!   meta   scrub      keyspace u8 | rows read u64 | total rows u64 | last row read
//! ```

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_wire::AckLevel;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{
    repair::AntiEntropy,
    replica::{self, LocalCopy, LocalReplica, record_writes::index_writes},
    storage::{Keyspace, Store as _, StoreError, meta, record::StoredRecord, rows},
};

/// Rows read per step. Small, because each row may be as large as the per-key limit and the step
/// blocks all other tasks.
const SCAN_BATCH_ROWS: usize = 16;

/// Bytes of the store's files that each step verifies, in addition to twice the bytes of its rows.
const VERIFY_BYTES_MIN: u64 = 64 << 10;

/// The scrub uses at most 1/N of the node's time.
const TIME_SHARE_DIVISOR: u32 = 20;

/// The maximum pause between steps, and the pause after startup.
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// Interval at which the position is saved.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// Scrub progress, as shown in the node's status.
#[derive(Default)]
pub(crate) struct ScrubProgress {
    rows: AtomicU64,
    total: AtomicU64,
    /// Scrubs completed since startup.
    scrubs: AtomicU64,
}

impl ScrubProgress {
    /// Returns the rows read by the current scrub and the total when it began.
    pub(crate) fn rows(&self) -> (u64, u64) {
        (self.rows.load(Ordering::Relaxed), self.total.load(Ordering::Relaxed))
    }

    /// Returns the number of scrubs completed since startup.
    pub(crate) fn scrubs(&self) -> u64 {
        self.scrubs.load(Ordering::Relaxed)
    }
}

/// The position of a scrub.
struct ScrubPosition {
    space: Keyspace,
    /// The last row read, or empty at the start of the keyspace.
    after: Bytes,
    rows: u64,
    total: u64,
}

impl ScrubPosition {
    fn beginning(replica: &LocalReplica) -> ScrubPosition {
        ScrubPosition {
            space: Keyspace::Data,
            after: Bytes::new(),
            rows: 0,
            total: total_rows(replica),
        }
    }

    /// Loads the saved position. If it is corrupt, the scrub simply starts from the beginning.
    fn load(replica: &LocalReplica) -> Result<ScrubPosition, StoreError> {
        let row = Bytes::from_static(rows::SCRUB);
        let sealed = replica.disk.get(Keyspace::Meta, &row)?;
        let checkpoint = sealed.and_then(|sealed| meta::open(&row, &sealed).ok());
        Ok(checkpoint
            .and_then(ScrubPosition::decode)
            .unwrap_or_else(|| ScrubPosition::beginning(replica)))
    }

    fn decode(mut checkpoint: Bytes) -> Option<ScrubPosition> {
        let space = match checkpoint.try_get_u8().ok()? {
            0 => Keyspace::Data,
            1 => Keyspace::Digests,
            2 => Keyspace::Hints,
            _ => return None,
        };
        let (rows, total) = (checkpoint.try_get_u64().ok()?, checkpoint.try_get_u64().ok()?);
        Some(ScrubPosition { space, after: checkpoint, rows, total })
    }

    fn save(&self, replica: &LocalReplica) {
        let mut checkpoint = BytesMut::with_capacity(17 + self.after.len());
        checkpoint.put_u8(match self.space {
            Keyspace::Data => 0,
            Keyspace::Digests => 1,
            _ => 2,
        });
        checkpoint.put_u64(self.rows);
        checkpoint.put_u64(self.total);
        checkpoint.put_slice(&self.after);
        let write = meta::write(Bytes::from_static(rows::SCRUB), &checkpoint);
        drop(replica.disk.write(vec![write], AckLevel::Written));
    }
}

/// Scrubs all data once per `period`. Returns only if storage fails.
pub(crate) async fn scrub_loop(repair: Arc<AntiEntropy>, period: Duration) {
    let Ok(mut position) = ScrubPosition::load(&repair.replica) else { return };
    let mut saved_at = repair.clock.now();
    let mut pause = FIRST_PAUSE;
    loop {
        repair.scrubbed.rows.store(position.rows, Ordering::Relaxed);
        repair.scrubbed.total.store(position.total, Ordering::Relaxed);
        tokio::time::sleep(pause).await;
        let started_at = repair.clock.now();
        let Ok(complete) = step(&repair.replica, &mut position) else {
            return; // Storage failed; the node is stopping.
        };
        let ended = repair.clock.now();
        if complete {
            repair.scrubbed.scrubs.fetch_add(1, Ordering::Relaxed);
            position = ScrubPosition::beginning(&repair.replica);
        }
        if complete || ended - saved_at >= CHECKPOINT_INTERVAL {
            position.save(&repair.replica);
            saved_at = ended;
        }
        pause = pause_after(ended - started_at, period, total_rows(&repair.replica));
    }
}

/// Returns the approximate number of rows to scrub.
fn total_rows(replica: &LocalReplica) -> u64 {
    replica.disk.rows(Keyspace::Data) + replica.disk.rows(Keyspace::Hints)
}

/// Returns the pause after a step of duration `step`, in a scrub of `rows` rows.
fn pause_after(step: Duration, period: Duration, rows: u64) -> Duration {
    let steps = u32::try_from(rows / SCAN_BATCH_ROWS as u64 + 1).unwrap_or(u32::MAX);
    (period / steps).max(step * (TIME_SHARE_DIVISOR - 1)).min(PAUSE_MAX)
}

/// Scrubs one batch of rows. Returns true if the scrub is complete.
fn step(replica: &LocalReplica, position: &mut ScrubPosition) -> Result<bool, StoreError> {
    let read = match position.space {
        Keyspace::Hints => read_hints(replica, &position.after)?,
        Keyspace::Digests => read_digests(replica, &position.after)?,
        _ => read_records(replica, &position.after)?,
    };
    position.rows += read.rows;
    // Indexes, redundant copies and shadowed rows are reached only by checking the files.
    let guard = replica.disk.guard();
    let mut verified = guard.verify(VERIFY_BYTES_MIN + 2 * read.bytes).map(drop);
    if read.last.is_none() && position.space == Keyspace::Hints {
        verified = verified.and_then(|()| guard.check_metadata());
    }
    verified.inspect_err(|error| replica.disk.fail_permanently(error.clone()))?;
    match (read.last, position.space) {
        (Some(last), _) => {
            position.after = last;
            Ok(false)
        }
        (None, Keyspace::Hints) => Ok(true),
        (None, space) => {
            let next = if space == Keyspace::Data { Keyspace::Digests } else { Keyspace::Hints };
            (position.space, position.after) = (next, Bytes::new());
            Ok(false)
        }
    }
}

/// The result of scrubbing one batch.
struct ScrubBatch {
    rows: u64,
    bytes: u64,
    /// The last row read, or `None` at the end of the keyspace.
    last: Option<Bytes>,
}

/// Scrubs a batch of records. Each must be intact and match its digest.
fn read_records(replica: &LocalReplica, after: &Bytes) -> Result<ScrubBatch, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let records = replica.disk.scan(Keyspace::Data, b"", after, SCAN_BATCH_ROWS)?;
    for (row, value) in &records {
        match LocalCopy::decode(row, Some(value.clone())).record() {
            // Read again: a queued write may have replaced the record.
            None => drop(replica::read(replica, row)?),
            Some(record) => check_digest(replica, row, value, &record)?,
        }
    }
    let last = records.get(SCAN_BATCH_ROWS - 1).map(|(row, _)| row.clone());
    Ok(ScrubBatch { rows: records.len() as u64, bytes: bytes_of(&records), last })
}

/// Scrubs a batch of digests. Each must have a record.
fn read_digests(replica: &LocalReplica, after: &Bytes) -> Result<ScrubBatch, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let digests = replica.disk.scan(Keyspace::Digests, b"", after, SCAN_BATCH_ROWS)?;
    for (digest_row, _) in &digests {
        // Quarantines the key if its record is missing.
        replica::read(replica, &rows::data_of_digest(digest_row))?;
    }
    let last = digests.get(SCAN_BATCH_ROWS - 1).map(|(row, _)| row.clone());
    Ok(ScrubBatch { rows: 0, bytes: bytes_of(&digests), last })
}

fn bytes_of(page: &[(Bytes, Bytes)]) -> u64 {
    page.iter().map(|(row, value)| (row.len() + value.len()) as u64).sum()
}

/// Rewrites a record's digest if it does not match. A wrong digest makes anti-entropy report false
/// differences or miss real ones.
fn check_digest(
    replica: &LocalReplica,
    row: &Bytes,
    value: &Bytes,
    record: &StoredRecord,
) -> Result<(), StoreError> {
    let trees = &replica.trees;
    replica::quarantine::verify(replica, row)?; // The record, not the digest, may be the stale one.
    let stored_summary = trees.summary(row)?;
    let correct_summary = record.summary();
    let is_current =
        || replica.disk.get(Keyspace::Data, row).map(|current| current.as_ref() == Some(value));
    if stored_summary != Some(correct_summary) && is_current()? {
        replica.count_corrupt();
        tracing::warn!(row = %row.escape_ascii(), "the stored digest of a record was wrong; rewriting it");
        let writes = index_writes(replica, row, stored_summary, Some(correct_summary));
        drop(replica.disk.write(writes, AckLevel::Written));
    }
    replica::lifetimes::rewrite_entry(replica, row)
}

/// Scrubs a batch of hints and drops corrupt ones.
fn read_hints(replica: &LocalReplica, after: &Bytes) -> Result<ScrubBatch, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let hints = replica.disk.scan(Keyspace::Hints, b"", after, SCAN_BATCH_ROWS)?;
    for (row, value) in &hints {
        if let LocalCopy::Corrupt = LocalCopy::decode(row, Some(value.clone())) {
            replica.count_corrupt();
            replica.hints.discard(row, value)?;
        }
    }
    let last = hints.last().filter(|_| hints.len() == SCAN_BATCH_ROWS).map(|(row, _)| row.clone());
    Ok(ScrubBatch { rows: hints.len() as u64, bytes: bytes_of(&hints), last })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Small stores pause for at most an hour, and slow disks are read for at most a twentieth of
    /// the time.
    #[test]
    fn pauses_spread_the_scrub_over_the_period_within_the_time_share() {
        let hours = |hours: u64| Duration::from_secs(hours * 60 * 60);
        let quick = Duration::from_millis(1);
        assert_eq!(pause_after(quick, hours(14 * 24), 0), hours(1));
        assert_eq!(pause_after(quick, hours(14 * 24), 16 * 336 - 1), hours(1));
        let many = pause_after(quick, hours(14 * 24), 100_000_000);
        assert!((193..194).contains(&many.as_millis()), "{many:?}");
        let slow = Duration::from_millis(100);
        assert_eq!(pause_after(slow, hours(24), 100_000_000), 19 * slow);
        assert_eq!(pause_after(quick, hours(24), u64::MAX), 19 * quick);
    }
}
