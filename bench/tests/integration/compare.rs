//! Comparisons of two reports.

use atoll_bench::Diff;

use crate::example::SyntheticRun;

/// Returns the first word of each violation of a limit, which is the name of the metric.
fn violated(before: SyntheticRun, after: SyntheticRun, limit: &str) -> Vec<String> {
    let violations =
        Diff::new(&before.report(), &after.report()).violations(&limit.parse().unwrap());
    violations.iter().map(|text| text.split(' ').next().unwrap().to_owned()).collect()
}

#[test]
fn added_latency_exceeds_only_the_limits_on_latency() {
    let run = SyntheticRun::default();
    let slower = SyntheticRun { added_ms: 5.0, ..run };
    assert_eq!(violated(run, slower, "p99>+5%"), ["reads.p99", "writes.p99"]);
    assert_eq!(violated(run, slower, "reads.p50>+4ms"), ["reads.p50"]);
    for limit in ["reads.p50>+6ms", "stale>+0.1pp", "ops<-3%"] {
        assert_eq!(violated(run, slower, limit), [""; 0], "{limit}");
    }
    assert_eq!(violated(slower, run, "p99>+5%"), [""; 0]);
}

#[test]
fn replication_lag_exceeds_a_limit_on_staleness() {
    let run = SyntheticRun::default();
    let later = SyntheticRun { replicas_lag_ms: 30.0, ..run };
    assert_eq!(violated(run, later, "stale>+0.1pp"), ["stale"]);
}

/// The seed does not count as a setting. The bucket is omitted from a report if it is the default.
#[test]
fn differing_settings_are_listed() {
    let before = SyntheticRun { seconds: 2, ..SyntheticRun::default() }.report();
    let mut after = before.clone();
    after.configuration.seed += 1;
    assert_eq!(Diff::new(&before, &after).settings, [""; 0]);
    (after.configuration.r, after.cluster.nodes) = (1, 7);
    after.configuration.bucket = Some("b".into());
    assert_eq!(Diff::new(&before, &after).settings, ["bucket: , \"b\"", "nodes: 5, 7", "r: 2, 1"]);
}
