//! The floor: what a replica remembers in place of the tombstones that it has collected.
//!
//! A tombstone says of one key which events are over. A [`Floor`] says it of all keys of a partition, with one number per actor:
//!
//! > `n3.0:(0,412]`: every event of n3.0 up to 412 is in my records, or what it wrote is gone.
//!
//! A value under the floor that its holder has no record of is *obsolete*: it comes from a restored disk, an old hint or a late
//! message. A tombstone wholly under the floor adds nothing to that and can be removed. This is the node clock of Gonçalves,
//! Almeida, Baquero and Fonte ("DottedDB: anti-entropy without Merkle trees, deletes without tombstones", 2017), with two
//! differences: a floor rises in rounds, so writes do not maintain it; and it overrules only replicas that have a lower one.
//!
//! ```text
//!   floors        join of two replicas
//!   equal         as without floors: a record that one has lost unnoticed is repaired, and the loss does not spread
//!   one higher    obsolete values of the other are left out first, as if it had never heard of them
//! ```

use std::sync::Arc;

use bytes::Bytes;

use crate::{Context, DecodeError, Dot, Kind, State, dots::Content as _, store::Store};

/// Per actor the counter up to which all events of a partition are known. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Floor(Option<Arc<Context>>);

/// One replica's state of a key, with the floor that it was held under. Deltas and hints have none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// What is held; unknown, if there is no record.
    pub state: State,
    /// What is known beyond the state's context.
    pub floor: Floor,
}

impl Replica {
    /// Makes this replica know and hold what both did. Commutative and idempotent. Panics if the kinds differ.
    pub fn join(&mut self, other: Replica) {
        let (ours, theirs) = (self.without_obsolete(&other), other.without_obsolete(self));
        if let Some(ours) = ours {
            self.state = ours;
        }
        self.state.join(theirs.unwrap_or(other.state));
        self.floor.join(&other.floor);
    }

    /// Whether all these events are known, by the context or by the floor.
    pub fn knows(&self, events: &Context) -> bool {
        let context = self.state.context();
        context.covers(events) || self.floor.context().covers(&events.without(context))
    }

    /// Whether this holds a value that is obsolete for a replica with this state and floor.
    pub fn holds_obsolete(&self, state: &State, floor: &Floor) -> bool {
        if self.floor.covers(floor) {
            return false;
        }
        let (own, under) = (self.state.store(), floor.context());
        own.has_obsolete_lww(Some(state.store()), under)
            || !(own.outlives(under) || own.outlives(&under.without(state.context())))
    }

    /// The state without the values that are obsolete for `other`; none if it has no such values.
    fn without_obsolete(&self, other: &Replica) -> Option<State> {
        if !self.holds_obsolete(&other.state, &other.floor) {
            return None;
        }
        let under = other.floor.context();
        if other.floor.covers(&self.floor) && under.covers(self.state.context()) {
            // The context goes too. The value may be of a write that was lost unacknowledged, and then what it replaced lives.
            return Some(State::unknown(self.state.kind()));
        }
        let mut store = self.state.store().clone();
        store.drop_obsolete_lww(Some(other.state.store()), under);
        Some(self.state.with(store).without(&under.without(other.state.context())))
    }
}

impl From<State> for Replica {
    fn from(state: State) -> Replica {
        Replica { state, floor: Floor::NONE }
    }
}

impl Floor {
    /// Nothing was collected.
    pub const NONE: Floor = Floor(None);

    /// Actors in a floor, at most: it travels in the header of messages, with up to 20 bytes for each.
    pub const ACTORS_MAX: usize = 1024;

    /// The lowest floor that has all these events under it.
    pub fn above(events: &Context) -> Floor {
        let mut under = Context::new();
        events.iter().for_each(|known| under.add_interval(known.actor, 0, known.hi));
        Floor((!under.is_empty()).then(|| Arc::new(under)))
    }

    /// The events under it.
    pub fn context(&self) -> &Context {
        static NOTHING: Context = Context::new();
        self.0.as_deref().unwrap_or(&NOTHING)
    }

    /// Whether no event is under it.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Whether this event is under it.
    pub fn contains(&self, dot: &Dot) -> bool {
        self.context().contains(dot)
    }

    /// Whether it is at least as high as `other`, for every actor.
    pub fn covers(&self, other: &Floor) -> bool {
        self.context().covers(other.context())
    }

    /// Whether it says all that a state does, so that the state needs no record.
    pub fn stands_for(&self, state: &State) -> bool {
        state.is_unknown() || state.floor_to_collect().is_some_and(|needed| self.covers(&needed))
    }

    /// What a client has seen, as a change of `state` needs it. A set or map notes for each removed element the events that it has
    /// yet to hear of. Collected events never arrive, so those notes would pile up.
    pub fn without_collected(&self, seen: Context, state: &State) -> Context {
        match state.kind() {
            Kind::Set | Kind::Map => seen.without(&self.context().without(state.context())),
            _ => seen,
        }
    }

    /// Rises to the higher counter of each actor.
    pub fn join(&mut self, other: &Floor) {
        match &mut self.0 {
            None => *self = other.clone(),
            Some(own) if own.covers(other.context()) => {}
            Some(own) => Arc::make_mut(own).join(other.context()),
        }
    }

    /// The canonical bytes: those of its context, and none at all for [`Floor::NONE`].
    pub fn encode(&self) -> Bytes {
        self.0.as_ref().map_or_else(Bytes::new, |under| under.encode().into())
    }

    /// Reads the canonical bytes and refuses all others.
    pub fn decode(input: &Bytes) -> Result<Floor, DecodeError> {
        if input.is_empty() {
            return Ok(Floor::NONE);
        }
        match Context::decode(input)? {
            under if under.is_empty() => Err(DecodeError::Empty),
            under if under.iter().any(|known| known.lo > 0) => Err(DecodeError::Interval),
            under => Ok(Floor(Some(Arc::new(under)))),
        }
    }
}

impl serde::Serialize for Floor {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> serde::Deserialize<'de> for Floor {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Floor, D::Error> {
        Floor::decode(&Bytes::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl Kind {
    /// Whether deleted keys of this kind can be collected. Clients keep running totals of counters, which a forgotten reset would
    /// count again; a maximum cannot be deleted; a strong key must remember its revision.
    pub fn is_collected(self) -> bool {
        match self {
            Kind::Register | Kind::Lww | Kind::Set | Kind::Flag | Kind::Map => true,
            Kind::Counter | Kind::Max | Kind::Strong => false,
        }
    }
}

/// Contexts do not remove last-write-wins values, so these are compared place by place.
impl Store {
    /// Whether there is such a value under the floor that `other` does not have in the same place.
    fn has_obsolete_lww(&self, other: Option<&Store>, under: &Context) -> bool {
        match (self, other) {
            (Store::Lww(Some(own)), Some(Store::Lww(Some(held)))) if own.dot == held.dot => false,
            (Store::Lww(Some(own)), _) => own.value.is_some() && under.contains(&own.dot),
            (Store::Map(fields), _) => fields.iter().any(|(field, own)| {
                own.has_obsolete_lww(other.and_then(|other| other.field(field)), under)
            }),
            _ => false,
        }
    }

    fn drop_obsolete_lww(&mut self, other: Option<&Store>, under: &Context) {
        if let Store::Map(fields) = self {
            fields.update(|field, own| {
                own.drop_obsolete_lww(other.and_then(|other| other.field(field)), under);
            });
        } else if self.has_obsolete_lww(other, under) {
            *self = Store::Lww(None);
        }
    }
}
