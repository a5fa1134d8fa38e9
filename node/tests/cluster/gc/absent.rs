//! Garbage collection while a member is down: it continues in the partitions that the member does
//! not own, loses no write that only the member holds, and resurrects nothing.

use std::collections::BTreeSet;

use super::*;

/// Returns the partitions that the running nodes report as blocked with this text in the reason.
async fn blocked_by(cluster: &TestCluster, text: &str) -> BTreeSet<atoll_ring::Partition> {
    let mut partitions = BTreeSet::new();
    for node in cluster.up() {
        let blockers = cluster.status(node).await.gc_blockers.into_iter();
        let matching = blockers.filter(|blocker| blocker.reason.contains(text));
        partitions.extend(matching.flat_map(|blocker| blocker.partitions));
    }
    partitions
}

/// The fence step would time out if a member waited once for each partition in which it has hints.
#[tokio::test(start_paused = true)]
async fn hints_in_many_partitions_do_not_block_the_other_partitions_of_a_busy_node() {
    let (mut cluster, down) = (start_with_gc(4).await, NodeId(4));
    let keys = (0..200).map(|number| format!("k{number}"));
    let (hinted, others): (Vec<_>, Vec<_>) =
        keys.partition(|key| cluster.owners(key).contains(&down));
    for key in &others {
        write(&cluster, key, "v").await;
    }
    cluster.crash(down);
    cluster.settle().await;
    for key in &hinted {
        cluster.put(NodeId(1), key, "v", &blind(), &sloppy_w(3)).await.expect("a fallback is up");
    }
    for node in cluster.up() {
        slow_down_io_pool(&cluster, node, Duration::from_millis(500));
    }
    for key in &others {
        delete(&cluster, key).await;
    }
    sleep(RECOVERY_TIME).await;
    for key in &others {
        assert_eq!(cluster.on_disk(NodeId(1), key), None, "{key}");
    }
}

/// Returns the partitions that a node omits from its handoff report.
async fn unreported(cluster: &TestCluster, node: NodeId) -> BTreeSet<atoll_ring::Partition> {
    let request = GcRequest {
        step: GcStep::Report,
        round: 0,
        partitions: (0, 63),
        absent: vec![],
        blockers: vec![],
        watermarks: encode_watermarks(&Default::default()),
    };
    let reply = send_as_peer(cluster, node, Request::Collect(request)).await;
    let Reply::Collected(report) = reply else { panic!("{reply:?}") };
    let shards = atoll_wire::gc::decode_watermarks(&report.watermarks).expect("it is valid");
    let reported: BTreeSet<_> = shards.keys().map(|shard| shard.partition).collect();
    (0..64).map(atoll_ring::Partition).filter(|it| !reported.contains(it)).collect()
}

/// All members request a report when an outage ends, and a scan for each would displace clients.
#[tokio::test(start_paused = true)]
async fn handoff_report_follows_the_hints_without_reading_them() {
    let (mut cluster, via, down) = (start_with_gc(3).await, NodeId(2), NodeId(3));
    cluster.crash(down);
    cluster.settle().await;
    let mut hinted = BTreeSet::new();
    for number in (0..40).chain(0..10) {
        let key = format!("k{number}");
        cluster.put(via, &key, "v", &blind(), &w(2)).await.expect("two owners are up");
        hinted.extend(rows::partition_of_data(&cluster.row(&key)));
    }
    cluster.settle().await;
    assert_eq!(unreported(&cluster, via).await, hinted);

    cluster.crash(via);
    cluster.boot(via).await;
    sleep(GC_TIME).await;
    let (job, started) = (Duration::from_millis(500), tokio::time::Instant::now());
    slow_down_io_pool(&cluster, via, job);
    assert_eq!(unreported(&cluster, via).await, hinted);
    assert!(started.elapsed() < job, "the report has waited for the I/O pool");

    cluster.boot(down).await;
    sleep(RECOVERY_TIME).await;
    assert_eq!(unreported(&cluster, via).await, BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn handoff_report_includes_a_hint_that_corruption_has_brought_back() {
    let (mut cluster, via, down) = (start_with_gc(3).await, NodeId(2), NodeId(3));
    cluster.crash(down);
    cluster.settle().await;
    cluster.put(via, KEY, "v", &blind(), &w(2)).await.expect("two owners are up");
    cluster.settle().await;
    let (older, hinted) = (cluster.store(via).copy(), unreported(&cluster, via).await);
    assert_eq!(hinted.len(), 1);
    cluster.boot(down).await;
    sleep(GC_TIME).await;
    cluster.crash(down);
    cluster.settle().await;

    slow_down_io_pool(&cluster, via, Duration::from_millis(500));
    let store = cluster.store(via);
    store.lose_rows(Keyspace::Hints, b"", None, Some(&older));
    for _ in 0..200 {
        sleep(Duration::from_millis(50)).await;
        if atoll_node::storage::Store::damage(store).is_empty() {
            assert!(unreported(&cluster, via).await.is_superset(&hinted));
        }
    }
    assert_eq!(unreported(&cluster, via).await, hinted);
}

/// The member that is down is the GC leader.
#[tokio::test(start_paused = true)]
async fn only_the_partitions_of_an_absent_member_are_blocked() {
    let (mut cluster, down) = (start_with_gc(5).await, NodeId(1));
    let keys: Vec<String> = (0..20).map(|number| format!("k{number}")).collect();
    for key in &keys {
        write(&cluster, key, "v").await;
    }
    cluster.crash(down);
    cluster.settle().await;
    for key in &keys {
        cluster.delete(NodeId(2), key, &blind(), &w(2)).await.expect("two owners are up");
    }
    sleep(2 * GC_TIME).await;
    let (owned, others): (Vec<_>, Vec<_>) =
        keys.iter().partition(|key| cluster.owners(key).contains(&down));
    assert!(!owned.is_empty() && !others.is_empty());
    for key in others {
        assert_gone(&cluster, key).await;
    }
    let partitions = owned.iter().filter_map(|key| rows::partition_of_data(&cluster.row(key)));
    assert_eq!(blocked_by(&cluster, "n1 must be started").await, partitions.collect());

    cluster.boot(down).await;
    sleep(2 * GC_TIME).await;
    assert_no_rows(&cluster);
}

#[tokio::test(start_paused = true)]
async fn old_hint_on_an_absent_member_does_not_resurrect_a_collected_key() {
    let mut cluster = start_with_gc(4).await;
    let (owners, fallback) = (cluster.owners(KEY), cluster.non_owner(KEY));
    cluster.isolate(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], KEY, "v", &blind(), &sloppy_w(3)).await.expect("a fallback is up");
    cluster.crash(fallback);
    cluster.heal();
    cluster.settle().await;
    delete(&cluster, KEY).await;
    sleep(GC_TIME).await;
    assert_gone(&cluster, KEY).await;
    assert!(cluster.hint(fallback, owners[2], KEY).is_some());

    cluster.boot(fallback).await;
    cluster.settle().await;
    assert_no_rows(&cluster);
}

/// A tombstone contains a later dot of the same coordinator, which a client has carried over.
#[tokio::test(start_paused = true)]
pub async fn write_held_only_by_its_absent_coordinator_survives() {
    let cluster = start_with_gc(4).await;
    let (owners, fallback) = (cluster.owners(KEY), cluster.non_owner(KEY));
    let other = &cluster.keys_in_same_partition(KEY, 2)[1];
    cluster.isolate(fallback);
    sleep(GC_TIME).await;
    cluster.put(fallback, KEY, "v", &blind(), &sloppy_w(1)).await.expect("it coordinates");
    let later = cluster.put(fallback, other, "w", &blind(), &sloppy_w(1)).await;
    let context = later.expect("it coordinates").context;
    cluster.delete(owners[0], other, &context, &w(3)).await.expect("the owners are up");
    sleep(2 * GC_TIME).await;
    let blocked = blocked_by(&cluster, &format!("writes that {fallback} coordinated")).await;
    cluster.heal();
    sleep(GC_TIME).await;
    cluster.assert_converged(KEY, &["v"]).await;
    assert_gone(&cluster, other).await;
    assert_eq!(blocked.len(), 1);
}

/// The same dots do not block collection once the member has reported their delivery.
#[tokio::test(start_paused = true)]
async fn delivered_writes_of_an_absent_coordinator_are_collected() {
    let mut cluster = start_with_gc(4).await;
    let fallback = cluster.non_owner(KEY);
    cluster.isolate(fallback);
    cluster.settle().await;
    cluster.put(fallback, KEY, "v", &blind(), &sloppy_w(1)).await.expect("it coordinates");
    cluster.heal();
    sleep(2 * GC_TIME).await;
    cluster.crash(fallback);
    delete(&cluster, KEY).await;
    sleep(2 * GC_TIME).await;
    assert_gone(&cluster, KEY).await;
}

/// A write with w = 2 is on its coordinator and in a hint. The coordinator's disk is then lost.
#[tokio::test(start_paused = true)]
pub async fn hint_on_an_absent_member_survives_the_loss_of_the_other_copy() {
    let mut cluster = start_with_gc(4).await;
    let (owners, fallback) = (cluster.owners(KEY), cluster.non_owner(KEY));
    let other = &cluster.keys_in_same_partition(KEY, 2)[1];
    cluster.split(&[owners[0], fallback]);
    cluster.settle().await;
    cluster.put(owners[0], KEY, "v", &blind(), &sloppy_w(2)).await.expect("a fallback is up");
    let later = cluster.put(owners[0], other, "w", &blind(), &sloppy_w(2)).await;
    let context = later.expect("a fallback is up").context;
    cluster.delete(owners[1], other, &context, &w(2)).await.expect("two owners are up");
    cluster.crash(fallback);
    cluster.wipe(owners[0]);
    cluster.heal();
    cluster.boot(owners[0]).await;
    cluster.enable_anti_entropy();
    sleep(RECOVERY_TIME).await;
    cluster.boot(fallback).await;
    sleep(GC_TIME).await;
    cluster.assert_converged(KEY, &["v"]).await;
}

/// The delete has a later timestamp than a write that it has not observed.
#[tokio::test(start_paused = true)]
pub async fn older_lww_write_on_an_absent_member_stays_deleted() {
    let cluster = start_with_gc(4).await;
    let bucket = TestBucket::create(&cluster, Kind::Lww).await;
    let owners = bucket.owners(KEY);
    let fallback = cluster.up().into_iter().find(|node| !owners.contains(node)).expect("n = 3");
    let empty_value = bucket.read_value(owners[0], KEY).await;
    bucket.apply(owners[0], KEY, &put("first")).await;
    cluster.isolate(fallback);
    cluster.settle().await;
    bucket
        .change(fallback, KEY, &put("second"), &WriteParams::none(), &sloppy_w(1))
        .await
        .expect("the fallback coordinates");
    cluster.settle().await;
    bucket.apply(owners[0], KEY, &Operation::Clear).await;
    sleep(2 * GC_TIME).await;
    cluster.heal();
    sleep(GC_TIME).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, empty_value);
    assert_no_rows(&cluster);
}

#[tokio::test(start_paused = true)]
async fn collection_without_a_member_continues_after_a_clean_stop_but_not_after_a_crash() {
    let mut cluster = start_with_gc(4).await;
    cluster.enable_anti_entropy();
    let owner = cluster.owners(KEY)[1];
    cluster.crash(cluster.non_owner(KEY));
    for is_clean in [true, false] {
        if is_clean {
            cluster.stop(owner).await;
        }
        cluster.crash(owner);
        cluster.boot(owner).await;
        sleep(GC_TIME).await;
        write(&cluster, KEY, "v").await;
        delete(&cluster, KEY).await;
        sleep(2 * GC_TIME).await;
        assert_eq!(cluster.on_disk(owner, KEY).is_none(), is_clean);
        let blocked = blocked_by(&cluster, &format!("{owner} has not confirmed")).await;
        assert_eq!(blocked.is_empty(), is_clean);
    }
}
