//! The confidence intervals of fractions of fresh reads.

use atoll_bench::ConfidenceInterval;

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
