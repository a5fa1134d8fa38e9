//! The manifest: which files belong to the engine, and from where the log must be read when it is opened.
//!
//! There are two copies. Each is written under a temporary name, synced and renamed. The engine
//! removes a file only after both copies have stopped naming it, so either copy is sufficient.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    Damage, EngineError, Folder, Result, cannot,
    damage::correct_bit,
    files::{Reader, open_or_missing},
    log::{Condition, Position},
    table::Hole,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// Drawn when the store was made: part of the checksums in the log.
    pub salt: u64,
    /// Increases with every write. A crash can leave copies of two generations.
    pub generation: u64,
    /// The tables hold everything before this place. Segment 0 means that there is no log yet.
    pub replay_from: Position,
    /// The tables, newest first, each with its known holes.
    pub tables: Vec<(u32, Vec<Hole>)>,
    pub next_table: u32,
    /// The segments before that place in which values lie that the tables name, and where each ends.
    pub segments: Vec<(u32, u64, Condition)>,
    /// The IDs of the holes that have been resolved.
    pub resolved: Vec<u64>,
    pub damaged_rows: Vec<Damage>,
    /// What was missing when the engine was opened, until something is written after that.
    pub lost: Option<String>,
}

pub(crate) const NAMES: [&str; 2] = ["manifest", "manifest-copy"];

/// The format of all files, in front of the manifest.
const FORMAT: [u8; 8] = *b"ATLENG\x01\n";
const CHECKSUM_BYTES: usize = 8;

impl Manifest {
    /// Returns the newest intact copy, or `None` if there is none.
    ///
    /// # Errors
    /// A copy is intact but has another format.
    pub fn read(folder: &dyn Folder) -> Result<Option<Manifest>> {
        let mut newest: Option<Manifest> = None;
        for name in NAMES {
            let mut bytes = read_file(folder, name)?;
            if !is_intact(&bytes) && correct_bit(&mut bytes, is_intact).is_none() {
                continue;
            }
            let fields = bytes[..bytes.len() - CHECKSUM_BYTES].strip_prefix(&FORMAT);
            let manifest = fields.and_then(|fields| postcard::from_bytes::<Manifest>(fields).ok());
            let manifest = manifest.ok_or_else(|| {
                EngineError::new(format!("cannot read {name}: unsupported storage format"))
            })?;
            newest = newest.into_iter().chain([manifest]).max_by_key(|copy| copy.generation);
        }
        Ok(newest)
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = postcard::to_extend(self, FORMAT.to_vec()).expect("plain data");
        bytes.extend_from_slice(&xxh3_64(&bytes).to_le_bytes());
        bytes
    }

    /// Puts this one in the place of the last. It holds after a crash when this returns.
    pub fn write(&self, folder: &dyn Folder) -> Result<()> {
        let bytes = self.encode();
        let write = || {
            for name in NAMES {
                let file = folder.create(&format!("{name}.new"))?;
                file.write_at(&bytes, 0)?;
                file.sync()?;
            }
            folder.sync()?; // what it names is there before it is
            NAMES.iter().try_for_each(|name| folder.rename(&format!("{name}.new"), name))?;
            folder.sync()
        };
        write().map_err(cannot("write the manifest"))
    }

    /// Rewrites both copies unless they equal this manifest. Returns the number of bytes checked.
    pub fn verify(&self, folder: &dyn Folder) -> Result<u64> {
        let bytes = self.encode();
        let differs = |name: &&str| read_file(folder, name).is_ok_and(|found| found != bytes);
        if let Some(name) = NAMES.into_iter().find(differs) {
            tracing::warn!("{name} is corrupt or missing; rewriting it");
            self.write(folder)?;
        }
        Ok(2 * bytes.len() as u64)
    }
}

/// Returns the content of a file; empty if the file is missing.
fn read_file(folder: &dyn Folder, name: &str) -> Result<Vec<u8>> {
    let file = open_or_missing(folder, name)?;
    let mut reader = Reader::of(&*file);
    let length = reader.bytes as usize;
    Ok(reader.get(0, length).unwrap_or_default().to_vec())
}

fn is_intact(bytes: &[u8]) -> bool {
    let parts = bytes.split_last_chunk::<CHECKSUM_BYTES>();
    parts.is_some_and(|(content, checksum)| xxh3_64(content).to_le_bytes() == *checksum)
}
