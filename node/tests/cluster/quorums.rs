//! Reads see writes exactly when their quorums overlap.

use atoll_wire::{ErrorCode, WriteEffect};

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, values, w};

/// Every (R, W) with R + W > N sees the write just acknowledged, through owners and non-owners
/// alike.
#[tokio::test(start_paused = true)]
async fn overlapping_quorums_read_what_was_written() {
    let cluster = TestCluster::start(5).await;
    for (reads, writes) in [(1, 3), (2, 2), (3, 1), (2, 3), (3, 3), (3, 2)] {
        for via in 1..=5 {
            let via = atoll_ring::NodeId(via);
            let key = format!("key-{reads}-{writes}-{}", via.0);
            cluster.put(via, &key, "v", &blind(), &w(writes)).await.expect("all are up");
            for reader in 1..=5 {
                let reader = atoll_ring::NodeId(reader);
                let found = cluster.get(reader, &key, &r(reads)).await.expect("all are up");
                assert_eq!(values(&found), ["v"], "R={reads} W={writes} read through {reader}");
            }
        }
    }
}

/// One owner misses a write. A read of only that owner is stale, and a read of two never is.
#[tokio::test(start_paused = true)]
async fn read_can_be_stale_with_r1_but_not_with_r2() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let first = cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("all are up");
    cluster.isolate(owners[2]);
    cluster.put(owners[0], "k", "new", &first.context, &w(2)).await.expect("two are enough");
    cluster.rejoin(owners[2]);

    let local_read = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&local_read), ["old"], "the stale read that R=1 allows");
    let quorum_read = cluster.get(owners[2], "k", &r(2)).await.expect("two owners");
    assert_eq!(values(&quorum_read), ["new"]);
}

#[tokio::test(start_paused = true)]
async fn receipt_lists_each_replica_and_its_outcome() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let stored = cluster.put(owners[1], "k", "v", &blind(), &w(3)).await.expect("all are up");
    assert_eq!(stored.receipt.coordinator, owners[1].0);
    let named: Vec<u32> = stored.receipt.replicas.iter().map(|replica| replica.node).collect();
    assert_eq!(named, owners.iter().map(|owner| owner.0).collect::<Vec<_>>());
    assert!(
        stored
            .receipt
            .replicas
            .iter()
            .all(|replica| replica.outcome == atoll_wire::ReplicaOutcome::Durable)
    );
    assert_eq!((stored.receipt.n, stored.receipt.needed, stored.receipt.durable_needed), (3, 3, 3));
}

/// The error names the offending setting, and nothing is stored.
#[tokio::test(start_paused = true)]
async fn inconsistent_quorum_settings_are_rejected() {
    let cluster = TestCluster::start(5).await;
    let via = cluster.owners("k")[0];
    for (options, rule) in [
        (RequestOptions { n: Some(0), ..DEFAULT }, "n"),
        (RequestOptions { w: Some(0), ..DEFAULT }, "w"),
        (RequestOptions { w: Some(4), ..DEFAULT }, "w=4"),
        (RequestOptions { n: Some(2), w: Some(3), ..DEFAULT }, "w=3"),
        (RequestOptions { w: Some(1), dw: Some(2), ..DEFAULT }, "dw=2"),
        (RequestOptions { n: Some(4), ..DEFAULT }, "n=4"),
    ] {
        let failure =
            cluster.put(via, "k", "v", &blind(), &options).await.expect_err("contradiction");
        assert_eq!(failure.code, ErrorCode::BadQuorum, "{options:?}");
        assert_eq!(failure.effect, WriteEffect::NotApplied);
        assert!(failure.detail.contains(rule), "{} does not name {rule}", failure.detail);
    }
    assert!(values(&cluster.get(via, "k", &DEFAULT).await.expect("the owners are up")).is_empty());
}

/// Only the first `n` owners take part.
///
/// The other owners never receive the key.
#[tokio::test(start_paused = true)]
async fn write_with_n1_goes_only_to_the_first_owner() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let single_replica = RequestOptions { n: Some(1), ..DEFAULT };
    cluster
        .put(owners[2], "k", "v", &blind(), &single_replica)
        .await
        .expect("forwarded to the first owner");
    cluster.settle().await;
    assert!(cluster.on_disk(owners[0], "k").is_some());
    assert!(cluster.on_disk(owners[1], "k").is_none());
    assert!(cluster.on_disk(owners[2], "k").is_none());
}
