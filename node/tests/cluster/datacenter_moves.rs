//! Moves and recovery with several datacenters: which writes survive, and which bytes cross the
//! links between the datacenters.
//!
//! The nodes of `eu` are n1 to n3, and those of `us` are n4 to n6.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, Kind};
use atoll_node::{
    UnverifiedStart,
    storage::{Keyspace, rows},
    testing::faulty_store::MoveStep,
};
use atoll_ring::{
    ConsistencyLevel::{self, LocalQuorum},
    NodeId, TopologyChange,
};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, ErrorCode, RegistryChange, ReplicateRequest, Reply,
    Request, Role,
    bucket::{BucketSpec, Properties},
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{DEFAULT, RequestOptions, TestCluster, at, blind, r, values},
    strong::{StrongBucket, put},
};

const RTT: Duration = Duration::from_millis(60);
const EU: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const US: [NodeId; 3] = [NodeId(4), NodeId(5), NodeId(6)];

/// The number and size of the values that [`fill`] stores.
const KEYS: usize = 128;
const VALUE_BYTES: usize = 32 << 10;
const DATA_BYTES: u64 = (KEYS * VALUE_BYTES) as u64;

async fn two_datacenters() -> TestCluster {
    TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await
}

/// Stores a value on exactly these nodes and leaves no hint, as if they alone had acknowledged it.
async fn store_on(cluster: &TestCluster, nodes: &[NodeId], key: &str, value: &[u8]) {
    let event = DotEvent::single(Actor::new(77, 0), 1);
    let state = CrdtState::put(&CausalContext::new(), event, Bytes::copy_from_slice(value));
    let key = Bytes::copy_from_slice(key.as_bytes());
    let request = Request::Replicate(ReplicateRequest::durable(key, state.encode().into()));
    for node in nodes {
        let envelope = Envelope {
            epoch: cluster.view.epoch(),
            remaining_ms: 1000,
            operation: 0,
            bucket: cluster.bucket(),
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let port = cluster.network.port(*node);
        let reply = port.call(*node, Channel::Bulk, envelope, request.clone()).await;
        assert!(matches!(reply, Ok((_, Reply::Replicated(_)))), "{reply:?}");
    }
}

/// Stores `count` values on these nodes and returns their keys.
async fn fill(cluster: &TestCluster, nodes: &[NodeId], count: usize, bytes: usize) -> Vec<String> {
    let (keys, value): (Vec<_>, _) =
        ((0..count).map(|n| format!("k{n}")).collect(), vec![7; bytes]);
    join_all(keys.iter().map(|key| store_on(cluster, nodes, key, &value))).await;
    keys
}

/// Returns the bytes that one group of nodes has sent to another.
fn bytes_sent(cluster: &TestCluster, from: &[NodeId], to: &[NodeId]) -> u64 {
    let links = from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to)));
    links.map(|(from, to)| cluster.network.bytes_sent(from, to)).sum()
}

fn data_rows(cluster: &TestCluster, node: NodeId) -> Vec<(Bytes, Bytes)> {
    cluster.store(node).scan(Keyspace::Data, b"", None, usize::MAX).expect("the store is intact")
}

fn assert_stored_on(cluster: &TestCluster, nodes: &[NodeId], key: &str) {
    for node in nodes {
        assert!(cluster.state(*node, key).is_some(), "{node} lacks {key}");
    }
}

fn cut_between(cluster: &TestCluster, node: NodeId, others: &[NodeId]) {
    for other in others {
        cluster.network.cut(node, *other);
        cluster.network.cut(*other, node);
    }
}

/// Writes a strong key while these nodes are cut off, so that only the others hold it.
async fn choose_without(cluster: &TestCluster, bucket: &StrongBucket, absent: &[NodeId], to: &str) {
    cluster.split(absent);
    cluster.settle().await;
    bucket.apply(EU[0], "strong", put(to)).await;
    cluster.settle().await;
    cluster.heal();
    cluster.settle().await;
}

async fn strong_value(bucket: &StrongBucket, via: NodeId) -> Option<String> {
    bucket.get(via, "strong").await.expect("a majority is up").1
}

/// Reads a key with a strict quorum on behalf of a client in `us`.
async fn read_in_us(
    cluster: &TestCluster,
    via: NodeId,
    key: &str,
    level: ConsistencyLevel,
) -> Result<Vec<String>, ErrorCode> {
    let found = cluster.get(via, key, &at(level, "us")).await;
    found.map(|found| values(&found)).map_err(|failure| failure.code)
}

async fn create_pinned(cluster: &TestCluster, datacenter: &str) -> BucketId {
    let change = RegistryChange::Create(BucketSpec {
        name: "pinned".into(),
        kind: Kind::Register,
        n: None,
        datacenters: vec![datacenter.parse().expect("a datacenter name")],
        layout: Default::default(),
        properties: Properties::default(),
    });
    let request =
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
    match cluster.client().call(EU[0], request, 1000).await {
        Ok(Reply::BucketChanged(created)) => created.bucket,
        other => panic!("unexpected reply to a creation: {other:?}"),
    }
}

/// The second key was acknowledged at `quorum` by the dead node and the other datacenter.
#[tokio::test(start_paused = true)]
async fn join_and_replacement_copy_within_their_datacenter_and_keep_quorum_writes() {
    let mut cluster = two_datacenters().await;
    let keys = fill(&cluster, &[EU, US].concat(), KEYS, VALUE_BYTES).await;
    let joined = cluster.add_nodes("eu", 1).await;
    assert!(bytes_sent(&cluster, &EU, &joined) > DATA_BYTES / 2);

    let dead = cluster.owners_in("eu", "quorum")[0];
    store_on(&cluster, &[dead, US[0], US[1], US[2]], "quorum", b"v").await;
    let (eu, before) = (cluster.nodes_in("eu"), cluster.owners_in("eu", "quorum"));
    cluster.crash(dead);
    cluster.apply_change(TopologyChange::RemoveDead { node: dead }).await;
    let mut successor = cluster.owners_in("eu", "quorum");
    successor.retain(|owner| !before.contains(owner));
    assert_eq!(successor.len(), 1);
    assert_stored_on(&cluster, &successor, "quorum");
    keys.iter().for_each(|key| assert_stored_on(&cluster, &cluster.owners(key), key));
    let crossed = bytes_sent(&cluster, &US, &eu) + bytes_sent(&cluster, &eu, &US);
    assert!(crossed < DATA_BYTES / 8, "{crossed} bytes crossed");
}

/// Clients send 50 reads per second meanwhile.
#[tokio::test(start_paused = true)]
async fn new_datacenter_receives_one_copy_and_no_pinned_rows() {
    let mut cluster = TestCluster::start_datacenters("eu=3", "3", RTT).await;
    assert_eq!(cluster.add_nodes("us", 3).await, US);
    let keys = fill(&cluster, &EU, KEYS, VALUE_BYTES).await;
    store_on(&cluster, &EU[2..], "one", b"v").await;
    let (pinned, value) = (create_pinned(&cluster, "eu").await, "x".repeat(VALUE_BYTES));
    for key in &keys[..KEYS / 2] {
        let client = cluster.client_of(pinned);
        client.put(EU[0], key, &value, &blind(), &DEFAULT).await.expect("all are up");
    }
    let client = cluster.client();
    let reads = tokio::spawn(async move {
        for via in EU.into_iter().cycle() {
            let _ = client.get(via, "absent", &r(1)).await;
            sleep(Duration::from_millis(20)).await;
        }
    });
    let (before, started_at) = (bytes_sent(&cluster, &EU, &US), Instant::now());
    cluster.set_replicas("us=3").await;
    let (crossed, elapsed) = (bytes_sent(&cluster, &EU, &US) - before, started_at.elapsed());
    reads.abort();
    assert!((DATA_BYTES..DATA_BYTES * 11 / 10).contains(&crossed), "{crossed} bytes crossed");
    assert!(elapsed < Duration::from_secs(8), "{elapsed:?}");
    keys.iter().for_each(|key| assert_stored_on(&cluster, &US, key));
    assert_stored_on(&cluster, &US, "one");
    let is_pinned = |row: &Bytes| rows::bucket_and_key(row).is_some_and(|(id, _)| id == pinned);
    for node in US {
        assert!(!data_rows(&cluster, node).iter().any(|(row, _)| is_pinned(row)), "{node}");
    }
}

/// Adding or removing a datacenter loses no write.
///
/// Cleanup is paused, because it would also hand off the keys, but only after the move.
#[tokio::test(start_paused = true)]
async fn remaining_owners_hold_every_write_when_a_datacenter_is_removed_and_added_again() {
    let mut cluster = two_datacenters().await;
    let bucket = StrongBucket::create(&cluster).await;
    choose_without(&cluster, &bucket, &EU[1..], "four of six").await;
    store_on(&cluster, &US[2..], "local-one", b"v").await;
    store_on(&cluster, &US[..2], "local-quorum", b"v").await;
    store_on(&cluster, &[EU[2], US[0], US[1], US[2]], "quorum", b"v").await;
    fill(&cluster, &US, KEYS, VALUE_BYTES).await;
    US.iter().for_each(|node| cluster.faults(*node).hold([MoveStep::Clean]));
    let before = bytes_sent(&cluster, &US, &EU);
    cluster.set_replicas("us=0").await;
    let crossed = bytes_sent(&cluster, &US, &EU) - before;
    assert!((DATA_BYTES..DATA_BYTES * 11 / 10).contains(&crossed), "{crossed} bytes crossed");
    for key in ["local-one", "local-quorum", "quorum"] {
        assert_stored_on(&cluster, &EU, key);
    }
    cluster.isolate(EU[0]);
    cluster.settle().await;
    assert_eq!(strong_value(&bucket, EU[1]).await.as_deref(), Some("four of six"));
    cluster.heal();
    US.iter().for_each(|node| cluster.faults(*node).hold([]));
    cluster.settle().await; // A handoff to a node that is cut off would wait for its timeout.
    choose_without(&cluster, &bucket, &EU[2..], "two of three").await;
    assert!(US.iter().all(|node| data_rows(&cluster, *node).is_empty()), "cleanup has finished");

    cluster.set_replicas("us=3").await;
    cluster.crash_all(&EU[..2]);
    cluster.settle().await;
    assert_eq!(strong_value(&bucket, US[0]).await.as_deref(), Some("two of three"));
}

/// The write is acknowledged by a fallback, which is the only node that has it.
#[tokio::test(start_paused = true)]
async fn hints_in_a_removed_datacenter_reach_the_remaining_owners() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=2", "eu=3,us=1", RTT).await;
    let owner = cluster.owners_in("us", "k")[0];
    let fallback = US[usize::from(owner == US[0])];
    cluster.isolate(fallback);
    cluster.settle().await;
    let sloppy = RequestOptions { sloppy: true, ..at(LocalQuorum, "us") };
    cluster.put(fallback, "k", "v", &blind(), &sloppy).await.expect("the fallback stores a hint");
    cluster.heal();
    cluster.remove_datacenter("us").await;
    let found = cluster.get(EU[0], "k", &r(3)).await.expect("all are up");
    assert_eq!(values(&found), ["v"]);
}

#[tokio::test(start_paused = true)]
async fn survivors_of_a_lost_datacenter_merge_their_copies() {
    let mut cluster = two_datacenters().await;
    let bucket = StrongBucket::create(&cluster).await;
    choose_without(&cluster, &bucket, &EU[1..], "four of six").await;
    store_on(&cluster, &[EU[2], US[0], US[1], US[2]], "quorum", b"v").await;
    cluster.lose_datacenter("us").await;
    assert_stored_on(&cluster, &EU, "quorum");
    cluster.crash(EU[0]);
    cluster.settle().await;
    assert_eq!(strong_value(&bucket, EU[1]).await.as_deref(), Some("four of six"));
}

/// Wipes a node and returns the time from its first key to its last.
async fn refill(cluster: &mut TestCluster, node: NodeId, keys: usize) -> Duration {
    cluster.enable_anti_entropy();
    cluster.wipe(node);
    cluster.boot_in_background(node).await;
    let mut first_key_at = None;
    for _ in 0..1000 {
        sleep(Duration::from_millis(10)).await;
        match data_rows(cluster, node).len() {
            0 => {}
            rows if rows < keys => drop(first_key_at.get_or_insert_with(Instant::now)),
            _ => return first_key_at.map_or(Duration::ZERO, |at| at.elapsed()),
        }
    }
    panic!("{node} has {} of {keys} keys", data_rows(cluster, node).len());
}

#[tokio::test(start_paused = true)]
async fn small_partitions_are_refilled_concurrently_over_a_long_link() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    fill(&cluster, &EU, 512, 200).await;
    let elapsed = refill(&mut cluster, US[0], 512).await;
    assert!(elapsed < RTT, "64 partitions took {elapsed:?}");
}

/// n4 cannot reach `eu`, while the other nodes of `us` can.
#[tokio::test(start_paused = true)]
async fn wiped_node_refills_from_its_datacenter_and_then_counts_only_for_local_levels() {
    let mut cluster = two_datacenters().await;
    fill(&cluster, &[EU, US].concat(), KEYS, VALUE_BYTES).await;
    refill(&mut cluster, US[0], KEYS).await;
    let crossed = bytes_sent(&cluster, &EU, &US[..1]);
    assert!(crossed < DATA_BYTES / 20, "{crossed} bytes crossed");

    cut_between(&cluster, US[0], &EU);
    store_on(&cluster, &[US[0], US[1]], "k", b"v").await;
    refill(&mut cluster, US[0], KEYS + 1).await;
    cut_between(&cluster, US[2], &US[1..2]);
    let too_early = read_in_us(&cluster, US[2], "k", LocalQuorum).await;
    assert!(too_early.is_err(), "{too_early:?}");
    sleep(atoll_node::RECOVERY_DELAY + Duration::from_secs(10)).await;
    assert_eq!(read_in_us(&cluster, US[2], "k", LocalQuorum).await, Ok(vec!["v".into()]));
    cluster.crash(EU[0]);
    let global = read_in_us(&cluster, US[2], "k", ConsistencyLevel::Quorum).await;
    assert!(global.is_err(), "only n2, n3 and n6 count: {global:?}");
}

/// The key was acknowledged at `each-quorum`, and both of its copies in `us` are lost.
#[tokio::test(start_paused = true)]
async fn wiped_nodes_do_not_recover_for_local_levels_from_each_other() {
    let mut cluster = TestCluster::start_datacenters("eu=1,us=3", "eu=1,us=3", RTT).await;
    let us = cluster.nodes_in("us");
    store_on(&cluster, &[EU[0], us[0], us[1]], "k", b"v").await;
    cluster.enable_anti_entropy();
    cluster.cut_off("us");
    us.iter().for_each(|node| cluster.wipe(*node));
    cluster.boot_all(&us).await;
    sleep(atoll_node::RECOVERY_DELAY + Duration::from_secs(10)).await;
    let during_cut = read_in_us(&cluster, us[0], "k", LocalQuorum).await;
    assert!(during_cut.is_err(), "{during_cut:?}");
    cluster.heal();
    sleep(Duration::from_secs(20)).await;
    assert_eq!(read_in_us(&cluster, us[0], "k", LocalQuorum).await, Ok(vec!["v".into()]));
}

/// n4 restarts from a disk that lacks a write which n4 and n5 acknowledged.
#[tokio::test(start_paused = true)]
async fn restarted_node_counts_for_local_levels_only_after_its_own_datacenter() {
    let mut cluster = two_datacenters().await;
    store_on(&cluster, &US[1..2], "k", b"v").await;
    cluster.isolate(US[1]);
    cluster.enable_anti_entropy();
    cluster.unverified_start = UnverifiedStart::Wait;
    cluster.crash(US[0]);
    cluster.boot(US[0]).await;
    cluster.settle().await;
    let without_n5 = read_in_us(&cluster, US[2], "k", LocalQuorum).await;
    assert!(without_n5.is_err(), "{without_n5:?}");

    cluster.heal();
    cluster.cut_off("us");
    cluster.crash(US[0]);
    cluster.boot(US[0]).await;
    sleep(Duration::from_secs(6)).await;
    cluster.crash(US[1]);
    assert_eq!(read_in_us(&cluster, US[2], "k", LocalQuorum).await, Ok(vec!["v".into()]));
}
