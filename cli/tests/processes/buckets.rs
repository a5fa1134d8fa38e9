//! End-to-end tests of the bucket commands and their errors.

use std::time::Duration;

use atoll_client::{ErrorCode, Options};
use bytes::Bytes;
use serde_json::Value;

use crate::testnet::{ProcessTestnet, TIMEOUT};

fn json(testnet: &ProcessTestnet, arguments: &[&str]) -> Value {
    let text = testnet.ok(&[arguments, &["-o", "json"]].concat());
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Every node must have a change by the time the command returns.
#[test]
fn bucket_is_created_altered_dropped_and_recreated() {
    let testnet = ProcessTestnet::up(5, 29_100);
    let created = json(&testnet, &["bucket", "create", "carts", "--kind", "register", "--n", "2"]);
    assert_eq!(created["changed"], true);
    assert_eq!(created["known_on"].as_array().map(Vec::len), Some(5), "{created}");
    let again = json(&testnet, &["bucket", "create", "carts", "--kind", "register", "--n", "2"]);
    assert_eq!((&again["changed"], &again["id"]), (&false.into(), &created["id"]));

    testnet.ok(&["put", "k", "in carts", "--bucket", "carts", "--timeout", TIMEOUT]);
    testnet.ok(&["put", "k", "in default"]);
    assert!(testnet.ok(&["get", "k", "--bucket", "carts", "--raw"]) == "in carts");
    assert!(testnet.ok(&["get", "k", "--raw"]) == "in default");
    let placement = json(&testnet, &["ring", "lookup", "k", "--bucket", "carts"]);
    assert_eq!(placement["owners"].as_array().map(Vec::len), Some(2), "{placement}");
    let read = json(&testnet, &["get", "k", "--bucket", "carts"]);
    assert_eq!((&read["receipt"]["n"], &read["receipt"]["needed"]), (&2.into(), &2.into()));

    testnet.ok(&["bucket", "alter", "carts", "-r", "one", "--timeout", "2s", "--strict"]);
    let read = json(&testnet, &["get", "k", "--bucket", "carts"]);
    assert_eq!(
        (&read["receipt"]["needed"], &read["receipt"]["owners_needed"]),
        (&1.into(), &1.into())
    );
    let details = json(&testnet, &["bucket", "list", "carts"]);
    assert_eq!(details["properties"]["timeout"], "2s", "{details}");
    let node_states = details["nodes"].as_object().expect("by node").values();
    assert_eq!(node_states.filter(|state| *state == "current").count(), 5, "{details}");
    testnet.ok(&["bucket", "alter", "carts", "--unset", "r", "--unset", "sloppy"]);
    let read = json(&testnet, &["get", "k", "--bucket", "carts"]);
    assert_eq!(read["receipt"]["needed"], 2);

    testnet.ok(&["del", "k", "--bucket", "carts", "--timeout", TIMEOUT]);
    assert_eq!(testnet.run(&["get", "k", "--bucket", "carts"]).code, 3);
    testnet.ok(&["put", "k", "again", "--bucket", "carts", "--timeout", TIMEOUT]);
    let unconfirmed = testnet.run(&["bucket", "drop", "carts"]);
    assert!(unconfirmed.code == 2 && unconfirmed.stderr.contains("--yes"), "{unconfirmed:?}");
    testnet.ok(&["bucket", "drop", "carts", "--yes"]);
    let gone = testnet.run(&["get", "k", "--bucket", "carts"]);
    assert!(gone.code == 2 && gone.stderr.contains("was dropped"), "{gone:?}");
    let listed = json(&testnet, &["bucket", "list"]);
    assert_eq!(listed["buckets"].as_array().map(Vec::len), Some(1), "{listed}");
    let listed = json(&testnet, &["bucket", "list", "--all"]);
    assert_eq!(listed["buckets"].as_array().map(Vec::len), Some(2), "{listed}");

    testnet.ok(&["bucket", "create", "carts", "--kind", "register"]);
    assert_eq!(
        testnet.run(&["get", "k", "--bucket", "carts"]).code,
        3,
        "a recreated bucket is empty"
    );
}

#[test]
fn incomplete_drop_exits_with_5_until_it_is_repeated_with_all_members() {
    let testnet = ProcessTestnet::up_with_faults(3, 29_150);
    testnet.ok(&["bucket", "create", "carts", "--kind", "lww", "-w", "1"]);
    testnet.ok(&["testnet", "kill", "n3"]);
    let drop = ["bucket", "drop", "carts", "--yes"];
    let create = ["bucket", "create", "carts", "--kind", "lww"];
    for command in [&drop[..], &drop, &create] {
        let incomplete = testnet.run(command);
        assert!(incomplete.code == 5 && incomplete.stderr.contains("n3"), "{incomplete:?}");
    }
    testnet.ok(&["testnet", "start", "n3"]);
    assert_eq!(json(&testnet, &drop)["changed"], false);
    assert_eq!(json(&testnet, &create)["changed"], true);
}

#[test]
fn invalid_bucket_commands_report_the_violated_rule() {
    let testnet = ProcessTestnet::up(3, 29_200);
    testnet.ok(&["bucket", "create", "a", "--kind", "counter", "--n", "2"]);
    let before = testnet.ok(&["bucket", "list", "--all", "-o", "json"]);
    let long = "x".repeat(129);
    let cases: &[(&[&str], i32, &str)] = &[
        (&["create", "", "--kind", "set"], 2, "name is empty"),
        (&["create", &long, "--kind", "set"], 2, "has 129 bytes; the maximum is 128"),
        (&["create", "a\tb", "--kind", "set"], 2, "must not contain control characters"),
        (&["create", "a@b", "--kind", "set"], 2, "must not contain `@`"),
        (&["create", "default", "--kind", "set"], 2, "choose another name"),
        (&["create", "b", "--kind", "list"], 2, "register"),
        (&["create", "b", "--kind", "set", "--n", "4"], 2, "exceeds the 3 owners"),
        (&["create", "b", "--kind", "set", "--n", "0"], 2, "N=0"),
        (&["create", "b", "--kind", "lww", "--ttl", "0s"], 2, "time to live of 0"),
        (&["create", "b", "--kind", "lww", "--ttl", "101years"], 2, "at most 100 years"),
        (&["create", "b", "--kind", "set", "-r", "4"], 2, "r=4"),
        (&["create", "b", "--kind", "set", "--timeout", "61s"], 2, "60000 ms"),
        (&["create", "b", "--kind", "register", "--value-bytes-max", "1048577"], 2, "1048576"),
        (&["create", "b", "--kind", "set", "--elements-max", "5"], 2, "not limited"),
        (&["create", "b", "--kind", "map", "--elements-max", "1001"], 2, "1 to 1000"),
        (&["create", "a", "--kind", "set", "--n", "2"], 8, "already exists, as counter"),
        (&["alter", "a", "--kind", "set"], 2, "cannot change the kind of a bucket"),
        (&["alter", "a", "--n", "4"], 2, "choose --n from 1 to 3"),
        (&["alter", "a"], 2, "no properties to alter"),
        (&["alter", "b", "-r", "1"], 2, "no bucket `b`"),
        (&["alter", "a", "-w", "3"], 2, "w=3"),
        (&["drop", "default", "--yes"], 2, "cannot be dropped"),
        (&["drop", "b", "--yes"], 2, "no bucket `b`"),
        (&["list", "a@12"], 2, "8 to 32 hexadecimal digits"),
    ];
    for (arguments, code, fragment) in cases {
        let output = testnet.run(&[&["bucket"], *arguments].concat());
        assert_eq!(output.code, *code, "atoll bucket {}: {output:?}", arguments.join(" "));
        assert!(
            output.stderr.contains(fragment),
            "{:?} does not contain {fragment}",
            output.stderr
        );
        assert!(output.stdout.is_empty(), "an error belongs on stderr: {output:?}");
    }
    assert_eq!(testnet.ok(&["bucket", "list", "--all", "-o", "json"]), before);
    let read = testnet.run(&["get", "k", "--bucket", "b"]);
    assert!(read.code == 2 && read.stderr.contains("no bucket `b`"), "{read:?}");
}

/// Regression test: a change had the timeout of a write, although it waits for two syncs in a row.
#[tokio::test]
async fn bucket_change_with_default_options_outlasts_a_slow_sync() {
    let testnet = ProcessTestnet::up_with_faults(1, 31_980);
    testnet.create_bucket("carts", "register");
    let client = testnet.client().await;
    let (id, _) = client.bucket_named("carts").await.expect("the bucket exists");
    testnet.ok(&["testnet", "fault", "add", "disk-slow", "n1", "1300ms"]);
    let dropped = client.drop_bucket(id, &Options::default()).await.expect("the node is up");
    assert!(dropped.changed);
}

/// Regression test: listings, batches and snapshots failed until the cached definition expired.
#[tokio::test]
async fn every_read_follows_the_name_to_a_recreated_bucket() {
    // Not the shared testnet: dropping a strong bucket raises the revisions of all later ones.
    let testnet = ProcessTestnet::up(3, 32_270);
    let recreate = |kind: &str| {
        testnet.ok(&["bucket", "drop", "reborn", "--yes"]);
        testnet.create_bucket("reborn", kind);
        testnet.ok(&["put", "a", "1", "--bucket", "reborn"]);
    };
    testnet.create_bucket("reborn", "lww");
    let client = testnet.client().await;
    let timeout = Some(Duration::from_secs(10));
    let options = Options { bucket: Some("reborn".into()), timeout, ..Options::default() };
    let keys = [Bytes::from("a")];

    recreate("lww");
    client.read_many(&keys, &options).await.remove(0).expect("a batch");
    recreate("lww");
    client.keys(b"", None, 10, &options).await.expect("a listing");
    recreate("strong");
    client.snapshot(&keys, &options).await.expect("a snapshot of a bucket that was not strong");
    recreate("strong");
    client.snapshot(&keys, &options).await.expect("a snapshot");
    recreate("lww");
    let refused = client.snapshot(&keys, &options).await.expect_err("no longer strong");
    assert_eq!(refused.code(), Some(ErrorCode::WrongKind), "{refused}");
}
