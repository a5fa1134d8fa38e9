//! A disk with a page cache and injected I/O errors.
//!
//! A failed sync behaves as on Linux: reads still return the writes that it has not stored, but no
//! later sync stores them, and they disappear with the page cache.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use atoll_engine::{EngineDir, EngineFile, MemoryFs, SECTOR_BYTES};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// One directory. Clones refer to the same directory.
#[derive(Clone, Default)]
pub struct CachedDisk {
    /// The files as reads see them.
    pub visible: MemoryFs,
    /// The files as they are stored. A write arrives here with its sync, or during a crash.
    medium: MemoryFs,
    files: Arc<Mutex<Files>>,
    operations: Arc<Operations>,
}

#[derive(Default)]
struct Files {
    by_name: BTreeMap<String, Arc<CachedFile>>,
    /// Includes the removed files, which a crash can bring back.
    all: Vec<Arc<CachedFile>>,
}

#[derive(Default)]
struct Operations {
    count: AtomicU64,
    /// The number of the first operation that fails; 0 means that none fails.
    fails_from: AtomicU64,
}

struct CachedFile {
    visible: Arc<dyn EngineFile>,
    medium: Arc<dyn EngineFile>,
    pages: Mutex<Pages>,
    operations: Arc<Operations>,
}

#[derive(Default)]
struct Pages {
    unsynced: Vec<(u64, Vec<u8>)>,
    /// Sectors that are not in the page cache.
    cold: BTreeSet<usize>,
    /// Sectors that a failed sync has left only in the page cache.
    unstored: BTreeSet<usize>,
}

impl CachedDisk {
    /// Lets this many more operations succeed and fails all later ones. Reads do not count.
    pub fn fail_after(&self, operations: u64) {
        let first = self.operations.count.load(Relaxed) + operations + 1;
        self.operations.fails_from.store(first, Relaxed);
    }

    /// Cancels [`CachedDisk::fail_after`].
    pub fn heal(&self) {
        self.operations.fails_from.store(0, Relaxed);
    }

    /// Empties the page cache. A sector returns to it when it is written, or read by a call that
    /// may block.
    pub fn evict(&self) {
        for file in self.files.lock().by_name.values() {
            file.evict().expect("memory does not fail");
        }
    }

    /// Returns an independent disk in one of the states that a power failure may leave.
    pub fn after_crash(&self, seed: u64) -> CachedDisk {
        for file in &self.files.lock().all {
            file.write_back(&mut file.pages.lock()).expect("memory does not fail");
        }
        let medium = self.medium.after_crash(seed);
        let disk = CachedDisk { visible: medium.copy(), medium, ..CachedDisk::default() };
        for name in disk.medium.file_names().expect("memory does not fail") {
            disk.add(&name).expect("the file exists");
        }
        disk
    }

    /// Starts to track a file that both file systems have.
    fn add(&self, name: &str) -> io::Result<Arc<CachedFile>> {
        let file = Arc::new(CachedFile {
            visible: self.visible.open(name)?,
            medium: self.medium.open(name)?,
            pages: Mutex::default(),
            operations: self.operations.clone(),
        });
        let mut files = self.files.lock();
        files.by_name.insert(name.into(), file.clone());
        files.all.push(file.clone());
        Ok(file)
    }
}

impl Operations {
    /// Counts an operation and fails it if the limit of [`CachedDisk::fail_after`] is reached.
    fn begin(&self) -> io::Result<()> {
        let number = self.count.fetch_add(1, Relaxed) + 1;
        if (1..=number).contains(&self.fails_from.load(Relaxed)) {
            return Err(io::Error::other("injected I/O error"));
        }
        Ok(())
    }
}

impl CachedFile {
    /// Passes the unsynced writes to the medium, without syncing it.
    fn write_back(&self, pages: &mut Pages) -> io::Result<()> {
        pages.unsynced.drain(..).try_for_each(|(at, bytes)| self.medium.write_at(&bytes, at))
    }

    /// Makes all sectors cold, and reverts those that were only in the page cache.
    fn evict(&self) -> io::Result<()> {
        let mut pages = self.pages.lock();
        let length = self.visible.bytes()? as usize;
        let mut stored = vec![0; self.medium.bytes()? as usize];
        self.medium.read_at(&mut stored, 0)?;
        stored.resize(length, 0);
        let unstored = std::mem::take(&mut pages.unstored);
        for (sector, bytes) in stored.chunks(SECTOR_BYTES).enumerate() {
            if unstored.contains(&sector) {
                self.visible.write_at(bytes, (sector * SECTOR_BYTES) as u64)?;
            }
        }
        pages.cold = sectors(0, length).collect();
        Ok(())
    }
}

/// Returns the numbers of the sectors that a range of bytes touches.
fn sectors(offset: u64, length: usize) -> Range<usize> {
    let offset = offset as usize;
    offset / SECTOR_BYTES..(offset + length).div_ceil(SECTOR_BYTES)
}

impl EngineDir for CachedDisk {
    fn file_names(&self) -> io::Result<Vec<String>> {
        self.operations.begin()?;
        self.visible.file_names()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        self.operations.begin()?;
        self.visible.create(name)?;
        self.medium.create(name)?;
        Ok(self.add(name)?)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        self.operations.begin()?;
        let file = self.files.lock().by_name.get(name).cloned();
        Ok(file.ok_or(io::ErrorKind::NotFound)?)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.operations.begin()?;
        self.visible.rename(from, to)?;
        let mut files = self.files.lock();
        let file = files.by_name.remove(from).expect("the file exists");
        files.by_name.insert(to.into(), file);
        self.medium.rename(from, to)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.operations.begin()?;
        self.visible.remove(name)?;
        self.files.lock().by_name.remove(name);
        self.medium.remove(name)
    }

    fn sync(&self) -> io::Result<()> {
        self.operations.begin()?;
        self.medium.sync()
    }

    fn random_salt(&self) -> u64 {
        self.medium.random_salt()
    }
}

impl EngineFile for CachedFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let touched = sectors(offset, buffer.len());
        self.pages.lock().cold.retain(|sector| !touched.contains(sector));
        self.visible.read_at(buffer, offset)
    }

    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        let touched = sectors(offset, buffer.len());
        let is_cached = self.pages.lock().cold.range(touched).next().is_none();
        is_cached && self.read_at(buffer, offset).is_ok()
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.operations.begin()?;
        let touched = sectors(offset, bytes.len());
        let mut pages = self.pages.lock();
        pages.unsynced.push((offset, bytes.to_vec()));
        pages.unstored.retain(|sector| !touched.contains(sector));
        pages.cold.retain(|sector| !touched.contains(sector));
        self.visible.write_at(bytes, offset)
    }

    fn bytes(&self) -> io::Result<u64> {
        self.visible.bytes()
    }

    /// A failed sync stores a pseudo-random number of the oldest writes, and gives up the others.
    fn sync(&self) -> io::Result<()> {
        let outcome = self.operations.begin();
        let mut pages = self.pages.lock();
        if outcome.is_err() {
            let draw = xxh3_64_with_seed(&1_u64.to_le_bytes(), self.operations.count.load(Relaxed));
            let stored = draw % (pages.unsynced.len() as u64 + 1);
            for (offset, bytes) in pages.unsynced.split_off(stored as usize) {
                pages.unstored.extend(sectors(offset, bytes.len()));
            }
        }
        self.write_back(&mut pages)?;
        self.medium.sync()?;
        outcome
    }
}
