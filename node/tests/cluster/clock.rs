//! The clocks of a node, and the cluster time that makes one wrong wall clock harmless.

#![expect(clippy::disallowed_methods, reason = "the tests compare with a correct clock")]

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::{Clock, SkewedClock, SystemClock};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, WriteEffect, bucket::Properties};
use tokio::time::sleep;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, add, once, put, update, visible_value},
    cluster::{TestCluster, r, w},
};

const HOUR_MS: i64 = 3_600_000;
const TTL: Duration = Duration::from_secs(20);
const TTL_MS: u64 = TTL.as_secs() * 1000;
const WRONG: NodeId = NodeId(1);

fn operations() -> [(Kind, Operation); 7] {
    [
        (Kind::Register, put("v")),
        (Kind::Lww, put("v")),
        (Kind::Counter, once(1)),
        (Kind::Set, add(&["a"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Max, Operation::Raise(1)),
        (Kind::Map, update(&[("name", Kind::Lww, put("v"))])),
    ]
}

/// Asserts that every node reads both keys of each bucket as written, or as never written.
async fn assert_live(cluster: &TestCluster, buckets: &[TestBucket], is_live: bool) {
    for bucket in buckets {
        for via in cluster.up() {
            let read = async |key| {
                visible_value(&bucket.get(via, key, None, &r(2)).await.expect("two owners are up"))
            };
            for key in ["own", "default"] {
                let has_value = read(key).await != read("absent").await;
                assert_eq!(has_value, is_live, "{} `{key}` through {via}", bucket.kind);
            }
        }
    }
}

/// Expired values are hidden, and one wrong clock has no effect.
///
/// The wrong node is restarted in half of the runs, also while a third node is down.
#[tokio::test(start_paused = true)]
async fn ttl_lasts_as_long_as_requested_with_one_wrong_clock() {
    for (wrong_ms, restarts) in
        [HOUR_MS, -HOUR_MS].into_iter().flat_map(|ms| [(ms, false), (ms, true)])
    {
        let mut cluster = TestCluster::start(3).await;
        let mut buckets = Vec::new();
        for (kind, _) in operations() {
            let properties = Properties { ttl_ms: Some(TTL_MS), ..Properties::default() };
            buckets.push(TestBucket::create_with(&cluster, kind, properties).await);
        }
        cluster.clock(WRONG).jump(wrong_ms);
        if restarts {
            cluster.settle().await;
            cluster.crash_all(&[WRONG, NodeId(3)]);
            cluster.boot(WRONG).await;
            cluster.settle().await;
        }
        for (bucket, (_, operation)) in buckets.iter().zip(operations()) {
            for (key, params) in
                [("own", WriteParams::ttl_ms(TTL_MS)), ("default", WriteParams::none())]
            {
                let stored = bucket.change(WRONG, key, &operation, &params, &w(2)).await;
                assert_eq!(stored.expect("two owners are up").receipt.coordinator, WRONG.0);
            }
        }
        sleep(TTL - Duration::from_secs(2)).await;
        assert_live(&cluster, &buckets, true).await;
        sleep(Duration::from_secs(3)).await;
        assert_live(&cluster, &buckets, false).await;
    }
}

/// Expired values are hidden, and one wrong clock has no effect.
///
/// All nodes restart, and two with different clocks return first.
#[tokio::test(start_paused = true)]
async fn node_without_a_confirmed_time_refuses_only_what_depends_on_it() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (ttl, none) = (WriteParams::ttl_ms(10 * TTL_MS), WriteParams::none());
    bucket.change(WRONG, "k", &put("v"), &ttl, &w(3)).await.expect("all are up");
    cluster.crash_all(&cluster.up());
    cluster.clock(WRONG).jump(HOUR_MS);
    cluster.boot_all(&[WRONG, NodeId(2)]).await;
    cluster.settle().await;
    for via in cluster.up() {
        bucket.change(via, "plain", &put("v"), &none, &w(2)).await.expect("it needs no time");
        let write = bucket.change(via, "new", &put("v"), &ttl, &w(2)).await.expect_err("no time");
        assert_eq!((write.code, write.effect), (ErrorCode::ClockSkew, WriteEffect::NotApplied));
    }
    // The value has expired by one clock and not by the other, and either may be the wrong one.
    for via in cluster.up() {
        let read = bucket.get(via, "k", None, &r(1)).await.expect_err("it depends on the time");
        assert_eq!(read.code, ErrorCode::ClockSkew);
        bucket.get(via, "plain", None, &r(1)).await.expect("it needs no time");
    }

    cluster.boot(NodeId(3)).await;
    cluster.settle().await;
    assert_eq!(bucket.read_value(WRONG, "k").await, VisibleValue::values(&["v"]));
}

/// Every write advances the hybrid clock of its coordinator, even one that needs no timestamp.
#[tokio::test(start_paused = true)]
async fn clock_that_was_ahead_leaves_no_timestamps_in_the_future() {
    let cluster = TestCluster::start(3).await;
    let counter = TestBucket::create(&cluster, Kind::Counter).await;
    let lww = TestBucket::create(&cluster, Kind::Lww).await;
    cluster.clock(WRONG).jump(HOUR_MS);
    counter.apply(WRONG, "k", &once(1)).await;
    cluster.clock(WRONG).jump(-HOUR_MS);
    cluster.settle().await;
    lww.apply(WRONG, "k", &put("v")).await;
    let stamp_ms = lww.state(&cluster, WRONG, "k").and_then(|state| state.latest_stamp_ms());
    assert!(stamp_ms.expect("the value is stored") <= cluster.clock(WRONG).wall_ms());
}

#[test]
fn skewed_clock_is_offset_by_the_configured_amount() {
    let clock = SkewedClock::default();
    for ahead_ms in [3_600_000, -3_600_000, 0] {
        clock.set_ahead(ahead_ms);
        let before = SystemClock.wall_ms();
        let skewed_ms = clock.wall_ms();
        let after = SystemClock.wall_ms();
        let expected =
            before.saturating_add_signed(ahead_ms)..=after.saturating_add_signed(ahead_ms);
        assert!(expected.contains(&skewed_ms), "{skewed_ms} is not in {expected:?}");
    }
    clock.set_ahead(i64::MIN);
    assert_eq!(clock.wall_ms(), 0);
}
