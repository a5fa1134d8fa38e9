//! A queue and a cache at a steady rate, to see whether the disks and the memory of the nodes level off.
//!
//! ```text
//!   eval "$(atoll testnet env)"
//!   atoll del testnet/hello
//!   cargo run --release -p atoll-bench --example churn -- 2000 3600
//! ```
//!
//! The arguments are keys per second, and seconds. No key is used twice. Each lives until 100,000 more are written: three of four are
//! then read once and deleted, the fourth expires. Every ten seconds a line says what the fullest node holds, until no node holds
//! anything. `.ci/churn` kills and restores nodes around it.

use std::{env, error::Error, time::Duration};

use atoll_client::{Client, NodeStatus, Options, Profile, Ttl};
use futures_util::{StreamExt as _, future::join_all, stream};
use tokio::time::{Instant, sleep, sleep_until};

const LIVING_KEYS: u64 = 100_000;
const VALUE: &[u8] = &[b'x'; 1024];
const IN_FLIGHT: usize = 256;
const RETRY_AFTER: Duration = Duration::from_millis(200);

/// Keys are due in groups, so many times a second.
const TICKS: u64 = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let numbers: Result<Vec<u64>, _> = env::args().skip(1).map(|word| word.parse()).collect();
    let [rate @ (1..), seconds] = numbers?[..] else {
        return Err("usage: churn KEYS_PER_SECOND SECONDS".into());
    };
    let client = &Client::connect(&Profile::load(env::var("ATOLL_CLUSTER")?.as_ref())?).await?;
    let (began, life) = (Instant::now(), Duration::from_millis(LIVING_KEYS * 1000 / rate));
    let due = |key: u64| began + Duration::from_millis(key * TICKS / rate * 1000 / TICKS);
    let (written, to_consume) = tokio::sync::mpsc::unbounded_channel();
    let produced = stream::iter(0..rate * seconds).for_each_concurrent(IN_FLIGHT, move |key| {
        let written = written.clone();
        async move {
            sleep_until(due(key)).await;
            let expires = key % 4 == 0;
            produce(client, key, if expires { Ttl::For(life) } else { Ttl::ForEver }).await;
            if !expires {
                written.send(key).expect("the consumer ends last");
            }
        }
    });
    let keys = stream::unfold(to_consume, async |mut keys| Some((keys.recv().await?, keys)));
    let consumed = keys.for_each_concurrent(IN_FLIGHT, async |key| {
        sleep_until(due(key) + life).await;
        consume(client, key).await;
    });
    tokio::join!(produced, consumed, report(client, began));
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
    assert!(!read.values.is_empty(), "key {key} was acknowledged, and is not found");
    while client.delete(&name, read.context.as_ref(), &options).await.is_err() {
        sleep(RETRY_AFTER).await;
    }
}

async fn report(client: &Client, began: Instant) {
    println!("seconds\tup\trows\ttombstones\tdisk_mb\tmemory_mb");
    loop {
        sleep(Duration::from_secs(10)).await;
        let view = client.view();
        let asked = view.members().iter().map(|it| client.status(it.id, Duration::from_secs(2)));
        let all: Vec<NodeStatus> = join_all(asked).await.into_iter().flatten().collect();
        let most = |of: fn(&NodeStatus) -> u64| all.iter().map(of).max().unwrap_or(0);
        let (rows, tombstones) = (most(|it| it.keys + it.hints), most(|it| it.tombstones));
        let (disk, memory) = (most(|it| it.disk_bytes >> 20), most(|it| it.resident_bytes >> 20));
        let (seconds, up) = (began.elapsed().as_secs(), all.len());
        println!("{seconds}\t{up}\t{rows}\t{tombstones}\t{disk}\t{memory}");
        if rows == 0 && up == view.members().len() {
            return;
        }
    }
}
