//! The files of the bootstrap protocol in the data directory.
//!
//! ```text
//! DATA/bootstrap    a candidate's promise, the cluster that it has heard from, and its ID
//! DATA/superseded   the older cluster for which this node has stopped
//! ```
//!
//! Each holds a postcard value followed by its BLAKE3 hash, and is replaced atomically.

use std::{fs, path::Path};

use atoll_node::{
    membership::bootstrap::{Contact, Proposal, Ticket},
    storage::{
        Keyspace,
        directory::{BOOTSTRAP_STATE, DataDirectory, DirectoryError, SUPERSEDED_MARKER},
        engine::EngineStore,
        scan_rows,
    },
};
use atoll_ring::NodeId;
use atoll_transport::{small_file, volume};
use atoll_wire::to_postcard;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::ClusterConflict;
use crate::run::NodeRunError;

/// The part of a candidate's state that survives a restart.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Stored {
    pub(super) promise: Option<(Ticket, Proposal)>,
    pub(super) known: Option<Contact>,
    /// The ID that the cluster has assigned. Without it, a host that crashed before its first start
    /// and returned at another address would register a second time.
    pub(super) node: Option<NodeId>,
}

impl Stored {
    pub(super) fn load(data: &Path) -> Result<Stored, DirectoryError> {
        Ok(read(&data.join(BOOTSTRAP_STATE))?.unwrap_or_default())
    }

    pub(super) fn save(&self, data: &Path) -> Result<(), DirectoryError> {
        write(data, BOOTSTRAP_STATE, self)
    }
}

/// Records that the node must not serve again, because an older cluster expects a member here.
pub(super) fn mark_superseded(data: &Path, older: &Contact) -> Result<(), DirectoryError> {
    write(data, SUPERSEDED_MARKER, older)
}

/// Turns a superseded node into a candidate for the older cluster, unless it holds client data. Its
/// store is moved aside. The caller must hold the directory's lock.
pub(super) fn leave_if_superseded(data: &Path) -> Result<(), NodeRunError> {
    let marker = data.join(SUPERSEDED_MARKER);
    let Some(older) = read::<Contact>(&marker)? else { return Ok(()) };
    if DataDirectory::is_in_use(data) && holds_client_data(data)? {
        let Contact { cluster, address } = older;
        return Err(ClusterConflict { older: cluster, address, marker }.into());
    }
    tracing::warn!(cluster = %older.cluster, "leaving an empty cluster to rejoin the older one");
    Stored { promise: None, known: Some(older), node: None }.save(data)?;
    DataDirectory::disown(data)?;
    Ok(fs::remove_file(&marker)
        .and_then(|()| volume::sync_dir(data))
        .map_err(|source| DirectoryError::Io { path: marker, source })?)
}

fn holds_client_data(data: &Path) -> Result<bool, NodeRunError> {
    let path = data.join("store");
    let store = EngineStore::open(&path)
        .map_err(|source| NodeRunError::Engine { store: path.clone(), source })?;
    // Unreadable rows count as data.
    let is_empty = |space| scan_rows(&store, space, &[], None, 1).is_ok_and(|rows| rows.is_empty());
    Ok(![Keyspace::Data, Keyspace::Hints, Keyspace::Quarantine].into_iter().all(is_empty))
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, DirectoryError> {
    small_file::read_hashed(path, |encoded| postcard::from_bytes(encoded).ok(), "delete it")
        .map_err(|source| DirectoryError::Io { path: path.into(), source })
}

fn write(data: &Path, name: &str, value: &impl Serialize) -> Result<(), DirectoryError> {
    let bytes = to_postcard(value);
    let path = data.join(name);
    let temporary = data.join(BOOTSTRAP_STATE).with_extension("new");
    small_file::write_hashed(&path, &temporary, &bytes)
        .map_err(|source| DirectoryError::Io { path, source })
}
