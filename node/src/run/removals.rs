//! The node's [removal record](atoll_transport::removal_record), stored next to its private key.
//!
//! It preserves revocations when the data directory is rolled back and no peer can report them. If
//! the key's directory is read-only, the node runs without a record.

use std::path::PathBuf;

use atoll_transport::{Handler as _, removal_record};

use crate::{config::NodeConfig, node::Node, storage::StoreError};

/// Applies the record to a node that is not serving yet, and spawns the task that updates it.
pub(super) async fn apply_and_follow(node: &Node, config: &NodeConfig) -> Result<(), StoreError> {
    let dir = removal_record::parent_dir(&config.key);
    let path: PathBuf = removal_record::path(dir, node.view().cluster());
    match removal_record::load(&path) {
        Ok(Some(recorded)) => node.apply_removals(&recorded).await?,
        Ok(None) => {}
        Err(error) => {
            tracing::warn!(%error, "cannot read the removal record; using only the revocations in the store")
        }
    }
    let mut changes = node.access();
    tokio::spawn(async move {
        loop {
            let (path, access) = (path.clone(), changes.borrow_and_update().clone());
            let update = move || removal_record::update(&path, &access);
            if let Ok(Err(error)) = tokio::task::spawn_blocking(update).await {
                tracing::warn!(%error, "cannot update the removal record; revocations are stored \
                                        only in the data directory");
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    });
    Ok(())
}
