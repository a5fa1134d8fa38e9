//! Generates random operations on strong keys: conditional writes, increments and reads.

use atoll_check::history::{
    Op,
    strong::{
        StrongOperation::{self, Add, Check, Delete, Get, Put},
        StrongPrecondition, StrongResult,
    },
};
use atoll_client::{ChangeCondition, Increment, Operation, ReadValue};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;

/// The last state of a key that a client observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ObservedState {
    /// The revision.
    pub revision: u64,
    /// The value, if the key had one.
    pub value: Option<i64>,
}

impl ObservedState {
    /// Returns the state of the key according to a reply, if the reply reveals it.
    #[must_use]
    pub fn from_reply(
        op: Op,
        operation: StrongOperation,
        reply: &StrongResult,
    ) -> Option<ObservedState> {
        match *reply {
            StrongResult::Found { revision, value } => Some(ObservedState { revision, value }),
            StrongResult::Done { revision, sum, .. } => {
                let own = matches!(operation, Put(_)).then(|| op.cast_signed());
                Some(ObservedState { revision, value: sum.or(own) })
            }
            _ => None,
        }
    }
}

/// Generates an operation on a key.
pub fn draw(
    rng: &mut SeededRng,
    is_counter: bool,
    observed: Option<ObservedState>,
) -> StrongOperation {
    if rng.happens(350) {
        return Get;
    }
    if is_counter {
        return Add(rng.choose(&[1, 1, 2]));
    }
    let only_if = match (rng.below(10), observed) {
        (0..=2, Some(observed)) => StrongPrecondition::Revision(observed.revision),
        (3, Some(ObservedState { value: Some(value), .. })) => StrongPrecondition::Value(value),
        (4 | 5, _) => StrongPrecondition::Absent,
        _ => StrongPrecondition::Always,
    };
    if rng.happens(200) { Delete(only_if) } else { Put(only_if) }
}

/// Generates one operation of a transaction.
pub fn draw_for_transaction(
    rng: &mut SeededRng,
    is_counter: bool,
    observed: Option<ObservedState>,
) -> StrongOperation {
    match (draw(rng, is_counter, observed), observed) {
        (Get, Some(observed)) => Check(StrongPrecondition::Revision(observed.revision)),
        (Get, None) => Check(StrongPrecondition::Always),
        (operation, _) => operation,
    }
}

/// Converts an operation to the change that is sent, or `None` if it changes nothing.
pub fn to_operation(op: i64, operation: StrongOperation) -> Option<Operation> {
    Some(match operation {
        Get | Check(_) => return None,
        Put(_) => Operation::Put { value: encode_number(op), expires_ms: None },
        Delete(_) => Operation::Clear,
        Add(by) => Operation::Increment(Increment::Once(by)),
    })
}

/// Returns the operation's precondition.
pub fn to_condition(operation: StrongOperation) -> ChangeCondition {
    match operation.precondition() {
        StrongPrecondition::Always => ChangeCondition::None,
        StrongPrecondition::Revision(revision) => ChangeCondition::Revision(revision),
        StrongPrecondition::Absent => ChangeCondition::Absent,
        StrongPrecondition::Value(value) => ChangeCondition::value(&encode_number(value)),
    }
}

/// Encodes a number as a value. Some values are padded with zeros to make them large.
fn encode_number(number: i64) -> Bytes {
    let width = [0, 0, 40, 1000, 8000][number.rem_euclid(5) as usize];
    format!("{number:0width$}").into()
}

/// Decodes the number in a value.
///
/// # Panics
/// If the value is not a number. Only the workload writes these keys.
pub fn decode_number(value: &[u8]) -> i64 {
    let text = std::str::from_utf8(value).ok();
    text.and_then(|text| text.parse().ok()).expect("clients write numbers")
}

/// Returns the revision of a strong key, and the number in its value if it has one.
///
/// # Panics
/// If the key is of another kind, or its value is not a number.
pub fn decode_strong(read: &ReadValue) -> (u64, Option<i64>) {
    let ReadValue::Strong { revision, value, .. } = read else {
        panic!("unexpected value for a strong key: {read:?}")
    };
    (*revision, value.as_deref().map(decode_number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn put_value_decodes_to_its_operation_id() {
        for op in (1..50).chain([i64::MAX]) {
            let Some(Operation::Put { value, .. }) =
                to_operation(op, StrongOperation::Put(StrongPrecondition::Always))
            else {
                panic!("expected a put")
            };
            assert_eq!(decode_number(&value), op);
        }
    }
}
