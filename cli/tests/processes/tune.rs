//! Tests `atoll tune` against a running cluster, and the comparison of its prediction with a
//! benchmark.
//!
//! The targets are so lenient or so strict that the recommendation does not depend on machine
//! speed.

use serde_json::Value;

use crate::testnet::ProcessTestnet;

/// `tune` recommends the cheapest setting that survives one node failure, and `--apply` writes it
/// to the bucket. A benchmark with that setting reports measurements next to the prediction.
#[test]
#[ignore = "slow"]
fn tune_recommends_and_applies_quorums_and_bench_checks_prediction() {
    let testnet = ProcessTestnet::up(3, 15_200);
    let load = ["bench", "run", "--for", "2s", "--warmup", "0s", "--keys", "200", "-c", "8"];
    testnet.ok(&[&load[..], &["-r", "2", "-w", "2"]].concat());
    testnet.ok(&["bucket", "create", "carts", "--kind", "register"]);
    let lenient = ["--fresh", "50%", "--within", "10s", "--survive", "1"];
    let advice = run_json(&testnet, &[&["tune", "--apply", "carts"], &lenient[..]].concat(), 0);
    // With w = 1 an acknowledged write is lost with its node; r = 1 is the cheapest read.
    assert_eq!((&advice["best"]["r"], &advice["best"]["w"]), (&1.into(), &2.into()), "{advice}");
    let fresh = |r: u64, w: u64| {
        let rows = advice["settings"].as_array().expect("rows");
        let row = rows.iter().find(|row| row["r"] == r && row["w"] == w).expect("all settings");
        row["fresh_after_ms"].as_f64().expect("a time")
    };
    assert_eq!((fresh(2, 2), fresh(1, 3), fresh(3, 1)), (0.0, 0.0, 0.0), "{advice}");
    assert_eq!(advice["settings"].as_array().map(Vec::len), Some(9), "{advice}");
    assert_eq!(
        (&advice["applied"], &advice["reporting_nodes"]),
        (&true.into(), &3.into()),
        "{advice}"
    );
    let carts = run_json(&testnet, &["bucket", "list", "carts"], 0);
    assert_eq!(carts["properties"]["r"], "1", "{carts}");
    assert_eq!(carts["properties"]["w"], "2", "{carts}");
    let text_output = testnet.ok(&[&["tune"], &lenient[..]].concat());
    let reason = "the next cheaper setting, r=1 w=1, misses a target: tolerates no node failure";
    assert!(
        text_output.contains(reason)
            && text_output.contains("atoll bucket alter default -r 1 -w 2"),
        "{text_output}"
    );

    testnet.ok(&["tune", "--apply", "carts", "--fresh", "100%", "--within", "200ms"]);
    let written = run_json(&testnet, &["put", "k", "v", "--bucket", "carts"], 0);
    assert_eq!(written["receipt"]["guarantee"], "strict", "a bound covers only strict writes");

    let strict = ["--fresh", "100%", "--within", "0s", "--survive", "2"];
    let none = run_json(&testnet, &[&["tune"], &strict[..]].concat(), 1);
    assert!(none["best"].is_null(), "{none}");
    assert_eq!(none["alternatives"][0]["relax"], "--survive 1", "{none}");

    let check = ["-r", "1", "-w", "2", "--probe", "--probe-at", "0,5ms", "--probe-rate", "100"];
    let report = run_json(&testnet, &[&load[..], &check].concat(), 0);
    let expected = &report["prediction"];
    assert_eq!(expected["source"], "measured by 3 nodes", "{report}");
    let times = |section: &Value| -> Vec<u64> {
        let after = section["after"].as_array().expect("a list");
        after.iter().map(|point| point["t_us"].as_u64().expect("a time")).collect()
    };
    assert_eq!(times(expected), [0, 5000], "{expected}");
    assert_eq!(times(&report["probes"]), [0, 5000], "{report}");
    assert!(expected["rms_error_points"].is_number(), "{expected}");
}

fn run_json(testnet: &ProcessTestnet, arguments: &[&str], code: i32) -> Value {
    let output = testnet.run(&[arguments, &["-o", "json"]].concat());
    assert_eq!(output.code, code, "{output:?}");
    serde_json::from_str(&output.stdout).expect("a document")
}
