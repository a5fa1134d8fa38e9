//! Writes the directory of a backup, whose layout [`crate::set`] describes.
//!
//! Until the manifest is written, the directory has a file named `incomplete`, which holds the
//! backup ID and is locked by the writer. Another backup can continue in such a directory: it takes
//! a new snapshot and reuses the pieces that are still valid. An existing piece is never opened for
//! writing, because other backups may share it.
//!
//! An object store has no locks, but the nodes serve only one backup at a time. A writer therefore
//! [claims](BackupSetWriter::claim) the directory once it has their snapshots, and completes the
//! backup only if `incomplete` still holds its ID.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use atoll_ring::{NodeId, View};
use atoll_transport::volume;
use tokio::task::spawn_blocking;

use crate::{
    coverage::BackupCoverage,
    file::BackupPiece,
    set::{
        BackupManifest, BackupSet, BackupSetError, FILE_LIST, FORMAT, MANIFEST, ManifestNode, VIEW,
        checksum_of, with_checksum,
    },
    storage::{BackupLocation, create_dir},
    transfer::{BackupSink, CopiedSnapshot},
};

/// The name of the file that marks a backup in progress, or an interrupted one.
pub const INCOMPLETE: &str = "incomplete";

/// The length of a backup ID in hex digits.
const ID_BYTES: usize = 32;

const HEADING: &str = "\
# A backup of an Atoll cluster. To restore it, see: atoll cluster restore --help
# It contains no credentials. Also keep the directory that `atoll cluster init` created.
";

/// The directory of a backup that is being written.
pub struct BackupSetWriter {
    dir: BackupLocation,
    previous: Option<BackupLocation>,
    /// The locked `incomplete` file; `None` in an object store.
    lock: Option<File>,
    /// Set when a piece of the previous backup is missing or corrupt.
    is_previous_damaged: Arc<AtomicBool>,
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
        dir: impl Into<BackupLocation>,
        backup: u128,
        previous: Option<BackupLocation>,
    ) -> Result<BackupSetWriter, BackupSetError> {
        let dir = dir.into();
        if let Some(previous) = &previous {
            check_previous(&dir, previous)?;
        }
        check_unused(&dir)?;
        let lock = (!dir.storage.is_remote()).then(|| lock(&dir)).transpose()?;
        let interrupted = claimed_by(&dir)?;
        let writer = BackupSetWriter {
            dir,
            previous,
            lock,
            is_previous_damaged: Arc::default(),
            backup,
            interrupted,
        };
        if writer.is_locked() {
            writer.claim()?;
        }
        Ok(writer)
    }

    /// Returns true if no other process can be writing into the directory. Otherwise the
    /// [interrupted](Self::interrupted) backup may still be running.
    pub fn is_locked(&self) -> bool {
        self.lock.is_some()
    }

    /// Returns true if data of the previous backup could not be reused because it is damaged.
    pub fn has_found_damage(&self) -> bool {
        self.is_previous_damaged.load(Relaxed)
    }

    /// Marks the directory as belonging to this backup. Must be called before any piece is stored,
    /// while the nodes hold this backup's snapshots.
    ///
    /// # Errors
    /// Another backup has completed in the directory, or it cannot be written.
    pub fn claim(&self) -> Result<(), BackupSetError> {
        check_unused(&self.dir).map_err(|error| match error {
            BackupSetError::NotEmpty { dir } => BackupSetError::InUse { dir },
            error => error,
        })?;
        let id = format!("{:0ID_BYTES$x}", self.backup);
        let Some(lock) = &self.lock else { return write(&self.dir.join(INCOMPLETE), id) };
        lock.write_all_at(id.as_bytes(), 0).map_err(write_error(&self.dir))?;
        sync_dir(&self.dir)
    }

    /// Ends a backup that has failed. Returns true if the directory may have pieces with which
    /// another backup can continue. Otherwise the directory is removed.
    pub fn abandon(self) -> bool {
        if let Err(error) = self.check_claim() {
            return !matches!(error, BackupSetError::InUse { .. });
        }
        for (node, _) in node_dirs(&self.dir).unwrap_or_default() {
            drop(self.dir.join(node).remove()); // has no effect unless it is empty
        }
        let has_pieces = !self.dir.list().is_ok_and(|names| names.len() <= 1);
        if !has_pieces {
            drop((self.dir.join(INCOMPLETE).remove(), self.dir.remove()));
        }
        has_pieces
    }

    fn check_claim(&self) -> Result<(), BackupSetError> {
        (claimed_by(&self.dir)? == Some(self.backup))
            .ok_or_else(|| BackupSetError::InUse { dir: self.dir.path.clone() })
    }

    /// Removes the pieces of an interrupted backup that this one does not use, and checks that all
    /// pieces that it uses still exist.
    fn reconcile_pieces(
        &self,
        snapshots: &BTreeMap<NodeId, CopiedSnapshot>,
    ) -> Result<(), BackupSetError> {
        let stored = node_dirs(&self.dir).map_err(write_error(&self.dir))?;
        self.check_claim()?;
        let pieces_of = |node| {
            let files = snapshots.get(&node).into_iter().flat_map(|snapshot| &snapshot.files);
            files.flat_map(|file| &file.pieces).collect::<BTreeSet<&BackupPiece>>()
        };
        for (node, pieces) in stored {
            let dir = self.dir.join(node);
            let used = pieces_of(node);
            let unused = pieces.iter().filter(|piece| !used.contains(piece));
            for name in unused.map(ToString::to_string).chain([FILE_LIST.into()]) {
                drop(dir.join(name).remove());
            }
            drop(dir.remove()); // empty if the node is now excluded
        }
        // A backup that this one refers to may have been deleted in the meantime.
        let mut listings = BTreeMap::new();
        for node in snapshots.keys() {
            for piece in pieces_of(*node) {
                let Some(backup) = &piece.stored_in else { continue };
                let dir = self.dir.sibling(backup).join(node);
                if !listings.contains_key(&dir.path) {
                    let names = BTreeSet::from_iter(dir.list().map_err(io_error(&dir))?);
                    listings.insert(dir.path.clone(), names);
                }
                if !listings[&dir.path].contains(&piece.to_string()) {
                    return Err(io_error(&dir.join(piece))(io::ErrorKind::NotFound.into()));
                }
            }
        }
        Ok(())
    }

    /// Completes the backup after all pieces are stored: removes the unused pieces of an
    /// interrupted backup, and writes the lists of files, the view and the manifest.
    ///
    /// # Errors
    /// A file cannot be written, or another backup has claimed the directory.
    pub fn finish(
        &self,
        view: &View,
        snapshots: &BTreeMap<NodeId, CopiedSnapshot>,
        coverage: &BackupCoverage,
        metadata: BackupMetadata,
    ) -> Result<BackupManifest, BackupSetError> {
        let dir = &self.dir;
        self.reconcile_pieces(snapshots)?;
        let mut nodes = Vec::new();
        for (node, CopiedSnapshot { files, copied_bytes, reused_bytes, .. }) in snapshots {
            let list = serde_json::to_string_pretty(files).expect("plain data");
            write(&dir.join(node).join(FILE_LIST), list.clone())?;
            sync_dir(&dir.join(node))?;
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
        write(&dir.join(VIEW), text.clone())?;
        let manifest = BackupManifest {
            format: FORMAT.number(snapshots.values().map(|it| it.min_protocol).max().unwrap_or(0)),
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
        self.check_claim()?;
        if dir.storage.is_remote() {
            write(&dir.join(MANIFEST), with_checksum(&document))?;
        } else {
            let temporary = dir.join(format!("{MANIFEST}.new"));
            write(&temporary, with_checksum(&document))?;
            sync_dir(dir)?;
            fs::rename(temporary.path, dir.path.join(MANIFEST)).map_err(write_error(dir))?;
        }
        // The manifest decides, so credentials that may not delete objects suffice.
        drop(dir.join(INCOMPLETE).remove());
        sync_dir(dir)?;
        Ok(manifest)
    }
}

impl BackupSink for BackupSetWriter {
    fn candidates(&self, node: NodeId) -> Vec<BackupPiece> {
        let stored = |backup: &BackupLocation| pieces_in(&backup.join(node)).unwrap_or_default();
        let previous = self.previous.iter().flat_map(|previous| {
            if previous.storage.is_remote() {
                references_to(previous, node).unwrap_or_default()
            } else {
                stored(previous)
            }
        });
        stored(&self.dir).into_iter().chain(previous).collect()
    }

    async fn reuse(&self, node: NodeId, piece: &BackupPiece) -> Result<bool, BackupSetError> {
        let dir = self.dir.clone();
        let previous = self.previous.clone();
        let piece = piece.clone();
        let is_damaged = self.is_previous_damaged.clone();
        let reuse = move || {
            let own = piece.location(&dir, node);
            let is_intact = piece.read(&dir, node).is_ok();
            if dir.storage.is_remote() {
                is_damaged.fetch_or(!is_intact && piece.stored_in.is_some(), Relaxed);
                return Ok(is_intact);
            }
            // An interrupted backup may have written the piece without syncing it.
            // After a failed sync, the next attempt would verify only the page cache.
            let sync = || {
                let synced = File::open(&own.path).and_then(|file| file.sync_all());
                synced.inspect_err(|_| drop(own.remove()))
            };
            if is_intact {
                return sync().map(|()| true).map_err(write_error(&own));
            }
            let Some(previous) = previous else { return Ok(false) };
            let Ok(bytes) = piece.read(&previous, node) else {
                is_damaged.fetch_or(piece.location(&previous, node).path.exists(), Relaxed);
                return Ok(false);
            };
            create_dir(&dir.join(node).path).map_err(write_error(&dir.join(node)))?;
            drop(own.remove());
            // A link to a symbolic link would depend on the target.
            let source = fs::canonicalize(piece.location(&previous, node).path);
            match source.and_then(|source| fs::hard_link(source, &own.path)).and_then(|()| sync()) {
                Ok(()) => Ok(true),
                Err(_) => write(&own, bytes).map(|()| true),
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
        let file = piece.location(&self.dir, node);
        spawn_blocking(move || write(&file, bytes)).await.expect("writing does not panic")
    }
}

/// Checks that a new backup in `dir` can reuse the pieces of `previous`.
fn check_previous(dir: &BackupLocation, previous: &BackupLocation) -> Result<(), BackupSetError> {
    if dir.storage.is_remote() || previous.storage.is_remote() {
        // The first two components are the scheme and the bucket.
        if dir.path.parent() != previous.path.parent() || dir.path.components().count() <= 2 {
            let dir = dir.path.clone();
            let previous = previous.path.clone();
            return Err(BackupSetError::NotSibling { dir, previous });
        }
        return BackupSet::open(previous.clone()).map(drop);
    }
    [MANIFEST, INCOMPLETE]
        .iter()
        .any(|name| previous.path.join(name).exists())
        .ok_or_else(|| BackupSetError::Incomplete { dir: previous.path.clone() })
}

/// Fails unless the directory is missing or empty, or holds an incomplete backup.
fn check_unused(dir: &BackupLocation) -> Result<(), BackupSetError> {
    let names = dir.list().map_err(io_error(dir))?;
    let has = |wanted| names.iter().any(|name| name == wanted);
    let is_unused = names.is_empty() || (has(INCOMPLETE) && !has(MANIFEST));
    is_unused.ok_or_else(|| BackupSetError::NotEmpty { dir: dir.path.clone() })
}

/// Creates and locks the `incomplete` file of a local directory.
fn lock(dir: &BackupLocation) -> Result<File, BackupSetError> {
    create_dir(&dir.path).map_err(io_error(dir))?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let lock = options.open(dir.path.join(INCOMPLETE)).map_err(io_error(dir))?;
    // A file system without locks is used without one.
    match lock.try_lock() {
        Err(TryLockError::WouldBlock) => Err(BackupSetError::InUse { dir: dir.path.clone() }),
        Ok(()) | Err(TryLockError::Error(_)) => Ok(lock),
    }
}

/// Returns the backup ID in the `incomplete` file, if there is one.
fn claimed_by(dir: &BackupLocation) -> Result<Option<u128>, BackupSetError> {
    match dir.join(INCOMPLETE).read_text(ID_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::Other => Err(io_error(dir)(error)),
        id => Ok(id.ok().and_then(|id| u128::from_str_radix(&id, 16).ok())),
    }
}

/// Returns references to the pieces of a node in a backup, for use by its siblings.
fn references_to(backup: &BackupLocation, node: NodeId) -> Option<Vec<BackupPiece>> {
    let name = backup.path.file_name()?.to_str()?;
    let files = BackupSet::open(backup.clone()).ok()?.files(node).ok()?;
    let refer = |mut piece: BackupPiece| {
        piece.stored_in.get_or_insert_with(|| name.into());
        piece
    };
    Some(files.into_iter().flat_map(|file| file.pieces).map(refer).collect())
}

/// Lists the nodes that have a directory in a backup, each with the pieces that are stored there.
///
/// # Errors
/// A directory cannot be listed.
pub fn node_dirs(backup: &BackupLocation) -> io::Result<Vec<(NodeId, Vec<BackupPiece>)>> {
    let nodes = backup.list()?.into_iter().filter_map(|name| name.parse::<NodeId>().ok());
    nodes.map(|node| Ok((node, pieces_in(&backup.join(node))?))).collect()
}

fn pieces_in(dir: &BackupLocation) -> io::Result<Vec<BackupPiece>> {
    Ok(dir.list()?.iter().filter_map(|name| name.parse().ok()).collect())
}

fn write(file: &BackupLocation, bytes: impl Into<Vec<u8>>) -> Result<(), BackupSetError> {
    file.storage.write(&file.path, bytes.into()).map_err(write_error(file))
}

fn sync_dir(dir: &BackupLocation) -> Result<(), BackupSetError> {
    if dir.storage.is_remote() {
        return Ok(());
    }
    volume::sync_dir(&dir.path).map_err(write_error(dir))
}

fn write_error(file: &BackupLocation) -> impl FnOnce(io::Error) -> BackupSetError + use<> {
    let path = file.path.clone();
    |source| BackupSetError::Write { path, source }
}

/// Returns a function that attributes an I/O error to a file or directory.
pub fn io_error(file: &BackupLocation) -> impl FnOnce(io::Error) -> BackupSetError + use<> {
    let path = file.path.clone();
    |source| BackupSetError::Io { path, source }
}
