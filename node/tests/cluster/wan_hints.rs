//! Hints for distant owners and for entire datacenters.

use std::time::Duration;

use atoll_node::HintLimits;
use atoll_ring::ConsistencyLevel::LocalQuorum;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{DEFAULT, RequestOptions, TestCluster, blind, incompressible_text},
    wan_rules::{LOCAL, RTT, cluster_with_hints, keys, sloppy, wan_copies},
};

/// Delivery starts slowly, because the owner's capacity is unknown.
#[tokio::test(start_paused = true)]
async fn hints_reach_a_distant_owner_at_10_000_per_second() {
    let (cluster, keys) = (TestCluster::start(3).await, keys(4000));
    let (via, far) = (cluster.up()[0], cluster.up()[2]);
    cluster.network.set_delay(via, far, Duration::from_millis(50));
    cluster.network.set_delay(far, via, Duration::from_millis(50));
    sleep(Duration::from_secs(15)).await; // The pings measure the distance.
    cluster.isolate(far);
    cluster.settle().await;
    let context = blind();
    let puts = join_all(keys.iter().map(|key| cluster.put(via, key, "v", &context, &DEFAULT)));
    assert!(puts.await.iter().all(Result::is_ok));
    cluster.rejoin(far);
    while cluster.status(far).await.keys == 0 {
        sleep(Duration::from_millis(5)).await;
    }
    let started = Instant::now();
    sleep(Duration::from_millis(50)).await;
    assert!(cluster.status(far).await.keys <= 16);
    while cluster.status(far).await.keys < 2000 {
        assert!(started.elapsed() < Duration::from_millis(800));
        sleep(Duration::from_millis(5)).await;
    }
    sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.status(far).await.keys, 4000);
    sleep(Duration::from_millis(50)).await; // The last acknowledgements return.
    assert_eq!(cluster.hints().await, 0);
}

#[tokio::test(start_paused = true)]
async fn missed_write_crosses_once_after_a_cut_and_a_restart() {
    let keys = keys(20);
    let mut cluster = cluster_with_hints("eu=4,us=4", &keys).await;
    sleep(Duration::from_secs(2)).await;
    let us = cluster.status(cluster.owners_in("eu", "k0")[0]).await.datacenters[0];
    assert!(us.hints > 0 && us.lag_ms >= 2000, "{us:?}");
    let eu = cluster.nodes_in("eu");
    cluster.crash_all(&eu);
    cluster.heal();
    cluster.boot_all(&eu).await;
    cluster.settle().await;
    assert_eq!(wan_copies(&cluster).await, 20);
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn datacenter_hints_are_resolved_when_the_datacenter_is_removed() {
    let keys = keys(5);
    let mut cluster = cluster_with_hints("eu=3,us=3", &keys).await;
    cluster.lose_datacenter("us").await;
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// The writes begin before the cut is detected, and exceed the limits on both memory and hints.
#[tokio::test(start_paused = true)]
async fn local_writes_continue_during_a_cut_and_anti_entropy_replaces_the_missing_hints() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    let (eu, keys) = (cluster.nodes_in("eu"), keys(40));
    cluster.hint_limits = HintLimits { bytes_per_owner_max: 3 << 20, ..HintLimits::default() };
    cluster.crash(eu[0]);
    cluster.boot(eu[0]).await;
    cluster.settle().await;
    cluster.cut_off("us");
    let value = incompressible_text(1 << 20);
    let options = RequestOptions { timeout_ms: 60_000, ..sloppy(LocalQuorum) };
    for (index, key) in keys.iter().enumerate() {
        let started = Instant::now();
        cluster.put(eu[0], key, &value, &blind(), &options).await.expect("eu is up");
        assert!(started.elapsed() < LOCAL, "{key}: {:?}", started.elapsed());
        if index == 35 {
            let status = cluster.status(eu[0]).await;
            assert_eq!((status.hints, status.hints_refused), (2, 2), "32 MiB wait for a relay");
            cluster.settle().await;
        }
    }
    cluster.settle().await;
    let status = cluster.status(eu[0]).await;
    assert_eq!((status.hints, status.hints_refused), (2, 38));
    cluster.heal();
    cluster.enable_anti_entropy();
    let (us, started) = (cluster.nodes_in("us"), Instant::now());
    while !us.iter().all(|owner| keys.iter().all(|key| cluster.on_disk(*owner, key).is_some())) {
        assert!(started.elapsed() < Duration::from_secs(120), "us has not caught up");
        sleep(Duration::from_secs(1)).await;
    }
}
