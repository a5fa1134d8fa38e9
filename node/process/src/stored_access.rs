//! The grants and revocations on the disk of a stopped node.

use atoll_node::storage::{Keyspace, StoreError, commit::CommitQueue, meta, rows};
use atoll_wire::{AccessControl, AckLevel};
use bytes::Bytes;

/// Reads the access state of a stopped node.
pub fn read(disk: &CommitQueue) -> Result<AccessControl, StoreError> {
    decode(disk.get(Keyspace::Meta, &Bytes::from_static(rows::ACCESS))?)
}

/// Replaces the access state of a stopped node.
pub async fn write(disk: &CommitQueue, access: &AccessControl) -> Result<(), StoreError> {
    let write = meta::write(Bytes::from_static(rows::ACCESS), &access.encode());
    disk.write(vec![write], AckLevel::Durable).done().await
}

/// Decodes the row `rows::ACCESS`, which is absent until the first change.
pub fn decode(stored: Option<Bytes>) -> Result<AccessControl, StoreError> {
    let Some(stored) = stored else { return Ok(AccessControl::default()) };
    AccessControl::decode(&meta::open(rows::ACCESS, &stored)?)
        .map_err(|error| StoreError(format!("cannot read the stored grants: {error}")))
}
