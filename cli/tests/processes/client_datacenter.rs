//! Tests of the client's datacenter: routing, local levels, and errors in each interface.

use serde_json::Value;

use crate::{
    gateways::RedisGatewayProcess,
    gateways::http_client,
    testnet::{ProcessTestnet, until},
};

fn coordinator(document: &str) -> String {
    let document: Value = serde_json::from_str(document).expect("a document");
    document["receipt"]["coordinator"].as_str().expect("a coordinator").to_owned()
}

/// n1 and n2 are in eu, which the profile names, and n3 is in us.
#[test]
#[ignore = "slow"]
fn requests_stay_in_the_datacenter_that_they_name() {
    let testnet = ProcessTestnet::up_with_datacenters("eu=2,us=1", "20ms", 29_600);
    let json = |arguments: &[&str]| testnet.ok(&[arguments, &["-o", "json"]].concat());
    assert_ne!(coordinator(&json(&["put", "k", "v", "-w", "each-quorum"])), "n3");
    assert_eq!(coordinator(&json(&["get", "k", "-r", "local-one", "--datacenter", "us"])), "n3");
    let batch = json(&["mget", "k", "--datacenter", "us"]);
    assert!(batch.replace(' ', "").contains(r#""coordinator":"n3""#), "{batch}");

    let traced = json(&["put", "k", "v", "-w", "all", "--datacenter", "us", "--trace"]);
    let count = |step: &str| traced.matches(&format!("\"{step}\"")).count();
    assert!(count("sent to relay") > 0 && count("sent through the relay to") > 0, "{traced}");

    let unknown = testnet.run(&["get", "k", "--datacenter", "mars"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("eu, us"), "{unknown:?}");
    let unknown = testnet.run(&["serve", "--http", "127.0.0.1:0", "--datacenter", "mars"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("eu, us"), "{unknown:?}");
    let http = http_client(&testnet);
    let status = |query| http.status_code(&format!("/v1/buckets/default/keys/k?{query}"));
    assert_eq!(["r=local-quorum&datacenter=us", "datacenter=mars"].map(status), [200, 400]);
    testnet.ok(&["bucket", "create", "pinned", "--kind", "register", "--datacenters", "us"]);
    testnet.until_ok(&["put", "k", "v", "--bucket", "pinned"]);
    let tuned = json(&["tune", "--bucket", "pinned", "--survive", "0"]);
    let tuned: Value = serde_json::from_str(&tuned).expect("a document");
    assert_eq!(tuned["from"], "eu");
    assert!(tuned["best"]["read"]["p99_ms"].as_f64() >= Some(19.0), "the link adds 20 ms: {tuned}");
    let pinned = |query: &str| http.status_code(&format!("/v1/buckets/pinned/keys/k?{query}"));
    until("the gateway in eu reads the bucket in us", || pinned("r=quorum") == 200);
    assert_eq!(pinned("r=local-quorum&datacenter=us"), 200);
    assert_eq!(pinned("r=local-quorum&datacenter=eu"), 400, "eu has no replica");
    let redis = RedisGatewayProcess::open(&testnet, &["redis-large"]);
    redis.client().check(&[
        ("ATOLL.USE r local-quorum datacenter us", "+OK"),
        ("SET k v", "+OK"),
        ("ATOLL.WITH max-staleness 200ms DBSIZE", ":1"),
        ("ATOLL.USE datacenter mars", "-ERR no database allows these options: unknown datacenter…"),
    ]);

    let listing = |query: &str| http.status_code(&format!("/v1/buckets/default/keys?{query}"));
    assert_eq!(["max-staleness=1s", "max-staleness=1s&strict=false"].map(listing), [200, 400]);

    testnet.ok(&["testnet", "stop", "n3"]);
    assert_eq!(listing("timeout=5s"), 200);
    assert!(listing("timeout=1s&max-staleness=1ms") >= 500, "us may have keys that eu lacks");
    redis
        .client()
        .check(&[("DBSIZE", ":…"), ("ATOLL.WITH timeout 1s max-staleness 1ms DBSIZE", "-…")]);
    let export = testnet.run(&["export", "--timeout", "1s"]);
    assert_ne!(export.code, 0, "us may have writes that eu lacks: {export:?}");
    let from_us = ["get", "k", "-r", "1", "--datacenter", "us", "--timeout", "2s"];
    let confined = testnet.run(&from_us);
    assert!(confined.code == 4 && confined.stderr.contains("remote_failover"), "{confined:?}");
    until("a read fails over to eu", || {
        let output = testnet.command(&from_us).env("ATOLL_REMOTE_FAILOVER", "true").output();
        output.expect("the command runs").status.success()
    });
}
