//! Converts an operation into a delta, which is joined into every replica.
//!
//! Every change adds a new event to the context, even if it leaves no value, so that a session can
//! observe its own delete. Removed dots are recorded only at the *position* that the change
//! affects, such as one set element or map field (see `dots.rs`):
//!
//! ```text
//!   put into a register       removes the dots in the client's context (for a top-level
//!                             register and no client context: nothing)
//!   remove, disable, clear    removes the dots in the client's context
//!   add, enable               replaces the dots known to the coordinator with the new dot
//!   raise                     replaces the known numbers that are not greater
//!   counter, lww              removes nothing: these join without contexts
//! ```
//!
//! If the client sends no context, the coordinator reads a quorum and uses the result.
//!
//! The delta's main context, which holds complete events, gains only the new event. For a top-level
//! register it also gains the client's context, because a register has only one position.
//!
//! **Maps** are reset-remove maps. Removing a field or clearing a map removes only the observed
//! updates, and concurrent updates survive:
//!
//! ```text
//!   register, set, flag,  observed dots are removed, others remain
//!   max
//!   counter               the totals known to the coordinator are subtracted; concurrent
//!                         increments remain
//!   lww                   a timestamped delete, if the latest value was observed
//!   map                   each of its fields is removed
//! ```
//!
//! An empty field is dropped. A field that must retain metadata (a counter's reset or an LWW
//! timestamp) remains stored but is hidden from reads.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    CausalContext, ChangeError, CrdtState, DEPTH_MAX, DotEvent, ELEMENTS_MAX, ExpiryRule,
    FIELDS_MAX, FieldChange, HybridTimestamp, Kind, MapField, NAME_BYTES_MAX, Operation,
    cell::ValueCell,
    dots::{CausalContent, DotFun, DotItem, DotMap, DotSet},
    store::{Lww, ValueStore},
};

/// The metadata that a coordinator attaches to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteStamp {
    /// The dot of the change and the counter interval that it covers.
    pub event: DotEvent,
    /// The hybrid timestamp that orders last-write-wins values.
    pub at: HybridTimestamp,
    /// The wall clock time, which determines the content that has expired.
    pub wall_ms: u64,
    /// The client's operation ID, which is the same for all retries, or 0 if there is none.
    pub operation: u128,
}

impl CrdtState {
    /// Returns the delta for `operation`, to be joined into every replica.
    ///
    /// `self` is the coordinator's record, joined with the result of a prior read if the operation
    /// [removes data](Operation::removes_observed). `observed` is the client's context. If it is
    /// `None`, a put into a register adds a sibling, and a removal applies to everything in `self`.
    ///
    /// The context returned to the client may cover `observed` and the new event.
    ///
    /// Panics if `observed` contains the event. Its counter was then issued twice, and a replica
    /// that knows its first use would silently drop the change.
    pub fn change(
        &self,
        operation: &Operation,
        observed: Option<&CausalContext>,
        stamp: &WriteStamp,
    ) -> Result<CrdtState, ChangeError> {
        self.change_with_expiry(operation, observed, stamp, ExpiryRule::Keep)
    }

    /// Returns the delta for `operation` without deadlines. `store` is the content that it sees.
    pub(crate) fn content_delta(
        &self,
        store: &ValueStore,
        operation: &Operation,
        observed: Option<&CausalContext>,
        stamp: &WriteStamp,
    ) -> Result<CrdtState, ChangeError> {
        let dot = stamp.event.dot();
        assert!(
            observed.is_none_or(|observed| !observed.contains(&dot)),
            "the counter of {dot} was issued twice"
        );
        let builder = DeltaBuilder { context: self.context(), observed, stamp };
        let PartialDelta { content, removed } =
            builder.apply(store, &self.effective_context(), operation, 1)?;
        let empty = CausalContext::new();
        let (context, extra_context) = match (self.kind(), operation) {
            (Kind::Register, Operation::Put { .. }) => {
                (observed.cloned().unwrap_or_default(), empty)
            }
            (Kind::Register, _) => (removed, empty),
            _ => (empty, removed),
        };
        Ok(CrdtState::delta(&stamp.event, content, context, extra_context))
    }
}

/// The inputs needed to build a delta while descending through a state.
struct DeltaBuilder<'a> {
    /// The events that are completely contained in the state.
    context: &'a CausalContext,
    /// The client's context.
    observed: Option<&'a CausalContext>,
    stamp: &'a WriteStamp,
}

/// The effect of a change at one position.
struct PartialDelta {
    /// The content that the change writes.
    content: ValueStore,
    /// The dots that the change removes.
    removed: CausalContext,
}

impl PartialDelta {
    fn with_content(content: ValueStore) -> PartialDelta {
        PartialDelta { content, removed: CausalContext::new() }
    }
}

impl DeltaBuilder<'_> {
    /// Applies an operation to one key or field, whose known dots are `known`. A top-level map has
    /// depth 1.
    fn apply(
        &self,
        current: &ValueStore,
        known: &CausalContext,
        operation: &Operation,
        depth: usize,
    ) -> Result<PartialDelta, ChangeError> {
        let dot = self.stamp.event.dot();
        self.check_operation_id(current, operation)?;
        Ok(match (current, operation) {
            (ValueStore::Register(_), Operation::Put { value, expires_ms }) => PartialDelta {
                content: ValueStore::Register(DotFun::single(dot, self.cell(value, *expires_ms))),
                removed: self.observed_or(known),
            },
            (ValueStore::Lww(current), Operation::Put { value, expires_ms }) => {
                PartialDelta::with_content(self.lww(current, Some(self.cell(value, *expires_ms))))
            }
            (ValueStore::Lww(current), Operation::Clear) => {
                PartialDelta::with_content(self.lww(current, None))
            }
            (ValueStore::Counter(counter), Operation::Increment(increment)) => {
                let added = counter.increment(self.context, self.stamp, increment)?;
                PartialDelta::with_content(ValueStore::Counter(added))
            }
            (ValueStore::Set(current), Operation::Add(elements)) => {
                self.addition(current, elements)?
            }
            (ValueStore::Set(current), Operation::Remove(elements)) => {
                let removed_dots = |element: &Bytes| {
                    (element.clone(), self.observed_or(&current.context_at(element, known)))
                };
                let removed_dots = unique_elements(elements)?.into_iter().map(removed_dots);
                PartialDelta::with_content(ValueStore::Set(DotMap::from_sorted([], removed_dots)))
            }
            (ValueStore::Flag(current), Operation::Enable) => PartialDelta {
                content: ValueStore::Flag(DotSet::single(dot, ())),
                removed: current.dots(),
            },
            (ValueStore::Max(current), Operation::Raise(number)) => PartialDelta {
                content: ValueStore::Max(DotFun::single(dot, *number)),
                removed: replaced_numbers(current, *number),
            },
            (ValueStore::Map(current), Operation::Update(fields)) => {
                self.update(current, known, fields, depth)?
            }
            (_, Operation::Touch) if depth == 1 && current.kind().expires_as_a_whole() => {
                PartialDelta::with_content(ValueStore::empty(current.kind()))
            }
            // Strong keys change only through consensus.
            (ValueStore::Strong(_), operation) => return Err(wrong_kind(operation, Kind::Strong)),
            (ValueStore::Flag(_), Operation::Disable) | (_, Operation::Clear) => {
                self.removal(current, known)
            }
            (other, operation) => {
                return Err(wrong_kind(operation, other.kind()));
            }
        })
    }

    /// Rejects an operation ID that has already written a different value. An ID identifies one
    /// change, so that retries can be recognized.
    fn check_operation_id(
        &self,
        current: &ValueStore,
        operation: &Operation,
    ) -> Result<(), ChangeError> {
        let value = match operation {
            Operation::Put { value, .. } => Some(value),
            Operation::Clear => None,
            _ => return Ok(()),
        };
        let operation_id = self.stamp.operation;
        let is_other = |cell: &ValueCell| {
            cell.is_written_by(operation_id)
                && cell.payload.is_some()
                && cell.payload.as_ref() != value
        };
        let is_used = operation_id != 0
            && match current {
                ValueStore::Register(values) => values.iter().any(|(_, cell)| is_other(cell)),
                ValueStore::Lww(latest) => {
                    latest.iter().filter_map(|latest| latest.value.as_ref()).any(is_other)
                }
                // These kinds do not record operation IDs here.
                ValueStore::Counter(_)
                | ValueStore::Set(_)
                | ValueStore::Flag(_)
                | ValueStore::Max(_)
                | ValueStore::Map(_)
                | ValueStore::Strong(_) => false,
            };
        if is_used { Err(ChangeError::OperationIdReused) } else { Ok(()) }
    }

    /// Adds elements, replacing the existing dots of each with the new dot.
    fn addition(
        &self,
        current: &DotMap<Bytes, DotSet>,
        elements: &[Bytes],
    ) -> Result<PartialDelta, ChangeError> {
        let elements = unique_elements(elements)?;
        let new = elements.iter().filter(|element| current.get(element).is_none()).count();
        if new > 0 && current.len() + new > ELEMENTS_MAX {
            let elements = current.len() + new;
            return Err(ChangeError::TooManyElements { elements, elements_max: ELEMENTS_MAX });
        }
        let dot = self.stamp.event.dot();
        let before = |element: &&Bytes| Some(((*element).clone(), current.get(element)?.dots()));
        let replaced: Vec<_> = elements.iter().filter_map(before).collect();
        let added = elements.into_iter();
        let added = added.map(|element| (element.clone(), DotSet::single(dot.clone(), ())));
        Ok(PartialDelta::with_content(ValueStore::Set(DotMap::from_sorted(added, replaced))))
    }

    /// Applies an independent change to each listed field.
    fn update(
        &self,
        current: &DotMap<MapField, ValueStore>,
        known: &CausalContext,
        fields: &[(MapField, FieldChange)],
        depth: usize,
    ) -> Result<PartialDelta, ChangeError> {
        if depth > DEPTH_MAX {
            return Err(ChangeError::TooDeep { depth_max: DEPTH_MAX });
        }
        if fields.is_empty() {
            return Err(ChangeError::EmptyOperation);
        }
        let sorted: BTreeMap<&MapField, &FieldChange> =
            fields.iter().map(|(field, change)| (field, change)).collect();
        if sorted.len() < fields.len() {
            return Err(ChangeError::FieldTwice);
        }
        let mut content = Vec::new();
        let mut removed = Vec::new();
        let mut added_fields = 0;
        let mut removed_fields = 0;
        for (field, change) in sorted {
            check_name(&field.name)?;
            let before = current.get(field);
            let empty = ValueStore::empty(field.kind);
            let store = before.unwrap_or(&empty);
            let known = current.context_at(field, known);
            let part = match change {
                FieldChange::Remove | FieldChange::Change(Operation::Clear) => {
                    self.removal(store, &known)
                }
                FieldChange::Change(operation) => {
                    self.apply(store, &known, operation, depth + 1)?
                }
            };
            match before {
                None => added_fields += usize::from(!part.content.is_empty()),
                Some(before) if part.content.is_empty() => {
                    removed_fields += usize::from(becomes_empty(before, &part.removed))
                }
                Some(_) => {}
            }
            content.push((field.clone(), part.content));
            removed.push((field.clone(), part.removed));
        }
        let after = current.len() + added_fields - removed_fields;
        if after > FIELDS_MAX.max(current.len()) {
            return Err(ChangeError::TooManyFields { fields: after, fields_max: FIELDS_MAX });
        }
        Ok(PartialDelta::with_content(ValueStore::Map(DotMap::from_sorted(content, removed))))
    }

    /// Removes everything observed at this position.
    fn removal(&self, current: &ValueStore, known: &CausalContext) -> PartialDelta {
        let removed = match current {
            ValueStore::Lww(_) | ValueStore::Counter(_) | ValueStore::Strong(_) => {
                CausalContext::new()
            }
            ValueStore::Register(_)
            | ValueStore::Max(_)
            | ValueStore::Set(_)
            | ValueStore::Flag(_)
            | ValueStore::Map(_) => self.observed_or(known),
        };
        PartialDelta { content: self.nested_removal(current), removed }
    }

    /// Returns the content of a removal: counter resets, LWW deletes and, if the client sent no
    /// context, the extra contexts of nested positions.
    fn nested_removal(&self, current: &ValueStore) -> ValueStore {
        match current {
            ValueStore::Lww(current)
                if current.as_ref().is_some_and(|latest| self.has_observed(latest)) =>
            {
                self.lww(current, None)
            }
            // Repeat an existing delete, because other replicas may not have received it.
            ValueStore::Lww(Some(latest)) if latest.value.is_none() => current.clone(),
            ValueStore::Counter(counter) => ValueStore::Counter(counter.reset(self.context)),
            ValueStore::Set(elements) => {
                ValueStore::Set(DotMap::from_sorted([], self.observed_extra_contexts(elements)))
            }
            ValueStore::Map(fields) => {
                let parts = fields
                    .iter()
                    .map(|(field, current)| (field.clone(), self.nested_removal(current)));
                ValueStore::Map(DotMap::from_sorted(parts, self.observed_extra_contexts(fields)))
            }
            other => ValueStore::empty(other.kind()),
        }
    }

    fn observed_extra_contexts<K: DotItem, S: CausalContent>(
        &self,
        current: &DotMap<K, S>,
    ) -> Vec<(K, CausalContext)> {
        match self.observed {
            Some(_) => Vec::new(),
            None => current
                .iter_extra_contexts()
                .map(|(key, extra)| (key.clone(), extra.clone()))
                .collect(),
        }
    }

    /// Returns the client's context, or `known` if the client sent none.
    fn observed_or(&self, known: &CausalContext) -> CausalContext {
        self.observed.unwrap_or(known).clone()
    }

    /// Returns true if there is a value and the client has observed it.
    fn has_observed(&self, latest: &Lww) -> bool {
        latest.value.is_some()
            && self.observed.is_none_or(|observed| observed.contains(&latest.dot))
    }

    fn cell(&self, value: &Bytes, expires_ms: Option<u64>) -> ValueCell {
        let WriteStamp { wall_ms, operation, .. } = *self.stamp;
        let operation = self.observed.map_or(operation, |observed| observed.attempt_id(operation));
        ValueCell { payload: Some(value.clone()), written_ms: wall_ms, expires_ms, operation }
    }

    /// Builds an LWW value with a timestamp above the current one, so that it wins regardless of
    /// clock skew.
    fn lww(&self, current: &Option<Box<Lww>>, value: Option<ValueCell>) -> ValueStore {
        let latest = current.as_ref().map_or_default(|current| current.at);
        let at = self.stamp.at.max(latest.next_after(0));
        let dot = self.stamp.event.dot();
        ValueStore::Lww(Some(Box::new(Lww { at, dot, value })))
    }
}

/// The number of greater numbers that a maximum keeps beside a new one.
const GREATER_NUMBERS_MAX: usize = 15;

/// Returns the dots that raising a maximum to `number` replaces. A smaller number is stored beside
/// the greater ones, because these may have been deleted on another replica.
fn replaced_numbers(current: &DotFun<i64>, number: i64) -> CausalContext {
    let mut numbers: Vec<_> = current.iter().map(|(dot, number)| (*number, dot)).collect();
    numbers.sort_unstable_by(|a, b| b.cmp(a));
    let greater = numbers.iter().take_while(|(other, _)| *other > number).count();
    let mut replaced = CausalContext::new();
    numbers[greater.min(GREATER_NUMBERS_MAX)..].iter().for_each(|(_, dot)| replaced.add_dot(dot));
    replaced
}

fn wrong_kind(operation: &Operation, kind: Kind) -> ChangeError {
    ChangeError::WrongKind { operation: operation.name(), kind }
}

/// Returns true if the field is empty after the dots in `removed` are dropped.
fn becomes_empty(before: &ValueStore, removed: &CausalContext) -> bool {
    let mut rest = before.clone();
    rest.remove_observed(removed, removed);
    rest.is_empty()
}

/// Validates, sorts and deduplicates a client's list of elements.
fn unique_elements(elements: &[Bytes]) -> Result<BTreeSet<&Bytes>, ChangeError> {
    if elements.is_empty() {
        return Err(ChangeError::EmptyOperation);
    }
    elements.iter().try_for_each(check_name)?;
    Ok(elements.iter().collect())
}

fn check_name(name: &Bytes) -> Result<(), ChangeError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(ChangeError::NameTooLong { bytes: name.len(), bytes_max: NAME_BYTES_MAX });
    }
    Ok(())
}
