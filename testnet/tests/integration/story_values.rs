//! Tests of `testnet/src/story/values.rs`.

use atoll_testnet::story::Values;

#[test]
fn names_become_values() {
    let mut values = Values::default();
    values.set("first", "n3".into());
    values.set("first_zone", "z1".into());
    let fill = |text: &str| values.fill(text);
    assert_eq!(fill("kill $first, in $first_zone.").unwrap(), "kill n3, in z1.");
    assert_eq!(fill("$$first costs 5$ or $5, $$").unwrap(), "$first costs 5$ or $5, $");
    assert_eq!(fill("ä$first$first").unwrap(), "än3n3");
    assert_eq!(fill("$second").unwrap_err(), "nothing is called $second");
    assert_eq!(Values::names("$a $$b $c_1x").collect::<Vec<_>>(), ["a", "c_1x"]);
}

#[test]
fn what_can_be_a_name() {
    for name in ["a", "first_owner", "n1"] {
        assert!(Values::is_name(name), "{name}");
    }
    for other in ["", "1", "A", "a-b", "_a"] {
        assert!(!Values::is_name(other), "{other}");
    }
}
