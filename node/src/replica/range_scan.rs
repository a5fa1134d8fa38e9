//! The owner's side of a range read: returns its rows of one key, tombstones included.
//!
//! The rows are read without a lock. The scan is repeated if the GC watermark changed or corruption
//! was found meanwhile, so each row and each absence is one that a fetch could have reported
//! together with the returned watermark and recovery status.

use std::ops::RangeInclusive;

use atoll_antientropy::Kind;
use atoll_ring::Epoch;
use atoll_wire::{
    Envelope, ErrorCode, Failure, RecoveryStatus,
    bucket::IndexKind,
    limits::{RANGE_PAGE_BYTES, RANGE_SCAN_ROWS_MAX},
    range::{Interval, Intervals, OwnerRow, RangeScan, RangeScanReply},
    row_key,
};
use bytes::Bytes;

use super::{LocalReplica, deltas, watermarks::KeyWatermark};
use crate::{
    catalog::{fence, route::KeyRoute},
    index::{building_failure, value_index},
    mutation::{self, Mutation},
    storage::{
        Keyspace, RowPage, RowScan, RowWrite, ScanDirection, StoreError,
        guard::RowRange,
        record::{self, RecordHead},
    },
    trust::{Purpose, ScanStatus},
};

/// Maximum number of times that one scan reads its rows.
const ATTEMPTS_MAX: usize = 4;
/// Maximum number of rows in a scan by value, each of which needs a lookup.
const INDEX_ROWS_MAX: usize = 1024;
/// The number of these rows that are loaded at once.
const INDEX_LOAD_ROWS: usize = 32;

/// An owner's response to a scan.
#[derive(Clone)]
pub(crate) struct OwnerPage {
    /// The reply, whose tail is not used.
    pub(crate) header: RangeScanReply,
    pub(crate) rows: Vec<OwnerRow>,
}

/// Handles the scan request of another node.
pub(crate) async fn handle_scan(
    replica: &LocalReplica,
    envelope: &Envelope,
    request: &RangeScan,
) -> Result<RangeScanReply, Failure> {
    let route = KeyRoute::for_range(&replica.buckets, envelope.bucket, request.key.clone())?;
    let intervals = Intervals::decode(&request.intervals)
        .ok_or_else(|| Failure::refused(ErrorCode::Malformed, "the intervals are malformed"))?;
    let scan = OwnerScan { replica, route: &route, request, intervals: &intervals };
    let OwnerPage { header, rows } = scan.run(envelope.epoch).await?;
    Ok(RangeScanReply { rows: OwnerRow::encode_all(&rows), ..header })
}

/// A scan of the local rows of a key.
pub(crate) struct OwnerScan<'a> {
    pub(crate) replica: &'a LocalReplica,
    /// The route of the row with the empty sort key, whose row key is a prefix of all others.
    pub(crate) route: &'a KeyRoute,
    pub(crate) request: &'a RangeScan,
    pub(crate) intervals: &'a Intervals,
}

/// Rows in the order of the scan, and the boundary up to which they are complete.
type ScannedRows = (Vec<OwnerRow>, Option<Bytes>);

impl OwnerScan<'_> {
    /// Executes a scan that was planned in the given epoch.
    pub(crate) async fn run(self, planned: Epoch) -> Result<OwnerPage, Failure> {
        let replica = self.replica;
        let watermark = || KeyWatermark::of_intact_rows(replica, &self.route.row);
        for _ in 0..ATTEMPTS_MAX {
            self.check_plan(planned)?;
            let index_run = self.index_run()?;
            let (corruption, before) = (replica.trust.corruption_generation(), watermark());
            let mut page = self.read().await?;
            if corruption != replica.trust.corruption_generation()
                || before != watermark()
                || index_run != self.index_run()?
            {
                continue;
            }
            if mutation::is_on(Mutation::RangeWatermarkReadLater) && page.rows.is_empty() {
                tokio::time::sleep(std::time::Duration::from_secs(40)).await;
                page.header.watermark = watermark();
            } else {
                page.header.watermark = before;
            }
            if self.request.durable {
                replica.disk.bucket_synced(self.route.bucket).done().await?;
            }
            self.check_plan(planned)?;
            return Ok(page);
        }
        Err(super::verifying(&replica.cluster))
    }

    /// Checks that a scan by value can rely on the index, and returns a number that changes when
    /// the index is built again.
    fn index_run(&self) -> Result<u64, Failure> {
        let OwnerScan { replica, route, request, .. } = *self;
        if !request.by_value {
            return Ok(0);
        }
        let (builds, id) = (&replica.buckets.builds, (route.bucket, IndexKind::Values));
        builds.complete_run(id, request.index, Some(route.partition)).ok_or_else(building_failure)
    }

    fn check_plan(&self, planned: Epoch) -> Result<(), Failure> {
        let (replica, route) = (self.replica, self.route);
        fence::check_remote_plan(&replica.cluster, route.partition, planned)?;
        if route.kind == Kind::Strong {
            fence::check_not_ahead(&replica.cluster, planned)?;
        }
        replica.buckets.active(route.bucket)?; // A purge may have removed some of the rows.
        fence::require_ownership(&replica.buckets, route.partition, route.bucket)
    }

    /// Reads the page. Repairs only improve the node's condition, so it is sampled first.
    async fn read(&self) -> Result<OwnerPage, StoreError> {
        let OwnerScan { replica, route, request, .. } = *self;
        let status =
            replica.trust.before_scan(route.partition, route.bucket, &route.row, Purpose::Scan);
        let (recovery_status, damaged) = (self.recovery_status(&status)?, status.damaged_keys);
        let matches = |(rows, end): &ScannedRows| {
            end.is_none() && request.known_hash.is_some_and(|hash| hash == OwnerRow::hash_all(rows))
        };
        let mut scanned = match request.by_value {
            true => self.read_index().await?,
            false => {
                self.read_records(&damaged, request.with_states && request.known_hash.is_none())
                    .await?
            }
        };
        let hash_matches = matches(&scanned);
        if hash_matches {
            scanned.0.clear();
        } else if !request.by_value && request.with_states && request.known_hash.is_some() {
            scanned = self.read_records(&damaged, true).await?;
        }
        let header = RangeScanReply {
            end: scanned.1,
            hash_matches,
            recovery_status,
            watermark: Default::default(),
            fence: replica.cluster.restart_fence.token(),
            rows: Bytes::new(),
        };
        Ok(OwnerPage { header, rows: scanned.0 })
    }

    fn recovery_status(&self, status: &ScanStatus) -> Result<RecoveryStatus, StoreError> {
        let OwnerScan { replica, route, request, intervals } = *self;
        if mutation::is_on(Mutation::RangeSkipsDamage) {
            return Ok(status.of_page(|_| false));
        }
        // The position of a damaged row in the index is unknown.
        let is_affected = |range: &RangeInclusive<u16>| range.contains(&route.partition.0);
        if request.by_value
            && (value_index::rebuild_requests(&replica.indexes)?.iter().any(is_affected)
                || !status.damaged_keys.is_empty())
        {
            return Ok(RecoveryStatus::Corrupt);
        }
        let overlaps = |range: &RowRange, interval: &Interval| {
            let Interval { from, to } = self.stored_interval(interval);
            let last = to.or_else(|| Interval::prefix(&route.row).to).expect("a row key ends in 1");
            range.intersection(&RowRange { after: from.slice(..from.len() - 1), last }).is_some()
        };
        Ok(status.of_page(|range| match request.by_value {
            true => overlaps(range, &Interval::default()),
            false => intervals.list.iter().any(|interval| overlaps(range, interval)),
        }))
    }

    fn stored_key(&self, position: &[u8]) -> Bytes {
        [&self.route.row, position].concat().into()
    }

    fn stored_interval(&self, Interval { from, to }: &Interval) -> Interval {
        Interval { from: self.stored_key(from), to: to.as_ref().map(|to| self.stored_key(to)) }
    }

    fn position(&self, stored_key: &Bytes) -> Bytes {
        stored_key.slice(self.route.row.len()..)
    }

    /// Returns the boundary after a position, or `None` if nothing remains beyond it.
    fn end_after(&self, position: &Bytes) -> Option<Bytes> {
        let end = self.intervals.boundary_after(position);
        (!self.intervals.after(&end).list.is_empty()).then_some(end)
    }

    async fn read_page(
        &self,
        space: Keyspace,
        rows_max: usize,
        heads_only: bool,
    ) -> Result<RowPage, StoreError> {
        let list = self.intervals.list.iter().map(|each| self.stored_interval(each)).collect();
        let reverse = self.intervals.reverse;
        // A comparison must reach the end of the caller's page, whose rows may be a little smaller.
        let is_comparison = heads_only && self.request.known_hash.is_some();
        let scan = RowScan {
            rows_max: usize::from(self.request.limit).clamp(1, rows_max)
                + usize::from(is_comparison),
            bytes_max: RANGE_PAGE_BYTES << u8::from(is_comparison),
            direction: if reverse { ScanDirection::Reverse } else { ScanDirection::Forward },
            heads_only,
            cached_only: true,
            prefix: self.route.row.clone(),
            ..RowScan::new(space, b"", None)
        };
        self.replica.disk.read_intervals(scan, Intervals { list, reverse }).await
    }

    /// Reads rows by sort key. `damaged` holds the row keys of the quarantined ones.
    async fn read_records(
        &self,
        damaged: &[Bytes],
        with_states: bool,
    ) -> Result<ScannedRows, StoreError> {
        let page = self.read_page(Keyspace::Data, RANGE_SCAN_ROWS_MAX, !with_states).await?;
        let mut end = page.next.and_then(|last| self.end_after(&self.position(&last)));
        let mut records = page.rows;
        if !damaged.is_empty() {
            let covered = self.intervals.before(end.as_ref());
            let damaged = damaged.iter().filter(|row| covered.contains(&self.position(row)));
            // An empty value reads as corrupt, and the stable sort lets it replace the record.
            records.splice(..0, damaged.map(|row| (row.clone(), Bytes::new())));
            records.sort_by(|(a, _), (b, _)| if covered.reverse { b.cmp(a) } else { a.cmp(b) });
            records.dedup_by(|(a, _), (b, _)| a == b);
        }
        let now_ms = self.replica.cluster.time.now_ms().ok();
        let describe = |row: &Bytes, value: &Bytes| {
            let (head, state) = match with_states {
                true => record::head_and_state(row, value).ok()?,
                false => (RecordHead::read(row, value).ok()?, Bytes::new()),
            };
            (!record::is_recovery_copy(value))
                .then(|| (Some(head.digest), now_ms.and_then(|now| head.has_value(now)), state))
        };
        let (mut rows, mut bytes) = (Vec::<OwnerRow>::with_capacity(records.len()), 0);
        for (row, value) in &records {
            // Compressed and queued records can exceed the limits of the scan.
            if bytes >= RANGE_PAGE_BYTES || rows.len() == RANGE_SCAN_ROWS_MAX {
                end = rows.last().and_then(|last| self.end_after(&last.position));
                break;
            }
            let (digest, has_value, state) = describe(row, value).unwrap_or_default();
            bytes += state.len();
            if digest.is_some() || !mutation::is_on(Mutation::RangeSkipsDamage) {
                rows.push(OwnerRow { position: self.position(row), digest, has_value, state });
            }
        }
        Ok((rows, end))
    }

    /// Reads rows by value, with their states.
    async fn read_index(&self) -> Result<ScannedRows, StoreError> {
        let page = self.read_page(Keyspace::ValueIndex, INDEX_ROWS_MAX, true).await?;
        let data_row = |(entry, _): &(Bytes, Bytes)| {
            self.stored_key(&row_key::decode(&self.position(entry)).unwrap_or_default().1)
        };
        let (mut rows, mut bytes) = (Vec::with_capacity(page.rows.len()), 0);
        for entries in page.rows.chunks(INDEX_LOAD_ROWS) {
            let data_rows: Vec<Bytes> = entries.iter().map(data_row).collect();
            deltas::load_copies(self.replica, data_rows.clone(), None).await;
            for ((entry, _), row) in entries.iter().zip(data_rows) {
                let row =
                    self.replica.disk.in_partition(&row, || self.read_entry(entry, &row)).await?;
                bytes += row.state.len();
                rows.push(row);
                if bytes >= RANGE_PAGE_BYTES || rows.len() > INDEX_ROWS_MAX {
                    return Ok((rows, self.end_after(&self.position(entry))));
                }
            }
        }
        Ok((rows, page.next.and_then(|last| self.end_after(&self.position(&last)))))
    }

    /// Reads the record of an index entry, and deletes the entry if it is stale.
    fn read_entry(&self, entry: &Bytes, row: &Bytes) -> Result<OwnerRow, StoreError> {
        let record = super::read(self.replica, row)?.filter(|record| {
            value_index::entries(&self.replica.indexes, row, &record.state).contains(entry)
        });
        if record.is_none() {
            let removal = RowWrite { space: Keyspace::ValueIndex, row: entry.clone(), value: None };
            self.replica.disk.write_behind(vec![removal]);
        }
        let digest = record.as_ref().map(|record| record.summary().digest);
        let state = record.map(|record| record.bytes).unwrap_or_default();
        Ok(OwnerRow { position: self.position(entry), digest, has_value: None, state })
    }
}
