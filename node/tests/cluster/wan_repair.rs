//! Anti-entropy and garbage collection between datacenters, and pinned buckets.
//!
//! The simulator's integration tests rerun the public tests, each with a deliberate bug that the
//! test must detect.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, Kind};
use atoll_node::{
    GC_PERIOD,
    storage::{Keyspace, Store as _, rows},
};
use atoll_ring::{ConsistencyLevel::LocalQuorum, NodeId, TopologyChange};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, ErrorCode, Failure, RegistryChange,
    ReplicateRequest, Reply, Request, Role,
    bucket::{BucketSpec, Properties},
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::cluster::{TestCluster, at, blind, datacenter};

const RTT: Duration = Duration::from_millis(100);

async fn create_pinned(cluster: &TestCluster, name: &str) -> Result<BucketId, Failure> {
    let change = RegistryChange::Create(BucketSpec {
        name: format!("in {name}"),
        kind: Kind::Register,
        n: None,
        datacenters: vec![datacenter(name)],
        layout: Default::default(),
        properties: Properties::default(),
    });
    let request = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    match cluster.client().call(NodeId(1), Request::BucketChange(request), 2000).await? {
        Reply::BucketChanged(created) => Ok(created.bucket),
        other => panic!("unexpected reply to a creation: {other:?}"),
    }
}

/// Stores a state on one node only, so that no hints exist.
async fn store_state(
    cluster: &TestCluster,
    node: NodeId,
    bucket: BucketId,
    key: String,
    state: Vec<u8>,
) {
    let (epoch, role) = (cluster.view.epoch(), Role::Node);
    let envelope = Envelope {
        epoch,
        remaining_ms: 5000,
        operation: 0,
        bucket,
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let request = Request::Replicate(ReplicateRequest::durable(key.into(), state.into()));
    let reply = cluster.network.port(node).call(node, Channel::Bulk, envelope, request).await;
    assert!(matches!(reply, Ok((_, Reply::Replicated(_)))), "{reply:?}");
}

/// Returns a value that an earlier incarnation of n1 wrote with this counter.
fn value(counter: u64, bytes: usize) -> CrdtState {
    let event = DotEvent::single(Actor::new(1, 77), counter);
    CrdtState::put(&CausalContext::new(), event, vec![7; bytes].into())
}

/// Stores the keys `k0`, `k1` and so on, with the counters 1, 2 and so on, on one node only.
async fn store_on(cluster: &TestCluster, node: NodeId, bucket: BucketId, keys: u64, bytes: usize) {
    let store = |number: u64| {
        store_state(cluster, node, bucket, format!("k{number}"), value(number + 1, bytes).encode())
    };
    for first in (0..keys).step_by(256) {
        join_all((first..keys.min(first + 256)).map(store)).await;
    }
}

async fn start_with_gc(nodes: &str, replicas: &str) -> TestCluster {
    let mut cluster = TestCluster::start_datacenters(nodes, replicas, RTT).await;
    cluster.gc_period = Some(GC_PERIOD);
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.enable_anti_entropy();
    sleep(Duration::from_secs(10)).await;
    cluster
}

/// Returns the number of a bucket's records on each node.
fn records(cluster: &TestCluster, bucket: BucketId) -> Vec<usize> {
    let count = |node| {
        let all = cluster.store(node).scan(Keyspace::Data, b"", None, usize::MAX);
        let all = all.expect("the in-memory store does not fail");
        all.iter()
            .filter(|(row, _)| rows::bucket_and_key(row).is_some_and(|it| it.0 == bucket))
            .count()
    };
    cluster.up().into_iter().map(count).collect()
}

/// Returns the bytes sent between the datacenters so far.
fn wan_bytes(cluster: &TestCluster) -> u64 {
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    let pairs = eu.iter().flat_map(|near| us.iter().map(move |far| (*near, *far)));
    pairs.map(|(a, b)| cluster.network.bytes_sent(a, b) + cluster.network.bytes_sent(b, a)).sum()
}

/// Either side may have the keys. The times are virtual.
#[tokio::test(start_paused = true)]
async fn repair_over_a_wan_takes_few_round_trips_and_messages() {
    const KEYS: usize = 4000;
    for (source, target) in [(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))] {
        let mut cluster = TestCluster::start_datacenters("eu=1,us=1", "1", RTT).await;
        store_on(&cluster, source, cluster.bucket(), KEYS as u64, 100).await;
        cluster.settle().await;
        let (started_at, sent) = (Instant::now(), cluster.network.traffic().sent);
        cluster.enable_anti_entropy();
        while cluster.store(target).rows(Keyspace::Data) < KEYS as u64 {
            assert!(started_at.elapsed() < Duration::from_secs(60), "no convergence");
            sleep(RTT / 2).await;
        }
        let (time, sent) = (started_at.elapsed(), cluster.network.traffic().sent - sent);
        println!("{KEYS} keys from {source}: {time:?}, {sent} messages");
        // One second is the wait for in-flight writes.
        assert!(time <= Duration::from_secs(1) + 12 * RTT, "{time:?}");
        assert!(sent < KEYS as u64 / 4, "{sent} messages");
    }
}

/// The values exceed the initial reservation of a key.
#[tokio::test(start_paused = true)]
async fn missed_writes_cross_the_wan_about_once_after_a_cut() {
    let (keys, bytes) = (100, 20_000);
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    cluster.enable_anti_entropy();
    cluster.cut_off("us");
    store_on(&cluster, NodeId(2), cluster.bucket(), keys, bytes).await;
    sleep(Duration::from_secs(40)).await;
    assert_eq!(records(&cluster, cluster.bucket()), [100, 100, 100, 0, 0, 0]);
    let before = wan_bytes(&cluster);
    cluster.heal();
    sleep(Duration::from_secs(25)).await;
    assert_eq!(records(&cluster, cluster.bucket()), [100; 6]);
    let copies = (wan_bytes(&cluster) - before) as f64 / (keys as f64 * bytes as f64);
    println!("{copies:.2} copies per write");
    assert!(copies < 1.3, "{copies} copies per write");
}

#[tokio::test(start_paused = true)]
async fn other_pairs_repair_what_the_designated_pair_cannot() {
    let mut cluster = TestCluster::start_datacenters("eu=2,us=2", "2", RTT).await;
    store_on(&cluster, NodeId(1), cluster.bucket(), 50, 10).await;
    cluster.enable_anti_entropy();
    // It leads the designated pair of about half of the partitions.
    cluster.node(NodeId(2)).pause_anti_entropy(true);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(records(&cluster, cluster.bucket()), [50; 4]);
}

#[tokio::test(start_paused = true)]
pub async fn pinned_bucket_is_repaired_only_within_its_datacenter() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=2", "eu=3,us=2", RTT).await;
    let refused = create_pinned(&cluster, "mars").await.expect_err("an unknown datacenter");
    assert_eq!(refused.code, ErrorCode::BadDatacenter);
    assert!(refused.detail.ends_with("choose from eu, us"), "{refused}");
    let pinned = create_pinned(&cluster, "eu").await.expect("a valid pin");
    for bucket in [pinned, cluster.bucket()] {
        store_on(&cluster, NodeId(1), bucket, 100, 10).await;
    }
    cluster.enable_anti_entropy();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(records(&cluster, pinned), [100, 100, 100, 0, 0]);
    assert_eq!(records(&cluster, cluster.bucket()), [100; 5]);
    for node in cluster.up() {
        let compared_ms_ago = cluster.status(node).await.compared_ms_ago;
        assert!(compared_ms_ago < 1000, "the roots of {node} differ: {compared_ms_ago} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn collection_pauses_only_for_buckets_in_an_unreachable_datacenter() {
    let cluster = start_with_gc("eu=2,us=2", "2").await;
    let pinned = create_pinned(&cluster, "eu").await.expect("a valid pin");
    let (buckets, local) = ([pinned, cluster.bucket()], at(LocalQuorum, "eu"));
    for bucket in buckets {
        let put = cluster.client_of(bucket).put(NodeId(1), "k", "v", &blind(), &local).await;
        put.expect("eu is up");
    }
    cluster.settle().await;
    cluster.cut_off("us");
    cluster.settle().await;
    for bucket in buckets {
        let deleted = cluster.client_of(bucket).delete(NodeId(1), "k", &blind(), &local).await;
        deleted.expect("eu is up");
    }
    sleep(Duration::from_secs(40)).await;
    assert_eq!(buckets.map(|bucket| records(&cluster, bucket)), [[0; 4], [1; 4]]);
    let status = format!("{:?}", cluster.status(NodeId(1)).await);
    assert!(status.contains("datacenter us is unreachable"), "{status}");
    cluster.heal();
    sleep(Duration::from_secs(60)).await;
    assert_eq!(records(&cluster, cluster.bucket()), [0; 4]);
}

/// The tombstone in eu has a later dot of the same actor, so its watermark covers the value.
#[tokio::test(start_paused = true)]
pub async fn value_stored_only_in_an_unreachable_datacenter_survives_collection() {
    let cluster = start_with_gc("eu=1,us=1", "1").await;
    cluster.cut_off("us");
    cluster.settle().await;
    store_on(&cluster, NodeId(2), cluster.bucket(), 1, 10).await;
    // A state is encoded as its kind, its context and its values.
    let nothing = CrdtState::unknown(Kind::Register).encode();
    let mut tombstone = vec![nothing[0]];
    value(2, 0).context().encode_into(&mut tombstone);
    tombstone.extend_from_slice(&nothing[2..]);
    let deleted = cluster.keys_in_same_partition("k0", 2).remove(1);
    store_state(&cluster, NodeId(1), cluster.bucket(), deleted.clone(), tombstone).await;
    sleep(Duration::from_secs(40)).await;
    cluster.heal();
    sleep(Duration::from_secs(60)).await;
    for node in cluster.up() {
        assert_eq!(cluster.state(node, "k0"), Some(value(1, 10)), "{node}");
        assert_eq!(cluster.state(node, &deleted), None, "{node}");
    }
}

/// The removal is appended to the log directly, as if it had been accepted before the pin existed.
#[tokio::test(start_paused = true)]
pub async fn move_does_not_remove_the_last_owners_of_a_pinned_bucket() {
    let cluster = TestCluster::start_datacenters("eu=2,us=1", "1", RTT).await;
    let pinned = create_pinned(&cluster, "us").await.expect("a valid pin");
    store_on(&cluster, NodeId(3), pinned, 20, 10).await;
    let replicas = "us=0".parse().expect("valid replica counts");
    cluster.propose_change(TopologyChange::Replicas { replicas }).await;
    sleep(Duration::from_secs(20)).await;
    let head = cluster.log.shared_head();
    assert!(head.partitions().all().all(|partition| head.owners(partition).contains(NodeId(3))));
    assert!(!head.moves().is_empty(), "the moves have begun");
    assert_eq!(records(&cluster, pinned), [0, 0, 20]);
}
