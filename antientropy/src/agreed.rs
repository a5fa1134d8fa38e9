//! What the owners of a strong key have agreed on.
//!
//! Nothing is merged here: of two records the one with the greater stamp stands, and equal stamps are the
//! same record. That makes it a state like all others, so copying, comparing and repairing need not
//! know more. How owners come to agree is told in `node/paxos`, and what they must not take over
//! while they do, too.

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, write_bytes, write_varint};

/// The record of a strong key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Its age: the greater the bytes, the newer.
    pub stamp: [u8; 32],
    /// The step at which the value last changed; 0: there never was one.
    pub revision: u64,
    /// The value; none if it was deleted, or never there.
    pub value: Option<Bytes>,
    /// What the owners remember of the last operations; nothing is read out of it here.
    pub operations: Bytes,
}

impl Agreed {
    /// ```text
    ///   0: nothing yet    1: no value    2: a value
    ///   stamp, 32 bytes | revision | value, if there is | operations
    /// ```
    pub(crate) fn encode(agreed: Option<&Agreed>, out: &mut Vec<u8>) {
        let Some(agreed) = agreed else { return out.push(0) };
        agreed.encode_digest(out);
        write_varint(out, agreed.revision);
        if let Some(value) = &agreed.value {
            write_bytes(out, value);
        }
        write_bytes(out, &agreed.operations);
    }

    /// The stamp says it all.
    pub(crate) fn encode_digest(&self, out: &mut Vec<u8>) {
        out.push(if self.value.is_some() { 2 } else { 1 });
        out.extend_from_slice(&self.stamp);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Option<Box<Agreed>>, DecodeError> {
        let has_value = match reader.byte()? {
            0 => return Ok(None),
            1 => false,
            2 => true,
            other => return Err(DecodeError::Tag(other)),
        };
        let stamp = reader.array()?;
        let revision = reader.varint()?;
        let value = has_value.then(|| reader.bytes()).transpose()?;
        Ok(Some(Box::new(Agreed { stamp, revision, value, operations: reader.bytes()? })))
    }

    /// All but the value and what is remembered of operations.
    pub(crate) fn without_payload(&self) -> Agreed {
        let value = self.value.as_ref().map(|_| Bytes::new());
        Agreed { stamp: self.stamp, revision: self.revision, value, operations: Bytes::new() }
    }
}
