//! How rows are named.
//!
//! ```text
//! data    partition u16 | token u64 | bucket 16 bytes | key            big endian: a partition is a range
//! hints   target u32 | the data row it is for                           a target is a range
//! meta    words
//! ```

use atoll_antientropy::{Actor, Floor};
use atoll_ring::{Epoch, NodeId, Partition, Token};
use atoll_wire::{BucketId, Shard};
use bytes::{BufMut as _, Bytes, BytesMut};

/// Bytes of a data row's name before the key.
const KEY_AT: usize = 2 + 8 + 16;

/// The row of a key.
pub fn data(partition: Partition, token: Token, bucket: BucketId, key: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(KEY_AT + key.len());
    row.put_u16(partition.0);
    row.put_u64(token.0);
    row.put_slice(&bucket.0);
    row.put_slice(key);
    row.freeze()
}

/// The key in the name of a data row, and its bucket.
pub fn bucket_and_key(row: &Bytes) -> Option<(BucketId, Bytes)> {
    let bucket = row.get(10..KEY_AT)?.try_into().ok()?;
    Some((BucketId(bucket), row.slice(KEY_AT..)))
}

/// The row of a hint.
pub fn hint(target: NodeId, data_row: &[u8]) -> Bytes {
    let mut row = BytesMut::with_capacity(4 + data_row.len());
    row.put_u32(target.0);
    row.put_slice(data_row);
    row.freeze()
}

/// What all hints for a target begin with.
pub fn hints_for(target: NodeId) -> [u8; 4] {
    target.0.to_be_bytes()
}

/// The owner a hint is for.
pub fn target_of_hint(row: &[u8]) -> Option<NodeId> {
    Some(NodeId(u32::from_be_bytes(*row.first_chunk()?)))
}

/// The data row a hint is for.
pub fn data_of_hint(row: &Bytes) -> Bytes {
    row.slice(4..)
}

/// The partition of the key that a hint is for.
pub fn partition_of_hint(row: &[u8]) -> Option<Partition> {
    partition_of_data(row.get(4..)?)
}

/// Where the end of a lease is kept.
pub fn lease(actor: Actor, partition: Partition) -> Bytes {
    let mut row = BytesMut::from(LEASE);
    row.put_u32(actor.node);
    row.put_u32(actor.incarnation);
    row.put_u16(partition.0);
    row.freeze()
}

/// What the names of all leases of an actor begin with.
pub fn leases_of(actor: Actor) -> Bytes {
    lease(actor, Partition(0)).slice(..14)
}

/// The partition in the name of a lease.
pub fn partition_of_lease(row: &[u8]) -> Option<Partition> {
    Some(Partition(u16::from_be_bytes(row.get(14..16)?.try_into().ok()?)))
}

/// Where it is kept with which owners a partition must still be compared.
pub fn doubt(partition: Partition) -> Bytes {
    let mut row = BytesMut::from(DOUBT);
    row.put_u16(partition.0);
    row.freeze()
}

/// The partition in the name of such a row; none for [`DOUBT_WHY`].
pub fn partition_of_doubt(row: &[u8]) -> Option<Partition> {
    let number = row.strip_prefix(DOUBT)?.try_into().ok()?;
    Some(Partition(u16::from_be_bytes(number)))
}

/// Where it is kept who has not said yet what it has of a partition's strong keys.
pub fn unheard(partition: Partition) -> Bytes {
    let mut row = BytesMut::from(UNHEARD);
    row.put_u16(partition.0);
    row.freeze()
}

/// The partition in the name of such a row.
pub fn partition_of_unheard(row: &[u8]) -> Option<Partition> {
    let number = row.strip_prefix(UNHEARD)?.try_into().ok()?;
    Some(Partition(u16::from_be_bytes(number)))
}

/// Where the floor of a shard is kept.
pub fn floor(shard: Shard) -> Bytes {
    let mut row = BytesMut::from(FLOOR);
    row.put_u16(shard.partition.0);
    row.put_u8(shard.copies);
    row.freeze()
}

/// What such a row says; none if it is damaged.
pub fn read_floor(row: &[u8], sealed: &Bytes) -> Option<(Shard, Floor)> {
    let &[high, low, copies] = row.strip_prefix(FLOOR)? else { return None };
    let floor = Floor::decode(&super::meta::open(row, sealed).ok()?).ok()?;
    Some((Shard { partition: Partition(u16::from_be_bytes([high, low])), copies }, floor))
}

/// The partition in the name of a data row.
pub fn partition_of_data(row: &[u8]) -> Option<Partition> {
    Some(Partition(u16::from_be_bytes(*row.first_chunk()?)))
}

/// The token in the name of a data row.
pub fn token_of_data(row: &[u8]) -> Option<Token> {
    Some(Token(u64::from_be_bytes(row.get(2..10)?.try_into().ok()?)))
}

/// A name before those of all data rows with this token or a higher one, and behind all others of the partition.
pub fn data_begin(partition: Partition, token: u64) -> Bytes {
    let mut row = BytesMut::with_capacity(10);
    row.put_u16(partition.0);
    row.put_u64(token);
    row.freeze()
}

/// Where it is kept what this node remembers of another.
pub fn peer(node: NodeId) -> Bytes {
    let mut row = BytesMut::from(PEER);
    row.put_u32(node.0);
    row.freeze()
}

/// The node in the name of such a row.
pub fn node_of_peer(row: &[u8]) -> Option<NodeId> {
    Some(NodeId(u32::from_be_bytes(row.strip_prefix(PEER)?.try_into().ok()?)))
}

/// Where the entry that led to an epoch is kept.
pub fn passed(epoch: Epoch) -> Bytes {
    let mut row = BytesMut::from(PASSED);
    row.put_u64(epoch.0);
    row.freeze()
}

/// Where the definition of a bucket is kept.
pub fn bucket(id: BucketId) -> Bytes {
    let mut row = BytesMut::from(BUCKET);
    row.put_slice(&id.0);
    row.freeze()
}

/// Where it is kept that a bucket was dropped, once its definition is gone.
pub fn retired(id: BucketId) -> Bytes {
    [RETIRED, &id.0].concat().into()
}

/// Returns the row that records a quarantined range.
pub fn range(id: u64) -> Bytes {
    [RANGE, &id.to_be_bytes()].concat().into()
}

/// Returns the ID in the name of such a row.
pub fn id_of_range(row: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(row.strip_prefix(RANGE)?.try_into().ok()?))
}

/// Returns the row that records that the key of a data row is quarantined.
pub fn quarantined(data_row: &[u8]) -> Bytes {
    [QUARANTINED, data_row].concat().into()
}

/// Whether a row of the node's own is true of any life of it, and so belongs into a backup: buckets and who may use them, the ring, floors, what is
/// doubted. Which dots it has given out, how it has voted and what it remembers of others is true of one life
/// only, and a restored node begins another.
pub fn is_of_any_life(row: &[u8]) -> bool {
    [BUCKET, RETIRED, PASSED, DOUBT, FLOOR, RANGE, QUARANTINED]
        .iter()
        .any(|begin| row.starts_with(begin))
        || [VIEW, ACCESS, REVISION_FLOOR].contains(&row)
}

/// The prefix of the rows that record quarantined ranges.
pub const RANGE: &[u8] = b"range/";
/// The prefix of the rows that record quarantined keys.
pub const QUARANTINED: &[u8] = b"quarantined/";
/// The prefix of the rows that hold unprocessed damage reports.
pub const DAMAGE: &[u8] = b"damage/";
/// How often damage has been processed; absent means 0.
pub const DAMAGE_COUNT: &[u8] = b"damage-count";
/// Present if the next start must assume a loss of memory; holds the reason.
pub const METADATA_LOST: &[u8] = b"metadata-lost";
/// What the names of all floors begin with.
pub const FLOOR: &[u8] = b"floor/";
/// What the names of all leases begin with.
pub const LEASE: &[u8] = b"lease/";
/// What the names of all rows with definitions begin with.
pub const BUCKET: &[u8] = b"bucket/";
/// What the names of all rows about retired buckets begin with.
pub const RETIRED: &[u8] = b"retired/";
/// Who may use the buckets; none = as in a new cluster.
pub const ACCESS: &[u8] = b"access";
/// What the names of all rows with entries begin with.
pub const PASSED: &[u8] = b"passed/";
/// What the names of all rows about other nodes begin with.
pub const PEER: &[u8] = b"peer/";
/// What the names of all rows about doubt begin with.
pub const DOUBT: &[u8] = b"doubt/";
/// What the names of all rows about owners that were not heard begin with.
pub const UNHEARD: &[u8] = b"unheard/";
/// Why there is doubt, for people. Longer than the name of any partition's row.
pub const DOUBT_WHY: &[u8] = b"doubt/why";
/// The number of the last commit.
pub const SEQUENCE: &[u8] = b"sequence";
/// The incarnation under which the node makes events; none = 0.
pub const INCARNATION: &[u8] = b"incarnation";
/// The number, the random ID and the first dot counter of the latest start.
pub const START: &[u8] = b"start";
/// Why the node must take a new incarnation before it serves; gone when it has.
pub const LOST: &[u8] = b"lost";
/// There while the view may be older than one that the node spoke of before it lost memory.
pub const OUTDATED: &[u8] = b"view-outdated";
/// The number under which the node votes on the membership log; none = it has lost its votes and needs another.
pub const VOTER: &[u8] = b"voter";
/// The cluster's revision floor and high-water mark; none = 0.
pub const REVISION_FLOOR: &[u8] = b"revision-floor";
/// Whether the revision floor must still be raised for data that this node has lost.
pub const STEPS: &[u8] = b"steps";
/// The round of which, and of all later ones, the node has promised no ballot of a strong key; none = 0.
pub const ROUNDS: &[u8] = b"rounds";
/// The round up to which this node refuses all ballots.
pub const ROUND_FLOOR: &[u8] = b"round-floor";
/// How far the scrub has come.
pub const SCRUB: &[u8] = b"scrub";
/// How often the node started without having been stopped.
pub const UNCLEAN_STARTS: &[u8] = b"unclean-starts";
/// Present if the last stop was in order.
pub const CLEAN: &[u8] = b"clean";
/// The view, postcard.
pub const VIEW: &[u8] = b"view";
