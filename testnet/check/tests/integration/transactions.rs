//! Tests that the checker detects partially visible transactions.

use atoll_check::{
    HistoryEvent, Op, Property,
    history::strong::{
        StrongCompletion, StrongInvocation, StrongOperation, StrongPrecondition, StrongResult,
    },
};

use crate::{verdict, violated};

/// Operation ID, transaction ID, key, operation, start time, end time and result.
type OperationRow = (Op, Op, &'static str, StrongOperation, u64, u64, StrongResult);

fn violations_of(lines: &[OperationRow]) -> Vec<Property> {
    let mut events: Vec<(u64, HistoryEvent)> = Vec::new();
    for (op, transaction, key, operation, from, to, result) in lines.iter().cloned() {
        let (key, transaction) = (key.to_owned(), Some(transaction));
        let invocation = StrongInvocation {
            op,
            at_us: from,
            session: 1,
            key,
            operation,
            transaction,
            token: None,
        };
        events.push((from, HistoryEvent::StrongBegin(invocation)));
        events
            .push((to, HistoryEvent::StrongEnd(StrongCompletion { op, at_us: to, reply: result })));
    }
    events.sort_by_key(|(at, _)| *at);
    violated(&verdict(&events.into_iter().map(|(_, event)| event).collect::<Vec<_>>()))
}

const PUT: StrongOperation = StrongOperation::Put(StrongPrecondition::Always);
const VIOLATED: [Property; 1] = [Property::Linearizable];

fn done(revision: u64, before: u64) -> StrongResult {
    StrongResult::Done { revision, before, sum: None }
}

fn found(revision: u64, op: i64) -> StrongResult {
    StrongResult::Found { revision, value: (revision > 0).then_some(op) }
}

/// Each key's history is linearizable on its own, but the combination is not.
#[test]
fn partially_visible_transaction_is_detected() {
    let both = [(1, 1, "a", PUT, 1, 9, done(1, 0)), (2, 1, "b", PUT, 1, 9, done(2, 0))];
    let read = |at, key, result| (at, at, key, StrongOperation::Get, at, at + 1, result);
    let after = |reads: &[OperationRow]| violations_of(&[&both, reads].concat());
    assert_eq!(after(&[read(3, "a", found(0, 0)), read(5, "b", found(2, 2))]), []);
    assert_eq!(after(&[read(3, "b", found(2, 2)), read(5, "a", found(0, 0))]), VIOLATED);

    let snapshot = |result_a, result_b| {
        after(&[
            (3, 3, "a", StrongOperation::Get, 3, 5, result_a),
            (4, 3, "b", StrongOperation::Get, 3, 5, result_b),
        ])
    };
    assert_eq!(snapshot(found(1, 1), found(2, 2)), []);
    assert_eq!(snapshot(found(0, 0), found(0, 0)), []);
    assert_eq!(snapshot(found(1, 1), found(0, 0)), VIOLATED);
    assert_eq!(snapshot(found(0, 0), found(2, 2)), VIOLATED);
}

/// If two transactions each require that the other has not happened yet, one must fail.
#[test]
fn write_skew_is_detected() {
    let both = |revision_of_b| {
        violations_of(&[
            (
                1,
                1,
                "a",
                StrongOperation::Check(StrongPrecondition::Absent),
                1,
                9,
                StrongResult::Met { revision: 0 },
            ),
            (2, 1, "b", PUT, 1, 9, done(1, 0)),
            (
                3,
                3,
                "b",
                StrongOperation::Check(StrongPrecondition::Always),
                2,
                8,
                StrongResult::Met { revision: revision_of_b },
            ),
            (4, 3, "a", PUT, 2, 8, done(2, 0)),
        ])
    };
    assert_eq!(both(1), []);
    assert_eq!(both(0), VIOLATED);
}

/// A transaction whose response was lost is identified by its values.
#[test]
fn transaction_without_response_may_have_committed() {
    let lost = [
        (1, 1, "a", PUT, 1, 3, StrongResult::NoResponse),
        (2, 1, "b", PUT, 1, 3, StrongResult::NoResponse),
        (3, 3, "a", StrongOperation::Get, 4, 5, found(1, 1)),
    ];
    let then = |result| violations_of(&[&lost[..], &[(4, 4, "b", PUT, 6, 7, result)]].concat());
    assert_eq!(then(done(3, 2)), []);
}
