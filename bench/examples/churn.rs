//! A queue and a cache at a steady rate, to see whether the disks and the memory of the nodes level
//! off.
//!
//! ```text
//!   eval "$(atoll testnet env)"
//!   atoll del testnet/hello
//!   cargo run --release -p atoll-bench --example churn -- 2000 3600
//! ```
//!
//! The arguments are keys per second and the duration in seconds. No key is used twice. Each key
//! lives until 100,000 more have been written. Then three of four are read once and deleted, and
//! the fourth expires. Every ten seconds, one line reports the maximum usage over all nodes, until
//! all nodes are empty. `testnet/system/test_churn.py` kills and restores nodes during the run.

#![allow(clippy::disallowed_macros, reason = "only the commands must survive a closed stream")]

use std::{env, error::Error, time::Duration};

use atoll_client::{Client, NodeStatus, Options, Profile, Ttl};
use futures_util::{StreamExt as _, future::join_all, stream};
use tokio::time::{Instant, sleep, sleep_until};

const LIVE_KEYS: u64 = 100_000;
const VALUE: &[u8] = &[b'x'; 1024];
const IN_FLIGHT: usize = 256;
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// The number of batches of keys per second.
const TICKS: u64 = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let numbers: Result<Vec<u64>, _> =
        env::args().skip(1).map(|argument| argument.parse()).collect();
    let [rate @ (1..), seconds] = numbers?[..] else {
        return Err("usage: churn KEYS_PER_SECOND SECONDS".into());
    };
    let client = &Client::connect(&Profile::load(env::var("ATOLL_CLUSTER")?.as_ref())?).await?;
    let (started_at, lifetime) = (Instant::now(), Duration::from_millis(LIVE_KEYS * 1000 / rate));
    let scheduled_at =
        |key: u64| started_at + Duration::from_millis(key * TICKS / rate * 1000 / TICKS);
    let (written, to_consume) = tokio::sync::mpsc::unbounded_channel();
    let produced = stream::iter(0..rate * seconds).for_each_concurrent(IN_FLIGHT, move |key| {
        let written = written.clone();
        async move {
            sleep_until(scheduled_at(key)).await;
            let expires = key % 4 == 0;
            produce(client, key, if expires { Ttl::For(lifetime) } else { Ttl::Forever }).await;
            if !expires {
                written.send(key).expect("the consumer ends last");
            }
        }
    });
    let keys = stream::unfold(to_consume, async |mut keys| Some((keys.recv().await?, keys)));
    let consumed = keys.for_each_concurrent(IN_FLIGHT, async |key| {
        sleep_until(scheduled_at(key) + lifetime).await;
        consume(client, key).await;
    });
    tokio::join!(produced, consumed, report(client, started_at));
    client.close().await;
    Ok(())
}

async fn produce(client: &Client, key: u64, ttl: Ttl) {
    let options = Options { ttl, ..Options::default() };
    while client.put(key.to_string().as_bytes(), VALUE, None, &options).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

async fn consume(client: &Client, key: u64) {
    let (name, options) = (key.to_string().into_bytes(), Options::default());
    let read = loop {
        match client.get(&name, &options).await {
            Ok(read) => break read,
            Err(_) => sleep(RETRY_AFTER).await,
        }
    };
    assert!(!read.values.is_empty(), "acknowledged key {key} was not found");
    while client.delete(&name, read.context.as_ref(), &options).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

async fn report(client: &Client, started_at: Instant) {
    println!("seconds\tup\trows\ttombstones\tdisk_mb\tmemory_mb");
    loop {
        sleep(Duration::from_secs(10)).await;
        let view = client.view();
        let requests =
            view.members().iter().map(|member| client.status(member.id, Duration::from_secs(2)));
        let all: Vec<NodeStatus> = join_all(requests).await.into_iter().flatten().collect();
        let max_of = |metric: fn(&NodeStatus) -> u64| all.iter().map(metric).max().unwrap_or(0);
        let (rows, tombstones) =
            (max_of(|status| status.keys + status.hints), max_of(|status| status.tombstones));
        let (disk, memory) = (
            max_of(|status| status.disk_bytes >> 20),
            max_of(|status| status.resident_bytes >> 20),
        );
        let (seconds, up) = (started_at.elapsed().as_secs(), all.len());
        println!("{seconds}\t{up}\t{rows}\t{tombstones}\t{disk}\t{memory}");
        if rows == 0 && up == view.members().len() {
            return;
        }
    }
}
