//! End-to-end tests of `atoll bucket alter --n` and `--datacenters`, and of the warnings that
//! suggest them.

use serde_json::{Value, json};

use crate::testnet::ProcessTestnet;

fn document(testnet: &ProcessTestnet, arguments: &[&str]) -> Value {
    let output = testnet.run(&[arguments, &["-o", "json"]].concat());
    serde_json::from_str(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Returns the problem and the command of each warning.
fn warnings(document: &Value) -> Vec<(&str, &str)> {
    let all = document["bucket_warnings"].as_array().unwrap_or_else(|| panic!("{document}"));
    all.iter().filter_map(|it| Some((it["problem"].as_str()?, it["command"].as_str()?))).collect()
}

fn owners(testnet: &ProcessTestnet, bucket: &str) -> Value {
    document(testnet, &["ring", "lookup", "k", "--bucket", bucket])["owners"].take()
}

fn assert_refused(testnet: &ProcessTestnet, arguments: &[&str], fragment: &str) {
    let output = testnet.run(arguments);
    assert!(output.code == 2 && output.stderr.contains(fragment), "{arguments:?}: {output:?}");
}

#[test]
fn status_prints_the_command_that_gives_a_bucket_all_replicas() {
    let testnet = ProcessTestnet::up_with_partitions(3, 20_100, 8);
    testnet.ok(&["bucket", "create", "a", "--kind", "strong", "--n", "1"]);
    testnet.ok(&["bucket", "create", "b", "--kind", "lww", "--n", "1", "-w", "1"]);
    testnet.until_ok(&["put", "k", "v", "--bucket", "a"]);
    let command = "atoll bucket alter a b --n 3";
    assert_eq!(warnings(&document(&testnet, &["status"])), [("fewer_copies", command)]);
    assert!(testnet.run(&["status"]).stdout.contains(command));

    let alter: Vec<&str> = command.split(' ').skip(1).collect();
    let plan = testnet.ok(&[&alter[..], &["--dry-run"]].concat());
    assert_refused(&testnet, &alter, "--yes");
    assert_eq!(document(&testnet, &["bucket", "list", "a"])["n"], 1, "nothing was committed");
    let file = testnet.dir().join("plan");
    std::fs::write(&file, plan).expect("the directory is writable");
    testnet.ok(&["ring", "commit", file.to_str().expect("UTF-8"), "--yes", "--wait"]);

    assert_eq!(warnings(&document(&testnet, &["status"])), []);
    let listed = document(&testnet, &["bucket", "list", "a"]);
    assert_eq!((&listed["n"], &listed["altering"]), (&json!(3), &Value::Null), "{listed}");
    assert_eq!(owners(&testnet, "a").as_array().map(Vec::len), Some(3));
    assert_eq!(testnet.until_ok(&["get", "k", "--bucket", "a", "--raw"]), "v");
    assert!(testnet.ok(&["ring", "history"]).contains("alter a b --n 3"));
    assert_eq!(document(&testnet, &[&alter[..], &["--yes"]].concat())["unchanged"], true);
    let again = document(&testnet, &["bucket", "create", "a", "--kind", "strong", "--n", "3"]);
    assert_eq!((&again["changed"], &again["id"]), (&json!(false), &listed["id"]), "{again}");

    testnet.ok(&["bucket", "alter", "b", "-w", "3"]);
    for (arguments, fragment) in [
        (&["b", "--n", "2", "--yes"][..], "stored levels of `b`"),
        (&["a", "missing", "--n", "2", "--yes"], "no bucket `missing`"),
        (&["a", "--datacenters", "mars", "--yes"], "choose from dc1"),
        (&["a", "--n", "2", "-r", "1", "--yes"], "cannot be combined"),
        (&["a", "b", "--feed"], "apply only to --n"),
        (&["a", "--feed", "--dry-run"], "apply only to --n"),
        (&["b", "--feed", "--unset", "feed"], "also sets"),
        (&["b", "-w", "2", "--unset", "w"], "also sets"),
    ] {
        assert_refused(&testnet, &[&["bucket", "alter"], arguments].concat(), fragment);
    }
    assert_refused(&testnet, &["ring", "resume", "--yes"], "no cancelled alteration");
}

#[test]
fn restore_over_an_altered_bucket_keeps_its_current_n() {
    let testnet = ProcessTestnet::up_with_partitions(3, 20_500, 8);
    testnet.ok(&["bucket", "create", "a", "--kind", "lww", "--n", "1"]);
    let backup = testnet.dir().join("backup");
    let backup = backup.to_str().expect("UTF-8");
    for bucket in ["a", "default"] {
        testnet.until_ok(&["put", "k", "v", "--bucket", bucket]);
    }
    testnet.ok(&["cluster", "backup", backup]);
    testnet.ok(&["bucket", "alter", "a", "default", "--n", "2", "--yes", "--wait"]);
    for bucket in ["a", "default"] {
        let output =
            testnet.run(&["cluster", "restore", backup, "--bucket", bucket, "--overwrite"]);
        assert!(output.code == 0 && output.stderr.contains("keeps its current N=2"), "{output:?}");
        assert_eq!(document(&testnet, &["bucket", "list", bucket])["n"], 2);
        assert_eq!(testnet.until_ok(&["get", "k", "--bucket", bucket, "--raw"]), "v");
    }
}

#[test]
fn lower_n_of_the_default_bucket_allows_fewer_replicas() {
    let testnet = ProcessTestnet::up_with_partitions(3, 20_200, 8);
    testnet.ok(&["bucket", "create", "old", "--kind", "set"]);
    let fewer = ["cluster", "rebalance", "--replicas", "2", "--yes", "--wait"];
    assert_refused(&testnet, &fewer, "at least 3");
    testnet.ok(&["bucket", "alter", "default", "--n", "2", "--yes", "--wait"]);
    let plan = document(&testnet, &fewer);
    assert_eq!(warnings(&plan), [("too_few_replicas", "atoll bucket alter old --n 2")]);
}

#[test]
fn higher_replica_count_raises_the_buckets_that_used_all_replicas() {
    let testnet = ProcessTestnet::up_with_partitions(5, 20_250, 4);
    testnet.create_bucket("follows", "strong");
    testnet.ok(&["bucket", "create", "cache", "--kind", "lww", "--n", "1"]);
    testnet.ok(&["put", "k", "v", "--bucket", "follows"]);
    let copies = || {
        let count = |bucket| owners(&testnet, bucket).as_array().map(Vec::len);
        ["default", "follows", "cache"].map(|bucket| count(bucket).expect("a list"))
    };

    let four = ["cluster", "rebalance", "--replicas", "4", "--yes", "--wait"];
    let kept = document(&testnet, &[&four[..], &["--keep-n"]].concat());
    assert_eq!((copies(), &kept["raised_buckets"]), ([3, 3, 1], &json!([])));
    // This is also the state after an interruption, which a repeated command completes.
    let repeated = document(&testnet, &four);
    assert_eq!(repeated["raised_buckets"], json!([{"n": 4, "buckets": ["default", "follows"]}]));
    assert_eq!(warnings(&repeated), [("fewer_copies", "atoll bucket alter cache --n 4")]);
    assert_eq!(copies(), [4, 4, 1]);

    let plan = testnet.dir().join("five.plan");
    let text = testnet.ok(&["cluster", "replicas", "dc1=5", "--dry-run"]);
    std::fs::write(&plan, text).expect("the directory is writable");
    testnet.ok(&["ring", "commit", plan.to_str().expect("UTF-8"), "--yes"]);
    testnet.ok(&["ring", "moves", "--watch"]);
    assert_eq!(copies(), [5, 5, 1]);
    assert_eq!(testnet.ok(&["get", "k", "--bucket", "follows", "--raw"]), "v");
}

/// With N=4, two strict reads and two strict writes would no longer overlap.
#[test]
fn higher_replica_count_keeps_the_n_of_a_strict_bucket_with_numeric_levels() {
    let testnet = ProcessTestnet::up_with_partitions(4, 20_050, 4);
    for (bucket, level) in [("numeric", "2"), ("named", "quorum")] {
        let create = ["bucket", "create", bucket, "--kind", "lww", "--strict"];
        testnet.ok(&[&create[..], &["-r", level, "-w", level]].concat());
    }
    let plan = document(&testnet, &["cluster", "rebalance", "--replicas", "4", "--yes", "--wait"]);
    assert_eq!(plan["raised_buckets"], json!([{"n": 4, "buckets": ["default", "named"]}]));
    assert_eq!(document(&testnet, &["bucket", "list", "numeric"])["n"], 3);
}

/// The alteration cannot finish the partitions of a stopped node.
#[test]
#[ignore = "slow"]
fn cancelled_alteration_is_reported_and_can_be_reversed_or_resumed() {
    let testnet = ProcessTestnet::up_with_partitions(4, 20_300, 16);
    testnet.ok(&["put", "k", "v"]);
    let bucket = || document(&testnet, &["bucket", "list", "default"]);
    for (resume, n) in [(&["--reverse"][..], 3), (&[], 2)] {
        testnet.ok(&["testnet", "stop", "n4"]);
        testnet.until_ok(&["bucket", "alter", "default", "--n", "2", "--yes"]);
        crate::testnet::until("a partition has finished", || {
            bucket()["altering"]["finished"].as_u64() > Some(0)
        });
        testnet.ok(&["ring", "cancel", "--yes"]);
        testnet.ok(&["testnet", "start", "n4"]);
        assert_eq!(bucket()["altering"]["cancelled"], true);
        let status = document(&testnet, &["status"]);
        assert_eq!(warnings(&status), [("alteration_cancelled", "atoll ring resume")]);
        let another = ["bucket", "alter", "default", "--n", "1", "--yes"];
        assert_refused(&testnet, &another, "atoll ring resume");
        let waited = testnet.run(&["bucket", "alter", "default", "--wait"]);
        assert!(waited.code == 1 && waited.stderr.contains("was cancelled"), "{waited:?}");

        testnet.ok(&[&["ring", "resume", "--yes", "--wait"], resume].concat());
        assert_eq!((&bucket()["n"], &bucket()["altering"]), (&json!(n), &Value::Null));
        assert_eq!(testnet.until_ok(&["get", "k", "--raw"]), "v");
    }
}

#[test]
fn strong_bucket_moves_to_another_datacenter_in_two_steps() {
    let testnet = ProcessTestnet::up_with_datacenters("eu=1,us=1", "2ms", 20_400);
    testnet.create_bucket("a", "strong");
    testnet.until_ok(&["put", "k", "v", "--bucket", "a"]);
    let status = document(&testnet, &["status"]);
    assert_eq!(warnings(&status), [("spans_datacenters", "atoll bucket alter a --datacenters eu")]);

    let pin = |names| ["bucket", "alter", "a", "--datacenters", names, "--yes", "--wait"];
    testnet.ok(&pin("eu"));
    assert_eq!(owners(&testnet, "a"), json!(["n1"]));
    assert_refused(&testnet, &pin("us"), "atoll bucket alter a --datacenters eu,us --wait");
    testnet.create_bucket("a", "strong");
    testnet.ok(&["bucket", "create", "b", "--kind", "lww", "--datacenters", "eu"]);
    let both = ["bucket", "alter", "a", "b", "--datacenters", "us", "--yes"];
    assert_refused(
        &testnet,
        &both,
        "alter a b --datacenters eu,us --wait`, then `atoll bucket alter a b",
    );
    testnet.ok(&["bucket", "drop", "b", "--yes"]);
    assert_refused(&testnet, &["cluster", "replicas", "eu=0", "--yes"], "pinned to no other: a");
    testnet.ok(&pin("all"));
    testnet.ok(&pin("us"));
    assert_eq!(owners(&testnet, "a"), json!(["n2"]));
    assert_eq!(document(&testnet, &["bucket", "list", "a"])["datacenters"], json!(["us"]));
    testnet.ok(&["bucket", "alter", "default", "--datacenters", "us", "--yes", "--wait"]);
    let status = document(&testnet, &["status"]);
    let in_eu = (&status["nodes"][0]["status"]["keys"], &status["left_over"]);
    // Only the registers of the three bucket names remain.
    assert_eq!(in_eu, (&json!(3), &json!(0)), "{status}");
    assert_eq!(testnet.until_ok(&["get", "k", "--bucket", "a", "--raw"]), "v");
}

#[test]
fn decision_bucket_counts_for_ok_to_stop_and_is_not_listed() {
    let testnet = ProcessTestnet::up_with_partitions(3, 20_600, 8);
    for name in ["orders", "stock"] {
        testnet.ok(&["bucket", "create", name, "--kind", "strong"]);
    }
    testnet.until_ok(&[
        "tx",
        "--bucket",
        "orders",
        "-e",
        "put a 1",
        "-e",
        "put b 1 --bucket stock",
    ]);
    for command in [&["bucket", "list"][..], &["status"]] {
        let shown = document(&testnet, command).to_string();
        assert!(!shown.contains("*decisions"), "{shown}");
    }
    let reasons = document(&testnet, &["cluster", "ok-to-stop", "n1", "n2"])["reasons"].to_string();
    assert!(reasons.contains("*decisions"), "{reasons}");
}
