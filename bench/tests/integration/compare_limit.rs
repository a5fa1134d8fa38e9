//! Tests of `bench/src/compare/limit.rs`.

use atoll_bench::Limit;

#[test]
fn limits_round_trip_and_invalid_ones_are_rejected() {
    for text in ["p99>+5%", "stale>+0.1pp", "ops<-3%", "reads.p50>+2.5ms", "ops<-0%"] {
        assert_eq!(text.parse::<Limit>().unwrap().to_string(), text);
    }
    assert_eq!(" p99 > +5 % ".parse::<Limit>(), "p99>+5%".parse());
    for wrong in
        ["", "p99", "p99>5%", "p99>-5%", "p99<+5%", "p99>+5", "p99>+x%", "p99>+-5%", "p99=+5%"]
    {
        assert!(wrong.parse::<Limit>().is_err(), "{wrong}");
    }
}

#[test]
fn limit_applies_only_in_its_direction() {
    let check = |limit: &str, before, after, expected| {
        let limit: Limit = limit.parse().unwrap();
        assert_eq!(limit.is_exceeded(before, after), expected, "{limit} {before} {after}");
    };
    check("p99>+5%", 10.0, 10.4, false);
    check("p99>+5%", 10.0, 10.6, true);
    check("p99>+5%", 10.0, 1.0, false);
    check("ops<-3%", 100.0, 96.0, true);
    check("ops<-3%", 100.0, 200.0, false);
    check("stale>+0.1pp", 0.0, 0.002, true);
    check("stale>+5%", 0.0, 0.002, true);
    check("stale>+5%", 0.0, 0.0, false);
    check("p50>+2ms", 1.0, 2.9, false);
}

#[test]
fn limit_suffix_matches_several_metrics() {
    let limit: Limit = "p99>+5%".parse().unwrap();
    let about = |metric| limit.applies_to(metric);
    assert!(about("reads.p99") && about("writes.p99") && about("p99"));
    assert!(!about("reads.p99_9") && !about("xp99"));
}
