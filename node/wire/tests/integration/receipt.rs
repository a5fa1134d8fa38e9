//! Tests of `node/wire/src/receipt.rs`.

use atoll_ring::{
    ClusterId, ConsistencyLevel, Epoch, Member, MemberState, NodeId, Partition, Partitions, Quorum,
    QuorumRequest, Replication, View,
};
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
            downgraded: false,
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

/// The caller knows of a second datacenter, but the coordinator does not yet.
#[test]
fn level_is_checked_against_the_owners_in_the_receipt() {
    let view_of = |nodes: u32| {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400).into(),
            client_address: None,
            datacenter: if id <= 3 { "eu" } else { "us" }.parse().unwrap(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let members = (1..=nodes).map(member).collect();
        View::create(ClusterId([7; 16]), Partitions::new(1).unwrap(), 3, members).unwrap().0
    };
    let request = QuorumRequest { w: Some(ConsistencyLevel::Quorum), ..QuorumRequest::default() };
    let quorum_in = |view| Quorum::resolve(&request, view, Replication::everywhere(3)).unwrap();
    let (before, after) = (view_of(3), view_of(6));
    for (acks, expected) in [(2, None), (1, Some("shows too few replica slots"))] {
        let report = |node| {
            let outcome = ReplicaOutcome::Durable;
            ReplicaReport { node, outcome, micros: 1, fallback_for: None }
        };
        let (owners, reports) = (before.owners(Partition(0)), (1..=acks).map(report).collect());
        let receipt = Receipt::for_write(&before, owners, &quorum_in(&before), NodeId(1), reports);
        assert_eq!(receipt.write_violation(&quorum_in(&after)), expected);
    }
}
