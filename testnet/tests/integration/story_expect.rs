//! Tests of `testnet/src/story/expect.rs`.

use atoll_testnet::story::{Expect, Heard, Path, Test, Values};
use serde_json::json;

fn heard(code: i32, stdout: &str, stderr: &str) -> Heard {
    Heard { code: Some(code), stdout: stdout.into(), stderr: stderr.into() }
}

/// Each expectation alone: met by what it means, and missed with a reason that says both sides.
#[test]
fn met_and_missed() {
    let mut values = Values::default();
    values.set("first", "n3".into());
    let base = Expect { exit: vec![0], ..Expect::default() };
    let good = heard(0, "two apples\n", "n1 coordinated: n4 for n3 durable 1.0 ms\n");
    let says = |text: &str| Expect { says: vec![text.into()], ..base.clone() };
    let never = |text: &str| Expect { never: vec![text.into()], ..base.clone() };
    let is = |text: &str| Expect { is: Some(text.into()), ..base.clone() };
    for (expect, missed) in [
        (base.clone(), None),
        (Expect { exit: vec![6, 7], ..base.clone() }, Some("exit code 0, not 6 or 7")),
        (is("two apples"), None),
        (is("apples"), Some("`two apples`, not `apples`")),
        (says("for $first durable"), None),
        (says("for $first written"), Some("does not say `for n3 written`")),
        (never("for n5"), None),
        (never("for $first"), Some("says `for n3`")),
        (says("$second"), Some("nothing is called $second")),
    ] {
        match (expect.check(&good, &values), missed) {
            (Ok(()), None) => {}
            (Err(why), Some(words)) => assert!(why.contains(words), "{why}"),
            (other, _) => panic!("{expect:?}: {other:?}"),
        }
    }
    let killed = Heard { code: None, ..good };
    assert!(base.check(&killed, &values).is_err());
}

/// In JSON a place must be there, and each value at it must pass.
#[test]
fn in_json() {
    let mut values = Values::default();
    values.set("first", "n3".into());
    let text = json!({
        "receipt": {"hinted": ["n3"], "needed": 2},
        "nodes": [{"hints": 0, "node": "n3"}, {"hints": 2, "node": "n4"}],
    });
    let heard = heard(0, &text.to_string(), "");
    let check = |way: &str, test: Test| {
        let json = vec![(Path { text: way.into() }, test)];
        Expect { exit: vec![0], json, ..Expect::default() }.check(&heard, &values)
    };
    let hinted = "receipt.hinted";
    assert_eq!(check("receipt.hinted.0", Test::Is(json!("$first"))), Ok(()));
    assert_eq!(check(hinted, Test::Is(json!(["n3"]))), Ok(()));
    assert_eq!(check(hinted, Test::Has("$first".into())), Ok(()));
    assert_eq!(check(hinted, Test::Count(1)), Ok(()));
    assert_eq!(check("nodes.*.hints", Test::AtMost(2.0)), Ok(()));
    assert_eq!(check("nodes.node=$first.hints", Test::Is(json!(0))), Ok(()));
    for (way, test, why) in [
        ("nodes.*.hints", Test::Is(json!(0)), "nodes.*.hints is 2, not 0"),
        ("nodes.*.hints", Test::AtLeast(1.0), "nodes.*.hints is 0, not 1 or more"),
        ("receipt.lost", Test::Is(json!(0)), "its JSON has no receipt.lost"),
        ("receipt.needed", Test::Count(1), "receipt.needed is 2, not 1 of them"),
        (hinted, Test::Has("n4".into()), "receipt.hinted is [\"n3\"], not one with \"n4\" in it"),
    ] {
        assert_eq!(check(way, test), Err(why.to_owned()));
    }
}

/// A value is taken if it is one; a text comes without its quotes.
#[test]
fn taken() {
    let heard = heard(0, r#"{"owners": ["n3", "n2"], "epoch": 7}"#, "");
    let take = |way: &str| heard.take(&Path { text: way.into() }, &Values::default());
    assert_eq!(take("owners.0").unwrap(), "n3");
    assert_eq!(take("epoch").unwrap(), "7");
    assert!(take("owners.*").unwrap_err().contains("2 values"));
    assert!(take("owners.2").is_err());
    let none = Heard::default().take(&Path { text: "x".into() }, &Values::default());
    assert!(none.unwrap_err().contains("no JSON"));
}
