//! Batching of several keys in one message between nodes. It is invisible to clients, and a failure
//! of one key does not affect the others.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::{mutation::Mutation, storage::DiskCapacity};
use atoll_node_tests::mutations::check;
use atoll_ring::NodeId;
use atoll_wire::{
    BatchedReply, BatchedRequest, ErrorCode, FetchRequest, FrameBatch, InternodeBatch,
    ReplicaOutcome, ReplicateRequest, Reply, Request, WriteResponse,
};
use bytes::Bytes;
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

use crate::{
    authorization::send_as_node,
    cluster::{TestCluster, blind, r, sloppy_w, values, w},
    strong::{StrongBucket, put},
};

const N: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Sends a batch as another node, and returns the reply to each request.
pub async fn send_batch(
    cluster: &TestCluster,
    to: NodeId,
    from: NodeId,
    requests: &[BatchedRequest],
) -> Vec<BatchedReply> {
    let batch = Request::Batch(InternodeBatch::of_requests(requests));
    let Ok(Reply::Batched(batched)) = send_as_node(cluster, to, Some(from), batch).await else {
        panic!("expected a batch reply")
    };
    let mut replies = Vec::new();
    for run in batched.replies().expect("the replies are valid") {
        replies.resize(run.end, run.reply);
    }
    replies
}

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("k{number}")).collect()
}

fn outcome_of(written: &WriteResponse, node: NodeId) -> ReplicaOutcome {
    written.receipt.replicas.iter().find(|it| it.node == node.0).expect("it is an owner").outcome
}

fn replicate(key: &'static str, counter: u64) -> BatchedRequest {
    ReplicateRequest::durable(key.into(), state(counter).encode().into()).into()
}

fn state(counter: u64) -> CrdtState {
    let event = DotEvent::single(Actor { node: N[1].0, incarnation: 0 }, counter);
    CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"v"))
}

/// A hundred concurrent puts need far fewer messages than sequential ones, with the same
/// durability.
#[tokio::test(start_paused = true)]
async fn concurrent_writes_share_messages() {
    let mut cluster = TestCluster::start(3).await;
    let via = cluster.up()[0];
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    let before = cluster.network.traffic().sent;
    for key in &keys {
        cluster.put(via, key, "old", &blind(), &w(3)).await.expect("all are up");
    }
    let sequential = cluster.network.traffic().sent - before;
    let (context, options) = (blind(), w(3));
    let puts = keys.iter().map(|key| cluster.put(via, key, "new", &context, &options));
    for stored in join_all(puts).await {
        stored.expect("all are up");
    }
    let concurrent = cluster.network.traffic().sent - before - sequential;
    // Each key still needs two messages between client and coordinator.
    assert!(concurrent < sequential / 2, "{concurrent} and {sequential} messages");

    let nodes = cluster.up();
    cluster.crash_all(&nodes);
    cluster.boot_all(&nodes).await;
    cluster.settle().await;
    let options = r(3);
    for found in join_all(keys.iter().map(|key| cluster.get(via, key, &options))).await {
        let mut values = values(&found.expect("all are up"));
        values.sort();
        assert_eq!(values, ["new", "old"]);
    }
}

/// A node with a slow disk loses power immediately after replying, and must still have every
/// acknowledged state.
#[tokio::test(start_paused = true)]
async fn batch_is_acknowledged_only_after_its_commit() {
    let mut cluster = TestCluster::start(3).await;
    let (via, slow) = (cluster.up()[0], cluster.up()[2]);
    cluster.crash(slow);
    cluster.boot_slow(slow, Duration::from_millis(300)).await;
    cluster.settle().await;
    let keys: Vec<String> = (0..50).map(|number| format!("k{number}")).collect();
    let (context, options) = (blind(), w(3));
    let puts = keys.iter().map(|key| cluster.put(via, key, "v", &context, &options));
    for stored in join_all(puts).await {
        stored.expect("all are up");
    }
    cluster.crash(slow);
    assert!(keys.iter().all(|key| cluster.on_disk(slow, key).is_some()));
}

#[tokio::test(start_paused = true)]
async fn invalid_request_in_a_batch_does_not_affect_the_others() {
    let cluster = TestCluster::start(3).await;
    let garbage = ReplicateRequest::durable("b".into(), "garbage".into()).into();
    let fetch = FetchRequest { durable: false, ..FetchRequest::durable("a".into(), None) }.into();
    let requests = [replicate("a", 5), garbage, fetch, replicate("c", 6)];
    let replies = send_batch(&cluster, N[0], N[1], &requests).await;
    assert!(matches!(&replies[0], BatchedReply::Replicated(done) if done.durable));
    assert!(matches!(&replies[1], BatchedReply::Failed(it) if it.code == ErrorCode::Malformed));
    assert!(matches!(&replies[2], BatchedReply::Fetched(it) if it.state == state(5).encode()));
    assert!(matches!(&replies[3], BatchedReply::Replicated(done) if done.durable));
    assert!(cluster.on_disk(N[0], "a").is_some() && cluster.on_disk(N[0], "b").is_none());

    let malformed = Request::Batch(InternodeBatch { items: Bytes::from_static(b"no requests") });
    let refusal = send_as_node(&cluster, N[0], Some(N[1]), malformed).await.expect_err("malformed");
    assert_eq!(refusal.code, ErrorCode::Malformed);
}

/// A node of Atoll 0.2.0 then repeats each request alone.
#[tokio::test(start_paused = true)]
async fn batch_of_frames_gets_an_empty_reply() {
    let cluster = TestCluster::start(3).await;
    let frames = Request::Frames(FrameBatch { frames: "frames".into() });
    let reply = send_as_node(&cluster, N[0], Some(N[1]), frames).await;
    assert_eq!(reply, Ok(Reply::Frames(FrameBatch::default())));
}

/// An owner with a full disk refuses the put and stores the delete of the same batch.
#[tokio::test(start_paused = true)]
async fn each_write_of_a_batch_has_its_own_outcome() {
    let cluster = TestCluster::start(3).await;
    let old = cluster.put(N[0], "old", "v", &blind(), &w(3)).await.expect("all are up");
    let full = DiskCapacity { free_bytes: (2 << 30) - 1, total_bytes: 100 << 30 };
    cluster.store(N[2]).set_capacity(Some(full));
    sleep(Duration::from_secs(2)).await;
    let (context, options) = (blind(), w(3));
    let put = cluster.put(N[0], "new", "v", &context, &options);
    let (put, delete) = join(put, cluster.delete(N[0], "old", &old.context, &options)).await;
    assert_eq!(put.expect_err("one disk is full").code, ErrorCode::WriteQuorumNotMet);
    assert_eq!(outcome_of(&delete.expect("it frees space"), N[2]), ReplicaOutcome::Durable);
}

/// The owner fails after the batch has left, so the writes are acknowledged without it.
#[tokio::test(start_paused = true)]
async fn owner_that_misses_a_batch_receives_each_write_as_a_hint() {
    let cluster = TestCluster::start(3).await;
    let (keys, context, options) = (keys(20), blind(), sloppy_w(2));
    cluster.isolate(N[2]);
    let puts = keys.iter().map(|key| cluster.put(N[0], key, "v", &context, &options));
    for written in join_all(puts).await {
        assert_eq!(outcome_of(&written.expect("two are up"), N[2]), ReplicaOutcome::Pending);
    }
    sleep(Duration::from_secs(10)).await;
    assert!(keys.iter().all(|key| cluster.hint(N[0], N[2], key).is_some()));
}

/// One owner has a newer value of one key, and a corrupt record of another.
#[tokio::test(start_paused = true)]
async fn each_get_of_a_batch_has_its_own_result() {
    let cluster = TestCluster::start(3).await;
    let keys = keys(20);
    for key in &keys {
        cluster.put(N[0], key, "old", &blind(), &w(3)).await.expect("all are up");
    }
    send_batch(&cluster, N[1], N[2], &[replicate("k3", 1 << 40), replicate("k4", 1 << 41)]).await;
    cluster.store(N[1]).damage(atoll_node::storage::Keyspace::Data, &cluster.row("k7"));
    let options = r(3);
    let results = join_all(keys.iter().map(|key| cluster.get(N[0], key, &options))).await;
    for (key, result) in keys.iter().zip(results) {
        match key.as_str() {
            "k3" | "k4" => assert_eq!(values(&result.expect("all are up")).len(), 2),
            "k7" => assert_eq!(result.expect_err("corrupt").code, ErrorCode::ReadQuorumNotMet),
            _ => assert_eq!(values(&result.expect("all are up")), ["old"]),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn strong_read_does_not_wait_for_the_sync_of_another_key() {
    const SYNC: Duration = Duration::from_millis(50);
    let mut cluster = TestCluster::start(3).await;
    for node in N {
        cluster.crash(node);
        cluster.boot_slow(node, SYNC).await;
        cluster.settle().await;
    }
    let strong = StrongBucket::create(&cluster).await;
    strong.apply(N[0], "quiet", put("v")).await;
    let (context, options) = (blind(), w(3));
    cluster.put(N[0], "busy", "v", &context, &options).await.expect("all are up");
    sleep(10 * SYNC).await;
    let read = async {
        sleep(SYNC / 5).await;
        let started = Instant::now();
        strong.assert_value(N[0], "quiet", "v").await;
        started.elapsed()
    };
    let (written, waited) = join(cluster.put(N[0], "busy", "v", &context, &options), read).await;
    written.expect("all are up");
    assert!(waited < SYNC / 5, "{waited:?}");
}

/// The replica loses power as soon as it has answered.
#[test]
fn durable_fetch_waits_for_the_sync_of_its_record() {
    check(Mutation::ReadUnsyncedRecord, async || {
        let mut cluster = TestCluster::start(3).await;
        cluster.crash(N[0]);
        cluster.boot_slow(N[0], Duration::from_millis(300)).await;
        cluster.settle().await;
        let BatchedRequest::Replicate(write) = replicate("k", 5) else { unreachable!() };
        let write = ReplicateRequest { ack: atoll_wire::AckLevel::Written, ..write };
        send_as_node(&cluster, N[0], Some(N[1]), Request::Replicate(write)).await.expect("up");
        let fetch = Request::Fetch(FetchRequest::durable("k".into(), None));
        send_as_node(&cluster, N[0], Some(N[1]), fetch).await.expect("up");
        cluster.crash(N[0]);
        cluster.on_disk(N[0], "k").is_some()
    });
}
