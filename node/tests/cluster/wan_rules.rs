//! The safety rules of replication between datacenters, and helpers for the other tests of it.
//! The simulator's tests also run these with the mutations that break the rules.

use std::time::Duration;

use atoll_ring::ConsistencyLevel::{self, All, EachQuorum, LocalQuorum};
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{RequestOptions, TestCluster, at, blind, replica_outcomes};

pub const RTT: Duration = Duration::from_millis(60);

/// An upper bound on a write that waits for no other datacenter.
pub const LOCAL: Duration = Duration::from_millis(20);

pub fn sloppy(level: ConsistencyLevel) -> RequestOptions {
    RequestOptions { sloppy: true, ..at(level, "eu") }
}

/// Returns the number of values that the running nodes have sent to other datacenters.
pub async fn wan_copies(cluster: &TestCluster) -> u64 {
    let statuses = join_all(cluster.up().into_iter().map(|node| cluster.status(node))).await;
    statuses.iter().flat_map(|status| &status.datacenters).map(|other| other.copies_sent).sum()
}

/// Writes a key through its first owner in eu, and returns the time that it took.
pub async fn timed_put(cluster: &TestCluster, key: &str, options: &RequestOptions) -> Duration {
    let (via, started) = (cluster.owners_in("eu", key)[0], Instant::now());
    cluster.put(via, key, "v", &blind(), options).await.unwrap_or_else(|it| panic!("{key}: {it}"));
    started.elapsed()
}

pub fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

/// Starts a cluster in which eu has one hint per key for us, which is still cut off.
pub async fn cluster_with_hints(nodes: &str, keys: &[String]) -> TestCluster {
    let cluster = TestCluster::start_datacenters(nodes, "3", RTT).await;
    cluster.cut_off("us");
    cluster.settle().await;
    for key in keys {
        assert!(timed_put(&cluster, key, &sloppy(LocalQuorum)).await < LOCAL);
    }
    sleep(LOCAL).await;
    assert_eq!(cluster.hints().await, keys.len() as u64);
    cluster
}

/// Only copies in a datacenter count toward its quorum.
///
/// Every remote node is isolated in turn from the rest of its datacenter, or from all nodes.
#[tokio::test(start_paused = true)]
pub async fn relay_returns_only_the_votes_that_it_has_received() {
    let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    let (via, us) = (cluster.nodes_in("eu")[0], cluster.nodes_in("us"));
    for (index, reachable) in us.iter().enumerate() {
        us.iter().filter(|node| *node != reachable).for_each(|node| cluster.isolate(*node));
        let key = "k";
        let put = cluster.put(via, key, &index.to_string(), &blind(), &at(EachQuorum, "eu")).await;
        let failure = put.expect_err("only one owner in us has the write");
        assert_eq!((failure.received, failure.needed), (1, 2), "{failure}");
        assert!(failure.detail.contains("in datacenter us"), "{failure}");
        cluster.heal();
        cluster.settle().await;
    }
    for (near, far) in [(0, 1), (1, 2), (2, 0)] {
        cluster.network.cut(us[near], us[far]);
        cluster.network.cut(us[far], us[near]);
    }
    timed_put(&cluster, "direct", &at(All, "eu")).await;
    assert!(us.iter().all(|owner| cluster.on_disk(*owner, "direct").is_some()));
}

/// Only copies in a datacenter count toward its quorum.
#[tokio::test(start_paused = true)]
pub async fn fallback_takes_only_a_slot_of_its_own_datacenter() {
    let mut cluster = TestCluster::start_datacenters("eu=5,us=4", "3", RTT).await;
    let (via, us) = (cluster.owners_in("eu", "k")[0], cluster.owners_in("us", "k"));
    let fallback = cluster.nodes_in("us").into_iter().find(|node| !us.contains(node)).unwrap();
    cluster.crash_all(&us[..2]);
    cluster.settle().await;
    let stored = cluster.put(via, "k", "v", &blind(), &sloppy(EachQuorum)).await.expect("1 + 1");
    let fallbacks = replica_outcomes(&stored.receipt).split_off(6);
    assert_eq!(fallbacks, [(fallback, Some(us[0]), ReplicaOutcome::Durable)]);

    cluster.crash(fallback);
    cluster.settle().await;
    let failure = cluster.put(via, "k", "w", &blind(), &sloppy(EachQuorum)).await.unwrap_err();
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::NotApplied)
    );
    assert!(failure.detail.contains("in datacenter us, but only 1 of 3"), "{failure}");
}

#[tokio::test(start_paused = true)]
pub async fn datacenter_hint_is_kept_until_a_majority_has_fsynced_it() {
    let mut cluster = cluster_with_hints("eu=3,us=3", &keys(1)).await;
    let (via, us) = (cluster.owners_in("eu", "k0")[0], cluster.nodes_in("us"));
    cluster.block_polls();
    cluster.crash_all(&us[1..]);
    cluster.heal();
    cluster.settle().await;
    assert_eq!((cluster.status(via).await.hints, wan_copies(&cluster).await), (1, 0));

    cluster.cut_off("us");
    cluster.boot_slow(us[1], Duration::from_millis(400)).await;
    cluster.heal();
    let started = Instant::now();
    while cluster.status(via).await.hints > 0 {
        assert!(started.elapsed() < Duration::from_secs(20), "the hint was never delivered");
        sleep(Duration::from_millis(5)).await;
    }
    cluster.crash(us[1]);
    assert!(us[..2].iter().all(|owner| cluster.on_disk(*owner, "k0").is_some()));
}
