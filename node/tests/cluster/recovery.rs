//! How the replies of a node that is recovering from data loss count toward quorums.
//!
//! Anti-entropy is paused in most of these tests, so the node's data stays unverified.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReadRepairMode, ReplicaOutcome};

use crate::cluster::{
    DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, sloppy_r, sloppy_w,
    values, w,
};

const LOST: NodeId = NodeId(1);
const OTHER: NodeId = NodeId(2);
const DOWN: NodeId = NodeId(3);

/// Starts three nodes. The first has been wiped and restarted, and the third is down.
async fn cluster_with_recovering_node() -> TestCluster {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(OTHER, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.wipe(LOST);
    cluster.boot(LOST).await;
    cluster.crash(DOWN);
    cluster.settle().await;
    cluster
}

/// A wiped owner's "not found" does not count. With r=2 and only one other owner the read fails,
/// and the error gives the cause and the next step. Counting the reply would report an acknowledged
/// write as missing.
#[tokio::test(start_paused = true)]
async fn recovering_owner_does_not_count_towards_r() {
    let cluster = cluster_with_recovering_node().await;
    for via in [LOST, OTHER] {
        let failure = cluster.get(via, "k", &r(2)).await.expect_err("only one reply counts");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
        assert!(failure.received < 2, "{failure:?}");
        for phrase in ["n1 has lost data", "does not count", "synchronized", "atoll repair status"]
        {
            assert!(failure.detail.contains(phrase), "{} lacks {phrase}", failure.detail);
        }
        let receipt = failure.receipt.expect("the failure has a receipt");
        let replica = replica_outcomes(&receipt)
            .into_iter()
            .find(|replica| replica.0 == LOST)
            .expect("an owner");
        assert_eq!(replica.2, ReplicaOutcome::Unverified);
        let found = cluster.get(via, "k", &r(1)).await.expect("the other owner counts");
        assert_eq!(values(&found), ["v"], "via {via}");
    }
}

/// The recovering owner is read-repaired like any other stale replica.
#[tokio::test(start_paused = true)]
async fn read_succeeds_with_two_verified_owners() {
    let mut cluster = cluster_with_recovering_node().await;
    cluster.boot(DOWN).await;
    cluster.settle().await;
    let found = cluster.get(LOST, "k", &r(2)).await.expect("two others");
    assert_eq!(values(&found), ["v"]);
    cluster.settle().await;
    assert_eq!(cluster.state(LOST, "k"), cluster.state(OTHER, "k"));
}

/// A recovering owner counts toward W but not R.
///
/// Its data is valid even if incomplete, so a write that only it has is returned.
#[tokio::test(start_paused = true)]
async fn values_of_a_recovering_owner_are_merged_into_the_result() {
    let cluster = cluster_with_recovering_node().await;
    cluster.network.cut(LOST, OTHER);
    let options = RequestOptions { w: Some(1), timeout_ms: 200, ..DEFAULT };
    cluster
        .put(LOST, "k", "only here", &blind(), &options)
        .await
        .expect("the local write succeeds");
    cluster.network.heal(LOST, OTHER);
    let options = RequestOptions { repair: ReadRepairMode::None, ..r(1) };
    let found = cluster.get(LOST, "k", &options).await.expect("the other owner counts");
    assert_eq!(values(&found), ["only here", "v"]);
}

/// It stores what it acknowledges, like any other owner.
#[tokio::test(start_paused = true)]
async fn acks_of_a_recovering_owner_count_towards_w_and_dw() {
    let cluster = cluster_with_recovering_node().await;
    for via in [LOST, OTHER] {
        let stored = cluster.put(via, "new", "v", &blind(), &w(2)).await.expect("two disks");
        let durable = replica_outcomes(&stored.receipt)
            .iter()
            .filter(|replica| replica.2 == ReplicaOutcome::Durable)
            .count();
        assert_eq!(durable, 2, "{:?}", stored.receipt);
    }
}

/// The fallback counts only if it has a hint for the key.
#[tokio::test(start_paused = true)]
async fn sloppy_read_queries_a_fallback_for_a_recovering_owner() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[1], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.wipe(owners[0]);
    cluster.boot(owners[0]).await;
    cluster.crash(owners[2]);
    cluster.settle().await;
    let failure =
        cluster.get(owners[1], "k", &sloppy_r(2)).await.expect_err("no fallback has a hint");
    assert!(failure.detail.contains("has lost data"), "{}", failure.detail);
    let options = RequestOptions { w: Some(3), ..SLOPPY };
    cluster.put(owners[1], "k", "new", &blind(), &options).await.expect("a fallback stores a hint");
    let found = cluster.get(owners[1], "k", &sloppy_r(2)).await.expect("the fallback replies");
    assert_eq!(values(&found), ["new", "v"]);
}

#[tokio::test(start_paused = true)]
async fn blocking_read_does_not_count_a_recovering_owner() {
    let mut cluster = cluster_with_recovering_node().await;
    let options = RequestOptions { repair: ReadRepairMode::Blocking, ..r(2) };
    let failure = cluster.get(OTHER, "k", &options).await.expect_err("only one reply counts");
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
    cluster.boot(DOWN).await;
    cluster.settle().await;
    let found = cluster.get(OTHER, "k", &options).await.expect("two others");
    assert_eq!(values(&found), ["v"]);
}

/// The unverified state is durable and ends after a full comparison.
#[tokio::test(start_paused = true)]
async fn unverified_state_persists_across_a_restart() {
    let mut cluster = cluster_with_recovering_node().await;
    let before = cluster.status(LOST).await;
    assert_eq!(before.unverified_partitions, 64);
    cluster.crash(LOST);
    cluster.boot(LOST).await;
    let after = cluster.status(LOST).await;
    assert_eq!((after.unverified_partitions, after.recovery_reason), (64, before.recovery_reason));
    cluster.get(OTHER, "k", &r(2)).await.expect_err("only one reply counts");
}

/// The unverified state is durable and ends after a full comparison.
///
/// A wiped node does not count until it has been compared with every other owner. Its peers can
/// then be wiped in sequence without losing any acknowledged write.
#[tokio::test(start_paused = true)]
async fn wiped_owner_counts_again_after_syncing_with_all_other_owners() {
    let mut cluster = TestCluster::start(3).await;
    for number in 0..30 {
        cluster
            .put(OTHER, &format!("k{number}"), "v", &blind(), &w(3))
            .await
            .expect("the owners are up");
    }
    cluster.enable_anti_entropy();
    for lost in [LOST, OTHER, DOWN] {
        cluster.wipe(lost);
        cluster.boot(lost).await;
        assert_eq!(cluster.status(lost).await.unverified_partitions, 64);
        tokio::time::sleep(Duration::from_secs(180)).await;
        let status = cluster.status(lost).await;
        assert_eq!(
            (status.unverified_partitions, status.recovery_reason.as_str()),
            (0, ""),
            "{lost}"
        );
        assert_ne!(status.incarnation, 0);
    }
    for number in 0..30 {
        let key = format!("k{number}");
        assert_eq!(values(&cluster.get(LOST, &key, &r(3)).await.expect("all count")), ["v"]);
    }
}

/// The owner that is down may have the only copy of the lost data. Recovery finishes when it
/// returns.
#[tokio::test(start_paused = true)]
async fn recovery_waits_for_every_other_owner() {
    let mut cluster = cluster_with_recovering_node().await;
    cluster.enable_anti_entropy();
    tokio::time::sleep(Duration::from_secs(180)).await;
    assert_eq!(cluster.status(LOST).await.unverified_partitions, 64);
    cluster.get(OTHER, "k", &r(2)).await.expect_err("only one reply counts");
    cluster.boot(DOWN).await;
    tokio::time::sleep(Duration::from_secs(180)).await;
    assert_eq!(cluster.status(LOST).await.unverified_partitions, 0);
    cluster.crash(DOWN);
    cluster.settle().await;
    assert_eq!(values(&cluster.get(LOST, "k", &r(2)).await.expect("both count")), ["v"]);
}

/// Two owners have lost their disks, and with them a write that a fallback still stores as a hint
/// for the third. Since no owner has the write, a read also queries the fallbacks, and fails while
/// one that may have a hint is down.
#[tokio::test(start_paused = true)]
async fn read_finds_a_write_whose_last_copy_is_a_hint() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let (hint_holder, coordinator) = (fallbacks[0], fallbacks[1]);
    cluster.crash(owners[1]);
    cluster.settle().await;
    let stored = cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("a hint");
    assert_eq!(stored.receipt.hinted, [owners[1].0]);
    cluster.network.cut(hint_holder, owners[1]); // Prevent delivery of its hint.
    cluster.boot(owners[1]).await;
    for lost in [owners[0], owners[2]] {
        cluster.wipe(lost);
        cluster.boot(lost).await;
    }
    cluster.settle().await;
    assert!(cluster.hint(hint_holder, owners[1], "k").is_some());
    let found = cluster.get(coordinator, "k", &r(3)).await.expect("all nodes reply");
    assert_eq!(values(&found), ["v"]);
    cluster.crash(hint_holder);
    cluster.settle().await;
    let failure = cluster.get(coordinator, "k", &r(3)).await.expect_err("the hint holder is down");
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
}
