//! Writes the directory of a backup, whose layout [`super::set`] describes.
//!
//! Until the manifest is written, the directory has a file named `incomplete`, which holds the
//! backup ID and is locked by the writer. Another backup can continue in such a directory: it takes
//! a new snapshot and reuses the pieces that are still valid. An existing piece is never opened for
//! writing, because other backups may share it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _, Write as _},
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use atoll_ring::{NodeId, View};
use atoll_transport::volume;
use tokio::task::spawn_blocking;

use super::{
    coverage::BackupCoverage,
    file::BackupPiece,
    set::{
        BackupManifest, BackupSetError, FILE_LIST, FORMAT, MANIFEST, ManifestNode, VIEW,
        checksum_of, with_checksum,
    },
    transfer::{BackupSink, CopiedSnapshot},
};

const INCOMPLETE: &str = "incomplete";

const HEADING: &str = "\
# A backup of an Atoll cluster. To restore it, see: atoll cluster restore --help
# It contains no credentials. Also keep the directory that `atoll cluster init` created.
";

/// The directory of a backup that is being written.
pub struct BackupSetWriter {
    dir: PathBuf,
    previous: Option<PathBuf>,
    /// The locked `incomplete` file.
    _lock: File,
    /// The backup ID.
    pub backup: u128,
    /// The ID of the interrupted backup that this one continues.
    pub interrupted: Option<u128>,
}

/// The descriptive fields of a manifest.
pub struct BackupMetadata {
    /// The name of the testnet, if the cluster was one.
    pub testnet: Option<String>,
    /// The start time, in human-readable form and in milliseconds since 1970.
    pub taken: (String, u64),
}

impl BackupSetWriter {
    /// Creates the directory for a backup, or uses one that is empty or holds an interrupted
    /// backup. Pieces are reused from the backup in `previous`, which is not modified.
    ///
    /// # Errors
    /// See [`BackupSetError`].
    pub fn create(
        dir: &Path,
        backup: u128,
        previous: Option<&Path>,
    ) -> Result<BackupSetWriter, BackupSetError> {
        let io = |source| BackupSetError::Io { path: dir.into(), source };
        let is_backup = |dir: &Path| dir.join(MANIFEST).exists() || dir.join(INCOMPLETE).exists();
        if let Some(previous) = previous.filter(|previous| !is_backup(previous)) {
            return Err(BackupSetError::Incomplete { dir: previous.into() });
        }
        let check_unused = || {
            let is_empty = volume::entries(dir).map_err(io)?.is_empty();
            let is_unused = is_empty || (is_backup(dir) && !dir.join(MANIFEST).exists());
            is_unused.then_some(()).ok_or_else(|| BackupSetError::NotEmpty { dir: dir.into() })
        };
        create_dir(dir).map_err(io)?;
        check_unused()?;
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let mut lock = options.open(dir.join(INCOMPLETE)).map_err(io)?;
        // A file system without locks is used without one.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(BackupSetError::InUse { dir: dir.into() });
        }
        check_unused()?; // the previous holder of the lock may have finished
        let mut id = String::new();
        drop(lock.read_to_string(&mut id));
        let written = lock.write_all_at(format!("{backup:032x}").as_bytes(), 0);
        written.and_then(|()| sync_dir(dir)).map_err(write_error(dir))?;
        let (interrupted, previous) =
            (u128::from_str_radix(&id, 16).ok(), previous.map(Into::into));
        Ok(BackupSetWriter { dir: dir.into(), previous, _lock: lock, backup, interrupted })
    }

    /// Ends a backup that has failed. Returns true if the directory has pieces with which another
    /// backup can continue. Otherwise the directory is removed.
    pub fn abandon(self) -> bool {
        for name in volume::entries(&self.dir).unwrap_or_default() {
            drop(fs::remove_dir(self.dir.join(name))); // fails unless it is empty
        }
        let has_pieces = volume::entries(&self.dir).is_ok_and(|names| names.len() > 1);
        if !has_pieces {
            drop((fs::remove_file(self.dir.join(INCOMPLETE)), fs::remove_dir(&self.dir)));
        }
        has_pieces
    }

    /// Completes the backup after all pieces are stored: removes the unused pieces of an
    /// interrupted backup, and writes the lists of files, the view and the manifest.
    ///
    /// # Errors
    /// [`BackupSetError::Write`].
    pub fn finish(
        &self,
        view: &View,
        snapshots: &BTreeMap<NodeId, CopiedSnapshot>,
        coverage: &BackupCoverage,
        metadata: BackupMetadata,
    ) -> Result<BackupManifest, BackupSetError> {
        let dir = &self.dir;
        for entry in fs::read_dir(dir).map_err(write_error(dir))?.flatten() {
            let Some(node) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let files = snapshots.get(&node).into_iter().flat_map(|snapshot| &snapshot.files);
            let used: BTreeSet<&BackupPiece> = files.flat_map(|file| &file.pieces).collect();
            let unused = pieces_in(&entry.path()).filter(|piece| !used.contains(piece));
            for name in unused.map(String::from).chain([FILE_LIST.into()]) {
                drop(fs::remove_file(entry.path().join(name)));
            }
            drop(fs::remove_dir(entry.path())); // empty if the node is now excluded
        }
        let mut nodes = Vec::new();
        for (node, CopiedSnapshot { files, copied_bytes, reused_bytes }) in snapshots {
            let list = serde_json::to_string_pretty(files).expect("plain data");
            write(&dir.join(node.to_string()), FILE_LIST, list.as_bytes())?;
            sync_dir(&dir.join(node.to_string())).map_err(write_error(dir))?;
            let incomplete = coverage.nodes.get(node).into_iter().flatten();
            nodes.push(ManifestNode {
                node: node.to_string(),
                incomplete: incomplete.map(|partition| partition.0).collect(),
                bytes: copied_bytes + reused_bytes,
                reused_bytes: *reused_bytes,
                seal: checksum_of(&list),
            });
        }
        let text = serde_json::to_string(view).expect("a view is always serializable");
        write(dir, VIEW, text.as_bytes())?;
        let manifest = BackupManifest {
            format: FORMAT,
            backup: format!("{:032x}", self.backup),
            cluster: view.cluster(),
            testnet: metadata.testnet,
            taken: metadata.taken.0,
            taken_ms: metadata.taken.1,
            version: env!("CARGO_PKG_VERSION").into(),
            epoch: view.epoch().0,
            view: checksum_of(&text),
            nodes,
        };
        let document = HEADING.to_owned()
            + &toml::to_string(&manifest).expect("a manifest is always serializable");
        let temporary = format!("{MANIFEST}.new");
        write(dir, &temporary, with_checksum(&document).as_bytes())?;
        let commit = || {
            sync_dir(dir)?;
            fs::rename(dir.join(temporary), dir.join(MANIFEST))?;
            fs::remove_file(dir.join(INCOMPLETE))?;
            sync_dir(dir)
        };
        commit().map_err(write_error(dir))?;
        Ok(manifest)
    }

    /// Returns a node's directory in this backup and in the previous one.
    fn dirs_of(&self, node: NodeId) -> (PathBuf, Option<PathBuf>) {
        let of_node = |dir: &PathBuf| dir.join(node.to_string());
        (of_node(&self.dir), self.previous.as_ref().map(of_node))
    }
}

impl BackupSink for BackupSetWriter {
    fn candidates(&self, node: NodeId) -> Vec<BackupPiece> {
        let (own, previous) = self.dirs_of(node);
        pieces_in(&own).chain(previous.iter().flat_map(|dir| pieces_in(dir))).collect()
    }

    async fn reuse(&self, node: NodeId, piece: &BackupPiece) -> Result<bool, BackupSetError> {
        let ((own, previous), piece) = (self.dirs_of(node), piece.clone());
        let reuse = move || {
            let name = piece.to_string();
            let path = own.join(&name);
            // An interrupted backup may have written the piece without syncing it.
            let sync = || File::open(&path).and_then(|file| file.sync_all());
            if piece.read(&own).is_ok() {
                return sync().map(|()| true).map_err(write_error(&path));
            }
            let Some(previous) = previous else { return Ok(false) };
            let Ok(bytes) = piece.read(&previous) else { return Ok(false) };
            create_dir(&own).map_err(write_error(&own))?;
            drop(fs::remove_file(&path));
            // A link to a symbolic link would depend on the target.
            let source = fs::canonicalize(previous.join(&name));
            match source.and_then(|source| fs::hard_link(source, &path)).and_then(|()| sync()) {
                Ok(()) => Ok(true),
                Err(_) => write(&own, &name, &bytes).map(|()| true),
            }
        };
        spawn_blocking(reuse).await.expect("copying does not panic")
    }

    async fn store(
        &self,
        node: NodeId,
        piece: &BackupPiece,
        bytes: Vec<u8>,
    ) -> Result<(), BackupSetError> {
        let (dir, name) = (self.dirs_of(node).0, piece.to_string());
        spawn_blocking(move || write(&dir, &name, &bytes)).await.expect("writing does not panic")
    }
}

/// Lists the pieces in a node's directory by their names.
fn pieces_in(dir: &Path) -> impl Iterator<Item = BackupPiece> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Writes and syncs a new file that is accessible only to its owner. An existing file is unlinked
/// first, and nothing is left after a failure.
fn write(dir: &Path, name: &str, bytes: &[u8]) -> Result<(), BackupSetError> {
    let path = dir.join(name);
    let write = || {
        create_dir(dir)?;
        drop(fs::remove_file(&path));
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        file.write_all(bytes)?;
        file.sync_all()
    };
    write().inspect_err(|_| drop(fs::remove_file(&path))).map_err(write_error(&path))
}

fn create_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn write_error(path: &Path) -> impl FnOnce(io::Error) -> BackupSetError {
    |source| BackupSetError::Write { path: path.into(), source }
}
