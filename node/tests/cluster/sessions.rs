//! Session guarantees at R = 1 and W = 1 through any node. If they cannot be met, the error
//! describes what is missing.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::{HintLimits, storage::Keyspace};
use atoll_ring::NodeId;
use atoll_transport::{memory::LinkConditions, rng::SeededRng};
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect};

use crate::{
    bucket::{
        TestBucket, TestSession, VisibleValue, WriteParams, add, put, remove, session_increment,
        visible_value,
    },
    cluster::{RequestOptions, TestCluster, r, replica_outcomes, w},
};

const KEY: &str = "k";

/// R = 1 and W = 1, without read repair.
const R1_W1: RequestOptions = RequestOptions {
    r: Some(1),
    w: Some(1),
    timeout_ms: 400,
    repair: atoll_wire::ReadRepairMode::None,
    ..crate::cluster::DEFAULT
};

fn number(value: &VisibleValue) -> i64 {
    match value {
        VisibleValue::Values(values) => {
            let numbers = values.iter().map(|text| text.parse::<i64>().expect("a number"));
            numbers.max().unwrap_or(0)
        }
        VisibleValue::Number(number) => i64::try_from(*number).expect("small"),
        VisibleValue::Max(greatest) => greatest.unwrap_or(0),
        other => panic!("not a number: {other:?}"),
    }
}

/// A session reads its own writes and never reads older data.
///
/// Owners are paused in rotation while a writer and a reader, each in a session, switch between
/// nodes with R = W = 1. Their reads never go back in time, whereas reads without a session do.
#[tokio::test(start_paused = true)]
async fn session_reads_are_monotonic_while_owners_are_paused() {
    for kind in [Kind::Register, Kind::Counter, Kind::Max] {
        let cluster = TestCluster::start(5).await;
        let bucket = TestBucket::create(&cluster, kind).await.tolerating_timeouts();
        let (owners, nodes) = (bucket.owners(KEY), cluster.up());
        let delay = (Duration::from_millis(1), Duration::from_millis(40));
        let slow = LinkConditions { delay, ..LinkConditions::default() };
        for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to))) {
            cluster.network.set_conditions(from, to, slow);
        }
        let mut rng = SeededRng::from_seed(6);
        let mut sessions = [TestSession::default(), TestSession::default()];
        let (mut last_read, mut last_plain_read) = ([0, 0], 0);
        let (mut satisfied, mut not_satisfied, mut backwards) = (0, 0, 0);
        let mut step = 0_i64;
        // A read without a session rarely goes back, so continue until the schedule produces one.
        while step < 300 || (backwards == 0 && step < 3000) {
            step += 1;
            if step % 5 == 1 {
                owners.iter().for_each(|owner| cluster.network.resume(*owner));
                cluster.network.pause(owners[(step / 5 % 3) as usize]);
            }
            let via = rng.choose(&nodes);
            let change = match kind {
                Kind::Register => put(&step.to_string()),
                Kind::Counter => session_increment(5, step as u64, step),
                _ => Operation::Raise(step),
            };
            if sessions[0].replace(&bucket, via, KEY, &change, &R1_W1).await.is_ok() {
                last_read[0] = step;
            }
            if let Ok(found) = bucket.get(rng.choose(&nodes), KEY, None, &R1_W1).await {
                let current = number(&visible_value(&found));
                backwards += usize::from(current < last_plain_read);
                last_plain_read = current;
            }
            for (session, last_read) in sessions.iter_mut().zip(&mut last_read) {
                let via = rng.choose(&nodes);
                match session.read(&bucket, via, KEY, &R1_W1).await {
                    Ok(value) => {
                        let now = number(&value);
                        assert!(
                            now >= *last_read,
                            "{kind}: {now} after {last_read}, through {via}"
                        );
                        *last_read = now;
                        satisfied += 1;
                    }
                    Err(_) => not_satisfied += 1,
                }
            }
        }
        assert!(satisfied > step, "{kind}: {satisfied} were answered, {not_satisfied} were not");
        assert!(backwards > 0, "{kind}: no read without a session was stale");
    }
}

/// A session reads its own writes and never reads older data.
///
/// The only owner with the write is queried even though r=1 would not require it.
#[tokio::test(start_paused = true)]
async fn session_read_queries_more_owners_until_its_context_is_covered() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Set).await;
    let owners = bucket.owners(KEY);
    let mut session = TestSession::default();
    cluster.isolate(owners[0]); // Not detected yet.
    session
        .change(&bucket, owners[0], KEY, &add(&["x"]), &R1_W1)
        .await
        .expect("the local replica replies");
    for owner in &owners[1..] {
        let behind =
            bucket.get(*owner, KEY, None, &R1_W1).await.expect("the local replica replies");
        assert_eq!(
            visible_value(&behind),
            VisibleValue::elements(&[]),
            "the write was not replicated"
        );
    }
    cluster.rejoin(owners[0]);
    let options = RequestOptions { r: Some(1), timeout_ms: 1000, ..R1_W1 };
    let elements = session
        .read(&bucket, owners[1], KEY, &options)
        .await
        .expect("the owner with the write is queried");
    assert_eq!(elements, VisibleValue::elements(&["x"]));
}

/// A session reads its own writes and never reads older data.
///
/// The only owner with the session's last write is unreachable. The error names it, and the session
/// works again when it returns. Reads without a session return the older value throughout.
#[tokio::test(start_paused = true)]
async fn session_error_names_the_unreachable_owner() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    let mut session = TestSession::default();
    session.change(&bucket, owners[1], KEY, &put("old"), &w(3)).await.expect("all are up");
    cluster.isolate(owners[0]);
    let stored = session
        .replace(&bucket, owners[0], KEY, &put("new"), &R1_W1)
        .await
        .expect("the node is isolated");
    cluster.crash(owners[0]);
    cluster.settle().await;

    let refused = session.read(&bucket, owners[1], KEY, &R1_W1).await;
    let failure = refused.expect_err("no live owner has the write");
    assert_eq!(failure.code, ErrorCode::SessionNotSatisfied, "{failure}");
    assert_eq!(failure.effect, WriteEffect::NotApplied);
    let (node, _, counter) = stored.dot;
    let missing = format!("n{node}");
    assert!(failure.detail.contains(&missing), "{} names {missing}, {counter}", failure.detail);
    let receipt = failure.receipt.expect("a receipt");
    let queried = replica_outcomes(&receipt)
        .iter()
        .filter(|replica| replica.2 == ReplicaOutcome::Current)
        .count();
    assert_eq!(queried, 2, "both other owners were queried: {receipt:?}");
    let write = session.change(&bucket, owners[1], KEY, &put("more"), &R1_W1).await;
    let failure = write.expect_err("no live owner has the preceding write");
    assert_eq!(
        (failure.code, failure.effect),
        (ErrorCode::SessionNotSatisfied, WriteEffect::NotApplied)
    );
    let plain = bucket.get(owners[1], KEY, None, &R1_W1).await.expect("the local replica replies");
    assert_eq!(visible_value(&plain), VisibleValue::values(&["old"]));

    cluster.rejoin(owners[0]);
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    let reread = session.read(&bucket, owners[1], KEY, &R1_W1).await.expect("it is back");
    assert_eq!(reread, VisibleValue::values(&["new"]));
}

/// A write that did not wait for fsync is lost in a power failure. Its session permanently reports
/// the missing write, and a new session starts from the remaining data.
#[tokio::test(start_paused = true)]
async fn session_fails_permanently_if_its_write_was_lost() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    let mut session = TestSession::default();
    session.change(&bucket, owners[1], KEY, &put("old"), &w(3)).await.expect("all are up");
    cluster.crash(owners[0]);
    cluster.boot_slow(owners[0], Duration::from_millis(300)).await;
    cluster.settle().await;
    cluster.isolate(owners[0]);
    let without_fsync = RequestOptions { dw: Some(0), ..R1_W1 };
    session.replace(&bucket, owners[0], KEY, &put("new"), &without_fsync).await.expect("in memory");
    cluster.crash(owners[0]);
    cluster.rejoin(owners[0]);
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    for via in cluster.up() {
        let failure = session.read(&bucket, via, KEY, &R1_W1).await.expect_err("it is gone");
        assert_eq!(failure.code, ErrorCode::SessionNotSatisfied, "{failure}");
        assert!(failure.detail.contains("start a new session"), "{}", failure.detail);
    }
    let mut new = TestSession::default();
    let visible =
        new.read(&bucket, owners[2], KEY, &R1_W1).await.expect("a new session has no context");
    assert_eq!(visible, VisibleValue::values(&["old"]));
}

/// A session read returns only durable data, so its result survives an immediate power loss of all
/// nodes. The result of a plain read may not.
#[tokio::test(start_paused = true)]
async fn session_read_result_survives_a_power_loss_of_all_nodes() {
    for in_session in [true, false] {
        let mut cluster = TestCluster::start(3).await;
        let bucket = TestBucket::create(&cluster, Kind::Set).await;
        for node in cluster.up() {
            cluster.crash(node);
            cluster.boot_slow(node, Duration::from_millis(100)).await;
        }
        cluster.settle().await;
        let owners = bucket.owners(KEY);
        let without_fsync = RequestOptions { w: Some(1), dw: Some(0), ..R1_W1 };
        bucket
            .change(owners[0], KEY, &add(&["x"]), &WriteParams::none(), &without_fsync)
            .await
            .expect("the owners are up");
        let mut session = TestSession::default();
        let read = match in_session {
            true => session.read(&bucket, owners[0], KEY, &R1_W1).await.expect("the owners are up"),
            false => visible_value(
                &bucket.get(owners[0], KEY, None, &R1_W1).await.expect("the owners are up"),
            ),
        };
        assert_eq!(read, VisibleValue::elements(&["x"]), "the write was acknowledged");
        let nodes = cluster.up();
        cluster.crash_all(&nodes);
        cluster.boot_all(&nodes).await;
        cluster.settle().await;
        let after = match in_session {
            true => session.read(&bucket, owners[1], KEY, &R1_W1).await.expect("it exists"),
            false => bucket.read_value(owners[1], KEY).await,
        };
        let expected: &[&str] = if in_session { &["x"] } else { &[] };
        assert_eq!(after, VisibleValue::elements(expected), "in a session: {in_session}");
    }
}

/// A session observes its own deletes.
///
/// Removing, clearing and disabling each have their own dot.
#[tokio::test(start_paused = true)]
async fn session_reads_its_own_removals() {
    let cases = [
        (Kind::Register, put("v"), Operation::Clear, VisibleValue::values(&[])),
        (Kind::Lww, put("v"), Operation::Clear, VisibleValue::values(&[])),
        (Kind::Counter, session_increment(1, 1, 5), Operation::Clear, VisibleValue::Number(0)),
        (Kind::Set, add(&["a", "b"]), remove(&["a"]), VisibleValue::elements(&["b"])),
        (Kind::Flag, Operation::Enable, Operation::Disable, VisibleValue::IsOn(false)),
    ];
    for (kind, first, removal, after) in cases {
        let cluster = TestCluster::start(5).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let mut session = TestSession::default();
        session.change(&bucket, owners[0], KEY, &first, &w(3)).await.expect("all are up");
        session.read(&bucket, owners[0], KEY, &r(1)).await.expect("the owners are up");
        cluster.isolate(owners[0]);
        session
            .replace(&bucket, owners[0], KEY, &removal, &R1_W1)
            .await
            .expect("the node is isolated");
        for owner in &owners[1..] {
            let plain =
                bucket.get(*owner, KEY, None, &R1_W1).await.expect("the local replica replies");
            assert_ne!(visible_value(&plain), after, "{kind}: the removal was not replicated");
        }
        cluster.rejoin(owners[0]);
        for owner in &owners {
            let read = session
                .read(&bucket, *owner, KEY, &R1_W1)
                .await
                .expect("one owner has the removal");
            assert_eq!(read, after, "{kind} through {owner}");
        }
    }
}

/// Session writes follow earlier reads and writes.
///
/// A session's write is ordered after everything that it has observed, on any coordinator, so a
/// read of that coordinator's copy returns both.
#[tokio::test(start_paused = true)]
async fn writes_follow_what_was_read_and_written_before() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Set).await;
    let owners = bucket.owners(KEY);
    cluster.isolate(owners[0]);
    let mut ann = TestSession::default();
    ann.change(&bucket, owners[0], KEY, &add(&["question"]), &R1_W1)
        .await
        .expect("the node is isolated");
    let mut bob = TestSession::default();
    bob.read(&bucket, owners[0], KEY, &R1_W1).await.expect("the local replica replies");
    cluster.rejoin(owners[0]);
    bob.change(&bucket, owners[1], KEY, &add(&["answer"]), &R1_W1)
        .await
        .expect("the coordinator reads first");
    let copy = bucket.get(owners[1], KEY, None, &R1_W1).await.expect("the local replica replies");
    assert_eq!(visible_value(&copy), VisibleValue::elements(&["answer", "question"]));
}

/// Regression test from the simulator: a session wrote twice and two owners missed the first write,
/// so a read of either saw the second write without the first. The coordinator had fetched the
/// session's earlier write but sent only the new change, to owners and fallbacks alike. It now
/// sends its full state.
#[tokio::test(start_paused = true)]
async fn session_write_replicates_the_state_it_depends_on() {
    for owner_is_down in [false, true] {
        let mut cluster = TestCluster::start(5).await;
        let bucket = TestBucket::create(&cluster, Kind::Set).await;
        let owners = bucket.owners(KEY);
        let mut session = TestSession::default();
        cluster.isolate(owners[0]);
        session
            .change(&bucket, owners[0], KEY, &add(&["first"]), &R1_W1)
            .await
            .expect("the node is isolated");
        cluster.rejoin(owners[0]);
        if owner_is_down {
            cluster.crash(owners[2]);
            cluster.settle().await;
        }
        // Prevent the isolated owner from delivering a hint to the third.
        cluster.network.cut(owners[0], owners[2]);
        let options = RequestOptions { timeout_ms: 1000, sloppy: true, ..R1_W1 };
        session
            .change(&bucket, owners[1], KEY, &add(&["second"]), &options)
            .await
            .expect("the owners are up");
        if owner_is_down {
            cluster.boot(owners[2]).await;
        }
        cluster.settle().await;
        let copy = bucket.state(&cluster, owners[2], KEY).expect("it has the second write");
        let both = VisibleValue::elements(&["first", "second"]);
        assert_eq!(
            VisibleValue::from_read_value(&copy.read(0)),
            both,
            "by a hint: {owner_is_down}"
        );
    }
}

/// The coordinator detects that its record is corrupt only when it reads it for the write. It first
/// fetches the session's earlier writes from the other owners, so that no owner has the change
/// without its predecessors.
#[tokio::test(start_paused = true)]
async fn session_write_on_a_corrupt_record_fetches_its_predecessors() {
    let no_hints = HintLimits { bytes_per_owner_max: 0, ..HintLimits::default() };
    for kind in [Kind::Register, Kind::Set] {
        let mut cluster = TestCluster::start_with(3, no_hints).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let (owners, mut session) = (bucket.owners(KEY), TestSession::default());
        let change = |value| if kind == Kind::Set { add(&[value]) } else { put(value) };
        cluster.crash(owners[2]);
        cluster.settle().await;
        session.change(&bucket, owners[0], KEY, &change("1"), &w(2)).await.expect("two are up");
        assert!(cluster.store(owners[0]).damage(Keyspace::Data, &bucket.row(KEY)));
        cluster.boot(owners[2]).await;
        cluster.settle().await;
        session.change(&bucket, owners[0], KEY, &change("2"), &w(3)).await.expect("all are up");
        let state = bucket.state(&cluster, owners[2], KEY).expect("it took part");
        let both = match kind {
            Kind::Set => VisibleValue::elements(&["1", "2"]),
            _ => VisibleValue::values(&["1", "2"]),
        };
        assert_eq!(VisibleValue::from_read_value(&state.read(0)), both);
    }
}

/// A token is bound to its key and its bucket.
#[tokio::test(start_paused = true)]
async fn a_session_token_of_another_key_is_refused() {
    let cluster = TestCluster::start(5).await;
    let (bucket, other) = (
        TestBucket::create(&cluster, Kind::Register).await,
        TestBucket::create(&cluster, Kind::Set).await,
    );
    let via = NodeId(1);
    let token = bucket.apply(via, KEY, &put("v")).await.context;
    for (target, key) in [(&bucket, "another"), (&other, KEY)] {
        let refused = target.get(via, key, Some(token.clone()), &R1_W1).await;
        let failure = refused.expect_err("a token of another key");
        assert_eq!(failure.code, ErrorCode::ContextOtherKey);
    }
}
