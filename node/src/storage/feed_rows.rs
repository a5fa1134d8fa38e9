//! The rows of the feed index, in [`Keyspace::Feed`]. All rows of a bucket form one range.
//!
//! ```text
//!          row key                                   value
//! entry    bucket | 0 | generation u32 | time u64    digest, or zeros | partition u16 | record key
//! stamp    bucket | 1 | partition u16 | record key   generation | time of the record's entry
//! marker   bucket | 2 | partition u16 | record key   time of the removal in milliseconds, u64
//! ```

use atoll_antientropy::Digest;
use atoll_ring::Partition;
use atoll_wire::{
    BucketId,
    feed::{FeedEntry, FeedStamp},
};
use bytes::Bytes;

use super::{Keyspace, RowWrite, rows};

/// The metadata row with the generation, the names and the horizons of the index.
pub const STATE: &[u8] = b"feed/state";

/// The metadata row that identifies the latest corruption of the index.
pub const DAMAGE: &[u8] = b"feed/damage";

const BUCKET_BYTES: usize = 16;
const NO_DIGEST: Digest = Digest([0; 16]);

/// The three kinds of row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedRowKind {
    /// The latest change of a record, in the order of the changes.
    Entry,
    /// The stamp of a record's entry.
    Stamp,
    /// A delete marker.
    Marker,
}

impl FeedRowKind {
    /// Returns the kind of a row.
    pub fn of(row: &[u8]) -> Option<FeedRowKind> {
        [Self::Entry, Self::Stamp, Self::Marker].get(usize::from(*row.get(BUCKET_BYTES)?)).copied()
    }

    /// Returns the key, or the prefix, of a bucket's rows of this kind.
    pub fn row(self, bucket: BucketId, rest: &[u8]) -> Bytes {
        [&bucket.0[..], &[self as u8], rest].concat().into()
    }

    /// Returns the key of the stamp row or marker of a data row, or `None` if it is malformed.
    pub fn row_for(self, data_row: &[u8]) -> Option<Bytes> {
        let (partition, name) = data_row.split_first_chunk::<2>()?;
        let (bucket, key) = name.split_first_chunk::<BUCKET_BYTES>()?;
        Some([&bucket[..], &[self as u8], partition, key].concat().into())
    }
}

/// Returns the write of a row of the index; `None` deletes it.
pub fn write(row: Bytes, value: Option<Bytes>) -> RowWrite {
    RowWrite { space: Keyspace::Feed, row, value }
}

/// Returns the data row that a row of the index refers to.
pub fn data_row(row: &[u8], value: &[u8]) -> Option<Bytes> {
    let name = match FeedRowKind::of(row)? {
        FeedRowKind::Entry => value.get(NO_DIGEST.0.len()..)?,
        FeedRowKind::Stamp | FeedRowKind::Marker => &row[BUCKET_BYTES + 1..],
    };
    Some(rows::data(rows::partition_of_data(name)?, BucketId(*row.first_chunk()?), &name[2..]))
}

/// Encodes a stamp so that the order of the bytes is that of the stamps.
pub fn encode_stamp(stamp: FeedStamp) -> Bytes {
    [&stamp.generation.to_be_bytes()[..], &stamp.micros.to_be_bytes()].concat().into()
}

/// Returns the stamp in the key of an entry.
pub fn stamp_of_entry(row: &[u8]) -> Option<FeedStamp> {
    let (generation, micros) = row.get(BUCKET_BYTES + 1..)?.split_first_chunk()?;
    let micros = u64::from_be_bytes(micros.try_into().ok()?);
    Some(FeedStamp { generation: u32::from_be_bytes(*generation), micros })
}

/// Encodes the value of an entry.
pub fn encode_entry(partition: Partition, key: &[u8], digest: Option<Digest>) -> Bytes {
    [&digest.unwrap_or(NO_DIGEST).0[..], &partition.0.to_be_bytes(), key].concat().into()
}

/// Decodes an entry and the partition of its record.
pub fn decode_entry(row: &[u8], value: &Bytes) -> Option<(Partition, FeedEntry)> {
    let (digest, name) = value.split_first_chunk()?;
    let digest = Some(Digest(*digest)).filter(|digest| *digest != NO_DIGEST);
    let (partition, stamp) = (rows::partition_of_data(name)?, stamp_of_entry(row)?);
    Some((partition, FeedEntry { stamp, digest, key: value.slice_ref(&name[2..]) }))
}
