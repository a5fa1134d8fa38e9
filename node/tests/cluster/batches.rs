//! Several keys in one message between two nodes: nobody notices, and what is wrong with one harms no other.

use std::time::Duration;

use atoll_antientropy::{Actor, Context, Event, State};
use atoll_wire::{
    Batch, Envelope, ErrorCode, Failure, Fetch, Replicate, Reply, Request, Role,
    frame::encode_request,
};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    authorization::ask,
    cluster::{Cluster, blind, r, values, w},
};

/// A hundred puts at once take a small part of the messages that they take one after the other, and each is as safe as it was asked to be.
#[tokio::test(start_paused = true)]
async fn keys_that_change_at_once_share_messages() {
    let mut cluster = Cluster::start(3).await;
    let via = cluster.up()[0];
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    let before = cluster.network.traffic().sent;
    for key in &keys {
        cluster.put(via, key, "old", &blind(), &w(3)).await.expect("all are up");
    }
    let one_by_one = cluster.network.traffic().sent - before;
    let (context, with) = (blind(), w(3));
    let puts = keys.iter().map(|key| cluster.put(via, key, "new", &context, &with));
    for stored in join_all(puts).await {
        stored.expect("all are up");
    }
    let at_once = cluster.network.traffic().sent - before - one_by_one;
    // the client's own two for each key stay
    assert!(at_once < one_by_one / 2, "{at_once} and {one_by_one} messages");

    let nodes = cluster.up();
    cluster.crash_all(&nodes);
    cluster.boot_all(&nodes).await;
    cluster.settle().await;
    let with = r(3);
    for found in join_all(keys.iter().map(|key| cluster.get(via, key, &with))).await {
        let mut values = values(&found.expect("all are up"));
        values.sort();
        assert_eq!(values, ["new", "old"]);
    }
}

/// No state of a batch is confirmed before the commit that holds it: a slow disk loses its power right after the answers.
#[tokio::test(start_paused = true)]
async fn a_batch_is_answered_after_its_commit() {
    let mut cluster = Cluster::start(3).await;
    let (via, slow) = (cluster.up()[0], cluster.up()[2]);
    cluster.crash(slow);
    cluster.boot_slow(slow, Duration::from_millis(300)).await;
    cluster.settle().await;
    let keys: Vec<String> = (0..50).map(|number| format!("k{number}")).collect();
    let (context, with) = (blind(), w(3));
    let puts = keys.iter().map(|key| cluster.put(via, key, "v", &context, &with));
    for stored in join_all(puts).await {
        stored.expect("all are up");
    }
    cluster.crash(slow);
    assert!(keys.iter().all(|key| cluster.on_disk(slow, key).is_some()));
}

/// Of a batch with all sorts of nonsense in it what is right is done and answered, what is refused is refused alone, and what has no place
/// there is left out: whoever asked asks again alone.
#[tokio::test(start_paused = true)]
async fn one_bad_part_fails_alone() {
    let cluster = Cluster::start(3).await;
    let (at, from) = (cluster.up()[0], cluster.up()[1]);
    let event = |counter| Event::alone(Actor { node: from.0, incarnation: 0 }, counter);
    let state = |counter| State::put(&Context::new(), event(counter), Bytes::from_static(b"v"));
    let replicate = |key: &str, state: Vec<u8>| {
        let (key, state) = (Bytes::copy_from_slice(key.as_bytes()), state.into());
        Request::Replicate(Replicate::durably(key, state))
    };
    let fetch = |key: &'static str| {
        let key = Bytes::from_static(key.as_bytes());
        Request::Fetch(Fetch {
            key,
            durable: false,
            hints: false,
            bytes_max: 0,
            held: None,
            ballot: None,
        })
    };
    let nested = Request::Batch(Batch::of(&[]));
    let requests = [
        replicate("a", state(5).encode()),
        replicate("b", b"nonsense".to_vec()),
        nested,
        fetch("a"),
        replicate("c", state(6).encode()),
    ];
    let envelope = Envelope {
        epoch: cluster.node(at).view().epoch(),
        left_ms: 1000,
        operation: 7,
        bucket: cluster.bucket(),
        trace: false,
        role: Role::Node,
    };
    let frames = (0..).zip(&requests).map(|(id, request)| encode_request(id, &envelope, request));
    let frames: Vec<_> = frames.collect::<Result<_, _>>().expect("short");
    let batch = Request::Batch(Batch::of(&frames));
    let Ok(Reply::Batched(batched)) = ask(&cluster, at, Some(from), batch).await else {
        panic!("a batch is answered")
    };
    let mut answers = batched.read().expect("frames");
    answers.sort_by_key(|frame| frame.id);
    let ids: Vec<u64> = answers.iter().map(|frame| frame.id).collect();
    assert_eq!(ids, [0, 1, 3, 4]);
    let replies: Vec<Reply> =
        answers.iter().map(|frame| frame.reply().expect("a reply").1).collect();
    assert!(matches!(&replies[0], Reply::Replicated(done) if done.durable));
    assert!(matches!(&replies[1], Reply::Failed(refusal) if refusal.code == ErrorCode::Malformed));
    assert!(matches!(&replies[2], Reply::Fetched(found) if found.state == state(5).encode()));
    assert!(matches!(&replies[3], Reply::Replicated(done) if done.durable));
    assert!(cluster.on_disk(at, "a").is_some() && cluster.on_disk(at, "b").is_none());

    let nonsense = Request::Batch(Batch { requests: Bytes::from_static(b"no frames") });
    let refusal: Failure = ask(&cluster, at, Some(from), nonsense).await.expect_err("no frames");
    assert_eq!(refusal.code, ErrorCode::Malformed);
}
