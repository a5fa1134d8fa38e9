//! Comparisons of two or more reports.

use atoll_bench::{Diff, Finding, Trend};

use crate::example::Example;

fn findings(before: Example, after: Example) -> Vec<(&'static str, Finding)> {
    let diff = Diff::of(&before.report(), &after.report());
    let changed = diff.figures.iter().filter(|it| it.finding != Finding::Same);
    changed.map(|it| (it.figure, it.finding)).collect()
}

const RUN: Example = Example {
    seed: 1,
    seconds: 40,
    per_s: 300,
    added_ms: 0.0,
    memory: 0.5,
    fault: false,
    replicas_lag_ms: 3.0,
};

/// The same load drawn anew is the same, twenty times.
#[test]
fn a_run_does_not_differ_from_its_like() {
    for seed in 2..22 {
        assert_eq!(findings(RUN, Example { seed, ..RUN }), [], "seed {seed}");
    }
}

/// Five milliseconds more are found in each latency, and only there; the other way round they are an improvement.
#[test]
fn five_milliseconds_are_found() {
    let slower = Example { seed: 2, added_ms: 5.0, ..RUN };
    let latencies =
        ["reads.p50", "reads.p99", "reads.p99_9", "writes.p50", "writes.p99", "writes.p99_9"];
    assert_eq!(findings(RUN, slower), latencies.map(|name| (name, Finding::Worse)));
    assert_eq!(findings(slower, RUN), latencies.map(|name| (name, Finding::Better)));
}

/// Replicas that hear of a write later make reads stale, and nothing else.
#[test]
fn staleness_is_found() {
    let later = Example { seed: 2, replicas_lag_ms: 30.0, ..RUN };
    assert_eq!(findings(RUN, later), [("stale", Finding::Worse)]);
}

/// Three seconds are too few to tell chance from change: that is said, and a limit goes by the values.
#[test]
fn what_is_too_short_is_unknown() {
    let short = Example { seconds: 3, ..RUN };
    let diff = Diff::of(&short.report(), &Example { added_ms: 5.0, ..short }.report());
    assert!(diff.figures.iter().all(|it| it.p_value.is_none()));
    assert_eq!(diff.figures[2].finding, Finding::Unknown);
    let limits = ["p99>+5%", "stale>+0.1pp"].map(|limit| limit.parse().unwrap());
    let beyond: Vec<_> = diff.beyond(&limits).iter().map(|(_, it)| it.figure).collect();
    assert_eq!(beyond, ["reads.p99", "writes.p99"]);
}

#[test]
fn other_settings_are_named() {
    let before = Example { seconds: 2, ..RUN }.report();
    let mut after = before.clone();
    assert_eq!(Diff::of(&before, &after).settings, [""; 0]);
    (after.configuration.r, after.cluster.nodes) = (1, 7);
    assert_eq!(Diff::of(&before, &after).settings, ["nodes: 5, 7", "r: 2, 1"]);
}

/// The seed and the version do not count as settings.
#[test]
fn trend_orders_runs_by_time_and_names_other_settings() {
    let report = |began: u64, r: u8, seed: u64| {
        let mut report = Example { seconds: 2, ..Example::default() }.report();
        report.began_unix_s = Some(began);
        (report.configuration.r, report.configuration.seed) = (r, seed);
        report.version = format!("0.{seed}.0");
        report
    };
    let reports = [("c", 100, 2, 1), ("a", 300, 2, 2), ("x", 150, 1, 1), ("b", 200, 2, 1)]
        .map(|(name, began, r, seed)| (name.to_owned(), report(began, r, seed)));
    let runs = Trend::of(reports.into()).runs;
    assert_eq!(runs.iter().map(|run| run.name.as_str()).collect::<String>(), "cxba");
    let settings: Vec<String> = runs.iter().map(|run| run.settings.join("; ")).collect();
    assert_eq!(settings, ["", "r: 1", "", ""]);
    assert!(Trend::of(Vec::new()).runs.is_empty());
}
