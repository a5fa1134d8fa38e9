//! Tests of `node/paxos/src/home.rs`.

use atoll_paxos::{
    Ballot, Change, Condition, Home, Memory, Outcome, Record, Request, Unanswerable,
};
use atoll_ring::{Epoch, NodeId};

fn ballot(round: u32) -> Ballot {
    Ballot { era: Epoch(1), round, node: NodeId(1), start: 7 }
}

fn add(number: u128, by: i64) -> Request {
    let change = Change::Add(by);
    Request::new(Request::id(number, Condition::None, 0, &change), 0, Condition::None, change)
}

/// Whoever begins a full round again, with no other memory than the record, finds all that was done.
#[test]
fn a_round_that_is_begun_again_does_nothing_twice() {
    let requests: Vec<Request> =
        (0..Memory::WITH_RECORD as u128).map(|number| add(number, 1)).collect();
    let earlier = Home::default().next(ballot(1), &Record::default(), &[add(900, 5)], 0).0;
    let (record, outcomes) = Home::default().next(ballot(2), &earlier, &requests, 0);
    let (again, same) = Home::default().next(ballot(3), &record, &requests, 0);
    assert_eq!((again.value, same), (record.value, outcomes));
}

/// One number stands for one change.
#[test]
fn another_change_under_a_used_number_is_refused() {
    let mut home = Home::default();
    let (record, outcomes) =
        home.next(ballot(1), &Record::default(), &[add(7, 1), add(7, 2), add(7, 1), add(8, 2)], 0);
    let sum = |revision, sum| Ok(Outcome::Done { revision, before: revision - 1, sum: Some(sum) });
    assert_eq!(outcomes, [sum(1, 1), Err(Unanswerable::NumberUsed), sum(1, 1), sum(2, 3)]);
    assert_eq!(record.value.as_deref(), Some(&b"3"[..]));
}
