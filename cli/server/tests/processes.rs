//! The server executable on its own. Tests of whole clusters are in `cli/tests/processes`.
//!
//! The name is shared with that test, so that `cargo test --workspace --test processes` builds
//! every executable.

use std::process::Command;

/// Runs `atolld run` with a missing configuration file. Returns the exit code and standard error.
fn run(options: &[&str], environment: &[(&str, &str)]) -> (Option<i32>, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_atolld"))
        .args(["run", "--config", "/nonexistent/\x1b[2Jnode.toml"])
        .args(options)
        .env_clear()
        .envs(environment.iter().copied())
        .output()
        .expect("atolld starts");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn missing_configuration_is_reported_with_control_characters_escaped() {
    let (code, error) = run(&[], &[]);
    assert_eq!(code, Some(2));
    assert!(error.contains("cannot read /nonexistent/\\u{1b}[2Jnode.toml"), "{error}");
}

#[test]
fn faults_and_short_timers_are_refused_without_allow_faults() {
    for (options, environment) in [
        (&["--fail-sync", "1"][..], &[][..]),
        (&["--recovery-delay", "1s"], &[]),
        (&[], &[("ATOLL_RECOVERY_DELAY", "1s")]),
        (&[], &[("ATOLL_GC_PERIOD", "1s")]),
    ] {
        let (code, error) = run(options, environment);
        assert_eq!(code, Some(2));
        assert!(error.contains("--allow-faults"), "{options:?} {environment:?}: {error}");
        let (_, error) = run(&[options, &["--allow-faults"]].concat(), environment);
        assert!(error.contains("cannot read"), "{options:?} {environment:?}: {error}");
    }
}
