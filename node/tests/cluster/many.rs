//! Multi-key requests, in which each key has its own outcome.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_ring::{
    ConsistencyLevel::{EachQuorum, LocalQuorum},
    NodeId,
};
use atoll_wire::{
    ErrorCode, GetRequest, KeyRequest, ManyItem, ManyReply, ManyRequest, ReadRepairMode, Reply,
    Request, WriteEffect, WriteRequest, limits::VALUE_BYTES_MAX,
};
use bytes::Bytes;

use crate::{
    bucket::{TestBucket, VisibleValue, once, put, visible_value},
    cluster::{DEFAULT, RequestOptions, TestCluster, at, r, w},
};

pub async fn send_many(bucket: &TestBucket, via: NodeId, requests: &[ManyItem]) -> Vec<Reply> {
    let reply = bucket.client().call(via, Request::Many(ManyRequest::new(requests)), 1000).await;
    match reply.expect("the request gets a reply") {
        Reply::Many(many) => {
            let replies = many.decode_replies().expect("answers");
            assert_eq!(replies.len(), requests.len());
            replies
        }
        other => panic!("unexpected reply to a multi-key request: {other:?}"),
    }
}

pub fn write(
    bucket: &TestBucket,
    key: &str,
    operation: &Operation,
    options: &RequestOptions,
) -> ManyItem {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let write = WriteRequest::new(key, options.quorum(), operation);
    ManyItem { operation: bucket.client().next_operation(), request: KeyRequest::Write(write) }
}

pub fn get(bucket: &TestBucket, key: &str, options: &RequestOptions) -> ManyItem {
    let (key, quorum) = (Bytes::copy_from_slice(key.as_bytes()), options.quorum());
    let get = GetRequest {
        key,
        session: None,
        quorum,
        repair: ReadRepairMode::Async,
        newer_than: None,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    };
    ManyItem { operation: bucket.client().next_operation(), request: KeyRequest::Get(get) }
}

/// The keys are spread over the ring. Requests that need two owners succeed, and those that need
/// three fail individually where the down node is an owner.
#[tokio::test(start_paused = true)]
async fn each_key_has_its_own_outcome_with_an_owner_down() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let down = NodeId(3);
    cluster.crash(down);
    cluster.settle().await;
    let keys: Vec<String> = (0..100).map(|number| format!("key {number}")).collect();
    let options_for = |number: usize| w(if number.is_multiple_of(2) { 2 } else { 3 });
    let numbered = || keys.iter().enumerate();
    let writes: Vec<ManyItem> = numbered()
        .map(|(number, key)| write(&bucket, key, &put(&number.to_string()), &options_for(number)))
        .collect();
    let (mut stored, mut failed) = (0, 0);
    for ((number, key), reply) in numbered().zip(send_many(&bucket, NodeId(1), &writes).await) {
        let misses_one = bucket.owners(key).contains(&down) && number % 2 == 1;
        match reply {
            Reply::Written(written) => {
                assert!(!misses_one, "{key}");
                assert_eq!(written.receipt.write_violation(&strict(number)), None);
                stored += 1;
            }
            Reply::Failed(failure) => {
                assert!(misses_one, "{key}: {failure}");
                assert_eq!(
                    failure.effect,
                    WriteEffect::NotApplied,
                    "the owner was known to be down"
                );
                failed += 1;
            }
            other => panic!("unexpected reply to a write: {other:?}"),
        }
    }
    assert!(stored >= 50 && failed >= 10, "{stored} and {failed}");

    let reads: Vec<ManyItem> = keys.iter().map(|key| get(&bucket, key, &r(2))).collect();
    for ((number, key), reply) in numbered().zip(send_many(&bucket, NodeId(5), &reads).await) {
        let Reply::Found(found) = reply else { panic!("{key}: {reply:?}") };
        let was_stored = !(bucket.owners(key).contains(&down) && number % 2 == 1);
        let expected = if was_stored { vec![number.to_string()] } else { Vec::new() };
        assert_eq!(visible_value(&found), VisibleValue::Values(expected), "{key}");
    }
}

/// Every second key needs both datacenters.
#[tokio::test(start_paused = true)]
async fn each_key_has_its_own_level_while_a_datacenter_is_down() {
    let mut cluster =
        TestCluster::start_datacenters("eu=4,us=3", "3", Duration::from_millis(60)).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (eu, us) = (cluster.nodes_in("eu"), cluster.nodes_in("us"));
    cluster.crash_all(&us);
    cluster.settle().await;
    let levels = [LocalQuorum, EachQuorum].into_iter().cycle();
    let keys: Vec<_> = (0..20).map(|number| format!("key {number}")).zip(levels).collect();
    let writes: Vec<ManyItem> =
        keys.iter().map(|(key, level)| write(&bucket, key, &put(key), &at(*level, "eu"))).collect();
    for ((key, level), reply) in keys.iter().zip(send_many(&bucket, eu[0], &writes).await) {
        match (*level, reply) {
            (LocalQuorum, Reply::Written(_)) => {}
            (EachQuorum, Reply::Failed(failure)) => {
                assert!(failure.detail.contains("in datacenter us"), "{key}: {failure}");
            }
            (_, other) => panic!("{key} at {level}: {other:?}"),
        }
    }
    let reads: Vec<ManyItem> =
        keys.iter().map(|(key, level)| get(&bucket, key, &at(*level, "eu"))).collect();
    for ((key, level), reply) in keys.iter().zip(send_many(&bucket, eu[1], &reads).await) {
        match (*level, reply) {
            (LocalQuorum, Reply::Found(found)) => {
                assert_eq!(visible_value(&found), VisibleValue::values(&[key.as_str()]));
            }
            (EachQuorum, Reply::Failed(failure)) => {
                assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{key}: {failure}");
            }
            (_, other) => panic!("{key} at {level}: {other:?}"),
        }
    }
}

fn strict(number: usize) -> atoll_ring::Quorum {
    let options = w(if number.is_multiple_of(2) { 2 } else { 3 });
    atoll_ring::Quorum::new(&options.quorum(), 3).expect("a valid quorum")
}

/// Each key of a batch has its own outcome.
#[tokio::test(start_paused = true)]
async fn invalid_request_does_not_affect_the_other_keys() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let requests = [
        write(&bucket, "a", &once(1), &DEFAULT),
        write(&bucket, "", &once(1), &DEFAULT),
        write(&bucket, "b", &put("no counter"), &DEFAULT),
        get(&bucket, "a", &RequestOptions { r: Some(4), ..DEFAULT }),
        write(&bucket, "c", &once(3), &DEFAULT),
    ];
    let replies = send_many(&bucket, NodeId(2), &requests).await;
    let code = |reply: &Reply| match reply {
        Reply::Written(_) => None,
        Reply::Failed(failure) => Some(failure.code),
        other => panic!("unexpected reply: {other:?}"),
    };
    let codes: Vec<_> = replies.iter().map(code).collect();
    let (length, kind, quorum) = (ErrorCode::KeyLength, ErrorCode::WrongKind, ErrorCode::BadQuorum);
    assert_eq!(codes, [None, Some(length), Some(kind), Some(quorum), None]);
    assert_eq!(bucket.read_value(NodeId(1), "c").await, VisibleValue::Number(3));
}

/// A retry with the same operation IDs is deduplicated, whereas the same key twice in one request
/// is written twice.
#[tokio::test(start_paused = true)]
async fn retried_multi_key_write_is_applied_once() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let requests = ["a", "b", "c"].map(|key| write(&bucket, key, &put("v"), &w(3)));
    let (first, second) = tokio::join!(
        send_many(&bucket, NodeId(1), &requests),
        send_many(&bucket, NodeId(4), &requests)
    );
    assert!(first.iter().chain(&second).all(|reply| matches!(reply, Reply::Written(_))));
    for key in ["a", "b", "c"] {
        assert_eq!(bucket.read_value(NodeId(2), key).await, VisibleValue::values(&["v"]), "{key}");
    }
    let twice = ["d", "d"].map(|key| write(&bucket, key, &put("v"), &w(3)));
    send_many(&bucket, NodeId(1), &twice).await;
    assert_eq!(bucket.read_value(NodeId(2), "d").await, VisibleValue::values(&["v", "v"]));
}

/// The replies that fit in the frame are returned, and the others fail with advice.
#[tokio::test(start_paused = true)]
async fn replies_that_exceed_the_frame_limit_fail_individually() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let keys: Vec<String> = (0..20).map(|number| format!("key {number}")).collect();
    let large = "x".repeat(VALUE_BYTES_MAX);
    for key in &keys {
        bucket.apply(NodeId(1), key, &put(&large)).await;
    }
    let reads: Vec<ManyItem> = keys.iter().map(|key| get(&bucket, key, &DEFAULT)).collect();
    let replies = send_many(&bucket, NodeId(2), &reads).await;
    let found = replies.iter().filter(|reply| matches!(reply, Reply::Found(_))).count();
    assert!((1..20).contains(&found), "{found} fit");
    for reply in &replies {
        if let Reply::Failed(failure) = reply {
            assert_eq!(failure.code, ErrorCode::Overloaded);
            assert!(failure.detail.contains("read this key separately"), "{}", failure.detail);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_multi_key_request_is_rejected() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let many = Request::Many(ManyRequest { requests: Bytes::from_static(b"\xff\xff\xff") });
    let failure = bucket.client().call(NodeId(1), many, 1000).await.expect_err("malformed");
    assert_eq!((failure.code, failure.effect), (ErrorCode::Malformed, WriteEffect::NotApplied));
    assert_eq!(ManyReply::default().decode_replies(), Some(Vec::new()));
}
