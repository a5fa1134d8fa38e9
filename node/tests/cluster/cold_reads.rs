//! Nodes whose store is larger than its cache. Reads wait for the disk concurrently, on virtual
//! time, and never on a thread that serves requests.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::storage::commit::ColdReads;
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use atoll_wire::{
    BatchedReply, ErrorCode, FetchRequest, ListRequest, ReadRepairMode, Reply, Request, WriteEffect,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    batches::send_batch,
    bucket::{TestBucket, VisibleValue, WriteParams, put},
    cluster::{DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, values, w},
    many::{self, send_many},
    rebalance::RebalanceFixture,
    strong::{self, StrongBucket},
    transactions::{by, part},
};

const NODE: NodeId = NodeId(1);
const DISK: Duration = Duration::from_millis(50);

/// Empties the caches of all running nodes. Each later read takes a time within `delay`.
fn evict(cluster: &TestCluster, delay: (Duration, Duration), cached_for: Duration) {
    for id in cluster.up() {
        let settings = ColdReads { seed: id.0.into(), misses_per_mille: 1000, delay, cached_for };
        cluster.node(id).disk().simulate_cold_reads(settings);
    }
}

/// Makes every read take [`DISK`], after which the row stays cached.
fn slow_down(cluster: &TestCluster) {
    evict(cluster, (DISK, DISK), Duration::from_secs(3600));
}

/// Makes rows leave the cache a moment after their use.
fn thrash(cluster: &TestCluster) {
    evict(cluster, (Duration::ZERO, Duration::from_millis(4)), Duration::from_millis(5));
}

async fn assert_no_read_blocked(cluster: &TestCluster, during: &str) {
    let mut disk_reads = 0;
    for id in cluster.up() {
        let status = cluster.status(id).await;
        assert_eq!(status.blocking_reads, 0, "{id} during {during}");
        disk_reads += status.disk_reads;
    }
    assert!(disk_reads > 0, "{during}");
    thrash(cluster);
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

#[tokio::test(start_paused = true)]
async fn no_request_blocks_a_thread() {
    let cluster = TestCluster::start(4).await;
    let strong = StrongBucket::create(&cluster).await;
    thrash(&cluster);
    for via in cluster.up() {
        cluster.put(via, "k", "v", &blind(), &w(3)).await.expect("all are up");
        assert_no_read_blocked(&cluster, "a put").await;
        for repair in [ReadRepairMode::Async, ReadRepairMode::Blocking] {
            let found = cluster.get(via, "k", &RequestOptions { repair, ..r(3) }).await;
            assert_eq!(values(&found.expect("all are up")), ["v"]);
            assert_no_read_blocked(&cluster, "a get").await;
        }
        let (prefix, page, quorum) = (Bytes::new(), Bytes::new(), DEFAULT.quorum());
        let list = Request::List(ListRequest {
            prefix,
            page,
            limit: 10,
            quorum,
            rows: false,
            max_staleness_ms: None,
        });
        cluster.client().call(via, list, 10_000).await.expect("all are up");
        let partition = u16::from_be_bytes([cluster.row("k")[0], cluster.row("k")[1]]);
        cluster.dump(via, partition, false).await;
        assert_no_read_blocked(&cluster, "a listing and a dump").await;
        cluster.delete(via, "k", &blind(), &w(3)).await.expect("all are up");
        assert_no_read_blocked(&cluster, "a delete").await;

        strong.apply(via, "a", strong::add(1)).await;
        assert_no_read_blocked(&cluster, "a strong write").await;
        let parts = ["a", "b"].map(|key| part(key, ChangeCondition::None, by(1)));
        strong.transact(via, &parts).await.expect("all are up");
        assert_no_read_blocked(&cluster, "a transaction").await;
        assert_eq!(strong.number(via, "a").await, 2 * i64::from(via.0));
        assert_no_read_blocked(&cluster, "a strong read").await;
    }
}

#[tokio::test(start_paused = true)]
async fn hints_and_read_repair_do_not_block_a_thread() {
    let mut cluster = TestCluster::start(4).await;
    let (owners, fallback) = (cluster.owners("k"), cluster.non_owner("k"));
    cluster.crash(owners[2]);
    cluster.settle().await;
    thrash(&cluster);
    for (value, options) in [("a", SLOPPY), ("b", DEFAULT), ("c", SLOPPY)] {
        cluster.put(owners[0], "k", value, &blind(), &options).await.expect("two owners are up");
        sleep(DISK).await;
        assert_no_read_blocked(&cluster, "a hinted write").await;
    }
    assert!(cluster.hint(fallback, owners[2], "k").is_some());
    assert!(cluster.hint(owners[0], owners[2], "k").is_some());
    cluster
        .get(fallback, "k", &RequestOptions { r: Some(3), ..SLOPPY })
        .await
        .expect("a hint counts");
    cluster.boot(owners[2]).await;
    thrash(&cluster);
    cluster.settle().await;
    cluster.assert_converged("k", &["a", "b", "c"]).await;
    assert_no_read_blocked(&cluster, "hinted handoff").await;

    cluster.crash(owners[2]);

    let before = cluster.backup(owners[2]);
    cluster.boot(owners[2]).await;
    cluster.put(owners[0], "k", "d", &blind(), &w(3)).await.expect("all are up");
    cluster.crash(owners[2]);
    cluster.restore(owners[2], &before);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    thrash(&cluster);
    cluster.get(owners[2], "k", &r(2)).await.expect("two owners are intact");
    sleep(DISK).await;
    cluster.assert_converged("k", &["a", "b", "c", "d"]).await;
    assert_no_read_blocked(&cluster, "read repair").await;
}

#[tokio::test(start_paused = true)]
async fn repair_and_collection_do_not_block_a_thread() {
    let mut cluster = TestCluster::start(3).await;
    cluster.gc_period = Some(Duration::from_secs(1));
    cluster.scrub_period = Duration::from_secs(10);
    let (all, empty) = (cluster.up(), cluster.backup(NODE));
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    for key in keys(10) {
        cluster.put(NODE, &key, "v", &blind(), &w(3)).await.expect("all are up");
        bucket
            .change(NODE, &key, &put("v"), &WriteParams::ttl_ms(4000), &w(3))
            .await
            .expect("all are up");
    }
    cluster.crash_all(&all);
    cluster.restore(NODE, &empty);
    cluster.boot_all(&all).await;
    thrash(&cluster);
    cluster.enable_anti_entropy();
    cluster.settle().await;
    cluster.assert_converged("k9", &["v"]).await;
    assert_no_read_blocked(&cluster, "anti-entropy").await;

    sleep(atoll_node::RECOVERY_DELAY + Duration::from_secs(30)).await;
    assert_eq!(bucket.state(&cluster, NODE, "k0"), None);
    assert_no_read_blocked(&cluster, "expiry, collection and scrubbing").await;
}

#[tokio::test(start_paused = true)]
async fn partition_move_does_not_block_a_thread() {
    let mut ring = RebalanceFixture::start().await;
    StrongBucket::create(&ring.cluster).await;
    thrash(&ring.cluster);
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    ring.wait_until_done(3).await;
    ring.finish().await;
    assert_no_read_blocked(&ring.cluster, "a move").await;
}

#[tokio::test(start_paused = true)]
async fn uncached_keys_are_read_concurrently() {
    let cluster = TestCluster::start(3).await;
    let (bucket, keys) = (TestBucket::create(&cluster, Kind::Register).await, keys(48));
    slow_down(&cluster);
    let (started_at, options) = (Instant::now(), r(1));
    for found in join_all(keys.iter().map(|key| cluster.get(NODE, key, &options))).await {
        found.expect("the node is up");
    }
    assert_eq!(started_at.elapsed().as_millis() / DISK.as_millis(), 1);

    // The other owners receive these keys in batches.
    let started_at = Instant::now();
    let gets: Vec<_> = keys.iter().map(|key| many::get(&bucket, key, &r(3))).collect();
    let replies = send_many(&bucket, NODE, &gets).await;
    assert!(replies.iter().all(|reply| matches!(reply, Reply::Found(_))));
    assert_eq!(started_at.elapsed().as_millis() / DISK.as_millis(), 1);
}

#[tokio::test(start_paused = true)]
async fn cached_key_in_a_batch_does_not_wait_for_an_uncached_one() {
    let cluster = TestCluster::start(3).await;
    slow_down(&cluster);
    cluster.get(NODE, "hot", &r(1)).await.expect("the node is up");
    let fetch = |key: &'static str| {
        FetchRequest { durable: false, ..FetchRequest::durable(key.into(), None) }.into()
    };
    let started_at = Instant::now();
    let runs = send_batch(&cluster, NODE, NodeId(2), &[fetch("cold"), fetch("hot")]).await;
    assert!(matches!(runs[..], [BatchedReply::Skipped, BatchedReply::Fetched(_)]), "{runs:?}");
    assert!(started_at.elapsed() < DISK);
}

/// The second owner confirms the digest from the head of its record.
#[tokio::test(start_paused = true)]
async fn uncached_get_at_r_2_reads_one_value_from_disk() {
    let cluster = TestCluster::start(3).await;
    let (keys, value) = (keys(40), crate::cluster::incompressible_text(1000));
    for key in &keys {
        cluster.put(NODE, key, &value, &blind(), &w(3)).await.expect("the owners are up");
    }
    let disk = Duration::from_millis(2);
    evict(&cluster, (disk, disk), Duration::from_secs(3600));
    let options = r(2);
    for found in join_all(keys.iter().map(|key| cluster.get(NODE, key, &options))).await {
        assert_eq!(values(&found.expect("the owners are up")), [&*value]);
    }
    let reads = |id| cluster.node(id).disk().read_counts().pooled;
    assert_eq!([1, 2, 3].map(NodeId).map(reads), [40, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn writes_to_an_uncached_key_keep_their_order() {
    let cluster = TestCluster::start(3).await;
    let (bucket, keys) = (TestBucket::create(&cluster, Kind::Lww).await, keys(16));
    evict(&cluster, (Duration::ZERO, DISK), DISK);
    let write = |key: &str, operation: &Operation| many::write(&bucket, key, operation, &w(3));
    let writes = keys.iter().flat_map(|key| ["1", "2", "3"].map(|value| write(key, &put(value))));
    send_many(&bucket, NODE, &writes.collect::<Vec<_>>()).await;
    for key in &keys {
        assert_eq!(bucket.read_value(NODE, key).await, VisibleValue::values(&["3"]), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_expires_in_the_queue_does_not_reach_the_disk() {
    let cluster = TestCluster::start(3).await;
    let (keys, context) = (keys(256), blind());
    for key in &keys {
        cluster.put(NODE, key, "old", &context, &w(3)).await.expect("all are up");
    }
    slow_down(&cluster);
    let options = RequestOptions { timeout_ms: 40, ..DEFAULT };
    let puts = keys.iter().map(|key| cluster.put(NODE, key, "new", &context, &options));
    let last = join_all(puts).await.pop().expect("a put").expect_err("the queue is too long");
    assert_eq!((last.code, last.effect), (ErrorCode::DeadlinePassed, WriteEffect::NotApplied));
    cluster.settle().await;
    assert!(cluster.status(NODE).await.disk_reads < 200);
}

#[tokio::test(start_paused = true)]
async fn requests_that_wait_for_the_disk_do_not_cause_load_shedding() {
    let cluster = TestCluster::start(3).await;
    slow_down(&cluster);
    cluster.clock(NODE).set_always_busy(true);
    for _ in 0..10 {
        cluster.get(NODE, "hot", &r(1)).await.expect("one request is always admitted");
        sleep(DISK).await;
    }
    let mut uncached = tokio::task::JoinSet::new();
    for key in keys(40) {
        let client = cluster.client();
        uncached.spawn(async move { client.get(NODE, &key, &r(1)).await });
        sleep(Duration::from_millis(1)).await;
    }
    cluster.get(NODE, "hot", &r(1)).await.expect("the other requests need no thread");
    assert!(uncached.join_all().await.iter().all(Result::is_ok));
}
