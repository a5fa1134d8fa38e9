//! Concurrent writes are preserved as siblings, and a put replaces exactly what its context covers.

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, INTERVALS_MAX};
use atoll_node::storage::{Keyspace, RowWrite, Store as _, record::StoredRecord};
use atoll_wire::{ErrorCode, WriteEffect, limits::SIBLINGS_MAX};
use bytes::Bytes;

use crate::cluster::{DEFAULT, TestCluster, blind, r, values, w};

/// A put without a context creates a sibling.
#[tokio::test(start_paused = true)]
async fn blind_puts_make_siblings_and_a_context_removes_what_it_saw() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "a", &blind(), &DEFAULT).await.expect("the owners are up");
    cluster.put(owners[1], "k", "b", &blind(), &DEFAULT).await.expect("the owners are up");
    let two = cluster.get(owners[2], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&two), ["a", "b"]);
    // A write after the read is not covered by its context.
    cluster.put(owners[2], "k", "c", &blind(), &DEFAULT).await.expect("the owners are up");
    cluster.put(owners[0], "k", "merged", &two.context, &DEFAULT).await.expect("the owners are up");
    let found = cluster.get(owners[1], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["c", "merged"]);
}

/// A write replaces exactly what its context covers.
///
/// A put's context covers the put and its request's context, but not a sibling that the writer has
/// not read.
#[tokio::test(start_paused = true)]
async fn context_of_a_put_does_not_cover_unread_siblings() {
    let cluster = TestCluster::start(5).await;
    let via = cluster.owners("k")[0];
    cluster.put(via, "k", "theirs", &blind(), &w(3)).await.expect("the owners are up");
    let ours = cluster.put(via, "k", "ours", &blind(), &w(3)).await.expect("the owners are up");
    cluster.put(via, "k", "ours again", &ours.context, &w(3)).await.expect("the owners are up");
    let found = cluster.get(via, "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["ours again", "theirs"]);
}

/// A write replaces exactly what its context covers.
///
/// A concurrent value survives, and a deleted key still has a context.
#[tokio::test(start_paused = true)]
async fn delete_removes_only_what_its_context_covers() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let first =
        cluster.put(owners[0], "k", "a", &blind(), &DEFAULT).await.expect("the owners are up");
    cluster.put(owners[1], "k", "b", &blind(), &DEFAULT).await.expect("the owners are up");
    let deleted =
        cluster.delete(owners[2], "k", &first.context, &DEFAULT).await.expect("the owners are up");
    assert_eq!(
        values(&cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up")),
        ["b"]
    );

    let read = cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
    cluster.delete(owners[0], "k", &read.context, &DEFAULT).await.expect("the owners are up");
    let empty = cluster.get(owners[1], "k", &r(2)).await.expect("the owners are up");
    assert!(values(&empty).is_empty());
    assert!(!empty.context.is_empty(), "deleted is not the same as never written");
    assert_ne!(deleted.context, read.context);
}

#[tokio::test(start_paused = true)]
async fn invalid_contexts_are_rejected_with_specific_errors() {
    let cluster = TestCluster::start(5).await;
    let via = cluster.owners("k")[0];
    let other = cluster
        .put(via, "other", "v", &blind(), &DEFAULT)
        .await
        .expect("the owners are up")
        .context;
    let good =
        cluster.put(via, "k", "v", &blind(), &DEFAULT).await.expect("the owners are up").context;
    let mut forged = good.to_vec();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    let forged = Bytes::from(forged);
    let noise = Bytes::from_static(b"noise");
    for (context, code) in [
        (&other, ErrorCode::ContextOtherKey),
        (&forged, ErrorCode::ContextMalformed),
        (&noise, ErrorCode::ContextMalformed),
    ] {
        let failure = cluster.put(via, "k", "x", context, &DEFAULT).await.expect_err("bad context");
        assert_eq!(failure.code, code);
    }
    assert_eq!(values(&cluster.get(via, "k", &r(3)).await.expect("the owners are up")), ["v"]);
}

/// A removal without a context reads first or is not applied.
///
/// It reads enough owners to see every write acknowledged at the same w, and deletes what it finds.
/// It has no effect if too few owners are reachable or the key does not exist.
#[tokio::test(start_paused = true)]
async fn a_delete_without_a_context_reads_first() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let failure = cluster.delete(owners[0], "k", &blind(), &DEFAULT).await;
    let failure = failure.expect_err("there is nothing");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::NothingToDelete, WriteEffect::NotApplied)
    );

    for value in ["tea", "milk"] {
        cluster.put(owners[0], "k", value, &blind(), &DEFAULT).await.expect("all are up");
    }
    cluster.delete(owners[1], "k", &blind(), &DEFAULT).await.expect("all are up");
    assert!(
        values(&cluster.get(owners[2], "k", &r(3)).await.expect("the owners are up")).is_empty()
    );

    cluster.put(owners[0], "k", "again", &blind(), &w(3)).await.expect("all are up");
    cluster.crash(owners[2]);
    cluster.settle().await;
    let failure = cluster.delete(owners[1], "k", &blind(), &w(1)).await;
    let failure = failure.expect_err("a delete with w=1 must read all three owners");
    assert_eq!(failure.effect, WriteEffect::NotApplied);
    assert_eq!(
        values(&cluster.get(owners[1], "k", &r(2)).await.expect("two replicas are available")),
        ["again"]
    );
    cluster
        .delete(owners[1], "k", &blind(), &w(2))
        .await
        .expect("a delete with w=2 needs only two owners");
    assert!(
        values(&cluster.get(owners[0], "k", &r(2)).await.expect("two replicas are available"))
            .is_empty()
    );
}

/// At the limit, a put that would add a sibling is rejected, and one that replaces siblings is
/// accepted.
#[tokio::test(start_paused = true)]
async fn put_that_would_exceed_the_sibling_limit_is_rejected() {
    let cluster = TestCluster::start(3).await;
    let via = cluster.owners("k")[0];
    for number in 0..SIBLINGS_MAX {
        cluster.put(via, "k", &number.to_string(), &blind(), &w(3)).await.expect("below the limit");
    }
    let failure = cluster.put(via, "k", "more", &blind(), &w(3)).await.expect_err("one too many");
    assert_eq!(failure.code, ErrorCode::TooManySiblings);
    let all = cluster.get(via, "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&all).len(), SIBLINGS_MAX);
    let one = cluster.put(via, "k", "one", &all.context, &w(3)).await.expect("replaces them");
    assert_eq!(values(&cluster.get(via, "k", &r(3)).await.expect("the owners are up")), ["one"]);

    // A context that covers no current sibling would also add one.
    for number in 1..SIBLINGS_MAX {
        cluster
            .put(via, "k", &number.to_string(), &all.context, &w(3))
            .await
            .expect("within the limit");
    }
    let late = cluster.put(via, "k", "late", &all.context, &w(3)).await.expect_err("one too many");
    assert_eq!(late.code, ErrorCode::TooManySiblings);
    cluster.put(via, "k", "two", &one.context, &w(3)).await.expect("it replaces one sibling");
    let all = cluster.get(via, "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&all).len(), SIBLINGS_MAX);
    cluster.put(via, "k", "one", &all.context, &w(3)).await.expect("replaces them");
    assert_eq!(values(&cluster.get(via, "k", &r(3)).await.expect("the owners are up")), ["one"]);
}

/// Regression test: each crash of an owner adds an interval to the context of its keys. Above a
/// thousand intervals readers got no context, so every put added a sibling until the limit was
/// reached.
#[tokio::test(start_paused = true)]
async fn key_with_thousands_of_context_intervals_can_be_replaced() {
    let cluster = TestCluster::start(3).await;
    let mut crashes = CausalContext::new();
    for crash in 1..=2 * INTERVALS_MAX as u64 {
        crashes.add_interval(Actor::new(77, 0), 10 * crash, 10 * crash + 1);
    }
    let before = CrdtState::put(&crashes, DotEvent::single(Actor::new(78, 0), 1), "before".into());
    let row = cluster.row("k");
    let value = Some(StoredRecord::encode(&row, None, &before.encode()));
    for node in cluster.up() {
        let write = RowWrite { space: Keyspace::Data, row: row.clone(), value: value.clone() };
        cluster.store(node).apply(&[write]).expect("the in-memory store does not fail");
    }
    let via = cluster.owners("k")[0];
    let mut context = cluster.get(via, "k", &r(3)).await.expect("the owners are up").context;
    for value in ["one", "two", "three"] {
        let stored =
            cluster.put(via, "k", value, &context, &w(3)).await.expect("the owners are up");
        let found = cluster.get(via, "k", &r(3)).await.expect("the owners are up");
        assert_eq!(values(&found), [value]);
        // The context of a put works as well as that of a read.
        context = if value == "one" { stored.context } else { found.context };
    }
}
