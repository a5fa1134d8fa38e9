//! Short end-to-end runs of `atoll testnet torture`.

use std::fs;

use serde_json::{Value, json};

use crate::{
    history_check::{read_history, write_history},
    testnet::CommandOutput,
};

/// Runs `atoll` with the given state directory.
fn atoll(state_dir: &tempfile::TempDir, arguments: &[&str]) -> CommandOutput {
    let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_atoll"));
    command.args(arguments).env("ATOLL_HOME", state_dir.path()).env_remove("ATOLL_CLUSTER");
    let output = command.output().expect("the program runs");
    CommandOutput {
        code: output.status.code().expect("not killed"),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

fn parse_json(output: &CommandOutput) -> Value {
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Kills, pauses and stops three nodes for 12 s under a mixed workload. No write is lost, the
/// history can be checked again offline, and the testnet is removed. With a forged response the
/// check fails and prints the operations on the affected key.
#[test]
#[ignore = "slow"]
fn short_torture_run_passes_and_forged_history_fails() {
    let state_dir = tempfile::tempdir().expect("a directory");
    let file = state_dir.path().join("torture.jsonl");
    let history = file.to_str().expect("the path is UTF-8");
    let base_args = ["testnet", "torture", "--for", "12s", "--seed", "20", "-n", "3"];
    let extra_args = ["--faults", "kill,pause,stop", "--base-port", "15000", "--history", history];
    let output = atoll(&state_dir, &[&base_args[..], &extra_args, &["-o", "json"]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    let report = parse_json(&output);
    let verdict = &report["verdict"];
    assert!(report["clean"] == true && report["lost"] == 0, "{report}");
    let stats = &verdict["stats"];
    let stat = |name: &str| stats[name].as_u64().expect("a number");
    assert!(verdict["has_final_state"] == true && stat("acknowledged") > 100, "{report}");
    assert!(stat("changes") > 50 && stat("puts") > 50 && stat("reads") > 100, "{report}");
    let faults = report["faults"].as_object().expect("by kind").values();
    assert!(faults.filter_map(Value::as_u64).sum::<u64>() >= 2, "{report}");
    assert_eq!(verdict["faults"], report["faults"], "{report}");
    let ls = parse_json(&atoll(&state_dir, &["testnet", "status", "--all", "-o", "json"]));
    assert_eq!(ls["testnets"], Value::Array(Vec::new()), "{ls}");

    let recheck = atoll(&state_dir, &["testnet", "check", history, "-o", "json"]);
    assert_eq!(recheck.code, 0, "{recheck:?}");
    assert_eq!(parse_json(&recheck)["stats"], *stats);

    let forged = forge(&file);
    let text_output = atoll(&state_dir, &["testnet", "check", history]);
    assert_eq!(text_output.code, 11, "{text_output:?}");
    let marked = format!("get {forged}, ");
    let is_marked = |line: &str| line.trim_start().starts_with('>') && line.contains(&marked);
    assert!(text_output.stdout.contains("first violation: key "), "{text_output:?}");
    assert!(text_output.stdout.lines().any(is_marked), "{marked}: {text_output:?}");
}

/// Unknown faults, an existing history file and a missing testnet are rejected before any node
/// starts.
#[test]
fn torture_rejects_invalid_arguments_before_starting() {
    let state_dir = tempfile::tempdir().expect("a directory");
    let file = state_dir.path().join("there.jsonl");
    fs::write(&file, "evidence").expect("writable");
    let file = file.to_str().expect("the path is UTF-8");
    for (arguments, expected_text) in [
        (["--faults", "kil"], "kill, pause"),
        (["--faults", "none,kill"], "--faults none"),
        (["--history", file], "evidence"),
        (["--name", "missing"], "no testnet"),
    ] {
        let output = atoll(&state_dir, &[&["testnet", "torture"][..], &arguments].concat());
        assert_eq!(output.code, 2, "{output:?}");
        assert!(output.stderr.contains(expected_text), "{expected_text}: {output:?}");
    }
    assert!(!state_dir.path().join("testnets").exists());
}

/// Adds a value that was never written to one register read. Returns the read's operation ID.
fn forge(file: &std::path::Path) -> u64 {
    let mut events = read_history(file);
    let forged = events.iter_mut().find_map(|event| {
        let values = event.pointer_mut("/end/reply/found/values")?.as_array_mut()?;
        values.push(json!([u64::MAX, [1, 0, u64::MAX]]));
        event["end"]["op"].as_u64()
    });
    write_history(file, &events);
    forged.expect("the history contains a successful read")
}
