//! Comparisons of two or more reports.

use atoll_bench::{Diff, Finding, Trend};

use crate::example::SyntheticRun;

fn findings(before: SyntheticRun, after: SyntheticRun) -> Vec<(&'static str, Finding)> {
    let diff = Diff::new(&before.report(), &after.report());
    let changed = diff.metrics.iter().filter(|comparison| comparison.finding != Finding::Same);
    changed.map(|comparison| (comparison.metric, comparison.finding)).collect()
}

const RUN: SyntheticRun = SyntheticRun {
    seed: 1,
    seconds: 40,
    per_s: 300,
    added_ms: 0.0,
    correlation: 0.5,
    fault: false,
    replicas_lag_ms: 3.0,
};

#[test]
fn runs_that_differ_only_in_seed_show_no_change() {
    for seed in 2..22 {
        assert_eq!(findings(RUN, SyntheticRun { seed, ..RUN }), [], "seed {seed}");
    }
}

/// An added 5 ms is a regression in every latency and nothing else. The reverse is an improvement.
#[test]
fn added_latency_is_detected_in_every_percentile() {
    let slower = SyntheticRun { seed: 2, added_ms: 5.0, ..RUN };
    let latencies =
        ["reads.p50", "reads.p99", "reads.p99_9", "writes.p50", "writes.p99", "writes.p99_9"];
    assert_eq!(findings(RUN, slower), latencies.map(|name| (name, Finding::Worse)));
    assert_eq!(findings(slower, RUN), latencies.map(|name| (name, Finding::Better)));
}

#[test]
fn replication_lag_changes_only_staleness() {
    let later = SyntheticRun { seed: 2, replicas_lag_ms: 30.0, ..RUN };
    assert_eq!(findings(RUN, later), [("stale", Finding::Worse)]);
}

/// Three seconds are too short for a significance test, so limits use only the values.
#[test]
fn short_runs_have_no_p_value_and_limits_still_apply() {
    let short = SyntheticRun { seconds: 3, ..RUN };
    let diff = Diff::new(&short.report(), &SyntheticRun { added_ms: 5.0, ..short }.report());
    assert!(diff.metrics.iter().all(|comparison| comparison.p_value.is_none()));
    assert_eq!(diff.metrics[2].finding, Finding::Unknown);
    let limits = ["p99>+5%", "stale>+0.1pp"].map(|limit| limit.parse().unwrap());
    let beyond: Vec<_> =
        diff.exceeded(&limits).iter().map(|(_, comparison)| comparison.metric).collect();
    assert_eq!(beyond, ["reads.p99", "writes.p99"]);
}

#[test]
fn differing_settings_are_listed() {
    let before = SyntheticRun { seconds: 2, ..RUN }.report();
    let mut after = before.clone();
    assert_eq!(Diff::new(&before, &after).settings, [""; 0]);
    (after.configuration.r, after.cluster.nodes) = (1, 7);
    assert_eq!(Diff::new(&before, &after).settings, ["nodes: 5, 7", "r: 2, 1"]);
}

/// The seed and the version do not count as settings.
#[test]
fn trend_orders_runs_by_time_and_names_other_settings() {
    let report = |started_at: u64, r: u8, seed: u64| {
        let mut report = SyntheticRun { seconds: 2, ..SyntheticRun::default() }.report();
        report.started_unix_s = Some(started_at);
        (report.configuration.r, report.configuration.seed) = (r, seed);
        report.version = format!("0.{seed}.0");
        report
    };
    let reports = [("c", 100, 2, 1), ("a", 300, 2, 2), ("x", 150, 1, 1), ("b", 200, 2, 1)]
        .map(|(name, started_at, r, seed)| (name.to_owned(), report(started_at, r, seed)));
    let runs = Trend::from_reports(reports.into()).runs;
    assert_eq!(runs.iter().map(|run| run.name.as_str()).collect::<String>(), "cxba");
    let settings: Vec<String> = runs.iter().map(|run| run.settings.join("; ")).collect();
    assert_eq!(settings, ["", "r: 1", "", ""]);
    assert!(Trend::from_reports(Vec::new()).runs.is_empty());
}
