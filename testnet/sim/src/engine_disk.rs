//! The real storage engine on an in-memory file system, checked against a model.
//!
//! A node with an [`EngineDisk`] reads from the engine and writes to both the engine and its
//! machine's [`MemoryStore`], the model. The checkers and the nemesis inspect only the model. Every
//! read of the engine must either agree with the model or report damage. The model loses a row only
//! when the node resolves the damage that covers it.

use std::{collections::BTreeMap, sync::Arc};

use atoll_engine::{Corruption, EngineSettings, MemoryFs, SECTOR_BYTES};
use atoll_node::storage::{
    DiskCapacity, Keyspace, RowScan, RowWrite, Store, StoreDamage, StoreError, StorePage,
    StoreReadError, VerifyProgress, checkpoint::CheckpointFile, engine::EngineStore,
    memory::MemoryStore,
};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;
use itertools::Itertools;
use parking_lot::{Mutex, RwLock};

use crate::durable_copies;

type ModelRows = BTreeMap<(Keyspace, Bytes), Bytes>;

/// The files of one machine.
pub struct EngineDisk {
    fs: MemoryFs,
    settings: EngineSettings,
    model: Arc<MemoryStore>,
    /// The store of the running node.
    store: Option<Arc<CheckedStore>>,
    /// The model's rows when the store was closed. Faults that replace a whole disk change only
    /// the model; the next start sees the difference and writes new files.
    rows_at_close: ModelRows,
    rng: SeededRng,
    violations: Arc<Mutex<Vec<String>>>,
}

/// A fault in one file.
#[derive(Debug)]
pub struct FileFault {
    /// The name of the file.
    pub file: String,
    /// The fault.
    pub corruption: Corruption,
}

impl FileFault {
    /// Returns the type of the file: its name without the number.
    pub fn file_type(&self) -> &str {
        file_type(&self.file)
    }
}

/// The result of reading a copy of the files from start to end with a new engine.
pub struct Inspection {
    rows: ModelRows,
    /// The damage that the engine reported.
    pub damage: Vec<StoreDamage>,
    /// True if the engine reported the loss of rows that it cannot name.
    pub has_unknown_loss: bool,
}

impl Inspection {
    /// Returns true if nothing is damaged or lost.
    pub fn is_clean(&self) -> bool {
        self.damage.is_empty() && !self.has_unknown_loss
    }

    /// Returns the rows of a space that the model has and the engine could not read.
    pub fn unreadable(&self, model: &MemoryStore, space: Keyspace) -> Vec<Bytes> {
        let rows = durable_copies::all_rows(model, space).into_iter();
        let lost = rows.filter(|(row, value)| self.rows.get(&(space, row.clone())) != Some(value));
        lost.map(|(row, _)| row).collect()
    }

    /// Describes a row that differs from the model although no damage was reported for it.
    fn silent_difference(&self, model: &ModelRows) -> Option<String> {
        let mut names = model.keys().chain(self.rows.keys()).filter(|_| !self.has_unknown_loss);
        let (space, row) = names.find(|name| match self.rows.get(name) {
            Some(value) => model.get(name) != Some(value),
            None => !self.damage.iter().any(|damage| damage.covers(name.0, &name.1)),
        })?;
        Some(format!("{space:?} row {} is missing or stale", row.escape_ascii()))
    }
}

impl EngineDisk {
    /// Creates an empty disk. Memtables and WAL segments are so small that a run flushes,
    /// compacts and recycles files many times.
    pub fn new(model: Arc<MemoryStore>, mut rng: SeededRng) -> EngineDisk {
        // A cache that holds only some of the index pages would evict them in a random order.
        let (memtable_bytes, index_cache_bytes) =
            rng.choose(&[(2 << 10, 1 << 30), (6 << 10, 1 << 30), (16 << 10, 0)]);
        let settings = EngineSettings {
            memtable_bytes,
            index_cache_bytes,
            segment_bytes: rng.choose(&[8 << 10, 32 << 10]),
            has_threads: false,
            ..EngineSettings::default()
        };
        let (fs, violations) = Default::default();
        EngineDisk {
            fs,
            settings,
            model,
            store: None,
            rows_at_close: ModelRows::new(),
            rng,
            violations,
        }
    }

    /// Opens the engine for a node that is starting.
    ///
    /// # Errors
    /// The engine cannot be opened.
    pub fn open(&mut self) -> Result<Arc<dyn Store>, StoreError> {
        self.close();
        let rows = all_rows(&self.model);
        if rows != self.rows_at_close {
            self.fs = MemoryFs::default();
            let writes = rows.into_iter().map(|((space, row), value)| RowWrite {
                space,
                row,
                value: Some(value),
            });
            let engine = self.open_engine(&self.fs)?;
            engine.apply(&writes.collect_vec())?;
            engine.sync()?;
        }
        let store = Arc::new(CheckedStore {
            engine: RwLock::new(Some(self.open_engine(&self.fs)?)),
            model: self.model.clone(),
            violations: self.violations.clone(),
        });
        if store.lost().is_some() && store.damage().is_empty() {
            store.adopt_engine_rows(|_, _| true)?;
        }
        self.store = Some(store.clone());
        Ok(store)
    }

    /// Shuts the engine down cleanly, if it is open.
    pub fn close(&mut self) {
        let Some(store) = self.store.take() else { return };
        drop(store.engine.write().take());
        self.model.sync().expect("the model does not fail");
        self.rows_at_close = all_rows(&self.model);
    }

    /// Cuts the power. The file system decides what survives; that must be everything that was
    /// synced and a prefix of the remaining batches.
    pub fn crash(&mut self) {
        let Some(store) = self.store.take() else { return };
        self.fs = self.fs.after_crash(self.rng.next_u64());
        drop(store.engine.write().take());
        let inspection = self.inspect(None);
        let difference = |batches| {
            let model = self.model.clone_state();
            model.crash(batches);
            inspection.silent_difference(&all_rows(&model))
        };
        let surviving =
            (0..=self.model.unsynced()).rev().find(|surviving| difference(*surviving).is_none());
        if surviving.is_none() {
            let first = difference(0).unwrap_or_default();
            self.violations.lock().push(format!("after a power failure, {first}"));
        }
        self.model.crash(surviving.unwrap_or(0));
        self.rows_at_close = all_rows(&self.model);
    }

    /// Syncs all writes and lets the engine finish its background work, as on an idle node.
    pub fn quiesce(&self) {
        if let Some(store) = &self.store {
            store.sync().and_then(|()| store.maintain(usize::MAX)).expect("an open engine");
        }
    }

    /// Verifies all files, as the node's scrubber does in the course of its period.
    pub fn scrub(&self) {
        let Some(store) = &self.store else { return };
        for _pass in 0..2 {
            // The first pass may have started before the fault.
            while !store.verify(u64::MAX).expect("an open engine").is_complete {}
        }
        self.quiesce();
    }

    /// Returns true if the files hold the model's rows, and not those of a disk since replaced.
    pub fn is_current(&self) -> bool {
        self.store.is_some() || all_rows(&self.model) == self.rows_at_close
    }

    /// Draws a single-bit error. All file types are equally likely.
    pub fn draw_bit_flip(&mut self) -> Option<FileFault> {
        let (file, offset) = self.draw_position()?;
        let bit = self.rng.below(8) as u32;
        Some(FileFault { file, corruption: Corruption::FlipBit { offset, bit } })
    }

    /// Draws a fault of any kind. Files are truncated or removed only while the engine is closed,
    /// because no engine can notice that the file it is writing has been unlinked.
    pub fn draw_fault(&mut self) -> Option<FileFault> {
        let (file, offset) = self.draw_position()?;
        let sector = offset - offset % SECTOR_BYTES;
        let sectors = sector..sector + SECTOR_BYTES * self.rng.choose(&[1, 1, 8]);
        let corruption = match self.rng.below(if self.store.is_some() { 6 } else { 8 }) {
            0..=2 => Corruption::FlipBit { offset, bit: self.rng.below(8) as u32 },
            3 => Corruption::Zero(sectors),
            4 => Corruption::Garbage(sectors),
            5 => Corruption::BadSector(offset),
            6 => Corruption::Truncate(offset),
            _ => Corruption::Remove,
        };
        Some(FileFault { file, corruption })
    }

    /// Applies a fault to the files.
    pub fn corrupt(&self, fault: &FileFault) {
        self.fs.corrupt(&fault.file, &fault.corruption);
    }

    /// Reads a copy of the files, after applying a fault to that copy if one is given.
    pub fn inspect(&self, fault: Option<&FileFault>) -> Inspection {
        let copy = self.fs.copy();
        fault.inspect(|fault| copy.corrupt(&fault.file, &fault.corruption));
        let read = |engine: EngineStore| {
            let mut rows = ModelRows::new();
            let mut damage = engine.damage();
            for space in Keyspace::ALL {
                let page = engine.read_page(&RowScan::unbounded(space))?;
                rows.extend(page.rows.into_iter().map(|(row, value)| ((space, row), value)));
                damage.extend(page.damage);
            }
            Ok(Inspection { rows, damage, has_unknown_loss: engine.lost().is_some() })
        };
        self.open_engine(&copy).and_then(read).unwrap_or_else(|error| {
            self.violations
                .lock()
                .push(format!("the engine does not open after {fault:?}: {error}"));
            Inspection { rows: ModelRows::new(), damage: Vec::new(), has_unknown_loss: true }
        })
    }

    /// Returns the differences between the engine and the model found since the last call.
    pub fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.violations.lock())
    }

    fn open_engine(&self, fs: &MemoryFs) -> Result<EngineStore, StoreError> {
        EngineStore::open_in(Arc::new(fs.clone()), self.settings)
    }

    /// Draws a file and an offset in it, skipping preallocated zeros and files that were set aside.
    fn draw_position(&mut self) -> Option<(String, usize)> {
        let mut by_type: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (name, bytes) in self.fs.files("") {
            let is_set_aside = name.starts_with("damaged-") || name.starts_with("unreplayed-");
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0).filter(|_| !is_set_aside)
            {
                by_type.entry(file_type(&name).to_owned()).or_default().push((name, last + 1));
            }
        }
        let types = by_type.values().collect_vec();
        let files = self.rng.pick(&types)?;
        let (name, length) = self.rng.choose(files);
        Some((name, self.rng.index(length)))
    }
}

fn file_type(name: &str) -> &str {
    name.trim_end_matches(|letter: char| letter.is_ascii_digit() || letter == '-')
}

fn all_rows(model: &MemoryStore) -> ModelRows {
    let rows = |space| {
        durable_copies::all_rows(model, space).into_iter().map(move |(k, v)| ((space, k), v))
    };
    Keyspace::ALL.into_iter().flat_map(rows).collect()
}

/// The store that the node uses.
struct CheckedStore {
    /// `None` once the node has stopped. Its remaining tasks must not touch the files.
    engine: RwLock<Option<EngineStore>>,
    model: Arc<MemoryStore>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl CheckedStore {
    fn with_engine<T, E: From<StoreError>>(
        &self,
        action: impl FnOnce(&EngineStore) -> Result<T, E>,
    ) -> Result<T, E> {
        let engine = self.engine.read();
        action(engine.as_ref().ok_or_else(|| StoreError("the node has stopped".into()))?)
    }

    fn maintain(&self, steps: usize) -> Result<(), StoreError> {
        for _ in 0..steps {
            if !self.with_engine(EngineStore::maintain)? {
                break;
            }
        }
        Ok(())
    }

    fn check(&self, is_equal: bool, space: Keyspace, row: &[u8]) {
        if !is_equal {
            let row = row.escape_ascii();
            let text = format!("a read of {space:?} at {row} is wrong and reported no damage");
            self.violations.lock().push(text);
        }
    }

    /// Sets the selected rows of the model to the values that the engine now returns.
    fn adopt_engine_rows(
        &self,
        selects: impl Fn(Keyspace, &[u8]) -> bool,
    ) -> Result<(), StoreError> {
        let mut writes = Vec::new();
        for space in Keyspace::ALL {
            let page = self.with_engine(|engine| engine.read_page(&RowScan::unbounded(space)))?;
            let is_damaged =
                |row: &Bytes| page.damage.iter().any(|damage| damage.covers(space, row));
            let mut rows = BTreeMap::new();
            for (row, _) in durable_copies::all_rows(&self.model, space) {
                if !is_damaged(&row)
                    || self.with_engine(|engine| engine.read(space, &row)) == Ok(None)
                {
                    rows.insert(row, None);
                }
            }
            rows.extend(page.rows.iter().map(|(row, value)| (row.clone(), Some(value.clone()))));
            let rows = rows.into_iter().filter(|(row, _)| selects(space, row));
            writes.extend(rows.map(|(row, value)| RowWrite { space, row, value }));
        }
        self.model.apply(&writes)?;
        self.sync()
    }
}

impl Store for CheckedStore {
    fn read_cached_head(&self, row: &[u8]) -> Option<Bytes> {
        let head = self.engine.read().as_ref()?.read_cached_head(row)?;
        let expected = self.model.get(Keyspace::Data, row).ok()?;
        self.check(expected.is_some_and(|value| value.starts_with(&head)), Keyspace::Data, row);
        Some(head)
    }

    fn found_damage(&self) -> u64 {
        self.engine.read().as_ref().map_or(0, Store::found_damage)
    }

    fn read(&self, space: Keyspace, row: &[u8]) -> Result<Option<Bytes>, StoreReadError> {
        let value = self.with_engine(|engine| engine.read(space, row))?;
        self.check(value == self.model.get(space, row)?, space, row);
        Ok(value)
    }

    fn read_page(&self, scan: &RowScan) -> Result<StorePage, StoreError> {
        let page = self.with_engine(|engine| engine.read_page(scan))?;
        if page.damage.is_empty() && !page.would_block {
            // The engine may end a page earlier than the model, which has no deleted entries.
            let rows_max = page.rows.len() + 1;
            let scan = RowScan { rows_max, bytes_max: usize::MAX, ..scan.clone() };
            let mut expected = self.model.read_page(&scan)?.rows;
            expected
                .retain(|(row, _)| page.next.as_ref().is_none_or(|end| !scan.follows(row, end)));
            let matches = page.rows.iter().zip(&expected).all(|(actual, expected)| {
                let is_head =
                    actual.1.starts_with(&expected.1) || expected.1.starts_with(&actual.1);
                actual == expected || (scan.heads_only && actual.0 == expected.0 && is_head)
            });
            let is_equal = matches && page.rows.len() == expected.len();
            self.check(is_equal, scan.space, &scan.prefix);
        }
        Ok(page)
    }

    fn damage(&self) -> Vec<StoreDamage> {
        self.engine.read().as_ref().map_or_default(Store::damage)
    }

    fn resolve_damage(&self, ids: &[u64]) -> Result<(), StoreError> {
        let mut resolved = self.damage();
        resolved.retain(|damage| ids.contains(&damage.id));
        self.with_engine(|engine| engine.resolve_damage(ids))?;
        self.adopt_engine_rows(|space, row| resolved.iter().any(|damage| damage.covers(space, row)))
    }

    fn verify(&self, budget_bytes: u64) -> Result<VerifyProgress, StoreError> {
        self.with_engine(|engine| engine.verify(budget_bytes))
    }

    fn apply(&self, writes: &[RowWrite]) -> Result<(), StoreError> {
        self.with_engine(|engine| engine.apply(writes))?;
        self.model.apply(writes)
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.with_engine(EngineStore::sync)?;
        self.model.sync()?;
        self.maintain(2)
    }

    fn lost(&self) -> Option<String> {
        self.engine.read().as_ref().and_then(Store::lost)
    }

    fn rows(&self, space: Keyspace) -> u64 {
        self.engine.read().as_ref().map_or(0, |engine| engine.rows(space))
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn capacity(&self) -> Option<DiskCapacity> {
        self.model.capacity()
    }

    fn reclaim(&self) {
        self.engine.read().iter().for_each(Store::reclaim);
    }

    fn checkpoint(&self) -> Result<Vec<CheckpointFile>, StoreError> {
        self.engine.read().as_ref().map_or_else(|| self.model.checkpoint(), Store::checkpoint)
    }
}
