//! A store as a power loss leaves it, and the outcome of opening corrupted copies of it.

use std::{
    collections::BTreeMap,
    fmt, fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_engine::{Engine, EngineSettings, OsDirectory};
use atoll_node::storage::{
    Keyspace, RowWrite, Store as _, StoreReadError, commit::CommitQueue, engine::EngineStore,
    mark::DurableMark, record::StoredRecord, rows,
};
use atoll_ring::Partition;
use atoll_wire::{AckLevel, BucketId};
use bytes::Bytes;
use tempfile::TempDir;

/// A directory containing a store with acknowledged writes, and the expected values.
pub struct Image {
    dir: TempDir,
    /// The newest value of each row.
    expected: BTreeMap<Bytes, Bytes>,
}

/// The outcome of opening a corrupted store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpenOutcome {
    /// All acknowledged writes are present.
    Intact,
    /// The store reports one row as corrupt, and all others are intact.
    OneRowDamaged,
    /// The engine fails to open the store, or more than one read fails.
    EngineRefuses,
    /// The commit number differs from the one that was fsynced.
    LossDetected,
    /// The checksum of a record or of the commit row is wrong, or a digest exists without its
    /// record.
    CorruptionDetected,
    /// An acknowledged write is missing or stale, and this was not detected.
    SilentLoss,
}

impl fmt::Display for OpenOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OpenOutcome::Intact => "nothing is missing",
            OpenOutcome::OneRowDamaged => "one row is corrupt",
            OpenOutcome::EngineRefuses => "the engine reports an error",
            OpenOutcome::LossDetected => "detected by the commit number",
            OpenOutcome::CorruptionDetected => "detected by a checksum",
            OpenOutcome::SilentLoss => "SILENT LOSS",
        })
    }
}

fn flush_to_tables(store: &Path) {
    let settings = EngineSettings { has_threads: false, ..EngineSettings::default() };
    let dir = OsDirectory::create_at(store).expect("test file I/O succeeds");
    let engine = Engine::open(dir, settings).expect("the store is intact");
    engine.reclaim();
    while engine.maintain().expect("disk I/O succeeds") {}
}

/// Creates a temporary directory, in memory if possible. These tests perform thousands of syncs and
/// do not need real durability.
fn scratch() -> TempDir {
    let memory = tempfile::tempdir_in("/dev/shm");
    memory.or_else(|_| tempfile::tempdir()).expect("a directory")
}

/// Returns the row key of a key.
pub fn row(key: usize) -> Bytes {
    rows::data(Partition(7), BucketId([1; 16]), format!("key{key}").as_bytes())
}

impl Image {
    /// Performs `writes` fsynced commits, cycling through `keys` keys with values of `value_bytes`
    /// bytes. The image is taken immediately afterwards or, if `closed`, after the engine has been
    /// closed and flushed to SSTables.
    pub fn create(writes: usize, keys: usize, value_bytes: usize, closed: bool) -> Image {
        let dir = scratch();
        let live = scratch();
        let store =
            Arc::new(EngineStore::open(&live.path().join("store")).expect("the store opens"));
        let mark = mark(live.path());
        let (disk, writer) =
            CommitQueue::on_thread(store.clone(), Some(mark)).expect("the store opens");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let mut expected = BTreeMap::new();
        for number in 0..writes {
            let row = row(number % keys);
            let mut value = number.to_be_bytes().to_vec();
            value.resize(value.len() + value_bytes, number as u8);
            let digest = Bytes::copy_from_slice(&value[..8]);
            let event = DotEvent::single(Actor::new(1, 0), number as u64 + 1);
            let state = CrdtState::put(&CausalContext::new(), event, value.into());
            let value = StoredRecord::encode(&row, None, &state.encode());
            let write = |space, value| RowWrite { space, row: row.clone(), value: Some(value) };
            let both = vec![write(Keyspace::Data, value.clone()), write(Keyspace::Digests, digest)];
            runtime
                .block_on(disk.write(both, AckLevel::Durable).done())
                .expect("disk I/O succeeds");
            expected.insert(row, value);
        }
        if closed {
            disk.close();
            writer.join().expect("no panic");
            drop(disk);
            drop(store);
            flush_to_tables(&live.path().join("store"));
            copy(live.path(), dir.path());
        } else {
            copy(live.path(), dir.path());
            // The copy of the log's keys is not synced with the commits.
            fs::write(dir.path().join("store/keys-0000000001"), b"")
                .expect("test file I/O succeeds");
        }
        Image { dir, expected }
    }

    /// Returns the store's files whose path contains `pattern`, sorted, with their lengths.
    pub fn files(&self, pattern: &str) -> Vec<(PathBuf, u64)> {
        let mut files = Vec::new();
        collect(&self.dir.path().join("store"), &mut files);
        files.sort();
        let relative = |path: &Path| {
            path.strip_prefix(self.dir.path()).expect("the path is inside the image").to_owned()
        };
        let files = files.into_iter().map(|path| (relative(&path), length(&path)));
        files
            .filter(|(path, length)| path.to_string_lossy().contains(pattern) && *length > 0)
            .collect()
    }

    /// Returns the contents of a file.
    pub fn bytes(&self, file: &Path) -> Vec<u8> {
        fs::read(self.dir.path().join(file)).expect("test file I/O succeeds")
    }

    /// Returns the outcome of opening a copy of the store in which `file` is replaced by `bytes`.
    pub fn open_with(&self, file: &Path, bytes: &[u8]) -> OpenOutcome {
        let copied = scratch();
        copy(self.dir.path(), copied.path());
        fs::write(copied.path().join(file), bytes).expect("test file I/O succeeds");
        // A debug build of the engine panics where a release build continues. In either case the
        // node would not serve.
        catch_unwind(AssertUnwindSafe(|| self.open(copied.path())))
            .unwrap_or(OpenOutcome::EngineRefuses)
    }

    fn open(&self, dir: &Path) -> OpenOutcome {
        let Ok(store) = EngineStore::open(&dir.join("store")) else {
            return OpenOutcome::EngineRefuses;
        };
        let store = Arc::new(store);
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let _entered = runtime.enter();
        let Ok((disk, _writer)) =
            CommitQueue::on_task(store.clone(), std::time::Duration::ZERO, Some(mark(dir)))
        else {
            return OpenOutcome::CorruptionDetected; // The commit number's row has a checksum.
        };
        if disk.lost().is_some() {
            return OpenOutcome::LossDetected;
        }
        let mut outcome = OpenOutcome::Intact;
        for (row, value) in &self.expected {
            let stored = match store.read(Keyspace::Data, row) {
                Ok(stored) => stored,
                Err(StoreReadError::Damaged(_)) if outcome == OpenOutcome::Intact => {
                    outcome = OpenOutcome::OneRowDamaged;
                    continue;
                }
                Err(_) => return OpenOutcome::EngineRefuses,
            };
            let Ok(digest) = store.read(Keyspace::Digests, row) else {
                return OpenOutcome::EngineRefuses;
            };
            outcome = outcome.max(match stored {
                Some(stored) if stored == *value => OpenOutcome::Intact,
                Some(stored) if StoredRecord::decode(row, &stored).is_err() => {
                    OpenOutcome::CorruptionDetected
                }
                None if digest.is_some() => OpenOutcome::CorruptionDetected,
                // A stale version is detected if its digest is newer.
                Some(stored) => {
                    let state = StoredRecord::decode(row, &stored).expect("decoded").state;
                    let (_, value) = state.values().next().expect("a value was put");
                    let digest_matches = digest.is_some_and(|digest| value.starts_with(&digest));
                    if digest_matches {
                        OpenOutcome::SilentLoss
                    } else {
                        OpenOutcome::CorruptionDetected
                    }
                }
                None => OpenOutcome::SilentLoss,
            });
        }
        outcome
    }
}

fn mark(dir: &Path) -> DurableMark {
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).open(dir.join("mark"));
    DurableMark::in_file(file.expect("a file"))
}

fn length(path: &Path) -> u64 {
    fs::metadata(path).expect("the file exists").len()
}

fn collect(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("readable").path();
        if path.is_dir() { collect(&path, files) } else { files.push(path) }
    }
}

fn copy(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).expect("a directory") {
        let entry = entry.expect("readable");
        let to = to.join(entry.file_name());
        if entry.path().is_dir() {
            fs::create_dir_all(&to).expect("test file I/O succeeds");
            copy(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("test file I/O succeeds");
        }
    }
}

/// Prints the number of times each kind of corruption led to each outcome.
pub fn print_outcomes(title: &str, outcomes: &BTreeMap<(String, OpenOutcome), usize>) {
    println!("\n{title}");
    for ((damage, outcome), count) in outcomes {
        println!("  {damage:<40} {count:>5} x  {outcome}");
    }
}
