//! A cache-line-blocked Bloom filter of a table's keys.
//!
//! Each key sets seven bits in one 512-bit line. With 14 bits per key, the false positive rate is
//! about 0.2 %. See Putze, Sanders and Singler, *Cache-, Hash- and Space-Efficient Bloom Filters*,
//! 2007, section 3.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const LINE_BYTES: usize = 64;
const BITS_PER_ROW: usize = 14;
const PROBES: u32 = 7;
/// Bits of a hash that choose one of the 512 bits of a line.
const PROBE_BITS: u32 = 9;

/// Key prefixes that are added to the Bloom filters, so that a scan with such a prefix, or a longer
/// one, reads only the tables that have it.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct FilteredPrefix {
    /// The first byte of the keys to which this applies.
    pub first_byte: u8,
    /// The length of the prefixes in bytes, including the first byte.
    pub bytes: usize,
}

impl FilteredPrefix {
    pub(crate) fn of(self, key: &[u8]) -> Option<&[u8]> {
        key.get(..self.bytes).filter(|prefix| prefix.first() == Some(&self.first_byte))
    }
}

/// A set of key hashes with false positives. The default filter contains every hash.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct BloomFilter(Bytes);

pub(crate) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

impl BloomFilter {
    pub fn new(hashes: &[u64]) -> BloomFilter {
        let lines = (hashes.len() * BITS_PER_ROW).div_ceil(8 * LINE_BYTES).max(1);
        let mut bytes = vec![0; lines * LINE_BYTES];
        for hash in hashes {
            bit_positions(*hash, bytes.len()).for_each(|bit| bytes[bit / 8] |= 1 << (bit % 8));
        }
        BloomFilter(bytes.into())
    }

    pub fn may_contain(&self, hash: u64) -> bool {
        // All bits are tested without a branch, so that the cache misses of several tables overlap.
        let test = |all, bit: usize| all & (self.0[bit / 8] >> (bit % 8));
        self.0.is_empty() || bit_positions(hash, self.0.len()).fold(1, test) == 1
    }
}

/// Returns the bits of a key. The multiplication makes the line independent of the bits within it.
fn bit_positions(hash: u64, bytes: usize) -> impl Iterator<Item = usize> {
    let mixed = u128::from(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let line = ((mixed * (bytes / LINE_BYTES) as u128) >> 64) as usize;
    (0..PROBES).map(move |probe| line * 512 + (hash >> (probe * PROBE_BITS)) as usize % 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let key = |number: u32| key_hash(&number.to_be_bytes());
        let filter = BloomFilter::new(&(0..10_000).map(key).collect::<Vec<_>>());
        assert!((0..10_000).all(|number| filter.may_contain(key(number))));
        let false_positives =
            (10_000..110_000).filter(|number| filter.may_contain(key(*number))).count();
        assert!(false_positives < 300, "{false_positives} of 100,000");
    }
}
