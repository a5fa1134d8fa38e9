//! Tests of `node/wire/src/receipt.rs`.

use atoll_ring::{Epoch, Quorum, QuorumRequest};
use atoll_wire::{Outcome, Receipt, ReplicaReport};

/// Two acknowledgements of owners were asked for, both fsynced.
#[test]
fn what_is_missing_is_named() {
    use Outcome::{Durable, Silent, Written};
    let strict = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
    let quorum = Quorum::new(&strict, 3).expect("as usual");
    let check = |lines: &[(u32, Option<u32>, Outcome)], expected: Option<&str>| {
        let line = |(node, stands_in_for, outcome): &(u32, Option<u32>, Outcome)| ReplicaReport {
            node: *node,
            outcome: *outcome,
            micros: 1,
            stands_in_for: *stands_in_for,
        };
        let receipt = Receipt {
            epoch: Epoch(1),
            coordinator: 1,
            n: 3,
            needed: 2,
            owners_needed: 2,
            durable_needed: 2,
            replicas: lines.iter().map(line).collect(),
            hinted: vec![],
            unhinted: vec![],
            repaired: vec![],
            trace: None,
            agreed: None,
        };
        assert_eq!(receipt.untrue_of_write(&quorum), expected, "{lines:?}");
    };
    check(&[(1, None, Durable), (2, None, Durable), (3, None, Silent)], None);
    check(&[(1, None, Durable), (2, None, Silent)], Some("shows too few seats"));
    check(&[(1, None, Durable), (4, Some(1), Durable)], Some("shows too few seats"));
    check(&[(1, None, Durable), (4, Some(2), Durable)], Some("shows too few owners"));
    check(&[(1, None, Durable), (2, None, Written)], Some("shows too few fsyncs"));
    let twice = [(1, None, Durable), (2, None, Durable), (2, None, Durable)];
    check(&twice, Some("names a node twice"));
}
