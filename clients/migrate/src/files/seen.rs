//! The keys that an import has read, for finding duplicates.

use xxhash_rust::xxh3::xxh3_128;

/// A set of 80-bit hashes. It takes about nine bytes per key, a third of what a hash table needs
/// while it grows. The first 16 bits select a sorted list of the others.
pub(super) struct SeenKeys(Vec<Vec<u64>>);

impl SeenKeys {
    pub(super) fn new() -> SeenKeys {
        SeenKeys(vec![Vec::new(); 1 << u16::BITS])
    }

    /// Adds a key. Returns false if it was added before.
    pub(super) fn insert(&mut self, key: &[u8]) -> bool {
        let hash = xxh3_128(key);
        let list = &mut self.0[usize::from((hash >> u64::BITS) as u16)];
        let rest = hash as u64;
        let Err(position) = list.binary_search(&rest) else { return false };
        if list.len() == list.capacity() {
            list.reserve_exact(list.len() / 8 + 4);
        }
        list.insert(position, rest);
        true
    }
}
