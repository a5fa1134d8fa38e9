//! Writes coordinated by fallbacks while no owner is reachable. Their contexts must not cover
//! writes that they have not seen.

use std::time::Duration;

use atoll_node::storage::Keyspace;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect};

use crate::cluster::{
    DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, sloppy_r, sloppy_w,
    texts, values, w,
};

/// Whichever node receives the request, the semantics are the same as with an owner: values covered
/// by the context are replaced, others remain as siblings, and a delete removes only what it
/// covers. The owners later receive exactly that state.
#[tokio::test(start_paused = true)]
async fn fallbacks_coordinate_when_all_owners_are_down() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let (first, second) = (fallbacks[0], fallbacks[1]);
    let old = cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash_all(&owners);
    cluster.settle().await;

    let stored =
        cluster.put(second, "k", "a", &old.context, &SLOPPY).await.expect("the fallbacks are up");
    assert_eq!(stored.receipt.coordinator, first.0, "the first fallback coordinates all writes");
    let durable_fallback = |node, owner| (node, Some(owner), ReplicaOutcome::Durable);
    let expected = [
        (owners[0], None, ReplicaOutcome::Down),
        (owners[1], None, ReplicaOutcome::Down),
        (owners[2], None, ReplicaOutcome::Down),
        durable_fallback(first, owners[0]),
        durable_fallback(second, owners[1]),
    ];
    assert_eq!(replica_outcomes(&stored.receipt), expected);
    let strict = cluster.put(second, "k", "no", &blind(), &DEFAULT).await.expect_err("no owner");
    assert_eq!(
        (strict.code, strict.effect),
        (ErrorCode::NoOwnerReachable, WriteEffect::NotApplied)
    );
    for too_many in [sloppy_w(3), RequestOptions { pw: Some(1), ..sloppy_w(2) }] {
        let failure = cluster
            .put(second, "k", "no", &blind(), &too_many)
            .await
            .expect_err("only two fallbacks are up");
        assert_eq!(failure.effect, WriteEffect::NotApplied);
    }

    let b = cluster.put(first, "k", "b", &stored.context, &SLOPPY).await.expect("replaces a");
    cluster.put(second, "k", "c", &blind(), &SLOPPY).await.expect("a sibling of b");
    cluster.crash(first); // After a crash, the context of its next write is only its own dot.
    cluster.boot(first).await;
    cluster.settle().await;
    cluster.put(second, "k", "d", &blind(), &SLOPPY).await.expect("a sibling of b and c");
    cluster.stop(first).await; // After a clean stop, its next write covers its previous one.
    cluster.crash(first);
    cluster.boot(first).await;
    cluster.settle().await;
    cluster.put(first, "k", "e", &blind(), &SLOPPY).await.expect("a sibling of b, c and d");
    let found = cluster.get(second, "k", &sloppy_r(2)).await.expect("two hints");
    assert_eq!(values(&found), ["b", "c", "d", "e"]);
    let gone = cluster.delete(second, "k", &b.context, &SLOPPY).await.expect("deletes only b");
    assert_eq!(gone.receipt.coordinator, first.0);

    cluster.boot(owners[1]).await;
    cluster.settle().await;
    assert_eq!(texts(&cluster.state(owners[1], "k").expect("hinted")), ["c", "d", "e"]);
    cluster.boot_all(&[owners[0], owners[2]]).await;
    cluster.settle().await;
    let found = cluster.get(owners[2], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["c", "d", "e"], "no deleted value is resurrected");
    cluster.settle().await;
    cluster.assert_converged("k", &["c", "d", "e"]).await;
}

/// A reachable owner coordinates whichever node receives the request, and fallbacks only store
/// hints.
#[tokio::test(start_paused = true)]
async fn fallback_does_not_coordinate_while_an_owner_is_reachable() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    for up in (1..=3).rev() {
        for via in owners[..up].iter().chain(&fallbacks) {
            let stored =
                cluster.put(*via, "k", "v", &blind(), &SLOPPY).await.expect("the owners are up");
            assert!(owners.contains(&NodeId(stored.receipt.coordinator)), "{up} up, via {via}");
        }
        assert_eq!(cluster.hints().await == 0, up == 3);
        cluster.crash(owners[up - 1]);
        cluster.settle().await;
    }
}

/// While all owners are down, a different fallback coordinates the key on each side of a network
/// partition.
#[tokio::test(start_paused = true)]
async fn writes_through_two_partitioned_fallbacks_are_all_preserved() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let old = cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash_all(&owners);
    cluster.split(&fallbacks[..1]);
    cluster.settle().await;
    for (fallback, side) in fallbacks.iter().zip(["left", "right"]) {
        let options = &sloppy_w(1);
        let first = cluster
            .put(*fallback, "k", side, &old.context, options)
            .await
            .expect("the node stores it locally");
        assert_eq!(first.receipt.coordinator, fallback.0);
        let next = format!("{side} again");
        cluster
            .put(*fallback, "k", &next, &first.context, options)
            .await
            .expect("the node stores it locally");
        cluster
            .put(*fallback, "k", side, &blind(), options)
            .await
            .expect("the node stores it locally");
    }
    cluster.heal();
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    cluster
        .get(owners[0], "k", &r(3))
        .await
        .expect("hints go to the first owner; this read repairs the others");
    cluster.settle().await;
    cluster.assert_converged("k", &["left", "left again", "right", "right again"]).await;
}

/// A fallback coordinates, then stores hints for a write coordinated by a returning owner, then
/// coordinates again. The context of each of its writes covers only its own earlier writes, so
/// other writes in between are preserved.
#[tokio::test(start_paused = true)]
async fn fallback_event_covers_only_its_own_earlier_writes() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners);
    cluster.settle().await;
    cluster.put(fallbacks[0], "k", "a", &blind(), &SLOPPY).await.expect("the fallbacks are up");
    cluster.boot(owners[1]).await;
    cluster.settle().await;
    let stored = cluster
        .put(owners[1], "k", "b", &blind(), &sloppy_w(3))
        .await
        .expect("both fallbacks are up");
    assert!(replica_outcomes(&stored.receipt).contains(&(
        fallbacks[0],
        Some(owners[0]),
        ReplicaOutcome::Durable
    )));
    cluster.crash(owners[1]);
    cluster.settle().await;
    let stored =
        cluster.put(fallbacks[0], "k", "c", &blind(), &SLOPPY).await.expect("the fallbacks are up");
    assert_eq!(stored.receipt.coordinator, fallbacks[0].0);
    let hint = cluster.hint(fallbacks[0], owners[0], "k").expect("it is stored");
    assert_eq!(texts(&hint), ["a", "b", "c"]);
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    assert!(
        cluster.hint(fallbacks[0], owners[0], "k").is_none(),
        "the hint was delivered and its dot note removed"
    );
    cluster.crash(owners[0]);
    cluster.settle().await;
    cluster.put(fallbacks[0], "k", "d", &blind(), &SLOPPY).await.expect("the fallbacks are up");
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.assert_converged("k", &["a", "b", "c", "d"]).await;
}

/// A fallback's write is acknowledged by another fallback, and a power loss then destroys its own
/// unsynced copy. The context of its next write must not cover that write. (Trusting the dot note
/// from before the crash would lose "lost here".)
#[tokio::test(start_paused = true)]
async fn fallback_event_does_not_cover_writes_lost_in_a_crash() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners);
    cluster.crash(fallbacks[0]);
    cluster.boot_slow(fallbacks[0], Duration::from_millis(100)).await;
    cluster.settle().await;
    let options = &sloppy_w(1);
    cluster
        .put(fallbacks[0], "k", "base", &blind(), &sloppy_w(2))
        .await
        .expect("both fallbacks are up");
    cluster
        .put(fallbacks[0], "k", "lost here", &blind(), options)
        .await
        .expect("the other is faster");
    cluster.crash(fallbacks[0]);
    cluster.boot(fallbacks[0]).await;
    cluster.settle().await;
    let surviving_hint = cluster.hint(fallbacks[0], owners[0], "k").expect("the first one");
    assert_eq!(texts(&surviving_hint), ["base"]);
    cluster
        .put(fallbacks[0], "k", "after", &blind(), &sloppy_w(2))
        .await
        .expect("both fallbacks are up");
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    cluster.get(owners[0], "k", &r(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.assert_converged("k", &["after", "base", "lost here"]).await;
}

/// A fallback coordinates repeatedly, interleaved with other keys and other coordinators. The
/// context of each write covers its previous one, so the key's context and token do not grow. (They
/// would if the dot note were lost when another node's write is merged into the hint.)
#[tokio::test(start_paused = true)]
async fn the_context_of_a_busy_fallback_stays_short() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let keys = cluster.keys_in_same_partition("k", 2);
    cluster.crash_all(&owners);
    cluster.network.cut(fallbacks[0], owners[0]); // Prevent delivery of its hint.
    cluster.settle().await;
    let mut context = blind();
    for number in 0..5 {
        for key in &keys {
            let key_context = if key == "k" { &context } else { &blind() };
            let put =
                cluster.put(fallbacks[0], key, &number.to_string(), key_context, &SLOPPY).await;
            let stored = put.expect("the fallbacks are up");
            assert_eq!(stored.receipt.coordinator, fallbacks[0].0);
            if key == "k" {
                context = stored.context;
            }
        }
        cluster.boot(owners[1]).await;
        cluster.settle().await;
        let stored = cluster.put(owners[1], "k", "other", &context, &sloppy_w(3)).await;
        let stored = stored.expect("both fallbacks");
        assert!(replica_outcomes(&stored.receipt).contains(&(
            fallbacks[0],
            Some(owners[0]),
            ReplicaOutcome::Durable
        )));
        context = stored.context;
        cluster.stop(owners[1]).await;
        cluster.crash(owners[1]);
        cluster.settle().await;
    }
    let hint = cluster.hint(fallbacks[0], owners[0], "k").expect("it is stored");
    let intervals_of = |node: NodeId| {
        hint.context().iter().filter(|interval| interval.actor.node == node.0).count()
    };
    assert_eq!(intervals_of(fallbacks[0]), 1);
    assert_eq!(
        intervals_of(owners[1]),
        5,
        "one incarnation per start that reached two of four peers"
    );
}

/// The only live owner has a corrupt record of the key. It still takes part in the write with any
/// coordinator, and stores what it acknowledges. It repairs the lost data when the other owners
/// return.
#[tokio::test(start_paused = true)]
async fn corrupt_record_does_not_block_writes() {
    for via_index in 0..2 {
        let mut cluster = TestCluster::start(5).await;
        let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
        let old =
            cluster.put(owners[0], "k", "old", &blind(), &w(3)).await.expect("the owners are up");
        cluster.stop(owners[0]).await; // Restart it to clear its causal cache.
        cluster.crash(owners[0]);
        cluster.boot_all(&owners[..1]).await;
        cluster.settle().await;
        cluster.crash_all(&owners[1..]);
        cluster.settle().await;
        assert!(cluster.store(owners[0]).damage(Keyspace::Data, &cluster.row("k")));
        let via = [owners[0], fallbacks[0]][via_index];
        let put = cluster.put(via, "k", "v", &old.context, &SLOPPY).await;
        let stored = put.unwrap_or_else(|failure| panic!("via {via}: {failure}"));
        assert!(stored.receipt.replicas.iter().any(|replica| {
            (replica.node, replica.outcome) == (owners[0].0, ReplicaOutcome::Durable)
        }));
        assert_eq!(cluster.status(owners[0]).await.unverified_keys, 1);
        cluster.boot_all(&owners[1..]).await;
        cluster.settle().await;
        let found = cluster.get(owners[1], "k", &r(2)).await.expect("two owners are intact");
        assert_eq!(values(&found), ["v"]);
        tokio::time::sleep(Duration::from_secs(130)).await;
        assert_eq!(cluster.status(owners[0]).await.unverified_keys, 0);
        cluster.assert_converged("k", &["v"]).await;
    }
}
