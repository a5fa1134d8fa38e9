//! Reports of corrupt or missing data, and how they are resolved.
//!
//! There are two kinds. A *damaged row* has an intact key and a value that cannot be read; the row
//! stays in the index and fails its checksum on every read. A *hole* ([`crate::table::Hole`]) is a
//! run of unreadable table blocks. A hole hides the older versions of the keys that it may contain,
//! so compaction does not merge tables across it, and garbage collection does not move the rows
//! that it hides. WAL batches whose keys are lost become a table that consists of one hole.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    EngineDir, EngineResult, EngineRows, FilteredPrefix, ScanOptions,
    block_cache::BlockCache,
    engine::EngineCore,
    key::{RowKey, StoredValue, ValuePointer},
    log::Segment,
    table::IndexMemory,
    version::EngineVersion,
};

/// A key range in which rows may be missing or stale because a file is corrupt.
///
/// Reads of affected keys fail until the key is written again or the damage is
/// [resolved](crate::Engine::resolve_damage). Keys in the range that are known to be unaffected
/// remain readable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Damage {
    /// Derived from the location of the damage, so it is the same after a restart.
    pub id: u64,
    /// The first key of the range.
    pub first: Bytes,
    /// The last key of the range, inclusive; `None` if the range has no upper bound.
    pub last: Option<Bytes>,
    /// The file, the offset and the kind of fault.
    pub cause: String,
}

impl Damage {
    /// Returns true if the key is in the range.
    pub fn covers(&self, key: &[u8]) -> bool {
        *self.first <= *key && self.last.as_ref().is_none_or(|last| *key <= **last)
    }
}

/// The progress made by one call of [`Engine::verify`](crate::Engine::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifyProgress {
    /// Bytes checked.
    pub bytes: u64,
    /// True if this call finished a pass over all files. The next call starts a new pass.
    pub is_complete: bool,
}

/// A deliberate bug, used to check that the simulator detects it.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EngineMutation {
    /// WAL replay treats the first corrupt batch as the end of the log.
    StopReplayAtDamage,
    /// A corrupt table block is treated as empty.
    HideDamagedBlock,
}

/// State shared by all versions and tables of an engine.
#[derive(Default)]
pub(crate) struct SharedEngineState {
    pub blocks: BlockCache,
    pub index_pages: IndexMemory,
    /// The directory from which the copies of the indexes are read.
    pub dir: Option<Arc<dyn EngineDir>>,
    /// See [`Engine::missing_files`](crate::Engine::missing_files).
    pub missing_files: Vec<String>,
    pub damaged_rows: Mutex<BTreeMap<u64, Damage>>,
    /// The number of damaged rows and holes found so far.
    pub damage_count: AtomicU64,
    pub filtered_prefix: Option<FilteredPrefix>,
    pub mutation: Option<EngineMutation>,
}

impl SharedEngineState {
    /// Counts and logs newly found damage.
    pub fn record_damage(&self, damage: &Damage) {
        self.damage_count.fetch_add(1, Ordering::AcqRel);
        tracing::warn!(cause = damage.cause, "found corrupt data in the store");
    }

    /// Records that the value of a row cannot be read.
    pub fn report_row(&self, key: &[u8], pointer: ValuePointer, fault: &str) -> Damage {
        let ValuePointer { segment, offset, .. } = pointer;
        let id = damage_id([0, segment.into(), offset.into()]);
        let mut rows = self.damaged_rows.lock();
        let damage = rows.entry(id).or_insert_with(|| {
            let key_bytes = Bytes::copy_from_slice(key);
            let cause = format!("value in {} at offset {offset}: {fault}", Segment::name(segment));
            let damage = Damage { id, first: key_bytes.clone(), last: Some(key_bytes), cause };
            self.record_damage(&damage);
            damage
        });
        damage.clone()
    }
}

/// Derives a damage ID from three numbers that identify a location.
pub(crate) fn damage_id(location: [u64; 3]) -> u64 {
    xxh3_64(location.map(u64::to_le_bytes).as_flattened())
}

/// The number of keys that are checked and removed while the WAL is locked.
const REMOVE_BATCH_SIZE: usize = 256;

/// Implements [`Engine::resolve_damage`](crate::Engine::resolve_damage).
pub(crate) fn resolve(core: &EngineCore, ids: &BTreeSet<u64>) -> EngineResult<()> {
    let version = core.version();
    let holes = version.tables.iter().flat_map(|table| version.open_holes(table));
    let holes: Vec<Damage> = holes.filter(|hole| ids.contains(&hole.id)).collect();
    let rows: Vec<RowKey> = {
        let rows = version.shared.damaged_rows.lock();
        ids.iter().filter_map(|id| Some(RowKey::new(&rows.get(id)?.first[..]))).collect()
    };
    if rows.is_empty() && holes.is_empty() {
        return Ok(());
    }
    // The rows that a hole hides become visible. If garbage collection has already dropped the
    // value of such a row, the row is known to be obsolete and would only be reported as new
    // damage.
    let relocated: Vec<u32> = core.relocated_segments.lock().keys().copied().collect();
    let segments = core.version().segments.clone();
    let is_dropped = |stored: &StoredValue| {
        matches!(stored, StoredValue::Separated(ValuePointer { segment, .. })
            if relocated.contains(segment) || !segments.contains_key(segment))
    };
    for hole in &holes {
        let resolved = Arc::new(&*version.resolved | ids);
        let revealed = Arc::new(EngineVersion { resolved, ..EngineVersion::clone(&version) });
        let from = Bound::Included(&hole.first[..]);
        let mut rows = EngineRows::new(revealed, &[], from, ScanOptions::default());
        let rows = std::iter::from_fn(|| rows.next_stored()).flatten();
        let rows = rows.take_while(|(key, ..)| hole.covers(key));
        let rows =
            rows.filter_map(|(key, _, pointer)| Some((key, StoredValue::Separated(pointer?))));
        let obsolete =
            rows.filter(|(_, stored)| is_dropped(stored)).map(|(key, _)| RowKey::new(&key[..]));
        // A newer row in another hole, or in a table between the two, takes precedence.
        remove_if(core, obsolete, |version, key| {
            let resolved = Arc::new(&*version.resolved | ids);
            let revealed = EngineVersion { resolved, ..version.clone() }.get(key);
            version.get(key).is_err()
                && revealed.is_ok_and(|stored| stored.is_some_and(|stored| is_dropped(&stored)))
        })?;
    }
    if !holes.is_empty() {
        core.sync()?;
        core.install(|version| {
            Arc::make_mut(&mut version.resolved).extend(holes.iter().map(|hole| hole.id));
        })?;
    }
    if !rows.is_empty() {
        remove_if(core, rows.into_iter(), |version, key| {
            version.read(key).is_err_and(|damage| ids.contains(&damage.id))
        })?;
        core.sync()?;
        version.shared.damaged_rows.lock().retain(|id, _| !ids.contains(id));
        core.install(|_| {})?;
    }
    core.maintenance_signal.wake();
    Ok(())
}

/// Removes each of the keys for which a condition holds, atomically with respect to other writes.
fn remove_if(
    core: &EngineCore,
    keys: impl Iterator<Item = RowKey>,
    condition: impl Fn(&EngineVersion, &RowKey) -> bool,
) -> EngineResult<()> {
    let mut keys = keys.peekable();
    while keys.peek().is_some() {
        let chunk: Vec<RowKey> = keys.by_ref().take(REMOVE_BATCH_SIZE).collect();
        let mut log = core.log()?;
        let version = core.version();
        let is_damaged = |key: &&RowKey| condition(&version, key);
        let changes: Vec<_> =
            chunk.iter().filter(is_damaged).map(|key| (key.clone(), None)).collect();
        drop(version);
        if !changes.is_empty() {
            core.append(&mut log, changes)?;
        }
    }
    Ok(())
}

/// The number of `damaged-*` files that are kept for inspection.
const DAMAGED_FILES_MAX: usize = 4;

/// Renames a corrupt file whose rows have all been moved or reported, and removes surplus files of
/// this kind. Errors are ignored, because the engine no longer needs the file.
pub(crate) fn quarantine_file(dir: &dyn EngineDir, name: &str) {
    let mut quarantined = dir.file_names().unwrap_or_default();
    quarantined.retain(|name| name.starts_with("damaged-"));
    quarantined.sort();
    if dir.rename(name, &format!("damaged-{name}")).is_ok() {
        tracing::warn!("kept the corrupt file {name} as damaged-{name}; it may be deleted");
        quarantined
            .iter()
            .rev()
            .skip(DAMAGED_FILES_MAX - 1)
            .for_each(|name| drop(dir.remove(name)));
    }
}

/// The cost of [`correct_bit`] is quadratic: some tens of milliseconds at this size, which is
/// enough for a table block.
const CORRECTED_BYTES_MAX: usize = 5 << 10;

/// Searches for one bit whose inversion makes the bytes valid, and inverts it. Returns the index of
/// the corrected byte.
pub(crate) fn correct_bit(bytes: &mut [u8], is_valid: impl Fn(&[u8]) -> bool) -> Option<usize> {
    if bytes.len() > CORRECTED_BYTES_MAX {
        return None;
    }
    for bit in 0..8 * bytes.len() {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if is_valid(bytes) {
            return Some(bit / 8);
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    None
}
