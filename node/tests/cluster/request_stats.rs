//! Request statistics. Each request is counted once, on its coordinator, by outcome.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, NodeStatus, ReadRepairMode};

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, values, w};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Returns the numbers of successful writes, successful reads, missed quorums, and reads that found
/// a stale owner.
fn counts(status: &NodeStatus) -> [u64; 4] {
    let NodeStatus { write_times, read_times, unmet, reads_behind, .. } = status;
    [write_times.total(), read_times.total(), *unmet, *reads_behind]
}

/// A forwarded put is counted on its coordinator, and an invalid request is not counted.
#[tokio::test(start_paused = true)]
async fn each_request_counts_once() {
    let cluster = TestCluster::start(5).await;
    let (owners, other) = (cluster.owners("k"), cluster.non_owner("k"));
    for via in [owners[0], owners[0], other] {
        cluster.put(via, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    cluster.get(other, "k", &r(2)).await.expect("the owners are up");
    let failure = cluster.get(other, "k", &r(9)).await.expect_err("three owners");
    assert_eq!(failure.code, ErrorCode::BadQuorum);
    assert_eq!(counts(&cluster.status(other).await), [0, 1, 0, 0]);
    let mut total = [0; 4];
    for node in (1..=5).map(NodeId) {
        let counted = counts(&cluster.status(node).await);
        total = std::array::from_fn(|index| total[index] + counted[index]);
    }
    assert_eq!(total, [3, 1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn missed_quorums_of_reads_and_writes_are_counted() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, other) = (cluster.owners("k"), cluster.non_owner("k"));
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect_err("one owner");
    cluster.get(other, "k", &r(2)).await.expect_err("one owner");
    cluster.get(other, "k", &r(1)).await.expect("one owner");
    assert_eq!(counts(&cluster.status(owners[0]).await), [0, 0, 1, 0]);
    assert_eq!(counts(&cluster.status(other).await), [0, 1, 1, 0]);
}

/// Reads of a single owner, and reads on which all owners agree, are not counted.
#[tokio::test(start_paused = true)]
async fn reads_that_find_a_stale_owner_are_counted() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("the owners are up");
    let read = cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
    cluster.isolate(owners[0]); // Not detected yet.
    cluster
        .put(owners[0], "k", "new", &read.context, &w(1))
        .await
        .expect("the local write succeeds");
    cluster.rejoin(owners[0]);
    let before = counts(&cluster.status(owners[0]).await);
    let without_repair =
        |count| RequestOptions { r: Some(count), repair: ReadRepairMode::None, ..DEFAULT };
    for (count, behind) in [(1, 0), (2, 1)] {
        let found =
            cluster.get(owners[0], "k", &without_repair(count)).await.expect("the owners are up");
        assert_eq!(values(&found), ["new"]);
        assert_eq!(counts(&cluster.status(owners[0]).await)[3] - before[3], behind, "r={count}");
    }
    cluster.settle().await;
    cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(
        counts(&cluster.status(owners[0]).await)[3] - before[3],
        1,
        "the owners have converged"
    );
}

/// Latencies are recorded in histogram buckets that are at most 25 % wide.
#[tokio::test(start_paused = true)]
async fn latency_is_measured_from_arrival_to_reply() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    for owner in &owners[1..] {
        cluster.network.set_delay(*owner, owners[0], ms(40));
    }
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    for _ in 0..9 {
        cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
    }
    let status = cluster.status(owners[0]).await;
    for times in [&status.write_times, &status.read_times] {
        for one_in in [2, 100] {
            let time = times.tail_quantile(one_in).expect("requests");
            assert!((ms(40)..ms(55)).contains(&time), "{time:?}");
        }
    }
}
