//! Tests of `node/paxos/src/proposer.rs`.

use atoll_paxos::{
    Ballot, ChangeCondition, ChangeOutcome, ChangeRequest, DedupLimits, ProposalError, Proposer,
    RegisterRecord, ValueChange,
};
use atoll_ring::{Epoch, NodeId};

fn ballot(round: u32) -> Ballot {
    Ballot { partition_epoch: Epoch(1), round, node: NodeId(1), start: 7 }
}

fn add(number: u128, by: i64) -> ChangeRequest {
    let change = ValueChange::Add(by);
    ChangeRequest::new(
        ChangeRequest::id(number, ChangeCondition::None, 0, &change),
        0,
        ChangeCondition::None,
        change,
    )
}

/// The record alone is enough to deduplicate a full round.
#[test]
fn retried_round_applies_no_request_twice() {
    let requests: Vec<ChangeRequest> =
        (0..DedupLimits::IN_RECORD as u128).map(|number| add(number, 1)).collect();
    let earlier =
        Proposer::default().next(ballot(1), &RegisterRecord::default(), &[add(900, 5)], 0).0;
    let (record, outcomes) = Proposer::default().next(ballot(2), &earlier, &requests, 0);
    let (again, same) = Proposer::default().next(ballot(3), &record, &requests, 0);
    assert_eq!((again.value, same), (record.value, outcomes));
}

#[test]
fn different_change_with_a_used_number_is_rejected() {
    let mut proposer = Proposer::default();
    let (record, outcomes) = proposer.next(
        ballot(1),
        &RegisterRecord::default(),
        &[add(7, 1), add(7, 2), add(7, 1), add(8, 2)],
        0,
    );
    let sum =
        |revision, sum| Ok(ChangeOutcome::Done { revision, before: revision - 1, sum: Some(sum) });
    assert_eq!(outcomes, [sum(1, 1), Err(ProposalError::OperationIdReused), sum(1, 1), sum(2, 3)]);
    assert_eq!(record.value.as_deref(), Some(&b"3"[..]));
}
