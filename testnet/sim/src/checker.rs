//! Runs the `atoll-check` checkers on the history of a run.

use atoll_check::{CheckResult, Checker, HistoryEvent};

/// Checks a history. Panics if the recorder produced an invalid one.
pub fn check_history(events: &[HistoryEvent]) -> CheckResult {
    let mut checker = Checker::new();
    for event in events {
        checker.observe(event).expect("the recorder produces a valid history");
    }
    checker.verdict()
}
