//! Atomic file writes that never expose a file with wider permissions than intended.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

pub use atoll_transport::volume::parent_dir;
use atoll_transport::{
    small_file::{self, VIEW_BYTES_MAX, if_found},
    volume,
};

/// A failed file or directory operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct FileError {
    /// The operation, such as `read` or `write`.
    pub operation: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The cause.
    pub source: io::Error,
}

impl FileError {
    /// Returns a function that adds the operation and path to an I/O error.
    pub fn context(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> FileError {
        let path = path.to_owned();
        move |source| FileError { operation, path, source }
    }
}

/// The mode of world-readable files.
pub const PUBLIC: u32 = 0o644;

/// The mode of files that only their owner can access.
pub const SECRET: u32 = 0o600;

/// Writes a temporary file, syncs it, and renames it to `path`. If several processes write the same
/// path concurrently, all succeed and the last rename wins.
pub fn write(path: &Path, text: &str, mode: u32) -> Result<(), FileError> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(format!(".{:016x}.new", rand::random::<u64>()));
    volume::replace(path, temporary.as_ref(), text.as_bytes(), mode).map_err(|error| {
        let _ = fs::remove_file(&temporary); // it may not have been created
        FileError::context("write", path)(error)
    })
}

/// Reads a text file. Returns `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<String>, FileError> {
    if_found(small_file::read_text(path, VIEW_BYTES_MAX)).map_err(FileError::context("read", path))
}

/// Creates a directory that only its owner can access. Missing parents get the default permissions.
pub fn create_private_dir(path: &Path) -> Result<(), FileError> {
    let create = || {
        if let Some(parent) = path.parent() {
            volume::create_dir(parent, volume::DEFAULT_MODE)?;
        }
        volume::create_dir(path, volume::PRIVATE)
    };
    create().map_err(FileError::context("create the directory", path))
}

/// Removes a file or a directory tree. A missing path is not an error.
pub fn remove(path: &Path) -> Result<(), FileError> {
    let removed = fs::symlink_metadata(path).and_then(|metadata| {
        if metadata.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    });
    if_found(removed).map(drop).map_err(FileError::context("remove", path))
}
