//! Monitors free disk space, and makes the node read-only before the disk fills up.
//!
//! A read-only node accepts no changes: no puts, replicated states, repairs or hints. It still
//! serves reads, fetches and pings, forwards writes to other owners, and delivers its hints.
//! Deletes continue, as do the node's own small metadata writes (counter reservations, start and
//! stop records); without them the disk could not be emptied nor the node stopped cleanly. The node
//! accepts writes again automatically once there is enough space.
//!
//! ```text
//!                free < reserve
//!   writable ───────────────────────▶ read-only      reserve = the smaller of 5 % and 2 GiB
//!            ◀───────────────────────
//!             free ≥ reserve × 1.25
//! ```
//!
//! A removal from a strong key can rewrite a large value, whose old copy is reclaimed only later.
//! Such *rewrites* may use half of the space that was free when the node became read-only.
//!
//! Free space is checked every [`POLL_INTERVAL`], and sooner during a burst of writes: see
//! [`REFRESH_DIVISOR`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_wire::{BucketId, ErrorCode, Failure};

use crate::{
    storage::{DiskCapacity, commit::CommitQueue},
    threads::ReadMostly,
};

/// Interval between checks of free space. It bounds the delay in noticing changes made by other
/// processes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The reserve is the file system's size divided by this: 5 %.
const RESERVE_DIVISOR: u64 = 20;

/// Upper bound on the reserve. It is many times the data that the engine may store twice: a 64 MiB
/// log file that is being rewritten, and the SSTables of one compaction, which contain only keys.
///
/// A file system smaller than 40 GiB has a smaller reserve. Below about 10 GiB a compaction may
/// exhaust it while the node is read-only. The node then stops with exit code 10, without losing
/// acknowledged writes.
const RESERVE_BYTES_MAX: u64 = 2 << 30;

/// A read-only node becomes writable when free space exceeds the reserve by 1/N: a quarter.
/// Otherwise a node at the limit would switch state with every compaction.
const HYSTERESIS_DIVISOR: u64 = 4;

/// Disk bytes that a queued byte may need: one in the log and, for a short value, one in an
/// SSTable.
const WRITE_AMPLIFICATION: u64 = 2;

/// Free space is rechecked early once 1/N of the reserve (an eighth) has been queued. Writes
/// between two checks thus use at most a quarter of the reserve ([`WRITE_AMPLIFICATION`]), leaving
/// the rest for the engine. Each check counts queued, unwritten bytes as used.
const REFRESH_DIVISOR: u64 = 8;

/// The size up to which a rewrite counts like a tombstone, which is never rejected.
const SMALL_REWRITE_BYTES: usize = 4 << 10;

/// Number of checks between requests to the engine to reclaim deleted data.
const RECLAIM_EVERY: u64 = 10;

/// The free space on a node's disk as of the last check.
pub(crate) struct DiskSpace {
    disk: Arc<CommitQueue>,
    usage: ReadMostly<DiskUsage>,
}

#[derive(Default)]
struct DiskUsage {
    capacity: Option<DiskCapacity>,
    /// The reason that the node is read-only, if it is.
    read_only: Option<String>,
    /// The free bytes below which the read-only node rejects rewrites.
    rewrite_floor_bytes: u64,
    /// True if data was deleted and its space has not been reclaimed since.
    has_unreclaimed_space: bool,
    /// The total bytes queued since startup, as of the last check.
    total_queued_bytes: u64,
    /// The buckets that are above their quota, with that quota in bytes.
    exceeded_quotas: BTreeMap<BucketId, u64>,
}

impl DiskSpace {
    /// Creates the monitor and runs the first check, so that a node on a full disk starts
    /// read-only.
    pub(crate) fn new(disk: Arc<CommitQueue>) -> Self {
        let disk_space = DiskSpace { disk, usage: ReadMostly::default() };
        disk_space.refresh();
        disk_space
    }

    /// Checks free space and updates the read-only state.
    ///
    /// It queries the file system on the caller's thread. This takes microseconds unless the disk
    /// hangs, in which case the next read would block as well.
    pub(crate) fn refresh(&self) {
        let usage = &mut *self.usage.write();
        // In this order, writes applied in between are counted twice rather than not at all.
        let queued_bytes = self.disk.queued_bytes();
        usage.total_queued_bytes = self.disk.total_queued_bytes();
        usage.capacity = self.disk.capacity();
        let left = usage.capacity.map(|capacity| DiskCapacity {
            free_bytes: capacity.free_bytes.saturating_sub(queued_bytes * WRITE_AMPLIFICATION),
            ..capacity
        });
        let read_only = left.and_then(|left| read_only_reason(usage.read_only.is_some(), left));
        match (&usage.read_only, &read_only) {
            (None, Some(reason)) => {
                tracing::warn!(reason, "disk is nearly full; the node is read-only");
                usage.rewrite_floor_bytes = left.map_or(0, |left| left.free_bytes / 2);
                usage.has_unreclaimed_space = true; // Earlier overwrites may also have left reclaimable space.
            }
            (Some(_), None) => tracing::info!("disk space recovered; accepting writes again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        usage.read_only = read_only;
    }

    /// Checks that there is enough free space for a change.
    ///
    /// # Errors
    /// The node is read-only.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        let mut usage = self.usage.read();
        let refresh_after = match usage.capacity {
            Some(capacity) => reserve_bytes(capacity.total_bytes) / REFRESH_DIVISOR,
            None => u64::MAX,
        };
        if self.disk.total_queued_bytes() - usage.total_queued_bytes >= refresh_after {
            drop(usage);
            self.refresh();
            usage = self.usage.read();
        }
        match &usage.read_only {
            None => Ok(()),
            Some(reason) => Err(Failure::refused(ErrorCode::ReadOnly, reason)),
        }
    }

    /// Checks that storage is working and the disk has free space.
    ///
    /// # Errors
    /// Returns the rejection to send. Nothing was changed.
    pub(crate) fn check_writable(&self) -> Result<(), Failure> {
        self.disk
            .check_writable()
            .map_err(|error| Failure::refused(ErrorCode::Stopping, error.to_string()))?;
        self.check()
    }

    /// Like `check_writable`, but lets a change that only removes data use the reserved space.
    /// Otherwise a full disk could never be emptied.
    ///
    /// # Errors
    /// See [`check_writable`](DiskSpace::check_writable).
    pub(crate) fn check_change_allowed(&self, only_removes: bool) -> Result<(), Failure> {
        match self.check_writable() {
            Err(failure) if failure.code == ErrorCode::ReadOnly && only_removes => {
                self.record_removal();
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Like `check_change_allowed`, for a client's change. It also applies the bucket's quota.
    /// Replicas do not, because they must store what their coordinator has accepted.
    pub(crate) fn check_new_change(
        &self,
        bucket: BucketId,
        only_removes: bool,
    ) -> Result<(), Failure> {
        self.check_change_allowed(only_removes)?;
        match self.usage.read().exceeded_quotas.get(&bucket) {
            Some(bytes) if !only_removes => {
                let detail = format!(
                    "the bucket is above its quota of {}, including tombstones that are not \
                     collected yet; delete keys, or ask an operator to raise the quota",
                    format_size(*bytes)
                );
                Err(Failure::refused(ErrorCode::QuotaExceeded, detail))
            }
            _ => Ok(()),
        }
    }

    /// Replaces the buckets that are above their quota.
    pub(crate) fn set_exceeded_quotas(&self, quotas: BTreeMap<BucketId, u64>) {
        self.usage.write().exceeded_quotas = quotas;
    }

    /// Returns true if the reserve has room for a removal that rewrites a value of this size.
    pub(crate) fn has_room_for_rewrite(&self, bytes: usize) -> bool {
        let floor_bytes = self.usage.read().rewrite_floor_bytes;
        bytes <= SMALL_REWRITE_BYTES || self.free_bytes() >= floor_bytes
    }

    /// Records a deletion, whose space must be reclaimed explicitly if the disk is full.
    pub(crate) fn record_removal(&self) {
        self.usage.write().has_unreclaimed_space = true;
    }

    /// Makes the engine reclaim deleted data if the node is read-only.
    fn reclaim(&self) {
        let mut usage = self.usage.write();
        if usage.read_only.is_some() && std::mem::take(&mut usage.has_unreclaimed_space) {
            self.disk.reclaim();
        }
    }

    /// Returns the free bytes as of the last check, or 0 if unknown.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.usage.read().capacity.map_or(0, |capacity| capacity.free_bytes)
    }

    /// Returns the reason that the node is read-only, or an empty string.
    pub(crate) fn read_only(&self) -> String {
        self.usage.read().read_only.clone().unwrap_or_default()
    }
}

/// Checks free space periodically. Never returns.
pub(crate) async fn monitor(space: Arc<DiskSpace>) {
    for tick in 1..=u64::MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        space.refresh();
        if tick.is_multiple_of(RECLAIM_EVERY) {
            space.reclaim();
        }
    }
}

/// Returns the bytes that must be free on a file system of this size.
fn reserve_bytes(total_bytes: u64) -> u64 {
    (total_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
}

/// Returns the reason that a node with this free space is read-only, or `None` if it is writable.
fn read_only_reason(was_read_only: bool, capacity: DiskCapacity) -> Option<String> {
    let needed = reserve_bytes(capacity.total_bytes);
    let wanted = match was_read_only {
        true if capacity.free_bytes >= needed => needed + needed / HYSTERESIS_DIVISOR,
        true | false => needed,
    };
    (capacity.free_bytes < wanted).then(|| {
        let (free, wanted) = (format_size(capacity.free_bytes), format_size(wanted));
        format!(
            "free space {free} is below {wanted}; free up disk space and writes resume \
             automatically"
        )
    })
}

/// Formats a byte count, e.g. "1.2 GiB".
fn format_size(bytes: u64) -> String {
    let (mut number, mut unit) = (bytes as f64 / 1024.0, "KiB");
    for next in ["MiB", "GiB"] {
        // A value that would be shown as 1000.0 or more uses the next unit.
        if number < 999.95 {
            break;
        }
        (number, unit) = (number / 1024.0, next);
    }
    format!("{number:.1} {unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn reserve_is_the_smaller_of_five_percent_and_2_gib() {
        for (total, needed) in [
            (0, 0),
            (GIB, GIB / 20),
            (39 * GIB, 39 * GIB / 20),
            (40 * GIB, 2 * GIB),
            (41 * GIB, 2 * GIB),
            (u64::MAX, 2 * GIB),
        ] {
            assert_eq!(reserve_bytes(total), needed, "{total}");
        }
    }

    #[test]
    fn read_only_node_needs_a_quarter_above_the_reserve_to_become_writable() {
        let mut read_only = false;
        let mut observe = |free_bytes| {
            let reason =
                read_only_reason(read_only, DiskCapacity { free_bytes, total_bytes: 100 * GIB });
            read_only = reason.is_some();
            reason
        };
        assert_eq!(observe(2 * GIB), None);
        let reason = "free space 1.5 GiB is below 2.0 GiB; free up disk space and writes resume \
                      automatically";
        assert_eq!(observe(3 * GIB / 2).as_deref(), Some(reason));
        assert_eq!(observe(3 * GIB / 2).as_deref(), Some(reason));
        let reason = "free space 2.2 GiB is below 2.5 GiB; free up disk space and writes resume \
                      automatically";
        assert_eq!(observe(9 * GIB / 4).as_deref(), Some(reason));
        assert!(observe(5 * GIB / 2 - 1).is_some());
        assert_eq!(observe(5 * GIB / 2), None);
        assert_eq!(observe(2 * GIB), None);
        assert!(observe(2 * GIB - 1).is_some());
    }

    #[test]
    fn sizes_are_formatted_in_the_appropriate_unit() {
        for (bytes, expected) in [
            (0, "0.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (52 << 20, "52.0 MiB"),
            (GIB - 1, "1.0 GiB"),
            (12 * GIB + GIB / 5, "12.2 GiB"),
            (5000 * GIB, "5000.0 GiB"),
        ] {
            assert_eq!(format_size(bytes), expected);
        }
    }
}
