//! Changes of buckets during faults, and clients whose definitions are out of date.
//!
//! A scenario that is passed to [`check`] returns true if its clients received correct results. It
//! must do so for the unmodified node, and must not with the mutation.

use std::time::Duration;

use atoll_client::{
    BucketChangeReply, ChangeCondition, Client, ConsistencyLevel, ErrorCode, Kind, Options,
    RequestError, Ttl, WriteEffect,
};
use atoll_client_tests::connect;
use atoll_node::mutation::Mutation;
use atoll_node_tests::{lossy::drop_requests, mutations::check};
use atoll_ring::NodeId;
use atoll_wire::{
    BucketId, RegistryChange, RepairRun, Request,
    bucket::{BucketProperty, BucketSpec, Properties, PropertyUpdate},
};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::TestCluster;

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const MINORITY: [NodeId; 2] = [NodeId(4), NodeId(5)];

const NAME: &str = "carts";
const HOUR_MS: u64 = 3_600_000;

/// Starts a cluster, and creates a bucket of the kind `lww` with these properties.
async fn start(nodes: u32, properties: Properties) -> (TestCluster, Client, BucketId) {
    let cluster = TestCluster::start(nodes).await;
    let client = connect(&cluster, 1).await;
    let spec = BucketSpec { properties, ..spec(Kind::Lww) };
    let created = client.create_bucket(spec, &Options::default()).await.expect("all are up");
    (cluster, client, created.bucket)
}

fn spec(kind: Kind) -> BucketSpec {
    let (datacenters, layout, properties) = Default::default();
    BucketSpec { name: NAME.into(), kind, n: None, datacenters, layout, properties }
}

fn in_bucket() -> Options {
    Options { bucket: Some(NAME.into()), ..Options::default() }
}

fn via(node: NodeId) -> Options {
    Options { via: Some(node), ..in_bucket() }
}

fn with_w(level: ConsistencyLevel) -> Options {
    let mut options = in_bucket();
    options.quorum.w = Some(level);
    options
}

fn with_ttl() -> Properties {
    Properties { ttl_ms: Some(HOUR_MS), ..Properties::default() }
}

fn set(set: Properties) -> PropertyUpdate {
    PropertyUpdate { set, ..PropertyUpdate::default() }
}

fn unset_ttl() -> PropertyUpdate {
    PropertyUpdate { unset: vec![BucketProperty::Ttl], ..PropertyUpdate::default() }
}

fn code(result: &Result<BucketChangeReply, RequestError>) -> Option<ErrorCode> {
    result.as_ref().err().and_then(RequestError::code)
}

async fn properties(client: &Client, node: NodeId) -> Properties {
    let registry = client.buckets_of(node, Duration::from_secs(1)).await.expect("it is up");
    registry.resolve(NAME).expect("the bucket exists").1.definition.properties
}

/// Returns true if the key has a value that never expires.
async fn is_permanent(client: &Client, key: &str) -> bool {
    let read = client.get(key, &via(N1)).await.expect("n1 has a quorum");
    !read.values.is_empty() && read.values.iter().all(|value| value.expires_ms.is_none())
}

/// Delays the messages between the nodes, so that changes on different nodes overlap.
fn delay_links(cluster: &TestCluster) {
    for from in cluster.up() {
        for to in cluster.up() {
            cluster.network.set_delay(from, to, Duration::from_millis(10));
        }
    }
}

async fn recreate(client: &Client, spec: BucketSpec) {
    let (old, _) = client.bucket_named(NAME).await.expect("the bucket exists");
    client.drop_bucket(old, &Options::default()).await.expect("all are up");
    client.create_bucket(spec, &Options::default()).await.expect("all are up");
}

#[test]
fn acknowledged_alteration_is_not_undone_by_the_other_side_of_a_partition() {
    check(Mutation::UnorderedBucketChanges, async || {
        let (cluster, client, id) = start(3, with_ttl()).await;
        cluster.isolate(N3);
        cluster.settle().await;
        client.alter_bucket(id, unset_ttl(), &via(N1)).await.expect("only one member is missing");
        let timeout = Properties { timeout_ms: Some(7000), ..Properties::default() };
        let refused = client.alter_bucket(id, set(timeout), &via(N3)).await;
        cluster.heal();
        cluster.settle().await;
        properties(&client, N1).await.ttl_ms.is_none()
            && code(&refused) == Some(ErrorCode::BucketsFrozen)
    });
}

#[test]
fn concurrent_alterations_all_take_effect() {
    check(Mutation::UnorderedBucketChanges, async || {
        let (cluster, client, id) = start(3, with_ttl()).await;
        let timeout = Properties { timeout_ms: Some(7000), ..Properties::default() };
        delay_links(&cluster);
        let limit = Properties { value_bytes_max: Some(99), ..Properties::default() };
        let alter = async |(update, node)| client.alter_bucket(id, update, &via(node)).await;
        let updates = [(unset_ttl(), N1), (set(timeout), N2), (set(limit), N3)];
        assert!(join_all(updates.map(alter)).await.iter().all(Result::is_ok));
        cluster.settle().await;
        properties(&client, N2).await == Properties { timeout_ms: Some(7000), ..limit }
    });
}

#[test]
fn only_one_of_concurrent_creations_of_a_name_succeeds() {
    check(Mutation::UnorderedBucketChanges, async || {
        let cluster = TestCluster::start(3).await;
        let client = connect(&cluster, 1).await;
        delay_links(&cluster);
        let create = async |(kind, node)| client.create_bucket(spec(kind), &via(node)).await;
        let creations = [(Kind::Lww, N1), (Kind::Counter, N2), (Kind::Strong, N3)];
        let mut codes = Vec::from_iter(join_all(creations.map(create)).await.iter().map(code));
        codes.sort();
        codes == [None, Some(ErrorCode::BucketExists), Some(ErrorCode::BucketExists)]
    });
}

/// The register also forgets its oldest operations, which must not stop later ones.
#[tokio::test(start_paused = true)]
async fn changes_of_buckets_use_up_no_revisions() {
    let cluster = TestCluster::start(3).await;
    let client = connect(&cluster, 1).await;
    let id = client.create_bucket(spec(Kind::Strong), &via(N1)).await.expect("all are up").bucket;
    for (timeout_ms, node) in (1000..1100).zip(cluster.up().into_iter().cycle()) {
        let timeout = Properties { timeout_ms: Some(timeout_ms), ..Properties::default() };
        client.alter_bucket(id, set(timeout), &via(node)).await.expect("all are up");
    }
    let stored = client.put("k", "v", None, &in_bucket()).await.expect("all are up");
    // The client's first context has the step 1.
    assert_eq!(stored.receipt.consensus.expect("the bucket is strong").revision, 2);
}

#[tokio::test(start_paused = true)]
async fn next_change_includes_one_that_was_agreed_but_not_spread() {
    let (mut cluster, client, id) = start(3, with_ttl()).await;
    let is_push = |request: &Request| matches!(request, Request::BucketChange(it) if it.change == RegistryChange::Join);
    drop_requests(&cluster, &[N2, N3], is_push);
    drop_requests(&cluster, &[N1], |request| matches!(request, Request::Buckets(_)));
    let unspread = client.alter_bucket(id, unset_ttl(), &via(N1)).await;
    assert_eq!(code(&unspread), Some(ErrorCode::ChangeIncomplete), "{unspread:?}");
    cluster.crash(N1);
    drop_requests(&cluster, &[N2, N3], |_| false);
    cluster.settle().await;
    assert_eq!(properties(&client, N2).await, with_ttl());

    let timeout = Properties { timeout_ms: Some(7000), ..Properties::default() };
    client.alter_bucket(id, set(timeout), &via(N2)).await.expect("a majority is up");
    assert_eq!(properties(&client, N3).await, timeout);
}

#[test]
fn name_is_not_reused_while_a_minority_can_write_to_the_dropped_bucket() {
    check(Mutation::EveryChangeIsComplete, async || {
        let (cluster, client, id) = start(5, Properties::default()).await;
        cluster.split(&MINORITY);
        cluster.settle().await;
        let dropped = client.drop_bucket(id, &via(N1)).await;
        let created = client.create_bucket(spec(Kind::Lww), &via(N1)).await;
        let effects = [&dropped, &created].map(|it| it.as_ref().err().map(RequestError::effect));
        cluster.heal();
        cluster.settle().await;
        client.drop_bucket(id, &via(N1)).await.expect("all members have the drop");
        client.create_bucket(spec(Kind::Lww), &via(N1)).await.expect("the drop is complete");
        [code(&dropped), code(&created)] == [Some(ErrorCode::ChangeIncomplete); 2]
            && effects == [Some(WriteEffect::Applied(3)), Some(WriteEffect::NotApplied)]
    });
}

#[test]
fn bucket_with_a_default_w_of_one_needs_every_member() {
    check(Mutation::EveryChangeIsComplete, async || {
        let w = |count| Properties { w: Some(ConsistencyLevel::Count(count)), ..with_ttl() };
        let (cluster, client, id) = start(3, w(1)).await;
        cluster.isolate(N3);
        cluster.settle().await;
        let mut codes = Vec::new();
        for update in [set(w(2)), unset_ttl(), unset_ttl()] {
            codes.push(code(&client.alter_bucket(id, update, &via(N1)).await));
        }
        codes.push(code(&client.drop_bucket(id, &via(N1)).await));
        codes == [Some(ErrorCode::ChangeIncomplete); 4]
    });
}

#[test]
fn restore_does_not_replace_a_bucket_that_a_minority_still_serves() {
    check(Mutation::EveryChangeIsComplete, async || {
        let (cluster, client, id) = start(5, Properties::default()).await;
        let staged = client.stage_bucket(spec(Kind::Lww), &via(N1)).await.expect("all are up");
        cluster.split(&MINORITY);
        cluster.settle().await;
        let published = client.publish_bucket(staged.bucket, true, 0, &via(N1)).await;
        let (current, _) = client.bucket_named(NAME).await.expect("the name is in use");
        code(&published) == Some(ErrorCode::ChangeIncomplete) && current == id
    });
}

#[test]
fn coordinator_that_has_missed_an_alteration_cannot_acknowledge_a_write() {
    check(Mutation::AcceptStaleDefinition, async || {
        let (cluster, client, id) = start(3, with_ttl()).await;
        let stale_client = connect(&cluster, 2).await;
        cluster.isolate(N3);
        client.alter_bucket(id, unset_ttl(), &via(N1)).await.expect("only n3 is missing");
        drop_requests(&cluster, &cluster.up(), |request| matches!(request, Request::Buckets(_)));
        cluster.heal();
        cluster.settle().await;
        stale_client.put("k", "v", None, &via(N3)).await.is_err()
    });
}

#[test]
fn reconnected_proposer_does_not_apply_a_ttl_that_was_removed() {
    check(Mutation::AcceptStaleDefinition, async || {
        let cluster = TestCluster::start(3).await;
        let client = connect(&cluster, 1).await;
        let spec = BucketSpec { properties: with_ttl(), ..spec(Kind::Strong) };
        let id = client.create_bucket(spec, &Options::default()).await.expect("all are up").bucket;
        let stale_client = connect(&cluster, 2).await;
        let view = client.view();
        let is_proposed_by_n3 =
            |key: &String| view.owners(view.partition(id.token(key.as_bytes()))).all()[0] == N3;
        let key = (0..100).map(|number| format!("k{number}")).find(is_proposed_by_n3).unwrap();
        stale_client.put(&key, "v", None, &via(N3)).await.expect("all are up");
        cluster.isolate(N3);
        client.alter_bucket(id, unset_ttl(), &via(N1)).await.expect("only n3 is missing");
        drop_requests(&cluster, &cluster.up(), |request| matches!(request, Request::Buckets(_)));
        cluster.heal();
        cluster.settle().await;
        stale_client.put(&key, "v", None, &via(N3)).await.is_err()
    });
}

#[tokio::test(start_paused = true)]
async fn writes_that_are_concurrent_with_alterations_succeed() {
    let (cluster, client, id) = start(5, with_ttl()).await;
    let writer = connect(&cluster, 2).await;
    cluster.network.set_delay(N1, N3, Duration::from_millis(40));
    let alter = async {
        for hours in 2..12 {
            let ttl = Properties { ttl_ms: Some(hours * HOUR_MS), ..Properties::default() };
            client.alter_bucket(id, set(ttl), &via(N1)).await.expect("all are up");
        }
    };
    let write = async |node| {
        for number in 0..u64::MAX {
            writer.put(&format!("k{number}"), "v", None, &via(node)).await.expect("all are up");
        }
    };
    tokio::select! { biased;
        () = alter => {}
        _ = join_all(cluster.up().into_iter().map(write)) => unreachable!("the writes never end"),
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_node_does_not_apply_a_ttl_that_the_client_knows_to_be_removed() {
    let (cluster, client, id) = start(3, with_ttl()).await;
    cluster.isolate(N3);
    client.alter_bucket(id, unset_ttl(), &via(N1)).await.expect("only n3 is missing");
    let options = with_w(ConsistencyLevel::Count(1));
    for key in (0..30).map(|number| format!("k{number}")) {
        client.put(&key, "v", None, &options).await.expect("two nodes have the alteration");
        assert!(is_permanent(&client, &key).await, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_node_hands_back_a_write_that_it_could_acknowledge_alone() {
    let (cluster, client, id) = start(3, with_ttl()).await;
    let stale_clients = join_all((2..20).map(|number| connect(&cluster, number))).await;
    cluster.isolate(N3);
    client.alter_bucket(id, unset_ttl(), &via(N1)).await.expect("only n3 is missing");
    cluster.settle().await;
    let options = with_w(ConsistencyLevel::Count(1));
    for (number, stale_client) in stale_clients.iter().enumerate() {
        let key = format!("k{number}");
        stale_client.put(&key, "v", None, &options).await.expect("two nodes are connected");
        assert!(is_permanent(&client, &key).await, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn isolated_node_does_not_hide_the_result_of_those_that_know_a_new_bucket() {
    let mut cluster = TestCluster::start(3).await;
    let client = connect(&cluster, 1).await;
    cluster.isolate(N3);
    cluster.settle().await;
    client.create_bucket(spec(Kind::Lww), &via(N1)).await.expect("a majority is connected");
    let keys = || (0..10).map(|number| format!("k{number}"));
    for key in keys() {
        let refused = client.put(&key, "v", None, &with_w(ConsistencyLevel::All)).await;
        assert_eq!(refused.expect_err("n3 is missing").code(), Some(ErrorCode::WriteQuorumNotMet));
    }
    cluster.crash(N2);
    cluster.settle().await;
    for key in keys() {
        let stored = client.put(&key, "v", None, &with_w(ConsistencyLevel::Count(1))).await;
        stored.expect("n1 knows the bucket");
    }
}

#[tokio::test(start_paused = true)]
async fn client_refuses_no_request_because_of_an_outdated_definition() {
    let small = Properties { value_bytes_max: Some(1), ..Properties::default() };
    let (cluster, operator, id) = start(3, small).await;
    let client = connect(&cluster, 2).await;
    let larger = Properties { value_bytes_max: Some(5), ..Properties::default() };
    operator.alter_bucket(id, set(larger), &Options::default()).await.expect("all are up");
    client.put("k", "large", None, &in_bucket()).await.expect("the limit was raised");

    recreate(&operator, spec(Kind::Register)).await;
    let (keys, _) =
        client.keys_from(0, 10, &in_bucket()).await.expect("the cursor names no bucket");
    assert!(keys.is_empty());

    let if_absent = Options { only_if: ChangeCondition::Absent, ..in_bucket() };
    recreate(&operator, spec(Kind::Strong)).await;
    client.put("k", "v", None, &if_absent).await.expect("the bucket is strong now");

    recreate(&operator, spec(Kind::Lww)).await;
    operator.put("k", "v", None, &in_bucket()).await.expect("all are up");
    let refused = client.put("k", "w", None, &if_absent).await.expect_err("it has no conditions");
    assert_eq!(refused.effect(), WriteEffect::NotApplied);
}

#[tokio::test(start_paused = true)]
async fn write_that_assumes_a_removed_ttl_is_refused() {
    let (cluster, operator, id) = start(3, with_ttl()).await;
    let client = connect(&cluster, 2).await;
    let ttl = Ttl::For(Duration::from_millis(HOUR_MS));
    let options = Options { ttl, assumed_bucket_ttl: Some(ttl), ..in_bucket() };
    client.put("k", "v", None, &options).await.expect("the assumption holds");
    operator.alter_bucket(id, unset_ttl(), &Options::default()).await.expect("all are up");
    let refused = client.put("k", "w", None, &options).await.expect_err("the TTL was removed");
    assert_eq!(refused.code(), Some(ErrorCode::StaleDefinition));
    assert_eq!(refused.effect(), WriteEffect::NotApplied);
}

#[tokio::test(start_paused = true)]
async fn change_after_a_loss_of_data_names_the_command_that_permits_it() {
    let (mut cluster, client, id) = start(3, with_ttl()).await;
    cluster.crash_all(&[N2, N3]);
    cluster.wipe(N2);
    cluster.wipe(N3);
    cluster.enable_anti_entropy();
    cluster.boot_all(&[N2, N3]).await;
    sleep(Duration::from_secs(60)).await;
    let refused = client.alter_bucket(id, unset_ttl(), &Options::default()).await;
    assert_eq!(code(&refused), Some(ErrorCode::BucketsFrozen), "{refused:?}");
    assert!(refused.is_err_and(|it| it.to_string().contains("atoll repair run --accept-loss")));

    for node in cluster.up() {
        let run = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
        cluster.client().call(node, run, 5000).await.expect("it is up");
    }
    sleep(Duration::from_secs(60)).await;
    client.alter_bucket(id, unset_ttl(), &Options::default()).await.expect("the loss is accepted");
}
