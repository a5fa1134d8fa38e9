//! Writes to a register whose coordinator fails before it replies.
//!
//! A scenario that is passed to [`check`] returns true if the put took effect once. It must do so
//! for the unmodified node, and must not with the mutation.

use std::time::Duration;

use atoll_antientropy::{CrdtState, Kind};
use atoll_client::{Client, ContextToken, Options, RequestError, WriteReply};
use atoll_client_tests::connect;
use atoll_node::mutation::Mutation;
use atoll_node_tests::mutations::check;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{ErrorCode, Failure, Reply, Request, WriteEffect, WriteRequest, WriteResponse};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, put},
    cluster::{SLOPPY, TestCluster, texts},
};

const KEY: &str = "seat";
const OPERATION: u128 = 1 << 64;

/// A key with the value `old`, which the put of `new` replaces.
struct Fixture {
    cluster: TestCluster,
    bucket: TestBucket,
    owners: [NodeId; 3],
    old_context: Bytes,
}

impl Fixture {
    async fn start() -> Fixture {
        let cluster = TestCluster::start(3).await;
        let bucket = TestBucket::create(&cluster, Kind::Register).await;
        let owners: [NodeId; 3] = bucket.owners(KEY).try_into().expect("three owners");
        let old_context = bucket.apply(owners[0], KEY, &put("old")).await.context;
        cluster.settle().await;
        Fixture { cluster, bucket, owners, old_context }
    }

    async fn attempt(
        &self,
        via: NodeId,
        message: fn(WriteRequest) -> Request,
    ) -> Result<WriteResponse, Failure> {
        let write = WriteRequest::new(KEY.into(), QuorumRequest::default(), &put("new"));
        let request = message(WriteRequest { context: self.old_context.clone(), ..write });
        match self.bucket.client().call_as(OPERATION, via, request, 1000).await? {
            Reply::Written(stored) => Ok(stored),
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }

    async fn replace(&self, via: NodeId, context: &Bytes, value: &str) {
        let params = WriteParams::context(context);
        self.bucket.change(via, KEY, &put(value), &params, &SLOPPY).await.expect("a quorum is up");
    }

    /// Returns true if every owner has only this value once all faults have ended.
    async fn converges_to(mut self, value: &str) -> bool {
        self.cluster.heal();
        self.cluster.enable_anti_entropy();
        sleep(Duration::from_secs(60)).await;
        let has_value = |state: CrdtState| texts(&state) == [value];
        let state = |owner| self.bucket.state(&self.cluster, owner, KEY);
        self.owners.into_iter().all(|owner| state(owner).is_some_and(has_value))
    }
}

/// A put whose coordinator fails takes effect once.
#[test]
fn first_attempt_that_only_its_coordinator_stored_does_not_reappear() {
    check(Mutation::KeepFirstAttempt, async || {
        let fixture = Fixture::start().await;
        let [a, b, _] = fixture.owners;
        fixture.cluster.isolate(a);
        fixture.attempt(a, Request::Write).await.expect_err("it has no quorum");
        let stored = fixture.attempt(b, Request::Resend).await.expect("two owners are up");
        fixture.replace(b, &stored.context, "newest").await;
        fixture.converges_to("newest").await
    });
}

#[test]
fn first_attempt_that_arrives_after_the_value_was_replaced_has_no_effect() {
    check(Mutation::KeepFirstAttempt, async || {
        let fixture = Fixture::start().await;
        let [a, b, _] = fixture.owners;
        let stored = fixture.attempt(b, Request::Resend).await.expect("all are up");
        fixture.replace(b, &stored.context, "newest").await;
        fixture.attempt(a, Request::Write).await.expect("all are up");
        fixture.converges_to("newest").await
    });
}

/// A put whose coordinator fails takes effect once.
#[test]
fn put_that_another_client_has_replaced_is_not_repeated() {
    check(Mutation::ResendAnyPut, async || {
        let fixture = Fixture::start().await;
        let [a, b, c] = fixture.owners;
        let first = fixture.attempt(a, Request::Write).await.expect("all are up");
        fixture.replace(c, &first.context, "newest").await;
        if let Err(failure) = fixture.attempt(b, Request::Resend).await {
            assert_eq!(failure.code, ErrorCode::OutcomeForgotten);
            assert_eq!(failure.effect, WriteEffect::NotApplied);
        }
        fixture.converges_to("newest").await
    });
}

/// With a second dot, the context of the retry would leave the first attempt as a sibling.
#[tokio::test(start_paused = true)]
async fn retry_of_a_stored_put_reports_the_dot_of_the_first_attempt() {
    for message in [Request::Resend, Request::Write] {
        let fixture = Fixture::start().await;
        let [a, b, _] = fixture.owners;
        let first = fixture.attempt(a, Request::Write).await.expect("all are up");
        fixture.cluster.settle().await;
        let retry = fixture.attempt(b, message).await.expect("all are up");
        assert_eq!(retry.dot, first.dot);
        fixture.replace(b, &retry.context, "newest").await;
        assert!(fixture.converges_to("newest").await);
    }
}

/// A gateway reads the key again before it repeats a put with an idempotency key. The coordinator
/// of that put may lack the value that the context covers.
#[tokio::test(start_paused = true)]
async fn retry_whose_context_covers_the_second_attempt_keeps_the_value() {
    let fixture = Fixture::start().await;
    let [a, b, _] = fixture.owners;
    fixture.cluster.isolate(a);
    let stored = fixture.attempt(b, Request::Resend).await.expect("two owners are up");
    let params =
        WriteParams { operation: Some(OPERATION), ..WriteParams::context(&stored.context) };
    let retry = fixture.bucket.change(a, KEY, &put("new"), &params, &SLOPPY).await;
    assert_eq!(retry.expect_err("it has no quorum").effect, WriteEffect::Applied(1));
    assert!(fixture.converges_to("new").await);
}

#[tokio::test(start_paused = true)]
async fn only_a_put_into_a_register_can_be_resent() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Lww).await;
    let write = WriteRequest::new(KEY.into(), QuorumRequest::default(), &put("new"));
    let reply = bucket.client().call(NodeId(1), Request::Resend(write), 1000).await;
    assert_eq!(reply.expect_err("the bucket is lww").code, ErrorCode::BadOperation);
    assert_eq!(bucket.read_value(NodeId(1), KEY).await, VisibleValue::values(&[]));
}

/// A paused node neither replies nor closes its connections, like a killed process. It executes the
/// first attempts when it resumes.
#[tokio::test(start_paused = true)]
async fn client_fails_no_put_or_delete_while_each_node_in_turn_is_silent() {
    write_while_each_node_in_turn_is_silent(async |client, key, number, context| {
        let options = &Options::default();
        match number % 7 {
            3 => client.delete(key, context, options).await,
            _ => client.put(key, number.to_string(), context, options).await,
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn client_fails_no_put_of_the_current_context_while_each_node_in_turn_is_silent() {
    write_while_each_node_in_turn_is_silent(async |client, key, number, _| {
        client.put(key, number.to_string(), Some(&ContextToken::CURRENT), &Options::default()).await
    })
    .await;
}

/// Calls `send` with a key, the next number for it, and the context of its previous write.
async fn write_while_each_node_in_turn_is_silent(
    send: impl AsyncFn(&Client, &str, u32, Option<&ContextToken>) -> Result<WriteReply, RequestError>,
) {
    let cluster = TestCluster::start(5).await;
    let client = connect(&cluster, 1).await;
    let options = Options::default();
    let write = async |key: usize| {
        let key = format!("key {key}");
        let mut context: Option<ContextToken> = None;
        for number in 0..=300 {
            let reply = send(&client, &key, number, context.as_ref()).await;
            context = Some(reply.expect("only one node is silent").context);
            sleep(Duration::from_millis(200)).await;
        }
        key
    };
    let pause_each = async {
        for node in cluster.up() {
            sleep(Duration::from_secs(10)).await;
            cluster.network.pause(node);
            sleep(Duration::from_secs(2)).await;
            cluster.network.resume(node);
        }
    };
    let (keys, ()) = tokio::join!(join_all((0..16).map(write)), pause_each);
    cluster.settle().await;
    for key in keys {
        let read = client.get(key.as_str(), &options).await.expect("all are up");
        let values: Vec<Bytes> = read.values.into_iter().map(|value| value.bytes).collect();
        assert_eq!(values, ["300"], "{key}");
    }
}

/// A put that reads the current context would otherwise remove the writes that followed its resend.
#[tokio::test(start_paused = true)]
async fn delayed_first_attempt_without_a_context_replaces_nothing() {
    let mut fixture = Fixture::start().await;
    let [a, b, _] = fixture.owners;
    let resent = fixture.attempt(b, Request::Resend).await.expect("all are up");
    fixture.replace(b, &resent.context, "newest").await;
    fixture.old_context = ContextToken::CURRENT.as_bytes().clone();
    fixture.attempt(a, Request::Write).await.expect("all are up");
    assert!(fixture.converges_to("newest").await);
}
