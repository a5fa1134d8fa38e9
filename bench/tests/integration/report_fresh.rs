//! Tests of `bench/src/report/fresh.rs`.

use atoll_bench::{ConfidenceInterval, ProbeDelayStats, Probes};

/// The examples of R. G. Newcombe, Two-sided Confidence Intervals for the Single Proportion,
/// Statistics in Medicine 17, 1998, table I; and the edges, where the interval does not leave 0 to
/// 1 and is never a point.
#[test]
fn wilson_intervals_match_published_examples() {
    let check = |hits, trials, low: f64, high: f64| {
        let actual = ConfidenceInterval::wilson(hits, trials);
        let near = |one: f64, other: f64| (one - other).abs() < 1e-4;
        assert!(near(actual.low, low) && near(actual.high, high), "{hits}/{trials}: {actual:?}");
    };
    check(81, 263, 0.2553, 0.3662);
    check(15, 148, 0.0624, 0.1605);
    check(0, 20, 0.0, 0.1611);
    check(1, 29, 0.0061, 0.1718);
    check(20, 20, 0.8389, 1.0);
    check(1000, 1000, 0.9962, 1.0);
    check(0, 0, 0.0, 1.0);
}

/// 300 fresh reads establish at most 99 %, and one or two establish nothing.
#[test]
fn ceiling_follows_the_rule_of_three() {
    for (reads, expected) in [(0, 0.0), (2, 0.0), (300, 0.99), (3000, 0.999)] {
        let actual = ProbeDelayStats::new(0, 0, reads, reads).ceiling();
        assert!((actual - expected).abs() < 1e-12, "{reads}: {actual}");
    }
}

/// Finds the delay for 99 % freshness. Each probe is (t, reads, fresh).
#[test]
fn fresh_from_is_the_first_delay_that_stays_fresh() {
    let check = |probes: &[(u64, u64, u64)], expected: Option<(u64, u64, bool)>| {
        let after =
            probes.iter().map(|(t, reads, fresh)| ProbeDelayStats::new(*t, *t, *reads, *fresh));
        let probes = Probes { after: after.collect(), ..Probes::default() };
        let actual = probes.fresh_from(0.99);
        assert_eq!(actual.map(|it| (it.t_us, it.reads, it.certain)), expected, "{probes:?}");
    };
    check(&[], None);
    check(&[(0, 0, 0)], None);
    check(&[(0, 100, 100), (10, 100, 100)], Some((0, 200, false)));
    check(&[(0, 200, 200), (10, 200, 200)], Some((0, 400, true)));
    check(&[(0, 100, 60), (5, 100, 100), (10, 100, 100)], Some((5, 200, false)));
    // fresh, then stale, then fresh again: only the last stretch counts
    check(&[(0, 900, 900), (5, 100, 60), (10, 100, 100)], Some((10, 100, false)));
    check(&[(0, 900, 900), (10, 100, 60)], None);
    // one stale read of very many
    check(&[(0, 10_000, 9999)], Some((0, 10_000, true)));
}
