//! The grants and revocations of a restored node.
//!
//! A backup holds the access state from the time it was taken. A restore merges all later changes
//! that are still available into it. If these may be incomplete, the result is
//! [suspended](AccessControl::is_suspended) until an operator confirms it.

use std::{
    fs,
    time::{Duration, UNIX_EPOCH},
};

use atoll_node::storage::{
    Keyspace, Store as _, StoreError, checkpoint, commit::CommitQueue, directory::DataDirectory,
    engine::EngineStore, rows,
};
use atoll_node_process::{config::NodeConfig, stored_access};
use atoll_wire::AccessControl;

use crate::set::BackupSet;

/// The access state in a data directory that a restore is about to replace.
pub struct ReplacedAccess {
    /// The grants and revocations in the directory.
    pub access: AccessControl,
    /// True if the node has used this same directory since before the backup. A directory that was
    /// emptied, copied or restored since then may lack later removals.
    pub is_continuous: bool,
}

/// Reads the access state of a stopped node. Returns `None` if there is no readable data.
pub fn read_replaced(set: &BackupSet, config: &NodeConfig) -> Option<ReplacedAccess> {
    if !DataDirectory::is_in_use(&config.data) {
        return None;
    }
    let manifest = set.manifest();
    let directory = DataDirectory::open(&config.data, manifest.cluster, config.node, false).ok()?;
    // Only a real opening can correct a flipped bit in the WAL.
    let path = directory.store();
    let store = checkpoint::inspect(&path).or_else(|_| EngineStore::open(&path)).ok()?;
    let access = read_access(&store)?;
    // The identity file is rewritten whenever the node starts from another directory.
    let modified = fs::metadata(config.data.join("identity")).and_then(|file| file.modified());
    let is_continuous = directory.copied_from().is_none()
        && store.lost().is_none()
        && modified.is_ok_and(|at| at <= UNIX_EPOCH + Duration::from_millis(manifest.taken_ms));
    Some(ReplacedAccess { access, is_continuous })
}

/// Returns the access state in the first readable store of a backup. Returns the default state
/// if there is none, for example because only the manifest was copied to this host.
pub fn in_backup(set: &BackupSet) -> AccessControl {
    set.view()
        .member_ids()
        .find_map(|node| read_access(&set.open_store(node).ok()?))
        .unwrap_or_default()
}

fn read_access(store: &EngineStore) -> Option<AccessControl> {
    stored_access::decode(store.read(Keyspace::Meta, rows::ACCESS).ok()?).ok()
}

/// Joins `later` into the access state on a disk, and returns the result.
pub(crate) async fn merge(
    disk: &CommitQueue,
    later: &AccessControl,
) -> Result<AccessControl, StoreError> {
    let mut access = stored_access::read(disk)?;
    access.forget_confirmations();
    access.join(later);
    stored_access::write(disk, &access).await?;
    Ok(access)
}
