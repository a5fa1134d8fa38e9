//! The keys and key ranges for which this replica may have lost data to corruption.
//!
//! The replica's responses for a quarantined key are merged but count toward no quorum, and the
//! replica does not vote on the key. [`crate::repair::quarantine`] releases keys and
//! [`crate::repair::ranges`] releases ranges, which [`crate::storage::guard`] stores.
//!
//! Corruption is detected by reading, so **check a row's status after reading it**.
//!
//! ```text
//!   quarantine  <data row>               the corrupt record as it was found
//!   meta        quarantined/<data row>   empty; keeps the key quarantined if that row is corrupt
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use atoll_ring::{Partition, Replication};
use atoll_wire::AckLevel;
use bytes::Bytes;
use tokio::sync::Notify;

use super::{
    LocalCopy, LocalReplica,
    buckets::{BucketCatalog, bucket_of_row},
};
use crate::{
    mutation::{self, Mutation},
    storage::{
        Keyspace, RowWrite, StoreError,
        commit::{CommitQueue, scope_of},
        guard::{DamagedRange, RangeLoss, RowRange},
        meta, rows,
    },
    threads::ReadMostly,
};

/// The maximum number of individually quarantined keys, whose row keys are kept in memory. Beyond
/// it, a corrupt record quarantines its entire partition.
pub const QUARANTINE_MAX: usize = 65_536;

/// Rows read per scan at startup. Small, because each may be as large as a record.
const PAGE_ROWS: usize = 64;

/// The quarantined keys and ranges of a node.
pub(crate) struct Quarantine {
    disk: Arc<CommitQueue>,
    buckets: Arc<BucketCatalog>,
    state: ReadMostly<QuarantineState>,
    keys_max: usize,
    /// Notified when a key is quarantined or a loss is accepted.
    pub(crate) added: Notify,
}

#[derive(Default)]
struct QuarantineState {
    /// The rows of quarantined keys, each with the ID of its latest corruption event. A repair
    /// releases a key only if it began after that event.
    keys: BTreeMap<Bytes, u64>,
    last_corruption_id: u64,
    /// Partitions in which an operator has accepted the loss of quarantined keys.
    accepted: BTreeSet<Partition>,
    /// Like `accepted`, for ranges. Applies to the ranges whose origin is below the stored number.
    accepted_ranges: BTreeMap<Partition, u64>,
}

impl Quarantine {
    /// Loads the quarantined keys, and restores whichever of a key's two rows is missing.
    pub(crate) fn open(
        disk: Arc<CommitQueue>,
        buckets: Arc<BucketCatalog>,
    ) -> Result<Self, StoreError> {
        let marked = disk.scan(Keyspace::Meta, rows::QUARANTINED, None, usize::MAX)?;
        let mut marked: BTreeSet<Bytes> =
            marked.into_iter().map(|(row, _)| row.slice(rows::QUARANTINED.len()..)).collect();
        let mut state = QuarantineState::default();
        state.keys.extend(marked.iter().map(|row| (row.clone(), 0)));
        let (mut writes, mut after) = (Vec::new(), None::<Bytes>);
        loop {
            let page = disk.scan(Keyspace::Quarantine, b"", after.as_deref(), PAGE_ROWS)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (row, _) in page.into_iter().filter(|(row, _)| !marked.remove(row)) {
                writes.push(meta::write(rows::quarantined(&row), &[]));
                state.keys.insert(row, 0);
            }
        }
        let restored =
            |row| RowWrite { space: Keyspace::Quarantine, row, value: Some(Bytes::new()) };
        writes.extend(marked.into_iter().map(restored));
        if !writes.is_empty() {
            drop(disk.write(writes, AckLevel::Written));
        }
        let (state, added) = (ReadMostly::new(state), Notify::new());
        Ok(Quarantine { disk, buckets, state, keys_max: QUARANTINE_MAX, added })
    }

    /// Returns true if the key of a data row is quarantined, individually or as part of a range.
    pub(crate) fn covers(&self, row: &Bytes) -> bool {
        // Check ranges first: a range is released only after its corrupt keys have been added.
        let ranges = self.disk.guard().ranges(|range| range.rows.contains(row));
        ranges.iter().any(|range| affects(range, self.buckets.replication(bucket_of_row(row)).n))
            || self.state.read().keys.contains_key(row)
    }

    /// Returns true if a quarantined range overlaps `rows` and affects buckets with `copies`
    /// replicas. With 0, any bucket counts.
    pub(crate) fn has_range(&self, rows: &RowRange, copies: u8) -> bool {
        self.overlapping(rows).iter().any(|range| affects(range, copies))
    }

    /// Returns true if the digests of some of these rows, and hence the Merkle trees, may not
    /// match the records.
    pub(crate) fn has_unverified_digests(&self, rows: &RowRange) -> bool {
        self.overlapping(rows).iter().any(|range| range.loss.is_local())
    }

    /// Returns true if any range of a partition is quarantined, for whatever reason.
    pub(crate) fn has_range_in(&self, partition: Partition) -> bool {
        !self.overlapping(&RowRange::for_partition(partition)).is_empty()
    }

    /// Returns the quarantined ranges that overlap `rows`.
    pub(crate) fn overlapping(&self, rows: &RowRange) -> Vec<DamagedRange> {
        self.disk.guard().ranges(|range| range.rows.intersection(rows).is_some())
    }

    /// Returns the number of distinct quarantined ranges.
    pub(crate) fn range_count(&self) -> usize {
        let ranges = self.disk.guard().ranges(|_| true);
        ranges.into_iter().map(|range| range.rows).collect::<BTreeSet<_>>().len()
    }

    /// Returns the number of individually quarantined keys.
    pub(crate) fn key_count(&self) -> usize {
        self.state.read().keys.len()
    }

    /// Returns the rows of the individually quarantined keys, with their corruption event IDs.
    pub(crate) fn keys(&self) -> Vec<(Bytes, u64)> {
        self.state.read().keys.iter().map(|(row, id)| (row.clone(), *id)).collect()
    }

    /// Returns up to `limit` rows of a partition's quarantined keys that follow `after`, in order.
    pub(crate) fn keys_of(&self, partition: Partition, after: &Bytes, limit: usize) -> Vec<Bytes> {
        let prefix = partition.0.to_be_bytes();
        let from = match after.starts_with(&prefix) {
            true => Bound::Excluded(after.clone()),
            false => Bound::Included(Bytes::copy_from_slice(&prefix)),
        };
        let state = self.state.read();
        let rows = state.keys.range((from, Bound::Unbounded)).map(|(row, _)| row);
        rows.take_while(|row| row.starts_with(&prefix)).take(limit).cloned().collect()
    }

    /// Quarantines a newly corrupt key, keeping `corrupt_bytes` for inspection. The result of
    /// `change` goes into the same batch. Writes queued later become durable no earlier than the
    /// quarantine. `change` runs last, so background work that sees its effect also sees the
    /// quarantine.
    pub(crate) fn add(
        &self,
        row: &Bytes,
        corrupt_bytes: Bytes,
        change: impl FnOnce() -> Vec<RowWrite>,
    ) -> Result<(), StoreError> {
        let mut writes = Vec::new();
        if self.insert(row) {
            writes.extend(key_rows(row, Some(corrupt_bytes)));
        } else if let Some(partition) = rows::partition_of_data(row) {
            let result = self
                .disk
                .guard()
                .quarantine(RowRange::for_partition(partition), RangeLoss::ALL_KEYS);
            result.inspect_err(|error| self.disk.fail_permanently(error.clone()))?;
        }
        writes.extend(change());
        drop(self.disk.write(writes, AckLevel::Written));
        self.added.notify_waiters();
        Ok(())
    }

    /// Quarantines a key whose record is intact but may be incomplete, unless it is already
    /// quarantined. Returns false if the key limit has been reached.
    pub(crate) fn try_add(&self, row: &Bytes) -> bool {
        scope_of(Keyspace::Quarantine, row).run(|| {
            if self.state.read().keys.contains_key(row) {
                return true;
            }
            let is_added = self.insert(row);
            if is_added {
                drop(self.disk.write(key_rows(row, Some(Bytes::new())), AckLevel::Written));
                self.added.notify_waiters();
            }
            is_added
        })
    }

    fn insert(&self, row: &Bytes) -> bool {
        let mut state = self.state.write();
        let has_capacity = state.keys.len() < self.keys_max || state.keys.contains_key(row);
        if has_capacity {
            state.last_corruption_id += 1;
            let corruption_id = state.last_corruption_id;
            state.keys.insert(row.clone(), corruption_id);
        }
        has_capacity
    }

    /// Records an operator's decision to accept the loss of a partition's quarantined keys and
    /// ranges. It applies to the current corruption, until the node stops.
    pub(crate) fn accept_loss(&self, partition: Partition) {
        if self.has_range_in(partition) {
            let next_origin = self.disk.guard().next_origin();
            self.state.write().accepted_ranges.insert(partition, next_origin);
            self.disk.guard().changed.notify_waiters();
        }
        if self.has_keys_of(partition) {
            self.state.write().accepted.insert(partition);
            self.added.notify_waiters();
        }
    }

    fn has_keys_of(&self, partition: Partition) -> bool {
        !self.keys_of(partition, &Bytes::new(), 1).is_empty()
    }

    /// Returns true if an operator has accepted the loss of this key.
    pub(crate) fn is_accepted(&self, row: &Bytes) -> bool {
        let partition = rows::partition_of_data(row);
        partition.is_some_and(|partition| self.state.read().accepted.contains(&partition))
    }

    /// Returns true if an operator has accepted the loss of this range of a partition.
    pub(crate) fn is_range_accepted(&self, partition: Partition, range: &DamagedRange) -> bool {
        self.state.read().accepted_ranges.get(&partition).is_some_and(|end| range.origin < *end)
    }

    /// Releases a key once its queued repair is durable. The key stays quarantined if its record
    /// was corrupted again after the event `corruption_id`.
    pub(crate) async fn release(&self, row: &Bytes, corruption_id: u64) -> Result<(), StoreError> {
        let removal = scope_of(Keyspace::Quarantine, row).run(|| {
            let is_current = self.state.read().keys.get(row) == Some(&corruption_id);
            is_current.then(|| self.disk.write(key_rows(row, None), AckLevel::Durable))
        });
        let Some(removal) = removal else { return Ok(()) };
        removal.done().await?;
        let mut state = self.state.write();
        if state.keys.get(row) == Some(&corruption_id) {
            state.keys.remove(row);
        }
        drop(state);
        if let Some(partition) = rows::partition_of_data(row)
            && !self.has_keys_of(partition)
        {
            self.state.write().accepted.remove(&partition);
        }
        Ok(())
    }
}

/// Returns true if a range may hide keys of buckets with this replication factor.
pub(crate) fn affects(range: &DamagedRange, copies: u8) -> bool {
    range.loss.copies().is_some_and(|max_copies| copies <= max_copies)
        && !mutation::is_on(Mutation::DamagedRangeIsAbsent)
}

/// Returns the writes that quarantine a key or, without a value, release it.
fn key_rows(row: &Bytes, corrupt_bytes: Option<Bytes>) -> Vec<RowWrite> {
    let marker = meta::write(rows::quarantined(row), &[]);
    let marker = RowWrite { value: marker.value.filter(|_| corrupt_bytes.is_some()), ..marker };
    vec![marker, RowWrite { space: Keyspace::Quarantine, row: row.clone(), value: corrupt_bytes }]
}

/// Quarantines all keys of the buckets with one replica after the node has lost data. No other
/// owner knows what they contained, so a missing key cannot be assumed absent. An operator who
/// restores a backup has already accepted the loss.
pub(crate) fn quarantine_single_replica_buckets(replica: &LocalReplica) {
    let registry = replica.buckets.registry();
    // A cluster's only node does not start after a loss unless the operator accepts it.
    if replica.lifecycle.boot_info.is_restored || replica.cluster.others().is_empty() {
        return;
    }
    let (view, me) = (replica.cluster.view(), replica.cluster.id);
    let live = registry.entries().filter(|(_, entry)| !entry.dropped);
    // A bucket has fewer replicas than its N if its datacenters do.
    let candidates: BTreeSet<Replication> =
        live.map(|(_, entry)| entry.definition.replication()).collect();
    for partition in view.partitions().all() {
        let is_only_owner = |replication: &&Replication| {
            view.owners(partition).of(**replication).lists().any(|owners| **owners == [me])
        };
        let Some(copies) = candidates.iter().filter(is_only_owner).map(|it| it.n).max() else {
            continue;
        };
        let rows = RowRange::for_partition(partition);
        if let Err(error) = replica.disk.guard().quarantine(rows, RangeLoss::Keys { copies }) {
            return replica.disk.fail_permanently(error);
        }
    }
}

/// Makes a record and its digest agree if either is in a range that has not been verified yet, and
/// quarantines the key if the digest shows that the record is stale. Returns true if it may have
/// changed the rows.
///
/// This must happen before the record is overwritten, which would destroy the evidence.
pub(crate) fn verify(replica: &LocalReplica, row: &Bytes) -> Result<bool, StoreError> {
    let covering = || replica.disk.guard().ranges(|range| range.rows.contains(row));
    if !covering().iter().any(|range| range.loss.is_local()) {
        return Ok(false);
    }
    let local = LocalCopy::decode(row, replica.disk.get(Keyspace::Data, row)?);
    let digest = replica.trees.summary(row)?;
    let (ranges, copies) = (covering(), replica.buckets.replication(bucket_of_row(row)).n);
    let trusts_record = !ranges.iter().any(|range| affects(range, copies));
    let trusts_digest = !ranges.iter().any(|range| match range.loss {
        RangeLoss::Records => false,
        RangeLoss::Digests => true,
        RangeLoss::Keys { .. } => affects(range, copies),
    });
    match (local, digest) {
        (LocalCopy::Present(record), _) if Some(record.summary()) == digest => return Ok(false),
        // The row was deleted, and the deletion of the record was lost.
        (LocalCopy::Present(_), None) if trusts_digest && !trusts_record => {
            super::remove(replica, row)?
        }
        (LocalCopy::Missing, Some(_)) if trusts_record => super::remove(replica, row)?,
        (LocalCopy::Present(record), _) => {
            let writes = || {
                let mut writes = super::record_writes::index_writes(
                    replica,
                    row,
                    digest,
                    Some(record.summary()),
                );
                super::value_index::update(replica, row, None, Some(&record.state), &mut writes);
                writes
            };
            if trusts_digest && !trusts_record {
                replica.count_corrupt();
                replica.quarantine.add(row, Bytes::new(), writes)?;
            } else {
                drop(replica.disk.write(writes(), AckLevel::Written));
            }
        }
        // The caller quarantines it.
        (LocalCopy::Missing | LocalCopy::Corrupt, _) => return Ok(false),
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_wire::BucketId;

    use super::*;
    use crate::storage::{Store as _, memory::MemoryStore};

    fn row(number: u8) -> Bytes {
        rows::data(Partition(u16::from(number % 2)), BucketId([0; 16]), &[number])
    }

    fn open(store: &Arc<MemoryStore>) -> Quarantine {
        let (disk, _) = CommitQueue::on_task(store.clone(), Duration::from_millis(2), None)
            .expect("the disk opens");
        let disk = Arc::new(disk);
        let buckets = Arc::new(BucketCatalog::open(disk.clone(), 3).expect("memory"));
        Quarantine::open(disk, buckets).expect("memory")
    }

    fn damage(quarantine: &Quarantine, number: u8) {
        quarantine.add(&row(number), Bytes::from_static(b"damaged"), Vec::new).expect("memory");
    }

    #[tokio::test(start_paused = true)]
    async fn too_many_damaged_records_durably_quarantine_their_partition() {
        let store = Arc::new(MemoryStore::new());
        let quarantine = Quarantine { keys_max: 2, ..open(&store) };
        [0, 2, 4, 6].into_iter().for_each(|number| damage(&quarantine, number));
        quarantine.disk.synced().done().await.expect("the memory store cannot fail");
        store.crash(0);
        for quarantine in [quarantine, open(&store)] {
            assert_eq!((quarantine.key_count(), quarantine.range_count()), (2, 1));
            assert!(quarantine.covers(&row(4)) && quarantine.covers(&row(8)));
            assert!(!quarantine.covers(&row(1)));
        }
        assert_eq!(
            store.get(Keyspace::Quarantine, &row(4)).expect("the memory store cannot fail"),
            None
        );
    }

    #[tokio::test(start_paused = true)]
    async fn repair_does_not_release_a_key_that_was_damaged_again() {
        let quarantine = open(&Arc::new(MemoryStore::new()));
        damage(&quarantine, 0);
        let (key, first) = quarantine.keys()[0].clone();
        damage(&quarantine, 0);
        quarantine.release(&key, first).await.expect("the memory store cannot fail");
        assert!(quarantine.covers(&key), "the key was corrupted again before the release");

        let (_, second) = quarantine.keys()[0].clone();
        let again = async { damage(&quarantine, 0) };
        let (released, ()) = tokio::join!(quarantine.release(&key, second), again);
        released.expect("the memory store cannot fail");
        assert!(quarantine.covers(&key), "the key was corrupted again during the release");

        let (_, third) = quarantine.keys()[0].clone();
        quarantine.release(&key, third).await.expect("the memory store cannot fail");
        assert!(!quarantine.covers(&key));
    }
}
