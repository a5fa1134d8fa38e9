//! A node's persistent storage, and the rules for acknowledging writes.
//!
//! A [`Store`] is an ordered map with atomic batches and a `sync` operation.
//! [`engine::EngineStore`] implements it on a real disk, and [`memory::MemoryStore`] in memory with
//! simulated loss of unsynced writes. [`crate::testing::faulty_store::FaultyStore`] injects
//! failures into either. [`commit::CommitQueue`] groups writes, applies and syncs them together,
//! and only then acknowledges them.
//!
//! - [`record`]: the row of one key, with its checksum
//! - [`meta`]: the node's metadata rows
//! - [`summary`]: the digest row stored with each record
//! - [`lifetime_rows`]: the index of expiry times and tombstones
//! - [`rows`]: the encoding of row keys
//! - [`checkpoint`]: the store's files at one instant, for a backup
//! - [`mark`]: the last commit number, kept outside the store
//! - [`volatile_mark`]: the same number, kept in the host's memory
//! - [`directory`]: the other files in the data directory
//! - [`crate::testing::damage`]: deliberate corruption of those files

use std::cell::RefCell;

pub use atoll_engine::EngineStats;
use bytes::{Bytes, BytesMut};

pub(crate) mod causal_summary;
pub mod checkpoint;
pub mod commit;
mod damage;
pub mod directory;
pub(crate) mod disk_space;
pub mod engine;
pub mod feed_rows;
pub mod guard;
pub(crate) mod journal;
pub mod lifetime_rows;
pub mod mark;
pub mod memory;
pub mod meta;
pub mod record;
pub(crate) mod row_table;
pub mod rows;
mod scan;
pub mod strong_state;
pub mod summary;
pub mod volatile_mark;

pub use damage::{StoreDamage, StoreReadError, VerifyProgress};
pub use scan::{RowPage, RowScan, ScanDirection, StorePage, scan_rows};

/// One of the ordered maps in a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Keyspace {
    /// Records of keys, ordered by partition, bucket and key.
    Data,
    /// Hints stored for other owners.
    Hints,
    /// The node's metadata: counter reservations, starts, the view, the commit number.
    Meta,
    /// The digest of each record's state, in token order. The Merkle trees are built from these.
    Digests,
    /// Corrupt records, under their row keys. A key is unverified while it has a row here.
    Quarantine,
    /// A second copy of [`Keyspace::Meta`], maintained by [`guard::GuardedStore`].
    Mirror,
    /// The index of expiry times and tombstones; see [`lifetime_rows`].
    Lifetimes,
    /// Checkpoints of the Merkle trees and the journal of their changes.
    Trees,
    /// The rows of indexed buckets, ordered by key and value.
    ValueIndex,
    /// The index of the change feeds; see [`feed_rows`].
    Feed,
    /// The entries of the secondary indexes, ordered by bucket, index and value.
    SecondaryIndex,
}

impl Keyspace {
    /// All keyspaces.
    pub const ALL: [Keyspace; 11] = [
        Keyspace::Data,
        Keyspace::Hints,
        Keyspace::Meta,
        Keyspace::Digests,
        Keyspace::Quarantine,
        Keyspace::Mirror,
        Keyspace::Lifetimes,
        Keyspace::Trees,
        Keyspace::ValueIndex,
        Keyspace::Feed,
        Keyspace::SecondaryIndex,
    ];
}

/// A write or delete of one row.
#[derive(Clone, Debug)]
pub struct RowWrite {
    /// The keyspace.
    pub space: Keyspace,
    /// The row key: 1 to 65,534 bytes.
    pub row: Bytes,
    /// The new value; `None` deletes the row.
    pub value: Option<Bytes>,
}

impl RowWrite {
    /// Returns the size of the row key plus the value.
    pub fn bytes(&self) -> usize {
        self.row.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Concatenates a few bytes in a buffer that the thread's recent writes share, which saves two
/// allocations. The result keeps 4 KiB in memory, so it must not outlive its commit.
pub(crate) fn transient_bytes(parts: &[&[u8]]) -> Bytes {
    thread_local!(static BUFFER: RefCell<BytesMut> = RefCell::new(BytesMut::with_capacity(4 << 10)));
    BUFFER.with_borrow_mut(|buffer| {
        parts.iter().for_each(|part| buffer.extend_from_slice(part));
        buffer.split().freeze()
    })
}

/// The size and free space of the file system that holds a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskCapacity {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// Total size in bytes.
    pub total_bytes: u64,
}

/// A storage engine failure. It is never retried, because the disk's content is unknown after a
/// failed fsync.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("storage failed: {0}")]
pub struct StoreError(pub String);

impl From<StoreError> for String {
    fn from(error: StoreError) -> String {
        error.to_string()
    }
}

/// An ordered map with atomic batches. All calls block.
pub trait Store: Send + Sync {
    /// Returns the value of a row.
    ///
    /// # Errors
    /// The row is or may be corrupt, or the store has failed.
    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError>;

    /// Like [`Store::read`], but never waits for the disk. Returns `None` if the row is not cached
    /// or cannot be read; `read` then loads it or reports the error.
    fn read_cached(&self, space: Keyspace, row: &[u8]) -> Option<Option<Bytes>> {
        self.read(space, row).ok()
    }

    /// Like [`Store::read_cached`] for a record, but may return only its head. Returns `None` for a
    /// missing record too.
    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes>;

    /// Returns one page of a scan. Corrupt ranges are skipped and reported, and only intact rows
    /// count against the row limit.
    ///
    /// # Errors
    /// The store has failed.
    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError>;

    /// Returns all known corruption that has not been resolved.
    fn damage(&self) -> Vec<StoreDamage> {
        Vec::new()
    }

    /// Returns a counter that increases when corruption is found, before the call that has found it
    /// returns.
    fn found_damage(&self) -> u64;

    /// Returns the state of the engine's background work.
    fn engine_stats(&self) -> EngineStats {
        EngineStats::default()
    }

    /// Durably discards corrupt data; see [`atoll_engine::Engine::resolve_damage`]. Unknown IDs are
    /// ignored.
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
    fn verify(&self, _budget_bytes: u64) -> Result<VerifyProgress, StoreError> {
        Ok(VerifyProgress { bytes: 0, is_complete: true })
    }

    /// Applies all writes atomically. Reads see them immediately, but a crash may still lose them.
    ///
    /// # Errors
    /// The engine failed.
    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError>;

    /// Makes all previously applied writes durable.
    ///
    /// # Errors
    /// The engine failed. Writes applied since the last sync may or may not be on disk.
    fn sync(&self) -> Result<(), StoreError>;

    /// Describes the data that was missing when the store was opened, if any was detected. Cleared
    /// by the first synced write.
    fn lost(&self) -> Option<String> {
        None
    }

    /// Returns the approximate number of rows.
    fn rows(&self, space: Keyspace) -> u64;

    /// Returns the bytes used on disk.
    fn disk_bytes(&self) -> u64;

    /// Returns the size and free space of the file system, or `None` if they are unknown.
    fn capacity(&self) -> Option<DiskCapacity>;

    /// Starts reclaiming the space of overwritten and deleted rows, and returns immediately. An
    /// engine that receives writes does this automatically.
    fn reclaim(&self);

    /// Returns engine files that hold all applied rows, without copying them. The store retains
    /// these files while the result is held.
    ///
    /// # Errors
    /// The store has failed, or has corrupt files that it has not replaced yet.
    fn checkpoint(&self) -> Result<Vec<checkpoint::CheckpointFile>, StoreError>;
}
