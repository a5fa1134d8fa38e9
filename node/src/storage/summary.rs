//! The digest row of a record, which allows replicas to be compared without reading values.
//!
//! ```text
//!  0                     16         17
//!  +---------------------+----------+---------------------+
//!  | digest of the state | lifetime | expiry time, if any |
//!  | 16 bytes            | 1 byte   | milliseconds, u64   |
//!  +---------------------+----------+---------------------+
//!
//!  lifetime: 0 alive, 1 tombstone, 2 permanent tombstone, 3 expires
//! ```
//!
//! It is stored in [`Keyspace::Digests`] under [`rows::digest`] and written in the same batch,
//! so a crash cannot separate them. It has no checksum of its own: a corrupt digest makes an equal
//! key appear different, and the resulting comparison rewrites it.

use atoll_antientropy::{CrdtState, Digest, Lifetime};
use bytes::Bytes;

use super::{Keyspace, RowWrite, rows, transient_bytes};

/// The digest and lifetime of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordSummary {
    /// The digest of the state. Equal states have equal digests.
    pub digest: Digest,
    /// The record's lifetime if no client changes it.
    pub lifetime: Lifetime,
}

impl RecordSummary {
    /// Computes the summary of a state.
    pub fn from_state(state: &CrdtState) -> RecordSummary {
        RecordSummary { digest: state.digest(), lifetime: state.lifetime() }
    }

    /// Computes the summary of a state whose canonical encoding is already available.
    pub fn from_encoded(state: &CrdtState, bytes: &[u8]) -> RecordSummary {
        RecordSummary { digest: state.digest_with(bytes), lifetime: state.lifetime() }
    }

    /// Decodes a digest row. A malformed row yields an all-zero digest, which differs from that of
    /// every state.
    pub fn read(value: &[u8]) -> RecordSummary {
        let damaged = RecordSummary { digest: Digest([0; 16]), lifetime: Lifetime::Alive };
        let Some((digest, rest)) = value.split_first_chunk() else { return damaged };
        let lifetime = match rest {
            [0] => Lifetime::Alive,
            [1] => Lifetime::Tombstone,
            [2] => Lifetime::PermanentTombstone,
            [3, end @ ..] if let Ok(end) = end.try_into() => {
                Lifetime::Expires(u64::from_be_bytes(end))
            }
            _ => return damaged,
        };
        RecordSummary { digest: Digest(*digest), lifetime }
    }

    /// Returns the write of the digest row, which must be in the same batch as the record.
    pub fn write(&self, data_row: &[u8]) -> RowWrite {
        RowWrite {
            space: Keyspace::Digests,
            row: rows::digest(data_row),
            value: Some(self.encode()),
        }
    }

    /// Encodes the value of the digest row.
    pub fn encode(&self) -> Bytes {
        let lifetime: [&[u8]; 2] = match self.lifetime {
            Lifetime::Alive => [&[0], &[]],
            Lifetime::Tombstone => [&[1], &[]],
            Lifetime::PermanentTombstone => [&[2], &[]],
            Lifetime::Expires(end) => [&[3], &end.to_be_bytes()],
        };
        transient_bytes(&[&self.digest.0, lifetime[0], lifetime[1]])
    }
}
