//! A node whose disk is nearly full rejects writes, serves everything else, and recovers
//! automatically.

use std::time::Duration;

use atoll_antientropy::{FieldChange, Kind, MapField, Operation};
use atoll_node::storage::{DiskCapacity, Keyspace, RowWrite, Store as _};
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use atoll_wire::{
    BucketChange, ErrorCode, Failure, RegistryChange, ReplicaOutcome, Reply, Request, WriteEffect,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, put, remove, update},
    cluster::{DEFAULT, RequestOptions, TestCluster, blind, incompressible_text, r, values, w},
    strong::{self, N, StrongBucket},
    transactions::{part, text},
};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Returns a 100 GiB file system with the given free space. The node requires 2 GiB.
fn large_disk(free_bytes: u64) -> Option<DiskCapacity> {
    Some(DiskCapacity { free_bytes, total_bytes: 100 * GIB })
}

/// Waits long enough for a node to check its free space.
async fn wait_for_space_check() {
    tokio::time::sleep(Duration::from_millis(1100)).await;
}

/// The node rejects writes as an owner while the others continue. It still serves reads and reports
/// the reason. It catches up once its free space is 25 % above the minimum.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_is_read_only_and_recovers_automatically() {
    let cluster = TestCluster::start(3).await;
    let full = NodeId(1);
    cluster.put(full, "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    assert_eq!(
        cluster.status(full).await.free_bytes,
        0,
        "the in-memory store reports no free space"
    );

    cluster.store(full).set_capacity(large_disk(2 * GIB - 1));
    wait_for_space_check().await;
    let status = cluster.status(full).await;
    let reason =
        "free space 2.0 GiB is below 2.0 GiB; free up disk space and writes resume automatically";
    assert_eq!((status.read_only.as_str(), status.free_bytes), (reason, 2 * GIB - 1));

    let read = cluster.get(NodeId(2), "k", &r(3)).await.expect("reads still work");
    let stored = cluster
        .put(NodeId(2), "k", "after", &read.context, &w(2))
        .await
        .expect("two replicas are available");
    let report = stored.receipt.replicas.iter().find(|report| report.node == full.0);
    let outcome = report.expect("it is an owner").outcome;
    assert!(matches!(outcome, ReplicaOutcome::Refused | ReplicaOutcome::Pending), "{outcome:?}");
    let failure = cluster.put(NodeId(2), "l", "v", &blind(), &w(3)).await.expect_err("two of 3");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::Applied(2))
    );
    let own = cluster.get(full, "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&own), ["before"]);
    // The read above detected the stale replica, but its repair was rejected like any write.
    cluster.settle().await;
    assert_eq!(
        values(&cluster.get(full, "k", &r(1)).await.expect("the local replica replies")),
        ["before"]
    );

    cluster.store(full).set_capacity(large_disk(5 * GIB / 2 - 1));
    wait_for_space_check().await;
    assert!(cluster.status(full).await.read_only.contains("below 2.5 GiB"), "not at the limit");
    cluster.store(full).set_capacity(large_disk(3 * GIB));
    wait_for_space_check().await;
    assert_eq!(cluster.status(full).await.read_only, "");
    cluster.settle().await; // Let the hints be delivered.
    for (key, value) in [("k", "after"), ("l", "v")] {
        let own = cluster.get(full, key, &r(1)).await.expect("the local replica replies");
        assert_eq!(values(&own), [value], "{key}");
    }
    cluster.put(full, "k", "again", &own.context, &w(3)).await.expect("writes are accepted again");
}

/// No node starts the write, and the error gives the cause.
#[tokio::test(start_paused = true)]
async fn write_is_rejected_as_read_only_if_all_disks_are_full() {
    let cluster = TestCluster::start(3).await;
    cluster.put(NodeId(1), "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    fill_all(&cluster).await;
    let sequence = cluster.node(NodeId(1)).disk().commit();
    let failure = cluster.put(NodeId(1), "k", "after", &blind(), &DEFAULT).await;
    let failure = failure.expect_err("full");
    assert_eq!((failure.code, failure.effect), (ErrorCode::ReadOnly, WriteEffect::NotApplied));
    assert!(failure.detail.contains("free space 1.0 GiB is below 2.0 GiB"), "{failure}");
    assert_eq!(cluster.node(NodeId(1)).disk().commit(), sequence, "something was written");
    assert_eq!(values(&cluster.get(NodeId(1), "k", &r(3)).await.expect("reads")), ["before"]);
}

async fn fill_all(cluster: &TestCluster) {
    for node in cluster.up() {
        cluster.store(node).set_capacity(large_disk(GIB));
    }
    wait_for_space_check().await;
}

/// Even if all disks are full, values, elements, fields, expired values and entire buckets can be
/// deleted on all owners.
#[tokio::test(start_paused = true)]
async fn deletes_succeed_on_full_disks() {
    let cluster = TestCluster::start(5).await;
    let (registers, sets) = (
        TestBucket::create(&cluster, Kind::Register).await,
        TestBucket::create(&cluster, Kind::Set).await,
    );
    let maps = TestBucket::create(&cluster, Kind::Map).await;
    let via = cluster.up()[0];
    registers
        .change(via, "k", &put("v"), &WriteParams::none(), &w(3))
        .await
        .expect("space is available");
    registers
        .change(via, "old", &put("v"), &WriteParams::ttl_ms(1000), &w(3))
        .await
        .expect("space is available");
    sets.change(via, "k", &add(&["a", "b"]), &WriteParams::none(), &w(3))
        .await
        .expect("space is available");
    let fields = update(&[("a", Kind::Set, add(&["x"])), ("b", Kind::Register, put("v"))]);
    maps.change(via, "k", &fields, &WriteParams::none(), &w(3)).await.expect("space is available");
    fill_all(&cluster).await;

    let field = MapField { name: Bytes::from_static(b"b"), kind: Kind::Register };
    let remove_field = Operation::Update(vec![(field, FieldChange::Remove)]);
    for (bucket, key, removal) in [
        (&registers, "k", &Operation::Clear),
        (&registers, "old", &Operation::Clear),
        (&sets, "k", &remove(&["a"])),
        (&maps, "k", &remove_field),
    ] {
        let removed = bucket.change(via, key, removal, &WriteParams::none(), &w(3)).await;
        removed.unwrap_or_else(|failure| panic!("{} {key}: {failure}", bucket.kind));
    }
    registers.assert_converged(&cluster, "k", &VisibleValue::values(&[])).await;
    registers.assert_converged(&cluster, "old", &VisibleValue::values(&[])).await;
    sets.assert_converged(&cluster, "k", &VisibleValue::elements(&["b"])).await;
    let remaining = VisibleValue::Fields(vec![("a".into(), VisibleValue::elements(&["x"]))]);
    maps.assert_converged(&cluster, "k", &remaining).await;

    let failure = sets.change(via, "k", &add(&["c"]), &WriteParams::none(), &w(1)).await;
    assert_eq!(failure.expect_err("full").code, ErrorCode::ReadOnly);
    let dropped = BucketChange {
        change: RegistryChange::Drop(sets.id),
        requested_ms: 0,
        registry: Bytes::new(),
    };
    let dropped = cluster.client().call(via, Request::BucketChange(dropped), 1000).await;
    assert!(matches!(dropped, Ok(Reply::BucketChanged(_))), "{dropped:?}");
}

/// A transaction may delete, check and shorten values. One part that adds data rejects all of it.
#[tokio::test(start_paused = true)]
async fn transaction_commits_on_full_disks_unless_it_adds_data() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let mut conditions = Vec::new();
    for key in ["a", "b", "c", "d"] {
        let (revision, _) = bucket.apply(N[0], key, strong::put("value")).await;
        conditions.push(ChangeCondition::Revision(revision));
    }
    let context = bucket.change(N[0], "e", strong::put("")).await.expect("not full").context;
    fill_all(&cluster).await;
    let transact = async |value| {
        let parts = [
            part("a", conditions[0], None),
            part("b", conditions[1], Some(Operation::Clear)),
            part("c", conditions[2], text(value)),
            part("d", ChangeCondition::None, Some(Operation::Clear)),
        ];
        bucket.transact_as(bucket.0.client().next_operation(), context.clone(), N[1], &parts).await
    };

    let failure = transact("longer").await.expect_err("it adds a byte");
    assert_eq!((failure.code, failure.effect), (ErrorCode::ReadOnly, WriteEffect::NotApplied));
    bucket.assert_value(N[2], "b", "value").await;
    transact("val").await.expect("it only removes data");
    cluster.settle().await;
    for (key, expected) in [("a", Some("value")), ("b", None), ("c", Some("val")), ("d", None)] {
        assert_eq!(bucket.get(N[2], key).await.expect("a read").1.as_deref(), expected, "{key}");
    }
}

/// Disks rarely fill at the same time, so the first one lacks the values that are then removed.
#[tokio::test(start_paused = true)]
async fn strong_values_shrink_whichever_owner_was_full_first() {
    for first in &N[..3] {
        let cluster = TestCluster::start(3).await;
        let bucket = StrongBucket::create(&cluster).await;
        cluster.store(*first).set_capacity(large_disk(GIB));
        wait_for_space_check().await;
        let writable = if *first == N[0] { N[1] } else { N[0] };
        let (mut revision, _) = bucket.apply(writable, "k", strong::put("four")).await;
        fill_all(&cluster).await;
        for (via, value) in N.into_iter().zip(["333", "22", "1"]) {
            let shorter = strong::put(value).only_if(ChangeCondition::Revision(revision));
            (revision, _) = bucket.apply(via, "k", shorter).await;
            bucket.assert_value(via, "k", value).await;
        }
    }
}

/// Full disks accept every removal and keep a part of their reserve.
///
/// Each shortened value is a new copy on the disk, which the in-memory store never reclaims.
#[tokio::test(start_paused = true)]
async fn rewrites_leave_a_part_of_the_reserve_for_deletes() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let (value, reserve) = (incompressible_text(256 << 10), 16 * MIB);
    let (mut revision, _) = bucket.apply(N[0], "k", strong::put(&value)).await;
    let store = cluster.store(N[0]);
    let capacity = DiskCapacity { free_bytes: reserve - 1, total_bytes: 20 * reserve };
    N[..3].iter().for_each(|node| cluster.store(*node).set_capacity(Some(capacity)));
    wait_for_space_check().await;
    let mut removed = 0;
    let failure = loop {
        let shorter = strong::put(&value[removed + 1..]);
        match bucket.change(N[0], "k", shorter.only_if(ChangeCondition::Revision(revision))).await {
            Ok(written) => revision = written.receipt.consensus.expect("a strong write").revision,
            Err(failure) => break failure,
        }
        removed += 1;
        assert!(store.capacity().expect("set").free_bytes > reserve / 4, "after {removed} writes");
    };
    assert!(removed > 10 && failure.code == ErrorCode::ReadOnly, "{removed} writes: {failure}");
    bucket.apply(N[0], "k", strong::unconditional(Operation::Clear)).await;
}

/// Internal writes continue, so a hint is delivered and then removed from the disk.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_delivers_its_hints() {
    let cluster = TestCluster::start(3).await;
    let (full, missed) = (NodeId(1), NodeId(3));
    cluster.isolate(missed);
    cluster.settle().await;
    cluster.put(full, "k", "v", &blind(), &w(2)).await.expect("two replicas are available");
    cluster.store(full).set_capacity(large_disk(GIB));
    wait_for_space_check().await;
    let status = cluster.status(full).await;
    assert!(status.hints == 1 && !status.read_only.is_empty(), "{status:?}");
    cluster.rejoin(missed);
    cluster.settle().await;
    assert_eq!(
        values(&cluster.get(missed, "k", &r(1)).await.expect("the local replica replies")),
        ["v"]
    );
    assert_eq!(cluster.status(full).await.hints, 0);
    let hints = cluster
        .store(full)
        .scan(Keyspace::Hints, b"", None, 9)
        .expect("the in-memory store does not fail");
    assert!(hints.is_empty(), "{hints:?}");
}

/// Confirming a state that is already stored needs no space. A hint whose data the owner has
/// received by other means is therefore removed without waiting for free space.
#[tokio::test(start_paused = true)]
async fn node_with_a_full_disk_acknowledges_states_it_already_has() {
    let cluster = TestCluster::start(3).await;
    let (full, other) = (NodeId(1), NodeId(2));
    cluster.isolate(full);
    cluster.settle().await;
    cluster.put(other, "k", "v", &blind(), &w(2)).await.expect("two replicas are available");
    assert_eq!(cluster.status(other).await.hints, 1);
    let row = cluster.row("k");
    let value = cluster.on_disk(other, "k");
    let write = RowWrite { space: Keyspace::Data, row, value };
    // As if restored from the other node's backup.
    cluster.store(full).apply(&[write]).expect("the in-memory store does not fail");
    cluster.store(full).set_capacity(large_disk(GIB));
    wait_for_space_check().await;
    cluster.rejoin(full);
    cluster.settle().await;
    assert!(!cluster.status(full).await.read_only.is_empty());
    assert_eq!(cluster.status(other).await.hints, 0, "the owner already has the state");
}

/// The node is read-only before its first request, and can stop cleanly.
#[tokio::test(start_paused = true)]
async fn a_node_can_start_and_stop_on_a_full_disk() {
    let mut cluster = TestCluster::start(3).await;
    let full = NodeId(1);
    cluster.store(full).set_capacity(large_disk(0));
    cluster.crash(full);
    cluster.boot(full).await;
    assert_ne!(cluster.status(full).await.read_only, "");
    let starts = |cluster: &TestCluster| {
        cluster
            .store(full)
            .get(Keyspace::Meta, b"unclean-starts")
            .expect("the in-memory store does not fail")
            .expect("counted")
    };
    let before = starts(&cluster);
    cluster.stop(full).await;
    cluster.crash(full);
    cluster.boot(full).await;
    assert_eq!(starts(&cluster), before, "the stop was not clean");
}

/// Many requests arrive at once, each small relative to the free space. The nodes detect the
/// shortage before their next periodic check, and half of the required free space remains. (Without
/// the additional check, all writes would be accepted and the disks would fill up.)
#[tokio::test(start_paused = true)]
async fn write_burst_between_space_checks_does_not_fill_the_disk() {
    let cluster = TestCluster::start(3).await;
    let needed = GIB / 20;
    let space = DiskCapacity { free_bytes: needed + 40 * MIB, total_bytes: GIB };
    for node in 1..=3 {
        cluster.store(NodeId(node)).set_capacity(Some(space));
    }
    wait_for_space_check().await;
    let (value, no_context) = (incompressible_text(MIB as usize), blind());
    let keys: Vec<String> = (0..150).map(|number| format!("k{number}")).collect();
    let options = RequestOptions { timeout_ms: 500, ..w(1) };
    let puts = keys.iter().enumerate().map(|(index, key)| {
        let via = NodeId(1 + u32::try_from(index).expect("the number is small") % 3);
        cluster.put(via, key, &value, &no_context, &options)
    });
    let started_at = Instant::now();
    let answers = join_all(puts).await;
    assert!(started_at.elapsed() < Duration::from_millis(600), "not a burst");
    let accepted = answers.iter().filter(|answer| answer.is_ok()).count();
    let read_only = |failure: &Failure| failure.code == ErrorCode::ReadOnly;
    let refused = answers.iter().filter(|answer| answer.as_ref().is_err_and(read_only)).count();
    assert!(accepted > 20, "some writes should fit, but {accepted} were accepted");
    assert!(refused > 50, "most writes should not fit, but {refused} were rejected");
    for node in 1..=3 {
        let free = cluster.store(NodeId(node)).capacity().expect("set").free_bytes;
        assert!(free > needed / 2, "{} of {} MiB are left on n{node}", free / MIB, needed / MIB);
    }
}
