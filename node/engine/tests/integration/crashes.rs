//! Random histories of an engine on a disk that loses unsynced writes, checked against a plain map.
//!
//! The sizes are tiny, so a few hundred changes fill many memtables, tables and segments. After
//! each crash, the engine must hold the result of a prefix of the batches that includes every
//! synced one.

mod regressions;

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use atoll_engine::{Engine, EngineDir, EngineRows, EngineSettings, MemoryFs, ScanOptions};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::{
    cached_disk::CachedDisk,
    rows::{RowAccess as _, RowChange},
};

const SMALL: EngineSettings = EngineSettings {
    memtable_bytes: 4 << 10,
    segment_bytes: 8 << 10,
    memory_bytes: usize::MAX,
    index_cache_bytes: 1 << 20,
    has_threads: false,
    filtered_prefix: None,
    mutation: None,
};

type RowMap = BTreeMap<Vec<u8>, Bytes>;

/// An engine and its expected content.
struct CrashHistory {
    rng: SmallRng,
    disk: CachedDisk,
    settings: EngineSettings,
    engine: Engine,
    /// The expected content after the last synced batch and after each later one.
    states: Vec<RowMap>,
    /// A scan that has been opened but not read, and the rows that have not changed since.
    open_scan: Option<(EngineRows, RowMap)>,
}

impl CrashHistory {
    fn new(seed: u64) -> CrashHistory {
        let disk = CachedDisk::default();
        // With the smaller size, the tables are split into several key ranges.
        let settings = EngineSettings {
            segment_bytes: if seed % 4 == 3 { 1 << 10 } else { 8 << 10 },
            ..SMALL
        };
        let engine = Engine::open(Arc::new(disk.clone()), settings).expect("it opens");
        let rng = SmallRng::seed_from_u64(seed);
        CrashHistory { rng, disk, settings, engine, states: vec![RowMap::new()], open_scan: None }
    }

    fn reopen(&mut self) {
        self.engine = Engine::open(Arc::new(self.disk.clone()), self.settings).expect("it opens");
        assert_eq!(self.engine.missing_files(), [""; 0]);
    }

    fn latest(&self) -> &RowMap {
        self.states.last().expect("there is an initial state")
    }

    /// Returns a small random batch, which may change a row twice, and the expected content after
    /// it.
    fn batch(&mut self) -> (Vec<RowChange>, RowMap) {
        let mut after = self.latest().clone();
        let changes = (0..self.rng.random_range(1..6)).map(|_| {
            let key = format!("row {}", self.rng.random_range(0..60)).into_bytes();
            let length = [0, 10, 200, 256, 257, 3000][self.rng.random_range(0..6)];
            let value = Bytes::from(vec![self.rng.random::<u8>(); length]);
            if self.rng.random_bool(0.3) {
                after.remove(&key);
                return RowChange::remove(key);
            }
            after.insert(key.clone(), value.clone());
            RowChange::put(key, value)
        });
        let changes = changes.collect();
        (changes, after)
    }

    fn apply(&mut self) {
        let (changes, after) = self.batch();
        if let Some((_, unchanged)) = &mut self.open_scan {
            unchanged.retain(|key, _| changes.iter().all(|change| change.key != *key));
        }
        self.engine.apply(changes).expect("no I/O error");
        self.states.push(after);
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..60 => self.apply(),
            60..75 => {
                self.engine.sync().expect("no I/O error");
                self.states.drain(..self.states.len() - 1);
            }
            75..90 => drop(self.engine.maintain().expect("no I/O error")),
            90..92 => self.engine.reclaim(),
            92..94 => {
                let scan = self.engine.scan(b"", Bound::Unbounded, ScanOptions::default());
                self.open_scan = Some((scan, self.latest().clone()));
            }
            94..97 => self.check(),
            97 => self.restart(),
            _ => self.crash(),
        }
    }

    fn check(&mut self) {
        let latest = self.states.last().expect("there is an initial state");
        assert_same_rows(
            &collect_rows(self.engine.rows(b"", Bound::Unbounded)),
            latest,
            "all rows",
        );
        let from = format!("row {}", self.rng.random_range(0..60)).into_bytes();
        let after_key = latest.range::<Vec<u8>, _>((Bound::Excluded(&from), Bound::Unbounded));
        let after_key =
            after_key.map(|(key, value)| (key.clone(), value.clone())).collect::<RowMap>();
        assert_same_rows(
            &collect_rows(self.engine.rows(b"", Bound::Excluded(&from))),
            &after_key,
            "rows after a key",
        );
        assert!(
            self.engine.get(&from).expect("no I/O error").as_ref() == latest.get(&from),
            "one row"
        );
        if let Some((scan, unchanged)) = self.open_scan.take() {
            let mut rows = collect_rows(scan);
            rows.retain(|key, _| unchanged.contains_key(key));
            assert_same_rows(&rows, &unchanged, "an earlier scan");
        }
    }

    /// Restarts the process without losing unsynced writes.
    fn restart(&mut self) {
        self.open_scan = None;
        self.reopen();
        assert_eq!(self.engine.lost(), None);
        self.check();
    }

    fn crash(&mut self) {
        self.disk = self.disk.after_crash(self.rng.random());
        self.reopen();
        assert_eq!(self.engine.lost(), None, "no synced batch is missing");
        assert_eq!(self.engine.damage(), [], "a torn write is not damage");
        let actual = collect_rows(self.engine.rows(b"", Bound::Unbounded));
        let number = self.states.iter().rposition(|state| *state == actual);
        let number = number.expect("the content must match the last synced batch or a later one");
        self.states = vec![self.states[number].clone()];
        self.open_scan = None;
    }
}

fn open(disk: &(impl EngineDir + Clone + 'static)) -> Engine {
    let engine = Engine::open(Arc::new(disk.clone()), SMALL).expect("it opens");
    assert_eq!(engine.missing_files(), [""; 0], "a crash must not look like an incomplete copy");
    engine
}

/// Asserts that the rows are equal, and prints the keys and lengths of those that differ.
fn assert_same_rows(actual: &RowMap, expected: &RowMap, description: &str) {
    let summary = |rows: &RowMap, key: &[u8]| {
        rows.get(key).map(|value| (value.len(), value.first().copied()))
    };
    let keys =
        actual.keys().chain(expected.keys()).filter(|key| actual.get(*key) != expected.get(*key));
    let differ: Vec<_> = keys
        .map(|key| (String::from_utf8_lossy(key), summary(actual, key), summary(expected, key)))
        .collect();
    assert!(differ.is_empty(), "{description}: (key, actual, expected) differ: {differ:?}");
}

fn collect_rows<E: std::fmt::Debug>(
    rows: impl Iterator<Item = Result<(Bytes, Bytes), E>>,
) -> RowMap {
    let mut keys = Vec::new();
    let rows = rows.map(|row| row.expect("no I/O error")).map(|(key, value)| {
        keys.push(key.clone());
        (key.to_vec(), value)
    });
    let rows: RowMap = rows.collect();
    assert!(keys.is_sorted() && keys.len() == rows.len(), "keys must be sorted and unique");
    rows
}

#[test]
#[ignore = "slow"]
fn synced_batches_survive_every_crash() {
    let histories =
        std::env::var("ATOLL_HISTORIES").map_or(300, |count| count.parse().expect("a number"));
    for seed in 0..histories {
        let run = std::panic::catch_unwind(|| {
            let mut history = CrashHistory::new(seed);
            (0..600).for_each(|_| history.step());
        });
        assert!(run.is_ok(), "seed {seed}");
    }
}

/// Returns a history whose I/O has started to fail at a random point, and has been repaired since.
fn history_after_io_error(seed: u64) -> CrashHistory {
    let mut history = CrashHistory::new(seed);
    (0..history.rng.random_range(0..200)).for_each(|_| history.step());
    history.engine.sync().expect("no I/O error");
    history.states.drain(..history.states.len() - 1);
    history.disk.fail_after(history.rng.random_range(0..60));
    for _ in 0..200 {
        let (changes, after) = history.batch();
        history.states.push(after); // it may be applied despite an error
        let done = history.engine.apply(changes).and_then(|()| history.engine.sync());
        let Ok(()) = done.and_then(|()| history.engine.maintain().map(drop)) else { break };
        history.states.drain(..history.states.len() - 1);
    }
    history.disk.heal();
    history
}

/// The engine reports the error, stops writing, and has all synced batches after reopening.
#[test]
fn io_error_stops_writes_and_loses_no_synced_batch() {
    for seed in 0..600 {
        let mut history = history_after_io_error(seed);
        assert!(history.engine.apply(vec![RowChange::put("x", "y")]).is_err(), "seed {seed}");
        assert!(history.engine.sync().is_err(), "seed {seed}");
        history.crash();
    }
}

/// A restart does not rely on the page cache, and new directories are durable.
///
/// Regression test: the restart adopted values that a failed sync had left only in the page cache.
#[test]
fn rows_found_by_a_restart_after_a_failed_sync_outlast_the_page_cache() {
    for seed in 0..300 {
        let mut history = history_after_io_error(seed);
        history.open_scan = None;
        history.reopen();
        let found = collect_rows(history.engine.rows(b"", Bound::Unbounded));
        assert!(history.states.contains(&found), "seed {seed}");
        history.states = vec![found];
        history.disk.evict();
        history.check();
        history.crash();
    }
}

#[test]
fn space_of_overwritten_and_removed_rows_is_reclaimed() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    let bytes = || disk.files("").iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
    for number in 0..4000_usize {
        let value = vec![7; 500];
        engine
            .apply(vec![RowChange::put(format!("{}", number % 100), value)])
            .expect("no I/O error");
        while engine.maintain().expect("no I/O error") {}
    }
    assert!(bytes() < 4 * 100 * 500, "{} bytes for 50,000", bytes());
    (0..100).for_each(|row| {
        engine.apply(vec![RowChange::remove(format!("{row}"))]).expect("no I/O error");
    });
    engine.reclaim();
    while engine.maintain().expect("no I/O error") {}
    assert!(bytes() < 3 * SMALL.segment_bytes as usize, "{} bytes for an empty store", bytes());
}
