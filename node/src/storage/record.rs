//! One key's row: its state, the coordinator's note, and a checksum over both and the row's name.
//!
//! ```text
//!  0         1             17        18                    18, 42, 43 or 50
//!  +---------+-------------+---------+---------------------+-------------------+
//!  | format  | checksum    | note?   | note, if there is   | state             |
//!  | 3       | 16 of xxh3  | 0 to 3  | 32, 24 or 25 bytes  | canonical bytes   |
//!  +---------+-------------+---------+---------------------+-------------------+
//! ```
//!
//! The engine's own checksums do not cover everything (a flipped bit in a journal header goes unnoticed), so each read
//! verifies ours. The row's name is part of it: a record under another key's name is damaged too.
//!
//! It is there against damage, not against people: whoever can write to the disk can write a right one. A cryptographic
//! hash would add a tenth to the cost of a read.

use atoll_antientropy::{DotNote, State};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::summary::Summary;

const FORMAT: u8 = 3;
const CHECKSUM_AT: std::ops::Range<usize> = 1..17;
const NOTE_FLAG_AT: usize = 17;
const NOTE_AT: usize = 18;

/// What this node alone must remember of a key; never replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// What it may claim with its next event.
    Dot(DotNote),
    /// Of a strong key: what it has promised, if that is above the ballot of the record.
    Promise(Ballot),
    /// Of a strong key: the promise, beside a record that was copied during recovery.
    Copied(Ballot),
}

impl Note {
    /// Bytes of a promise.
    const PROMISE_BYTES: usize = 24;

    /// A promise and one byte of padding: notes are distinguished by their length.
    const COPIED_BYTES: usize = Note::PROMISE_BYTES + 1;

    /// What it may claim with its next event.
    pub fn dot(&self) -> Option<&DotNote> {
        match self {
            Note::Dot(note) => Some(note),
            Note::Promise(_) | Note::Copied(_) => None,
        }
    }

    /// The flag that stands before a note; 0: there is none.
    pub(super) fn flag(note: Option<&Note>) -> u8 {
        match note {
            None => 0,
            Some(Note::Dot(_)) => 1,
            Some(Note::Promise(_)) => 2,
            Some(Note::Copied(_)) => 3,
        }
    }

    /// Bytes of the note behind such a flag; none if there is no such flag.
    pub(super) fn bytes(flag: u8) -> Option<usize> {
        match flag {
            0 => Some(0),
            1 => Some(DotNote::BYTES),
            2 => Some(Note::PROMISE_BYTES),
            3 => Some(Note::COPIED_BYTES),
            _ => None,
        }
    }

    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            Note::Dot(note) => out.extend_from_slice(&note.encode()),
            Note::Promise(ballot) | Note::Copied(ballot) => {
                let Ballot { era, round, node, start } = ballot;
                out.extend_from_slice(&era.0.to_be_bytes());
                out.extend_from_slice(&round.to_be_bytes());
                out.extend_from_slice(&node.0.to_be_bytes());
                out.extend_from_slice(&start.to_be_bytes());
                out.extend(matches!(self, Note::Copied(_)).then_some(0));
            }
        }
    }

    /// The note in these bytes, which are as many as the flag says.
    pub(super) fn decode(bytes: &[u8]) -> Result<Option<Note>, Damaged> {
        match bytes.len() {
            0 => Ok(None),
            length @ (Note::PROMISE_BYTES | Note::COPIED_BYTES) => {
                let long = |at| u64::from_be_bytes(*bytes[at..].first_chunk().expect("24 bytes"));
                let short = |at| u32::from_be_bytes(*bytes[at..].first_chunk().expect("24 bytes"));
                let (era, round, node) = (Epoch(long(0)), short(8), NodeId(short(12)));
                let note = if length == Note::COPIED_BYTES { Note::Copied } else { Note::Promise };
                Ok(Some(note(Ballot { era, round, node, start: long(16) })))
            }
            _ => DotNote::decode(bytes).map(|note| Some(Note::Dot(note))).map_err(|_| Damaged),
        }
    }
}

/// A row that holds what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// What this node alone must remember of the key.
    pub note: Option<Note>,
    /// The state.
    pub state: State,
    /// Its canonical bytes.
    pub bytes: Bytes,
}

/// A record as it is written.
pub struct Sealed {
    /// The row's value.
    pub value: Bytes,
    /// What is to be said of it in the row of digests.
    pub summary: Summary,
    /// How many bytes the state has.
    pub bytes: usize,
}

/// A row that is not what was written: missing, deleted and damaged are three different things.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record is damaged")]
pub struct Damaged;

impl Record {
    /// The record of a state, ready to be written.
    pub fn of(row: &[u8], note: Option<&Note>, state: &State) -> Sealed {
        let mut out = begin(note);
        let state_at = out.len();
        state.encode_into(&mut out);
        let (summary, bytes) = (Summary::with(state, &out[state_at..]), out.len() - state_at);
        Sealed { value: seal(row, out), summary, bytes }
    }

    /// The row's value for bytes of which nobody asks here whether they are a state.
    pub fn encode(row: &[u8], note: Option<&Note>, state: &[u8]) -> Bytes {
        let mut out = begin(note);
        out.extend_from_slice(state);
        seal(row, out)
    }

    /// Verifies and takes apart.
    ///
    /// # Errors
    /// [`Damaged`], whatever is wrong: nobody should guess further.
    pub fn decode(row: &[u8], value: &Bytes) -> Result<Record, Damaged> {
        let note_bytes = value.get(NOTE_FLAG_AT).and_then(|flag| Note::bytes(*flag));
        let state_at = NOTE_AT + note_bytes.ok_or(Damaged)?;
        if value.len() < state_at
            || value[0] != FORMAT
            || value[CHECKSUM_AT] != quick_checksum(row, &value[NOTE_FLAG_AT..])
        {
            return Err(Damaged);
        }
        let note = Note::decode(&value[NOTE_AT..state_at])?;
        let bytes = value.slice(state_at..);
        // where the checksum was right and this is no state we have a bug, and nobody should guess further either
        let state = State::decode(&bytes).map_err(|_| Damaged)?;
        Ok(Record { note, state, bytes })
    }

    /// What is to be said of it in the row of digests.
    pub fn summary(&self) -> Summary {
        Summary::with(&self.state, &self.bytes)
    }
}

/// All that comes before the state, still without a checksum.
fn begin(note: Option<&Note>) -> Vec<u8> {
    let mut out = vec![0; NOTE_AT];
    (out[0], out[NOTE_FLAG_AT]) = (FORMAT, Note::flag(note));
    if let Some(note) = note {
        note.encode_into(&mut out);
    }
    out
}

fn seal(row: &[u8], mut out: Vec<u8>) -> Bytes {
    let checksum = quick_checksum(row, &out[NOTE_FLAG_AT..]);
    out[CHECKSUM_AT].copy_from_slice(&checksum);
    out.into()
}

/// Over what is in a record, with the name of its row as the seed.
fn quick_checksum(row: &[u8], content: &[u8]) -> [u8; 16] {
    xxh3_128_with_seed(content, xxh3_64(row)).to_be_bytes()
}
