//! Tests of scenarios: their outcome, and that they always clean up.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::Path,
    process::Stdio,
};

use atoll_check::{HistoryEvent, Levels, RegisterOperation, RegisterReply, write_event};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::testnet::{CommandOutput, ProcessTestnet};

const SMALL: &str = "title = 'a test'\n[testnet]\nnodes = 2\nreplicas = 2\npartitions = 16\n";

/// The scenario uses every kind of step: captured values, a background load and an expectation with
/// a deadline. Afterwards its testnet is removed and the default testnet is unchanged. With `--on`,
/// it uses an existing testnet.
#[test]
fn passing_scenario_removes_its_testnet() {
    let testnet = ProcessTestnet::up(2, 14_500);
    let fixture = ScenarioFixture::new(&testnet);
    let steps = r#"
        [[step]]
        narration = "Who owns it?"
        run = "atoll ring lookup cart -o json"
        capture = { first = "owners.0" }
        [[step]]
        load = "atoll bench run --for 10m --no-preload -c 2 --keys 10 --history run.jsonl"
        as = "clients"
        [[step]]
        narration = "It is put through $first."
        run = "atoll put cart 'two apples' --via $first --timeout 10s"
        claim = "it is stored"
        [[step]]
        run = "atoll testnet status -o json"
        within = "60s"
        expect = { json = { "nodes.*.keys" = { at_least = 11 } } }
        claim = "the clients have come so far"
        [[step]]
        end = "clients"
        [[step]]
        run = "atoll get cart -r all"
        expect = { equals = "two apples", contains = "$first current", excludes = "pears" }
        claim = "it is there"
        [[step]]
        run = "atoll testnet check run.jsonl"
    "#;
    let output = fixture.run(steps, &["--base-port", "14520"]);
    assert_eq!(output.code, 0, "{output:?}");
    for fragment in ["$ atoll put cart 'two apples' --via n", "✓ it is there", "t passed"] {
        assert!(output.stdout.contains(fragment), "{fragment}: {output:?}");
    }
    fixture.assert_cleaned_up();

    let output = fixture.run(steps, &["--on", "dev", "-o", "json"]);
    assert_eq!(output.code, 0, "{output:?}");
    let document: Value = serde_json::from_str(&output.stdout).expect("one document");
    assert_eq!(document["schema"], "atoll.scenario/v1");
    assert_eq!((&document["testnet"], &document["outcome"]), (&"dev".into(), &"passed".into()));
    let captured = &document["steps"][0]["captured"]["first"];
    assert!(captured == "n1" || captured == "n2", "{document}");
    fixture.assert_cleaned_up();
    assert_eq!(testnet.ok(&["get", "cart"]).trim(), "two apples");
}

/// An unmet expectation exits with 1 and a violated guarantee with 11. The output shows the
/// expected and actual results, and the testnet's files are kept until the next run.
#[test]
fn failing_scenario_reports_the_failure_and_keeps_its_logs() {
    let testnet = ProcessTestnet::up(2, 14_600);
    let fixture = ScenarioFixture::new(&testnet);
    let get = "[[step]]\nrun = 'atoll get cart'\nexpect = { equals = 'pears' }\nclaim = 'pears'\n";
    let put = "[[step]]\nrun = 'atoll put cart apples --timeout 10s'\n";
    let output = fixture.run(&format!("{put}{get}"), &["--base-port", "14620"]);
    assert_eq!(output.code, 1, "{output:?}");
    for fragment in
        ["✗ failed: pears", "the output is `apples`, expected `pears`", "--name scenario-t"]
    {
        assert!(output.stdout.contains(fragment), "{fragment}: {output:?}");
    }
    assert!(testnet.ok(&["testnet", "logs", "--name", "scenario-t"]).contains("n1"));
    fixture.assert_stopped();

    let history = fixture.dir().join("lie.jsonl");
    let levels = Levels { n: 2, need: 1, owners: 1, durable: 0, ..Levels::NONE };
    let mut lines = Vec::new();
    for event in [
        HistoryEvent::Begin {
            op: 1,
            at_us: 0,
            session: 1,
            key: "a".into(),
            operation: RegisterOperation::Get,
            context_from: None,
            levels,
        },
        HistoryEvent::End {
            op: 1,
            at_us: 1,
            reply: RegisterReply::Found { values: vec![(7, (1, 0, 1))], context: true },
        },
    ] {
        write_event(&mut lines, &event).expect("writing to a Vec cannot fail");
    }
    fs::write(&history, lines).expect("writable");
    let check_step =
        format!("[[step]]\nrun = \"atoll testnet check {} --offline\"\n", history.display());
    let output = fixture.run(&check_step, &["--on", "dev"]);
    assert_eq!(output.code, 11, "{output:?}");
    assert!(output.stdout.contains("a guarantee was violated"), "{output:?}");

    let early = "[[step]]\nload = 'atoll get nothing'\nas = 'a'\n[[step]]\nrun = 'atoll testnet status'\n\
                 within = '60s'\nexpect = { exit = 5 }\n";
    let output = fixture.run(early, &["--on", "dev"]);
    assert!(output.code == 1 && output.stdout.contains("background load a exited"), "{output:?}");
}

/// After Ctrl-C, the scenario's own testnet and load are removed, and a borrowed testnet has all
/// its nodes running again.
#[test]
fn interrupted_scenario_reverts_its_faults() {
    let testnet = ProcessTestnet::up(2, 14_700);
    let fixture = ScenarioFixture::new(&testnet);
    let fault_steps = r#"
        [[step]]
        load = "atoll bench run --for 10m --no-preload -c 2 --keys 10"
        as = "clients"
        [[step]]
        run = "atoll testnet status -o json"
        within = "60s"
        expect = { json = { "nodes.*.keys" = { at_least = 5 } } }
        [[step]]
        run = "atoll testnet kill n1"
        [[step]]
        run = "atoll testnet pause n2"
        [[step]]
        narration = "This never comes."
        run = "atoll testnet status"
        within = "30m"
    "#;
    for target in [["--base-port", "14720"], ["--on", "dev"]] {
        fixture.write(fault_steps);
        let scenario = fixture.file.to_str().expect("the path is UTF-8");
        let mut child = testnet
            .command(&[&["testnet", "scenario", scenario], &target[..]].concat())
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program runs");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        assert!(lines.any(|line| line.expect("text").contains("$ atoll testnet status")));
        let scenario_pids: Vec<u64> = match target[0] {
            "--on" => Vec::new(),
            _ => pids(&testnet.run(&["testnet", "status", "--name", "scenario-t", "-o", "json"])),
        };
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).expect("a pid");
        kill_process(pid, Signal::INT).expect("the process is running");
        let rest: Vec<String> = lines.map(|line| line.expect("text")).collect();
        assert_eq!(child.wait().expect("the command can be awaited").code(), Some(130), "{rest:?}");
        assert!(
            scenario_pids.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists()),
            "{scenario_pids:?}"
        );
        fixture.assert_cleaned_up();
        testnet.until_healthy();
    }
}

/// Syntax errors report the line and column, unknown names list the valid ones, and an unsuitable
/// testnet is explained.
#[test]
fn invalid_scenarios_are_rejected() {
    let testnet = ProcessTestnet::up(1, 14_800);
    let fixture = ScenarioFixture::new(&testnet);
    let assert_refused = |output: CommandOutput, fragments: &[&str]| {
        assert!(output.code == 2 && output.stdout.is_empty(), "{output:?}");
        assert!(fragments.iter().all(|fragment| output.stderr.contains(fragment)), "{output:?}");
    };
    let run = |arguments: &[&str]| testnet.run(&[&["testnet", "scenario"], arguments].concat());
    assert_refused(
        run(&["slopy-quorum"]),
        &["unknown scenario \"slopy-quorum\"", "sloppy-quorum,"],
    );
    assert_refused(run(&["x", "--print"]), &["stale-read"]);
    assert_refused(run(&["missing.toml"]), &["cannot read missing.toml"]);
    for (step, fragments) in [
        ("[[step]]\nrnu = 'atoll get x'", ["line 7, column 1", "`run`"]),
        ("[[step]]\nrun = 'atoll gett x'", ["line 7, column 14", "available: put, get"]),
        ("[[step]]\nrun = 'atoll get x --via $y'", ["line 7, column 26", "undefined variable $y"]),
    ] {
        assert_refused(fixture.run(step, &[]), &fragments);
    }
    let good = "[[step]]\nrun = 'atoll get x'";
    assert_refused(fixture.run(good, &["--step"]), &["to be a terminal"]);
    let narrow = fixture.run(good, &["--on", "dev"]);
    assert!(narrow.code == 2 && narrow.stderr.contains("needs 2 nodes"), "{narrow:?}");
    let grows = run(&["grow-under-load", "--on", "dev"]);
    assert!(grows.code == 2 && grows.stderr.contains("omit --on"), "{grows:?}");

    let list: Value = serde_json::from_str(&testnet.ok(&["testnet", "scenario", "-o", "json"]))
        .expect("a document");
    assert_eq!(list["schema"], "atoll.scenario-list/v1");
    for scenario in list["scenarios"].as_array().expect("a list") {
        let name = scenario["name"].as_str().expect("a name");
        assert!(testnet.ok(&["testnet", "scenario", name, "--print"]).contains("[[step]]"));
    }
}

/// A scenario named `t` and a preexisting testnet.
struct ScenarioFixture<'a> {
    testnet: &'a ProcessTestnet,
    _dir: tempfile::TempDir,
    file: std::path::PathBuf,
}

impl<'a> ScenarioFixture<'a> {
    fn new(testnet: &'a ProcessTestnet) -> ScenarioFixture<'a> {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("t.toml");
        ScenarioFixture { testnet, _dir: dir, file }
    }

    fn dir(&self) -> &Path {
        self.file.parent().expect("the file has a parent directory")
    }

    fn write(&self, steps: &str) {
        fs::write(&self.file, format!("{SMALL}{steps}")).expect("writable");
    }

    fn run(&self, steps: &str, options: &[&str]) -> CommandOutput {
        self.write(steps);
        let file = self.file.to_str().expect("the path is UTF-8");
        self.testnet.run(&[&["testnet", "scenario", file], options].concat())
    }

    fn assert_cleaned_up(&self) {
        let list: Value =
            serde_json::from_str(&self.testnet.ok(&["testnet", "status", "--all", "-o", "json"]))
                .expect("a document");
        let testnets = list["testnets"].as_array().expect("a list");
        let [dev] = testnets.as_slice() else { panic!("{list}") };
        assert!(dev["name"] == "dev" && dev["started_last"] == true, "{list}");
        let scenarios = self.testnet.dir().join("../../scenarios");
        let remaining = fs::read_dir(scenarios).into_iter().flatten().count();
        assert_eq!(remaining, 0);
    }

    fn assert_stopped(&self) {
        let output = self.testnet.run(&["testnet", "status", "--name", "scenario-t", "-o", "json"]);
        assert_eq!(pids(&output), [0; 0], "{output:?}");
    }
}

/// Returns the process IDs of a testnet's nodes.
fn pids(status: &CommandOutput) -> Vec<u64> {
    let status: Value = serde_json::from_str(&status.stdout).expect("a document");
    let nodes = status["nodes"].as_array().expect("nodes").iter();
    nodes.filter_map(|node| node["pid"].as_u64()).collect()
}
