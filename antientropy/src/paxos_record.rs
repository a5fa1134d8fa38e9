//! The Paxos record of a strong key.
//!
//! Records are not merged: the greater stamp wins, and equal stamps imply equal records. A record
//! is therefore an ordinary state that needs no special handling in streaming, comparison or
//! repair. `node/paxos` implements the consensus protocol and defines which records an owner must
//! not adopt.

use bytes::Bytes;

use crate::codec::{ByteReader, DecodeError, write_bytes, write_varint};

/// The record of a strong key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaxosRecord {
    /// The version. A lexicographically greater stamp is newer.
    pub stamp: [u8; 32],
    /// The step at which the value last changed, or 0 if the key never had a value.
    pub revision: u64,
    /// The value, or `None` if it was deleted or never written.
    pub value: Option<Bytes>,
    /// The history of recent operations, which is opaque to this crate.
    pub operations: Bytes,
}

impl PaxosRecord {
    /// Appends the canonical encoding of an optional record.
    ///
    /// ```text
    ///   tag: 0 (no record, nothing follows), 1 (record without a value) or 2 (with a value)
    ///   stamp (32 bytes) | revision | value, if any | operations
    /// ```
    pub(crate) fn encode(record: Option<&PaxosRecord>, out: &mut Vec<u8>) {
        let Some(record) = record else { return out.push(0) };
        record.encode_digest(out);
        write_varint(out, record.revision);
        if let Some(value) = &record.value {
            write_bytes(out, value);
        }
        write_bytes(out, &record.operations);
    }

    /// Appends the digest input. The stamp uniquely identifies the record.
    pub(crate) fn encode_digest(&self, out: &mut Vec<u8>) {
        out.push(if self.value.is_some() { 2 } else { 1 });
        out.extend_from_slice(&self.stamp);
    }

    pub(crate) fn decode(reader: &mut ByteReader) -> Result<Option<Box<PaxosRecord>>, DecodeError> {
        let has_value = match reader.byte()? {
            0 => return Ok(None),
            1 => false,
            2 => true,
            other => return Err(DecodeError::Tag(other)),
        };
        let stamp = reader.array()?;
        let revision = reader.varint()?;
        let value = has_value.then(|| reader.bytes()).transpose()?;
        Ok(Some(Box::new(PaxosRecord { stamp, revision, value, operations: reader.bytes()? })))
    }

    /// Returns a copy with an empty value and operation history.
    pub(crate) fn without_payload(&self) -> PaxosRecord {
        let value = self.value.as_ref().map(|_| Bytes::new());
        PaxosRecord { stamp: self.stamp, revision: self.revision, value, operations: Bytes::new() }
    }
}
