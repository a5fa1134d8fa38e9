//! Tests the expectations of scenario steps.

use atoll_testnet::scenario::{JsonCheck, JsonPath, StepExpectation, StepOutput, Variables};
use serde_json::json;

fn step_output(code: i32, stdout: &str, stderr: &str) -> StepOutput {
    StepOutput { code: Some(code), stdout: stdout.into(), stderr: stderr.into() }
}

#[test]
fn each_expectation_passes_or_fails_with_a_reason() {
    let mut values = Variables::default();
    values.set("first", "n3".into());
    let base = StepExpectation { exit: vec![0], ..StepExpectation::default() };
    let good = step_output(0, "two apples\n", "n1 coordinated: n4 for n3 durable 1.0 ms\n");
    let contains = |text: &str| StepExpectation { contains: vec![text.into()], ..base.clone() };
    let excludes = |text: &str| StepExpectation { excludes: vec![text.into()], ..base.clone() };
    let equals = |text: &str| StepExpectation { equals: Some(text.into()), ..base.clone() };
    for (expect, failure) in [
        (base.clone(), None),
        (
            StepExpectation { exit: vec![6, 7], ..base.clone() },
            Some("exit code 0, expected 6 or 7"),
        ),
        (equals("two apples"), None),
        (equals("apples"), Some("`two apples`, expected `apples`")),
        (contains("for $first durable"), None),
        (contains("for $first written"), Some("does not contain `for n3 written`")),
        (excludes("for n5"), None),
        (excludes("for $first"), Some("unexpectedly contains `for n3`")),
        (contains("$second"), Some("undefined variable $second")),
    ] {
        match (expect.check(&good, &values), failure) {
            (Ok(()), None) => {}
            (Err(reason), Some(expected)) => assert!(reason.contains(expected), "{reason}"),
            (other, _) => panic!("{expect:?}: {other:?}"),
        }
    }
    let killed = StepOutput { code: None, ..good };
    assert!(base.check(&killed, &values).is_err());
}

#[test]
fn json_path_must_exist_and_every_match_must_pass() {
    let mut values = Variables::default();
    values.set("first", "n3".into());
    let text = json!({
        "receipt": {"hinted": ["n3"], "needed": 2},
        "nodes": [{"hints": 0, "node": "n3"}, {"hints": 2, "node": "n4"}],
    });
    let output = step_output(0, &text.to_string(), "");
    let check = |path: &str, test: JsonCheck| {
        let json = vec![(JsonPath { text: path.into() }, test)];
        StepExpectation { exit: vec![0], json, ..StepExpectation::default() }
            .check(&output, &values)
    };
    let hinted = "receipt.hinted";
    assert_eq!(check("receipt.hinted.0", JsonCheck::Is(json!("$first"))), Ok(()));
    assert_eq!(check(hinted, JsonCheck::Is(json!(["n3"]))), Ok(()));
    assert_eq!(check(hinted, JsonCheck::Has("$first".into())), Ok(()));
    assert_eq!(check(hinted, JsonCheck::Count(1)), Ok(()));
    assert_eq!(check("nodes.*.hints", JsonCheck::AtMost(2.0)), Ok(()));
    assert_eq!(check("nodes.node=$first.hints", JsonCheck::Is(json!(0))), Ok(()));
    for (path, test, reason) in [
        ("nodes.*.hints", JsonCheck::Is(json!(0)), "nodes.*.hints is 2, expected 0"),
        ("nodes.*.hints", JsonCheck::AtLeast(1.0), "nodes.*.hints is 0, expected 1 or more"),
        ("receipt.lost", JsonCheck::Is(json!(0)), "the JSON output has no receipt.lost"),
        (
            "receipt.needed",
            JsonCheck::Count(1),
            "receipt.needed is 2, expected an array of length 1",
        ),
        (
            hinted,
            JsonCheck::Has("n4".into()),
            "receipt.hinted is [\"n3\"], expected a value that contains \"n4\"",
        ),
    ] {
        assert_eq!(check(path, test), Err(reason.to_owned()));
    }
}

#[test]
fn capture_needs_exactly_one_value_and_strips_quotes() {
    let output = step_output(0, r#"{"owners": ["n3", "n2"], "epoch": 7}"#, "");
    let take = |path: &str| output.capture(&JsonPath { text: path.into() }, &Variables::default());
    assert_eq!(take("owners.0").unwrap(), "n3");
    assert_eq!(take("epoch").unwrap(), "7");
    assert!(take("owners.*").unwrap_err().contains("2 values"));
    assert!(take("owners.2").is_err());
    let none = StepOutput::default().capture(&JsonPath { text: "x".into() }, &Variables::default());
    assert!(none.unwrap_err().contains("not JSON"));
}
