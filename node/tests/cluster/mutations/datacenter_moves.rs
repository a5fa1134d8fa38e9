//! Scenarios for the rules of moves and recovery with several datacenters. Each returns true if its
//! guarantee holds, which it must not with the mutation that violates the rule.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, Kind, Operation, ReadValue};
use atoll_node::{
    RECOVERY_DELAY, UnverifiedStart,
    mutation::Mutation,
    storage::{Keyspace, rows},
    testing::faulty_store::MoveStep,
};
use atoll_node_tests::mutations::check;
use atoll_ring::{
    ConsistencyLevel::{self, LocalQuorum, Quorum},
    NodeId, QuorumRequest, Token,
};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, GetRequest, ReadRepairMode, RegistryChange,
    ReplicateRequest, Reply, Request, Role, WriteRequest,
    bucket::{BucketSpec, Properties},
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::TestBucket,
    cluster::{DEFAULT, TestCluster, at, blind, datacenter, values},
};

const RTT: Duration = Duration::from_millis(60);
const KEY: &str = "k";

/// Time for a wiped node to wait out its recovery delay and compare with its peers.
const RECOVERY_TIME: Duration = RECOVERY_DELAY.saturating_add(Duration::from_secs(20));

/// Starts a cluster in which every node owns every partition.
async fn start(nodes: &str) -> TestCluster {
    let cluster = TestCluster::start_datacenters(nodes, nodes, RTT).await;
    cluster.block_polls();
    cluster
}

/// Stores a value on exactly these nodes and leaves no hint, as if they alone had acknowledged it.
async fn store_on(cluster: &TestCluster, nodes: &[u32], key: &str) {
    let event = DotEvent::single(Actor::new(77, 0), 1);
    let state = CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"v"));
    let key = Bytes::copy_from_slice(key.as_bytes());
    let request = Request::Replicate(ReplicateRequest::durable(key, state.encode().into()));
    for node in nodes.iter().copied().map(NodeId) {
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
        let port = cluster.network.port(node);
        let reply = port.call(node, Channel::Bulk, envelope, request.clone()).await;
        assert!(matches!(reply, Ok((_, Reply::Replicated(_)))), "{reply:?}");
    }
}

/// Returns true if a strict read in `us` succeeds without the stored value.
async fn misses_value(cluster: &TestCluster, via: u32, level: ConsistencyLevel) -> bool {
    let found = cluster.get(NodeId(via), KEY, &at(level, "us")).await;
    found.is_ok_and(|found| values(&found).is_empty())
}

#[test]
fn quorum_read_counts_the_owners_of_all_datacenters() {
    check(Mutation::ReadOneDatacenter, async || {
        let cluster = start("eu=3,us=2").await;
        store_on(&cluster, &[1, 2, 3], KEY).await;
        !misses_value(&cluster, 5, Quorum).await
    });
}

/// Cleanup is paused, because it would also hand off the key, but only after the move.
#[test]
fn remaining_owners_copy_from_a_removed_datacenter() {
    check(Mutation::CopyFromOwnDatacenterOnly, async || {
        let mut cluster = start("eu=3,us=1").await;
        store_on(&cluster, &[4], KEY).await;
        cluster.faults(NodeId(4)).hold([MoveStep::Clean]);
        cluster.set_replicas("us=0").await;
        (1..=3).all(|node| cluster.state(NodeId(node), KEY).is_some())
    });
}

/// n1, n4 and n5 choose the value. After the move, n2 and n3 are a majority.
#[test]
fn remaining_owners_copy_strong_keys_when_the_majority_shrinks() {
    check(Mutation::ShrinkWithoutStrongCopy, async || {
        let mut cluster = start("eu=3,us=2").await;
        let bucket = TestBucket::create(&cluster, Kind::Strong).await;
        let (key, quorum) = (Bytes::from_static(KEY.as_bytes()), QuorumRequest::default());
        cluster.split(&[NodeId(2), NodeId(3)]);
        cluster.settle().await;
        let put = Operation::Put { value: Bytes::from_static(b"v"), expires_ms: None };
        let write = Request::Write(WriteRequest::new(key.clone(), QuorumRequest::default(), &put));
        bucket.client().call(NodeId(1), write, 2000).await.expect("three of five");
        cluster.settle().await;
        cluster.heal();
        cluster.settle().await;
        cluster.set_replicas("us=0").await;
        cluster.crash(NodeId(1));
        cluster.settle().await;
        let get = Request::Get(GetRequest {
            key,
            session: None,
            quorum,
            repair: ReadRepairMode::Async,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        });
        let reply = bucket.client().call(NodeId(2), get, 2000).await.expect("two of three");
        let Reply::Found(found) = reply else { panic!("unexpected reply to a get: {reply:?}") };
        matches!(ReadValue::decode(&found.reading), Ok(ReadValue::Strong { value: Some(_), .. }))
    });
}

async fn create_pinned_to_eu(cluster: &TestCluster) -> BucketId {
    let change = RegistryChange::Create(BucketSpec {
        name: "pinned".into(),
        kind: Kind::Register,
        n: None,
        datacenters: vec![datacenter("eu")],
        layout: Default::default(),
        properties: Properties::default(),
    });
    let request =
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
    match cluster.client().call(NodeId(1), request, 1000).await {
        Ok(Reply::BucketChanged(created)) => created.bucket,
        other => panic!("unexpected reply to a creation: {other:?}"),
    }
}

/// The pinned key shares its partition with enough other keys for the partition to be streamed.
#[test]
fn new_datacenter_receives_no_rows_of_a_pinned_bucket() {
    check(Mutation::StoreOutsidePinnedDatacenters, async || {
        let mut cluster = start("eu=3").await;
        let added = cluster.add_nodes("us", 1).await[0];
        for key in cluster.keys_in_same_partition(KEY, 40) {
            store_on(&cluster, &[1, 2, 3], &key).await;
        }
        let pinned = create_pinned_to_eu(&cluster).await;
        let partition_of = |bucket: BucketId, key: &str| {
            cluster.view.partition(Token::for_key(&bucket.0, key.as_bytes()))
        };
        let partition = partition_of(cluster.bucket(), KEY);
        let mut keys = (0..10_000).map(|number| format!("p{number}"));
        let key = keys.find(|key| partition_of(pinned, key) == partition).expect("one of 64");
        let client = cluster.client_of(pinned);
        client.put(NodeId(1), &key, "v", &blind(), &DEFAULT).await.expect("all are up");
        cluster.set_replicas("us=1").await;
        assert!(cluster.state(added, KEY).is_some(), "the partition was copied");
        let row = rows::data(partition, pinned, key.as_bytes());
        cluster.store(added).get(Keyspace::Data, &row).expect("the store is intact").is_none()
    });
}

/// n1, n2 and n4 acknowledged the write. n4 then recovers from n5, which never had it.
#[test]
fn replica_recovered_in_its_datacenter_does_not_count_toward_quorum() {
    check(Mutation::CountLocalRecoveryEverywhere, async || {
        let mut cluster = start("eu=3,us=2").await;
        store_on(&cluster, &[1, 2, 4], KEY).await;
        cluster.crash_all(&[NodeId(1), NodeId(2)]);
        cluster.wipe(NodeId(4));
        cluster.enable_anti_entropy();
        cluster.boot(NodeId(4)).await;
        sleep(RECOVERY_TIME).await;
        !misses_value(&cluster, 5, Quorum).await
    });
}

/// n4 restarts from a disk that lacks a write which n4 and n5 acknowledged.
#[test]
fn replica_recovered_for_quorum_does_not_count_toward_local_quorum() {
    check(Mutation::CountPartialRecoveryLocally, async || {
        let mut cluster = start("eu=3,us=3").await;
        store_on(&cluster, &[5], KEY).await;
        cluster.crash_all(&[NodeId(4), NodeId(5)]);
        cluster.enable_anti_entropy();
        cluster.unverified_start = UnverifiedStart::Wait;
        cluster.boot(NodeId(4)).await;
        sleep(Duration::from_secs(6)).await;
        !misses_value(&cluster, 6, LocalQuorum).await
    });
}

/// The write was acknowledged at `each-quorum`, and all of `us` is wiped just before a cut.
#[test]
fn wiped_replicas_do_not_recover_from_each_other() {
    check(Mutation::RecoverFromUnverifiedNeighbor, async || {
        let mut cluster = start("eu=1,us=3").await;
        let us = cluster.nodes_in("us");
        store_on(&cluster, &[1, 2, 3], KEY).await;
        for node in &us {
            cluster.wipe(*node);
        }
        cluster.boot_all(&us).await;
        cluster.settle().await;
        cluster.cut_off("us");
        cluster.enable_anti_entropy();
        sleep(RECOVERY_TIME).await;
        !misses_value(&cluster, 2, LocalQuorum).await
    });
}
