//! How `atoll` finds the server and the tools.

use std::{fs, path::Path, process::Command};

/// Runs a copy of `atoll` that is installed alone. Returns the exit code and all output.
fn run_alone(directory: &Path, path: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(directory.join("atoll"));
    let output = command.args(arguments).env("PATH", path).output().expect("atoll starts");
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn other_executables_are_found_in_path_or_reported_as_missing() {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let built = atoll.parent().expect("a directory");
    // A hard link, because executing a file that a concurrent test inherited for writing fails.
    let directory = tempfile::tempdir_in(built).expect("a directory");
    let alone = directory.path();
    fs::hard_link(atoll, alone.join("atoll")).expect("the same file system");
    fs::write(alone.join("atoll-tools"), "not executable").expect("writable");

    for (arguments, executable, from_executable) in [
        (&["-o", "json", "testnet", "up", "--help"][..], "atoll-tools", "Usage: atoll testnet up"),
        (&["help", "bench", "run"], "atoll-tools", "Usage: atoll bench run"),
        (&["tune", "--help"], "atoll-tools", "Usage: atoll tune"),
        (&["node", "run", "--config", "/nonexistent"], "atolld", "cannot read /nonexistent"),
    ] {
        let (code, output) = run_alone(alone, alone, arguments);
        assert_eq!(code, Some(1), "{output}");
        assert!(output.contains(&format!("{executable} is not installed")), "{output}");
        let (_, output) = run_alone(alone, built, arguments);
        assert!(output.contains(from_executable), "{arguments:?}: {output}");
    }

    // Without the tools, completions still cover the commands of `atoll` itself.
    let (code, script) = run_alone(alone, alone, &["completions", "fish"]);
    assert!(code == Some(0) && script.contains("-l blind"), "{script}");
}

/// Regression test: commands that only stop nodes also failed when the server was not installed.
#[test]
fn only_starting_nodes_needs_the_server() {
    let built = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().expect("a directory");
    let directory = tempfile::tempdir_in(built).expect("a directory");
    let installed = directory.path();
    for name in ["atoll", "atoll-tools"] {
        fs::hard_link(built.join(name), installed.join(name)).expect("the same file system");
    }
    let testnet = |arguments: &[&str]| {
        let mut command = Command::new(installed.join("atoll"));
        command.env_clear().env("PATH", installed).env("ATOLL_HOME", installed.join("state"));
        command.arg("testnet").args(arguments).output().expect("atoll starts")
    };

    let up = testnet(&["up", "--nodes", "1", "--replicas", "1", "--base-port", "24070"]);
    assert!(!up.status.success(), "{up:?}");
    assert!(String::from_utf8_lossy(&up.stderr).contains("atolld"), "{up:?}");
    let down = testnet(&["down", "--all", "--remove"]);
    assert!(down.status.success(), "{down:?}");
}
