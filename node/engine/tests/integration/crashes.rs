//! Random histories of an engine on a disk that forgets what was not synced, beside a plain map.
//!
//! The sizes are so small that a few hundred changes fill memtables, tables and segments many times over. After each crash the engine
//! holds what some batch left, and none before the last one that was synced: never half a batch, nor one without those before it.

mod reviewed;

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use atoll_engine::{Change, Engine, MemoryFs, Settings, Snapshot};
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

const SMALL: Settings = Settings {
    memtable_bytes: 4 << 10,
    segment_bytes: 8 << 10,
    has_threads: false,
    mutation: None,
};

type Rows = BTreeMap<Vec<u8>, Bytes>;

/// An engine and what it should hold.
struct History {
    rng: SmallRng,
    disk: MemoryFs,
    engine: Engine,
    /// What there was after each batch since the last one that is certainly safe, that one included.
    states: Vec<Rows>,
    snapshot: Option<(Snapshot, Rows)>,
}

impl History {
    fn new(seed: u64) -> History {
        let disk = MemoryFs::default();
        let engine = open(&disk);
        let rng = SmallRng::seed_from_u64(seed);
        History { rng, disk, engine, states: vec![Rows::new()], snapshot: None }
    }

    fn now(&self) -> &Rows {
        self.states.last().expect("one at least")
    }

    /// A batch of a few changes; some rows occur in it twice.
    fn batch(&mut self) -> (Vec<Change>, Rows) {
        let mut after = self.now().clone();
        let changes = (0..self.rng.random_range(1..6)).map(|_| {
            let name = format!("row {}", self.rng.random_range(0..60)).into_bytes();
            let length = [0, 10, 64, 65, 300, 3000][self.rng.random_range(0..6)];
            let value = Bytes::from(vec![self.rng.random::<u8>(); length]);
            if self.rng.random_bool(0.3) {
                after.remove(&name);
                return Change::remove(name);
            }
            after.insert(name.clone(), value.clone());
            Change::put(name, value)
        });
        let changes = changes.collect();
        (changes, after)
    }

    fn apply(&mut self) {
        let (changes, after) = self.batch();
        self.engine.apply(changes).expect("a good disk");
        self.states.push(after);
    }

    fn step(&mut self) {
        match self.rng.random_range(0..100) {
            0..60 => self.apply(),
            60..75 => {
                self.engine.sync().expect("a good disk");
                self.states.drain(..self.states.len() - 1);
            }
            75..90 => drop(self.engine.maintain().expect("a good disk")),
            90..92 => self.engine.reclaim(),
            92..94 => {
                self.snapshot = Some((self.engine.snapshot().expect("well"), self.now().clone()));
            }
            94..97 => self.check(),
            97 => self.restart(),
            _ => self.crash(),
        }
    }

    fn check(&mut self) {
        let now = self.states.last().expect("one at least");
        same(&all(self.engine.rows(b"", Bound::Unbounded)), now, "all rows");
        let from = format!("row {}", self.rng.random_range(0..60)).into_bytes();
        let behind = now.range::<Vec<u8>, _>((Bound::Excluded(&from), Bound::Unbounded));
        let behind = behind.map(|(name, value)| (name.clone(), value.clone())).collect::<Rows>();
        same(&all(self.engine.rows(b"", Bound::Excluded(&from))), &behind, "rows behind one");
        assert!(self.engine.get(&from).expect("a good disk").as_ref() == now.get(&from), "one row");
        if let Some((snapshot, then)) = &self.snapshot {
            same(&all(snapshot.rows(b"", Bound::Unbounded)), then, "a snapshot");
        }
    }

    /// The process ends, the machine goes on.
    fn restart(&mut self) {
        self.snapshot = None;
        self.engine = open(&self.disk);
        assert_eq!(self.engine.lost(), None);
        self.check();
    }

    fn crash(&mut self) {
        self.disk = self.disk.after_crash(self.rng.random());
        self.engine = open(&self.disk);
        assert_eq!(self.engine.lost(), None, "nothing was synced that is missing");
        assert_eq!(self.engine.damage(), [], "a torn write is not damage");
        let found = all(self.engine.rows(b"", Bound::Unbounded));
        let number = self.states.iter().rposition(|state| *state == found);
        let number =
            number.expect("what some batch has left, and not an older one than was synced");
        self.states = vec![self.states[number].clone()];
        self.snapshot = None;
    }
}

fn open(disk: &MemoryFs) -> Engine {
    Engine::open(Arc::new(disk.clone()), SMALL).expect("it opens")
}

/// Fails with the names and lengths of the rows that differ.
fn same(found: &Rows, expected: &Rows, what: &str) {
    let about = |rows: &Rows, name: &[u8]| {
        rows.get(name).map(|value| (value.len(), value.first().copied()))
    };
    let names =
        found.keys().chain(expected.keys()).filter(|name| found.get(*name) != expected.get(*name));
    let differ: Vec<_> = names
        .map(|name| (String::from_utf8_lossy(name), about(found, name), about(expected, name)))
        .collect();
    assert!(differ.is_empty(), "{what}: name, found, expected: {differ:?}");
}

fn all<E: std::fmt::Debug>(rows: impl Iterator<Item = Result<(Bytes, Bytes), E>>) -> Rows {
    let mut names = Vec::new();
    let rows = rows.map(|row| row.expect("a good disk")).map(|(name, value)| {
        names.push(name.clone());
        (name.to_vec(), value)
    });
    let rows: Rows = rows.collect();
    assert!(names.is_sorted() && names.len() == rows.len(), "in order, each once");
    rows
}

#[test]
fn what_was_synced_survives_every_crash() {
    let histories =
        std::env::var("ATOLL_HISTORIES").map_or(300, |count| count.parse().expect("a number"));
    for seed in 0..histories {
        let run = std::panic::catch_unwind(|| {
            let mut history = History::new(seed);
            (0..600).for_each(|_| history.step());
        });
        assert!(run.is_ok(), "seed {seed}");
    }
}

/// The system refuses from some moment on, in the midst of whatever the engine does. It says so, never writes again, and what had been
/// synced is there when the disk is well.
#[test]
fn a_disk_that_refuses_loses_nothing() {
    for seed in 0..600 {
        let mut history = History::new(seed);
        (0..history.rng.random_range(0..200)).for_each(|_| history.step());
        history.engine.sync().expect("a good disk");
        history.states.drain(..history.states.len() - 1);
        history.disk.refuse_after(history.rng.random_range(0..60));
        for _ in 0..200 {
            let (changes, after) = history.batch();
            history.states.push(after); // it may have been done, whatever is said
            let done = history.engine.apply(changes).and_then(|()| history.engine.sync());
            let Ok(()) = done.and_then(|()| history.engine.maintain().map(drop)) else { break };
            history.states.drain(..history.states.len() - 1);
        }
        history.disk.heal(); // too late: what it had begun is half there
        assert!(history.engine.apply(vec![Change::put("x", "y")]).is_err(), "seed {seed}");
        assert!(history.engine.sync().is_err(), "seed {seed}");
        history.crash();
    }
}

/// Space comes back: rows that are written over and over take little more than once their size.
#[test]
fn what_is_written_over_gives_its_space_back() {
    let disk = MemoryFs::default();
    let engine = open(&disk);
    let bytes = || disk.files("").iter().map(|(_, bytes)| bytes.len()).sum::<usize>();
    for number in 0..4000_usize {
        let value = vec![7; 500];
        engine.apply(vec![Change::put(format!("{}", number % 100), value)]).expect("a good disk");
        while engine.maintain().expect("a good disk") {}
    }
    assert!(bytes() < 4 * 100 * 500, "{} bytes for 50,000", bytes());
    (0..100).for_each(|row| {
        engine.apply(vec![Change::remove(format!("{row}"))]).expect("a good disk");
    });
    engine.reclaim();
    while engine.maintain().expect("a good disk") {}
    assert!(bytes() < 3 * SMALL.segment_bytes as usize, "{} bytes for nothing", bytes());
}
