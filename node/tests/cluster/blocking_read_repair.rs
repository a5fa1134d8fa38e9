//! Read repair. With `repair=blocking`, a read returns only after enough replicas have durably
//! stored its result, so no later quorum read returns older data.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReadRepairMode, ReplicaOutcome, WriteEffect};
use tokio::time::Instant;

use crate::cluster::{
    DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, texts, values, w,
};

fn read(r: u8, repair: ReadRepairMode) -> RequestOptions {
    RequestOptions { r: Some(r), repair, ..DEFAULT }
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Stores a value on only one owner, by writing with w=1 while that owner is isolated.
async fn write_to_one_owner(cluster: &TestCluster) -> Vec<NodeId> {
    let owners = cluster.owners("k");
    cluster.isolate(owners[0]); // Not detected yet.
    cluster.put(owners[0], "k", "v", &blind(), &w(1)).await.expect("the local write succeeds");
    cluster.rejoin(owners[0]);
    owners
}

/// Reads with asynchronous repair update stale owners but are not monotonic.
///
/// A read returns a value that only one owner has, and that owner then fails permanently. After a
/// blocking read, the next read with r=2 still returns it. Without repair it does not, and with
/// asynchronous repair it depends on how far the repair got.
#[tokio::test(start_paused = true)]
async fn blocking_read_repair_makes_quorum_reads_monotonic() {
    for (repair, is_still_visible) in [
        (ReadRepairMode::Blocking, true),
        (ReadRepairMode::Async, false),
        (ReadRepairMode::None, false),
    ] {
        let mut cluster = TestCluster::start(3).await;
        let owners = write_to_one_owner(&cluster).await;
        let found = cluster.get(owners[1], "k", &read(2, repair)).await.expect("the owners are up");
        // A read queries the local replica and the nearest other one, so the first read may have
        // missed the value.
        let found = match values(&found).is_empty() {
            true => cluster.get(owners[0], "k", &read(2, repair)).await.expect("the owners are up"),
            false => found,
        };
        assert_eq!(values(&found), ["v"]);
        cluster.crash_all(&owners);
        cluster.boot_all(&owners[1..]).await;
        cluster.settle().await;
        let reread = cluster.get(owners[1], "k", &read(2, repair)).await.expect("two are up");
        assert_eq!(!values(&reread).is_empty(), is_still_visible, "{repair:?}");
    }
}

/// A blocking read with r=1 writes its result to all three owners, and fails if one of them cannot
/// store it.
#[tokio::test(start_paused = true)]
async fn blocking_read_with_r1_repairs_all_owners() {
    let mut cluster = TestCluster::start(3).await;
    let owners = write_to_one_owner(&cluster).await;
    let found = cluster
        .get(owners[0], "k", &read(1, ReadRepairMode::Blocking))
        .await
        .expect("the owners are up");
    assert_eq!(values(&found), ["v"]);
    assert_eq!(found.receipt.repaired.len(), 2);
    cluster.crash_all(&owners);
    for owner in &owners {
        assert_eq!(texts(&cluster.state(*owner, "k").expect("repaired")), ["v"], "{owner}");
    }
    cluster.boot_all(&owners[..2]).await;
    cluster.settle().await;
    for owner in &owners[..2] {
        let failure =
            cluster.get(*owner, "k", &read(1, ReadRepairMode::Blocking)).await.expect_err("down");
        assert_eq!((failure.code, failure.received), (ErrorCode::ReadQuorumNotMet, 2));
        assert_eq!(failure.needed, 3);
    }
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let reread = cluster
        .get(owners[2], "k", &read(1, ReadRepairMode::Blocking))
        .await
        .expect("the owners are up");
    assert_eq!((values(&reread), reread.receipt.repaired.len()), (vec!["v".into()], 0));
}

#[tokio::test(start_paused = true)]
async fn sloppy_blocking_read_repairs_a_fallback_for_a_down_owner() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(owners[2]);
    cluster.settle().await;
    let blocking = RequestOptions { r: Some(1), repair: ReadRepairMode::Blocking, ..SLOPPY };
    let found = cluster.get(owners[0], "k", &blocking).await.expect("two owners and a fallback");
    assert_eq!(values(&found), ["v"]);
    let hint = cluster.hint(cluster.fallbacks("k")[0], owners[2], "k");
    assert_eq!(texts(&hint.expect("a hint is stored")), ["v"]);
}

/// The repaired owners have the value on disk when the read returns.
#[tokio::test(start_paused = true)]
async fn receipt_of_a_blocking_read_lists_the_repaired_owners() {
    let mut cluster = TestCluster::start(3).await;
    let owners = write_to_one_owner(&cluster).await;
    let found = cluster
        .get(owners[0], "k", &read(3, ReadRepairMode::Blocking))
        .await
        .expect("the owners are up");
    assert_eq!(found.receipt.repaired, [owners[1].0, owners[2].0]);
    let behind = replica_outcomes(&found.receipt)
        .iter()
        .filter(|replica| replica.2 == ReplicaOutcome::Behind)
        .count();
    assert_eq!(behind, 2);
    cluster.crash_all(&owners);
    for owner in owners {
        assert_eq!(texts(&cluster.state(owner, "k").expect("repaired")), ["v"], "{owner}");
    }
}

/// Strict reads with blocking repair are monotonic.
///
/// An owner has applied the value but not yet fsynced it. A blocking read waits for that commit,
/// whether it is local or remote. A normal read does not, so its value may be lost immediately
/// afterwards.
#[tokio::test(start_paused = true)]
async fn a_blocking_read_waits_for_the_commit() {
    for repair in [ReadRepairMode::Blocking, ReadRepairMode::Async] {
        for via in 0..2 {
            let mut cluster = TestCluster::start(3).await;
            let owners = cluster.owners("k");
            // Also obtains a counter reservation.
            cluster.put(owners[0], "k", "base", &blind(), &w(3)).await.expect("the owners are up");
            cluster.crash(owners[0]);
            cluster.boot_slow(owners[0], ms(200)).await;
            cluster.settle().await;
            cluster
                .put(owners[0], "k", "leased", &blind(), &w(3))
                .await
                .expect("the owners are up");
            let read_result = cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
            cluster.isolate(owners[0]); // Not detected yet.
            let fast = RequestOptions { dw: Some(0), ..w(1) };
            cluster.put(owners[0], "k", "v", &read_result.context, &fast).await.expect("written");
            cluster.rejoin(owners[0]);
            cluster.isolate(owners[2]);
            let start = Instant::now();
            let found = cluster
                .get(owners[via], "k", &read(2, repair))
                .await
                .expect("two replicas are available");
            assert_eq!(values(&found), ["v"], "{repair:?} via {via}");
            let waited = start.elapsed() >= ms(150);
            assert_eq!(
                waited,
                repair == ReadRepairMode::Blocking,
                "{:?} {repair:?}",
                start.elapsed()
            );
            cluster.crash(owners[0]);
            let stored = texts(&cluster.state(owners[0], "k").expect("the first write is stored"));
            assert_eq!(
                stored == ["v"],
                repair == ReadRepairMode::Blocking,
                "{repair:?} via {via}: {stored:?}"
            );
        }
    }
}

/// The stale owner's disk is too slow and no other owner is up. The read fails by its deadline,
/// while a non-blocking read returns the value.
#[tokio::test(start_paused = true)]
async fn blocking_read_times_out_if_the_repair_cannot_complete() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash_all(&owners[1..]);
    cluster.boot_slow(owners[1], Duration::from_secs(5)).await;
    cluster.settle().await;
    let owners = write_to_one_owner(&cluster).await;
    let start = Instant::now();
    let failure =
        cluster.get(owners[0], "k", &read(2, ReadRepairMode::Blocking)).await.expect_err("slow");
    assert!(start.elapsed() <= ms(1001), "took {:?}", start.elapsed());
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::DeadlinePassed, WriteEffect::NotApplied)
    );
    assert_eq!(failure.needed, 2);
    let found =
        cluster.get(owners[0], "k", &read(2, ReadRepairMode::Async)).await.expect("two answers");
    assert_eq!(values(&found), ["v"]);
}

/// The link to a queried owner fails between its reply and the repair. The third owner, which was
/// not queried, is repaired instead, and the read succeeds in time.
#[tokio::test(start_paused = true)]
async fn blocking_read_repairs_another_owner_if_one_is_unreachable() {
    let cluster = TestCluster::start(3).await;
    let owners = write_to_one_owner(&cluster).await;
    let usual = cluster
        .get(owners[0], "k", &read(2, ReadRepairMode::None))
        .await
        .expect("the owners are up");
    let queried = replica_outcomes(&usual.receipt)
        .into_iter()
        .find(|replica| replica.2 == ReplicaOutcome::Behind);
    let queried = queried.expect("the other one has nothing").0;
    cluster.network.set_delay(queried, owners[0], ms(20)); // Delay its reply.
    let client = cluster.client();
    let via = owners[0];
    let read_task =
        tokio::spawn(async move { client.get(via, "k", &read(2, ReadRepairMode::Blocking)).await });
    tokio::time::sleep(ms(10)).await;
    // It has been queried, but will not receive the repair.
    cluster.network.cut(owners[0], queried);
    let found = read_task.await.expect("no panic");
    let found = found.unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(values(&found), ["v"]);
    let third = owners[1..].iter().find(|owner| **owner != queried).expect("a third");
    assert_eq!(texts(&cluster.state(*third, "k").expect("repaired")), ["v"]);
}

/// Fallbacks may fill replica slots in a sloppy blocking read, and are then repaired as well.
#[tokio::test(start_paused = true)]
async fn sloppy_blocking_read_repairs_fallbacks() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    let w3 = RequestOptions { w: Some(3), ..SLOPPY };
    let first =
        cluster.put(owners[0], "k", "a", &blind(), &w3).await.expect("the fallbacks are up");
    cluster.isolate(owners[0]); // Not detected yet.
    cluster
        .put(owners[0], "k", "b", &first.context, &w(1))
        .await
        .expect("the local write succeeds");
    cluster.rejoin(owners[0]);
    let blocking = RequestOptions { r: Some(3), repair: ReadRepairMode::Blocking, ..SLOPPY };
    let found = cluster.get(fallbacks[1], "k", &blocking).await.expect("an owner and two hints");
    assert_eq!(values(&found), ["b"]);
    cluster.crash(owners[0]);
    cluster.crash_all(&fallbacks);
    for (fallback, owner) in fallbacks.iter().zip(&owners[1..]) {
        let hints = owners.iter().filter_map(|owner| cluster.hint(*fallback, *owner, "k"));
        let hinted_values: Vec<_> = hints.map(|hint| texts(&hint)).collect();
        assert!(
            hinted_values.contains(&vec!["b".to_owned()]),
            "{fallback} for {owner}: {hinted_values:?}"
        );
    }
}

/// Covers a key that was never written and a key whose owners agree.
#[tokio::test(start_paused = true)]
async fn blocking_read_does_not_repair_current_owners() {
    let cluster = TestCluster::start(3).await;
    for (n, repaired) in [(1, 0), (2, 0)] {
        let found = cluster
            .get(NodeId(n), "k", &read(3, ReadRepairMode::Blocking))
            .await
            .expect("the owners are up");
        assert_eq!(found.receipt.repaired.len(), repaired);
    }
    cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    let found = cluster
        .get(NodeId(2), "k", &read(3, ReadRepairMode::Blocking))
        .await
        .expect("the owners are up");
    assert_eq!((values(&found), found.receipt.repaired.len()), (vec!["v".into()], 0));
}

/// By contrast, the default read repairs stale owners immediately after replying.
#[tokio::test(start_paused = true)]
async fn read_with_repair_none_changes_nothing() {
    for (repair, repaired) in [(ReadRepairMode::None, 0), (ReadRepairMode::Async, 2)] {
        let cluster = TestCluster::start(3).await;
        let owners = write_to_one_owner(&cluster).await;
        let found = cluster.get(owners[1], "k", &read(3, repair)).await.expect("the owners are up");
        assert_eq!(values(&found), ["v"]);
        assert_eq!(found.receipt.repaired.len(), repaired);
        // Long enough for a repair, but too short for a hint to be written.
        tokio::time::sleep(ms(100)).await;
        let holder_count =
            owners.iter().filter(|owner| cluster.state(**owner, "k").is_some()).count();
        assert_eq!(holder_count, 1 + repaired, "{repair:?}");
    }
}
