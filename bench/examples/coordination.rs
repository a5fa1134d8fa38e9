//! Measures the throughput of locks, transactions and watches, and the cost of many watchers to a
//! writer.
//!
//! ```text
//!   eval "$(atoll testnet env)"; atoll bucket create strong --kind strong
//!   cargo run --release -p atoll-bench --example coordination -- strong lock 64
//! ```
//!
//! The arguments are a strong bucket, the workload and the number of clients.
//!
//! | workload | each client repeatedly |
//! |---|---|
//! | `lock` | acquires and releases its own lock |
//! | `tx` | puts its own three keys in one transaction |
//! | `pair` | puts its own two keys in one transaction |
//! | `across` | does the same with the second key in the strong bucket `BUCKET-2` |
//! | `put` | puts its own key |
//! | `watch` | puts its own key and waits for the watch notification |
//! | `status` | sends each node the requests of a `/metrics` scrape |
//! | `crowd` | watches the key `0/a`, which `put` changes, until the program is stopped |

#![allow(clippy::disallowed_macros, reason = "only the commands must survive a closed stream")]

use std::{env, error::Error, sync::Arc, time::Duration};

use atoll_client::{Client, Options, Profile};
use tokio::{
    task::{JoinSet, LocalSet},
    time::Instant,
};

type ExampleResult<T> = std::result::Result<T, Box<dyn Error>>;

const LENGTH: Duration = Duration::from_secs(3);

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExampleResult<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [bucket, workload, clients] = &arguments[..] else {
        return Err(
            "usage: coordination BUCKET lock|tx|pair|across|put|watch|status|crowd CLIENTS".into(),
        );
    };
    let profile = Profile::load(env::var("ATOLL_CLUSTER")?.as_ref())?;
    let client = Arc::new(Client::connect(&profile).await?);
    let options = Options { bucket: Some(bucket.clone()), ..Options::default() };
    let (local, mut tasks, started_at) = (LocalSet::new(), JoinSet::new(), Instant::now());
    for number in 0..clients.parse()? {
        tasks.spawn_local_on(
            run_client(client.clone(), options.clone(), workload.clone(), number),
            &local,
        );
    }
    let times: ExampleResult<Vec<_>> =
        local.run_until(tasks.join_all()).await.into_iter().collect();
    let mut times = times?.concat();
    times.sort_unstable();
    let per_second = times.len() as f64 / started_at.elapsed().as_secs_f64();
    let median = times.get(times.len() / 2).ok_or("no operation completed")?;
    println!("{workload}: {per_second:.0} per second, p50 {median:.2?}");
    client.close().await;
    Ok(())
}

/// Runs one client and returns the latency of each iteration.
async fn run_client(
    client: Arc<Client>,
    options: Options,
    workload: String,
    number: u32,
) -> ExampleResult<Vec<Duration>> {
    let [a, b, c, lock] = ["a", "b", "c", "lock"].map(|key| format!("{number}/{key}").into_bytes());
    let mut watch = client.watch(if workload == "crowd" { b"0/a" } else { &a }, None, &options);
    if workload == "crowd" {
        loop {
            drop(watch.next().await); // the watch continues after an error
        }
    }
    watch.next().await?;
    let (end, mut times) = (Instant::now() + LENGTH, Vec::new());
    while Instant::now() < end {
        let started_at = Instant::now();
        match workload.as_str() {
            "lock" => {
                client.lock(&lock, "bench", LENGTH, end, &options).await?.release().await?;
            }
            "tx" => {
                client
                    .transaction()
                    .put(&a, "1")
                    .put(&b, "1")
                    .put(&c, "1")
                    .commit(&options)
                    .await?;
            }
            "pair" | "across" => {
                let suffix = if workload == "across" { "-2" } else { "" };
                let second = format!("{}{suffix}", options.bucket.as_deref().unwrap_or_default());
                let pair = client.transaction().put(&a, "1").put(&b, "1").in_bucket(second);
                pair.commit(&options).await?;
            }
            "put" => {
                client.put(&a, "1", None, &options).await?;
            }
            "watch" => {
                tokio::try_join!(watch.next(), client.put(&a, "1", None, &options))?;
            }
            "status" => {
                for member in client.view().members() {
                    client.status(member.id, LENGTH).await?;
                }
                client.moves(LENGTH).await;
            }
            other => return Err(format!("unknown workload `{other}`").into()),
        }
        times.push(started_at.elapsed());
    }
    Ok(times)
}
