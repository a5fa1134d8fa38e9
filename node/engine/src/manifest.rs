//! The manifest, which lists the engine's files and the WAL replay position.
//!
//! There are two copies. Each is written under a temporary name, synced and renamed. The engine
//! removes a file only after both copies have stopped naming it, so either copy is sufficient.

use std::{collections::BTreeMap, fs, path::Path};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Damage, EngineDir, EngineError, EngineResult,
    damage::correct_bit,
    files::{BufferedReader, open_or_missing},
    io_error,
    log::{SegmentCondition, WalPosition},
    table::Hole,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EngineManifest {
    /// A random value chosen when the store was created, and mixed into WAL checksums.
    pub salt: u64,
    /// Increases with every write. A crash can leave copies of two generations.
    pub generation: u64,
    /// The tables contain everything before this position. Segment 0 means that there is no WAL
    /// yet.
    pub replay_from: WalPosition,
    /// The tables, each with its known holes.
    pub tables: Vec<(u32, Vec<Hole>)>,
    /// The key ranges in order. Empty in a new or rebuilt manifest, whose tables are oldest first.
    pub ranges: Vec<ManifestRange>,
    pub next_table: u32,
    /// The earlier segments that tables point into, each with its end offset and condition.
    pub segments: Vec<(u32, u64, SegmentCondition)>,
    /// See [`EngineVersion::live_bytes`](crate::version::EngineVersion::live_bytes).
    pub live_bytes: BTreeMap<u32, u64>,
    /// The IDs of the holes that have been resolved.
    pub resolved: Vec<u64>,
    pub damaged_rows: Vec<Damage>,
    /// A description of data found missing at opening. Cleared after the next synced write.
    pub lost: Option<String>,
}

/// The stored form of a [`KeyRange`](crate::ranges::KeyRange).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ManifestRange {
    pub start: Bytes,
    /// The number and weight of each table, oldest first.
    pub slices: Vec<(u32, u64)>,
    pub dead_bytes: u64,
}

pub(crate) const NAMES: [&str; 2] = ["manifest", "manifest-copy"];

/// The magic number and format version at the start of the manifest. It applies to all files.
const FORMAT: [u8; 8] = *b"ATLENG\x03\n";
const MAGIC_BYTES: usize = 6;
const CHECKSUM_BYTES: usize = 8;

/// The only format version that the engine reads and writes.
pub const FORMAT_VERSION: u8 = FORMAT[MAGIC_BYTES];

/// Returns the format version of the store in a directory if it is not [`FORMAT_VERSION`]. Changes
/// nothing, and ignores a copy of the manifest that is missing, unreadable or corrupt.
pub fn unsupported_version(store: &Path) -> Option<u8> {
    NAMES.into_iter().find_map(|name| {
        let bytes = fs::read(store.join(name)).ok().filter(|bytes| is_intact(bytes))?;
        Some(bytes[MAGIC_BYTES]).filter(|version| *version != FORMAT_VERSION)
    })
}

impl EngineManifest {
    /// Returns the newest intact copy, or `None` if there is none.
    ///
    /// # Errors
    /// A copy is intact but has another format.
    pub fn read(dir: &dyn EngineDir) -> EngineResult<Option<EngineManifest>> {
        let mut newest: Option<EngineManifest> = None;
        for name in NAMES {
            let mut bytes = read_file(dir, name)?;
            if !is_intact(&bytes) && correct_bit(&mut bytes, is_intact).is_none() {
                continue;
            }
            let fields = bytes[..bytes.len() - CHECKSUM_BYTES].strip_prefix(&FORMAT);
            let manifest =
                fields.and_then(|fields| postcard::from_bytes::<EngineManifest>(fields).ok());
            let manifest = manifest.ok_or_else(|| {
                EngineError::new(format!("cannot read {name}: unsupported storage format"))
            })?;
            newest = newest.into_iter().chain([manifest]).max_by_key(|copy| copy.generation);
        }
        Ok(newest)
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::serialize_with_flavor(self, FORMAT.to_vec()).expect("plain data");
        bytes.extend_from_slice(&xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// Atomically and durably replaces the stored manifest.
    pub fn write(&self, dir: &dyn EngineDir) -> EngineResult<()> {
        let bytes = self.encode();
        let write = || {
            for name in NAMES {
                let file = dir.create(&format!("{name}.new"))?;
                file.write_at(&bytes, 0)?;
                file.sync()?;
            }
            dir.sync()?; // the listed files must be durable before the manifest
            NAMES.iter().try_for_each(|name| dir.rename(&format!("{name}.new"), name))?;
            dir.sync()
        };
        write().map_err(io_error("write the manifest"))
    }

    /// Rewrites both copies unless they equal this manifest. Returns the number of bytes checked.
    pub fn verify(&self, dir: &dyn EngineDir) -> EngineResult<u64> {
        let bytes = self.encode();
        let differs = |name: &&str| read_file(dir, name).is_ok_and(|actual| actual != bytes);
        if let Some(name) = NAMES.into_iter().find(differs) {
            tracing::warn!("{name} is corrupt or missing; rewriting it");
            self.write(dir)?;
        }
        Ok(2 * bytes.len() as u64)
    }
}

/// Returns the content of a file; empty if the file is missing.
fn read_file(dir: &dyn EngineDir, name: &str) -> EngineResult<Vec<u8>> {
    let file = open_or_missing(dir, name)?;
    let mut reader = BufferedReader::new(&*file);
    let length = reader.bytes as usize;
    Ok(reader.get(0, length).unwrap_or_default().to_vec())
}

fn is_intact(bytes: &[u8]) -> bool {
    let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(content, checksum)| xxh3_64(content).to_le_bytes() == *checksum)
}
