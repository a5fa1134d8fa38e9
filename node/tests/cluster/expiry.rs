//! Values with a TTL are visible on every node until they expire. Expiry hides a value without
//! removing it, and uses the cluster time.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::HintLimits;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, WriteEffect, WriteRequest, bucket::Properties, limits::TTL_MS_MAX};

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, put, update, visible_value},
    cluster::{DEFAULT, TestCluster, r, w},
    exchange::assert_trees,
};

const KEY: &str = "k";
const MINUTE_MS: u64 = 60_000;

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}

/// Asserts the values that every node returns, with r=1 and with r=3.
async fn assert_visible(cluster: &TestCluster, bucket: &TestBucket, expected: &[&str]) {
    for via in cluster.up() {
        for options in [r(1), r(3)] {
            let found = bucket.get(via, KEY, None, &options).await.expect("the owners are up");
            assert_eq!(
                visible_value(&found),
                VisibleValue::values(expected),
                "{} through {via}",
                bucket.kind
            );
        }
    }
}

/// Expired values are hidden, and one wrong clock has no effect.
///
/// After expiry the value and its context are still stored, and a write with that context replaces
/// it.
#[tokio::test(start_paused = true)]
async fn value_is_visible_until_it_expires() {
    for kind in [Kind::Register, Kind::Lww] {
        let mut cluster = TestCluster::start(5).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let params = WriteParams::ttl_ms(MINUTE_MS);
        bucket.change(owners[0], KEY, &put("v"), &params, &w(3)).await.expect("the owners are up");
        sleep_ms(MINUTE_MS - 100).await;
        assert_visible(&cluster, &bucket, &["v"]).await;
        sleep_ms(200).await;
        assert_visible(&cluster, &bucket, &[]).await;
        cluster.enable_anti_entropy();
        sleep_ms(10 * MINUTE_MS).await;
        let state = bucket.state(&cluster, owners[0], KEY).expect("it is not removed");
        assert!(!state.is_tombstone());
        let found = bucket.get(owners[1], KEY, None, &DEFAULT).await.expect("the owners are up");
        assert!(!found.context.is_empty(), "the key still has a context");
        let params = WriteParams::context(&found.context);
        bucket
            .change(owners[2], KEY, &put("next"), &params, &w(3))
            .await
            .expect("the owners are up");
        assert_visible(&cluster, &bucket, &["next"]).await;
        bucket.assert_converged(&cluster, KEY, &VisibleValue::values(&["next"])).await;
    }
}

/// A value with a TTL replaces one without, and one owner misses the write. That owner returns
/// after the expiry.
#[tokio::test(start_paused = true)]
async fn value_replaced_by_an_expired_value_is_not_resurrected() {
    for kind in [Kind::Register, Kind::Lww] {
        let limits =
            HintLimits { bytes_per_owner_max: 0, downtime_max: Duration::from_secs(100_000) };
        let mut cluster = TestCluster::start_with(5, limits).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        bucket
            .change(owners[0], KEY, &put("old"), &WriteParams::none(), &w(3))
            .await
            .expect("the owners are up");
        cluster.crash(owners[2]);
        cluster.settle().await;
        let context =
            bucket.get(owners[0], KEY, None, &r(2)).await.expect("the owners are up").context;
        let params = WriteParams { ttl_ms: Some(MINUTE_MS), ..WriteParams::context(&context) };
        bucket.change(owners[0], KEY, &put("short"), &params, &w(2)).await.expect("two are up");
        sleep_ms(2 * MINUTE_MS).await;
        cluster.boot(owners[2]).await;
        cluster.settle().await;
        let found = bucket.get(owners[2], KEY, None, &r(2)).await.expect("the owners are up");
        assert_eq!(
            visible_value(&found),
            VisibleValue::values(&[]),
            "{kind}: another owner has the newer state"
        );
        cluster.enable_anti_entropy();
        sleep_ms(15_000).await;
        assert_visible(&cluster, &bucket, &[]).await;
        assert_trees(&cluster);
    }
}

/// Expired values are hidden, and one wrong clock has no effect.
///
/// A node whose clock is an hour ahead hides no value early. Its records are unchanged, and repair
/// removes nothing.
#[tokio::test(start_paused = true)]
async fn clock_that_is_ahead_does_not_expire_values_on_other_nodes() {
    let mut cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    let params = WriteParams::ttl_ms(10 * MINUTE_MS);
    bucket.change(owners[0], KEY, &put("v"), &params, &w(3)).await.expect("the owners are up");
    let before = bucket.state(&cluster, owners[2], KEY);
    cluster.clock(owners[2]).jump(3_600_000);
    cluster.enable_anti_entropy();
    let ahead = bucket.get(owners[2], KEY, None, &r(3)).await.expect("the owners are up");
    assert_eq!(visible_value(&ahead), VisibleValue::values(&["v"]));
    assert!(ahead.receipt.repaired.is_empty(), "the copies are equal: {:?}", ahead.receipt);
    sleep_ms(3 * 15_000).await;
    for via in &owners[..2] {
        for options in [r(1), r(3)] {
            let found = bucket.get(*via, KEY, None, &options).await.expect("the owners are up");
            assert_eq!(visible_value(&found), VisibleValue::values(&["v"]), "through {via}");
            assert!(found.receipt.repaired.is_empty());
        }
    }
    for owner in &owners {
        assert_eq!(bucket.state(&cluster, *owner, KEY), before, "at {owner}");
        assert_eq!(cluster.status(*owner).await.exchanged, 0, "nothing differed");
    }
    assert_trees(&cluster);
    cluster.clock(owners[2]).jump(-3_600_000);
    assert_visible(&cluster, &bucket, &["v"]).await;
}

/// A write can override the bucket's TTL or disable expiry. A value's expiry time is the same on
/// all owners.
#[tokio::test(start_paused = true)]
async fn bucket_ttl_applies_unless_the_write_sets_one() {
    let cluster = TestCluster::start(5).await;
    let properties = Properties { ttl_ms: Some(MINUTE_MS), ..Properties::default() };
    let bucket = TestBucket::create_with(&cluster, Kind::Register, properties).await;
    let via = NodeId(1);
    for (value, ttl_ms) in [
        ("bucket's", None),
        ("longer", Some(5 * MINUTE_MS)),
        ("forever", Some(WriteRequest::NO_EXPIRY)),
    ] {
        let params = WriteParams { ttl_ms, ..WriteParams::none() };
        bucket.change(via, KEY, &put(value), &params, &w(3)).await.expect("the owners are up");
    }
    assert_visible(&cluster, &bucket, &["bucket's", "forever", "longer"]).await;
    sleep_ms(2 * MINUTE_MS).await;
    assert_visible(&cluster, &bucket, &["forever", "longer"]).await;
    sleep_ms(4 * MINUTE_MS).await;
    assert_visible(&cluster, &bucket, &["forever"]).await;
}

/// A TTL of zero or of more than a hundred years is rejected, and nothing is written.
#[tokio::test(start_paused = true)]
async fn out_of_range_ttl_is_rejected() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    for (ttl_ms, is_valid) in [(0, false), (1, true), (TTL_MS_MAX, true), (TTL_MS_MAX + 1, false)] {
        let key = format!("k{ttl_ms}");
        let params = WriteParams::ttl_ms(ttl_ms);
        let answer = bucket.change(NodeId(1), &key, &put("v"), &params, &DEFAULT).await;
        match answer {
            Ok(_) => assert!(is_valid, "{ttl_ms}"),
            Err(failure) => {
                assert!(!is_valid, "{failure}");
                let outcome = (failure.code, failure.effect);
                assert_eq!(outcome, (ErrorCode::BadOperation, WriteEffect::NotApplied));
                cluster.settle().await;
                for owner in bucket.owners(&key) {
                    assert_eq!(bucket.state(&cluster, owner, &key), None);
                }
            }
        }
    }
}

/// The reply to a get with r=1 is cached unless it depends on the time.
#[tokio::test(start_paused = true)]
async fn cached_reply_ends_with_a_write_and_never_outlives_a_value_in_a_map() {
    let cluster = TestCluster::start(3).await;
    let (bucket, via) = (TestBucket::create(&cluster, Kind::Map).await, NodeId(1));
    let read = async |options| {
        visible_value(&bucket.get(via, KEY, None, &options).await.expect("all are up"))
    };
    bucket
        .change(
            via,
            "time",
            &update(&[("a", Kind::Lww, put("v"))]),
            &WriteParams::ttl_ms(MINUTE_MS),
            &w(3),
        )
        .await
        .expect("all are up");
    let in_a_minute = bucket.get(via, "time", None, &r(3)).await.expect("all are up").expires_ms;
    for (value, expires_ms) in [("old", None), ("new", None), ("brief", in_a_minute)] {
        let change =
            update(&[("a", Kind::Lww, Operation::Put { value: value.into(), expires_ms })]);
        bucket
            .change(NodeId(2), KEY, &change, &WriteParams::none(), &w(3))
            .await
            .expect("all are up");
        assert_eq!(read(r(1)).await, read(r(3)).await, "{value}");
    }
    let before = read(r(1)).await;
    sleep_ms(MINUTE_MS).await;
    assert_ne!(read(r(1)).await, before);
}
