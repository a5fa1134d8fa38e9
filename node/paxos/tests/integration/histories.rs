//! Random histories of one key: owners that restart and forget what was not synced, lose their disks, and give their seats to others; a network
//! that loses, repeats and reorders; clients that give up and ask elsewhere. Every history is judged, and each promise that the crate asks of whoever drives it is
//! broken once, to see that the judge tells.
//!
//! ```text
//! ATOLL_HISTORIES=1000000 cargo test --release -p atoll-paxos histories::
//! ```

mod bug;
mod judge;
mod ring;
mod world;

use bug::Bug;
use world::World;

/// The first history that goes wrong, and how.
fn wrong(bug: Option<Bug>, histories: u64) -> Option<(u64, String)> {
    (0..histories).find_map(|seed| Some((seed, World::new(seed, bug).run().err()?)))
}

#[test]
fn a_key_behaves_as_if_there_were_one_copy() {
    let histories = std::env::var("ATOLL_HISTORIES");
    let histories = histories.map_or(10_000, |count| count.parse().expect("a number"));
    assert_eq!(wrong(None, histories), None);
}

/// What is tempting to leave out, and in which history it was seen first.
#[test]
fn each_promise_matters() {
    for bug in Bug::ALL {
        let first = wrong(Some(bug), 100_000);
        println!("{bug:?}: {first:?}");
        assert!(first.is_some(), "{bug:?} was never seen");
    }
}
