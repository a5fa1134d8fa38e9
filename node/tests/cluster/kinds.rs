//! Every kind of value in a cluster: writes through any node, hinted handoff, read repair,
//! anti-entropy, corruption, ring changes, and merge semantics after a network partition.

use std::time::Duration;

use atoll_antientropy::{ELEMENTS_MAX, Kind, Operation, ReadValue};
use atoll_node::{HintLimits, storage::Keyspace};
use atoll_transport::{memory::LinkConditions, rng::SeededRng};
use atoll_wire::{ErrorCode, WriteEffect};
use bytes::Bytes;

use crate::{
    bucket::{
        TestBucket, VisibleValue, WriteParams, add, once, put, remove, session_increment, update,
        visible_value,
    },
    cluster::{CLIENT, DEFAULT, RequestOptions, TestCluster, r, w},
    rebalance::RebalanceFixture,
};

const KEY: &str = "k";

/// Disables hints.
const NO_HINTS: HintLimits =
    HintLimits { bytes_per_owner_max: 0, downtime_max: Duration::from_secs(100_000) };

/// Longer than the interval between two comparisons plus one comparison.
const CONVERGENCE_TIME: Duration = Duration::from_secs(13);

/// Returns three changes without a context, and the resulting value.
fn initial_changes(kind: Kind) -> ([Operation; 3], VisibleValue) {
    match kind {
        Kind::Register => ([put("a"), put("b"), put("c")], VisibleValue::values(&["a", "b", "c"])),
        Kind::Lww => ([put("a"), put("b"), put("c")], VisibleValue::values(&["c"])),
        Kind::Counter => {
            ([once(5), once(-2), session_increment(7, 1, 10)], VisibleValue::Number(13))
        }
        Kind::Set => {
            ([add(&["a", "b"]), add(&["c"]), remove(&["b"])], VisibleValue::elements(&["a", "c"]))
        }
        Kind::Flag => {
            ([Operation::Enable, Operation::Disable, Operation::Enable], VisibleValue::IsOn(true))
        }
        Kind::Max => {
            let raise = Operation::Raise;
            ([raise(-3), raise(9), raise(4)], VisibleValue::Max(Some(9)))
        }
        Kind::Map => {
            let first = update(&[
                ("count", Kind::Counter, once(5)),
                ("tags", Kind::Set, add(&["x"])),
                ("name", Kind::Register, put("Ann")),
            ]);
            let inner = update(&[("on", Kind::Flag, Operation::Enable)]);
            let second = update(&[("count", Kind::Counter, once(-2)), ("in", Kind::Map, inner)]);
            let third = update(&[("name", Kind::Register, put("Bob"))]);
            ([first, second, third], fields("Bob", 3, &["x"]))
        }
        Kind::Strong => unreachable!("see `strong`"),
    }
}

/// Returns a further change, which removes data if the kind allows it, and the resulting value.
fn follow_up_change(kind: Kind) -> (Operation, VisibleValue) {
    match kind {
        Kind::Register => (put("d"), VisibleValue::values(&["a", "b", "c", "d"])),
        Kind::Lww => (put("d"), VisibleValue::values(&["d"])),
        Kind::Counter => (session_increment(7, 2, 110), VisibleValue::Number(113)),
        Kind::Set => (remove(&["a"]), VisibleValue::elements(&["c"])),
        Kind::Flag => (Operation::Disable, VisibleValue::IsOn(false)),
        Kind::Max => (Operation::Raise(20), VisibleValue::Max(Some(20))),
        Kind::Map => {
            let tags = remove(&["x"]);
            let change = update(&[
                ("tags", Kind::Set, tags),
                ("count", Kind::Counter, once(4)),
                ("name", Kind::Register, put("Eve")),
            ]);
            (change, fields("Eve", 7, &[]))
        }
        Kind::Strong => unreachable!("see `strong`"),
    }
}

fn fields(name: &str, count: i128, tags: &[&str]) -> VisibleValue {
    let inner = VisibleValue::Fields(vec![("on".into(), VisibleValue::IsOn(true))]);
    let mut fields = vec![
        ("count".into(), VisibleValue::Number(count)),
        ("in".into(), inner),
        ("name".into(), VisibleValue::values(&[name])),
    ];
    if !tags.is_empty() {
        fields.push(("tags".into(), VisibleValue::elements(tags)));
    }
    VisibleValue::Fields(fields)
}

/// Creates a bucket and applies the initial changes.
async fn prepared_bucket(cluster: &TestCluster, kind: Kind) -> TestBucket {
    let bucket = TestBucket::create(cluster, kind).await;
    let (changes, after) = initial_changes(kind);
    for (owner, change) in bucket.owners(KEY).into_iter().zip(&changes) {
        bucket.apply(owner, KEY, change).await;
        cluster.settle().await; // Let the change reach all owners.
    }
    bucket.assert_converged(cluster, KEY, &after).await;
    bucket
}

/// Every kind converges through hints, repair and moves.
///
/// Each kind is written through three coordinators. Every node returns the same value, and all
/// owners store the same state.
#[tokio::test(start_paused = true)]
async fn every_kind_converges_on_all_owners() {
    let cluster = TestCluster::start(5).await;
    for kind in Kind::MERGEABLE {
        let bucket = prepared_bucket(&cluster, kind).await;
        let (_, after) = initial_changes(kind);
        for via in cluster.up() {
            assert_eq!(bucket.read_value(via, KEY).await, after, "{kind} through {via}");
        }
        let (change, after) = follow_up_change(kind);
        let elsewhere = cluster.up().into_iter().find(|node| !bucket.owners(KEY).contains(node));
        bucket.apply(elsewhere.expect("five nodes, three owners"), KEY, &change).await;
        cluster.settle().await;
        bucket.assert_converged(&cluster, KEY, &after).await;
    }
}

/// Every kind converges through hints, repair and moves.
///
/// A hint alone delivers a missed change, including a removal.
#[tokio::test(start_paused = true)]
async fn hinted_handoff_works_for_every_kind() {
    for kind in Kind::MERGEABLE {
        let mut cluster = TestCluster::start(5).await;
        let bucket = prepared_bucket(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        cluster.crash(owners[2]);
        cluster.settle().await;
        let (change, after) = follow_up_change(kind);
        let stored = bucket.apply(owners[0], KEY, &change).await;
        assert_eq!(stored.receipt.hinted, [owners[2].0], "{kind}");
        cluster.boot(owners[2]).await;
        cluster.settle().await;
        bucket.assert_converged(&cluster, KEY, &after).await;
    }
}

/// Hints are disabled, so only the read can repair the stale owner.
#[tokio::test(start_paused = true)]
async fn read_repair_works_for_every_kind() {
    for kind in Kind::MERGEABLE {
        let (cluster, bucket, after) = cluster_with_stale_owner(kind).await;
        let via = bucket.owners(KEY)[1];
        let found = bucket.get(via, KEY, None, &r(3)).await.expect("all are up");
        assert_eq!(visible_value(&found), after, "{kind}");
        assert_eq!(found.receipt.repaired, [bucket.owners(KEY)[2].0], "{kind}");
        cluster.settle().await;
        bucket.assert_converged(&cluster, KEY, &after).await;
    }
}

/// Hints are disabled and there are no reads.
#[tokio::test(start_paused = true)]
async fn anti_entropy_works_for_every_kind() {
    for kind in Kind::MERGEABLE {
        let (mut cluster, bucket, after) = cluster_with_stale_owner(kind).await;
        cluster.enable_anti_entropy();
        tokio::time::sleep(CONVERGENCE_TIME).await;
        bucket.assert_converged(&cluster, KEY, &after).await;
    }
}

/// Starts a cluster in which the third owner has missed the last change.
async fn cluster_with_stale_owner(kind: Kind) -> (TestCluster, TestBucket, VisibleValue) {
    let mut cluster = TestCluster::start_with(5, NO_HINTS).await;
    let bucket = prepared_bucket(&cluster, kind).await;
    let owners = bucket.owners(KEY);
    cluster.crash(owners[2]);
    cluster.settle().await;
    let (change, after) = follow_up_change(kind);
    bucket.apply(owners[0], KEY, &change).await;
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let (_, before) = initial_changes(kind);
    let state = bucket.state(&cluster, owners[2], KEY).expect("a record");
    assert_eq!(VisibleValue::from_read_value(&state.read(0)), before, "{kind}");
    (cluster, bucket, after)
}

/// A corrupt record does not count as a reply, so a removal reads from the other owners first.
#[tokio::test(start_paused = true)]
async fn corrupt_record_of_every_kind_is_repaired() {
    for kind in Kind::MERGEABLE {
        let mut cluster = TestCluster::start(5).await;
        cluster.enable_anti_entropy();
        let bucket = prepared_bucket(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        assert!(cluster.store(owners[0]).damage(Keyspace::Data, &bucket.row(KEY)));
        let (change, after) = follow_up_change(kind);
        bucket.apply(owners[0], KEY, &change).await;
        tokio::time::sleep(Duration::from_secs(75)).await;
        bucket.assert_converged(&cluster, KEY, &after).await;
        let found =
            bucket.get(owners[0], KEY, None, &r(1)).await.expect("the local replica replies");
        assert_eq!(visible_value(&found), after, "{kind}");
    }
}

/// A hint is sent to an owner that already has its state. The acknowledgement counts toward the
/// removal of the hint, so the owner must check its stored record and not only its cache. It then
/// holds the last change until the other owners return with the rest.
#[tokio::test(start_paused = true)]
async fn hint_is_not_dropped_if_the_receiving_record_is_corrupt() {
    let limits = HintLimits { downtime_max: Duration::from_secs(20), ..HintLimits::default() };
    for kind in Kind::MERGEABLE {
        let mut cluster = TestCluster::start_with(3, limits).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let (owners, (changes, _)) = (bucket.owners(KEY), initial_changes(kind));
        bucket.apply(owners[0], KEY, &changes[0]).await;
        let found = bucket.get(owners[0], KEY, None, &r(3)).await.expect("all are up");
        let params = WriteParams::context(&found.context);
        cluster.crash_all(&owners[1..]);
        cluster.settle().await;
        bucket.change(owners[0], KEY, &changes[1], &params, &w(1)).await.expect("one is enough");
        let changed = bucket.state(&cluster, owners[0], KEY).expect("a record");
        assert!(
            cluster.hints().await > 0
                && cluster.store(owners[0]).damage(Keyspace::Data, &bucket.row(KEY))
        );
        tokio::time::sleep(Duration::from_secs(40)).await;
        let stored = bucket.state(&cluster, owners[0], KEY).expect("a record");
        let hints = cluster.store(owners[0]).synced(Keyspace::Hints);
        assert!(!hints.is_empty(), "{kind}: only one owner has the change");
        for (row, value) in hints {
            let hint = atoll_node::storage::record::StoredRecord::decode(&row, &value);
            assert!(stored.covers(&hint.expect("the hint is intact").state), "{kind}");
        }
        cluster.boot_all(&owners[1..]).await;
        cluster.enable_anti_entropy();
        tokio::time::sleep(Duration::from_secs(75)).await;
        assert_eq!(bucket.state(&cluster, owners[0], KEY), Some(changed), "{kind}");
    }
}

/// Every kind converges through hints, repair and moves.
///
/// The keys are written before, during and after the move.
#[tokio::test(start_paused = true)]
async fn every_kind_moves_with_its_partition() {
    let mut ring = RebalanceFixture::start().await;
    let row = ring.cluster.row("k");
    let mut written = Vec::new();
    for kind in Kind::MERGEABLE {
        let bucket = TestBucket::create(&ring.cluster, kind).await;
        let key = bucket.keys_in_same_partition(&row, 1).remove(0);
        let (changes, _) = initial_changes(kind);
        bucket.apply(ring.nodes[0], &key, &changes[0]).await;
        written.push((bucket, key));
    }
    ring.plan_move(&[3, 1, 2]).await;
    ring.begin().await;
    for (bucket, key) in &written {
        let (changes, _) = initial_changes(bucket.kind);
        bucket.apply(ring.nodes[4], key, &changes[1]).await;
    }
    ring.wait_until_done(3).await;
    ring.finish().await;
    for (bucket, key) in &written {
        let (changes, after) = initial_changes(bucket.kind);
        bucket.apply(ring.nodes[3], key, &changes[2]).await;
        assert_eq!(bucket.read_value(ring.nodes[0], key).await, after, "{}", bucket.kind);
    }
    ring.cluster.enable_anti_entropy();
    tokio::time::sleep(CONVERGENCE_TIME).await;
    for (bucket, key) in &written {
        let (_, after) = initial_changes(bucket.kind);
        for position in [3, 1, 2] {
            let state =
                bucket.state(&ring.cluster, ring.nodes[position], key).expect("a new owner");
            assert_eq!(
                VisibleValue::from_read_value(&state.read(0)),
                after,
                "{} at position {position}",
                bucket.kind
            );
        }
        let left = ring.cluster.store(ring.nodes[0]).get(Keyspace::Data, &bucket.row(key));
        assert_eq!(
            left.expect("the in-memory store does not fail"),
            None,
            "the former owner has removed its copy"
        );
    }
}

/// A removal without a context reads first or is not applied.
///
/// A removal without a context first performs a strict read of enough owners to see every
/// acknowledged write, and has no effect if that read fails. A removal with a context needs no such
/// read.
#[tokio::test(start_paused = true)]
async fn removal_without_a_context_fails_if_its_read_quorum_is_not_met() {
    let removals = [
        (Kind::Register, Operation::Clear),
        (Kind::Counter, Operation::Clear),
        (Kind::Set, remove(&["a"])),
        (Kind::Flag, Operation::Disable),
        (Kind::Map, update(&[("tags", Kind::Set, remove(&["x"]))])),
    ];
    for (kind, removal) in removals {
        let mut cluster = TestCluster::start(5).await;
        let bucket = prepared_bucket(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let read_context =
            bucket.get(owners[0], KEY, None, &r(3)).await.expect("all are up").context;
        cluster.crash(owners[2]);
        cluster.settle().await;
        let before = bucket.state(&cluster, owners[0], KEY);
        // A write acknowledged with w=1 may exist only on the third owner.
        for options in [w(1), RequestOptions { sloppy: true, ..w(1) }] {
            let refused =
                bucket.change(owners[0], KEY, &removal, &WriteParams::none(), &options).await;
            let failure = refused.expect_err("the third owner is down");
            assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet, "{kind}: {failure}");
            assert_eq!(failure.effect, WriteEffect::NotApplied, "{kind}");
            assert!(failure.detail.contains("nothing was changed"), "{}", failure.detail);
        }
        cluster.settle().await;
        for owner in &owners[..2] {
            assert_eq!(bucket.state(&cluster, *owner, KEY), before, "{kind} at {owner}");
        }
        let params = WriteParams::context(&read_context);
        bucket.change(owners[0], KEY, &removal, &params, &w(1)).await.expect("it has a context");
    }
}

/// A set addition wins over a concurrent removal.
///
/// The two sides of a network partition add and remove the same elements. After healing, all owners
/// keep the elements that were added concurrently with the removal and drop those that it covered.
#[tokio::test(start_paused = true)]
async fn concurrent_additions_win_over_removals() {
    let mut cluster = TestCluster::start(5).await;
    let set = TestBucket::create(&cluster, Kind::Set).await;
    let flag = TestBucket::create(&cluster, Kind::Flag).await;
    let owners = set.owners(KEY);
    set.apply(owners[0], KEY, &add(&["both", "removed", "stays"])).await;
    cluster.settle().await;
    let flag_key = flag.keys_in_same_partition(&set.row(KEY), 1).remove(0);
    flag.apply(owners[0], &flag_key, &Operation::Enable).await;
    cluster.settle().await;
    let read_context =
        set.get(owners[0], KEY, None, &r(3)).await.expect("the owners are up").context;
    let flag_context =
        flag.get(owners[0], &flag_key, None, &r(3)).await.expect("the owners are up").context;

    let isolated = owners[2];
    cluster.isolate(isolated);
    cluster.settle().await;
    set.apply(owners[0], KEY, &add(&["here"])).await;
    let params = WriteParams::context(&read_context);
    let removal = remove(&["both", "removed"]);
    set.change(owners[0], KEY, &removal, &params, &w(2)).await.expect("two owners");
    let params = WriteParams::context(&flag_context);
    flag.change(owners[0], &flag_key, &Operation::Disable, &params, &w(2))
        .await
        .expect("two replicas are available");
    set.change(isolated, KEY, &add(&["both", "there"]), &WriteParams::none(), &w(1))
        .await
        .expect("one replica is available");
    let enable = Operation::Enable;
    flag.change(isolated, &flag_key, &enable, &WriteParams::none(), &w(1))
        .await
        .expect("one replica is available");

    cluster.rejoin(isolated);
    cluster.enable_anti_entropy();
    tokio::time::sleep(CONVERGENCE_TIME).await;
    let expected = VisibleValue::elements(&["both", "here", "stays", "there"]);
    set.assert_converged(&cluster, KEY, &expected).await;
    flag.assert_converged(&cluster, &flag_key, &VisibleValue::IsOn(true)).await;
}

/// Eight sessions send a thousand increments over lossy links. An increment that gets no reply is
/// retried on another node with the same sequence number.
#[tokio::test(start_paused = true)]
async fn retried_session_increments_count_exactly_once() {
    const SESSIONS: u64 = 8;
    const EACH: i64 = 125;
    let mut cluster = TestCluster::start(5).await;
    cluster.enable_anti_entropy();
    let bucket = TestBucket::create(&cluster, Kind::Counter).await.tolerating_timeouts();
    let delay = (Duration::from_millis(1), Duration::from_millis(20));
    let conditions = LinkConditions { delay, lost: 60, duplicated: 30 };
    let nodes = cluster.up();
    let endpoints = || nodes.iter().copied().chain([CLIENT]);
    for (from, to) in endpoints().flat_map(|from| endpoints().map(move |to| (from, to))) {
        cluster.network.set_conditions(from, to, conditions);
    }
    let options = RequestOptions { timeout_ms: 100, ..w(2) };
    let mut all = Vec::new();
    for session in 1..=SESSIONS {
        let (bucket, nodes, options) = (bucket.clone(), nodes.clone(), options.clone());
        all.push(tokio::spawn(async move {
            let mut rng = SeededRng::from_seed(session);
            let (mut total, mut repeated) = (0, 0);
            for sequence in 1..=EACH as u64 {
                total += 1;
                let increment = session_increment(session.into(), sequence, total);
                loop {
                    let via = rng.choose(&nodes);
                    let params = WriteParams::none();
                    match bucket.change(via, KEY, &increment, &params, &options).await {
                        Ok(_) => break,
                        Err(_) => repeated += 1,
                    }
                }
            }
            repeated
        }));
    }
    let mut repeated = 0;
    for session in all {
        repeated += session.await.expect("no panic");
    }
    assert!(repeated >= 100, "{repeated} of a thousand were repeated, and a tenth should be");
    for (from, to) in endpoints().flat_map(|from| endpoints().map(move |to| (from, to))) {
        cluster.network.set_conditions(from, to, LinkConditions::default());
    }
    cluster.settle().await; // After a lost ping, an owner counts as down until the next one.
    assert_eq!(bucket.read_value(nodes[0], KEY).await, VisibleValue::Number(1000));
    tokio::time::sleep(CONVERGENCE_TIME).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::Number(1000)).await;
}

/// An increment in an in-memory session counts once.
///
/// This holds even if the coordinator of the first increment is permanently lost.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn increment_with_unknown_outcome_is_included_in_the_next_one() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    cluster.isolate(owners[0]);
    let first = session_increment(9, 1, 40);
    let options = RequestOptions { timeout_ms: 200, ..w(2) };
    let lost = bucket.change(owners[0], KEY, &first, &WriteParams::none(), &options).await;
    assert_ne!(lost.expect_err("the node is isolated").effect, WriteEffect::NotApplied);
    cluster.wipe(owners[0]);
    bucket.apply(owners[1], KEY, &session_increment(9, 2, 42)).await;
    let found = bucket.get(owners[1], KEY, None, &r(2)).await.expect("two owners");
    assert_eq!(visible_value(&found), VisibleValue::Number(42));
    // Retrying the first increment hours later changes nothing.
    tokio::time::sleep(Duration::from_secs(10_000)).await;
    bucket.apply(owners[2], KEY, &first).await;
    let found = bucket.get(owners[1], KEY, None, &r(2)).await.expect("two owners");
    assert_eq!(visible_value(&found), VisibleValue::Number(42));
}

/// A retried put with the same operation ID appears once.
///
/// A put that is retried through another coordinator is returned once, whereas two separate puts of
/// the same value are siblings.
#[tokio::test(start_paused = true)]
async fn retried_put_is_returned_once() {
    let cluster = TestCluster::start(5).await;
    for kind in [Kind::Register, Kind::Map] {
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let write = match kind {
            Kind::Register => put("v"),
            _ => update(&[("name", Kind::Register, put("v"))]),
        };
        let texts = |texts: &[&str]| match kind {
            Kind::Register => VisibleValue::values(texts),
            _ => VisibleValue::Fields(vec![("name".into(), VisibleValue::values(texts))]),
        };
        // Concurrent, so that neither coordinator has seen the other write.
        let params = WriteParams { operation: Some(777), ..WriteParams::none() };
        let all = w(3);
        let (first, second) = tokio::join!(
            bucket.change(owners[0], KEY, &write, &params, &all),
            bucket.change(owners[1], KEY, &write, &params, &all),
        );
        assert_ne!(
            first.expect("the owners are up").dot,
            second.expect("the owners are up").dot,
            "it was executed twice"
        );
        for owner in &owners {
            assert_eq!(bucket.read_value(*owner, KEY).await, texts(&["v"]), "{kind} at {owner}");
        }
        if kind == Kind::Register {
            bucket.apply(owners[2], KEY, &write).await;
            assert_eq!(bucket.read_value(owners[0], KEY).await, texts(&["v", "v"]));
        }
        let read_context =
            bucket.get(owners[0], KEY, None, &r(3)).await.expect("the owners are up").context;
        let next = match kind {
            Kind::Register => put("next"),
            _ => update(&[("name", Kind::Register, put("next"))]),
        };
        bucket
            .change(owners[0], KEY, &next, &WriteParams::context(&read_context), &w(3))
            .await
            .expect("the owners are up");
        assert_eq!(bucket.read_value(owners[1], KEY).await, texts(&["next"]), "both are replaced");
    }
}

/// The latest `lww` timestamp wins, and a skewed clock does not affect it.
///
/// A node whose clock is off by an hour reports it, and takes its timestamps from the cluster time,
/// also while it is isolated.
#[tokio::test(start_paused = true)]
async fn skewed_clock_does_not_affect_timestamps() {
    for (by_ms, skewed_writes_last) in [(3_600_000, false), (-3_600_000, true)] {
        let mut cluster = TestCluster::start(5).await;
        let lww = TestBucket::create(&cluster, Kind::Lww).await;
        let owners = lww.owners(KEY);
        cluster.clock(owners[0]).jump(by_ms);
        assert!(!cluster.status(owners[0]).await.clock_problem.is_empty());

        // Neither write observes the other, so only their timestamps order them.
        cluster.isolate(owners[0]);
        let order =
            if skewed_writes_last { [owners[1], owners[0]] } else { [owners[0], owners[1]] };
        for (via, value) in order.into_iter().zip(["earlier", "right"]) {
            cluster.settle().await;
            let stored = lww.change(via, KEY, &put(value), &WriteParams::none(), &w(1)).await;
            assert_eq!(stored.expect("an owner coordinates").receipt.coordinator, via.0);
        }
        cluster.rejoin(owners[0]);
        cluster.enable_anti_entropy();
        tokio::time::sleep(CONVERGENCE_TIME).await;
        lww.assert_converged(&cluster, KEY, &VisibleValue::values(&["right"])).await;
    }
}

/// Each is rejected with its specific error code.
#[tokio::test(start_paused = true)]
async fn invalid_operations_are_rejected_and_change_nothing() {
    let cluster = TestCluster::start(5).await;
    let full: Vec<Bytes> = (0..ELEMENTS_MAX).map(|number| number.to_string().into()).collect();
    let mut nested = update(&[("on", Kind::Flag, Operation::Enable)]);
    for _ in 1..9 {
        nested = update(&[("in", Kind::Map, nested)]);
    }
    let cases: Vec<(Kind, Option<Operation>, Operation, ErrorCode)> = vec![
        (Kind::Counter, Some(once(1)), put("v"), ErrorCode::WrongKind),
        (Kind::Set, Some(add(&["a"])), once(1), ErrorCode::WrongKind),
        (Kind::Map, None, update(&[("c", Kind::Set, once(1))]), ErrorCode::WrongKind),
        (Kind::Counter, Some(once(i64::MAX)), once(1), ErrorCode::CounterOverflow),
        (Kind::Set, Some(Operation::Add(full)), add(&["one more"]), ErrorCode::TooManyElements),
        (Kind::Set, None, add(&[]), ErrorCode::BadOperation),
        (Kind::Map, None, nested, ErrorCode::BadOperation),
    ];
    for (number, (kind, first, refused, code)) in cases.into_iter().enumerate() {
        let (bucket, key) = (TestBucket::create(&cluster, kind).await, format!("k{number}"));
        let owners = bucket.owners(&key);
        if let Some(first) = first {
            bucket
                .change(owners[0], &key, &first, &WriteParams::none(), &w(3))
                .await
                .expect("the first change is valid");
        }
        let before = bucket.state(&cluster, owners[0], &key);
        let answer = bucket.change(owners[1], &key, &refused, &WriteParams::none(), &DEFAULT).await;
        let failure = answer.expect_err("it is refused");
        assert_eq!((failure.code, failure.effect), (code, WriteEffect::NotApplied), "{failure}");
        cluster.settle().await;
        for owner in owners {
            assert_eq!(bucket.state(&cluster, owner, &key), before, "{kind}: {code:?}");
        }
    }
}

/// This also holds if a non-owner forwards the write.
#[tokio::test(start_paused = true)]
async fn returning_write_returns_the_resulting_value() {
    let cluster = TestCluster::start(5).await;
    let params = WriteParams { returning: true, ..WriteParams::default() };
    for kind in Kind::MERGEABLE {
        let bucket = TestBucket::create(&cluster, kind).await;
        let via = cluster.up().into_iter().find(|node| !bucket.owners(KEY).contains(node));
        let via = via.expect("two of five own no copy");
        let (operations, _) = initial_changes(kind);
        let mut counts = Vec::new();
        for operation in &operations {
            let stored = bucket.change(via, KEY, operation, &params, &w(3)).await;
            let returned = stored.expect("all are up").returned;
            let read_value = ReadValue::decode(&returned.reading).expect("a valid read value");
            assert_eq!(
                VisibleValue::from_read_value(&read_value),
                bucket.read_value(via, KEY).await,
                "{kind}"
            );
            counts.push((returned.added, returned.removed));
        }
        if kind == Kind::Set {
            assert_eq!(counts, [(2, 0), (1, 0), (0, 1)]);
        }
        let plain = bucket.apply(via, KEY, &operations[0]).await;
        assert!(plain.returned.reading.is_empty(), "{kind}");
    }
}
