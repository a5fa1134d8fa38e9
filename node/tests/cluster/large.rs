//! Large keys: size limits on changes, and keys that exceed the limit after a network partition
//! heals.

use std::time::Duration;

use atoll_antientropy::{FieldChange, Kind, MapField, Operation};
use atoll_node::HintLimits;
use atoll_ring::NodeId;
use atoll_wire::{
    ErrorCode, ReadRepairMode, WriteEffect,
    limits::{STATE_BYTES_MAX, VALUE_BYTES_MAX},
};
use bytes::Bytes;

use crate::{
    bucket::{TestBucket, VisibleValue, WriteParams, put, update},
    cluster::{RequestOptions, TestCluster, blind, r, values, w},
};

const KEY: &str = "k";

/// The number of maximum-size values that fit in one key, allowing for metadata.
const VALUES_PER_KEY: usize = STATE_BYTES_MAX / VALUE_BYTES_MAX - 1;

/// A map accepts 1 MiB fields up to the state size limit. Existing fields can still be replaced or
/// removed, which frees space.
#[tokio::test(start_paused = true)]
async fn a_change_that_would_make_a_key_too_large_is_refused() {
    let cluster = TestCluster::start(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Map).await;
    let via = bucket.owners(KEY)[0];
    let value = "v".repeat(VALUE_BYTES_MAX);
    let set = |number: usize| update(&[(&format!("f{number}"), Kind::Lww, put(&value))]);
    for number in 0..VALUES_PER_KEY {
        bucket.apply(via, KEY, &set(number)).await;
    }
    let params = WriteParams::none();
    let failure =
        bucket.change(via, KEY, &set(VALUES_PER_KEY), &params, &w(2)).await.expect_err("too large");
    assert_eq!((failure.code, failure.effect), (ErrorCode::ValueTooLarge, WriteEffect::NotApplied));
    bucket.apply(via, KEY, &set(0)).await; // Same size as the value that it replaces.
    let VisibleValue::Fields(fields) = bucket.read_value(via, KEY).await else { panic!("a map") };
    assert_eq!(fields.len(), VALUES_PER_KEY, "nothing of the refused change is there");

    let first = MapField { name: Bytes::from_static(b"f0"), kind: Kind::Lww };
    bucket.apply(via, KEY, &Operation::Update(vec![(first, FieldChange::Remove)])).await;
    bucket.apply(via, KEY, &set(VALUES_PER_KEY)).await;
}

/// Five isolated nodes each fill a key up to the limit. The merged state exceeds the limit but can
/// still be read, repaired and deleted.
#[tokio::test(start_paused = true)]
async fn key_that_exceeds_the_limit_after_a_merge_is_still_usable() {
    let no_hints =
        HintLimits { bytes_per_owner_max: 0, downtime_max: Duration::from_secs(100_000) };
    let cluster = TestCluster::start_with_replicas(5, 5, no_hints).await;
    let nodes: Vec<NodeId> = cluster.up();
    nodes.iter().for_each(|node| cluster.isolate(*node));
    cluster.settle().await;
    let value = "v".repeat(VALUE_BYTES_MAX);
    for node in &nodes {
        for _ in 0..VALUES_PER_KEY {
            cluster
                .put(*node, KEY, &value, &blind(), &w(1))
                .await
                .expect("the node stores it locally");
        }
        let failure = cluster.put(*node, KEY, &value, &blind(), &w(1)).await;
        assert_eq!(failure.expect_err("too large").code, ErrorCode::ValueTooLarge);
    }
    cluster.heal();
    cluster.settle().await;

    let long_timeout =
        RequestOptions { timeout_ms: 20_000, repair: ReadRepairMode::Blocking, ..r(5) };
    let all = cluster.get(nodes[0], KEY, &long_timeout).await.expect("it can be sent");
    assert_eq!(values(&all).len(), nodes.len() * VALUES_PER_KEY);
    for node in &nodes {
        let state = cluster.state(*node, KEY).expect("repaired");
        assert_eq!(state.siblings(), nodes.len() * VALUES_PER_KEY, "{node}");
    }
    let failure = cluster.put(nodes[1], KEY, "more", &blind(), &w(1)).await;
    let code = failure.expect_err("it is too large already").code;
    assert!(matches!(code, ErrorCode::TooManySiblings | ErrorCode::ValueTooLarge), "{code:?}");
    cluster
        .delete(nodes[2], KEY, &blind(), &RequestOptions { w: Some(5), ..long_timeout })
        .await
        .expect("the delete succeeds");
    cluster.assert_converged(KEY, &[]).await;
}
