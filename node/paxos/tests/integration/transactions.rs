//! Random histories of transactions over three keys. Requests and responses are lost, delayed,
//! duplicated and reordered, coordinators crash at any step, and clients retry elsewhere. Each key
//! retains only one ended transaction. The keys themselves are always available; `histories` covers
//! their failures.
//!
//! The simulator's checker verifies that all responses are consistent with one order.
//!
//! ```text
//! ATOLL_HISTORIES=1000000 cargo test --release -p atoll-paxos transactions::
//! ```

mod world;

use std::ops::Range;

use world::{TransactionBug, TransactionModel};

/// Returns the seed and error of the first failing history.
fn first_failure(bug: Option<TransactionBug>, mut histories: Range<u64>) -> Option<(u64, String)> {
    histories.find_map(|seed| Some((seed, TransactionModel::new(seed, bug).run().err()?)))
}

#[test]
fn transactions_are_serializable_in_random_histories() {
    let histories = std::env::var("ATOLL_HISTORIES");
    let histories = histories.map_or(5000, |count| count.parse().expect("a number"));
    assert_eq!(first_failure(None, 0..histories), None);
}

/// Transactions are serializable in random histories.
#[test]
fn checker_detects_every_injected_transaction_bug() {
    for bug in TransactionBug::ALL {
        // These bugs appear only once in tens of thousands of histories, so start near a known
        // seed.
        let from = match bug {
            TransactionBug::CheckWithoutHold => 189_000,
            TransactionBug::ForgetRefusal => 33_000,
            _ => 0,
        };
        let first = first_failure(Some(bug), from..from + 5000);
        println!("{bug:?}: {first:?}");
        assert!(first.is_some(), "{bug:?} was not detected");
    }
}
