//! Turns corruption that the store reports into durable state from which the node can recover.
//!
//! [`GuardedStore`] wraps a store. A read that encounters corruption records it, makes the store
//! discard the corrupt data, and is retried. The read then returns whatever is left, so **a caller
//! that draws a conclusion from data rows must consult the quarantine after the read**
//! (`replica::trust`).
//!
//! | corrupt keyspace | consequence |
//! |---|---|
//! | `Data`, `Digests` | a [`DamagedRange`], until `repair::ranges` releases it |
//! | `Meta`, `Mirror` | copied from the other; if both are bad, [`Store::lost`] at next start |
//! | `Lifetimes`, `ValueIndex` | their partitions are indexed again (`gc::reindex`) |
//! | `SecondaryIndex` | all partitions are indexed again |
//! | `Feed` | the index is renamed and built again (`replica::feed`) |
//! | `Hints` | none: the write also went to the replicas that acknowledged it |
//! | `Quarantine` | none: the quarantined row keys are also in `Meta` |
//!
//! ```text
//!   meta   damage/<id><space>   postcard   reported corruption that has not been processed yet
//!   meta   range/<id>           postcard   a quarantined range of data rows
//!   meta   reindex/<range><n>   empty      partitions whose lifetime index must be rebuilt
//!   meta   damage-count         u64        the number of times that corruption was processed
//!   meta   metadata-lost        text       the reason that the next start must assume data loss
//! ```
//!
//! The `damage/` rows are synced before the store discards its report, so a crash loses none.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use atoll_ring::Partition;
use atoll_wire::{BucketId, range::Interval};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::{
    DiskCapacity, Keyspace, RowScan, RowWrite, Store, StoreError, StorePage, StoreReadError,
    VerifyProgress, checkpoint::CheckpointFile, meta, rows,
};
use crate::mutation::{self, Mutation};

/// The maximum number of attempts of one read. Each failed attempt finds new corruption.
const ATTEMPTS_MAX: usize = 1024;

/// A store whose reads do not fail because of corruption, and whose metadata is mirrored.
pub struct GuardedStore {
    inner: Arc<dyn Store>,
    /// Held during every write, so that the metadata does not change while it is repaired.
    writing: Mutex<()>,
    /// Locked after `writing`, and held while corruption is processed: a thread that has read a
    /// stale row in the meantime waits here until the row's range is listed.
    state: Mutex<GuardState>,
    /// False only if no range is quarantined and no corruption is being processed.
    is_active: AtomicBool,
    count: AtomicU64,
    /// True while the `metadata-lost` row found at startup has not been acted on.
    must_clear_loss: AtomicBool,
    lost: Option<String>,
    /// Notified when the quarantined ranges change or corruption has been processed.
    pub(crate) changed: Notify,
}

#[derive(Default)]
struct GuardState {
    ranges: BTreeMap<u64, DamagedRange>,
    /// The IDs of `ranges` by [`RowRange::partition`]. After a large loss, every partition has
    /// ranges, and tasks that visit all partitions look each one up.
    by_partition: BTreeSet<(Option<Partition>, u64)>,
    next_id: u64,
}

impl GuardState {
    /// Adds a range and returns the write that records it.
    fn insert(&mut self, rows: RowRange, loss: RangeLoss, origin: Option<u64>) -> RowWrite {
        let id = self.next_id;
        self.next_id += 1;
        let write = meta::write_value(rows::range(id), &(&rows, loss));
        self.add(DamagedRange { id, origin: origin.unwrap_or(id), rows, loss });
        write
    }

    /// Adds a range unless its ID is known.
    fn add(&mut self, range: DamagedRange) {
        self.by_partition.insert((range.rows.partition(), range.id));
        self.ranges.entry(range.id).or_insert(range);
    }

    fn remove(&mut self, id: u64) -> Option<DamagedRange> {
        let range = self.ranges.remove(&id)?;
        self.by_partition.remove(&(range.rows.partition(), id));
        Some(range)
    }

    /// Returns the ranges in the order of their IDs. With a partition, it omits the ranges that lie
    /// within another one.
    fn select(
        &self,
        partition: Option<Partition>,
        filter: impl Fn(&DamagedRange) -> bool,
    ) -> Vec<DamagedRange> {
        if partition.is_none() {
            return self.ranges.values().filter(|range| filter(range)).cloned().collect();
        }
        let listed = |key| self.by_partition.range((key, 0)..=(key, u64::MAX));
        let ids: BTreeSet<u64> = listed(None).chain(listed(partition)).map(|it| it.1).collect();
        ids.iter().map(|id| &self.ranges[id]).filter(|range| filter(range)).cloned().collect()
    }

    /// Adds a corrupt range. Where both records and digests are corrupt, the keys are unknown.
    fn add_damage(&mut self, rows: &RowRange, loss: RangeLoss) -> Vec<RowWrite> {
        let others =
            self.ranges.values().filter(|range| range.loss.is_local() && range.loss != loss);
        let both: Vec<RowRange> =
            others.filter_map(|range| range.rows.intersection(rows)).collect();
        let mut writes = vec![self.insert(rows.clone(), loss, None)];
        writes.extend(both.into_iter().map(|rows| self.insert(rows, RangeLoss::ALL_KEYS, None)));
        writes
    }
}

impl GuardedStore {
    /// Wraps a store, processes its known corruption, and repairs its metadata.
    ///
    /// # Errors
    /// The store has failed.
    pub fn open(inner: Arc<dyn Store>) -> Result<Self, StoreError> {
        let lost = inner.lost();
        let mut guard = GuardedStore {
            inner,
            writing: Mutex::default(),
            state: Mutex::default(),
            is_active: AtomicBool::new(false),
            count: AtomicU64::new(0),
            must_clear_loss: AtomicBool::new(false),
            lost,
            changed: Notify::new(),
        };
        guard.check_metadata()?;
        if let Some(sealed) = guard.read(Keyspace::Meta, rows::METADATA_LOST)? {
            let reason = meta::open(rows::METADATA_LOST, &sealed)?;
            guard.lost = Some(String::from_utf8_lossy(&reason).into_owned());
            guard.must_clear_loss = AtomicBool::new(true);
        }
        Ok(guard)
    }

    /// Processes any corruption that the store has found in the background.
    ///
    /// # Errors
    /// The store has failed.
    pub fn process_damage(&self) -> Result<(), StoreError> {
        if self.has_unprocessed_damage() { self.check_metadata() } else { Ok(()) }
    }

    /// Returns true if the store has found corruption that is not yet recorded.
    pub(super) fn has_unprocessed_damage(&self) -> bool {
        !self.inner.damage().is_empty()
    }

    /// Reads and repairs both copies of the metadata, and processes all known corruption.
    ///
    /// # Errors
    /// The store has failed.
    pub fn check_metadata(&self) -> Result<(), StoreError> {
        let _writing = self.writing.lock();
        let mut state = self.state.lock();
        self.is_active.store(true, Ordering::SeqCst);
        for _ in 0..ATTEMPTS_MAX {
            self.record_damage()?;
            let primary = self.inner.read_page(&RowScan::unbounded(Keyspace::Meta))?;
            let mirror = self.inner.read_page(&RowScan::unbounded(Keyspace::Mirror))?;
            if primary.damage.is_empty() && mirror.damage.is_empty() {
                self.recover(&mut state, primary.rows, mirror.rows)?;
                self.is_active.store(!state.ranges.is_empty(), Ordering::SeqCst);
                return Ok(());
            }
        }
        Err(too_much_damage_error())
    }

    /// Persists the store's corruption reports and then resolves them in the store.
    fn record_damage(&self) -> Result<(), StoreError> {
        let reported = self.inner.damage();
        if reported.is_empty() {
            return Ok(());
        }
        let mut writes = Vec::new();
        for damage in &reported {
            tracing::warn!(cause = damage.cause, "stored data is corrupt; starting recovery");
            for space in Keyspace::ALL {
                let Some((first, last)) = damage.range_in(space) else { continue };
                let range = RowRange::spanning(&first, last);
                let row = [rows::DAMAGE, &damage.id.to_be_bytes(), &[space as u8]].concat();
                writes.push(meta::write_value(row, &range));
            }
        }
        self.apply_own(writes)?;
        self.inner.sync()?;
        self.inner.resolve_damage(&reported.iter().map(|damage| damage.id).collect::<Vec<_>>())
    }

    /// Repairs the metadata, loads the quarantined ranges and processes the recorded corruption.
    fn recover(
        &self,
        state: &mut GuardState,
        primary: Vec<(Bytes, Bytes)>,
        mirror: Vec<(Bytes, Bytes)>,
    ) -> Result<(), StoreError> {
        let [mut primary, mut mirror] = [primary, mirror]
            .map(|rows| MetadataCopy { rows: rows.into_iter().collect(), damaged: Vec::new() });
        let mut reports = take_reports(&mut primary);
        reports.extend(take_reports(&mut mirror));
        let damaged_in = |space: Keyspace| -> Vec<RowRange> {
            let in_keyspace = reports.iter().filter(|(row, _)| row.last() == Some(&(space as u8)));
            in_keyspace.filter_map(|(_, range)| range.clone()).collect()
        };
        primary.damaged = damaged_in(Keyspace::Meta);
        // A store that was just restored has no mirror yet.
        mirror.damaged =
            if mirror.rows.is_empty() { vec![RowRange::ALL] } else { damaged_in(Keyspace::Mirror) };
        let reconciled = reconcile(&primary, &mirror);
        self.load(state, &reconciled.rows)?;

        let mut writes = Vec::new();
        for range in damaged_in(Keyspace::Data) {
            writes.extend(state.add_damage(&range, RangeLoss::Records));
        }
        // Digests are in token order, so any key of their partitions may be affected.
        let digests: BTreeSet<RowRange> =
            damaged_in(Keyspace::Digests).iter().map(RowRange::whole_partitions).collect();
        for range in digests {
            writes.extend(state.add_damage(&range, RangeLoss::Digests));
        }
        let unindexed = [Keyspace::Lifetimes, Keyspace::ValueIndex].map(damaged_in).concat();
        let reindex = |range: &RowRange| rows::reindex(range, self.count.load(Ordering::SeqCst));
        writes.extend(unindexed.iter().map(|range| meta::write(reindex(range), b"")));
        if !damaged_in(Keyspace::SecondaryIndex).is_empty() {
            writes.push(meta::write(reindex(&RowRange::ALL), b""));
        }
        if !damaged_in(Keyspace::Feed).is_empty() {
            let row = super::feed_rows::DAMAGE;
            writes.push(meta::write_number(row, self.count.load(Ordering::SeqCst)));
        }
        if !reconciled.lost.is_empty() {
            let reason = "both copies of some of the node's metadata were corrupt";
            tracing::error!("{reason}; its next start will assume that it has lost data");
            writes.push(meta::write(rows::METADATA_LOST, reason.as_bytes()));
            // A request to rebuild an index may have been among it.
            writes.push(meta::write(reindex(&RowRange::ALL), b""));
        }
        let quarantine = [rows::RANGE, rows::QUARANTINED].map(RowRange::for_prefix);
        let is_quarantine =
            |lost| quarantine.iter().any(|range| range.intersection(lost).is_some());
        if reconciled.lost.iter().any(is_quarantine) {
            // The record of earlier corruption is lost, so any row may be affected.
            writes.extend(state.add_damage(&RowRange::ALL, RangeLoss::Records));
            writes.extend(state.add_damage(&RowRange::ALL, RangeLoss::Digests));
        }
        if !reports.is_empty() || !reconciled.lost.is_empty() {
            let count = self.count.fetch_add(1, Ordering::SeqCst) + 1;
            writes.push(meta::write_number(rows::DAMAGE_COUNT, count));
            writes.extend(reports.into_keys().map(meta::removal));
        }
        if reconciled.writes.is_empty() && writes.is_empty() {
            return Ok(());
        }
        self.apply_own([reconciled.writes, writes].concat())?;
        self.changed.notify_waiters();
        Ok(())
    }

    /// Adds the stored ranges and corruption count to those in memory.
    fn load(
        &self,
        state: &mut GuardState,
        stored: &BTreeMap<Bytes, Bytes>,
    ) -> Result<(), StoreError> {
        for (row, sealed) in stored {
            if row == rows::DAMAGE_COUNT {
                self.count.fetch_max(meta::open_number(row, sealed)?, Ordering::SeqCst);
            }
            let Some(id) = rows::id_of_range(row) else { continue };
            let (rows, loss) = meta::open_value(row, sealed)?;
            state.add(DamagedRange { id, origin: id, rows, loss });
            state.next_id = state.next_id.max(id + 1);
        }
        Ok(())
    }

    /// Adds the mirrored rows to the writes of a commit.
    pub(super) fn complete_commit(&self, writes: &mut Vec<RowWrite>) {
        // The first commit of a start records the loss separately, so this row can be cleared.
        if writes.iter().any(|write| write.space == Keyspace::Meta && write.row == rows::START)
            && self.must_clear_loss.swap(false, Ordering::Relaxed)
        {
            writes.push(meta::removal(rows::METADATA_LOST));
        }
        writes.extend(copies_of(writes));
    }

    /// Applies the writes that [`GuardedStore::complete_commit`] has completed.
    pub(super) fn apply_commit(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        let _writing = self.writing.lock();
        self.inner.apply(writes)
    }

    /// Applies writes that are not part of a commit. The caller holds `writing`.
    fn apply_own(&self, mut writes: Vec<RowWrite>) -> Result<(), StoreError> {
        // A write clears the store's loss report, which the starting node has not seen yet, so
        // persist it.
        if let Some(reason) = &self.lost
            && self.inner.lost().is_some()
        {
            writes.push(meta::write(rows::METADATA_LOST, reason.as_bytes()));
        }
        writes.extend(copies_of(&writes));
        self.inner.apply(&writes)
    }

    /// Returns the quarantined ranges that `filter` selects, without locking if there are none.
    pub fn ranges(&self, filter: impl Fn(&DamagedRange) -> bool) -> Vec<DamagedRange> {
        self.ranges_in(None, filter)
    }

    /// Like [`GuardedStore::ranges`], but skips the ranges that lie within other partitions than
    /// `partition`, if there is one.
    pub(crate) fn ranges_in(
        &self,
        partition: Option<Partition>,
        filter: impl Fn(&DamagedRange) -> bool,
    ) -> Vec<DamagedRange> {
        if !self.is_active.load(Ordering::SeqCst) {
            return Vec::new();
        }
        self.state.lock().select(partition, filter)
    }

    /// Returns the number of times that corruption has been processed in this store. It never
    /// decreases.
    pub fn damage_count(&self) -> u64 {
        let _processed = self.is_active.load(Ordering::SeqCst).then(|| self.state.lock());
        self.count.load(Ordering::SeqCst)
    }

    /// Returns a number above the origin of every range so far, and not above any later one.
    pub(crate) fn next_origin(&self) -> u64 {
        self.state.lock().next_id
    }

    /// Quarantines the keys in a range. The range is durable no later than any later commit. An
    /// identical range is superseded, so that a repair in progress does not release it.
    pub(crate) fn quarantine(&self, rows: RowRange, loss: RangeLoss) -> Result<(), StoreError> {
        self.update(|state| {
            let mut writes = Vec::new();
            for same in state.select(rows.partition(), |it| it.rows == rows && it.loss == loss) {
                state.remove(same.id);
                writes.push(meta::removal(rows::range(same.id)));
            }
            writes.push(state.insert(rows, loss, None));
            writes
        })
    }

    /// Replaces a range with the parts of it that are still corrupt. The repairs of the other parts
    /// must be durable. Does nothing if the range has been superseded.
    pub(crate) fn replace(
        &self,
        id: u64,
        parts: Vec<(RowRange, RangeLoss)>,
    ) -> Result<(), StoreError> {
        self.update(|state| {
            let Some(old) = state.remove(id) else { return Vec::new() };
            let parts = parts.into_iter();
            let parts = parts.map(|(rows, loss)| state.insert(rows, loss, Some(old.origin)));
            parts.chain([meta::removal(rows::range(id))]).collect()
        })
    }

    fn update(
        &self,
        change: impl FnOnce(&mut GuardState) -> Vec<RowWrite>,
    ) -> Result<(), StoreError> {
        let _writing = self.writing.lock();
        let mut state = self.state.lock();
        let writes = change(&mut state);
        self.apply_own(writes)?;
        self.is_active.store(!state.ranges.is_empty(), Ordering::SeqCst);
        self.changed.notify_waiters();
        Ok(())
    }

    /// Retries a read until it encounters no corruption, which `read` reports as `None`.
    fn retry<T>(
        &self,
        space: Keyspace,
        read: impl Fn() -> Result<Option<T>, StoreError>,
    ) -> Result<T, StoreError> {
        for _ in 0..ATTEMPTS_MAX {
            // Metadata is stale while it is being repaired.
            let repaired = (space == Keyspace::Meta).then(|| self.state.lock());
            if let Some(result) = read()? {
                return Ok(result);
            }
            drop(repaired);
            self.process_damage()?;
        }
        Err(too_much_damage_error())
    }
}

impl Store for GuardedStore {
    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError> {
        Ok(self.retry(space, || match self.inner.read(space, row) {
            Ok(value) => Ok(Some(value)),
            Err(StoreReadError::Damaged(_)) => Ok(None),
            Err(StoreReadError::Failed(error)) => Err(error),
        })?)
    }

    fn read_cached(&self, space: Keyspace, row: &[u8]) -> Option<Option<Bytes>> {
        // Metadata is stale while it is being repaired.
        let _repaired = (space == Keyspace::Meta).then(|| self.state.lock());
        self.inner.read_cached(space, row)
    }

    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError> {
        self.retry(scan.space, || {
            let page = self.inner.read_page(scan)?;
            if scan.cached_only && !page.damage.is_empty() {
                return Ok(Some(StorePage { would_block: true, ..StorePage::default() }));
            }
            Ok(page.damage.is_empty().then_some(page))
        })
    }

    fn verify(&self, budget_bytes: u64) -> Result<VerifyProgress, StoreError> {
        let verified = self.inner.verify(budget_bytes)?;
        self.process_damage()?;
        Ok(verified)
    }

    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        let mut writes = writes.to_vec();
        self.complete_commit(&mut writes);
        self.apply_commit(&writes)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.inner.sync()
    }

    fn lost(&self) -> Option<String> {
        self.lost.clone()
    }

    fn rows(&self, space: Keyspace) -> u64 {
        self.inner.rows(space)
    }

    fn disk_bytes(&self) -> u64 {
        self.inner.disk_bytes()
    }

    fn engine_stats(&self) -> super::EngineStats {
        self.inner.engine_stats()
    }

    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes> {
        self.inner.read_cached_head(row)
    }

    fn found_damage(&self) -> u64 {
        self.inner.found_damage()
    }

    fn capacity(&self) -> Option<DiskCapacity> {
        self.inner.capacity()
    }

    fn reclaim(&self) {
        self.inner.reclaim();
    }

    /// The checkpoint contains the quarantined ranges, and no unprocessed report.
    fn checkpoint(&self) -> Result<Vec<CheckpointFile>, StoreError> {
        let _processed = self.state.lock();
        self.inner.checkpoint()
    }
}

/// Removes the `damage/` rows from one copy of the metadata and returns their ranges.
fn take_reports(copy: &mut MetadataCopy) -> BTreeMap<Bytes, Option<RowRange>> {
    let reports = copy.rows.extract_if(.., |row, _| row.starts_with(rows::DAMAGE));
    let range = |row: &Bytes, sealed| meta::open_value(row, &sealed).ok();
    reports.map(|(row, sealed)| (row.clone(), range(&row, sealed))).collect()
}

fn too_much_damage_error() -> StoreError {
    StoreError(format!(
        "a read found new corruption {ATTEMPTS_MAX} times in a row; replace the disk"
    ))
}

// The second copy of a node's metadata.

/// Returns the copies of the metadata writes in a batch.
fn copies_of(writes: &[RowWrite]) -> Vec<RowWrite> {
    let metadata = writes.iter().filter(|write| write.space == Keyspace::Meta);
    metadata.map(|write| RowWrite { space: Keyspace::Mirror, ..write.clone() }).collect()
}

/// One copy of the metadata as it was read.
struct MetadataCopy {
    rows: BTreeMap<Bytes, Bytes>,
    /// Ranges in which rows may be missing or stale.
    damaged: Vec<RowRange>,
}

impl MetadataCopy {
    /// Returns the row if it exists and its checksum is valid.
    fn valid(&self, row: &Bytes) -> Option<&Bytes> {
        self.rows.get(row).filter(|value| meta::open(row, value).is_ok())
    }

    /// Returns true if the row's value, or its absence, can be trusted.
    fn is_intact(&self, row: &Bytes) -> bool {
        !self.damaged.iter().any(|range| range.contains(row))
            && (!self.rows.contains_key(row) || self.valid(row).is_some())
    }
}

/// The result of comparing the two copies.
#[derive(Default)]
struct Reconciled {
    /// The best known value of every row.
    rows: BTreeMap<Bytes, Bytes>,
    /// The writes that make both copies equal to `rows`.
    writes: Vec<RowWrite>,
    /// Ranges in which neither copy can be trusted.
    lost: Vec<RowRange>,
}

/// Repairs each copy from the other. The primary copy wins where both are intact.
fn reconcile(primary: &MetadataCopy, mirror: &MetadataCopy) -> Reconciled {
    let mut result = Reconciled::default();
    for range in &primary.damaged {
        result.lost.extend(mirror.damaged.iter().filter_map(|other| range.intersection(other)));
    }
    let row_keys: BTreeSet<&Bytes> = primary.rows.keys().chain(mirror.rows.keys()).collect();
    for row in row_keys {
        let (first, second) = (primary.valid(row), mirror.valid(row));
        let value = if primary.is_intact(row) || mutation::is_on(Mutation::DamagedMetadataIsAbsent)
        {
            first
        } else if mirror.is_intact(row) {
            second
        } else {
            result.lost.push(RowRange::spanning(row, Some(row.clone())));
            first.or(second)
        };
        for (space, copy) in [(Keyspace::Meta, primary), (Keyspace::Mirror, mirror)] {
            if copy.rows.get(row) != value {
                result.writes.push(RowWrite { space, row: row.clone(), value: value.cloned() });
            }
        }
        result.rows.extend(value.map(|value| (row.clone(), value.clone())));
    }
    if mutation::is_on(Mutation::DamagedMetadataIsAbsent) {
        result.lost.clear();
    }
    result
}

// Row ranges, and the record of which ranges of the data are corrupt.

/// Sorts after every row key, and after every bucket ID that follows a partition number.
const END: &[u8] = &[0xff; 34];

/// The rows of a keyspace whose keys are greater than `after` and not greater than `last`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RowRange {
    /// The exclusive lower bound.
    pub after: Bytes,
    /// The inclusive upper bound.
    pub last: Bytes,
}

impl RowRange {
    /// Every row.
    pub const ALL: RowRange = RowRange { after: Bytes::new(), last: Bytes::from_static(END) };

    /// Returns a range that contains `first` to `last` inclusive (`None` is unbounded). It may
    /// begin slightly before `first`, because most keys have no immediate predecessor.
    pub fn spanning(first: &[u8], last: Option<Bytes>) -> RowRange {
        let after = match first.split_last() {
            None => Vec::new(),
            Some((0, rest)) => rest.to_vec(),
            Some((byte, rest)) => [rest, &[byte - 1], &END[..8]].concat(),
        };
        RowRange { after: after.into(), last: last.unwrap_or(RowRange::ALL.last) }
    }

    /// Returns the range of the rows whose keys begin with `prefix` and are longer than it.
    /// The prefix must not be followed directly by a user's key, which may sort after the range.
    pub fn for_prefix(prefix: &[u8]) -> RowRange {
        RowRange { after: Bytes::copy_from_slice(prefix), last: [prefix, END].concat().into() }
    }

    /// Returns the range of the data rows of a partition.
    pub fn for_partition(partition: Partition) -> RowRange {
        RowRange::for_prefix(&partition.0.to_be_bytes())
    }

    /// Returns the range of the data rows of a bucket in a partition.
    pub fn for_bucket(partition: Partition, bucket: BucketId) -> RowRange {
        let Interval { from, to } = Interval::prefix(&rows::data(partition, bucket, b""));
        RowRange { after: from, last: to.unwrap_or(RowRange::ALL.last) }
    }

    /// Extends a range of data or digest rows to the boundaries of its partitions.
    pub fn whole_partitions(&self) -> RowRange {
        let partition = |row: &Bytes| row.slice(..row.len().min(size_of::<u16>()));
        let last = RowRange::for_prefix(&partition(&self.last)).last;
        RowRange { after: partition(&self.after), last: last.min(RowRange::ALL.last) }
    }

    /// Returns the partition whose number begins both bounds, and therefore every row between them.
    pub(crate) fn partition(&self) -> Option<Partition> {
        let first = rows::partition_of_data(&self.after);
        first.filter(|_| first == rows::partition_of_data(&self.last))
    }

    /// Returns true if the range contains the row.
    pub fn contains(&self, row: &[u8]) -> bool {
        *self.after < *row && *row <= *self.last
    }

    /// Returns true if the range may contain data rows of a bucket in a partition.
    pub(crate) fn overlaps_bucket(&self, partition: Partition, bucket: BucketId) -> bool {
        self.intersection(&RowRange::for_bucket(partition, bucket)).is_some()
    }

    /// Returns the intersection of two ranges, or `None` if they are disjoint.
    pub fn intersection(&self, other: &RowRange) -> Option<RowRange> {
        let (after, last) = ((&self.after).max(&other.after), (&self.last).min(&other.last));
        (after < last).then(|| RowRange { after: after.clone(), last: last.clone() })
    }
}

/// The data that may be missing or stale in a corrupt range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RangeLoss {
    /// Records. Their digests identify the affected keys.
    Records,
    /// Digests. They can be recomputed from the records.
    Digests,
    /// Both, so only other replicas can identify the affected keys. Applies to the buckets with at
    /// most `copies` replicas; the others have been repaired.
    Keys {
        /// The highest replication factor that is still affected.
        copies: u8,
    },
}

impl RangeLoss {
    /// Unknown keys of all buckets.
    pub const ALL_KEYS: RangeLoss = RangeLoss::Keys { copies: u8::MAX };

    /// Returns the highest replication factor whose records cannot be trusted; `None` if all can.
    pub fn copies(self) -> Option<u8> {
        match self {
            RangeLoss::Records => Some(u8::MAX),
            RangeLoss::Digests => None,
            RangeLoss::Keys { copies } => Some(copies),
        }
    }

    /// Returns true if the node can deal with the loss without other replicas.
    pub fn is_local(self) -> bool {
        matches!(self, RangeLoss::Records | RangeLoss::Digests)
    }
}

/// A quarantined range of data rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRange {
    /// Identifies the range until it is replaced.
    pub id: u64,
    /// The ID of the range that this one was split from, or its own ID. Later corruption has a
    /// higher origin.
    pub origin: u64,
    /// The rows.
    pub rows: RowRange,
    /// The data that may be missing.
    pub loss: RangeLoss,
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::storage::memory::MemoryStore;

    /// Regression test: every lookup visited all ranges. After the loss of a whole store, each loop
    /// over the partitions therefore blocked the node for seconds.
    #[test]
    fn lookup_in_partition_visits_only_ranges_that_may_overlap_it() {
        let store = Arc::new(MemoryStore::new());
        let guard = GuardedStore::open(store.clone()).expect("the store is intact");
        let of = |partition| RowRange::for_partition(Partition(partition));
        let spanning = RowRange { after: of(6).after, last: of(7).last };
        // The second range of partition 7 supersedes the first.
        for rows in (0..300).map(of).chain([spanning.clone(), RowRange::ALL, of(7)]) {
            guard.quarantine(rows, RangeLoss::ALL_KEYS).expect("the store is intact");
        }
        let part = RowRange::for_bucket(Partition(7), BucketId([1; _]));
        let replaced = guard.ranges(|range| range.rows == of(7))[0].id;
        guard.replace(replaced, vec![(part.clone(), RangeLoss::Records)]).expect("it is intact");

        for guard in [guard, GuardedStore::open(store).expect("the store is intact")] {
            let visited = Cell::new(0);
            let found = guard.ranges_in(Some(Partition(7)), |range| {
                visited.set(visited.get() + 1);
                range.rows.intersection(&of(7)).is_some()
            });
            let found: Vec<RowRange> = found.into_iter().map(|range| range.rows).collect();
            assert_eq!(found, [spanning.clone(), RowRange::ALL, part.clone()]);
            assert_eq!(visited.get(), 3);
        }
    }
}
