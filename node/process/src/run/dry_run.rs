//! Detects, before the store is changed, a data loss from which the node cannot recover.
//!
//! Opening a store is irreversible: the engine rewrites its manifest without the files that are
//! missing, and the node records the loss. If the node then refused to start, putting the files
//! back would no longer help. The same recovery therefore runs first with its writes in memory.

use std::sync::Arc;

use atoll_node::{
    membership::startup::describe_unrecoverable_loss,
    storage::{StoreError, checkpoint, commit::CommitQueue, directory::DataDirectory},
};
use atoll_ring::View;
use tracing::subscriber::{NoSubscriber, with_default};

use super::{NodeRunError, stored_view};

/// Fails if the store has lost data and the node knows of no other member. `initial_view` applies
/// if the store has no view. Other errors are left to the real opening, which reports them.
pub(super) fn check_recoverable(
    directory: &DataDirectory,
    initial_view: Option<&View>,
) -> Result<(), NodeRunError> {
    // The log must not report repairs that take place only in memory.
    with_default(NoSubscriber::new(), || find_loss(directory, initial_view)).map_or(Ok(()), Err)
}

fn find_loss(directory: &DataDirectory, initial_view: Option<&View>) -> Option<NodeRunError> {
    let path = directory.store();
    let has_peers = |view: &View| view.members().len() > 1;
    let store = Arc::new(checkpoint::inspect(&path).ok()?);
    // A node with peers does not need the next step, which scans all damaged key ranges.
    if stored_view(&*store).is_ok_and(|view| view.as_ref().is_some_and(has_peers)) {
        return None;
    }
    let disk = CommitQueue::without_writer(store.clone(), directory.mark().ok()).ok()?;
    let view = stored_view(disk.guard()).ok()?;
    let is_emptied = view.is_none() && directory.is_initialized();
    let loss = disk.lost().or(is_emptied.then_some("the store has lost its metadata"));
    match (view.as_ref().or(initial_view), loss) {
        (Some(view), _) if has_peers(view) => None,
        (Some(_), Some(loss)) => Some(NodeRunError::Isolated(describe_unrecoverable_loss(loss))),
        (None, Some(loss)) => {
            Some(NodeRunError::Engine { store: path, source: StoreError(loss.into()) })
        }
        (_, None) if store.missing_files().is_empty() => None,
        (_, None) => Some(NodeRunError::Isolated(format!(
            "{} lacks {}, and the cluster has no other node to recover the data from. Put back the \
             missing files or restore a backup. To start without their data, create empty files \
             with these names",
            path.display(),
            store.missing_files().join(", ")
        ))),
    }
}
