//! Buckets: definitions propagate to all nodes, data is stored on N owners, and a drop is
//! permanent.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_node::storage::{Keyspace, rows};
use atoll_ring::{
    ConsistencyLevel, Epoch, MembershipCommand, MembershipEntry, NodeId, Partition, Token,
    TopologyChange,
};
use atoll_transport::CertificateHolder;
use atoll_wire::{
    BucketChange, BucketChangeReply, BucketId, BucketsQuery, BucketsReply, ErrorCode, Failure,
    RegistryChange, Reply, Request, Role, Roles,
    bucket::{BucketSpec, Kind, Properties, PropertyUpdate, Registry},
    limits::BUCKETS_MAX,
};
use bytes::Bytes;

use crate::{
    cluster::{
        DEFAULT, RequestOptions, SLOPPY, SYNC_TIME, TestClient, TestCluster, blind, sloppy_w,
        texts, values,
    },
    exchange::assert_trees,
    permissions::send_as,
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N5: NodeId = NodeId(5);

/// Uses the bucket's default quorums.
const BUCKET_DEFAULTS: RequestOptions = RequestOptions { sloppy: true, ..DEFAULT };

async fn change(
    cluster: &TestCluster,
    via: NodeId,
    change: RegistryChange,
) -> Result<BucketChangeReply, Failure> {
    let request =
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() });
    match cluster.client().call(via, request, 1000).await? {
        Reply::BucketChanged(changed) => Ok(changed),
        other => panic!("unexpected reply to a change of buckets: {other:?}"),
    }
}

fn creation(name: &str, kind: Kind, n: u8) -> RegistryChange {
    RegistryChange::Create(BucketSpec {
        name: name.into(),
        kind,
        n: Some(n),
        datacenters: Vec::new(),
        layout: Default::default(),
        properties: Properties::default(),
    })
}

/// Creates a register bucket through n1.
async fn create_bucket(cluster: &mut TestCluster, name: &str, n: u8) -> BucketId {
    let created = change(cluster, N1, creation(name, Kind::Register, n))
        .await
        .expect("the bucket change is valid");
    cluster.bucket_replicas.insert(created.bucket, n);
    created.bucket
}

/// Returns a client for this bucket.
fn client(cluster: &TestCluster, bucket: BucketId) -> TestClient {
    cluster.client_of(bucket)
}

/// Returns a node's bucket registry.
async fn registry_of(cluster: &TestCluster, node: NodeId) -> Registry {
    let request = Request::Buckets(BucketsQuery::default());
    match cluster.client().call(node, request, 1000).await {
        Ok(Reply::Buckets(BucketsReply { registry, .. })) => {
            Registry::decode(&registry, cluster.view.bucket_n()).expect("a registry")
        }
        other => panic!("unexpected reply to a query for buckets: {other:?}"),
    }
}

/// Asserts that all nodes have the same registry, and returns it.
async fn agreed_registry(cluster: &TestCluster) -> Registry {
    let mut all = Vec::new();
    for node in cluster.up() {
        all.push(registry_of(cluster, node).await);
    }
    assert!(all.windows(2).all(|pair| pair[0] == pair[1]), "{all:?}");
    all.remove(0)
}

fn partition(cluster: &TestCluster, bucket: BucketId, key: &str) -> Partition {
    cluster.view.partition(Token::for_key(&bucket.0, key.as_bytes()))
}

/// Returns all owners of a key's partition.
fn owners(cluster: &TestCluster, bucket: BucketId, key: &str) -> Vec<NodeId> {
    cluster.view.owners(partition(cluster, bucket, key)).all()
}

/// Returns a key's values on a node's disk, or `None` if there is no record.
fn stored_values(
    cluster: &TestCluster,
    node: NodeId,
    bucket: BucketId,
    key: &str,
) -> Option<Vec<String>> {
    let token = Token::for_key(&bucket.0, key.as_bytes());
    let row = rows::data(cluster.view.partition(token), bucket, key.as_bytes());
    let value = cluster
        .store(node)
        .get(Keyspace::Data, &row)
        .expect("the in-memory store does not fail")?;
    let record = atoll_node::storage::record::StoredRecord::decode(&row, &value)
        .expect("the record is intact");
    Some(texts(&record.state))
}

/// Returns the nodes that store a record of a key.
fn holders(cluster: &TestCluster, bucket: BucketId, key: &str) -> BTreeSet<NodeId> {
    let all = (1..=5).map(NodeId);
    all.filter(|node| stored_values(cluster, *node, bucket, key).is_some()).collect()
}

/// Counts the rows of a bucket on a node's disk, including hints.
fn count_rows(cluster: &TestCluster, node: NodeId, bucket: BucketId) -> usize {
    let count = |space, data_row: fn(&Bytes) -> Bytes| {
        let rows = cluster
            .store(node)
            .scan(space, b"", None, usize::MAX)
            .expect("the in-memory store does not fail");
        let is_in_bucket =
            |row: &Bytes| rows::bucket_and_key(&data_row(row)).is_some_and(|(id, _)| id == bucket);
        rows.iter().filter(|(row, _)| is_in_bucket(row)).count()
    };
    count(Keyspace::Data, Bytes::clone)
        + count(Keyspace::Digests, |row| rows::data_of_digest(row))
        + count(Keyspace::Quarantine, Bytes::clone)
        + count(Keyspace::Hints, rows::data_of_hint)
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("key{number}")).collect()
}

/// Asserts that exactly the first n owners store each key, with the same values.
fn assert_placed(cluster: &TestCluster, bucket: BucketId, n: usize, keys: &[String]) {
    for key in keys {
        let owners = owners(cluster, bucket, key);
        let expected: BTreeSet<NodeId> = owners[..n].iter().copied().collect();
        assert_eq!(holders(cluster, bucket, key), expected, "{key} of {owners:?}");
        let all: BTreeSet<_> =
            expected.iter().map(|node| stored_values(cluster, *node, bucket, key)).collect();
        assert_eq!(all.len(), 1, "{key}: {all:?}");
    }
}

/// Reachable nodes have a new bucket when the creation returns, and others receive it soon after
/// they reconnect.
#[tokio::test(start_paused = true)]
async fn new_bucket_propagates_to_all_nodes() {
    let cluster = TestCluster::start(5).await;
    cluster.isolate(N5);
    cluster.settle().await;
    let created = change(&cluster, N1, creation("a", Kind::Counter, 2))
        .await
        .expect("the bucket change is valid");
    assert!(created.changed);
    assert_eq!((created.acknowledged, created.missing), (vec![1, 2, 3, 4], vec![5]));
    assert!(registry_of(&cluster, N5).await.entry(created.bucket).is_none());
    cluster.rejoin(N5);
    cluster.settle().await;
    let registry = agreed_registry(&cluster).await;
    assert_eq!(registry.resolve("a").map(|(id, _)| id), Ok(created.bucket));

    let repeated = change(&cluster, N2, creation("a", Kind::Counter, 2))
        .await
        .expect("creation is idempotent");
    assert!(!repeated.changed && repeated.bucket == created.bucket && repeated.missing.is_empty());
}

#[tokio::test(start_paused = true)]
async fn invalid_bucket_change_is_rejected_and_changes_nothing() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 2).await;
    let before = agreed_registry(&cluster).await;
    let default = cluster.bucket();
    let set = Properties { r: Some(ConsistencyLevel::Count(3)), ..Properties::default() };
    let alter =
        |bucket| RegistryChange::Alter(bucket, PropertyUpdate { set, ..PropertyUpdate::default() });
    let cases = [
        (creation("a", Kind::Set, 2), ErrorCode::BucketExists),
        (creation("a", Kind::Register, 3), ErrorCode::BucketExists),
        (creation("b", Kind::Register, 4), ErrorCode::BadBucket),
        (creation("b", Kind::Register, 0), ErrorCode::BadBucket),
        (creation("", Kind::Register, 3), ErrorCode::BadBucket),
        (creation("b\n", Kind::Register, 3), ErrorCode::BadBucket),
        (creation("default", Kind::Register, 3), ErrorCode::BadBucket),
        (RegistryChange::Drop(default), ErrorCode::BadBucket),
        (RegistryChange::Drop(BucketId([1; 16])), ErrorCode::UnknownBucket),
        (alter(bucket), ErrorCode::BadBucket),
    ];
    for (request, code) in cases {
        let refused =
            change(&cluster, N1, request.clone()).await.expect_err("the change is invalid");
        assert_eq!(refused.code, code, "{request:?}: {refused}");
    }
    assert_eq!(agreed_registry(&cluster).await, before);
    change(&cluster, N1, alter(default)).await.expect("r=3 is valid for n=3");
}

/// This holds through downtime, a wiped disk and anti-entropy repair.
#[tokio::test(start_paused = true)]
async fn bucket_with_n2_is_stored_only_on_the_first_two_owners() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 2).await;
    let keys = keys(60);
    let client = client(&cluster, bucket);
    for key in &keys {
        client.put(N1, key, "v", &blind(), &BUCKET_DEFAULTS).await.expect("all are up");
        cluster.put(N1, key, "d", &blind(), &SLOPPY).await.expect("all are up");
    }
    cluster.settle().await;
    assert_placed(&cluster, bucket, 2, &keys);
    assert_trees(&cluster);

    // While one owner is down, fallbacks (including the third owner) store hints, which are
    // delivered when it returns.
    cluster.crash(N2);
    cluster.settle().await;
    for key in keys.iter().step_by(2) {
        client.put(N1, key, "w", &blind(), &sloppy_w(2)).await.expect("fallbacks are available");
    }
    cluster.boot(N2).await;
    cluster.enable_anti_entropy();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_placed(&cluster, bucket, 2, &keys);
    assert_eq!(cluster.hints().await, 0);
    assert_trees(&cluster);

    // After its disk is wiped, it recovers the bucket definitions and then all its data.
    cluster.wipe(N2);
    cluster.boot(N2).await;
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_placed(&cluster, bucket, 2, &keys);
    assert_placed(&cluster, cluster.bucket(), 3, &keys);
    assert_trees(&cluster);
    assert_eq!(cluster.status(N2).await.unverified_partitions, 0);
    for (number, key) in keys.iter().enumerate() {
        let found = client.get(N2, key, &BUCKET_DEFAULTS).await.expect("all are up");
        let expected: &[&str] = if number % 2 == 0 { &["v", "w"] } else { &["v"] };
        assert_eq!(values(&found), expected, "{key}");
    }
}

/// Only the first N owners store a bucket.
///
/// When the owners of a partition are reordered, rows move to the first N owners of their bucket.
#[tokio::test(start_paused = true)]
async fn rows_move_when_owners_are_reordered() {
    for target in [[3, 1, 2], [1, 0, 2], [2, 1, 0], [0, 2, 1], [4, 3, 0], [1, 2, 3]] {
        let mut cluster = TestCluster::start(5).await;
        let one = create_bucket(&mut cluster, "one", 1).await;
        let two = create_bucket(&mut cluster, "two", 2).await;
        let three = cluster.bucket();
        let partition_of_key = |bucket| partition(&cluster, bucket, "k");
        let moved = partition_of_key(two);
        let keys: Vec<String> = (0..4000).map(|number| format!("k{number}")).collect();
        let keys_in_partition = |bucket: BucketId| -> Vec<String> {
            let is_in = |key: &&String| partition(&cluster, bucket, key) == moved;
            keys.iter().filter(is_in).cloned().collect()
        };
        let all = [
            (one, 1, keys_in_partition(one)),
            (two, 2, keys_in_partition(two)),
            (three, 3, keys_in_partition(three)),
        ];
        for (bucket, _, keys) in &all {
            assert!(keys.len() > 20);
            for key in keys {
                let client = client(&cluster, *bucket);
                client.put(N1, key, "v", &blind(), &BUCKET_DEFAULTS).await.expect("all are up");
            }
        }
        cluster.settle().await;
        let mut nodes = cluster.view.owners(moved).all();
        nodes
            .extend((1..=5).map(NodeId).filter(|node| !cluster.view.owners(moved).contains(*node)));
        let target: Vec<NodeId> = target.iter().map(|position| nodes[*position]).collect();
        let moves = std::collections::BTreeMap::from([(moved, target)]);
        let base = cluster.view.epoch();
        adopt(
            &mut cluster,
            MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
        )
        .await;
        adopt(&mut cluster, MembershipCommand::Begin { partitions: vec![moved] }).await;
        // Writes during the move go to both the old and the new owners.
        for (bucket, _, keys) in &all {
            for key in keys.iter().step_by(3) {
                let client = client(&cluster, *bucket);
                client.put(N2, key, "w", &blind(), &BUCKET_DEFAULTS).await.expect("all are up");
            }
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        let session = cluster.view.last_changed(moved);
        adopt(&mut cluster, MembershipCommand::Finish { partitions: vec![(moved, session)] }).await;
        cluster.enable_anti_entropy();
        tokio::time::sleep(Duration::from_secs(30)).await;
        for (bucket, n, keys) in &all {
            assert_placed(&cluster, *bucket, *n, keys);
            for (number, key) in keys.iter().enumerate() {
                let client = client(&cluster, *bucket);
                let found = client.get(N5, key, &BUCKET_DEFAULTS).await.expect("all are up");
                let expected: &[&str] = if number % 3 == 0 { &["v", "w"] } else { &["v"] };
                assert_eq!(values(&found), expected, "{key} N={n}");
            }
        }
        assert_trees(&cluster);
    }
}

/// Applies a command and propagates the resulting view to all nodes.
async fn adopt(cluster: &mut TestCluster, command: MembershipCommand) {
    let entry = MembershipEntry { epoch: Epoch(cluster.view.epoch().0 + 1), at_ms: 0, command };
    let next = cluster.view.apply(&entry).expect("the ring change is valid");
    cluster.view = Arc::new(next.clone());
    cluster.node(N1).adopt(next, &[], Vec::new()).await.expect("the in-memory store does not fail");
    cluster.settle().await;
}

/// Conflicting buckets with one name never share data.
///
/// The two sides of a network partition have created different buckets with the same name, as an
/// earlier release permitted. After healing, all nodes agree that the name refers to the smaller
/// ID. The other bucket is accessible by its ID, and no data is mixed.
#[tokio::test(start_paused = true)]
async fn conflicting_bucket_creations_resolve_to_the_smaller_id() {
    let mut cluster = TestCluster::start(5).await;
    let far = [NodeId(4), N5];
    cluster.split(&far);
    cluster.settle().await;
    let near = create_without_agreement(&cluster, N1, creation("a", Kind::Register, 3)).await;
    let other = create_without_agreement(&cluster, N5, creation("a", Kind::Register, 2)).await;
    cluster.settle().await;
    for (bucket, n, via) in [(near, 3, N1), (other, 2, N5)] {
        cluster.bucket_replicas.insert(bucket, n);
        let client = client(&cluster, bucket);
        client.put(via, "k", &format!("N={n}"), &blind(), &sloppy_w(1)).await.expect("one is up");
    }
    cluster.heal();
    cluster.enable_anti_entropy();
    tokio::time::sleep(Duration::from_secs(30)).await;
    let registry = agreed_registry(&cluster).await;
    assert_eq!(registry.resolve("a").map(|(id, _)| id), Ok(near.min(other)));
    for (bucket, n) in [(near, 3), (other, 2)] {
        let text = format!("a@{}", &bucket.to_string()[..8]);
        assert_eq!(registry.resolve(&text).map(|(id, _)| id), Ok(bucket));
        assert_placed(&cluster, bucket, n, &["k".into()]);
        for via in cluster.up() {
            let client = client(&cluster, bucket);
            let found = client.get(via, "k", &BUCKET_DEFAULTS).await.expect("all are up");
            assert_eq!(values(&found), [format!("N={n}")]);
        }
    }
    assert_trees(&cluster);
}

/// Gives a node a new bucket, as a peer of an earlier release would.
async fn create_without_agreement(
    cluster: &TestCluster,
    node: NodeId,
    creation: RegistryChange,
) -> BucketId {
    let RegistryChange::Create(spec) = creation else { panic!("{creation:?}") };
    let mut registry = Registry::new(cluster.view.bucket_n());
    let (bucket, _) = registry.create_in(&spec, &cluster.view, node.0).expect("a valid bucket");
    let registry = registry.encode().into();
    let join = BucketChange { change: RegistryChange::Join, requested_ms: 0, registry };
    let peer = CertificateHolder::named("n2", Roles::new(&[Role::Node]));
    send_as(cluster, node, &peer, Request::BucketChange(join)).await.expect("it is up");
    bucket
}

/// Only a new bucket needs a majority, so an application can start on a node that is cut off.
#[tokio::test(start_paused = true)]
async fn isolated_node_confirms_an_existing_bucket_but_creates_none() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 3).await;
    cluster.isolate(N5);
    cluster.settle().await;
    let existing = change(&cluster, N5, creation("a", Kind::Register, 3)).await;
    assert_eq!(existing.map(|reply| (reply.bucket, reply.changed)), Ok((bucket, false)));
    let refused = change(&cluster, N5, creation("b", Kind::Register, 3)).await;
    assert_eq!(refused.expect_err("n5 has no majority").code, ErrorCode::BucketsFrozen);
    assert!(registry_of(&cluster, N5).await.resolve("b").is_err());
}

/// A node queries its peers before rejecting an unknown bucket. If no peer has it, the request is
/// rejected and the query is not repeated.
#[tokio::test(start_paused = true)]
async fn node_queries_peers_before_rejecting_an_unknown_bucket() {
    let mut cluster = TestCluster::start(5).await;
    // n5 is cut off from n1, which creates the bucket, and from the registry digests of the other
    // nodes.
    for other in (1..=4).map(NodeId) {
        cluster.network.cut(N5, other);
        cluster.network.cut(other, N5);
    }
    cluster.settle().await;
    let bucket = create_bucket(&mut cluster, "a", 3).await;
    let client = client(&cluster, bucket);
    let refused = client.get(N5, "k", &DEFAULT).await.expect_err("n5 does not have the bucket");
    assert_eq!(refused.code, ErrorCode::UnknownBucket, "{refused}");
    cluster.heal();
    client.put(N1, "k", "v", &blind(), &BUCKET_DEFAULTS).await.expect("four are up");
    // The recent negative result is cached, so the definition arrives through the digests.
    cluster.settle().await;
    let found = client.get(N5, "k", &BUCKET_DEFAULTS).await.expect("n5 has the bucket now");
    assert_eq!(values(&found), ["v"]);

    let unknown_client = cluster.client_of(BucketId([9; 16]));
    let refused = unknown_client.get(N2, "k", &DEFAULT).await.expect_err("no such bucket");
    assert_eq!(refused.code, ErrorCode::UnknownBucket);
    let refused =
        unknown_client.put(N2, "k", "v", &blind(), &DEFAULT).await.expect_err("no such bucket");
    assert_eq!(refused.code, ErrorCode::UnknownBucket);
}

/// The node is unreachable when the creation is broadcast, and receives a request before the next
/// ping.
#[tokio::test(start_paused = true)]
async fn first_request_fetches_a_missed_bucket_definition() {
    let mut cluster = TestCluster::start(5).await;
    cluster.network.cut(N1, N5);
    let request = BucketChange {
        change: creation("a", Kind::Register, 3),
        requested_ms: 0,
        registry: Bytes::new(),
    };
    let (client, request) = (cluster.client(), Request::BucketChange(request));
    let creation_task = tokio::spawn(async move { client.call(N1, request, 1000).await });
    tokio::time::sleep(20 * SYNC_TIME).await; // n1 is still waiting for n5; the others have the bucket.
    let registry = registry_of(&cluster, N2).await;
    let (bucket, _) = registry.resolve("a").expect("n2 has the bucket");
    cluster.bucket_replicas.insert(bucket, 3);
    assert!(registry_of(&cluster, N5).await.entry(bucket).is_none());
    let client = cluster.client_of(bucket);
    client.put(N5, "k", "v", &blind(), &BUCKET_DEFAULTS).await.expect("n5 queries its peers");
    let Reply::BucketChanged(created) =
        creation_task.await.expect("the task completes").expect("the bucket change is valid")
    else {
        panic!("unexpected reply to a bucket change")
    };
    assert_eq!((created.acknowledged, created.missing), (vec![1, 2, 3, 4], vec![5]));
    assert!(registry_of(&cluster, N5).await.entry(bucket).is_some());
}

/// A dropped bucket does not reappear.
///
/// The recreated bucket is empty on every node, including one that was down during the drop and
/// returns with all the old data. No old rows remain on any disk.
#[tokio::test(start_paused = true)]
async fn dropped_bucket_stays_empty_after_being_recreated() {
    let mut cluster = TestCluster::start(5).await;
    let old = create_bucket(&mut cluster, "a", 3).await;
    let keys = keys(40);
    for key in &keys {
        client(&cluster, old)
            .put(N1, key, "old", &blind(), &BUCKET_DEFAULTS)
            .await
            .expect("the owners are up");
    }
    cluster.crash(N5);
    cluster.settle().await;
    for key in &keys {
        // This leaves hints for n5.
        client(&cluster, old)
            .put(N1, key, "older", &blind(), &BUCKET_DEFAULTS)
            .await
            .expect("the owners are up");
    }
    assert!(cluster.hints().await > 0);
    let dropped = change(&cluster, N1, RegistryChange::Drop(old)).await.expect("it exists");
    assert!(dropped.changed && dropped.missing == [5]);
    let refused = client(&cluster, old).get(N2, "key1", &DEFAULT).await.expect_err("it is gone");
    assert_eq!(refused.code, ErrorCode::BucketDropped);
    let new = create_bucket(&mut cluster, "a", 3).await;
    assert_ne!(old, new);
    cluster.settle().await;
    for node in cluster.up() {
        assert_eq!(count_rows(&cluster, node, old), 0, "{node}");
    }

    cluster.enable_anti_entropy();
    cluster.boot(N5).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    let registry = agreed_registry(&cluster).await;
    assert_eq!(registry.resolve("a").map(|(id, _)| id), Ok(new));
    for node in cluster.up() {
        assert_eq!(count_rows(&cluster, node, old), 0, "{node}");
        for key in keys.iter().step_by(7) {
            let found = client(&cluster, new)
                .get(node, key, &BUCKET_DEFAULTS)
                .await
                .expect("the owners are up");
            assert!(values(&found).is_empty(), "{key}");
        }
    }
    assert_eq!(cluster.hints().await, 0);
    assert_trees(&cluster);
}

/// A dropped bucket does not reappear.
///
/// The bucket limit applies only to live buckets. A node that was down throughout still has the
/// first bucket, of which the others retain only the ID.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn slow_dropped_buckets_stay_dropped_after_thousands_of_creations() {
    let (mut cluster, down_node) = (TestCluster::start(3).await, NodeId(3));
    let old = create_bucket(&mut cluster, "a", 3).await;
    client(&cluster, old)
        .put(down_node, "key", "old", &blind(), &sloppy_w(3))
        .await
        .expect("the owners are up");
    cluster.settle().await;
    cluster.crash(down_node);
    change(&cluster, N1, RegistryChange::Drop(old)).await.expect("it exists");
    let mut ids = BTreeSet::from([old]);
    for number in 0..3 * BUCKETS_MAX {
        let bucket = create_bucket(&mut cluster, &format!("b{}", number % 500), 3).await;
        assert!(ids.insert(bucket), "an id is used once");
        change(&cluster, N1, RegistryChange::Drop(bucket)).await.expect("it exists");
    }
    cluster.crash_all(&[N1, N2]);
    assert!(count_rows(&cluster, down_node, old) > 0);
    cluster.enable_anti_entropy();
    cluster.boot_all(&[N1, N2, down_node]).await;
    cluster.settle().await;
    let new = create_bucket(&mut cluster, "a", 3).await;
    tokio::time::sleep(Duration::from_secs(30)).await;

    let registry = agreed_registry(&cluster).await;
    assert!(registry.retired().contains_key(&old) && !ids.contains(&new));
    assert_eq!(
        registry.user_entries().filter(|(_, entry)| !entry.dropped).count(),
        2,
        "default and a"
    );
    for node in cluster.up() {
        assert_eq!(count_rows(&cluster, node, old), 0, "{node}");
        let late = client(&cluster, old).put(node, "key", "late", &blind(), &DEFAULT).await;
        assert_eq!(late.expect_err("it is gone").code, ErrorCode::BucketDropped);
        let found =
            client(&cluster, new).get(node, "key", &DEFAULT).await.expect("the owners are up");
        assert!(values(&found).is_empty());
    }
    assert_trees(&cluster);
}

/// Neither a node that missed the drop nor writes that were queued at the power loss can restore a
/// row.
#[tokio::test(start_paused = true)]
async fn bucket_drop_survives_a_power_loss() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 2).await;
    let keys = keys(30);
    for key in &keys {
        client(&cluster, bucket)
            .put(N1, key, "v", &blind(), &BUCKET_DEFAULTS)
            .await
            .expect("the owners are up");
    }
    change(&cluster, N1, RegistryChange::Drop(bucket)).await.expect("it exists");
    cluster.crash_all(&cluster.up());
    cluster.boot_all(&(1..=5).map(NodeId).collect::<Vec<_>>()).await;
    cluster.settle().await;
    for node in cluster.up() {
        assert_eq!(count_rows(&cluster, node, bucket), 0, "{node}");
    }
    assert!(agreed_registry(&cluster).await.entry(bucket).is_some_and(|entry| entry.dropped));
    assert_trees(&cluster);
}

/// Changed defaults apply from the next request.
#[tokio::test(start_paused = true)]
async fn unset_request_options_use_the_bucket_defaults() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 3).await;
    let client = client(&cluster, bucket);
    let stored =
        client.put(N1, "k", "v", &blind(), &BUCKET_DEFAULTS).await.expect("the owners are up");
    assert_eq!(stored.receipt.needed, 2);
    let set = Properties {
        w: Some(ConsistencyLevel::All),
        r: Some(ConsistencyLevel::Count(1)),
        value_bytes_max: Some(3),
        ..Properties::default()
    };
    let alteration = PropertyUpdate { set, ..PropertyUpdate::default() };
    change(&cluster, N2, RegistryChange::Alter(bucket, alteration))
        .await
        .expect("the bucket change is valid");
    let stored =
        client.put(N1, "k", "w", &blind(), &BUCKET_DEFAULTS).await.expect("the owners are up");
    assert_eq!((stored.receipt.needed, stored.receipt.durable_needed), (3, 3));
    let found = client.get(N1, "k", &BUCKET_DEFAULTS).await.expect("the owners are up");
    assert_eq!(found.receipt.needed, 1);
    let stored = client.put(N1, "k", "x", &blind(), &sloppy_w(1)).await.expect("the owners are up");
    assert_eq!(stored.receipt.needed, 1, "the request overrides the bucket");
    let refused =
        client.put(N1, "k", "four", &blind(), &BUCKET_DEFAULTS).await.expect_err("too long");
    assert_eq!(refused.code, ErrorCode::ValueTooLarge);
    cluster
        .put(N1, "k", "four", &blind(), &SLOPPY)
        .await
        .expect("the limit applies only to the other bucket");
}

/// The value survives a power loss, and no other node has it while its owner is down.
#[tokio::test(start_paused = true)]
async fn bucket_with_n1_stores_a_single_replica() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = create_bucket(&mut cluster, "a", 1).await;
    let client = client(&cluster, bucket);
    let owner = owners(&cluster, bucket, "k")[0];
    let via = *cluster.up().iter().find(|node| **node != owner).expect("there are others");
    let stored =
        client.put(via, "k", "v", &blind(), &BUCKET_DEFAULTS).await.expect("the owners are up");
    assert_eq!((stored.receipt.n, stored.receipt.needed), (1, 1));
    assert_eq!(holders(&cluster, bucket, "k"), BTreeSet::from([owner]));
    cluster.crash(owner);
    cluster.settle().await;
    client.get(via, "k", &DEFAULT).await.expect_err("the only owner is down");
    client.put(via, "k", "w", &blind(), &BUCKET_DEFAULTS).await.expect("a fallback is available");
    cluster.boot(owner).await;
    cluster.settle().await;
    assert_eq!(holders(&cluster, bucket, "k"), BTreeSet::from([owner]));
    let found = client.get(via, "k", &BUCKET_DEFAULTS).await.expect("it is back");
    assert_eq!(values(&found), ["v", "w"]);
}
