//! Kills the source and the target of a partition move while a node joins under load.
//! `testnet/system/test_grow.py` does this at every step of both joining and leaving.

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

/// The new node is paused before its first pages, and a source owner is killed. It is paused again
/// before it reports completion, and is killed itself. The change must complete, with no
/// acknowledged write lost, no deleted value resurrected and no stale strict read.
#[test]
#[ignore = "slow"]
fn join_completes_when_source_and_target_are_killed() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_800, 64);
    testnet.ok(&["testnet", "restart", "--all", "--allow-faults"]);
    testnet.until_healthy();
    let dir = tempfile::tempdir().expect("a directory");
    let history = dir.path().join("run.jsonl");
    let history = history.to_str().expect("the path is UTF-8");
    let workload = ["bench", "run", "--for", "1h", "--warmup", "0s", "--keys", "500"];
    let options = ["-c", "16", "--pr", "2", "--pw", "2", "--history", history];
    let mut load = BackgroundCommand::start(&testnet, &[&workload[..], &options].concat());
    until("the load has started", || fs::metadata(history).is_ok_and(|file| file.len() > 0));

    let mut added = BackgroundCommand::start(&testnet, &["testnet", "add", "--allow-faults"]);
    until("n4 has its directory", || testnet.dir().join("n4/data").is_dir());
    for (step, victim) in [("page", "n1"), ("done", "n4")] {
        pause_at(&testnet, step);
        let line = format!("step={step}");
        until("n4 is paused at the step", || {
            let exit_status = added.0.try_wait().expect("the child process can be awaited");
            assert!(
                exit_status.is_none(),
                "`testnet add` exited before n4 paused at {step}: {exit_status:?}"
            );
            let log = testnet.log(4).to_lowercase();
            log.lines().any(|log_line| {
                log_line.contains("paused by fault injection") && log_line.contains(&line)
            })
        });
        testnet.ok(&["testnet", "kill", victim]);
        testnet.ok(&["testnet", "start", victim, "--allow-faults"]);
    }
    fs::remove_file(faults_file(&testnet)).expect("written before");
    assert_eq!(
        added.0.wait().expect("the child process can be awaited").code(),
        Some(0),
        "`testnet add` must succeed"
    );

    let interrupt = ["-INT".to_owned(), load.0.id().to_string()];
    assert!(Command::new("kill").args(interrupt).status().expect("kill").success());
    assert_eq!(
        load.0.wait().expect("the child process can be awaited").code(),
        Some(130),
        "the load exits as interrupted"
    );

    let status: Value =
        serde_json::from_str(&testnet.until_ok(&["status", "-o", "json"])).expect("JSON");
    let n4 = &status["nodes"][3];
    assert_eq!((n4["node"].as_str(), n4["membership"].as_str()), (Some("n4"), Some("active")));
    let verdict: Value =
        serde_json::from_str(&testnet.ok(&["testnet", "check", history, "-o", "json"]))
            .expect("JSON");
    assert_eq!(verdict["clean"], true, "{verdict}");
    let statistic = |name: &str| verdict["stats"][name].as_u64().expect("a number");
    assert!(statistic("acknowledged") > 500 && statistic("guaranteed_reads") > 0, "{verdict}");
    assert_eq!((statistic("keys"), statistic("records_compared")), (500, 1500), "{verdict}");
}

/// Makes n4 pause at this step.
fn pause_at(testnet: &ProcessTestnet, step: &str) {
    fs::write(faults_file(testnet), format!("hold = [\"{step}\"]")).expect("writable");
}

fn faults_file(testnet: &ProcessTestnet) -> PathBuf {
    testnet.dir().join("n4/data/faults.toml")
}

/// A background command that is killed on drop.
struct BackgroundCommand(Child);

impl BackgroundCommand {
    fn start(testnet: &ProcessTestnet, arguments: &[&str]) -> BackgroundCommand {
        let mut command = testnet.command(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        BackgroundCommand(command.spawn().expect("the program runs"))
    }
}

impl Drop for BackgroundCommand {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
