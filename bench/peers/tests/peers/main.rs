//! Tests the contract of every driver, against an in-memory store and against the real servers if
//! they are installed.

#![allow(clippy::disallowed_macros, reason = "only the commands must survive a closed stream")]

mod config;
mod memory;
mod report;
mod servers;

use std::time::Duration;

use atoll_bench::{Distribution, LoadPace, RunSettings};
use atoll_peers::{
    PeerStore, StoreGuarantee,
    load::{Results, Workers},
};
use tokio::task::LocalSet;

use self::memory::FakeStore;

const TIMEOUT: Duration = Duration::from_secs(5);

/// The contract of [`PeerStore`]. Reads must be configured to see acknowledged writes.
async fn check_contract(mut one: Box<dyn PeerStore>) -> StoreGuarantee {
    let guarantee = one.guarantee().await.unwrap();
    let StoreGuarantee { copies, acked_by, fsynced_by, read_from, .. } = guarantee;
    assert!(copies >= acked_by && acked_by >= fsynced_by && acked_by > 0, "{guarantee:?}");
    assert!((1..=copies).contains(&read_from), "{guarantee:?}");

    let mut other = one.open_another().await.unwrap();
    assert_eq!(other.get(b"never written").await, Ok(None));
    for bytes in [1000, 0, 3] {
        one.put(b"key", vec![b'x'; bytes].into()).await.unwrap();
        assert_eq!(one.get(b"key").await, Ok(Some(bytes)), "a put replaces the previous value");
        assert_eq!(other.get(b"key").await, Ok(Some(bytes)), "all workers see one store");
    }
    one.close().await;
    assert_eq!(other.get(b"key").await, Ok(Some(3)), "closing one handle does not affect another");
    other.close().await;
    guarantee
}

#[tokio::test]
async fn in_memory_store_satisfies_the_contract() {
    check_contract(Box::new(FakeStore::default())).await;
}

/// Runs one round against `fake`.
async fn run_round(fake: &FakeStore, round: u32, preload: bool) -> Results {
    let run = RunSettings {
        keys: 100,
        value_bytes: 10,
        distribution: Distribution::Zipf,
        pace: LoadPace::Closed(Some(4)),
        length: Duration::from_millis(500),
        warmup: Duration::from_millis(100),
        timeout: Duration::from_millis(50),
        seed: 7,
        ..RunSettings::default()
    };
    let round_task = async {
        let mut workers = Workers::new(Box::new(fake.clone()), &run).await.unwrap();
        if preload {
            workers.preload().await.unwrap();
            assert_eq!(fake.requests().len(), 100, "every key is written once");
        }
        workers.run_round(round).await;
        workers.finish().await
    };
    LocalSet::new().run_until(round_task).await
}

/// Four workers at 1 ms per response give 4000 operations per second of virtual time.
#[tokio::test(start_paused = true)]
async fn round_excludes_operations_started_in_the_warm_up() {
    let results = run_round(&FakeStore::default(), 0, true).await;
    assert_eq!(results.ops_per_s, [4000.0]);
    assert_eq!((results.missing, results.errors.len()), (0, 0));
    assert!(results.puts.len() > 800 && results.gets.len() > 800, "half and half");
    assert_eq!([results.puts.min(), results.gets.max()], [1000, 1000], "microseconds");
}

/// Two stores receive the same requests in the same order. Another round generates different ones.
#[tokio::test(start_paused = true)]
async fn every_store_receives_the_same_requests() {
    let requests_in = async |round| {
        let fake = FakeStore::default();
        run_round(&fake, round, false).await;
        fake.requests()
    };
    let first = requests_in(0).await;
    assert_eq!(first.len(), 2400);
    assert_eq!(first, requests_in(0).await);
    assert_ne!(first, requests_in(1).await);
}

/// Failures are counted by message. An unanswered request blocks its worker until the timeout.
#[tokio::test(start_paused = true)]
async fn failures_are_reported_and_excluded_from_throughput() {
    let run_with = async |fake: FakeStore| run_round(&fake, 0, false).await;
    let refusing = run_with(FakeStore { refuses: true, ..FakeStore::default() }).await;
    assert_eq!(refusing.ops_per_s, [0.0]);
    assert!(refusing.errors["no"] > 100, "{:?}", refusing.errors);

    let unreachable =
        run_with(FakeStore { latency: Duration::from_secs(60), ..FakeStore::default() }).await;
    assert_eq!(unreachable.ops_per_s, [0.0]);
    let timed_out = unreachable.errors["timed out"];
    assert!((28..=36).contains(&timed_out), "4 workers, 500 ms, 60 ms each: {timed_out}");
}
