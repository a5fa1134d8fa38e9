//! The Paxos record of a strong key.
//!
//! Records are not merged: the greater stamp wins, and equal stamps imply equal records. A record
//! is therefore an ordinary state that needs no special handling in streaming, comparison or
//! repair. `node/paxos` implements the consensus protocol and defines which records an owner must
//! not adopt.

use bytes::Bytes;

use crate::{
    Actor, CausalContext, GcWatermark,
    codec::{ByteReader, DecodeError, write_bytes, write_varint},
};

/// The entries of a GC watermark that hold the horizon of the strong keys. No node has the ID 0.
const BALLOT_ACTOR: Actor = Actor::new(0, 1);
const STEP_ACTOR: Actor = Actor::new(0, 2);

/// A position in the history of strong keys, without the node that proposed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PaxosPosition {
    /// The partition epoch of the ballot, which must be below 2^32.
    pub epoch: u64,
    /// The round of the ballot.
    pub round: u32,
    /// The step.
    pub step: u64,
}

impl PaxosPosition {
    /// Returns the lowest watermark that covers this ballot and this step.
    pub fn watermark(self) -> GcWatermark {
        let mut covered = CausalContext::new();
        covered.add_interval(BALLOT_ACTOR, 0, self.ballot_counter());
        covered.add_interval(STEP_ACTOR, 0, self.step.saturating_add(1));
        GcWatermark::covering(&covered)
    }

    /// Returns a positive number that has the order of the ballots.
    pub(crate) fn ballot_counter(self) -> u64 {
        (self.epoch << 32 | u64::from(self.round)).saturating_add(1)
    }
}

impl GcWatermark {
    /// Returns the highest ballot and step of a strong key's tombstone that this watermark covers.
    pub fn paxos_horizon(&self) -> Option<PaxosPosition> {
        let counter = |actor: Actor| {
            let mut intervals = self.context().iter();
            intervals.find(|interval| interval.actor == actor).map(|interval| interval.hi - 1)
        };
        let ballot = counter(BALLOT_ACTOR)?;
        let step = counter(STEP_ACTOR)?;
        Some(PaxosPosition { epoch: ballot >> 32, round: ballot as u32, step })
    }

    /// Returns true if the horizon of the strong keys is at or above the ballot of `position`.
    pub fn covers_ballot(&self, position: PaxosPosition) -> bool {
        self.paxos_horizon()
            .is_some_and(|horizon| position.ballot_counter() <= horizon.ballot_counter())
    }
}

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
    /// True if the record has no value but must be kept, for a fencing token or a transaction.
    pub is_pinned: bool,
    /// The history of recent operations, which is opaque to this crate.
    pub operations: Bytes,
}

impl PaxosRecord {
    /// Returns the ballot and step of the stamp. The round is 0 in a row that holds only a promise.
    pub fn position(&self) -> PaxosPosition {
        let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        let epoch = number(&self.stamp[..8]);
        let round = number(&self.stamp[8..12]) as u32;
        PaxosPosition { epoch, round, step: number(&self.stamp[24..]) }
    }

    /// Appends the canonical encoding of an optional record.
    ///
    /// ```text
    ///   tag: 0 (no record, nothing follows), 1 (no value), 2 (value), 3 (value that expires)
    ///        or 4 (no value, pinned)
    ///   stamp (32 bytes) | revision | expiry time, if any | value, if any | operations
    /// ```
    pub(crate) fn encode(record: Option<&PaxosRecord>, out: &mut Vec<u8>) {
        let Some(record) = record else { return out.push(0) };
        out.reserve(64 + record.operations.len() + record.value.as_ref().map_or(0, Bytes::len));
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
            (None, _) if self.is_pinned => 4,
            (None, _) => 1,
            (Some(_), None) => 2,
            (Some(_), Some(_)) => 3,
        });
        out.extend_from_slice(&self.stamp);
    }

    pub(crate) fn decode(reader: &mut ByteReader) -> Result<Option<Box<PaxosRecord>>, DecodeError> {
        let tag = match reader.byte()? {
            0 => return Ok(None),
            tag @ 1..=4 => tag,
            other => return Err(DecodeError::Tag(other)),
        };
        let stamp = reader.array()?;
        let revision = reader.varint()?;
        let expires_ms = (tag == 3).then(|| reader.varint()).transpose()?;
        let value = matches!(tag, 2 | 3).then(|| reader.bytes()).transpose()?;
        let is_pinned = tag == 4;
        let operations = reader.bytes()?;
        Ok(Some(Box::new(PaxosRecord {
            stamp,
            revision,
            value,
            expires_ms,
            is_pinned,
            operations,
        })))
    }

    /// Returns a copy with an empty value and operation history.
    pub(crate) fn without_payload(&self) -> PaxosRecord {
        let value = self.value.as_ref().map(|_| Bytes::new());
        PaxosRecord { value, operations: Bytes::new(), ..*self }
    }
}
