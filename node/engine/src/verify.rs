//! Incremental verification of all files, to find corruption before a read or a restart does.
//!
//! A corrupt copy of the manifest or of a table's index is rewritten. A corrupt WAL
//! segment is retired: its rows are flushed, and garbage collection moves its intact values.

use crate::{
    EngineFile, EngineResult, VerifyProgress,
    engine::EngineCore,
    files::{BufferedReader, open_or_missing},
    key::StoredValue,
    log::{KeyLog, Segment, SegmentCondition, SegmentFile, read_value},
    version::EngineVersion,
};

/// The progress of a pass.
#[derive(Default)]
pub(crate) struct VerifyCursor {
    step: VerifyStep,
    /// The newest files when the pass began. Later ones are left to the next pass, so that a pass
    /// ends even if the engine writes faster than it is verified.
    last_table: u32,
    last_segment: u32,
}

/// The next thing to verify. A file that has been removed in the meantime is skipped.
#[derive(Clone, Copy, Default)]
enum VerifyStep {
    #[default]
    Manifest,
    /// The block of the first table with at least this number.
    Table(u32, usize),
    /// The offset in one of the files of the first segment with at least this number.
    Segment(u32, SegmentFile, u64),
}

/// Implements [`Engine::verify`](crate::Engine::verify).
pub(crate) fn verify(
    core: &EngineCore,
    cursor: &mut VerifyCursor,
    budget_bytes: u64,
) -> EngineResult<VerifyProgress> {
    let mut bytes = 0;
    while bytes < budget_bytes.max(1) {
        core.check_healthy()?;
        let version = core.version();
        cursor.step = match cursor.step {
            VerifyStep::Manifest => {
                bytes += core.manifest.lock().verify(&*core.dir)?;
                cursor.last_table =
                    version.tables.iter().map(|table| table.number).max().unwrap_or(0);
                cursor.last_segment = version.segments.keys().max().copied().unwrap_or(0);
                VerifyStep::Table(0, 0)
            }
            VerifyStep::Table(number, block) => {
                let tables = version
                    .tables
                    .iter()
                    .filter(|table| (number..=cursor.last_table).contains(&table.number));
                match tables.min_by_key(|table| table.number) {
                    None => VerifyStep::Segment(0, SegmentFile::Log, 0),
                    Some(table) if table.number > number => VerifyStep::Table(table.number, 0),
                    Some(table) => match table.verify_blocks(block, budget_bytes.max(1) - bytes) {
                        Some((checked, next)) => {
                            bytes += checked;
                            VerifyStep::Table(number, next)
                        }
                        None => {
                            bytes += table.verify_index(&*core.dir);
                            VerifyStep::Table(number + 1, 0)
                        }
                    },
                }
            }
            VerifyStep::Segment(number, source, from) => {
                match version
                    .segments
                    .range(number..)
                    .find(|(next, _)| **next <= cursor.last_segment)
                {
                    None => {
                        cursor.step = VerifyStep::Manifest;
                        return Ok(VerifyProgress { bytes, is_complete: true });
                    }
                    Some((next, _)) if *next > number => {
                        VerifyStep::Segment(*next, SegmentFile::Log, 0)
                    }
                    Some((_, segment)) => {
                        let until = from.saturating_add(budget_bytes.max(1) - bytes);
                        let (at, is_done) =
                            verify_segment(core, &version, segment, source, from, until)?;
                        bytes += at - from;
                        match source {
                            _ if !is_done => VerifyStep::Segment(number, source, at),
                            SegmentFile::Log if number >= version.flushed_until.segment => {
                                VerifyStep::Segment(number, SegmentFile::Keys, 0)
                            }
                            _ => VerifyStep::Segment(number + 1, SegmentFile::Log, 0),
                        }
                    }
                }
            }
        };
    }
    Ok(VerifyProgress { bytes, is_complete: false })
}

/// Verifies the records of one file that start between two offsets. Returns the offset reached, and
/// true if there is nothing more to verify in the file.
fn verify_segment(
    core: &EngineCore,
    version: &EngineVersion,
    segment: &Segment,
    source: SegmentFile,
    from: u64,
    until: u64,
) -> EngineResult<(u64, bool)> {
    let name =
        if source == SegmentFile::Log { Segment::name } else { KeyLog::name }(segment.number);
    // The file is opened by name, so that the check notices if it has been removed.
    let Ok(file) = open_or_missing(&*core.dir, &name) else { return Ok((from, true)) };
    let end = match source {
        SegmentFile::Log => core.end_of(segment),
        SegmentFile::Keys => {
            let keys = core.key_log.lock();
            if keys.number == segment.number { keys.written } else { file.bytes().unwrap_or(0) }
        }
    };
    let (at, is_intact) = verify_records(version, segment, &*file, source, from, until.min(end));
    let is_intact = is_intact && file.bytes().is_ok();
    // The file may have been released, and even recycled, since the caller took its version.
    let current = core.version();
    let is_needed = segment.number >= current.flushed_until.segment
        || (source == SegmentFile::Log && current.segments.contains_key(&segment.number));
    if !is_intact && is_needed {
        tracing::warn!("{name} is corrupt or missing; moving its rows to other files");
        if source == SegmentFile::Log {
            segment.degrade(SegmentCondition::Damaged);
        }
        core.retire_segment(segment)?;
    }
    Ok((at, at >= end || at < until))
}

/// Checks records until an offset, and reports live rows whose values are corrupt. Stops at a
/// corrupt header or directory; garbage collection then checks the remaining values. Returns the
/// offset reached, and true if there was no fault.
pub(crate) fn verify_records(
    version: &EngineVersion,
    segment: &Segment,
    file: &dyn EngineFile,
    source: SegmentFile,
    mut at: u64,
    until: u64,
) -> (u64, bool) {
    let mut reader = BufferedReader::new(file);
    let mut is_intact = true;
    while at < until {
        let Some(header) = segment.header(&mut reader, source, at) else { return (at, false) };
        let Some(rows) = header.rows(&mut reader, at, false) else { return (at, false) };
        for (key, stored) in rows.into_iter().filter(|_| source == SegmentFile::Log) {
            if let StoredValue::Separated(pointer) = stored
                && (read_value(&mut reader, pointer).is_none() || reader.unreadable_until > at)
                && segment.value(pointer).is_err()
            {
                is_intact = false;
                if version.get(&key) == Ok(Some(StoredValue::Separated(pointer))) {
                    drop(version.value(key.as_bytes(), StoredValue::Separated(pointer)));
                }
            }
        }
        at = header.next(source, at);
    }
    (at, is_intact)
}
