//! Tests of `bench/src/report/latencies.rs`.

use atoll_bench::Latencies;
use hdrhistogram::Histogram;

fn recorded(times: impl IntoIterator<Item = u64>) -> Histogram<u64> {
    let mut histogram = Histogram::new_with_bounds(1, 120_000_000, 3).unwrap();
    times.into_iter().for_each(|micros| histogram.record(micros).unwrap());
    histogram
}

/// Merged counts are the counts of the merged runs, and quantiles agree with those of the
/// histogram.
#[test]
fn merged_latencies_equal_the_combined_histogram() {
    let (one, other) = ((1..5000).step_by(7), (1..900_000).step_by(977));
    let both = recorded(one.clone().chain(other.clone()));
    let sum = Latencies::from_histogram(&recorded(one))
        .merged(&Latencies::from_histogram(&recorded(other)));
    assert_eq!(sum, Latencies::from_histogram(&both));
    assert_eq!(sum.total(), both.len());
    for share in [0.0, 0.1, 0.5, 0.99, 0.999, 1.0] {
        assert_eq!(sum.quantile(share), Some(both.value_at_quantile(share)), "{share}");
    }
    assert_eq!(Latencies::default().quantile(0.5), None);
}
