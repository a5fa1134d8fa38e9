//! The storage engine: an ordered map in a folder, with atomic batches.
//!
//! A value is written **once**, to a log, and stays where it lies. What is sorted, written out and merged are the names, each with the
//! place of its value: for values of a kibibyte that is a fifteenth of the bytes. (WiscKey: Lu et al., *Separating Keys from
//! Values in SSD-conscious Storage*, FAST 2016. Short values lie beside their names.)
//!
//! ```text
//!   apply ──▶ log segment          one write per batch, one fdatasync per sync
//!      └────▶ memtable             name -> place of the value
//!                │ is full
//!                ▼                             ┌─────────────────┐
//!             sorted table ──▶ merged tables   │ old log segment │ ──▶ what is still needed of it is appended again,
//!                              with fewer rows └─────────────────┘     and its file is used anew
//! ```
//!
//! | file | holds |
//! |---|---|
//! | `log-N` | batches in order, each with its number and a checksum: `src/log.rs` |
//! | `keys-N` | a copy of the batches' headers and keys, until they are in tables |
//! | `table-N` | names in order, in blocks with a checksum: `src/table.rs` |
//! | `index-N` | a copy of the table's index and filter |
//! | `manifest`, `manifest-copy` | which tables and old segments there are, and from where the log must be read again: `src/manifest.rs` |
//!
//! A read looks at the memtables and then at the tables, newest first, through a cache of their blocks. `src/version.rs` is all of them at one moment; `src/maintenance.rs` makes the
//! next one from it: it writes memtables out, merges tables and collects segments, on two threads of its own or when it is told to.
//!
//! **After a crash** the log is read from where the newest table ends. Batches behind the last sync may be missing, never one before
//! another (`src/replay.rs`).
//!
//! **Corruption costs only the damaged rows.** Headers, keys and values have separate checksums, and
//! all metadata is stored twice. The engine opens whatever the condition of its files. A read of a
//! row that is or may be damaged fails, and never returns an older version or `None`, until the row
//! is written again or the caller [resolves](Engine::resolve_damage) the [`Damage`]
//! (`src/damage.rs`). [`Engine::verify`] finds latent corruption (`src/verify.rs`).
//!
//! ```
//! use atoll_engine::{Change, Directory, Engine, Settings};
//!
//! let folder = tempfile::tempdir()?;
//! let engine = Engine::open(Directory::at(folder.path())?, Settings::default())?;
//! engine.apply(vec![Change::put("apples", "two"), Change::put("pears", "none")])?;
//! engine.sync()?;
//! assert_eq!(engine.get(b"apples")?.as_deref(), Some(&b"two"[..]));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod block_cache;
mod damage;
mod engine;
mod files;
mod filter;
mod key;
mod log;
mod maintenance;
mod manifest;
mod memory_fs;
mod memtable;
mod merge;
mod recovery;
mod replay;
mod table;
mod verify;
mod version;

pub use damage::{Damage, Mutation, Verified};
pub use engine::{Change, Engine, Settings, Snapshot};
pub use files::{Directory, File, Folder};
pub use memory_fs::{Corruption, MemoryFs, SECTOR_BYTES};
pub use recovery::{NewestLog, newest_log};

/// A failed operation. A read fails only because of [damage](EngineError::damage), and the engine
/// keeps working. After a failed write or sync the state of the disk is unknown, so the engine
/// writes nothing more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct EngineError {
    what: String,
    /// There was no room on the disk.
    is_full: bool,
    damage: Option<Box<Damage>>,
}

pub(crate) type Result<T> = std::result::Result<T, EngineError>;

impl EngineError {
    pub(crate) fn new(what: impl Into<String>) -> EngineError {
        EngineError { what: what.into(), is_full: false, damage: None }
    }

    /// Returns the damage that made a read fail.
    pub fn damage(&self) -> Option<&Damage> {
        self.damage.as_deref()
    }
}

impl From<Damage> for EngineError {
    fn from(damage: Damage) -> EngineError {
        let what = format!("stored data is damaged: {}", damage.cause);
        EngineError { what, is_full: false, damage: Some(Box::new(damage)) }
    }
}

/// What was tried when the system refused.
pub(crate) fn cannot(what: impl std::fmt::Display) -> impl FnOnce(std::io::Error) -> EngineError {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    move |error| EngineError {
        what: format!("cannot {what}: {error}"),
        is_full: matches!(error.kind(), StorageFull | QuotaExceeded),
        damage: None,
    }
}
