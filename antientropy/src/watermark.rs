//! The GC watermark, which summarizes the tombstones that a replica has collected.
//!
//! A tombstone records the deleted events of one key. A [`GcWatermark`] does so for all keys of a
//! partition, with one counter per actor. For example, `n3.0:(0,412]` means that every event of
//! n3.0 up to 412 is either in the replica's records or has been deleted or overwritten.
//!
//! A value below a replica's watermark that the replica does not have is *obsolete*: it comes from
//! a restored disk, an old hint or a delayed message. A tombstone entirely below the watermark is
//! therefore redundant and can be removed. This is the node clock of Gonçalves, Almeida, Baquero
//! and Fonte ("DottedDB: anti-entropy without Merkle trees, deletes without tombstones", 2017),
//! with two differences: the watermark advances in rounds instead of on every write, and it
//! overrides only replicas with a lower watermark.
//!
//! ```text
//!   watermarks    join of two replicas
//!   equal         ordinary join: a silently lost record is repaired and the loss does not spread
//!   one higher    the other replica's obsolete values are discarded before the join
//! ```

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    CausalContext, CrdtState, DecodeError, Dot, Kind, counter::Counter, dots::CausalContent as _,
    store::ValueStore,
};

/// For each actor, the counter up to which all events of a partition are known. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GcWatermark(Option<Arc<CausalContext>>);

/// One replica's state of a key, together with its GC watermark. Deltas and hints have no
/// watermark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatermarkedState {
    /// The stored state, which is unknown if there is no record.
    pub state: CrdtState,
    /// The replica's watermark for the key's partition.
    pub watermark: GcWatermark,
}

impl WatermarkedState {
    /// Joins another replica's state and watermark into this one. Commutative and idempotent.
    /// Panics if the kinds differ.
    pub fn join(&mut self, other: WatermarkedState) {
        let local = self.without_obsolete(&other);
        let remote = other.without_obsolete(self);
        if let Some(local) = local {
            self.state = local;
        }
        self.state.join(remote.unwrap_or(other.state));
        self.watermark.join(&other.watermark);
    }

    /// Returns true if the context and the watermark together cover `events`.
    pub fn covers_events(&self, events: &CausalContext) -> bool {
        let context = self.state.context();
        context.covers(events) || self.watermark.context().covers(&events.without(context))
    }

    /// Returns true if this replica has a value that is obsolete for a replica with the given state
    /// and watermark.
    pub fn has_obsolete(&self, state: &CrdtState, watermark: &GcWatermark) -> bool {
        if self.watermark.covers(watermark) {
            return false;
        }
        if let Some(record) = self.state.paxos_record() {
            // A covered tombstone stays until this replica has the watermark that replaces it.
            let is_behind = |horizon| !self.watermark.covers_ballot(horizon);
            return state.paxos_record().is_none_or(|other| other.position().round == 0)
                && watermark.paxos_horizon().is_some_and(is_behind)
                && watermark.covers_ballot(record.position())
                && !watermark.subsumes(&self.state);
        }
        let store = self.state.store();
        let covered = watermark.context();
        store.has_obsolete_undotted(Some(state.store()), covered)
            || !(store.survives(covered) || store.survives(&covered.without(state.context())))
    }

    /// Returns the state without the values that are obsolete for `other`, or `None` if there are
    /// no such values.
    fn without_obsolete(&self, other: &WatermarkedState) -> Option<CrdtState> {
        if !self.has_obsolete(&other.state, &other.watermark) {
            return None;
        }
        if self.state.kind() == Kind::Strong {
            return Some(CrdtState::unknown(Kind::Strong));
        }
        let covered = other.watermark.context();
        if other.watermark.covers(&self.watermark) && covered.covers(self.state.context()) {
            // Discard the context too. The value may be from a lost, unacknowledged write, in which
            // case the value that it replaced is still live.
            return Some(CrdtState::unknown(self.state.kind()));
        }
        let mut store = self.state.store().clone();
        store.drop_obsolete_undotted(Some(other.state.store()), covered);
        Some(self.state.with_store(store).without(&covered.without(other.state.context())))
    }
}

impl From<CrdtState> for WatermarkedState {
    fn from(state: CrdtState) -> WatermarkedState {
        WatermarkedState { state, watermark: GcWatermark::NONE }
    }
}

impl GcWatermark {
    /// The empty watermark of a partition in which nothing has been collected.
    pub const NONE: GcWatermark = GcWatermark(None);

    /// The maximum number of actors in a watermark. It is sent in message headers and takes up to
    /// 20 bytes per actor.
    pub const ACTORS_MAX: usize = 1024;

    /// Returns the lowest watermark that covers `events`.
    pub fn covering(events: &CausalContext) -> GcWatermark {
        let mut covered = CausalContext::new();
        events.iter().for_each(|interval| covered.add_interval(interval.actor, 0, interval.hi));
        GcWatermark((!covered.is_empty()).then(|| Arc::new(covered)))
    }

    /// Returns the covered events as a context.
    pub fn context(&self) -> &CausalContext {
        static EMPTY: CausalContext = CausalContext::new();
        self.0.as_deref().unwrap_or(&EMPTY)
    }

    /// Returns true if the watermark covers no events.
    pub fn is_none(&self) -> bool {
        self.0.is_none()
    }

    /// Returns true if the watermark covers this dot.
    pub fn contains(&self, dot: &Dot) -> bool {
        self.context().contains(dot)
    }

    /// Returns true if this watermark is at least as high as `other` for every actor.
    pub fn covers(&self, other: &GcWatermark) -> bool {
        self.context().covers(other.context())
    }

    /// Returns true if the watermark makes the state redundant, so that it need not be stored.
    pub fn subsumes(&self, state: &CrdtState) -> bool {
        state.is_unknown()
            || state.watermark_to_collect().is_some_and(|needed| self.covers(&needed))
    }

    /// Removes collected events from a client's context before a set or map is changed. A removal
    /// keeps an extra context for events that have not arrived yet, and collected events never
    /// arrive, so these contexts would accumulate.
    pub fn without_collected(&self, observed: CausalContext, state: &CrdtState) -> CausalContext {
        match state.kind() {
            Kind::Set | Kind::Max | Kind::Map => {
                observed.without(&self.context().without(state.context()))
            }
            _ => observed,
        }
    }

    /// Raises each actor's counter to the maximum of both watermarks.
    pub fn join(&mut self, other: &GcWatermark) {
        match &mut self.0 {
            None => *self = other.clone(),
            Some(own) if own.covers(other.context()) => {}
            Some(own) => Arc::make_mut(own).join(other.context()),
        }
    }

    /// Returns the canonical encoding of the context, or no bytes for [`GcWatermark::NONE`].
    pub fn encode(&self) -> Bytes {
        self.0.as_ref().map_or_else(Bytes::new, |covered| covered.encode().into())
    }

    /// Decodes the canonical encoding and rejects any other.
    pub fn decode(input: &Bytes) -> Result<GcWatermark, DecodeError> {
        if input.is_empty() {
            return Ok(GcWatermark::NONE);
        }
        match CausalContext::decode(input)? {
            covered if covered.is_empty() => Err(DecodeError::Empty),
            covered if covered.iter().any(|interval| interval.lo > 0) => Err(DecodeError::Interval),
            covered => Ok(GcWatermark(Some(Arc::new(covered)))),
        }
    }
}

impl serde::Serialize for GcWatermark {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> serde::Deserialize<'de> for GcWatermark {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<GcWatermark, D::Error> {
        GcWatermark::decode(&Bytes::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

impl Kind {
    /// Returns true if a tombstone of this kind can suppress a write that the delete did not
    /// observe, by its timestamp or by a running total. A watermark covers only dots, so such a
    /// tombstone must remain for as long as any node may hold an undelivered write.
    pub fn deletes_unobserved_writes(self) -> bool {
        match self {
            Kind::Lww | Kind::Map | Kind::Counter => true,
            // Only owners store strong keys, and they all take part in a collection.
            Kind::Register | Kind::Set | Kind::Flag | Kind::Max | Kind::Strong => false,
        }
    }
}

/// Contexts do not remove last-write-wins values and counters, so these are compared field by
/// field.
impl ValueStore {
    /// Returns true if the watermark covers an LWW value or a running total that `other` does not
    /// have at the same position.
    fn has_obsolete_undotted(&self, other: Option<&ValueStore>, covered: &CausalContext) -> bool {
        match (self, other) {
            (ValueStore::Lww(Some(local)), Some(ValueStore::Lww(Some(remote))))
                if local.dot == remote.dot =>
            {
                false
            }
            (ValueStore::Lww(Some(local)), _) => {
                local.value.is_some() && covered.contains(&local.dot)
            }
            (ValueStore::Counter(local), _) => local.has_obsolete(counter_of(other), covered),
            (ValueStore::Map(fields), _) => fields.iter().any(|(field, local)| {
                local.has_obsolete_undotted(other.and_then(|other| other.field(field)), covered)
            }),
            _ => false,
        }
    }

    fn drop_obsolete_undotted(&mut self, other: Option<&ValueStore>, covered: &CausalContext) {
        if let ValueStore::Map(fields) = self {
            fields.update(|field, local| {
                local.drop_obsolete_undotted(other.and_then(|other| other.field(field)), covered);
            });
        } else if let ValueStore::Counter(counter) = self {
            counter.drop_obsolete(counter_of(other), covered);
        } else if self.has_obsolete_undotted(other, covered) {
            *self = ValueStore::Lww(None);
        }
    }
}

fn counter_of(store: Option<&ValueStore>) -> Option<&Counter> {
    if let Some(ValueStore::Counter(counter)) = store { Some(counter) } else { None }
}
