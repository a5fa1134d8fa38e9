//! Polls of a node's change log, with which a replica proves that its copy is fresh enough for a
//! read with a staleness bound.
//!
//! The tail of a reply is a sequence of changes. The bucket ID is present only if the highest bit
//! of the length is set; otherwise it is that of the previous change.
//!
//! ```text
//!   key length (u16, big endian) | bucket ID (0 or 16 bytes) | fingerprint (8 bytes) | key
//! ```

use atoll_ring::{Partition, QuorumRequest};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{BucketId, limits::RECORD_KEY_BYTES_MAX, list};

/// The maximum number of changes in one reply.
pub const CHANGES_MAX: usize = 8192;

const HAS_BUCKET: u16 = 1 << 15;

/// A request for the changes that the receiver has applied to keys that the sender also owns.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesRequest {
    /// The log to which `cursor` refers, or `None` in the first poll.
    pub log: Option<u64>,
    /// The position of the first change that the sender has not received.
    pub cursor: u64,
    /// True if earlier polls are in flight. The reply then omits the changes already sent.
    pub is_pipelined: bool,
}

/// Asks an owner to prove that its copy of some rows satisfies a staleness bound.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofRequest {
    /// The partition of the rows.
    pub partition: u16,
    /// The record key of the row, or the prefix of the rows.
    pub key: Bytes,
    /// True if `key` is a prefix.
    pub is_prefix: bool,
    /// The quorum of the read.
    pub quorum: QuorumRequest,
    /// The bound in milliseconds.
    pub bound_ms: u32,
}

/// The reply to a [`ProofRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProofReply {
    /// The proven age in microseconds, or `None` if the owner cannot prove the bound.
    pub age_micros: Option<u64>,
}

/// A range of a node's change log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangesReply {
    /// The ID of the log, which differs between the processes of a node.
    pub log: u64,
    /// The epoch of the view under which the changes were selected.
    pub epoch: u64,
    /// The position of the oldest change that the log retains.
    pub oldest: u64,
    /// The first position that this reply covers.
    pub from: u64,
    /// The position after the last one that this reply covers.
    pub to: u64,
    /// True if the log had no changes after `to`.
    pub is_complete: bool,
    /// The partitions in which the node's responses do not count toward the sender's quorums.
    pub excluded: PartitionBitmap,
    /// Tail: see [`ChangesReply::decode_changes`].
    #[serde(skip)]
    pub changes: Bytes,
}

/// A set of partitions with one bit each, lowest first. The empty set takes no space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionBitmap(Bytes);

impl PartitionBitmap {
    /// Returns true if the set contains the partition.
    pub fn contains(&self, partition: Partition) -> bool {
        let index = partition.index();
        self.0.get(index / 8).is_some_and(|byte| byte & (1 << (index % 8)) != 0)
    }

    /// Returns true if no partition was added to the set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromIterator<Partition> for PartitionBitmap {
    fn from_iter<I: IntoIterator<Item = Partition>>(partitions: I) -> Self {
        let mut bytes = Vec::new();
        for index in partitions.into_iter().map(|partition| partition.index()) {
            bytes.resize(bytes.len().max(index / 8 + 1), 0);
            bytes[index / 8] |= 1 << (index % 8);
        }
        PartitionBitmap(bytes.into())
    }
}

/// A change that a node has applied to one of its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    /// The key's bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: Bytes,
    /// Identifies a state whose join with the previous record gave the new one.
    pub fingerprint: u64,
}

/// Encodes changes as the tail of a [`ChangesReply`].
///
/// # Panics
/// Panics if a key is longer than [`RECORD_KEY_BYTES_MAX`].
pub fn encode_changes(changes: impl IntoIterator<Item = KeyChange>) -> Bytes {
    let mut previous = None;
    list::encode(changes, |out, KeyChange { bucket, key, fingerprint }| {
        assert!(key.len() <= RECORD_KEY_BYTES_MAX, "a stored key is within the limit");
        let length = u16::try_from(key.len()).expect("the key limit fits in u16");
        let out = match previous.replace(bucket) == Some(bucket) {
            true => out.raw(&length.to_be_bytes()),
            false => out.raw(&(length | HAS_BUCKET).to_be_bytes()).raw(&bucket.0),
        };
        out.raw(&fingerprint.to_be_bytes()).raw(&key)
    })
}

impl ChangesReply {
    /// Decodes the changes, oldest first. Returns `None` if they are malformed or more than
    /// [`CHANGES_MAX`].
    pub fn decode_changes(&self) -> Option<Vec<KeyChange>> {
        let mut bucket = None;
        list::decode(&self.changes, CHANGES_MAX, |item| {
            let header = u16::from_be_bytes(item.array()?);
            if header & HAS_BUCKET != 0 {
                bucket = Some(BucketId(item.array()?));
            }
            let fingerprint = u64::from_be_bytes(item.array()?);
            let key = item.raw(usize::from(header & !HAS_BUCKET))?;
            let is_valid = (1..=RECORD_KEY_BYTES_MAX).contains(&key.len());
            is_valid.then_some(KeyChange { bucket: bucket?, key, fingerprint })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(changes: Bytes) -> Option<Vec<KeyChange>> {
        ChangesReply { changes, ..ChangesReply::default() }.decode_changes()
    }

    fn change(bucket: u8) -> KeyChange {
        KeyChange { bucket: BucketId([bucket; 16]), key: "key".into(), fingerprint: 7 }
    }

    #[test]
    fn changes_round_trip_and_repeat_no_bucket_id() {
        let changes = vec![change(1), change(1), change(2)];
        let encoded = encode_changes(changes.clone());
        assert_eq!(encoded.len(), 3 * 13 + 2 * 16);
        assert_eq!(decode(encoded), Some(changes));
    }

    #[test]
    fn truncated_oversized_and_bucketless_tails_are_rejected() {
        let one = encode_changes([change(1)]);
        for length in 1..one.len() {
            assert_eq!(decode(one.slice(..length)), None, "{length}");
        }
        assert_eq!(decode(encode_changes([change(1), change(1)]).slice(one.len()..)), None);
        assert_eq!(decode(encode_changes(vec![change(1); CHANGES_MAX + 1])), None);
    }

    #[test]
    fn bitmap_contains_exactly_the_added_partitions() {
        let added = [Partition(9), Partition(0), Partition(1023)];
        let bitmap: PartitionBitmap = added.into_iter().collect();
        for partition in (0..2048).map(Partition) {
            assert_eq!(bitmap.contains(partition), added.contains(&partition));
        }
    }
}
