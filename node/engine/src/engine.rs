//! The engine's public API and its write path.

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
    Damage, EngineDir, EngineError, EngineMutation, EngineResult, VerifyProgress,
    damage::{self, SharedEngineState},
    files::ReadFailure,
    io_error,
    key::{RowKey, StoredValue},
    log::{KeyLog, Segment, WalPosition},
    maintenance::{self, MaintenanceSignal},
    manifest::EngineManifest,
    memtable::Memtable,
    recovery::{recover, remove_orphans},
    verify::{self, VerifyCursor},
    version::EngineVersion,
};

/// Size limits and threading options of an engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineSettings {
    /// The memtable size in bytes that triggers a flush. Defaults to 8 MiB. One or two more
    /// memtables may be in memory during a flush. A larger value means less compaction but slower
    /// crash recovery.
    pub memtable_bytes: usize,
    /// The size of a WAL segment in bytes. Defaults to 64 MiB. Space is reclaimed in whole
    /// segments.
    pub segment_bytes: u64,
    /// If true, two background threads run maintenance. Otherwise the caller must call
    /// [`Engine::maintain`].
    pub has_threads: bool,
    /// A deliberate bug; only the simulator and tests set one.
    #[doc(hidden)]
    pub mutation: Option<EngineMutation>,
}

impl Default for EngineSettings {
    fn default() -> Self {
        EngineSettings {
            memtable_bytes: 8 << 20,
            segment_bytes: 64 << 20,
            has_threads: true,
            mutation: None,
        }
    }
}

/// One row to be written or removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowChange {
    /// The row's key, at most 65,535 bytes.
    pub key: Vec<u8>,
    /// The new value, or `None` to remove the row.
    pub value: Option<Bytes>,
}

impl RowChange {
    /// Creates a change that writes a row.
    pub fn put(key: impl Into<Vec<u8>>, value: impl Into<Bytes>) -> RowChange {
        RowChange { key: key.into(), value: Some(value.into()) }
    }

    /// Creates a change that removes a row.
    pub fn remove(key: impl Into<Vec<u8>>) -> RowChange {
        RowChange { key: key.into(), value: None }
    }
}

/// A persistent ordered map stored in one directory. All calls may block.
pub struct Engine {
    core: Arc<EngineCore>,
    threads: Vec<JoinHandle<()>>,
    verified_until: Mutex<VerifyCursor>,
}

/// The state shared between the engine and its background threads.
pub(crate) struct EngineCore {
    pub dir: Arc<dyn EngineDir>,
    pub settings: EngineSettings,
    salt: u64,
    version: RwLock<Arc<EngineVersion>>,
    pub shared: Arc<SharedEngineState>,
    /// Serializes WAL writes. It must be locked before `manifest`, never after.
    log: Mutex<WalWriter>,
    /// Locked after `log`, or alone: the flush thread uses it while a writer waits for a flush.
    pub key_log: Mutex<KeyLog>,
    /// The number of the last batch on stable storage.
    synced: AtomicU64,
    /// The manifest as it was last written. The lock serializes changes to it.
    pub manifest: Mutex<EngineManifest>,
    /// The value of `shared.damage_count` that the manifest reflects.
    damage_saved: AtomicU64,
    pub next_table: AtomicU32,
    /// Unused segment files available for recycling.
    pub spare_segments: Mutex<Vec<String>>,
    /// Segments whose live values were relocated, each with the last relocation batch. A segment is
    /// released once that batch is flushed.
    pub relocated_segments: Mutex<BTreeMap<u32, u64>>,
    /// Segments that cannot be collected while holes hide some of their rows.
    pub pinned_segments: Mutex<BTreeSet<u32>>,
    pub maintenance_signal: MaintenanceSignal,
    failure: OnceLock<EngineError>,
    /// See [`Engine::lost`].
    lost: Option<String>,
    /// The first batch that the caller applied after a loss; `u64::MAX` before that.
    first_applied: AtomicU64,
}

/// The write position of the WAL.
pub(crate) struct WalWriter {
    segment: Arc<Segment>,
    position: WalPosition,
    /// The preallocated length of the segment file.
    file_bytes: u64,
    buffer: Vec<u8>,
}

impl WalWriter {
    /// Returns the position after the last batch.
    pub fn position(&self) -> WalPosition {
        self.position
    }
}

/// The number of steps in which a new segment is zero-filled ahead of the writes: 512 KiB each by
/// default.
const ZERO_FILL_STEPS: u64 = 128;

/// The maximum key length, which is stored as a u16.
const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// The maximum number of segments that a memtable may span. This bounds crash replay, and lets
/// segments be reclaimed when a few overwritten rows never fill the memtable.
const SEGMENTS_MAX: usize = 4;

/// The number of memtables waiting for a flush above which writers stall.
const IMMUTABLE_MEMTABLES_MAX: usize = 3;

impl Engine {
    /// Opens or creates the engine in a directory, which it must use exclusively.
    ///
    /// # Errors
    /// A write failed, or the files have another format. Corrupt and missing files are not errors:
    /// see [`Engine::damage`].
    pub fn open(dir: Arc<dyn EngineDir>, settings: EngineSettings) -> EngineResult<Engine> {
        let core = Arc::new(EngineCore::open(dir, settings)?);
        let threads =
            if settings.has_threads { maintenance::spawn_threads(&core)? } else { Vec::new() };
        Ok(Engine { core, threads, verified_until: Mutex::default() })
    }

    /// Describes a loss of rows whose keys are unknown. Such a loss is also listed by
    /// [`Engine::damage`]. Every opening reports it until a later write has been synced.
    pub fn lost(&self) -> Option<&str> {
        self.core.lost.as_deref()
    }

    /// Returns the value of a row.
    ///
    /// # Errors
    /// The newest version of the row is, or may be, damaged; see [`EngineError::damage`].
    pub fn get(&self, key: &[u8]) -> EngineResult<Option<Bytes>> {
        Ok(self.core.version().read(&RowKey::new(key))?)
    }

    /// Like [`Engine::get`], but returns `None` instead of waiting for the disk.
    ///
    /// A failed read or check also returns `None`, because only [`Engine::get`] diagnoses damage.
    /// The call does wait on file systems that cannot tell what is cached: those without
    /// `RWF_NOWAIT`, and all outside Linux.
    pub fn get_cached(&self, key: &[u8]) -> Option<EngineResult<Option<Bytes>>> {
        match self.core.version().read_cached(&RowKey::new(key)) {
            Ok(value) => Some(Ok(value)),
            Err(ReadFailure::Damaged(damage)) => Some(Err(damage.into())),
            Err(ReadFailure::WouldBlock) => None,
        }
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
    pub fn damage_count(&self) -> u64 {
        self.core.shared.damage_count.load(Ordering::Acquire)
    }

    /// Durably discards damaged data. Unknown IDs are ignored.
    ///
    /// A row with a damaged value that has not been written again becomes absent. In a damaged
    /// range, the older intact versions become visible, so keys there **may be stale**, including
    /// keys that had been removed. The call scans the keys in each range.
    ///
    /// # Errors
    /// A write failed, now or earlier.
    pub fn resolve_damage(&self, ids: &[u64]) -> EngineResult<()> {
        self.core.check_healthy()?;
        let ids = ids.iter().copied().collect();
        damage::resolve(&self.core, &ids).inspect_err(|error| self.core.fail(error))
    }

    /// Verifies roughly the next `budget_bytes` of the files, bypassing the block cache. Repairs
    /// what has a redundant copy, and adds the rest to [`Engine::damage`].
    ///
    /// # Errors
    /// A write failed, now or earlier.
    pub fn verify(&self, budget_bytes: u64) -> EngineResult<VerifyProgress> {
        verify::verify(&self.core, &mut self.verified_until.lock(), budget_bytes)
            .inspect_err(|error| self.core.fail(error))
    }

    /// Returns the rows whose keys start with `prefix`, in order, beginning at `from`. Concurrent
    /// writes may or may not be included.
    ///
    /// Damage appears as an error at its position in the order, and the iterator continues after
    /// it.
    pub fn rows(
        &self,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = EngineResult<(Bytes, Bytes)>> + use<> {
        rows(self.core.version(), prefix, from)
    }

    /// Returns the total size of all tables, which is also the extra space that compaction may
    /// need.
    pub fn table_bytes(&self) -> u64 {
        self.core.version().tables.iter().map(|table| table.bytes).sum()
    }

    /// Estimates the number of rows in `from..to`. Overwritten rows may be counted more than once.
    pub fn count(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        self.core.version().count(&RowKey::new(from), to.map(RowKey::new).as_ref())
    }

    /// Applies a batch that is atomic with respect to crashes. If a row occurs twice, the last
    /// change wins. The changes become visible to reads one at a time, before this call returns.
    /// They may be lost in a crash until they are [synced](Engine::sync).
    ///
    /// # Errors
    /// An I/O operation failed, now or earlier, and the engine accepts no more writes. Or a key is
    /// too long, in which case nothing was changed.
    pub fn apply(&self, changes: Vec<RowChange>) -> EngineResult<()> {
        if let Some(long) = changes.iter().find(|change| change.key.len() > KEY_BYTES_MAX) {
            let bytes = long.key.len();
            return Err(EngineError::new(format!(
                "cannot write a row: its key has {bytes} bytes, but the limit is 65535"
            )));
        }
        let mut log = self.core.log()?;
        if self.core.lost.is_some() {
            self.core.first_applied.fetch_min(log.position.batch + 1, Ordering::AcqRel);
        }
        self.core.append(&mut log, changes)
    }

    /// Makes all previously applied batches durable.
    ///
    /// # Errors
    /// An I/O operation failed, now or earlier. Batches since the last sync may or may not be
    /// durable.
    pub fn sync(&self) -> EngineResult<()> {
        self.core.sync().inspect_err(|error| self.core.fail(error))
    }

    /// Returns a point-in-time snapshot. The space of its rows is not reclaimed while it exists.
    ///
    /// # Errors
    /// The engine has failed.
    pub fn snapshot(&self) -> EngineResult<EngineSnapshot> {
        let log = self.core.log()?;
        self.core.close_memtable(&log);
        let mut version = EngineVersion::clone(&self.core.version());
        version.memtables.remove(0); // it receives only later writes
        Ok(EngineSnapshot(Arc::new(version)))
    }

    /// Returns the files that hold all batches applied so far. Their space is not reclaimed while
    /// the returned values exist.
    ///
    /// # Errors
    /// The engine has failed, or maintenance has not yet replaced a file that is known to be
    /// corrupt.
    pub fn checkpoint(&self) -> EngineResult<Vec<crate::CheckpointFile>> {
        crate::checkpoint::take(&self.core)
    }

    /// Writes the missing copies of the table indexes, which a checkpoint omits.
    pub fn restore_index_copies(&self) {
        for table in self.core.version().tables.iter() {
            table.verify_index(&*self.core.dir);
        }
    }

    /// Requests a full compaction and garbage collection, and returns immediately. Space is
    /// otherwise reclaimed gradually.
    pub fn reclaim(&self) {
        self.core.maintenance_signal.reclaim();
    }

    /// Runs one pending maintenance step of an engine without threads. Returns true if there was
    /// work.
    ///
    /// # Errors
    /// An I/O operation failed, now or earlier.
    pub fn maintain(&self) -> EngineResult<bool> {
        maintenance::step(&self.core).inspect_err(|error| self.core.fail(error))
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        self.core.maintenance_signal.stop();
        for thread in self.threads.drain(..) {
            drop(thread.join());
        }
        if let Err(error) = self.core.close() {
            tracing::debug!(error = %error, "the storage engine was not closed cleanly");
        }
    }
}

/// A point-in-time view of an engine's rows.
pub struct EngineSnapshot(Arc<EngineVersion>);

impl EngineSnapshot {
    /// Lazily returns the rows whose keys start with `prefix`, in order, beginning at `from`.
    /// Damage appears as in [`Engine::rows`].
    pub fn rows(
        &self,
        prefix: &[u8],
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = EngineResult<(Bytes, Bytes)>> + use<> {
        rows(self.0.clone(), prefix, from)
    }
}

fn rows(
    version: Arc<EngineVersion>,
    prefix: &[u8],
    from: Bound<&[u8]>,
) -> impl Iterator<Item = EngineResult<(Bytes, Bytes)>> + use<> {
    let (prefix, from) = (prefix.to_vec(), from.map(RowKey::new));
    let rows = version.rows(from.as_ref());
    // Check the prefix before skipping tombstones, because millions may follow the last matching
    // row.
    let is_in_prefix = move |row: &std::result::Result<(RowKey, StoredValue), Damage>| match row {
        Ok((key, _)) => key.as_bytes().starts_with(&prefix),
        Err(hole) => hole.first <= prefix || hole.first.starts_with(&prefix),
    };
    let ends_earlier = move |hole: &Damage| match (&hole.last, &from) {
        (Some(last), Bound::Included(from)) => **last < *from.as_bytes(),
        (Some(last), Bound::Excluded(from)) => **last <= *from.as_bytes(),
        _ => false,
    };
    rows.take_while(is_in_prefix).filter_map(move |row| {
        if row.as_ref().is_err_and(&ends_earlier) {
            return None;
        }
        match row.and_then(|(key, stored)| Ok((version.value(&key, stored)?, key))) {
            Ok((value, key)) => {
                value.map(|value| Ok((Bytes::copy_from_slice(key.as_bytes()), value)))
            }
            Err(damage) => Some(Err(damage.into())),
        }
    })
}

impl EngineCore {
    fn open(dir: Arc<dyn EngineDir>, settings: EngineSettings) -> EngineResult<EngineCore> {
        let (mut version, manifest) = recover(&*dir, &settings)?;
        // Start a new segment, so that nothing is appended after a torn batch.
        let position = version.flushed_until;
        let segment = create_segment(&*dir, position.segment, manifest.salt, None)?;
        let key_log = KeyLog::create(&*dir, &segment, position.batch)?;
        Arc::make_mut(&mut version.segments).insert(position.segment, segment.clone());
        version.memtables.push(Memtable::new(segment.clone()));
        let core = EngineCore {
            dir,
            settings,
            salt: manifest.salt,
            shared: version.shared.clone(),
            version: RwLock::new(Arc::new(version)),
            log: Mutex::new(WalWriter { segment, position, file_bytes: 0, buffer: Vec::new() }),
            key_log: Mutex::new(key_log),
            synced: AtomicU64::new(position.batch),
            damage_saved: AtomicU64::new(0),
            next_table: AtomicU32::new(manifest.next_table),
            spare_segments: Mutex::default(),
            relocated_segments: Mutex::default(),
            pinned_segments: Mutex::default(),
            maintenance_signal: MaintenanceSignal::default(),
            failure: OnceLock::new(),
            lost: manifest.lost.clone(),
            first_applied: AtomicU64::new(u64::MAX),
            manifest: Mutex::new(manifest),
        };
        core.install(|_| {})?;
        remove_orphans(&*core.dir, &core.manifest.lock())?;
        Ok(core)
    }

    /// Syncs the WAL and records that it ends here, so that no later fault looks like a torn write.
    fn close(&self) -> EngineResult<()> {
        self.sync()?;
        self.key_log.lock().finish(self.synced.load(Ordering::Acquire))?;
        self.save_damage()
    }

    /// Does the periodic work: writes the copy of the WAL's keys, and saves new damage reports.
    pub fn tick(&self) -> EngineResult<()> {
        KeyLog::tick(&self.key_log, self.synced.load(Ordering::Acquire))?;
        self.save_damage()
    }

    /// Writes the manifest if damage was found since the last write. A crash before that only
    /// means that the damage has to be found again.
    fn save_damage(&self) -> EngineResult<()> {
        if self.shared.damage_count.load(Ordering::Acquire)
            > self.damage_saved.load(Ordering::Acquire)
        {
            self.install(|_| {})?;
            self.maintenance_signal.wake();
        }
        Ok(())
    }

    /// Returns the current version.
    pub fn version(&self) -> Arc<EngineVersion> {
        self.version.read().clone()
    }

    /// Locks the WAL writer, unless the engine has failed.
    pub fn log(&self) -> EngineResult<MutexGuard<'_, WalWriter>> {
        let log = self.log.lock();
        self.check_healthy().map(|()| log)
    }

    /// Returns the number of the last batch.
    pub fn last_batch(&self) -> u64 {
        self.log.lock().position.batch
    }

    /// Returns the offset up to which a segment holds complete batches.
    pub fn end_of(&self, segment: &Segment) -> u64 {
        let log = self.log.lock();
        segment.end().unwrap_or(log.position.offset)
    }

    pub fn check_healthy(&self) -> EngineResult<()> {
        self.failure.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    pub fn fail(&self, error: &EngineError) {
        let _ = self.failure.set(error.clone());
        self.maintenance_signal.wake(); // let stalled writers see the failure
    }

    /// Appends a batch and makes it visible to reads. A failure stops all writes, because the next
    /// batch would follow a partial one.
    pub fn append(&self, log: &mut WalWriter, changes: Vec<RowChange>) -> EngineResult<()> {
        if log.position.offset >= self.settings.segment_bytes {
            self.begin_segment(log).inspect_err(|error| self.fail(error))?;
        }
        let synced = self.synced.load(Ordering::Acquire);
        let appended =
            log.segment.append(log.position, synced, &changes, &mut log.buffer, &self.key_log);
        let (stored_values, end) = appended.inspect_err(|error| self.fail(error))?;
        self.zero_fill(log, end).inspect_err(|error| self.fail(error))?;
        log.position = WalPosition { offset: end, batch: log.position.batch + 1, ..log.position };
        let version = self.version();
        let memtable = &version.memtables[0];
        for (change, stored) in changes.into_iter().zip(stored_values) {
            memtable.put(RowKey::new(change.key), stored);
        }
        let is_full = memtable.bytes() >= self.settings.memtable_bytes;
        if is_full || memtable.segment_count() > SEGMENTS_MAX {
            self.close_memtable(log);
            self.maintenance_signal.wait_for_flush(self, IMMUTABLE_MEMTABLES_MAX)?;
        }
        Ok(())
    }

    /// Preallocates the file after a batch that extended it. The next syncs then write no metadata
    /// and take a third less time. Large batches skip this, because they would gain nothing and
    /// write everything twice.
    fn zero_fill(&self, log: &mut WalWriter, end: u64) -> EngineResult<()> {
        let step = self.settings.segment_bytes / ZERO_FILL_STEPS;
        if end <= log.file_bytes || end - log.position.offset > step / 4 {
            return Ok(());
        }
        log.file_bytes = end + step;
        match log.segment.write_zeros(end..log.file_bytes) {
            Err(error) if error.is_full => Ok(()), // the batch itself was written
            written => written,
        }
    }

    /// Closes the current segment, so that it can be reclaimed once the memtables are flushed.
    pub fn end_segment(&self) -> EngineResult<()> {
        let mut log = self.log()?;
        self.begin_segment(&mut log).inspect_err(|error| self.fail(error))?;
        self.begin_memtable(&log);
        Ok(())
    }

    /// Switches the WAL to a new segment.
    fn begin_segment(&self, log: &mut WalWriter) -> EngineResult<()> {
        log.segment.sync()?;
        self.synced.fetch_max(log.position.batch, Ordering::AcqRel);
        self.key_log.lock().finish(log.position.batch)?;
        log.segment.close(log.position.offset);
        let number = log.segment.number + 1;
        let spare = self.spare_segments.lock().pop();
        log.segment = create_segment(&*self.dir, number, self.salt, spare)?;
        let key_log = KeyLog::create(&*self.dir, &log.segment, log.position.batch)?;
        *self.key_log.lock() = key_log;
        log.file_bytes = log.segment.bytes()?;
        log.position = WalPosition { segment: number, offset: 0, batch: log.position.batch };
        self.version().memtables[0].add_segment(log.segment.clone());
        self.update_version(|version| {
            Arc::make_mut(&mut version.segments).insert(number, log.segment.clone());
        });
        Ok(())
    }

    /// Switches to a new memtable unless the current one is empty.
    pub fn close_memtable(&self, log: &WalWriter) {
        if self.version().memtables[0].len() > 0 {
            self.begin_memtable(log);
        }
    }

    fn begin_memtable(&self, log: &WalWriter) {
        self.version().memtables[0].close(log.position);
        self.update_version(|version| {
            version.memtables.insert(0, Memtable::new(log.segment.clone()))
        });
        self.maintenance_signal.wake();
    }

    pub fn sync(&self) -> EngineResult<()> {
        let log = self.log()?;
        let (segment, batch) = (log.segment.clone(), log.position.batch);
        drop(log);
        segment.sync()?; // earlier segments were synced when they became full
        self.synced.fetch_max(batch, Ordering::AcqRel);
        if batch >= self.first_applied.load(Ordering::Acquire) {
            let had_loss = self.manifest.lock().lost.take().is_some();
            if had_loss {
                self.install(|_| {})?;
            }
        }
        Ok(())
    }

    fn update_version(&self, change: impl FnOnce(&mut EngineVersion)) {
        let mut current = self.version.write();
        let mut next = EngineVersion::clone(&current);
        change(&mut next);
        *current = Arc::new(next);
    }

    /// Applies a change of tables or segments, first to the manifest and then to the current
    /// version.
    pub fn install(&self, change: impl Fn(&mut EngineVersion)) -> EngineResult<()> {
        let mut manifest = self.manifest.lock();
        let mut next = EngineVersion::clone(&self.version());
        change(&mut next);
        let damage_count = self.shared.damage_count.load(Ordering::Acquire);
        let older = next.segments.range(..next.flushed_until.segment).map(|(number, segment)| {
            (*number, segment.end().expect("the segment is closed"), segment.condition())
        });
        let tables: Vec<_> =
            next.tables.iter().map(|table| (table.number, table.holes())).collect();
        let holes = tables.iter().flat_map(|(_, holes)| holes).map(|hole| hole.damage.id);
        let written = EngineManifest {
            salt: self.salt,
            generation: manifest.generation + 1,
            replay_from: next.flushed_until,
            resolved: holes.filter(|id| next.resolved.contains(id)).collect(),
            tables,
            next_table: self.next_table.load(Ordering::Relaxed),
            segments: older.collect(),
            damaged_rows: self.shared.damaged_rows.lock().values().cloned().collect(),
            lost: manifest.lost.clone(),
        };
        written.write(&*self.dir)?;
        *manifest = written;
        self.damage_saved.store(damage_count, Ordering::Release);
        self.update_version(change);
        Ok(())
    }
}

/// Creates an empty segment from a new or recycled file.
fn create_segment(
    dir: &dyn EngineDir,
    number: u32,
    salt: u64,
    spare: Option<String>,
) -> EngineResult<Arc<Segment>> {
    let name = Segment::name(number);
    let file = match spare {
        Some(spare) => match dir.rename(&spare, &name) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => dir.create(&name),
            renamed => renamed.and_then(|()| dir.open(&name)),
        },
        None => dir.create(&name),
    };
    let file = file.and_then(|file| dir.sync().map(|()| file));
    Ok(Arc::new(Segment::new(number, salt, file.map_err(io_error(format!("create {name}")))?)))
}
