//! Tests of `node/wire/src/role.rs`.

use atoll_paxos::Phase;
use atoll_wire::{Change, Kind, Request, Role, Roles};

/// The table as it is printed in the documentation, said a second time by hand.
#[test]
fn every_message_with_every_role() {
    let expected = [
        (Kind::Hello, [true, true, true]),
        (Kind::Ping, [true, false, false]),
        (Kind::View, [true, true, true]),
        (Kind::Status, [true, true, true]),
        (Kind::Write, [true, true, true]),
        (Kind::Get, [true, true, true]),
        (Kind::Many, [false, true, true]),
        (Kind::StrongWrite, [true, true, true]),
        (Kind::Transact, [false, true, true]),
        (Kind::List, [false, true, true]),
        (Kind::Explain, [false, true, true]),
        (Kind::Legs, [false, true, true]),
        (Kind::Replicate, [true, false, false]),
        (Kind::Fetch, [true, false, false]),
        (Kind::RepairStatus, [false, false, true]),
        (Kind::RepairRun, [false, false, true]),
        (Kind::Dump, [false, false, true]),
        (Kind::Backup, [false, false, true]),
        (Kind::Faults, [false, false, true]),
        (Kind::Recall, [true, false, false]),
        (Kind::CompareRoots, [true, false, false]),
        (Kind::Compare, [true, false, false]),
        (Kind::Entries, [true, false, false]),
        (Kind::Propose, [true, false, true]),
        (Kind::Moves, [true, false, true]),
        (Kind::Raft, [true, false, false]),
        (Kind::Copy, [true, false, false]),
        (Kind::Covered, [true, false, false]),
        (Kind::Collect, [true, false, false]),
        (Kind::Remains, [false, false, true]),
        (Kind::Scan, [true, false, false]),
        (Kind::Batch, [true, false, false]),
        (Kind::BucketChange, [true, true, true]),
        (Kind::Buckets, [true, true, true]),
    ];
    assert_eq!(expected.len(), Kind::ALL.len(), "a new kind needs its line here");
    for (kind, may) in expected {
        for (role, may) in Role::ALL.into_iter().zip(may) {
            assert_eq!(role.may_send(kind), may, "{role} sending {kind:?}");
        }
    }
}

/// Who may change buckets, and how.
#[test]
fn every_change_of_buckets_with_every_role() {
    let bucket = atoll_wire::BucketId([0; 16]);
    let creation = atoll_wire::bucket::Creation {
        name: "a".into(),
        kind: atoll_antientropy::Kind::Register,
        n: None,
        properties: atoll_wire::bucket::Properties::default(),
    };
    let revocation = atoll_wire::AccessChange::Revoke(atoll_wire::Revocation {
        certificates: atoll_wire::Certificates::One(atoll_wire::Serial(1)),
        id: atoll_wire::RevocationId(1),
        only_if_known: false,
    });
    let expected = [
        (Change::Create(creation), [false, true, true]),
        (Change::Alter(bucket, atoll_wire::bucket::Alteration::default()), [false, true, true]),
        (Change::Drop(bucket), [false, true, true]),
        (Change::Join, [true, false, false]),
        (Change::Access(revocation), [false, false, true]),
    ];
    for (change, may) in expected {
        let asked = atoll_wire::BucketChange { change, asked_ms: 0, registry: bytes::Bytes::new() };
        let request = Request::BucketChange(asked);
        for (role, may) in Role::ALL.into_iter().zip(may) {
            assert_eq!(role.may_ask(&request), may, "{role} asking {request:?}");
        }
    }
}

/// Whoever writes on strong keys asks for a change by itself. The steps of a transaction are for nodes.
#[test]
fn only_nodes_take_the_steps_of_a_transaction() {
    let write = atoll_wire::Write::put("a".into(), Default::default(), "b".into());
    let alone = atoll_wire::StrongWrite { token: 7, ..write.into() };
    let step = atoll_wire::StrongWrite { phase: Phase::Finish { commit: true }, ..alone.clone() };
    for role in Role::ALL {
        assert!(role.may_ask(&Request::StrongWrite(alone.clone())));
        assert_eq!(role.may_ask(&Request::StrongWrite(step.clone())), role == Role::Node);
    }
}

#[test]
fn a_certificate_carries_exactly_the_roles_it_was_given() {
    let roles = Roles::of(&[Role::Client, Role::Operator]);
    assert!(roles.contains(Role::Client) && roles.contains(Role::Operator));
    assert!(!roles.contains(Role::Node));
    assert!(Role::ALL.iter().all(|r| !Roles::default().contains(*r)));
    for kind in Kind::ALL {
        assert_eq!(roles.may_send(kind), Role::Operator.may_send(kind), "{kind:?}");
        assert!(Roles::of(&Role::ALL).may_send(kind) && !Roles::default().may_send(kind));
    }
}
