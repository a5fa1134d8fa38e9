//! What the engine asks of a file system.
//!
//! [`Directory`] is a real one. [`MemoryFs`](crate::MemoryFs) simulates crashes and corruption.

use std::{
    fs,
    hash::{BuildHasher as _, Hasher as _, RandomState},
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    sync::Arc,
};

/// A folder that belongs to one engine.
pub trait Folder: Send + Sync {
    /// The names of all files.
    ///
    /// # Errors
    /// The system's.
    fn names(&self) -> io::Result<Vec<String>>;

    /// An empty file, in place of one that may be there.
    ///
    /// # Errors
    /// The system's.
    fn create(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// A file that is there.
    ///
    /// # Errors
    /// The system's.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Gives a file another name, in place of one that may have it. Who has opened either keeps it.
    ///
    /// # Errors
    /// The system's.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. Who has opened it keeps it.
    ///
    /// # Errors
    /// The system's.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes sure that the names are as they are now after a crash, too.
    ///
    /// # Errors
    /// The system's.
    fn sync(&self) -> io::Result<()>;

    /// Returns the checksum salt for a new store. It must be unpredictable, so that a stored value
    /// cannot imitate a WAL record.
    fn random_salt(&self) -> u64 {
        RandomState::new().build_hasher().finish()
    }
}

/// An open file. Bytes are read and written at places, so threads can share it.
pub trait File: Send + Sync {
    /// Fills the buffer from this place on.
    ///
    /// # Errors
    /// The system's; the file ends before the buffer is full.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of it from this place on.
    ///
    /// # Errors
    /// The system's.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// How many bytes it has.
    ///
    /// # Errors
    /// The system's.
    fn bytes(&self) -> io::Result<u64>;

    /// What was written before is on stable storage when this returns.
    ///
    /// # Errors
    /// The system's. Whether it is there nobody knows then.
    fn sync(&self) -> io::Result<()>;
}

/// A folder of the system.
pub struct Directory(PathBuf);

impl Directory {
    /// The folder at a path. It is made if it is not there.
    ///
    /// # Errors
    /// The system's.
    pub fn at(path: impl Into<PathBuf>) -> io::Result<Arc<dyn Folder>> {
        let path = path.into();
        fs::create_dir_all(&path)?;
        Ok(Arc::new(Directory(path)))
    }
}

impl Folder for Directory {
    fn names(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.0)?;
        names.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let mut options = fs::File::options();
        options.read(true).write(true).create(true).truncate(true);
        Ok(Arc::new(options.open(self.0.join(name))?))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(fs::File::options().read(true).write(true).open(self.0.join(name))?))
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

impl File for fs::File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.read_exact_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.write_all_at(bytes, offset)
    }

    fn bytes(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn sync(&self) -> io::Result<()> {
        self.sync_data()
    }
}
