//! What is known of records without reading them: their causal parts, in memory up to a bound.
//!
//! A value that is replaced need not be read, and whether two owners hold the same can be told by a hash. Both are the usual case,
//! so [`Disk`](super::commit::Disk) keeps an outline of records that were written or compared lately. Whatever is written to a record takes its outline
//! away in the same breath; whoever knows the new one puts it there.

use atoll_antientropy::{CausalPart, Digest, State};
use bytes::Bytes;
use quick_cache::{Weighter, sync::Cache};

use super::{record::Note, summary::Summary};

/// Bytes that all outlines take together, with their names: those of some sixty thousand keys.
const BYTES_MAX: u64 = 16 << 20;

/// What an entry takes beside its bytes: two allocations, and its place in the table.
const ENTRY_BYTES: u64 = 128;

/// Outlines that are longer, of counters with many sessions, are not worth the room.
const OUTLINE_BYTES_MAX: usize = 1 << 10;

/// A record without the payloads of its values.
pub struct Outline {
    /// As in the [record](super::record::Record).
    pub note: Option<Note>,
    /// The state without payloads.
    pub part: CausalPart,
    /// What is said of it in the row of digests.
    pub summary: Summary,
    /// How many bytes the state has, payloads included.
    pub bytes: usize,
}

/// Outlines by the names of their rows.
pub(super) struct CausalCache(Cache<Box<[u8]>, Bytes, Weight>);

#[derive(Clone)]
struct Weight;

impl Weighter<Box<[u8]>, Bytes> for Weight {
    fn weight(&self, row: &Box<[u8]>, outline: &Bytes) -> u64 {
        ENTRY_BYTES + (row.len() + outline.len()) as u64
    }
}

impl Default for CausalCache {
    fn default() -> Self {
        let items = (BYTES_MAX / (2 * ENTRY_BYTES)) as usize;
        CausalCache(Cache::with_weighter(items, BYTES_MAX, Weight))
    }
}

impl CausalCache {
    pub(super) fn get(&self, row: &[u8]) -> Option<Outline> {
        Outline::decode(&self.0.get(row)?) // one that could not be read would be none: then the record is
    }

    /// The digest alone.
    pub(super) fn digest(&self, row: &[u8]) -> Option<Digest> {
        self.0.get(row).and_then(|outline| Some(Digest(*outline.first_chunk()?)))
    }

    pub(super) fn keep(&self, row: &[u8], outline: &Outline) {
        let outline = outline.encode();
        if outline.len() <= OUTLINE_BYTES_MAX {
            self.0.insert(row.into(), outline.into());
        }
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }

    pub(super) fn forget(&self, row: &[u8]) {
        self.0.remove(row);
    }
}

impl Outline {
    /// Of a state as it lies in a record; none for kinds that have no causal part of their own.
    pub fn of(note: Option<&Note>, state: &State, summary: Summary, bytes: usize) -> Option<Self> {
        Some(Outline { note: note.copied(), part: state.causal_part()?, summary, bytes })
    }

    /// ```text
    ///   digest, 16 bytes | length of the state, 4 | flags, 1 | note, if there is | causal part
    /// ```
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(192);
        out.extend_from_slice(&self.summary.digest.0);
        out.extend_from_slice(&u32::try_from(self.bytes).unwrap_or(u32::MAX).to_le_bytes());
        out.push(Note::flag(self.note.as_ref()));
        if let Some(note) = &self.note {
            note.encode_into(&mut out);
        }
        self.part.encode_into(&mut out);
        out.shrink_to_fit();
        out
    }

    fn decode(encoded: &Bytes) -> Option<Self> {
        let (digest, rest) = encoded.split_first_chunk()?;
        let (bytes, rest) = rest.split_first_chunk()?;
        let (flags, rest) = rest.split_first()?;
        let (note, part) = rest.split_at_checked(Note::bytes(*flags)?)?;
        let part = CausalPart::decode(&encoded.slice_ref(part)).ok()?;
        Some(Outline {
            note: Note::decode(note).ok()?,
            summary: Summary { digest: Digest(*digest), lifetime: part.lifetime() },
            part,
            bytes: u32::from_le_bytes(*bytes) as usize,
        })
    }
}

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Actor, Context, DotNote, Event};

    use super::*;

    fn outline(value: &'static [u8], note: Option<&Note>) -> Outline {
        let event = Event::alone(Actor::new(1, 0), 5);
        let state = State::put(&Context::new(), event, Bytes::from_static(value));
        let bytes = state.encode().len();
        Outline::of(note, &state, Summary::of(&state), bytes).expect("a register has one")
    }

    /// An outline comes back as it was kept, small whatever the value has, and goes when it is forgotten.
    #[test]
    fn an_outline_comes_back() {
        let actor = Actor::new(1, 0);
        let note = DotNote { actor, last: 5, unclean_starts: 1, role_changes: 0 };
        let note = Note::Dot(note);
        let cache = CausalCache::default();
        for (row, note) in [(b"a", None), (b"b", Some(&note))] {
            let kept = outline(&[7; 10_000], note);
            assert!(kept.encode().len() < 128);
            cache.keep(row, &kept);
            let found = cache.get(row).expect("it was kept");
            assert_eq!((found.note.as_ref(), found.bytes), (note, kept.bytes));
            assert_eq!((&found.part, found.summary), (&kept.part, kept.summary));
            assert_eq!(cache.digest(row), Some(kept.summary.digest));
        }
        cache.forget(b"a");
        assert!(cache.get(b"a").is_none() && cache.get(b"b").is_some());
    }

    /// However many records there are, their outlines take no more than the bound.
    #[test]
    fn outlines_have_a_bound() {
        let (cache, kept) = (CausalCache::default(), outline(b"v", None));
        for row in 0..200_000u32 {
            cache.keep(&row.to_le_bytes(), &kept);
        }
        assert!(cache.0.weight() <= BYTES_MAX && cache.0.len() > 10_000, "{}", cache.0.len());
    }
}
