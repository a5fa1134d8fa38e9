//! Parsers for load settings.

use atoll_bench::{
    Distribution,
    parse::{Mix, Sizes, bytes, count, distribution, sizes},
};

#[test]
fn numbers_may_have_units() {
    assert_eq!(count("5000"), Ok(5000));
    assert_eq!(count("100k"), Ok(100_000));
    assert_eq!(count("1M"), Ok(1_000_000));
    assert_eq!(bytes("64KiB"), Ok(65_536));
    assert_eq!(bytes("0"), Ok(0));
    assert_eq!(sizes("64KiB"), Ok(Sizes { min: 65_536, max: None }));
    assert_eq!(sizes("100..4KiB"), Ok(Sizes { min: 100, max: Some(4096) }));
    for wrong in ["", "..", "1..", "..5", "1..2..3"] {
        assert!(sizes(wrong).is_err(), "{wrong}");
    }
    for wrong in ["", "k", "-1", "1.5k", "5000M", "99999999999999999999k", "1KiB"] {
        assert!(count(wrong).is_err(), "{wrong}");
    }
}

/// Parts may be omitted and may appear in any order.
#[test]
fn mix_must_add_up_to_100_percent() {
    let mix = |text: &str| text.parse::<Mix>().ok().map(|mix| [mix.read, mix.insert, mix.rmw]);
    assert_eq!(mix("read=100"), Some([1.0, 0.0, 0.0]));
    assert_eq!(mix("update=100"), Some([0.0, 0.0, 0.0]));
    assert_eq!(mix("insert=25, rmw=25%,read=50"), Some([0.5, 0.25, 0.25]));
    for wrong in ["", "read", "read=", "read=99", "read=-1,update=101", "scan=100", "read=nan"] {
        assert_eq!(mix(wrong), None, "{wrong}");
    }
}

#[test]
fn distribution_names_are_parsed() {
    let hotspot =
        |ops_percent, keys_percent| Ok(Distribution::Hotspot { ops_percent, keys_percent });
    assert_eq!(distribution("latest"), Ok(Distribution::Latest));
    assert_eq!(distribution("hotspot"), hotspot(80, 20));
    assert_eq!(distribution("hotspot:90/1"), hotspot(90, 1));
    for wrong in ["", "pareto", "hotspot:", "hotspot:90", "hotspot:300/1", "hotspot:-1/1"] {
        assert!(distribution(wrong).is_err(), "{wrong}");
    }
}
