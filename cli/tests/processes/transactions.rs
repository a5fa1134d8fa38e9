//! Several keys changed as one, logs, and the recipes of `docs/strong.md`, on real processes that die.

use std::{
    collections::BTreeMap,
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use crate::testnet::{Testnet, until};

fn with_buckets(base_port: u16) -> Testnet {
    let testnet = Testnet::up(3, base_port);
    for name in ["bank", "locks", "logs"] {
        testnet.create_bucket(name, "strong");
    }
    testnet
}

/// Money that changes hands while a node dies and comes back is all there, at every moment and in the end.
#[test]
fn no_money_is_lost_while_a_node_dies() {
    let testnet = with_buckets(15_700);
    let transfers = [
        "bench",
        "run",
        "--workload",
        "transfers",
        "-c",
        "32",
        "--bucket",
        "bank",
        "--keys",
        "100",
        "--for",
        "8s",
        "-o",
        "json",
    ];
    let mut command = testnet.command(&transfers);
    let clients = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("it runs");
    let last = ["get", "account/0000099", "--bucket", "bank"];
    until("the accounts are there", || testnet.run(&last).code == 0);
    testnet.ok(&["testnet", "kill", "n2"]);
    testnet.ok(&["testnet", "start", "n2"]);
    let output = clients.wait_with_output().expect("it ran");
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("a document");
    assert!(report["writes"]["count"].as_u64() > Some(0));
    let report = &report["transfers"];
    assert!(report["acknowledged"].as_u64() > Some(0) && report["snapshots"].as_u64() > Some(0));
    assert_eq!((&report["sum"], &report["wrong"]), (&10_000.into(), &Value::Array(Vec::new())));
}

#[test]
fn counter_set_and_mget_workloads_send_their_requests() {
    let testnet = Testnet::up(3, 19_870);
    let run = |workload: &str, pace: [&str; 2]| {
        let load = ["bench", "run", "--ops", "200", "--warmup", "0s", "--keys", "64", "-o", "json"];
        let options = ["--timeout", "30s", "--workload", workload];
        let output = testnet.command(&[&load[..], &options, &pace].concat()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).expect("a document");
        assert_eq!(report["configuration"]["workload"], workload);
        [&report["reads"], &report["writes"]].map(|it| it["count"].as_u64().expect("a count"))
    };
    assert_eq!(run("counter", ["-c", "4"]), [0, 200]);
    assert_eq!(run("set", ["--rate", "200"]), [0, 200]);
    assert_eq!(run("mget", ["-c", "2"]), [200, 0]);
    let get = |bucket| testnet.run(&["get", "bench:0000000063", "--bucket", bucket]).code;
    assert_eq!([get("bench-counter"), get("bench-set")], [0, 0]);
}

/// Each `atoll tx` is a new process, which has heard of nothing. After its nodes were restarted a key that had often been changed took none of their
/// transactions any more, for ever: it had forgotten what came long before, and nobody told the process how far the key had come.
#[test]
fn a_new_process_changes_an_old_key() {
    let testnet = with_buckets(18_200);
    for number in 0..70 {
        testnet.ok(&["put", "busy", &number.to_string(), "--bucket", "bank"]);
    }
    testnet.ok(&["testnet", "restart", "all"]);
    testnet.until_healthy();
    testnet.ok(&["tx", "--bucket", "bank", "-e", "put new 1", "-e", "put busy 70"]);
}

/// When the number of replicas rises and falls, other nodes come to be the first three owners of a key. They go on with its latest value.
#[test]
fn strong_keys_outlive_changes_of_the_replicas() {
    let testnet = Testnet::up_with_partitions(5, 17_170, 64);
    testnet.create_bucket("bank", "strong");
    let count_all = |condition: &str| {
        let lines: Vec<String> = (0..64).map(|key| format!("incr {key} {condition}")).collect();
        testnet.ok(&["tx", "--bucket", "bank", "--timeout", "30s", "-e", &lines.join("\n")]);
    };
    count_all("--if-absent");
    for (replicas, condition) in [("5", "--if-value 1"), ("3", "--if-value 2")] {
        testnet.ok(&["cluster", "rebalance", "--replicas", replicas, "--yes", "--wait"]);
        count_all(condition);
    }
}

/// Entries have one order, and a reader goes on after a number whose writer has died. What is no transaction is refused.
#[test]
fn a_log_goes_on_without_its_dead() {
    let testnet = with_buckets(15_800);
    let log = |arguments: &[&str]| {
        testnet.ok(&[&["log"], arguments, &["--bucket", "logs", "-o", "plain"]].concat())
    };
    assert_eq!(log(&["append", "orders", "one"]).trim(), "1");
    testnet.ok(&["counter", "incr", "orders/last", "--bucket", "logs"]); // got a number, and never came back
    assert_eq!(log(&["append", "orders", "three"]).trim(), "3");
    assert_eq!(log(&["read", "orders"]), "1\tone\n3\tthree\n");
    assert_eq!(log(&["follow", "orders", "--after", "1", "--count", "1"]), "3\tthree\n");
    log(&["trim", "orders", "3"]);
    assert_eq!(log(&["read", "orders"]), "3\tthree\n");

    let transact = |lines: &[&str]| {
        let lines: Vec<&str> = lines.iter().flat_map(|line| ["-e", line]).collect();
        testnet.run(&[&["tx", "--bucket", "bank"], &lines[..]].concat())
    };
    assert_eq!(transact(&["put ann 20", "incr ben 5"]).code, 0);
    let refused = transact(&["incr ben 30", "incr ann -30 --if-at-least 30"]);
    assert!(refused.code == 8 && refused.stderr.contains("key `ann`"), "{refused:?}");
    assert_eq!(
        testnet.ok(&["get", "ben", "--bucket", "bank", "-o", "plain"]).trim().split('\t').nth(1),
        Some("5")
    );
    let twice = transact(&["put ann 1", "put ann 2"]);
    assert!(twice.code == 2 && twice.stderr.contains("stands twice"), "{twice:?}");
}

/// When the other owners were faster than the coordinator's own disk, the receipt said that it was not asked.
#[test]
fn a_home_with_a_slow_disk_was_asked() {
    let testnet = Testnet::up_with_faults(3, 17_180);
    testnet.create_bucket("bank", "strong");
    let put = || testnet.run(&["put", "ann", "1", "--bucket", "bank", "--timeout", "10s"]).stderr;
    let first = put();
    let home = first.lines().find_map(|line| line.split_once(" coordinated")).expect("a receipt").0;
    testnet.ok(&["testnet", "fault", "add", "disk-slow", home, "500ms"]);
    let receipt = put();
    assert!(receipt.contains("linearizable") && !receipt.contains("not asked"), "{receipt}");
}

/// A recipe of `docs/strong.md`, as it is written there: the first one after these words.
fn recipe(after: &str) -> String {
    let text = include_str!("../../../docs/strong.md");
    let text = &text[text.find(after).unwrap_or_else(|| panic!("{after} is not there"))..];
    let (_, text) = text.split_once("```sh\n").expect("a recipe");
    text.split_once("```").expect("its end").0.to_owned()
}

/// A shell with a recipe, which finds `atoll` and the testnet. Ends with [`end`].
fn follow(testnet: &Testnet, folder: &Path, script: &str, arguments: &[&str]) -> Child {
    let atoll = testnet.command(&[]);
    let mut shell = Command::new("sh");
    shell.args(["-c", script, "recipe"]).args(arguments).current_dir(folder);
    for (name, value) in atoll.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    let program = Path::new(atoll.get_program()).parent().expect("a folder");
    let path = format!("{}:{}", program.display(), std::env::var("PATH").expect("a path"));
    shell.env("PATH", path).stdin(Stdio::null()).process_group(0);
    shell.spawn().expect("a shell")
}

/// One leader at a time, and another one when it is gone; a file that follows a key, and is left alone when there is no value.
#[test]
fn leaders_and_files_follow_the_recipes() {
    let testnet = with_buckets(16_000);
    testnet.create_bucket("settings", "strong");
    let folder = tempfile::tempdir().expect("a directory");
    let (leaders, config) = (folder.path().join("leaders"), folder.path().join("app.toml"));
    std::fs::write(folder.path().join("lead"), "echo $1 >> leaders; exec sleep 1000")
        .expect("writable");
    std::fs::write(&config, "port = 80").expect("writable");

    let lead = recipe("**Leader election**").replace("--wait", "--wait --ttl 2s");
    let lead = lead.replace("./lead.sh", "sh ./lead \"$1\"");
    let mut candidates: Vec<Child> =
        ["1", "2"].iter().map(|name| follow(&testnet, folder.path(), &lead, &[name])).collect();
    let led = || {
        std::fs::read_to_string(&leaders)
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    until("there is a leader", || led().len() == 1);
    let first = if led()[0] == "1" { 0 } else { 1 };
    end(candidates.remove(first));
    until("there is another one", || led().len() == 2);
    assert_ne!(led()[0], led()[1]);
    candidates.into_iter().for_each(end);

    let script = recipe("**Configuration**").replace("pkill -HUP -x app", "touch told");
    let program = follow(&testnet, folder.path(), &script, &[]);
    testnet.ok(&["put", "app.toml", "port = 81", "--bucket", "settings"]);
    until("the program is told", || folder.path().join("told").exists());
    assert_eq!(std::fs::read_to_string(&config).expect("there"), "port = 81");
    testnet.ok(&["del", "app.toml", "--bucket", "settings"]);
    testnet.ok(&["put", "app.toml", "port = 82", "--bucket", "settings"]);
    until("it follows", || std::fs::read_to_string(&config).expect("there") == "port = 82");
    end(program);
}

/// Workers that share a queue as the documentation says. Whoever is killed has a successor, no job is lost, and none is done twice.
#[test]
fn workers_share_a_queue() {
    let testnet = with_buckets(15_900);
    let folder = tempfile::tempdir().expect("a directory");
    let work = "#!/bin/sh\natoll put \"done/$1\" \"$2 by $ATOLL_LOCK_TOKEN\" --bucket logs --if-absent || [ $? = 8 ]\n";
    std::fs::write(folder.path().join("work"), work).expect("writable");
    let script =
        recipe("**A queue**").replace("./work", "sh ./work").replace("--wait", "--wait --ttl 2s");
    let start = |share: u32| follow(&testnet, folder.path(), &script, &[&share.to_string()]);
    let mut workers: Vec<Child> = (0..4).chain([1]).map(start).collect();
    let all = BTreeMap::from_iter((1..=24).map(|n| (n, format!("job {n}"))));
    for job in all.values() {
        testnet.ok(&["log", "append", "jobs", job, "--bucket", "logs"]);
    }
    let done = || {
        testnet
            .ok(&["keys", "--bucket", "logs", "--prefix", "done/", "-o", "plain"])
            .lines()
            .count()
    };
    until("some are done", || done() > 3);
    end(workers.remove(1)); // there is another one for its share
    until("all are done", || done() == all.len());
    for (number, job) in &all {
        let found =
            testnet.ok(&["get", &format!("done/{number}"), "--bucket", "logs", "-o", "plain"]);
        assert!(found.contains(&format!("{job} by ")), "{found}");
    }
    workers.into_iter().for_each(end);
}

/// Ends a shell and all that it has started: `atoll lock` hands on what it is told.
fn end(mut worker: Child) {
    let group = Pid::from_raw(worker.id().cast_signed()).expect("a process");
    kill_process_group(group, Signal::TERM).expect("it runs");
    worker.wait().expect("it ran");
}
