//! Computes the operations that turn the current value of a key into an exported one.
//!
//! All operations carry the context of the read on which they are based. The first put into a
//! register therefore replaces the values that were read, and each further put adds a sibling.
//!
//! A counter is incremented by the difference, in a session whose ID is a hash of the context and
//! the difference. If a later read misses that increment, it returns the same context, so the
//! increment is repeated in the same session and counts once. After a delete the context differs,
//! and the increment counts again.

use atoll_antientropy::{
    ContextToken, FieldChange, Increment, Kind, MapField, Operation, ReadValue,
};
use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;

use super::content_id;
use crate::{
    RequestError,
    export::{ExportEntry, ExportSibling, ExportValue},
};

/// The number of elements and fields in one update of a map, below the limit of the decoder.
const UPDATE_ITEMS_MAX: usize = 8000;

/// The operations for one key.
#[derive(Debug)]
pub(super) struct ReplacementPlan {
    /// The operations, to be applied in order.
    pub steps: Vec<Operation>,
    /// False if the key must be read and planned again afterwards. Siblings in a map field can be
    /// written only with a context, which a new key does not have.
    pub is_complete: bool,
}

/// The operations for one map field, or for a whole key of another kind.
struct LeafOperations {
    path: Vec<MapField>,
    operations: Vec<Operation>,
}

struct Planner<'a> {
    context: Option<&'a ContextToken>,
    leaves: Vec<LeafOperations>,
    /// The first sibling of each map field whose siblings cannot be written without a context.
    deferred: Vec<LeafOperations>,
}

impl ReplacementPlan {
    /// Plans the replacement of `current`, which was read with `expires_ms` and `context`, by
    /// `target`. Each step must be sent with the target's expiry time.
    pub(super) fn new(
        current: &ReadValue,
        expires_ms: Option<u64>,
        context: Option<&ContextToken>,
        target: &ExportEntry,
    ) -> Result<ReplacementPlan, RequestError> {
        if current.kind() != target.value.kind() {
            return Err(RequestError::OtherKind(current.kind()));
        }
        // A read does not distinguish a counter without a value from one whose sum is 0.
        let current = ExportEntry::from_read(target.key.clone(), current, expires_ms)
            .filter(|entry| entry.value != ExportValue::Counter(0) || entry.expires_ms.is_some());
        let mut planner = Planner { context, leaves: Vec::new(), deferred: Vec::new() };
        planner.replace(&[], current.as_ref(), target)?;
        let Planner { mut leaves, deferred, .. } = planner;
        let is_complete = deferred.is_empty();
        // Any write creates a context. Deferred fields are written only by themselves, because that
        // update is repeated by the next plan under the same ID, and so cannot add a sibling.
        if leaves.is_empty() {
            leaves = deferred;
        }
        let mut steps = match target.value.kind() {
            Kind::Map => pack_updates(leaves),
            _ => leaves.pop().map(|leaf| leaf.operations).unwrap_or_default(),
        };
        if steps.is_empty() && current.is_some_and(|entry| entry.expires_ms != target.expires_ms) {
            steps.push(Operation::Touch);
        }
        Ok(ReplacementPlan { steps, is_complete })
    }
}

impl Planner<'_> {
    fn replace(
        &mut self,
        path: &[MapField],
        current: Option<&ExportEntry>,
        target: &ExportEntry,
    ) -> Result<(), RequestError> {
        if current == Some(target) {
            return Ok(());
        }
        let put = |value: &Bytes, expires_ms| Operation::Put { value: value.clone(), expires_ms };
        let operations = match (&target.value, current.map(|current| &current.value)) {
            (ExportValue::Register(siblings), _) => {
                let put = |sibling: &ExportSibling| put(&sibling.value, sibling.expires_ms);
                if siblings.len() > 1 && !path.is_empty() && self.context.is_none() {
                    let (path, operations) = (path.to_vec(), vec![put(&siblings[0])]);
                    self.deferred.push(LeafOperations { path, operations });
                    return Ok(());
                }
                siblings.iter().map(put).collect()
            }
            (ExportValue::Lww(value) | ExportValue::Strong(value), _) => {
                vec![put(value, target.expires_ms)]
            }
            (ExportValue::Counter(sum), Some(ExportValue::Counter(current))) => {
                self.increments(*current, *sum)?
            }
            // An increment by 0 gives the counter a value, and repeating it is harmless.
            (ExportValue::Counter(0), _) => vec![Operation::Increment(Increment::Once(0))],
            (ExportValue::Counter(sum), _) => self.increments(0, *sum)?,
            (ExportValue::Set(elements), Some(ExportValue::Set(current))) => {
                let removal = difference(current, elements).map(Operation::Remove);
                let addition = difference(elements, current).map(Operation::Add);
                removal.into_iter().chain(addition).collect()
            }
            (ExportValue::Set(elements), _) => vec![Operation::Add(elements.clone())],
            (ExportValue::Flag, _) => vec![Operation::Enable],
            (ExportValue::Max(greatest), Some(ExportValue::Max(current))) if current > greatest => {
                vec![Operation::Clear, Operation::Raise(*greatest)]
            }
            (ExportValue::Max(greatest), _) => vec![Operation::Raise(*greatest)],
            (ExportValue::Map(fields), Some(ExportValue::Map(current))) => {
                return self.replace_fields(path, current, fields);
            }
            (ExportValue::Map(fields), _) => return self.replace_fields(path, &[], fields),
        };
        self.leaves.push(LeafOperations { path: path.to_vec(), operations });
        Ok(())
    }

    fn replace_fields(
        &mut self,
        path: &[MapField],
        current: &[ExportEntry],
        target: &[ExportEntry],
    ) -> Result<(), RequestError> {
        for field in current.iter().filter(|field| find_field(target, field).is_none()) {
            let (path, operations) = (child_path(path, field), vec![Operation::Clear]);
            self.leaves.push(LeafOperations { path, operations });
        }
        target.iter().try_for_each(|field| {
            self.replace(&child_path(path, field), find_field(current, field), field)
        })
    }

    /// Returns the increments from `current` to `target`: one, unless the difference exceeds 64
    /// bits.
    fn increments(&self, current: i128, target: i128) -> Result<Vec<Operation>, RequestError> {
        if i64::try_from(target).is_err() {
            return Err(RequestError::Limit(format!("the counter value {target} exceeds 64 bits")));
        }
        let (mut increments, mut remaining) = (Vec::new(), target - current);
        let context = self.context.map_or(&[][..], |token| token.as_bytes());
        let content = [context, &remaining.to_be_bytes()].concat();
        while remaining != 0 {
            let total = remaining.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
            let session = content_id(increments.len(), &content);
            let increment = Increment::Session { session, sequence: 1, total };
            increments.push(Operation::Increment(increment));
            remaining -= i128::from(total);
        }
        Ok(increments)
    }
}

fn field_of(entry: &ExportEntry) -> MapField {
    MapField { name: entry.key.clone(), kind: entry.value.kind() }
}

fn child_path(path: &[MapField], field: &ExportEntry) -> Vec<MapField> {
    [path, &[field_of(field)]].concat()
}

fn find_field<'a>(sorted: &'a [ExportEntry], field: &ExportEntry) -> Option<&'a ExportEntry> {
    sorted.binary_search_by_key(&field_of(field), field_of).ok().map(|index| &sorted[index])
}

/// Returns the elements that the sorted list `other` lacks, if there are any.
pub(super) fn difference(elements: &[Bytes], other: &[Bytes]) -> Option<Vec<Bytes>> {
    let lacking = elements.iter().filter(|element| other.binary_search(element).is_err());
    Some(lacking.cloned().collect::<Vec<_>>()).filter(|lacking| !lacking.is_empty())
}

/// Combines the operations on the fields of a map into few updates that each fit in a frame.
fn pack_updates(mut leaves: Vec<LeafOperations>) -> Vec<Operation> {
    // Increments come first, because their session IDs rely on an unchanged context. Removals
    // follow, so that they make room for new fields.
    leaves.sort_by_key(|leaf| match leaf.operations.first() {
        Some(Operation::Increment(_)) => 0,
        Some(Operation::Clear) => 1,
        _ => 2,
    });
    let rounds = leaves.iter().map(|leaf| leaf.operations.len()).max().unwrap_or(0);
    let mut updates = Vec::new();
    for round in 0..rounds {
        let (mut fields, mut bytes, mut items) = (Vec::new(), 0, 0);
        for LeafOperations { path, operations } in &leaves {
            let Some(operation) = operations.get(round) else { continue };
            let path_bytes: usize = path.iter().map(|field| field.name.len() + 8).sum();
            let leaf_bytes = path_bytes + operation.encode().len();
            let leaf_items = match operation {
                Operation::Add(elements) | Operation::Remove(elements) => elements.len(),
                _ => 0,
            } + path.len();
            let fits =
                bytes + leaf_bytes <= VALUE_BYTES_MAX && items + leaf_items <= UPDATE_ITEMS_MAX;
            if !fits && !fields.is_empty() {
                updates.push(Operation::Update(std::mem::take(&mut fields)));
                (bytes, items) = (0, 0);
            }
            insert_change(&mut fields, path, operation);
            (bytes, items) = (bytes + leaf_bytes, items + leaf_items);
        }
        updates.push(Operation::Update(fields));
    }
    updates
}

fn insert_change(
    fields: &mut Vec<(MapField, FieldChange)>,
    path: &[MapField],
    operation: &Operation,
) {
    let [field, rest @ ..] = path else { unreachable!("a map field has a name") };
    if rest.is_empty() {
        return fields.push((field.clone(), FieldChange::Change(operation.clone())));
    }
    let index = fields.iter().rposition(|(other, _)| other == field).unwrap_or_else(|| {
        fields.push((field.clone(), FieldChange::Change(Operation::Update(Vec::new()))));
        fields.len() - 1
    });
    let FieldChange::Change(Operation::Update(nested)) = &mut fields[index].1 else {
        unreachable!("a field with nested fields is a map")
    };
    insert_change(nested, rest, operation);
}

#[cfg(test)]
mod tests;
