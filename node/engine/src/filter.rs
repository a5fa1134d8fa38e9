//! A cache-line-blocked Bloom filter of a table's keys.
//!
//! Each key sets seven bits in one 512-bit line. With 14 bits per key, the false positive rate is
//! about 0.2 %. See Putze, Sanders and Singler, *Cache-, Hash- and Space-Efficient Bloom Filters*,
//! 2007, section 3. The lines are grouped into pages, so a lookup needs only one page in memory.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

const LINE_BYTES: usize = 64;
pub(crate) const PAGE_BYTES: usize = 4 << 10;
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
    /// The end of a second, longer prefix, at its first occurrence after the first prefix.
    pub delimiter: [u8; 2],
}

impl FilteredPrefix {
    /// Returns the prefixes of a key, shortest first.
    pub(crate) fn of(self, key: &[u8]) -> impl Iterator<Item = &[u8]> {
        let short = key.get(..self.bytes).filter(|prefix| prefix.first() == Some(&self.first_byte));
        let find = |_| key[self.bytes..].windows(2).position(|pair| *pair == self.delimiter);
        short.into_iter().chain(short.and_then(find).map(|at| &key[..self.bytes + at + 2]))
    }
}

pub(crate) fn key_hash(key: &[u8]) -> u64 {
    xxh3_64(key)
}

/// Returns the filter of a set of hashes.
pub(crate) fn build(hashes: &[u64]) -> Vec<u8> {
    let lines = (hashes.len() * BITS_PER_ROW).div_ceil(8 * LINE_BYTES).max(1);
    let mut bytes = vec![0; lines * LINE_BYTES];
    for hash in hashes {
        let line = &mut bytes[line_offset(*hash, lines * LINE_BYTES)..][..LINE_BYTES];
        bit_positions(*hash).for_each(|bit| line[bit / 8] |= 1 << (bit % 8));
    }
    bytes
}

/// Returns the offset of a hash's line in a filter of this size. The multiplication makes the line
/// independent of the bits within it.
pub(crate) fn line_offset(hash: u64, filter_bytes: usize) -> usize {
    let mixed = u128::from(hash.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    ((mixed * (filter_bytes / LINE_BYTES) as u128) >> 64) as usize * LINE_BYTES
}

/// Returns false if the hash is certainly not in the filter. `line` starts at its [`line_offset`].
pub(crate) fn may_contain(line: &[u8], hash: u64) -> bool {
    let line = &line[..LINE_BYTES];
    bit_positions(hash).fold(1, |all, bit| all & (line[bit / 8] >> (bit % 8))) == 1
}

fn bit_positions(hash: u64) -> impl Iterator<Item = usize> {
    (0..PROBES).map(move |probe| (hash >> (probe * PROBE_BITS)) as usize % 512)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let key = |number: u32| key_hash(&number.to_be_bytes());
        let filter = build(&(0..10_000).map(key).collect::<Vec<_>>());
        let contains = |hash| may_contain(&filter[line_offset(hash, filter.len())..], hash);
        assert!((0..10_000).all(|number| contains(key(number))));
        let false_positives = (10_000..110_000).filter(|number| contains(key(*number))).count();
        assert!(false_positives < 300, "{false_positives} of 100,000");
    }
}
