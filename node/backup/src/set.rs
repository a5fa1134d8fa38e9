//! The directory of a backup.
//!
//! ```text
//! 2026-12-20/
//! ├── backup.toml      the manifest; written last; its last line is a checksum
//! ├── view.json        the view that all nodes had
//! └── n1/ n2/ …
//!     ├── files.json   the files of the node's store and their pieces
//!     └── table-0000000012.0.8388608.<checksum> …      see `file`
//! ```
//!
//! The manifest has the checksums of the view and of each `files.json`, which has those of the
//! pieces. The files contain data but no credentials: neither certificates nor the cluster secret.
//! Restoring one node requires only its own directory and the two shared files.

use std::{collections::BTreeSet, io, path::PathBuf};

use atoll_node::storage::{StoreError, engine::EngineStore};
use atoll_ring::{ClusterId, NodeId, Partition, View};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX, if_found};
use atoll_wire::feature::StoredFormat;
use serde::{Deserialize, Serialize};

use crate::{
    file::{self, BackupFile, BackupFileError, BackupPiece},
    storage::BackupLocation,
    writer::io_error,
};

/// The name of the manifest, whose presence marks a backup as complete.
pub const MANIFEST: &str = "backup.toml";

/// The name of the file with the view.
pub const VIEW: &str = "view.json";

/// The name of the list of files in a node's directory.
pub const FILE_LIST: &str = "files.json";

/// The maximum size of that list, which is enough for a store of 20 TB.
const FILE_LIST_BYTES_MAX: usize = 256 << 20;

/// The format of the directory. It rises when the cluster first uses a newer feature.
pub const FORMAT: StoredFormat = StoredFormat(13);

/// The prefix of the last line of the manifest.
const CHECKSUM: &str = "# checksum: ";

/// The manifest of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupManifest {
    /// The format version of this file and the directory.
    pub format: u32,
    /// The random backup ID as 32 hex digits.
    pub backup: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// The name of the testnet, if the cluster was one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub testnet: Option<String>,
    /// The start time of the backup, in human-readable form.
    pub taken: String,
    /// The start time in milliseconds since 1970.
    pub taken_ms: u64,
    /// The version of the program that took the backup.
    pub version: String,
    /// The epoch of the newest view.
    pub epoch: u64,
    /// The truncated BLAKE3 hash of `view.json`.
    pub view: String,
    /// The included nodes, ordered by ID.
    pub nodes: Vec<ManifestNode>,
}

/// The manifest entry of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ManifestNode {
    /// The node name.
    pub node: String,
    /// The partitions in which the node may have lost strong records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<u16>,
    /// The size of its files in bytes.
    pub bytes: u64,
    /// The part of `bytes` that was taken from earlier backups instead of the node.
    pub reused_bytes: u64,
    /// The truncated BLAKE3 hash of its `files.json`.
    pub seal: String,
}

/// An error from creating or opening a backup directory.
#[derive(Debug, thiserror::Error)]
pub enum BackupSetError {
    /// An I/O error.
    #[error("cannot use {}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file of a new backup cannot be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Another process is writing a backup into the directory.
    #[error("another backup is being written into {}", dir.display())]
    InUse {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory for a new backup is not empty.
    #[error("{} is not empty; nothing was written", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
    },
    /// There is no manifest.
    #[error("{} is not a complete backup: {MANIFEST}, which is written last, is missing", dir.display())]
    Incomplete {
        /// The directory.
        dir: PathBuf,
    },
    /// An incremental backup cannot refer to the previous one.
    #[error("{} cannot share data with {}: either both backups must be directories, or both must \
             have the same parent in one S3 bucket", dir.display(), previous.display())]
    NotSibling {
        /// The new backup.
        dir: PathBuf,
        /// The previous backup.
        previous: PathBuf,
    },
    /// A file is corrupt.
    #[error("{} is corrupt: {reason}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// Written by another version.
    #[error("{} has backup format {format}, but this version of Atoll supports only format \
             {FORMAT}{}; restore it with the version that wrote it", path.display(),
            if *is_verified { "" } else { " and cannot tell whether the file is intact" })]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        format: u32,
        /// True if the file has a checksum of the kind that this version writes, and it matches.
        is_verified: bool,
    },
}

/// A backup whose manifest and view are valid.
#[derive(Clone, Debug)]
pub struct BackupSet {
    dir: BackupLocation,
    manifest: BackupManifest,
    view: View,
}

/// The part of the manifest that all format versions share.
#[derive(Deserialize)]
struct ManifestVersion {
    format: u32,
}

impl BackupSet {
    /// Opens a backup directory. The node files are verified only when they are read.
    ///
    /// # Errors
    /// See [`BackupSetError`].
    pub fn open(dir: impl Into<BackupLocation>) -> Result<BackupSet, BackupSetError> {
        let dir = dir.into();
        let file = dir.join(MANIFEST);
        let path = dir.path.join(MANIFEST);
        let Some(text) = if_found(file.read_text(VIEW_BYTES_MAX)).map_err(io_error(&file))? else {
            return Err(BackupSetError::Incomplete { dir: dir.path });
        };
        let corrupt = |reason: String| BackupSetError::Corrupt {
            path: path.clone(),
            reason: small_file::truncate_message(reason),
        };
        // Another format may have another checksum. A file that ends within its first line may have
        // lost a digit of the version.
        let is_verified = text.rfind(CHECKSUM).is_some_and(|at| with_checksum(&text[..at]) == text);
        if let Ok(ManifestVersion { format }) = toml::from_str(&text)
            && !FORMAT.is_supported(format.into())
            && text.contains('\n')
        {
            return Err(BackupSetError::Format { path, format, is_verified });
        }
        if !is_verified {
            return Err(corrupt("its checksum is missing or does not match".into()));
        }
        let manifest: BackupManifest =
            toml::from_str(&text).map_err(|error| corrupt(error.to_string()))?;

        let file = dir.join(VIEW);
        let text = file.read_text(VIEW_BYTES_MAX).map_err(io_error(&file))?;
        if checksum_of(&text) != manifest.view {
            let reason = "its checksum does not match the one in backup.toml".into();
            return Err(BackupSetError::Corrupt { path: file.path, reason });
        }
        let view = parse_view(&text, file.path)?;
        Ok(BackupSet { dir, manifest, view })
    }

    /// Returns the cluster in the view of a directory without a manifest, or `None` if there is no
    /// view.
    ///
    /// # Errors
    /// The view is unreadable or invalid.
    pub fn cluster_of_incomplete(
        dir: &BackupLocation,
    ) -> Result<Option<ClusterId>, BackupSetError> {
        let file = dir.join(VIEW);
        let text = if_found(file.read_text(VIEW_BYTES_MAX)).map_err(io_error(&file))?;
        text.map(|text| Ok(parse_view(&text, file.path)?.cluster())).transpose()
    }

    /// Returns the manifest.
    pub fn manifest(&self) -> &BackupManifest {
        &self.manifest
    }

    /// Returns the newest view of any included node.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the manifest entry of a node, or `None` if it is not included.
    pub fn node(&self, node: NodeId) -> Option<&ManifestNode> {
        self.manifest.nodes.iter().find(|entry| entry.node == node.to_string())
    }

    /// Returns the partitions that the manifest lists as incomplete on a node.
    pub(super) fn incomplete_partitions(&self, node: NodeId) -> BTreeSet<Partition> {
        let numbers = self.node(node).into_iter().flat_map(|entry| &entry.incomplete);
        numbers.copied().map(Partition).collect()
    }

    /// Returns the directory of a node's files.
    pub fn node_dir(&self, node: NodeId) -> PathBuf {
        self.dir.path.join(node.to_string())
    }

    /// Returns false if the directory of a node is missing or empty.
    pub fn has_node_dir(&self, node: NodeId) -> bool {
        !self.dir.join(node).list().is_ok_and(|names| names.is_empty())
    }

    /// Returns the directory of the backup.
    pub fn dir(&self) -> &BackupLocation {
        &self.dir
    }

    /// Returns the nodes whose rows are in the backup.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.view.member_ids().filter(|id| self.node(*id).is_some())
    }

    /// Returns the files of a node, without reading their pieces.
    ///
    /// # Errors
    /// The list is unreadable, or is not the one in the manifest.
    pub fn files(&self, node: NodeId) -> Result<Vec<BackupFile>, BackupFileError> {
        let list = self.dir.join(node).join(FILE_LIST);
        let path = list.path.clone();
        let text = list
            .read_text(FILE_LIST_BYTES_MAX)
            .map_err(|source| BackupFileError::Io { path: path.clone(), source })?;
        let entry = self.node(node).filter(|entry| entry.seal == checksum_of(&text));
        let files = entry.and_then(|_| serde_json::from_str::<Vec<BackupFile>>(&text).ok());
        files
            .filter(|files| files.iter().all(BackupFile::is_complete))
            .ok_or(BackupFileError::OtherFile { path, node })
    }

    /// Opens the store of a node for reading. Verifies only the pieces that opening depends on; the
    /// engine verifies the rest as it is read.
    ///
    /// # Errors
    /// See [`BackupFileError`].
    pub fn open_store(&self, node: NodeId) -> Result<EngineStore, BackupFileError> {
        let dir = self.dir.clone();
        let files = self.files(node)?;
        for piece in files.iter().filter(|file| file.is_replayed).flat_map(|file| &file.pieces) {
            piece.read(&dir, node)?;
        }
        let read_piece = move |piece: &BackupPiece, buffer: &mut [u8], offset| {
            dir.storage.read_at(&piece.location(&dir, node).path, buffer, offset)
        };
        file::open_store(files, read_piece).map_err(self.store_error(node))
    }

    /// Returns a function that attributes the error of a store to a node's files.
    pub(super) fn store_error<E: Into<StoreError>>(
        &self,
        node: NodeId,
    ) -> impl Fn(E) -> BackupFileError {
        move |source| BackupFileError::Store { path: self.node_dir(node), source: source.into() }
    }
}

fn parse_view(text: &str, path: PathBuf) -> Result<View, BackupSetError> {
    let reason = "it does not contain a valid view".into();
    serde_json::from_str(text).map_err(|_| BackupSetError::Corrupt { path, reason })
}

pub(super) fn with_checksum(document: &str) -> String {
    format!("{document}{CHECKSUM}{}\n", checksum_of(document))
}

pub(super) fn checksum_of(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn truncated_or_old_manifest_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = |format: u32| {
            format!(
                "format = {format}\nbackup = \"{0}\"\ncluster = \"{0}\"\ntaken = \"\"\ntaken_ms = 0\nversion = \"\"\nepoch = 1\nview = \"\"\n\
                 [[nodes]]\nnode = \"n1\"\nreused_bytes = 1\nbytes = 1\nseal = \"\"\n",
                "07".repeat(16)
            )
        };
        let open = |text: &str| {
            fs::write(dir.path().join(MANIFEST), text).unwrap();
            BackupSet::open(dir.path()).unwrap_err()
        };
        let intact = with_checksum(&manifest(FORMAT.number(0)));
        for length in 0..intact.len() {
            let error = open(&intact[..length]);
            assert!(
                matches!(error, BackupSetError::Corrupt { path, .. } if path.ends_with(MANIFEST))
            );
        }
        assert!(matches!(open(&manifest(1)), BackupSetError::Format { format: 1, .. }));
        let later = intact.replacen(&FORMAT.number(0).to_string(), "99", 1);
        let error = open(&later);
        assert!(matches!(error, BackupSetError::Format { format: 99, is_verified: false, .. }));
        // The manifest is accepted, and the next file is missing.
        assert!(matches!(open(&intact), BackupSetError::Io { path, .. } if path.ends_with(VIEW)));
    }
}
