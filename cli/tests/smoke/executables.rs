//! Tests that `atoll` finds the server and tools executables.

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
    let build_dir = atoll.parent().expect("a directory");
    // Use a hard link: executing a copy fails if a concurrent test's child process inherited it
    // open for writing.
    let directory = tempfile::tempdir_in(build_dir).expect("a directory");
    let install_dir = directory.path();
    fs::hard_link(atoll, install_dir.join("atoll")).expect("the same file system");
    fs::write(install_dir.join("atoll-tools"), "not executable").expect("writable");

    for (arguments, executable, from_executable) in [
        (&["-o", "json", "testnet", "up", "--help"][..], "atoll-tools", "Usage: atoll testnet up"),
        (&["help", "bench", "run"], "atoll-tools", "Usage: atoll bench run"),
        (&["tune", "--help"], "atoll-tools", "Usage: atoll tune"),
        (&["node", "run", "--config", "/nonexistent"], "atolld", "cannot read /nonexistent"),
    ] {
        let (code, text) = run_alone(install_dir, install_dir, arguments);
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains(&format!("{executable} is not installed")), "{text}");
        let (_, text) = run_alone(install_dir, build_dir, arguments);
        assert!(text.contains(from_executable), "{arguments:?}: {text}");
    }

    // Without the tools, completions still cover the commands of `atoll` itself.
    let (code, script) = run_alone(install_dir, install_dir, &["completions", "fish"]);
    assert!(code == Some(0) && script.contains("-l blind"), "{script}");
}

/// Regression test: commands that only stop nodes also failed when the server was not installed.
#[test]
fn only_starting_nodes_needs_the_server() {
    let build_dir = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().expect("a directory");
    let directory = tempfile::tempdir_in(build_dir).expect("a directory");
    let installed = directory.path();
    for name in ["atoll", "atoll-tools"] {
        fs::hard_link(build_dir.join(name), installed.join(name)).expect("the same file system");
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
