//! The keys that a job may have written to a bucket that was empty.

use std::hash::{BuildHasher as _, RandomState};

/// With 16 MiB, nine of ten keys are still recognized as new after 14 million others.
const BITS: usize = 1 << 27;

/// A Bloom filter with one hash function. A false positive only costs a read.
pub(super) struct SeenKeys {
    bits: Vec<u8>,
    hasher: RandomState,
}

impl SeenKeys {
    pub(super) fn new() -> SeenKeys {
        SeenKeys { bits: vec![0; BITS / 8], hasher: RandomState::new() }
    }

    /// Adds a key. Returns true if it has certainly not been added before.
    pub(super) fn insert(&mut self, key: &[u8]) -> bool {
        let bit = self.hasher.hash_one(key) as usize % BITS;
        let (byte, mask) = (&mut self.bits[bit / 8], 1 << (bit % 8));
        std::mem::replace(byte, *byte | mask) & mask == 0
    }
}
