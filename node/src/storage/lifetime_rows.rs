//! The rows of the lifetime index, which lists the records that expire and the tombstones.
//!
//! ```text
//! expiry      partition u16 | 0 | expiry time in ms, u64 | bucket 16 bytes | key
//! tombstone   partition u16 | 1 | bucket 16 bytes | key
//! ```
//!
//! The rows are in [`Keyspace::Lifetimes`] and have empty values. Other records have no row. The
//! index is derived from the digest rows, and a row that disagrees with its digest is stale.

use atoll_antientropy::Lifetime;
use atoll_ring::Partition;
use bytes::Bytes;

use super::{Keyspace, RowWrite};

const EXPIRY_TAG: u8 = 0;
const TOMBSTONE_TAG: u8 = 1;

/// Returns the index row key of a record, or `None` if records with this lifetime have none.
pub fn entry(data_row: &[u8], lifetime: Lifetime) -> Option<Bytes> {
    let (partition, name) = data_row.split_at_checked(size_of::<u16>())?;
    let row = match lifetime {
        Lifetime::Expires(end) => [partition, &[EXPIRY_TAG], &end.to_be_bytes(), name].concat(),
        Lifetime::Tombstone => [partition, &[TOMBSTONE_TAG], name].concat(),
        _ => return None,
    };
    Some(row.into())
}

/// Returns the data row key and the lifetime in an index row key, or `None` if it is malformed.
pub fn decode(row: &[u8]) -> Option<(Bytes, Lifetime)> {
    let (partition, rest) = row.split_at_checked(size_of::<u16>())?;
    let (lifetime, name) = match rest.split_first()? {
        (&EXPIRY_TAG, rest) => {
            let (end, name) = rest.split_first_chunk()?;
            (Lifetime::Expires(u64::from_be_bytes(*end)), name)
        }
        (&TOMBSTONE_TAG, name) => (Lifetime::Tombstone, name),
        _ => return None,
    };
    Some(([partition, name].concat().into(), lifetime))
}

/// Returns the write that adds an index row.
pub fn insertion(row: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::Lifetimes, row, value: Some(Bytes::new()) }
}

/// Returns the write that deletes an index row.
pub fn removal(row: Bytes) -> RowWrite {
    RowWrite { space: Keyspace::Lifetimes, row, value: None }
}

/// Returns the common prefix of a partition's expiry rows, followed by `rest`.
pub fn expiries(partition: Partition, rest: &[u8]) -> Bytes {
    [&partition.0.to_be_bytes()[..], &[EXPIRY_TAG], rest].concat().into()
}

/// Returns the common prefix of a partition's tombstone rows, followed by `rest`.
pub fn tombstones(partition: Partition, rest: &[u8]) -> Bytes {
    [&partition.0.to_be_bytes()[..], &[TOMBSTONE_TAG], rest].concat().into()
}

/// Returns the time in an expiry row key or in a scan position among such rows.
pub fn expiry_ms(row: &[u8]) -> Option<u64> {
    match decode(row)?.1 {
        Lifetime::Expires(end) => Some(end),
        _ => None,
    }
}
