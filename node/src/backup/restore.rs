//! The data directory of a node, made anew from the rows in a backup.
//!
//! A restored node is not who it was. It has forgotten what it did since the backup, and others have not: if it went on
//! under its old incarnation, it would give out dots a second time, and a vote. So only rows that are true of any life are in
//! a backup, and the new store says that something is lost. The node's next start then takes a new incarnation, and its
//! answers do not count until it was compared with the other owners.
//!
//! **One node** comes back among others that live ([`Extent::OneNode`]). They tell it the ring, and bring it what it missed.
//!
//! **All nodes** come back ([`Extent::WholeCluster`]). Nobody is left who could tell them the ring, and they do not talk while
//! they are restored, so each works out the same: the newest view in the backup, each member at the address that the nodes'
//! own `view.json` says, and one founder, the first voter whose rows are in the backup. On the founder the membership log goes
//! on alone, as after `atoll cluster recover`; the others have none, and the founder takes new voters in.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_ring::{ClusterId, Epoch, NodeId, View};
use atoll_transport::small_file::{self, VIEW_BYTES_MAX};
use atoll_wire::{Access, Ack};
use bytes::Bytes;

use super::{
    file::FileError,
    restore_access,
    revision_floor::{self, RaisedFloor},
    set::{BackupSet, Row},
};
use crate::{
    config::NodeConfig,
    membership::raft::{Alone, CannotRecover, alone},
    storage::{
        Space, Store, StoreError, Write,
        commit::Disk,
        directory::{Directory, DirectoryError, lock},
        engine::EngineStore,
        meta, rows,
    },
};

/// Who is restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// This node; the others live.
    OneNode,
    /// All of them, each with the same backup.
    WholeCluster,
}

/// A node that can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The grants and revocations that it starts with.
    pub access: Access,
    /// Rows written.
    pub rows: u64,
    /// The epoch of its view.
    pub epoch: Epoch,
    /// The new revision floor, if the whole cluster is restored.
    pub revision_floor: Option<RaisedFloor>,
}

/// Why nothing was restored. The data directory is as it was.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The backup is of another cluster.
    #[error(
        "the backup is of cluster {backup}, and {node} belongs to cluster {configured}, as {} says", view.display()
    )]
    OtherCluster {
        /// Of which cluster the backup is.
        backup: ClusterId,
        /// To which the node belongs.
        configured: ClusterId,
        /// The node.
        node: NodeId,
        /// Its view.
        view: PathBuf,
    },
    /// The rows of the node are not in the backup.
    #[error("the backup holds nothing of {node}: it has {}", has.join(", "))]
    NotInBackup {
        /// The node.
        node: NodeId,
        /// Whose rows it has.
        has: Vec<String>,
    },
    /// The node was not in the ring, or elsewhere.
    #[error("{node} listens on {listen}, and {}", match found {
        Some(address) => format!("the others look for it at {address}"),
        None => "the ring of the backup does not have it".into(),
    })]
    Address {
        /// The node.
        node: NodeId,
        /// Where its settings say it listens.
        listen: SocketAddr,
        /// Where the others look for it.
        found: Option<SocketAddr>,
    },
    /// There is data already.
    #[error("{} holds data already; nothing was written", data.display())]
    HoldsData {
        /// The data directory.
        data: PathBuf,
    },
    /// The view that the node starts with.
    #[error("cannot read {}: {reason}", path.display())]
    View {
        /// Its file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The file with its rows.
    #[error(transparent)]
    File(#[from] FileError),
    /// The record of an earlier restore cannot be read.
    #[error("cannot read the revision floor of an earlier restore from {}: {reason}", path.display())]
    FloorRecord {
        /// The record file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The data directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The log of members.
    #[error(transparent)]
    Ring(#[from] CannotRecover),
    /// The new store.
    #[error(transparent)]
    Storage(#[from] StoreError),
    /// There is no thread to be had, or the like.
    #[error("the system refused: {0}")]
    System(#[from] io::Error),
}

/// A node and a backup that fit together. Nothing is written yet.
pub struct Restore<'a> {
    set: &'a BackupSet,
    config: &'a NodeConfig,
    extent: Extent,
    /// The backup's, with the addresses of now.
    view: View,
    highest_revision: u64,
    /// Changes of access since the backup.
    later_access: Access,
}

impl<'a> Restore<'a> {
    /// Looks whether this node can be restored from this backup.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn plan(
        set: &'a BackupSet,
        config: &'a NodeConfig,
        extent: Extent,
    ) -> Result<Restore<'a>, RestoreError> {
        Directory::check_format(&config.data)?;
        let (node, listen) = (config.node, config.listen);
        let path = config.view.clone();
        let configured =
            read_view(&path).map_err(|reason| RestoreError::View { path: path.clone(), reason })?;
        let backup = set.manifest().cluster;
        if configured.cluster() != backup {
            let (configured, view) = (configured.cluster(), path);
            return Err(RestoreError::OtherCluster { backup, configured, node, view });
        }
        if set.node(node).is_none() {
            let has = set.manifest().nodes.iter().map(|one| one.node.clone()).collect();
            return Err(RestoreError::NotInBackup { node, has });
        }
        // also when one node comes back: whoever has moved has moved for all. A node that was readdressed since its settings were
        // made is right in the backup
        let view = match configured.epoch() >= set.view().epoch() {
            true => set.view().at(|member| configured.member(member).map(|member| member.address)),
            false => set.view().clone(),
        };
        let found = view.member(node).map(|member| member.address);
        // one that comes back alone asks the others when it starts
        if found != Some(listen) && (extent == Extent::WholeCluster || found.is_none()) {
            return Err(RestoreError::Address { node, listen, found });
        }
        Ok(Restore {
            set,
            config,
            extent,
            view,
            highest_revision: 0,
            later_access: Access::default(),
        })
    }

    /// Makes a whole-cluster restore continue above this revision or log offset.
    #[must_use]
    pub fn above_revision(self, highest_revision: u64) -> Self {
        Restore { highest_revision, ..self }
    }

    /// Sets the access state to join into that of the backup. See [`restore_access`].
    #[must_use]
    pub fn with_access(self, later_access: Access) -> Self {
        Restore { later_access, ..self }
    }

    /// The ring as the node will know it, before anything is changed for a cluster that begins again.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Makes the data directory, and tells after each page how many rows there are. If that fails, what was written is removed.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub async fn run(self, hear: impl FnMut(u64)) -> Result<Restored, RestoreError> {
        let Restore { set, config, .. } = &self;
        let cluster = set.manifest().cluster;
        if holds_data(&config.data) {
            return Err(RestoreError::HoldsData { data: config.data.clone() });
        }
        let directory = Directory::open(&config.data, cluster, config.node, true)?;
        if !directory.is_new() {
            return Err(RestoreError::HoldsData { data: config.data.clone() }); // somebody else was faster
        }
        let restored = self.fill(&directory, hear).await;
        if restored.is_err() {
            // it has no identity yet, so nobody would start from it; but it takes room
            let _ = fs::remove_dir_all(directory.store());
            return restored;
        }
        directory.settle()?;
        restored
    }

    async fn fill(
        &self,
        directory: &Directory,
        mut hear: impl FnMut(u64),
    ) -> Result<Restored, RestoreError> {
        let Restore { set, config, extent, view, .. } = self;
        let store = EngineStore::open_for(config.node, &directory.store())?;
        let mut written = 0;
        let rows = set.read(config.node, |page| {
            written += page.len() as u64;
            let writes: Vec<Write> = page.into_iter().flat_map(writes_of).collect();
            // past the writer of commits: the first commit of the new life comes after these
            store.apply(&writes)?;
            hear(written);
            Ok::<(), RestoreError>(())
        })?;
        store.sync()?;
        let store: Arc<dyn Store> = Arc::new(store);
        let (disk, writer) = Disk::on_thread(store, Some(directory.mark()?))?;
        let epoch = match extent {
            Extent::OneNode => keep(&disk, view, &[]).await,
            Extent::WholeCluster => self.begin_again(&disk).await,
        };
        let revision_floor = match extent {
            Extent::OneNode => None,
            Extent::WholeCluster => {
                Some(revision_floor::raise(set, config, self.highest_revision, &disk).await)
            }
        };
        let access = restore_access::merge(&disk, &self.later_access).await;
        let why = format!("restored from the backup of {}", set.manifest().taken);
        let lost = meta::write(Bytes::from_static(rows::LOST), why.as_bytes());
        let noted = disk.write(vec![lost], Ack::Durable).done().await;
        disk.close();
        tokio::task::spawn_blocking(move || writer.join()).await.ok();
        noted?;
        Ok(Restored {
            rows,
            epoch: epoch?,
            access: access?,
            revision_floor: revision_floor.transpose()?,
        })
    }

    /// The ring of a cluster in which every node has lost what it did since the backup.
    async fn begin_again(&self, disk: &Disk) -> Result<Epoch, RestoreError> {
        let founder = founder(self.set, &self.view);
        let at_ms = self.set.manifest().taken_ms;
        let Alone { view, passed, writes } = alone(disk, &self.view, founder, at_ms)?;
        if founder == self.config.node {
            disk.write(writes, Ack::Durable).done().await?;
        }
        keep(disk, &view, &passed).await
    }
}

/// The node whose log goes on: the first voter whose rows are in the backup, else the first member.
fn founder(set: &BackupSet, view: &View) -> NodeId {
    let members = view.members().iter().map(|member| member.id);
    let mut candidates = view.voters().iter().copied().chain(members);
    candidates.find(|node| set.node(*node).is_some()).expect("the node that is restored is one")
}

/// Writes down a view, and the entries that led to it.
async fn keep(
    disk: &Disk,
    view: &View,
    passed: &[atoll_ring::Entry],
) -> Result<Epoch, RestoreError> {
    let bytes = |value: Result<Vec<u8>, postcard::Error>| value.expect("plain data");
    let mut writes =
        vec![meta::write(Bytes::from_static(rows::VIEW), &bytes(postcard::to_stdvec(view)))];
    for entry in passed {
        writes.push(meta::write(rows::passed(entry.epoch), &bytes(postcard::to_stdvec(entry))));
    }
    disk.write(writes, Ack::Durable).done().await?;
    Ok(view.epoch())
}

/// Returns the writes that restore a row. The digest of a data row is recomputed.
fn writes_of(Row { space, name, value, record }: Row) -> impl Iterator<Item = Write> {
    let record = record.filter(|_| space == Space::Data);
    let digest = record.map(|record| record.summary().write(&name));
    [Write { space, row: name, value: Some(value) }].into_iter().chain(digest)
}

/// Moves a data directory out of the way, if there is anything in it. Says where it is now.
///
/// # Errors
/// A node uses it, it has an unsupported format, or it cannot be moved.
pub fn set_aside(data: &Path) -> Result<Option<PathBuf>, RestoreError> {
    if fs::read_dir(data).map_or(true, |mut entries| entries.next().is_none()) {
        return Ok(None);
    }
    Directory::check_format(data)?;
    let in_use = || DirectoryError::InUse { path: data.into() };
    let _lock = lock(data)?.ok_or_else(in_use)?;
    let name = |number: u32| {
        let mut name = data.as_os_str().to_owned();
        name.push(format!(".aside-{number}"));
        PathBuf::from(name)
    };
    let free = (1..).map(name).find(|path| !path.exists()).expect("numbers do not end");
    fs::rename(data, &free)?;
    Ok(Some(free))
}

/// Whether somebody has served from this directory, or may have.
#[must_use]
pub fn holds_data(data: &Path) -> bool {
    let has_store = fs::read_dir(data.join("store")).is_ok_and(|mut files| files.next().is_some());
    data.join("identity").exists() || (has_store && !data.join("unsettled").exists())
}

fn read_view(path: &Path) -> Result<View, String> {
    let text = small_file::read_text(path, VIEW_BYTES_MAX).map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(small_file::in_short)
}
