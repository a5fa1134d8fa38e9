//! The tools executable on its own. Tests of whole clusters are in `cli/tests/processes`.
//!
//! The name is shared with that test, so that `cargo test --workspace --test processes` builds
//! every executable.

mod reports;

use std::process::Command;

#[test]
fn completions_cover_the_commands_of_every_executable() {
    let output = Command::new(env!("CARGO_BIN_EXE_atoll-tools"))
        .args(["completions", "fish"])
        .output()
        .expect("atoll-tools starts");
    assert!(output.status.success(), "{output:?}");
    let script = String::from_utf8_lossy(&output.stdout);
    // One option each of `put`, `node run`, `testnet up` and `bench run`.
    for option in ["blind", "first-start", "ephemeral", "workload"] {
        assert!(script.contains(&format!("-l {option}")), "--{option} is missing");
    }
}
