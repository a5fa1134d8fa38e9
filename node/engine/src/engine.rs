//! The engine itself: what is read, written and synced, and how it is opened.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread::JoinHandle,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    Damage, EngineError, Folder, Mutation, Result, Verified, cannot,
    damage::{self, Shared},
    key::{Key, Slot},
    log::{KeyLog, Position, Segment},
    maintenance::{self, Duties},
    manifest::Manifest,
    memtable::Memtable,
    recovery::{recover, remove_orphans},
    verify::{self, Cursor},
    version::Version,
};

/// How large the parts of an engine become.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// Bytes of names in memory before they are written out as a table; default 8 MiB. As much is held once or twice more while
    /// that is done. Larger: fewer tables to merge, a longer start after a crash.
    pub memtable_bytes: usize,
    /// Bytes of a log segment, default 64 MiB. Space comes back by whole segments.
    pub segment_bytes: u64,
    /// Whether the engine looks after itself, on two threads. Otherwise somebody calls [`Engine::maintain`].
    pub has_threads: bool,
    /// A deliberate bug; only the simulator and tests set one.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            memtable_bytes: 8 << 20,
            segment_bytes: 64 << 20,
            has_threads: true,
            mutation: None,
        }
    }
}

/// One row to be written or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The row's name, 65,535 bytes at most.
    pub name: Vec<u8>,
    /// What it shall hold; `None` removes it.
    pub value: Option<Bytes>,
}

impl Change {
    /// Writes a row.
    pub fn put(name: impl Into<Vec<u8>>, value: impl Into<Bytes>) -> Change {
        Change { name: name.into(), value: Some(value.into()) }
    }

    /// Removes one.
    pub fn remove(name: impl Into<Vec<u8>>) -> Change {
        Change { name: name.into(), value: None }
    }
}

/// An ordered map in a folder. All calls may block.
pub struct Engine {
    core: Arc<Core>,
    threads: Vec<JoinHandle<()>>,
    verified_until: Mutex<Cursor>,
}

/// What the engine shares with its threads.
pub(crate) struct Core {
    pub folder: Arc<dyn Folder>,
    pub settings: Settings,
    salt: u64,
    version: RwLock<Arc<Version>>,
    pub shared: Arc<Shared>,
    /// Whoever holds it writes to the log. It may be held while the manifest is changed, never the other way round.
    log: Mutex<Log>,
    /// Locked after `log`, or alone: the flush thread uses it while a writer waits for a flush.
    pub keys: Mutex<KeyLog>,
    /// The number of the last batch on stable storage.
    synced: AtomicU64,
    /// The manifest as it was last written. The lock serializes changes to it.
    pub manifest: Mutex<Manifest>,
    /// The value of `shared.found` that the manifest reflects.
    damage_saved: AtomicU64,
    pub next_table: AtomicU32,
    /// Segments that nobody needs, to be used anew.
    pub spare: Mutex<Vec<String>>,
    /// Segments of which all that is needed was appended again, and the last batch with it: they go when that is in the tables.
    pub moved: Mutex<BTreeMap<u32, u64>>,
    /// Segments that cannot be collected while holes hide some of their rows.
    pub pinned: Mutex<BTreeSet<u32>>,
    pub duties: Duties,
    failure: OnceLock<EngineError>,
    /// See [`Engine::lost`].
    lost: Option<String>,
    /// The first batch that the caller applied after a loss; `u64::MAX` before that.
    first_applied: AtomicU64,
}

/// The end of the log.
pub(crate) struct Log {
    segment: Arc<Segment>,
    at: Position,
    /// How far the segment's file is laid out.
    file_bytes: u64,
    buffer: Vec<u8>,
}

/// A new segment is filled with zeros in so many steps, each just before it is needed: 512 KiB by default.
const ZERO_FILL_STEPS: u64 = 128;

/// What fits into the length of a name.
const NAME_BYTES_MAX: usize = u16::MAX as usize;

/// So many segments may hold what is in no table. After a crash all of them are read; and with few rows that are written over and over a
/// memtable would never be full, and none of them would be given back.
const SEGMENTS_MAX: usize = 4;

/// So many memtables may wait to be written out; then writers wait, too.
const CLOSED_MAX: usize = 3;

impl Engine {
    /// Opens the engine of a folder, or makes a new one. Nobody else may use the folder.
    ///
    /// # Errors
    /// A write failed, or the files have another format. Corrupt and missing files are not errors:
    /// see [`Engine::damage`].
    pub fn open(folder: Arc<dyn Folder>, settings: Settings) -> Result<Engine> {
        let core = Arc::new(Core::open(folder, settings)?);
        let threads = if settings.has_threads { maintenance::begin(&core)? } else { Vec::new() };
        Ok(Engine { core, threads, verified_until: Mutex::default() })
    }

    /// Describes a loss of rows whose keys are unknown. Such a loss is also listed by
    /// [`Engine::damage`]. Every opening reports it until a later write has been synced.
    pub fn lost(&self) -> Option<&str> {
        self.core.lost.as_deref()
    }

    /// The value of a row.
    ///
    /// # Errors
    /// The newest version of the row is, or may be, damaged; see [`EngineError::damage`].
    pub fn get(&self, name: &[u8]) -> Result<Option<Bytes>> {
        Ok(self.core.version().read(&Key::new(name))?)
    }

    /// Returns all known damage that has not been resolved, also from before a restart.
    pub fn damage(&self) -> Vec<Damage> {
        let version = self.core.version();
        let holes = version.tables.iter().flat_map(|table| version.open_holes(table));
        let mut damage: Vec<Damage> = holes.collect();
        damage.extend(self.core.shared.damaged_rows.lock().values().cloned());
        damage
    }

    /// Returns a counter that increases when damage is found, before the call that found it
    /// returns. Damage that was known before the engine was opened is not counted.
    pub fn damage_found(&self) -> u64 {
        self.core.shared.found.load(Ordering::Acquire)
    }

    /// Durably discards damaged data. Unknown IDs are ignored.
    ///
    /// A row with a damaged value that has not been written again becomes absent. In a damaged
    /// range, the older intact versions become visible, so keys there **may be stale**, including
    /// keys that had been removed. The call scans the keys in each range.
    ///
    /// # Errors
    /// A write failed, now or earlier.
    pub fn resolve_damage(&self, ids: &[u64]) -> Result<()> {
        self.core.is_well()?;
        let ids = ids.iter().copied().collect();
        damage::resolve(&self.core, &ids).inspect_err(|error| self.core.fail(error))
    }

    /// Verifies roughly the next `budget_bytes` of the files, bypassing the block cache. Repairs
    /// what has a redundant copy, and adds the rest to [`Engine::damage`].
    ///
    /// # Errors
    /// A write failed, now or earlier.
    pub fn verify(&self, budget_bytes: u64) -> Result<Verified> {
        verify::verify(&self.core, &mut self.verified_until.lock(), budget_bytes)
            .inspect_err(|error| self.core.fail(error))
    }

    /// The rows whose names begin with `prefix`, in order from a name on. What is written meanwhile may be among them or not.
    ///
    /// Damage appears as an error at its position in the order, and the iterator continues after it.
    pub fn rows(
        &self,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes)>> + use<> {
        rows(self.core.version(), prefix, from)
    }

    /// Bytes of all tables: so much more may be needed while they are merged.
    pub fn table_bytes(&self) -> u64 {
        self.core.version().tables.iter().map(|table| table.bytes).sum()
    }

    /// About how many rows there are from one name to before another. Changed rows may count several times.
    pub fn count(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        self.core.version().count(&Key::new(from), to.map(Key::new).as_ref())
    }

    /// Makes all changes or none; of several for one row the last counts. Reads see them one after the other, at the latest when this
    /// returns. A crash may take them away until they are [synced](Engine::sync).
    ///
    /// # Errors
    /// The system refused, now or earlier: nothing is written any more. Or a name is too long, and then nothing has happened.
    pub fn apply(&self, changes: Vec<Change>) -> Result<()> {
        if let Some(long) = changes.iter().find(|change| change.name.len() > NAME_BYTES_MAX) {
            let bytes = long.name.len();
            return Err(EngineError::new(format!("a name of {bytes} bytes is too long for a row")));
        }
        let mut log = self.core.log()?;
        if self.core.lost.is_some() {
            self.core.first_applied.fetch_min(log.at.batch + 1, Ordering::AcqRel);
        }
        self.core.append(&mut log, changes)
    }

    /// Whatever was applied before this call is on stable storage when it returns.
    ///
    /// # Errors
    /// The system refused, now or earlier. What was applied since the last sync may be there or not.
    pub fn sync(&self) -> Result<()> {
        self.core.sync().inspect_err(|error| self.core.fail(error))
    }

    /// All rows as they are now, whatever is written later. While it is held, their space is not given back.
    ///
    /// # Errors
    /// The engine has failed.
    pub fn snapshot(&self) -> Result<Snapshot> {
        let log = self.core.log()?;
        self.core.close_memtable(&log);
        let mut version = Version::clone(&self.core.version());
        version.memtables.remove(0); // what is written from now on
        Ok(Snapshot(Arc::new(version)))
    }

    /// Begins to give back all space that is not needed, and returns at once. Otherwise that is done little by little.
    pub fn reclaim(&self) {
        self.core.duties.reclaim();
    }

    /// Does one of the things that are due, if the engine has no threads. Returns whether there was one.
    ///
    /// # Errors
    /// The system refused, now or earlier.
    pub fn maintain(&self) -> Result<bool> {
        maintenance::step(&self.core).inspect_err(|error| self.core.fail(error))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.core.duties.stop();
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
        if let Err(error) = self.core.close() {
            tracing::debug!(why = %error, "the storage engine was not closed cleanly");
        }
    }
}

/// Rows of an engine at one moment.
pub struct Snapshot(Arc<Version>);

impl Snapshot {
    /// The rows whose names begin with `prefix`, in order from a name on, each read when it is its turn.
    /// Damage appears as in [`Engine::rows`].
    pub fn rows(
        &self,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes)>> + use<> {
        rows(self.0.clone(), prefix, from)
    }
}

fn rows(
    version: Arc<Version>,
    prefix: &[u8],
    from: Bound<&[u8]>,
) -> impl Iterator<Item = Result<(Bytes, Bytes)>> + use<> {
    let (prefix, from) = (prefix.to_vec(), from.map(Key::new));
    let rows = version.rows(from.as_ref());
    // before removed rows are left out: there may be millions behind the last one that is wanted
    let is_wanted = move |row: &std::result::Result<(Key, Slot), Damage>| match row {
        Ok((key, _)) => key.name().starts_with(&prefix),
        Err(hole) => hole.first <= prefix || hole.first.starts_with(&prefix),
    };
    let ends_earlier = move |hole: &Damage| match (&hole.last, &from) {
        (Some(last), Bound::Included(from)) => **last < *from.name(),
        (Some(last), Bound::Excluded(from)) => **last <= *from.name(),
        _ => false,
    };
    rows.take_while(is_wanted).filter_map(move |row| {
        if row.as_ref().is_err_and(&ends_earlier) {
            return None;
        }
        match row.and_then(|(key, slot)| Ok((version.value(&key, slot)?, key))) {
            Ok((value, key)) => value.map(|value| Ok((Bytes::copy_from_slice(key.name()), value))),
            Err(damage) => Some(Err(damage.into())),
        }
    })
}

impl Core {
    fn open(folder: Arc<dyn Folder>, settings: Settings) -> Result<Core> {
        let (mut version, manifest) = recover(&*folder, &settings)?;
        // never behind what may be the rest of a torn batch
        let at = version.in_tables;
        let segment = create_segment(&*folder, at.segment, manifest.salt, None)?;
        let keys = KeyLog::create(&*folder, &segment, at.batch)?;
        Arc::make_mut(&mut version.segments).insert(at.segment, segment.clone());
        version.memtables.push(Memtable::of(segment.clone()));
        let core = Core {
            folder,
            settings,
            salt: manifest.salt,
            shared: version.shared.clone(),
            version: RwLock::new(Arc::new(version)),
            log: Mutex::new(Log { segment, at, file_bytes: 0, buffer: Vec::new() }),
            keys: Mutex::new(keys),
            synced: AtomicU64::new(at.batch),
            damage_saved: AtomicU64::new(0),
            next_table: AtomicU32::new(manifest.next_table),
            spare: Mutex::default(),
            moved: Mutex::default(),
            pinned: Mutex::default(),
            duties: Duties::default(),
            failure: OnceLock::new(),
            lost: manifest.lost.clone(),
            first_applied: AtomicU64::new(u64::MAX),
            manifest: Mutex::new(manifest),
        };
        core.install(|_| {})?;
        remove_orphans(&*core.folder, &core.manifest.lock())?;
        Ok(core)
    }

    /// Syncs the WAL and records that it ends here, so that no later fault looks like a torn write.
    fn close(&self) -> Result<()> {
        self.sync()?;
        self.keys.lock().finish(self.synced.load(Ordering::Acquire))?;
        self.save_damage()
    }

    /// Does the periodic work: writes the copy of the WAL's keys, and saves new damage reports.
    pub fn tick(&self) -> Result<()> {
        KeyLog::tick(&self.keys, self.synced.load(Ordering::Acquire))?;
        self.save_damage()
    }

    /// Writes the manifest if damage was found since the last write. A crash before that only
    /// means that the damage has to be found again.
    fn save_damage(&self) -> Result<()> {
        if self.shared.found.load(Ordering::Acquire) > self.damage_saved.load(Ordering::Acquire) {
            self.install(|_| {})?;
            self.duties.wake();
        }
        Ok(())
    }

    /// All that there is now.
    pub fn version(&self) -> Arc<Version> {
        self.version.read().clone()
    }

    /// The end of the log, unless the engine has failed.
    pub fn log(&self) -> Result<MutexGuard<'_, Log>> {
        let log = self.log.lock();
        self.is_well().map(|()| log)
    }

    /// The number of the last batch.
    pub fn last_batch(&self) -> u64 {
        self.log.lock().at.batch
    }

    /// Returns the offset up to which a segment holds complete batches.
    pub fn end_of(&self, segment: &Segment) -> u64 {
        let log = self.log.lock();
        segment.end().unwrap_or(log.at.offset)
    }

    pub fn is_well(&self) -> Result<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub fn fail(&self, error: &EngineError) {
        let _ = self.failure.set(error.clone());
        self.duties.wake(); // who waits for room waits in vain
    }

    /// Appends a batch and lets reads see it. If that fails, nobody appends another one: it would lie behind half a batch.
    pub fn append(&self, log: &mut Log, changes: Vec<Change>) -> Result<()> {
        if log.at.offset >= self.settings.segment_bytes {
            self.begin_segment(log).inspect_err(|error| self.fail(error))?;
        }
        let synced = self.synced.load(Ordering::Acquire);
        let appended = log.segment.append(log.at, synced, &changes, &mut log.buffer, &self.keys);
        let (slots, end) = appended.inspect_err(|error| self.fail(error))?;
        self.zero_fill(log, end).inspect_err(|error| self.fail(error))?;
        log.at = Position { offset: end, batch: log.at.batch + 1, ..log.at };
        let version = self.version();
        let memtable = &version.memtables[0];
        for (change, slot) in changes.into_iter().zip(slots) {
            memtable.put(Key::new(change.name), slot);
        }
        let is_full = memtable.bytes() >= self.settings.memtable_bytes;
        if is_full || memtable.segments() > SEGMENTS_MAX {
            self.close_memtable(log);
            self.duties.wait_for_room(self, CLOSED_MAX)?;
        }
        Ok(())
    }

    /// Lays the file out behind a batch that has made it longer. The next syncs then write no metadata, and take a third less time.
    /// Large batches gain nothing by that, and would write everything twice.
    fn zero_fill(&self, log: &mut Log, end: u64) -> Result<()> {
        let step = self.settings.segment_bytes / ZERO_FILL_STEPS;
        if end <= log.file_bytes || end - log.at.offset > step / 4 {
            return Ok(());
        }
        log.file_bytes = end + step;
        match log.segment.write_zeros(end..log.file_bytes) {
            Err(error) if error.is_full => Ok(()), // the batch itself has found room
            written => written,
        }
    }

    /// Ends the segment that is being written, so that it can be given back once the memtables are written out.
    pub fn end_segment(&self) -> Result<()> {
        let mut log = self.log()?;
        self.begin_segment(&mut log).inspect_err(|error| self.fail(error))?;
        self.begin_memtable(&log);
        Ok(())
    }

    /// The log goes on in another file.
    fn begin_segment(&self, log: &mut Log) -> Result<()> {
        log.segment.sync()?;
        self.synced.fetch_max(log.at.batch, Ordering::AcqRel);
        self.keys.lock().finish(log.at.batch)?;
        log.segment.close(log.at.offset);
        let number = log.segment.number + 1;
        let spare = self.spare.lock().pop();
        log.segment = create_segment(&*self.folder, number, self.salt, spare)?;
        let keys = KeyLog::create(&*self.folder, &log.segment, log.at.batch)?;
        *self.keys.lock() = keys;
        log.file_bytes = log.segment.bytes()?;
        log.at = Position { segment: number, offset: 0, batch: log.at.batch };
        self.version().memtables[0].begin(log.segment.clone());
        self.change(|version| {
            Arc::make_mut(&mut version.segments).insert(number, log.segment.clone());
        });
        Ok(())
    }

    /// From here on rows go to another memtable.
    pub fn close_memtable(&self, log: &Log) {
        if self.version().memtables[0].len() > 0 {
            self.begin_memtable(log);
        }
    }

    fn begin_memtable(&self, log: &Log) {
        self.version().memtables[0].close(log.at);
        self.change(|version| version.memtables.insert(0, Memtable::of(log.segment.clone())));
        self.duties.wake();
    }

    pub fn sync(&self) -> Result<()> {
        let log = self.log()?;
        let (segment, batch) = (log.segment.clone(), log.at.batch);
        drop(log);
        segment.sync()?; // earlier ones were synced when they were full
        self.synced.fetch_max(batch, Ordering::AcqRel);
        if batch >= self.first_applied.load(Ordering::Acquire) {
            let is_new = self.manifest.lock().lost.take().is_some();
            if is_new {
                self.install(|_| {})?;
            }
        }
        Ok(())
    }

    fn change(&self, change: impl FnOnce(&mut Version)) {
        let mut current = self.version.write();
        let mut next = Version::clone(&current);
        change(&mut next);
        *current = Arc::new(next);
    }

    /// Changes tables, or what is kept of the log: first on the disk, then for reads.
    pub fn install(&self, change: impl Fn(&mut Version)) -> Result<()> {
        let mut manifest = self.manifest.lock();
        let mut next = Version::clone(&self.version());
        change(&mut next);
        let found = self.shared.found.load(Ordering::Acquire);
        let older = next.segments.range(..next.in_tables.segment).map(|(number, segment)| {
            (*number, segment.end().expect("it is full"), segment.condition())
        });
        let tables: Vec<_> =
            next.tables.iter().map(|table| (table.number, table.holes())).collect();
        let holes = tables.iter().flat_map(|(_, holes)| holes).map(|hole| hole.damage.id);
        let written = Manifest {
            salt: self.salt,
            generation: manifest.generation + 1,
            replay_from: next.in_tables,
            resolved: holes.filter(|id| next.resolved.contains(id)).collect(),
            tables,
            next_table: self.next_table.load(Ordering::Relaxed),
            segments: older.collect(),
            damaged_rows: self.shared.damaged_rows.lock().values().cloned().collect(),
            lost: manifest.lost.clone(),
        };
        written.write(&*self.folder)?;
        *manifest = written;
        self.damage_saved.store(found, Ordering::Release);
        self.change(change);
        Ok(())
    }
}

/// An empty segment: a new file, or one that is used anew.
fn create_segment(
    folder: &dyn Folder,
    number: u32,
    salt: u64,
    spare: Option<String>,
) -> Result<Arc<Segment>> {
    let name = Segment::name(number);
    let file = match spare {
        Some(spare) => match folder.rename(&spare, &name) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => folder.create(&name),
            renamed => renamed.and_then(|()| folder.open(&name)),
        },
        None => folder.create(&name),
    };
    let file = file.and_then(|file| folder.sync().map(|()| file));
    Ok(Arc::new(Segment::new(number, salt, file.map_err(cannot(format!("begin {name}")))?)))
}
