//! Expiry and complete deletion of counters, sets, flags, maxima and maps.

use std::time::Duration;

use atoll_antientropy::{Increment, Kind, Operation, RETRY_WINDOW_MS};
use atoll_node::GC_PERIOD;
use atoll_wire::{
    Channel, Envelope, ErrorCode, ReplicateRequest, Reply, Request, Role, WriteEffect,
    WriteRequest, bucket::Properties,
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, once, put, update, visible_value},
    cluster::{SLOPPY, TestCluster, r, w},
};

const KEY: &str = "k";

/// Long enough for an expiry, two GC rounds and their sweeps.
pub(crate) const GC_TIME: Duration = Duration::from_secs(45);

pub(crate) async fn start_with_gc() -> TestCluster {
    start_nodes_with_gc(3).await
}

async fn start_nodes_with_gc(nodes: u32) -> TestCluster {
    let mut cluster = TestCluster::start(nodes).await;
    cluster.gc_period = Some(GC_PERIOD);
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.settle().await;
    cluster
}

fn is_stored(cluster: &TestCluster, bucket: &TestBucket, key: &str) -> bool {
    bucket.owners(key).into_iter().any(|owner| bucket.state(cluster, owner, key).is_some())
}

#[tokio::test(start_paused = true)]
async fn expired_and_deleted_keys_of_every_kind_leave_no_record() {
    let cluster = start_with_gc().await;
    let fields = [
        ("count", Kind::Counter, once(1)),
        ("best", Kind::Max, Operation::Raise(1)),
        ("name", Kind::Lww, put("v")),
    ];
    let mut buckets = Vec::new();
    for (kind, operation) in [
        (Kind::Counter, once(1)),
        (Kind::Set, add(&["a"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Max, Operation::Raise(1)),
        (Kind::Map, update(&fields)),
    ] {
        let properties = Properties { ttl_ms: Some(2000), ..Properties::default() };
        let bucket = TestBucket::create_with(&cluster, kind, properties).await;
        let (via, forever) = (cluster.up()[0], WriteParams::ttl_ms(WriteRequest::NO_EXPIRY));
        for key in ["deleted", "kept"] {
            bucket.change(via, key, &operation, &forever, &w(3)).await.expect("all are up");
        }
        bucket.apply(via, "deleted", &Operation::Clear).await;
        for (key, expires) in [("expired", true), ("kept", false)] {
            bucket.apply(via, key, &operation).await;
            let read = bucket.get(via, key, None, &r(3)).await.expect("all are up");
            assert_eq!(read.expires_ms.is_some(), expires, "{kind} {key}");
        }
        buckets.push(bucket);
    }
    sleep(GC_TIME).await;
    for bucket in &buckets {
        let stored = ["expired", "deleted", "kept"].map(|key| is_stored(&cluster, bucket, key));
        assert_eq!(stored, [false, false, true], "{}", bucket.kind);
    }
}

#[tokio::test(start_paused = true)]
async fn extension_that_only_an_unreachable_owner_has_prevents_the_delete() {
    let mut cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Set).await.tolerating_timeouts();
    let owners = bucket.owners(KEY);
    let brief = WriteParams::ttl_ms(20_000);
    bucket.change(owners[0], KEY, &add(&["a"]), &brief, &w(3)).await.expect("all are up");
    let context = bucket.get(owners[0], KEY, None, &r(3)).await.expect("all are up").context;
    cluster.crash_all(&owners[..2]);
    let forever = WriteParams { context, ..WriteParams::ttl_ms(WriteRequest::NO_EXPIRY) };
    let failed = bucket.change(owners[2], KEY, &Operation::Touch, &forever, &w(1)).await;
    assert_eq!(failed.expect_err("one owner is no majority").effect, WriteEffect::Applied(1));
    cluster.crash_all(&owners[2..]);
    cluster.boot_all(&owners[..2]).await;
    sleep(2 * GC_TIME).await;
    bucket.apply(owners[0], KEY, &add(&["b"])).await;
    cluster.boot_all(&owners[2..]).await;
    cluster.settle().await;
    let expected = VisibleValue::Elements(vec!["a".into(), "b".into()]);
    assert_eq!(bucket.read_value(owners[0], KEY).await, expected);
}

/// Returns two writes of each kind whose second one does not replace the first.
fn accumulating_writes() -> [(Kind, Operation, Operation); 5] {
    let field = |name| update(&[(name, Kind::Lww, put("v"))]);
    [
        (Kind::Counter, once(100), once(1)),
        (Kind::Set, add(&["a"]), add(&["b"])),
        (Kind::Flag, Operation::Enable, Operation::Touch),
        (Kind::Max, Operation::Raise(100), Operation::Raise(1)),
        (Kind::Map, field("a"), field("b")),
    ]
}

/// Both fallbacks hold the value as a hint. An extension that only they acknowledged would reach
/// the owners after these have deleted the value.
#[tokio::test(start_paused = true)]
async fn ttl_change_that_only_fallbacks_could_acknowledge_is_refused() {
    let properties = Properties { ttl_ms: Some(60_000), ..Properties::default() };
    for (kind, first, second) in accumulating_writes() {
        let cluster = start_nodes_with_gc(5).await;
        let bucket = TestBucket::create_with(&cluster, kind, properties).await;
        let owners = bucket.owners(KEY);
        let fallback = cluster.up().into_iter().find(|node| !owners.contains(node)).unwrap();
        cluster.split(&owners[1..]);
        cluster.settle().await;
        let ordinary = WriteParams::none();
        bucket.change(owners[0], KEY, &first, &ordinary, &SLOPPY).await.expect("it is sloppy");
        let context = bucket.get(owners[0], KEY, None, &SLOPPY).await.expect("hints count").context;
        let blind = WriteParams::ttl_ms(WriteRequest::NO_EXPIRY);
        let with_context = WriteParams { context, ..blind.clone() };
        for (side, via) in [(&owners[1..], owners[0]), (&owners[..], fallback)] {
            cluster.split(side);
            cluster.settle().await;
            for forever in [&blind, &with_context] {
                let refused = bucket.change(via, KEY, &second, forever, &SLOPPY).await;
                let failure = refused.expect_err("no majority of the owners is reachable");
                assert_eq!(failure.effect, WriteEffect::NotApplied, "{kind}: {failure:?}");
                assert!(failure.detail.starts_with("cannot change the TTL"), "{}", failure.detail);
            }
            bucket.change(via, KEY, &second, &ordinary, &SLOPPY).await.expect("it is no change");
        }
    }
}

/// One owner has missed the change, and writes the key many times while it is cut off from the
/// others.
#[tokio::test(start_paused = true)]
async fn ttl_change_survives_the_writes_of_an_owner_that_has_missed_it() {
    let properties = Properties { ttl_ms: Some(2000), ..Properties::default() };
    for (kind, first, second) in accumulating_writes() {
        let cluster = start_nodes_with_gc(5).await;
        let bucket = TestBucket::create_with(&cluster, kind, properties).await;
        let owners = bucket.owners(KEY);
        let brief = WriteParams::ttl_ms(10_000);
        bucket.change(owners[0], KEY, &first, &brief, &w(3)).await.expect("all are up");
        let expected = bucket.read_value(owners[0], KEY).await;
        cluster.split(&owners[1..]);
        cluster.settle().await;
        let forever = WriteParams::ttl_ms(WriteRequest::NO_EXPIRY);
        let changed = bucket.change(owners[1], KEY, &Operation::Touch, &forever, &SLOPPY).await;
        changed.expect("two owners are reachable");
        let ordinary = WriteParams::none();
        for pause_ms in [1000; 8].into_iter().chain([3000; 20]) {
            let written = bucket.change(owners[0], KEY, &second, &ordinary, &SLOPPY);
            written.await.expect("an ordinary write stays available");
            sleep(Duration::from_millis(pause_ms)).await;
        }
        cluster.heal();
        sleep(GC_TIME).await;
        match bucket.read_value(owners[0], KEY).await {
            // The first of the later increments belong to the same running total.
            VisibleValue::Number(sum) => assert!(sum >= 100, "{sum}"),
            found => assert_eq!(found, expected, "{kind}"),
        }
    }
}

/// Enabling replaces the flag's dots, so an outdated deadline would apply to the whole key.
#[tokio::test(start_paused = true)]
async fn write_through_a_lagging_owner_inherits_the_changed_ttl() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Flag).await;
    let owners = bucket.owners(KEY);
    let brief = WriteParams::ttl_ms(20_000);
    bucket.change(owners[0], KEY, &Operation::Enable, &brief, &w(3)).await.expect("all are up");
    cluster.network.cut(owners[1], owners[0]);
    let forever = WriteParams::ttl_ms(WriteRequest::NO_EXPIRY);
    bucket.change(owners[1], KEY, &Operation::Touch, &forever, &w(2)).await.expect("two are up");
    bucket.apply(owners[0], KEY, &Operation::Enable).await;
    cluster.heal();
    sleep(GC_TIME).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::IsOn(true));
}

/// The sweep needs all owners, so the writes must remove the expired windows.
#[tokio::test(start_paused = true)]
async fn busy_key_stays_small_while_an_owner_is_down() {
    let mut cluster = start_with_gc().await;
    let properties = Properties { ttl_ms: Some(50), ..Properties::default() };
    let bucket = TestBucket::create_with(&cluster, Kind::Counter, properties).await;
    let owners = bucket.owners(KEY);
    cluster.crash(owners[2]);
    cluster.settle().await;
    for _ in 0..200 {
        sleep(Duration::from_millis(100)).await;
        bucket.apply(owners[0], KEY, &once(1)).await;
    }
    let found = bucket.get(owners[0], KEY, None, &r(2)).await.expect("two owners are up");
    assert_eq!(visible_value(&found), VisibleValue::Number(1));
    let bytes = bucket.state(&cluster, owners[0], KEY).expect("it is stored").encode().len();
    assert!(bytes < 1500, "{bytes}");
}

#[tokio::test(start_paused = true)]
async fn retried_increment_does_not_undo_a_later_ttl_change() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let first = Operation::Increment(Increment::Identified { operation: 7, by: 1 });
    let brief = WriteParams::ttl_ms(4000);
    let forever = WriteParams::ttl_ms(WriteRequest::NO_EXPIRY);
    bucket.change(owners[0], KEY, &first, &brief, &w(2)).await.expect("all are up");
    bucket.change(owners[1], KEY, &once(100), &forever, &w(2)).await.expect("all are up");
    bucket.change(owners[2], KEY, &first, &brief, &w(2)).await.expect("all are up");
    sleep(Duration::from_secs(5)).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(101));
}

/// Once a key holds many expired windows, the next write through the other owners removes them,
/// together with content whose extension is still on its way.
#[tokio::test(start_paused = true)]
async fn ttl_change_is_not_acknowledged_after_other_writes_could_remove_the_value() {
    for (windows, is_acknowledged) in [(1, true), (16, false)] {
        let cluster = TestCluster::start(3).await;
        let bucket = TestBucket::create(&cluster, Kind::Counter).await;
        let owners = bucket.owners(KEY);
        let mut context = Bytes::new();
        for _ in 0..windows {
            sleep(Duration::from_millis(200)).await;
            let brief = WriteParams::ttl_ms(100);
            bucket.change(owners[0], KEY, &once(1), &brief, &w(3)).await.expect("all are up");
            context = bucket.get(owners[0], KEY, None, &r(3)).await.expect("all are up").context;
        }
        for other in &owners[1..] {
            cluster.network.set_delay(owners[0], *other, Duration::from_millis(150));
        }
        let forever = WriteParams { context, ..WriteParams::ttl_ms(WriteRequest::NO_EXPIRY) };
        let changed = bucket.change(owners[0], KEY, &Operation::Touch, &forever, &w(2)).await;
        let expected = if is_acknowledged { None } else { Some(WriteEffect::Unknown) };
        assert_eq!(changed.err().map(|failure| failure.effect), expected, "{windows} windows");
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_increments_of_a_session_never_count_again() {
    let cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let first = Operation::Increment(Increment::Session { session: 7, sequence: 1, total: 5 });
    bucket.apply(owners[0], KEY, &first).await;
    bucket.apply(owners[0], KEY, &Operation::Clear).await;
    sleep(GC_TIME).await;
    bucket.apply(owners[1], KEY, &first).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(0));

    sleep(Duration::from_millis(RETRY_WINDOW_MS) + GC_TIME).await;
    assert!(!is_stored(&cluster, &bucket, KEY));
    let next = Operation::Increment(Increment::Resumed { session: 7, sequence: 2, total: 6 });
    let refused = bucket.change(owners[2], KEY, &next, &WriteParams::none(), &w(2)).await;
    assert_eq!(refused.expect_err("the session has ended").code, ErrorCode::CounterSessionEnded);
}

/// The tombstone of another key raises the watermark above the counter's. A delayed copy of the
/// increment then makes each owner join across that watermark.
#[tokio::test(start_paused = true)]
async fn join_keeps_the_tombstone_of_a_counter_within_its_retry_window() {
    let cluster = start_with_gc().await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let increment = Operation::Increment(Increment::Session { session: 7, sequence: 1, total: 5 });
    bucket.apply(owners[0], KEY, &increment).await;
    let delayed = bucket.state(&cluster, owners[0], KEY).expect("it is stored").encode();
    bucket.apply(owners[0], KEY, &Operation::Clear).await;
    let neighbor = &bucket.keys_in_same_partition(&bucket.row(KEY), 1)[0];
    bucket.apply(owners[0], neighbor, &once(1)).await;
    bucket.apply(owners[0], neighbor, &Operation::Clear).await;
    sleep(GC_TIME).await;
    assert!(!is_stored(&cluster, &bucket, neighbor));

    for owner in &owners {
        let envelope = Envelope {
            epoch: cluster.view.epoch(),
            remaining_ms: 1000,
            operation: 1,
            bucket: bucket.id,
            trace: false,
            role: Role::Node,
            may_release: false,
            traceparent: None,
            definition: None,
            sent_ms: 0,
            api_token: None,
        };
        let copy = ReplicateRequest::durable(KEY.into(), delayed.clone().into());
        let port = cluster.network.port(*owner);
        let call = port.call(*owner, Channel::Bulk, envelope, Request::Replicate(copy));
        let (_, reply) = call.await.expect("it is up");
        assert!(matches!(reply, Reply::Replicated(_)), "{reply:?}");
    }
    bucket.apply(owners[1], KEY, &increment).await;
    assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(0));
}

/// Regression test: the step ended the retry window, and the next increment of the session brought
/// back its deleted total.
#[tokio::test(start_paused = true)]
async fn step_of_all_clocks_does_not_shorten_the_retry_window() {
    let window = Duration::from_millis(RETRY_WINDOW_MS);
    let total =
        |sequence, total| Operation::Increment(Increment::Session { session: 7, sequence, total });
    for restarts in [false, true] {
        let mut cluster = start_with_gc().await;
        let bucket = TestBucket::create(&cluster, Kind::Counter).await;
        let owners = bucket.owners(KEY);
        sleep(window).await;
        bucket.apply(owners[0], KEY, &total(1, 5)).await;
        bucket.apply(owners[0], KEY, &Operation::Clear).await;
        owners.iter().for_each(|owner| cluster.clock(*owner).jump(86_400_000));
        if restarts {
            cluster.crash_all(&owners);
            cluster.boot_all(&owners).await;
        }
        sleep(3 * GC_TIME).await;
        bucket.apply(owners[1], KEY, &total(2, 6)).await;
        assert_eq!(bucket.read_value(owners[0], KEY).await, VisibleValue::Number(1), "{restarts}");

        bucket.apply(owners[0], KEY, &Operation::Clear).await;
        sleep(window + GC_TIME).await;
        assert!(!is_stored(&cluster, &bucket, KEY));
    }
}
