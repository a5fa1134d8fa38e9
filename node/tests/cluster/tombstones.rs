//! Deleted values stay deleted despite long outages, restored copies and late hints.

use std::time::Duration;

use atoll_node::{HintLimits, storage::Keyspace};
use atoll_ring::NodeId;

use crate::cluster::{TestCluster, blind, r, sloppy_w, values, w};

const HOUR: Duration = Duration::from_secs(60 * 60);
const RECOVERY_TIME: Duration = Duration::from_secs(62);

/// Asserts that the key reads as deleted through every owner and with every r.
async fn assert_deleted(cluster: &TestCluster, key: &str) {
    let owners = cluster.owners(key);
    for owner in &owners {
        for level in 1..=3 {
            let found = cluster.get(*owner, key, &r(level)).await.expect("all are up");
            assert!(values(&found).is_empty(), "{owner} r={level}: {:?}", values(&found));
            assert!(!found.context.is_empty(), "deleted is not the same as never written");
        }
    }
    cluster.assert_converged(key, &[]).await;
    for owner in owners {
        assert_eq!(cluster.status(owner).await.tombstones, 1, "{owner} counts it");
    }
}

/// Writes a value to all owners and returns them with the write's context.
async fn put(cluster: &TestCluster) -> (Vec<NodeId>, bytes::Bytes) {
    let owners = cluster.owners("k");
    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    (owners, stored.context)
}

/// An owner misses the delete, and is down either for less than the hint timeout or for so long
/// that its hints have gone to the other owners.
#[tokio::test(start_paused = true)]
async fn owner_that_missed_a_delete_does_not_resurrect_the_value() {
    for downtime in [HOUR / 20, HOUR] {
        let limits = HintLimits { downtime_max: HOUR / 4, ..HintLimits::default() };
        let mut cluster = TestCluster::start_with(3, limits).await;
        cluster.enable_anti_entropy();
        let (owners, context) = put(&cluster).await;
        cluster.crash(owners[2]);
        cluster.settle().await;
        cluster.delete(owners[0], "k", &context, &w(2)).await.expect("two are up");
        tokio::time::sleep(downtime).await;
        cluster.boot(owners[2]).await;
        let found = cluster.get(owners[2], "k", &r(2)).await.expect("two of three");
        assert!(values(&found).is_empty(), "{:?}", values(&found));
        tokio::time::sleep(RECOVERY_TIME).await;
        assert_deleted(&cluster, "k").await;
    }
}

/// An owner's disk is replaced by a copy from before the delete, and the other owners repair it.
#[tokio::test(start_paused = true)]
async fn restored_copy_does_not_resurrect_a_deleted_value() {
    let mut cluster = TestCluster::start(3).await;
    cluster.enable_anti_entropy();
    let (owners, context) = put(&cluster).await;
    let backup = cluster.backup(owners[2]);
    cluster.delete(owners[0], "k", &context, &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.crash(owners[2]);
    cluster.restore(owners[2], &backup);
    cluster.boot(owners[2]).await;
    for owner in &owners {
        let found = cluster.get(*owner, "k", &r(2)).await.expect("two of three");
        assert!(values(&found).is_empty(), "{owner}: {:?}", values(&found));
    }
    tokio::time::sleep(RECOVERY_TIME).await;
    assert_deleted(&cluster, "k").await;
}

/// A fallback with a hint is cut off while the value is deleted on all owners, and delivers the
/// hint much later.
#[tokio::test(start_paused = true)]
async fn long_delayed_hint_does_not_resurrect_a_deleted_value() {
    let mut cluster = TestCluster::start(4).await;
    cluster.enable_anti_entropy();
    let (owners, fallback) = (cluster.owners("k"), cluster.fallbacks("k")[0]);
    cluster.crash(owners[2]);
    cluster.settle().await;
    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    assert!(cluster.hint(fallback, owners[2], "k").is_some());
    cluster.isolate(fallback);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    cluster.delete(owners[0], "k", &stored.context, &w(3)).await.expect("all owners are up");
    tokio::time::sleep(HOUR / 6).await;
    assert_eq!(cluster.status(fallback).await.hints, 1, "it still has the hint");
    cluster.rejoin(fallback);
    tokio::time::sleep(RECOVERY_TIME).await;
    assert_deleted(&cluster, "k").await;
}

/// The tombstone is corrupt, and a late hint with the value arrives before the tombstone is
/// repaired. The owner briefly stores only the value, but it does not count for reads, so no client
/// sees it.
#[tokio::test(start_paused = true)]
async fn late_hint_on_a_corrupt_tombstone_does_not_resurrect_the_value() {
    let mut cluster = TestCluster::start(4).await;
    let (owners, fallback) = (cluster.owners("k"), cluster.fallbacks("k")[0]);
    cluster.crash(owners[2]);
    cluster.settle().await;
    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    cluster.isolate(fallback);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    cluster.delete(owners[0], "k", &stored.context, &w(3)).await.expect("all owners are up");
    cluster.split(&[owners[2], fallback]);
    cluster.network.heal(owners[2], fallback);
    cluster.network.heal(fallback, owners[2]);
    assert!(cluster.store(owners[2]).damage(Keyspace::Data, &cluster.row("k")));
    tokio::time::sleep(RECOVERY_TIME).await;
    assert!(cluster.hint(fallback, owners[2], "k").is_none(), "the hint has arrived");
    cluster.get(owners[2], "k", &r(1)).await.expect_err("the key is unverified");
    cluster.heal();
    cluster.enable_anti_entropy();
    tokio::time::sleep(4 * RECOVERY_TIME).await;
    assert_deleted(&cluster, "k").await;
}

/// The new value can then be deleted permanently.
#[tokio::test(start_paused = true)]
async fn write_with_a_context_from_before_a_delete_adds_only_the_new_value() {
    let mut cluster = TestCluster::start(3).await;
    cluster.enable_anti_entropy();
    let (owners, context) = put(&cluster).await;
    cluster.delete(owners[0], "k", &context, &w(3)).await.expect("the owners are up");
    cluster.put(owners[1], "k", "new", &context, &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.assert_converged("k", &["new"]).await;
    let found = cluster.get(owners[2], "k", &r(2)).await.expect("the owners are up");
    cluster.delete(owners[2], "k", &found.context, &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    assert_deleted(&cluster, "k").await;
}
