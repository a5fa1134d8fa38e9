//! Tests of `antientropy/src/kind.rs`.

use atoll_antientropy::Kind;

#[test]
fn kind_round_trips_through_number_and_name() {
    let names = ["register", "lww", "counter", "set", "flag", "max", "map", "strong"];
    for ((number, name), kind) in (1u8..).zip(names).zip(Kind::ALL) {
        assert_eq!(kind.number(), number);
        assert_eq!(Kind::from_number(number), Some(kind));
        assert_eq!(kind.to_string(), name);
        assert_eq!(name.parse(), Ok(kind));
    }
    assert_eq!(Kind::from_number(0), None);
    assert_eq!(Kind::from_number(9), None);
    assert_eq!(
        "Set".parse::<Kind>().unwrap_err().to_string(),
        "unknown kind \"Set\": expected register, lww, counter, set, flag, max, map or strong"
    );
}
