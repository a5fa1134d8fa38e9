//! Injected disk corruption on a real node.

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

/// Three random records are corrupted (possibly including the one that `testnet up` wrote). Reads
/// detect them and the other nodes repair them. Then the WAL is truncated: the node returns with a
/// new incarnation and again no data is lost.
#[test]
#[ignore = "slow"]
fn corrupt_records_and_truncated_wal_are_repaired_from_replicas() {
    let testnet = ProcessTestnet::up_with_short_timers(3, 32_100);
    let json = |arguments: &[&str]| -> Value {
        let all = [arguments, &["-o", "json"]].concat();
        serde_json::from_str(&testnet.ok(&all)).expect("JSON")
    };
    let read_all = || {
        for number in 0..20 {
            let key = format!("k{number}");
            assert!(testnet.ok(&["get", &key, "--via", "n2", "--strict"]).contains('v'), "{key}");
        }
    };
    for number in 0..20 {
        testnet.ok(&["put", &format!("k{number}"), "v", "-w", "all"]);
    }

    let corrupt = json(&["testnet", "fault", "add", "corrupt", "n2", "3"]);
    assert_eq!(corrupt["schema"], "atoll.testnet-corrupt/v1");
    let records = corrupt["records"].as_array().expect("three");
    assert_eq!(records.len(), 3, "{corrupt}");
    testnet.ok(&["testnet", "start", "n2"]);
    let row = |record: &Value| -> Value {
        let partition = record["partition"].to_string();
        let rows = json(&["debug", "dump", &partition, "--node", "n2"])["rows"].clone();
        let mut rows = rows.as_array().expect("rows").iter();
        rows.find(|row| row["key"] == record["key"]).expect("the row exists").clone()
    };
    for record in records {
        assert_eq!(row(record)["damaged"], true, "the record has not been read yet: {record}");
    }
    read_all();
    for record in records {
        let key = record["key"].as_str().expect("a key");
        let line = testnet.ok(&["get", key, "--via", "n2", "--strict", "-o", "plain"]);
        let value = line.trim_end().split('\t').nth(1).expect("dot, tab, value");
        until("the record is repaired", || {
            let row = row(record);
            row["damaged"] == false && row["values"][0]["text"] == value
        });
    }
    assert!(testnet.log(2).contains("corrupt"), "{}", testnet.log(2));
    testnet.until_ok(&["repair", "status"]);

    // The repair has flushed the WAL, so fill it again.
    for number in 0..20 {
        testnet.ok(&["put", &format!("later{number}"), "v", "-w", "all"]);
    }
    let cut = json(&["testnet", "fault", "add", "truncate-wal", "n2", "2000"]);
    let wal = &cut["wals"][0];
    let bytes = |name: &str| wal[name].as_u64().expect("a number");
    assert_eq!(bytes("bytes_before") - bytes("bytes_after"), 2000, "{cut}");
    testnet.ok(&["testnet", "start", "n2"]);
    assert!(testnet.log(2).contains("has lost its newest commits"), "{}", testnet.log(2));
    // the node is recovering, so the exit code is 5
    let status = testnet.run(&["status", "-o", "json"]);
    let status: Value = serde_json::from_str(&status.stdout).expect("JSON");
    assert_ne!(status["nodes"][1]["status"]["incarnation"], 0, "{status}");
    read_all();

    let refused = testnet.run(&["testnet", "fault", "add", "corrupt", "n3", "1000000"]);
    assert_eq!(refused.code, 2, "{refused:?}");
    assert!(refused.stderr.contains("at most"), "{refused:?}");
    testnet.ok(&["testnet", "fault", "add", "wipe", "n3"]);
    for command in ["corrupt", "truncate-wal"] {
        let refused = testnet.run(&["testnet", "fault", "add", command, "n3"]);
        assert_eq!(refused.code, 2, "{refused:?}");
        assert!(refused.stderr.contains("no data"), "{refused:?}");
    }
}

/// Regression test: the work to find the next range to repair was cubic in the number of
/// partitions, and later quadratic. It kept the node from responding and delayed its recovery.
#[test]
#[ignore = "slow"]
fn node_that_has_lost_both_manifests_is_repaired_from_replicas() {
    let testnet = ProcessTestnet::up_with_partitions(3, 32_150, 1024);
    testnet.ok(&["put", "key", "value", "-w", "all"]);
    testnet.ok(&["testnet", "stop", "n3"]);
    let store = testnet.node_config(3).with_file_name("data/store");
    for name in ["manifest", "manifest-copy"] {
        assert!(store.join(name).exists());
        std::fs::write(store.join(name), "").expect("the file is writable");
    }
    testnet.ok(&["testnet", "start", "n3"]);
    assert!(testnet.until_ok(&["get", "key", "-r", "all"]).contains("value"));
}
