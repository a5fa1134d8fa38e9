//! The retention of the operation IDs of strong buckets when the cluster time steps.

use std::time::Duration;

use atoll_client::{Client, Options, ReadValue, operation_shard_key};
use tokio::time::sleep;

use super::fixture::{Shop, in_bucket};

const DAY_MS: i64 = 86_400_000;
const MINUTE: Duration = Duration::from_secs(60);

/// Returns operation IDs of transactions that share one shard.
fn colliding_ids() -> impl Iterator<Item = u128> {
    (1..).filter(|id| operation_shard_key(*id, b"") == operation_shard_key(1, b""))
}

/// Increments a key with an operation ID, and returns the sum in the reply.
async fn increment(client: &Client, id: u128) -> Option<i64> {
    let options = Options { operation: Some(id), ..in_bucket("stock") };
    let results = client.transaction().add(b"pen", 1).commit(&options).await.expect("all are up");
    results[0].expect("the result is recorded").sum
}

/// Returns the size of the shard of [`colliding_ids`], or `None` if it has expired.
async fn shard_bytes(client: &Client) -> Option<usize> {
    let read = client.read(&operation_shard_key(1, b""), &in_bucket("stock")).await;
    let ReadValue::Strong { value, .. } = read.expect("all are up").value else {
        panic!("the bucket is strong")
    };
    value.map(|value| value.len())
}

async fn restart_all(shop: &mut Shop) {
    let nodes = shop.cluster.up();
    shop.cluster.crash_all(&nodes);
    shop.cluster.boot_all(&nodes).await;
}

/// Starts a cluster with garbage collection, and waits until its start no longer counts as a step.
async fn start() -> Shop {
    let mut shop = Shop::start(3, &["stock"]).await;
    shop.cluster.gc_period = Some(Duration::from_secs(30));
    step_clocks(&shop, 10 * DAY_MS).await; // The clocks start at 0, and cannot be set before that.
    restart_all(&mut shop).await;
    sleep(11 * MINUTE).await;
    shop.client = shop.connect(100).await;
    shop
}

/// Moves all clocks, and waits until the cluster time has followed.
async fn step_clocks(shop: &Shop, by_ms: i64) {
    shop.cluster.up().into_iter().for_each(|node| shop.cluster.clock(node).jump(by_ms));
    sleep(Duration::from_secs(20)).await;
}

/// An operation ID outlasts a step of the clocks.
///
/// Regression test: the step made the shard expire, and the retry was applied again.
#[tokio::test(start_paused = true)]
async fn retry_is_applied_once_after_a_step_of_all_clocks() {
    for restarts in [false, true] {
        let mut shop = start().await;
        assert_eq!(increment(&shop.client, 1).await, Some(1));
        step_clocks(&shop, DAY_MS).await;
        if restarts {
            restart_all(&mut shop).await;
        }
        sleep(9 * MINUTE).await;
        assert_eq!(increment(&shop.connect(2).await, 1).await, Some(1), "restarts: {restarts}");
        sleep(11 * MINUTE).await;
        assert_eq!(shard_bytes(&shop.client).await, None, "the idle shard still expires");
    }
}

/// An operation ID outlasts a step of the clocks.
///
/// Regression test: the first write after the step removed all other entries of the shard.
#[tokio::test(start_paused = true)]
async fn clients_with_the_times_before_and_after_a_step_keep_each_others_ids() {
    for step_ms in [DAY_MS, -DAY_MS] {
        let (shop, ids) = (start().await, Vec::from_iter(colliding_ids().take(12)));
        assert_eq!(increment(&shop.client, ids[0]).await, Some(1));
        step_clocks(&shop, step_ms).await;
        let clients = [&shop.client, &shop.connect(2).await];
        let times = clients.map(|client| client.time().now_ms());
        assert!(times[0].abs_diff(times[1]) > DAY_MS.unsigned_abs() / 2, "{times:?}");
        for _attempt in 0..2 {
            for (index, id) in ids.iter().enumerate() {
                let sum = increment(clients[index % 2], *id).await;
                assert_eq!(sum, Some(index as i64 + 1), "step: {step_ms}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn shard_in_use_forgets_old_ids_after_a_step() {
    let (shop, mut sizes) = (start().await, Vec::new());
    for (index, id) in colliding_ids().take(22).enumerate() {
        if index == 10 {
            step_clocks(&shop, -DAY_MS).await;
        }
        let client = shop.connect(2 + index as u32).await;
        increment(&client, id).await;
        sizes.push(shard_bytes(&client).await.expect("the shard was just written"));
        sleep(MINUTE + MINUTE / 2).await;
    }
    assert!(sizes[21] < sizes[9] * 12 / 10, "{sizes:?}");
}
