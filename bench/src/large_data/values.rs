//! Generates the values of the data sets: JSON with random IDs and text in a Zipfian vocabulary.

use bytes::Bytes;
use rand::{
    Rng as _, SeedableRng as _,
    distr::{Distribution as _, weighted::WeightedIndex},
    rngs::SmallRng,
};
use serde::Serialize;

/// The number of distinct values, large enough that no compression window sees one twice.
const POOL_VALUES: u32 = 20_000;

/// A shape of values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum DataSet {
    /// Session records of 100 bytes.
    Small,
    /// Orders of 1 to 4 KiB, which LZ4 compresses to about half.
    Json,
}

impl DataSet {
    /// Returns the name in progress messages and file names.
    pub fn name(self) -> &'static str {
        match self {
            DataSet::Small => "small",
            DataSet::Json => "json",
        }
    }

    /// Returns the description in tables and charts.
    pub fn title(self) -> &'static str {
        match self {
            DataSet::Small => "100-byte values",
            DataSet::Json => "JSON, 1 to 4 KiB",
        }
    }
}

/// The values of a data set. A key's value is a function of its number, so any read can be checked.
pub struct DataSetValues(Vec<Bytes>);

impl DataSetValues {
    /// Generates the values for this many keys. Equal arguments give equal values.
    pub fn generate(data_set: DataSet, keys: u32) -> DataSetValues {
        let mut generator = DocumentGenerator::new();
        let values = (0..keys.clamp(1, POOL_VALUES)).map(|_| match data_set {
            DataSet::Small => Bytes::from(generator.session()),
            DataSet::Json => Bytes::from(generator.order()),
        });
        DataSetValues(values.collect())
    }

    /// Returns the value of the key with this number.
    pub fn get(&self, index: u32) -> &Bytes {
        let mixed = u64::from(index).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        &self.0[mixed as usize % self.0.len()]
    }
}

struct DocumentGenerator {
    rng: SmallRng,
    /// A long text, word by word.
    words: Vec<String>,
}

impl DocumentGenerator {
    fn new() -> DocumentGenerator {
        const LETTERS: &[u8] = b"etaoinshrdlucmfwypvbgk";
        let mut rng = SmallRng::seed_from_u64(1);
        let letters = WeightedIndex::new((1..=LETTERS.len()).rev()).expect("positive weights");
        let mut word = || {
            let length = rng.random_range(3..=9);
            (0..length).map(|_| char::from(LETTERS[letters.sample(&mut rng)])).collect()
        };
        let vocabulary: Vec<String> = (0..3000).map(|_| word()).collect();
        let ranks = WeightedIndex::new((1..=3000).map(|rank| 1.0 / f64::from(rank)));
        let ranks = ranks.expect("positive weights");
        let words = (0..50_000).map(|_| vocabulary[ranks.sample(&mut rng)].clone()).collect();
        DocumentGenerator { rng, words }
    }

    fn text(&mut self, words: usize) -> String {
        let start = self.rng.random_range(0..self.words.len() - words);
        self.words[start..start + words].join(" ")
    }

    fn session(&mut self) -> String {
        let (note, rng) = (self.text(12), &mut self.rng);
        let mut session = format!(
            r#"{{"user":{},"token":"{:032x}","seen":{},"note":"{note}"#,
            rng.random_range(0..100_000_000),
            rng.random::<u128>(),
            rng.random_range(1_790_000_000..1_800_000_000),
        );
        session.truncate(98);
        session + "\"}"
    }

    fn item(&mut self) -> String {
        let (title, rng) = (self.text(5), &mut self.rng);
        format!(
            concat!(
                r#"{{"sku":"{:08x}","title":"{}","quantity":{},"price":{:.2},"currency":"EUR","#,
                r#""status":"{}","updated":"2026-{:02}-{:02}T{:02}:{:02}:00Z"}}"#,
            ),
            rng.random::<u32>(),
            title,
            rng.random_range(1..=9),
            rng.random::<f64>() * 200.0,
            ["open", "paid", "shipped"][rng.random_range(0..3)],
            rng.random_range(1..=12),
            rng.random_range(1..=28),
            rng.random_range(0..24),
            rng.random_range(0..60),
        )
    }

    fn order(&mut self) -> String {
        let items: Vec<String> = (0..self.rng.random_range(6..=24)).map(|_| self.item()).collect();
        let (id, customer) = (self.rng.random::<u128>(), self.rng.random_range(0..100_000_000));
        format!(r#"{{"id":"{id:032x}","customer":{customer},"items":[{}]}}"#, items.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// More compressible values would flatter the disk usage.
    #[test]
    fn values_have_the_stated_size_and_compression_ratio() {
        let small = DataSetValues::generate(DataSet::Small, 50).0;
        assert!(small.iter().all(|value| value.len() == 100));
        let orders = DataSetValues::generate(DataSet::Json, 200).0;
        assert!(serde_json::from_slice::<serde_json::Value>(&orders[0]).is_ok());
        let bytes: usize = orders.iter().map(Bytes::len).sum();
        let compressed: usize = orders.iter().map(|order| lz4_flex::compress(order).len()).sum();
        let ratio = bytes as f64 / compressed as f64;
        assert!((1.9..2.05).contains(&ratio), "{ratio}");
        assert!((2200..2700).contains(&(bytes / orders.len())), "{bytes}");
    }
}
