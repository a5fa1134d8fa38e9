//! Regression tests for bugs found in code review.

use std::{ops::Bound, sync::Arc};

use atoll_engine::{Corruption, Engine, EngineSettings, MemoryFs, newest_log};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use crate::cached_disk::CachedDisk;
use crate::crashes::{collect_rows, open};
use crate::rows::{RowAccess as _, RowChange};

fn run_maintenance(engine: &Engine) {
    let steps = (0..10_000).take_while(|_| engine.maintain().expect("no I/O error")).count();
    assert!(steps < 10_000, "maintenance does not end");
}

/// A memtable's size counts only new keys. With twenty rows it never filled up, so it was never
/// flushed and no segment was reclaimed.
#[test]
fn overwriting_a_few_rows_uses_bounded_space() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    for number in 0..4000 {
        let row = RowChange::put(format!("{}", number % 20), vec![7; 500]);
        engine.apply(vec![row]).expect("no I/O error");
        run_maintenance(&engine);
    }
    assert!(disk.bytes() < 100_000, "{} bytes for 10,000", disk.bytes());
}

/// Segment usage once excluded keys, so short values with long keys looked like garbage and were
/// relocated endlessly.
#[test]
fn maintenance_ends_with_long_keys_and_short_values() {
    for (key_len, value_len) in [(400, 270), (40, 200), (1, 257)] {
        let disk = MemoryFs::default();
        let engine = open(&disk);
        for number in 0..1000 {
            let row = RowChange::put(format!("{number:0key_len$}"), vec![7; value_len]);
            engine.apply(vec![row]).expect("no I/O error");
        }
        run_maintenance(&engine);
        engine.reclaim();
        run_maintenance(&engine);
        assert_eq!(collect_rows(engine.rows(b"", Bound::Unbounded)).len(), 1000);
    }
}

/// Each opening once created a new WAL segment and kept the previous one.
#[test]
fn reopening_does_not_accumulate_wal_segments() {
    let disk = MemoryFs::default();
    open(&disk).apply(vec![RowChange::put("a", "b")]).expect("no I/O error");
    (0..100).for_each(|_| run_maintenance(&open(&disk)));
    assert!(disk.files("log-").len() < 4, "{} files for one row", disk.files("log-").len());
}

/// Relocated rows once became unreadable if the WAL tail was lost after their old segment was
/// removed. A segment is now released only after the relocated rows are flushed.
#[test]
fn lost_wal_tail_does_not_lose_relocated_rows() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    let mut rng = SmallRng::seed_from_u64(1);
    for number in 0..600 {
        let key = match number % 5 {
            0 => format!("keep {number}"),
            _ => format!("waste {}", number % 40),
        };
        engine.apply(vec![RowChange::put(key, vec![number as u8; 300])]).expect("no I/O error");
        engine.sync().expect("no I/O error");
        run_maintenance(&engine);
        engine.sync().expect("no I/O error");
        let copy = disk.after_crash(rng.random());
        let Some(log) = newest_log(&copy).expect("the files are readable") else { continue };
        copy.corrupt(&log.name, &Corruption::Truncate(log.bytes.start as usize));
        copy.corrupt(&log.keys_name, &Corruption::Truncate(0));
        let rows = collect_rows(open(&copy).rows(b"", Bound::Unbounded));
        let surviving = rows.keys().filter(|key| key.starts_with(b"keep")).count();
        assert!(surviving + 30 > number / 5, "{surviving} of {}", number / 5);
    }
}

/// An oversized key was once written, after which the store could not be opened.
#[test]
fn oversized_key_is_rejected() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    assert!(engine.apply(vec![RowChange::put(vec![7; 65_536], "x")]).is_err());
    engine.apply(vec![RowChange::put(vec![7; 65_535], "x")]).expect("the engine is still writable");
    drop(engine);
    assert_eq!(collect_rows(open(&disk).rows(b"", Bound::Unbounded)).len(), 1);
}

/// Compaction needs space for a second copy of the tables. On a full disk, the engine once failed
/// after every start.
#[test]
fn removed_rows_are_reclaimed_on_a_nearly_full_disk() {
    let settings = EngineSettings {
        memtable_bytes: 32 << 10,
        segment_bytes: 32 << 10,
        memory_bytes: usize::MAX,
        index_cache_bytes: 1 << 20,
        has_threads: false,
        filtered_prefix: None,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("the engine opens");
    let key = |row: usize| format!("{row:060}");
    for row in 0..3000 {
        engine.apply(vec![RowChange::put(key(row), vec![7; 1000])]).expect("no I/O error");
        if row % 50 == 0 {
            run_maintenance(&engine);
        }
    }
    engine.reclaim();
    run_maintenance(&engine);
    let full = disk.bytes();
    disk.set_capacity(full * 100 / 95 + engine.compaction_bytes()); // the caller keeps this much space free
    for round in 0..20 {
        let removed = (round * 100..round * 100 + 100).map(|row| RowChange::remove(key(row)));
        engine.apply(removed.collect()).expect("there is free space");
        engine.reclaim();
        run_maintenance(&engine);
    }
    assert!(
        disk.bytes() < full * 2 / 3,
        "{} of {full} bytes are left for a third of the rows",
        disk.bytes()
    );
}

/// Values that resembled batches were once parsed as such during replay, so opening took hours.
#[test]
fn values_resembling_batches_do_not_slow_down_replay() {
    let large = EngineSettings {
        memtable_bytes: 1 << 20,
        segment_bytes: 64 << 20,
        memory_bytes: usize::MAX,
        index_cache_bytes: 1 << 20,
        has_threads: false,
        filtered_prefix: None,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), large).expect("the engine opens");
    engine.apply(vec![RowChange::put("a", "b")]).expect("no I/O error");
    let mut forged = b"ATLB".to_vec();
    forged.extend_from_slice(&(128_u32 << 10).to_le_bytes());
    forged.extend_from_slice(&5_u64.to_le_bytes());
    forged.extend_from_slice(&4_u64.to_le_bytes());
    for pad in 0..8 {
        let value = forged.repeat(10_000);
        engine.apply(vec![RowChange::put(vec![b'n'; 1 + pad], value)]).expect("no I/O error");
    }
    drop(engine);
    let (log, bytes) = disk.files("log-").remove(0);
    let begin = bytes
        .windows(forged.len())
        .position(|window| window == forged)
        .expect("the value is in the WAL");
    disk.corrupt(&log, &Corruption::FlipBit { offset: begin + 1, bit: 0 });
    let before = disk.bytes_read();
    drop(Engine::open(Arc::new(disk.clone()), large).expect("it opens"));
    let read = disk.bytes_read() - before;
    assert!(read < 6 * disk.bytes(), "{read} bytes were read of {}", disk.bytes());
}

/// An emptied store once kept up to 128 MB: the current segment and a spare one.
#[test]
fn emptied_store_releases_almost_all_space() {
    let settings = EngineSettings {
        memtable_bytes: 32 << 10,
        segment_bytes: 1 << 20,
        memory_bytes: usize::MAX,
        index_cache_bytes: 1 << 20,
        has_threads: false,
        filtered_prefix: None,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("the engine opens");
    for row in 0..2500 {
        engine.apply(vec![RowChange::put(row.to_string(), vec![7; 1000])]).expect("no I/O error");
    }
    engine
        .apply((0..2499).map(|row| RowChange::remove(row.to_string())).collect())
        .expect("no I/O error");
    engine.reclaim();
    run_maintenance(&engine);
    assert!(disk.bytes() < 30_000, "{} bytes for one row", disk.bytes());
    let engine = open(&disk.after_crash(1));
    assert_eq!((engine.lost(), collect_rows(engine.rows(b"", Bound::Unbounded)).len()), (None, 1));
}

/// Small batches use preallocated space, and the trailing zeros are not reported as data loss after
/// a crash.
#[test]
fn small_batches_use_preallocated_wal_space() {
    let settings = EngineSettings { has_threads: false, ..EngineSettings::default() };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("the engine opens");
    let mut sizes = Vec::new();
    for row in 0..100 {
        engine.apply(vec![RowChange::put(row.to_string(), vec![7; 10_000])]).expect("no I/O error");
        sizes.push(disk.bytes());
    }
    sizes.dedup();
    assert_eq!(sizes.len(), 2);
    engine.sync().expect("no I/O error");
    let engine = open(&disk.after_crash(1));
    assert_eq!(
        (engine.lost(), collect_rows(engine.rows(b"", Bound::Unbounded)).len()),
        (None, 100)
    );
}

/// Without the block cache, every lookup would read and hash a 4 KiB block.
#[test]
fn second_lookup_in_a_block_hits_the_cache() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    engine.apply(vec![RowChange::put("ka", "1"), RowChange::put("kb", "2")]).expect("no I/O error");
    engine.reclaim();
    run_maintenance(&engine);
    let read = [b"ka", b"kb"].map(|key| {
        let before = disk.bytes_read();
        assert!(engine.get(key).expect("no I/O error").is_some());
        disk.bytes_read() > before
    });
    assert_eq!(read, [true, false]);
}

#[test]
fn cached_read_neither_waits_for_the_disk_nor_reports_new_damage() {
    let disk = CachedDisk::default();
    let rows = vec![RowChange::put("long", vec![7; 900]), RowChange::put("short", "1")];
    open(&disk).apply(rows).expect("no I/O error");
    let engine = open(&disk);
    for key in [&b"long"[..], b"short"] {
        disk.evict();
        assert_eq!(engine.get_cached(b"absent"), Some(Ok(None)));
        assert_eq!(engine.get_cached(key), None);
        let value = engine.get(key);
        assert_eq!(engine.get_cached(key), Some(value));
    }
    disk.visible.corrupt(&disk.visible.files("log-")[0].0, &Corruption::Truncate(500));
    assert_eq!((engine.get_cached(b"long"), engine.damage_count()), (None, 0));
}
