//! Who adds up increments, so that each counts once and none is lost.
//!
//! An increment must not count twice if its request is sent twice, and it must not vanish because somebody else has used its
//! name before. Who names it decides what may go wrong:
//!
//! | increment | named by | sent again if unsure | stays in the counter, about 30 bytes each |
//! |---|---|---|---|
//! | plain, or of a session in a file | its coordinator, which adds it to a running total of its own | no | one entry per node, and one more after each crash of a node |
//! | with an operation number ([`Options::operation`](crate::Options::operation)) | the number | yes, at any time and anywhere | one entry per increment |
//! | of a session in memory | the session, which sends its running total | yes | one entry per session |
//!
//! **No running total is ever kept in a file.** It was, once: a home directory was restored from a backup, the session in it gave
//! sequence numbers again that the cluster had seen, and its increments were acknowledged and lost, because the greater number
//! wins. The same happens with a cloned machine and an image that contains a session. The cluster cannot reliably tell such a
//! session from a healthy one: at W = 1 the increments that it has forgotten may be on a node that is out of reach. So
//! totals belong to whoever cannot go back in time unnoticed: a running process, or a node, which takes a new incarnation when
//! its disk was put back (`node/src/membership/startup.rs`).
//!
//! One copy remains that nobody notices: that of a running process with its memory, by a snapshot of a virtual machine.

use std::collections::{BTreeMap, btree_map::Entry};

use atoll_antientropy::{FieldChange, Increment, Operation};
use bytes::Bytes;

use super::{Name, SESSION_KEYS_MAX};

/// Where in a map a counter lies: names and kinds of fields, from outside. Empty for a counter that is a key's value.
type Path = Vec<(Bytes, u8)>;

/// A counter: its key, and where it lies there.
type Place = (Name, Path);

/// The running totals of a session in memory.
pub(super) struct Totals {
    /// The session's name in counters. Drawn for this value and used by nobody else.
    session: u128,
    shares: BTreeMap<Place, Share>,
}

/// What a session adds to one counter.
enum Share {
    Own {
        sequence: u64,
        total: i64,
    },
    /// The counter has no room for another session.
    OfCoordinators,
}

/// Increments that were added to running totals, to be taken back if they were certainly not applied.
pub(super) type Added = Vec<(Place, i64)>;

impl Totals {
    pub(super) fn new() -> Self {
        Totals { session: rand::random(), shares: BTreeMap::new() }
    }

    /// The operation with its increments added to the totals. Those that do not fit there are left to the coordinator.
    pub(super) fn add(&mut self, name: &Name, operation: &Operation) -> (Operation, Added) {
        let mut added = Vec::new();
        let operation = with_increments(operation, &mut Vec::new(), &mut |path, by| {
            let place = (name.clone(), path.clone());
            let increment = self.increment(place.clone(), by);
            if increment != Increment::Once(by) {
                added.push((place, by));
            }
            increment
        });
        (operation, added)
    }

    fn increment(&mut self, place: Place, by: i64) -> Increment {
        let is_full = self.shares.len() >= SESSION_KEYS_MAX;
        let share = match self.shares.entry(place) {
            Entry::Vacant(_) if is_full => return Increment::Once(by),
            entry => entry.or_insert(Share::Own { sequence: 0, total: 0 }),
        };
        let Share::Own { sequence, total } = share else { return Increment::Once(by) };
        let Some(sum) = total.checked_add(by) else { return Increment::Once(by) };
        (*sequence, *total) = (*sequence + 1, sum);
        Increment::Session { session: self.session, sequence: *sequence, total: sum }
    }

    /// What was certainly not applied is not counted with the next one either. The sequence numbers stay used.
    pub(super) fn take_back(&mut self, added: &Added) {
        for (place, by) in added {
            if let Some(Share::Own { total, .. }) = self.shares.get_mut(place) {
                *total -= by;
            }
        }
    }

    /// These counters refuse another session. From now on their coordinators add up what is counted there.
    pub(super) fn leave_to_coordinators(&mut self, added: Added) {
        for (place, _) in added {
            self.shares.insert(place, Share::OfCoordinators);
        }
    }
}

/// Whether there is nothing but increments in it.
pub(super) fn only_counts(operation: &Operation) -> bool {
    match operation {
        Operation::Increment(_) => true,
        Operation::Update(changes) => changes.iter().all(
            |(_, change)| matches!(change, FieldChange::Change(operation) if only_counts(operation)),
        ),
        _ => false,
    }
}

/// The operation with its increments named by this number: however often it is carried out, it counts once.
pub(crate) fn numbered(operation: &Operation, number: u128) -> Operation {
    let first = |by| Increment::Session { session: number, sequence: 1, total: by };
    with_increments(operation, &mut Vec::new(), &mut |_, by| first(by))
}

/// The operation with each increment that has no name yet replaced by what `count` makes of it.
fn with_increments(
    operation: &Operation,
    path: &mut Path,
    count: &mut dyn FnMut(&Path, i64) -> Increment,
) -> Operation {
    match operation {
        Operation::Increment(Increment::Once(by)) => Operation::Increment(count(path, *by)),
        Operation::Update(changes) => {
            let mut counted = Vec::with_capacity(changes.len());
            for (field, change) in changes {
                let change = match change {
                    FieldChange::Remove => FieldChange::Remove,
                    FieldChange::Change(operation) => {
                        path.push((field.name.clone(), field.kind.number()));
                        let operation = with_increments(operation, path, count);
                        path.pop();
                        FieldChange::Change(operation)
                    }
                };
                counted.push((field.clone(), change));
            }
            Operation::Update(counted)
        }
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use atoll_antientropy::{Field, Kind};

    use super::*;

    fn once(by: i64) -> Operation {
        Operation::Increment(Increment::Once(by))
    }

    fn name(key: usize) -> Name {
        ([0; 16], key.to_string().into())
    }

    fn sent(operation: &Operation) -> Option<(u64, i64)> {
        match operation {
            Operation::Increment(Increment::Session { sequence, total, .. }) => {
                Some((*sequence, *total))
            }
            Operation::Increment(Increment::Once(_)) => None,
            other => panic!("no increment: {other:?}"),
        }
    }

    /// Totals run on; what was not applied is taken back, and its sequence number stays used.
    #[test]
    fn totals_run_on_and_sequence_numbers_are_used_once() {
        let mut totals = Totals::new();
        assert_eq!(sent(&totals.add(&name(1), &once(5)).0), Some((1, 5)));
        let (second, added) = totals.add(&name(1), &once(3));
        assert_eq!(sent(&second), Some((2, 8)));
        totals.take_back(&added);
        assert_eq!(sent(&totals.add(&name(1), &once(1)).0), Some((3, 6)));
        assert_eq!(sent(&totals.add(&name(2), &once(1)).0), Some((1, 1)), "another counter");
    }

    /// A session that had counted on 10,000 counters refused to count on another one. Now the coordinator adds up what does
    /// not fit here, as it does where a counter has no room for another session, and beyond 64 bits.
    #[test]
    fn counting_goes_on_where_a_session_has_no_room() {
        let mut totals = Totals::new();
        for key in 0..SESSION_KEYS_MAX {
            assert_eq!(sent(&totals.add(&name(key), &once(1)).0), Some((1, 1)));
        }
        let (beyond, added) = totals.add(&name(SESSION_KEYS_MAX), &once(1));
        assert_eq!((beyond, added.len()), (once(1), 0));
        assert_eq!(sent(&totals.add(&name(7), &once(1)).0), Some((2, 2)), "a known one goes on");
        let (_, added) = totals.add(&name(7), &once(1));
        totals.leave_to_coordinators(added);
        assert_eq!(totals.add(&name(7), &once(1)).0, once(1));
        assert_eq!(sent(&totals.add(&name(8), &once(i64::MAX - 1)).0), Some((2, i64::MAX)));
        assert_eq!(totals.add(&name(8), &once(1)).0, once(1));
    }

    /// Every increment in a map has a place of its own, and with a number all of them bear it.
    #[test]
    fn increments_in_maps_are_named_too() {
        let field = |name: &'static str, kind| Field { name: name.into(), kind };
        let change = |field, operation| (field, FieldChange::Change(operation));
        let hits = |by| change(field("hits", Kind::Counter), once(by));
        let inner = change(field("in", Kind::Map), Operation::Update(vec![hits(3)]));
        let gone = (field("old", Kind::Set), FieldChange::Remove);
        let update = Operation::Update(vec![hits(2), inner, gone]);
        let (counted, added) = Totals::new().add(&name(1), &update);
        assert_eq!(added.iter().map(|(_, by)| *by).collect::<Vec<_>>(), [2, 3]);
        assert!(!counted.repeats_safely(), "a removal is in it");
        let Operation::Update(changes) = numbered(&update, 9) else { panic!("an update") };
        let ninth = |by| {
            let increment = Increment::Session { session: 9, sequence: 1, total: by };
            FieldChange::Change(Operation::Increment(increment))
        };
        assert_eq!((changes[0].1.clone(), changes[2].1.clone()), (ninth(2), FieldChange::Remove));
        let FieldChange::Change(Operation::Update(inner)) = &changes[1].1 else { panic!("a map") };
        assert_eq!(inner[0].1, ninth(3));
    }
}
