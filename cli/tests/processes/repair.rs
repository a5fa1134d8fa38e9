//! Tests of `atoll repair` on real nodes.

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

/// Writes to a single owner reach the others through anti-entropy alone. The status reports the
/// repaired keys, the lag and any unreachable node.
#[test]
fn repair_converges_owners_and_reports_its_status() {
    let testnet = ProcessTestnet::up(3, 24_120);
    let json = |arguments: &[&str]| -> Value {
        let all = [arguments, &["-o", "json"]].concat();
        serde_json::from_str(&testnet.ok(&all)).expect("JSON")
    };
    for number in 0..20 {
        testnet.ok(&["put", &format!("k{number}"), "v", "-n", "1"]);
    }
    let placement = json(&["ring", "lookup", "k7"]);
    let partition = placement["partition"].to_string();
    let report = json(&["repair", "run", &partition]);
    assert_eq!(report["schema"], "atoll.repair-run/v1");
    assert_eq!((&report["partitions"], &report["compared"]), (&1.into(), &1.into()), "{report}");
    let all = testnet.ok(&["repair", "run"]);
    assert!(all.starts_with("compared 1024 of 1024 partitions"), "{all}");
    for owner in placement["owners"].as_array().expect("three owners") {
        let owner = owner.as_str().expect("a name");
        let dump = json(&["debug", "dump", &partition, "--node", owner]);
        assert_eq!(dump["rows"][0]["key"], "k7", "{owner}: {dump}");
    }
    let status = json(&["repair", "status"]);
    assert_eq!(status["schema"], "atoll.repair/v1");
    assert_eq!(status["partitions"].as_array().map(Vec::len), Some(1024));
    until("all partitions were compared recently", || {
        json(&["repair", "status"])["lag_ms"].as_u64().is_some_and(|lag| lag <= 12_000)
    });
    let repaired = status["keys_repaired"].as_u64().expect("a number");
    // each of 20 keys was missing on two owners
    assert!((20..=120).contains(&repaired), "{repaired}");
    let table = testnet.ok(&["repair", "status"]);
    assert!(table.contains("every partition compared within"), "{table}");
    assert!(table.contains("partitions were in sync when last compared"), "{table}");

    testnet.ok(&["testnet", "kill", "n3"]);
    let degraded = testnet.run(&["repair", "run", &partition, "--timeout", "2s"]);
    assert_eq!(degraded.code, 5, "{degraded:?}");
    assert!(degraded.stderr.contains("n3"), "{degraded:?}");
    let status = testnet.run(&["repair", "status"]);
    assert_eq!(status.code, 5, "{status:?}");
    let blocked = "1024 partitions cannot be compared because n3 is unreachable";
    assert!(status.stdout.contains(blocked) && !status.stdout.contains("in sync"), "{status:?}");
}
