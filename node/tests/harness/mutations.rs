//! Checks that a test detects a mutation, which is a deliberate bug in the node.

use std::panic::catch_unwind;

use atoll_node::mutation::{self, Mutation};

/// Runs a scenario that returns true if its clients have received correct results. It must return
/// true for the unmodified node and false with the mutation. A scenario whose setup fails panics,
/// so that it cannot count as detecting the mutation.
pub fn check(bug: Mutation, scenario: impl AsyncFn() -> bool) {
    for bug in [None, Some(bug)] {
        mutation::set(bug);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_time().start_paused(true).build().expect("a runtime");
        assert_eq!(runtime.block_on(scenario()), bug.is_none(), "with {bug:?}");
    }
}

/// Runs a test with a mutation, and returns the message with which it fails, if it does.
pub fn failure_with(bug: Mutation, test: fn()) -> Option<String> {
    mutation::set(Some(bug));
    let outcome = catch_unwind(test);
    mutation::set(None);
    Some(outcome.err()?.downcast::<String>().map(|message| *message).unwrap_or_default())
}

/// Asserts that each test, which passes on its own, fails with the mutation beside it.
#[track_caller]
pub fn assert_detected(table: impl IntoIterator<Item = (Mutation, fn())>) {
    let missed = table.into_iter().filter(|(bug, test)| failure_with(*bug, *test).is_none());
    assert_eq!(Vec::from_iter(missed.map(|(bug, _)| bug)), [], "these mutations were not detected");
}
