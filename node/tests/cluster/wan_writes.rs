//! Writes with several datacenters: each receives one copy through a relay, and a local quorum
//! never waits for the others.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_ring::{
    ConsistencyLevel::{self, All, EachQuorum, LocalQuorum, Quorum},
    NodeId,
};
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{TestBucket, WriteParams, add, once, put, remove, session_increment},
    cluster::{RequestOptions, TestCluster, at, blind, replica_outcomes},
};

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

#[tokio::test(start_paused = true)]
async fn write_crosses_to_each_datacenter_once_at_every_level() {
    for (nodes, replicas, copies) in
        [("eu=4,us=4", "3", 1), ("ap=1,eu=3,us=2", "ap=1,eu=3,us=2", 2)]
    {
        let cluster = TestCluster::start_datacenters(nodes, replicas, RTT).await;
        timed_put(&cluster, "first contact", &at(All, "eu")).await;
        let (before, mut keys) = (wan_copies(&cluster).await, Vec::new());
        let few_fsyncs = RequestOptions { dw: Some(4), ..at(All, "eu") };
        let levels = [LocalQuorum, Quorum, EachQuorum, All].map(sloppy);
        for (index, options) in levels.iter().chain([&few_fsyncs]).enumerate() {
            keys.push(format!("k{index}"));
            let elapsed = timed_put(&cluster, &keys[index], options).await;
            assert!(elapsed < if index == 0 { LOCAL } else { RTT + LOCAL }, "{index}: {elapsed:?}");
        }
        // A timeout that is shorter than the round trip does not cut the replication short.
        keys.push("hasty".into());
        timed_put(&cluster, "hasty", &RequestOptions { timeout_ms: 20, ..sloppy(LocalQuorum) })
            .await;
        cluster.settle().await;
        assert_eq!(wan_copies(&cluster).await - before, copies * keys.len() as u64, "{nodes}");
        for key in &keys {
            cluster.assert_converged(key, &["v"]).await;
        }
        let other = cluster.status(cluster.owners_in("eu", "hasty")[0]).await.datacenters[0];
        assert!(other.bytes_sent > 0 && other.bytes_received > 0, "{other:?}");
        assert!((60..80).contains(&other.lag_ms), "{other:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn changes_of_every_kind_stay_local_and_reach_the_other_datacenter() {
    let cluster = TestCluster::start_datacenters("eu=4,us=3", "3", RTT).await;
    for (kind, operations) in [
        (Kind::Register, [put("v"), Operation::Clear]),
        (Kind::Lww, [put("v"), put("w")]),
        (Kind::Counter, [once(2), session_increment(7, 1, 5)]),
        (Kind::Set, [add(&["a", "b"]), remove(&["a"])]),
    ] {
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners("k");
        let via = cluster.nodes_in("eu").into_iter().find(|node| !owners.contains(node)).unwrap();
        for operation in &operations {
            let (params, started) = (WriteParams::none(), Instant::now());
            bucket.change(via, "k", operation, &params, &sloppy(LocalQuorum)).await.unwrap();
            assert!(started.elapsed() < LOCAL, "{operation:?}: {:?}", started.elapsed());
        }
        sleep(2 * RTT).await;
        let expected = bucket.state(&cluster, owners[0], "k").expect("it was written");
        for owner in owners {
            assert_eq!(bucket.state(&cluster, owner, "k").as_ref(), Some(&expected), "{kind}");
        }
    }
}

/// The paused node is the relay for some of the keys and a further owner for the others.
#[tokio::test(start_paused = true)]
async fn one_silent_remote_owner_delays_only_the_first_write_that_it_should_relay() {
    for level in [Quorum, EachQuorum] {
        let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
        let (via, paused) = (cluster.nodes_in("eu")[0], cluster.nodes_in("us")[0]);
        cluster.network.pause(paused);
        let (keys, mut slow) = ((0..12).map(|i| format!("k{i}")).collect::<Vec<_>>(), Vec::new());
        for key in &keys {
            let started = Instant::now();
            cluster.put(via, key, "v", &blind(), &at(level, "eu")).await.expect("five are up");
            slow.extend(Some(started.elapsed()).filter(|elapsed| *elapsed > RTT + LOCAL));
        }
        assert!(slow.len() == 1 && slow[0] < 5 * RTT, "{level:?}: {slow:?}");
        cluster.network.resume(paused);
        cluster.settle().await;
        // One write also went to two owners directly, and to its silent relay as a hint.
        assert_eq!(wan_copies(&cluster).await, 12 + 2 + 1);
        for key in &keys {
            cluster.assert_converged(key, &["v"]).await;
        }
    }
}

/// Every remote node is isolated in turn from the rest of its datacenter, or from all nodes.
#[tokio::test(start_paused = true)]
async fn relay_returns_only_the_votes_that_it_has_received() {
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

#[tokio::test(start_paused = true)]
async fn fallback_takes_only_a_slot_of_its_own_datacenter() {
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
async fn local_write_without_local_owners_is_coordinated_by_a_local_fallback() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=5", "3", RTT).await;
    let owners = cluster.owners_in("us", "k");
    let via = cluster.nodes_in("us").into_iter().find(|node| !owners.contains(node)).unwrap();
    cluster.crash_all(&owners);
    cluster.settle().await;
    let (strict, started) = (at(LocalQuorum, "us"), Instant::now());
    let failure = cluster.put(via, "k", "v", &blind(), &strict).await.unwrap_err();
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::NoOwnerReachable, WriteEffect::NotApplied)
    );
    let options = RequestOptions { sloppy: true, ..strict };
    let stored = cluster.put(via, "k", "v", &blind(), &options).await.expect("two fallbacks");
    assert!(started.elapsed() < LOCAL, "{:?}", started.elapsed());
    assert!(cluster.hint(NodeId(stored.receipt.coordinator), owners[0], "k").is_some());
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
}

/// The zones of one datacenter are further apart than a quarter of the timeout.
#[tokio::test(start_paused = true)]
async fn distant_owner_is_not_replaced_within_its_round_trip() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    for (near, far) in [(0, 1), (1, 0), (0, 2), (2, 0)] {
        cluster.network.set_delay(owners[near], owners[far], Duration::from_millis(150));
    }
    sleep(Duration::from_secs(15)).await; // The pings measure the distance.
    let stored = cluster.put(owners[0], "k", "v", &blind(), &crate::cluster::SLOPPY).await.unwrap();
    assert_eq!(stored.receipt.replicas.len(), 3, "{:?}", stored.receipt);
}
