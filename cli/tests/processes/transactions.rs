//! Tests transactions, logs and the documented strong-bucket recipes against real node processes
//! that are killed.

use std::{
    collections::BTreeMap,
    os::unix::process::CommandExt as _,
    path::Path,
    pin::pin,
    process::{Child, Command, Stdio},
    task::Poll,
    time::Duration,
};

use atoll_client::Options;
use futures_util::future::{join_all, poll_fn};
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::testnet::{ProcessTestnet, until};

fn with_buckets(base_port: u16) -> ProcessTestnet {
    let testnet = ProcessTestnet::up(3, base_port);
    for name in ["bank", "locks"] {
        testnet.create_bucket(name, "strong");
    }
    testnet
}

/// The total balance stays constant during concurrent transfers while a node is killed and
/// restarted.
#[test]
fn transfers_preserve_total_balance_across_node_crash() {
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
    let clients =
        command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("the command runs");
    let last = ["get", "account/0000099", "--bucket", "bank"];
    until("the accounts exist", || testnet.run(&last).code == 0);
    testnet.ok(&["testnet", "kill", "n2"]);
    testnet.ok(&["testnet", "start", "n2"]);
    let output = clients.wait_with_output().expect("the command can be awaited");
    assert!(output.status.success(), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout).expect("a document");
    assert!(report["writes"]["count"].as_u64() > Some(0));
    let report = &report["transfers"];
    assert!(report["acknowledged"].as_u64() > Some(0) && report["snapshots"].as_u64() > Some(0));
    assert_eq!((&report["sum"], &report["wrong"]), (&10_000.into(), &Value::Array(Vec::new())));
}

/// Transactions name three keys in all rotations, and each is first abandoned at a different point,
/// as by a client that crashes. Its retry with the same operation ID completes it.
#[tokio::test]
async fn conflicting_and_abandoned_transactions_apply_exactly_once() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("rotations", "strong");
    let client = testnet.client().await;
    let (bucket, timeout) = (Some("rotations".into()), Some(Duration::from_secs(30)));
    let options = Options { bucket, timeout, ..Options::default() };
    let commit = async |number: usize| {
        let key = |position: usize| [b"a", b"b", b"c"][(number + position) % 3];
        let transaction = client.transaction().add(key(0), 1).add(key(1), 1).add(key(2), 1);
        let options = Options { operation: Some(number as u128 + 1), ..options.clone() };
        let results = transaction.commit(&options).await.expect("all nodes are up");
        results.into_iter().map(|result| result?.sum).collect::<Option<Vec<i64>>>()
    };
    let abandon_and_retry = async |number: usize| {
        {
            let (mut first, mut polls) = (pin!(commit(number)), 0..=number / 3);
            poll_fn(|context| match polls.next() {
                Some(_) => first.as_mut().poll(context).map(drop),
                None => Poll::Ready(()),
            })
            .await;
        }
        let (sums, again) = tokio::join!(commit(number), commit(number));
        assert_eq!(sums, again);
        sums.expect("every key has a sum")
    };
    // With more than 30 futures, `join_all` polls only those that were woken.
    let mut sums = join_all((0..33).map(abandon_and_retry)).await;
    sums.sort();
    assert_eq!(sums, (1..=33).map(|sum| vec![sum; 3]).collect::<Vec<_>>());
    assert_eq!(commit(33).await, Some(vec![34; 3]));
}

#[test]
#[ignore = "slow"]
fn counter_set_and_mget_workloads_send_their_requests() {
    let testnet = ProcessTestnet::up(3, 19_870);
    let run = |workload: &str, pace: [&str; 2]| {
        let load = ["bench", "run", "--ops", "200", "--warmup", "0s", "--keys", "64", "-o", "json"];
        let options = ["--timeout", "30s", "--workload", workload];
        let output = testnet.command(&[&load[..], &options, &pace].concat()).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout).expect("a document");
        assert_eq!(report["configuration"]["workload"], workload);
        [&report["reads"], &report["writes"]]
            .map(|section| section["count"].as_u64().expect("a count"))
    };
    assert_eq!(run("counter", ["-c", "4"]), [0, 200]);
    assert_eq!(run("set", ["--rate", "200"]), [0, 200]);
    assert_eq!(run("mget", ["-c", "2"]), [200, 0]);
    assert!(!testnet.ok(&["bucket", "list"]).contains("bench-"), "temporary buckets are dropped");
    for kind in ["counter", "set"] {
        testnet.ok(&["bucket", "create", kind, "--kind", kind]);
        let load =
            format!("bench run --ops 10 --warmup 0s --keys 64 --workload {kind} --bucket {kind}");
        testnet.ok(&load.split(' ').collect::<Vec<_>>());
        testnet.ok(&["get", "bench:0000000063", "--bucket", kind]);
    }
}

/// Regression test: each `atoll tx` is a new process with no cached revisions. After a restart of
/// the nodes, a frequently updated key rejected all such transactions permanently, because it had
/// discarded its old history and the client was never sent the key's current revision.
#[test]
#[ignore = "slow"]
fn new_client_can_transact_on_often_updated_key_after_restart() {
    let testnet = with_buckets(18_200);
    for number in 0..70 {
        testnet.ok(&["put", "busy", &number.to_string(), "--bucket", "bank"]);
    }
    testnet.ok(&["testnet", "restart", "all"]);
    testnet.until_healthy();
    testnet.ok(&["tx", "--bucket", "bank", "-e", "put new 1", "-e", "put busy 70"]);
}

/// Changing the replication factor changes the first three owners of a key. The new owners must
/// continue from its latest value.
#[test]
fn strong_keys_survive_replication_factor_changes() {
    let testnet = ProcessTestnet::up_with_partitions(5, 17_170, 64);
    testnet.create_bucket("bank", "strong");
    let count_all = |condition: &str| {
        let lines: Vec<String> = (0..64).map(|key| format!("incr {key} {condition}")).collect();
        testnet.ok(&["tx", "--bucket", "bank", "--timeout", "30s", "-e", &lines.join("\n")]);
    };
    count_all("--if-absent");
    for (replicas, condition) in [("5", "--if-value 1"), ("3", "--if-value 2")] {
        testnet.ok(&[
            "cluster",
            "rebalance",
            "--replicas",
            replicas,
            "--keep-n",
            "--yes",
            "--wait",
        ]);
        count_all(condition);
    }
}

/// Log entries are totally ordered, and readers skip a sequence number whose writer crashed.
/// Invalid transactions are rejected.
#[test]
fn log_reader_skips_entry_of_crashed_writer() {
    let testnet = with_buckets(15_800);
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    let log = |arguments: &[&str]| {
        testnet.ok(&[&["log"], arguments, &["--bucket", "logs", "-o", "plain"]].concat())
    };
    assert_eq!(log(&["append", "orders", "one"]).trim(), "1");
    // simulates a writer that reserved a number and crashed
    testnet.ok(&["counter", "incr", "orders", "--sort", "atoll/log/end", "--bucket", "logs"]);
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
    assert!(twice.code == 2 && twice.stderr.contains("appears twice"), "{twice:?}");
}

#[test]
fn transaction_across_buckets_reports_its_keys_and_its_failed_entry() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("tx-stock", "strong");
    testnet.ok(&["bucket", "create", "tx-orders", "--kind", "strong", "--sorted"]);
    let transact = |format: &str, lines: &[&str]| {
        let lines: Vec<&str> = lines.iter().flat_map(|line| ["-e", line]).collect();
        testnet.run(&[&["tx", "--bucket", "tx-orders", "-o", format], &lines[..]].concat())
    };
    let document = |lines: &[&str], code| {
        let output = transact("json", lines);
        assert_eq!(output.code, code, "{output:?}");
        serde_json::from_str::<Value>(&output.stdout).expect("a document")
    };
    testnet.ok(&["put", "pen", "1", "--bucket", "tx-stock"]);
    let take = "incr pen -1 --if-at-least 1 --bucket tx-stock";
    let keys = document(&["put ann pen --sort 1", take], 0)["keys"].take();
    assert!(keys[0]["bucket"] == "tx-orders" && keys[0]["sort"] == "1", "{keys}");
    assert!(keys[1]["bucket"] == "tx-stock" && keys[1]["sum"] == 0, "{keys}");

    let failed = document(&["put ben pen --sort 2", take], 8);
    let entry =
        json!({"index": 1, "bucket": "tx-stock", "key": "pen", "revision": keys[1]["revision"]});
    assert!(
        failed["schema"] == "atoll.tx-error/v1" && failed["effect"] == "not applied",
        "{failed}"
    );
    assert!(failed["code"] == 34 && failed["entry"] == entry, "{failed}");
    for invalid in ["put a 1 --bucket default", "put a 1 --bucket tx-none", "put no-sort-key 1"] {
        assert_eq!(document(&["put ben pen --sort 2", invalid], 2)["entry"]["index"], 1);
    }

    let reads = ["get pen --bucket tx-stock", "get ann --sort 1", "get ben --sort 2"];
    let snapshot = document(&reads, 0);
    let values = [0, 1, 2].map(|index| snapshot["keys"][index]["text"].as_str());
    assert_eq!(values, [Some("0"), Some("pen"), None], "{snapshot}");
    let line = format!("tx-stock\tpen\t\t{}\t0\n", keys[1]["revision"]);
    assert!(transact("plain", &reads).stdout.starts_with(&line));
    assert_eq!(transact("plain", &[reads[0], take]).code, 2);
    for command in [&["bucket", "list", "-o", "json"][..], &["status", "-o", "json"]] {
        assert!(!testnet.run(command).stdout.contains("decisions"), "{command:?}");
    }
}

/// Regression test: when the other owners were faster than the proposer's disk, the receipt listed
/// the proposer as not contacted.
#[test]
fn receipt_lists_proposer_with_slow_disk_as_contacted() {
    let testnet = ProcessTestnet::up_with_faults(3, 17_180);
    testnet.create_bucket("bank", "strong");
    let put = || testnet.run(&["put", "ann", "1", "--bucket", "bank", "--timeout", "10s"]).stderr;
    let first = put();
    let proposer =
        first.lines().find_map(|line| line.split_once(" coordinated")).expect("a receipt").0;
    testnet.ok(&["testnet", "fault", "add", "disk-slow", proposer, "500ms"]);
    let receipt = put();
    assert!(receipt.contains("linearizable") && !receipt.contains("not contacted"), "{receipt}");
}

/// Returns the first shell recipe that follows the text `after` in `docs/develop/recipes.md`.
fn recipe(after: &str) -> String {
    let text = include_str!("../../../docs/develop/recipes.md");
    let text = &text[text
        .find(after)
        .unwrap_or_else(|| panic!("the documentation does not contain {after}"))..];
    let (_, text) = text.split_once("```sh\n").expect("a recipe");
    text.split_once("```").expect("the recipe is terminated").0.to_owned()
}

/// Runs a recipe in a shell that has access to `atoll` and the testnet. Stop it with [`terminate`].
fn spawn_recipe(testnet: &ProcessTestnet, dir: &Path, script: &str, arguments: &[&str]) -> Child {
    let atoll = testnet.command(&[]);
    let mut shell = Command::new("sh");
    shell.args(["-c", script, "recipe"]).args(arguments).current_dir(dir);
    for (name, value) in atoll.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    let program = Path::new(atoll.get_program()).parent().expect("a parent directory");
    let path = format!("{}:{}", program.display(), std::env::var("PATH").expect("a path"));
    shell.env("PATH", path).stdin(Stdio::null()).process_group(0);
    shell.spawn().expect("a shell")
}

/// Leader election yields one leader at a time and fails over. The configuration recipe mirrors a
/// key to a file and leaves the file unchanged while the key has no value.
#[test]
fn leader_election_and_configuration_recipes_work() {
    let testnet = with_buckets(16_000);
    testnet.create_bucket("settings", "strong");
    let dir = tempfile::tempdir().expect("a directory");
    let (leaders, config) = (dir.path().join("leaders"), dir.path().join("app.toml"));
    std::fs::write(dir.path().join("lead"), "echo $1 >> leaders; exec sleep 1000")
        .expect("writable");
    std::fs::write(&config, "port = 80").expect("writable");

    let lead = recipe("### Leader election").replace("--wait", "--wait --ttl 2s");
    let lead = lead.replace("./lead.sh", "sh ./lead \"$1\"");
    let mut candidates: Vec<Child> =
        ["1", "2"].iter().map(|name| spawn_recipe(&testnet, dir.path(), &lead, &[name])).collect();
    let leader_log = || {
        std::fs::read_to_string(&leaders)
            .unwrap_or_default()
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    until("a leader is elected", || leader_log().len() == 1);
    let first = if leader_log()[0] == "1" { 0 } else { 1 };
    terminate(candidates.remove(first));
    until("a second leader is elected", || leader_log().len() == 2);
    assert_ne!(leader_log()[0], leader_log()[1]);
    candidates.into_iter().for_each(terminate);

    let script = recipe("### Configuration reload").replace("pkill -HUP -x app", "touch notified");
    let program = spawn_recipe(&testnet, dir.path(), &script, &[]);
    testnet.ok(&["put", "app.toml", "port = 81", "--bucket", "settings"]);
    until("the program is notified", || dir.path().join("notified").exists());
    assert_eq!(std::fs::read_to_string(&config).expect("the file exists"), "port = 81");
    testnet.ok(&["del", "app.toml", "--bucket", "settings"]);
    testnet.ok(&["put", "app.toml", "port = 82", "--bucket", "settings"]);
    until("the file is updated", || {
        std::fs::read_to_string(&config).expect("the file exists") == "port = 82"
    });
    terminate(program);
}

/// Runs the documented queue recipe. A killed worker is replaced, and each job is processed exactly
/// once.
#[test]
#[ignore = "slow"]
fn queue_recipe_processes_each_job_once_despite_killed_worker() {
    let testnet = with_buckets(15_900);
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    let dir = tempfile::tempdir().expect("a directory");
    let work = "#!/bin/sh\natoll put \"done/$1\" \"$2 by $ATOLL_LOCK_TOKEN\" --bucket bank \
                --if-absent || [ $? = 8 ]\n";
    std::fs::write(dir.path().join("work"), work).expect("writable");
    let script = recipe("### Work queue")
        .replace("./work", "sh ./work")
        .replace("--wait", "--wait --ttl 2s");
    let start = |share: u32| spawn_recipe(&testnet, dir.path(), &script, &[&share.to_string()]);
    let mut workers: Vec<Child> = (0..4).chain([1]).map(start).collect();
    let all = BTreeMap::from_iter((1..=24).map(|n| (n, format!("job {n}"))));
    for job in all.values() {
        testnet.ok(&["log", "append", "jobs", job, "--bucket", "logs"]);
    }
    let done = || {
        testnet
            .ok(&["keys", "--all", "--bucket", "bank", "--prefix", "done/", "-o", "plain"])
            .lines()
            .count()
    };
    until("more than three jobs are done", || done() > 3);
    terminate(workers.remove(1)); // a standby worker takes over its shard
    until("all jobs are done", || done() == all.len());
    for (number, job) in &all {
        let value =
            testnet.ok(&["get", &format!("done/{number}"), "--bucket", "bank", "-o", "plain"]);
        assert!(value.contains(&format!("{job} by ")), "{value}");
    }
    workers.into_iter().for_each(terminate);
}

/// Terminates a shell and its children. `atoll lock` forwards the signal to its command.
fn terminate(mut worker: Child) {
    let group = Pid::from_raw(worker.id().cast_signed()).expect("a process");
    kill_process_group(group, Signal::TERM).expect("the process is running");
    worker.wait().expect("the command can be awaited");
}

/// Regression test: token 0 bypassed fencing.
#[test]
fn fencing_token_zero_is_refused() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("wiki", "strong");
    let put = testnet.run(&["put", "page", "x", "--bucket", "wiki", "--fencing-token", "0"]);
    assert_eq!(put.code, 2, "{put:?}");
}
