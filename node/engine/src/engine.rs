//! The engine's public API, and the state that it shares with its threads.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::{
    Damage, EngineDir, EngineError, EngineMutation, EngineResult, EngineRows, FilteredPrefix,
    ScanOptions, VerifyProgress,
    damage::{self, SharedEngineState},
    files::{ReadFailure, ReadMode},
    key::{BatchRow, KeySpan, RowKey, StoredValue},
    log::{KeyLog, Segment},
    maintenance::{self, MaintenanceSignal},
    manifest::{EngineManifest, ManifestRange},
    memtable::Memtable,
    recovery::{recover, remove_orphans},
    verify::{self, VerifyCursor},
    version::EngineVersion,
    write_path::{WalWriter, create_segment},
};

/// Size limits and threading options of an engine.
#[derive(Clone, Copy, Debug)]
pub struct EngineSettings {
    /// The memtable size in bytes that triggers a flush. Defaults to 8 MiB. The threshold grows to
    /// four times this size in a large store, and up to three full memtables may wait for a flush.
    /// A larger value means less compaction but slower crash recovery.
    pub memtable_bytes: usize,
    /// The size of a WAL segment and the target size of a table, in bytes. Defaults to 64 MiB.
    /// Space is reclaimed in whole segments, so a small store uses down to a quarter of this size.
    pub segment_bytes: u64,
    /// The memory for all memtables and the block cache, in bytes. It lowers their sizes if it is
    /// below 160 MiB. Defaults to no limit.
    pub memory_bytes: usize,
    /// The memory for the Bloom filters and block indexes of the tables, in bytes. They need about
    /// 3 bytes per row; what does not fit is read when it is needed. Defaults to 1 GiB.
    pub index_cache_bytes: usize,
    /// The key prefixes that scans can look up in the Bloom filters. Defaults to none.
    pub filtered_prefix: Option<FilteredPrefix>,
    /// If true, three background threads run maintenance. Otherwise the caller must call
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
            memory_bytes: usize::MAX,
            index_cache_bytes: 1 << 30,
            filtered_prefix: None,
            has_threads: true,
            mutation: None,
        }
    }
}

impl EngineSettings {
    /// Returns the flush threshold for a store of the version's size.
    pub(crate) fn memtable_bytes_for(&self, version: &EngineVersion) -> usize {
        let growth = (version.table_bytes as usize / 16 / self.memtable_bytes).clamp(1, 4);
        // Three memtables and the block cache must fit, and a fifth remains for flushes.
        (self.memtable_bytes * growth).min(self.memory_bytes / 5)
    }

    /// Returns the size of the next segment for a store of the version's size.
    pub(crate) fn segment_bytes_for(&self, version: &EngineVersion) -> u64 {
        let stored_bytes = version.table_bytes + version.live_bytes.values().sum::<u64>();
        (stored_bytes / 32).max(self.segment_bytes / 4).max(1 << 20).min(self.segment_bytes)
    }
}

/// The state of an engine's background work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// The number of batches that were delayed because maintenance was behind.
    pub stalls: u64,
    /// The sum of these delays.
    pub stalled: Duration,
    /// The largest number of tables that a lookup may have to check. Flushes wait for compaction at
    /// 20, unless damage or a full disk prevents compaction.
    pub tables_per_lookup: usize,
    /// The size of the tables that are due for compaction, in bytes.
    pub compaction_backlog_bytes: u64,
    /// The size of the overwritten and deleted data that is still in the files, in bytes.
    pub garbage_bytes: u64,
    /// The size of all Bloom filters and block indexes in bytes.
    pub index_bytes: u64,
    /// The part of them that is in memory, in bytes.
    pub cached_index_bytes: u64,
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
    pub salt: u64,
    version: RwLock<Arc<EngineVersion>>,
    pub shared: Arc<SharedEngineState>,
    /// Serializes WAL writes. It must be locked before `manifest`, never after.
    log: Mutex<WalWriter>,
    /// Locked after `log`, or alone: the flush thread uses it while a writer waits for a flush.
    pub key_log: Mutex<KeyLog>,
    /// The number of the last batch on stable storage.
    pub synced: AtomicU64,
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
    pub first_applied: AtomicU64,
}

/// The maximum key length, which is stored as a u16.
const KEY_BYTES_MAX: usize = u16::MAX as usize;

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

    /// Returns the names of the tables and WAL segments that this opening was the first to miss.
    /// The engine treats their rows as damaged.
    pub fn missing_files(&self) -> &[String] {
        &self.core.shared.missing_files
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

    /// Like [`Engine::get_cached`], but returns only the first [`HEAD_BYTES`](crate::HEAD_BYTES) of
    /// a long value, which are stored with its key. Returns `None` for a missing row too.
    pub fn get_cached_head(&self, key: &[u8]) -> Option<Bytes> {
        match self.core.version().find(&RowKey::new(key), ReadMode::CachedOnly).ok()?? {
            StoredValue::Separated(pointer) => Some(Bytes::copy_from_slice(&pointer.head)),
            StoredValue::Inline(value) => Some(value.into_vec().into()),
            StoredValue::Tombstone => None,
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
    /// writes may or may not be included. A reverse scan descends from `from`.
    ///
    /// Damage appears as an error at its position in the order, and the iterator continues after
    /// it.
    pub fn scan(&self, prefix: &[u8], from: Bound<&[u8]>, options: ScanOptions) -> EngineRows {
        EngineRows::new(self.core.version(), prefix, from, options)
    }

    /// Returns the free space in bytes that compaction may need: the size of the tables, but no
    /// more than ten times [`EngineSettings::segment_bytes`].
    pub fn compaction_bytes(&self) -> u64 {
        self.core.version().table_bytes.min(10 * self.core.settings.segment_bytes)
    }

    /// Returns the state of the background work. The cost is proportional to the number of files.
    pub fn stats(&self) -> EngineStats {
        let version = self.core.version();
        let signal = &self.core.maintenance_signal;
        let flushed = version.segments.range(..version.flushed_until.segment);
        let in_segments = flushed.map(|(number, segment)| {
            let live = version.live_bytes.get(number).copied().unwrap_or(0);
            segment.end().unwrap_or(0).saturating_sub(live)
        });
        let in_tables = version.ranges.iter().map(|range| range.dead_bytes);
        EngineStats {
            stalls: signal.stalls.load(Ordering::Relaxed),
            stalled: Duration::from_nanos(signal.stalled_nanos.load(Ordering::Relaxed)),
            tables_per_lookup: version.depth,
            compaction_backlog_bytes: crate::compaction::backlog_bytes(&self.core, &version),
            garbage_bytes: in_segments.chain(in_tables).sum(),
            index_bytes: version.tables.iter().map(|it| it.index.page_bytes() as u64).sum(),
            cached_index_bytes: version.shared.index_pages.bytes(),
        }
    }

    /// Estimates the number of rows in `from..to`. Overwritten rows may be counted more than once.
    pub fn count(&self, from: &[u8], to: Option<&[u8]>) -> u64 {
        self.core.version().count(&KeySpan::new(from, to))
    }

    /// Applies a batch that is atomic with respect to crashes. Each change is a key in two parts,
    /// and a value or `None` to remove the row. If a row occurs twice, the last change wins. The
    /// changes become visible to reads one at a time, before this call returns. They may be lost in
    /// a crash until they are [synced](Engine::sync). The call is delayed while maintenance is
    /// behind.
    ///
    /// # Errors
    /// An I/O operation failed, now or earlier, and the engine accepts no more writes. Or a key is
    /// too long, in which case nothing was changed.
    pub fn apply_borrowed<'a>(
        &self,
        changes: impl Iterator<Item = ([&'a [u8]; 2], Option<&'a [u8]>)>,
    ) -> EngineResult<()> {
        let changes: Vec<BatchRow> =
            changes.map(|(key, value)| (RowKey::concat(key), value)).collect();
        let mut key_lengths = changes.iter().map(|(key, _)| key.as_bytes().len());
        if let Some(bytes) = key_lengths.find(|bytes| *bytes > KEY_BYTES_MAX) {
            return Err(EngineError::new(format!(
                "cannot write a row: its key has {bytes} bytes, but the limit is 65535"
            )));
        }
        let size = |(key, value): &BatchRow| key.as_bytes().len() + value.map_or(0, <[u8]>::len);
        self.core.maintenance_signal.admit(&self.core, changes.iter().map(size).sum());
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

    /// Starts reclaiming space as an idle engine does, and returns immediately. The work is
    /// proportional to the garbage.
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

impl EngineCore {
    fn open(dir: Arc<dyn EngineDir>, settings: EngineSettings) -> EngineResult<EngineCore> {
        let (mut version, manifest) = recover(&dir, &settings)?;
        // Start a new segment, so that nothing is appended after a torn batch.
        let position = version.flushed_until;
        let segment = create_segment(&*dir, position.segment, manifest.salt, None)?;
        let key_log = KeyLog::create(&*dir, &segment, position.batch)?;
        Arc::make_mut(&mut version.segments).insert(position.segment, segment.clone());
        version.memtables.push(Memtable::new(segment.clone()));
        let log = WalWriter::new(segment, position, settings.segment_bytes_for(&version));
        let core = EngineCore {
            dir,
            settings,
            salt: manifest.salt,
            shared: version.shared.clone(),
            version: RwLock::new(Arc::new(version)),
            log: Mutex::new(log),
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

    pub fn update_version(&self, change: impl FnOnce(&mut EngineVersion)) {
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
        let ranges = next.ranges.iter().map(|range| ManifestRange {
            start: range.span.start.clone(),
            slices: range.slices.iter().map(|slice| (slice.table.number, slice.weight)).collect(),
            dead_bytes: range.dead_bytes,
        });
        let written = EngineManifest {
            salt: self.salt,
            generation: manifest.generation + 1,
            replay_from: next.flushed_until,
            resolved: holes.filter(|id| next.resolved.contains(id)).collect(),
            tables,
            ranges: ranges.collect(),
            live_bytes: BTreeMap::clone(&next.live_bytes),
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
