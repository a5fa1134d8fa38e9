//! A bounded in-memory cache of the causal parts of records, which avoids reading them.
//!
//! A value that is being replaced need not be read, and two replicas can be compared by digest.
//! Both cases are common, so [`CommitQueue`](super::commit::CommitQueue) caches a causal summary of
//! recently written or compared records. Any write to a record atomically invalidates its entry,
//! and the writer may then insert the new one.

use atoll_antientropy::{CausalPart, CrdtState, Digest, with_buffer};
use atoll_transport::memory_limit::MemoryShare;
use quick_cache::{Weighter, sync::Cache};
use smallvec::SmallVec;

use super::{record::LocalNote, summary::RecordSummary};

/// The size of an entry and its table slot.
const ENTRY_BYTES: u64 = 256;

/// A cache by row key, with a faster hash function than the default one.
pub(super) type RowKeyCache<V, W> = Cache<CachedRowKey, V, W, foldhash::quality::RandomState>;

/// Creates a cache of a share's size, for entries of about `entry_bytes`.
pub(super) fn row_key_cache<V: Clone, W: Weighter<CachedRowKey, V> + Clone>(
    share: MemoryShare,
    entry_bytes: usize,
    weighter: W,
) -> RowKeyCache<V, W> {
    let (hasher, lifecycle) = Default::default();
    Cache::with(share.bytes() / entry_bytes, share.bytes() as u64, weighter, hasher, lifecycle)
}

/// Typical keys and summaries are stored inline, so a lookup follows no pointer.
pub(super) type CachedRowKey = SmallVec<u8, 48>;

#[derive(Clone)]
struct EncodedSummary(SmallVec<u8, 160>);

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

/// Causal summaries by row key.
pub(super) struct CausalCache(RowKeyCache<EncodedSummary, CacheWeigher>);

#[derive(Clone)]
struct CacheWeigher;

impl Weighter<CachedRowKey, EncodedSummary> for CacheWeigher {
    fn weight(&self, row: &CachedRowKey, EncodedSummary(summary): &EncodedSummary) -> u64 {
        let spilled =
            usize::from(row.spilled()) * row.len() + usize::from(summary.spilled()) * summary.len();
        ENTRY_BYTES + spilled as u64
    }
}

impl Default for CausalCache {
    fn default() -> Self {
        CausalCache(row_key_cache(MemoryShare::CAUSAL_CACHE, ENTRY_BYTES as usize, CacheWeigher))
    }
}

impl CausalCache {
    pub(super) fn get(&self, row: &[u8]) -> Option<CausalSummary> {
        // An undecodable entry counts as a miss, so the record is read instead.
        CausalSummary::decode(&self.0.get(row)?.0)
    }

    /// Returns only the cached digest.
    pub(super) fn digest(&self, row: &[u8]) -> Option<Digest> {
        self.0.get(row).and_then(|causal_summary| Some(Digest(*causal_summary.0.first_chunk()?)))
    }

    pub(super) fn insert(&self, row: &[u8], causal_summary: &CausalSummary) {
        let encoded = causal_summary.encode();
        if encoded.0.len() <= SUMMARY_BYTES_MAX {
            self.0.insert(SmallVec::from(row), encoded);
        } else {
            self.remove(row);
        }
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }

    pub(super) fn remove(&self, row: &[u8]) {
        self.0.remove(row);
    }
}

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

    /// Encodes the summary:
    ///
    /// ```text
    ///   digest, 16 bytes | length of the state, 4 | flags, 1 | optional note | causal part
    /// ```
    fn encode(&self) -> EncodedSummary {
        with_buffer(|out| {
            out.extend_from_slice(&self.summary.digest.0);
            out.extend_from_slice(&u32::try_from(self.bytes).unwrap_or(u32::MAX).to_le_bytes());
            out.push(LocalNote::flag(self.note.as_ref()));
            if let Some(note) = &self.note {
                note.encode_into(out);
            }
            self.part.encode_into(out);
            EncodedSummary(SmallVec::from(&out[..]))
        })
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        let (digest, rest) = encoded.split_first_chunk()?;
        let (bytes, rest) = rest.split_first_chunk()?;
        let (flags, rest) = rest.split_first()?;
        let (note, part) = LocalNote::take(*flags, rest)?;
        let part = CausalPart::decode(part).ok()?;
        Some(CausalSummary {
            note,
            summary: RecordSummary { digest: Digest(*digest), lifetime: part.lifetime() },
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

    /// The entry is small regardless of the value's size.
    #[test]
    fn cached_summary_round_trips_until_it_is_removed() {
        let actor = Actor::new(1, 0);
        let note = DotNote { actor, last: 5, unclean_starts: 1, role_changes: 0 };
        let note = LocalNote::Dot(note);
        let cache = CausalCache::default();
        for (row, note) in [(b"a", None), (b"b", Some(&note))] {
            let cached = causal_summary(&[7; 10_000], note);
            assert!(cached.encode().0.len() < 128);
            cache.insert(row, &cached);
            let found = cache.get(row).expect("the entry is cached");
            assert_eq!((found.note.as_ref(), found.bytes), (note, cached.bytes));
            assert_eq!((&found.part, found.summary), (&cached.part, cached.summary));
            assert_eq!(cache.digest(row), Some(cached.summary.digest));
        }
        cache.remove(b"a");
        assert!(cache.get(b"a").is_none() && cache.get(b"b").is_some());
    }

    #[test]
    fn cache_size_stays_within_its_bound() {
        let (cache, cached) = (CausalCache::default(), causal_summary(b"v", None));
        for row in 0..200_000u32 {
            cache.insert(&row.to_le_bytes(), &cached);
        }
        assert!(cache.0.weight() <= 16 << 20 && cache.0.len() > 10_000, "{}", cache.0.len());
    }
}
