//! Advice on r and w from a running cluster, and whether what it expects is looked at afterwards.
//!
//! Nothing here judges speed: wishes are so wide, or so narrow, that any machine gives the same advice.

use serde_json::Value;

use crate::testnet::Testnet;

/// The cheapest setting is advised that survives a node, written into
/// the bucket when that is wished, and a bench of that setting shows what was measured beside what was expected.
#[test]
fn advice_is_given_applied_and_checked() {
    let testnet = Testnet::up(3, 15_200);
    let load = ["bench", "run", "--for", "2s", "--warmup", "0s", "--keys", "200", "-c", "8"];
    testnet.ok(&[&load[..], &["-r", "2", "-w", "2"]].concat());
    testnet.ok(&["bucket", "create", "carts", "--kind", "register"]);
    let easy = ["--fresh", "50%", "--within", "10s", "--survive", "1"];
    let advice = document(&testnet, &[&["tune", "--apply", "carts"], &easy[..]].concat(), 0);
    // with w = 1 an acknowledged write dies with its node; r = 1 asks least
    assert_eq!((&advice["best"]["r"], &advice["best"]["w"]), (&1.into(), &2.into()), "{advice}");
    assert_eq!(advice["settings"].as_array().map(Vec::len), Some(9), "{advice}");
    assert_eq!((&advice["applied"], &advice["told_by"]), (&true.into(), &3.into()), "{advice}");
    let carts = document(&testnet, &["bucket", "list", "carts"], 0);
    assert_eq!(carts["properties"]["r"], "1", "{carts}");
    assert_eq!(carts["properties"]["w"], "2", "{carts}");
    let told = testnet.ok(&[&["tune"], &easy[..]].concat());
    let why = "the next cheaper, r=1 w=1, will not do: no node may fail";
    assert!(told.contains(why) && told.contains("atoll bucket alter default -r 1 -w 2"), "{told}");

    let strict = ["--fresh", "100%", "--within", "0s", "--survive", "2"];
    let none = document(&testnet, &[&["tune"], &strict[..]].concat(), 1);
    assert!(none["best"].is_null(), "{none}");
    assert_eq!(none["instead"][0]["loosen"], "--survive 1", "{none}");

    let check = ["-r", "1", "-w", "2", "--probe", "--probe-at", "0,5ms", "--probe-rate", "100"];
    let report = document(&testnet, &[&load[..], &check].concat(), 0);
    let expected = &report["prediction"];
    assert_eq!(expected["source"], "measured by 3 nodes", "{report}");
    let times = |of: &Value| -> Vec<u64> {
        let after = of["after"].as_array().expect("a list");
        after.iter().map(|at| at["t_us"].as_u64().expect("a time")).collect()
    };
    assert_eq!(times(expected), [0, 5000], "{expected}");
    assert_eq!(times(&report["probes"]), [0, 5000], "{report}");
    assert!(expected["rms_error_points"].is_number(), "{expected}");

    let live = document(&testnet, &["bench", "model", "--live"], 0);
    let fresh = |r: u64, w: u64| {
        let rows = live["rows"].as_array().expect("rows");
        let row = rows.iter().find(|row| row["r"] == r && row["w"] == w).expect("all settings");
        row["fresh_at_once"].as_f64().expect("a share")
    };
    assert_eq!((fresh(2, 2), fresh(1, 3), fresh(3, 1)), (1.0, 1.0, 1.0), "{live}");
    assert!(fresh(1, 1) <= fresh(1, 2), "{live}");
}

fn document(testnet: &Testnet, arguments: &[&str], code: i32) -> Value {
    let ran = testnet.run(&[arguments, &["-o", "json"]].concat());
    assert_eq!(ran.code, code, "{ran:?}");
    serde_json::from_str(&ran.stdout).expect("a document")
}
