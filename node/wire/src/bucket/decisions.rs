//! Decision buckets, which hold the outcomes of transactions across buckets.
//!
//! A drop needs no quorum, so an anchor in a user's bucket could vanish while other buckets still
//! hold intents. Such a transaction is therefore anchored in the decision bucket of all the
//! datacenters that store any of its buckets. That bucket is strong, is stored on every owner in
//! these datacenters, cannot be altered or dropped, and is hidden from clients.
//!
//! Its ID contains its datacenters, so a node can define it when it first needs it.

use atoll_ring::{DatacenterSet, View};
use bytes::Bytes;

use super::{BucketId, Definition};
use crate::RESERVED_KEY_PREFIX;

/// The name of every decision bucket. Users cannot create a bucket with a `*` in its name.
pub(super) const NAME: &str = "*decisions";

/// The bytes that follow the datacenters in the ID. They must not resemble the flags of a layout.
const ID_SUFFIX: [u8; 12] = *b"decisions\0\0\0";

/// The prefix of a [`catalog_key`] after [`RESERVED_KEY_PREFIX`].
const CATALOG_PREFIX: &[u8] = b"catalog/";

/// The number of anchors in a decision bucket.
const ANCHORS: u128 = 4096;

impl BucketId {
    /// Returns the ID of the decision bucket that is stored in these datacenters.
    pub fn for_decisions(datacenters: DatacenterSet) -> BucketId {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&datacenters.0.to_be_bytes());
        id[4..].copy_from_slice(&ID_SUFFIX);
        BucketId(id)
    }

    /// Returns the datacenters of a decision bucket, or `None` for any other bucket.
    pub fn decision_datacenters(self) -> Option<DatacenterSet> {
        let (datacenters, suffix) = self.0.split_first_chunk()?;
        (suffix == ID_SUFFIX).then(|| DatacenterSet(u32::from_be_bytes(*datacenters)))
    }

    /// Returns true for a decision bucket.
    pub fn holds_decisions(self) -> bool {
        self.decision_datacenters().is_some()
    }
}

/// Returns the datacenters that store any part of a bucket in this view.
pub fn datacenters_of(view: &View, bucket: &Definition) -> DatacenterSet {
    view.replication(bucket.on_ring()).wider().datacenters
}

/// Returns the decision bucket for a transaction across these buckets.
pub fn bucket_for<'a>(view: &View, buckets: impl Iterator<Item = &'a Definition>) -> BucketId {
    let datacenters = buckets.map(|bucket| datacenters_of(view, bucket));
    BucketId::for_decisions(datacenters.fold(DatacenterSet::EMPTY, DatacenterSet::union))
}

/// Returns false if `anchor_bucket` is a decision bucket that lacks one of these datacenters. The
/// loss of the other datacenters would then destroy decisions that are still needed there.
pub fn covers(anchor_bucket: BucketId, datacenters: DatacenterSet) -> bool {
    anchor_bucket.decision_datacenters().is_none_or(|stored| stored.union(datacenters) == stored)
}

/// Returns the key in the decision bucket at which the attempt with this operation ID is decided.
pub fn anchor_key(operation: u128) -> Bytes {
    [RESERVED_KEY_PREFIX, format!("decisions/{}", operation % ANCHORS).as_bytes()].concat().into()
}

/// Returns the decision bucket in which the changes of buckets are ordered.
pub fn catalog_bucket() -> BucketId {
    BucketId::for_decisions(DatacenterSet::ALL)
}

/// Returns the key in the [`catalog_bucket`] that orders the changes of a bucket name.
pub fn catalog_key(name: &str) -> Bytes {
    [RESERVED_KEY_PREFIX, CATALOG_PREFIX, name.as_bytes()].concat().into()
}

/// Returns true for the [`catalog_key`] of any name.
pub fn is_catalog_key(key: &[u8]) -> bool {
    key.strip_prefix(RESERVED_KEY_PREFIX).is_some_and(|rest| rest.starts_with(CATALOG_PREFIX))
}
