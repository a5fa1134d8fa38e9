//! Tests of `atoll debug dump`.

use serde_json::Value;

use crate::testnet::ProcessTestnet;

#[test]
fn dump_shows_a_record_on_its_owner_and_no_hint_on_the_fallback() {
    let testnet = ProcessTestnet::up(4, 24_100);
    testnet.ok(&["put", "tea", "green", "-w", "all"]);
    let json = |arguments: &[&str]| -> Value {
        let all = [arguments, &["-o", "json"]].concat();
        serde_json::from_str(&testnet.ok(&all)).expect("JSON")
    };
    let placement = json(&["ring", "lookup", "tea"]);
    let partition = placement["partition"].to_string();
    let owner = placement["owners"][0].as_str().expect("a name");
    let document = json(&["debug", "dump", &partition, "--node", owner]);
    assert_eq!(document["schema"], "atoll.dump/v1");
    let row = &document["rows"][0];
    assert_eq!((&row["key"], &row["values"][0]["text"]), (&"tea".into(), &"green".into()), "{row}");
    assert_eq!((&row["damaged"], &row["unverified"]), (&false.into(), &false.into()), "{row}");
    assert_eq!(row["context"].as_array().map(Vec::len), Some(1), "{row}");
    let table = testnet.ok(&["debug", "dump", &partition, "--node", owner]);
    assert!(table.contains("=green") && table.contains("1 rows"), "{table}");
    let fallback = placement["fallbacks"][0].as_str().expect("four nodes");
    let document = json(&["debug", "dump", &partition, "--node", fallback, "--hints"]);
    assert_eq!(document["rows"].as_array().map(Vec::len), Some(0), "{document}");
}
