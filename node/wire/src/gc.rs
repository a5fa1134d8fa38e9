//! Messages for tombstone garbage collection (GC) and for querying the residual records of deleted
//! data.

use std::collections::BTreeMap;

use atoll_antientropy::{GcWatermark, Kind};
use atoll_ring::{DatacenterSet, Partition, Replication, RingBucket, View};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    limits::{ROUND_PARTITIONS_MAX, SHARDS_MAX},
    list::{self, Reader, Writer},
};

/// The keys that share a GC watermark: those of one partition in buckets with the same N and
/// datacenters. They have the same owners, and need the same members for a GC round.
///
/// An altered bucket has a shard of its own. A round on other buckets does not compare all of its
/// owners, so their watermark could cover values that it has not yet replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shard {
    /// The partition.
    pub partition: Partition,
    /// The initial N of the buckets.
    pub copies: u8,
    /// The initial datacenters of the buckets.
    pub datacenters: DatacenterSet,
    /// True for the buckets whose tombstones cannot be collected while any member is down.
    pub needs_all_members: bool,
    /// The ID of the shard's only bucket, if that has been altered.
    pub altered: Option<[u8; 16]>,
}

impl Shard {
    /// Returns the shard of a partition's keys in a bucket of this kind.
    pub fn new(view: &View, partition: Partition, bucket: RingBucket, kind: Kind) -> Shard {
        let RingBucket { initial: Replication { n: copies, datacenters }, id: altered } =
            view.class_of(bucket);
        let needs_all_members = kind.deletes_unobserved_writes();
        Shard { partition, copies, datacenters, needs_all_members, altered }
    }

    /// Returns the value from which a view derives the owners of the shard.
    pub fn on_ring(self) -> RingBucket {
        let initial = Replication { n: self.copies, datacenters: self.datacenters };
        RingBucket { initial, id: self.altered }
    }
}

/// A condition that prevents garbage collection, and the partitions that it affects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcBlocker {
    /// A human-readable description that names the responsible member, if there is one.
    pub reason: String,
    /// The number of affected partitions.
    pub count: u32,
    /// The affected partitions in ascending order. One message lists at most
    /// [`ROUND_PARTITIONS_MAX`] partitions in all, so this may be fewer than `count`.
    pub partitions: Vec<Partition>,
}

impl GcBlocker {
    /// The maximum number of distinct reasons in one message.
    const REASONS_MAX: usize = 32;

    /// Groups partitions by their reason, within the size limits of a message.
    pub fn group<'a>(
        reasons: impl IntoIterator<Item = (&'a Partition, &'a String)>,
    ) -> Vec<GcBlocker> {
        let mut blockers: Vec<GcBlocker> = Vec::new();
        for (number, (partition, reason)) in reasons.into_iter().enumerate() {
            let find = |reason: &str| blockers.iter().position(|known| known.reason == reason);
            let is_full = blockers.len() >= Self::REASONS_MAX && find(reason).is_none();
            let reason = if is_full { "other conditions" } else { reason };
            let known = find(reason);
            let index = known.unwrap_or_else(|| {
                blockers.push(GcBlocker { reason: reason.into(), ..GcBlocker::default() });
                blockers.len() - 1
            });
            blockers[index].count += 1;
            if number < usize::from(ROUND_PARTITIONS_MAX) {
                blockers[index].partitions.push(*partition);
            }
        }
        blockers
    }
}

/// GC watermarks by shard. If only the set of shards matters, the values are [`GcWatermark::NONE`].
pub type ShardWatermarks = BTreeMap<Shard, GcWatermark>;

/// A request for one step of a GC round, or a query for watermarks. All steps are idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRequest {
    /// The step to perform.
    pub step: GcStep,
    /// The round number. A leader never reuses one.
    pub round: u64,
    /// The first and last partition covered by the request.
    pub partitions: (u16, u16),
    /// The members that do not take part in the round, because the leader cannot reach them.
    pub absent: Vec<u32>,
    /// In the first step of a round: the conditions that blocked the leader's previous round.
    pub blockers: Vec<GcBlocker>,
    /// Tail: see [`encode_watermarks`].
    #[serde(skip)]
    pub watermarks: Bytes,
}

/// The step that a member performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GcStep {
    /// Return the current watermarks.
    Watermarks,
    /// Return the watermarks that are needed to purge the local tombstones.
    Propose,
    /// Reject further changes below these watermarks, and return the shards for which the node
    /// holds no data on behalf of other nodes.
    Fence,
    /// Compare these shards with their other owners, and return those for which the node has all of
    /// their data.
    Compare,
    /// Raise the watermarks of these shards as proposed.
    Raise,
    /// Return one shard for each partition of which the node holds no data on behalf of other
    /// nodes, with a watermark that covers the dots that it has assigned there. Not part of a
    /// round.
    Report,
}

/// The reply to a [`GcRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReply {
    /// True if the comparison is still in progress and the request must be repeated.
    pub pending: bool,
    /// A value that changes whenever the node may have lost a record: on each start, new
    /// incarnation and detected corruption.
    pub continuity: u64,
    /// The reasons why shards are missing from the reply.
    pub blockers: Vec<GcBlocker>,
    /// Tail: see [`encode_watermarks`].
    #[serde(skip)]
    pub watermarks: Bytes,
}

/// Encodes each shard and its watermark as one part, in ascending order.
pub fn encode_watermarks(watermarks: &ShardWatermarks) -> Bytes {
    list::encode(watermarks, Writer::part)
}

/// Decodes the output of [`encode_watermarks`]. Returns `None` if it is malformed or has more than
/// [`SHARDS_MAX`] shards.
pub fn decode_watermarks(tail: &Bytes) -> Option<ShardWatermarks> {
    let precedes = |a: &(Shard, GcWatermark), b: &(Shard, GcWatermark)| a.0 < b.0;
    Some(list::decode_sorted(tail, SHARDS_MAX, Reader::part, precedes)?.into_iter().collect())
}

/// Queries a node for the rows of one key, or for counts of deleted data, in the envelope's bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidualQuery {
    /// The key; empty selects the entire bucket.
    pub key: Bytes,
}

/// The residual records on one node. A bucket query fills in the counts, and a key query fills in
/// the last three fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidualReport {
    /// Tombstones awaiting garbage collection.
    pub tombstones: u64,
    /// Tombstones that stay until the bucket is dropped.
    pub permanent_tombstones: u64,
    /// Keys whose value has expired but is not yet deleted. The node counts only a bounded number
    /// of rows.
    pub expired: u64,
    /// True if counting stopped at the bound, so there may be more expired keys.
    pub more_expired: bool,
    /// The kind and size in bytes of each row of the key.
    pub rows: Vec<(RowKind, u64)>,
    /// The GC watermark that applies to the key.
    pub watermark: GcWatermark,
    /// The partition of the key.
    pub partition: Option<Partition>,
}

/// The kind of a stored row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowKind {
    /// A record with a value.
    Value,
    /// A record with a value that has expired.
    Expired,
    /// A tombstone awaiting garbage collection.
    Tombstone,
    /// A tombstone that is never collected.
    PermanentTombstone,
    /// A hint for the given node.
    Hint(u32),
    /// A corrupt record or hint.
    Damaged,
    /// The name of a removed record, which the change feed keeps for its retention.
    FeedMarker,
}
