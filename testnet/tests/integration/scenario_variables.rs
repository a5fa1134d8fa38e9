//! Tests scenario variables.

use atoll_testnet::scenario::Variables;

#[test]
fn variables_are_substituted() {
    let mut values = Variables::default();
    values.set("first", "n3".into());
    values.set("first_zone", "z1".into());
    let fill = |text: &str| values.substitute(text);
    assert_eq!(fill("kill $first, in $first_zone.").unwrap(), "kill n3, in z1.");
    assert_eq!(fill("$$first costs 5$ or $5, $$").unwrap(), "$first costs 5$ or $5, $");
    assert_eq!(fill("ä$first$first").unwrap(), "än3n3");
    assert_eq!(fill("$second").unwrap_err(), "undefined variable $second");
    assert_eq!(Variables::names("$a $$b $c_1x").collect::<Vec<_>>(), ["a", "c_1x"]);
}

#[test]
fn variable_names_are_validated() {
    for name in ["a", "first_owner", "n1"] {
        assert!(Variables::is_name(name), "{name}");
    }
    for other in ["", "1", "A", "a-b", "_a"] {
        assert!(!Variables::is_name(other), "{other}");
    }
}
