//! Tests the checks of the session guarantees.

use atoll_check::{FailureEffect, Levels, Property};
use proptest::prelude::*;

use crate::{
    builder::{HistoryBuilder, ONE, QUORUM, dot},
    model::{ModelConfig, history},
    verdict, verdict_with_sessions, violated,
};

#[track_caller]
fn check(history: &HistoryBuilder, expected: &[Property]) {
    let result = verdict_with_sessions(&history.events);
    assert_eq!(violated(&result), expected, "{:#?}", result.violations);
    assert_eq!(violated(&verdict(&history.events)), [], "not guaranteed without a session");
}

fn builder_at_level_one() -> HistoryBuilder {
    HistoryBuilder { levels: Some(ONE), ..HistoryBuilder::default() }
}

#[test]
fn session_must_read_its_own_writes() {
    let history = |session, values: &[_]| {
        let mut history = builder_at_level_one();
        let first = history.put(1, None, 1);
        history.put(1, Some(first), 2);
        history.get(session, values);
        history
    };
    check(&history(1, &[(2, dot(2))]), &[]);
    check(&history(2, &[]), &[]);
    check(&history(1, &[]), &[Property::ReadYourWrites]);
    check(&history(1, &[(1, dot(1))]), &[Property::ReadYourWrites]);

    let mut replaced = builder_at_level_one();
    let put = replaced.put(1, None, 1);
    replaced.put_fails(2, Some(put), FailureEffect::Unknown);
    replaced.get(1, &[]);
    check(&replaced, &[]);
}

#[test]
fn session_reads_must_be_monotonic() {
    let history = |session, values: &[_]| {
        let mut history = builder_at_level_one();
        let first = history.put(1, None, 1);
        history.put(1, Some(first), 2);
        history.get(2, &[(2, dot(2))]);
        history.get(session, values);
        history
    };
    check(&history(2, &[(2, dot(2))]), &[]);
    check(&history(3, &[]), &[]);
    check(&history(2, &[]), &[Property::MonotonicReads]);
    check(&history(2, &[(1, dot(1))]), &[Property::MonotonicReads]);
}

#[test]
fn session_writes_must_be_observed_in_order() {
    let history = |values: &[_]| {
        let mut history = builder_at_level_one();
        history.put(1, None, 1);
        history.put(1, None, 2);
        history.put(1, None, 3);
        history.get(2, values);
        history
    };
    check(&history(&[(1, dot(1)), (2, dot(2)), (3, dot(3))]), &[]);
    check(&history(&[(1, dot(1))]), &[]);
    check(&history(&[(1, dot(1)), (3, dot(3))]), &[Property::MonotonicWrites]);

    let after_a_delete = |values: &[_]| {
        let mut history = builder_at_level_one();
        let first = history.put(1, None, 1);
        history.delete(2, Some(first), 2);
        history.put(2, None, 3);
        history.get(3, values);
        history
    };
    check(&after_a_delete(&[(3, dot(3))]), &[]);
    check(&after_a_delete(&[(1, dot(1)), (3, dot(3))]), &[Property::MonotonicWrites]);
}

#[test]
fn write_must_be_observed_with_what_its_session_read() {
    let history = |values: &[_]| {
        let mut history = builder_at_level_one();
        history.put(1, None, 1);
        history.get(2, &[(1, dot(1))]);
        history.put(2, None, 2);
        history.get(3, values);
        history
    };
    check(&history(&[(1, dot(1)), (3, dot(2))]), &[]);
    check(&history(&[(1, dot(1))]), &[]);
    check(&history(&[(3, dot(2))]), &[Property::WritesFollowReads]);
}

proptest! {
    /// Sequential requests that use all owners satisfy every session guarantee.
    #[test]
    fn sequential_histories_satisfy_session_guarantees(seed: u64) {
        let config = ModelConfig { seed, operations: 60, keys: 2, clients: 3, is_sequential: true };
        let verdict = verdict_with_sessions(&history(config));
        prop_assert!(verdict.is_clean(), "{:#?}", verdict.violations);
    }
}

#[test]
fn level_one_does_not_overlap_but_quorum_does() {
    let overlaps = |levels: Levels| levels.owners + levels.owners > levels.n;
    assert!(!overlaps(ONE) && overlaps(QUORUM));
}
