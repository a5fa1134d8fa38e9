//! Tests of `node/wire/src/role.rs`.

use atoll_paxos::TransactionPhase;
use atoll_wire::{MessageKind, RegistryChange, Request, Role, Roles};

/// Checks the permissions against an independent copy of the documented table.
#[test]
fn each_role_may_send_exactly_the_documented_kinds() {
    let expected = [
        (MessageKind::Hello, [true, true, true]),
        (MessageKind::Ping, [true, false, false]),
        (MessageKind::View, [true, true, true]),
        (MessageKind::Status, [true, true, true]),
        (MessageKind::Write, [true, true, true]),
        (MessageKind::Restore, [true, false, true]),
        (MessageKind::Get, [true, true, true]),
        (MessageKind::Many, [false, true, true]),
        (MessageKind::StrongWrite, [true, true, true]),
        (MessageKind::Transact, [false, true, true]),
        (MessageKind::List, [false, true, true]),
        (MessageKind::Range, [false, true, true]),
        (MessageKind::Explain, [false, true, true]),
        (MessageKind::HopLatencies, [false, true, true]),
        (MessageKind::History, [false, true, true]),
        (MessageKind::Replicate, [true, false, false]),
        (MessageKind::Relay, [true, false, false]),
        (MessageKind::Fetch, [true, false, false]),
        (MessageKind::RepairStatus, [false, false, true]),
        (MessageKind::RepairRun, [false, false, true]),
        (MessageKind::Dump, [false, false, true]),
        (MessageKind::Backup, [false, false, true]),
        (MessageKind::Faults, [false, false, true]),
        (MessageKind::Recall, [true, false, false]),
        (MessageKind::CompareRoots, [true, false, false]),
        (MessageKind::Compare, [true, false, false]),
        (MessageKind::Entries, [true, false, false]),
        (MessageKind::Propose, [true, false, true]),
        (MessageKind::Moves, [true, false, true]),
        (MessageKind::Raft, [true, false, false]),
        (MessageKind::Copy, [true, false, false]),
        (MessageKind::Covered, [true, false, false]),
        (MessageKind::Feed, [false, true, true]),
        (MessageKind::FeedScan, [true, false, false]),
        (MessageKind::FeedNotify, [true, false, false]),
        (MessageKind::Markers, [true, false, false]),
        (MessageKind::Changes, [true, false, false]),
        (MessageKind::Proof, [true, false, false]),
        (MessageKind::Collect, [true, false, false]),
        (MessageKind::Residual, [false, false, true]),
        (MessageKind::Scan, [true, false, false]),
        (MessageKind::RangeScan, [true, false, false]),
        (MessageKind::Batch, [true, false, false]),
        (MessageKind::BucketChange, [true, true, true]),
        (MessageKind::Buckets, [true, true, true]),
    ];
    assert_eq!(expected.len(), MessageKind::ALL.len(), "add the new kind to this table");
    for (kind, allowed) in expected {
        for (role, allowed) in Role::ALL.into_iter().zip(allowed) {
            assert_eq!(role.may_send(kind), allowed, "{role} sending {kind:?}");
        }
    }
}

#[test]
fn bucket_changes_are_permitted_by_role() {
    let bucket = atoll_wire::BucketId([0; 16]);
    let spec = atoll_wire::bucket::BucketSpec {
        name: "a".into(),
        kind: atoll_antientropy::Kind::Register,
        n: None,
        datacenters: Vec::new(),
        layout: Default::default(),
        properties: atoll_wire::bucket::Properties::default(),
    };
    let revocation = atoll_wire::AccessChange::Revoke(atoll_wire::Revocation {
        certificates: atoll_wire::CertificateSelector::BySerial(atoll_wire::Serial(1)),
        id: atoll_wire::RevocationId(1),
        only_if_known: false,
    });
    let expected = [
        (RegistryChange::Stage(spec.clone()), [false, false, true]),
        (
            RegistryChange::Publish { bucket, overwrite: true, used_revision: 0 },
            [false, false, true],
        ),
        (RegistryChange::Create(spec), [false, true, true]),
        (
            RegistryChange::Alter(bucket, atoll_wire::bucket::PropertyUpdate::default()),
            [false, true, true],
        ),
        (RegistryChange::Drop(bucket), [false, true, true]),
        (
            RegistryChange::Token(atoll_wire::TokenChange::Revoke(atoll_wire::TokenHash::of("a"))),
            [false, true, true],
        ),
        (RegistryChange::Join, [true, false, false]),
        (RegistryChange::Access(revocation), [false, false, true]),
    ];
    for (change, allowed) in expected {
        let body =
            atoll_wire::BucketChange { change, requested_ms: 0, registry: bytes::Bytes::new() };
        let request = Request::BucketChange(body);
        for (role, allowed) in Role::ALL.into_iter().zip(allowed) {
            assert_eq!(role.may_send_request(&request), allowed, "{role} sending {request:?}");
        }
    }
}

/// Clients may send only standalone strong writes.
#[test]
fn only_nodes_may_send_transaction_steps() {
    let write = atoll_wire::WriteRequest::put("a".into(), Default::default(), "b".into());
    let standalone = atoll_wire::StrongWrite { token: 7, ..write.into() };
    let step = atoll_wire::StrongWrite {
        phase: TransactionPhase::Finish { commit: true },
        ..standalone.clone()
    };
    for role in Role::ALL {
        assert!(role.may_send_request(&Request::StrongWrite(standalone.clone())));
        assert_eq!(role.may_send_request(&Request::StrongWrite(step.clone())), role == Role::Node);
    }
}

#[test]
fn role_set_contains_exactly_the_given_roles() {
    let roles = Roles::new(&[Role::Client, Role::Operator]);
    assert!(roles.contains(Role::Client) && roles.contains(Role::Operator));
    assert!(!roles.contains(Role::Node));
    assert!(Role::ALL.iter().all(|r| !Roles::default().contains(*r)));
    for kind in MessageKind::ALL {
        assert_eq!(roles.may_send(kind), Role::Operator.may_send(kind), "{kind:?}");
        assert!(Roles::new(&Role::ALL).may_send(kind) && !Roles::default().may_send(kind));
    }
}
