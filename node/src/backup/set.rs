//! The folder of a backup.
//!
//! ```text
//! 2026-12-20/
//! ├── backup.toml         what is in it; written last; its last line is a checksum of the others
//! ├── view.json           the view that all nodes had
//! └── n1.rows n2.rows …   see `file`
//! ```
//!
//! The files hold data and no keys: neither certificates nor the cluster's secret are in them. To restore one node, its own
//! file and the two that all share are enough.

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
    coverage::Coverage,
    file::{FileError, Head, Reader, Written},
};
use crate::storage::{Space, meta, record::Record, rows};

/// What says that a backup is whole.
pub const MANIFEST: &str = "backup.toml";

const VIEW: &str = "view.json";

/// The format of the folder.
pub const FORMAT: u32 = 3;

/// The beginning of the last line of the manifest.
const CHECKSUM: &str = "# checksum: ";

const HEADING: &str = "\
# A backup of an Atoll cluster. How to restore it: atoll cluster restore --help
# It holds data and no keys. The folder that `atoll cluster init` has made is not in it: keep that too.
";

/// What is in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// Of this file and the folder.
    pub format: u32,
    /// 32 hex digits, drawn at random; stands in each file too.
    pub backup: String,
    /// The cluster.
    pub cluster: ClusterId,
    /// The name of the testnet, if it was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub testnet: Option<String>,
    /// When it began, for people.
    pub taken: String,
    /// The same in milliseconds since 1970.
    pub taken_ms: u64,
    /// The program that took it.
    pub version: String,
    /// The epoch of the newest view.
    pub epoch: u64,
    /// The beginning of blake3 over `view.json`.
    pub view: String,
    /// The nodes whose rows are in it, by number.
    pub nodes: Vec<NodeOf>,
}

/// One node of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeOf {
    /// Its name.
    pub node: String,
    /// The partitions in which the node may have lost strong records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub incomplete: Vec<u16>,
    /// Rows of its file.
    pub rows: u64,
    /// Bytes of its file.
    pub bytes: u64,
    /// The last check of its file.
    pub seal: String,
}

/// Why a folder is no backup that can be used.
#[derive(Debug, thiserror::Error)]
pub enum SetError {
    /// There is something in the way, or nothing can be written.
    #[error("cannot use {}: {source}", path.display())]
    Io {
        /// What.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The folder for a new backup holds something.
    #[error("{} is not empty; nothing was written", folder.display())]
    NotEmpty {
        /// The folder.
        folder: PathBuf,
    },
    /// There is no manifest.
    #[error("{} holds no whole backup: it has no {MANIFEST}, which is written last", folder.display())]
    NotWhole {
        /// The folder.
        folder: PathBuf,
    },
    /// A file is not what was written.
    #[error("{} is damaged: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// Written by another version.
    #[error("{} has backup format {format}, but this version of Atoll supports only format {FORMAT}; \
         restore it with the version that wrote it", path.display())]
    Format {
        /// The file.
        path: PathBuf,
        /// Its number.
        format: u32,
    },
}

/// A backup that is whole, as far as its folder says.
#[derive(Clone, Debug)]
pub struct BackupSet {
    folder: PathBuf,
    manifest: Manifest,
    backup: u128,
    view: View,
}

/// Only the part that every format has.
#[derive(Deserialize)]
struct Numbered {
    format: u32,
}

/// A folder in which a backup is being written.
pub struct NewSet {
    folder: PathBuf,
    /// The number of the backup.
    pub backup: u128,
}

/// What a manifest says of the backup as a whole.
pub struct About {
    /// The name of the testnet, if it was one.
    pub testnet: Option<String>,
    /// When it began, for people and in milliseconds since 1970.
    pub taken: (String, u64),
}

impl NewSet {
    /// Makes a folder for a backup, or takes one that is empty.
    ///
    /// # Errors
    /// [`SetError::NotEmpty`], [`SetError::Io`].
    pub fn create(folder: &Path, backup: u128) -> Result<NewSet, SetError> {
        let io = |source| SetError::Io { path: folder.into(), source };
        match fs::read_dir(folder).map(|mut entries| entries.next().is_none()) {
            Ok(true) => {}
            Ok(false) => return Err(SetError::NotEmpty { folder: folder.into() }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                fs::DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(io)?;
            }
            Err(error) => return Err(io(error)),
        }
        Ok(NewSet { folder: folder.into(), backup })
    }

    /// Where the rows of a node belong.
    pub fn file(&self, node: NodeId) -> PathBuf {
        file(&self.folder, node)
    }

    /// Removes the files of a backup that has failed, and the directory if it is then empty.
    pub fn discard(self, nodes: impl Iterator<Item = NodeId>) {
        let shared = [MANIFEST, VIEW].map(|name| self.folder.join(name));
        for file in shared.into_iter().chain(nodes.map(|node| self.file(node))) {
            drop(fs::remove_file(file));
        }
        drop(fs::remove_dir(&self.folder));
    }

    /// Makes the backup whole: all files are written.
    ///
    /// # Errors
    /// [`SetError::Io`]; [`SetError::Damaged`] if no node had a view.
    pub fn finish(
        &self,
        nodes: &BTreeMap<NodeId, Written>,
        coverage: &Coverage,
        about: About,
    ) -> Result<Manifest, SetError> {
        let NewSet { folder, backup } = self;
        let newest = nodes.values().filter_map(|written| written.view.as_ref());
        let view = newest.max_by_key(|view| view.epoch()).ok_or_else(|| SetError::Damaged {
            path: folder.clone(),
            reason: "no node has sent its view".into(),
        })?;
        let text = serde_json::to_string(view).expect("a view is plain data");
        let manifest = Manifest {
            format: FORMAT,
            backup: format!("{backup:032x}"),
            cluster: view.cluster(),
            testnet: about.testnet,
            taken: about.taken.0,
            taken_ms: about.taken.1,
            version: env!("CARGO_PKG_VERSION").into(),
            epoch: view.epoch().0,
            view: check_of(&text),
            nodes: nodes
                .iter()
                .map(|(node, written)| NodeOf {
                    node: node.to_string(),
                    incomplete: coverage
                        .nodes
                        .get(node)
                        .into_iter()
                        .flatten()
                        .map(|at| at.0)
                        .collect(),
                    rows: written.rows,
                    bytes: written.bytes,
                    seal: written.seal.to_string(),
                })
                .collect(),
        };
        write(&folder.join(VIEW), &text)?;
        let document = HEADING.to_owned() + &toml::to_string(&manifest).expect("plain data");
        write(&folder.join(MANIFEST), &with_checksum(&document))?;
        Ok(manifest)
    }
}

impl BackupSet {
    /// Opens the folder of a backup. The files of the nodes are looked at when they are read.
    ///
    /// # Errors
    /// See [`SetError`].
    pub fn open(folder: &Path) -> Result<BackupSet, SetError> {
        let path = folder.join(MANIFEST);
        let io = |path: &Path, source| SetError::Io { path: path.into(), source };
        let text = match small_file::read_text(&path, VIEW_BYTES_MAX) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(SetError::NotWhole { folder: folder.into() });
            }
            text => text.map_err(|error| io(&path, error))?,
        };
        let damaged = |reason: String| SetError::Damaged {
            path: path.clone(),
            reason: small_file::in_short(reason),
        };
        // A format number is believed unless the checksum contradicts it.
        let is_intact = text.rfind(CHECKSUM).map(|at| with_checksum(&text[..at]) == text);
        if let Ok(Numbered { format }) = toml::from_str(&text)
            && format != FORMAT
            && is_intact != Some(false)
        {
            return Err(SetError::Format { path, format });
        }
        if is_intact != Some(true) {
            return Err(damaged("its checksum is missing or does not match".into()));
        }
        let manifest: Manifest =
            toml::from_str(&text).map_err(|error| damaged(error.to_string()))?;
        let backup = u128::from_str_radix(&manifest.backup, 16);
        let backup = backup.map_err(|_| damaged("`backup` has not 32 hex digits".into()))?;

        let path = folder.join(VIEW);
        let text =
            small_file::read_text(&path, VIEW_BYTES_MAX).map_err(|error| io(&path, error))?;
        let damaged =
            |reason: &str| SetError::Damaged { path: path.clone(), reason: reason.into() };
        if check_of(&text) != manifest.view {
            return Err(damaged("its checksum does not match the one in backup.toml"));
        }
        let view = serde_json::from_str(&text).map_err(|_| damaged("it is no view"))?;
        Ok(BackupSet { folder: folder.into(), manifest, backup, view })
    }

    /// What is in it.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The newest view that any of its nodes had.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// What is said of a node; none if its rows are not in it.
    pub fn node(&self, node: NodeId) -> Option<&NodeOf> {
        self.manifest.nodes.iter().find(|one| one.node == node.to_string())
    }

    /// Where the rows of a node lie.
    pub fn file(&self, node: NodeId) -> PathBuf {
        file(&self.folder, node)
    }

    /// Returns the directory of the backup.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the nodes whose rows are in the backup.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.view.members().iter().map(|member| member.id).filter(|id| self.node(*id).is_some())
    }

    /// Reads the file of a node, verifies all checksums in it, and passes each page to `each`.
    /// Returns the number of rows.
    ///
    /// # Errors
    /// Returns a [`FileError`] or the error of `each`.
    pub fn read<E: From<FileError>>(
        &self,
        node: NodeId,
        mut each: impl FnMut(Vec<Row>) -> Result<(), E>,
    ) -> Result<u64, E> {
        let path = self.file(node);
        let mut file = Reader::open(&path)?;
        let other_file = || FileError::OtherFile { path: path.clone(), node }.into();
        if file.head() != (Head { cluster: self.manifest.cluster, node, backup: self.backup }) {
            return Err(other_file());
        }
        let mut rows = 0;
        while let Some(page) = file.next_rows()? {
            rows += page.len() as u64;
            let page: Result<_, _> = page.into_iter().map(Row::decode).collect();
            each(page.map_err(|row| FileError::InvalidRow { path: path.clone(), row })?)?;
        }
        if self.node(node).is_none_or(|said| said.seal != file.seal().to_string()) {
            return Err(other_file());
        }
        Ok(rows)
    }
}

/// A row of a backup whose checksum was verified.
pub struct Row {
    /// The space that the row belongs to.
    pub space: Space,
    /// The name of the row.
    pub name: Bytes,
    /// The value as it is stored.
    pub value: Bytes,
    /// The decoded value of a data row or of an undamaged hint.
    pub record: Option<Record>,
}

impl Row {
    /// Verifies a row.
    ///
    /// # Errors
    /// Returns the name of a row that has a bad checksum or does not belong in a backup.
    pub fn decode(BackupRow { space, row: name, value }: BackupRow) -> Result<Row, Bytes> {
        let space = Space::ALL.get(usize::from(space)).copied();
        let has_record = matches!(space, Some(Space::Data | Space::Hints));
        let record = has_record.then(|| Record::decode(&name, &value).ok()).flatten();
        let is_valid = |space: &Space| match space {
            Space::Data => record.is_some(),
            Space::Meta => rows::is_of_any_life(&name) && meta::open(&name, &value).is_ok(),
            Space::Hints | Space::Quarantine => true,
            Space::Digests | Space::Mirror => false,
        };
        match space.filter(is_valid) {
            Some(space) => Ok(Row { space, name, value, record }),
            None => Err(name),
        }
    }
}

fn file(folder: &Path, node: NodeId) -> PathBuf {
    folder.join(format!("{node}.rows"))
}

fn with_checksum(document: &str) -> String {
    format!("{document}{CHECKSUM}{}\n", check_of(document))
}

fn check_of(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..32].to_owned()
}

/// Writes a file that is not there yet, for its owner only, and makes it last.
fn write(path: &Path, text: &str) -> Result<(), SetError> {
    let write = || {
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        File::open(path.parent().unwrap_or(Path::new(".")))?.sync_all()
    };
    write().map_err(|source| SetError::Io { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_old_manifest_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let manifest = |format: u32| {
            format!(
                "format = {format}\nbackup = \"{0}\"\ncluster = \"{0}\"\ntaken = \"\"\ntaken_ms = 0\nversion = \"\"\nepoch = 1\nview = \"\"\n\
                 [[nodes]]\nnode = \"n1\"\nrows = 1\nbytes = 1\nseal = \"\"\n",
                "07".repeat(16)
            )
        };
        let open = |text: &str| {
            fs::write(folder.path().join(MANIFEST), text).unwrap();
            BackupSet::open(folder.path()).unwrap_err()
        };
        let intact = with_checksum(&manifest(FORMAT));
        for length in 0..intact.len() {
            let error = open(&intact[..length]);
            assert!(matches!(error, SetError::Damaged { path, .. } if path.ends_with(MANIFEST)));
        }
        assert!(matches!(open(&manifest(1)), SetError::Format { format: 1, .. }));
        // The manifest is accepted, and the next file is missing.
        assert!(matches!(open(&intact), SetError::Io { path, .. } if path.ends_with(VIEW)));
    }
}
