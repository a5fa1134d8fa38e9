//! The storage engine: an LSM tree with atomic batches, stored in one directory.
//!
//! A value of more than 256 bytes is written **once**, to the write-ahead log (WAL), which also
//! serves as the value log. Only keys, short values and value pointers are sorted, flushed and
//! compacted. (WiscKey: Lu et al., *Separating Keys from Values in SSD-conscious Storage*, FAST
//! 2016.)
//!
//! ```text
//!   apply ──▶ WAL segment      one write per batch, one fdatasync per sync
//!      └────▶ memtable         key -> short value or value pointer
//!                │ flush
//!                ▼
//!             SSTable ──▶ compacted SSTables
//!
//!   old WAL segment ──▶ live values are appended again, and the file is recycled
//! ```
//!
//! | File | Content |
//! |---|---|
//! | `log-N` | batches in order, each with its number and a checksum: `src/log.rs` |
//! | `keys-N` | a copy of the batches' headers and keys, until they are in tables |
//! | `table-N` | an SSTable of sorted keys in checksummed blocks: `src/table.rs` |
//! | `index-N` | a copy of the table's index and Bloom filter |
//! | `manifest`, `manifest-copy` | key ranges, files and the replay position: `src/manifest.rs` |
//!
//! A read checks the memtables and then the SSTables of its key range (`src/ranges.rs`), newest
//! first, through a block cache. `src/version.rs` is an immutable snapshot of both.
//! `src/maintenance.rs` runs `src/flush.rs`, `src/compaction.rs` and `src/collection.rs`, either on
//! three background threads or on request.
//!
//! **After a crash**, the WAL is replayed from the end of the newest table. Batches after the last
//! sync may be lost, but the surviving batches always form a prefix (`src/replay.rs`).
//!
//! **Corruption costs only the damaged rows.** Headers, keys and values have separate checksums,
//! and all metadata is stored twice. The engine opens whatever the condition of its files. A read
//! of a row that is or may be damaged fails, and never returns an older version or `None`, until
//! the row is written again or the caller [resolves](Engine::resolve_damage) the [`Damage`]
//! (`src/damage.rs`). [`Engine::verify`] finds latent corruption (`src/verify.rs`).
//!
//! ```
//! use atoll_engine::{ OsDirectory, Engine, EngineSettings};
//!
//! let dir = tempfile::tempdir()?;
//! let engine = Engine::open(OsDirectory::create_at(dir.path())?, EngineSettings::default())?;
//! engine.apply_borrowed([([&b"app"[..], b"les"], Some(&b"two"[..]))].into_iter())?;
//! engine.sync()?;
//! assert_eq!(engine.get(b"apples")?.as_deref(), Some(&b"two"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod block_cache;
mod checkpoint;
mod collection;
mod compaction;
mod damage;
mod engine;
mod files;
mod filter;
mod flush;
mod key;
mod log;
mod maintenance;
mod manifest;
mod memory_fs;
mod memtable;
mod merge;
mod ranges;
mod recovery;
mod replay;
mod scan;
mod table;
mod verify;
mod version;
mod write_path;

pub use checkpoint::CheckpointFile;
pub use damage::{Damage, EngineMutation, VerifyProgress};
pub use engine::{Engine, EngineSettings, EngineStats};
pub use files::{EngineDir, EngineFile, OsDirectory};
pub use filter::FilteredPrefix;
pub use key::HEAD_BYTES;
pub use manifest::{FORMAT_VERSION, unsupported_version};
pub use memory_fs::{Corruption, MemoryFs, SECTOR_BYTES};
pub use recovery::{NewestLog, newest_log};
pub use scan::{EngineRows, ScanOptions};

/// A failed operation. A read fails only because of [damage](EngineError::damage), and the engine
/// keeps working. After a failed write or sync the state of the disk is unknown, so the engine
/// writes nothing more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct EngineError {
    message: String,
    /// True if the disk was full.
    is_full: bool,
    damage: Option<Box<Damage>>,
}

pub(crate) type EngineResult<T> = std::result::Result<T, EngineError>;

impl EngineError {
    pub(crate) fn new(message: impl Into<String>) -> EngineError {
        EngineError { message: message.into(), is_full: false, damage: None }
    }

    /// Returns the damage that made a read fail.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_deref()
    }
}

impl From<Damage> for EngineError {
    fn from(damage: Damage) -> EngineError {
        let message = format!("stored data is corrupt: {}", damage.cause);
        EngineError { message, is_full: false, damage: Some(Box::new(damage)) }
    }
}

/// Returns a function that wraps an I/O error as "cannot {operation}: {error}".
pub(crate) fn io_error(
    operation: impl std::fmt::Display,
) -> impl FnOnce(std::io::Error) -> EngineError {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    move |error| EngineError {
        message: format!("cannot {operation}: {error}"),
        is_full: matches!(error.kind(), StorageFull | QuotaExceeded),
        damage: None,
    }
}
