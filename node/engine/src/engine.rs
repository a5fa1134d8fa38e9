//! The engine itself: what is read, written and synced, and how it is opened.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, Range},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    thread::JoinHandle,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    EngineError, Folder, Result,
    block_cache::BlockCache,
    cannot,
    key::{Key, Slot},
    log::{Position, Segment},
    maintenance::{self, Duties},
    manifest::Manifest,
    memtable::Memtable,
    table::Table,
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
}

impl Default for Settings {
    fn default() -> Self {
        Settings { memtable_bytes: 8 << 20, segment_bytes: 64 << 20, has_threads: true }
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
}

/// What the engine shares with its threads.
pub(crate) struct Core {
    pub folder: Arc<dyn Folder>,
    pub settings: Settings,
    salt: u64,
    version: RwLock<Arc<Version>>,
    pub blocks: BlockCache,
    /// Whoever holds it writes to the log. It may be held while the manifest is changed, never the other way round.
    log: Mutex<Log>,
    /// The number of the last batch on stable storage.
    synced: AtomicU64,
    /// Whoever holds it changes the manifest. It says what was missing when the engine was opened.
    manifest: Mutex<Option<String>>,
    pub next_table: AtomicU32,
    /// Segments that nobody needs, to be used anew.
    pub spare: Mutex<Vec<String>>,
    /// Segments of which all that is needed was appended again, and the last batch with it: they go when that is in the tables.
    pub moved: Mutex<BTreeMap<u32, u64>>,
    pub duties: Duties,
    failure: OnceLock<EngineError>,
    found: Found,
}

/// What was found when the engine was opened.
struct Found {
    lost: Option<String>,
    last_batch: u64,
    /// Something was written since, so the loss has been heard of.
    is_old: AtomicBool,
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
    /// A file is damaged or missing. The end of the log is no reason: see [`Engine::lost`].
    pub fn open(folder: Arc<dyn Folder>, settings: Settings) -> Result<Engine> {
        let core = Arc::new(Core::open(folder, settings)?);
        let threads = if settings.has_threads { maintenance::begin(&core)? } else { Vec::new() };
        Ok(Engine { core, threads })
    }

    /// What was found to be missing: batches that had been synced are not in the log any more. What is there is as it was before
    /// them. It is said at each opening until something has been written and synced after one.
    pub fn lost(&self) -> Option<&str> {
        self.core.found.lost.as_deref()
    }

    /// The value of a row.
    ///
    /// # Errors
    /// A file cannot be read, or is damaged.
    pub fn get(&self, name: &[u8]) -> Result<Option<Bytes>> {
        let version = self.core.version();
        match version.get(&Key::new(name), &self.core.blocks)? {
            Some(slot) => version.value(slot),
            None => Ok(None),
        }
    }

    /// The rows whose names begin with `prefix`, in order from a name on. What is written meanwhile may be among them or not.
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
        self.core.append(&mut *self.core.log()?, changes)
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
    }
}

/// Rows of an engine at one moment.
pub struct Snapshot(Arc<Version>);

impl Snapshot {
    /// The rows whose names begin with `prefix`, in order from a name on, each read when it is its turn.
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
    let is_wanted = move |row: &Result<(Key, Slot)>| {
        row.as_ref().map_or(true, |(key, _)| key.name().starts_with(&prefix))
    };
    rows.take_while(is_wanted).filter_map(move |row| {
        let value = row.and_then(|(key, slot)| Ok((key, version.value(slot)?)));
        match value {
            Ok((key, value)) => value.map(|value| Ok((Bytes::copy_from_slice(key.name()), value))),
            Err(error) => Some(Err(error)),
        }
    })
}

impl Core {
    fn open(folder: Arc<dyn Folder>, settings: Settings) -> Result<Core> {
        let names = folder.names().map_err(cannot("look into the folder"))?;
        let manifest = match Manifest::read(&*folder, &names)? {
            Some(manifest) => manifest,
            None if names.iter().any(|name| is_ours(name)) => {
                return Err(EngineError::new("there are files of an engine, and no manifest"));
            }
            None => {
                let at = Position { segment: 1, offset: 0, batch: 0 };
                let salt = folder.random_salt();
                let first = Manifest { salt, replay_from: at, ..Manifest::default() };
                first.write(&*folder)?;
                first
            }
        };
        let open = |number| {
            let file = folder.open(&Segment::name(number));
            let file = file.map_err(cannot(format!("open {}", Segment::name(number))))?;
            Ok(Arc::new(Segment::new(number, manifest.salt, file)))
        };
        let tables = manifest.tables.iter().map(|number| Table::open(&*folder, *number));
        let tables: Vec<Arc<Table>> =
            tables.map(|table| table.map(Arc::new)).collect::<Result<_>>()?;
        let mut segments = BTreeMap::new();
        for (number, end) in &manifest.segments {
            let segment: Arc<Segment> = open(*number)?;
            segment.close(*end);
            segments.insert(*number, segment);
        }
        let unread = (manifest.replay_from.segment..)
            .take_while(|number| names.contains(&Segment::name(*number)));
        let unread: Vec<Arc<Segment>> = unread.map(open).collect::<Result<_>>()?;

        let Replayed { memtables, at, used, lost } = replay(&manifest, &unread, &settings)?;
        let missing = Segment::name(manifest.replay_from.segment + unread.len() as u32);
        let is_cut = names.iter().any(|name| name.starts_with("log-") && *name > missing);
        let lost = lost.or_else(|| is_cut.then(|| format!("{missing} is missing")));
        let lost = lost.or(manifest.lost.clone());
        if lost != manifest.lost {
            Manifest { lost: lost.clone(), ..manifest.clone() }.write(&*folder)?; // before anything goes
        }
        segments.extend(unread[..used].iter().map(|segment| (segment.number, segment.clone())));
        let kept: BTreeSet<String> = segments.keys().map(|number| Segment::name(*number)).collect();
        let tables_kept: BTreeSet<String> =
            manifest.tables.iter().map(|number| Table::name(*number)).collect();
        for name in names.iter().filter(|name| is_ours(name)) {
            if !kept.contains(name) && !tables_kept.contains(name) {
                folder.remove(name).map_err(cannot(format!("remove {name}")))?;
            }
        }

        // never behind what may be the rest of a torn batch
        let number = manifest.replay_from.segment + used as u32;
        let segment = create_segment(&*folder, number, manifest.salt, None)?;
        segments.insert(number, segment.clone());
        let mut all = vec![Memtable::of(segment.clone())];
        all.extend(memtables);
        let version = Version {
            memtables: all,
            tables,
            segments: Arc::new(segments),
            in_tables: manifest.replay_from,
        };
        let at = Position { segment: number, offset: 0, batch: at.batch };
        Ok(Core {
            folder,
            settings,
            salt: manifest.salt,
            version: RwLock::new(Arc::new(version)),
            blocks: BlockCache::default(),
            log: Mutex::new(Log { segment, at, file_bytes: 0, buffer: Vec::new() }),
            synced: AtomicU64::new(at.batch),
            manifest: Mutex::new(lost.clone()),
            next_table: AtomicU32::new(manifest.tables.iter().max().map_or(1, |last| last + 1)),
            spare: Mutex::default(),
            moved: Mutex::default(),
            duties: Duties::default(),
            failure: OnceLock::new(),
            found: Found { lost, last_batch: at.batch, is_old: AtomicBool::new(false) },
        })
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
        let appended = log.segment.append(log.at, synced, &changes, &mut log.buffer);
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
        log.segment.close(log.at.offset);
        let number = log.segment.number + 1;
        let spare = self.spare.lock().pop();
        log.segment = create_segment(&*self.folder, number, self.salt, spare)?;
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
        let Found { lost, last_batch, is_old } = &self.found;
        if lost.is_some() && batch > *last_batch && !is_old.swap(true, Ordering::AcqRel) {
            *self.manifest.lock() = None;
            self.install(|_| {})?;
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
        let lost = self.manifest.lock();
        let mut next = Version::clone(&self.version());
        change(&mut next);
        let replay_from = next.in_tables;
        let older = next.segments.range(..replay_from.segment);
        let older = older.map(|(number, segment)| (*number, segment.end().expect("it is full")));
        let tables = next.tables.iter().map(|table| table.number).collect();
        let segments = older.collect();
        let (salt, lost) = (self.salt, lost.clone());
        Manifest { salt, replay_from, tables, segments, lost }.write(&*self.folder)?;
        self.change(change);
        Ok(())
    }
}

/// The newest file of a log that holds batches which are in no table, and where they lie in it. For whoever wants to know what happens
/// without them.
///
/// # Errors
/// A file cannot be read, or is damaged.
pub fn newest_log(folder: &dyn Folder) -> Result<Option<(String, Range<u64>)>> {
    let names = folder.names().map_err(cannot("look into the folder"))?;
    let Some(manifest) = Manifest::read(folder, &names)? else { return Ok(None) };
    let from = manifest.replay_from;
    let mut newest = None;
    for number in from.segment.. {
        let name = Segment::name(number);
        if !names.contains(&name) {
            break;
        }
        let file = folder.open(&name).map_err(cannot(format!("open {name}")))?;
        let segment = Segment::new(number, manifest.salt, file);
        let begin = if number == from.segment { from.offset } else { 0 };
        let (mut end, file_bytes) = (begin, segment.bytes()?);
        while let Some(batch) = segment.read(end, file_bytes)? {
            end = batch.end;
        }
        if end > begin {
            newest = Some((name, begin..end));
        }
    }
    Ok(newest)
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
        Some(spare) => folder.rename(&spare, &name).and_then(|()| folder.open(&name)),
        None => folder.create(&name),
    };
    let file = file.and_then(|file| folder.sync().map(|()| file));
    Ok(Arc::new(Segment::new(number, salt, file.map_err(cannot(format!("begin {name}")))?)))
}

fn is_ours(name: &str) -> bool {
    name.starts_with("log-") || name.starts_with("table-")
}

/// What the log holds beyond the tables.
struct Replayed {
    /// Newest first.
    memtables: Vec<Arc<Memtable>>,
    at: Position,
    /// How many segments are kept. The others come after something that is missing.
    used: usize,
    lost: Option<String>,
}

/// Reads the log from where the tables end, up to where it ends or something is missing.
fn replay(manifest: &Manifest, unread: &[Arc<Segment>], settings: &Settings) -> Result<Replayed> {
    let begin = manifest.replay_from;
    if unread.is_empty() && begin.batch > 0 {
        return Err(EngineError::new(format!("{} is missing", Segment::name(begin.segment))));
    }
    let mut replayed = Replayed { memtables: Vec::new(), at: begin, used: 0, lost: None };
    let mut memtable: Option<Arc<Memtable>> = None;
    // where batches end, in this segment and in those behind it, which have none
    let mut ends = Vec::new();
    for (index, segment) in unread.iter().enumerate() {
        let file_bytes = segment.bytes()?;
        let is_first = segment.number == begin.segment;
        let offset = if is_first { begin.offset } else { 0 };
        let mut at = Position { segment: segment.number, offset, batch: replayed.at.batch };
        if let Some(memtable) = &memtable {
            memtable.begin(segment.clone());
        }
        while let Some(batch) = segment.read(at.offset, file_bytes)? {
            if batch.number != at.batch + 1 {
                let (first, last) = (at.batch + 1, batch.number - 1);
                replayed.lost = Some(format!("batches {first} to {last} are missing from the log"));
                break;
            }
            let into = memtable.get_or_insert_with(|| Memtable::of(segment.clone()));
            batch.rows.into_iter().for_each(|(key, slot)| into.put(key, slot));
            at = Position { offset: batch.end, batch: batch.number, ..at };
            ends.clear();
            if into.bytes() >= settings.memtable_bytes {
                into.close(at);
                replayed.memtables.insert(0, memtable.take().expect("it was filled"));
            }
        }
        if replayed.lost.is_some() && !is_first && at.offset == 0 {
            break; // nothing of it is used
        }
        segment.close(at.offset);
        segment.sync()?; // it may have been written and not synced, and what comes after it will be
        ends.push((segment, at.offset));
        if is_first || at.offset > 0 {
            (replayed.at, replayed.used) = (at, index + 1); // empty ones at the end are not kept
        }
        if replayed.lost.is_some() {
            break;
        }
    }
    if let Some(memtable) = memtable {
        memtable.close(replayed.at);
        replayed.memtables.insert(0, memtable);
    }
    let last = replayed.at.batch;
    for (segment, end) in ends {
        if replayed.lost.is_none() && segment.proves_loss(end, last)? {
            let first = last + 1;
            replayed.lost = Some(format!(
                "the log is damaged at batch {first}, and what came after it is lost"
            ));
        }
    }
    Ok(replayed)
}
