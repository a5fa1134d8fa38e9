//! Random histories of a lock and a page that it guards: holders that pause and die, clocks of different rates, homes that change.
//!
//! The keys are real records among three owners. The workers follow the rules of `atoll lock`. Each rule is left out once, to see
//! which promise depends on it.

mod key;
mod world;

use world::{Broken, Bug, Clocks, World};

const HISTORIES: u64 = 300;

fn broken(clocks: Clocks, bug: Option<Bug>) -> impl Iterator<Item = Broken> {
    (0..HISTORIES).flat_map(move |seed| World::new(seed, clocks, bug).run())
}

#[test]
fn a_lock_has_one_holder_while_clocks_run_alike() {
    assert_eq!(broken(Clocks::Alike, None).next(), None);
}

#[test]
fn tokens_protect_whatever_clocks_do() {
    let mut broken: Vec<Broken> = broken(Clocks::Apart, None).collect();
    broken.dedup();
    assert_eq!(broken, [Broken::TwoHolders]);
}

#[test]
fn each_rule_of_locks_matters() {
    for (bug, expected) in [
        (Bug::TakeBlindly, Broken::TwoHolders),
        (Bug::RenewBlindly, Broken::TwoHolders),
        (Bug::ReleaseBlindly, Broken::TwoHolders),
        (Bug::OverlookRenewal, Broken::TwoHolders),
        (Bug::CountFromAnswer, Broken::TwoHolders),
        (Bug::NoPrepare, Broken::TwoHolders),
        (Bug::TokenFromClock, Broken::TokenFell),
        (Bug::ReadWithoutToken, Broken::LostUpdate),
        (Bug::WriteWithoutToken, Broken::LostUpdate),
        (Bug::WaitForRelease, Broken::Stuck),
    ] {
        assert!(broken(Clocks::Alike, Some(bug)).any(|it| it == expected), "{bug:?}");
    }
}
