//! Hinted handoff. Hint storage is bounded, new hints are rejected instead of evicting old ones,
//! hints are delivered when the owner is reachable, and a hint is removed only after an owner has
//! fsynced it.

use std::time::Duration;

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent};
use atoll_node::{
    HintLimits,
    storage::{Keyspace, RowWrite, Store as _, record::StoredRecord, rows},
};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect, limits::STATE_TAIL_BYTES_MAX};
use bytes::Bytes;

use crate::cluster::{
    RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, sloppy_r, sloppy_w, texts,
    values, w,
};

/// Limits that fit one hint with a [`value`], but not two.
const ONE_HINT: HintLimits =
    HintLimits { bytes_per_owner_max: 1500, downtime_max: Duration::from_secs(24 * 60 * 60) };

fn value() -> String {
    "v".repeat(1000)
}

/// A hint that counted toward W is durable and is not discarded.
///
/// A full fallback does not acknowledge, so the next one is tried, as the receipt shows. If all are
/// full, the owner's replica slot stays empty. If the coordinator is full too, the receipt reports
/// the owner as unhinted. Delivering the stored hints frees the space again.
#[tokio::test(start_paused = true)]
async fn full_fallback_rejects_a_hint_and_the_next_one_is_tried() {
    let mut cluster = TestCluster::start_with(5, ONE_HINT).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let keys = cluster.keys_in_same_partition("k", 6);
    let (via, down_owner) = (owners[0], owners[2]);
    let hint_outcome = |node, outcome| (node, Some(down_owner), outcome);
    cluster.crash(down_owner);
    cluster.settle().await;

    let stored = cluster
        .put(via, &keys[0], &value(), &blind(), &sloppy_w(3))
        .await
        .expect("space is available");
    assert_eq!(
        replica_outcomes(&stored.receipt)[3..],
        [hint_outcome(fallbacks[0], ReplicaOutcome::Durable)]
    );

    let stored = cluster
        .put(via, &keys[1], &value(), &blind(), &sloppy_w(3))
        .await
        .expect("space is available");
    let expected = [
        hint_outcome(fallbacks[0], ReplicaOutcome::HintsFull),
        hint_outcome(fallbacks[1], ReplicaOutcome::Durable),
    ];
    assert_eq!(replica_outcomes(&stored.receipt)[3..], expected);
    assert_eq!(
        (stored.receipt.hinted.as_slice(), stored.receipt.unhinted.len()),
        (&[down_owner.0][..], 0)
    );

    // A hint on the coordinator does not fill a replica slot.
    let put = cluster.put(via, &keys[2], &value(), &blind(), &sloppy_w(3)).await;
    let failure = put.expect_err("both are full");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::Applied(2))
    );
    let receipt = failure.receipt.expect("a receipt");
    assert_eq!((receipt.hinted.as_slice(), receipt.unhinted.len()), (&[down_owner.0][..], 0));

    let put = cluster.put(via, &keys[3], &value(), &blind(), &sloppy_w(3)).await;
    let failure = put.expect_err("all are full");
    assert_eq!((failure.received, failure.effect), (2, WriteEffect::Applied(2)));
    let receipt = failure.receipt.expect("a receipt");
    assert_eq!((receipt.hinted.len(), receipt.unhinted.as_slice()), (0, &[down_owner.0][..]));
    let expected = [
        hint_outcome(fallbacks[0], ReplicaOutcome::HintsFull),
        hint_outcome(fallbacks[1], ReplicaOutcome::HintsFull),
    ];
    assert_eq!(replica_outcomes(&receipt)[3..], expected);

    cluster.put(via, &keys[4], &value(), &blind(), &sloppy_w(2)).await.expect("two owners");
    cluster.settle().await;
    for (node, refused) in [(fallbacks[0], 4), (fallbacks[1], 3), (via, 2)] {
        let status = cluster.status(node).await;
        assert_eq!((status.hints, status.hints_refused), (1, refused), "{node}");
        assert!(status.hint_bytes <= ONE_HINT.bytes_per_owner_max, "{node}");
    }

    cluster.boot(down_owner).await;
    cluster.settle().await;
    for key in &keys[..3] {
        assert_eq!(texts(&cluster.state(down_owner, key).expect("hinted")), [value()], "{key}");
    }
    for node in cluster.up() {
        let status = cluster.status(node).await;
        assert_eq!((status.hints, status.hint_bytes), (0, 0), "{node}");
    }
    cluster.crash(down_owner);
    cluster.settle().await;
    let stored = cluster
        .put(via, &keys[5], &value(), &blind(), &sloppy_w(3))
        .await
        .expect("space is available");
    assert_eq!(
        replica_outcomes(&stored.receipt)[3..],
        [hint_outcome(fallbacks[0], ReplicaOutcome::Durable)]
    );
}

/// The fallback rejects a second write that would exceed the limit, and still delivers the first.
#[tokio::test(start_paused = true)]
async fn rejected_write_does_not_affect_an_earlier_hint() {
    let mut cluster = TestCluster::start_with(4, ONE_HINT).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash(owners[2]);
    cluster.settle().await;
    let first = cluster
        .put(owners[0], "k", &value(), &blind(), &sloppy_w(3))
        .await
        .expect("space is available");
    let put = cluster.put(owners[0], "k", &value(), &blind(), &sloppy_w(3)).await;
    assert_eq!(put.expect_err("two siblings exceed the limit").received, 2);
    cluster.crash(fallbacks[0]); // The hint sizes are recounted at startup.
    cluster.boot(fallbacks[0]).await;
    cluster.settle().await;
    let put = cluster.put(owners[0], "k", &value(), &blind(), &sloppy_w(3)).await;
    assert_eq!(put.expect_err("still over the limit").received, 2);
    cluster.crash_all(&owners[..2]);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let state = cluster.state(owners[2], "k").expect("delivered");
    assert_eq!(texts(&state), [value()]);
    let dot = state.values().next().expect("one value").0;
    assert_eq!(dot.counter, first.dot.2);
}

/// The fallback that would coordinate has no hint space left for the first owner. A write fails
/// only if all fallbacks are full.
#[tokio::test(start_paused = true)]
async fn next_fallback_coordinates_if_the_first_is_full() {
    let mut cluster = TestCluster::start_with(5, ONE_HINT).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let keys = cluster.keys_in_same_partition("k", 4);
    cluster.crash_all(&owners);
    cluster.settle().await;
    let options = sloppy_w(1);
    let first = cluster
        .put(fallbacks[0], &keys[0], &value(), &blind(), &options)
        .await
        .expect("space is available");
    assert_eq!(first.receipt.coordinator, fallbacks[0].0);
    let mut context = blind();
    for via in [fallbacks[0], fallbacks[1]] {
        let put = cluster.put(via, &keys[1], &value(), &context, &options).await;
        let stored = put.unwrap_or_else(|failure| panic!("{via}: {failure}"));
        assert_eq!(stored.receipt.coordinator, fallbacks[1].0);
        context = stored.context; // The second write replaces the first.
    }
    let put = cluster.put(fallbacks[0], &keys[2], &value(), &blind(), &options).await;
    let failure = put.expect_err("both are full");
    assert_eq!((failure.code, failure.effect), (ErrorCode::HintsFull, WriteEffect::NotApplied));
}

/// A delayed hint arrives after the key was deleted, and again because its acknowledgement was
/// lost.
#[tokio::test(start_paused = true)]
async fn late_hint_does_not_resurrect_a_deleted_value() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let (down_owner, hint_holder) = (owners[2], fallbacks[0]);
    cluster.crash(down_owner);
    cluster.settle().await;
    let stored =
        cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    cluster.network.cut(hint_holder, down_owner);
    cluster.boot(down_owner).await;
    cluster.settle().await;
    let found = cluster.get(owners[1], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["v"]);
    cluster.delete(owners[1], "k", &stored.context, &w(3)).await.expect("the owners are up");
    assert!(cluster.hint(hint_holder, down_owner, "k").is_some());
    let deleted = cluster.state(down_owner, "k").expect("a tombstone");
    cluster.network.cut(down_owner, hint_holder); // Drop the acknowledgements.
    cluster.network.heal(hint_holder, down_owner);
    cluster.settle().await;
    assert!(
        cluster.hint(hint_holder, down_owner, "k").is_some(),
        "the delivery was not acknowledged"
    );
    cluster.network.heal(down_owner, hint_holder);
    for _ in 0..3 {
        cluster.settle().await;
    }
    assert!(cluster.hint(hint_holder, down_owner, "k").is_none());
    assert_eq!(cluster.state(down_owner, "k"), Some(deleted));
    cluster.assert_converged("k", &[]).await;
}

/// The owner repeatedly loses power with hints applied but not yet fsynced. No fallback removes
/// those hints, and they are delivered after the next start.
#[tokio::test(start_paused = true)]
async fn an_owner_that_crashes_during_the_delivery_misses_nothing() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let down_owner = owners[2];
    let keys = cluster.keys_in_same_partition("k", 200);
    cluster.crash(down_owner);
    cluster.settle().await;
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    }
    let mut arrived = 0;
    for restart in 0..3 {
        cluster.boot_slow(down_owner, Duration::from_millis(700)).await;
        // One batch is fsynced and the next one is applied.
        let pending_before = cluster.hints().await;
        for _ in 0..100 {
            if cluster.hints().await < pending_before {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.crash(down_owner);
        let durable = keys.iter().filter(|key| cluster.on_disk(down_owner, key).is_some()).count();
        let pending = usize::try_from(cluster.hints().await).expect("a small number");
        assert!(
            pending + durable >= keys.len(),
            "restart {restart}: {durable} delivered, {pending} pending"
        );
        assert!(durable > arrived && durable < keys.len(), "in the middle: {durable}");
        arrived = durable;
        cluster.settle().await;
    }
    cluster.boot_slow(down_owner, Duration::from_millis(2)).await;
    cluster.settle().await;
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// The owner becomes unreachable during a delivery. The remaining hints are delivered when it is
/// reachable again.
#[tokio::test(start_paused = true)]
async fn interrupted_hint_delivery_resumes() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let down_owner = owners[2];
    let keys = cluster.keys_in_same_partition("k", 300);
    cluster.crash(down_owner);
    cluster.settle().await;
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    }
    cluster.boot_slow(down_owner, Duration::from_millis(150)).await;
    while cluster.hints().await == 300 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.isolate(down_owner);
    cluster.settle().await;
    cluster.settle().await;
    let left = cluster.hints().await;
    assert!((1..300).contains(&left), "{left} are left");
    tokio::time::sleep(Duration::from_secs(130)).await;
    assert_eq!(cluster.hints().await, left);
    cluster.rejoin(down_owner);
    cluster.settle().await;
    cluster.settle().await; // Hints are sent in limited batches, and the disk is slow.
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// More records are corrupt than hints can be in flight at once. Each hint is stored in a new
/// record, and the previous contents are repaired from the other owners.
#[tokio::test(start_paused = true)]
async fn hints_for_corrupt_records_are_delivered() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let mut keys = cluster.keys_in_same_partition("k", 80);
    keys.sort_by_key(|key| cluster.row(key)); // The order in which hints are sent.
    for key in &keys {
        cluster.put(owners[0], key, "before", &blind(), &w(3)).await.expect("the owners are up");
    }
    cluster.crash(owners[2]);
    cluster.settle().await;
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    }
    let (damaged, intact) = keys.split_at(70);
    for key in damaged {
        assert!(cluster.store(owners[2]).damage(Keyspace::Data, &cluster.row(key)));
    }
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    for key in intact {
        assert_eq!(texts(&cluster.state(owners[2], key).expect("delivered")), ["before", "v"]);
    }
    let status = cluster.status(owners[2]).await;
    assert_eq!((status.corrupt_records, status.unverified_keys), (70, 70));
    for key in &keys {
        cluster.assert_converged(key, &["before", "v"]).await;
    }
    tokio::time::sleep(Duration::from_secs(61)).await;
    assert_eq!(cluster.status(owners[2]).await.unverified_keys, 0);
}

/// One hint has failed for so long that its retry backoff is large. A new hint for the same live
/// owner is still delivered promptly.
#[tokio::test(start_paused = true)]
async fn new_hint_is_not_delayed_by_the_backoff_of_a_failing_one() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let keys = cluster.keys_in_same_partition("k", 2);
    cluster.crash(owners[0]);
    cluster
        .store(owners[0])
        .apply(&[oversized_hint(owners[2], &cluster.row("k"))])
        .expect("the in-memory store does not fail");
    cluster.boot(owners[0]).await;
    tokio::time::sleep(Duration::from_secs(130)).await;
    assert_eq!(cluster.hints().await, 1);

    cluster.network.cut(owners[0], owners[2]); // Too brief to be detected.
    let short = RequestOptions { timeout_ms: 200, ..sloppy_w(3) };
    cluster
        .put(owners[0], &keys[1], "v", &blind(), &short)
        .await
        .expect("a fallback stores a hint");
    cluster.network.heal(owners[0], owners[2]);
    cluster.settle().await;
    let arrived = cluster.state(owners[2], &keys[1]).expect("delivered");
    assert_eq!(texts(&arrived), ["v"]);
}

/// Returns a hint that is too large to send, which a node would no longer accept.
fn oversized_hint(target: NodeId, data_row: &Bytes) -> RowWrite {
    let event = DotEvent::single(Actor::new(9, 0), 1);
    let state = CrdtState::put(&CausalContext::new(), event, vec![0; STATE_TAIL_BYTES_MAX].into());
    let row = rows::hint(target, data_row);
    let value = Some(StoredRecord::encode(&row, None, &state.encode()));
    RowWrite { space: Keyspace::Hints, row, value }
}

/// A corrupt hint is counted and dropped. The other hints are delivered, and a new write for the
/// same key is stored.
#[tokio::test(start_paused = true)]
async fn corrupt_hint_is_dropped_and_does_not_block_others() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let keys = cluster.keys_in_same_partition("k", 3);
    cluster.crash(owners[2]);
    cluster.settle().await;
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    }
    for key in &keys[..2] {
        let row = rows::hint(owners[2], &cluster.row(key));
        assert!(cluster.store(fallbacks[0]).damage(Keyspace::Hints, &row));
    }
    let found = cluster.get(owners[0], "k", &sloppy_r(3)).await;
    let failure = found.expect_err("a corrupt hint does not count");
    let expected = (fallbacks[0], Some(owners[2]), ReplicaOutcome::Corrupt);
    assert!(replica_outcomes(&failure.receipt.expect("a receipt")).contains(&expected));
    cluster.put(owners[0], "k", "w", &blind(), &sloppy_w(3)).await.expect("a new hint is stored");
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    assert_eq!(texts(&cluster.state(owners[2], "k").expect("the second write")), ["w"]);
    assert!(cluster.state(owners[2], &keys[1]).is_none());
    assert_eq!(texts(&cluster.state(owners[2], &keys[2]).expect("delivered")), ["v"]);
    let status = cluster.status(fallbacks[0]).await;
    assert_eq!(status.hints, 0);
    assert!(status.corrupt_records > 0);
    assert_eq!(cluster.store(fallbacks[0]).rows(Keyspace::Hints), 0);
}

/// The coordinating fallback's own hint has a valid checksum but is not a valid state.
#[tokio::test(start_paused = true)]
async fn undecodable_hint_does_not_block_writes_on_its_fallback() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&owners);
    cluster.crash(fallbacks[0]);
    let row = rows::hint(owners[0], &cluster.row("k"));
    let value = Some(StoredRecord::encode(&row, None, b"no state"));
    let write = RowWrite { space: Keyspace::Hints, row, value };
    cluster.store(fallbacks[0]).apply(&[write]).expect("the in-memory store does not fail");
    cluster.boot(fallbacks[0]).await;
    cluster.settle().await;
    cluster.put(fallbacks[0], "k", "v", &blind(), &SLOPPY).await.expect("the fallbacks are up");
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    assert_eq!(texts(&cluster.state(owners[0], "k").expect("delivered")), ["v"]);
}

/// Writes to only one owner, so that no hints are stored for the others.
const FIRST_OWNER: RequestOptions = RequestOptions { n: Some(1), ..SLOPPY };

/// A hint that counted toward W is durable and is not discarded.
///
/// Owners are down for longer than the hint timeout. Their hints are sent to the live owners and
/// removed only after two have fsynced them. The third gets the data through repair when it
/// returns.
#[tokio::test(start_paused = true)]
async fn hints_for_a_long_absent_owner_go_to_the_other_owners() {
    let limits = HintLimits { downtime_max: Duration::from_secs(60), ..HintLimits::default() };
    let mut cluster = TestCluster::start_with(5, limits).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let keys = cluster.keys_in_same_partition("k", 20);
    cluster.crash_all(&owners);
    cluster.settle().await;
    for key in &keys {
        let stored = cluster.put(fallbacks[0], key, "v", &blind(), &FIRST_OWNER).await;
        assert_eq!(stored.expect("the fallbacks are up").receipt.hinted, [owners[0].0]);
    }
    let all = keys.len() as u64;
    tokio::time::sleep(Duration::from_secs(150)).await;
    assert_eq!(cluster.hints().await, all, "no owner is up to receive them");
    cluster.crash_all(&fallbacks); // An owner's downtime is not persisted.
    cluster.boot_all(&fallbacks).await;
    cluster.boot(owners[1]).await;
    cluster.boot_slow(owners[2], Duration::from_millis(500)).await;
    cluster.settle().await;
    assert_eq!(cluster.hints().await, all, "the timeout has not elapsed yet");
    while cluster.hints().await == all {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    tokio::time::sleep(Duration::from_millis(1200)).await; // In the middle of the delivery.
    cluster.crash(owners[2]);
    let durable = keys.iter().filter(|key| cluster.on_disk(owners[2], key).is_some()).count();
    let has_hint = |key: &&String| cluster.hint(fallbacks[0], owners[0], key).is_some();
    assert!(keys.iter().filter(has_hint).count() + durable >= keys.len());
    cluster.boot_slow(owners[2], Duration::from_millis(2)).await;
    tokio::time::sleep(Duration::from_secs(180)).await;
    assert_eq!(cluster.hints().await, 0);
    cluster.crash_all(&owners[1..]);
    cluster.boot_all(&owners).await;
    cluster.settle().await;
    for key in &keys {
        assert_eq!(texts(&cluster.state(owners[2], key).expect("delivered")), ["v"], "{key}");
        let found = cluster.get(owners[0], key, &r(3)).await.expect("the owners are up");
        assert_eq!(values(&found), ["v"], "{key}");
    }
    cluster.settle().await;
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// The first partition has more hints than a node tracks as rejected, and only one live owner.
#[tokio::test(start_paused = true)]
async fn overdue_hints_that_must_be_retained_do_not_block_the_others() {
    let limits = HintLimits { downtime_max: Duration::from_secs(60), ..HintLimits::default() };
    let mut cluster = TestCluster::start_with(5, limits).await;
    let mut keys: Vec<String> = (0..200).map(|number| format!("key{number}")).collect();
    keys.sort_by_key(|key| cluster.row(key));
    let (retained, owners) =
        (cluster.keys_in_same_partition(&keys[0], 3000), cluster.owners(&keys[0]));
    keys.retain(|key| !cluster.owners(key).contains(&owners[2]));
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    for key in retained.iter().chain(&keys) {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("fallbacks are up");
    }
    let is_hinted = |key: &String| {
        cluster.up().into_iter().any(|node| cluster.hint(node, owners[1], key).is_some())
    };
    assert!(keys.iter().any(is_hinted));
    tokio::time::sleep(Duration::from_secs(70)).await;
    assert!(!keys.iter().any(is_hinted));
    assert!(retained.iter().all(is_hinted));
}

/// The only live owner already has the write, so the hints are its second copy.
#[tokio::test(start_paused = true)]
async fn write_survives_the_loss_of_its_only_live_owner_after_the_hint_timeout() {
    let limits = HintLimits { downtime_max: Duration::from_secs(60), ..HintLimits::default() };
    let mut cluster = TestCluster::start_with(5, limits).await;
    let owners = cluster.owners("k");
    cluster.crash_all(&owners[1..]);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(2)).await.expect("the fallbacks are up");
    tokio::time::sleep(Duration::from_secs(150)).await;
    cluster.crash(owners[0]);
    cluster.boot_all(&owners[1..]).await;
    cluster.settle().await;
    let found = cluster.get(owners[1], "k", &r(2)).await.expect("two owners are up");
    assert_eq!(values(&found), ["v"]);
    assert_eq!(cluster.hints().await, 0);
}

/// No other owner receives them, and the timeout starts again at the next outage.
#[tokio::test(start_paused = true)]
async fn owner_that_returns_before_the_timeout_receives_its_hints() {
    let limits = HintLimits { downtime_max: Duration::from_secs(60), ..HintLimits::default() };
    let mut cluster = TestCluster::start_with(5, limits).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    for expected in [&["0"][..], &["0", "1"], &["0", "1", "2"]] {
        cluster.crash(owners[0]);
        cluster.settle().await;
        let value = expected[expected.len() - 1];
        cluster
            .put(fallbacks[0], "k", value, &blind(), &FIRST_OWNER)
            .await
            .expect("the fallbacks are up");
        tokio::time::sleep(Duration::from_secs(50)).await;
        assert_eq!(cluster.hints().await, 1);
        cluster.boot(owners[0]).await;
        cluster.settle().await;
        assert_eq!(texts(&cluster.state(owners[0], "k").expect("delivered")), expected);
        assert_eq!(cluster.hints().await, 0);
        assert!(cluster.state(owners[2], "k").is_none());
    }
}

/// A hint is addressed to a node, not to one of its incarnations.
#[tokio::test(start_paused = true)]
async fn hint_is_delivered_after_several_restarts_of_its_owner() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    let down_owner = owners[2];
    cluster.crash(down_owner);
    cluster.settle().await;
    cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    let cut_off: Vec<NodeId> = [owners[2], fallbacks[1]].into();
    cluster.split(&cut_off);
    for restart in 0..5 {
        cluster.boot(down_owner).await;
        cluster.settle().await;
        let put = cluster.put(down_owner, "k", &restart.to_string(), &blind(), &sloppy_w(1)).await;
        put.expect("the local write succeeds");
        cluster.crash(down_owner);
    }
    cluster.boot(down_owner).await;
    cluster.heal();
    cluster.settle().await;
    cluster.settle().await;
    cluster.assert_converged("k", &["0", "1", "2", "3", "4", "v"]).await;
}

/// The coordinator's disk is slow and other owners complete the quorum. The client gets its reply
/// before the hint is durable, so the receipt must not list the hint.
#[tokio::test(start_paused = true)]
async fn receipt_lists_only_durable_hints() {
    let mut cluster = TestCluster::start(3).await; // Three nodes, so there is no fallback.
    let owners = cluster.owners("k");
    cluster.crash_all(&[owners[0], owners[2]]);
    cluster.boot_slow(owners[0], Duration::from_millis(100)).await;
    cluster.settle().await;
    cluster.put(owners[0], "k", "leased", &blind(), &w(2)).await.expect("two are up");
    cluster.settle().await;
    let before = cluster.hint(owners[0], owners[2], "k").expect("it is stored");
    for (w, is_durable) in [(1, false), (2, true)] {
        let stored = cluster
            .put(owners[0], "k", "v", &blind(), &sloppy_w(w))
            .await
            .expect("the owners are up");
        assert_eq!(stored.receipt.hinted.contains(&owners[2].0), is_durable, "w={w}");
        if !is_durable {
            cluster.crash(owners[0]);
            assert_eq!(cluster.hint(owners[0], owners[2], "k").as_ref(), Some(&before));
            cluster.boot(owners[0]).await;
            cluster.settle().await;
        }
    }
}

/// An owner is slow and no node can store a hint for it. It then replies before the coordinator
/// does, so it has not missed the write.
#[tokio::test(start_paused = true)]
async fn owner_that_replies_late_is_not_reported_as_unhinted() {
    let no_hints = HintLimits { bytes_per_owner_max: 0, ..HintLimits::default() };
    let cluster = TestCluster::start_with(5, no_hints).await;
    let owners = cluster.owners("k");
    cluster.network.set_delay(owners[2], owners[0], Duration::from_millis(400));
    let stored = cluster.put(owners[0], "k", "v", &blind(), &sloppy_w(3)).await.expect("slow");
    assert!(replica_outcomes(&stored.receipt).contains(&(
        owners[2],
        None,
        ReplicaOutcome::Durable
    )));
    assert!(stored.receipt.unhinted.is_empty());
}

/// Regression test: a receipt listed an owner as both hinted and unhinted. Its slow fallback timed
/// out, the coordinator had no space for a hint and marked the owner unhinted, and then the
/// fallback acknowledged. An owner is hinted if any node stores a hint for it.
#[tokio::test(start_paused = true)]
async fn owner_is_reported_as_hinted_if_its_fallback_replies_late() {
    let mut cluster = TestCluster::start_with(4, ONE_HINT).await;
    let (owners, fallback) = (cluster.owners("k"), cluster.fallbacks("k")[0]);
    let keys = cluster.keys_in_same_partition("k", 2);
    let (via, down_owner) = (owners[0], owners[2]);
    cluster.crash_all(&[down_owner, fallback]);
    cluster.settle().await;
    let stored = cluster
        .put(via, &keys[0], &value(), &blind(), &sloppy_w(2))
        .await
        .expect("two replicas are available");
    assert_eq!(stored.receipt.hinted, [down_owner.0], "by the coordinator, which is full now");
    cluster.boot(fallback).await;
    cluster.settle().await;

    // Longer than the timeout of 250 ms.
    cluster.network.set_delay(fallback, via, Duration::from_millis(300));
    let stored = cluster.put(via, &keys[1], &value(), &blind(), &sloppy_w(3)).await.expect("late");
    assert_eq!(
        replica_outcomes(&stored.receipt)[3..],
        [(fallback, Some(down_owner), ReplicaOutcome::Durable)],
        "{:?}",
        stored.receipt
    );
    assert_eq!((stored.receipt.hinted, stored.receipt.unhinted), (vec![down_owner.0], vec![]));
}
