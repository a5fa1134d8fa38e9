//! The keys of the torture workload, by kind and generation, and their buckets.

use atoll_client::Kind;
use rand::{Rng as _, rngs::SmallRng};

use super::TortureState;

/// A key of the torture workload.
#[derive(Clone, Debug)]
pub(super) struct TortureKey {
    /// The name in the history, prefixed with the bucket unless that is the default one.
    pub name: String,
    /// The bucket, or `None` for the default one.
    pub bucket: Option<&'static str>,
    /// The key without its bucket, unique across all buckets of a run.
    pub bytes: String,
    pub kind: Kind,
    pub generation: u64,
    pub index: u32,
}

/// The name, kind and replication factor of each bucket. The first holds registers with two
/// replicas.
pub(super) const BUCKETS: [(&str, Kind, Option<u8>); 8] = [
    ("torture-two", Kind::Register, Some(2)),
    ("torture-counter", Kind::Counter, None),
    ("torture-set", Kind::Set, None),
    ("torture-flag", Kind::Flag, None),
    ("torture-max", Kind::Max, None),
    ("torture-lww", Kind::Lww, None),
    ("torture-map", Kind::Map, None),
    (STRONG, Kind::Strong, None),
];

const STRONG: &str = "torture-strong";

/// The number of registers per generation. The last `TWO_REPLICA_REGISTERS` are in the two-replica
/// bucket.
pub(super) const REGISTERS: u32 = 40;
const TWO_REPLICA_REGISTERS: u32 = 6;

/// The number of keys of each other kind per generation. The first counter receives only positive
/// increments, which allows stricter checks on its reads. The second map has only fields that can
/// be cleared.
const KEYS_PER_OTHER_KIND: u32 = 2;

impl TortureKey {
    /// Picks a random key, usually from the newest generation and sometimes the hot key.
    pub fn draw(shared: &TortureState, rng: &mut SmallRng) -> TortureKey {
        let newest = shared.generation();
        let generation = match newest {
            0 => 0,
            newest if rng.random_bool(0.12) => rng.random_range(0..newest),
            newest => newest,
        };
        if rng.random_bool(0.5) {
            let index = match rng.random_bool(0.2) {
                true => 0,
                false => rng.random_range(0..REGISTERS),
            };
            let bucket = (index >= REGISTERS - TWO_REPLICA_REGISTERS).then_some("torture-two");
            TortureKey::new(shared, bucket, Kind::Register, generation, index)
        } else {
            let (bucket, kind, _) = BUCKETS[rng.random_range(1..BUCKETS.len())];
            TortureKey::new(
                shared,
                Some(bucket),
                kind,
                generation,
                rng.random_range(0..KEYS_PER_OTHER_KIND),
            )
        }
    }

    /// Returns the strong keys of a generation.
    pub fn strong(
        shared: &TortureState,
        generation: u64,
    ) -> [TortureKey; KEYS_PER_OTHER_KIND as usize] {
        std::array::from_fn(|index| {
            TortureKey::new(shared, Some(STRONG), Kind::Strong, generation, index as u32)
        })
    }

    fn new(
        shared: &TortureState,
        bucket: Option<&'static str>,
        kind: Kind,
        generation: u64,
        index: u32,
    ) -> TortureKey {
        let bytes = format!("{:08x}-{}-{generation}-{index}", shared.run_id, kind.as_str());
        let name = match bucket {
            Some(bucket) => format!("{bucket}/{bytes}"),
            None => bytes.clone(),
        };
        TortureKey { name, bucket, bytes, kind, generation, index }
    }

    /// Returns true for the counter and the strong key that are only incremented.
    pub fn is_increment_only(&self) -> bool {
        matches!(self.kind, Kind::Counter | Kind::Strong) && self.index == 0
    }

    /// Returns true for a map in which every field can be cleared.
    pub fn can_be_cleared(&self) -> bool {
        self.index > 0
    }
}
