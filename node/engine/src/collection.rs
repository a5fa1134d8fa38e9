//! Garbage collection of WAL segments, and the reclaiming of space on an idle engine.
//!
//! A segment is collected by appending its live values to the WAL, and released once they are
//! flushed. The counts of [`crate::flush`] select the segment; lookups, or a scan in a small
//! store, decide which values are live.

use std::{collections::BTreeMap, ops::Range, sync::Arc, thread};

use bytes::Bytes;

use crate::{
    EngineResult,
    damage::quarantine_file,
    engine::EngineCore,
    files::{BufferedReader, ReadFailure, ReadMode},
    flush::SpaceChanges,
    key::{RowKey, StoredValue},
    log::{Segment, SegmentCondition, SegmentFile, read_value},
    merge::RowMerge,
    recovery::keep_unreplayed,
    version::EngineVersion,
};

/// The size up to which a memtable is flushed on request, whatever that frees.
const CHEAP_FLUSH_BYTES: u64 = 1 << 20;

/// Runs one step of garbage collection. Returns true if there was work.
pub(crate) fn collect_next(core: &EngineCore) -> EngineResult<bool> {
    let signal = &core.maintenance_signal;
    if signal.take_reclaim_request() {
        return expose_garbage(core, false).map(|()| true);
    }
    if release_segment(core)? {
        return Ok(true);
    }
    if signal.is_eager() && !core.relocated_segments.lock().is_empty() {
        // Release one segment before collecting the next, in case disk space is low.
        core.begin_memtable(&mut *core.log()?);
        return signal.wait_for_flush(core, 0).map(|()| true);
    }
    let Some(segment) = choose_segment(core) else { return Ok(false) };
    let has_values = core.version().live_bytes.contains_key(&segment.number);
    if has_values && !relocate(core, &segment, segment.end().expect("the segment is closed"))? {
        core.pinned_segments.lock().insert(segment.number);
        return Ok(true);
    }
    if !has_values {
        signal.count_collected(segment.end().unwrap_or(0));
    }
    let last = if has_values { core.last_batch() } else { 0 };
    core.relocated_segments.lock().insert(segment.number, last);
    Ok(true)
}

/// Flushes the memtable and closes the current segment if that frees enough space, and lowers the
/// thresholds of compaction and collection until writes resume.
pub(crate) fn expose_garbage(core: &EngineCore, is_idle: bool) -> EngineResult<()> {
    let signal = &core.maintenance_signal;
    let segment_bytes = core.settings.segment_bytes;
    let worthwhile_bytes = segment_bytes / 16;
    for name in std::mem::take(&mut *core.spare_segments.lock()) {
        drop(core.dir.remove(&name)); // on failure, the next open removes it
    }
    signal.wait_for_flush(core, 0)?;
    let wal_bytes = core.log()?.memtable_wal_bytes;
    let version = core.version();
    let memtable = &version.memtables[0];
    let bytes = version.memtables[0].bytes() as u64;
    let changes = SpaceChanges::measure(&version, memtable, segment_bytes, |_, _| Ok(()))?;
    let garbage = changes.freed_bytes() + wal_bytes.saturating_sub(changes.added_bytes());
    drop(version);
    let should_flush = match is_idle {
        true => garbage >= worthwhile_bytes,
        // Inline values are garbage in the WAL, but a flush only moves them.
        false => bytes <= CHEAP_FLUSH_BYTES || garbage >= bytes,
    };
    if should_flush {
        core.close_memtable(&mut *core.log()?);
        signal.wait_for_flush(core, 0)?;
    }
    let version = core.version();
    let flushed = version.flushed_until;
    let live_bytes = version.live_bytes.get(&flushed.segment).copied().unwrap_or(0);
    drop(version);
    if (is_idle || should_flush) && flushed.offset >= worthwhile_bytes.max(2 * live_bytes) {
        core.end_segment()?;
        signal.wait_for_flush(core, 0)?;
    }
    signal.begin_eager_period(segment_bytes / 4);
    Ok(())
}

/// Returns the flushed segment with the smallest live share, if it should be collected: it is
/// almost empty, or the garbage in all segments exceeds 30 % of their live bytes. A corrupt segment
/// is collected first, regardless of how much is live.
///
/// Also sets the pace of the writers. They are free up to 5/4 of that limit, may write as much as
/// collection frees at 6/4, and half as much from 7/4 on.
pub(crate) fn choose_segment(core: &EngineCore) -> Option<Arc<Segment>> {
    let version = core.version();
    let segment_bytes = core.settings.segment_bytes;
    if version.tables.iter().all(|table| version.open_holes(table).is_empty()) {
        core.pinned_segments.lock().clear();
    }
    let mut skipped = core.pinned_segments.lock().clone();
    skipped.extend(core.relocated_segments.lock().keys());
    let mut all_live = 0;
    let mut all_bytes = 0;
    let flushed = version.segments.range(..version.flushed_until.segment);
    let candidates = flushed.filter(|(number, _)| !skipped.contains(number)).map(|(_, segment)| {
        let live = version.live_bytes.get(&segment.number).copied().unwrap_or(0);
        let end = segment.end().expect("the segment is closed");
        all_live += live;
        all_bytes += end;
        // A tiny segment counts as larger, because it does not justify a file.
        let percent = 100 * live / end.max(segment_bytes / 8).max(1);
        (if segment.condition() == SegmentCondition::Intact { percent } else { 0 }, segment)
    });
    let emptiest = candidates.min_by_key(|(percent, _)| *percent);
    let is_eager = core.maintenance_signal.is_eager();
    let garbage = all_bytes.saturating_sub(all_live);
    let garbage_max = (all_live * 3 / 10).max(2 * segment_bytes);
    let pace = (400 * garbage / garbage_max).saturating_sub(500).min(200);
    core.maintenance_signal.set_collection_percent(if is_eager { 0 } else { pace });
    let (percent, segment) = emptiest?;
    let percent_max = if is_eager { 62 } else { 12 };
    (percent < percent_max || garbage > garbage_max).then(|| segment.clone())
}

/// Releases a segment once its relocated values are flushed to tables. Until then, the WAL tail may
/// be lost, and the older tables must still be able to read it.
fn release_segment(core: &EngineCore) -> EngineResult<bool> {
    let version = core.version();
    let mut moved = core.relocated_segments.lock();
    let is_flushed = |(_, last): &(&u32, &u64)| **last <= version.flushed_until.batch;
    let Some(number) = moved.iter().find(is_flushed).map(|(number, _)| *number) else {
        return Ok(false);
    };
    moved.remove(&number);
    drop(moved);
    let segment = version.segments[&number].clone();
    drop(version);
    let name = Segment::name(number);
    let end = segment.end().expect("the segment is closed");
    // A corrupt file is renamed first: after a crash, the next opening would remove it.
    let condition = segment.condition();
    match condition {
        SegmentCondition::Intact => {}
        SegmentCondition::Damaged => quarantine_file(&*core.dir, &name),
        SegmentCondition::Unreplayed => keep_unreplayed(&*core.dir, &name)?,
    }
    core.install(|version| {
        Arc::make_mut(&mut version.segments).remove(&number);
        Arc::make_mut(&mut version.live_bytes).remove(&number);
    })?;
    let mut spare = core.spare_segments.lock();
    let is_recyclable = end <= 2 * core.settings.segment_bytes
        && condition == SegmentCondition::Intact
        && !core.maintenance_signal.is_eager();
    // Recycle the file only if it has no readers.
    if spare.len() < SPARE_MAX && is_recyclable && Arc::into_inner(segment).is_some() {
        spare.push(name);
    } else {
        drop(core.dir.remove(&name));
    }
    Ok(true)
}

/// The maximum number of files kept for recycling.
const SPARE_MAX: usize = 1;

/// Appends the live values of a segment to the WAL and syncs them. Returns false if the segment is
/// still needed, because a hole hides whether some of its rows are current.
///
/// A row whose value is corrupt is reported and stays as it is, so reads of it continue to fail.
fn relocate(core: &EngineCore, segment: &Segment, end: u64) -> EngineResult<bool> {
    let mut reader = BufferedReader::new(&*segment.file);
    let mut at = 0;
    let mut is_complete = true;
    // A segment with little garbage, such as a corrupt one, must not stop the writers.
    let live_bytes = core.version().live_bytes.get(&segment.number).copied().unwrap_or(0);
    let signal = &core.maintenance_signal;
    let garbage = end.saturating_sub(live_bytes).max(end / 4);
    // A scan of tables this small costs less than a lookup for each row of the segment.
    if core.version().table_bytes <= end && relocate_by_scan(core, segment, &mut reader)? {
        signal.count_collected(garbage);
        at = end;
    }
    while at < end {
        let Some((rows, next)) = read_directories(segment, &mut reader, at..end) else {
            // The directory is corrupt, but the tables also know where the values are.
            segment.degrade(SegmentCondition::Damaged);
            is_complete &= relocate_by_scan(core, segment, &mut reader)?;
            break;
        };
        is_complete &= relocate_rows(core, segment, &mut reader, &rows)?;
        signal.count_collected((next - at) * garbage / end);
        at = next;
    }
    core.sync().map(|()| is_complete)
}

/// The part of a segment whose rows are looked up together.
const WINDOW_BYTES: u64 = 1 << 20;

/// Returns the rows with separated values in the first window of an extent, and the offset of the
/// next batch. Returns `None` if a directory is corrupt.
fn read_directories(
    segment: &Segment,
    reader: &mut BufferedReader,
    extent: Range<u64>,
) -> Option<(Vec<(RowKey, StoredValue)>, u64)> {
    let mut rows = Vec::new();
    let mut at = extent.start;
    while at < extent.end.min(extent.start + WINDOW_BYTES) {
        let header = segment.header(reader, SegmentFile::Log, at)?;
        let batch = header.rows(reader, at, false)?.into_iter();
        rows.extend(batch.filter(|(_, stored)| matches!(stored, StoredValue::Separated(_))));
        at = header.next(SegmentFile::Log, at);
    }
    Some((rows, at))
}

/// The maximum number of lookups that wait for the disk at once, and the minimum per thread.
const LOOKUP_THREADS_MAX: usize = 32;
const LOOKUPS_PER_THREAD_MIN: usize = 8;

/// Looks up the latest version of each row. Those that are not cached are read concurrently and in
/// key order, so that neighbors share their reads.
fn look_up(
    core: &EngineCore,
    version: &EngineVersion,
    rows: &[(RowKey, StoredValue)],
) -> Vec<Result<Option<StoredValue>, ReadFailure>> {
    let mode = if core.settings.has_threads { ReadMode::CachedOnly } else { ReadMode::Blocking };
    let mut found: Vec<_> = rows.iter().map(|(key, _)| version.find(key, mode)).collect();
    let mut uncached: Vec<_> = rows.iter().map(|(key, _)| key).zip(&mut found).collect();
    uncached.retain(|(_, found)| matches!(found, Err(ReadFailure::WouldBlock)));
    uncached.sort_unstable_by_key(|(key, _)| *key);
    let load = |part: &mut [(&RowKey, &mut _)]| {
        for (key, found) in part {
            **found = version.find(key, ReadMode::Blocking);
        }
    };
    let part_rows = uncached.len().div_ceil(LOOKUP_THREADS_MAX).max(LOOKUPS_PER_THREAD_MIN);
    let is_loaded = thread::scope(|scope| {
        let mut parts = uncached.chunks_mut(part_rows);
        parts.all(|part| thread::Builder::new().spawn_scoped(scope, || load(part)).is_ok())
    });
    if !is_loaded {
        load(&mut uncached); // The process has reached its limit of threads.
    }
    found
}

/// Relocates the values of a segment that a scan of all rows finds. Returns false if a table has a
/// hole.
fn relocate_by_scan(
    core: &EngineCore,
    segment: &Segment,
    reader: &mut BufferedReader,
) -> EngineResult<bool> {
    let version = core.version();
    let mut live = BTreeMap::new();
    let mut is_complete = true;
    for range in version.ranges.iter() {
        let mut rows = RowMerge::of_range(&version, &version.memtables, &range.slices, &range.span);
        while let Some(row) = rows.next_row() {
            is_complete &= row.is_ok();
            if let Ok(row) = row
                && row.value.segment() == Some(segment.number)
                && let stored @ StoredValue::Separated(pointer) = &row.value.decode()
            {
                live.insert(pointer.offset, (RowKey::new(row.key), stored.clone()));
            }
        }
    }
    drop(version);
    for rows in Vec::from_iter(live.into_values()).chunks(RELOCATION_BATCH_SIZE) {
        is_complete &= relocate_rows(core, segment, reader, rows)?;
    }
    Ok(is_complete)
}

/// The maximum number of rows relocated while the WAL is locked.
const RELOCATION_BATCH_SIZE: usize = 32;

/// Appends again those rows that are current and have a value in the segment. Returns false if a
/// hole hides one of them.
fn relocate_rows(
    core: &EngineCore,
    segment: &Segment,
    reader: &mut BufferedReader,
    rows: &[(RowKey, StoredValue)],
) -> EngineResult<bool> {
    let mut is_complete = true;
    let mut is_current = |current: Result<Option<StoredValue>, _>, stored: &StoredValue| {
        is_complete &= current.is_ok();
        current.is_ok_and(|current| current.as_ref() == Some(stored))
    };
    let version = core.version();
    let mut moved = Vec::new();
    for ((key, stored), current) in rows.iter().zip(look_up(core, &version, rows)) {
        if let StoredValue::Separated(pointer) = *stored
            && pointer.segment == segment.number
            && is_current(current, stored)
        {
            let value = read_value(reader, pointer).map(Bytes::copy_from_slice);
            let value =
                value.or_else(|| version.value(key.as_bytes(), stored.clone()).ok().flatten());
            moved.extend(value.map(|value| (key, stored, value)));
        }
    }
    for moved in moved.chunks(RELOCATION_BATCH_SIZE) {
        let mut log = core.log()?;
        let current = core.version();
        // Without a flush since the first check, only a memtable can hold a newer row.
        let is_flushed = current.flushed_until != version.flushed_until;
        let unchanged = moved.iter().filter(|(key, stored, _)| {
            match current.memtables.iter().find_map(|memtable| memtable.get(key)) {
                Some(newest) => newest == **stored,
                None => !is_flushed || is_current(current.find(key, ReadMode::Blocking), stored),
            }
        });
        let changes: Vec<_> = unchanged
            .map(|(key, _, value)| (RowKey::new(key.as_bytes()), Some(&value[..])))
            .collect();
        if !changes.is_empty() {
            core.append(&mut log, changes)?;
        }
    }
    Ok(is_complete)
}
