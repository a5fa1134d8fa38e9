//! The effect reported in an error matches what was actually stored.

use std::time::Duration;

use atoll_node::{storage::DiskCapacity, testing::faulty_store::StoreOperation};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect, limits::VALUE_BYTES_MAX};
use tokio::time::Instant;

use crate::cluster::{
    DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, incompressible_text, r, values, w,
};

/// With two of three owners known to be down, the write is rejected before anything is stored.
#[tokio::test(start_paused = true)]
async fn not_applied_means_nothing_was_stored() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[1]);
    cluster.crash(owners[2]);
    cluster.settle().await;
    let failure = cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect_err("one owner");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied)
    );
    assert!(cluster.on_disk(owners[0], "k").is_none());
    assert_eq!(cluster.status(owners[0]).await.hints, 0);
    let receipt = failure.receipt.expect("a receipt");
    let down =
        receipt.replicas.iter().filter(|replica| replica.outcome == ReplicaOutcome::Down).count();
    assert_eq!(down, 2);
    cluster.put(owners[0], "k", "v", &blind(), &w(1)).await.expect("one is enough for w=1");
}

/// `applied on k` counts the synced copies.
///
/// Two owners become unreachable without being detected. The write is fsynced locally, and the
/// error reports the number of durable replicas by the deadline.
#[tokio::test(start_paused = true)]
async fn timed_out_write_reports_the_number_of_durable_replicas() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.isolate(owners[0]);
    let started_at = Instant::now();
    let failure =
        cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect_err("the node is isolated");
    assert!(started_at.elapsed().as_millis() <= 1001, "answered after {:?}", started_at.elapsed());
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::DeadlinePassed, WriteEffect::Applied(1))
    );
    assert_eq!((failure.received, failure.needed), (1, 2));
    cluster.crash(owners[0]); // A write that was reported as fsynced must survive this.
    cluster.boot(owners[0]).await;
    cluster.rejoin(owners[0]);
    cluster.settle().await;
    assert_eq!(
        values(&cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up")),
        ["v"]
    );
}

/// A write that may have been applied is reported as `unknown`.
///
/// `not applied` means that no replica stored the write.
///
/// The quorum fails before any fsync is confirmed. The write is still in progress, so it must not
/// be reported as not applied.
#[tokio::test(start_paused = true)]
async fn started_write_is_never_reported_as_not_applied() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[0]);
    cluster.boot_slow(owners[0], Duration::from_millis(500)).await;
    cluster.settle().await;
    cluster.put(owners[0], "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    let full = DiskCapacity { free_bytes: 0, total_bytes: 1 << 40 };
    cluster.store(owners[1]).set_capacity(Some(full));
    cluster.settle().await;
    cluster.network.cut(owners[0], owners[2]); // Not detected yet.
    let failure =
        cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect_err("one disk is full");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::Unknown)
    );
    cluster.settle().await;
    let found = cluster.get(owners[0], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&found), ["before", "v"], "it has become visible");
}

#[tokio::test(start_paused = true)]
async fn hint_on_the_coordinator_does_not_count_as_an_acknowledgement() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.network.cut(owners[0], owners[1]); // Not detected yet.
    let failure =
        cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect_err("the node is isolated");
    assert_eq!((failure.received, failure.effect), (1, WriteEffect::Applied(1)));
    assert_eq!(failure.receipt.expect("a receipt").hinted, [owners[2].0]);
}

/// The commit queue is bounded. When it is full, writes are rejected immediately with no effect,
/// and they are accepted again once the disk catches up.
#[tokio::test(start_paused = true)]
async fn full_commit_queue_rejects_writes_until_it_drains() {
    let mut cluster = TestCluster::start(3).await;
    let owner = cluster.owners("k")[0];
    let single_replica = RequestOptions { n: Some(1), ..DEFAULT };
    cluster.crash(owner);
    cluster.boot_slow(owner, Duration::from_millis(900)).await;
    cluster.settle().await;
    cluster
        .put(
            owner,
            "k",
            "before",
            &blind(),
            &RequestOptions { timeout_ms: 5000, ..single_replica.clone() },
        )
        .await
        .expect("the owners are up");
    let large = incompressible_text(VALUE_BYTES_MAX);
    let capacity =
        atoll_transport::memory_limit::MemoryShare::COMMIT_QUEUE.bytes() / VALUE_BYTES_MAX;
    let keys: Vec<String> = (0..10_000)
        .map(|number| format!("k{number}"))
        // They share one counter reservation.
        .filter(|key| cluster.row(key)[..2] == cluster.row("k")[..2])
        .take(capacity + 3)
        .collect();
    let no_context = blind();
    let puts = keys.iter().map(|key| cluster.put(owner, key, &large, &no_context, &single_replica));
    let outcomes = futures_util::future::join_all(puts).await;
    let refused: Vec<_> = outcomes.into_iter().filter_map(Result::err).collect();
    let overloaded = refused.iter().filter(|failure| failure.code == ErrorCode::Overloaded);
    let count = overloaded.clone().count();
    assert!(
        (2..=3).contains(&count),
        "{capacity} fit in the queue and one may be in progress, but {count} were rejected"
    );
    for failure in overloaded {
        assert_eq!(failure.effect, WriteEffect::NotApplied);
        assert!(failure.retry_after_ms > 0);
    }
    cluster.settle().await;
    cluster
        .put(owner, "k", "after", &blind(), &single_replica)
        .await
        .expect("the queue has drained");
}

#[tokio::test(start_paused = true)]
async fn failed_read_reports_received_and_needed_replies() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(NodeId(2));
    cluster.crash(NodeId(3));
    cluster.settle().await;
    let failure = cluster.get(NodeId(1), "k", &r(2)).await.expect_err("one owner");
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
    assert_eq!((failure.received, failure.needed), (1, 2));
    assert_eq!(
        values(&cluster.get(NodeId(1), "k", &r(1)).await.expect("one replica is available")),
        ["v"]
    );
}

/// The read moves on to the next owner well before the deadline.
#[tokio::test(start_paused = true)]
async fn read_does_not_wait_for_an_unresponsive_owner() {
    let cluster = TestCluster::start(3).await;
    cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.network.cut(NodeId(1), NodeId(2)); // Not detected yet.
    let started_at = Instant::now();
    let found = cluster.get(NodeId(1), "k", &r(2)).await.expect("n3 answers");
    assert_eq!(values(&found), ["v"]);
    assert!(started_at.elapsed().as_millis() < 500, "took {:?}", started_at.elapsed());
}

/// A non-owner forwards a write. If no owner is reachable, it reports this and nothing is stored.
#[tokio::test(start_paused = true)]
async fn write_is_not_applied_if_no_owner_is_reachable() {
    let cluster = TestCluster::start(5).await;
    let non_owner = cluster.non_owner("k");
    cluster.put(non_owner, "k", "v", &blind(), &DEFAULT).await.expect("forwarded to an owner");
    cluster.isolate(non_owner);
    cluster.settle().await; // Let the failure detector notice.
    let failure = cluster
        .put(non_owner, "k", "w", &blind(), &DEFAULT)
        .await
        .expect_err("the node is isolated");
    assert_eq!(failure.code, ErrorCode::NoOwnerReachable);
    assert_eq!(
        failure.effect,
        WriteEffect::NotApplied,
        "nothing is sent to owners that are known to be down"
    );
    cluster.rejoin(non_owner);
    cluster.settle().await;
    assert_eq!(
        values(&cluster.get(non_owner, "k", &r(3)).await.expect("the owners are up")),
        ["v"]
    );
}

#[tokio::test(start_paused = true)]
async fn request_past_its_deadline_is_not_executed() {
    let cluster = TestCluster::start(3).await;
    let late = RequestOptions { timeout_ms: 0, ..DEFAULT };
    for expected in [None, Some("v")] {
        let failure = cluster.put(NodeId(1), "k", "x", &blind(), &late).await.expect_err("late");
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::DeadlinePassed, WriteEffect::NotApplied)
        );
        cluster.settle().await;
        let found = cluster.get(NodeId(1), "k", &r(3)).await.expect("the owners are up");
        assert_eq!(values(&found), expected.into_iter().collect::<Vec<_>>());
        if expected.is_none() {
            // Also obtains a counter reservation.
            cluster.put(NodeId(1), "k", "v", &blind(), &DEFAULT).await.expect("in time");
        }
    }
}

/// The first write to a partition waits for the fsync of its counter reservation. If that exceeds
/// the timeout, the write fails by its deadline with no effect.
#[tokio::test(start_paused = true)]
async fn write_that_times_out_waiting_for_a_reservation_is_not_applied() {
    let mut cluster = TestCluster::start(3).await;
    cluster.crash(NodeId(1));
    cluster.boot_slow(NodeId(1), Duration::from_millis(1500)).await;
    cluster.settle().await;
    let started_at = Instant::now();
    let failure = cluster.put(NodeId(1), "k", "v", &blind(), &w(1)).await.expect_err("slow disk");
    assert!(started_at.elapsed().as_millis() <= 1001, "answered after {:?}", started_at.elapsed());
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::DeadlinePassed, WriteEffect::NotApplied)
    );
    cluster.settle().await;
    assert!(
        values(&cluster.get(NodeId(2), "k", &r(3)).await.expect("the owners are up")).is_empty()
    );
    cluster
        .put(NodeId(1), "k", "v", &blind(), &w(1))
        .await
        .expect("the reservation is now durable");
}

#[tokio::test(start_paused = true)]
async fn key_and_value_size_limits_are_enforced() {
    let cluster = TestCluster::start(3).await;
    let long = "k".repeat(1025);
    let failure = cluster.put(NodeId(1), &long, "v", &blind(), &DEFAULT).await.expect_err("long");
    assert_eq!(failure.code, ErrorCode::KeyLength);
    let failure = cluster.get(NodeId(1), "", &DEFAULT).await.expect_err("empty");
    assert_eq!(failure.code, ErrorCode::KeyLength);
    let largest = "v".repeat(VALUE_BYTES_MAX);
    cluster.put(NodeId(1), "k", &largest, &blind(), &DEFAULT).await.expect("exactly the limit");
}

/// The other nodes keep serving.
#[tokio::test(start_paused = true)]
async fn a_failed_disk_stops_acknowledging() {
    let cluster = TestCluster::start(3).await;
    cluster.faults(NodeId(1)).fail_next(StoreOperation::Write);
    let failure = cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect_err("no disk");
    assert_ne!(failure.effect, WriteEffect::NotApplied);
    cluster.put(NodeId(2), "k", "v", &blind(), &w(2)).await.expect("two disks");
    let failure = cluster.put(NodeId(1), "k", "v", &blind(), &w(1)).await.expect_err("no disk");
    assert_eq!(failure.code, ErrorCode::Stopping);
}

/// Two owners are unresponsive and fallbacks have accepted the write, so only pw and pr are not
/// met.
#[tokio::test(start_paused = true)]
async fn quorum_error_reports_the_number_of_missing_owners() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.network.pause(owners[1]);
    cluster.network.pause(owners[2]);
    let options = RequestOptions { w: Some(3), pw: Some(2), r: Some(2), pr: Some(2), ..SLOPPY };
    let failure =
        cluster.put(owners[0], "k", "v", &blind(), &options).await.expect_err("one owner");
    assert!(failure.detail.contains("3 of 3 fsynced, 1 of 2 from owners"), "{}", failure.detail);
    let failure = cluster.get(owners[0], "k", &options).await.expect_err("one owner");
    assert!(failure.detail.contains(", 1 of 2 from owners"), "{}", failure.detail);
}
