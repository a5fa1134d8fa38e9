//! Converts a state from a backup into a delta of the cluster that restores it.
//!
//! The original dots cannot be kept. A GC watermark of the cluster may cover them, which would make
//! the values obsolete, or a node may yet assign them to another write. Everything else is kept:
//! siblings, timestamps, operation IDs, counter sessions and deadlines.
//!
//! Dots must differ only between the siblings at one position and between content with different
//! deadlines, so a key needs few new dots however large it is.

use std::collections::BTreeMap;

use crate::{
    Actor, CausalContext, CrdtState, Dot, DotEvent,
    deadlines::{Deadline, Deadlines},
    dots::{DotFun, DotMap},
    expiry::ContentEvents,
    store::{Lww, ValueStore},
};

/// Assigns consecutive dots to the content of one state.
struct DotAssignment<'a> {
    deadlines: &'a Deadlines,
    first: Dot,
    /// The new dot for each deadline and index among siblings.
    dots: BTreeMap<(Option<Deadline>, usize), Dot>,
}

impl CrdtState {
    /// Returns a delta that gives an unknown key the value of this state, and the last counter in
    /// it. The delta uses all counters of `actor` from `first` to that one, which must be new.
    ///
    /// Joining several such deltas of one state gives the same value as joining one.
    pub fn reissued(&self, actor: Actor, first: u64) -> (CrdtState, u64) {
        let deadlines = &self.deadlines;
        let dots = BTreeMap::new();
        let mut assignment =
            DotAssignment { deadlines, first: Dot { actor, counter: first }, dots };
        let store = assignment.store(self.store());
        let event = DotEvent { actor, after: first - 1, counter: assignment.next().counter };
        let mut delta = CrdtState::delta(&event, store, CausalContext::new(), CausalContext::new());
        for ((deadline, _), dot) in assignment.dots {
            if let Some(deadline) = deadline {
                delta.deadlines.assign(deadline, DotEvent::single(actor, dot.counter).context());
            }
        }
        (delta, event.counter)
    }
}

impl DotAssignment<'_> {
    fn next(&self) -> Dot {
        Dot { actor: self.first.actor, counter: self.first.counter + self.dots.len() as u64 }
    }

    fn dot(&mut self, events: ContentEvents, index: usize) -> Dot {
        let next = self.next();
        self.dots.entry((self.deadlines.of_content(events), index)).or_insert(next).clone()
    }

    fn siblings<V: Clone>(&mut self, values: &DotFun<V>) -> DotFun<V> {
        let values = values.iter().enumerate();
        values.map(|(index, (dot, value))| (self.dot(dot.into(), index), value.clone())).collect()
    }

    fn store(&mut self, store: &ValueStore) -> ValueStore {
        match store {
            ValueStore::Register(values) => ValueStore::Register(self.siblings(values)),
            ValueStore::Flag(dots) => ValueStore::Flag(self.siblings(dots)),
            ValueStore::Max(numbers) => ValueStore::Max(self.siblings(numbers)),
            ValueStore::Set(elements) => {
                let all = elements.iter().map(|(name, dots)| (name.clone(), self.siblings(dots)));
                ValueStore::Set(DotMap::from_sorted(all, []))
            }
            ValueStore::Map(fields) => {
                let all = fields.iter().map(|(name, field)| (name.clone(), self.store(field)));
                ValueStore::Map(DotMap::from_sorted(all, []))
            }
            ValueStore::Counter(counter) => {
                ValueStore::Counter(counter.reissued(|events| self.dot(events, 0)))
            }
            ValueStore::Lww(Some(latest)) => {
                let dot = self.dot((&latest.dot).into(), 0);
                ValueStore::Lww(Some(Box::new(Lww { dot, ..Lww::clone(latest) })))
            }
            ValueStore::Lww(None) | ValueStore::Strong(_) => store.clone(),
        }
    }
}
