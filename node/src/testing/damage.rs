//! On-disk fault injection: deliberately corrupts the files of a stopped node.
//!
//! Two realistic disk faults are supported. [`corrupt_records`] flips bits inside records. The
//! engine detects nothing, and only the record's checksum reveals it ([`crate::storage::record`]).
//! [`truncate_wal`] removes the end of the engine's write-ahead log (WAL). The engine opens the
//! remainder without an error, and only the durable mark reveals the loss
//! ([`crate::storage::mark`]).
//!
//! Both refuse to run while another process uses the directory. Both report what they did, and
//! return an error if the fault could not be injected.

use std::{
    collections::BinaryHeap,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use atoll_engine::{NewestLog, OsDirectory, newest_log};
use atoll_ring::Partition;
use atoll_wire::BucketId;
use bytes::Bytes;

use crate::storage::{
    Keyspace, RowWrite, Store as _, StoreError, directory, engine::EngineStore,
    record::StoredRecord, rows, scan_rows,
};

/// A record that was corrupted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DamagedRecord {
    /// The key's partition.
    pub partition: Partition,
    /// The key's bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: Bytes,
    /// The offset of the corrupted byte.
    pub byte_index: usize,
    /// The size of the record in bytes.
    pub bytes: usize,
}

/// A WAL that was truncated. Sizes refer to the part that has not been flushed to SSTables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TruncatedWal {
    /// The file.
    pub path: PathBuf,
    /// The size in bytes before truncation.
    pub bytes_before: u64,
    /// The size in bytes after truncation.
    pub bytes_after: u64,
}

/// The reason why a fault could not be injected.
#[derive(Debug, thiserror::Error)]
pub enum DamageError {
    /// The data directory contains no data.
    #[error("{} contains no data yet", data.display())]
    NoStore {
        /// The data directory.
        data: PathBuf,
    },
    /// The node is running, or another process has locked the directory.
    #[error("the data directory {} is in use by another process", data.display())]
    InUse {
        /// The data directory.
        data: PathBuf,
    },
    /// There are fewer intact records than requested.
    #[error("cannot corrupt {wanted} records: {} contains only {records} intact records", data.display())]
    TooFew {
        /// The data directory.
        data: PathBuf,
        /// The number of records requested.
        wanted: usize,
        /// The number of intact records.
        records: usize,
    },
    /// The entire WAL has been flushed to SSTables.
    #[error("the write-ahead log in {} is empty", data.display())]
    EmptyWal {
        /// The data directory.
        data: PathBuf,
    },
    /// An I/O operation failed.
    #[error("cannot corrupt {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The data directory has an unsupported format.
    #[error(transparent)]
    Format(#[from] directory::DirectoryError),
    /// The storage engine returned an error.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Corrupts one byte in each of `count` records. The same seed on the same records selects the same
/// ones. Records that are already corrupt are skipped, because flipping the same bits twice would
/// restore them. So are the records of decision buckets, which no user can read.
///
/// # Errors
/// See [`DamageError`].
pub fn corrupt_records(
    data: &Path,
    count: usize,
    seed: u64,
) -> Result<Vec<DamagedRecord>, DamageError> {
    let _lock = lock(data)?;
    let store = EngineStore::open(&data.join(STORE))?;
    let chosen = choose(&store, count, seed)?;
    if chosen.len() < count {
        let records = chosen.len();
        return Err(DamageError::TooFew { data: data.to_owned(), wanted: count, records });
    }
    let mut writes = Vec::new();
    let mut damaged = Vec::new();
    for CorruptionCandidate { rank, row } in chosen {
        let value = store
            .read(Keyspace::Data, &row)
            .map_err(StoreError::from)?
            .expect("the directory is locked, so the row still exists");
        let byte_index = rank as usize % value.len();
        let mut bytes = value.to_vec();
        bytes[byte_index] ^= 0x55;

        let partition = rows::partition_of_data(&row).expect("a valid data row key");
        let (bucket, key) = rows::bucket_and_key(&row).expect("a valid data row key");
        damaged.push(DamagedRecord { partition, bucket, key, byte_index, bytes: bytes.len() });
        writes.push(RowWrite { space: Keyspace::Data, row, value: Some(bytes.into()) });
    }
    // Bypass the commit queue, so that the node does not count this as one of its commits.
    store.apply(&writes)?;
    store.sync()?;
    Ok(damaged)
}

/// Removes `bytes` bytes from the end of the engine's WAL, or all of it if it is shorter.
///
/// # Errors
/// See [`DamageError`].
pub fn truncate_wal(data: &Path, bytes: u64) -> Result<TruncatedWal, DamageError> {
    let _lock = lock(data)?;
    let store = data.join(STORE);

    let dir = OsDirectory::create_at(&store)
        .map_err(|source| DamageError::Io { path: store.clone(), source })?;
    let Some(NewestLog { name, keys_name, bytes: wal_range }) =
        newest_log(&*dir).map_err(StoreError::from)?
    else {
        return Err(DamageError::EmptyWal { data: data.to_owned() });
    };
    let path = store.join(name);
    let bytes_before = wal_range.end - wal_range.start;
    let bytes_after = bytes_before.saturating_sub(bytes);
    // The engine would restore or report the lost batches from its copy of their keys.
    for (path, length) in
        [(store.join(keys_name), 0), (path.clone(), wal_range.start + bytes_after)]
    {
        let file = File::options().write(true).open(&path);
        file.and_then(|file| file.set_len(length).and_then(|()| file.sync_all()))
            .map_err(|source| DamageError::Io { path, source })?;
    }
    Ok(TruncatedWal { path, bytes_before, bytes_after })
}

/// A record that may be selected for corruption. Those with the lowest rank are selected.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CorruptionCandidate {
    rank: u64,
    row: Bytes,
}

/// Returns the `count` intact records with the lowest rank, in rank order. Takes one pass and
/// memory proportional to `count`.
fn choose(
    store: &EngineStore,
    count: usize,
    seed: u64,
) -> Result<Vec<CorruptionCandidate>, StoreError> {
    const PAGE_ROWS: usize = 1024;
    let mut chosen = BinaryHeap::new();
    let mut after: Option<Bytes> = None;
    loop {
        let page = scan_rows(store, Keyspace::Data, &[], after.as_deref(), PAGE_ROWS)?;
        let Some((last, _)) = page.last() else { return Ok(chosen.into_sorted_vec()) };
        after = Some(last.clone());
        for (row, value) in page {
            let is_internal =
                rows::bucket_and_key(&row).is_some_and(|(bucket, _)| bucket.holds_decisions());
            if is_internal || StoredRecord::decode(&row, &value).is_err() {
                continue;
            }
            chosen.push(CorruptionCandidate { rank: rank(seed, &row), row });
            if chosen.len() > count {
                chosen.pop();
            }
        }
    }
}

fn rank(seed: u64, row: &[u8]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_be_bytes()).update(row);
    u64::from_be_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

/// Locks a data directory after checking its format and that it contains data.
fn lock(data: &Path) -> Result<File, DamageError> {
    directory::DataDirectory::check_format(data)?;
    if fs::read_dir(data.join(STORE)).map_or(true, |mut entries| entries.next().is_none()) {
        return Err(DamageError::NoStore { data: data.to_owned() });
    }
    let io = |source| DamageError::Io { path: data.join("lock"), source };
    directory::lock(data).map_err(io)?.ok_or(DamageError::InUse { data: data.to_owned() })
}

const STORE: &str = "store";

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
    use atoll_wire::AckLevel;

    use super::*;
    use crate::storage::{commit::CommitQueue, mark::DurableMark};

    /// Creates a data directory with the given number of records, one per commit, as a killed node
    /// would leave it.
    fn directory(records: u64) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Arc::new(EngineStore::open(&dir.path().join(STORE)).expect("open the store"));
        let (disk, writer) = CommitQueue::on_thread(store.clone(), Some(mark(dir.path())))
            .expect("start the commit queue");
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        for number in 0..records {
            let key = format!("key{number}");
            let row = rows::data(Partition(3), BucketId([1; 16]), key.as_bytes());
            let value = Bytes::from(vec![7; 900 * (number as usize % 3)]);
            let event = DotEvent::single(Actor::new(1, 0), number + 1);
            let state = CrdtState::put(&CausalContext::new(), event, value);
            let value = Some(StoredRecord::encode(&row, None, &state.encode()));
            let write = vec![RowWrite { space: Keyspace::Data, row, value }];
            runtime.block_on(disk.write(write, AckLevel::Durable).done()).expect("commit succeeds");
        }
        disk.close();
        writer.join().expect("no panic");
        dir
    }

    fn mark(dir: &Path) -> DurableMark {
        let mut options = File::options();
        options.read(true).write(true).create(true).truncate(false);
        DurableMark::in_file(options.open(dir.join("mark")).expect("a file"))
    }

    /// Returns the number of records that fail to decode.
    fn count_corrupt(dir: &Path) -> usize {
        let store = EngineStore::open(&dir.join(STORE)).expect("the engine detects no corruption");
        let rows = scan_rows(&store, Keyspace::Data, &[], None, usize::MAX).expect("scan succeeds");
        rows.iter().filter(|(row, value)| StoredRecord::decode(row, value).is_err()).count()
    }

    /// The requested number of records is corrupted, the engine detects nothing, no commit counts
    /// as lost, and further corruption never restores a record.
    #[test]
    fn corrupts_exactly_the_requested_number_of_records() {
        let dir = directory(40);
        let first_batch = corrupt_records(dir.path(), 7, 1).expect("enough intact records");
        assert_eq!((first_batch.len(), count_corrupt(dir.path())), (7, 7));
        assert!(
            first_batch
                .iter()
                .all(|record| record.key.starts_with(b"key") && record.byte_index < record.bytes)
        );
        let second_batch = corrupt_records(dir.path(), 7, 1).expect("enough intact records");
        assert!(
            second_batch.iter().all(|record| !first_batch.contains(record)),
            "{second_batch:?}"
        );
        assert_eq!(count_corrupt(dir.path()), 14);
        let error = corrupt_records(dir.path(), 27, 1).expect_err("26 are left");
        assert!(matches!(error, DamageError::TooFew { wanted: 27, records: 26, .. }), "{error}");
        assert_eq!(count_corrupt(dir.path()), 14);

        let store = Arc::new(EngineStore::open(&dir.path().join(STORE)).expect("reopen the store"));
        let (disk, writer) =
            CommitQueue::on_thread(store, Some(mark(dir.path()))).expect("start the commit queue");
        assert_eq!(disk.lost(), None);
        disk.close();
        writer.join().expect("no panic");
    }

    #[test]
    fn same_seed_selects_the_same_records() {
        let (one, other) = (directory(30), directory(30));
        let choose = |dir: &tempfile::TempDir, seed| {
            corrupt_records(dir.path(), 3, seed).expect("enough intact records")
        };
        let first = choose(&one, 5);
        assert_eq!(first, choose(&other, 5));
        assert_ne!(first, choose(&one, 6));
    }

    /// The durable mark detects the loss for any truncation length.
    #[test]
    fn truncated_wal_is_detected_by_the_durable_mark() {
        for bytes in [1, 4096, u64::MAX] {
            let dir = directory(60);
            let truncated = truncate_wal(dir.path(), bytes).expect("the WAL is not empty");
            assert_eq!(truncated.bytes_after, truncated.bytes_before.saturating_sub(bytes));
            let store = Arc::new(
                EngineStore::open(&dir.path().join(STORE))
                    .expect("the engine opens a truncated WAL"),
            );
            let (disk, writer) = CommitQueue::on_thread(store, Some(mark(dir.path())))
                .expect("start the commit queue");
            let lost = disk.lost().expect("the loss is detected");
            assert!(lost.contains("lost its newest commits"), "{lost}");
            disk.close();
            writer.join().expect("no panic");
        }
    }

    #[test]
    fn directory_of_an_older_format_is_not_damaged() {
        let dir = directory(3);
        fs::write(dir.path().join("identity"), "format = 4").expect("writable");
        let (corrupted, truncated) =
            (corrupt_records(dir.path(), 1, 1), truncate_wal(dir.path(), 1));
        assert!(matches!(corrupted, Err(DamageError::Format(_))), "{corrupted:?}");
        assert!(matches!(truncated, Err(DamageError::Format(_))), "{truncated:?}");
        assert!(!dir.path().join("lock").exists());
        assert_eq!(count_corrupt(dir.path()), 0);
    }

    #[test]
    fn locked_or_empty_directory_is_not_modified() {
        let dir = directory(3);
        let lock_file = File::create(dir.path().join("lock")).expect("create the lock file");
        lock_file.try_lock().expect("the lock is free");
        let (corrupted, truncated) =
            (corrupt_records(dir.path(), 1, 1), truncate_wal(dir.path(), 1));
        assert!(matches!(corrupted, Err(DamageError::InUse { .. })), "{corrupted:?}");
        assert!(matches!(truncated, Err(DamageError::InUse { .. })), "{truncated:?}");
        drop(lock_file);
        assert_eq!(count_corrupt(dir.path()), 0);
        let empty = tempfile::tempdir().expect("a directory");
        assert!(matches!(corrupt_records(empty.path(), 1, 1), Err(DamageError::NoStore { .. })));
        assert!(matches!(truncate_wal(empty.path(), 1), Err(DamageError::NoStore { .. })));
    }
}
