//! What a reviewer found, each with its story.

use std::{ops::Bound, sync::Arc};

use atoll_engine::{Change, Corruption, Engine, MemoryFs, Settings, newest_log};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use crate::crashes::{all, open};

fn rest(engine: &Engine) {
    let steps = (0..10_000).take_while(|_| engine.maintain().expect("a good disk")).count();
    assert!(steps < 10_000, "it finds something to do for ever");
}

/// A memtable counted new names only. With twenty rows it was never full, so nothing was written out, and no segment was ever given back.
#[test]
fn a_few_rows_that_are_written_over_take_little() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    for number in 0..4000 {
        let row = Change::put(format!("{}", number % 20), vec![7; 500]);
        engine.apply(vec![row]).expect("a good disk");
        rest(&engine);
    }
    assert!(disk.bytes() < 100_000, "{} bytes for 10,000", disk.bytes());
}

/// What a segment holds of use was counted without names, so short values under long names looked like waste: the same rows were moved for
/// ever.
#[test]
fn an_engine_comes_to_rest() {
    for (name, value) in [(100, 70), (40, 200), (1, 65)] {
        let disk = MemoryFs::default();
        let engine = open(&disk);
        for number in 0..1000 {
            let row = Change::put(format!("{number:0name$}"), vec![7; value]);
            engine.apply(vec![row]).expect("a good disk");
        }
        rest(&engine);
        engine.reclaim();
        rest(&engine);
        assert_eq!(all(engine.rows(b"", Bound::Unbounded)).len(), 1000);
    }
}

/// Each opening began another file of the log, and kept the last one.
#[test]
fn openings_leave_nothing_behind() {
    let disk = MemoryFs::default();
    open(&disk).apply(vec![Change::put("a", "b")]).expect("a good disk");
    (0..100).for_each(|_| rest(&open(&disk)));
    assert!(disk.files("log-").len() < 4, "{} files for one row", disk.files("log-").len());
}

/// Rows had been moved to the end of the log, their old segment was gone, and then the end of the log was lost: they could not be read, and
/// the store could not be gone through. Now a segment goes when what was moved is in tables.
#[test]
fn a_lost_end_takes_no_older_rows_along() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    let mut rng = SmallRng::seed_from_u64(1);
    for number in 0..600 {
        let name = match number % 5 {
            0 => format!("keep {number}"),
            _ => format!("waste {}", number % 40),
        };
        engine.apply(vec![Change::put(name, vec![number as u8; 300])]).expect("a good disk");
        engine.sync().expect("a good disk");
        rest(&engine);
        engine.sync().expect("a good disk");
        let copy = disk.after_crash(rng.random());
        let Some(log) = newest_log(&copy).expect("whole") else { continue };
        copy.corrupt(&log.name, &Corruption::Truncate(log.bytes.start as usize));
        copy.corrupt(&log.keys_name, &Corruption::Truncate(0));
        let found = all(open(&copy).rows(b"", Bound::Unbounded));
        let kept = found.keys().filter(|name| name.starts_with(b"keep")).count();
        assert!(kept + 30 > number / 5, "{kept} of {}", number / 5);
    }
}

/// A name that does not fit into its length was written, and the store never opened again.
#[test]
fn a_name_that_is_too_long_is_refused() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    assert!(engine.apply(vec![Change::put(vec![7; 65_536], "x")]).is_err());
    engine.apply(vec![Change::put(vec![7; 65_535], "x")]).expect("and nothing has happened");
    drop(engine);
    assert_eq!(all(open(&disk).rows(b"", Bound::Unbounded)).len(), 1);
}

/// Merging needs room for the tables once more. On a full disk there was none, the engine failed, and did so again after each start.
#[test]
fn a_full_disk_gives_back_what_is_removed() {
    let settings = Settings {
        memtable_bytes: 32 << 10,
        segment_bytes: 32 << 10,
        has_threads: false,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("new");
    let name = |row: usize| format!("{row:060}");
    for row in 0..3000 {
        engine.apply(vec![Change::put(name(row), vec![7; 1000])]).expect("a good disk");
        if row % 50 == 0 {
            rest(&engine);
        }
    }
    engine.reclaim();
    rest(&engine);
    let full = disk.bytes();
    disk.limit(full * 100 / 95 + engine.table_bytes()); // whoever uses it keeps so much free
    for round in 0..20 {
        let removed = (round * 100..round * 100 + 100).map(|row| Change::remove(name(row)));
        engine.apply(removed.collect()).expect("there is some room");
        engine.reclaim();
        rest(&engine);
    }
    assert!(
        disk.bytes() < full * 2 / 3,
        "{} of {full} bytes are left for a third of the rows",
        disk.bytes()
    );
}

/// Behind the last batch there may be anything. Values that looked like batches were read as such, each to its end: opening took hours.
#[test]
fn what_looks_like_a_batch_is_not_read_again_and_again() {
    let large = Settings {
        memtable_bytes: 1 << 20,
        segment_bytes: 64 << 20,
        has_threads: false,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), large).expect("new");
    engine.apply(vec![Change::put("a", "b")]).expect("a good disk");
    let mut forged = b"ATLB".to_vec();
    forged.extend_from_slice(&(128_u32 << 10).to_le_bytes());
    forged.extend_from_slice(&5_u64.to_le_bytes());
    forged.extend_from_slice(&4_u64.to_le_bytes());
    for pad in 0..8 {
        let value = forged.repeat(10_000);
        engine.apply(vec![Change::put(vec![b'n'; 1 + pad], value)]).expect("a good disk");
    }
    drop(engine);
    let (log, bytes) = disk.files("log-").remove(0);
    let begin = bytes.windows(forged.len()).position(|window| window == forged).expect("there");
    disk.flip(&log, begin + 1, 0);
    let before = disk.read_bytes();
    drop(Engine::open(Arc::new(disk.clone()), large).expect("it opens"));
    let read = disk.read_bytes() - before;
    assert!(read < 6 * disk.bytes(), "{read} bytes were read of {}", disk.bytes());
}

/// After everything was deleted a node kept up to 128 MB: the segment that was being written, and a spare one.
#[test]
fn an_emptied_store_keeps_next_to_nothing() {
    let settings = Settings {
        memtable_bytes: 32 << 10,
        segment_bytes: 1 << 20,
        has_threads: false,
        mutation: None,
    };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("new");
    for row in 0..2500 {
        engine.apply(vec![Change::put(row.to_string(), vec![7; 1000])]).expect("a good disk");
    }
    engine.apply((0..2499).map(|row| Change::remove(row.to_string())).collect()).expect("good");
    engine.reclaim();
    rest(&engine);
    // Mostly the two copies of a filter that was sized for the removed rows.
    assert!(disk.bytes() < 30_000, "{} bytes for one row", disk.bytes());
    let engine = open(&disk.after_crash(1));
    assert_eq!((engine.lost(), all(engine.rows(b"", Bound::Unbounded)).len()), (None, 1));
}

/// Small batches go into space that is laid out already, and a crash takes the zeros behind them for no loss.
#[test]
fn small_batches_do_not_make_the_log_longer() {
    let settings = Settings { has_threads: false, ..Settings::default() };
    let disk = MemoryFs::default();
    let engine = Engine::open(Arc::new(disk.clone()), settings).expect("new");
    let mut sizes = Vec::new();
    for row in 0..100 {
        engine.apply(vec![Change::put(row.to_string(), vec![7; 10_000])]).expect("a good disk");
        sizes.push(disk.bytes());
    }
    sizes.dedup();
    assert_eq!(sizes.len(), 2);
    engine.sync().expect("a good disk");
    let engine = open(&disk.after_crash(1));
    assert_eq!((engine.lost(), all(engine.rows(b"", Bound::Unbounded)).len()), (None, 100));
}

/// Each read took a block of 4 KiB from its table, and hashed it.
#[test]
fn a_block_is_read_once() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    engine.apply(vec![Change::put("ka", "1"), Change::put("kb", "2")]).expect("a good disk");
    engine.reclaim();
    rest(&engine);
    let read = [b"ka", b"kb"].map(|name| {
        let before = disk.read_bytes();
        assert!(engine.get(name).expect("a good disk").is_some());
        disk.read_bytes() > before
    });
    assert_eq!(read, [true, false]);
}
