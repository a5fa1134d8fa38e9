//! The causal part of a record, which the [row table](super::row_table) keeps in place of the
//! value.
//!
//! A value that is being replaced need not be read, so a summary suffices for most writes.

use atoll_antientropy::{CausalPart, CrdtState, Digest, with_buffer};
use smallvec::SmallVec;

use super::{record::LocalNote, summary::RecordSummary};

/// Larger summaries, such as those of counters with many sessions, are not cached.
const SUMMARY_BYTES_MAX: usize = 1 << 10;

/// A record without the payloads of its values.
pub struct CausalSummary {
    /// See [`StoredRecord::note`](super::record::StoredRecord::note).
    pub note: Option<LocalNote>,
    /// The state without payloads.
    pub part: CausalPart,
    /// The content of the record's digest row.
    pub summary: RecordSummary,
    /// The encoded size of the state, including payloads.
    pub bytes: usize,
}

/// A summary without its digest. A typical one is stored inline.
///
/// ```text
///   length of the state, 4 bytes | flags, 1 | optional note | causal part
/// ```
pub(super) struct EncodedSummary(SmallVec<u8, 136>);

impl CausalSummary {
    /// Builds the summary of a record's state. Returns `None` for kinds without a separate causal
    /// part.
    pub fn new(
        note: Option<&LocalNote>,
        state: &CrdtState,
        summary: RecordSummary,
        bytes: usize,
    ) -> Option<Self> {
        if state.counter_entries() > SUMMARY_BYTES_MAX {
            return None; // Avoids copying and encoding a part that would not be cached.
        }
        Some(CausalSummary { note: note.copied(), part: state.causal_part()?, summary, bytes })
    }

    /// Encodes the summary, unless it is too large to be cached.
    pub(super) fn encode(&self) -> Option<EncodedSummary> {
        with_buffer(|out| {
            out.extend_from_slice(&u32::try_from(self.bytes).unwrap_or(u32::MAX).to_le_bytes());
            out.push(LocalNote::flag(self.note.as_ref()));
            if let Some(note) = &self.note {
                note.encode_into(out);
            }
            self.part.encode_into(out);
            (out.len() <= SUMMARY_BYTES_MAX).then(|| EncodedSummary(SmallVec::from(&out[..])))
        })
    }
}

impl EncodedSummary {
    /// Returns the size of its allocation, if it is not inline.
    pub(super) fn allocated_bytes(&self) -> usize {
        usize::from(self.0.spilled()) * self.0.len()
    }

    pub(super) fn decode(&self, digest: Digest) -> Option<CausalSummary> {
        let (bytes, rest) = self.0.split_first_chunk()?;
        let (flags, rest) = rest.split_first()?;
        let (note, part) = LocalNote::take(*flags, rest)?;
        let part = CausalPart::decode(part).ok()?;
        Some(CausalSummary {
            note,
            summary: RecordSummary { digest, lifetime: part.lifetime() },
            part,
            bytes: u32::from_le_bytes(*bytes) as usize,
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Actor, CausalContext, DotEvent, DotNote};
    use bytes::Bytes;

    use super::*;

    fn causal_summary(value: &'static [u8], note: Option<&LocalNote>) -> CausalSummary {
        let event = DotEvent::single(Actor::new(1, 0), 5);
        let state = CrdtState::put(&CausalContext::new(), event, Bytes::from_static(value));
        let bytes = state.encode().len();
        CausalSummary::new(note, &state, RecordSummary::from_state(&state), bytes)
            .expect("a register has a causal part")
    }

    /// The encoding is small regardless of the value's size.
    #[test]
    fn encoded_summary_round_trips() {
        let actor = Actor::new(1, 0);
        let note = DotNote { actor, last: 5, unclean_starts: 1, role_changes: 0 };
        let note = LocalNote::Dot(note);
        for note in [None, Some(&note)] {
            let original = causal_summary(&[7; 10_000], note);
            let encoded = original.encode().expect("the summary is small");
            assert_eq!(encoded.allocated_bytes(), 0);
            let decoded = encoded.decode(original.summary.digest).expect("the encoding is valid");
            assert_eq!((decoded.note.as_ref(), decoded.bytes), (note, original.bytes));
            assert_eq!((&decoded.part, decoded.summary), (&original.part, original.summary));
        }
    }
}
