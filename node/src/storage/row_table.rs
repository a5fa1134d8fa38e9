//! The table of the rows in memory: those that wait for the disk, and recently used records.
//!
//! A record has one entry, with whatever is known of its value, its digest, its causal summary and
//! the reply to a get. A write replaces the whole entry, so the parts never disagree. Until the
//! write is synced, the entry also has its number and cannot be evicted. Rows of other keyspaces
//! are in the table only for that time.
//!
//! Scans bypass the table, and the scrub therefore still reads the disk.

use std::{
    collections::hash_map,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use atoll_antientropy::Digest;
use atoll_transport::memory_limit::MemoryShare;
use bytes::Bytes;
use foldhash::{HashMap, quality::RandomState};
use parking_lot::MutexGuard;
use quick_cache::{Weighter, unsync::Cache};
use smallvec::SmallVec;

use super::{
    Keyspace, RowWrite, Store,
    causal_summary::{CausalSummary, EncodedSummary},
    rows,
};
use crate::{
    mutation::{self, Mutation},
    threads::{self, STRIPE_COUNT, Striped},
};

/// The memory of a record's entry, without the parts that are allocated separately.
const ENTRY_BYTES: usize = 448;

/// A larger value would displace too many others for the one system call that it saves.
const VALUE_BYTES_MAX: usize = 16 << 10;

/// The table of a node.
pub(super) struct RowTable {
    store: Arc<dyn Store>,
    stripes: Striped<Stripe>,
    /// The number of calls of [`RowTable::clear`].
    clears: AtomicU64,
}

/// The rows of some partitions.
struct Stripe {
    records: Cache<SmallVec<u8, 48>, Entry, EntryWeigher, RandomState>,
    /// The number and the value of the newest write of each other row that is not synced yet.
    other_rows: HashMap<(Keyspace, Bytes), (u64, Option<Bytes>)>,
    version: StripeVersion,
    /// The number of clears and of corruptions at the last access.
    invalidations: u64,
}

/// A counter that increases whenever a stripe may forget a value. A value that was read from the
/// store is current if the counter has not changed since before the read, and the table has none.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct StripeVersion(u64);

#[derive(Default)]
struct Entry {
    /// The number of the record's newest write if that is not synced, and otherwise 0.
    unsynced: u64,
    /// `None` is a removal while the write is not synced, and otherwise an unknown value.
    value: Option<Bytes>,
    /// True if the value has been read, so that a written one stays after its sync.
    is_read: bool,
    digest: Option<Digest>,
    summary: Option<EncodedSummary>,
    reply: Option<CachedReply>,
}

/// The fields of a [`ReadResponse`](atoll_wire::ReadResponse) that depend only on the record.
#[derive(Clone)]
pub(crate) struct CachedReply {
    pub(crate) context: Bytes,
    pub(crate) reading: Bytes,
}

/// The result of looking up the value of a row.
pub(super) enum Lookup {
    /// The value of a write that the store may not have yet.
    Unsynced(Option<Bytes>),
    Cached(Bytes),
    Unknown(StripeVersion),
}

struct EntryWeigher;

impl Weighter<SmallVec<u8, 48>, Entry> for EntryWeigher {
    fn weight(&self, row: &SmallVec<u8, 48>, entry: &Entry) -> u64 {
        if entry.unsynced > 0 {
            return 0; // This prevents its eviction. The commit queue limits these entries.
        }
        let value = entry.value.as_ref().map_or(0, Bytes::len);
        let summary = entry.summary.as_ref().map_or(0, EncodedSummary::allocated_bytes);
        let reply = entry.reply.as_ref().map_or(0, |it| it.context.len() + it.reading.len());
        (ENTRY_BYTES + row.len() + value + summary + reply) as u64
    }
}

impl Default for Stripe {
    fn default() -> Self {
        let bytes = (MemoryShare::ROW_TABLE.bytes() / STRIPE_COUNT) as u64;
        Stripe {
            records: Cache::with(bytes, EntryWeigher, RandomState::default(), Default::default()),
            other_rows: HashMap::default(),
            version: StripeVersion::default(),
            invalidations: 0,
        }
    }
}

impl Stripe {
    /// Changes the entry of a record, and creates it if necessary.
    fn update(&mut self, row: &[u8], change: impl FnOnce(&mut Entry)) {
        let Some(mut entry) = self.records.get_mut(row) else {
            let mut entry = Entry::default();
            change(&mut entry);
            return self.records.insert(row.into(), entry);
        };
        change(&mut entry);
        drop(entry);
        self.evict_excess();
    }

    /// Evicts entries after one has grown, which the cache itself does only at an insertion.
    fn evict_excess(&mut self) {
        if self.records.weight() > self.records.capacity() {
            self.records.set_capacity(self.records.capacity());
        }
    }
}

impl RowTable {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        RowTable { store, stripes: Striped::default(), clears: AtomicU64::new(0) }
    }

    /// Locks the stripe of a row. Corruption changes rows without a write, so it empties the table.
    fn lock(&self, row: &[u8]) -> MutexGuard<'_, Stripe> {
        let mut stripe = self.stripes.lock(rows::partition_of_data(row).map_or(0, |it| it.index()));
        let invalidations = self.store.found_damage() + self.clears.load(Ordering::Acquire);
        if std::mem::replace(&mut stripe.invalidations, invalidations) != invalidations {
            stripe.records.retain(|_, entry| entry.unsynced > 0);
            stripe.version.0 += 1;
        }
        stripe
    }

    /// Forgets all synced records.
    pub(super) fn clear(&self) {
        self.clears.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the size of the synced records in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.stripes.lock_each().map(|stripe| stripe.records.weight()).sum()
    }

    /// Adds a queued write, with the causal summary of its record if that is known.
    pub(super) fn write(&self, number: u64, write: &RowWrite, summary: Option<&CausalSummary>) {
        let RowWrite { space, row, value } = write;
        let mut stripe = self.lock(row);
        if *space != Keyspace::Data {
            stripe.other_rows.insert((*space, row.clone()), (number, value.clone()));
            return;
        }
        stripe.update(row, |entry| {
            entry.unsynced = number;
            entry.value = value.clone();
            if !mutation::is_on(Mutation::StaleCausalCache) {
                (entry.digest, entry.summary, entry.reply) = (None, None, None);
            }
            summary.inspect(|summary| entry.set_summary(summary));
        });
    }

    /// Reports that a write is synced, like all others up to the number `last`.
    pub(super) fn release(&self, RowWrite { space, row, .. }: RowWrite, last: u64) {
        let mut stripe = self.lock(&row);
        if space != Keyspace::Data {
            if let hash_map::Entry::Occupied(newest) = stripe.other_rows.entry((space, row))
                && newest.get().0 <= last
            {
                newest.remove();
            }
            return;
        }
        stripe.version.0 += 1;
        let mut is_empty = false;
        if let Some(mut entry) = stripe.records.peek_mut(&row[..])
            && entry.unsynced <= last
        {
            let is_read = entry.is_read;
            entry.unsynced = 0;
            entry.value.take_if(|value| !is_read || value.len() > VALUE_BYTES_MAX);
            is_empty = entry.value.is_none() && entry.digest.is_none();
        }
        if is_empty {
            stripe.records.remove(&row[..]);
        }
        stripe.evict_excess();
    }

    /// Looks up the value of a row.
    pub(super) fn value(&self, space: Keyspace, row: &Bytes) -> Lookup {
        let stripe = self.lock(row);
        let found = match space {
            Keyspace::Data => stripe.records.get(&row[..]).and_then(|entry| match entry.unsynced {
                0 => entry.value.clone().map(Lookup::Cached),
                _ => Some(Lookup::Unsynced(entry.value.clone())),
            }),
            _ => {
                let newest = stripe.other_rows.get(&(space, row.clone()));
                newest.map(|(_, value)| Lookup::Unsynced(value.clone()))
            }
        };
        found.unwrap_or(Lookup::Unknown(stripe.version))
    }

    /// Caches a record that was read from the store after a lookup had returned `version`.
    pub(super) fn cache_value(
        &self,
        space: Keyspace,
        row: &[u8],
        version: StripeVersion,
        value: Option<&Bytes>,
    ) {
        // Background work reads each record once, and would displace those that requests use.
        let is_wanted = space == Keyspace::Data && !threads::is_background();
        let Some(value) = value.filter(|_| is_wanted) else { return };
        let mut stripe = self.lock(row);
        if stripe.version == version && value.len() <= VALUE_BYTES_MAX {
            stripe.update(row, |entry| {
                entry.is_read = true;
                if entry.unsynced == 0 {
                    entry.value = Some(value.clone());
                }
            });
        }
    }

    /// Returns the number of a record's newest write if that is not synced, and otherwise 0.
    pub(super) fn unsynced(&self, row: &[u8]) -> u64 {
        self.lock(row).records.peek(row).map_or(0, |entry| entry.unsynced)
    }

    // The caller of each function below holds the partition's scope, which excludes writes.

    pub(super) fn digest(&self, row: &[u8]) -> Option<Digest> {
        self.lock(row).records.get(row)?.digest
    }

    pub(super) fn cache_digest(&self, row: &[u8], digest: Digest) {
        self.lock(row).update(row, |entry| entry.digest = Some(digest));
    }

    pub(super) fn summary(&self, row: &[u8]) -> Option<CausalSummary> {
        let stripe = self.lock(row);
        let entry = stripe.records.get(row)?;
        entry.summary.as_ref()?.decode(entry.digest?)
    }

    pub(super) fn cache_summary(&self, row: &[u8], summary: &CausalSummary) {
        self.lock(row).update(row, |entry| entry.set_summary(summary));
    }

    pub(super) fn reply(&self, row: &[u8]) -> Option<(CachedReply, Digest)> {
        let stripe = self.lock(row);
        let entry = stripe.records.get(row)?;
        entry.reply.clone().zip(entry.digest)
    }

    pub(super) fn cache_reply(&self, row: &[u8], reply: CachedReply, digest: Digest) {
        if reply.reading.len() <= VALUE_BYTES_MAX {
            self.lock(row).update(row, |entry| {
                entry.digest = Some(digest);
                entry.reply = Some(reply);
            });
        }
    }
}

impl Entry {
    fn set_summary(&mut self, summary: &CausalSummary) {
        self.digest = Some(summary.summary.digest);
        self.summary = summary.encode();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::memory::MemoryStore;

    const ROW: Bytes = Bytes::from_static(b"\0\0row");

    fn table() -> RowTable {
        RowTable::new(Arc::new(MemoryStore::new()))
    }

    fn write(row: Bytes, value: &'static str) -> RowWrite {
        RowWrite { space: Keyspace::Data, row, value: Some(value.into()) }
    }

    fn version(table: &RowTable, row: &Bytes) -> StripeVersion {
        match table.value(Keyspace::Data, row) {
            Lookup::Unknown(version) => version,
            _ => panic!("the value is in the table"),
        }
    }

    fn cached(table: &RowTable) -> Option<Bytes> {
        match table.value(Keyspace::Data, &ROW) {
            Lookup::Cached(value) => Some(value),
            _ => None,
        }
    }

    #[test]
    fn value_that_was_read_before_a_write_is_not_cached_after_it() {
        let table = table();
        let before = version(&table, &ROW);
        table.write(1, &write(ROW, "new"), None);
        table.release(write(ROW, "new"), 1);
        table.cache_value(Keyspace::Data, &ROW, before, Some(&"old".into()));
        assert_eq!(cached(&table), None);
    }

    #[test]
    fn write_replaces_the_value_and_the_reply_of_a_record_that_was_read() {
        let table = table();
        table.cache_value(Keyspace::Data, &ROW, version(&table, &ROW), Some(&"old".into()));
        let reply = CachedReply { context: Bytes::new(), reading: "old".into() };
        table.cache_reply(&ROW, reply, Digest([1; 16]));
        table.write(1, &write(ROW, "new"), None);
        assert!(table.reply(&ROW).is_none() && table.digest(&ROW).is_none());
        table.release(write(ROW, "new"), 1);
        assert_eq!(cached(&table), Some("new".into()));
    }

    #[test]
    fn corruption_removes_cached_values() {
        let store = Arc::new(MemoryStore::new());
        let table = RowTable::new(store.clone());
        table.cache_value(Keyspace::Data, &ROW, version(&table, &ROW), Some(&"old".into()));
        assert!(cached(&table).is_some());
        store.lose_rows(Keyspace::Data, b"", None, None);
        assert_eq!(cached(&table), None);
    }

    #[test]
    fn full_table_evicts_cached_values_but_no_unsynced_write() {
        let table = table();
        let bytes_max = 1 << 20;
        table.lock(&ROW).records.set_capacity(bytes_max);
        table.write(1, &write(ROW, "first"), None);
        table.write(2, &write(ROW, "second"), None);
        table.release(write(ROW, "first"), 1);
        let value = Bytes::from(vec![0; VALUE_BYTES_MAX]);
        let row = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        (0..1000).for_each(|number| table.cache_digest(&row(number), Digest([0; 16])));
        for row in (0..1000).map(row) {
            table.cache_value(Keyspace::Data, &row, version(&table, &row), Some(&value));
        }
        assert!((bytes_max / 2..=bytes_max).contains(&table.bytes()), "{}", table.bytes());
        table.clear();
        let found = table.value(Keyspace::Data, &ROW);
        assert!(matches!(found, Lookup::Unsynced(Some(value)) if value == "second"));
        assert_eq!(table.unsynced(&ROW), 2);
    }
}
