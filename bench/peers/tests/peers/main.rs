//! What every driver must keep, on a store in memory, and on the real servers where they are installed.

mod config;
mod memory;
mod report;
mod servers;

use std::time::Duration;

use atoll_bench::{Distribution, Pace, Run};
use atoll_peers::{
    Peer, Promise,
    load::{Results, Workers},
};
use tokio::task::LocalSet;

use self::memory::Fake;

const PATIENCE: Duration = Duration::from_secs(5);

/// The contract of [`Peer`]. Reads must be configured to see acknowledged writes.
async fn keeps_the_contract(mut one: Box<dyn Peer>) -> Promise {
    let promise = one.promise().await.unwrap();
    let Promise { copies, acked_by, fsynced_by, read_from, .. } = promise;
    assert!(copies >= acked_by && acked_by >= fsynced_by && acked_by > 0, "{promise:?}");
    assert!((1..=copies).contains(&read_from), "{promise:?}");

    let mut other = one.another().await.unwrap();
    assert_eq!(other.get(b"never written").await, Ok(None));
    for bytes in [1000, 0, 3] {
        one.put(b"key", vec![b'x'; bytes].into()).await.unwrap();
        assert_eq!(one.get(b"key").await, Ok(Some(bytes)), "a put replaces what was there");
        assert_eq!(other.get(b"key").await, Ok(Some(bytes)), "all workers see one store");
    }
    one.close().await;
    assert_eq!(other.get(b"key").await, Ok(Some(3)), "who leaves takes nothing along");
    other.close().await;
    promise
}

#[tokio::test]
async fn a_store_in_memory_keeps_the_contract() {
    keeps_the_contract(Box::new(Fake::default())).await;
}

/// Runs one turn against `fake`.
async fn turn(fake: &Fake, round: u32, preload: bool) -> Results {
    let run = Run {
        keys: 100,
        value_bytes: 10,
        distribution: Distribution::Zipf,
        pace: Pace::Closed(Some(4)),
        length: Duration::from_millis(500),
        warmup: Duration::from_millis(100),
        timeout: Duration::from_millis(50),
        seed: 7,
        ..Run::default()
    };
    let turn = async {
        let mut workers = Workers::new(Box::new(fake.clone()), &run).await.unwrap();
        if preload {
            workers.preload().await.unwrap();
            assert_eq!(fake.asked().len(), 100, "every key is written once");
        }
        workers.turn(round).await;
        workers.finish().await
    };
    LocalSet::new().run_until(turn).await
}

/// Four workers, a millisecond for each answer: 4000 operations per second of virtual time, and what began in the warm-up is
/// not among them.
#[tokio::test(start_paused = true)]
async fn a_turn_counts_what_began_in_its_time() {
    let turn = turn(&Fake::default(), 0, true).await;
    assert_eq!(turn.ops_per_s, [4000.0]);
    assert_eq!((turn.missing, turn.errors.len()), (0, 0));
    assert!(turn.puts.len() > 800 && turn.gets.len() > 800, "half and half");
    assert_eq!([turn.puts.min(), turn.gets.max()], [1000, 1000], "microseconds");
}

/// Two stores are asked the same, in the same order; another round draws anew.
#[tokio::test(start_paused = true)]
async fn every_store_is_asked_the_same() {
    let asked_in = async |round| {
        let fake = Fake::default();
        turn(&fake, round, false).await;
        fake.asked()
    };
    let first = asked_in(0).await;
    assert_eq!(first.len(), 2400);
    assert_eq!(first, asked_in(0).await);
    assert_ne!(first, asked_in(1).await);
}

/// What fails is counted by its words and is in no figure; who never answers costs its worker the timeout.
#[tokio::test(start_paused = true)]
async fn failures_are_told_and_not_counted() {
    let turn_of = async |fake: Fake| turn(&fake, 0, false).await;
    let refusing = turn_of(Fake { refuses: true, ..Fake::default() }).await;
    assert_eq!(refusing.ops_per_s, [0.0]);
    assert!(refusing.errors["no"] > 100, "{:?}", refusing.errors);

    let silent = turn_of(Fake { takes: Duration::from_secs(60), ..Fake::default() }).await;
    assert_eq!(silent.ops_per_s, [0.0]);
    let timed_out = silent.errors["timed out"];
    assert!((28..=36).contains(&timed_out), "4 workers, 500 ms, 60 ms each: {timed_out}");
}
