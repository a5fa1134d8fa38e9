//! The on-disk store, backed by [`atoll_engine`] with all keyspaces in one map.
//!
//! ```text
//!   engine key:   keyspace, 1 byte | row key
//! ```
//!
//! The engine verifies everything that it reads and reports corruption as [`StoreDamage`]. Records
//! and metadata rows also have end-to-end checksums: see [`super::record`] and [`super::meta`].

use std::{
    ops::{Bound, Range},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_engine::{
    Engine, EngineDir, EngineError, EngineSettings, FilteredPrefix, OsDirectory, ScanOptions,
};
use atoll_ring::NodeId;
use atoll_transport::memory_limit::MemoryShare;
use bytes::Bytes;
use smallvec::SmallVec;

use super::{
    DiskCapacity, Keyspace, RowScan, RowWrite, ScanDirection, Store, StoreDamage, StoreError,
    StorePage, StoreReadError, VerifyProgress, checkpoint::CheckpointFile,
};
use crate::mutation::{self, Mutation};

/// The store of a node.
pub struct EngineStore {
    engine: Engine,
    /// `None` if the files are not on a real file system.
    path: Option<PathBuf>,
}

/// The range of memtable flush thresholds. Each node picks its own value; see [`size_for_node`].
///
/// The owners of a key receive the same writes. With equal thresholds they would all flush at the
/// same time, and no quorum could avoid the slow replicas.
const MEMTABLE_BYTES: Range<usize> = 4 << 20..8 << 20;

/// The range of WAL segment sizes. Filling a segment can also cause a flush.
const SEGMENT_BYTES: Range<usize> = 48 << 20..64 << 20;

/// Keyspace, partition and bucket, and then the key of a sorted bucket. A listing reads only the
/// tables that have rows of its bucket, and a range read those that have rows of its key.
const BUCKET_PREFIX: FilteredPrefix = FilteredPrefix {
    first_byte: Keyspace::Data as u8,
    bytes: 1 + 2 + 16,
    delimiter: atoll_wire::row_key::ROW,
};

const _: () = assert!(atoll_engine::HEAD_BYTES == super::record::HEAD_BYTES);

impl EngineStore {
    /// Opens or creates the store in a directory, with settings that do not depend on a node ID.
    ///
    /// # Errors
    /// As [`EngineStore::open_for`].
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_for(NodeId(0), path)
    }

    /// Opens the store of a node, or creates it.
    ///
    /// # Errors
    /// A write failed, or the files have another format. Corrupt and missing files are not errors:
    /// see [`Store::damage`] and [`Store::lost`].
    pub fn open_for(node: NodeId, path: &Path) -> Result<Self, StoreError> {
        let dir = OsDirectory::create_at(path).map_err(|error| StoreError(error.to_string()))?;
        Ok(EngineStore { path: Some(path.into()), ..Self::open_in(dir, Self::settings_for(node))? })
    }

    /// Returns the engine settings of a node, within the memory limit of the process.
    pub(super) fn settings_for(node: NodeId) -> EngineSettings {
        EngineSettings {
            memtable_bytes: size_for_node(node, MEMTABLE_BYTES),
            segment_bytes: size_for_node(node, SEGMENT_BYTES) as u64,
            memory_bytes: MemoryShare::ENGINE.bytes(),
            index_cache_bytes: MemoryShare::INDEX_CACHE.bytes(),
            ..EngineSettings::default()
        }
    }

    /// Opens or creates a store on any file system, such as [`atoll_engine::MemoryFs`]. The store
    /// reports neither its disk usage nor free space.
    ///
    /// # Errors
    /// As [`EngineStore::open_for`].
    pub fn open_in(dir: Arc<dyn EngineDir>, settings: EngineSettings) -> Result<Self, StoreError> {
        let mut settings = EngineSettings { filtered_prefix: Some(BUCKET_PREFIX), ..settings };
        if mutation::is_on(Mutation::StopReplayAtDamage) {
            settings.mutation = Some(atoll_engine::EngineMutation::StopReplayAtDamage);
        } else if mutation::is_on(Mutation::HideDamagedBlock) {
            settings.mutation = Some(atoll_engine::EngineMutation::HideDamagedBlock);
        }
        let engine = Engine::open(dir, settings)?;
        Ok(EngineStore { engine, path: None })
    }

    /// Runs one step of background work for a store that was opened without threads. Returns
    /// true if there was work to do.
    ///
    /// # Errors
    /// The engine failed.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        Ok(self.engine.maintain()?)
    }

    /// See [`Engine::missing_files`].
    pub fn missing_files(&self) -> &[String] {
        self.engine.missing_files()
    }

    /// Completes a store that was copied from a checkpoint, which omits redundant files.
    pub fn restore_redundancy(&self) {
        self.engine.restore_index_copies();
    }
}

impl Store for EngineStore {
    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError> {
        self.engine.get(&engine_key(space, row)).map_err(to_read_error)
    }

    fn read_cached(&self, space: Keyspace, row: &[u8]) -> Option<Option<Bytes>> {
        self.engine.get_cached(&engine_key(space, row))?.ok()
    }

    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes> {
        self.engine.get_cached_head(&engine_key(Keyspace::Data, row))
    }

    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError> {
        let options = ScanOptions {
            is_reverse: scan.direction == ScanDirection::Reverse,
            heads_only: scan.heads_only,
            examined_max: Some(scan.examined_max),
            cached_only: scan.cached_only,
        };
        let after = scan.after.as_ref().map(|after| engine_key(scan.space, after));
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut rows = self.engine.scan(&engine_key(scan.space, &scan.prefix), from, options);
        if scan.within != Default::default() {
            let to = scan.within.to.as_ref().map(|to| engine_key(scan.space, to));
            rows = rows.within(&engine_key(scan.space, &scan.within.from), to.as_deref());
        }
        let mut page = scan.fill_page(rows.by_ref().map(strip_keyspace))?;
        page.next = page.next.or_else(|| Some(rows.stopped_at()?.slice(1..)));
        Ok(StorePage { would_block: rows.would_block(), ..page })
    }

    fn damage(&self) -> Vec<StoreDamage> {
        self.engine.damage().into_iter().map(to_store_damage).collect()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        Ok(self.engine.resolve_damage(ids)?)
    }

    fn verify(&self, budget_bytes: u64) -> Result<VerifyProgress, StoreError> {
        Ok(self.engine.verify(budget_bytes)?)
    }

    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        static PREFIXES: [u8; Keyspace::ALL.len()] = [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10];
        let changes = writes.iter().map(|RowWrite { space, row, value }| {
            ([&PREFIXES[*space as usize..][..1], row], value.as_deref())
        });
        Ok(self.engine.apply_borrowed(changes)?)
    }

    fn sync(&self) -> Result<(), StoreError> {
        Ok(self.engine.sync()?)
    }

    fn lost(&self) -> Option<String> {
        self.engine.lost().map(str::to_owned)
    }

    fn rows(&self, space: Keyspace) -> u64 {
        self.engine.count(&[space as u8], Some(&[space as u8 + 1]))
    }

    fn disk_bytes(&self) -> u64 {
        self.path.as_deref().map_or(0, allocated_bytes)
    }

    fn found_damage(&self) -> u64 {
        self.engine.damage_count()
    }

    fn engine_stats(&self) -> super::EngineStats {
        self.engine.stats()
    }

    fn capacity(&self) -> Option<DiskCapacity> {
        let stats = rustix::fs::statvfs(self.path.as_ref()?).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
        // Not `f_bfree`: blocks reserved for root are unusable.
        let free_bytes = bytes(stats.f_bavail).saturating_sub(self.engine.compaction_bytes());
        Some(DiskCapacity { free_bytes, total_bytes: bytes(stats.f_blocks) })
    }

    fn reclaim(&self) {
        self.engine.reclaim();
    }

    fn checkpoint(&self) -> Result<Vec<CheckpointFile>, StoreError> {
        Ok(self.engine.checkpoint()?)
    }
}

fn engine_key(space: Keyspace, row: &[u8]) -> SmallVec<u8, 96> {
    let mut key = SmallVec::with_capacity(1 + row.len());
    key.push(space as u8);
    key.extend_from_slice_copy(row);
    key
}

/// Picks this node's value from a range. The fractional parts of multiples of the golden ratio are
/// far apart for any few consecutive numbers (Knuth, The Art of Computer Programming, volume 3,
/// section 6.4).
fn size_for_node(node: NodeId, range: Range<usize>) -> usize {
    let share = u64::from(node.0.wrapping_mul(0x9e37_79b9)); // A fraction of 2^32.
    range.start + (((range.end - range.start) as u64 * share) >> 32) as usize
}

/// Returns the bytes allocated to the files under a directory. File lengths are misleading because
/// some files are preallocated. A file that is deleted concurrently counts as 0.
fn allocated_bytes(dir: &Path) -> u64 {
    // The unit of st_blocks, regardless of the file system's block size.
    const BLOCK_BYTES: u64 = 512;
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path()),
            Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
            Err(_) => 0,
        })
        .sum()
}

/// Strips the keyspace prefix from an engine key.
fn strip_keyspace(
    row: Result<(Bytes, Bytes), EngineError>,
) -> Result<(Bytes, Bytes), StoreReadError> {
    row.map(|(key, value)| (key.slice(1..), value)).map_err(to_read_error)
}

fn to_store_damage(damage: atoll_engine::Damage) -> StoreDamage {
    let atoll_engine::Damage { id, first, last, cause } = damage;
    StoreDamage { id, first, last, cause }
}

fn to_read_error(error: EngineError) -> StoreReadError {
    match error.damage() {
        Some(damage) => StoreReadError::Damaged(to_store_damage(damage.clone())),
        None => StoreReadError::Failed(error.into()),
    }
}

impl From<EngineError> for StoreError {
    fn from(error: EngineError) -> StoreError {
        StoreError(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ends_at_the_examined_limit_and_resumes_in_both_directions() {
        let settings = EngineSettings { has_threads: false, ..EngineSettings::default() };
        let fs = Arc::new(atoll_engine::MemoryFs::default());
        let store = EngineStore::open_in(fs, settings).expect("the store opens");
        for space in [Keyspace::Data, Keyspace::Hints, Keyspace::Meta] {
            let write = |row: u8| {
                let value = matches!(row, 4 | 5).then(|| Bytes::from("v"));
                RowWrite { space, row: vec![row].into(), value }
            };
            store.apply(&(0..10).map(write).collect::<Vec<_>>()).expect("writable");
        }
        for (direction, position, expected) in
            [(ScanDirection::Forward, 2, [4, 5]), (ScanDirection::Reverse, 7, [5, 4])]
        {
            let scan = RowScan { direction, ..RowScan::new(Keyspace::Hints, b"", None) };
            let first =
                store.read_page(&RowScan { examined_max: 3, ..scan.clone() }).expect("read");
            assert_eq!((first.rows.len(), first.next.as_deref()), (0, Some(&[position][..])));
            let rest = store.read_page(&RowScan { after: first.next, ..scan }).expect("read");
            let rows: Vec<u8> = rest.rows.iter().map(|(row, _)| row[0]).collect();
            assert_eq!((rows, rest.next), (expected.to_vec(), None));
        }
    }

    /// With equal sizes, all owners of a key would flush at the same time.
    #[test]
    fn consecutive_node_ids_get_different_memtable_sizes() {
        for first in 0..1000 {
            let mut sizes: Vec<usize> = (first..first + 5)
                .map(|node| size_for_node(NodeId(node), MEMTABLE_BYTES))
                .collect();
            sizes.sort_unstable();
            assert!(sizes.iter().all(|size| MEMTABLE_BYTES.contains(size)));
            assert!(sizes.windows(2).all(|pair| pair[1] - pair[0] > 1 << 19), "{first}: {sizes:?}");
        }
    }
}
