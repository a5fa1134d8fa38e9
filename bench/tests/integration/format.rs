//! Tests of `clients/output/src/format.rs`.

use atoll_bench::format::{
    approximate_ms, grouped, grouped_rate, milliseconds, percent, time, whole_percent,
};

#[test]
fn numbers_are_formatted_with_suitable_precision() {
    for (number, expected) in [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")] {
        assert_eq!(grouped(number), expected);
    }
    assert_eq!([0.05, 9.876, 12.34, 1234.5].map(milliseconds), ["0.05", "9.88", "12.3", "1,235"]);
    assert_eq!([0.0, 0.000_012, 0.0123].map(percent), ["0", "0.0012", "1.23"]);
    assert_eq!([12.34, 8123.4].map(grouped_rate), ["12.3", "8,123"]);
    assert_eq!([0, 178, 1778, 17_783].map(time), ["0", "178 µs", "1.8 ms", "18 ms"]);
    assert_eq!([1_000_000, 100_000_000].map(time), ["1 s", "100 s"]);
    let shares = [0.256, 0.99, 0.9964, 0.999_999, 1.0].map(whole_percent);
    assert_eq!(shares, ["25 %", "99 %", "99.6 %", "99.9 %", "100 %"]);
    let predicted = [0.0, 0.04, 0.449, 3.27, 9.96, 103.2, 1234.5].map(approximate_ms);
    assert_eq!(predicted, ["0.1", "0.1", "0.4", "3.3", "10", "100", "1,200"]);
}
