//! The files of one node in a backup.
//!
//! A node's snapshot is a [checkpoint] of its store. Each of its files
//! is stored as *pieces* of at most 8 MiB, which are the unit of copying, checking and reuse. The
//! name of a piece is `FILE.OFFSET.BYTES.CHECKSUM`. A piece is never modified, so backups can share
//! it: through hard links in a file system, and through references in an object store.

use std::{fmt, io, path::PathBuf, str::FromStr, sync::Arc};

use atoll_node::storage::{
    Store as _, StoreError,
    checkpoint::{self, ExtentChecksum, ReadOnlyFile},
    engine::EngineStore,
};
use atoll_ring::NodeId;
use atoll_wire::BackupExtent;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::storage::BackupLocation;

/// A range of a store's file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupPiece {
    /// The name of the file in the store.
    pub file: String,
    /// The position in that file, in bytes.
    pub offset: u64,
    /// The length, from 1 to [`BackupExtent::BYTES_MAX`].
    pub bytes: u32,
    /// The checksum of the contents.
    pub checksum: ExtentChecksum,
    /// The name of the backup that holds the piece, if that is another one in the same parent
    /// directory. In `files.json`, it precedes the piece's name and a slash.
    pub stored_in: Option<String>,
}

/// A file of a node's snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupFile {
    /// The name of the file in the store.
    pub name: String,
    /// The length in bytes.
    pub bytes: u64,
    /// See [`checkpoint::CheckpointFile::is_replayed`].
    pub is_replayed: bool,
    /// The pieces in order; empty in the list that a node sends.
    pub pieces: Vec<BackupPiece>,
}

/// An error from reading a node's files in a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    /// An I/O error.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A piece is shorter than its name says.
    #[error("{} is truncated", path.display())]
    Truncated {
        /// The piece.
        path: PathBuf,
    },
    /// A piece does not have the checksum in its name.
    #[error("{} is corrupt: its checksum does not match", path.display())]
    Corrupt {
        /// The piece.
        path: PathBuf,
    },
    /// The list of a node's files does not have the checksum in the manifest.
    #[error("{} is corrupt, or is not the file that was written for {node} in this backup", path.display())]
    OtherFile {
        /// The list.
        path: PathBuf,
        /// The node whose list was expected.
        node: NodeId,
    },
    /// The store that the pieces form cannot be read.
    #[error("cannot read the store in {}: {}", path.display(), source.0)]
    Store {
        /// The node's directory.
        path: PathBuf,
        /// The cause.
        source: StoreError,
    },
}

impl BackupPiece {
    /// Returns the offset in the store's file at which the piece ends.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.bytes.into())
    }

    /// Returns the file of this piece of `node` in `backup`.
    pub fn location(&self, backup: &BackupLocation, node: NodeId) -> BackupLocation {
        match &self.stored_in {
            Some(other) => backup.sibling(other).join(node).join(self),
            None => backup.join(node).join(self),
        }
    }

    /// Reads this piece of `node` in `backup` and verifies it.
    ///
    /// # Errors
    /// The piece is missing, unreadable, truncated or corrupt.
    pub fn read(&self, backup: &BackupLocation, node: NodeId) -> Result<Vec<u8>, BackupFileError> {
        let BackupLocation { storage, path } = self.location(backup, node);
        match storage.read(&path, self.bytes as usize) {
            Err(source) if source.kind() != io::ErrorKind::FileTooLarge => {
                Err(BackupFileError::Io { path, source })
            }
            Ok(bytes) if bytes.len() < self.bytes as usize => {
                Err(BackupFileError::Truncated { path })
            }
            Ok(bytes) if checkpoint::checksum(&bytes) == self.checksum => Ok(bytes),
            _ => Err(BackupFileError::Corrupt { path }),
        }
    }
}

impl BackupFileError {
    /// Returns true if an object store has failed to respond, so the file may well be intact.
    pub fn is_storage_unavailable(&self) -> bool {
        matches!(self, BackupFileError::Io { source, .. } if source.kind() == io::ErrorKind::Other)
    }
}

impl fmt::Display for BackupPiece {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BackupPiece { file, offset, bytes, checksum, .. } = self;
        write!(f, "{file}.{offset}.{bytes}.{:032x}", u128::from_be_bytes(*checksum))
    }
}

impl FromStr for BackupPiece {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let [file, offset, bytes, checksum] = name.split('.').collect_array()?;
            let piece = BackupPiece {
                file: is_plain_name(file).then(|| file.into())?,
                offset: offset.parse().ok()?,
                bytes: bytes.parse().ok().filter(|n| (1..=BackupExtent::BYTES_MAX).contains(n))?,
                checksum: u128::from_str_radix(checksum, 16).ok()?.to_be_bytes(),
                stored_in: None,
            };
            (piece.to_string() == name).then_some(piece)
        };
        parse().ok_or("not the name of a backup piece")
    }
}

impl From<BackupPiece> for String {
    fn from(piece: BackupPiece) -> String {
        match &piece.stored_in {
            Some(backup) => format!("{backup}/{piece}"),
            None => piece.to_string(),
        }
    }
}

impl TryFrom<String> for BackupPiece {
    type Error = &'static str;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        match name.split_once('/') {
            Some(("" | "." | "..", _)) => Err("not the name of a backup"),
            Some((backup, name)) => {
                Ok(BackupPiece { stored_in: Some(backup.into()), ..name.parse()? })
            }
            None => name.parse(),
        }
    }
}

/// Returns true if a file name cannot refer to anything outside a directory.
pub(super) fn is_plain_name(name: &str) -> bool {
    (1..=64).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
}

impl BackupFile {
    /// Returns true if the name is plain and the pieces are exactly the file's bytes.
    pub(super) fn is_complete(&self) -> bool {
        let append = |end, piece: &BackupPiece| (piece.offset == end).then(|| piece.end());
        is_plain_name(&self.name) && self.pieces.iter().try_fold(0, append) == Some(self.bytes)
    }
}

/// Opens a read-only store on a node's files. `read_piece` fills a buffer with the bytes at an
/// offset within a piece.
///
/// # Errors
/// The files have another format, or the engine finds corruption in them.
pub fn open_store(
    files: Vec<BackupFile>,
    read_piece: impl Fn(&BackupPiece, &mut [u8], u64) -> io::Result<()> + Send + Sync + 'static,
) -> Result<EngineStore, StoreError> {
    let read_piece = Arc::new(read_piece);
    let open = |BackupFile { name, bytes, pieces, .. }| {
        let read_piece = read_piece.clone();
        let read_at = move |mut buffer: &mut [u8], mut offset: u64| {
            while !buffer.is_empty() {
                let index = pieces.partition_point(|piece| piece.end() <= offset);
                let piece = pieces.get(index).ok_or(io::ErrorKind::UnexpectedEof)?;
                let length = buffer.len().min((piece.end() - offset) as usize);
                read_piece(piece, &mut buffer[..length], offset - piece.offset)?;
                buffer = &mut buffer[length..];
                offset += length as u64;
            }
            Ok(())
        };
        (name, ReadOnlyFile { bytes, read_at: Box::new(read_at) })
    };
    let store = checkpoint::open_read_only(files.into_iter().map(open))?;
    match store.damage().pop() {
        Some(damage) => Err(StoreError(damage.cause)),
        None => Ok(store),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn piece_names_round_trip_and_cannot_leave_the_directory() {
        let piece = BackupPiece {
            file: "log-7".into(),
            offset: 8,
            bytes: 9,
            checksum: [1; 16],
            stored_in: None,
        };
        let name = piece.to_string();
        let shared = BackupPiece { stored_in: Some("monday".into()), ..piece.clone() };
        assert_eq!(String::from(shared.clone()).try_into(), Ok(shared));
        for backup in ["", ".", "..", "a/b", "/a"] {
            assert!(BackupPiece::try_from(format!("{backup}/{name}")).is_err(), "{backup}");
        }
        assert_eq!(name.parse(), Ok(piece));
        for (valid, invalid) in [("log", "/log"), ("log-7", ""), (".9.", ".0."), (".8.", ".+8.")] {
            assert!(name.replace(valid, invalid).parse::<BackupPiece>().is_err(), "{invalid}");
        }
    }
}
