//! Tests of `testnet/scenarios/lib.sh`: the outcome of a scenario, and that it always cleans up.
//! `testnet/system/test_scenarios.py` runs the scenarios themselves.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::testnet::{CommandOutput, until};

/// The scenario uses values from JSON, a background load and an expectation with a deadline.
#[test]
fn passing_scenario_shows_its_commands_and_removes_its_testnet() {
    let scenario = Scenario::with_testnet(
        14_500,
        r#"
        run atoll ring lookup cart -o json
        first=$(field owners.0)
        start clients atoll bench run --for 10m --no-preload -c 2 --keys 10 --history run.jsonl
        say "It is put through $first."
        run atoll put cart 'two apples' --via "$first" --timeout 10s
        claim "it is stored"
        expect --within 60 --field 'nodes.*.keys' -ge 11 --count 'nodes.*.keys' 2
        run atoll testnet status -o json
        stop clients
        expect --equals 'two apples' --contains "$first current" --excludes pears
        run atoll get cart -r all --timeout 10s
        run atoll testnet check run.jsonl
        "#,
    );
    let output = scenario.run();
    assert_eq!(output.code, 0, "{output:?}");
    for fragment in ["$ atoll put cart 'two apples' --via n", "✓ it is stored", "t passed"] {
        assert!(output.stdout.contains(fragment), "{fragment}: {output:?}");
    }
    scenario.assert_processes_ended();
    assert!(scenario.files().is_none());
}

#[test]
fn failing_scenario_removes_its_testnet_and_keeps_the_logs() {
    let scenario = Scenario::with_testnet(14_600, "run atoll get missing; claim reached");
    let output = scenario.run();
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stdout.contains("exit code 3, expected 0"), "{output:?}");
    assert!(!output.stdout.contains("reached"), "{output:?}");
    scenario.assert_processes_ended();
    let files = scenario.files().expect("the files are kept");
    assert!(fs::read_to_string(files.join("nodes.log")).expect("the logs").contains("n2"));
    assert!(!files.join("home/testnets/dev").exists());
}

/// These scenarios need no testnet.
#[test]
fn each_unmet_expectation_ends_the_scenario() {
    let json =
        r#"printf '{\n  "nodes": [\n    {\n      "node": "n1",\n      "keys": 4\n    }\n  ]\n}\n'"#;
    for (steps, code, message) in [
        ("expect --equals pears; run echo apples", 1, "the output is 'apples', expected 'pears'"),
        ("expect --contains pears; run echo apples", 1, "does not contain 'pears'"),
        ("expect --excludes apples; run echo apples", 1, "unexpectedly contains 'apples'"),
        ("expect --within 1 --exit 6,7; run true", 1, "exit code 0, expected 6,7"),
        (&format!("expect --field nodes.n1.keys -ge 5; run {json}"), 1, "is 4, expected -ge 5"),
        (&format!("expect --field nodes.n2.keys = 4; run {json}"), 1, "has no nodes.n2.keys"),
        (&format!("expect --count 'nodes.*.keys' 2; run {json}"), 1, "1 values at nodes.*.keys"),
        (&format!("run {json}; owner=$(field owners.0)"), 1, "has no owners.0"),
        ("start a true; wait; stop a", 1, "a exited before the scenario stopped it"),
        ("start a false; await a", 1, "exit code 1, expected 0"),
        ("run sh -c 'exit 11'", 11, "exit code 11, expected 0"),
        ("require no-such-program 'install it'", 2, "t needs no-such-program"),
    ] {
        let output = Scenario::new(steps).run();
        assert_eq!(output.code, code, "{steps}: {output:?}");
        let is_reported = output.stdout.contains(message) || output.stderr.contains(message);
        assert!(is_reported, "{steps}: {output:?}");
    }
}

#[test]
fn interrupted_scenario_ends_its_load_and_its_paused_nodes() {
    let scenario = Scenario::with_testnet(
        14_700,
        r#"
        start clients atoll bench run --for 10m --no-preload -c 2 --keys 10
        cat clients.pid >> "$PIDS"
        run atoll testnet pause n2
        expect --within 1800
        run atoll testnet status
        "#,
    );
    let mut child = scenario.command().stdout(Stdio::piped()).spawn().expect("sh starts");
    let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
    assert!(lines.any(|line| line.expect("text").ends_with("$ atoll testnet status")));
    // Not SIGINT: a shell cannot trap it if the tests run as a background job, which ignores it.
    kill_process(Pid::from_child(&child), Signal::TERM).expect("the process is running");
    let rest: Vec<String> = lines.map(|line| line.expect("text")).collect();
    assert_eq!(child.wait().expect("the script can be awaited").code(), Some(130), "{rest:?}");
    scenario.assert_processes_ended();
    assert!(scenario.files().is_none());
}

/// A script named `t.sh`, with a directory for its temporary files.
struct Scenario {
    dir: tempfile::TempDir,
}

impl Scenario {
    fn new(steps: &str) -> Scenario {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("tmp")).expect("writable");
        fs::write(dir.path().join("t.sh"), format!(". \"$LIBRARY\"\n{steps}\n")).expect("writable");
        Scenario { dir }
    }

    /// Creates a script that first starts two nodes and records their process IDs.
    fn with_testnet(base_port: u16, steps: &str) -> Scenario {
        Scenario::new(&format!(
            r#"
            BASE_PORT={base_port}
            up --nodes 2 --replicas 2 --partitions 16
            run atoll testnet env -o json
            field 'nodes.*.pid' > "$PIDS"
            {steps}"#
        ))
    }

    fn command(&self) -> Command {
        let library = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testnet/scenarios/lib.sh");
        let mut command = Command::new("sh");
        command
            .arg("t.sh")
            .current_dir(self.dir.path())
            .env("ATOLL", env!("CARGO_BIN_EXE_atoll"))
            .env("ATOLL_CLUSTER", "another-cluster")
            .env("LIBRARY", library)
            .env("PIDS", self.dir.path().join("pids"))
            .env("TMPDIR", self.dir.path().join("tmp"));
        command
    }

    fn run(&self) -> CommandOutput {
        let output = self.command().output().expect("sh starts");
        CommandOutput {
            code: output.status.code().expect("not killed"),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Returns the directory that the script has left behind, if any.
    fn files(&self) -> Option<PathBuf> {
        let mut entries = fs::read_dir(self.dir.path().join("tmp")).expect("readable");
        entries.next().map(|entry| entry.expect("readable").path())
    }

    fn assert_processes_ended(&self) {
        let pids = fs::read_to_string(self.dir.path().join("pids")).expect("the nodes started");
        assert!(pids.lines().count() >= 2, "{pids}");
        for pid in pids.lines() {
            let pid = pid.parse().ok().and_then(Pid::from_raw).expect("a process ID");
            until("the process has ended", || test_kill_process(pid).is_err());
        }
    }
}
