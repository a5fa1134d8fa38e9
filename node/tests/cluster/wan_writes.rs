//! Writes with several datacenters: each receives one copy through a relay, and a local quorum
//! never waits for the others.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_ring::{
    ConsistencyLevel::{All, EachQuorum, LocalQuorum, Quorum},
    NodeId,
};
use atoll_wire::{ErrorCode, WriteEffect};
use tokio::time::{Instant, sleep};

use crate::{
    bucket::{TestBucket, WriteParams, add, once, put, remove, session_increment},
    cluster::{RequestOptions, TestCluster, at, blind},
    wan_rules::{LOCAL, RTT, sloppy, timed_put, wan_copies},
};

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
