//! Random histories of transactions over three keys. Steps and answers are lost, late, repeated and overtake each other; coordinators die at any
//! of them, and clients ask again elsewhere; each key remembers a single transaction that has ended. The keys themselves are never out of reach: how they
//! come to be so is what `tests/histories` is about.
//!
//! The judge is the one of the simulator: there must be one order of all that was answered.
//!
//! ```text
//! ATOLL_HISTORIES=1000000 cargo test --release -p atoll-paxos transactions::
//! ```

mod world;

use std::ops::Range;

use world::{Bug, World};

/// The first history that goes wrong, and how.
fn wrong(bug: Option<Bug>, mut histories: Range<u64>) -> Option<(u64, String)> {
    histories.find_map(|seed| Some((seed, World::new(seed, bug).run().err()?)))
}

#[test]
fn transactions_have_one_order() {
    let histories = std::env::var("ATOLL_HISTORIES");
    let histories = histories.map_or(5000, |count| count.parse().expect("a number"));
    assert_eq!(wrong(None, 0..histories), None);
}

/// What is tempting to leave out, and in which history it was seen first.
#[test]
fn each_rule_matters() {
    for bug in Bug::ALL {
        // those that one history in some ten thousand meets
        let from = match bug {
            Bug::CheckWithoutHold => 189_000,
            Bug::ForgetRefusal => 33_000,
            _ => 0,
        };
        let first = wrong(Some(bug), from..from + 5000);
        println!("{bug:?}: {first:?}");
        assert!(first.is_some(), "{bug:?} was never seen");
    }
}
