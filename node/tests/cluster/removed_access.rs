//! Revocations and removed grants reach waiting requests, nodes that missed them, and restored
//! nodes.

use std::{sync::Arc, time::Duration};

use atoll_ring::{NodeId, QuorumRequest};
use atoll_transport::{CertificateHolder, Handler as _};
use atoll_wire::{
    AccessChange, AccessControl, BucketChange, CertificateSelector, ErrorCode, Failure, GetRequest,
    Grant, KeyRequest, ListRequest, ManyItem, ManyRequest, Privilege, RegistryChange, Reply,
    Request, Revocation, RevocationId, Serial, WriteEffect, WriteRequest,
    bucket::{Kind, Registry},
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::TestBucket,
    cluster::{DEFAULT, TestCluster, blind, w},
    permissions::{
        ann, change_access, change_request, cluster_without_grants, get, get_request, grant,
        operator, revocation, send_as, send_as_in, write_request,
    },
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

fn revoke_ann() -> AccessChange {
    AccessChange::Revoke(revocation("ann"))
}

fn code(answer: Result<Reply, Failure>) -> Option<ErrorCode> {
    answer.err().map(|failure| failure.code)
}

/// Starts a watch as ann, applies the access change, writes the key, and returns the watch's reply.
async fn watch_across(change: AccessChange) -> Result<Reply, Failure> {
    let cluster = cluster_without_grants().await;
    let bucket = TestBucket::create(&cluster, Kind::Strong).await;
    for given in [grant("@staff read *"), grant("ann write default"), ann_is_staff()] {
        change_access(&cluster, N1, AccessChange::Grant(given)).await;
    }
    let (ann, quorum) = (ann(), QuorumRequest::default());
    let watch = Request::Get(GetRequest { newer_than: Some(0), quorum, ..get_request("k") });
    let (answer, ()) = tokio::join!(send_as_in(&cluster, bucket.id, N3, &ann, watch), async {
        sleep(Duration::from_millis(100)).await;
        change_access(&cluster, N1, change).await;
        let write = Request::Write(WriteRequest { quorum, ..write_request("k") });
        send_as_in(&cluster, bucket.id, N1, &operator(), write).await.expect("all are up");
    });
    answer
}

fn ann_is_staff() -> Grant {
    let granted = Privilege::Role("@staff".parse().expect("a role"));
    Grant { grantee: "ann".parse().expect("a user"), privilege: granted }
}

/// A revoked user receives no later data.
#[tokio::test(start_paused = true)]
async fn waiting_watch_fails_only_if_its_user_loses_access() {
    let ungrant = AccessChange::Ungrant;
    for removal in [revoke_ann(), ungrant(ann_is_staff()), ungrant(grant("@staff read *"))] {
        let answer = watch_across(removal.clone()).await;
        assert_eq!(code(answer), Some(ErrorCode::NotPermitted), "{removal}");
    }
    for other in [ungrant(grant("ann write default")), AccessChange::Revoke(revocation("bob"))] {
        assert_eq!(code(watch_across(other.clone()).await), None, "{other}");
    }
}

#[tokio::test(start_paused = true)]
async fn lowered_grant_fails_waiting_writes_and_spares_waiting_reads() {
    let many = |item| Request::Many(ManyRequest::new(&[ManyItem { operation: 7, request: item }]));
    let quorum = DEFAULT.quorum();
    let list = Request::List(ListRequest {
        prefix: Bytes::new(),
        page: Bytes::new(),
        limit: 9,
        quorum,
        rows: false,
        max_staleness_ms: None,
    });
    for (request, writes) in [
        (Request::Write(write_request("new")), true),
        (many(KeyRequest::Write(write_request("new"))), true),
        (many(KeyRequest::Get(get_request("k"))), false),
        (get("k"), false),
        (list, false),
    ] {
        for removal in [AccessChange::Ungrant(grant("ann write *")), revoke_ann()] {
            let cluster = cluster_without_grants().await;
            for given in ["ann write *", "ann read *"] {
                change_access(&cluster, N1, AccessChange::Grant(grant(given))).await;
            }
            for peer in [N1, N2] {
                cluster.network.set_delay(N3, peer, Duration::from_millis(100));
            }
            let (ann, fails) = (ann(), writes || removal == revoke_ann());
            let (answer, ()) = tokio::join!(send_as(&cluster, N3, &ann, request.clone()), async {
                sleep(Duration::from_millis(10)).await;
                gossip_access(&cluster, N3, |access| drop(access.apply_change(&removal, 1, 0)))
                    .await;
            });
            let failure = answer.err().map(|failure| (failure.code, failure.effect));
            let expected = fails.then_some((ErrorCode::NotPermitted, WriteEffect::Unknown));
            assert_eq!(failure, expected, "{request:?} across {removal}");
        }
    }
}

/// Changes the access state on one node as gossip would.
async fn gossip_access(
    cluster: &TestCluster,
    node: NodeId,
    change: impl FnOnce(&mut AccessControl),
) {
    let mut access = AccessControl::clone(&cluster.node(node).access().borrow());
    change(&mut access);
    let mut registry = Registry::new(3);
    registry.set_access(access);
    let join = BucketChange {
        change: RegistryChange::Join,
        requested_ms: 0,
        registry: registry.encode().into(),
    };
    send_as(cluster, node, &operator(), Request::BucketChange(join)).await.expect("the node is up");
}

/// A revoked user receives no later data.
#[tokio::test(start_paused = true)]
async fn node_that_missed_a_revocation_does_not_pass_on_later_data() {
    for reads_first in [true, false] {
        let cluster = TestCluster::start(3).await;
        cluster.isolate(N3);
        let revoke = change_request(RegistryChange::Access(revoke_ann()));
        let Ok(Reply::BucketChanged(changed)) = send_as(&cluster, N1, &operator(), revoke).await
        else {
            panic!("a revocation needs no quorum")
        };
        assert_eq!((changed.acknowledged, changed.missing), (vec![1, 2], vec![3]));
        if reads_first {
            cluster.put(N1, "k", "later", &blind(), &w(2)).await.expect("two are up");
            cluster.rejoin(N3);
        } else {
            cluster.rejoin(N3);
            cluster.put(N1, "k", "later", &blind(), &w(3)).await.expect("all are up");
        }
        assert_eq!(
            code(send_as(&cluster, N3, &ann(), get("k")).await),
            Some(ErrorCode::NotPermitted)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn ungrant_through_a_stale_node_supersedes_a_newer_grant() {
    let cluster = cluster_without_grants().await;
    let read = grant("ann read *");
    change_access(&cluster, N1, AccessChange::Grant(read.clone())).await;
    gossip_access(&cluster, N1, |access| {
        for change in [AccessChange::Ungrant(read.clone()), AccessChange::Grant(read.clone())] {
            access.apply_change(&change, 1, 0).expect("it is valid");
        }
    })
    .await;
    change_access(&cluster, N3, AccessChange::Ungrant(read)).await;
    assert_eq!(code(send_as(&cluster, N1, &ann(), get("k")).await), Some(ErrorCode::NotPermitted));
}

#[tokio::test(start_paused = true)]
async fn wiped_node_serves_no_user_until_it_has_contacted_a_peer() {
    let mut cluster = TestCluster::start(3).await;
    change_access(&cluster, N1, revoke_ann()).await;
    cluster.crash(N3);
    cluster.wipe(N3);
    cluster.isolate(N3);
    cluster.boot(N3).await;
    let write = || Request::Write(WriteRequest { quorum: w(1).quorum(), ..write_request("new") });
    assert_eq!(code(send_as(&cluster, N3, &ann(), write()).await), Some(ErrorCode::Starting));
    cluster.rejoin(N3);
    cluster.settle().await;
    assert_eq!(code(send_as(&cluster, N3, &ann(), write()).await), Some(ErrorCode::NotPermitted));
    let renewed = Arc::new(CertificateHolder {
        issued_after: vec![RevocationId(7)],
        ..CertificateHolder::clone(&ann())
    });
    assert_eq!(code(send_as(&cluster, N3, &renewed, write()).await), None);
}

#[tokio::test(start_paused = true)]
async fn only_operators_are_served_until_restored_grants_are_confirmed() {
    let cluster = TestCluster::start(3).await;
    gossip_access(&cluster, N1, |access| access.suspend(5)).await;
    sleep(Duration::from_secs(2)).await;
    let refused = send_as(&cluster, N3, &ann(), get("k")).await.expect_err("access is suspended");
    assert!(refused.detail.contains("grants --confirm"), "{}", refused.detail);
    assert_eq!(code(send_as(&cluster, N3, &operator(), get("k")).await), None);
    change_access(&cluster, N2, AccessChange::ConfirmRestore).await;
    assert_eq!(code(send_as(&cluster, N3, &ann(), get("k")).await), None);
}

/// A restore readmits no operator but its own.
#[tokio::test(start_paused = true)]
async fn only_the_restoring_operator_is_served_until_restored_grants_are_confirmed() {
    let cluster = TestCluster::start(3).await;
    let restoring = CertificateSelector::BySerial(operator().serial);
    let other = Arc::new(CertificateHolder { serial: Serial(9), ..(*operator()).clone() });
    let restore = |access: &mut AccessControl| {
        access.suspend(5);
        access.set_restoring_operator(5, &restoring);
    };
    gossip_access(&cluster, N1, restore).await;
    sleep(Duration::from_secs(2)).await;
    let confirm = || change_request(RegistryChange::Access(AccessChange::ConfirmRestore));
    for request in [get("k"), confirm()] {
        let refused = send_as(&cluster, N3, &other, request).await;
        assert_eq!(code(refused), Some(ErrorCode::NotPermitted));
    }
    assert_eq!(code(send_as(&cluster, N3, &operator(), confirm()).await), None);
    assert_eq!(code(send_as(&cluster, N2, &other, get("k")).await), None);
}

#[tokio::test(start_paused = true)]
async fn unknown_name_is_revoked_only_on_request() {
    let cluster = TestCluster::start(3).await;
    cluster.node(N1).on_connected(&ann());
    for (name, expected) in [("anne", Some(ErrorCode::BadGrant)), ("ann", None)] {
        let revoke_if_known =
            AccessChange::Revoke(Revocation { only_if_known: true, ..revocation(name) });
        let answer = send_as(
            &cluster,
            N1,
            &operator(),
            change_request(RegistryChange::Access(revoke_if_known)),
        )
        .await;
        assert_eq!(code(answer), expected, "{name}");
    }
    assert_eq!(cluster.node(N3).access().borrow().revoked().count(), 1);
}
