//! The lifetime index: sweeps read only what they remove, and the index recovers from corruption.

use atoll_antientropy::Lifetime;
use atoll_node::storage::lifetime_rows;

use super::*;

const NODE: NodeId = NodeId(1);

async fn put_with_ttl(bucket: &TestBucket, key: &str, ttl_ms: u64) {
    let (params, copies) = (WriteParams::ttl_ms(ttl_ms), bucket.owners(key).len() as u8);
    bucket.change(NODE, key, &put("v"), &params, &w(copies)).await.expect("the owners are up");
}

async fn assert_reads_nothing(cluster: &TestCluster) {
    let before = cluster.faults(NODE).scanned();
    sleep(GC_TIME / 2).await;
    // The scrub may pass the register of the bucket's name, which is in another partition.
    assert!(cluster.faults(NODE).scanned() <= before + 1);
}

/// All keys are in one partition. More values expire than fit into a page or a batch.
#[tokio::test(start_paused = true)]
async fn expiry_and_collection_do_not_scan_other_keys() {
    let cluster = start_with_gc_and_replicas(1, 1).await;
    let bucket = TestBucket::create(&cluster, Kind::Lww).await;
    let keys = bucket.keys_in_same_partition(&bucket.row(KEY), 451);
    for key in &keys[..300] {
        bucket.apply(NODE, key, &put("v")).await;
    }
    assert_eq!(cluster.store(NODE).rows(Keyspace::Lifetimes), 0);
    for _ in 0..3 {
        put_with_ttl(&bucket, &keys[300], 3_600_000).await;
    }
    assert_eq!(cluster.store(NODE).rows(Keyspace::Lifetimes), 1, "a refresh replaces the row");
    assert_reads_nothing(&cluster).await;

    let before = cluster.faults(NODE).scanned();
    for key in &keys[301..] {
        put_with_ttl(&bucket, key, 1000).await;
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(cluster.status(NODE).await.expired, 150);
    sleep(GC_TIME).await;
    assert_eq!(user_rows(&cluster, NODE, Keyspace::Data), 301);
    let scanned = cluster.faults(NODE).scanned() - before;
    assert!(scanned < 3 * 150 + 20, "one expiry row and two tombstone reads per key: {scanned}");
    assert_reads_nothing(&cluster).await;
}

/// On a busy node, the waits for the I/O pool limit the rate of a sweep. If their number grew with
/// a partition's tombstones, a sweep that had fallen behind could not catch up.
#[tokio::test(start_paused = true)]
async fn backlog_of_tombstones_needs_few_waits_for_the_io_pool() {
    let cluster = start_with_gc_and_replicas(1, 1).await;
    let keys = cluster.keys_in_same_partition(KEY, 1000);
    for key in &keys {
        write(&cluster, key, "v").await;
    }
    sleep(GC_PERIOD).await;
    let job = Duration::from_secs(5);
    slow_down_io_pool(&cluster, NODE, job);
    for key in &keys {
        delete(&cluster, key).await;
    }
    sleep(24 * job).await;
    assert_no_rows(&cluster);
}

/// One partition after another would need four waits for each of about 60 partitions.
#[tokio::test(start_paused = true)]
async fn partitions_wait_for_the_io_pool_concurrently() {
    let cluster = start_with_gc_and_replicas(1, 1).await;
    let keys: Vec<String> = (0..200).map(|number| format!("k{number}")).collect();
    for key in &keys {
        write(&cluster, key, "v").await;
    }
    sleep(GC_PERIOD).await;
    let job = Duration::from_secs(1);
    slow_down_io_pool(&cluster, NODE, job);
    for key in &keys {
        delete(&cluster, key).await;
    }
    sleep(120 * job).await;
    assert_no_rows(&cluster);
}

#[tokio::test(start_paused = true)]
async fn blocked_tombstones_are_not_scanned_again() {
    let mut cluster = start_with_gc_and_replicas(2, 2).await;
    let keys = cluster.keys_in_same_partition(KEY, 2);
    for key in &keys {
        write(&cluster, key, "v").await;
    }
    delete(&cluster, &keys[0]).await;
    sleep(GC_PERIOD / 4).await;
    delete(&cluster, &keys[1]).await;
    cluster.crash(NodeId(2));
    assert_reads_nothing(&cluster).await;
    assert_eq!(cluster.status(NODE).await.tombstones, 2);
}

#[tokio::test(start_paused = true)]
async fn corrupt_index_is_rebuilt_whether_found_running_or_at_startup() {
    for restarts in [false, true] {
        let mut cluster = start_with_gc_and_replicas(1, 1).await;
        let bucket = TestBucket::create(&cluster, Kind::Register).await;
        put_with_ttl(&bucket, "expires", 5000).await;
        write(&cluster, KEY, "v").await;
        delete(&cluster, KEY).await;
        cluster.store(NODE).lose_rows(Keyspace::Lifetimes, b"", None, None);
        if restarts {
            restart_all(&mut cluster).await;
        }
        sleep(2 * GC_TIME).await;
        assert_no_rows(&cluster);
        let requests = cluster.store(NODE).scan(Keyspace::Meta, rows::REINDEX, None, 1);
        assert_eq!(requests, Ok(Vec::new()));
    }
}

/// The store reports neither fault.
#[tokio::test(start_paused = true)]
async fn stale_index_rows_are_deleted_and_the_scrub_restores_missing_ones() {
    let mut cluster = start_with_gc_and_replicas(1, 1).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    put_with_ttl(&bucket, "expires", 5000).await;
    write(&cluster, KEY, "v").await;
    cluster.crash(NODE);
    let store = cluster.store(NODE);
    let missing = store.synced(Keyspace::Lifetimes).into_iter().map(|(row, _)| row);
    let stale = [Lifetime::Expires(1), Lifetime::Tombstone]
        .map(|lifetime| lifetime_rows::entry(&cluster.row(KEY), lifetime).expect("it is indexed"));
    let mut writes: Vec<_> = missing.map(lifetime_rows::removal).collect();
    writes.extend(stale.map(lifetime_rows::insertion));
    store.apply(&writes).expect("the in-memory store does not fail");
    cluster.boot(NODE).await;
    sleep(RECOVERY_TIME).await;
    cluster.assert_converged(KEY, &["v"]).await;
    let counts =
        [Keyspace::Data, Keyspace::Lifetimes].map(|space| user_rows(&cluster, NODE, space));
    assert_eq!(counts, [1, 0]);
}
