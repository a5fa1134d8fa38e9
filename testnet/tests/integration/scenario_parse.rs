//! Tests the scenario parser.

use std::time::Duration;

use atoll_testnet::scenario::{Scenario, ScenarioLength, ScenarioStep, SourceLocation, StepAction};

fn error_text(source: &str) -> String {
    Scenario::parse("x", source).expect_err(source).to_string()
}

fn step_error(step_error: &str) -> String {
    error_text(&format!("title = 't'\n[[step]]\n{step_error}\n"))
}

#[test]
fn complete_scenario_is_parsed_with_versions_and_defaults() {
    let source = r#"
            title = "t"
            description = "a"
            [testnet]
            nodes = 3
            [values]
            load = { long = "20s", short = "2s" }
            key = "cart"
            [[step]]
            narration = "Who owns $key?"
            run = "atoll ring lookup $key -o json"
            capture = { first = "owners.0" }
            [[step]]
            load = "atoll bench run --for $load"
            as = "clients"
            [[step]]
            only = "long"
            run = "atoll testnet kill $first"
            within = "20s"
            expect = { exit = [0, 5], contains = "killed", json = {} }
            claim = "$first is dead"
            [[step]]
            end = "clients"
        "#;
    let scenario = Scenario::parse("x", source).unwrap();
    assert_eq!((scenario.requirements.nodes, scenario.requirements.replicas), (3, 3));
    assert_eq!(scenario.steps(ScenarioLength::Long).count(), 4);
    assert_eq!(scenario.steps(ScenarioLength::Short).count(), 3);
    assert_eq!(
        scenario.values(ScenarioLength::Long).substitute("$load $key"),
        Ok("20s cart".into())
    );
    assert_eq!(scenario.values(ScenarioLength::Short).substitute("$load"), Ok("2s".into()));
    let steps: Vec<&ScenarioStep> = scenario.steps(ScenarioLength::Long).collect();
    assert_eq!(steps[2].expect.exit, [0, 5]);
    assert_eq!(steps[2].within, Some(Duration::from_secs(20)));
    assert_eq!(steps[3].expect.exit, [130]);
    let Some(StepAction::Run(line)) = &steps[0].action else { panic!("{:?}", steps[0]) };
    assert!(line.requests_json());
    assert_eq!(line.arguments[1].location.line, 11);
}

#[test]
fn errors_have_location_and_expected_form() {
    for (message, location, expected) in [
        (
            step_error("rnu = 'atoll get x'"),
            "line 3, column 1",
            "`rnu`, expected one of `narration`, `run`",
        ),
        (step_error("run = 'atoll get $key'"), "line 3, column 18", "undefined variable $key"),
        (step_error("run = 'rm -rf'"), "line 3, column 8", "must start with `atoll`"),
        (step_error("run = 'atoll a'\nend = 'x'"), "line 4, column 7", "can have only one of"),
        (step_error("end = 'x'"), "line 3, column 7", "no load named x"),
        (step_error("load = 'atoll bench run'"), "line 3, column 8", "as = "),
        (
            step_error("run = 'atoll a'\nas = 'b'"),
            "line 4, column 6",
            "allowed only in a `load` step",
        ),
        (step_error("run = 'atoll a'\nwithin = 'soon'"), "line 4, column 10", "such as 20s"),
        (step_error("run = 'atoll a'\ncapture = { b = 'c' }"), "line 2, column 1", "-o json"),
        (
            step_error("run = 'atoll a -o json'\ncapture = { B = 'c' }"),
            "line 4, column 13",
            "invalid variable name",
        ),
        (
            step_error("narration = 'x'\nwithin = '1s'"),
            "line 2, column 1",
            "need a step with an action",
        ),
        (
            step_error("run = 'atoll a -o json'\nexpect = { json = { a = { about = 2 } } }"),
            "line 4, column 25",
            "at_least",
        ),
        (step_error("run = 'atoll a'\nexpect = { exti = 0 }"), "line 4, column 12", "`exti`"),
        (step_error("run = 'atoll a'\nclaim = '$b'"), "line 4, column 10", "undefined variable $b"),
        (step_error("run = "), "line 3, column 7", ""),
        (error_text("title = 't'\nstep = []"), "line 1, column 1", "needs at least one [[step]]"),
        (error_text("[[step]]\nnarration = 'x'"), "line 1, column 1", "`title`"),
        (
            error_text("title = 't'\n[values]\na = [1]\n[[step]]\nnarration = 'x'"),
            "line 3, column 5",
            "long = …, short = …",
        ),
    ] {
        assert!(message.starts_with(location), "{message}");
        assert!(message.contains(expected), "{message}");
    }
}

/// A captured variable can already be used in the note of the same step.
#[test]
fn variable_is_defined_only_after_its_capture() {
    let scenario = |last: &str| {
        let capture_step = "run = 'atoll a -o json'\ncapture = { b = 'c' }\nnote = '$b'";
        Scenario::parse(
            "x",
            &format!("title = 't'\n[[step]]\n{capture_step}\n[[step]]\nnarration = '{last}'"),
        )
    };
    assert!(scenario("$b").is_ok());
    assert!(scenario("$c").unwrap_err().message.ends_with("defined: $b"));

    let long = "[[step]]\nonly = 'long'\nrun = 'atoll a -o json'\ncapture = { b = 'c' }\n";
    let both = format!("title = 't'\n{long}[[step]]\nnarration = 'so $b'");
    let error = Scenario::parse("x", &both).unwrap_err();
    assert_eq!(error.location, SourceLocation { line: 7, column: 17 }, "{error}");
}
