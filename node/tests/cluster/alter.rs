//! Changes of a bucket's N and datacenters: requests keep succeeding, no acknowledged write is
//! lost, and the rows end up on exactly the new owners.
//!
//! The simulator's integration tests rerun the public tests, each with a deliberate bug that the
//! test must detect. Anti-entropy is paused, so that only the alteration copies rows.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, Kind};
use atoll_node::{
    GC_PERIOD, HintLimits, MembershipProposeError,
    storage::{Keyspace, RowWrite, Store as _, rows},
    testing::faulty_store::MoveStep,
};
use atoll_ring::{
    Alteration, ConsistencyLevel, Epoch, MembershipCommand, NodeId, Partition, QuorumRequest,
    RebalancePlan, Rejected, Replication, RingBucket, TopologyChange,
};
use atoll_wire::{
    BucketChange, BucketId, Channel, Envelope, ErrorCode, GetRequest, ProposeRequest,
    ReadRepairMode, RegistryChange, ReplicateRequest, Reply, Request, Role, WriteEffect,
    WriteRequest,
    bucket::{BucketSpec, Properties},
};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, VisibleValue, put, user_rows, visible_value},
    cluster::{
        CLIENT, DEFAULT, RequestOptions, TestCluster, blind, datacenter, sloppy_w, values, w,
    },
};

const KEY: &str = "k";
const N1: NodeId = NodeId(1);
const RTT: Duration = Duration::from_millis(20);
const QUORUM: RequestOptions = RequestOptions { level: Some(ConsistencyLevel::Quorum), ..DEFAULT };
const ALL: RequestOptions = RequestOptions { level: Some(ConsistencyLevel::All), ..DEFAULT };

/// Long enough for two GC rounds and their sweeps, or for former owners to hand off their rows.
const BACKGROUND_TIME: Duration = Duration::from_secs(30);

/// Starts a cluster that has `replicas` replicas, and a bucket `default` with `n` of them.
pub(crate) async fn start(nodes: u32, n: u8, replicas: u8) -> TestCluster {
    let mut cluster = TestCluster::start_with_replicas(nodes, n, HintLimits::default()).await;
    if replicas != n {
        cluster.set_replicas(&replicas.to_string()).await;
    }
    cluster
}

/// Identifies a bucket that was created with the cluster's first N, in all datacenters.
fn on_ring(cluster: &TestCluster, id: BucketId) -> RingBucket {
    RingBucket { initial: Replication::everywhere(cluster.view.bucket_n()), id: Some(id.0) }
}

/// Returns an alteration of `default` and of the other buckets, without a target.
fn alteration(cluster: &TestCluster, others: &[&TestBucket]) -> Alteration {
    let others = others.iter().map(|bucket| (format!("of {}", bucket.kind), bucket.id));
    let all = std::iter::once(("default".to_owned(), cluster.bucket())).chain(others);
    let buckets = all.map(|(name, id)| (name, on_ring(cluster, id))).collect();
    Alteration { buckets, n: None, datacenters: None }
}

pub(crate) fn set_n(cluster: &TestCluster, others: &[&TestBucket], n: u8) -> TopologyChange {
    TopologyChange::Replication(Alteration { n: Some(n), ..alteration(cluster, others) })
}

/// No names stand for all datacenters.
fn pin(cluster: &TestCluster, others: &[&TestBucket], names: &[&str]) -> TopologyChange {
    let datacenters = Some(names.iter().map(|name| datacenter(name)).collect());
    TopologyChange::Replication(Alteration { datacenters, ..alteration(cluster, others) })
}

fn hold(cluster: &TestCluster, steps: &[MoveStep]) {
    cluster.up().into_iter().for_each(|node| cluster.faults(node).hold(steps.iter().copied()));
}

/// Commits an alteration, and stalls it with some partitions moving and none finished.
async fn stall(cluster: &mut TestCluster, change: TopologyChange) {
    hold(cluster, &[MoveStep::Copy]);
    cluster.propose_change(change).await;
    cluster.settle().await;
    cluster.view = cluster.log.shared_head();
    assert!(!cluster.view.moves().is_empty());
}

/// Commits an alteration, and stalls it when some partitions are finished and others are moving.
pub(crate) async fn run_partly(cluster: &mut TestCluster, change: TopologyChange) {
    cluster.propose_change(change).await;
    while cluster.log.shared_head().alteration_progress() == Some(0) {
        sleep(Duration::from_millis(1)).await;
    }
    hold(cluster, &[MoveStep::Copy]);
    cluster.settle().await;
    cluster.view = cluster.log.shared_head();
    assert!(matches!(cluster.view.alteration_progress(), Some(1..)));
    assert!(!cluster.view.moves().is_empty());
}

async fn put_strong(bucket: &TestBucket, via: NodeId, key: &str, value: &str) {
    let write = WriteRequest::new(key.to_owned().into(), QuorumRequest::default(), &put(value));
    bucket.client().call(via, Request::Write(write), 2000).await.expect("a strong write");
}

async fn assert_strong_value(bucket: &TestBucket, via: NodeId, key: &str, expected: &str) {
    let get = GetRequest {
        key: key.to_owned().into(),
        session: None,
        quorum: QuorumRequest::default(),
        repair: ReadRepairMode::Async,
        newer_than: None,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    };
    match bucket.client().call(via, Request::Get(get), 2000).await {
        Ok(Reply::Found(found)) => {
            assert_eq!(visible_value(&found), VisibleValue::values(&[expected]), "{key}");
        }
        other => panic!("unexpected reply to a strong read: {other:?}"),
    }
}

/// Writes keys to all owners in `default`, enough to reach most partitions. Each is its own value.
pub(crate) async fn fill(cluster: &TestCluster) -> Vec<String> {
    let keys: Vec<String> = (0..128).map(|number| format!("cold {number}")).collect();
    for key in &keys {
        cluster.put(N1, key, key, &blind(), &ALL).await.expect("the owners are up");
    }
    keys
}

fn partition(cluster: &TestCluster, key: &str) -> Partition {
    rows::partition_of_data(&cluster.row(key)).expect("a data row")
}

fn holders(cluster: &TestCluster, row: &Bytes) -> BTreeSet<NodeId> {
    let has_row = |node: &NodeId| {
        cluster.store(*node).get(Keyspace::Data, row).expect("the store is intact").is_some()
    };
    cluster.up().into_iter().filter(has_row).collect()
}

fn first_owners(cluster: &TestCluster, key: &str, n: usize) -> BTreeSet<NodeId> {
    cluster.owners(key).into_iter().take(n).collect()
}

/// Asserts that each key is on exactly its first `n` owners once the cleanup has run.
pub(crate) async fn assert_copies(cluster: &TestCluster, keys: &[String], n: usize) {
    sleep(BACKGROUND_TIME).await;
    for key in keys {
        assert_eq!(holders(cluster, &cluster.row(key)), first_owners(cluster, key, n), "{key}");
    }
    assert_readable(cluster, keys).await;
}

async fn assert_readable(cluster: &TestCluster, keys: &[String]) {
    for (key, via) in keys.iter().zip(cluster.up().into_iter().cycle()) {
        let found = cluster.get(via, key, &QUORUM).await.expect("the owners are up");
        assert_eq!(values(&found), [key.as_str()]);
    }
}

async fn send(
    cluster: &TestCluster,
    (from, role): (NodeId, Role),
    to: NodeId,
    epoch: Epoch,
    request: Request,
) -> Reply {
    let envelope = Envelope {
        epoch,
        remaining_ms: 5000,
        operation: u128::from(role != Role::Node),
        bucket: cluster.bucket(),
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    let channel = if role == Role::Node { Channel::Bulk } else { Channel::Control };
    cluster.network.port(from).call(to, channel, envelope, request).await.expect("it is up").1
}

/// Sends a state of [`KEY`] to one node, as a coordinator with a view of this epoch would.
async fn replicate(cluster: &TestCluster, to: NodeId, epoch: Epoch, state: &CrdtState) -> Reply {
    let request = Request::Replicate(ReplicateRequest::durable(KEY.into(), state.encode().into()));
    send(cluster, (to, Role::Node), to, epoch, request).await
}

fn new_value(value: &'static str) -> CrdtState {
    CrdtState::put(&CausalContext::new(), DotEvent::single(Actor::new(77, 0), 1), value.into())
}

/// Stores `v` on exactly these nodes and leaves no hint, as if they alone had acknowledged it.
async fn store_on(cluster: &TestCluster, nodes: &[NodeId]) {
    for node in nodes {
        let reply = replicate(cluster, *node, cluster.view.epoch(), &new_value("v")).await;
        assert!(matches!(reply, Reply::Replicated(_)), "{reply:?}");
    }
}

async fn change_bucket(cluster: &TestCluster, change: RegistryChange) -> BucketId {
    let change = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    match cluster.client().call(N1, Request::BucketChange(change), 1000).await {
        Ok(Reply::BucketChanged(changed)) => changed.bucket,
        other => panic!("unexpected reply to a bucket change: {other:?}"),
    }
}

fn spec(name: &str, n: u8, properties: Properties) -> BucketSpec {
    let (kind, datacenters, layout) = (Kind::Register, Vec::new(), Default::default());
    BucketSpec { name: name.into(), kind, n: Some(n), datacenters, layout, properties }
}

async fn restart(cluster: &mut TestCluster, gc_period: Option<Duration>) {
    let all = cluster.up();
    cluster.gc_period = gc_period;
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.log.set_leader(Some(all[0]));
    cluster.settle().await;
}

/// Runs `changes` while clients overwrite keys of `default` and of a strong bucket through every
/// node. The clients keep their first view and never retry. Each read must return the last write.
async fn under_load(
    cluster: &mut TestCluster,
    strong: &TestBucket,
    changes: impl AsyncFnOnce(&mut TestCluster),
) {
    let (client, nodes, is_done) = (cluster.client(), cluster.up(), Cell::new(false));
    let epoch = cluster.view.epoch();
    let write_and_read = async |number: usize| {
        let key = format!("hot {number}");
        let mut context = client.get(N1, &key, &QUORUM).await.expect("a read").context;
        for round in (number..).take_while(|_| !is_done.get()) {
            let (value, via) = (round.to_string(), |step| nodes[(round + step) % nodes.len()]);
            client.put(via(0), &key, &value, &context, &QUORUM).await.expect("a write");
            // A strong write without a context is rejected if the key has changed too often.
            let strong_key = format!("{key} {epoch} {}", round / 32);
            put_strong(strong, via(1), &strong_key, &value).await;
            let found = client.get(via(2), &key, &QUORUM).await.expect("a read");
            assert_eq!(values(&found), [value.as_str()], "{key}");
            context = found.context;
            assert_strong_value(strong, via(3), &strong_key, &value).await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let change = async {
        changes(cluster).await;
        is_done.set(true);
    };
    tokio::join!(join_all((0..12).map(write_and_read)), change);
}

/// No request fails, and the rows end up on exactly the new owners.
#[tokio::test(start_paused = true)]
async fn n_goes_through_1_3_5_3_without_a_failed_request() {
    let mut cluster = start(5, 1, 1).await;
    let (strong, keys) = (TestBucket::create(&cluster, Kind::Strong).await, fill(&cluster).await);
    cluster.set_replicas("5").await;
    put_strong(&strong, N1, KEY, "v").await;
    for n in [3, 5, 3] {
        let change = set_n(&cluster, &[&strong], n);
        under_load(&mut cluster, &strong, async |cluster| cluster.apply_change(change).await).await;
        assert_copies(&cluster, &keys, n.into()).await;
        assert_eq!(holders(&cluster, &strong.row(KEY)).len(), usize::from(n));
        assert_strong_value(&strong, N1, KEY, "v").await;
    }
}

/// No request fails, and the rows end up on exactly the new owners.
#[tokio::test(start_paused = true)]
async fn pin_goes_through_eu_all_us_without_a_failed_request() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    let (strong, keys) = (TestBucket::create(&cluster, Kind::Strong).await, fill(&cluster).await);
    put_strong(&strong, N1, KEY, "v").await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    let steps = [(&["eu"][..], eu.clone()), (&[], cluster.up()), (&["us"], us)];
    for (names, expected) in steps {
        let change = pin(&cluster, &[&strong], names);
        under_load(&mut cluster, &strong, async |cluster| cluster.apply_change(change).await).await;
        sleep(BACKGROUND_TIME).await;
        for row in keys.iter().map(|key| cluster.row(key)).chain([strong.row(KEY)]) {
            assert_eq!(Vec::from_iter(holders(&cluster, &row)), expected, "{names:?}");
        }
        assert_readable(&cluster, &keys).await;
    }
    for node in eu {
        for space in [Keyspace::Data, Keyspace::Digests, Keyspace::Hints] {
            assert_eq!(user_rows(&cluster, node, space), 0, "{space:?} of {node}");
        }
    }
}

#[tokio::test(start_paused = true)]
pub async fn former_datacenter_keeps_no_row() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    cluster.put(N1, KEY, "v", &blind(), &ALL).await.expect("the owners are up");
    cluster.apply_change(pin(&cluster, &[], &["us"])).await;
    sleep(BACKGROUND_TIME).await;
    assert_eq!(Vec::from_iter(holders(&cluster, &cluster.row(KEY))), cluster.nodes_in("us"));
}

/// No acknowledged write is lost.
///
/// Two of three owners have the write. Without a copy, a majority of five could miss it.
#[tokio::test(start_paused = true)]
pub async fn new_owners_receive_a_write_that_the_first_owner_missed() {
    let mut cluster = start(5, 3, 5).await;
    store_on(&cluster, &cluster.owners(KEY)[1..3]).await;
    cluster.apply_change(set_n(&cluster, &[], 5)).await;
    assert_eq!(holders(&cluster, &cluster.row(KEY)).len(), 5);
}

/// No acknowledged write is lost.
///
/// The former owners do not hand off their rows, so that only the copy can deliver the write.
#[tokio::test(start_paused = true)]
pub async fn remaining_owner_receives_a_write_that_it_missed() {
    let mut cluster = TestCluster::start(3).await;
    store_on(&cluster, &cluster.owners(KEY)[1..]).await;
    hold(&cluster, &[MoveStep::Clean]);
    cluster.apply_change(set_n(&cluster, &[], 1)).await;
    assert_eq!(values(&cluster.get(N1, KEY, &QUORUM).await.expect("the owner is up")), ["v"]);
}

#[tokio::test(start_paused = true)]
async fn remaining_owner_receives_a_strong_value_that_was_chosen_without_it() {
    let mut cluster = TestCluster::start(3).await;
    let strong = TestBucket::create(&cluster, Kind::Strong).await;
    let owners = strong.owners(KEY);
    cluster.block_polls();
    put_strong(&strong, owners[1], KEY, "old").await;
    cluster.isolate(owners[0]);
    cluster.settle().await;
    put_strong(&strong, owners[1], KEY, "new").await;
    cluster.settle().await;
    cluster.heal();
    hold(&cluster, &[MoveStep::Clean]);
    cluster.apply_change(set_n(&cluster, &[&strong], 1)).await;
    assert_strong_value(&strong, owners[0], KEY, "new").await;
}

/// While N goes from 5 to 3, `quorum` means three of the five and two of the three.
#[tokio::test(start_paused = true)]
pub async fn level_is_evaluated_for_the_old_and_for_the_new_owners() {
    let mut cluster = start(5, 5, 5).await;
    let change = set_n(&cluster, &[], 3);
    stall(&mut cluster, change).await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| cluster.view.is_altering(partition(&cluster, key))).expect("a key");
    let owners = cluster.owners(&key);
    let write = async |options| cluster.put(owners[0], &key, "v", &blind(), &options).await;
    assert_eq!(write(w(4)).await.map(drop).map_err(|it| it.code), Err(ErrorCode::BadQuorum));
    for (reachable, succeeds) in [(&[0, 1][..], false), (&[0, 3, 4], false), (&[0, 1, 4], true)] {
        cluster.heal();
        cluster.split(&reachable.iter().map(|index| owners[*index]).collect::<Vec<_>>());
        cluster.settle().await;
        assert_eq!(write(QUORUM).await.is_ok(), succeeds, "with owners {reachable:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn local_level_is_refused_in_a_datacenter_that_the_bucket_is_leaving() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    let change = pin(&cluster, &[], &["us"]);
    stall(&mut cluster, change).await;
    for key in (0..32).map(|number| format!("k{number}")) {
        for (name, expected) in [("eu", Err(ErrorCode::BadDatacenter)), ("us", Ok(()))] {
            let options = crate::cluster::at(ConsistencyLevel::LocalQuorum, name);
            let written = cluster.put(NodeId(4), &key, "v", &blind(), &options).await;
            assert_eq!(written.map(drop).map_err(|failure| failure.code), expected, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
pub async fn write_planned_before_the_alteration_is_fenced() {
    let mut cluster = start(3, 1, 3).await;
    let (before, owner) = (cluster.view.epoch(), cluster.owners(KEY)[0]);
    cluster.apply_change(set_n(&cluster, &[], 3)).await;
    let Reply::Failed(refusal) = replicate(&cluster, owner, before, &new_value("v")).await else {
        panic!("the only former owner acknowledged the write");
    };
    assert_eq!((refusal.code, cluster.state(owner, KEY)), (ErrorCode::StaleView, None));
}

#[tokio::test(start_paused = true)]
async fn only_one_of_two_concurrent_alterations_is_committed() {
    let mut cluster = start(3, 1, 3).await;
    let keys = fill(&cluster).await;
    let plan = |n| RebalancePlan::new(&cluster.log.head(), &set_n(&cluster, &[], n));
    let [first, second] = [2, 3].map(|n| plan(n).expect("a valid alteration").command());

    cluster.log.set_majority(false);
    let frozen = cluster.propose(first.clone()).await;
    assert!(matches!(frozen, Err(MembershipProposeError::Frozen(_))), "{frozen:?}");
    cluster.log.set_majority(true);
    cluster.propose(first).await.expect("the log has a majority");
    cluster.wait_for_moves().await;
    let late = cluster.propose(second).await;
    let is_outdated =
        matches!(late, Err(MembershipProposeError::Rejected(Rejected::OtherEpoch { .. })));
    assert!(is_outdated, "{late:?}");
    assert_copies(&cluster, &keys, 2).await;
}

#[tokio::test(start_paused = true)]
async fn ring_is_busy_during_an_alteration_until_a_node_is_declared_dead() {
    let mut cluster = start(4, 2, 3).await;
    let (keys, change, node) = (fill(&cluster).await, set_n(&cluster, &[], 3), NodeId(4));
    run_partly(&mut cluster, change).await;
    for other in [TopologyChange::Leave { node }, set_n(&cluster, &[], 1)] {
        let refusal = RebalancePlan::new(&cluster.view, &other).map(drop);
        assert!(matches!(refusal, Err(Rejected::Busy { .. })), "{other}: {refusal:?}");
    }
    let finished = cluster.view.alteration_progress();
    cluster.crash(node);
    cluster.propose_change(TopologyChange::RemoveDead { node }).await;
    hold(&cluster, &[]);
    cluster.wait_for_moves().await;
    assert_eq!(cluster.view.alteration_progress(), finished, "the alteration was cancelled");
    assert_readable(&cluster, &keys).await;
    cluster.apply_change(TopologyChange::ResumeAlteration { reverse: false }).await;
    assert_copies(&cluster, &keys, 3).await;
}

#[tokio::test(start_paused = true)]
async fn loss_of_the_target_datacenter_keeps_the_partitions_that_had_not_left_the_other() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=4", "3", RTT).await;
    let (strong, keys) = (TestBucket::create(&cluster, Kind::Strong).await, fill(&cluster).await);
    for key in &keys {
        put_strong(&strong, N1, key, key).await;
    }
    // Only the partitions that the stopped node does not own can finish.
    let us = cluster.nodes_in("us");
    cluster.crash(us[0]);
    sleep(BACKGROUND_TIME).await;
    cluster.propose_change(pin(&cluster, &[&strong], &["us"])).await;
    sleep(BACKGROUND_TIME).await;
    let (stalled, bucket) = (cluster.log.shared_head(), on_ring(&cluster, strong.id));
    let (lost, kept): (Vec<_>, Vec<_>) = keys.iter().partition(|key| {
        let partition = rows::partition_of_data(&strong.row(key)).expect("a data row");
        stalled.replication_in(partition, bucket).from.is_pinned()
    });
    assert!(!lost.is_empty() && !kept.is_empty());

    cluster.crash_all(&us[1..]);
    let datacenter = datacenter("us");
    cluster.propose_change(TopologyChange::RemoveDeadDatacenter { datacenter }).await;
    sleep(BACKGROUND_TIME).await;
    for key in &lost {
        strong.get(N1, key, None, &crate::cluster::DEFAULT).await.expect_err("the key is lost");
    }
    cluster.accept_all_losses().await;
    cluster.wait_for_moves().await;
    sleep(BACKGROUND_TIME).await;
    for key in kept {
        assert_strong_value(&strong, N1, key, key).await;
    }
    for key in lost {
        put_strong(&strong, N1, key, "new").await;
        assert_strong_value(&strong, N1, key, "new").await;
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_alteration_keeps_its_partitions_until_it_is_resumed_or_reversed() {
    for (reverse, final_n) in [(false, 3), (true, 1)] {
        let mut cluster = start(4, 1, 3).await;
        let (keys, change) = (fill(&cluster).await, set_n(&cluster, &[], 3));
        run_partly(&mut cluster, change).await;
        let (bucket, stalled) = (on_ring(&cluster, cluster.bucket()), cluster.view.clone());
        let (finished, others): (Vec<_>, Vec<_>) = keys
            .iter()
            .cloned()
            .partition(|key| stalled.replication_in(partition(&cluster, key), bucket).from.n == 3);
        assert!(!finished.is_empty() && !others.is_empty());

        cluster.propose(MembershipCommand::Cancel).await.expect("moves are running");
        hold(&cluster, &[]);
        cluster.apply_change(TopologyChange::Leave { node: NodeId(4) }).await;
        cluster.crash(NodeId(4));
        assert_copies(&cluster, &finished, 3).await;
        assert_copies(&cluster, &others, 1).await;
        let another = RebalancePlan::new(&cluster.view, &set_n(&cluster, &[], 2)).map(drop);
        assert!(another.is_err_and(|reason| reason.to_string().contains("atoll ring resume")));

        cluster.apply_change(TopologyChange::ResumeAlteration { reverse }).await;
        assert_eq!(cluster.view.alteration_progress(), None);
        assert_copies(&cluster, &keys, final_n).await;
    }
}

#[tokio::test(start_paused = true)]
async fn alteration_resumes_after_all_nodes_crash() {
    let mut cluster = start(3, 1, 3).await;
    let (keys, change) = (fill(&cluster).await, set_n(&cluster, &[], 3));
    run_partly(&mut cluster, change).await;
    restart(&mut cluster, None).await;
    cluster.wait_for_moves().await;
    assert_copies(&cluster, &keys, 3).await;
}

#[tokio::test(start_paused = true)]
async fn alteration_finishes_after_its_bucket_is_dropped() {
    let mut cluster = start(3, 1, 1).await;
    let bucket = TestBucket::create(&cluster, Kind::Lww).await;
    cluster.set_replicas("3").await;
    for number in 0..64 {
        bucket.apply(N1, &format!("k{number}"), &put("v")).await;
    }
    let change = set_n(&cluster, &[&bucket], 3);
    run_partly(&mut cluster, change).await;
    change_bucket(&cluster, RegistryChange::Drop(bucket.id)).await;
    hold(&cluster, &[]);
    cluster.wait_for_moves().await;
    sleep(BACKGROUND_TIME).await;
    assert_eq!(cluster.view.replication(on_ring(&cluster, bucket.id)).from.n, 3);
    for node in cluster.up() {
        assert_eq!(user_rows(&cluster, node, Keyspace::Data), 0, "{node}");
    }
}

/// The plans bypass the checks of the client, as those of an outdated or faulty client would.
#[tokio::test(start_paused = true)]
async fn leader_refuses_invalid_alterations() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    cluster.apply_change(pin(&cluster, &[], &["eu"])).await;
    let properties = Properties { w: Some(ConsistencyLevel::Count(3)), ..Properties::default() };
    let id = change_bucket(&cluster, RegistryChange::Create(spec("w3", 3, properties))).await;
    let lower = |name: &str| {
        let buckets = vec![(name.to_owned(), on_ring(&cluster, id))];
        TopologyChange::Replication(Alteration { buckets, n: Some(1), datacenters: None })
    };
    let both_steps = "run `atoll bucket alter default --datacenters eu,us --wait`, then `atoll \
                      bucket alter default --datacenters us`";
    let (base, leader) = (cluster.view.epoch(), cluster.log.leader().expect("a leader"));
    for (change, expected) in [
        (set_n(&cluster, &[], 4), "choose --n from 1 to 3"),
        (set_n(&cluster, &[], 0), "choose --n from 1 to 3"),
        (set_n(&cluster, &[], 3), "already have this N"),
        (pin(&cluster, &[], &["ap"]), "choose from eu, us"),
        (pin(&cluster, &[], &["us"]), both_steps),
        (lower("w3"), "stored levels of `w3`"),
        (lower("missing"), "no bucket `missing`"),
        (lower("default"), "is now another bucket"),
        (TopologyChange::ResumeAlteration { reverse: true }, "no cancelled alteration"),
    ] {
        let command = MembershipCommand::Change { base, change, moves: Default::default() };
        let command = postcard::to_vec(&command).expect("plain data").into();
        let request = Request::Propose(ProposeRequest { command });
        let reply = send(&cluster, (CLIENT, Role::Operator), leader, base, request).await;
        let Reply::Failed(refusal) = reply else { panic!("{expected}: {reply:?}") };
        assert!(refusal.to_string().contains(expected), "{expected}: {refusal}");
        assert_eq!((refusal.code, refusal.effect), (ErrorCode::BadBucket, WriteEffect::NotApplied));
    }
    assert_eq!(cluster.log.head().epoch(), base);
}

/// Regression test: the change was invalid in the leader's outdated view, so the leader skipped the
/// check of the buckets, and the log then applied the change to the newer view.
#[tokio::test(start_paused = true)]
async fn leader_with_an_outdated_view_does_not_remove_the_only_datacenter_of_a_bucket() {
    let mut cluster = TestCluster::start_datacenters("eu=4,us=3", "3", RTT).await;
    let pinned =
        BucketSpec { datacenters: vec![datacenter("eu")], ..spec("eu", 3, Properties::default()) };
    change_bucket(&cluster, RegistryChange::Create(pinned)).await;
    stall(&mut cluster, TopologyChange::Leave { node: NodeId(4) }).await;
    let outdated = NodeId(7);
    cluster.isolate(outdated);
    cluster.propose(MembershipCommand::Cancel).await.expect("moves are in progress");
    cluster.log.set_leader(Some(outdated));

    let (head, replicas) = (cluster.log.head(), "eu=0".parse().expect("valid counts"));
    let plan = RebalancePlan::new(&head, &TopologyChange::Replicas { replicas }).expect("valid");
    let command = postcard::to_vec(&plan.command()).expect("plain data").into();
    let request = Request::Propose(ProposeRequest { command });
    let reply = send(&cluster, (CLIENT, Role::Operator), outdated, Epoch(0), request).await;
    assert!(
        matches!(&reply, Reply::Failed(it) if it.effect == WriteEffect::NotApplied),
        "{reply:?}"
    );
    assert_eq!(cluster.log.head().target_datacenters(), head.target_datacenters());
}

/// The Merkle trees of a partition group its buckets by N, so an altered bucket changes trees.
#[tokio::test(start_paused = true)]
pub async fn merkle_trees_match_the_rows_after_an_alteration() {
    let mut cluster = start(3, 1, 3).await;
    fill(&cluster).await;
    for n in [3, 1] {
        cluster.apply_change(set_n(&cluster, &[], n)).await;
        for _ in ["before a restart", "after it"] {
            for node in cluster.up() {
                assert_eq!(cluster.node(node).find_wrong_tree().expect("it is intact"), None);
            }
            restart(&mut cluster, None).await;
        }
    }
}

/// A wiped node has compared with n1 before the alteration, and compares with n3 afterwards.
#[tokio::test(start_paused = true)]
pub async fn recovery_from_data_loss_restarts_when_a_bucket_is_added_to_a_partition() {
    let mut cluster = start(3, 2, 3).await;
    let (wiped, n3, recovery_time) = (NodeId(2), NodeId(3), Duration::from_secs(120));
    let cut = |cluster: &TestCluster, other| {
        cluster.heal();
        cluster.network.cut(wiped, other);
        cluster.network.cut(other, wiped);
    };
    cluster.wipe(wiped);
    cluster.boot(wiped).await;
    cut(&cluster, n3);
    cluster.enable_anti_entropy();
    sleep(recovery_time).await;
    assert!(cluster.repair_status(wiped).await.iter().all(|it| it.unverified));

    cluster.node(wiped).pause_anti_entropy(true);
    let change = set_n(&cluster, &[], 3);
    stall(&mut cluster, change).await;
    let moving: Vec<u16> = cluster.node(wiped).view().moves().keys().map(|it| it.0).collect();
    assert!(!moving.is_empty());

    cut(&cluster, N1);
    cluster.node(wiped).pause_anti_entropy(false);
    sleep(recovery_time).await;
    let unverified = cluster.repair_status(wiped).await.into_iter().filter(|it| it.unverified);
    assert_eq!(unverified.map(|it| it.partition).collect::<Vec<_>>(), moving);
}

/// Deleted values are not resurrected.
///
/// Without GC after the alteration, only an inherited watermark can reject the old state. New
/// owners adopt a watermark only if GC is enabled.
#[tokio::test(start_paused = true)]
pub async fn collected_key_stays_deleted_after_an_alteration() {
    for (from, to, gc_period) in [(3, 2, None), (1, 3, Some(Duration::from_secs(86_400)))] {
        let mut cluster = start(3, from, 3).await;
        let owners = cluster.owners(KEY);
        restart(&mut cluster, Some(GC_PERIOD)).await;
        let stored = cluster.put(owners[0], KEY, "old", &blind(), &ALL).await.expect("they are up");
        let old = cluster.state(owners[0], KEY).expect("it was written");
        cluster.delete(owners[0], KEY, &stored.context, &ALL).await.expect("they are up");
        sleep(BACKGROUND_TIME).await;
        assert_eq!(holders(&cluster, &cluster.row(KEY)), BTreeSet::new());

        restart(&mut cluster, gc_period).await;
        cluster.apply_change(set_n(&cluster, &[], to)).await;
        restart(&mut cluster, None).await;
        for owner in owners {
            replicate(&cluster, owner, cluster.view.epoch(), &old).await;
        }
        assert_eq!(holders(&cluster, &cluster.row(KEY)), BTreeSet::new(), "N = {to}");
    }
}

/// The watermark of the buckets with N = 3 covers the dot of a value that one node stores.
#[tokio::test(start_paused = true)]
pub async fn watermark_of_other_buckets_does_not_erase_a_live_value() {
    let mut cluster = start(3, 1, 3).await;
    restart(&mut cluster, Some(GC_PERIOD)).await;
    let creation = RegistryChange::Create(spec("other", 3, Properties::default()));
    let (id, owner) = (change_bucket(&cluster, creation).await, cluster.owners(KEY)[0]);
    let (other, partition) = (cluster.client_of(id), partition(&cluster, KEY));
    let mut keys = (0..).map(|number| format!("k{number}"));
    let is_beside = |key: &String| cluster.view.partition(id.token(key.as_bytes())) == partition;
    let beside = keys.find(is_beside).expect("a key");
    cluster.put(owner, KEY, "v", &blind(), &ALL).await.expect("the owner is up");
    let later = other.put(owner, &beside, "w", &blind(), &ALL).await.expect("the owners are up");
    other.delete(owner, &beside, &later.context, &ALL).await.expect("the owners are up");
    sleep(BACKGROUND_TIME).await;
    assert_eq!(holders(&cluster, &rows::data(partition, id, beside.as_bytes())), BTreeSet::new());

    cluster.apply_change(set_n(&cluster, &[], 3)).await;
    cluster.assert_converged(KEY, &["v"]).await;
}

/// No acknowledged write is lost.
///
/// A node in `eu` holds the only copy of a write, as a hint, when the bucket leaves `eu`. The node
/// is then absent while `us` collects a tombstone that contains a later dot of it.
#[tokio::test(start_paused = true)]
pub async fn hint_in_a_former_datacenter_survives_gc() {
    let mut cluster = TestCluster::start_datacenters("eu=4,us=3", "3", RTT).await;
    let mut keys = (0..).map(|number| format!("k{number}"));
    let key = keys.find(|key| cluster.non_owner(key) != N1).expect("a key");
    let (fallback, other) = (cluster.non_owner(&key), &cluster.keys_in_same_partition(&key, 2)[1]);
    let alone = RequestOptions { datacenter: Some(datacenter("eu")), ..sloppy_w(1) };
    cluster.isolate(fallback);
    sleep(BACKGROUND_TIME).await;
    cluster.put(fallback, &key, "v", &blind(), &alone).await.expect("it coordinates");
    let later = cluster.put(fallback, other, "w", &blind(), &alone).await.expect("it coordinates");
    cluster.delete(N1, other, &later.context, &ALL).await.expect("the owners are up");
    // The hints are set aside until the alteration has finished, as if their delivery were slow.
    cluster.crash(fallback);
    let mut hints = cluster.backup(fallback);
    hints.retain(|write| write.space == Keyspace::Hints);
    let write = |cluster: &TestCluster, rows: &[RowWrite]| {
        let store = cluster.store(fallback);
        store.apply(rows).and_then(|()| store.sync()).expect("the store is intact");
    };
    let removals = hints.iter().map(|hint| RowWrite { value: None, ..hint.clone() });
    write(&cluster, &removals.collect::<Vec<_>>());
    cluster.heal();
    cluster.boot(fallback).await;
    cluster.apply_change(pin(&cluster, &[], &["us"])).await;
    assert_eq!(holders(&cluster, &cluster.row(&key)), BTreeSet::new(), "it is only in hints");

    cluster.crash(fallback);
    write(&cluster, &hints);
    restart(&mut cluster, Some(GC_PERIOD)).await;
    sleep(4 * BACKGROUND_TIME).await;
    cluster.boot(fallback).await;
    sleep(2 * BACKGROUND_TIME).await;
    assert_eq!(values(&cluster.get(N1, &key, &ALL).await.expect("the owners are up")), ["v"]);
    assert_eq!(holders(&cluster, &cluster.row(other)), BTreeSet::new());
}

/// No acknowledged write is lost.
///
/// The record's digest is intact, so the comparison of the trees does not reveal the damage.
#[tokio::test(start_paused = true)]
pub async fn remaining_owner_repairs_its_corrupt_record() {
    let mut cluster = start(3, 3, 3).await;
    cluster.put(N1, KEY, KEY, &blind(), &ALL).await.expect("the owners are up");
    let remaining = cluster.owners(KEY)[0];
    assert!(cluster.store(remaining).damage(Keyspace::Data, &cluster.row(KEY)));
    cluster.apply_change(set_n(&cluster, &[], 1)).await;
    assert_copies(&cluster, &[KEY.to_owned()], 1).await;
}
