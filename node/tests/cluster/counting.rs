//! Counters without client state, and operation IDs: a retry counts once, and a different change is
//! never mistaken for a retry.

use std::time::Duration;

use atoll_antientropy::{Increment, Kind, Operation, RETRY_WINDOW_MS};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, Failure, WriteEffect, WriteResponse};
use tokio::time::sleep;

use crate::{
    bucket::{
        TestBucket, VisibleValue, WriteParams, add, once, put, session_increment, update,
        visible_value,
    },
    cluster::{RequestOptions, TestCluster, r, w},
};

const KEY: &str = "k";

/// Applies a change with an explicit operation ID.
async fn change_with_id(
    bucket: &TestBucket,
    via: NodeId,
    key: &str,
    operation: &Operation,
    operation_id: u128,
    options: &RequestOptions,
) -> Result<WriteResponse, Failure> {
    let params = WriteParams { operation: Some(operation_id), ..WriteParams::none() };
    bucket.change(via, key, operation, &params, options).await
}

/// Counters do not depend on client files.
///
/// Regression test: a client's running total was rolled back, and its increments were acknowledged
/// but lost. Clients now need no state. Hundreds of one-shot clients, using every node and spanning
/// crashes, are all counted, and the counter stores one entry per coordinator and crash instead of
/// one per client.
#[tokio::test(start_paused = true)]
async fn counters_need_no_client_state() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let mut expected = 0;
    for owner in owners.clone() {
        for number in 0..200 {
            let nodes = cluster.up();
            bucket.apply(nodes[number % nodes.len()], KEY, &once(1)).await;
            expected += 1;
        }
        cluster.crash(owner);
        cluster.settle().await;
        bucket.apply(cluster.up()[0], KEY, &once(1)).await;
        expected += 1;
        cluster.boot(owner).await;
        cluster.settle().await;
    }
    let found = bucket.get(owners[0], KEY, None, &r(3)).await.expect("all are up");
    assert_eq!(visible_value(&found), VisibleValue::Number(expected));
    let state = bucket.state(&cluster, owners[0], KEY).expect("an owner");
    assert!(state.encode().len() < 500, "{} bytes for 603 clients", state.encode().len());
}

/// The increment is retried concurrently on another coordinator, and again after all nodes restart.
#[tokio::test(start_paused = true)]
async fn increment_with_an_operation_id_counts_once() {
    let mut cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = bucket.owners(KEY);
    let five = session_increment(777, 1, 5);
    let options = w(2);
    let (first, second) = tokio::join!(
        change_with_id(&bucket, owners[0], KEY, &five, 777, &options),
        change_with_id(&bucket, owners[1], KEY, &five, 777, &options),
    );
    first.and(second).expect("all are up");
    let nodes = cluster.up();
    cluster.crash_all(&nodes);
    cluster.boot_all(&nodes).await;
    cluster.settle().await;
    for owner in &owners {
        change_with_id(&bucket, *owner, KEY, &five, 777, &w(3)).await.expect("a retry succeeds");
        assert_eq!(bucket.read_value(*owner, KEY).await, VisibleValue::Number(5));
    }
}

/// One operation ID identifies one write.
///
/// Regression test: two puts with the same operation ID both succeeded, but readers saw only the
/// first because the second was treated as a retry. Every coordinator that has the first put now
/// rejects the second, even after a restart. The first can still be retried, and the ID can be
/// reused on another key.
#[tokio::test(start_paused = true)]
async fn reusing_an_operation_id_for_a_different_change_is_rejected() {
    let field = |value| update(&[("name", Kind::Register, put(value))]);
    let cases = [
        (Kind::Register, put("debit"), vec![put("credit"), Operation::Clear]),
        (Kind::Lww, put("debit"), vec![put("credit"), Operation::Clear]),
        (Kind::Map, field("debit"), vec![field("credit")]),
        (Kind::Counter, session_increment(777, 1, 10), vec![session_increment(777, 1, 99)]),
    ];
    for (kind, first, others) in cases {
        let mut cluster = TestCluster::start(5).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        change_with_id(&bucket, owners[0], KEY, &first, 777, &w(3)).await.expect("all are up");
        let stored = bucket.read_value(owners[0], KEY).await;
        let read_context =
            bucket.get(owners[0], KEY, None, &r(3)).await.expect("the owners are up").context;
        cluster.crash(owners[0]);
        cluster.boot(owners[0]).await;
        cluster.settle().await;
        for owner in &owners {
            for (other, context) in
                others.iter().flat_map(|change| [(change, None), (change, Some(&read_context))])
            {
                let context = context.cloned().unwrap_or_default();
                let params = WriteParams { operation: Some(777), context, ..WriteParams::none() };
                let refused = bucket.change(*owner, KEY, other, &params, &w(3)).await;
                let failure = refused.expect_err("a different change with the same operation ID");
                assert_eq!(failure.code, ErrorCode::OperationIdReused, "{kind}: {failure}");
                assert_eq!(failure.effect, WriteEffect::NotApplied, "{kind}: {failure}");
                assert!(
                    failure.detail.contains("already used for a different change"),
                    "{failure}"
                );
            }
            change_with_id(&bucket, *owner, KEY, &first, 777, &w(3))
                .await
                .expect("a retry succeeds");
            assert_eq!(bucket.read_value(*owner, KEY).await, stored, "{kind} through {owner}");
        }
        change_with_id(&bucket, owners[1], "other", &others[0], 777, &w(3))
            .await
            .expect("another key");
        assert_ne!(bucket.read_value(owners[1], "other").await, stored, "{kind}");
    }
}

/// Two partitioned coordinators accept the same operation ID for different values. Neither can
/// reject its write, so readers get both values.
#[tokio::test(start_paused = true)]
async fn concurrent_values_with_one_operation_id_are_both_returned() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    cluster.isolate(owners[0]);
    change_with_id(&bucket, owners[0], KEY, &put("debit"), 777, &w(1))
        .await
        .expect("the node is isolated");
    change_with_id(&bucket, owners[1], KEY, &put("credit"), 777, &w(2)).await.expect("two owners");
    cluster.rejoin(owners[0]);
    cluster.settle().await;
    assert_eq!(bucket.read_value(owners[1], KEY).await, VisibleValue::values(&["credit", "debit"]));
}

/// Set operations are idempotent anyway, so the operation ID is ignored and nothing is rejected.
#[tokio::test(start_paused = true)]
async fn idempotent_operations_ignore_the_operation_id() {
    let cluster = TestCluster::start(5).await;
    let bucket = TestBucket::create(&cluster, Kind::Set).await;
    let owners = bucket.owners(KEY);
    for element in ["a", "b"] {
        change_with_id(&bucket, owners[0], KEY, &add(&[element]), 777, &w(3))
            .await
            .expect("the owners are up");
    }
    assert_eq!(bucket.read_value(owners[1], KEY).await, VisibleValue::elements(&["a", "b"]));
}

fn identified(kind: Kind, operation: u128) -> Operation {
    let increment = Operation::Increment(Increment::Identified { operation, by: 1 });
    if kind == Kind::Map { update(&[("hits", Kind::Counter, increment)]) } else { increment }
}

/// Returns the size of the key's state on a node.
fn state_bytes(cluster: &TestCluster, bucket: &TestBucket, node: NodeId) -> usize {
    bucket.state(cluster, node, KEY).expect("the key was written").encode().len()
}

/// An increment with an operation ID counts once.
///
/// Each ID is retried ten minutes later through another node.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn counter_accepts_operation_ids_indefinitely_with_bounded_state() {
    for kind in [Kind::Counter, Kind::Map] {
        let cluster = TestCluster::start(3).await;
        let (bucket, mut sizes) = (TestBucket::create(&cluster, kind).await, Vec::new());
        for minute in 0..30_u32 {
            for id in minute * 50..(minute + 1) * 50 {
                bucket.apply(NodeId(id % 3 + 1), KEY, &identified(kind, id.into())).await;
                if let Some(old) = id.checked_sub(500) {
                    bucket.apply(NodeId(id % 3 + 1), KEY, &identified(kind, old.into())).await;
                }
            }
            sleep(Duration::from_secs(59)).await;
            sizes.push(state_bytes(&cluster, &bucket, NodeId(1)));
        }
        assert!(sizes[29] < sizes[14] * 12 / 10, "{sizes:?}");
        let value = format!("{:?}", bucket.read_value(NodeId(1), KEY).await);
        assert!(value.contains("Number(1500)"), "{value}");
    }
}

/// The first attempt reaches only its coordinator, which returns long after the retry.
#[tokio::test(start_paused = true)]
async fn retry_counts_once_if_the_first_attempt_arrives_after_the_window() {
    let mut cluster = TestCluster::start(3).await;
    cluster.enable_anti_entropy();
    let bucket = TestBucket::create(&cluster, Kind::Counter).await;
    let ([first, second], increment) = ([1, 2].map(NodeId), |id| identified(Kind::Counter, id));
    cluster.isolate(first);
    change_with_id(&bucket, first, KEY, &increment(1), 1, &w(1)).await.expect("one owner");
    for id in 1..=800 {
        bucket.apply(second, KEY, &increment(id)).await;
    }
    for id in 801..=804 {
        sleep(Duration::from_secs(200)).await;
        bucket.apply(second, KEY, &increment(id)).await;
    }
    cluster.rejoin(first);
    for id in 805..=808 {
        sleep(Duration::from_secs(20)).await;
        bucket.apply(second, KEY, &increment(id)).await;
    }
    assert_eq!(bucket.read_value(first, KEY).await, VisibleValue::Number(808));
    assert!(state_bytes(&cluster, &bucket, second) < 1000);
}

#[tokio::test(start_paused = true)]
async fn retry_counts_once_after_a_step_of_all_clocks() {
    check_retry_after_clock_step(Kind::Counter, false).await;
}

/// An increment with an operation ID counts once.
///
/// Regression test: a restarted node did not know of the step, and forgot the IDs at once.
#[tokio::test(start_paused = true)]
async fn retry_counts_once_after_a_step_of_all_clocks_and_a_restart() {
    check_retry_after_clock_step(Kind::Counter, true).await;
}

#[tokio::test(start_paused = true)]
async fn retry_counts_once_in_a_map_after_a_step_of_all_clocks_and_a_restart() {
    check_retry_after_clock_step(Kind::Map, true).await;
}

/// Retries an increment of a large counter 100 seconds after all clocks have jumped a day ahead.
async fn check_retry_after_clock_step(kind: Kind, restarts: bool) {
    let mut cluster = crate::key_expiry::start_with_gc().await;
    let bucket = TestBucket::create(&cluster, kind).await;
    let (node, increment) = (NodeId(1), |id| identified(kind, id));
    sleep(Duration::from_millis(RETRY_WINDOW_MS)).await; // The start counts as a step.
    for id in 1..=800 {
        bucket.apply(node, KEY, &increment(id)).await;
    }
    let nodes = cluster.up();
    nodes.iter().for_each(|node| cluster.clock(*node).jump(86_400_000));
    if restarts {
        cluster.crash_all(&nodes);
        cluster.boot_all(&nodes).await;
    }
    for id in [801, 802, 803, 804, 1] {
        sleep(Duration::from_secs(20)).await;
        bucket.apply(node, KEY, &increment(id)).await;
    }
    let value = format!("{:?}", bucket.read_value(node, KEY).await);
    assert!(value.contains("Number(804)"), "{value}");

    for id in 805..=840 {
        sleep(Duration::from_secs(20)).await;
        bucket.apply(node, KEY, &increment(id)).await;
    }
    assert!(state_bytes(&cluster, &bucket, node) < 4000, "the old IDs are forgotten later");
}
