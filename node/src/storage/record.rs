//! The row of one key: a head, a local note, the state, and a checksum over them and the row key.
//!
//! ```text
//!  +-------+--------+---------------+------------+---------+-------------------------------+
//!  | flags | digest | visible until | checksum   | note    | state                         |
//!  | 1     | 16     | 0 or 8        | 8, of XXH3 | varints | canonical, or u32 length, LZ4 |
//!  +-------+--------+---------------+------------+---------+-------------------------------+
//!
//!  flags, from the highest bit: format (3) | compressed (1) | visibility (2) | note type (2)
//! ```
//!
//! The first three fields form the [`RecordHead`]. The engine keeps it in its index, so that keys
//! can be listed without reading their values.
//!
//! This end-to-end checksum is verified on every read, in addition to the engine's own. It includes
//! the row key, so a record stored under another key also counts as corrupt.
//!
//! The checksum protects against corruption, not tampering: an attacker who can write to the disk
//! can compute a valid one. A cryptographic hash would add a tenth to the cost of a read.

use atoll_antientropy::{Actor, CrdtState, Digest, DotNote, Lifetime};
use atoll_paxos::{Ballot, RegisterRecord};
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::summary::RecordSummary;

const FORMAT: u8 = 4;
const FORMAT_SHIFT: u8 = 5;
const COMPRESSED: u8 = 1 << 4;
const VISIBILITY_SHIFT: u8 = 2;
const TWO_BITS: u8 = 0b11;
const CHECKSUM_BYTES: usize = 8;

/// The maximum size of a [`RecordHead`]. Every complete record is longer.
pub const HEAD_BYTES: usize = 25;

/// The size up to which a state is never compressed.
const UNCOMPRESSED_BYTES_MAX: usize = 256;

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
    /// Returns the dot note, if this is one.
    pub fn dot(&self) -> Option<&DotNote> {
        match self {
            LocalNote::Dot(note) => Some(note),
            LocalNote::Promise(_) | LocalNote::Copied(_) => None,
        }
    }

    /// Returns the type of a note as two bits; 0 means no note.
    pub(super) fn flag(note: Option<&LocalNote>) -> u8 {
        match note {
            None => 0,
            Some(LocalNote::Dot(_)) => 1,
            Some(LocalNote::Promise(_)) => 2,
            Some(LocalNote::Copied(_)) => 3,
        }
    }

    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        let buffer = std::mem::take(out);
        let written = match self {
            LocalNote::Dot(DotNote { actor, last, unclean_starts, role_changes }) => {
                let fields = (actor.node, actor.incarnation, last, unclean_starts, role_changes);
                postcard::serialize_with_flavor(&fields, buffer)
            }
            LocalNote::Promise(ballot) | LocalNote::Copied(ballot) => {
                let Ballot { partition_epoch, round, node, start } = ballot;
                postcard::serialize_with_flavor(&(partition_epoch.0, round, node.0, start), buffer)
            }
        };
        *out = written.expect("serializing to memory cannot fail");
    }

    /// Decodes a note of the type `flag` from the start of `bytes`, and returns the rest too.
    pub(super) fn take(flag: u8, bytes: &[u8]) -> Option<(Option<LocalNote>, &[u8])> {
        match flag {
            0 => Some((None, bytes)),
            1 => {
                let ((node, incarnation, last, unclean_starts, role_changes), rest) =
                    postcard::take_from_bytes(bytes).ok()?;
                let actor = Actor::new(node, incarnation);
                let note = DotNote { actor, last, unclean_starts, role_changes };
                Some((Some(LocalNote::Dot(note)), rest))
            }
            _ => {
                let ((epoch, round, node, start), rest) = postcard::take_from_bytes(bytes).ok()?;
                let (partition_epoch, node) = (Epoch(epoch), NodeId(node));
                let note = if flag == 2 { LocalNote::Promise } else { LocalNote::Copied };
                Some((Some(note(Ballot { partition_epoch, round, node, start })), rest))
            }
        }
    }
}

/// The condition under which a read of a key returns a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Visibility {
    Never,
    Always,
    /// The key has a value until this time, in milliseconds since the Unix epoch.
    Until(u64),
    /// The key has a value until this time. After it, only a read shows whether it has one.
    AtLeastUntil(u64),
}

/// The start of a record, which suffices to list its key and to compare it with another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead {
    /// The digest of the state.
    pub digest: Digest,
    visibility: Visibility,
}

impl RecordHead {
    fn new(state: &CrdtState, summary: RecordSummary) -> RecordHead {
        let visibility = match summary.lifetime {
            // The transaction can commit, and be acknowledged, without a change to this record.
            _ if has_intent(state) => Visibility::AtLeastUntil(0),
            _ if state.has_value(u64::MAX) => Visibility::Always,
            _ if !state.has_value(0) => Visibility::Never,
            Lifetime::Expires(end) if state.has_value(end.saturating_sub(1)) => {
                if state.has_value(end) {
                    Visibility::AtLeastUntil(end)
                } else {
                    Visibility::Until(end)
                }
            }
            _ => Visibility::AtLeastUntil(0),
        };
        RecordHead { digest: summary.digest, visibility }
    }

    /// Decodes a value returned by a scan of heads. A complete record is also verified.
    ///
    /// # Errors
    /// The value is malformed, or it is complete and its checksum does not match.
    pub fn read(row: &[u8], value: &[u8]) -> Result<RecordHead, CorruptRecord> {
        let (head, rest) = RecordHead::take(value).ok_or(CorruptRecord)?;
        if value.len() != HEAD_BYTES {
            verify(row, value, rest)?;
        }
        Ok(head)
    }

    /// Returns whether a read at this time finds a value, or `None` if the head does not show it:
    /// one of several values has expired, or a transaction has locked the key.
    pub fn has_value(&self, now_ms: u64) -> Option<bool> {
        match self.visibility {
            Visibility::Never => Some(false),
            Visibility::Always => Some(true),
            Visibility::Until(end) => Some(now_ms < end),
            Visibility::AtLeastUntil(end) => (now_ms < end).then_some(true),
        }
    }

    /// Decodes the head from the start of a record, and returns the rest too.
    fn take(value: &[u8]) -> Option<(RecordHead, &[u8])> {
        let (flags, rest) = value.split_first()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let (visibility, rest) = match (flags >> FORMAT_SHIFT, flags >> VISIBILITY_SHIFT & TWO_BITS)
        {
            (FORMAT, 0) => (Visibility::Never, rest),
            (FORMAT, 1) => (Visibility::Always, rest),
            (FORMAT, code) => {
                let (end, rest) = rest.split_first_chunk()?;
                let until = if code == 2 { Visibility::Until } else { Visibility::AtLeastUntil };
                (until(u64::from_be_bytes(*end)), rest)
            }
            _ => return None,
        };
        Some((RecordHead { digest: Digest(*digest), visibility }, rest))
    }

    fn encode_into(&self, flags: u8, out: &mut Vec<u8>) {
        let (visibility, end) = match self.visibility {
            Visibility::Never => (0, None),
            Visibility::Always => (1, None),
            Visibility::Until(end) => (2, Some(end.to_be_bytes())),
            Visibility::AtLeastUntil(end) => (3, Some(end.to_be_bytes())),
        };
        out.push(FORMAT << FORMAT_SHIFT | visibility << VISIBILITY_SHIFT | flags);
        out.extend_from_slice(&self.digest.0);
        out.extend(end.into_iter().flatten());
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
    /// Encodes a state as a record and computes its summary. A state above 256 bytes is compressed
    /// if `may_compress` returns true and compression saves at least an eighth.
    pub fn build(
        row: &[u8],
        note: Option<&LocalNote>,
        state: &CrdtState,
        may_compress: impl FnOnce() -> bool,
    ) -> EncodedRecord {
        // The state is encoded in place, and the digest is filled in afterwards.
        let mut summary = RecordSummary { digest: Digest([0; 16]), lifetime: state.lifetime() };
        let head = RecordHead::new(state, summary);
        let mut out = begin_record(head, note, state.estimated_bytes());
        let state_at = out.len();
        state.encode_into(&mut out);
        let (encoded, bytes) = (&out[state_at..], out.len() - state_at);
        summary.digest = state.digest_with(encoded);
        if bytes > UNCOMPRESSED_BYTES_MAX && !looks_random(encoded) && may_compress() {
            let compressed = lz4_flex::block::compress_prepend_size(encoded);
            if compressed.len() <= bytes - bytes / 8 {
                out = [&out[..state_at], &compressed].concat();
                out[0] |= COMPRESSED;
            }
        }
        out[1..][..size_of::<Digest>()].copy_from_slice(&summary.digest.0);
        EncodedRecord { value: finish_record(row, out), summary, bytes }
    }

    /// Builds an uncompressed record from an encoded state. Fault injection and tests may pass an
    /// invalid state.
    pub fn encode(row: &[u8], note: Option<&LocalNote>, state: &[u8]) -> Bytes {
        let head = match CrdtState::decode(&Bytes::copy_from_slice(state)) {
            Ok(decoded) => RecordHead::new(&decoded, RecordSummary::from_encoded(&decoded, state)),
            Err(_) => RecordHead { digest: Digest([0; 16]), visibility: Visibility::Never },
        };
        finish_record(row, [&begin_record(head, note, 0), state].concat())
    }

    /// Verifies and decodes a row's value.
    ///
    /// # Errors
    /// Returns [`CorruptRecord`] for any problem; no partial recovery is attempted.
    pub fn decode(row: &[u8], value: &Bytes) -> Result<StoredRecord, CorruptRecord> {
        let (_, note, bytes) = unpack(row, value)?;
        // A valid checksum with an invalid state indicates a bug. Treat it as corruption too.
        let state = CrdtState::decode(&bytes).map_err(|_| CorruptRecord)?;
        Ok(StoredRecord { note, state, bytes })
    }

    /// Returns the content of the record's digest row.
    pub fn summary(&self) -> RecordSummary {
        RecordSummary::from_encoded(&self.state, &self.bytes)
    }
}

/// Returns true if a short state appears to be compressed or encrypted already. Of 128 random
/// bytes, about 101 are distinct; in text, at most 70 are. For a long state, LZ4 gives up by
/// itself.
fn looks_random(state: &[u8]) -> bool {
    const SAMPLES: usize = 128;
    const DISTINCT_IF_RANDOM: std::ops::RangeInclusive<u8> = 88..=112;
    const STATE_BYTES_MAX: usize = 4 << 10;
    let mut seen = [0_u8; 256];
    for sample in 0..SAMPLES {
        seen[usize::from(state[sample * state.len() / SAMPLES])] = 1;
    }
    state.len() <= STATE_BYTES_MAX && DISTINCT_IF_RANDOM.contains(&seen.iter().sum())
}

/// Verifies a record and returns its head and its encoded state, without decoding the state.
pub(crate) fn head_and_state(
    row: &[u8],
    value: &Bytes,
) -> Result<(RecordHead, Bytes), CorruptRecord> {
    unpack(row, value).map(|(head, _, state)| (head, state))
}

/// Returns the encoded state in a record that this node has just built, unless it is compressed.
pub(crate) fn uncompressed_state(value: &Bytes) -> Option<Bytes> {
    let (_, rest) = RecordHead::take(value).filter(|_| value[0] & COMPRESSED == 0)?;
    let (_, state) = LocalNote::take(value[0] & TWO_BITS, rest.get(CHECKSUM_BYTES..)?)?;
    Some(value.slice_ref(state))
}

/// Returns true if a transaction has locked the key of this state.
pub(crate) fn has_intent(state: &CrdtState) -> bool {
    state.paxos_record().is_some_and(|it| RegisterRecord::header(&it.operations).has_intent)
}

/// Returns true if a record, or its head, has the note [`LocalNote::Copied`].
pub(crate) fn is_recovery_copy(value: &[u8]) -> bool {
    let copied = LocalNote::flag(Some(&LocalNote::Copied(Ballot::NONE)));
    value.first().is_some_and(|flags| flags & TWO_BITS == copied)
}

fn unpack(
    row: &[u8],
    value: &Bytes,
) -> Result<(RecordHead, Option<LocalNote>, Bytes), CorruptRecord> {
    let (head, rest) = RecordHead::take(value).ok_or(CorruptRecord)?;
    let body = verify(row, value, rest)?;
    let (note, state) = LocalNote::take(value[0] & TWO_BITS, body).ok_or(CorruptRecord)?;
    let bytes = match value[0] & COMPRESSED {
        0 => value.slice_ref(state),
        _ => lz4_flex::block::decompress_size_prepended(state).map_err(|_| CorruptRecord)?.into(),
    };
    Ok((head, note, bytes))
}

/// Returns the fields of a record that precede its state, in a buffer with room for the state.
fn begin_record(head: RecordHead, note: Option<&LocalNote>, state_bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEAD_BYTES + CHECKSUM_BYTES + state_bytes);
    head.encode_into(LocalNote::flag(note), &mut out);
    out.extend_from_slice(&[0; CHECKSUM_BYTES]);
    if let Some(note) = note {
        note.encode_into(&mut out);
    }
    out
}

/// Fills in the checksum of a record.
fn finish_record(row: &[u8], mut record: Vec<u8>) -> Bytes {
    const SPARE_BYTES_MAX: usize = 256; // Queues and caches count only the length.
    let head_bytes = record.len() - RecordHead::take(&record).expect("a valid head").1.len();
    let (head, rest) = record.split_at_mut(head_bytes);
    let (checksum, body) = rest.split_at_mut(CHECKSUM_BYTES);
    checksum.copy_from_slice(&record_checksum(row, head, body));
    record.shrink_to(record.len() + SPARE_BYTES_MAX);
    record.into()
}

/// Verifies a record, of which `rest` is the part after the head. Returns its note and state.
fn verify<'a>(row: &[u8], value: &[u8], rest: &'a [u8]) -> Result<&'a [u8], CorruptRecord> {
    let head = &value[..value.len() - rest.len()];
    let (checksum, body) = rest.split_first_chunk().ok_or(CorruptRecord)?;
    if *checksum == record_checksum(row, head, body) { Ok(body) } else { Err(CorruptRecord) }
}

fn record_checksum(row: &[u8], head: &[u8], body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    xxh3_64_with_seed(body, xxh3_64_with_seed(head, xxh3_64(row))).to_be_bytes()
}
