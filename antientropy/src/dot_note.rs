//! Dot notes, which determine the interval that a coordinator's next event may cover.
//!
//! An event may cover all counters since its actor's previous event on the key, which keeps the
//! context at one interval. An incorrect claim destroys writes: covering (4, 9] removes event 7 if
//! it exists. A node therefore stores a local, unreplicated note with each record that it
//! coordinates, including hint records on a fallback:
//!
//! ```text
//!   actor              the actor of the last local event
//!   last               its counter
//!   unclean starts     the node's number of unclean starts at that time
//!   role changes       its number of role changes for the partition at that time
//! ```
//!
//! A note is trusted only if it cannot have missed an event. A crash may roll the note back, and in
//! another role the node stores its notes elsewhere. Deriving `last` from the record is unsafe for
//! the same reason: the record may have lost an event that other replicas still hold.
//! `tests/integration/oracle` counts the writes that each of these shortcuts loses.

use crate::{Actor, DotEvent};

/// A node's local record of its last event on a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DotNote {
    /// The actor of that event.
    pub actor: Actor,
    /// The counter of that event.
    pub last: u64,
    /// [`ActorState::unclean_starts`] at that time.
    pub unclean_starts: u64,
    /// [`ActorState::role_changes`] at that time.
    pub role_changes: u64,
}

/// The current node state that determines whether a dot note is still valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ActorState {
    /// The node's current actor.
    pub actor: Actor,
    /// The number of starts that followed an unclean shutdown.
    pub unclean_starts: u64,
    /// The number of times that the node's role for this partition has changed.
    pub role_changes: u64,
}

impl ActorState {
    /// Returns the event for `counter`, and the note to store atomically with the record.
    ///
    /// With a valid note, the event covers (last, counter]; otherwise it covers only its own dot.
    /// Panics if the counter is not above that of a valid note, which means that it was issued
    /// twice.
    pub fn event(&self, note: Option<&DotNote>, counter: u64) -> (DotEvent, DotNote) {
        let ActorState { actor, unclean_starts, role_changes } = *self;
        let event = match note.filter(|note| self.trusts(note)) {
            Some(note) => {
                assert!(counter > note.last, "counter {counter} was already issued");
                DotEvent { actor, after: note.last, counter }
            }
            None => DotEvent::single(actor, counter),
        };
        (event, DotNote { actor, last: counter, unclean_starts, role_changes })
    }

    /// Returns true if the note cannot have missed an event.
    fn trusts(&self, note: &DotNote) -> bool {
        note.actor == self.actor
            && note.unclean_starts == self.unclean_starts
            && note.role_changes == self.role_changes
    }
}
