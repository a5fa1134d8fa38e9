//! The state of a key and the join of two states.
//!
//! A state consists of its live content and its causal context. Full records, repairs and the
//! deltas of single writes are all states, and can be joined in any order and any number of times.
//! This is the causal delta-state CRDT of Almeida, Shoker and Baquero ("Delta state replicated data
//! types", 2018):
//!
//! > (s, c) ⊔ (s', c') = ((s ∩ s') ∪ (s \ c') ∪ (s' \ c), c ∪ c')
//!
//! ```text
//!   content      context
//!   empty        empty          unknown: the identity element of the join
//!   empty        not empty      tombstone: all events in the context were deleted
//!   not empty    covers it      live
//! ```
//!
//! The context contains only complete events. If a removal arrives before the event that it
//! removes, that event is recorded in an extra context until it arrives (see `dots.rs`).
//!
//! Counters and last-write-wins values are not dot stores and join by taking the maximum.
//! Their context only lets sessions check which writes have been applied. A strong key has no
//! context.

use std::borrow::Cow;
use std::convert::Infallible;

use bytes::Bytes;

use crate::{
    CausalContext, Digest, Dot, DotEvent, HybridTimestamp, Kind, Operation, PaxosRecord,
    RETRY_WINDOW_MS, WriteStamp,
    codec::{ByteReader, DecodeError, with_buffer},
    deadlines::Deadlines,
    dots::CausalContent,
    store::ValueStore,
};

/// The state of one key of any kind, as stored, replicated and joined by nodes.
///
/// Use [`change`](CrdtState::change) to compute the delta of an operation and
/// [`read`](CrdtState::read) to get the client-visible value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CrdtState {
    store: ValueStore,
    /// The events that have been completely applied.
    context: CausalContext,
    /// Dots that were removed at all positions before their events arrived. Almost always empty.
    extra_context: CausalContext,
    /// Empty unless the kind expires as a whole and the key was given a time to live.
    pub(crate) deadlines: Deadlines,
}

impl CrdtState {
    /// Returns the state of a key with no known events.
    pub fn unknown(kind: Kind) -> CrdtState {
        CrdtState {
            store: ValueStore::empty(kind),
            context: CausalContext::new(),
            extra_context: CausalContext::new(),
            deadlines: Deadlines::default(),
        }
    }

    /// Builds a delta from its event, new content, context and extra context.
    pub(crate) fn delta(
        event: &DotEvent,
        store: ValueStore,
        context: CausalContext,
        extra_context: CausalContext,
    ) -> CrdtState {
        let mut delta =
            CrdtState { store, context, extra_context, deadlines: Deadlines::default() };
        delta.context.add(event);
        delta.prune_extra_context();
        let joined = delta.effective_context().into_owned();
        // This removes no dots, but prunes redundant extra contexts.
        delta.store.remove_observed(&CausalContext::new(), &joined);
        delta
    }

    /// Wraps the Paxos record of a strong key.
    pub fn from_paxos_record(record: PaxosRecord) -> CrdtState {
        let store = ValueStore::Strong(Some(Box::new(record)));
        CrdtState { store, ..CrdtState::unknown(Kind::Strong) }
    }

    /// Returns the Paxos record, or `None` if there is none or the key is not strong.
    pub fn paxos_record(&self) -> Option<&PaxosRecord> {
        match &self.store {
            ValueStore::Strong(record) => record.as_deref(),
            _ => None,
        }
    }

    /// Returns the kind of the value.
    pub fn kind(&self) -> Kind {
        self.store.kind()
    }

    /// Returns the causal context.
    pub fn context(&self) -> &CausalContext {
        &self.context
    }

    /// Returns the union of the context and the extra context.
    pub(crate) fn effective_context(&self) -> Cow<'_, CausalContext> {
        if self.extra_context.is_empty() {
            return Cow::Borrowed(&self.context);
        }
        Cow::Owned(self.context.union(&self.extra_context))
    }

    fn prune_extra_context(&mut self) {
        if !self.extra_context.is_empty() {
            self.extra_context = self.extra_context.without(&self.context);
        }
    }

    pub(crate) fn store(&self) -> &ValueStore {
        &self.store
    }

    /// Returns a state with the same contexts and different content.
    pub(crate) fn with_store(&self, store: ValueStore) -> CrdtState {
        CrdtState {
            store,
            context: self.context.clone(),
            extra_context: self.extra_context.clone(),
            deadlines: self.deadlines.clone(),
        }
    }

    /// Returns the state as if these events had never been received.
    pub(crate) fn without(mut self, events: &CausalContext) -> CrdtState {
        self.context = self.context.without(events);
        let known = self.effective_context().into_owned();
        self.store.remove_observed(events, &known);
        if self.is_unknown() { CrdtState::unknown(self.kind()) } else { self }
    }

    /// Merges `other` into this state. The join is commutative, associative and idempotent.
    ///
    /// Panics if the kinds differ, so the caller must check the kind of a decoded state first.
    pub fn join(&mut self, other: CrdtState) {
        let own_context = self.effective_context().into_owned();
        let other_context = other.effective_context().into_owned();
        self.deadlines.join(other.deadlines);
        self.context.join(&other.context);
        self.extra_context.join(&other.extra_context);
        self.prune_extra_context();
        let joined = match &self.extra_context {
            empty if empty.is_empty() => Cow::Borrowed(&self.context),
            extra_context => Cow::Owned(self.context.union(extra_context)),
        };
        self.store.join(&own_context, other.store, &other_context, &joined);
        if let ValueStore::Register(values) = &mut self.store
            && self.context.has_cancellations()
        {
            self.context.drop_cancelled(values);
        }
    }

    /// Returns true if joining `other` would change nothing. This is cheaper than joining and
    /// comparing. Panics if the kinds differ.
    pub fn covers(&self, other: &CrdtState) -> bool {
        let own_context = self.effective_context();
        let other_context = other.effective_context();
        self.context.covers(&other.context)
            && own_context.covers(&other_context)
            && self.deadlines.covers(&other.deadlines)
            && self.store.absorbs(&own_context, &other.store, &other_context)
    }

    /// Returns true if the state has no content and no events.
    pub fn is_unknown(&self) -> bool {
        self.store.is_empty() && self.context.is_empty() && self.extra_context.is_empty()
    }

    /// Returns true if the value was deleted, removed, disabled or reset. An expired value is not
    /// yet a tombstone.
    pub fn is_tombstone(&self) -> bool {
        !self.is_unknown() && !self.store.is_alive()
    }

    /// Returns the number of siblings in a register, including expired and duplicate ones. For
    /// other kinds, returns 1 if there is a value and 0 otherwise.
    pub fn siblings(&self) -> usize {
        match &self.store {
            ValueStore::Register(values) => values.len(),
            other => other.is_alive().into(),
        }
    }

    /// Returns the number of set elements or top-level map fields, including fields that retain
    /// only metadata. Returns 0 for other kinds.
    pub fn elements(&self) -> usize {
        self.store.elements()
    }

    /// Returns the number of sessions, operation IDs and other entries in all counters.
    pub fn counter_entries(&self) -> usize {
        self.store.counter_entries()
    }

    /// Returns the number of new sessions that the operation would add to counters that already
    /// have [`SESSIONS_FREE`](crate::SESSIONS_FREE) or more. The caller may ration these among
    /// users.
    pub fn reserved_sessions_needed(&self, operation: &Operation) -> usize {
        self.store.reserved_sessions_needed(operation)
    }

    /// Returns true if every session that the operation [resumes](Operation::resumes_session) is
    /// known here and so recent that no replica can have collected it.
    pub fn has_recent_sessions(&self, operation: &Operation, now_ms: u64) -> bool {
        self.store.knows_sessions_since(operation, now_ms.saturating_sub(RETRY_WINDOW_MS / 2))
    }

    /// Returns true if the operation is a retry, because one of its increments has been counted.
    pub fn has_counted(&self, operation: &Operation) -> bool {
        self.store.has_counted(operation)
    }

    /// Returns all siblings of a register in dot order, unfiltered. Empty for other kinds.
    pub fn values(&self) -> impl Iterator<Item = (&Dot, &Bytes)> {
        let values = match &self.store {
            ValueStore::Register(values) => Some(values),
            _ => None,
        };
        let all = values.into_iter().flat_map(|values| values.iter());
        all.filter_map(|(dot, cell)| Some((dot, cell.payload.as_ref()?)))
    }

    /// Returns the delta of a register put that replaces the values in `observed`. Intended for
    /// tests and models.
    pub fn put(observed: &CausalContext, event: DotEvent, value: Bytes) -> CrdtState {
        let put = Operation::Put { value, expires_ms: None };
        CrdtState::register_delta(observed, event, &put)
    }

    /// Returns the delta of a register delete of the values in `observed`. See
    /// [`put`](CrdtState::put).
    pub fn delete(observed: &CausalContext, event: DotEvent) -> CrdtState {
        CrdtState::register_delta(observed, event, &Operation::Clear)
    }

    fn register_delta(
        observed: &CausalContext,
        event: DotEvent,
        operation: &Operation,
    ) -> CrdtState {
        let stamp = WriteStamp { event, at: HybridTimestamp::default(), wall_ms: 0, operation: 0 };
        let empty = CrdtState::unknown(Kind::Register);
        empty.change(operation, Some(observed), &stamp).expect("a register accepts put and clear")
    }

    /// Returns the canonical encoding. Equal states have equal bytes.
    ///
    /// ```text
    ///   0x20 + kind's number, plus 0x10 if there are deadlines (1 byte) | context
    ///   | extra context (set, flag, max and map only) | deadlines, if any | content
    /// ```
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.estimated_bytes());
        self.encode_into(&mut out);
        out
    }

    /// Returns a buffer size that usually suffices for the encoding.
    pub fn estimated_bytes(&self) -> usize {
        let value_bytes = match (&self.store, self.paxos_record()) {
            (_, Some(record)) => {
                record.operations.len() + record.value.as_ref().map_or(0, Bytes::len)
            }
            (ValueStore::Lww(Some(latest)), _) => {
                latest.value.iter().flat_map(|cell| &cell.payload).map(Bytes::len).sum()
            }
            _ => self.values().map(|(_, value)| value.len()).sum(),
        };
        ESTIMATED_BYTES + self.elements() * ESTIMATED_ELEMENT_BYTES + value_bytes
    }

    /// Appends the canonical bytes.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        self.encode_contexts(out);
        self.store.encode(out);
    }

    fn encode_contexts(&self, out: &mut Vec<u8>) {
        let has_deadlines = !self.deadlines.is_empty();
        out.push(FORMAT | if has_deadlines { HAS_DEADLINES } else { 0 } | self.kind().number());
        self.context.encode_into(out);
        if has_extra_context(self.kind()) {
            self.extra_context.encode_into(out);
        }
        if has_deadlines {
            self.deadlines.encode(out);
        }
    }

    /// Decodes the canonical encoding and rejects any other. Values and elements are zero-copy
    /// slices that keep `input` alive.
    pub fn decode(input: &Bytes) -> Result<CrdtState, DecodeError> {
        CrdtState::decode_from(ByteReader::new(input))
    }

    pub(crate) fn decode_from(mut reader: ByteReader) -> Result<CrdtState, DecodeError> {
        let first = reader.byte()?;
        let number = (first & 0xe0 == FORMAT).then_some(first & 0x0f);
        let kind = number.and_then(Kind::from_number).ok_or(DecodeError::Tag(first))?;
        let context = CausalContext::decode_from(&mut reader)?;
        let extra_context = if has_extra_context(kind) {
            CausalContext::decode_from(&mut reader)?
        } else {
            CausalContext::new()
        };
        let deadlines = match first & HAS_DEADLINES {
            0 => Deadlines::default(),
            _ if kind.expires_as_a_whole() => Deadlines::decode(&mut reader)?,
            _ => return Err(DecodeError::Tag(first)),
        };
        let store = ValueStore::decode(&mut reader, kind, 1)?;
        reader.finish()?;
        let state = CrdtState { store, context, extra_context, deadlines };
        let contexts_disjoint = state.extra_context.is_empty()
            || state.extra_context.without(&state.context) == state.extra_context;
        let is_strong_with_context = state.kind() == Kind::Strong && !state.context.is_empty();
        if !contexts_disjoint
            || is_strong_with_context
            || (state.is_unknown() && !state.deadlines.is_empty())
            || !state.store.is_consistent(&state.effective_context())
        {
            return Err(DecodeError::Uncovered);
        }
        Ok(state)
    }

    /// Returns a digest for comparing replicas. It covers the kind, context, dots, expiry and
    /// content without dots, but not register payloads. A dot uniquely identifies its payload, and
    /// one replica may free a payload before another without being different.
    pub fn digest(&self) -> Digest {
        with_buffer(|metadata| {
            self.encode_contexts(metadata);
            self.store.encode_digest(metadata);
            Digest::from_bytes(metadata)
        })
    }

    /// Like `digest`, but reuses the canonical encoding for kinds that consist only of metadata.
    pub fn digest_with(&self, bytes: &[u8]) -> Digest {
        match self.kind() {
            Kind::Set | Kind::Flag | Kind::Counter | Kind::Max => Digest::from_bytes(bytes),
            Kind::Register | Kind::Lww | Kind::Map | Kind::Strong => self.digest(),
        }
    }
}

/// The initial buffer capacity, which avoids repeated reallocation.
const ESTIMATED_BYTES: usize = 128;
const ESTIMATED_ELEMENT_BYTES: usize = 32;

/// The upper three bits of the first byte. The first format supported only registers and used the
/// byte 0x01.
const FORMAT: u8 = 0x20;
const HAS_DEADLINES: u8 = 0x10;

/// Returns true if events of this kind can be partially known. A top-level register has one
/// position and replaces complete events, and the other kinds join without contexts.
fn has_extra_context(kind: Kind) -> bool {
    match kind {
        Kind::Set | Kind::Flag | Kind::Max | Kind::Map => true,
        Kind::Register | Kind::Lww | Kind::Counter | Kind::Strong => false,
    }
}

impl crdts::CvRDT for CrdtState {
    type Validation = Infallible;

    fn validate_merge(&self, _: &Self) -> Result<(), Infallible> {
        Ok(())
    }

    fn merge(&mut self, other: Self) {
        self.join(other);
    }
}
