//! What an engine does beside reading and writing: memtables become tables, tables become fewer, and segments of the log that hold
//! little of use are given back.
//!
//! Each step makes files, notes them in the manifest, and only then lets go of the old ones. Whoever still reads those keeps them
//! open.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, atomic::Ordering},
    thread::{self, JoinHandle},
};

use parking_lot::{Condvar, Mutex};

use crate::{
    Change, EngineError, Result,
    engine::Core,
    key::{Key, Slot},
    log::Segment,
    merge::{Merged, Rows},
    table::{Table, TableWriter},
    version::Version,
};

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

    /// Does something as often as it is due, until the engine is closed or has failed.
    fn follow(&self, core: &Core, step: impl Fn(&Core) -> Result<bool>) {
        loop {
            let seen = self.state.lock().changes;
            loop {
                if self.state.lock().is_stopping {
                    return;
                }
                match core.is_well().and_then(|()| step(core)) {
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
            self.changed.wait_while(&mut state, unchanged);
        }
    }
}

/// The threads of an engine: writers wait for the first one, so it does nothing else.
pub(crate) fn begin(core: &Arc<Core>) -> Result<Vec<JoinHandle<()>>> {
    let thread = |name: &str, step: fn(&Core) -> Result<bool>| {
        let core = core.clone();
        let spawned = thread::Builder::new().name(name.into());
        let spawned = spawned.spawn(move || core.duties.follow(&core, step));
        spawned.map_err(|error| EngineError::new(format!("no thread for the engine: {error}")))
    };
    Ok(vec![thread("atoll-tables", write_out)?, thread("atoll-merge", tidy)?])
}

/// One of the things that are due.
pub(crate) fn step(core: &Core) -> Result<bool> {
    core.is_well()?;
    Ok(write_out(core)? || tidy(core)?)
}

fn tidy(core: &Core) -> Result<bool> {
    if core.duties.takes_reclaim() {
        return reclaim(core).map(|()| true);
    }
    let run = due(&core.version().tables);
    Ok(merge(core, run)? || let_go(core)? || collect(core, u32::MAX, is_mostly_waste)?)
}

/// Writes the oldest closed memtable out as a table.
fn write_out(core: &Core) -> Result<bool> {
    let version = core.version();
    let [_, .., oldest] = &version.memtables[..] else { return Ok(false) };
    let end = oldest.end().expect("only the first one is written to");
    // a table must not name values that a crash can take away; full segments are synced already
    version.segments[&end.segment].sync()?;
    let rows = Version { memtables: vec![oldest.clone()], ..Version::default() };
    let is_oldest = version.tables.is_empty();
    let table = write(core, rows.rows(Bound::Unbounded), oldest.len() as u64, is_oldest)?;
    core.install(|version| {
        version.memtables.pop();
        version.tables.splice(0..0, table.clone());
        version.in_tables = end;
    })?;
    core.duties.wake();
    Ok(true)
}

/// Writes rows as a table, so many at most. No table if nothing is left.
fn write(core: &Core, rows: Merged, rows_max: u64, is_oldest: bool) -> Result<Option<Arc<Table>>> {
    let number = core.next_table.fetch_add(1, Ordering::Relaxed);
    let filtered = (!is_oldest || rows_max <= FILTERED_MAX).then_some(rows_max);
    let fill = || {
        let mut table = TableWriter::create(&*core.folder, number, filtered)?;
        for row in rows {
            let (key, slot) = row?;
            if !is_oldest || slot != Slot::Gone {
                table.add(&key, &slot)?; // what was removed must hide what older tables say
            }
        }
        table.finish()
    };
    let table = fill().map(|table| (table.rows > 0).then(|| Arc::new(table)));
    if !matches!(table, Ok(Some(_))) {
        drop(core.folder.remove(&Table::name(number))); // else it goes when the engine is opened
    }
    table
}

/// The oldest table has a filter up to so many rows, which takes 12 MB of memory. It holds nearly all rows, so in a larger store only new
/// ones would gain by it: each costs the read of a block.
const FILTERED_MAX: u64 = 8 << 20;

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

/// Makes one table of the newest ones.
fn merge(core: &Core, run: usize) -> Result<bool> {
    let version = core.version();
    if run < 2 {
        return Ok(false);
    }
    let (merged, older) = version.tables.split_at(run);
    let rows = merged.iter().map(|table| Box::new(table.clone().rows(Bound::Unbounded)) as Rows);
    let rows_max = merged.iter().map(|table| table.rows).sum();
    let table = match write(core, Merged::of(rows), rows_max, older.is_empty()) {
        Err(error) if error.is_full => {
            tracing::warn!(why = %error, "no room to merge tables; later");
            return Ok(false);
        }
        table => table?,
    };
    core.install(|version| {
        let newest = version.tables.iter().position(|table| table.number == merged[0].number);
        let newest = newest.expect("nobody else merges");
        version.tables.splice(newest..newest + run, table.clone());
    })?;
    for table in merged {
        drop(core.folder.remove(&Table::name(table.number)));
    }
    Ok(true)
}

/// Whether a segment of which so much is needed shall be given back: less than half of it is, or so little that it is worth no file.
fn is_mostly_waste(needed: u64, end: u64, segment_bytes: u64) -> bool {
    2 * needed < end.max(segment_bytes / 2)
}

/// Begins to give a segment back that was full before `below`: what is needed of it is appended to the log again.
fn collect(core: &Core, below: u32, is_waste: fn(u64, u64, u64) -> bool) -> Result<bool> {
    let version = core.version();
    let mut needed: BTreeMap<u32, u64> = BTreeMap::new();
    for (segment, bytes) in version.tables.iter().flat_map(|table| &table.needs) {
        *needed.entry(*segment).or_default() += bytes;
    }
    let moved: Vec<u32> = core.moved.lock().keys().copied().collect();
    let full = version.segments.range(..version.in_tables.segment.min(below));
    let full = full.filter(|(number, _)| !moved.contains(number)).map(|(number, segment)| {
        (needed.get(number).copied().unwrap_or(0), segment, segment.end().expect("it is full"))
    });
    let waste =
        full.filter(|(needed, _, end)| is_waste(*needed, *end, core.settings.segment_bytes));
    let Some((needed, segment, end)) = waste.min_by_key(|(needed, ..)| *needed) else {
        return Ok(false);
    };
    if needed > 0 {
        relocate(core, segment, end)?;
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
    core.install(|version| {
        Arc::make_mut(&mut version.segments).remove(&number);
    })?;
    let (name, end) = (Segment::name(number), segment.end().expect("it is full"));
    let mut spare = core.spare.lock();
    let is_usual = end <= 2 * core.settings.segment_bytes;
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

/// Appends again what is needed of a segment, and makes sure that it is safe there.
fn relocate(core: &Core, segment: &Segment, end: u64) -> Result<()> {
    let mut at = 0;
    while at < end {
        let Some(batch) = segment.read(at, end)? else {
            // the frame around the values is damaged; the tables know, too, where they lie
            tracing::warn!(segment = segment.number, at, "a batch in the log is damaged");
            relocate_by_tables(core, segment)?;
            break;
        };
        let apart = batch.rows.iter().filter_map(|(key, slot)| match slot {
            Slot::Apart(place) => Some((key.clone(), *place)),
            Slot::Gone | Slot::Beside(_) => None,
        });
        let version = core.version();
        let mut moved = Vec::new();
        for (key, place) in apart {
            if version.get(&key, &core.blocks)? == Some(Slot::Apart(place)) {
                let value = Some(batch.value(place));
                moved.push((Slot::Apart(place), Change { name: key.name().to_vec(), value }));
            }
        }
        for moved in moved.chunks(MOVED_AT_ONCE) {
            append_unchanged(core, moved)?;
        }
        at = batch.end;
    }
    core.sync()
}

/// A writer waits for so many rows at most.
const MOVED_AT_ONCE: usize = 32;

/// Appends rows again that still lie where they did.
fn append_unchanged(core: &Core, rows: &[(Slot, Change)]) -> Result<()> {
    let mut log = core.log()?;
    let version = core.version();
    let mut changes = Vec::with_capacity(rows.len());
    for (before, change) in rows {
        if version.get(&Key::new(&change.name[..]), &core.blocks)?.as_ref() == Some(before) {
            changes.push(change.clone());
        }
    }
    if changes.is_empty() { Ok(()) } else { core.append(&mut log, changes) }
}

/// The same without the batches. It goes through all rows.
fn relocate_by_tables(core: &Core, segment: &Segment) -> Result<()> {
    for row in core.version().rows(Bound::Unbounded) {
        if let (key, Slot::Apart(place)) = row?
            && place.segment == segment.number
        {
            let value = Some(segment.value(place)?);
            let change = Change { name: key.name().to_vec(), value };
            append_unchanged(core, &[(Slot::Apart(place), change)])?;
        }
    }
    Ok(())
}

/// Gives back all that can be: removed rows go from the tables, and then segments with more than a little waste.
/// What frees room comes before what needs some: the disk may be full.
fn reclaim(core: &Core) -> Result<()> {
    remove_spare(core);
    write_all_out(core)?;
    merge(core, core.version().tables.len())?;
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
