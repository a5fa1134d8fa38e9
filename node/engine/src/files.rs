//! [`OsDirectory`] uses the real file system. [`MemoryFs`](crate::MemoryFs) simulates crashes and
//! corruption.

use std::{
    fs,
    hash::{BuildHasher as _, Hasher as _, RandomState},
    io,
    ops::Range,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
    sync::Arc,
};

/// A directory that is used by one engine.
pub trait EngineDir: Send + Sync {
    /// Lists the names of all files.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn file_names(&self) -> io::Result<Vec<String>>;

    /// Creates an empty file, replacing any existing one.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn create(&self, name: &str) -> io::Result<Arc<dyn EngineFile>>;

    /// Opens an existing file.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn open(&self, name: &str) -> io::Result<Arc<dyn EngineFile>>;

    /// Renames a file, replacing any existing one. Open handles remain valid.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Open handles remain valid.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes the current directory entries durable.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn sync(&self) -> io::Result<()>;

    /// Returns the checksum salt for a new store. It must be unpredictable, so that a stored value
    /// cannot imitate a WAL record.
    fn random_salt(&self) -> u64 {
        RandomState::new().build_hasher().finish()
    }
}

/// An open file. All I/O is positional, so threads can share it.
pub trait EngineFile: Send + Sync {
    /// Fills the buffer with the bytes at `offset`.
    ///
    /// # Errors
    /// The read failed, or the file ends before the buffer is full.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Fills the buffer with the bytes at `offset` if that needs no disk access. Returns false if
    /// it does, or if the read fails. A file that cannot tell reads as [`EngineFile::read_at`].
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        self.read_at(buffer, offset).is_ok()
    }

    /// Writes all of `bytes` at `offset`.
    ///
    /// # Errors
    /// The write failed.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Returns the length of the file.
    ///
    /// # Errors
    /// The I/O operation failed.
    fn bytes(&self) -> io::Result<u64>;

    /// Makes all previous writes durable.
    ///
    /// # Errors
    /// The sync failed, and the durability of the writes is unknown.
    fn sync(&self) -> io::Result<()>;

    /// Writes a range again with its present content, so that the next sync includes it. Skips
    /// the parts that cannot be read.
    ///
    /// # Errors
    /// A write failed.
    fn rewrite(&self, range: Range<u64>) -> io::Result<()> {
        let mut buffer = Vec::new();
        for start in range.clone().step_by(REWRITE_CHUNK_BYTES) {
            buffer.resize(REWRITE_CHUNK_BYTES.min((range.end - start) as usize), 0);
            if self.read_at(&mut buffer, start).is_ok() {
                self.write_at(&buffer, start)?;
            }
        }
        Ok(())
    }
}

/// The buffer size of [`EngineFile::rewrite`].
const REWRITE_CHUNK_BYTES: usize = 1 << 20;

/// A placeholder for a file that is missing or cannot be opened. All reads and writes fail.
struct MissingFile;

impl EngineFile for MissingFile {
    fn read_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
        Err(io::Error::other("the file is missing"))
    }

    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::Error::other("the file is missing"))
    }

    fn bytes(&self) -> io::Result<u64> {
        Err(io::Error::other("the file is missing"))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns a file on which every read fails.
pub(crate) fn missing() -> Arc<dyn EngineFile> {
    Arc::new(MissingFile)
}

/// Opens a file, or returns [`missing`] if the file is lost.
///
/// # Errors
/// Opening fails for a reason other than data loss, such as permissions or the open file limit.
pub(crate) fn open_or_missing(
    dir: &dyn EngineDir,
    name: &str,
) -> crate::EngineResult<Arc<dyn EngineFile>> {
    /// `EIO`, and Linux's `EBADMSG` and `EUCLEAN`, with which file systems report corruption.
    const MEDIA_ERRORS: [i32; 3] = [5, 74, 117];
    let is_lost = |error: &io::Error| {
        error.kind() == io::ErrorKind::NotFound
            || error.raw_os_error().is_some_and(|code| MEDIA_ERRORS.contains(&code))
    };
    match dir.open(name) {
        Err(error) if is_lost(&error) => Ok(missing()),
        opened => opened.map_err(crate::io_error(format!("open {name}"))),
    }
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadMode {
    Blocking,
    CachedOnly,
}

/// The reason why a read has no result.
#[derive(Debug)]
pub(crate) enum ReadFailure {
    Damaged(crate::Damage),
    /// In [`ReadMode::CachedOnly`], the bytes are not cached or did not pass their check.
    WouldBlock,
}

impl ReadFailure {
    /// Returns the damage that made a read in [`ReadMode::Blocking`] fail.
    pub fn into_damage(self) -> crate::Damage {
        match self {
            ReadFailure::Damaged(damage) => damage,
            ReadFailure::WouldBlock => unreachable!("a blocking read waits for the disk"),
        }
    }
}

/// Reads bytes and checks them. A failed read is tried once more, so that a transient error is not
/// reported as damage.
///
/// # Errors
/// A description of the fault.
pub(crate) fn read_checked(
    file: &dyn EngineFile,
    buffer: &mut [u8],
    offset: u64,
    is_valid: impl Fn(&[u8]) -> bool,
) -> Result<(), String> {
    let read = file.read_at(buffer, offset).or_else(|_| file.read_at(buffer, offset));
    read.map_err(|error| error.to_string())?;
    if is_valid(buffer) { Ok(()) } else { Err("checksum mismatch".into()) }
}

/// Returns the number in a file name such as `log-0000000012`.
pub(crate) fn parse_file_number(name: &str, prefix: &str) -> Option<u32> {
    name.strip_prefix(prefix)?.parse().ok()
}

/// Reads a file through a buffer. Unreadable sectors read as zeros, which the caller's checksums
/// detect.
pub(crate) struct BufferedReader<'a> {
    file: &'a dyn EngineFile,
    /// The length of the file; 0 if it is missing.
    pub bytes: u64,
    /// The end of the last sector that could not be read; 0 if there was none.
    pub unreadable_until: u64,
    start: u64,
    window: Vec<u8>,
}

impl BufferedReader<'_> {
    const WINDOW_BYTES: u64 = 128 << 10;
    const SECTOR_BYTES: u64 = crate::memory_fs::SECTOR_BYTES as u64;

    pub fn new(file: &dyn EngineFile) -> BufferedReader<'_> {
        let bytes = file.bytes().unwrap_or(0);
        BufferedReader { file, bytes, unreadable_until: 0, start: 0, window: Vec::new() }
    }

    /// Returns `length` bytes at an offset, or `None` if the file ends earlier.
    pub fn get(&mut self, offset: u64, length: usize) -> Option<&[u8]> {
        let end = Some(offset + length as u64).filter(|end| *end <= self.bytes)?;
        if offset < self.start || end > self.start + self.window.len() as u64 {
            self.start = offset - offset % Self::SECTOR_BYTES;
            let end = end.max(offset + Self::WINDOW_BYTES).min(self.bytes);
            self.window.resize((end - self.start) as usize, 0);
            if self.file.read_at(&mut self.window, self.start).is_err() {
                let mut at = self.start;
                for sector in self.window.chunks_mut(Self::SECTOR_BYTES as usize) {
                    if self.file.read_at(sector, at).is_err() {
                        sector.fill(0);
                        self.unreadable_until = self.unreadable_until.max(at + Self::SECTOR_BYTES);
                    }
                    at += Self::SECTOR_BYTES;
                }
            }
        }
        Some(&self.window[(offset - self.start) as usize..][..length])
    }
}

/// A directory in the operating system's file system. New files have mode 600.
pub struct OsDirectory(PathBuf);

impl OsDirectory {
    /// Opens the directory at `path`, creating it durably if necessary. Its parent must exist.
    ///
    /// # Errors
    /// The directory cannot be created.
    pub fn create_at(path: impl Into<PathBuf>) -> io::Result<Arc<dyn EngineDir>> {
        let path = path.into();
        match fs::create_dir(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created.and_then(|()| fs::File::open(path.join(".."))?.sync_all())?,
        }
        Ok(Arc::new(OsDirectory(path)))
    }
}

impl EngineDir for OsDirectory {
    fn file_names(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.0)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        let mut options = fs::File::options();
        options.read(true).write(true).create(true).truncate(true).mode(0o600);
        Ok(OsFile::wrap(options.open(self.0.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn EngineFile>> {
        Ok(OsFile::wrap(fs::File::options().read(true).write(true).open(self.0.join(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.0.join(from), self.0.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.0.join(name))
    }

    fn sync(&self) -> io::Result<()> {
        fs::File::open(&self.0)?.sync_all()
    }
}

/// A file in the operating system's file system.
struct OsFile {
    file: fs::File,
    /// Cleared when the file system rejects `RWF_NOWAIT`, as tmpfs and overlayfs do.
    #[cfg(target_os = "linux")]
    supports_nowait: std::sync::atomic::AtomicBool,
}

impl OsFile {
    /// Disables read-ahead: point reads are random, and sequential readers use large buffers.
    fn wrap(file: fs::File) -> Arc<dyn EngineFile> {
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random); // only a hint
        Arc::new(OsFile {
            file,
            #[cfg(target_os = "linux")]
            supports_nowait: true.into(),
        })
    }
}

impl EngineFile for OsFile {
    #[cfg(target_os = "linux")]
    fn read_cached_at(&self, buffer: &mut [u8], offset: u64) -> bool {
        use rustix::fs::{Advice, fadvise};
        use rustix::io::{Errno, ReadWriteFlags, preadv2};
        use std::{num::NonZero, sync::atomic::Ordering::Relaxed};
        if self.supports_nowait.load(Relaxed) {
            let length = buffer.len();
            let buffers = &mut [io::IoSliceMut::new(buffer)];
            match preadv2(&self.file, buffers, offset, ReadWriteFlags::NOWAIT) {
                Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => {
                    self.supports_nowait.store(false, Relaxed);
                }
                Ok(bytes) if bytes == length => return true,
                _ => {
                    // The caller will wait for these bytes, and can start other reads meanwhile.
                    let _ =
                        fadvise(&self.file, offset, NonZero::new(length as u64), Advice::WillNeed);
                    return false;
                }
            }
        }
        self.read_at(buffer, offset).is_ok()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
