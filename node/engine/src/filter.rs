//! A cache-line-blocked Bloom filter of a table's keys.
//!
//! Each key sets six bits in one 512-bit line. With twelve bits per key, the false positive rate is
//! about 1 %. See Putze, Sanders and Singler, *Cache-, Hash- and Space-Efficient Bloom Filters*,
//! 2007, section 3.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const LINE_BYTES: usize = 64;
const BITS_PER_ROW: u64 = 12;
const PROBES: u32 = 6;
/// Bits of a hash that choose one of the 512 bits of a line.
const PROBE_BITS: u32 = 9;

pub(crate) struct BloomFilter(Bytes);

/// A Bloom filter under construction.
pub(crate) struct BloomFilterWriter(Vec<u8>);

impl BloomFilterWriter {
    /// Creates a filter sized for at most `rows` rows.
    pub fn for_rows(rows: u64) -> BloomFilterWriter {
        let lines = (rows * BITS_PER_ROW).div_ceil(8 * LINE_BYTES as u64).max(1);
        BloomFilterWriter(vec![0; lines as usize * LINE_BYTES])
    }

    pub fn add(&mut self, key: &[u8]) {
        let (line, bits) = bit_positions(key, self.0.len());
        for bit in bits {
            self.0[line + bit / 8] |= 1 << (bit % 8);
        }
    }

    pub fn finish(self) -> Bytes {
        self.0.into()
    }
}

impl BloomFilter {
    pub fn from_bytes(bytes: Bytes) -> Option<BloomFilter> {
        (!bytes.is_empty() && bytes.len().is_multiple_of(LINE_BYTES)).then_some(BloomFilter(bytes))
    }

    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }

    pub fn may_contain(&self, key: &[u8]) -> bool {
        let (line, mut bits) = bit_positions(key, self.0.len());
        bits.all(|bit| self.0[line + bit / 8] & 1 << (bit % 8) != 0)
    }
}

/// Returns the offset of a key's line, from the upper hash bits, and its bit positions in that
/// line, from the lower ones.
fn bit_positions(key: &[u8], bytes: usize) -> (usize, impl Iterator<Item = usize>) {
    let hash = xxh3_64(key);
    let lines = (bytes / LINE_BYTES) as u128;
    let line = ((u128::from(hash) * lines) >> 64) as usize;
    let bits = (0..PROBES).map(move |probe| (hash >> (probe * PROBE_BITS)) as usize % 512);
    (line * LINE_BYTES, bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let key = |number: u32| number.to_be_bytes();
        let mut writer = BloomFilterWriter::for_rows(10_000);
        (0..10_000).for_each(|number| writer.add(&key(number)));
        let filter = BloomFilter::from_bytes(writer.finish()).expect("whole lines");
        assert!((0..10_000).all(|number| filter.may_contain(&key(number))));
        let false_positives =
            (10_000..110_000).filter(|number| filter.may_contain(&key(*number))).count();
        assert!(false_positives < 2000, "{false_positives} of 100,000");
    }
}
