//! The keys of a run: their names, their distribution, their assignment to writers, and inserts.
//!
//! A key's index is its popularity rank: under Zipf's law, key 0 is the most popular. Unless keys
//! are shared, worker `i` of `W` is the only writer of the keys with `index % W == i`, so the
//! context of its last put covers all acknowledged writes of that key.
//!
//! To select one of its own keys, a worker draws any key and takes its own key from that group of
//! `W` adjacent indexes. Writes therefore follow the distribution per group and are uniform within
//! a group. Reads follow the distribution per key.
//!
//! **Inserts.** A new key gets the next index and is written by the session that owns that index.
//! As in YCSB, it can be selected only after its insert and all earlier ones have finished.

use std::collections::BTreeSet;

use rand::RngExt;

use crate::{Distribution, Zipf, load::distribution};

/// Selects keys by popularity and divides them among the writers.
pub struct KeyChooser {
    /// The number of keys that can be selected.
    count: u32,
    /// The index of the next new key.
    next: u32,
    /// Inserts that finished while an earlier one was still in flight.
    ended: BTreeSet<u32>,
    writers: u32,
    distribution: Distribution,
    /// One rank per key, or YCSB's number of ranks for [`Distribution::Scrambled`].
    zipf: Zipf,
}

impl KeyChooser {
    /// Divides `count` keys among `writers`. Both must be at least 1.
    pub fn new(count: u32, writers: u32, distribution: Distribution) -> KeyChooser {
        assert!(count > 0 && writers > 0, "checked with the settings");
        let zipf = Zipf::new(match distribution {
            Distribution::Scrambled => distribution::YCSB_RANKS,
            _ => count.into(),
        });
        KeyChooser { count, next: count, ended: BTreeSet::new(), writers, distribution, zipf }
    }

    /// Selects any key by popularity.
    pub fn any(&self, rng: &mut impl RngExt) -> u32 {
        match self.distribution {
            Distribution::Uniform => rng.random_range(0..self.count),
            Distribution::Zipf => self.zipf.draw(rng) as u32,
            Distribution::Scrambled => match u32::try_from(self.zipf.draw(rng)) {
                Ok(rank) if rank < self.count => rank,
                _ => rng.random_range(0..self.count),
            },
            Distribution::Latest => self.count - 1 - self.zipf.draw(rng) as u32,
            Distribution::Hotspot { ops_percent, keys_percent } => {
                let hot = u64::from(self.count) * u64::from(keys_percent) / 100;
                let hot = u32::try_from(hot).expect("a subset of the keys").max(1);
                if rng.random_ratio(ops_percent.into(), 100) || hot == self.count {
                    rng.random_range(0..hot)
                } else {
                    rng.random_range(hot..self.count)
                }
            }
        }
    }

    /// Selects one of this writer's keys by popularity. There must be at least as many keys as
    /// writers.
    pub fn own(&self, writer: u32, rng: &mut impl RngExt) -> u32 {
        assert!(self.count >= self.writers, "checked with the settings: every writer has a key");
        let drawn = self.any(rng);
        let own = drawn - drawn % self.writers + writer;
        if own < self.count { own } else { own - self.writers } // the last group may be short
    }

    /// Returns all keys of this writer.
    pub fn owned_by(&self, writer: u32) -> impl Iterator<Item = u32> + use<> {
        (writer..self.count).step_by(self.writers as usize)
    }

    /// Returns the writer of a key.
    pub fn writer_of(&self, key: u32) -> u32 {
        key % self.writers
    }

    /// Allocates the index for an insert.
    pub fn insert(&mut self) -> u32 {
        self.next += 1;
        self.next - 1
    }

    /// Records that an insert has finished, successfully or not, so that the key can be selected.
    pub fn inserted(&mut self, key: u32) {
        self.ended.insert(key);
        while self.ended.remove(&self.count) {
            self.count += 1;
        }
        if matches!(self.distribution, Distribution::Zipf | Distribution::Latest) {
            self.zipf = Zipf::new(self.count.into());
        }
    }

    /// Returns the number of keys, including those whose insert is in flight.
    pub fn allocated(&self) -> u32 {
        self.next
    }
}

/// Formats the names of a run's keys: those shared by all runs, and those that this run inserts.
///
/// An insert passes no context, so its key must not exist from an earlier run.
pub(crate) struct KeyNames {
    shared: KeyName,
    run_specific: KeyName,
    /// The first index that has a run-specific name.
    run_specific_from: u32,
}

impl KeyNames {
    /// Creates the names for run `number`. Keys from index `run_specific_from` on are specific to
    /// the run; 0 means all.
    pub fn new(prefix: &str, number: u32, run_specific_from: u32) -> KeyNames {
        KeyNames {
            shared: KeyName::new(prefix),
            run_specific: KeyName::new(&format!("{prefix}-{number:08x}")),
            run_specific_from,
        }
    }

    /// Returns the name of a key, valid until the next call.
    pub fn get(&mut self, index: u32) -> &[u8] {
        if index < self.run_specific_from {
            self.shared.get(index)
        } else {
            self.run_specific.get(index)
        }
    }
}

/// A reusable buffer for key names such as `bench:0000000042`.
///
/// Runs with the same prefix use the same names, so that a run in a named bucket overwrites the
/// data of the previous one. Only inserted keys and runs that record a history use run-specific
/// names.
pub struct KeyName(Vec<u8>);

/// Enough for every `u32`; all names are of equal length.
const DIGITS: usize = 10;

impl KeyName {
    /// Creates a buffer for the keys with this prefix.
    pub fn new(prefix: &str) -> KeyName {
        KeyName(format!("{prefix}:{:0DIGITS$}", 0).into())
    }

    /// Returns the name of a key, valid until the next call.
    pub fn get(&mut self, mut index: u32) -> &[u8] {
        for digit in self.0.iter_mut().rev().take(DIGITS) {
            *digit = b'0' + (index % 10) as u8;
            index /= 10;
        }
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{SeedableRng as _, rngs::SmallRng};

    use super::*;

    #[test]
    fn names_are_padded() {
        let mut name = KeyName::new("bench");
        for (index, expected) in
            [(0, "bench:0000000000"), (42, "bench:0000000042"), (u32::MAX, "bench:4294967295")]
        {
            assert_eq!(name.get(index), expected.as_bytes());
        }
        let mut names = KeyNames::new("bench", 0x3f9, 42);
        assert_eq!(names.get(41), b"bench:0000000041");
        assert_eq!(names.get(42), b"bench-000003f9:0000000042");
    }

    /// Every key has exactly one writer, and a writer draws all of its keys and no others; also
    /// when they do not divide evenly.
    #[test]
    fn each_key_has_one_writer() {
        for (count, writers) in [(1, 1), (7, 7), (7, 3), (64, 64), (100, 64), (127, 64)] {
            for distribution in [
                Distribution::Uniform,
                Distribution::Zipf,
                Distribution::Scrambled,
                Distribution::Latest,
                Distribution::Hotspot { ops_percent: 50, keys_percent: 20 },
            ] {
                let (keys, mut rng) =
                    (KeyChooser::new(count, writers, distribution), SmallRng::seed_from_u64(1));
                let mut written = BTreeSet::new();
                for writer in 0..writers {
                    let own: BTreeSet<u32> = keys.owned_by(writer).collect();
                    let drawn: BTreeSet<u32> =
                        (0..1000).map(|_| keys.own(writer, &mut rng)).collect();
                    assert_eq!(drawn, own, "{count} keys, writer {writer} of {writers}");
                    assert!(own.iter().all(|key| key % writers == writer && written.insert(*key)));
                }
                assert_eq!(written.len(), count as usize);
            }
        }
    }

    /// If all workers write equally often, each group of adjacent keys is written as often as it is
    /// read.
    #[test]
    fn key_groups_are_written_as_often_as_they_are_read() {
        let (count, writers, draws) = (6400, 64, 400_000);
        let (keys, mut rng) =
            (KeyChooser::new(count, writers, Distribution::Zipf), SmallRng::seed_from_u64(1));
        let mut shares = [[0u32; 3]; 2];
        for draw in 0..draws {
            let both = [keys.any(&mut rng), keys.own(draw % writers, &mut rng)];
            for (key, observed) in both.into_iter().zip(&mut shares) {
                observed[usize::from(key >= writers) + usize::from(key >= 10 * writers)] += 1;
            }
        }
        for (read, written) in shares[0].into_iter().zip(shares[1]) {
            let difference = f64::from(read.abs_diff(written)) / f64::from(draws);
            assert!(difference < 0.005, "{shares:?}");
        }
    }

    /// Checks the percentage of draws for the first, the last and the first fifth of 1000 keys.
    /// YCSB's normalization constant (26.469, the sum over ten billion ranks) gives the most
    /// popular key 3.8 %. The exact law over 1000 keys gives 13 %.
    #[test]
    fn each_distribution_has_the_expected_key_frequencies() {
        let check = |distribution, first: f64, last: f64, fifth: f64| {
            let (keys, mut rng) =
                (KeyChooser::new(1000, 1, distribution), SmallRng::seed_from_u64(3));
            let mut observed = [0; 3];
            for _ in 0..200_000 {
                let key = keys.any(&mut rng);
                for (observed, is_match) in
                    observed.iter_mut().zip([key == 0, key == 999, key < 200])
                {
                    *observed += u32::from(is_match);
                }
            }
            let [first_share, last_share, fifth_share] =
                observed.map(|observed| f64::from(observed) / 2000.0);
            for (share, expected) in
                [(first_share, first), (last_share, last), (fifth_share, fifth)]
            {
                assert!((share - expected).abs() < 0.5, "{distribution:?}: {share} for {expected}");
            }
        };
        let rest = 100.0 - 100.0 * (1..=1000).map(ycsb_share).sum::<f64>();
        let fifth = 100.0 * (1..=200).map(ycsb_share).sum::<f64>() + rest / 5.0;
        check(Distribution::Uniform, 0.1, 0.1, 20.0);
        check(Distribution::Zipf, 12.9, 0.0, 78.0);
        check(Distribution::Scrambled, 3.8, 0.1, fifth);
        check(Distribution::Latest, 0.0, 12.9, 3.0);
        check(Distribution::Hotspot { ops_percent: 80, keys_percent: 20 }, 0.4, 0.0, 80.0);
    }

    fn ycsb_share(rank: u32) -> f64 {
        1.0 / f64::from(rank).powf(0.99) / 26.469_028_201_783_02
    }

    /// Three inserts finish out of order.
    #[test]
    fn inserted_key_is_selectable_once_all_earlier_inserts_finish() {
        let mut keys = KeyChooser::new(10, 4, Distribution::Latest);
        assert_eq!([keys.insert(), keys.insert(), keys.insert()], [10, 11, 12]);
        for (ended, count) in [(11, 10), (10, 12), (12, 13)] {
            keys.inserted(ended);
            let mut rng = SmallRng::seed_from_u64(1);
            let newest = (0..200).map(|_| keys.any(&mut rng)).max();
            assert_eq!(newest, Some(count - 1));
        }
        assert_eq!((keys.allocated(), keys.writer_of(11)), (13, 3));
    }
}
