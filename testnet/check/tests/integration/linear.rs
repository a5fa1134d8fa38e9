//! Tests that checking takes linear time, by counting steps instead of measuring time.

use atoll_check::{FailureEffect, HistoryEvent, Op};

use crate::{
    builder::{HistoryBuilder, QUORUM, dot},
    model::{ModelConfig, history},
    verdict_with_sessions,
};

/// Four times the history takes at most five times the steps.
#[track_caller]
fn check(history: impl Fn(u64) -> Vec<HistoryEvent>) {
    let steps = |n| {
        let verdict = verdict_with_sessions(&history(n));
        assert!(verdict.is_clean(), "{:#?}", verdict.violations);
        verdict.stats.steps
    };
    let (short, long) = (steps(500), steps(2000));
    assert!(long <= 5 * short, "{short} steps became {long}");
}

/// Uses few keys, so each key has many writes.
#[test]
fn random_histories_are_checked_in_linear_time() {
    check(|operations| {
        history(ModelConfig { seed: 7, operations, keys: 2, clients: 3, is_sequential: true })
    });
}

/// Each put has observed the previous one, and each is read.
#[test]
fn chain_of_writes_is_checked_in_linear_time() {
    check(|n| {
        let mut history = HistoryBuilder::default();
        let mut last: Option<Op> = None;
        for counter in 1..=n {
            let put = history.put(1, last, counter);
            history.get(2, &[(put, dot(counter))]);
            last = Some(put);
        }
        let end = [(last.expect("some"), dot(n))];
        history.converge_on(&end, n);
        history.events
    });
}

/// All writers take their context from one response.
#[test]
fn fan_out_from_one_read_is_checked_in_linear_time() {
    check(|n| {
        let mut history = HistoryBuilder::default();
        let put = history.put(1, None, 1);
        let read = history.get(1, &[(put, dot(1))]);
        for _ in 0..n {
            history.put_fails(2, Some(read), FailureEffect::Unknown);
            history.set_levels(QUORUM).get(3, &[]);
        }
        history.put(1, Some(read), 2);
        let last = history.put(1, None, 3);
        let first = last - 1;
        history.converge_on(&[(first, dot(2)), (last, dot(3))], 3);
        history.events
    });
}

/// Blind puts are each read by one session and then deleted.
#[test]
fn many_sessions_are_checked_in_linear_time() {
    check(|n| {
        let mut history = HistoryBuilder::default();
        for counter in 1..=n {
            let session = counter as u32 % 50;
            let put = history.put(session, None, 2 * counter - 1);
            let read = history.get(60, &[(put, dot(2 * counter - 1))]);
            history.delete(session, Some(read), 2 * counter);
            history.get(60, &[]);
        }
        history.converge_on(&[], 2 * n);
        history.events
    });
}
