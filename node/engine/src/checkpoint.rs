//! Checkpoints: the files of an engine at one instant, for a backup.
//!
//! A checkpoint consists of the manifest, the tables, and the WAL up to its write position. This is
//! what a crash would leave, so an engine can be opened on a copy of these files. Taking one writes
//! nothing. Tables never change and segments are only appended to, so consecutive checkpoints have
//! most of their bytes in common.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::{
    EngineDir as _, EngineError, EngineFile, EngineResult, MemoryFs,
    engine::EngineCore,
    io_error,
    log::{ALIGNMENT, Segment, SegmentCondition, SegmentFile},
    manifest,
    table::SsTable,
    verify::verify_records,
};

/// One file of a checkpoint. It stays readable, and is not recycled, until this value is dropped.
pub struct CheckpointFile {
    /// The name that the file must have in a copy.
    pub name: String,
    /// The number of bytes that belong to the checkpoint. They do not change while `file` is open.
    pub bytes: u64,
    /// True for the manifest and the WAL tail. Opening may take corruption in these files for a
    /// crash, so a copy needs checksums of its own.
    pub is_replayed: bool,
    /// The open file.
    pub file: Arc<dyn EngineFile>,
    source: CheckpointSource,
    /// The number of bytes verified so far, and for a table the next block.
    verified: Mutex<(u64, usize)>,
    core: Arc<EngineCore>,
}

/// The owner of a checkpoint's file.
enum CheckpointSource {
    Manifest,
    Table(Arc<SsTable>),
    Segment(Arc<Segment>),
}

/// Implements [`Engine::checkpoint`](crate::Engine::checkpoint).
pub(crate) fn take(core: &Arc<EngineCore>) -> EngineResult<Vec<CheckpointFile>> {
    let (version, manifest, log_end) = {
        let log = core.log()?;
        let manifest = core.manifest.lock();
        (core.version(), manifest.clone(), log.position)
    };
    let is_damaged = |segment: &&Arc<Segment>| segment.condition() != SegmentCondition::Intact;
    if let Some(segment) = version.segments.values().rfind(is_damaged) {
        core.retire_segment(segment)?;
        return Err(corrupt(&Segment::name(segment.number)));
    }
    if let Some(table) = version.tables.iter().find(|table| !table.holes().is_empty()) {
        return Err(corrupt(&SsTable::name(table.number)));
    }
    if !manifest.damaged_rows.is_empty() || !core.shared.damaged_rows.lock().is_empty() {
        return Err(corrupt("a value in the write-ahead log"));
    }

    let mut files = Vec::new();
    let mut add = |name: String, file: &Arc<dyn EngineFile>, end: u64, is_replayed, source| {
        let bytes = file.bytes().map_err(io_error(format!("get the size of {name}")))?.min(end);
        let file = file.clone();
        let core = core.clone();
        let verified = Mutex::default();
        files.push(CheckpointFile { name, bytes, is_replayed, file, source, verified, core });
        EngineResult::Ok(())
    };
    let copy = MemoryFs::default().create("").expect("memory does not fail");
    copy.write_at(&manifest.encode(), 0).expect("memory does not fail");
    add(manifest::NAMES[0].into(), &copy, u64::MAX, true, CheckpointSource::Manifest)?;
    for table in version.tables.iter() {
        let source = CheckpointSource::Table(table.clone());
        add(SsTable::name(table.number), &table.file, u64::MAX, false, source)?;
    }
    for (number, segment) in version.segments.iter() {
        let end = segment.end().filter(|_| *number != log_end.segment).unwrap_or(log_end.offset);
        if segment.bytes().unwrap_or(0) + ALIGNMENT <= end {
            segment.degrade(SegmentCondition::Damaged);
            return Err(corrupt(&Segment::name(*number)));
        }
        let is_replayed = *number >= manifest.replay_from.segment;
        let source = CheckpointSource::Segment(segment.clone());
        add(Segment::name(*number), &segment.file, end, is_replayed, source)?;
    }
    Ok(files)
}

impl CheckpointFile {
    /// Verifies the checksums of everything in the file that starts before the offset `until`.
    /// Continues where the previous call has stopped.
    ///
    /// # Errors
    /// The file is corrupt. The engine reports this as if [`Engine::verify`](crate::Engine::verify)
    /// had found it.
    pub fn verify(&self, until: u64) -> EngineResult<()> {
        let (at, block) = &mut *self.verified.lock();
        let is_intact = match &self.source {
            CheckpointSource::Manifest => true,
            CheckpointSource::Table(table) => {
                // The index copy of a table that has been compacted must not be written again.
                let is_same = |other: &Arc<SsTable>| Arc::ptr_eq(table, other);
                if *block == 0 && self.core.version().tables.iter().any(is_same) {
                    table.verify_index(&*self.core.dir);
                }
                while *at < until
                    && let Some((bytes, next)) = table.verify_blocks(*block, until - *at)
                {
                    *at += bytes;
                    *block = next;
                }
                table.holes().is_empty()
            }
            CheckpointSource::Segment(segment) => {
                let version = self.core.version();
                let until = until.min(self.bytes);
                let is_intact;
                (*at, is_intact) =
                    verify_records(&version, segment, &*self.file, SegmentFile::Log, *at, until);
                if !is_intact {
                    segment.degrade(SegmentCondition::Damaged);
                }
                segment.condition() == SegmentCondition::Intact
            }
        };
        if is_intact {
            return Ok(());
        }
        self.core.maintenance_signal.wake();
        Err(corrupt(&self.name))
    }
}

fn corrupt(name: &str) -> EngineError {
    EngineError::new(format!("{name} is corrupt and has not been replaced yet"))
}
