//! Tests of `node/wire/src/receipt.rs`.

use atoll_ring::{Epoch, Quorum, QuorumRequest};
use atoll_wire::{Receipt, ReplicaOutcome, ReplicaReport};

/// The quorum requires two fsynced acknowledgements from owners.
#[test]
fn write_violation_names_the_unmet_requirement() {
    use ReplicaOutcome::{Durable, Silent, Written};
    let strict = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
    let quorum = Quorum::new(&strict, 3).expect("a valid quorum");
    let check = |reports: &[(u32, Option<u32>, ReplicaOutcome)], expected: Option<&str>| {
        let to_report = |(node, fallback_for, outcome): &(u32, Option<u32>, ReplicaOutcome)| {
            ReplicaReport { node: *node, outcome: *outcome, micros: 1, fallback_for: *fallback_for }
        };
        let receipt = Receipt {
            epoch: Epoch(1),
            coordinator: 1,
            n: 3,
            needed: 2,
            owners_needed: 2,
            durable_needed: 2,
            replicas: reports.iter().map(to_report).collect(),
            hinted: vec![],
            unhinted: vec![],
            repaired: vec![],
            trace: None,
            consensus: None,
            staleness: None,
            datacenters: None,
        };
        assert_eq!(receipt.write_violation(&quorum), expected, "{reports:?}");
    };
    check(&[(1, None, Durable), (2, None, Durable), (3, None, Silent)], None);
    check(&[(1, None, Durable), (2, None, Silent)], Some("shows too few replica slots"));
    check(&[(1, None, Durable), (4, Some(1), Durable)], Some("shows too few replica slots"));
    check(&[(1, None, Durable), (4, Some(2), Durable)], Some("shows too few owners"));
    check(&[(1, None, Durable), (2, None, Written)], Some("shows too few fsyncs"));
    let twice = [(1, None, Durable), (2, None, Durable), (2, None, Durable)];
    check(&twice, Some("lists a node twice"));
}
