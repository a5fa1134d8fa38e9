//! Recreates a node's data directory from a backup.
//!
//! A restored node has lost everything that it did after the backup, but its peers have not. Under
//! its old incarnation, it would reuse dots and vote twice. A restore therefore copies the
//! store's files, removes the rows of that incarnation, and marks the store as having lost data.
//! On its next start, the node takes a new incarnation, and its responses do not count until it has
//! been compared with the other owners.
//!
//! **One node** is restored into a running cluster ([`RestoreScope::OneNode`]). The other nodes
//! send it the ring and the data that it missed.
//!
//! **All nodes** are restored ([`RestoreScope::Cluster`]). No node can supply the ring, and the
//! nodes do not communicate during the restore, so each computes the same result: the newest view
//! in the backup, with the addresses from the nodes' own `view.json`, and one founder, which is the
//! first voter included in the backup. The founder continues the membership log alone, as after
//! `atoll cluster recover`. The others start without a log, and the founder adds new voters.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_node::{
    membership::raft::{RecoverError, SingleVoterLog, single_voter_log},
    storage::{
        Keyspace, RowWrite, Store as _, StoreError,
        commit::CommitQueue,
        directory::{DataDirectory, DirectoryError, lock, raise_open_file_limit, set_aside_within},
        engine::EngineStore,
        meta, rows, scan_rows,
    },
};
use atoll_node_process::config::NodeConfig;
use atoll_ring::{Address, ClusterId, Epoch, NodeId, View};
use atoll_transport::{
    small_file::{self, VIEW_BYTES_MAX},
    volume,
};
use atoll_wire::AccessControl;

use crate::{
    file::BackupFileError,
    min_revision::{self, RaisedMinRevision},
    restore_access,
    set::BackupSet,
};

/// The set of nodes being restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreScope {
    /// Only this node, while the others keep running.
    OneNode,
    /// All nodes, from the same backup.
    Cluster,
}

/// The result of a successful restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreResult {
    /// The grants and revocations that the node starts with.
    pub access: AccessControl,
    /// The number of bytes copied from the backup.
    pub bytes: u64,
    /// The epoch of its view.
    pub epoch: Epoch,
    /// The new minimum revision, if the entire cluster is restored.
    pub min_revision: Option<RaisedMinRevision>,
}

/// The reason why a restore failed. The data directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup belongs to another cluster.
    #[error(
        "the backup is from cluster {backup}, but {node} belongs to cluster {configured} according \
         to {}", view.display()
    )]
    OtherCluster {
        /// The cluster of the backup.
        backup: ClusterId,
        /// The cluster of the node.
        configured: ClusterId,
        /// The node.
        node: NodeId,
        /// The path of the node's view or cluster secret.
        view: PathBuf,
    },
    /// The backup does not include the node.
    #[error("the backup does not include {node}; it includes {}", included.join(", "))]
    NotInBackup {
        /// The node.
        node: NodeId,
        /// The nodes that it includes.
        included: Vec<String>,
    },
    /// The node is not in the backup's ring, or has a different address there.
    #[error("{node} listens on {listen}, but {}", match ring_address {
        Some(address) => format!("the other nodes expect it at {address}"),
        None => "it is not in the backup's ring".into(),
    })]
    Address {
        /// The node.
        node: NodeId,
        /// The advertised address in its configuration.
        listen: Address,
        /// Its address in the ring.
        ring_address: Option<Address>,
    },
    /// The data directory is not empty.
    #[error("{} already contains data; nothing was written", data.display())]
    DataExists {
        /// The data directory.
        data: PathBuf,
    },
    /// The node's initial view cannot be read.
    #[error("cannot read {}: {reason}", path.display())]
    View {
        /// The path of the view.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The node's files in the backup cannot be read.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// The record of an earlier restore cannot be read.
    #[error("cannot read the minimum revision of an earlier restore from {}: {reason}", path.display())]
    MinRevisionRecord {
        /// The record file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The cluster secret cannot be read.
    #[error(transparent)]
    Config(#[from] atoll_node_process::config::ConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The membership log cannot be recovered.
    #[error(transparent)]
    Ring(#[from] RecoverError),
    /// The files of the new store cannot be written.
    #[error("cannot write to {}: {source}", path.display())]
    Write {
        /// The directory of the store.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The new store cannot be written.
    #[error(transparent)]
    Storage(#[from] StoreError),
    /// Another system error, such as a failure to spawn a thread.
    #[error("system error during the restore: {0}")]
    System(#[from] io::Error),
}

/// A validated restore that has not yet written anything.
pub struct RestorePlan<'a> {
    set: &'a BackupSet,
    config: &'a NodeConfig,
    scope: RestoreScope,
    /// The backup's view, with current addresses.
    view: View,
    /// The revision or log offset above which a whole-cluster restore continues.
    pub highest_revision: u64,
    /// Changes of access since the backup, which are joined into it. See [`restore_access`].
    pub later_access: AccessControl,
}

impl<'a> RestorePlan<'a> {
    /// Checks that this node can be restored from this backup.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn new(
        set: &'a BackupSet,
        config: &'a NodeConfig,
        scope: RestoreScope,
    ) -> Result<RestorePlan<'a>, RestoreError> {
        let node = config.node;
        let listen = config.advertise.clone();
        let read = |path: &PathBuf| {
            read_view(path).map_err(|reason| RestoreError::View { path: path.clone(), reason })
        };
        let configured = config.view.as_ref().map(read).transpose()?;
        let expected = match &configured {
            Some(view) => view.cluster(),
            None => ClusterId::for_secret(&config.read_secret()?.0),
        };
        let backup = set.manifest().cluster;
        if !expected.matches(backup) {
            let view = config.view.clone().unwrap_or_else(|| config.secret.clone());
            return Err(RestoreError::OtherCluster { backup, configured: expected, node, view });
        }
        if set.node(node).is_none() {
            let included = set.manifest().nodes.iter().map(|entry| entry.node.clone()).collect();
            return Err(RestoreError::NotInBackup { node, included });
        }
        // This also applies to a single-node restore, because an address change affects all nodes.
        // If the address changed after the node's configuration was written, the backup has the
        // right one.
        let view = match configured.filter(|view| view.epoch() >= set.view().epoch()) {
            Some(configured) => set.view().with_addresses(|member| {
                configured.member(member).map(|member| member.address.clone())
            }),
            None => set.view().clone(),
        };
        let ring_address = view.member(node).map(|member| member.address.clone());
        // A node that is restored alone gets the current view from the others when it starts.
        let is_elsewhere = ring_address.as_ref() != Some(&listen)
            && !config.is_advertise_guessed
            && config.view.is_some();
        if ring_address.is_none() || (is_elsewhere && scope == RestoreScope::Cluster) {
            return Err(RestoreError::Address { node, listen, ring_address });
        }
        Ok(RestorePlan {
            set,
            config,
            scope,
            view,
            highest_revision: 0,
            later_access: AccessControl::default(),
        })
    }

    /// Returns the node's view, before the changes for a full-cluster restore.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Creates the data directory, and reports the number of bytes copied so far. On
    /// failure, the written data is removed.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub async fn run(self, on_progress: impl FnMut(u64)) -> Result<RestoreResult, RestoreError> {
        let RestorePlan { set, config, .. } = &self;
        let cluster = set.manifest().cluster;
        DataDirectory::check_format(&config.data)?;
        if contains_data(&config.data) {
            return Err(RestoreError::DataExists { data: config.data.clone() });
        }
        let directory = DataDirectory::open(&config.data, cluster, config.node, true)?;
        if !directory.is_new() {
            // Another process initialized it first.
            return Err(RestoreError::DataExists { data: config.data.clone() });
        }
        let restored = self.fill(&directory, on_progress).await;
        if restored.is_err() {
            // The store has no identity and cannot be started, but it uses disk space.
            let _ = fs::remove_dir_all(directory.store());
            return restored;
        }
        directory.commit_identity()?;
        restored
    }

    async fn fill(
        &self,
        directory: &DataDirectory,
        on_progress: impl FnMut(u64),
    ) -> Result<RestoreResult, RestoreError> {
        let RestorePlan { set, config, scope, view, .. } = self;
        let bytes = copy_files(set, config.node, &directory.store(), on_progress)?;
        raise_open_file_limit();
        let store = EngineStore::open_for(config.node, &directory.store())?;
        if let Some(damage) = store.damage().pop() {
            return Err(set.store_error(config.node)(StoreError(damage.cause)).into());
        }
        store.restore_redundancy();
        // Bypass the commit queue, so that the new incarnation's first commit follows these writes.
        store.apply(&removals(&store)?)?;
        store.sync()?;

        let (disk, writer) = CommitQueue::on_thread(Arc::new(store), Some(directory.mark()?))?;
        directory.raise_format(atoll_node::read_min_protocol(&disk)?)?;
        let (epoch, min_revision) = match scope {
            RestoreScope::OneNode => (store_view(&disk, view, &[]).await, None),
            RestoreScope::Cluster => (
                self.restart_membership(&disk).await,
                Some(min_revision::raise(set, config, self.highest_revision, &disk).await),
            ),
        };
        let access = restore_access::merge(&disk, &self.later_access).await;
        let reason = format!("restored from the backup of {}", set.manifest().taken);
        let lost = meta::write(rows::LOST, reason.as_bytes());
        let marked = disk.write_durably(vec![lost]).await;
        disk.close();
        tokio::task::spawn_blocking(move || writer.join()).await.ok();
        marked?;
        Ok(RestoreResult {
            bytes,
            epoch: epoch?,
            access: access?,
            min_revision: min_revision.transpose()?,
        })
    }

    /// Rebuilds the membership state of a cluster in which every node is restored.
    async fn restart_membership(&self, disk: &CommitQueue) -> Result<Epoch, RestoreError> {
        let founder = founder(self.set, &self.view);
        let at_ms = self.set.manifest().taken_ms;
        let SingleVoterLog { view, history, writes } =
            single_voter_log(disk, &self.view, founder, at_ms)?;
        if founder == self.config.node {
            disk.write_durably(writes).await?;
        }
        store_view(disk, &view, &history).await
    }
}

/// Returns the node that continues the membership log: the first voter in the backup, or else the
/// first member.
fn founder(set: &BackupSet, view: &View) -> NodeId {
    let members = view.member_ids();
    let mut candidates = view.voters().iter().copied().chain(members);
    candidates.find(|node| set.node(*node).is_some()).expect("the restored node is in the backup")
}

/// Stores a view and the log entries that led to it.
async fn store_view(
    disk: &CommitQueue,
    view: &View,
    history: &[atoll_ring::MembershipEntry],
) -> Result<Epoch, RestoreError> {
    let mut writes = vec![meta::write_value(rows::VIEW, view)];
    for entry in history {
        writes.push(meta::write_value(rows::history_entry(entry.epoch), entry));
    }
    disk.write_durably(writes).await?;
    Ok(view.epoch())
}

/// Assembles a node's files from their verified pieces in the directory `store`. Returns the number
/// of bytes.
fn copy_files(
    set: &BackupSet,
    node: NodeId,
    store: &Path,
    mut on_progress: impl FnMut(u64),
) -> Result<u64, RestoreError> {
    let write_error = |source| RestoreError::Write { path: store.into(), source };
    volume::create_dir(store, volume::PRIVATE).map_err(write_error)?;
    let mut copied = 0;
    for file in set.files(node)? {
        let copy =
            File::options().write(true).create_new(true).mode(0o600).open(store.join(&file.name));
        let mut copy = copy.map_err(write_error)?;
        for piece in &file.pieces {
            copy.write_all(&piece.read(set.dir(), node)?).map_err(write_error)?;
            copied += u64::from(piece.bytes);
            on_progress(copied);
        }
        copy.sync_all().map_err(write_error)?;
    }
    volume::sync_dir(store).map_err(write_error)?;
    Ok(copied)
}

/// Returns the writes that remove the metadata of the former incarnation, and the mirror, which the
/// next opening rebuilds from the rest.
fn removals(store: &EngineStore) -> Result<Vec<RowWrite>, StoreError> {
    let mut writes = Vec::new();
    for space in [Keyspace::Meta, Keyspace::Mirror] {
        for (row, _) in scan_rows(store, space, b"", None, usize::MAX)? {
            if space == Keyspace::Mirror || !rows::belongs_in_backup(&row) {
                writes.push(RowWrite { space, row, value: None });
            }
        }
    }
    Ok(writes)
}

/// Renames a nonempty data directory to get it out of the way, and returns its new path. If the
/// directory is a mount point or a link to a volume, moves its contents into a subdirectory
/// instead.
///
/// # Errors
/// Fails if a node is using it, or if its contents cannot be moved.
pub fn set_aside(data: &Path) -> Result<Option<PathBuf>, RestoreError> {
    if volume::entries(data).unwrap_or_default().is_empty() {
        return Ok(None);
    }
    let in_use = || DirectoryError::InUse { path: data.into() };
    let _lock = lock(data)?.ok_or_else(in_use)?;
    let name = |number: u32| {
        let mut name = data.as_os_str().to_owned();
        name.push(format!(".aside-{number}"));
        PathBuf::from(name)
    };
    let free =
        (1..).map(name).find(|path| !path.exists()).expect("an unbounded range has a free number");
    let is_renamed = !data.is_symlink() && fs::rename(data, &free).is_ok();
    Ok(Some(if is_renamed { free } else { set_aside_within(data)? }))
}

/// Returns true if a node of any version has, or may have, served from this directory.
#[must_use]
pub fn contains_data(data: &Path) -> bool {
    DataDirectory::has_served(data) || DataDirectory::check_format(data).is_err()
}

fn read_view(path: &Path) -> Result<View, String> {
    let text = small_file::read_text(path, VIEW_BYTES_MAX).map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(small_file::truncate_message)
}
