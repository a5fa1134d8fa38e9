//! Background maintenance: memtable flushes, compaction, and garbage collection of WAL segments.
//!
//! Each step creates files, records them in the manifest, and only then releases the old ones.
//! Readers that still use the old files keep them open.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::{Arc, atomic::Ordering},
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::{
    EngineError, EngineResult, RowChange,
    damage::quarantine_file,
    engine::EngineCore,
    files::BufferedReader,
    key::{RowKey, StoredValue},
    log::{KeyLog, Segment, SegmentCondition, SegmentFile, WalPosition, read_value},
    merge::MergeIterator,
    recovery::keep_unreplayed,
    table::{SsTable, write_table},
    version::{EngineVersion, memtable_rows},
};

/// The interval at which the flush thread calls [`EngineCore::tick`].
const TICK: Duration = Duration::from_millis(250);

/// Wakes the maintenance threads and stalled writers.
#[derive(Default)]
pub(crate) struct MaintenanceSignal {
    state: Mutex<MaintenanceState>,
    changed: Condvar,
}

#[derive(Default)]
struct MaintenanceState {
    /// A generation counter that prevents lost wake-ups.
    generation: u64,
    is_stopping: bool,
    /// True if a full reclaim was requested.
    reclaim_requested: bool,
}

impl MaintenanceSignal {
    fn change(&self, change: impl FnOnce(&mut MaintenanceState)) {
        let mut state = self.state.lock();
        change(&mut state);
        state.generation += 1;
        self.changed.notify_all();
    }

    /// Signals that there may be new work.
    pub fn wake(&self) {
        self.change(|_| {});
    }

    pub fn stop(&self) {
        self.change(|state| state.is_stopping = true);
    }

    pub fn reclaim(&self) {
        self.change(|state| state.reclaim_requested = true);
    }

    fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    fn take_reclaim_request(&self) -> bool {
        std::mem::take(&mut self.state.lock().reclaim_requested)
    }

    /// Blocks until at most `closed_max` memtables are waiting to be flushed.
    pub fn wait_for_flush(&self, core: &EngineCore, closed_max: usize) -> EngineResult<()> {
        let is_full = || core.version().memtables.len() > closed_max + 1;
        if !core.settings.has_threads {
            while is_full() {
                flush(core)?;
            }
            return Ok(());
        }
        let mut state = self.state.lock();
        while is_full() && !state.is_stopping {
            core.check_healthy()?;
            self.changed.wait(&mut state);
        }
        Ok(())
    }

    /// Runs `step` whenever there is work, until the engine is closed or has failed. With `ticks`,
    /// also calls [`EngineCore::tick`] after each interval without work.
    fn run_loop(
        &self,
        core: &EngineCore,
        step: impl Fn(&EngineCore) -> EngineResult<bool>,
        ticks: bool,
    ) {
        let mut should_tick = false;
        loop {
            let generation = self.state.lock().generation;
            loop {
                if self.state.lock().is_stopping {
                    return;
                }
                let tick = |()| if std::mem::take(&mut should_tick) { core.tick() } else { Ok(()) };
                match core.check_healthy().and_then(tick).and_then(|()| step(core)) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        core.fail(&error); // before logging, to stop concurrent writers
                        return tracing::error!(error = %error, "the storage engine has failed");
                    }
                }
            }
            let mut state = self.state.lock();
            let unchanged =
                |state: &mut MaintenanceState| state.generation == generation && !state.is_stopping;
            if ticks {
                should_tick = self.changed.wait_while_for(&mut state, unchanged, TICK).timed_out();
            } else {
                self.changed.wait_while(&mut state, unchanged);
            }
        }
    }
}

/// Spawns the flush and compaction threads. Flushing has its own thread because writers wait for
/// it.
pub(crate) fn spawn_threads(core: &Arc<EngineCore>) -> EngineResult<Vec<JoinHandle<()>>> {
    let thread = |name: &str, step: fn(&EngineCore) -> EngineResult<bool>, ticks| {
        let core = core.clone();
        let spawned = thread::Builder::new().name(name.into());
        let spawned = spawned.spawn(move || core.maintenance_signal.run_loop(&core, step, ticks));
        spawned.map_err(|error| {
            EngineError::new(format!("cannot start a storage engine thread: {error}"))
        })
    };
    Ok(vec![
        thread("atoll-tables", flush, true)?,
        thread("atoll-merge", compact_or_collect, false)?,
    ])
}

/// Runs one pending maintenance step. Returns true if there was work.
pub(crate) fn step(core: &EngineCore) -> EngineResult<bool> {
    core.check_healthy()?;
    core.tick()?; // the first tick writes, the second syncs
    core.tick()?;
    Ok(flush(core)? || compact_or_collect(core)?)
}

fn compact_or_collect(core: &EngineCore) -> EngineResult<bool> {
    if core.maintenance_signal.take_reclaim_request() {
        return reclaim(core).map(|()| true);
    }
    Ok(compact_next(core, tables_to_compact)?
        || release_segment(core)?
        || collect(core, u32::MAX, is_mostly_garbage)?)
}

/// Flushes the oldest closed memtable to a table.
fn flush(core: &EngineCore) -> EngineResult<bool> {
    let version = core.version();
    let [_, .., oldest] = &version.memtables[..] else { return Ok(false) };
    let end = oldest.end().expect("only the newest memtable is open");
    // A table must not point to unsynced values. Closed segments are already synced.
    version.segments[&end.segment].sync()?;
    let rows = MergeIterator::new([memtable_rows(oldest, Bound::Unbounded)]);
    let table =
        write_next_table(core, (rows, oldest.len() as u64), end, version.tables.is_empty())?;
    core.install(|version| {
        version.memtables.pop();
        version.tables.splice(0..0, table.clone());
        version.flushed_until = end;
    })?;
    for number in version.flushed_until.segment..end.segment {
        drop(core.dir.remove(&KeyLog::name(number))); // on failure, the next open removes it
    }
    core.maintenance_signal.wake();
    Ok(true)
}

/// Calls [`write_table`] with the next table number.
fn write_next_table(
    core: &EngineCore,
    rows: (MergeIterator, u64),
    end: WalPosition,
    is_oldest: bool,
) -> EngineResult<Option<Arc<SsTable>>> {
    let number = core.next_table.fetch_add(1, Ordering::Relaxed);
    write_table(&*core.dir, &core.shared, number, rows, end, is_oldest)
}

/// Returns the number of newest tables to compact into one (size-tiered compaction).
///
/// A run absorbs the next table if it is at least half that table's size. A row is thus rewritten
/// only after half as many new rows have arrived, and a thousand times more rows add ten tables.
/// Runs shorter than [`RUN_MIN`] are not compacted.
fn tables_to_compact(tables: &[Arc<SsTable>]) -> usize {
    let (mut run, mut rows) = (0, 0);
    for table in tables {
        if run > 0 && table.rows > 2 * rows {
            break;
        }
        rows += table.rows;
        run += 1;
    }
    if run >= RUN_MIN { run } else { 0 }
}

const RUN_MIN: usize = 4;

/// Compacts the newest tables, as many as `run` selects, or rewrites a table whose holes are all
/// resolved. Returns true if there was work.
///
/// A table with an unresolved hole is not compacted. The tables on either side of it are compacted
/// separately, which preserves the distinction between rows newer and older than the hole.
fn compact_next(core: &EngineCore, run: fn(&[Arc<SsTable>]) -> usize) -> EngineResult<bool> {
    let version = core.version();
    let mut start = 0;
    for tables in version.tables.split(|table| !version.open_holes(table).is_empty()) {
        let run = run(tables);
        let range = match tables.iter().position(|table| !table.holes().is_empty()) {
            _ if run >= 2 => start..start + run,
            Some(index) => start + index..start + index + 1,
            None => 0..0,
        };
        if !range.is_empty() {
            return compact(core, &version, range);
        }
        start += tables.len() + 1;
    }
    Ok(false)
}

/// Replaces adjacent tables with one.
fn compact(
    core: &EngineCore,
    version: &Arc<EngineVersion>,
    range: Range<usize>,
) -> EngineResult<bool> {
    let is_oldest = range.end == version.tables.len();
    let merged = &version.tables[range];
    let rows =
        MergeIterator::new(merged.iter().map(|table| version.table_rows(table, Bound::Unbounded)));
    let rows_max = merged.iter().map(|table| table.rows).sum();
    let end = merged.iter().map(|table| table.end).max_by_key(|end| end.batch).unwrap_or_default();
    let table = match write_next_table(core, (rows, rows_max), end, is_oldest) {
        Err(error) if error.is_full => {
            tracing::warn!(error = %error, "not enough disk space for compaction; will retry later");
            return Ok(false);
        }
        Err(error) if error.damage().is_some() => {
            // Find all holes now, so that each does not abort a merge of its own.
            for table in merged {
                (0..).map_while(|block| table.verify_block(block)).for_each(drop);
            }
            return Ok(true);
        }
        table => table?,
    };
    core.install(|version| {
        let newest = version.tables.iter().position(|table| table.number == merged[0].number);
        let newest = newest.expect("only this thread compacts");
        version.tables.splice(newest..newest + merged.len(), table.clone());
    })?;
    for table in merged {
        match table.holes().is_empty() {
            true => drop(core.dir.remove(&SsTable::name(table.number))),
            false => quarantine_file(&*core.dir, &SsTable::name(table.number)),
        }
        drop(core.dir.remove(&SsTable::index_name(table.number)));
    }
    Ok(true)
}

/// Returns true if a segment should be collected: less than half of it is live, or too little to
/// justify a file.
fn is_mostly_garbage(live_bytes: u64, end: u64, segment_bytes: u64) -> bool {
    2 * live_bytes < end.max(segment_bytes / 2)
}

/// Starts collecting one flushed segment numbered below `below` by appending its live values to the
/// WAL. A corrupt segment is collected regardless of how much is live.
fn collect(
    core: &EngineCore,
    below: u32,
    is_garbage: fn(u64, u64, u64) -> bool,
) -> EngineResult<bool> {
    let version = core.version();
    let mut usage: BTreeMap<u32, u64> = BTreeMap::new();
    for (segment, bytes) in version.tables.iter().flat_map(|table| &table.segment_usage) {
        *usage.entry(*segment).or_default() += bytes;
    }
    if version.tables.iter().all(|table| version.open_holes(table).is_empty()) {
        core.pinned_segments.lock().clear();
    }
    let mut skipped = core.pinned_segments.lock().clone();
    skipped.extend(core.relocated_segments.lock().keys());
    let flushed = version.segments.range(..version.flushed_until.segment.min(below));
    let flushed =
        flushed.filter(|(number, _)| !skipped.contains(number)).map(|(number, segment)| {
            (
                usage.get(number).copied().unwrap_or(0),
                segment,
                segment.end().expect("the segment is closed"),
            )
        });
    let candidates = flushed.filter(|(live_bytes, segment, end)| {
        is_garbage(*live_bytes, *end, core.settings.segment_bytes)
            || segment.condition() != SegmentCondition::Intact
    });
    let Some((live_bytes, segment, end)) = candidates.min_by_key(|(live_bytes, ..)| *live_bytes)
    else {
        return Ok(false);
    };
    if live_bytes > 0 && !relocate(core, segment, end)? {
        core.pinned_segments.lock().insert(segment.number);
        return Ok(true);
    }
    let last = if live_bytes > 0 { core.last_batch() } else { 0 };
    core.relocated_segments.lock().insert(segment.number, last);
    Ok(true)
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
    let (name, end) = (Segment::name(number), segment.end().expect("the segment is closed"));
    // A corrupt file is renamed first: after a crash, the next opening would remove it.
    let condition = segment.condition();
    match condition {
        SegmentCondition::Intact => {}
        SegmentCondition::Damaged => quarantine_file(&*core.dir, &name),
        SegmentCondition::Unreplayed => keep_unreplayed(&*core.dir, &name)?,
    }
    core.install(|version| {
        Arc::make_mut(&mut version.segments).remove(&number);
    })?;
    let mut spare = core.spare_segments.lock();
    let is_recyclable =
        end <= 2 * core.settings.segment_bytes && condition == SegmentCondition::Intact;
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
    let (mut reader, mut at, mut is_complete) = (BufferedReader::new(&*segment.file), 0, true);
    while at < end {
        let header = segment.header(&mut reader, SegmentFile::Log, at);
        let batch = header.and_then(|header| Some((header, header.rows(&mut reader, at, false)?)));
        let Some((header, rows)) = batch else {
            // The directory is corrupt, but the index also knows where the values are.
            segment.degrade(SegmentCondition::Damaged);
            let version = core.version();
            for row in version.rows(Bound::Unbounded) {
                is_complete &= match row {
                    Ok(row) => relocate_rows(core, segment, &mut reader, vec![row])?,
                    Err(_) => false,
                };
            }
            break;
        };
        is_complete &= relocate_rows(core, segment, &mut reader, rows)?;
        at = header.next(SegmentFile::Log, at);
    }
    core.sync().map(|()| is_complete)
}

/// The maximum number of rows relocated while the WAL is locked.
const RELOCATION_BATCH_SIZE: usize = 32;

/// Appends again those rows that are current and have a value in the segment. Returns false if a
/// hole hides one of them.
fn relocate_rows(
    core: &EngineCore,
    segment: &Segment,
    reader: &mut BufferedReader,
    rows: Vec<(RowKey, StoredValue)>,
) -> EngineResult<bool> {
    let mut is_complete = true;
    let mut is_current = |version: &EngineVersion, key: &RowKey, stored: &StoredValue| {
        let current = version.get(key);
        is_complete &= current.is_ok();
        current.is_ok_and(|current| current.as_ref() == Some(stored))
    };
    let (version, mut moved) = (core.version(), Vec::new());
    let is_batch = rows.len() > 1;
    for (key, stored) in rows {
        if let StoredValue::Separated(pointer) = stored
            && pointer.segment == segment.number
            && is_current(&version, &key, &stored)
        {
            // Single rows may come in key order, for which the reader's buffer is of no use.
            let buffered = is_batch.then(|| read_value(reader, pointer)).flatten();
            let value = buffered.map(Bytes::copy_from_slice);
            let value = value.or_else(|| version.value(&key, stored.clone()).ok().flatten());
            moved.extend(value.map(|value| (key, stored, value)));
        }
    }
    for moved in moved.chunks(RELOCATION_BATCH_SIZE) {
        let mut log = core.log()?;
        let version = core.version();
        let unchanged = moved.iter().filter(|(key, stored, _)| is_current(&version, key, stored));
        let changes: Vec<RowChange> = unchanged
            .map(|(key, _, value)| RowChange::put(key.as_bytes(), value.clone()))
            .collect();
        if !changes.is_empty() {
            core.append(&mut log, changes)?;
        }
    }
    Ok(is_complete)
}

/// Reclaims all possible space: drops tombstones from the tables, then collects segments with
/// significant garbage. Steps that free space run first, because the disk may be full.
fn reclaim(core: &EngineCore) -> EngineResult<()> {
    remove_spare(core);
    flush_all(core)?;
    compact_next(core, <[_]>::len)?;
    collect_all(core)?;
    if is_newest_garbage(core)? {
        core.end_segment()?;
        flush_all(core)?;
        collect_all(core)?;
    }
    Ok(())
}

fn collect_all(core: &EngineCore) -> EngineResult<()> {
    let has_garbage = |live_bytes, end, _| 8 * live_bytes < 5 * end;
    let below = core.version().flushed_until.segment; // do not relocate values twice
    while !core.maintenance_signal.is_stopping() {
        core.check_healthy()?;
        if release_segment(core)? {
            remove_spare(core);
            continue;
        }
        if !collect(core, below, has_garbage)? {
            break;
        }
        flush_all(core)?; // one segment at a time, in case disk space is low
    }
    Ok(())
}

/// Returns true if the current segment should be closed for collection: it is at least an eighth
/// full and almost none of it is live. Otherwise an emptied store would retain up to a full
/// segment.
fn is_newest_garbage(core: &EngineCore) -> EngineResult<bool> {
    let version = core.version();
    let (number, newest) = version.segments.last_key_value().expect("there is a current segment");
    let live_bytes: u64 =
        version.tables.iter().filter_map(|table| table.segment_usage.get(number)).sum();
    let bytes = newest.bytes()?;
    Ok(bytes >= core.settings.segment_bytes / 8 && live_bytes < bytes / 8)
}

fn remove_spare(core: &EngineCore) {
    for name in std::mem::take(&mut *core.spare_segments.lock()) {
        drop(core.dir.remove(&name)); // on failure, the next open removes it
    }
}

/// Flushes all memtables.
fn flush_all(core: &EngineCore) -> EngineResult<()> {
    core.close_memtable(&*core.log()?);
    while core.version().memtables.len() > 1 && !core.maintenance_signal.is_stopping() {
        match core.settings.has_threads {
            true => core.maintenance_signal.wait_for_flush(core, 0)?,
            false => drop(flush(core)?),
        }
    }
    Ok(())
}
