//! Reads with a staleness bound under faults. The simulator's tests run the public scenarios again
//! with a mutation, and expect them to fail.
//!
//! Unless a test says otherwise, [`READER`] misses a write that [`PEER`] and [`WRITER`]
//! acknowledge.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use atoll_antientropy::{Kind, Operation};
use atoll_node::storage::Keyspace;
use atoll_ring::{
    ConsistencyLevel, Epoch, MembershipCommand, MembershipEntry, NodeId, QuorumRequest, Token,
    TopologyChange, View,
};
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ReadRepairMode, ReadResponse, Reply, Request,
    bucket::Properties,
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    bucket::{self, TestBucket, WriteParams, visible_value},
    cluster::{DEFAULT, TestClient, TestCluster, blind, values, w},
};

const READER: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const WRITER: NodeId = NodeId(3);

pub fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a read without read repair, which would otherwise hide a stale replica.
pub fn request(key: &str, bound_ms: u32) -> GetRequest {
    GetRequest {
        key: Bytes::copy_from_slice(key.as_bytes()),
        session: None,
        quorum: QuorumRequest::default(),
        repair: ReadRepairMode::None,
        newer_than: None,
        max_staleness_ms: Some(bound_ms),
        downgrade_after_ms: None,
    }
}

pub async fn send(
    client: &TestClient,
    via: NodeId,
    get: GetRequest,
) -> Result<ReadResponse, Failure> {
    match client.call(via, Request::Get(get), 1000).await? {
        Reply::Found(found) => Ok(found),
        other => panic!("unexpected reply to a get: {other:?}"),
    }
}

pub fn is_from_one_replica(found: &ReadResponse) -> bool {
    let staleness = found.receipt.staleness.expect("the receipt has the proven age");
    assert!(staleness.age_micros <= u64::from(staleness.bound_ms) * 1000, "{staleness:?}");
    staleness.from_one_replica
}

/// Repeats a read until one replica answers it, for at most ten seconds.
async fn read_from_one_replica(client: &TestClient, via: NodeId, get: GetRequest) -> ReadResponse {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match send(client, via, get.clone()).await {
            Ok(found) if is_from_one_replica(&found) => return found,
            last => assert!(Instant::now() < deadline, "the last result was {last:?}"),
        }
        sleep(ms(20)).await;
    }
}

/// Starts three nodes, and waits until [`READER`] has votes that satisfy the bound.
async fn start_polling(bound_ms: u32) -> TestCluster {
    let cluster = TestCluster::start(3).await;
    read_from_one_replica(&cluster.client(), READER, request("k", bound_ms)).await;
    cluster
}

fn cut(cluster: &TestCluster, a: NodeId, b: NodeId) {
    cluster.network.cut(a, b);
    cluster.network.cut(b, a);
}

fn heal(cluster: &TestCluster, a: NodeId, b: NodeId) {
    cluster.network.heal(a, b);
    cluster.network.heal(b, a);
}

/// Writes the value `v`, and returns the time of the acknowledgement.
async fn write(cluster: &TestCluster, via: NodeId) -> Instant {
    cluster.put(via, "k", "v", &blind(), &DEFAULT).await.expect("two owners are reachable");
    Instant::now()
}

/// Sends 50 reads, 20 ms apart, from the time at which the bound covers a write. Each must return
/// the write or fail. Returns the number that one replica answered.
async fn assert_never_stale(
    cluster: &TestCluster,
    via: NodeId,
    bound_ms: u32,
    acknowledged: Instant,
) -> usize {
    let first = Instant::now().max(acknowledged + ms(u64::from(bound_ms) + 1));
    let read = |number: u64| async move {
        sleep_until(first + ms(20 * number)).await;
        match send(&cluster.client(), via, request("k", bound_ms)).await {
            Ok(found) => {
                assert_eq!(values(&found), ["v"], "read {number}: {:?}", found.receipt);
                usize::from(is_from_one_replica(&found))
            }
            Err(failure) => {
                let expected = [ErrorCode::StalenessBoundNotMet, ErrorCode::StaleView];
                assert!(expected.contains(&failure.code), "{failure}");
                0
            }
        }
    };
    join_all((0..50).map(read)).await.into_iter().sum()
}

#[tokio::test(start_paused = true)]
pub async fn missed_write_is_fetched_before_the_bound_passes() {
    let cluster = start_polling(200).await;
    cut(&cluster, READER, WRITER);
    let acknowledged = write(&cluster, WRITER).await;
    assert_eq!(assert_never_stale(&cluster, READER, 200, acknowledged).await, 50);
}

/// The poll that reports the write returns within the bound, but the fetch does not.
#[tokio::test(start_paused = true)]
pub async fn key_with_a_pending_change_keeps_its_older_vote() {
    let cluster = start_polling(200).await;
    cut(&cluster, READER, WRITER);
    cluster.network.set_delay(READER, PEER, ms(80));
    cluster.network.set_delay(PEER, READER, ms(80));
    sleep(ms(500)).await;
    let acknowledged = write(&cluster, WRITER).await;
    assert!(assert_never_stale(&cluster, READER, 200, acknowledged).await > 0);
}

/// Delays and clock drift do not extend the bound.
#[tokio::test(start_paused = true)]
pub async fn delayed_reply_proves_only_the_time_of_its_poll() {
    let cluster = start_polling(200).await;
    cut(&cluster, READER, WRITER);
    cluster.network.set_delay(PEER, READER, ms(400));
    sleep(ms(1000)).await;
    let acknowledged = write(&cluster, WRITER).await;
    assert_eq!(assert_never_stale(&cluster, READER, 200, acknowledged).await, 0);
}

#[tokio::test(start_paused = true)]
pub async fn peer_restart_requires_a_comparison() {
    let mut cluster = start_polling(200).await;
    cluster.isolate(READER);
    let acknowledged = write(&cluster, WRITER).await;
    cluster.crash(PEER);
    cluster.boot(PEER).await;
    heal(&cluster, READER, PEER);
    cluster.settle().await;
    assert_eq!(assert_never_stale(&cluster, READER, 200, acknowledged).await, 50);
}

/// The bound holds after data loss and ring changes.
#[tokio::test(start_paused = true)]
pub async fn peer_that_lost_its_disk_gives_no_vote() {
    let mut cluster = start_polling(200).await;
    cluster.isolate(READER);
    let acknowledged = write(&cluster, WRITER).await;
    cluster.crash(WRITER);
    cluster.wipe(PEER);
    heal(&cluster, READER, PEER);
    cluster.boot(PEER).await;
    cluster.settle().await;
    assert_eq!(assert_never_stale(&cluster, READER, 200, acknowledged).await, 0);
}

/// The peer answers the first poll and loses its disk. The comparison then finds no difference.
#[tokio::test(start_paused = true)]
pub async fn comparison_with_a_peer_that_lost_its_disk_after_the_poll_does_not_count() {
    let mut cluster = TestCluster::start(3).await;
    cut(&cluster, READER, WRITER);
    let acknowledged = write(&cluster, WRITER).await;
    cluster.crash(WRITER);
    sleep(ms(10_000)).await;
    cluster.network.set_delay(PEER, READER, ms(900));
    let client = cluster.client();
    tokio::spawn(async move { send(&client, READER, request("other", 8000)).await });
    sleep(ms(5)).await;
    cluster.network.set_delay(PEER, READER, Duration::ZERO);
    cluster.wipe(PEER);
    cluster.boot(PEER).await;
    assert_eq!(assert_never_stale(&cluster, READER, 8000, acknowledged).await, 0);
}

/// Delays and clock drift do not extend the bound.
#[tokio::test(start_paused = true)]
pub async fn clock_that_is_one_percent_slow_does_not_extend_the_bound() {
    let cluster = start_polling(120_000).await;
    cluster.clock(READER).set_uptime_drift(-10_000);
    cluster.isolate(READER);
    let acknowledged = write(&cluster, WRITER).await;
    assert_eq!(assert_never_stale(&cluster, READER, 120_000, acknowledged).await, 0);
}

/// Completes the replacement of the key's third owner on the given nodes, without copying data.
async fn replace_third_owner(cluster: &TestCluster, nodes: &[NodeId]) {
    let (owners, old) = (cluster.owners("k"), &cluster.view);
    let partition = old.partition(Token::for_key(&cluster.bucket().0, b"k"));
    let next = |view: &View, command| {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view.apply(&entry).expect("the ring change is valid")
    };
    let moves = BTreeMap::from([(partition, vec![owners[0], owners[1], cluster.non_owner("k")])]);
    let (base, change) = (old.epoch(), TopologyChange::Rebalance);
    let planned = next(old, MembershipCommand::Change { base, change, moves });
    let joint = next(&planned, MembershipCommand::Begin { partitions: vec![partition] });
    let new =
        next(&joint, MembershipCommand::Finish { partitions: vec![(partition, joint.epoch())] });
    for node in nodes {
        let adopted = cluster.node(*node).adopt(new.clone(), &[], Vec::new()).await;
        adopted.expect("the in-memory store does not fail");
    }
}

/// The bound holds after data loss and ring changes.
#[tokio::test(start_paused = true)]
pub async fn former_owner_with_an_outdated_view_gets_no_votes() {
    let cluster = TestCluster::start(4).await;
    let (owners, joining) = (cluster.owners("k"), cluster.non_owner("k"));
    read_from_one_replica(&cluster.client(), owners[2], request("k", 200)).await;
    cluster.network.block_requests(atoll_wire::MessageKind::View, BTreeSet::from([owners[2]]));
    replace_third_owner(&cluster, &[owners[0], owners[1], joining]).await;
    let acknowledged = write(&cluster, owners[0]).await;
    assert_eq!(assert_never_stale(&cluster, owners[2], 200, acknowledged).await, 0);
}

#[tokio::test(start_paused = true)]
pub async fn change_of_owners_voids_the_votes_until_the_next_comparison() {
    let cluster = TestCluster::start(4).await;
    let (reader, client) = (cluster.owners("k")[0], cluster.client());
    read_from_one_replica(&client, reader, request("k", 60_000)).await;
    cluster.isolate(reader);
    replace_third_owner(&cluster, &cluster.up()).await;
    let failure = send(&client, reader, request("k", 60_000)).await.expect_err("no votes");
    assert!(failure.detail.contains("cannot prove any age"), "{failure}");
    cluster.rejoin(reader);
    read_from_one_replica(&client, reader, request("k", 60_000)).await;
}

#[tokio::test(start_paused = true)]
async fn corrupt_record_is_not_served_as_absent_and_voids_the_votes() {
    let cluster = start_polling(60_000).await;
    cluster.put(READER, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.isolate(READER);
    assert!(cluster.store(READER).damage(Keyspace::Data, &cluster.row("k")));
    for key in ["k", "other"] {
        send(&cluster.client(), READER, request(key, 60_000)).await.expect_err("no votes");
    }
    cluster.rejoin(READER);
    sleep(atoll_node::RECOVERY_DELAY + ms(10_000)).await;
    let found = read_from_one_replica(&cluster.client(), READER, request("k", 60_000)).await;
    assert_eq!(values(&found), ["v"]);
}

/// A read that cannot meet its bound fails.
#[tokio::test(start_paused = true)]
async fn isolated_replica_serves_until_the_bound_passes_and_then_reports_its_age() {
    let cluster = start_polling(2000).await;
    cluster.isolate(READER);
    sleep(ms(1000)).await;
    let found = send(&cluster.client(), READER, request("k", 2000)).await.expect("young votes");
    let age_micros = found.receipt.staleness.expect("the read has a bound").age_micros;
    assert!((1_000_000..1_600_000).contains(&age_micros), "{age_micros}");
    sleep(ms(2000)).await;
    let failure = send(&cluster.client(), READER, request("k", 2000)).await.expect_err("old votes");
    assert_eq!(failure.code, ErrorCode::StalenessBoundNotMet);
    assert!(failure.detail.contains("bound of 2s: the best provable age on n1 is"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn missed_changes_and_deletes_of_every_kind_are_fetched() {
    let cluster = start_polling(200).await;
    let mut buckets = Vec::new();
    for (kind, operation) in [
        (Kind::Register, bucket::put(&"large".repeat(20_000))),
        (Kind::Lww, bucket::put("v")),
        (Kind::Counter, bucket::once(3)),
        (Kind::Set, bucket::add(&["a"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Max, Operation::Raise(7)),
        (Kind::Map, bucket::update(&[("field", Kind::Counter, bucket::once(1))])),
    ] {
        buckets.push((TestBucket::create(&cluster, kind).await, operation));
    }
    cut(&cluster, READER, WRITER);
    for (bucket, operation) in &buckets {
        let mut params = WriteParams::none();
        for operation in [operation, &Operation::Clear] {
            bucket.change(WRITER, "k", operation, &params, &DEFAULT).await.expect("two owners");
            let expected = bucket.get(WRITER, "k", None, &DEFAULT).await.expect("two owners");
            params = WriteParams::context(&expected.context);
            sleep(ms(201)).await;
            let found = send(bucket.client(), READER, request("k", 200)).await.expect("a vote");
            assert!(is_from_one_replica(&found), "{}", bucket.kind);
            assert_eq!(visible_value(&found), visible_value(&expected), "{}", bucket.kind);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn expired_value_is_hidden_whatever_the_bound() {
    let cluster = start_polling(60_000).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (put, params) = (bucket::put("v"), WriteParams::ttl_ms(5000));
    bucket.change(WRITER, "k", &put, &params, &w(3)).await.expect("the owners are up");
    for expected in [vec!["v"], Vec::new()] {
        let found = read_from_one_replica(bucket.client(), READER, request("k", 60_000)).await;
        assert_eq!(values(&found), expected);
        sleep(ms(5000)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn session_sees_its_write_although_the_bound_would_allow_an_older_value() {
    let cluster = start_polling(60_000).await;
    cut(&cluster, READER, WRITER);
    let written = cluster.put(WRITER, "k", "v", &blind(), &DEFAULT).await.expect("two owners");
    let old = send(&cluster.client(), READER, request("k", 60_000)).await.expect("a vote");
    assert_eq!(values(&old), [""; 0]);
    let get = GetRequest { session: Some(written.context), ..request("k", 60_000) };
    let found = send(&cluster.client(), READER, get).await.expect("the peer has the write");
    assert_eq!(values(&found), ["v"]);
    assert!(!is_from_one_replica(&found));
}

#[tokio::test(start_paused = true)]
async fn default_level_overlaps_with_the_default_writes_of_the_bucket() {
    let cluster = TestCluster::start(3).await;
    let one = Some(ConsistencyLevel::Count(1));
    for (kind, properties, needed) in [
        (Kind::Register, Properties { r: one, ..Properties::default() }, 2),
        (Kind::Lww, Properties { w: one, ..Properties::default() }, 3),
    ] {
        let bucket = TestBucket::create_with(&cluster, kind, properties).await;
        let found = read_from_one_replica(bucket.client(), READER, request("k", 200)).await;
        assert_eq!((found.receipt.needed, found.receipt.owners_needed), (needed, needed));
    }
}

#[tokio::test(start_paused = true)]
async fn strong_buckets_invalid_bounds_and_sloppy_quorums_are_refused() {
    let cluster = TestCluster::start(3).await;
    let (strong, client) = (TestBucket::create(&cluster, Kind::Strong).await, cluster.client());
    let quorum = QuorumRequest { sloppy: Some(true), ..QuorumRequest::default() };
    for (client, get, reason) in [
        (strong.client(), request("k", 200), "register, lww, counter"),
        (&client, request("k", 0), "from 1ms to 24h"),
        (&client, request("k", u32::MAX - 1), "from 1ms to 24h"),
        (&client, GetRequest { quorum, ..request("k", 200) }, "always strict"),
    ] {
        let failure = send(client, READER, get).await.expect_err(reason);
        assert_eq!(failure.code, ErrorCode::BadStaleness);
        assert!(failure.detail.contains(reason), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn polling_is_rate_limited_stops_when_idle_and_resumes_with_a_comparison() {
    let cluster = TestCluster::start(3).await;
    let messages_in_a_second = async || {
        let before = cluster.network.traffic().sent;
        sleep(ms(1000)).await;
        cluster.network.traffic().sent - before
    };
    let idle = messages_in_a_second().await;
    send(&cluster.client(), READER, request("k", 1)).await.expect("a quorum");
    let polls = (messages_in_a_second().await - idle) / 2;
    assert!((150..=210).contains(&polls), "{polls} polls of two peers");
    // The cut makes the minute of polling cheap to simulate.
    cluster.isolate(READER);
    sleep(ms(125_000)).await;
    let acknowledged = write(&cluster, WRITER).await;
    heal(&cluster, READER, PEER);
    cluster.settle().await;
    assert!(messages_in_a_second().await < idle + 20);
    assert!(assert_never_stale(&cluster, READER, 200, acknowledged).await >= 45);
}

#[tokio::test(start_paused = true)]
async fn bound_of_a_bucket_applies_unless_a_read_sets_its_level() {
    let cluster = TestCluster::start(3).await;
    let properties = Properties { max_staleness_ms: Some(200), ..Properties::default() };
    let bucket = TestBucket::create_with(&cluster, Kind::Register, properties).await;
    let bound_of = async |max_staleness_ms, r| {
        let quorum = QuorumRequest { r, ..QuorumRequest::default() };
        let get = GetRequest { max_staleness_ms, quorum, ..request("k", 1) };
        let found = send(bucket.client(), READER, get).await.expect("all are up");
        found.receipt.staleness.map(|staleness| staleness.bound_ms)
    };
    assert_eq!(bound_of(None, None).await, Some(200));
    assert_eq!(bound_of(Some(atoll_wire::limits::NO_STALENESS_BOUND), None).await, None);
    assert_eq!(bound_of(Some(50), None).await, Some(50));
    assert_eq!(bound_of(None, Some(ConsistencyLevel::Quorum)).await, None);
}
