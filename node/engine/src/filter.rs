//! Which rows a table certainly does not have: a Bloom filter in blocks of a cache line.
//!
//! (Putze, Sanders, Singler: *Cache-, Hash- and Space-Efficient Bloom Filters*, 2007, section 3.) A row sets six bits of one line of 512. With
//! twelve bits per row about one absent row in a hundred is taken for present.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const LINE_BYTES: usize = 64;
const BITS_PER_ROW: u64 = 12;
const PROBES: u32 = 6;
/// Bits of a hash that choose one of the 512 bits of a line.
const PROBE_BITS: u32 = 9;

pub(crate) struct Filter(Bytes);

/// A filter that is being filled.
pub(crate) struct FilterWriter(Vec<u8>);

impl FilterWriter {
    /// For so many rows at most.
    pub fn for_rows(rows: u64) -> FilterWriter {
        let lines = (rows * BITS_PER_ROW).div_ceil(8 * LINE_BYTES as u64).max(1);
        FilterWriter(vec![0; lines as usize * LINE_BYTES])
    }

    pub fn add(&mut self, name: &[u8]) {
        let (line, bits) = place(name, self.0.len());
        for bit in bits {
            self.0[line + bit / 8] |= 1 << (bit % 8);
        }
    }

    pub fn finish(self) -> Bytes {
        self.0.into()
    }
}

impl Filter {
    pub fn of(bytes: Bytes) -> Option<Filter> {
        (!bytes.is_empty() && bytes.len().is_multiple_of(LINE_BYTES)).then_some(Filter(bytes))
    }

    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }

    pub fn may_have(&self, name: &[u8]) -> bool {
        let (line, mut bits) = place(name, self.0.len());
        bits.all(|bit| self.0[line + bit / 8] & 1 << (bit % 8) != 0)
    }
}

/// Where a row's line begins, and its bits in there. The line comes from the upper bits of the hash, the others from the lower ones.
fn place(name: &[u8], bytes: usize) -> (usize, impl Iterator<Item = usize>) {
    let hash = xxh3_64(name);
    let lines = (bytes / LINE_BYTES) as u128;
    let line = ((u128::from(hash) * lines) >> 64) as usize;
    let bits = (0..PROBES).map(move |probe| (hash >> (probe * PROBE_BITS)) as usize % 512);
    (line * LINE_BYTES, bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_there_is_found_and_little_else() {
        let name = |number: u32| number.to_be_bytes();
        let mut writer = FilterWriter::for_rows(10_000);
        (0..10_000).for_each(|number| writer.add(&name(number)));
        let filter = Filter::of(writer.finish()).expect("whole lines");
        assert!((0..10_000).all(|number| filter.may_have(&name(number))));
        let wrong = (10_000..110_000).filter(|number| filter.may_have(&name(*number))).count();
        assert!(wrong < 2000, "{wrong} of 100,000");
    }
}
