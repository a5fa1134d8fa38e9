//! How long a record takes space: until it is deleted, until it expires, until it is collected, or for ever.
//!
//! ```text
//!   Expires ──[State::expire]──▶ Tombstone ──a floor covers it──▶ no record
//!   Alive ───────a delete──────▶ Tombstone, or PermanentTombstone
//! ```

use crate::{
    Context, Event, Floor, State,
    cell::Cell,
    store::{Lww, Store},
};

/// What becomes of a record if no client changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// It has values, and they stay.
    Alive,
    /// The first of its values expires at this time, in milliseconds since 1970.
    Expires(u64),
    /// It is deleted, and is removed once a floor covers it.
    Tombstone,
    /// It is deleted and stays: a counter, a map with one, or a strong key ([`Kind::is_collected`](crate::Kind::is_collected)).
    PermanentTombstone,
}

impl State {
    /// What becomes of a record with this state. Values inside maps do not count as expiring.
    pub fn lifetime(&self) -> Lifetime {
        if self.is_tombstone() {
            return match self.store().is_collected() {
                true => Lifetime::Tombstone,
                false => Lifetime::PermanentTombstone,
            };
        }
        let first_end = match self.store() {
            Store::Register(values) => values.iter().filter_map(|(_, cell)| cell.expires_ms).min(),
            Store::Lww(Some(latest)) => latest.value.as_ref().and_then(|cell| cell.expires_ms),
            _ => None,
        };
        first_end.map_or(Lifetime::Alive, Lifetime::Expires)
    }

    /// The lowest floor under which this tombstone can be removed; none for any other [`Lifetime`].
    pub fn floor_to_collect(&self) -> Option<Floor> {
        (self.lifetime() == Lifetime::Tombstone).then(|| {
            let mut known = self.known().into_owned();
            self.store().add_notes(&mut known);
            Floor::above(&known)
        })
    }

    /// The wall time of its latest last-write-wins stamp, if it has any. A tombstone must stay until that is past: a put is stamped
    /// after the delete that it has seen, by the record or else by the clock.
    pub fn latest_stamp_ms(&self) -> Option<u64> {
        self.store().latest_stamp_ms()
    }

    /// The delta that deletes the values which have expired by `wall_ms`; none if there are none.
    ///
    /// It also covers all that they had replaced, so a replica that missed them does not keep an older value. It covers no value
    /// that lives on, whether or not this state knows of it. It does cover what those had replaced: send others the state
    /// that it leads to, not the delta alone.
    pub fn expire(&self, wall_ms: u64, event: &Event) -> Option<State> {
        if !matches!(self.lifetime(), Lifetime::Expires(end) if end <= wall_ms) {
            return None;
        }
        let lives = |cell: &Cell| cell.expires_ms.is_none_or(|end| wall_ms < end);
        let (left, seen) = match self.store() {
            Store::Register(values) => {
                let mut living = Context::new();
                for (dot, _) in values.iter().filter(|(_, cell)| lives(cell)) {
                    living.add_interval(dot.actor, dot.counter - 1, dot.counter);
                }
                (Store::empty(self.kind()), self.context().without(&living))
            }
            // under the value's own stamp: a new one would also win against a later put that has not arrived here
            Store::Lww(Some(latest)) => {
                let deleted = Lww { at: latest.at, dot: latest.dot.clone(), value: None };
                (Store::Lww(Some(Box::new(deleted))), self.context().clone())
            }
            _ => unreachable!("no other kind expires"),
        };
        Some(State::delta(event, left, seen, Context::new()))
    }
}

impl Store {
    fn is_collected(&self) -> bool {
        match self {
            Store::Map(fields) => fields.iter().all(|(_, field)| field.is_collected()),
            other => other.kind().is_collected(),
        }
    }

    fn latest_stamp_ms(&self) -> Option<u64> {
        match self {
            Store::Lww(latest) => latest.as_ref().map(|latest| latest.at.ms()),
            Store::Map(fields) => fields.iter().filter_map(|(_, own)| own.latest_stamp_ms()).max(),
            _ => None,
        }
    }

    /// Adds the events that are known in single places only.
    fn add_notes(&self, known: &mut Context) {
        match self {
            Store::Set(elements) => elements.notes().for_each(|(_, more)| known.join(more)),
            Store::Map(fields) => {
                fields.notes().for_each(|(_, more)| known.join(more));
                fields.iter().for_each(|(_, field)| field.add_notes(known));
            }
            _ => {}
        }
    }
}
