//! An engine that looks after itself while others read and write.

use std::{
    ops::Bound,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use atoll_engine::{Change, Directory, Engine, Settings};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

const ROWS: usize = 250;
const ROUNDS: u32 = 20_000;

/// Each row holds the number of the round that wrote it last. No reader sees it go back, whatever is merged or moved meanwhile: some rows
/// are written just when the segment with their last value is given back.
#[test]
fn readers_never_see_an_older_value() {
    let folder = tempfile::tempdir().expect("a directory");
    let settings = Settings {
        memtable_bytes: 8 << 10,
        segment_bytes: 32 << 10,
        has_threads: true,
        mutation: None,
    };
    let open =
        || Engine::open(Directory::at(folder.path()).expect("ours"), settings).expect("well");
    let engine = open();
    let is_over = AtomicBool::new(false);
    let mut written = vec![0; ROWS];
    thread::scope(|scope| {
        for reader in 0..2 {
            let (engine, is_over) = (&engine, &is_over);
            scope.spawn(move || {
                let mut seen = vec![0; ROWS];
                while !is_over.load(Ordering::Relaxed) {
                    let now = if reader == 0 { rounds(engine) } else { rounds_one_by_one(engine) };
                    for (row, (before, now)) in seen.iter().zip(&now).enumerate() {
                        assert!(now >= before, "row {row} went back from {before} to {now}");
                    }
                    seen = now;
                }
            });
        }
        let mut rng = SmallRng::seed_from_u64(1);
        for number in 1..=ROUNDS {
            let changes = (0..10).map(|_| {
                let row = rng.random_range(0..ROWS);
                written[row] = number;
                let mut value = number.to_be_bytes().to_vec();
                value.resize([100, 4, 500][rng.random_range(0..3)], 0);
                Change::put([0, row as u8], value)
            });
            engine.apply(changes.collect()).expect("well");
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert_eq!(rounds(&engine), written);
    drop(engine);
    assert_eq!(rounds(&open()), written);
}

/// The number in each row; 0 for one that is not there yet.
fn rounds(engine: &Engine) -> Vec<u32> {
    let mut rounds = vec![0; ROWS];
    for row in engine.rows(b"", Bound::Unbounded) {
        let (name, value) = row.expect("well");
        rounds[usize::from(name[1])] = round(&value);
    }
    rounds
}

fn rounds_one_by_one(engine: &Engine) -> Vec<u32> {
    let read = |row| engine.get(&[0, row as u8]).expect("well").map_or(0, |value| round(&value));
    (0..ROWS).map(read).collect()
}

fn round(value: &[u8]) -> u32 {
    u32::from_be_bytes(*value.first_chunk().expect("a number"))
}

/// Whoever closed an engine that was giving space back waited for ever.
#[test]
fn an_engine_is_closed_whatever_it_does() {
    let settings = Settings {
        memtable_bytes: 4 << 10,
        segment_bytes: 8 << 10,
        has_threads: true,
        mutation: None,
    };
    for round in 0..50 {
        let folder = tempfile::tempdir().expect("a directory");
        let engine =
            Engine::open(Directory::at(folder.path()).expect("ours"), settings).expect("new");
        for number in 0..100 + round {
            engine.apply(vec![Change::put(format!("{number}"), vec![7; 100])]).expect("well");
        }
        engine.reclaim();
        drop(engine);
    }
}
