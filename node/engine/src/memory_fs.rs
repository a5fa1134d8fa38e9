//! An in-memory file system with fault injection, for tests and the simulator.
//!
//! After a crash, a file keeps its synced bytes and an arbitrary subset of the sectors written
//! since. The directory keeps its synced entries and an arbitrary subset of the later changes. Real
//! file systems give stronger guarantees.

use std::{
    collections::BTreeMap,
    io,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{EngineDir, EngineFile};

/// The unit in which writes are torn and media errors occur, in bytes.
pub const SECTOR_BYTES: usize = 512;

/// One directory in memory. Clones refer to the same directory.
#[derive(Clone, Default)]
pub struct MemoryFs(Arc<MemoryFsState>);

#[derive(Default)]
struct MemoryFsState {
    directory: Mutex<DirectoryEntries>,
    /// The capacity in bytes; 0 means unlimited.
    capacity: AtomicU64,
    bytes_read: AtomicU64,
}

/// An atomic change of the directory: names, and the files that they refer to afterwards.
type DirectoryChange = Vec<(String, Option<Inode>)>;

type Inode = Arc<Mutex<FileContent>>;

#[derive(Default)]
struct DirectoryEntries {
    current: BTreeMap<String, Inode>,
    synced: BTreeMap<String, Inode>,
    unsynced: Vec<DirectoryChange>,
}

#[derive(Clone, Default)]
struct FileContent {
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
    /// Sectors that cannot be read until they are written again.
    bad_sectors: Vec<usize>,
}

struct OpenFile {
    inode: Inode,
    fs: MemoryFs,
}

/// A fault of the storage medium. Offsets are in bytes from the start of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// Inverts one bit.
    FlipBit {
        /// The byte that contains the bit.
        offset: usize,
        /// 0 to 7.
        bit: u32,
    },
    /// Overwrites a range with zeros.
    Zero(Range<usize>),
    /// Overwrites a range with pseudo-random bytes.
    Garbage(Range<usize>),
    /// Makes reads of the sector at this offset fail until the sector is written again.
    BadSector(usize),
    /// Shortens the file to this length.
    Truncate(usize),
    /// Removes the file.
    Remove,
}

/// A deterministic source of pseudo-random numbers.
struct FaultRng {
    seed: u64,
    draws: u64,
}

impl FaultRng {
    fn new(seed: u64) -> FaultRng {
        FaultRng { seed, draws: 0 }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.draws += 1;
        (xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed) % bound as u64) as usize
    }
}

impl MemoryFs {
    /// Sets the capacity in bytes; 0 means unlimited.
    pub fn set_capacity(&self, bytes: u64) {
        self.0.capacity.store(bytes, Ordering::Relaxed);
    }

    /// Returns the total size of all files in bytes.
    pub fn bytes(&self) -> u64 {
        let directory = self.0.directory.lock();
        directory.current.values().map(|inode| inode.lock().current.len() as u64).sum()
    }

    /// Returns the number of bytes read so far.
    pub fn bytes_read(&self) -> u64 {
        self.0.bytes_read.load(Ordering::Relaxed)
    }

    /// Returns the names and contents of the files whose names start with `prefix`.
    pub fn files(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let directory = self.0.directory.lock();
        let files = directory.current.iter().filter(|(name, _)| name.starts_with(prefix));
        files.map(|(name, inode)| (name.clone(), inode.lock().current.clone())).collect()
    }

    /// Returns an independent file system in which everything written so far is synced.
    pub fn copy(&self) -> MemoryFs {
        let files = self.0.directory.lock().current.clone();
        MemoryFs::with_files(files, |content| content.current.clone())
    }

    /// Returns an independent file system in one of the states that a power failure may leave.
    pub fn after_crash(&self, seed: u64) -> MemoryFs {
        let mut rng = FaultRng::new(seed);
        let directory = self.0.directory.lock();
        let mut files = directory.synced.clone();
        let mut changes = directory.unsynced.clone();
        if rng.below(2) == 0 {
            for index in 1..changes.len() {
                changes.swap(index, rng.below(index + 1));
            }
        }
        changes.truncate(rng.below(changes.len() + 1));
        changes.iter().for_each(|change| apply(&mut files, change));
        MemoryFs::with_files(files, |content| content.after_crash(&mut rng))
    }

    /// Corrupts both the current and the synced content of a file. Any part of the fault beyond the
    /// end of the file is ignored.
    ///
    /// # Panics
    /// The file does not exist.
    pub fn corrupt(&self, name: &str, corruption: &Corruption) {
        let mut directory = self.0.directory.lock();
        let inode = directory.current[name].clone();
        let FileContent { current, synced, bad_sectors, .. } = &mut *inode.lock();
        for bytes in [current, synced] {
            let clip = |range: &Range<usize>| range.start..range.end.min(bytes.len());
            match corruption {
                Corruption::FlipBit { offset, bit } => {
                    bytes.get_mut(*offset).into_iter().for_each(|byte| *byte ^= 1 << bit);
                }
                Corruption::Zero(range) => clip(range).for_each(|at| bytes[at] = 0),
                Corruption::Garbage(range) => {
                    let mut rng = FaultRng::new(range.start as u64);
                    clip(range).for_each(|at| bytes[at] = rng.below(256) as u8);
                }
                Corruption::BadSector(offset) => bad_sectors.push(offset / SECTOR_BYTES),
                Corruption::Truncate(length) => bytes.truncate(*length),
                Corruption::Remove => {
                    directory.current.remove(name);
                    directory.synced.remove(name);
                }
            }
        }
    }

    fn with_files(
        mut files: BTreeMap<String, Inode>,
        mut surviving: impl FnMut(&FileContent) -> Vec<u8>,
    ) -> MemoryFs {
        for inode in files.values_mut() {
            let old = inode.lock();
            let bytes = surviving(&old);
            let bad_sectors = old.bad_sectors.clone();
            drop(old);
            let new = FileContent {
                current: bytes.clone(),
                synced: bytes,
                bad_sectors,
                ..FileContent::default()
            };
            *inode = Arc::new(Mutex::new(new));
        }
        let directory =
            DirectoryEntries { current: files.clone(), synced: files, unsynced: Vec::new() };
        MemoryFs(Arc::new(MemoryFsState {
            directory: Mutex::new(directory),
            ..MemoryFsState::default()
        }))
    }

    fn change(&self, change: DirectoryChange) {
        let mut directory = self.0.directory.lock();
        apply(&mut directory.current, &change);
        directory.unsynced.push(change);
    }

    fn inode(&self, name: &str) -> io::Result<Inode> {
        let directory = self.0.directory.lock();
        directory.current.get(name).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl FileContent {
    fn after_crash(&self, rng: &mut FaultRng) -> Vec<u8> {
        let mut surviving = self.synced.clone();
        let surviving_percent = [0, 50, 90, 100][rng.below(4)];
        for (offset, bytes) in &self.unsynced {
            let mut at = *offset;
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let (sector, after) =
                    rest.split_at(rest.len().min(SECTOR_BYTES - at % SECTOR_BYTES));
                if rng.below(100) < surviving_percent {
                    write(&mut surviving, at, sector);
                }
                at += sector.len();
                rest = after;
            }
        }
        surviving
    }
}

fn apply(files: &mut BTreeMap<String, Inode>, change: &DirectoryChange) {
    for (name, inode) in change {
        match inode {
            Some(inode) => files.insert(name.clone(), inode.clone()),
            None => files.remove(name),
        };
    }
}

fn write(content: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if content.len() < at + bytes.len() {
        content.resize(at + bytes.len(), 0);
    }
    content[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Returns the numbers of the sectors that a range of bytes touches.
fn sectors(offset: usize, length: usize) -> Range<usize> {
    offset / SECTOR_BYTES..(offset + length).div_ceil(SECTOR_BYTES)
}

impl EngineDir for MemoryFs {
    fn file_names(&self) -> io::Result<Vec<String>> {
        Ok(self.0.directory.lock().current.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        let inode = Inode::default();
        self.change(vec![(name.into(), Some(inode.clone()))]);
        Ok(Arc::new(OpenFile { inode, fs: self.clone() }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        Ok(Arc::new(OpenFile { inode: self.inode(name)?, fs: self.clone() }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let inode = self.inode(from)?;
        self.change(vec![(from.into(), None), (to.into(), Some(inode))]);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.inode(name)?;
        self.change(vec![(name.into(), None)]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut directory = self.0.directory.lock();
        directory.synced = directory.current.clone();
        directory.unsynced.clear();
        Ok(())
    }

    fn random_salt(&self) -> u64 {
        0x6174_6f6c_6c2d_6673 // a constant, so that a simulation can be repeated
    }
}

impl EngineFile for OpenFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.fs.0.bytes_read.fetch_add(buffer.len() as u64, Ordering::Relaxed);
        let content = self.inode.lock();
        let offset = offset as usize;
        let touched = sectors(offset, buffer.len());
        if content.bad_sectors.iter().any(|sector| touched.contains(sector)) {
            return Err(io::Error::from_raw_os_error(5)); // EIO
        }
        let bytes = content.current.get(offset..offset + buffer.len());
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let capacity = self.fs.0.capacity.load(Ordering::Relaxed);
        if capacity > 0
            && offset + bytes.len() as u64 > self.bytes()?
            && self.fs.bytes() + bytes.len() as u64 > capacity
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut content = self.inode.lock();
        let offset = offset as usize;
        write(&mut content.current, offset, bytes);
        content.unsynced.push((offset, bytes.to_vec()));
        let touched = sectors(offset, bytes.len());
        content.bad_sectors.retain(|sector| !touched.contains(sector));
        Ok(())
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.inode.lock().current.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        let FileContent { synced, unsynced, .. } = &mut *self.inode.lock();
        unsynced.drain(..).for_each(|(offset, bytes)| write(synced, offset, &bytes));
        Ok(())
    }
}
