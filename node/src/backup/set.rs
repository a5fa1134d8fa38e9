//! The directory of a backup.
//!
//! ```text
//! 2026-12-20/
//! ├── backup.toml         the manifest; written last; its last line is a checksum
//! ├── view.json           the view that all nodes had
//! └── n1.rows n2.rows …   see `file`
//! ```
//!
//! The files contain data but no credentials: neither certificates nor the cluster secret.
//! Restoring one node requires only its own file and the two shared files.

use std::{
    collections::BTreeMap,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use atoll_ring::{ClusterId, NodeId, View};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX};
use atoll_wire::BackupRow;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    coverage::BackupCoverage,
    file::{BackupFileError, BackupFileHeader, BackupFileReader, BackupFileSummary},
};
use crate::storage::{Keyspace, meta, record::StoredRecord, rows};

/// The name of the manifest, whose presence marks a backup as complete.
pub const MANIFEST: &str = "backup.toml";

const VIEW: &str = "view.json";

/// The format version of the directory.
pub const FORMAT: u32 = 3;

/// The prefix of the last line of the manifest.
const CHECKSUM: &str = "# checksum: ";

const HEADING: &str = "\
# A backup of an Atoll cluster. To restore it, see: atoll cluster restore --help
# It contains no credentials. Also keep the directory that `atoll cluster init` created.
";

/// The manifest of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupManifest {
    /// The format version of this file and the directory.
    pub format: u32,
    /// The random backup ID as 32 hex digits. It is also stored in each node's file.
    pub backup: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// The name of the testnet, if the cluster was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    /// The number of rows in its file.
    pub rows: u64,
    /// The size of its file in bytes.
    pub bytes: u64,
    /// The final checksum of its file.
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
             {FORMAT}; restore it with the version that wrote it", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// The file's format version.
        format: u32,
    },
}

/// A backup whose manifest and view are valid.
#[derive(Clone, Debug)]
pub struct BackupSet {
    dir: PathBuf,
    manifest: BackupManifest,
    backup: u128,
    view: View,
}

/// The part of the manifest that all format versions share.
#[derive(Deserialize)]
struct ManifestVersion {
    format: u32,
}

/// The directory of a backup that is being written.
pub struct BackupSetWriter {
    dir: PathBuf,
    /// The backup ID.
    pub backup: u128,
}

/// The descriptive fields of a manifest.
pub struct BackupMetadata {
    /// The name of the testnet, if the cluster was one.
    pub testnet: Option<String>,
    /// The start time, in human-readable form and in milliseconds since 1970.
    pub taken: (String, u64),
}

impl BackupSetWriter {
    /// Creates the directory for a backup, or uses an existing empty one.
    ///
    /// # Errors
    /// [`BackupSetError::NotEmpty`], [`BackupSetError::Io`].
    pub fn create(dir: &Path, backup: u128) -> Result<BackupSetWriter, BackupSetError> {
        let io = |source| BackupSetError::Io { path: dir.into(), source };
        match fs::read_dir(dir).map(|mut entries| entries.next().is_none()) {
            Ok(true) => {}
            Ok(false) => return Err(BackupSetError::NotEmpty { dir: dir.into() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io)?;
            }
            Err(error) => return Err(io(error)),
        }
        Ok(BackupSetWriter { dir: dir.into(), backup })
    }

    /// Returns the path of a node's file.
    pub fn file(&self, node: NodeId) -> PathBuf {
        file(&self.dir, node)
    }

    /// Removes the files of a backup that has failed, and the directory if it is then empty.
    pub fn discard(self, nodes: impl Iterator<Item = NodeId>) {
        let shared = [MANIFEST, VIEW].map(|name| self.dir.join(name));
        for file in shared.into_iter().chain(nodes.map(|node| self.file(node))) {
            drop(fs::remove_file(file));
        }
        drop(fs::remove_dir(&self.dir));
    }

    /// Completes the backup by writing the view and the manifest, after all node files are written.
    ///
    /// # Errors
    /// [`BackupSetError::Io`], or [`BackupSetError::Corrupt`] if no node had a view.
    pub fn finish(
        &self,
        nodes: &BTreeMap<NodeId, BackupFileSummary>,
        coverage: &BackupCoverage,
        metadata: BackupMetadata,
    ) -> Result<BackupManifest, BackupSetError> {
        let BackupSetWriter { dir, backup } = self;
        let newest = nodes.values().filter_map(|written| written.view.as_ref());
        let view =
            newest.max_by_key(|view| view.epoch()).ok_or_else(|| BackupSetError::Corrupt {
                path: dir.clone(),
                reason: "no node has sent its view".into(),
            })?;
        let text = serde_json::to_string(view).expect("a view is always serializable");
        let manifest = BackupManifest {
            format: FORMAT,
            backup: format!("{backup:032x}"),
            cluster: view.cluster(),
            testnet: metadata.testnet,
            taken: metadata.taken.0,
            taken_ms: metadata.taken.1,
            version: env!("CARGO_PKG_VERSION").into(),
            epoch: view.epoch().0,
            view: checksum_of(&text),
            nodes: nodes
                .iter()
                .map(|(node, written)| ManifestNode {
                    node: node.to_string(),
                    incomplete: coverage
                        .nodes
                        .get(node)
                        .into_iter()
                        .flatten()
                        .map(|partition| partition.0)
                        .collect(),
                    rows: written.rows,
                    bytes: written.bytes,
                    seal: written.checksum.to_string(),
                })
                .collect(),
        };
        write(&dir.join(VIEW), &text)?;
        let document = HEADING.to_owned()
            + &toml::to_string(&manifest).expect("a manifest is always serializable");
        write(&dir.join(MANIFEST), &with_checksum(&document))?;
        Ok(manifest)
    }
}

impl BackupSet {
    /// Opens a backup directory. The node files are verified only when they are read.
    ///
    /// # Errors
    /// See [`BackupSetError`].
    pub fn open(dir: &Path) -> Result<BackupSet, BackupSetError> {
        let path = dir.join(MANIFEST);
        let io = |path: &Path, source| BackupSetError::Io { path: path.into(), source };
        let text = match small_file::read_text(&path, VIEW_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(BackupSetError::Incomplete { dir: dir.into() });
            }
            text => text.map_err(|error| io(&path, error))?,
        };
        let corrupt = |reason: String| BackupSetError::Corrupt {
            path: path.clone(),
            reason: small_file::truncate_message(reason),
        };
        // Trust the format version unless the checksum contradicts it.
        let is_intact = text.rfind(CHECKSUM).map(|at| with_checksum(&text[..at]) == text);
        if let Ok(ManifestVersion { format }) = toml::from_str(&text)
            && format != FORMAT
            && is_intact != Some(false)
        {
            return Err(BackupSetError::Format { path, format });
        }
        if is_intact != Some(true) {
            return Err(corrupt("its checksum is missing or does not match".into()));
        }
        let manifest: BackupManifest =
            toml::from_str(&text).map_err(|error| corrupt(error.to_string()))?;
        let backup = u128::from_str_radix(&manifest.backup, 16);
        let backup = backup.map_err(|_| corrupt("`backup` must have 32 hex digits".into()))?;

        let path = dir.join(VIEW);
        let text =
            small_file::read_text(&path, VIEW_BYTES_MAX).map_err(|error| io(&path, error))?;
        let corrupt =
            |reason: &str| BackupSetError::Corrupt { path: path.clone(), reason: reason.into() };
        if checksum_of(&text) != manifest.view {
            return Err(corrupt("its checksum does not match the one in backup.toml"));
        }
        let view =
            serde_json::from_str(&text).map_err(|_| corrupt("it does not contain a valid view"))?;
        Ok(BackupSet { dir: dir.into(), manifest, backup, view })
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

    /// Returns the path of a node's file.
    pub fn file(&self, node: NodeId) -> PathBuf {
        file(&self.dir, node)
    }

    /// Returns the directory of the backup.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the nodes whose rows are in the backup.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.view.members().iter().map(|member| member.id).filter(|id| self.node(*id).is_some())
    }

    /// Reads the file of a node, verifies all checksums in it, and passes each page to `on_page`.
    /// Returns the number of rows.
    ///
    /// # Errors
    /// Returns a [`BackupFileError`] or the error of `on_page`.
    pub fn read<E: From<BackupFileError>>(
        &self,
        node: NodeId,
        mut on_page: impl FnMut(Vec<VerifiedRow>) -> Result<(), E>,
    ) -> Result<u64, E> {
        let path = self.file(node);
        let mut file = BackupFileReader::open(&path)?;
        let other_file = || BackupFileError::OtherFile { path: path.clone(), node }.into();
        if file.header()
            != (BackupFileHeader { cluster: self.manifest.cluster, node, backup: self.backup })
        {
            return Err(other_file());
        }
        let mut rows = 0;
        while let Some(page) = file.next_rows()? {
            rows += page.len() as u64;
            let page: Result<_, _> = page.into_iter().map(VerifiedRow::decode).collect();
            on_page(page.map_err(|row| BackupFileError::InvalidRow { path: path.clone(), row })?)?;
        }
        if self.node(node).is_none_or(|entry| entry.seal != file.checksum().to_string()) {
            return Err(other_file());
        }
        Ok(rows)
    }
}

/// A row of a backup whose checksum was verified.
pub struct VerifiedRow {
    /// The keyspace that the row belongs to.
    pub space: Keyspace,
    /// The storage key.
    pub name: Bytes,
    /// The value as it is stored.
    pub value: Bytes,
    /// The decoded value of a data row or an intact hint.
    pub record: Option<StoredRecord>,
}

impl VerifiedRow {
    /// Verifies a row.
    ///
    /// # Errors
    /// Returns the name of a row that has a bad checksum or does not belong in a backup.
    pub fn decode(
        BackupRow { keyspace: space, key: name, value }: BackupRow,
    ) -> Result<VerifiedRow, Bytes> {
        let space = Keyspace::ALL.get(usize::from(space)).copied();
        let has_record = matches!(space, Some(Keyspace::Data | Keyspace::Hints));
        let record = has_record.then(|| StoredRecord::decode(&name, &value).ok()).flatten();
        let is_valid = |space: &Keyspace| match space {
            Keyspace::Data => record.is_some(),
            Keyspace::Meta => rows::belongs_in_backup(&name) && meta::open(&name, &value).is_ok(),
            Keyspace::Hints | Keyspace::Quarantine => true,
            Keyspace::Digests | Keyspace::Mirror => false,
        };
        match space.filter(is_valid) {
            Some(space) => Ok(VerifiedRow { space, name, value, record }),
            None => Err(name),
        }
    }
}

fn file(dir: &Path, node: NodeId) -> PathBuf {
    dir.join(format!("{node}.rows"))
}

fn with_checksum(document: &str) -> String {
    format!("{document}{CHECKSUM}{}\n", checksum_of(document))
}

fn checksum_of(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

/// Creates a file that is accessible only to its owner, and syncs it. Fails if it exists.
fn write(path: &Path, text: &str) -> Result<(), BackupSetError> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(|source| BackupSetError::Io { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_old_manifest_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let manifest = |format: u32| {
            format!(
                "format = {format}\nbackup = \"{0}\"\ncluster = \"{0}\"\ntaken = \"\"\ntaken_ms = 0\nversion = \"\"\nepoch = 1\nview = \"\"\n\
                 [[nodes]]\nnode = \"n1\"\nrows = 1\nbytes = 1\nseal = \"\"\n",
                "07".repeat(16)
            )
        };
        let open = |text: &str| {
            fs::write(dir.path().join(MANIFEST), text).unwrap();
            BackupSet::open(dir.path()).unwrap_err()
        };
        let intact = with_checksum(&manifest(FORMAT));
        for length in 0..intact.len() {
            let error = open(&intact[..length]);
            assert!(
                matches!(error, BackupSetError::Corrupt { path, .. } if path.ends_with(MANIFEST))
            );
        }
        assert!(matches!(open(&manifest(1)), BackupSetError::Format { format: 1, .. }));
        // The manifest is accepted, and the next file is missing.
        assert!(matches!(open(&intact), BackupSetError::Io { path, .. } if path.ends_with(VIEW)));
    }
}
