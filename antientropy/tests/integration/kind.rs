//! Tests of `antientropy/src/kind.rs`.

use atoll_antientropy::Kind;

/// Numbers and words go both ways, and nothing else is a kind.
#[test]
fn kinds_have_numbers_and_words() {
    let words = ["register", "lww", "counter", "set", "flag", "max", "map", "strong"];
    for ((number, word), kind) in (1u8..).zip(words).zip(Kind::ALL) {
        assert_eq!(kind.number(), number);
        assert_eq!(Kind::of_number(number), Some(kind));
        assert_eq!(kind.to_string(), word);
        assert_eq!(word.parse(), Ok(kind));
    }
    assert_eq!(Kind::of_number(0), None);
    assert_eq!(Kind::of_number(9), None);
    assert_eq!(
        "Set".parse::<Kind>().unwrap_err().to_string(),
        "\"Set\" is no kind of value; there are register, lww, counter, set, flag, max, map and strong"
    );
}
