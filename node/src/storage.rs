//! What a node keeps, and when it may say so.
//!
//! From the disk upwards: a [`Store`] is an ordered map with atomic batches and one `sync`; it has two implementations,
//! [`engine::EngineStore`] on a real disk and [`memory::MemoryStore`], which can lose what was not synced, and
//! [`crate::testing::faulty_store::FaultyStore`] breaks either on command. [`commit::Disk`] gathers writes, applies and syncs them together and
//! only then lets them be acknowledged. [`record`] is one key's row with its checksum, [`meta`] one of the node's own,
//! [`summary`] what is said of a record beside it, [`rows`] how rows are named, [`mark`] remembers the last commit outside
//! the store, [`directory`] is what else lies in the data directory, and
//! [`crate::testing::damage`] what may be done to it on purpose.

use std::sync::Arc;

use bytes::Bytes;

pub(crate) mod causal_cache;
pub mod commit;
mod damage;
pub mod directory;
pub(crate) mod disk_space;
pub mod engine;
pub mod guard;
pub mod mark;
pub mod memory;
pub mod meta;
pub mod record;
pub mod rows;
pub mod summary;

pub use damage::{Damage, Entries, Page, ReadError, Verified};

/// Which of the ordered maps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Space {
    /// Records of keys.
    Data,
    /// States kept for others.
    Hints,
    /// The node's own: leases, starts, the view, the commit number.
    Meta,
    /// Per record a fingerprint of its state, under the record's name: the trees are rebuilt from these.
    Digests,
    /// Damaged records, under their names; while one is here its key is in doubt.
    Quarantine,
    /// A second copy of [`Space::Meta`], maintained by [`guard::GuardedStore`].
    Mirror,
}

impl Space {
    /// All of them.
    pub const ALL: [Space; 6] =
        [Space::Data, Space::Hints, Space::Meta, Space::Digests, Space::Quarantine, Space::Mirror];
}

/// One row to be written or removed.
#[derive(Clone, Debug)]
pub struct Write {
    /// Where.
    pub space: Space,
    /// The row's name: 1 to 65,534 bytes.
    pub row: Bytes,
    /// What it shall hold; `None` removes it.
    pub value: Option<Bytes>,
}

impl Write {
    /// Bytes of the name and the value.
    pub fn bytes(&self) -> usize {
        self.row.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// How much fits on the file system that holds a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Room {
    /// Bytes this process may still take.
    pub free_bytes: u64,
    /// Bytes in all.
    pub total_bytes: u64,
}

/// The storage engine failed. There is no second try: after a failed fsync nobody knows what is on the disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("storage failed: {0}")]
pub struct StoreError(pub String);

/// An ordered map with atomic batches. All calls block.
pub trait Store: Send + Sync {
    /// The value of a row.
    ///
    /// # Errors
    /// The engine failed, or the row is damaged.
    fn get(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, StoreError>;

    /// Up to `limit` rows whose name begins with `prefix`, in order, after the row `after`.
    ///
    /// # Errors
    /// The engine failed, or the scanned range contains damage.
    fn scan(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError>;

    /// Like [`Store::get`], but distinguishes damage from a failure of the store.
    ///
    /// # Errors
    /// The row is or may be damaged, or the store has failed.
    fn read(&self, space: Space, row: &[u8]) -> Result<Option<Bytes>, ReadError> {
        Ok(self.get(space, row)?)
    }

    /// Like [`Store::scan`], but steps over damage and reports it. Only intact rows count
    /// against `limit`.
    ///
    /// # Errors
    /// The store has failed.
    fn read_page(
        &self,
        space: Space,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Page, StoreError> {
        Ok(Page { rows: self.scan(space, prefix, after, limit)?, damage: Vec::new() })
    }

    /// Returns all known damage that has not been resolved.
    fn damage(&self) -> Vec<Damage> {
        Vec::new()
    }

    /// Returns a counter that increases when damage is found, before the read that found it
    /// returns. It is cheap to poll.
    fn damage_found(&self) -> u64 {
        0
    }

    /// Durably discards damaged data; see [`atoll_engine::Engine::resolve_damage`]. Unknown IDs
    /// are ignored.
    ///
    /// # Errors
    /// The store has failed.
    fn resolve_damage(&self, _ids: &[u64]) -> Result<(), StoreError> {
        Ok(())
    }

    /// Checks roughly the next `budget_bytes` of the store's files, repairs what has a redundant
    /// copy, and adds the rest to [`Store::damage`].
    ///
    /// # Errors
    /// The store has failed.
    fn verify(&self, _budget_bytes: u64) -> Result<Verified, StoreError> {
        Ok(Verified { bytes: 0, is_complete: true })
    }

    /// Applies all writes or none. Reads see them at once; a crash may still lose them.
    ///
    /// # Errors
    /// The engine failed.
    fn apply(&self, writes: &[Write]) -> Result<(), StoreError>;

    /// Whatever was applied before this call is on stable storage when it returns.
    ///
    /// # Errors
    /// The engine failed; what was applied since the last sync may or may not be there.
    fn sync(&self) -> Result<(), StoreError>;

    /// What was missing when it was opened, if the store can tell, until something has been written and synced since.
    fn lost(&self) -> Option<String> {
        None
    }

    /// About how many rows.
    fn rows(&self, space: Space) -> u64;

    /// Bytes taken on disk.
    fn disk_bytes(&self) -> u64;

    /// How much still fits; `None` where nobody can tell.
    fn room(&self) -> Option<Room>;

    /// Begins to give back the space of what was overwritten and removed, and returns at once. An engine that is written to does
    /// that by itself.
    fn reclaim(&self);

    /// All rows as they are now, whatever is written later. Taken at once; while it is held, the store keeps on disk what
    /// is overwritten and removed.
    fn snapshot(&self) -> Arc<dyn Snapshot>;
}

/// Rows of a store at one moment.
pub trait Snapshot: Send + Sync {
    /// The rows of a space in order, after the row `after`, each read from the disk when it is its turn.
    fn rows_after(&self, space: Space, after: Option<&[u8]>) -> Rows<'_>;

    /// Like [`Snapshot::rows_after`], but distinguishes damage from a failure of the store.
    fn entries_after(&self, space: Space, after: Option<&[u8]>) -> Entries<'_> {
        Box::new(self.rows_after(space, after).map(|row| Ok(row?)))
    }
}

/// Names and values, or that the engine failed.
pub type Rows<'a> = Box<dyn Iterator<Item = Result<(Bytes, Bytes), StoreError>> + 'a>;
