//! Sloppy quorums: fallbacks fill the replica slots of unreachable owners, for writes and for
//! reads.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::UnverifiedStart;
use atoll_ring::{ConsistencyLevel, NodeId, QuorumRequest};
use atoll_wire::{
    ErrorCode, ReplicaOutcome, Request, WriteEffect, WriteRequest, bucket::Properties,
};
use tokio::time::Instant;

use crate::{
    bucket::{TestBucket, WriteParams, add, once, put, remove, update, visible_value},
    cluster::{
        DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, sloppy_r,
        sloppy_w, texts, values, w,
    },
};

/// A write with default settings succeeds, and its receipt lists the fallbacks. A write that needs
/// two owners is rejected before anything is stored. The owners get the data when they return.
#[tokio::test(start_paused = true)]
async fn sloppy_write_succeeds_with_two_owners_down() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;

    for strict in [
        w(2),
        RequestOptions { pw: Some(2), ..sloppy_w(2) },
        RequestOptions { pw: Some(2), ..sloppy_w(3) },
    ] {
        let failure = cluster
            .put(owners[0], "k", "no", &blind(), &strict)
            .await
            .expect_err("too few replicas are available");
        let expected = (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied);
        assert_eq!((failure.code, failure.effect), expected, "{strict:?}");
        assert!(cluster.on_disk(owners[0], "k").is_none());
        assert_eq!(cluster.hints().await, 0);
    }

    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &SLOPPY).await.expect("the fallbacks are up");
    let expected = [
        (owners[0], None, ReplicaOutcome::Durable),
        (owners[1], None, ReplicaOutcome::Down),
        (owners[2], None, ReplicaOutcome::Down),
        (fallbacks[0], Some(owners[1]), ReplicaOutcome::Durable),
        (fallbacks[1], Some(owners[2]), ReplicaOutcome::Durable),
    ];
    assert_eq!(replica_outcomes(&stored.receipt), expected);
    assert_eq!(stored.receipt.hinted, [owners[1].0, owners[2].0]);
    assert!(stored.receipt.unhinted.is_empty());

    cluster.boot_all(&owners[1..]).await;
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
}

/// A hint that counted toward W is durable and is not discarded.
///
/// The owner and the fallbacks lose power right after acknowledging. That owner stays down, and the
/// others get the write from the fallbacks alone.
#[tokio::test(start_paused = true)]
async fn an_acknowledged_hint_survives_a_power_loss() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners[1..]);
    cluster.crash_all(&fallbacks);
    for fallback in &fallbacks {
        // A slow disk exposes a premature acknowledgement.
        cluster.boot_slow(*fallback, Duration::from_millis(50)).await;
    }
    cluster.settle().await;
    let first =
        cluster.put(owners[0], "k", "a", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    cluster
        .put(owners[0], "k", "b", &first.context, &sloppy_w(3))
        .await
        .expect("the owners are up");
    cluster.crash(owners[0]);
    cluster.crash_all(&fallbacks);
    cluster.boot_all(&fallbacks).await;
    assert_eq!(cluster.hints().await, 2);
    cluster.boot_all(&owners[1..]).await;
    cluster.settle().await;
    for owner in &owners[1..] {
        assert_eq!(texts(&cluster.state(*owner, "k").expect("delivered")), ["b"], "{owner}");
    }
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    cluster.assert_converged("k", &["b"]).await;
}

/// With one fallback for two down owners, w=3 is rejected up front and w=2 succeeds. The
/// coordinator stores the hint for the owner that has no fallback.
#[tokio::test(start_paused = true)]
async fn fallback_fills_only_one_replica_slot() {
    let mut cluster = TestCluster::start(4).await;
    let owners = cluster.owners("k");
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    let failure = cluster
        .put(owners[0], "k", "no", &blind(), &sloppy_w(3))
        .await
        .expect_err("only two slots can be filled");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied)
    );
    cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(2)).await.expect("two slots are filled");
    cluster.settle().await;
    assert_eq!(cluster.status(owners[0]).await.hints, 1);
    assert_eq!(cluster.hints().await, 2);
    cluster.boot_all(&owners[1..]).await;
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
}

/// An owner becomes unreachable without being detected. Sloppy writes and reads of all three
/// replicas succeed, while strict ones time out and report their progress.
#[tokio::test(start_paused = true)]
async fn fallback_replaces_an_unresponsive_owner_after_a_quarter_of_the_timeout() {
    let cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.isolate(owners[2]);
    let started_at = Instant::now();
    let stored = cluster
        .put(owners[0], "k", "v", &blind(), &sloppy_w(3))
        .await
        .expect("a fallback stores a hint");
    let elapsed = started_at.elapsed().as_millis();
    assert!((250..300).contains(&elapsed), "took {elapsed} ms");
    assert_eq!(stored.receipt.hinted, [owners[2].0]);
    assert!(replica_outcomes(&stored.receipt).contains(&(
        fallbacks[0],
        Some(owners[2]),
        ReplicaOutcome::Durable
    )));

    let cluster = TestCluster::start(5).await;
    cluster.isolate(owners[2]);
    let failure = cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect_err("strict");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::DeadlinePassed, WriteEffect::Applied(2))
    );
    assert!(replica_outcomes(&failure.receipt.expect("a receipt")).contains(&(
        owners[2],
        None,
        ReplicaOutcome::Silent
    )));

    let cluster = TestCluster::start(5).await;
    cluster.isolate(owners[2]);
    cluster
        .put(owners[0], "k", "v", &blind(), &sloppy_w(3))
        .await
        .expect("a fallback stores a hint");
    let started_at = Instant::now();
    let found = cluster.get(owners[0], "k", &sloppy_r(3)).await.expect("the hint counts");
    let elapsed = started_at.elapsed().as_millis();
    assert!((250..300).contains(&elapsed), "took {elapsed} ms");
    assert_eq!(values(&found), ["v"]);
    let failure = cluster.get(owners[0], "k", &r(3)).await.expect_err("strict");
    assert_eq!((failure.received, failure.needed), (2, 3));
    cluster.rejoin(owners[2]);
    cluster.settle().await;
    cluster.settle().await; // The first delivery was lost on the cut link and must time out.
    cluster.assert_converged("k", &["v"]).await;
}

/// An owner needs more than a quarter of the timeout but is making progress. No fallback is used,
/// because a hint would add to its load.
#[tokio::test(start_paused = true)]
async fn busy_owner_is_not_replaced_by_a_fallback() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.boot_slow(owners[2], Duration::from_millis(260)).await;
    cluster.settle().await;
    let other = cluster.keys_in_same_partition("k", 2).remove(1);
    let (all_owners, no_context) = (sloppy_w(3), blind());
    let first = cluster.put(owners[0], &other, "v", &no_context, &all_owners);
    let second = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.put(owners[0], "k", "v", &no_context, &all_owners).await
    };
    let (_, second) = tokio::join!(first, second);
    let receipt = second.expect("in time").receipt;
    assert!(receipt.hinted.is_empty(), "{receipt:?}");
    assert!(replica_outcomes(&receipt).contains(&(owners[2], None, ReplicaOutcome::Durable)));
}

/// The network fault that cut off the owner may also affect its fallback. (Regression test: reads
/// moved on to the next fallback, but writes waited for the first until they timed out.)
#[tokio::test(start_paused = true)]
async fn unresponsive_fallback_is_replaced_by_the_next_one() {
    for known_down in [false, true] {
        let mut cluster = TestCluster::start(5).await;
        let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
        if known_down {
            cluster.crash(owners[2]);
            cluster.settle().await;
        }
        cluster.split(&[owners[2], fallbacks[0]]); // Not detected yet.
        let put = cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await;
        let stored = put.unwrap_or_else(|failure| panic!("{failure}, down: {known_down}"));
        assert!(replica_outcomes(&stored.receipt).contains(&(
            fallbacks[1],
            Some(owners[2]),
            ReplicaOutcome::Durable
        )));
        let found = cluster.get(owners[0], "k", &sloppy_r(3)).await.expect("the second fallback");
        assert_eq!(values(&found), ["v"]);
    }
}

/// A fallback without a hint does not count toward R.
///
/// A fallback without a hint cannot know whether the key exists, so its reply is not a "not found".
/// A hint counts even if it contains a delete.
#[tokio::test(start_paused = true)]
async fn fallback_counts_for_a_read_only_if_it_has_a_hint() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    for via in [owners[0], fallbacks[0], fallbacks[1]] {
        let failure = cluster.get(via, "k", &sloppy_r(2)).await.expect_err("one owner");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{via}");
        assert_eq!((failure.received, failure.needed), (1, 2), "{via}");
        let outcomes = replica_outcomes(&failure.receipt.expect("a receipt"));
        for fallback in &fallbacks {
            let replica = outcomes
                .iter()
                .find(|(node, ..)| node == fallback)
                .expect("the fallback was queried");
            assert_eq!(replica.2, ReplicaOutcome::NoData, "{via}");
        }
        let absent = cluster
            .get(via, "k", &sloppy_r(1))
            .await
            .expect("an owner replies that the key does not exist");
        assert!(values(&absent).is_empty() && absent.context.is_empty());
    }

    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    for via in [owners[0], fallbacks[0], fallbacks[1]] {
        for r in [2, 3] {
            let found = cluster.get(via, "k", &sloppy_r(r)).await.expect("hints count");
            assert_eq!(values(&found), ["v"], "{via}");
        }
        let owners_only = RequestOptions { pr: Some(2), ..sloppy_r(3) };
        let failure = cluster.get(via, "k", &owners_only).await.expect_err("one owner");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{via}");
    }

    cluster.delete(owners[0], "k", &stored.context, &sloppy_w(3)).await.expect("the owners are up");
    cluster.crash(owners[0]);
    cluster.settle().await;
    for via in &fallbacks {
        let found = cluster.get(*via, "k", &sloppy_r(2)).await.expect("two hints");
        assert!(
            values(&found).is_empty() && !found.context.is_empty(),
            "deleted is not the same as never written"
        );
        let failure = cluster.get(*via, "k", &sloppy_r(3)).await.expect_err("two hints");
        assert_eq!(failure.received, 2);
        let failure = cluster.get(*via, "never", &sloppy_r(1)).await;
        let key_owners = cluster.owners("never");
        if key_owners.iter().all(|owner| owners.contains(owner)) {
            assert_eq!(failure.expect_err("no replica has the key").received, 0);
        }
    }
}

/// Both the second owner and its fallback reply, but the third slot stays empty. Neither w=3 nor
/// r=3 is met, regardless of dw.
#[tokio::test(start_paused = true)]
async fn owner_and_its_fallback_count_as_one_replica() {
    for dw in [3, 1] {
        let cluster = TestCluster::start(4).await; // one fallback
        let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
        cluster.network.cut(fallbacks[0], owners[1]); // Prevent delivery of its hint.
        cluster.isolate(owners[2]);
        // It replies after its fallback.
        cluster.network.set_delay(owners[1], owners[0], Duration::from_millis(600));
        let options = RequestOptions { dw: Some(dw), ..sloppy_w(3) };
        let failure = cluster
            .put(owners[0], "k", "v", &blind(), &options)
            .await
            .expect_err("too few replicas are available");
        assert_eq!((failure.received, failure.needed), (2, 3));
        assert!(matches!(failure.effect, WriteEffect::Applied(2..=3)), "three disks have it");
        let outcomes = replica_outcomes(&failure.receipt.expect("a receipt"));
        assert!(
            outcomes.contains(&(fallbacks[0], Some(owners[1]), ReplicaOutcome::Durable)),
            "{outcomes:?}"
        );
        assert!(
            outcomes
                .iter()
                .any(|replica| replica.0 == owners[1] && replica.2 != ReplicaOutcome::Silent)
        );

        assert!(cluster.hint(fallbacks[0], owners[1], "k").is_some());
        let failure = cluster
            .get(owners[0], "k", &sloppy_r(3))
            .await
            .expect_err("too few replicas are available");
        assert_eq!((failure.received, failure.needed), (2, 3));
    }
}

/// Only the first `n` owners take part.
///
/// An owner that a smaller n excludes is not used as a fallback. Writes with different n still
/// converge.
#[tokio::test(start_paused = true)]
async fn owner_outside_n_is_not_used_as_a_fallback() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash(owners[0]);
    cluster.settle().await;
    let narrow = RequestOptions { n: Some(1), ..SLOPPY };
    let stored = cluster.put(owners[1], "k", "narrow", &blind(), &narrow).await.expect("fallback");
    assert_eq!(stored.receipt.coordinator, fallbacks[0].0);
    let expected = [
        (owners[0], None, ReplicaOutcome::Down),
        (fallbacks[0], Some(owners[0]), ReplicaOutcome::Durable),
    ];
    assert_eq!(replica_outcomes(&stored.receipt), expected);
    let found = cluster.get(owners[1], "k", &narrow).await.expect("the hint");
    assert_eq!(values(&found), ["narrow"]);
    cluster.put(owners[1], "k", "wide", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    assert_eq!(texts(&cluster.state(owners[0], "k").expect("hinted")), ["narrow", "wide"]);
    let found = cluster.get(NodeId(1), "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["narrow", "wide"]);
}

/// A fallback stores different hints of one key for different owners. A read returns all of them,
/// and each owner receives its own.
#[tokio::test(start_paused = true)]
async fn fallback_merges_its_hints_for_all_owners_in_a_read() {
    let mut cluster = TestCluster::start(4).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    for (down_owner, value) in owners[1..].iter().zip(["a", "b"]) {
        cluster.crash(*down_owner);
        cluster.settle().await;
        cluster
            .put(owners[0], "k", value, &blind(), &sloppy_w(3))
            .await
            .expect("a fallback stores a hint");
        cluster.network.cut(fallbacks[0], *down_owner);
        cluster.boot(*down_owner).await;
        cluster.settle().await;
    }
    for (owner, expected) in owners[1..].iter().zip(["a", "b"]) {
        let hint = cluster.hint(fallbacks[0], *owner, "k").expect("it is stored");
        assert_eq!(texts(&hint), [expected], "{owner}");
    }
    cluster.crash_all(&owners);
    cluster.settle().await;
    let found = cluster.get(fallbacks[0], "k", &sloppy_r(1)).await.expect("the fallback");
    assert_eq!(values(&found), ["a", "b"]);
    cluster.heal();
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    cluster.assert_converged("k", &["a", "b"]).await;
}

/// A fallback that was considered unresponsive is only slow. Its reply arrives before the deadline
/// and counts, so the read must not fail early.
#[tokio::test(start_paused = true)]
async fn a_slow_fallback_may_still_answer_when_no_other_is_left() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the first fallback");
    cluster.crash(owners[1]);
    cluster.settle().await;
    cluster.network.set_delay(fallbacks[0], owners[0], Duration::from_millis(400));
    let found = cluster.get(owners[0], "k", &sloppy_r(2)).await;
    let found = found.unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(values(&found), ["v"]);
}

#[tokio::test(start_paused = true)]
async fn named_level_of_a_request_or_a_bucket_counts_no_fallback() {
    let cluster = TestCluster::start(5).await;
    let quorum = Some(ConsistencyLevel::Quorum);
    let plain = TestBucket::create(&cluster, Kind::Register).await;
    let properties = Properties { w: quorum, ..Properties::default() };
    let named = TestBucket::create_with(&cluster, Kind::Lww, properties).await;
    let omitted = QuorumRequest::default();
    for (bucket, request, counts_fallbacks) in [
        (&plain, omitted, true),
        (&plain, QuorumRequest { w: Some(ConsistencyLevel::Count(3)), ..omitted }, true),
        (&plain, QuorumRequest { w: quorum, ..omitted }, false),
        (&plain, QuorumRequest { w: Some(ConsistencyLevel::All), ..omitted }, false),
        (&plain, QuorumRequest { w: quorum, sloppy: Some(true), ..omitted }, true),
        (&named, omitted, false),
        (&named, QuorumRequest { sloppy: Some(true), ..omitted }, true),
    ] {
        let owners = bucket.owners("k");
        cluster.heal();
        cluster.split(&owners[1..]);
        cluster.settle().await;
        let write = Request::Write(WriteRequest::new("k".into(), request, &put("v")));
        let failure = bucket.client().call(owners[0], write, 1000).await.err();
        let expected = (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied);
        let outcome = failure.map(|failure| (failure.code, failure.effect));
        assert_eq!(outcome, (!counts_fallbacks).then_some(expected), "{request:?}");
    }
}

/// Neither of the two owners that return can prove that its disk is current.
#[tokio::test(start_paused = true)]
async fn default_removals_succeed_after_a_power_failure_from_which_an_owner_does_not_return() {
    let mut cluster = TestCluster::start(3).await;
    cluster.unverified_start = UnverifiedStart::Wait;
    let via = NodeId(1);
    let elements = |operation| update(&[("field", Kind::Set, operation)]);
    let mut cases = Vec::new();
    for (kind, write, removal) in [
        (Kind::Register, put("v"), Operation::Clear),
        (Kind::Lww, put("v"), Operation::Clear),
        (Kind::Counter, once(1), Operation::Clear),
        (Kind::Set, add(&["a"]), remove(&["a"])),
        (Kind::Flag, Operation::Enable, Operation::Disable),
        (Kind::Map, elements(add(&["a"])), elements(remove(&["a"]))),
    ] {
        let bucket = TestBucket::create(&cluster, kind).await;
        let absent = bucket.read_value(via, "k").await;
        bucket.change(via, "k", &write, &WriteParams::none(), &w(3)).await.expect("all are up");
        cases.push((bucket, write, removal, absent));
    }
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all[..2]).await;
    cluster.settle().await;
    for (bucket, write, removal, absent) in cases {
        let blind = WriteParams::none();
        bucket.get(via, "k", None, &DEFAULT).await.expect_err("no owner counts");
        bucket.change(via, "k", &removal, &blind, &SLOPPY).await.expect("it is sloppy");
        let found = bucket.get(via, "k", None, &SLOPPY).await.expect("it is sloppy");
        assert_eq!(visible_value(&found), absent, "{}", bucket.kind);
        let expiring = WriteParams::ttl_ms(60_000);
        bucket.change(via, "k", &write, &expiring, &SLOPPY).await.expect("it creates the value");
    }
}
