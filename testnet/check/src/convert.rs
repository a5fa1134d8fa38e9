//! Converts the operations, read results and contexts of real clients into history events.
//!
//! A value is recorded as the operation that wrote it; see [`ValueCodec`].

use atoll_antientropy::{
    CausalContext, CrdtState, Dot, FieldChange, GcWatermark, Increment, Kind, MapField, Operation,
    ReadValue,
};
use atoll_ring::NodeId;
use bytes::Bytes;

use crate::{
    ValueCodec,
    history::{
        self, HistoryEvent, Op, RegisterReplica,
        kinds::{ContextRanges, CrdtAction, CrdtReplicaState, CrdtUpdate, CrdtValue},
    },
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
pub fn to_fields(read_value: &ReadValue) -> Vec<(String, CrdtValue)> {
    let mut all = Vec::new();
    collect_fields(read_value, "", &mut all);
    all
}

/// Converts a context.
#[must_use]
pub fn to_ranges(context: &CausalContext) -> ContextRanges {
    context
        .iter()
        .map(|range| (range.actor.node, range.actor.incarnation, range.lo, range.hi))
        .collect()
}

/// Converts a dot.
#[must_use]
pub fn dot(dot: &Dot) -> history::HistoryDot {
    (dot.actor.node, dot.actor.incarnation, dot.counter)
}

/// Describes a node's copy of a key for the final state of a history. `state` is `None` if the
/// record is unreadable. `digest` is a hash of the state, or `None` for a key that the history
/// records as a register.
#[must_use]
pub fn to_replica_event(
    NodeId(node): NodeId,
    key: String,
    owner: bool,
    state: Option<&CrdtState>,
    watermark: &GcWatermark,
    digest: Option<u64>,
) -> HistoryEvent {
    let readable = state.is_some();
    // An owner's effective context is that of its record, joined with the GC watermark.
    let context = state.map_or_default(|state| {
        let mut both = state.context().clone();
        both.join(watermark.context());
        to_ranges(&both)
    });
    let Some(digest) = digest else {
        let values = state
            .into_iter()
            .flat_map(CrdtState::values)
            .map(|(id, value)| (ValueCodec::decode(value), dot(id)))
            .collect();
        return HistoryEvent::Replica(RegisterReplica {
            node,
            key,
            owner,
            readable,
            values,
            context,
        });
    };
    let fields = state.map_or_default(|state| to_fields(&state.read(0)));
    HistoryEvent::CrdtReplica(CrdtReplicaState {
        node,
        key,
        owner,
        readable,
        digest,
        fields,
        context,
    })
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

fn collect_fields(read_value: &ReadValue, path: &str, all: &mut Vec<(String, CrdtValue)>) {
    let field_value = match read_value {
        ReadValue::Register(siblings) => {
            let mut values: Vec<Op> =
                siblings.iter().map(|sibling| ValueCodec::decode(&sibling.value)).collect();
            values.sort_unstable();
            CrdtValue::Values(values)
        }
        ReadValue::Lww(Some(latest)) => CrdtValue::Latest(ValueCodec::decode(&latest.value)),
        ReadValue::Counter(number) => {
            // Workload counters stay far from the limits, so saturating is safe.
            let end = if *number < 0 { i64::MIN } else { i64::MAX };
            CrdtValue::Number(i64::try_from(*number).unwrap_or(end))
        }
        ReadValue::Set(elements) => CrdtValue::Elements(elements.iter().map(text).collect()),
        ReadValue::Flag(is_on) => CrdtValue::IsOn(*is_on),
        ReadValue::Max(Some(number)) => CrdtValue::Greatest(*number),
        ReadValue::Strong { value: Some(latest), .. } => {
            CrdtValue::Latest(ValueCodec::decode(latest))
        }
        ReadValue::Lww(None) | ReadValue::Max(None) | ReadValue::Strong { value: None, .. } => {
            return;
        }
        ReadValue::Map(fields) => {
            for (field, read_value) in fields {
                collect_fields(read_value, &child_path(path, field), all);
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
