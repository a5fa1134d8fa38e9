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
//! | `table-N` | names in order, in blocks with a checksum: `src/table.rs` |
//! | `manifest` | which tables and old segments there are, and from where the log must be read again: `src/manifest.rs` |
//!
//! A read looks at the memtables and then at the tables, newest first, through a cache of their blocks. `src/version.rs` is all of them at one moment; `src/maintenance.rs` makes the
//! next one from it: it writes memtables out, merges tables and collects segments, on two threads of its own or when it is told to.
//!
//! **After a crash** the log is read from where the newest table ends. Batches behind the last sync may be missing, never one before
//! another. Whether something is missing that *was* synced the engine can mostly tell, because each batch says up to which number
//! the log was safe when it was written ([`Engine::lost`]).
//!
//! **What the engine does not check**: values that lie in the log are given back as they are. Whoever stores them puts a checksum into
//! them, of the name too.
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
mod table;
mod version;

pub use damage::{Damage, Verified};
pub use engine::{Change, Engine, Settings, Snapshot, newest_log};
pub use files::{Directory, File, Folder};
pub use memory_fs::{Corruption, MemoryFs, SECTOR_BYTES};

/// The engine cannot go on. After the first one nothing is written any more: nobody knows what is on the disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{what}")]
pub struct EngineError {
    what: String,
    /// There was no room on the disk.
    is_full: bool,
}

pub(crate) type Result<T> = std::result::Result<T, EngineError>;

impl EngineError {
    pub(crate) fn new(what: impl Into<String>) -> EngineError {
        EngineError { what: what.into(), is_full: false }
    }
}

/// What was tried when the system refused.
pub(crate) fn cannot(what: impl std::fmt::Display) -> impl FnOnce(std::io::Error) -> EngineError {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    move |error| EngineError {
        what: format!("cannot {what}: {error}"),
        is_full: matches!(error.kind(), StorageFull | QuotaExceeded),
    }
}
