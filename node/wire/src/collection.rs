//! Tombstone collection: the steps of a round, and what a node still holds of deleted data.

use std::collections::BTreeMap;

use atoll_antientropy::Floor;
use atoll_ring::Partition;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{limits::SHARDS_MAX, parts};

/// The keys that share a floor: those of one partition in buckets with the same N. They have the same owners.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shard {
    /// The partition.
    pub partition: Partition,
    /// The N of the buckets.
    pub copies: u8,
}

/// Floors by shard. Where only the shards matter, the floors are [`Floor::NONE`].
pub type ShardFloors = BTreeMap<Shard, Floor>;

/// One step of a round, or a question about floors. Each may be repeated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collect {
    /// What is asked.
    pub step: CollectStep,
    /// The round; its leader never uses a number twice.
    pub round: u64,
    /// The first and the last partition that it is about.
    pub partitions: (u16, u16),
    /// What held up the leader's last round, for people; empty = nothing.
    pub obstacle: String,
    /// Tail: see [`encode_floors`].
    #[serde(skip)]
    pub floors: Bytes,
}

/// What a member is asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CollectStep {
    /// Which floors do you hold?
    Floors,
    /// Which floors would your tombstones need?
    Propose,
    /// Take no more changes under these floors. Of which shards do you keep nothing for others?
    Fence,
    /// Compare these shards with their other owners. Of which do you hold all that they have?
    Compare,
    /// Raise the floors of these shards as proposed.
    Raise,
}

/// The answer to a step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collected {
    /// The comparison is under way: ask again.
    pub pending: bool,
    /// Changes whenever the node may have lost a record: with each start, incarnation and damage.
    pub continuity: u64,
    /// Why shards are missing from the answer, for people; empty = none are.
    pub obstacle: String,
    /// Tail: see [`encode_floors`].
    #[serde(skip)]
    pub floors: Bytes,
}

/// A part for each shard with its floor, in order.
pub fn encode_floors(floors: &ShardFloors) -> Bytes {
    let append = |out, row| parts::write(&row, out).expect("plain data");
    floors.iter().fold(Vec::new(), append).into()
}

/// Reads such a tail; `None` if it is none, or has more than [`SHARDS_MAX`] shards.
pub fn decode_floors(tail: &Bytes) -> Option<ShardFloors> {
    let (mut left, mut floors) = (tail.clone(), ShardFloors::new());
    while !left.is_empty() {
        let (shard, floor): (Shard, Floor) = parts::take(&mut left)?;
        let is_next = floors.last_key_value().is_none_or(|(last, _)| *last < shard);
        if !is_next || floors.len() == SHARDS_MAX {
            return None;
        }
        floors.insert(shard, floor);
    }
    Some(floors)
}

/// Asks what a node holds of one key, or of all deleted data, of the bucket in the envelope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemainsQuery {
    /// The key; empty = the bucket as a whole.
    pub key: Bytes,
}

/// What one node holds. Either the counts or the last two fields are filled in, as was asked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// Tombstones that wait to be collected.
    pub tombstones: u64,
    /// Tombstones that stay until the bucket is dropped.
    pub permanent_tombstones: u64,
    /// Keys with an expired value that is not deleted yet. A node stops counting after a bounded number of rows.
    pub expired: u64,
    /// It has stopped, so there may be more.
    pub more_expired: bool,
    /// Each row of the key: what it is, and its bytes.
    pub rows: Vec<(RowKind, u64)>,
    /// The floor that holds for the key.
    pub floor: Floor,
}

/// What a row of a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RowKind {
    /// A record with a value.
    Value,
    /// A record with a value that has expired.
    Expired,
    /// A tombstone that waits to be collected.
    Tombstone,
    /// A tombstone that stays.
    PermanentTombstone,
    /// A hint for this node.
    Hint(u32),
    /// A damaged record or hint.
    Damaged,
}
