//! The causal part of a state: everything except the payloads of its values.
//!
//! Most writes replace the existing values, so a replica can apply them knowing only the dots and
//! the context. It caches this part in memory, where it takes about sixty bytes regardless of value
//! size.
//!
//! A causal part can be converted to a state only for a change or join that none of the omitted
//! payloads survives.

use crate::{
    CausalContext, CrdtState, Lifetime, Operation,
    cell::ValueCell,
    codec::{ByteReader, DecodeError},
    store::{Lww, ValueStore},
};

/// A state without the payloads of its values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CausalPart(CrdtState);

impl CrdtState {
    /// Returns the state without payloads, or `None` for sets and maps, which need their elements
    /// and fields.
    pub fn causal_part(&self) -> Option<CausalPart> {
        let store = match self.store() {
            ValueStore::Register(values) => {
                ValueStore::Register(values.map(ValueCell::without_payload))
            }
            ValueStore::Lww(latest) => {
                ValueStore::Lww(latest.as_deref().map(|Lww { at, dot, value }| {
                    let value = value.as_ref().map(ValueCell::without_payload);
                    Box::new(Lww { at: *at, dot: dot.clone(), value })
                }))
            }
            unchanged @ (ValueStore::Counter(_) | ValueStore::Flag(_) | ValueStore::Max(_)) => {
                unchanged.clone()
            }
            ValueStore::Strong(record) => {
                ValueStore::Strong(record.as_ref().map(|record| Box::new(record.without_payload())))
            }
            ValueStore::Set(_) | ValueStore::Map(_) => return None,
        };
        Some(CausalPart(self.with_store(store)))
    }
}

impl CausalPart {
    /// Returns the causal context.
    pub fn context(&self) -> &CausalContext {
        self.0.context()
    }

    /// Returns the lifetime of the full state.
    pub fn lifetime(&self) -> Lifetime {
        self.0.lifetime()
    }

    /// Returns a state that can substitute for the full state in a join with `other`, or `None` if
    /// the join needs the payloads.
    pub fn for_join(self, other: &CrdtState) -> Option<CrdtState> {
        if self.0.covers(other) {
            return Some(self.0);
        }
        let is_sufficient = match (self.0.store(), other.store()) {
            (ValueStore::Register(local), ValueStore::Register(remote)) => {
                let remote_context = other.effective_context();
                local.iter().all(|(dot, _)| remote_context.contains(dot) && !remote.contains(dot))
            }
            (ValueStore::Lww(Some(local)), ValueStore::Lww(remote)) => {
                let is_later = |remote: &Lww| (remote.at, &remote.dot) > (local.at, &local.dot);
                local.value.is_none() || remote.as_deref().is_some_and(is_later)
            }
            _ => true, // there are no payloads, or the newer record replaces them
        };
        is_sufficient.then_some(self.0)
    }

    /// Returns a state that can substitute for the full state in [`CrdtState::change`] and the
    /// following join. Returns `None` if a payload would survive the change, or must be compared
    /// because the operation ID may be a retry.
    pub fn for_change(
        self,
        operation: &Operation,
        observed: Option<&CausalContext>,
        operation_id: u128,
    ) -> Option<CrdtState> {
        let replaces = matches!(operation, Operation::Put { .. } | Operation::Clear);
        let is_sufficient = match self.0.store() {
            ValueStore::Register(values) => values.iter().all(|(dot, cell)| {
                replaces
                    && !cell.is_written_by(operation_id)
                    && observed.is_some_and(|observed| observed.contains(dot))
            }),
            ValueStore::Lww(latest) => {
                let value = latest.as_ref().and_then(|latest| latest.value.as_ref());
                value.is_none_or(|cell| replaces && !cell.is_written_by(operation_id))
            }
            _ => true,
        };
        is_sufficient.then_some(self.0)
    }

    /// Appends the encoding that [`decode`](CausalPart::decode) reads.
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        self.0.encode_into(out);
    }

    /// Decodes the output of `encode_into`.
    pub fn decode(input: &[u8]) -> Result<CausalPart, DecodeError> {
        CrdtState::decode_from(ByteReader::copying(input)).map(CausalPart)
    }
}
