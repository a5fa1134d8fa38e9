//! Generates random operations on counters, sets, flags, maxima, LWW values and maps.
//!
//! The simulator and the torture workload use it with their own RNGs. A seed reproduces a run only
//! as long as the number and order of random draws here do not change.

pub mod strong;

use std::collections::BTreeMap;

use atoll_antientropy::{FieldChange, Increment, Kind, MapField, Operation};
use bytes::Bytes;

use crate::Op;

/// A workload client, which supplies randomness and values to the generator.
pub trait WorkloadClient {
    /// The number of operations for which a set element is contended before it is left unchanged.
    const ELEMENT_LIFETIME: u64;

    /// Returns a random number in `0..end`.
    fn below(&mut self, end: u64) -> u64;

    /// Returns a value that identifies the operation that writes it.
    fn value(&mut self, op: Op) -> Bytes;

    /// Returns the client's counter session ID and its session state.
    fn session_counters(&mut self) -> (u32, &mut SessionCounters);
}

/// For each counter key: the last sequence number and the session's running total.
pub type SessionCounters = BTreeMap<String, (u64, i64)>;

/// Generates the change that one operation makes to a key.
pub struct ChangeGenerator<'a, C> {
    /// The client that sends the operation.
    pub client: &'a mut C,
    /// The number of the operation.
    pub op: Op,
    /// The key.
    pub key: &'a str,
    /// Whether maps of this key include a maximum. The checker does not model the removal of a
    /// maximum, so such a map is never cleared.
    pub has_maximum: bool,
}

/// The fields of a map.
const FIELDS: [(&str, Kind); 7] = [
    ("count", Kind::Counter),
    ("tags", Kind::Set),
    ("on", Kind::Flag),
    ("name", Kind::Register),
    ("last", Kind::Lww),
    ("in", Kind::Map),
    ("top", Kind::Max),
];

impl<C: WorkloadClient> ChangeGenerator<'_, C> {
    /// Generates a change for a value of the given kind.
    pub fn for_kind(&mut self, kind: Kind) -> Operation {
        self.at_depth(0, kind)
    }

    /// Generates either an idempotent session increment or a plain increment that counts on every
    /// execution.
    pub fn increment(&mut self, by: i64) -> Operation {
        if !self.happens(600) {
            return Operation::Increment(Increment::Once(by));
        }
        let (session, totals) = self.client.session_counters();
        let totals = totals.entry(self.key.to_owned()).or_default();
        *totals = (totals.0 + 1, totals.1 + by);
        let (sequence, total) = *totals;
        Operation::Increment(Increment::Session { session: session.into(), sequence, total })
    }

    /// Generates a change at the given map depth. Nested counters have no sessions.
    fn at_depth(&mut self, depth: u32, kind: Kind) -> Operation {
        match kind {
            Kind::Counter if self.happens(60) => Operation::Clear,
            Kind::Counter => match self.choose(&[1, 1, 2, 5, -1, -3]) {
                by if depth == 0 => self.increment(by),
                by => Operation::Increment(Increment::Once(by)),
            },
            Kind::Set => match self.client.below(100) {
                0..=2 => Operation::Clear,
                3..=54 => Operation::Add(self.elements()),
                _ => Operation::Remove(self.elements()),
            },
            Kind::Flag => {
                use Operation::{Clear, Disable, Enable};
                self.choose(&[Enable, Enable, Disable, Clear])
            }
            Kind::Max => {
                let behind = self.client.below(200) as i64;
                Operation::Raise(i64::try_from(self.op).expect("operation IDs fit in i64") - behind)
            }
            Kind::Lww if self.happens(100) => Operation::Clear,
            Kind::Lww | Kind::Register => {
                Operation::Put { value: self.client.value(self.op), expires_ms: None }
            }
            Kind::Map => self.update(depth + 1),
            Kind::Strong => unreachable!("strong operations have their own generator"),
        }
    }

    /// Returns one or two of the currently contended set elements.
    fn elements(&mut self) -> Vec<Bytes> {
        let time = self.op / C::ELEMENT_LIFETIME + self.client.below(2);
        let mut all: Vec<Bytes> = (0..=self.client.below(2))
            .map(|_| format!("{time}{}", self.choose(&["x", "y"])).into())
            .collect();
        all.dedup();
        all
    }

    /// Generates changes to one or two fields of a map.
    fn update(&mut self, depth: u32) -> Operation {
        let is_available = |(_, kind): &(&str, Kind)| match kind {
            Kind::Map => depth == 1,
            Kind::Max => self.has_maximum,
            _ => true,
        };
        let fields: Vec<(&str, Kind)> = FIELDS.into_iter().filter(is_available).collect();
        let mut changes: Vec<(MapField, FieldChange)> = Vec::new();
        for _ in 0..=self.client.below(2) {
            let (name, kind) = self.choose(&fields);
            let field = MapField { name: Bytes::from_static(name.as_bytes()), kind };
            if changes.iter().any(|(other, _)| *other == field) {
                continue;
            }
            let is_removable = !(kind == Kind::Max || kind == Kind::Map && self.has_maximum);
            let change = match is_removable && self.happens(80) {
                true => FieldChange::Remove,
                false => FieldChange::Change(self.at_depth(depth, kind)),
            };
            changes.push((field, change));
        }
        Operation::Update(changes)
    }

    /// Returns true with a probability of `in_1000` / 1000.
    fn happens(&mut self, in_1000: u64) -> bool {
        self.client.below(1000) < in_1000
    }

    fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.client.below(choices.len() as u64) as usize].clone()
    }
}
