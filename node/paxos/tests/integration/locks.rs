//! Random histories of a lock that guards a page, with pausing and crashing holders, clocks of
//! different rates, and changing proposers.
//!
//! The keys are real records with three owners, and the workers follow the rules of `atoll lock`.
//! Each rule is disabled once to show which guarantee depends on it.

mod key;
mod world;

use world::{Clocks, LockBug, LockModel, LockViolation};

const HISTORIES: u64 = 300;

fn violations(clocks: Clocks, bug: Option<LockBug>) -> impl Iterator<Item = LockViolation> {
    (0..HISTORIES).flat_map(move |seed| LockModel::new(seed, clocks, bug).run())
}

/// Locks and fencing tokens are safe in random histories.
#[test]
fn lock_has_one_holder_if_clock_rates_are_similar() {
    assert_eq!(violations(Clocks::Similar, None).next(), None);
}

/// Locks and fencing tokens are safe in random histories.
#[test]
fn fencing_tokens_prevent_lost_updates_with_divergent_clocks() {
    let mut violations: Vec<LockViolation> = violations(Clocks::Divergent, None).collect();
    violations.dedup();
    assert_eq!(violations, [LockViolation::TwoHolders]);
}

/// Locks and fencing tokens are safe in random histories.
#[test]
fn each_lock_bug_causes_the_expected_violation() {
    for (bug, expected) in [
        (LockBug::TakeBlindly, LockViolation::TwoHolders),
        (LockBug::RenewBlindly, LockViolation::TwoHolders),
        (LockBug::ReleaseBlindly, LockViolation::TwoHolders),
        (LockBug::IgnoreRenewal, LockViolation::TwoHolders),
        (LockBug::CountFromAnswer, LockViolation::TwoHolders),
        (LockBug::NoPrepare, LockViolation::TwoHolders),
        (LockBug::TokenFromClock, LockViolation::TokenDecreased),
        (LockBug::ReadWithoutToken, LockViolation::LostUpdate),
        (LockBug::WriteWithoutToken, LockViolation::LostUpdate),
        (LockBug::WaitForRelease, LockViolation::Stuck),
    ] {
        assert!(
            violations(Clocks::Similar, Some(bug)).any(|violation| violation == expected),
            "{bug:?}"
        );
    }
}
