//! Snapshot reads of keys that writers keep changing.

use std::time::Duration;

use atoll_client::{Options, RequestError};
use atoll_ring::NodeId;
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use super::fixture::{Shop, in_bucket, text};

const TIMEOUT: Duration = Duration::from_secs(5);

/// Starts a cluster in which each node has another distance from the shop's client, so that one
/// pass reads the keys at different instants.
async fn start() -> Shop {
    let shop = Shop::start(5, &["bank"]).await;
    for node in shop.cluster.up() {
        let delay = Duration::from_millis(10) * node.0;
        shop.cluster.network.set_delay(NodeId(2001), node, delay);
    }
    shop
}

/// Increments the first key forever, and the other keys with it in every `period`-th transaction.
async fn increment(shop: &Shop, keys: &[Bytes], period: u64) {
    let writer = shop.connect(2).await;
    for number in 1..=u64::MAX {
        let changed = if number % period == 0 { keys } else { &keys[..1] };
        let transaction = changed.iter().fold(writer.transaction(), |all, key| all.add(key, 1));
        transaction.commit(&in_bucket("bank")).await.expect("all nodes are up");
        sleep(Duration::from_millis(1)).await;
    }
}

async fn read(shop: &Shop, keys: &[Bytes]) -> Result<Vec<u64>, RequestError> {
    let options = Options { timeout: Some(TIMEOUT), ..in_bucket("bank") };
    let reads = shop.client.snapshot(keys, &options).await?;
    Ok(reads.iter().map(|read| text(&read.value).parse().unwrap_or(0)).collect())
}

fn keys(count: u32) -> Vec<Bytes> {
    (0..count).map(|number| format!("account {number}").into()).collect()
}

/// Regression test: the read gave up after six attempts.
#[tokio::test(start_paused = true)]
async fn snapshot_outlasts_a_burst_of_writes() {
    let (shop, keys) = (start().await, keys(2));
    let burst = timeout(TIMEOUT / 2, increment(&shop, &keys, 1));
    let (_, values) = tokio::join!(burst, read(&shop, &keys));
    let values = values.expect("the writes have ended before the timeout");
    assert!(values[0] > 0 && values[0] == values[1], "{values:?}");
}

/// Regression test: the read gave up after three passes, because they had used up the timeout.
#[tokio::test(start_paused = true)]
async fn distant_client_makes_several_passes_beyond_its_timeout() {
    let (shop, keys) = (start().await, keys(2));
    read(&shop, &keys).await.expect("nothing is written yet");
    for node in shop.cluster.up() {
        shop.cluster.network.set_delay(NodeId(2001), node, TIMEOUT * 2 / 5);
    }
    let burst = timeout(TIMEOUT, increment(&shop, &keys, 1));
    let (_, values) = tokio::join!(burst, read(&shop, &keys));
    let values = values.expect("the writes have ended before the third pass");
    assert!(values[0] > 0 && values[0] == values[1], "{values:?}");
}

/// Regression test: the read took no locks, so it timed out.
#[tokio::test(start_paused = true)]
async fn snapshot_is_consistent_although_all_its_keys_change_all_the_time() {
    let shop = start().await;
    for mut keys in [keys(2), keys(8).split_off(2), keys(128).split_off(8)] {
        let written = keys.clone();
        keys.push(keys[0].clone());
        let reads = async {
            let mut previous = 0;
            for _ in 0..5 {
                let values = read(&shop, &keys).await.expect("the read locks the keys");
                assert!(values[0] > previous, "the writer makes progress");
                assert_eq!(values, vec![values[0]; keys.len()]);
                previous = values[0];
            }
        };
        tokio::select! {
            () = increment(&shop, &written, 1) => unreachable!(),
            () = reads => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn snapshot_that_cannot_lock_its_keys_reports_a_conflict_at_its_timeout() {
    let (shop, keys) = (start().await, keys(2));
    // The values are too large to be returned by a transaction.
    let large = Vec::from_iter((0..5).map(|number| Bytes::from(format!("large {number}"))));
    for key in &large {
        let put = shop.client.transaction().put(key, vec![b'v'; 1 << 20]);
        put.commit(&in_bucket("bank")).await.expect("all nodes are up");
    }
    let all = [keys.clone(), large].concat();
    let started_at = Instant::now();
    tokio::select! {
        () = increment(&shop, &keys, 1) => unreachable!(),
        result = timeout(TIMEOUT * 2, read(&shop, &all)) => {
            assert!(matches!(result, Ok(Err(RequestError::SnapshotConflict))), "{result:?}");
        }
    }
    assert!(started_at.elapsed() >= TIMEOUT);
}

/// Regression test: one busy counter made every snapshot fail that included it.
#[tokio::test(start_paused = true)]
async fn snapshot_is_consistent_with_one_key_that_changes_all_the_time() {
    const PERIOD: u64 = 40;
    let shop = start().await;
    // The groups differ in the order in which a pass reads their keys.
    for keys in keys(16).chunks(4) {
        let reads = async {
            let mut slow = 0;
            while slow < 10 {
                let values = read(&shop, keys).await.expect("the other keys rarely change");
                slow = values[0] / PERIOD;
                assert_eq!(values[1..], [slow; 3], "the busy key is {}", values[0]);
            }
        };
        tokio::select! {
            () = increment(&shop, keys, PERIOD) => unreachable!(),
            () = reads => {}
        }
    }
}
