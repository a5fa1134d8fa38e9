//! Generates random operations on strong keys: conditional writes, increments and reads.

use atoll_antientropy::{Increment, Operation};
use atoll_paxos::ChangeCondition;
use bytes::Bytes;

use crate::history::{
    Op,
    strong::{StrongOperation, StrongPrecondition, StrongResult},
};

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
                let own = matches!(operation, StrongOperation::Put(_)).then(|| op.cast_signed());
                Some(ObservedState { revision, value: sum.or(own) })
            }
            StrongResult::Met { .. }
            | StrongResult::NotMet { .. }
            | StrongResult::Outdated
            | StrongResult::Failed { .. }
            | StrongResult::NoResponse => None,
        }
    }
}

/// Generates an operation on a key. `below(n)` must return a random number in `0..n`.
pub fn random_operation(
    is_counter: bool,
    observed: Option<ObservedState>,
    mut below: impl FnMut(u64) -> u64,
) -> StrongOperation {
    if below(1000) < 350 {
        return StrongOperation::Get;
    }
    if is_counter {
        return StrongOperation::Add([1, 1, 2][below(3) as usize]);
    }
    let only_if = match (below(10), observed) {
        (0..=2, Some(observed)) => StrongPrecondition::Revision(observed.revision),
        (3, Some(ObservedState { value: Some(value), .. })) => StrongPrecondition::Value(value),
        (4 | 5, _) => StrongPrecondition::Absent,
        _ => StrongPrecondition::Always,
    };
    if below(1000) < 200 { StrongOperation::Delete(only_if) } else { StrongOperation::Put(only_if) }
}

/// Generates one operation of a transaction.
pub fn random_transaction_part(
    is_counter: bool,
    observed: Option<ObservedState>,
    below: impl FnMut(u64) -> u64,
) -> StrongOperation {
    match (random_operation(is_counter, observed, below), observed) {
        (StrongOperation::Get, Some(observed)) => {
            StrongOperation::Check(StrongPrecondition::Revision(observed.revision))
        }
        (StrongOperation::Get, None) => StrongOperation::Check(StrongPrecondition::Always),
        (operation, _) => operation,
    }
}

/// Converts an operation to the change that is sent, or `None` if it changes nothing.
pub fn to_operation(op: i64, operation: StrongOperation) -> Option<Operation> {
    Some(match operation {
        StrongOperation::Get | StrongOperation::Check(_) => return None,
        StrongOperation::Put(_) => Operation::Put { value: encode_number(op), expires_ms: None },
        StrongOperation::Delete(_) => Operation::Clear,
        StrongOperation::Add(by) => Operation::Increment(Increment::Once(by)),
    })
}

/// Returns the operation's precondition.
pub fn to_condition(operation: StrongOperation) -> ChangeCondition {
    let only_if = match operation {
        StrongOperation::Put(only_if)
        | StrongOperation::Delete(only_if)
        | StrongOperation::Check(only_if) => only_if,
        StrongOperation::Get | StrongOperation::Add(_) => StrongPrecondition::Always,
    };
    match only_if {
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
