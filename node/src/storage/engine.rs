//! The store on a real disk: our own engine, [`atoll_engine`], with all spaces in one map.
//!
//! ```text
//!   name of a row in the engine:   space, 1 byte | name
//! ```
//!
//! The engine verifies everything that it reads and reports corruption as [`Damage`]. Records and
//! the node's own rows have end-to-end checksums as well: see [`super::record`] and [`super::meta`].

use std::{
    ops::{Bound, Range},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_engine::{Change, Directory, Engine, EngineError, Folder, Settings};
use atoll_ring::NodeId;
use bytes::Bytes;

use super::{
    Damage, Entries, Page, ReadError, Room, Rows, Snapshot, Space, Store, StoreError, Verified,
    Write,
};
use crate::mutation::{self, Mutation};

/// The store of a node.
pub struct EngineStore {
    engine: Engine,
    /// `None` if the files are not on a real file system.
    path: Option<PathBuf>,
}

/// A memtable of this size is written out. Each node has its own, see [`of_node`].
///
/// The owners of a key take the same writes. With memtables of one size they would all write them out at the same
/// moment, and no quorum could do without the slow ones.
const MEMTABLE_BYTES: Range<usize> = 4 << 20..8 << 20;

impl EngineStore {
    /// Opens the store in a directory, or creates one of no node in particular.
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
        let memtable_bytes = of_node(node, MEMTABLE_BYTES);
        let folder = Directory::at(path).map_err(|error| StoreError(error.to_string()))?;
        let settings = Settings { memtable_bytes, ..Settings::default() };
        Ok(EngineStore { path: Some(path.into()), ..Self::open_in(folder, settings)? })
    }

    /// Opens or creates a store on any file system, such as [`atoll_engine::MemoryFs`]. The store
    /// reports neither its disk usage nor free space.
    ///
    /// # Errors
    /// As [`EngineStore::open_for`].
    pub fn open_in(folder: Arc<dyn Folder>, settings: Settings) -> Result<Self, StoreError> {
        let mut settings = settings;
        if mutation::is_on(Mutation::StopReplayAtDamage) {
            settings.mutation = Some(atoll_engine::Mutation::StopReplayAtDamage);
        } else if mutation::is_on(Mutation::HideDamagedBlock) {
            settings.mutation = Some(atoll_engine::Mutation::HideDamagedBlock);
        }
        Ok(EngineStore { engine: Engine::open(folder, settings).map_err(failed)?, path: None })
    }

    /// Runs one step of background work for a store that was opened without threads. Returns
    /// true if there was work to do.
    ///
    /// # Errors
    /// The engine failed.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        self.engine.maintain().map_err(failed)
    }

    fn entries(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), ReadError>> + use<> {
        let begin = name(space, prefix);
        let after = after.map(|after| name(space, after));
        let from = match &after {
            Some(after) if *after >= begin => Bound::Excluded(&after[..]),
            _ => Bound::Included(&begin[..]),
        };
        self.engine.rows(&begin, from).map(entry)
    }
}

impl Store for EngineStore {
    fn get(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, StoreError> {
        Ok(self.read(space, row)?)
    }

    fn scan(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        self.entries(space, prefix, after).take(limit).map(|row| Ok(row?)).collect()
    }

    fn read(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, ReadError> {
        self.engine.get(&name(space, row)).map_err(unreadable)
    }

    fn read_page(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page, StoreError> {
        let (mut page, mut entries) = (Page::default(), self.entries(space, prefix, after));
        while page.rows.len() < limit {
            match entries.next() {
                Some(Ok(row)) => page.rows.push(row),
                Some(Err(ReadError::Damaged(damage))) => page.damage.push(damage),
                Some(Err(ReadError::Failed(error))) => return Err(error),
                None => break,
            }
        }
        Ok(page)
    }

    fn damage(&self) -> Vec<Damage> {
        self.engine.damage().into_iter().map(damage_of).collect()
    }

    fn damage_found(&self) -> u64 {
        self.engine.damage_found()
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        self.engine.resolve_damage(ids).map_err(failed)
    }

    fn verify(&self, budget_bytes: u64) -> Result<Verified, StoreError> {
        self.engine.verify(budget_bytes).map_err(failed)
    }

    fn apply(&self, writes: &[Write]) -> Result<(), StoreError> {
        let changes = writes.iter().map(Change::from).collect();
        self.engine.apply(changes).map_err(failed)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.engine.sync().map_err(failed)
    }

    fn lost(&self) -> Option<String> {
        self.engine.lost().map(str::to_owned)
    }

    fn rows(&self, space: Space) -> u64 {
        let (from, to) = (name(space, b""), [space as u8 + 1]);
        self.engine.count(&from, Some(&to))
    }

    fn disk_bytes(&self) -> u64 {
        self.path.as_deref().map_or(0, blocks_under)
    }

    fn room(&self) -> Option<Room> {
        let seen = rustix::fs::statvfs(self.path.as_ref()?).ok()?;
        let bytes = |blocks: u64| blocks.saturating_mul(seen.f_frsize);
        // not f_bfree: what only root may take is of no use to us; and merging the tables may take their size once more
        let free_bytes = bytes(seen.f_bavail).saturating_sub(self.engine.table_bytes());
        Some(Room { free_bytes, total_bytes: bytes(seen.f_blocks) })
    }

    fn reclaim(&self) {
        self.engine.reclaim();
    }

    fn snapshot(&self) -> Arc<dyn Snapshot> {
        Arc::new(Moment(self.engine.snapshot().map_err(failed)))
    }
}

/// The engine's snapshot of all spaces, or that there was none to be had.
struct Moment(Result<atoll_engine::Snapshot, StoreError>);

impl Snapshot for Moment {
    fn rows_after(&self, space: Space, after: Option<&[u8]>) -> Rows<'_> {
        Box::new(self.entries_after(space, after).map(|row| Ok(row?)))
    }

    fn entries_after(&self, space: Space, after: Option<&[u8]>) -> Entries<'_> {
        let snapshot = match &self.0 {
            Ok(snapshot) => snapshot,
            Err(error) => return Box::new(std::iter::once(Err(error.clone().into()))),
        };
        let begin = name(space, after.unwrap_or_default());
        let from = match after {
            Some(_) => Bound::Excluded(&begin[..]),
            None => Bound::Included(&begin[..]),
        };
        Box::new(snapshot.rows(&[space as u8], from).map(entry))
    }
}

impl From<&Write> for Change {
    fn from(write: &Write) -> Change {
        Change { name: name(write.space, &write.row), value: write.value.clone() }
    }
}

fn name(space: Space, row: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(1 + row.len());
    name.push(space as u8);
    name.extend_from_slice(row);
    name
}

/// This node's size from a range. The multiples of the golden ratio, without what is before the point, lie far from one
/// another for any few numbers in a row (Knuth, The Art of Computer Programming, volume 3, section 6.4).
fn of_node(node: NodeId, range: Range<usize>) -> usize {
    let share = u64::from(node.0.wrapping_mul(0x9e37_79b9)); // of 2^32
    range.start + (((range.end - range.start) as u64 * share) >> 32) as usize
}

/// Bytes really taken by the files in a folder: some are laid out ahead, so their length says nothing. A file that
/// vanishes meanwhile counts as none.
fn blocks_under(folder: &Path) -> u64 {
    const BLOCK_BYTES: u64 = 512; // the unit of st_blocks, whatever the file system uses
    let Ok(entries) = std::fs::read_dir(folder) else { return 0 };
    entries
        .flatten()
        .map(|entry| match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => blocks_under(&entry.path()),
            Ok(metadata) => metadata.blocks() * BLOCK_BYTES,
            Err(_) => 0,
        })
        .sum()
}

/// Removes the space from the name of a row.
fn entry(row: Result<(Bytes, Bytes), EngineError>) -> Result<(Bytes, Bytes), ReadError> {
    row.map(|(name, value)| (name.slice(1..), value)).map_err(unreadable)
}

fn damage_of(damage: atoll_engine::Damage) -> Damage {
    let atoll_engine::Damage { id, first, last, cause } = damage;
    Damage { id, first, last, cause }
}

fn unreadable(error: EngineError) -> ReadError {
    match error.damage() {
        Some(damage) => ReadError::Damaged(damage_of(damage.clone())),
        None => ReadError::Failed(failed(error)),
    }
}

fn failed(error: EngineError) -> StoreError {
    StoreError(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// With one size for all, the owners of a key wrote their memtables out at the same moment.
    #[test]
    fn memtables_are_not_in_step() {
        for first in 0..1000 {
            let mut sizes: Vec<usize> =
                (first..first + 5).map(|node| of_node(NodeId(node), MEMTABLE_BYTES)).collect();
            sizes.sort_unstable();
            assert!(sizes.iter().all(|size| MEMTABLE_BYTES.contains(size)));
            assert!(sizes.windows(2).all(|two| two[1] - two[0] > 1 << 19), "{first}: {sizes:?}");
        }
    }
}
