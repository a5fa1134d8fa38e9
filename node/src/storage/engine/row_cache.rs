//! A cache of frequently read records. A hit saves a search of the tables and a system call.
//!
//! A reader holds the lock of a row while it loads and inserts it. A writer takes that lock after
//! it has changed the engine, so no outdated value survives the write. Scans bypass the cache, and
//! the scrub therefore still reads the disk.

use atoll_transport::memory_limit::MemoryShare;
use bytes::Bytes;
use parking_lot::Mutex;
use quick_cache::Weighter;
use xxhash_rust::xxh3::xxh3_64;

use crate::storage::causal_cache::{CachedRowKey, RowKeyCache, row_key_cache};

/// The memory of an entry, without its row key and value.
const ENTRY_BYTES: usize = 128;

/// A larger value would displace too many others for the one system call that it saves.
const VALUE_BYTES_MAX: usize = 8 << 10;

/// Once the cache is full, only one in this many misses is cached. Otherwise uniformly random reads
/// of a large store would pay for an insertion and an eviction each.
const ADMIT_EVERY: u8 = 4;

/// Values by row key, each with the engine's damage count from before it was read.
pub(super) struct RowCache {
    rows: RowKeyCache<(u64, Bytes), RowWeigher>,
    /// The lock of each group of rows, which also counts its misses.
    locks: [Mutex<u8>; 256],
}

#[derive(Clone)]
struct RowWeigher;

impl Weighter<CachedRowKey, (u64, Bytes)> for RowWeigher {
    fn weight(&self, row: &CachedRowKey, (_, value): &(u64, Bytes)) -> u64 {
        (ENTRY_BYTES + row.len() + value.len()) as u64
    }
}

impl Default for RowCache {
    fn default() -> Self {
        let rows = row_key_cache(MemoryShare::RECORD_CACHE, 1 << 10, RowWeigher);
        RowCache { rows, locks: [const { Mutex::new(0) }; _] }
    }
}

impl RowCache {
    /// Returns the cached value, or else the result of `load`. A change of `damage_count`
    /// invalidates all entries, because corruption changes rows without a write.
    pub(super) fn get_or_load(
        &self,
        row: &[u8],
        damage_count: u64,
        load: impl FnOnce() -> Option<Option<Bytes>>,
    ) -> Option<Option<Bytes>> {
        if let Some((_, value)) = self.rows.get(row).filter(|(count, _)| *count == damage_count) {
            return Some(Some(value));
        }
        let mut misses = self.lock_of(row).lock();
        *misses = misses.wrapping_add(1);
        let value = load()?;
        let bytes_max = MemoryShare::RECORD_CACHE.bytes() as u64;
        if misses.is_multiple_of(ADMIT_EVERY) || self.bytes() < bytes_max - bytes_max / 16 {
            self.set(row, damage_count, value.as_ref());
        }
        Some(value)
    }

    /// Updates a row that was just written to the engine, if it is cached.
    pub(super) fn update(&self, row: &[u8], damage_count: u64, value: Option<&Bytes>) {
        let _lock = self.lock_of(row).lock();
        if self.rows.contains_key(row) {
            self.set(row, damage_count, value);
        }
    }

    /// Returns the size of all entries.
    pub(super) fn bytes(&self) -> u64 {
        self.rows.weight()
    }

    fn set(&self, row: &[u8], damage_count: u64, value: Option<&Bytes>) {
        match value.filter(|value| value.len() <= VALUE_BYTES_MAX) {
            Some(value) => self.rows.insert(CachedRowKey::from(row), (damage_count, value.clone())),
            None => drop(self.rows.remove(row)),
        }
    }

    fn lock_of(&self, row: &[u8]) -> &Mutex<u8> {
        &self.locks[xxh3_64(row) as usize % self.locks.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_often(cache: &RowCache, row: &[u8], value: &Bytes) {
        for _ in 0..ADMIT_EVERY {
            cache.get_or_load(row, 0, || Some(Some(value.clone())));
        }
    }

    #[test]
    fn write_removal_and_damage_replace_a_cached_value() {
        let (cache, [old, new]) = (RowCache::default(), ["old", "new"].map(Bytes::from));
        let cached = |damage_count| cache.get_or_load(b"row", damage_count, || None).flatten();
        read_often(&cache, b"row", &old);
        assert_eq!((cached(0), cached(1)), (Some(old.clone()), None));
        let large = Bytes::from(vec![0; VALUE_BYTES_MAX + 1]);
        for (written, expected) in [(Some(&new), Some(&new)), (None, None), (Some(&large), None)] {
            read_often(&cache, b"row", &old);
            cache.update(b"row", 0, written);
            assert_eq!(cached(0).as_ref(), expected);
        }
    }

    #[test]
    fn first_read_is_cached_while_there_is_room() {
        let (cache, value) = (RowCache::default(), Some(Some(Bytes::from("value"))));
        cache.get_or_load(b"row", 0, || value.clone());
        assert_eq!(cache.get_or_load(b"row", 0, || None), value);
    }

    #[test]
    fn size_stays_within_the_limit() {
        let (cache, value) = (RowCache::default(), Bytes::from(vec![0; VALUE_BYTES_MAX]));
        (0..10_000_u32).for_each(|row| read_often(&cache, &row.to_be_bytes(), &value));
        assert!(
            (1000..=MemoryShare::RECORD_CACHE.bytes() / VALUE_BYTES_MAX)
                .contains(&cache.rows.len())
        );
    }
}
