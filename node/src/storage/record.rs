//! The row of one key: its state, a local note, and a checksum over both and the row key.
//!
//! ```text
//!  0         1             17        18                    18, 42, 43 or 50
//!  +---------+-------------+---------+---------------------+-------------------+
//!  | format  | checksum    | note?   | optional note       | state             |
//!  | 3       | 16 of xxh3  | 0 to 3  | 32, 24 or 25 bytes  | canonical bytes   |
//!  +---------+-------------+---------+---------------------+-------------------+
//! ```
//!
//! This end-to-end checksum is verified on every read, in addition to the engine's own. It includes
//! the row key, so a record stored under another key also counts as corrupt.
//!
//! The checksum protects against corruption, not tampering: an attacker who can write to the disk
//! can compute a valid one. A cryptographic hash would add a tenth to the cost of a read.

use atoll_antientropy::{CrdtState, DotNote};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::summary::RecordSummary;

const FORMAT: u8 = 3;
const CHECKSUM_AT: std::ops::Range<usize> = 1..17;
const NOTE_FLAG_AT: usize = 17;
const NOTE_AT: usize = 18;

/// Node-local metadata stored with a key. It is never replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalNote {
    /// The dot note, which determines the context that this node's next event may claim.
    Dot(DotNote),
    /// For a strong key: the promised ballot, if it is higher than the record's.
    Promise(Ballot),
    /// For a strong key: the promised ballot, stored with a record that was copied during recovery.
    Copied(Ballot),
}

impl LocalNote {
    /// The encoded size of a promise.
    const PROMISE_BYTES: usize = 24;

    /// A promise and one byte of padding: notes are distinguished by their length.
    const COPIED_BYTES: usize = LocalNote::PROMISE_BYTES + 1;

    /// Returns the dot note, if this is one.
    pub fn dot(&self) -> Option<&DotNote> {
        match self {
            LocalNote::Dot(note) => Some(note),
            LocalNote::Promise(_) | LocalNote::Copied(_) => None,
        }
    }

    /// Returns the flag byte that precedes a note; 0 means no note.
    pub(super) fn flag(note: Option<&LocalNote>) -> u8 {
        match note {
            None => 0,
            Some(LocalNote::Dot(_)) => 1,
            Some(LocalNote::Promise(_)) => 2,
            Some(LocalNote::Copied(_)) => 3,
        }
    }

    /// Returns the size of the note that follows a flag, or `None` if the flag is invalid.
    pub(super) fn bytes(flag: u8) -> Option<usize> {
        match flag {
            0 => Some(0),
            1 => Some(DotNote::BYTES),
            2 => Some(LocalNote::PROMISE_BYTES),
            3 => Some(LocalNote::COPIED_BYTES),
            _ => None,
        }
    }

    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            LocalNote::Dot(note) => out.extend_from_slice(&note.encode()),
            LocalNote::Promise(ballot) | LocalNote::Copied(ballot) => {
                let Ballot { partition_epoch, round, node, start } = ballot;
                out.extend_from_slice(&partition_epoch.0.to_be_bytes());
                out.extend_from_slice(&round.to_be_bytes());
                out.extend_from_slice(&node.0.to_be_bytes());
                out.extend_from_slice(&start.to_be_bytes());
                out.extend(matches!(self, LocalNote::Copied(_)).then_some(0));
            }
        }
    }

    /// Decodes a note. `bytes` must have the length indicated by the flag.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<LocalNote>, CorruptRecord> {
        match bytes.len() {
            0 => Ok(None),
            length @ (LocalNote::PROMISE_BYTES | LocalNote::COPIED_BYTES) => {
                let u64_at = |at| u64::from_be_bytes(*bytes[at..].first_chunk().expect("24 bytes"));
                let u32_at = |at| u32::from_be_bytes(*bytes[at..].first_chunk().expect("24 bytes"));
                let (partition_epoch, round, node) =
                    (Epoch(u64_at(0)), u32_at(8), NodeId(u32_at(12)));
                let note = if length == LocalNote::COPIED_BYTES {
                    LocalNote::Copied
                } else {
                    LocalNote::Promise
                };
                Ok(Some(note(Ballot { partition_epoch, round, node, start: u64_at(16) })))
            }
            _ => DotNote::decode(bytes)
                .map(|note| Some(LocalNote::Dot(note)))
                .map_err(|_| CorruptRecord),
        }
    }
}

/// A decoded and verified record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRecord {
    /// The node-local metadata for the key.
    pub note: Option<LocalNote>,
    /// The state.
    pub state: CrdtState,
    /// The canonical encoding of the state.
    pub bytes: Bytes,
}

/// A record encoded for writing.
pub struct EncodedRecord {
    /// The row's value.
    pub value: Bytes,
    /// The content of its digest row.
    pub summary: RecordSummary,
    /// The encoded size of the state.
    pub bytes: usize,
}

/// The error for a corrupt row, which is distinct from a missing or deleted one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record is corrupt")]
pub struct CorruptRecord;

impl StoredRecord {
    /// Encodes a state as a record and computes its summary.
    pub fn build(row: &[u8], note: Option<&LocalNote>, state: &CrdtState) -> EncodedRecord {
        let mut out = encode_header(note);
        let state_at = out.len();
        state.encode_into(&mut out);
        let (summary, bytes) =
            (RecordSummary::from_encoded(state, &out[state_at..]), out.len() - state_at);
        EncodedRecord { value: seal(row, out), summary, bytes }
    }

    /// Builds a row's value from an encoded state without validating it.
    pub fn encode(row: &[u8], note: Option<&LocalNote>, state: &[u8]) -> Bytes {
        let mut out = encode_header(note);
        out.extend_from_slice(state);
        seal(row, out)
    }

    /// Verifies and decodes a row's value.
    ///
    /// # Errors
    /// Returns [`CorruptRecord`] for any problem; no partial recovery is attempted.
    pub fn decode(row: &[u8], value: &Bytes) -> Result<StoredRecord, CorruptRecord> {
        let note_bytes = value.get(NOTE_FLAG_AT).and_then(|flag| LocalNote::bytes(*flag));
        let state_at = NOTE_AT + note_bytes.ok_or(CorruptRecord)?;
        if value.len() < state_at
            || value[0] != FORMAT
            || value[CHECKSUM_AT] != record_checksum(row, &value[NOTE_FLAG_AT..])
        {
            return Err(CorruptRecord);
        }
        let note = LocalNote::decode(&value[NOTE_AT..state_at])?;
        let bytes = value.slice(state_at..);
        // A valid checksum with an invalid state indicates a bug. Treat it as corruption too.
        let state = CrdtState::decode(&bytes).map_err(|_| CorruptRecord)?;
        Ok(StoredRecord { note, state, bytes })
    }

    /// Returns the content of the record's digest row.
    pub fn summary(&self) -> RecordSummary {
        RecordSummary::from_encoded(&self.state, &self.bytes)
    }
}

/// Encodes everything that precedes the state, with a placeholder for the checksum.
fn encode_header(note: Option<&LocalNote>) -> Vec<u8> {
    let mut out = vec![0; NOTE_AT];
    (out[0], out[NOTE_FLAG_AT]) = (FORMAT, LocalNote::flag(note));
    if let Some(note) = note {
        note.encode_into(&mut out);
    }
    out
}

fn seal(row: &[u8], mut out: Vec<u8>) -> Bytes {
    let checksum = record_checksum(row, &out[NOTE_FLAG_AT..]);
    out[CHECKSUM_AT].copy_from_slice(&checksum);
    out.into()
}

/// Computes the checksum of a record's content, seeded with its row key.
fn record_checksum(row: &[u8], content: &[u8]) -> [u8; 16] {
    xxh3_128_with_seed(content, xxh3_64(row)).to_be_bytes()
}
