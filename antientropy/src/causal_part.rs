//! The causal part of a state: all but the payloads of its values.
//!
//! Most changes replace what they find, and a replica that knows under which dots values lie, and what the context covers, can
//! join them without having read a single value. So it keeps this part in memory, where it takes about sixty bytes, whatever the
//! value has.
//!
//! A part never passes for a state: it becomes one only for a change or a join that none of the missing payloads outlives.

use bytes::Bytes;

use crate::{
    Context, Lifetime, Operation, State,
    cell::Cell,
    codec::DecodeError,
    store::{Lww, Store},
};

/// A state without the payloads of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CausalPart(State);

impl State {
    /// All but the payloads. None for sets and maps, where names and values are what must be known.
    pub fn causal_part(&self) -> Option<CausalPart> {
        let store = match self.store() {
            Store::Register(values) => Store::Register(values.map(Cell::without_payload)),
            Store::Lww(latest) => Store::Lww(latest.as_deref().map(|Lww { at, dot, value }| {
                let value = value.as_ref().map(Cell::without_payload);
                Box::new(Lww { at: *at, dot: dot.clone(), value })
            })),
            whole @ (Store::Counter(_) | Store::Flag(_) | Store::Max(_)) => whole.clone(),
            Store::Strong(agreed) => {
                Store::Strong(agreed.as_ref().map(|agreed| Box::new(agreed.without_payload())))
            }
            Store::Set(_) | Store::Map(_) => return None,
        };
        Some(CausalPart(self.with(store)))
    }
}

impl CausalPart {
    /// What is known.
    pub fn context(&self) -> &Context {
        self.0.context()
    }

    /// That of the whole state.
    pub fn lifetime(&self) -> Lifetime {
        self.0.lifetime()
    }

    /// What covers `other`, as the whole state does, or else can be joined with it in place of the whole state; none if that takes
    /// the payloads.
    pub fn for_join(self, other: &State) -> Option<State> {
        if self.0.covers(other) {
            return Some(self.0);
        }
        let is_enough = match (self.0.store(), other.store()) {
            (Store::Register(ours), Store::Register(theirs)) => {
                let known = other.known();
                ours.iter().all(|(dot, _)| known.contains(dot) && !theirs.holds(dot))
            }
            (Store::Lww(Some(ours)), Store::Lww(theirs)) => {
                let is_later = |theirs: &Lww| (theirs.at, &theirs.dot) > (ours.at, &ours.dot);
                ours.value.is_none() || theirs.as_deref().is_some_and(is_later)
            }
            _ => true, // there are no payloads, or those of the newer record take their place
        };
        is_enough.then_some(self.0)
    }

    /// What may be [changed](State::change) in place of the whole state, and joined with what comes of it; none if a payload
    /// outlives that, or must be looked at because the operation of this number may have been done before.
    pub fn for_change(
        self,
        operation: &Operation,
        seen: Option<&Context>,
        number: u128,
    ) -> Option<State> {
        let replaces = matches!(operation, Operation::Put { .. } | Operation::Clear);
        let is_other = |operation: u128| number == 0 || operation != number;
        let is_enough = match self.0.store() {
            Store::Register(values) => values.iter().all(|(dot, cell)| {
                replaces && is_other(cell.operation) && seen.is_some_and(|seen| seen.contains(dot))
            }),
            Store::Lww(latest) => {
                let value = latest.as_ref().and_then(|latest| latest.value.as_ref());
                value.is_none_or(|cell| replaces && is_other(cell.operation))
            }
            _ => true,
        };
        is_enough.then_some(self.0)
    }

    /// Appends bytes from which [`decode`](CausalPart::decode) makes the same.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        self.0.encode_into(out);
    }

    /// Reads what was encoded.
    pub fn decode(input: &Bytes) -> Result<CausalPart, DecodeError> {
        State::decode(input).map(CausalPart)
    }
}
