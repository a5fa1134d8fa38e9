//! Owners catch up through hinted handoff, read repair, and the repair of corrupt records.

use std::time::Duration;

use atoll_node::{
    READ_REPAIRS_MAX,
    storage::{Keyspace, RowWrite, Store as _, record::StoredRecord, rows},
};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReplicaOutcome};

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, texts, values, w};

/// No read is needed.
#[tokio::test(start_paused = true)]
async fn hinted_handoff_delivers_a_missed_write() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    let stored = cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("two are up");
    assert_eq!(stored.receipt.hinted, [owners[2].0]);
    assert_eq!(cluster.status(owners[0]).await.hints, 1);

    cluster.boot(owners[2]).await;
    cluster.settle().await;
    assert_eq!(cluster.status(owners[0]).await.hints, 0, "delivered and removed");
    let found = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&found), ["v"]);
}

/// All hints for a key are merged into one row, which survives a crash of the node that stores it.
#[tokio::test(start_paused = true)]
async fn hints_survive_a_crash_of_the_node_that_stores_them() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    let mut context = blind();
    for number in 0..10 {
        let stored = cluster.put(owners[0], "k", &number.to_string(), &context, &w(2)).await;
        context = stored.expect("two are up").context;
    }
    cluster.settle().await;
    assert_eq!(cluster.status(owners[0]).await.hints, 1);
    cluster.crash(owners[0]);
    cluster.boot(owners[0]).await;
    assert_eq!(cluster.status(owners[0]).await.hints, 1);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let found = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&found), ["9"]);
}

/// A second missed write is merged into the existing hint instead of replacing it.
#[tokio::test(start_paused = true)]
async fn a_hint_keeps_concurrent_writes() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    for value in ["a", "b", "c"] {
        cluster.put(owners[0], "k", value, &blind(), &w(2)).await.expect("two are up");
    }
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let found = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&found), ["a", "b", "c"]);
}

/// Another write is missed while a hint is in flight. The acknowledgement covers only the first
/// write, so the hint is retained.
#[tokio::test(start_paused = true)]
async fn hint_that_grows_during_its_delivery_is_retained() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    let first = cluster.put(owners[0], "k", "a", &blind(), &w(2)).await.expect("two are up");
    // Delay its acknowledgements.
    cluster.network.set_delay(owners[2], owners[0], Duration::from_millis(300));
    cluster.boot(owners[2]).await;
    while cluster.on_disk(owners[2], "k").is_none() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.network.cut(owners[0], owners[2]); // Not detected yet.
    let short = RequestOptions { timeout_ms: 100, ..w(2) };
    cluster.put(owners[0], "k", "b", &first.context, &short).await.expect("two are up");
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.status(owners[0]).await.hints, 1);
    cluster.network.heal(owners[0], owners[2]);
    cluster.settle().await;
    cluster.settle().await; // Requests sent over the cut link time out after 4 s.
    assert_eq!(cluster.status(owners[0]).await.hints, 0);
    let found = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&found), ["b"]);
}

/// The hint is stored when the request times out.
#[tokio::test(start_paused = true)]
async fn unresponsive_owner_gets_a_hint() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.isolate(owners[2]); // Not detected yet.
    cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("two are enough");
    cluster.settle().await;
    assert_eq!(cluster.status(owners[0]).await.hints, 1);
    cluster.rejoin(owners[2]);
    cluster.settle().await;
    assert_eq!(cluster.status(owners[0]).await.hints, 0);
    assert!(cluster.on_disk(owners[2], "k").is_some());
}

/// Reads with asynchronous repair update stale owners but are not monotonic.
#[tokio::test(start_paused = true)]
async fn read_repair_updates_owners_that_were_behind() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("two are up");
    cluster.crash(owners[0]); // Its hint is now unavailable.
    cluster.boot(owners[2]).await;
    cluster.settle().await;

    let found = cluster.get(owners[1], "k", &r(2)).await.expect("two are up");
    assert_eq!(values(&found), ["v"]);
    assert_eq!(found.receipt.repaired, [owners[2].0]);
    cluster.settle().await;
    let local_read = cluster.get(owners[2], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&local_read), ["v"]);
}

/// Each owner has a value that the others lack. After one read they all converge, well before any
/// hint is delivered.
#[tokio::test(start_paused = true)]
async fn read_repair_sends_the_merged_state_to_all_owners() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    owners.iter().for_each(|owner| cluster.isolate(*owner)); // Not detected yet.
    for (owner, value) in owners.iter().zip(["a", "b", "c"]) {
        cluster.put(*owner, "k", value, &blind(), &w(1)).await.expect("the local write succeeds");
    }
    owners.iter().for_each(|owner| cluster.rejoin(*owner));
    let found = cluster.get(owners[1], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["a", "b", "c"]);
    assert_eq!(found.receipt.repaired.len(), 3);
    tokio::time::sleep(Duration::from_millis(50)).await;
    for owner in owners {
        let local_read = cluster.get(owner, "k", &r(1)).await.expect("the local replica replies");
        assert_eq!(values(&local_read), ["a", "b", "c"], "{owner}");
    }
}

/// The reply arrives too late for the client's result, but is still used for repair.
#[tokio::test(start_paused = true)]
async fn a_late_answer_triggers_read_repair() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.isolate(owners[1]); // Not detected yet.
    cluster.put(owners[1], "k", "v", &blind(), &w(1)).await.expect("the local write succeeds");
    cluster.rejoin(owners[1]);
    cluster.network.set_delay(owners[1], owners[0], Duration::from_millis(400));
    let found =
        cluster.get(owners[0], "k", &r(2)).await.expect("the third owner is queried instead");
    assert!(values(&found).is_empty());
    tokio::time::sleep(Duration::from_millis(500)).await;
    for owner in owners {
        assert!(cluster.on_disk(owner, "k").is_some(), "{owner}");
    }
}

/// Above the limit, a read repairs nothing and its receipt shows this. Once capacity is available,
/// the next read repairs the key.
#[tokio::test(start_paused = true)]
async fn concurrent_read_repairs_are_limited() {
    let mut cluster = TestCluster::start(3).await;
    let slow = NodeId(3);
    cluster.crash(slow);
    cluster.boot_slow(slow, Duration::from_secs(3)).await;
    cluster.settle().await;
    cluster.isolate(slow); // Not detected yet.
    let key = |number: usize| format!("k{number}");
    for number in 0..=READ_REPAIRS_MAX {
        cluster.put(NodeId(2), &key(number), "v", &blind(), &w(2)).await.expect("two are up");
    }
    cluster.crash(NodeId(2)); // Its hints are now unavailable.
    cluster.rejoin(slow);
    for number in 0..READ_REPAIRS_MAX {
        let found = cluster.get(NodeId(1), &key(number), &r(2)).await.expect("two are up");
        assert_eq!(found.receipt.repaired, [slow.0], "{number}");
    }
    let last = key(READ_REPAIRS_MAX);
    let found = cluster.get(NodeId(1), &last, &r(2)).await.expect("two are up");
    assert_eq!(values(&found), ["v"]);
    assert!(found.receipt.repaired.is_empty());
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(cluster.on_disk(slow, &last).is_none());
    let found = cluster.get(NodeId(1), &last, &r(2)).await.expect("two are up");
    assert_eq!(found.receipt.repaired, [slow.0]);
    cluster.settle().await;
    assert!(cluster.on_disk(slow, &last).is_some());
}

/// The other owners serve the read and repair the record. A minute later it counts again.
#[tokio::test(start_paused = true)]
async fn corrupt_record_does_not_count_for_reads_until_repaired() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    assert!(cluster.store(owners[1]).damage(Keyspace::Data, &cluster.row("k")));

    let found = cluster.get(owners[1], "k", &r(2)).await.expect("the other two");
    assert_eq!(values(&found), ["v"]);
    let damaged = found.receipt.replicas.iter().find(|replica| replica.node == owners[1].0);
    assert_eq!(damaged.map(|replica| replica.outcome), Some(ReplicaOutcome::Corrupt));
    assert!(cluster.status(owners[1]).await.corrupt_records > 0, "it is counted");
    tokio::time::sleep(Duration::from_secs(62)).await;
    let local_read = cluster.get(owners[1], "k", &r(1)).await.expect("repaired");
    assert_eq!(values(&local_read), ["v"]);
    let repaired = local_read.receipt.replicas.iter().find(|replica| replica.node == owners[1].0);
    assert_eq!(repaired.map(|replica| replica.outcome), Some(ReplicaOutcome::Current));
}

/// A read of a subset of the owners may miss a write that only the excluded owner and the corrupt
/// one had. It therefore repairs nothing, and the R + W > N guarantee still holds.
#[tokio::test(start_paused = true)]
async fn read_of_a_subset_of_owners_does_not_repair_corruption() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let first =
        cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("the owners are up");
    cluster.network.cut(owners[0], owners[1]);
    cluster
        .put(owners[0], "k", "new", &first.context, &w(2))
        .await
        .expect("the first and third owners are up");
    // The second owner has missed the write, and no hint is stored yet.
    cluster.network.heal(owners[0], owners[1]);
    assert!(cluster.store(owners[0]).damage(Keyspace::Data, &cluster.row("k")));

    let narrow = RequestOptions { n: Some(2), r: Some(1), ..DEFAULT };
    let found = cluster.get(owners[0], "k", &narrow).await.expect("one answer");
    assert_eq!(values(&found), ["old"], "r=1 guarantees no more");
    tokio::time::sleep(Duration::from_millis(50)).await; // A repair would have finished by now.
    let found = cluster.get(owners[0], "k", &r(2)).await.expect("two owners are intact");
    assert_eq!(values(&found), ["new"]);
}

/// A corrupt record does not count for a remote coordinator either, and never reads as "not found".
#[tokio::test(start_paused = true)]
async fn corrupt_record_is_never_reported_as_missing() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.isolate(owners[2]); // Not detected yet.
    cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("two are up");
    assert!(cluster.store(owners[1]).damage(Keyspace::Data, &cluster.row("k")));
    cluster.network.heal(owners[1], owners[2]);
    cluster.network.heal(owners[2], owners[1]);
    let failure = cluster.get(owners[2], "k", &r(2)).await.expect_err("one undamaged answer");
    assert_eq!(failure.received, 1);
    let receipt = failure.receipt.expect("a receipt");
    let damaged = receipt.replicas.iter().find(|replica| replica.node == owners[1].0);
    assert_eq!(damaged.map(|replica| replica.outcome), Some(ReplicaOutcome::Corrupt));
}

/// The unresponsive owner may have the only other copy of the record's contents. Data from the
/// reachable owners is restored immediately.
#[tokio::test(start_paused = true)]
async fn corrupt_key_stays_unverified_while_an_owner_is_unresponsive() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    assert!(cluster.store(owners[0]).damage(Keyspace::Data, &cluster.row("k")));
    cluster.isolate(owners[2]); // Not detected yet.
    cluster.get(owners[0], "k", &r(1)).await.expect("the second owner");
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!(texts(&cluster.state(owners[0], "k").expect("fetched")), ["v"]);
    assert_eq!(cluster.status(owners[0]).await.unverified_keys, 1);
    cluster
        .get(owners[0], "k", &r(2))
        .await
        .expect_err("one owner is unresponsive and one is unverified");
    cluster.rejoin(owners[2]);
    cluster.settle().await;
    cluster.get(owners[0], "k", &r(2)).await.expect("two owners are intact");
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(cluster.status(owners[0]).await.unverified_keys, 0, "when all have answered");
    cluster.get(owners[0], "k", &r(3)).await.expect("it counts again");
}

/// A delta contains only its own event, so it cannot restore a corrupt record. The owner takes part
/// in the write, even as coordinator, and stores what it acknowledges. It does not count for reads
/// until it has been verified.
#[tokio::test(start_paused = true)]
async fn write_does_not_mask_a_corrupt_record() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    assert!(cluster.store(owners[0]).damage(Keyspace::Data, &cluster.row("k")));

    let stored =
        cluster.put(owners[0], "k", "after", &blind(), &w(3)).await.expect("the owners are up");
    assert_eq!(stored.receipt.coordinator, owners[0].0);
    cluster.put(owners[1], "k", "third", &blind(), &w(3)).await.expect("the owners are up");
    let found = cluster.get(owners[0], "k", &r(2)).await.expect("two others");
    assert_eq!(values(&found), ["after", "before", "third"]);
    let failure = cluster.get(owners[0], "k", &r(3)).await.expect_err("one owner is unverified");
    assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
    tokio::time::sleep(Duration::from_secs(62)).await;
    let local_read = cluster.get(owners[0], "k", &r(1)).await.expect("repaired");
    assert_eq!(values(&local_read), ["after", "before", "third"]);
}

/// They are dropped as corrupt.
#[tokio::test(start_paused = true)]
async fn undecodable_hints_do_not_block_other_hints() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &w(2)).await.expect("two are up");
    cluster.settle().await;
    cluster.crash(owners[0]);
    let poison: Vec<RowWrite> = (0..40u8)
        .map(|number| {
            let partition_zero = [&[0; 25][..], &[number], b"key"].concat();
            let row = rows::hint(owners[2], &partition_zero);
            let value = StoredRecord::encode(&row, None, b"no state");
            RowWrite { space: Keyspace::Hints, row, value: Some(value) }
        })
        .collect();
    cluster.store(owners[0]).apply(&poison).expect("the in-memory store does not fail");
    cluster.boot(owners[0]).await;
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    assert!(cluster.on_disk(owners[2], "k").is_some(), "delivered past the others");
    let status = cluster.status(owners[0]).await;
    assert_eq!((status.hints, status.corrupt_records), (0, 40));
}

/// With all nodes up and in sync, there are no repairs and no hints.
#[tokio::test(start_paused = true)]
async fn read_repair_does_nothing_when_owners_agree() {
    let cluster = TestCluster::start(5).await;
    for number in 0..20 {
        let key = format!("k{number}");
        let via = cluster.non_owner(&key);
        cluster.put(via, &key, "v", &blind(), &w(3)).await.expect("the owners are up");
        let found = cluster.get(via, &key, &DEFAULT).await.expect("the owners are up");
        assert!(found.receipt.repaired.is_empty());
    }
    cluster.settle().await;
    for node in 1..=5 {
        let status = cluster.status(atoll_ring::NodeId(node)).await;
        assert_eq!((status.repaired, status.hints, status.hints_refused), (0, 0, 0));
    }
}
