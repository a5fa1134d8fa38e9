//! Converts the operations, read results and contexts of real clients into history events.
//!
//! The recorder supplies a function `value` that maps a value's bytes to the operation that wrote
//! them.

use atoll_antientropy::{
    CausalContext, Dot, FieldChange, GcWatermark, Increment, Kind, MapField, Operation, ReadValue,
};
use bytes::Bytes;

use crate::history::{
    self, Op,
    kinds::{ContextRanges, CrdtAction, CrdtUpdate, CrdtValue},
};

/// Returns the field updates of an operation on a value of the given kind.
///
/// # Panics
/// If a counter session ID exceeds 64 bits. Recorders use smaller ones.
#[must_use]
pub fn to_updates(operation: &Operation, kind: Kind) -> Vec<CrdtUpdate> {
    let mut updates = Vec::new();
    collect_updates(operation, "", kind, &mut updates);
    updates
}

/// Returns the fields of a read result, by path.
#[must_use]
pub fn to_fields(read_value: &ReadValue, value: impl Fn(&[u8]) -> Op) -> Vec<(String, CrdtValue)> {
    let mut all = Vec::new();
    collect_fields(read_value, "", &value, &mut all);
    all
}

/// Returns an owner's effective context for a key: the record's context joined with the GC
/// watermark.
pub fn context_with_watermark(context: &CausalContext, watermark: &GcWatermark) -> ContextRanges {
    let mut both = context.clone();
    both.join(watermark.context());
    to_ranges(&both)
}

/// Converts a context.
#[must_use]
pub fn to_ranges(context: &CausalContext) -> ContextRanges {
    let spans = context.iter();
    spans.map(|range| (range.actor.node, range.actor.incarnation, range.lo, range.hi)).collect()
}

/// Converts a dot.
#[must_use]
pub fn dot(dot: &Dot) -> history::HistoryDot {
    (dot.actor.node, dot.actor.incarnation, dot.counter)
}

fn collect_updates(operation: &Operation, path: &str, kind: Kind, updates: &mut Vec<CrdtUpdate>) {
    let names = |all: &[Bytes]| all.iter().map(text).collect::<Vec<_>>();
    let action = match operation {
        Operation::Put { .. } if kind == Kind::Lww => CrdtAction::PutLww,
        Operation::Put { .. } => CrdtAction::Put,
        Operation::Increment(Increment::Once(by)) => CrdtAction::Once(*by),
        Operation::Increment(
            Increment::Session { session, sequence, total }
            | Increment::Resumed { session, sequence, total },
        ) => {
            let by =
                u64::try_from(*session).expect("recorders use session IDs that fit in 64 bits");
            CrdtAction::Count { by, sequence: *sequence, total: *total }
        }
        Operation::Increment(Increment::Identified { operation, by: total }) => {
            let by = u64::try_from(*operation).expect("recorders use IDs that fit in 64 bits");
            CrdtAction::Count { by, sequence: 1, total: *total }
        }
        Operation::Add(elements) => CrdtAction::Add(names(elements)),
        Operation::Remove(elements) => CrdtAction::Remove(names(elements)),
        Operation::Enable => CrdtAction::Enable,
        Operation::Disable => CrdtAction::Disable,
        Operation::Raise(number) => CrdtAction::Raise(*number),
        Operation::Clear => CrdtAction::Clear,
        Operation::Touch => return,
        Operation::Update(changes) => {
            for (field, change) in changes {
                let path = child_path(path, field);
                match change {
                    FieldChange::Remove => {
                        updates.push(CrdtUpdate { path, action: CrdtAction::Clear })
                    }
                    FieldChange::Change(change) => {
                        collect_updates(change, &path, field.kind, updates)
                    }
                }
            }
            return;
        }
    };
    updates.push(CrdtUpdate { path: path.to_owned(), action });
}

fn collect_fields(
    read_value: &ReadValue,
    path: &str,
    value: &impl Fn(&[u8]) -> Op,
    all: &mut Vec<(String, CrdtValue)>,
) {
    let field_value = match read_value {
        ReadValue::Register(siblings) => {
            let mut values: Vec<Op> =
                siblings.iter().map(|sibling| value(&sibling.value)).collect();
            values.sort_unstable();
            CrdtValue::Values(values)
        }
        ReadValue::Lww(Some(latest)) => CrdtValue::Latest(value(&latest.value)),
        ReadValue::Counter(number) => {
            // Workload counters stay far from the limits, so saturating is safe.
            let end = if *number < 0 { i64::MIN } else { i64::MAX };
            CrdtValue::Number(i64::try_from(*number).unwrap_or(end))
        }
        ReadValue::Set(elements) => CrdtValue::Elements(elements.iter().map(text).collect()),
        ReadValue::Flag(is_on) => CrdtValue::IsOn(*is_on),
        ReadValue::Max(Some(number)) => CrdtValue::Greatest(*number),
        ReadValue::Strong { value: Some(latest), .. } => CrdtValue::Latest(value(latest)),
        ReadValue::Lww(None) | ReadValue::Max(None) | ReadValue::Strong { value: None, .. } => {
            return;
        }
        ReadValue::Map(fields) => {
            for (field, read_value) in fields {
                collect_fields(read_value, &child_path(path, field), value, all);
            }
            return;
        }
    };
    all.push((path.to_owned(), field_value));
}

fn child_path(path: &str, field: &MapField) -> String {
    let name = text(&field.name);
    if path.is_empty() { name } else { format!("{path}/{name}") }
}

fn text(bytes: &Bytes) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
