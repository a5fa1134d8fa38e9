//! The Paxos record of a strong key.
//!
//! Records are not merged: the greater stamp wins, and equal stamps imply equal records. A record
//! is therefore an ordinary state that needs no special handling in streaming, comparison or
//! repair. `node/paxos` implements the consensus protocol and defines which records an owner must
//! not adopt.

use bytes::Bytes;

use crate::codec::{ByteReader, DecodeError, write_bytes, write_varint};

/// The record of a strong key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PaxosRecord {
    /// The version. A lexicographically greater stamp is newer.
    pub stamp: [u8; 32],
    /// The step at which the value last changed, or 0 if the key never had a value.
    pub revision: u64,
    /// The value, or `None` if it was deleted or never written.
    pub value: Option<Bytes>,
    /// The time at which the value expires, in milliseconds since the Unix epoch. `None` if there
    /// is no value or it does not expire.
    pub expires_ms: Option<u64>,
    /// The history of recent operations, which is opaque to this crate.
    pub operations: Bytes,
}

impl PaxosRecord {
    /// Appends the canonical encoding of an optional record.
    ///
    /// ```text
    ///   tag: 0 (no record, nothing follows), 1 (no value), 2 (value) or 3 (value that expires)
    ///   stamp (32 bytes) | revision | expiry time, if any | value, if any | operations
    /// ```
    pub(crate) fn encode(record: Option<&PaxosRecord>, out: &mut Vec<u8>) {
        let Some(record) = record else { return out.push(0) };
        record.encode_digest(out);
        write_varint(out, record.revision);
        if let Some(value) = &record.value {
            record.expires_ms.iter().for_each(|expires_ms| write_varint(out, *expires_ms));
            write_bytes(out, value);
        }
        write_bytes(out, &record.operations);
    }

    /// Appends the digest input. The stamp uniquely identifies the record.
    pub(crate) fn encode_digest(&self, out: &mut Vec<u8>) {
        out.push(match (&self.value, self.expires_ms) {
            (None, _) => 1,
            (Some(_), None) => 2,
            (Some(_), Some(_)) => 3,
        });
        out.extend_from_slice(&self.stamp);
    }

    pub(crate) fn decode(reader: &mut ByteReader) -> Result<Option<Box<PaxosRecord>>, DecodeError> {
        let tag = match reader.byte()? {
            0 => return Ok(None),
            tag @ 1..=3 => tag,
            other => return Err(DecodeError::Tag(other)),
        };
        let stamp = reader.array()?;
        let revision = reader.varint()?;
        let expires_ms = (tag == 3).then(|| reader.varint()).transpose()?;
        let value = matches!(tag, 2 | 3).then(|| reader.bytes()).transpose()?;
        let operations = reader.bytes()?;
        Ok(Some(Box::new(PaxosRecord { stamp, revision, value, expires_ms, operations })))
    }

    /// Returns a copy with an empty value and operation history.
    pub(crate) fn without_payload(&self) -> PaxosRecord {
        let value = self.value.as_ref().map(|_| Bytes::new());
        PaxosRecord { value, operations: Bytes::new(), ..*self }
    }
}
