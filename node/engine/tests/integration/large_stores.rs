//! The costs of a store with many key ranges, at a thousandth of the default sizes: tables per
//! lookup, file sizes, disk space, and the bytes that lookups, scans and reclaiming read or write.

use std::{
    collections::BTreeMap,
    io,
    ops::{Bound, Range},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use atoll_engine::{
    Corruption, Engine, EngineDir, EngineFile, EngineSettings, FilteredPrefix, HEAD_BYTES,
    MemoryFs, ScanOptions,
};
use bytes::Bytes;
use parking_lot::RwLock;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    cached_disk::CachedDisk,
    rows::{RowAccess as _, RowChange},
};

const SETTINGS: EngineSettings = EngineSettings {
    memtable_bytes: 8 << 10,
    segment_bytes: 64 << 10,
    filtered_prefix: Some(FilteredPrefix { first_byte: 0, bytes: 19, delimiter: [0, 1] }),
    memory_bytes: usize::MAX,
    index_cache_bytes: 1 << 20,
    has_threads: false,
    mutation: None,
};

fn open(fs: &MemoryFs, settings: EngineSettings) -> Engine {
    Engine::open(Arc::new(fs.clone()), settings).expect("the engine opens")
}

/// Returns the keys of a record and of its digest as the node builds them, with 16 partitions.
fn keys(bucket: u8, number: u32) -> [Vec<u8>; 2] {
    let name = [&[bucket; 16][..], format!("bench:{number:010}").as_bytes()].concat();
    let token = xxh3_64(&name).to_be_bytes();
    let partition = [0, token[0] / 16];
    [[&[0], &partition[..], &name].concat(), [&[3], &partition[..], &token, &name].concat()]
}

/// Writes records of a size, or deletes them, and lets maintenance finish after each.
fn write(engine: &Engine, numbers: impl Iterator<Item = u32>, bytes: Option<usize>) {
    for number in numbers {
        let values = [bytes, bytes.and(Some(17))].map(|size| Some(vec![7; size?].into()));
        let rows = keys(1, number).into_iter().zip(values);
        engine
            .apply(rows.map(|(key, value)| RowChange { key, value }).collect())
            .expect("writable");
        if number % 16 == 0 {
            settle(engine);
        }
    }
    settle(engine);
}

fn settle(engine: &Engine) {
    let steps = (0..10_000).take_while(|_| engine.maintain().expect("no failure")).count();
    assert!(steps < 10_000, "maintenance does not end");
}

fn filled(numbers: Range<u32>, bytes: usize) -> (MemoryFs, Engine) {
    let fs = MemoryFs::default();
    let engine = open(&fs, SETTINGS);
    write(&engine, numbers, Some(bytes));
    (fs, engine)
}

fn bytes_read(fs: &MemoryFs, action: impl FnOnce()) -> u64 {
    let before = fs.bytes_read();
    action();
    fs.bytes_read() - before
}

#[test]
fn full_ingest_keeps_lookups_and_files_small() {
    for has_threads in [true, false] {
        let fs = MemoryFs::default();
        let engine = open(&fs, EngineSettings { has_threads, ..SETTINGS });
        for number in 0..12_000 {
            let [record, digest] = keys(1, number);
            let rows =
                vec![RowChange::put(record, vec![7; 175]), RowChange::put(digest, vec![7; 17])];
            engine.apply(rows).expect("writable");
            assert!(engine.stats().tables_per_lookup <= 20, "after {number} keys");
        }
        let largest = fs.files("").iter().map(|(_, bytes)| bytes.len() as u64).max();
        assert!(largest < Some(4 * SETTINGS.segment_bytes), "{largest:?}");
        assert_eq!(engine.rows(b"", Bound::Unbounded).flatten().count(), 24_000);
    }
}

#[test]
fn small_keys_cost_little_space_and_few_reads() {
    const KEYS: u32 = 12_000;
    let (fs, engine) = filled(0..KEYS, 175);
    engine.reclaim();
    settle(&engine);
    assert!(fs.bytes() < 280 * u64::from(KEYS), "{} bytes per key", fs.bytes() / u64::from(KEYS));
    let new_keys = (KEYS..2 * KEYS).flat_map(|number| keys(1, number));
    let read = bytes_read(&fs, || new_keys.for_each(|key| assert_eq!(engine.get(&key), Ok(None))));
    assert!(read < 4096 * u64::from(KEYS) / 10, "new keys read {read} bytes");

    // A bucket with ten keys is listed and dropped.
    let tiny = || (0..10).flat_map(|number| keys(2, number));
    engine.apply(tiny().map(|key| RowChange::put(key, "v")).collect()).expect("writable");
    engine.reclaim();
    settle(&engine);
    let list = |partition| {
        engine.rows(&[&[0, 0, partition][..], &[2; 16]].concat(), Bound::Unbounded).count()
    };
    let read = bytes_read(&fs, || assert_eq!((0..16).map(list).sum::<usize>(), 10));
    assert!(read < 16 << 10, "the listing read {read} bytes");
    let before = fs.files("table-");
    engine.apply(tiny().map(RowChange::remove).collect()).expect("writable");
    engine.reclaim();
    settle(&engine);
    let new = fs.files("table-").into_iter().filter(|file| !before.contains(file));
    let written: usize = new.map(|(_, bytes)| bytes.len()).sum();
    assert!(written < 16 << 10, "the drop wrote {written} bytes");
}

#[test]
fn random_overwrites_use_at_most_half_as_much_space_again() {
    const KEYS: u32 = 3000;
    let (fs, engine) = filled(0..KEYS, 1250);
    let (before, mut rng) = (fs.bytes(), SmallRng::seed_from_u64(1));
    assert!(before < 1590 * u64::from(KEYS), "{} bytes per key", before / u64::from(KEYS));
    for _ in 0..KEYS / 5 {
        write(&engine, (0..10).map(|_| rng.random_range(0..KEYS)), Some(1250));
        assert!(2 * fs.bytes() <= 3 * before, "{} bytes, {before} before", fs.bytes());
    }
}

/// The deletions are too few to fill a memtable or to start a merge of tiers.
#[test]
fn idle_engine_returns_the_space_of_deleted_rows() {
    let stores = [(40, 100_000), (4000, 175)].map(|(count, bytes)| {
        let (fs, engine) = filled(0..count, bytes);
        drop(engine);
        let settings = EngineSettings { has_threads: true, memtable_bytes: 8 << 20, ..SETTINGS };
        let (engine, before) = (open(&fs, settings), fs.bytes());
        let deleted = (1..count).flat_map(|number| keys(1, number));
        engine.apply(deleted.map(RowChange::remove).collect()).expect("writable");
        (fs, engine, before)
    });
    let deadline = Instant::now() + Duration::from_secs(120);
    for (fs, engine, before) in stores {
        while fs.bytes() > before / 10 {
            assert!(Instant::now() < deadline, "{} of {before} bytes are left", fs.bytes());
            thread::sleep(Duration::from_millis(50));
        }
        assert_eq!(engine.rows(b"", Bound::Unbounded).flatten().count(), 2);
    }
}

#[test]
fn scans_that_pass_many_deletions_cause_their_compaction() {
    let fs = MemoryFs::default();
    let engine = open(&fs, EngineSettings { segment_bytes: 64 << 20, ..SETTINGS });
    let key = |number: u32| number.to_be_bytes();
    let put = |number| RowChange::put(key(number), vec![7; if number < 100 { 1 } else { 200 }]);
    for batch in
        [(0..500).map(put).collect(), (0..100).map(|n| RowChange::remove(key(n))).collect()]
    {
        engine.apply(batch).expect("writable");
        settle(&engine);
    }
    let options = ScanOptions { examined_max: Some(20), ..ScanOptions::default() };
    assert_eq!(engine.scan(b"", Bound::Unbounded, options).count(), 0);
    (0..10).for_each(|_| drop(engine.rows(b"", Bound::Unbounded).next()));
    settle(&engine);
    assert_eq!(engine.scan(b"", Bound::Unbounded, options).count(), 20);
}

#[test]
fn scan_of_heads_does_not_read_separated_values() {
    let (fs, engine) = filled(0..100, 1250);
    engine.reclaim();
    settle(&engine);
    fs.files("log-").iter().for_each(|(name, _)| fs.corrupt(name, &Corruption::Truncate(0)));
    let rows =
        engine.scan(b"", Bound::Unbounded, ScanOptions { heads_only: true, ..Default::default() });
    let values: Vec<Bytes> = rows.map(|row| row.expect("intact tables").1).collect();
    assert_eq!(values, [vec![vec![7; HEAD_BYTES]; 100], vec![vec![7; 17]; 100]].concat());
}

/// Keys have long common stretches, and bytes at which prefixes and their successors wrap around.
/// Half of the histories have a corrupt block, whose keys may be missing from a scan.
#[test]
fn paged_scans_in_both_directions_agree_with_lookups() {
    for seed in 0..8 {
        let (fs, mut rng) = (MemoryFs::default(), SmallRng::seed_from_u64(seed));
        let filtered_prefix = Some(FilteredPrefix { first_byte: 1, bytes: 2, delimiter: [0, 1] });
        let settings = EngineSettings { segment_bytes: 4 << 10, filtered_prefix, ..SETTINGS };
        let (mut engine, mut model) = (open(&fs, settings), BTreeMap::new());
        let random_key = |rng: &mut SmallRng, parts| {
            let choices: [&[u8]; 5] = [&[0], &[1], &[255], &[1; 9], &[2; 70]];
            let parts = 0..rng.random_range(0..parts);
            parts.flat_map(|_| choices[rng.random_range(0..5)]).copied().collect::<Vec<u8>>()
        };
        for number in 0..2000_u32 {
            let value = number.to_be_bytes().repeat(rng.random_range(1..80));
            let (key, value) =
                (random_key(&mut rng, 7), rng.random_bool(0.7).then(|| value.into()));
            model.insert(key.clone(), value.clone());
            engine.apply(vec![RowChange { key, value }]).expect("writable");
            if number % 10 == 0 {
                engine.maintain().expect("no failure");
            }
            if number == 1800 && seed % 2 == 1 {
                drop(engine);
                let tables = fs.files("table-");
                let (name, _) = &tables[rng.random_range(0..tables.len())];
                fs.corrupt(name, &Corruption::Garbage(0..600));
                engine = open(&fs, settings);
            }
        }
        for _ in 0..60 {
            let (prefix, is_reverse) = (random_key(&mut rng, 6), rng.random());
            let examined_max = Some(rng.random_range(1..60));
            let options = ScanOptions {
                is_reverse,
                examined_max,
                heads_only: false,
                cached_only: seed % 4 == 0,
            };
            let (mut rows, mut damage, mut from) = (Vec::new(), Vec::new(), None::<Bytes>);
            loop {
                let bound = from.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let mut page = engine.scan(&prefix, bound, options);
                page.by_ref().for_each(|row| match row {
                    Ok(row) => rows.push(row),
                    Err(error) => damage.extend(error.damage().cloned()),
                });
                let Some(position) = page.stopped_at() else { break };
                from = Some(position.clone());
            }
            let mut expected = Vec::new();
            for (key, value) in model.iter().filter(|(key, _)| key.starts_with(&prefix)) {
                match engine.get(key) {
                    Ok(actual) => {
                        assert_eq!(actual, *value, "seed {seed}");
                        expected.extend(actual.map(|value| (Bytes::from(key.clone()), value)));
                    }
                    Err(_) => assert!(damage.iter().any(|hole| hole.covers(key)), "seed {seed}"),
                }
            }
            if is_reverse {
                expected.reverse();
            }
            assert!(rows == expected, "seed {seed}, prefix {prefix:?}, {options:?}");
        }
    }
}

/// A disk on which no table is cached, and on which collection cannot read tables while `gate` is
/// locked.
#[derive(Clone, Default)]
struct SlowDisk {
    fs: MemoryFs,
    gate: Arc<RwLock<()>>,
    waiting_reads: Arc<AtomicUsize>,
}

struct SlowTable(Arc<dyn EngineFile>, SlowDisk);

impl EngineDir for SlowDisk {
    fn create(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        let file = self.fs.create(name)?;
        Ok(if name.starts_with("table-") { Arc::new(SlowTable(file, self.clone())) } else { file })
    }

    fn file_names(&self) -> io::Result<Vec<String>> {
        self.fs.file_names()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        self.fs.open(name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.fs.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.fs.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.fs.sync()
    }
}

impl EngineFile for SlowTable {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if matches!(thread::current().name(), None | Some("atoll-collect")) {
            self.1.waiting_reads.fetch_add(1, SeqCst);
            drop(self.1.gate.read());
            self.1.waiting_reads.fetch_sub(1, SeqCst);
        }
        self.0.read_at(buffer, offset)
    }

    fn read_cached_at(&self, _: &mut [u8], _: u64) -> bool {
        false
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_at(bytes, offset)
    }

    fn bytes(&self) -> io::Result<u64> {
        self.0.bytes()
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync()
    }
}

/// Collection may read only when the writer has stopped making progress, which is the slowest disk
/// that there can be. A slow machine opens the gate more often, and cannot make the test fail.
#[test]
fn overwrites_wait_for_a_slow_collection_that_reads_concurrently() {
    const KEYS: u32 = 3000;
    let disk = SlowDisk::default();
    let settings = EngineSettings { has_threads: true, memory_bytes: 64 << 10, ..SETTINGS };
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("the engine opens");
    let (written, mut rng) = (AtomicUsize::new(0), SmallRng::seed_from_u64(1));
    let put = |number| {
        let [record, _] = keys(1, number);
        engine.apply(vec![RowChange::put(record, vec![7; 400])]).expect("writable");
        written.fetch_add(1, SeqCst);
    };
    (0..KEYS).for_each(put);
    let (before, mut peak, mut concurrent_reads) = (disk.fs.bytes(), 0, 0);
    thread::scope(|scope| {
        let writer = scope.spawn(|| (0..3 * KEYS).for_each(|_| put(rng.random_range(0..KEYS))));
        while !writer.is_finished() {
            let (closed, mut seen) = (disk.gate.write(), 0);
            while std::mem::replace(&mut seen, written.load(SeqCst)) < seen {
                thread::sleep(Duration::from_millis(5));
            }
            peak = peak.max(disk.fs.bytes());
            concurrent_reads = concurrent_reads.max(disk.waiting_reads.load(SeqCst));
            drop(closed);
            thread::sleep(Duration::from_micros(100));
        }
    });
    assert!(2 * peak < 5 * before, "{peak} bytes, {before} before");
    assert!(concurrent_reads > 1);
    assert_eq!(engine.rows(b"", Bound::Unbounded).flatten().count(), KEYS as usize);
}

/// Returns a store whose only table has about ten pages of keys and ten of its filter.
fn with_large_table(index_cache_bytes: usize) -> (MemoryFs, EngineSettings) {
    let (fs, has_threads) = (MemoryFs::default(), false);
    let settings = EngineSettings { index_cache_bytes, has_threads, ..EngineSettings::default() };
    let rows =
        (0..24_000_u32).map(|number| RowChange::put((2 * number).to_be_bytes(), vec![7; 100]));
    open(&fs, settings).apply(rows.collect()).expect("writable");
    drop(open(&fs, settings));
    (fs, settings)
}

fn check_large_table(engine: &Engine) {
    for number in (0..48_000_u32).step_by(97) {
        let key = number.to_be_bytes();
        assert_eq!(engine.get(&key).map(|value| value.is_some()), Ok(number % 2 == 0));
        for (is_reverse, expected) in [(false, number.next_multiple_of(2)), (true, number / 2 * 2)]
        {
            let options = ScanOptions { is_reverse, ..ScanOptions::default() };
            let first = engine.scan(b"", Bound::Included(&key), options).next().expect("a row");
            assert_eq!(first.expect("intact").0, expected.to_be_bytes()[..]);
        }
    }
}

#[test]
fn indexes_are_loaded_on_demand_within_their_memory() {
    const CACHE_BYTES: u64 = 16 << 10;
    let (fs, settings) = with_large_table(CACHE_BYTES as usize);
    let engine = open(&fs, settings);
    assert_eq!(engine.stats().cached_index_bytes, 0, "the start needs no page");
    check_large_table(&engine);
    let stats = engine.stats();
    assert!(stats.index_bytes > 2 * CACHE_BYTES, "{stats:?}");
    assert!((1..=CACHE_BYTES).contains(&stats.cached_index_bytes), "{stats:?}");
    assert_eq!(engine.count(b"", None), 24_000);
}

#[test]
fn index_pages_that_are_corrupt_in_both_files_lose_no_row() {
    let (fs, settings) = with_large_table(1 << 20);
    let [(table, rows), (index, trailer)] = ["table-", "index-"].map(|it| fs.files(it).remove(0));
    let start = rows.len() - trailer.len();
    fs.corrupt(&table, &Corruption::Zero(start + 1000..start + 20_000));
    fs.corrupt(&index, &Corruption::Zero(2000..30_000));
    let engine = open(&fs, settings);
    check_large_table(&engine);
    settle(&engine);
    assert!(engine.damage().is_empty() && fs.files(&table).is_empty(), "the table is replaced");
    check_large_table(&engine);
}

#[test]
fn cached_scan_ends_where_it_would_wait_for_the_disk() {
    let disk = CachedDisk::default();
    let engine = Engine::open(Arc::new(disk.clone()), SETTINGS).expect("the engine opens");
    write(&engine, 0..300, Some(400));
    let scan = |cached_only| {
        let options = ScanOptions { cached_only, ..ScanOptions::default() };
        let mut rows = engine.scan(b"", Bound::Unbounded, options);
        (rows.by_ref().flatten().count(), rows.would_block())
    };
    disk.evict();
    assert_eq!([scan(true), scan(false), scan(true)], [(0, true), (600, false), (600, false)]);
}

#[test]
fn scan_of_a_missing_delimited_prefix_reads_no_block() {
    let (fs, engine) = filled(0..0, 0);
    let row = |number, sort_key: &[u8]| [&keys(1, number)[0][..], &[0, 1], sort_key].concat();
    engine
        .apply((0..500).map(|it| RowChange::put(row(it, b"a"), "v")).collect())
        .expect("writable");
    settle(&engine);
    let count = |number| engine.rows(&row(number, b""), Bound::Unbounded).count();
    assert_eq!((0..500).map(count).sum::<usize>(), 500);
    let read = bytes_read(&fs, || assert_eq!((500..1000).map(count).sum::<usize>(), 0));
    assert!(read < 32 << 10, "{read} bytes");
}
