//! Generates random changes of counters, sets, flags, maxima, LWW values and maps.

use atoll_check::Op;
use atoll_client::{
    FieldChange, Increment,
    Kind::{self, Counter, Flag, Lww, Map, Max, Register, Set, Strong},
    MapField, Operation,
};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;

use crate::{keys::Key, written_value};

/// The number of operations for which a set element is contended before it is left unchanged.
const ELEMENT_LIFETIME: u64 = 60;

/// The fields of a map.
const FIELDS: [(&str, Kind); 7] = [
    ("count", Counter),
    ("tags", Set),
    ("on", Flag),
    ("name", Register),
    ("last", Lww),
    ("in", Map),
    ("top", Max),
];

/// Generates the change that the operation `op` makes to a key. A value in it has `padding` more
/// bytes than the minimum.
pub(super) fn draw(rng: &mut SeededRng, key: &Key, op: Op, padding: usize) -> Operation {
    match &*key.id {
        "counter/up" => Operation::Increment(Increment::Once(1)),
        "map/b" if rng.happens(30) => Operation::Clear,
        id => ChangeGenerator { rng, op, padding, has_maximum: id == "map/a" }
            .at_depth(0, key.bucket.kind),
    }
}

struct ChangeGenerator<'a> {
    rng: &'a mut SeededRng,
    op: Op,
    padding: usize,
    /// Whether maps of this key include a maximum. The checker does not model the removal of a
    /// maximum, so such a map is never cleared.
    has_maximum: bool,
}

impl ChangeGenerator<'_> {
    /// Generates a change at the given map depth.
    fn at_depth(&mut self, depth: u32, kind: Kind) -> Operation {
        match kind {
            Counter if self.rng.happens(60) => Operation::Clear,
            Counter => {
                Operation::Increment(Increment::Once(self.rng.choose(&[1, 1, 2, 5, -1, -3])))
            }
            Set => match self.rng.below(100) {
                0..=2 => Operation::Clear,
                3..=54 => Operation::Add(self.elements()),
                _ => Operation::Remove(self.elements()),
            },
            Flag => {
                use Operation::{Clear, Disable, Enable};
                self.rng.choose(&[Enable, Enable, Disable, Clear])
            }
            Max => {
                let behind = self.rng.below(200) as i64;
                Operation::Raise(self.op.cast_signed() - behind)
            }
            Lww if self.rng.happens(100) => Operation::Clear,
            Lww | Register => {
                Operation::Put { value: written_value(self.op, self.padding), expires_ms: None }
            }
            Map => self.update(depth + 1),
            Strong => unreachable!("strong operations have their own generator"),
        }
    }

    /// Returns one or two of the currently contended set elements.
    fn elements(&mut self) -> Vec<Bytes> {
        let time = self.op / ELEMENT_LIFETIME + self.rng.below(2);
        let mut all: Vec<Bytes> = (0..=self.rng.below(2))
            .map(|_| format!("{time}{}", self.rng.choose(&["x", "y"])).into())
            .collect();
        all.dedup();
        all
    }

    /// Generates changes to one or two fields of a map.
    fn update(&mut self, depth: u32) -> Operation {
        let is_available = |(_, kind): &(&str, Kind)| match kind {
            Map => depth == 1,
            Max => self.has_maximum,
            _ => true,
        };
        let fields = Vec::from_iter(FIELDS.into_iter().filter(is_available));
        let mut changes = Vec::new();
        for _ in 0..=self.rng.below(2) {
            let (name, kind) = self.rng.choose(&fields);
            let field = MapField { name: Bytes::from_static(name.as_bytes()), kind };
            if changes.iter().any(|(other, _)| *other == field) {
                continue;
            }
            let is_removable = !(kind == Max || kind == Map && self.has_maximum);
            let change = if is_removable && self.rng.happens(80) {
                FieldChange::Remove
            } else {
                FieldChange::Change(self.at_depth(depth, kind))
            };
            changes.push((field, change));
        }
        Operation::Update(changes)
    }
}
