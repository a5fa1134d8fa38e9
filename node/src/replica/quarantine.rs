//! The keys and key ranges for which this replica may have lost data to corruption.
//!
//! The replica's answers about a quarantined key are merged but count towards no quorum, and the
//! replica does not vote on the key. [`crate::repair::quarantine`] releases keys and
//! [`crate::repair::ranges`] releases ranges, which [`crate::storage::guard`] stores.
//!
//! Damage is found by reading, so **ask about a row after reading it**.
//!
//! ```text
//!   quarantine  <data row>               the damaged record as it was found
//!   meta        quarantined/<data row>   empty; keeps the key quarantined if that row is damaged
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use atoll_ring::Partition;
use atoll_wire::Ack;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{
    LocalReplica, Own,
    buckets::{Buckets, of_row},
};
use crate::{
    mutation::{self, Mutation},
    storage::{
        Space, StoreError, Write,
        commit::Disk,
        guard::{DamagedRange, Loss, RowRange},
        meta, rows,
    },
};

/// The maximum number of individually quarantined keys, whose names are kept in memory. Beyond it,
/// a damaged record quarantines the range of its whole partition.
pub const QUARANTINE_MAX: usize = 65_536;

/// Rows read at once when a node starts. Few, because each may be as large as a record.
const PAGE: usize = 64;

/// The quarantined keys and ranges of a node.
pub(crate) struct Quarantine {
    disk: Arc<Disk>,
    buckets: Arc<Buckets>,
    state: Mutex<State>,
    keys_max: usize,
    /// Notified when a key is quarantined or a loss is accepted.
    pub(crate) added: Notify,
}

#[derive(Default)]
struct State {
    /// The rows of quarantined keys, each with the number of its latest damage. A repair releases
    /// a key only if it began after that damage.
    keys: BTreeMap<Bytes, u64>,
    damages: u64,
    /// Partitions in which an operator has accepted the loss of quarantined keys.
    accepted: BTreeSet<Partition>,
    /// The same for ranges: applies to those whose origin is below the number.
    accepted_ranges: BTreeMap<Partition, u64>,
}

impl Quarantine {
    /// Loads the quarantined keys, and restores whichever of a key's two rows is missing.
    pub(crate) fn open(disk: Arc<Disk>, buckets: Arc<Buckets>) -> Result<Self, StoreError> {
        let named = disk.scan(Space::Meta, rows::QUARANTINED, None, usize::MAX)?;
        let mut named: BTreeSet<Bytes> =
            named.into_iter().map(|(row, _)| row.slice(rows::QUARANTINED.len()..)).collect();
        let mut state = State::default();
        state.keys.extend(named.iter().map(|row| (row.clone(), 0)));
        let (mut writes, mut after) = (Vec::new(), None::<Bytes>);
        loop {
            let page = disk.scan(Space::Quarantine, b"", after.as_deref(), PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            for (row, _) in page.into_iter().filter(|(row, _)| !named.remove(row)) {
                writes.push(meta::write(rows::quarantined(&row), &[]));
                state.keys.insert(row, 0);
            }
        }
        let restored = |row| Write { space: Space::Quarantine, row, value: Some(Bytes::new()) };
        writes.extend(named.into_iter().map(restored));
        if !writes.is_empty() {
            drop(disk.write(writes, Ack::Written));
        }
        let (state, added) = (Mutex::new(state), Notify::new());
        Ok(Quarantine { disk, buckets, state, keys_max: QUARANTINE_MAX, added })
    }

    /// Returns true if the key of a data row is quarantined, individually or as part of a range.
    pub(crate) fn covers(&self, row: &Bytes) -> bool {
        // Ranges first: a range is released only after its damaged keys have been added.
        let ranges = self.disk.guard().ranges(|range| range.rows.contains(row));
        ranges.iter().any(|range| affects(range, self.buckets.copies(of_row(row))))
            || self.state.lock().keys.contains_key(row)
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
        !self.overlapping(&RowRange::of_partition(partition)).is_empty()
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
        self.state.lock().keys.len()
    }

    /// Returns the rows of the individually quarantined keys, with their damage numbers.
    pub(crate) fn keys(&self) -> Vec<(Bytes, u64)> {
        self.state.lock().keys.iter().map(|(row, damage)| (row.clone(), *damage)).collect()
    }

    /// Returns up to `limit` rows of a partition's quarantined keys that follow `after`, in order.
    pub(crate) fn keys_of(&self, partition: Partition, after: &Bytes, limit: usize) -> Vec<Bytes> {
        let prefix = partition.0.to_be_bytes();
        let from = match after.starts_with(&prefix) {
            true => Bound::Excluded(after.clone()),
            false => Bound::Included(Bytes::copy_from_slice(&prefix)),
        };
        let state = self.state.lock();
        let rows = state.keys.range((from, Bound::Unbounded)).map(|(row, _)| row);
        rows.take_while(|row| row.starts_with(&prefix)).take(limit).cloned().collect()
    }

    /// Quarantines a key after new damage, keeping `damaged` for inspection. `writes` go into the
    /// same batch. Whatever is queued later is durable no earlier than the quarantine.
    pub(crate) fn add(
        &self,
        row: &Bytes,
        damaged: Bytes,
        mut writes: Vec<Write>,
    ) -> Result<(), StoreError> {
        if self.insert(row) {
            writes.extend(key_rows(row, Some(damaged)));
        } else if let Some(partition) = rows::partition_of_data(row) {
            let whole =
                self.disk.guard().quarantine(RowRange::of_partition(partition), Loss::ALL_KEYS);
            whole.inspect_err(|error| self.disk.give_up(error.clone()))?;
        }
        drop(self.disk.write(writes, Ack::Written));
        self.added.notify_waiters();
        Ok(())
    }

    /// Quarantines a key whose record is intact but may be incomplete, unless it already is
    /// quarantined. Returns false if there is no room for another key.
    pub(crate) fn try_add(&self, row: &Bytes) -> bool {
        if self.state.lock().keys.contains_key(row) {
            return true;
        }
        let is_added = self.insert(row);
        if is_added {
            drop(self.disk.write(key_rows(row, Some(Bytes::new())), Ack::Written));
            self.added.notify_waiters();
        }
        is_added
    }

    fn insert(&self, row: &Bytes) -> bool {
        let mut state = self.state.lock();
        let has_room = state.keys.len() < self.keys_max || state.keys.contains_key(row);
        if has_room {
            state.damages += 1;
            let damage = state.damages;
            state.keys.insert(row.clone(), damage);
        }
        has_room
    }

    /// Records an operator's decision that what is left of a partition's quarantined keys and
    /// ranges is all there is. It applies to the current damage, until the node stops.
    pub(crate) fn accept(&self, partition: Partition) {
        if self.has_range_in(partition) {
            let next_origin = self.disk.guard().next_origin();
            self.state.lock().accepted_ranges.insert(partition, next_origin);
            self.disk.guard().changed.notify_waiters();
        }
        if self.has_keys_of(partition) {
            self.state.lock().accepted.insert(partition);
            self.added.notify_waiters();
        }
    }

    fn has_keys_of(&self, partition: Partition) -> bool {
        !self.keys_of(partition, &Bytes::new(), 1).is_empty()
    }

    /// Returns true if an operator has accepted the loss of this key.
    pub(crate) fn is_accepted(&self, row: &Bytes) -> bool {
        let partition = rows::partition_of_data(row);
        partition.is_some_and(|partition| self.state.lock().accepted.contains(&partition))
    }

    /// Returns true if an operator has accepted the loss of this range of a partition.
    pub(crate) fn is_range_accepted(&self, partition: Partition, range: &DamagedRange) -> bool {
        self.state.lock().accepted_ranges.get(&partition).is_some_and(|end| range.origin < *end)
    }

    /// Releases a key whose repair has been queued, once that is durable. The key stays
    /// quarantined if its record was damaged again after `damage`.
    pub(crate) async fn release(&self, row: &Bytes, damage: u64) -> Result<(), StoreError> {
        if self.state.lock().keys.get(row) != Some(&damage) {
            return Ok(());
        }
        self.disk.write(key_rows(row, None), Ack::Durable).done().await?;
        let mut state = self.state.lock();
        if state.keys.get(row) == Some(&damage) {
            state.keys.remove(row);
        }
        drop(state);
        if let Some(partition) = rows::partition_of_data(row)
            && !self.has_keys_of(partition)
        {
            self.state.lock().accepted.remove(&partition);
        }
        Ok(())
    }
}

fn affects(range: &DamagedRange, copies: u8) -> bool {
    range.loss.copies().is_some_and(|most| copies <= most)
        && !mutation::is_on(Mutation::DamagedRangeIsAbsent)
}

/// Returns the writes that quarantine a key or, without a value, release it.
fn key_rows(row: &Bytes, damaged: Option<Bytes>) -> Vec<Write> {
    let name = meta::write(rows::quarantined(row), &[]);
    let name = Write { value: name.value.filter(|_| damaged.is_some()), ..name };
    vec![name, Write { space: Space::Quarantine, row: row.clone(), value: damaged }]
}

/// Quarantines all keys of the buckets with one replica, after the node has lost data. No other
/// owner can tell what they held, so a missing key is not known to be absent. An operator who
/// restores a backup has already accepted the loss.
pub(crate) fn sole_copies_lost(replica: &LocalReplica) {
    let registry = replica.buckets.registry();
    let has_any = registry.entries().any(|(_, entry)| !entry.dropped && entry.definition.n == 1);
    // The only node of a cluster does not start after a loss unless it is told to.
    if !has_any || replica.lifecycle.began.is_restored || replica.cluster.others().is_empty() {
        return;
    }
    let view = replica.cluster.view();
    let is_first = |at: &Partition| view.owners(*at).first(1).contains(replica.cluster.id);
    for rows in view.partitions().all().filter(is_first).map(RowRange::of_partition) {
        if let Err(error) = replica.disk.guard().quarantine(rows, Loss::Keys { copies: 1 }) {
            return replica.disk.give_up(error);
        }
    }
}

/// Makes a record and its digest agree if either lies in a range that has not been verified yet,
/// and quarantines the key if the digest shows that the record is stale. Returns true if it may
/// have changed the rows.
///
/// This must happen before the record is overwritten, which would destroy the evidence.
pub(crate) fn verify(replica: &LocalReplica, row: &Bytes) -> Result<bool, StoreError> {
    let covering = || replica.disk.guard().ranges(|range| range.rows.contains(row));
    if !covering().iter().any(|range| range.loss.is_local()) {
        return Ok(false);
    }
    let own = Own::of(row, replica.disk.get(Space::Data, row)?);
    let digest = replica.trees.summary(row)?;
    let (ranges, copies) = (covering(), replica.buckets.copies(of_row(row)));
    let trusts_record = !ranges.iter().any(|range| affects(range, copies));
    let trusts_digest = !ranges.iter().any(|range| match range.loss {
        Loss::Records => false,
        Loss::Digests => true,
        Loss::Keys { .. } => affects(range, copies),
    });
    match (own, digest) {
        (Own::Known(record), _) if Some(record.summary()) == digest => return Ok(false),
        // the row was removed, and the removal was lost
        (Own::Known(_), None) if trusts_digest && !trusts_record => super::remove(replica, row)?,
        (Own::Missing, Some(_)) if trusts_record => super::remove(replica, row)?,
        (Own::Known(record), _) => {
            let writes = vec![record.summary().write(row)];
            replica.trees.update(row, digest, Some(record.summary()));
            if trusts_digest && !trusts_record {
                replica.count_corrupt();
                replica.quarantine.add(row, Bytes::new(), writes)?;
            } else {
                drop(replica.disk.write(writes, Ack::Written));
            }
        }
        (Own::Missing | Own::Corrupt, _) => return Ok(false), // the caller sets it aside
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_ring::Token;
    use atoll_wire::BucketId;

    use super::*;
    use crate::storage::{Store as _, memory::MemoryStore};

    fn row(number: u8) -> Bytes {
        rows::data(Partition(u16::from(number % 2)), Token(0), BucketId([0; 16]), &[number])
    }

    fn open(store: &Arc<MemoryStore>) -> Quarantine {
        let (disk, _) = Disk::on_task(store.clone(), Duration::from_millis(2), None).expect("new");
        let disk = Arc::new(disk);
        let buckets = Arc::new(Buckets::open(disk.clone(), 3).expect("memory"));
        Quarantine::open(disk, buckets).expect("memory")
    }

    fn damage(quarantine: &Quarantine, number: u8) {
        quarantine.add(&row(number), Bytes::from_static(b"damaged"), Vec::new()).expect("memory");
    }

    #[tokio::test(start_paused = true)]
    async fn too_many_damaged_records_durably_quarantine_their_partition() {
        let store = Arc::new(MemoryStore::new());
        let quarantine = Quarantine { keys_max: 2, ..open(&store) };
        [0, 2, 4, 6].into_iter().for_each(|number| damage(&quarantine, number));
        quarantine.disk.settled().done().await.expect("memory");
        store.crash(0);
        for quarantine in [quarantine, open(&store)] {
            assert_eq!((quarantine.key_count(), quarantine.range_count()), (2, 1));
            assert!(quarantine.covers(&row(4)) && quarantine.covers(&row(8)));
            assert!(!quarantine.covers(&row(1)));
        }
        assert_eq!(store.get(Space::Quarantine, &row(4)).expect("memory"), None);
    }

    #[tokio::test(start_paused = true)]
    async fn repair_does_not_release_a_key_that_was_damaged_again() {
        let quarantine = open(&Arc::new(MemoryStore::new()));
        damage(&quarantine, 0);
        let (key, first) = quarantine.keys()[0].clone();
        damage(&quarantine, 0);
        quarantine.release(&key, first).await.expect("memory");
        assert!(quarantine.covers(&key), "damaged again before");

        let (_, second) = quarantine.keys()[0].clone();
        let again = async { damage(&quarantine, 0) };
        let (released, ()) = tokio::join!(quarantine.release(&key, second), again);
        released.expect("memory");
        assert!(quarantine.covers(&key), "damaged again meanwhile");

        let (_, third) = quarantine.keys()[0].clone();
        quarantine.release(&key, third).await.expect("memory");
        assert!(!quarantine.covers(&key));
    }
}
