//! What an engine does beside reading and writing: memtables become tables, tables become fewer, and segments of the log that hold
//! little of use are given back.
//!
//! Each step makes files, notes them in the manifest, and only then lets go of the old ones. Whoever still reads those keeps them
//! open.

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
    Change, EngineError, Result,
    damage::set_aside,
    engine::Core,
    files::Reader,
    key::{Key, Slot},
    log::{Condition, KeyLog, Position, Segment, Source, value_in},
    merge::Merged,
    recovery::keep_unreplayed,
    table::{Table, write_table},
    version::{Version, memtable_rows},
};

/// The interval at which the flush thread calls [`Core::tick`].
const TICK: Duration = Duration::from_millis(250);

/// What there is to do, for those who wait for it.
#[derive(Default)]
pub(crate) struct Duties {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Counts the changes, so that nobody sleeps through one.
    changes: u64,
    is_stopping: bool,
    /// All space that is not needed shall come back.
    reclaims: bool,
}

impl Duties {
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        state.changes += 1;
        self.changed.notify_all();
    }

    /// Something may be due.
    pub fn wake(&self) {
        self.change(|_| {});
    }

    pub fn stop(&self) {
        self.change(|state| state.is_stopping = true);
    }

    pub fn reclaim(&self) {
        self.change(|state| state.reclaims = true);
    }

    fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    fn takes_reclaim(&self) -> bool {
        std::mem::take(&mut self.state.lock().reclaims)
    }

    /// A writer waits until at most so many memtables wait to be written out.
    pub fn wait_for_room(&self, core: &Core, closed_max: usize) -> Result<()> {
        let is_full = || core.version().memtables.len() > closed_max + 1;
        if !core.settings.has_threads {
            while is_full() {
                write_out(core)?;
            }
            return Ok(());
        }
        let mut state = self.state.lock();
        while is_full() && !state.is_stopping {
            core.is_well()?;
            self.changed.wait(&mut state);
        }
        Ok(())
    }

    /// Does something as often as it is due, until the engine is closed or has failed. With `ticks`,
    /// also calls [`Core::tick`] after each interval without work.
    fn follow(&self, core: &Core, step: impl Fn(&Core) -> Result<bool>, ticks: bool) {
        let mut is_tick_due = false;
        loop {
            let seen = self.state.lock().changes;
            loop {
                if self.state.lock().is_stopping {
                    return;
                }
                let tick = |()| if std::mem::take(&mut is_tick_due) { core.tick() } else { Ok(()) };
                match core.is_well().and_then(tick).and_then(|()| step(core)) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(error) => {
                        core.fail(&error); // first: others may be about to write
                        return tracing::error!(why = %error, "the storage engine has failed");
                    }
                }
            }
            let mut state = self.state.lock();
            let unchanged = |state: &mut State| state.changes == seen && !state.is_stopping;
            if ticks {
                is_tick_due = self.changed.wait_while_for(&mut state, unchanged, TICK).timed_out();
            } else {
                self.changed.wait_while(&mut state, unchanged);
            }
        }
    }
}

/// The threads of an engine: writers wait for the first one, so it does nothing else.
pub(crate) fn begin(core: &Arc<Core>) -> Result<Vec<JoinHandle<()>>> {
    let thread = |name: &str, step: fn(&Core) -> Result<bool>, ticks| {
        let core = core.clone();
        let spawned = thread::Builder::new().name(name.into());
        let spawned = spawned.spawn(move || core.duties.follow(&core, step, ticks));
        spawned.map_err(|error| EngineError::new(format!("no thread for the engine: {error}")))
    };
    Ok(vec![thread("atoll-tables", write_out, true)?, thread("atoll-merge", tidy, false)?])
}

/// One of the things that are due.
pub(crate) fn step(core: &Core) -> Result<bool> {
    core.is_well()?;
    core.tick()?; // the first tick writes, the second syncs
    core.tick()?;
    Ok(write_out(core)? || tidy(core)?)
}

fn tidy(core: &Core) -> Result<bool> {
    if core.duties.takes_reclaim() {
        return reclaim(core).map(|()| true);
    }
    Ok(merge_next(core, due)? || let_go(core)? || collect(core, u32::MAX, is_mostly_waste)?)
}

/// Writes the oldest closed memtable out as a table.
fn write_out(core: &Core) -> Result<bool> {
    let version = core.version();
    let [_, .., oldest] = &version.memtables[..] else { return Ok(false) };
    let end = oldest.end().expect("only the first one is written to");
    // a table must not name values that a crash can take away; full segments are synced already
    version.segments[&end.segment].sync()?;
    let rows = Merged::of([memtable_rows(oldest, Bound::Unbounded)]);
    let table = write(core, (rows, oldest.len() as u64), end, version.tables.is_empty())?;
    core.install(|version| {
        version.memtables.pop();
        version.tables.splice(0..0, table.clone());
        version.in_tables = end;
    })?;
    for number in version.in_tables.segment..end.segment {
        drop(core.folder.remove(&KeyLog::name(number))); // else the next opening removes it
    }
    core.duties.wake();
    Ok(true)
}

/// Calls [`write_table`] with the next table number.
fn write(
    core: &Core,
    rows: (Merged, u64),
    end: Position,
    is_oldest: bool,
) -> Result<Option<Arc<Table>>> {
    let number = core.next_table.fetch_add(1, Ordering::Relaxed);
    write_table(&*core.folder, &core.shared, number, rows, end, is_oldest)
}

/// How many of the newest tables shall become one.
///
/// Those that together are half as large as the next one take it in, so a row is written again only when there are half as many new ones,
/// and a thousand times as many rows mean ten tables more. Fewer than [`RUN_MIN`] are left alone.
fn due(tables: &[Arc<Table>]) -> usize {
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

/// Merges the newest tables, as many as `run` selects, or rewrites a table whose holes are all
/// resolved. Returns true if there was something to do.
///
/// A table with an unresolved hole is not merged. The tables on either side of it are merged
/// separately, which preserves the distinction between rows newer and older than the hole.
fn merge_next(core: &Core, run: fn(&[Arc<Table>]) -> usize) -> Result<bool> {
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
            return merge(core, &version, range);
        }
        start += tables.len() + 1;
    }
    Ok(false)
}

/// Replaces adjacent tables with one.
fn merge(core: &Core, version: &Arc<Version>, range: Range<usize>) -> Result<bool> {
    let is_oldest = range.end == version.tables.len();
    let merged = &version.tables[range];
    let rows = Merged::of(merged.iter().map(|table| version.table_rows(table, Bound::Unbounded)));
    let rows_max = merged.iter().map(|table| table.rows).sum();
    let end = merged.iter().map(|table| table.end).max_by_key(|end| end.batch).unwrap_or_default();
    let table = match write(core, (rows, rows_max), end, is_oldest) {
        Err(error) if error.is_full => {
            tracing::warn!(why = %error, "no room to merge tables; later");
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
        let newest = newest.expect("nobody else merges");
        version.tables.splice(newest..newest + merged.len(), table.clone());
    })?;
    for table in merged {
        match table.holes().is_empty() {
            true => drop(core.folder.remove(&Table::name(table.number))),
            false => set_aside(&*core.folder, &Table::name(table.number)),
        }
        drop(core.folder.remove(&Table::index_name(table.number)));
    }
    Ok(true)
}

/// Whether a segment of which so much is needed shall be given back: less than half of it is, or so little that it is worth no file.
fn is_mostly_waste(needed: u64, end: u64, segment_bytes: u64) -> bool {
    2 * needed < end.max(segment_bytes / 2)
}

/// Begins to give a segment back that was full before `below`: what is needed of it is appended to the log again.
/// A corrupt segment is collected however much of it is needed.
fn collect(core: &Core, below: u32, is_waste: fn(u64, u64, u64) -> bool) -> Result<bool> {
    let version = core.version();
    let mut needed: BTreeMap<u32, u64> = BTreeMap::new();
    for (segment, bytes) in version.tables.iter().flat_map(|table| &table.needs) {
        *needed.entry(*segment).or_default() += bytes;
    }
    if version.tables.iter().all(|table| version.open_holes(table).is_empty()) {
        core.pinned.lock().clear();
    }
    let mut skipped = core.pinned.lock().clone();
    skipped.extend(core.moved.lock().keys());
    let full = version.segments.range(..version.in_tables.segment.min(below));
    let full = full.filter(|(number, _)| !skipped.contains(number)).map(|(number, segment)| {
        (needed.get(number).copied().unwrap_or(0), segment, segment.end().expect("it is full"))
    });
    let waste = full.filter(|(needed, segment, end)| {
        is_waste(*needed, *end, core.settings.segment_bytes)
            || segment.condition() != Condition::Intact
    });
    let Some((needed, segment, end)) = waste.min_by_key(|(needed, ..)| *needed) else {
        return Ok(false);
    };
    if needed > 0 && !relocate(core, segment, end)? {
        core.pinned.lock().insert(segment.number);
        return Ok(true);
    }
    let last = if needed > 0 { core.last_batch() } else { 0 };
    core.moved.lock().insert(segment.number, last);
    Ok(true)
}

/// Lets go of a segment when all that was moved out of it is in tables. Until then the end of the log may be lost, and then what the older
/// tables say must still be there.
fn let_go(core: &Core) -> Result<bool> {
    let version = core.version();
    let mut moved = core.moved.lock();
    let is_over = |(_, last): &(&u32, &u64)| **last <= version.in_tables.batch;
    let Some(number) = moved.iter().find(is_over).map(|(number, _)| *number) else {
        return Ok(false);
    };
    moved.remove(&number);
    drop(moved);
    let segment = version.segments[&number].clone();
    drop(version);
    let (name, end) = (Segment::name(number), segment.end().expect("it is full"));
    // A corrupt file is renamed first: after a crash, the next opening would remove it.
    let condition = segment.condition();
    match condition {
        Condition::Intact => {}
        Condition::Damaged => set_aside(&*core.folder, &name),
        Condition::Unreplayed => keep_unreplayed(&*core.folder, &name)?,
    }
    core.install(|version| {
        Arc::make_mut(&mut version.segments).remove(&number);
    })?;
    let mut spare = core.spare.lock();
    let is_usual = end <= 2 * core.settings.segment_bytes && condition == Condition::Intact;
    // nobody reads it any more
    if spare.len() < SPARE_MAX && is_usual && Arc::into_inner(segment).is_some() {
        spare.push(name);
    } else {
        drop(core.folder.remove(&name));
    }
    Ok(true)
}

/// So many files are kept to be used anew.
const SPARE_MAX: usize = 1;

/// Appends again what is needed of a segment, and makes sure that it is safe there. Returns false
/// if the segment is still needed, because a hole hides whether some of its rows are current.
///
/// A row whose value is corrupt is reported and stays as it is, so reads of it continue to fail.
fn relocate(core: &Core, segment: &Segment, end: u64) -> Result<bool> {
    let (mut reader, mut at, mut is_complete) = (Reader::of(&*segment.file), 0, true);
    while at < end {
        let header = segment.header(&mut reader, Source::Log, at);
        let batch = header.and_then(|header| Some((header, header.rows(&mut reader, at, false)?)));
        let Some((header, rows)) = batch else {
            // The directory is corrupt, but the index also knows where the values are.
            segment.degrade(Condition::Damaged);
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
        at = header.next(Source::Log, at);
    }
    core.sync().map(|()| is_complete)
}

/// A writer waits for so many rows at most.
const MOVED_AT_ONCE: usize = 32;

/// Appends those of the rows again that are current and have a value in the segment. Returns false
/// if a hole hides one of them.
fn relocate_rows(
    core: &Core,
    segment: &Segment,
    reader: &mut Reader,
    rows: Vec<(Key, Slot)>,
) -> Result<bool> {
    let mut is_complete = true;
    let mut is_current = |version: &Version, key: &Key, slot: &Slot| {
        let found = version.get(key);
        is_complete &= found.is_ok();
        found.is_ok_and(|found| found.as_ref() == Some(slot))
    };
    let (version, mut moved) = (core.version(), Vec::new());
    let is_batch = rows.len() > 1;
    for (key, slot) in rows {
        if let Slot::Apart(place) = slot
            && place.segment == segment.number
            && is_current(&version, &key, &slot)
        {
            // Single rows may come in key order, for which the reader's buffer is of no use.
            let buffered = is_batch.then(|| value_in(reader, place)).flatten();
            let value = buffered.map(Bytes::copy_from_slice);
            let value = value.or_else(|| version.value(&key, slot.clone()).ok().flatten());
            moved.extend(value.map(|value| (key, slot, value)));
        }
    }
    for moved in moved.chunks(MOVED_AT_ONCE) {
        let mut log = core.log()?;
        let version = core.version();
        let unchanged = moved.iter().filter(|(key, slot, _)| is_current(&version, key, slot));
        let changes: Vec<Change> =
            unchanged.map(|(key, _, value)| Change::put(key.name(), value.clone())).collect();
        if !changes.is_empty() {
            core.append(&mut log, changes)?;
        }
    }
    Ok(is_complete)
}

/// Gives back all that can be: removed rows go from the tables, and then segments with more than a little waste.
/// What frees room comes before what needs some: the disk may be full.
fn reclaim(core: &Core) -> Result<()> {
    remove_spare(core);
    write_all_out(core)?;
    merge_next(core, <[_]>::len)?;
    collect_all(core)?;
    if is_newest_waste(core)? {
        core.end_segment()?;
        write_all_out(core)?;
        collect_all(core)?;
    }
    Ok(())
}

fn collect_all(core: &Core) -> Result<()> {
    let has_waste = |needed, end, _| 8 * needed < 5 * end;
    let below = core.version().in_tables.segment; // what is moved is not moved again
    while !core.duties.is_stopping() {
        core.is_well()?;
        if let_go(core)? {
            remove_spare(core);
            continue;
        }
        if !collect(core, below, has_waste)? {
            break;
        }
        write_all_out(core)?; // one after the other: there may be room for no more
    }
    Ok(())
}

/// Whether the segment that is being written is worth ending: it has an eighth of its size at least, and hardly any of that is needed.
/// Otherwise a store from which everything was removed would keep up to a whole segment.
fn is_newest_waste(core: &Core) -> Result<bool> {
    let version = core.version();
    let (number, newest) = version.segments.last_key_value().expect("one is being written");
    let needed: u64 = version.tables.iter().filter_map(|table| table.needs.get(number)).sum();
    let bytes = newest.bytes()?;
    Ok(bytes >= core.settings.segment_bytes / 8 && needed < bytes / 8)
}

fn remove_spare(core: &Core) {
    for name in std::mem::take(&mut *core.spare.lock()) {
        drop(core.folder.remove(&name)); // else it goes when the engine is opened
    }
}

/// Everything that was written until now goes into tables.
fn write_all_out(core: &Core) -> Result<()> {
    core.close_memtable(&*core.log()?);
    while core.version().memtables.len() > 1 && !core.duties.is_stopping() {
        match core.settings.has_threads {
            true => core.duties.wait_for_room(core, 0)?,
            false => drop(write_out(core)?),
        }
    }
    Ok(())
}
