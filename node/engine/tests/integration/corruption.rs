//! Corruption of every file type, checked against a map: each key reads either exactly right or as
//! reported damage, and the damage is small.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use atoll_engine::{
    Corruption, Engine, EngineMutation, EngineSettings, MemoryFs, SECTOR_BYTES, newest_log,
};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

use crate::rows::{RowAccess as _, RowChange};

const SETTINGS: EngineSettings = EngineSettings {
    memtable_bytes: 6 << 10,
    segment_bytes: 8 << 10,
    memory_bytes: usize::MAX,
    index_cache_bytes: 0,
    has_threads: false,
    filtered_prefix: None,
    mutation: None,
};

const KEYS: usize = 150;
const FILE_TYPES: [&str; 5] = ["index-", "keys-", "log-", "manifest", "table-"];

/// The expected value of every key; `None` if the key is absent.
type ExpectedRows = BTreeMap<Vec<u8>, Option<Bytes>>;

/// An engine, its files and its expected content.
struct TestStore {
    fs: MemoryFs,
    engine: Engine,
    model: ExpectedRows,
    rng: SmallRng,
}

/// Keys have five different first bytes, so that a table has several blocks.
fn key(number: usize) -> Vec<u8> {
    format!("{}/{number:03}", number % 5).into_bytes()
}

fn open(fs: &MemoryFs) -> Engine {
    Engine::open(Arc::new(fs.clone()), SETTINGS).expect("the engine opens despite any damage")
}

fn sector(offset: usize) -> std::ops::Range<usize> {
    let start = offset - offset % SECTOR_BYTES;
    start..start + SECTOR_BYTES
}

/// Returns the files that the engine uses, each with its length without preallocated zeros.
fn files(fs: &MemoryFs) -> Vec<(String, usize)> {
    let files = FILE_TYPES.iter().flat_map(|prefix| fs.files(prefix));
    let used = |bytes: Vec<u8>| bytes.iter().rposition(|byte| *byte != 0).map(|last| last + 1);
    files.filter_map(|(name, bytes)| Some((name, used(bytes)?))).collect()
}

impl TestStore {
    fn empty(seed: u64) -> TestStore {
        let fs = MemoryFs::default();
        let model = (0..KEYS).map(|number| (key(number), None)).collect();
        TestStore { engine: open(&fs), fs, model, rng: SmallRng::seed_from_u64(seed) }
    }

    /// Returns an idle store with several tables, old segments, and unflushed rows in the WAL.
    fn filled(seed: u64) -> TestStore {
        let mut store = TestStore::empty(seed);
        for _ in 0..8 {
            store.write(20);
            store.run_maintenance();
        }
        store.write(3);
        store.run_maintenance();
        store
    }

    /// Opens a corrupted copy of the files, as they are after a power failure of an idle store.
    fn corrupted(&self, faults: &[(&str, Corruption)]) -> TestStore {
        let fs = self.fs.after_crash(0);
        faults.iter().for_each(|(name, fault)| fs.corrupt(name, fault));
        TestStore { engine: open(&fs), fs, model: self.model.clone(), rng: self.rng.clone() }
    }

    /// Shuts the engine down cleanly. Only the files and the model remain usable.
    fn closed(self) -> TestStore {
        drop(self.engine);
        TestStore { engine: open(&MemoryFs::default()), ..self }
    }

    fn reopen(self) -> TestStore {
        drop(self.engine);
        TestStore { engine: open(&self.fs), ..self }
    }

    fn put(&mut self, key: &[u8], value: Option<Bytes>) {
        self.model.insert(key.to_vec(), value.clone());
        self.engine.apply(vec![RowChange { key: key.to_vec(), value }]).expect("writable");
        self.engine.sync().expect("writable");
    }

    /// Applies and syncs random batches. Every value is unique, so a stale one is recognized.
    fn write(&mut self, batches: usize) {
        for _ in 0..batches {
            let mut changes = Vec::new();
            for _ in 0..self.rng.random_range(1..4) {
                let row_key = key(self.rng.random_range(0..KEYS));
                let length = *[8, 64, 256, 257, 600].choose(&mut self.rng).expect("not empty");
                let value: Bytes = (0..length).map(|_| self.rng.random::<u8>()).collect();
                let value = self.rng.random_bool(0.8).then_some(value);
                self.model.insert(row_key.clone(), value.clone());
                changes.push(RowChange { key: row_key, value });
            }
            self.engine.apply(changes).and_then(|()| self.engine.sync()).expect("writable");
        }
    }

    fn run_maintenance(&self) {
        let steps = (0..1000).take_while(|_| self.engine.maintain().expect("no failure")).count();
        assert!(steps < 1000, "maintenance does not end");
    }

    fn verify(&self) {
        while !self.engine.verify(3000).expect("no failure").is_complete {}
    }

    /// Compares every read and a full scan with the model. Returns the keys that read as damaged.
    fn check(&self) -> BTreeSet<Vec<u8>> {
        let (mut scanned, mut reported) = (Vec::new(), Vec::new());
        for row in self.engine.rows(b"", Bound::Unbounded) {
            match row {
                Ok((key, value)) => scanned.push((key.to_vec(), value)),
                Err(error) => reported.push(error.damage().expect("only damage").clone()),
            }
        }
        let (mut readable, mut damaged) = (Vec::new(), BTreeSet::new());
        for (key, expected) in &self.model {
            let name = key.escape_ascii();
            match self.engine.get(key) {
                Ok(value) => {
                    assert!(value == *expected, "{name} is silently wrong");
                    readable.extend(value.map(|value| (key.clone(), value)));
                }
                Err(error) => {
                    let damage = error.damage().expect("only damage");
                    assert!(damage.covers(key), "{name} is outside {damage:?}");
                    assert!(self.engine.damage().contains(damage), "{damage:?} is not listed");
                    assert!(reported.contains(damage), "the scan does not report {damage:?}");
                    damaged.insert(key.clone());
                }
            }
        }
        // If an index page is lost too, a scan can locate a hole more precisely than a lookup.
        scanned.retain(|(key, value)| {
            !damaged.contains(key) || self.model[key].as_ref() != Some(value)
        });
        assert!(scanned == readable, "the scan and the reads disagree");
        damaged
    }

    /// Resolves all damage, and takes what the damaged keys then hold as the expected content.
    fn resolve(&mut self) {
        let damaged = self.check();
        // An older version that becomes visible may be damaged, too.
        for _ in 0..10 {
            let ids: Vec<u64> = self.engine.damage().iter().map(|damage| damage.id).collect();
            self.engine.resolve_damage(&ids).expect("writable");
            assert!(self.engine.damage().iter().all(|damage| !ids.contains(&damage.id)));
            self.engine.rows(b"", Bound::Unbounded).for_each(drop);
            if self.engine.damage().is_empty() {
                break;
            }
        }
        for key in damaged {
            let value = self.engine.get(&key).expect("resolved");
            self.model.insert(key, value);
        }
    }

    fn newest(&self, prefix: &str) -> String {
        let files = files(&self.fs).into_iter().map(|(name, _)| name);
        files.filter(|name| name.starts_with(prefix)).max().expect("such a file exists")
    }

    /// Returns the file and the offset of a key's long value.
    fn locate(&self, key: &[u8]) -> (String, usize) {
        let value = self.model[key].as_ref().expect("present");
        let find = |(name, bytes): (String, Vec<u8>)| {
            Some((name, bytes.windows(value.len()).rposition(|window| window == value)?))
        };
        self.fs.files("log-").into_iter().rev().find_map(find).expect("a long value")
    }
}

/// Runs a check, and adds a description to its failure.
fn with_description(description: impl std::fmt::Debug, check: impl FnOnce()) {
    assert!(catch_unwind(AssertUnwindSafe(check)).is_ok(), "{description:?}");
}

/// A corrupt file affects only the rows concerned.
#[test]
fn flipped_bit_costs_at_most_one_value() {
    let store = TestStore::filled(1);
    let mut damaged_rows = 0;
    for prefix in FILE_TYPES {
        assert!(files(&store.fs).iter().any(|(name, _)| name.starts_with(prefix)), "{prefix}");
    }
    for (name, length) in files(&store.fs) {
        // The step is prime, so that it hits all fields of the records.
        for offset in (0..length).step_by(if length > 4000 { 97 } else { 23 }).chain([length - 1]) {
            let fault = (&name[..], Corruption::FlipBit { offset, bit: offset as u32 % 8 });
            with_description(&fault, || {
                let copy = store.corrupted(std::slice::from_ref(&fault));
                let damaged = copy.check().len();
                assert!(damaged <= usize::from(name.starts_with("log-")), "{damaged} rows");
                assert_eq!(copy.engine.lost(), None);
                damaged_rows += damaged;
            });
        }
    }
    assert!(damaged_rows > 20, "only {damaged_rows} faults hit a live value");
}

/// A corrupt file affects only the rows concerned.
#[test]
fn bad_sector_costs_only_the_rows_in_it() {
    let store = TestStore::filled(2).closed();
    for (name, length) in files(&store.fs) {
        let rows_max = match &name[..4] {
            "log-" => SECTOR_BYTES / 257 + 2,
            "tabl" => KEYS * 3 / 5, // a sector can touch several small blocks
            _ => 0,
        };
        for offset in (0..length).step_by(SECTOR_BYTES) {
            let (zero, garbage) =
                (Corruption::Zero(sector(offset)), Corruption::Garbage(sector(offset)));
            for fault in [zero, garbage, Corruption::BadSector(offset)] {
                with_description((&name, &fault), || {
                    let copy = store.corrupted(&[(&name, fault.clone())]);
                    let damaged = copy.check().len();
                    assert!(damaged <= rows_max, "{damaged} rows");
                    assert_eq!(copy.engine.lost(), None);
                });
            }
        }
    }
}

#[test]
fn truncated_or_missing_file_costs_only_its_own_rows() {
    let store = TestStore::filled(3).closed();
    for (name, length) in files(&store.fs) {
        let cuts = [0, length / 3, length - 1].map(Corruption::Truncate);
        for fault in cuts.into_iter().chain([Corruption::Remove]) {
            with_description((&name, &fault), || {
                let copy = store.corrupted(&[(&name, fault.clone())]);
                let damaged = copy.check();
                assert_eq!(copy.engine.lost(), None);
                let bytes = &store.fs.files(&name)[0].1;
                let contains = |part: &[u8]| bytes.windows(part.len()).any(|window| window == part);
                if name.starts_with("log-") {
                    assert!(
                        damaged.iter().all(|key| store.model[key].as_deref().is_some_and(contains))
                    );
                } else if name.starts_with("table-") {
                    let values = damaged.iter().filter_map(|key| store.model[key].as_ref());
                    let others = values.filter(|value| !contains(&value[..8])).count();
                    assert!(others <= 3, "{others} false positives of the filter");
                } else {
                    assert!(damaged.is_empty());
                }
            });
        }
    }
}

/// A corrupt file affects only the rows concerned.
#[test]
fn many_faults_never_become_silent_during_further_use() {
    let histories =
        std::env::var("ATOLL_HISTORIES").map_or(150, |count| count.parse().expect("a number"));
    for seed in 0..histories {
        with_description(format_args!("seed {seed}"), || {
            let mut store = TestStore::filled(seed);
            for _ in 0..3 {
                store = store.reopen();
                store.write(5);
                store.run_maintenance();
                // If both files of the newest segment are truncated, only the caller can detect it.
                let spared = store.newest(["keys-", "log-"][seed as usize % 2]);
                let fs = store.fs.after_crash(seed);
                for _ in 0..store.rng.random_range(1..8) {
                    let files = files(&fs);
                    let (name, length) = files.choose(&mut store.rng).expect("some are left");
                    let offset = store.rng.random_range(0..*length);
                    let fault = match store.rng.random_range(0..6) {
                        _ if *name == spared => continue,
                        0 => Corruption::FlipBit { offset, bit: 3 },
                        1 => Corruption::Zero(sector(offset)),
                        2 => Corruption::Garbage(sector(offset)),
                        3 => Corruption::BadSector(offset),
                        4 => Corruption::Truncate(offset),
                        _ => Corruption::Remove,
                    };
                    fs.corrupt(name, &fault);
                }
                store = TestStore { engine: open(&fs), fs, ..store };
                for _ in 0..10 {
                    match store.rng.random_range(0..8) {
                        0 | 1 => store.write(20),
                        2 => store.run_maintenance(),
                        3 => store.engine.reclaim(),
                        4 => store.verify(),
                        5 => store = store.reopen(),
                        6 => store = store.corrupted(&[]),
                        _ => drop(store.check()),
                    }
                }
                store.resolve();
                store.engine.reclaim();
                store.run_maintenance();
                store = store.reopen();
                assert_eq!(store.check(), BTreeSet::new());
                assert!(store.fs.files("damaged-").len() <= 4);
            }
        });
    }
}

#[test]
fn flipped_bit_in_the_last_synced_batch_is_not_a_torn_write() {
    let mut store = TestStore::empty(0);
    store.put(&key(0), Some(vec![1; 300].into()));
    store.put(&key(0), Some(vec![2; 300].into()));
    // The power fails before the engine has recorded anywhere that the last batch is synced.
    let log = newest_log(&store.fs).expect("readable").expect("not empty");
    for offset in 0..log.bytes.end as usize {
        let copy = store.corrupted(&[(&log.name, Corruption::FlipBit { offset, bit: 5 })]);
        assert_eq!(copy.check(), BTreeSet::new(), "offset {offset}");
    }
    // After an idle moment or a clean shutdown, any fault is recognized.
    let (name, offset) = store.locate(&key(0));
    let fault = [(&name[..], Corruption::Zero(offset - 90..offset + 300))];
    store.run_maintenance();
    assert_eq!(store.corrupted(&fault).check(), [key(0)].into());
    store.put(&key(1), Some(vec![3; 300].into()));
    let (_, offset) = store.locate(&key(1));
    let store = store.closed();
    let copy = store.corrupted(&[(&name, Corruption::Zero(offset - 90..offset + 300))]);
    assert_eq!(copy.check(), [key(1)].into());
}

#[test]
fn unreadable_end_of_the_log_is_reported_after_a_crash() {
    let mut store = TestStore::empty(0);
    store.put(&key(0), Some(vec![1; 300].into()));
    let copy = store.corrupted(&[(&store.newest("log-"), Corruption::BadSector(0))]);
    assert!(copy.engine.lost().is_some() && copy.check().contains(&key(0)));
}

#[test]
fn gap_in_the_log_hides_older_rows_until_resolved_and_keeps_the_file() {
    let mut store = TestStore::empty(0);
    for (number, byte) in [(0, 1), (0, 2), (1, 3)] {
        store.put(&key(number), Some(vec![byte; 300].into()));
    }
    let (name, offset) = store.locate(&key(0));
    // The copy of the keys has not been written yet.
    let mut store = store.corrupted(&[(&name, Corruption::Zero(offset - 90..offset))]);
    let original = store.fs.files(&name).remove(0).1;
    for _ in 0..3 {
        assert!(store.engine.lost().is_some_and(|lost| lost.contains("batches 2 to 2")));
        let damaged = store.check();
        assert!(damaged.len() == KEYS - 1 && !damaged.contains(&key(1)));
        store.engine.reclaim();
        store.run_maintenance();
        store = store.reopen();
    }
    store.resolve();
    assert_eq!(store.model[&key(0)], Some(vec![1; 300].into()));
    store = store.reopen();
    assert!(store.engine.lost().is_some(), "the loss is reported until the caller writes");
    store.write(200);
    store.engine.reclaim();
    store.run_maintenance();
    store = store.reopen();
    assert_eq!((store.engine.lost(), store.check()), (None, BTreeSet::new()));
    assert_eq!(store.fs.files("unreplayed-log-"), [(format!("unreplayed-{name}"), original)]);
}

#[test]
fn store_without_manifests_is_rebuilt_and_reported() {
    let store = TestStore::filled(4);
    let mut copy = store
        .corrupted(&[("manifest", Corruption::Remove), ("manifest-copy", Corruption::Truncate(9))]);
    assert!(copy.engine.lost().is_some_and(|lost| lost.contains("manifest")));
    assert_eq!(copy.check().len(), KEYS);
    copy.resolve();
    assert!(copy.model == store.model, "the rows are intact");
}

#[test]
fn table_without_index_is_rebuilt_from_its_blocks() {
    let store = TestStore::filled(5);
    let (table, index) = (store.newest("table-"), store.newest("index-"));
    let cut = Corruption::Truncate(store.fs.files(&table)[0].1.len() - 1);
    let copy = store.corrupted(&[(&table, cut), (&index, Corruption::Remove)]);
    assert_eq!((copy.engine.lost(), copy.check()), (None, BTreeSet::new()));
    let copy = store.corrupted(&[(&table, Corruption::Remove), (&index, Corruption::Remove)]);
    assert!(copy.engine.lost().is_some() && !copy.check().is_empty());
}

#[test]
fn verification_repairs_each_redundant_copy_before_the_other_one_fails() {
    for (first, second) in [("manifest-copy", "manifest"), ("index-", "table-"), ("keys-", "log-")]
    {
        let store = TestStore::filled(6);
        let name = store.newest(first);
        store.fs.corrupt(&name, &Corruption::Garbage(0..1 << 20));
        store.verify();
        if first == "keys-" {
            store.run_maintenance(); // the repair is a flush
        }
        let other = name.replace(first, second);
        let copy = store.corrupted(&[(&other, Corruption::Zero(0..1 << 20))]);
        assert_eq!(copy.engine.lost(), None, "{name}");
        copy.check();
    }
}

#[test]
fn verification_finds_latent_damage_within_its_budget() {
    let mut store = TestStore::filled(7);
    store.put(&key(0), Some(vec![9; 300].into()));
    let (log, offset) = store.locate(&key(0));
    store.fs.corrupt(&log, &Corruption::FlipBit { offset, bit: 0 });
    let table = store.newest("table-");
    store.fs.corrupt(&table, &Corruption::Zero(0..20));
    assert_eq!((store.engine.damage_count(), store.engine.damage()), (0, Vec::new()));
    let mut calls = 1;
    while let Ok(step) = store.engine.verify(1000)
        && !step.is_complete
    {
        assert!(step.bytes < 4000, "{step:?}");
        calls += 1;
    }
    let damage = store.engine.damage();
    assert!(calls > 10 && damage.len() == 2 && store.engine.damage_count() == 2, "{damage:?}");
    store.run_maintenance();
    store = store.reopen();
    assert_eq!(store.engine.damage(), damage, "reports survive a restart");
    assert!(store.check().contains(&key(0)));
    // The hole keeps the segment alive, because it hides some of its rows.
    store.engine.resolve_damage(&[damage[0].id]).expect("writable");
    store.engine.reclaim();
    store.run_maintenance();
    assert!(store.engine.get(&key(0)).is_err(), "garbage collection preserves the damage");
    assert_eq!(store.fs.files(&format!("damaged-{log}")).len(), 1);
}

#[test]
fn verification_pass_ends_although_writes_are_faster() {
    let mut store = TestStore::filled(10);
    let is_complete = (0..300).any(|_| {
        store.write(10);
        store.engine.verify(1000).expect("no failure").is_complete
    });
    assert!(is_complete);
}

#[test]
fn corrupt_block_is_rewritten_from_the_cache() {
    let mut store = TestStore::empty(0);
    store.put(&key(0), Some("cached".into()));
    store = store.reopen();
    store.check();
    store.fs.corrupt(&store.newest("table-"), &Corruption::Zero(0..20));
    store.verify();
    assert_eq!(store.reopen().check(), BTreeSet::new());
}

#[test]
fn compaction_continues_past_a_hole_and_an_open_scan_keeps_reporting_it() {
    let store = TestStore::filled(8);
    let mut store = store.corrupted(&[(&store.newest("table-"), Corruption::Zero(0..20))]);
    let damaged = store.check();
    assert!(!damaged.is_empty() && damaged.len() < KEYS / 5, "{}", damaged.len());
    let mut scan = store.engine.scan(b"", Bound::Unbounded, Default::default());
    for _ in 0..100 {
        store.write(20);
        store.run_maintenance();
    }
    let (tables, segments) = (store.engine.stats().tables_per_lookup, store.fs.files("log-").len());
    assert!(tables <= 14 && segments < 20, "{tables} tables, {segments} segments");
    store.resolve();
    store.run_maintenance();
    assert_eq!(store.fs.files("damaged-table-").len(), 1);
    assert!(scan.any(|row| row.is_err()));
}

#[test]
fn check_detects_each_mutation() {
    let mut store = TestStore::filled(9);
    store.put(&key(5), Some("in the first block of the newest table".into()));
    store = store.reopen();
    store.put(&key(0), Some(vec![9; 300].into()));
    store.put(&key(1), Some(vec![8; 300].into()));
    let (log, offset) = store.locate(&key(0));
    for (mutation, name, fault) in [
        (EngineMutation::StopReplayAtDamage, log, Corruption::FlipBit { offset, bit: 0 }),
        (EngineMutation::HideDamagedBlock, store.newest("table-"), Corruption::Zero(0..20)),
    ] {
        store.corrupted(&[(&name, fault.clone())]).check();
        let fs = store.fs.copy();
        fs.corrupt(&name, &fault);
        let settings = EngineSettings { mutation: Some(mutation), ..SETTINGS };
        let engine = Engine::open(Arc::new(fs.clone()), settings).expect("it opens");
        let mutated = TestStore { fs, engine, model: store.model.clone(), rng: store.rng.clone() };
        assert!(catch_unwind(AssertUnwindSafe(|| mutated.check())).is_err(), "{mutation:?}");
    }
}

#[test]
fn missing_table_or_segment_is_named_by_the_first_opening() {
    let store = TestStore::filled(1).reopen().closed();
    for (name, _) in files(&store.fs) {
        let fs = store.fs.after_crash(0);
        atoll_engine::EngineDir::remove(&fs, &name).expect("the file exists");
        let has_rows = name.starts_with("table-") || name.starts_with("log-");
        assert_eq!(open(&fs).missing_files(), Vec::from_iter(has_rows.then(|| name.clone())));
        assert_eq!(open(&fs).missing_files(), [""; 0], "{name}");
    }
}
