//! The questions about a key that the view and its bucket's definition answer together.

use atoll_antientropy::{CrdtState, Kind};
use atoll_ring::{NodeId, Partition, PartitionOwners};
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure, Role, Shard, limits::RECORD_KEY_BYTES_MAX,
};
use bytes::Bytes;

use super::BucketCatalog;
use crate::{
    catalog::fence,
    cluster::Cluster,
    mutation::{self, Mutation},
    storage::rows,
};

impl BucketCatalog {
    /// Returns the owners of a bucket's keys in a partition, according to the current view.
    pub(crate) fn owners_of(&self, partition: Partition, bucket: BucketId) -> PartitionOwners {
        let bucket = self.on_ring(bucket);
        self.cluster.with_view(|view| view.bucket_owners(partition, bucket))
    }

    /// Returns the kind of a bucket, or `None` if the bucket is unknown.
    pub(crate) fn kind_of(&self, bucket: BucketId) -> Option<Kind> {
        self.entry(bucket).map(|entry| entry.definition.kind)
    }

    /// Decodes a state sent by another node. Returns `None` if it is malformed or does not match
    /// the bucket's kind.
    pub(crate) fn decode_state(&self, bucket: BucketId, state: &Bytes) -> Option<CrdtState> {
        let decoded = CrdtState::decode(state).ok()?;
        (Some(decoded.kind()) == self.kind_of(bucket)).then_some(decoded)
    }

    /// Decodes the state that a restore installs.
    pub(crate) fn decode_restored(
        &self,
        bucket: BucketId,
        state: &Bytes,
    ) -> Result<CrdtState, Failure> {
        let detail = "the restored record is not valid for this bucket";
        self.decode_state(bucket, state)
            .ok_or_else(|| Failure::refused(ErrorCode::Malformed, detail))
    }

    /// Returns true if this node knows the bucket and its view is recent enough for the request.
    pub(crate) fn can_serve_now(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        !self.is_unknown(envelope.bucket) && !self.is_behind(envelope, owner, key)
    }

    /// Returns true if the request was planned under a newer view that this node needs first. That
    /// is the case for strong keys, and when `owner` does not own the key in the local view. For
    /// other keys, an owner can serve reads and writes without the newest view.
    pub(crate) fn is_behind(&self, envelope: &Envelope, owner: NodeId, key: &[u8]) -> bool {
        let (view, bucket) = (self.cluster.view(), envelope.bucket);
        envelope.role == Role::Node && envelope.epoch > view.epoch() && {
            let partition = view.partition(bucket.token(key));
            self.is_strong(bucket) || !fence::node_stores_bucket(self, owner, partition, bucket)
        }
    }

    /// Like [`shard_of`], for all of a bucket's keys in a partition.
    pub(crate) fn shard_of(&self, partition: Partition, bucket: BucketId) -> Option<Shard> {
        let definition = &self.entry(bucket)?.definition;
        let (mut bucket, kind) = (bucket.on_ring(definition), definition.kind);
        if mutation::is_on(Mutation::SharedShard) {
            bucket = self.cluster.view().replication(bucket).to.into();
        }
        Some(self.cluster.with_view(|view| Shard::new(view, partition, bucket, kind)))
    }
}

/// Returns the partition and the row key of a key.
pub(crate) fn row_of(cluster: &Cluster, bucket: BucketId, key: &[u8]) -> (Partition, Bytes) {
    let token = bucket.token(key);
    let partition = cluster.view().partition(token);
    (partition, rows::data(partition, bucket, key))
}

/// Returns true if a row key that a peer has sent names a valid key of the partition.
pub(crate) fn is_valid_row(cluster: &Cluster, partition: Partition, row: &Bytes) -> bool {
    rows::bucket_and_key(row).is_some_and(|(bucket, key)| {
        (1..=RECORD_KEY_BYTES_MAX).contains(&key.len())
            && row_of(cluster, bucket, &key) == (partition, row.clone())
    })
}
