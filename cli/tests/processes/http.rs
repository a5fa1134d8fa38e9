//! Tests of the HTTP gateway over a raw socket, without any Atoll client code.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};

use crate::{
    links::list_faults,
    testnet::{ProcessTestnet, until},
};

mod lifecycle;
mod logs;
mod rows;
mod top;

/// The address of a testnet's HTTP gateway and a token for it.
pub struct HttpTestClient {
    address: String,
    token: String,
}

#[derive(Debug)]
struct HttpResponse {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

type Headers<'a> = &'a [(&'a str, &'a str)];

const KEYS: &str = "/v1/buckets/default/keys/";

/// The first write of a key gets the same dot in a re-created bucket.
#[test]
fn etag_is_not_reused_after_a_recreation_or_a_change_of_the_ttl() {
    let testnet = ProcessTestnet::up_with_partitions(1, 32_370, 16);
    let gateway = HttpTestClient::for_testnet(&testnet);
    let path = "/v1/buckets/pages/keys/index";
    let mut tags = std::collections::BTreeSet::new();
    for (kind, write) in [
        ("register", &["put", "index", "v"][..]),
        ("lww", &["put", "index", "v"]),
        ("strong", &["put", "index", "v"]),
        ("counter", &["counter", "incr", "index", "0"]),
        ("set", &["set", "add", "index", "v"]),
    ] {
        for _ in 0..2 {
            testnet.create_bucket("pages", kind);
            for ttl in ["forever", "1h"] {
                testnet.ok(&[write, &["--bucket", "pages", "--ttl", ttl]].concat());
                let tag = gateway.get(path).assert_status(200).header("etag").to_owned();
                gateway.request("GET", path, &[("If-None-Match", &tag)], b"").assert_status(304);
                assert!(tags.insert(tag), "{kind} with --ttl {ttl}: {tags:?}");
            }
            testnet.ok(&["bucket", "drop", "pages", "--yes"]);
        }
    }
}

/// Regression test: the gateway rejected requests because of the cached definition.
#[test]
fn request_follows_the_name_to_a_bucket_of_another_kind() {
    let testnet = ProcessTestnet::up_with_partitions(1, 32_310, 16);
    testnet.create_bucket("reborn", "lww");
    let gateway = HttpTestClient::for_testnet(&testnet);
    let json = [("Content-Type", "application/json")];
    for (kind, path, body) in [
        ("strong", "locks/l", ""),
        ("set", "keys/k", r#"{"add": ["a"]}"#),
        ("counter", "keys/k", r#"{"increment": 1}"#),
        ("strong", "tx", r#"{"changes": [{"key": "a", "put": "b"}]}"#),
    ] {
        testnet.ok(&["bucket", "drop", "reborn", "--yes"]);
        testnet.create_bucket("reborn", kind);
        let path = format!("/v1/buckets/reborn/{path}");
        gateway.request("POST", &path, &json, body.as_bytes()).assert_status(200);
    }
}

/// A second put replaces the first even without a context.
#[test]
fn arbitrary_keys_and_values_round_trip() {
    let testnet = ProcessTestnet::shared(3);
    let gateway = HttpTestClient::for_testnet(testnet);
    let every_byte: Vec<u8> = (0..=u8::MAX).collect();
    for key in ["a", "cart%3A7", "2026/a.jpg", "%FF%00", "?key64=Li4", "?key64=YS8uL2I"] {
        let path = format!("{KEYS}{key}");
        gateway.put(&path, b"first").assert_status(200);
        let stored = gateway.put(&path, &every_byte).assert_status(200);
        assert!(stored.json()["receipt"]["needed"] == 2, "{stored:?}");
        let read = gateway.get(&path).assert_status(200);
        assert_eq!(read.body, every_byte, "{key}");
        assert_eq!(read.header("content-type"), "application/octet-stream");
        assert_eq!(read.header("atoll-guarantee"), "eventual");
        assert!(read.header("server-timing").contains("desc="), "{read:?}");

        let tag = read.header("etag").to_owned();
        let not_modified =
            gateway.request("GET", &path, &[("If-None-Match", &tag)], b"").assert_status(304);
        assert!(
            not_modified.body.is_empty() && not_modified.header("etag") == tag,
            "{not_modified:?}"
        );
        let head = gateway.request("HEAD", &path, &[], b"").assert_status(200);
        assert!(head.body.is_empty() && head.header("content-length") == "256", "{head:?}");
    }
    assert_eq!(testnet.ok(&["get", "..", "--raw"]).len(), testnet.ok(&["get", "a", "--raw"]).len());

    gateway.request("DELETE", &format!("{KEYS}a"), &[], b"").assert_status(200);
    let gone = gateway.get(&format!("{KEYS}a")).assert_problem(404, "no value");
    assert!(!gone.header("atoll-context").is_empty(), "a deleted key has a context: {gone:?}");
    gateway.get(&format!("{KEYS}never")).assert_problem(404, "no value");
    let json = gateway
        .request("GET", &format!("{KEYS}a"), &[("Accept", "application/json")], b"")
        .assert_status(200);
    assert_eq!(json.json()["schema"], "atoll.get/v1");
}

#[test]
fn siblings_have_urls_and_are_replaced_with_their_context() {
    let testnet = ProcessTestnet::shared(3);
    let gateway = HttpTestClient::for_testnet(testnet);
    let path = format!("{KEYS}cart");
    for value in ["apples", "pears"] {
        gateway
            .request("PUT", &path, &[("Atoll-Context", "none")], value.as_bytes())
            .assert_status(200);
    }
    let both = gateway.get(&path).assert_status(300);
    let document = both.json();
    let urls = document["values"].as_array().expect("values").iter().map(|sibling| &sibling["url"]);
    let mut values: Vec<Vec<u8>> =
        urls.map(|url| gateway.get(url.as_str().expect("a URL")).assert_status(200).body).collect();
    values.sort();
    assert_eq!(values, [b"apples".to_vec(), b"pears".to_vec()]);

    let context = [("Atoll-Context", both.header("atoll-context"))];
    gateway.request("PUT", &path, &context, b"both").assert_status(200);
    assert_eq!(gateway.get(&path).assert_status(200).body, b"both");
    gateway.get(&format!("{path}?dot=n1.0.7")).assert_problem(404, "no value");
    // the versions in this context are already superseded, so the newer value remains
    gateway.request("DELETE", &path, &context, b"").assert_status(200);
    assert_eq!(gateway.get(&path).assert_status(200).body, b"both");
}

/// Also checks that each kind accepts its operations and that a session reads its own writes.
#[test]
fn retried_operations_are_applied_once() {
    let testnet = ProcessTestnet::shared(3);
    for kind in ["counter", "set", "flag", "max"] {
        testnet.create_bucket(kind, kind);
    }
    testnet.create_bucket("documents", "map");
    let gateway = HttpTestClient::for_testnet(testnet);
    let read =
        |kind: &str| gateway.get(&format!("/v1/buckets/{kind}/keys/a")).assert_status(200).json();
    let post = |kind: &str, headers: Headers<'_>, operation: Value| {
        let path = format!("/v1/buckets/{kind}/keys/a");
        gateway.request("POST", &path, headers, operation.to_string().as_bytes())
    };

    let idempotency_key = [("Idempotency-Key", "\"9c5b94b1-35ad-49bb-b118-8e8fc24abf80\"")];
    for _ in 0..3 {
        post("counter", &idempotency_key, json!({"increment": 5})).assert_status(200);
    }
    let total = json!({"increment": {"session": "1f", "sequence": 1, "total": 12}});
    for _ in 0..3 {
        post("counter", &[], total.clone()).assert_status(200);
    }
    assert_eq!(read("counter")["value"], 17);

    let prefer = [("Prefer", "wait=1, return=representation")];
    let returned = post("set", &prefer, json!({"add": ["sea"]})).assert_status(200);
    assert_eq!(returned.header("preference-applied"), "return=representation");
    assert_eq!(returned.json()["after"]["added"], 1);
    assert_eq!(returned.json()["after"]["elements"][0]["text"], "sea");
    let incr_output =
        testnet.ok(&["counter", "incr", "b", "4", "--bucket", "counter", "-o", "table"]);
    assert!(incr_output.ends_with(": now 4\n"), "{incr_output}");

    post("set", &[], json!({"add": ["sea", "sun"]})).assert_status(200);
    post("set", &[], json!({"remove": ["sea"]})).assert_status(200);
    assert!(read("set").to_string().contains("sun") && !read("set").to_string().contains("sea"));
    post("flag", &[], json!({"enable": true})).assert_status(200);
    post("max", &[], json!({"raise": 9})).assert_status(200);
    let visits = json!({"update": [{"field": "visits", "kind": "counter", "increment": 1}]});
    post("documents", &[], visits).assert_status(200);
    assert!(read("documents").to_string().contains("visits"));

    post("counter", &[], json!({"add": ["sea"]})).assert_problem(409, "wrong kind");
    post("counter", &[], json!({"incr": 1})).assert_problem(400, "bad request");
    post("counter", &[("Idempotency-Key", &"a".repeat(256))], json!({"increment": 1}))
        .assert_problem(400, "bad request");

    let path = format!("{KEYS}session?r=1&w=1");
    let mut session = "new".to_owned();
    for value in ["1", "2", "3"] {
        let written = gateway
            .request("PUT", &path, &[("Atoll-Session", &session)], value.as_bytes())
            .assert_status(200);
        written.header("atoll-session").clone_into(&mut session);
        let read =
            gateway.request("GET", &path, &[("Atoll-Session", &session)], b"").assert_status(200);
        assert_eq!(read.body, value.as_bytes());
        read.header("atoll-session").clone_into(&mut session);
    }
    gateway
        .request("GET", &path, &[("Atoll-Session", "x")], b"")
        .assert_problem(400, "bad request");
}

#[test]
fn strong_keys_support_conditions_transactions_and_watches() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("rooms", "strong");
    let gateway = HttpTestClient::for_testnet(testnet);
    let path = "/v1/buckets/rooms/keys/12A";
    let absent = [("If-None-Match", "*")];
    let first = gateway.request("PUT", path, &absent, b"ann").assert_status(200);
    let tag = first.header("etag").to_owned();
    let late =
        gateway.request("PUT", path, &absent, b"bob").assert_problem(412, "condition not met");
    assert_eq!(late.header("etag"), tag, "the error carries the current ETag");
    assert_eq!(gateway.get(path).assert_status(200).header("etag"), tag);
    gateway.request("PUT", path, &[("If-Match", &tag)], b"eve").assert_status(200);
    gateway
        .request("DELETE", path, &[("If-Match", &tag)], b"")
        .assert_problem(412, "condition not met");
    assert_eq!(gateway.get(path).assert_status(200).body, b"eve");
    for condition in [absent[0], ("If-Match", &tag), ("If-Unmodified-Since", "now")] {
        let elsewhere = gateway.request("PUT", &format!("{KEYS}a"), &[condition], b"x");
        elsewhere.assert_problem(409, "no compare-and-set");
    }

    let mut events = gateway.events("/v1/buckets/rooms/watch/ann");
    assert_eq!(
        events()["deleted"],
        true,
        "the first event is the current state, which has no value"
    );
    let transact = |changes: Value| {
        let changes = json!({"changes": changes}).to_string();
        gateway.request("POST", "/v1/buckets/rooms/tx", &[], changes.as_bytes())
    };
    let both = json!([{"key": "ann", "increment": 30}, {"key": "ben", "increment": 70}]);
    transact(both).assert_status(200);
    let event = events();
    assert!(event["schema"] == "atoll.watch/v1" && event["text"] == "30", "{event}");
    let too_much = json!([{"key": "ann", "increment": -40, "if-at-least": 40}, {"key": "ben", "increment": 40}]);
    transact(too_much).assert_problem(412, "condition not met");
    assert_eq!(gateway.get("/v1/buckets/rooms/keys/ben").assert_status(200).body, b"70");
    transact(json!([{"key": "ann"}])).assert_problem(400, "bad request");
    gateway.get("/v1/buckets/default/watch/a").assert_problem(409, "wrong kind");
}

/// Regression test: the token was checked only at each heartbeat, so values were sent for 15 s
/// after its revocation.
#[test]
fn transaction_and_snapshot_across_buckets_need_a_right_on_each() {
    let testnet = ProcessTestnet::shared(3);
    testnet.create_bucket("http-orders", "strong");
    testnet.create_bucket("http-stock", "strong");
    let gateway = HttpTestClient::for_testnet(testnet);
    let post = |client: &HttpTestClient, resource: &str, body: &Value| {
        let path = format!("/v1/buckets/http-orders/{resource}");
        client.request("POST", &path, &[], body.to_string().as_bytes())
    };
    gateway.put("/v1/buckets/http-stock/keys/pen", b"1").assert_status(200);
    let take = json!({"bucket": "http-stock", "key": "pen", "increment": -1, "if-at-least": 1});
    let order = json!({"changes": [{"key": "count", "increment": 1}, take]});
    let keys = json!({"keys": [{"key": "count"}, {"bucket": "http-stock", "key": "pen"}]});

    let token =
        testnet.ok(&["serve", "token", "create", "orders-only", "--buckets", "http-orders"]);
    let limited = HttpTestClient { address: gateway.address.clone(), token: token.trim().into() };
    until("the gateway knows the new token", || limited.get("/v1/ring").status == 200);
    for (resource, body) in [("tx", &order), ("snapshot", &keys)] {
        let denied = post(&limited, resource, body).assert_problem(403, "not permitted").json();
        assert_eq!(denied["entry"], json!({"index": 1, "bucket": "http-stock", "key": "pen"}));
    }

    let done = post(&gateway, "tx", &order).assert_status(200).json();
    assert!(done["keys"][1]["bucket"] == "http-stock" && done["keys"][1]["sum"] == 0, "{done}");
    let failed = post(&gateway, "tx", &order).assert_problem(412, "condition not met").json();
    let revision = &done["keys"][1]["revision"];
    let entry = json!({"index": 1, "bucket": "http-stock", "key": "pen", "revision": revision});
    assert!(failed["entry"] == entry && failed["effect"] == "not applied", "{failed}");

    let reader = gateway.reader(testnet, "snapshots");
    let read = post(&reader, "snapshot", &keys).assert_status(200).json();
    assert!(read["keys"][0]["text"] == "1" && read["keys"][1]["text"] == "0", "{read}");
    assert_eq!(&read["keys"][1]["revision"], revision);
    post(&reader, "snapshot", &json!({"keys": []})).assert_problem(400, "bad request");
    let unknown = json!({"keys": [{"bucket": "http-none", "key": "a"}]});
    post(&reader, "snapshot", &unknown).assert_problem(404, "unknown bucket");
}

#[test]
fn revoked_token_receives_no_further_events() {
    let testnet = ProcessTestnet::up(1, 17_110);
    testnet.create_bucket("rooms", "strong");
    let gateway = HttpTestClient::for_testnet(&testnet);
    let reader = gateway.reader(&testnet, "reader");
    let mut stream = reader.send("GET", "/v1/buckets/rooms/watch/a", &[], b"");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("a response");
    assert_eq!(&status, b"HTTP/1.1 200");
    testnet.ok(&["serve", "token", "revoke", "reader"]);
    until("the token is rejected", || reader.get("/v1/ring").status == 401);
    gateway.put("/v1/buckets/rooms/keys/a", b"secret").assert_status(200);
    let received = std::io::read_to_string(stream).expect("the stream ends");
    assert!(!received.contains("secret"), "{received}");
}

/// Regression test: these requests returned 200 and an endless stream of errors.
#[test]
fn watch_rejects_empty_and_oversized_keys() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("rooms", "strong");
    let gateway = HttpTestClient::for_testnet(testnet);
    for key in [String::new(), "a".repeat(5000)] {
        gateway
            .request("HEAD", &format!("/v1/buckets/rooms/watch/{key}"), &[], b"")
            .assert_status(400);
    }
}

/// Regression test: responses without an `ETag` allowed caching with revalidation, which is
/// impossible without one.
#[test]
fn only_responses_with_an_etag_are_cacheable() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = HttpTestClient::for_testnet(testnet);
    gateway.put(&format!("{KEYS}cached"), b"x").assert_status(200);
    assert_eq!(gateway.get(&format!("{KEYS}cached")).header("cache-control"), "no-cache");
    assert_eq!(gateway.get("/v1/status").header("cache-control"), "no-store");
}

/// Regression test: after a restart, keys with more than 64 changes rejected every new idempotency
/// key, because they could not tell it from one that they had forgotten.
#[test]
fn idempotency_keys_apply_once_however_long_the_history_is() {
    let testnet = ProcessTestnet::up(1, 17_140);
    testnet.ok(&["bucket", "create", "bank", "--kind", "strong", "--value-bytes-max", "16"]);
    let gateway = HttpTestClient::for_testnet(&testnet);
    let post = |path: &str, idempotency_key: &str, body: Value| {
        let path = format!("/v1/buckets/bank/{path}?timeout=30s");
        let headers = [("Idempotency-Key", idempotency_key)];
        gateway.request("POST", &path, &headers, body.to_string().as_bytes())
    };
    let transfer = |idempotency_key: &str, min: i64| {
        let debit = json!({"key": "ben", "increment": -1, "if-at-least": min});
        post("tx", idempotency_key, json!({"changes": [debit, {"key": "ann", "increment": 1}]}))
    };
    let add = |idempotency_key: &str, by: i64| {
        post("keys/ben", idempotency_key, json!({"increment": by}))
    };
    let read = |key: &str| gateway.get(&format!("/v1/buckets/bank/keys/{key}"));
    let refused = transfer("refused", 1).assert_status(412).json();
    let added = add("deposit", 1000).assert_status(200).json();
    let paid = transfer("payment", 1).assert_status(200).json();
    assert_eq!([&paid["keys"][0]["sum"], &paid["keys"][1]["sum"]], [999, 1]);
    let debit = json!({"key": "ben", "increment": -1, "if-at-least": 1});
    let reordered = json!({"changes": [{"key": "ann", "increment": 1}, debit]});
    let resent = post("tx", "payment", reordered).assert_status(200).json();
    assert_eq!([&resent["keys"][0]["sum"], &resent["keys"][1]["sum"]], [1, 999]);
    for _ in 0..70 {
        transfer("", 1).assert_status(200);
        add("", 1).assert_status(200);
    }
    testnet.ok(&["testnet", "restart", "n1"]);

    // Each command is a new client that knows no step of the keys.
    for _ in 0..2 {
        let flags = ["--bucket", "bank", "--timeout", "30s", "--operation", "3"];
        testnet.ok(&[&["tx", "-e", "incr ben -1", "-e", "incr ann 1"][..], &flags].concat());
        testnet.ok(&[&["counter", "incr", "ben"][..], &flags].concat());
    }
    until("the gateway reaches the node", || read("ann").status == 200);
    assert_eq!(transfer("payment", 1).json(), paid);
    assert_eq!(transfer("refused", 1).assert_status(412).json()["detail"], refused["detail"]);
    let again = add("deposit", 1000).assert_status(200).json();
    assert_eq!([&again["revision"], &again["sum"]], [&added["revision"], &added["sum"]]);
    transfer("payment", 2).assert_problem(422, "operation id reused");
    add("deposit", 5).assert_problem(422, "operation id reused");

    let results: Vec<Value> = std::thread::scope(|scope| {
        let send = |_| scope.spawn(|| transfer("concurrent", 1).assert_status(200).json());
        let threads: Vec<_> = (0..8).map(send).collect();
        threads.into_iter().map(|thread| thread.join().expect("a response")).collect()
    });
    assert!(results.iter().all(|result| *result == results[0]), "{results:?}");
    assert_eq!([read("ann").body, read("ben").body], [&b"73"[..], b"998"]);

    assert_eq!(
        testnet.ok(&["keys", "--all", "--bucket", "bank", "-o", "plain"]).lines().count(),
        2
    );
    gateway.put("/v1/buckets/bank/keys/%FF%FFatoll%2Foperations%2F1", b"x").assert_status(400);
}

/// Regression test: reads could not carry a fencing token over HTTP, and token 0 bypassed fencing
/// in both the gateway and the CLI.
#[test]
fn older_and_zero_fencing_tokens_are_rejected() {
    let testnet = ProcessTestnet::shared(1);
    testnet.create_bucket("wiki", "strong");
    let gateway = HttpTestClient::for_testnet(testnet);
    let path_with_token = |token: u64| format!("/v1/buckets/wiki/keys/page?token={token}");
    gateway.get(&path_with_token(5)).assert_problem(404, "no value");
    gateway.put(&path_with_token(4), b"x").assert_problem(409, "token too old");
    gateway.put(&path_with_token(0), b"x").assert_problem(400, "bad request");
    assert_eq!(
        testnet.run(&["put", "page", "x", "--bucket", "wiki", "--fencing-token", "0"]).code,
        2
    );
    gateway
        .reader(testnet, "fence-reader")
        .get(&path_with_token(9))
        .assert_problem(403, "not permitted");
    gateway.put(&path_with_token(5), b"x").assert_status(200);
}

/// An invalid batch and a batch with a read-only token change nothing.
#[test]
fn batch_reports_an_outcome_per_key() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = HttpTestClient::for_testnet(testnet);
    let many = |gateway: &HttpTestClient, batch: Value| {
        gateway.request(
            "POST",
            "/v1/buckets/default/many?timeout=10s",
            &[],
            batch.to_string().as_bytes(),
        )
    };
    let put = |key| json!({"key": key, "put": "old"});
    many(&gateway, json!({"change": [put("a"), put("b"), put("c"), put("d")]})).assert_status(200);
    let change = json!([
        {"key": "a", "put": "new"},
        {"key": "b", "delete": true},
        {"key": "c", "increment": 1},
        {"key": "d", "put": "beside", "context": "none"},
    ]);
    let response = many(&gateway, json!({"change": change, "get": ["a", "b", "c", "d"]}))
        .assert_status(200)
        .json();
    assert_eq!(response["changed"][2]["title"], "wrong kind", "{response}");
    let values =
        [0, 1, 2, 3].map(|index| response["found"][index]["values"].as_array().map(Vec::len));
    assert_eq!(values, [1, 0, 1, 2].map(Some), "{response}");

    many(&gateway, json!({"change": [put("a"), put("a")]})).assert_problem(400, "bad request");
    many(&gateway, json!({"change": [put("a")], "get": vec!["a"; 256]}))
        .assert_problem(400, "bad request");
    let reader = gateway.reader(testnet, "batch-reader");
    many(&reader, json!({"change": [put("a")]})).assert_problem(403, "not permitted");
    let read = many(&reader, json!({"get": vec!["a"; 256]})).assert_status(200).json();
    assert_eq!(read["found"][255]["values"][0]["text"], "new");
}

#[test]
fn key_listing_is_paged_or_streamed_with_a_done_marker() {
    let testnet = ProcessTestnet::shared(1);
    let gateway = HttpTestClient::for_testnet(testnet);
    for number in 0..25 {
        gateway.put(&format!("{KEYS}item-{number}"), b"v").assert_status(200);
    }
    gateway.put(&format!("{KEYS}other"), b"v").assert_status(200);
    let list = "/v1/buckets/default/keys?prefix=item-";
    let mut names = Vec::new();
    let mut next = String::new();
    loop {
        let page = gateway.get(&format!("{list}&limit=10{next}")).assert_status(200).json();
        names.extend(page["keys"].as_array().expect("keys").iter().map(|key| key["name"].clone()));
        let Some(page) = page["next"].as_str() else { break };
        next = format!("&page={page}");
    }
    assert_eq!(names.len(), 25);

    let lines =
        gateway.request("GET", list, &[("Accept", "application/x-ndjson")], b"").assert_status(200);
    let lines = String::from_utf8(lines.body).expect("text");
    assert_eq!(lines.lines().count(), 26);
    assert_eq!(lines.lines().last(), Some(r#"{"done":true}"#));

    for (path, schema) in [
        ("/v1/buckets", "atoll.buckets/v1"),
        ("/v1/explain/default/item-1", "atoll.explain/v1"),
        ("/v1/status", "atoll.status/v1"),
        ("/v1/ring", "atoll.ring/v1"),
    ] {
        assert_eq!(gateway.get(path).assert_status(200).json()["schema"], schema, "{path}");
    }
}

#[test]
fn invalid_requests_return_problem_documents() {
    let testnet = ProcessTestnet::up(1, 17_050);
    let gateway = HttpTestClient::for_testnet(&testnet);
    let path = format!("{KEYS}a");
    let unknown = gateway.get(&format!("{path}?stric")).assert_problem(400, "bad request");
    assert!(unknown.json()["detail"].as_str().is_some_and(|reason| reason.contains("strict")));
    let patched = gateway.request("PATCH", &path, &[], b"").assert_problem(405, "no such method");
    assert_eq!(patched.header("allow"), "GET,HEAD,PUT,POST,DELETE");
    gateway.get("/v2/keys").assert_problem(404, "no such resource");
    let missing = gateway.get("/v1/buckets/none/keys/a").assert_problem(404, "unknown bucket");
    assert_eq!(missing.json()["code"], 8);
    let undecodable = gateway.get("/v1/buckets/default/keys?page=A").assert_status(400);
    assert_eq!(undecodable.json()["code"], 24);
    gateway.put(&path, &vec![0; 3 << 20]).assert_problem(413, "value too large");
    gateway
        .request("PUT", &path, &[("Content-Encoding", "gzip")], b"x")
        .assert_problem(415, "unsupported encoding");

    // a third-party page in a local browser
    gateway
        .request("GET", &path, &[("Host", "evil.example")], b"")
        .assert_problem(403, "foreign host");
    gateway.get("http://evil.example/openapi.json").assert_problem(403, "foreign host");
    let origin = [("Origin", "http://evil.example")];
    gateway.request("GET", &path, &origin, b"").assert_problem(403, "foreign origin");

    let anonymous = gateway
        .request("GET", &path, &[("Authorization", "")], b"")
        .assert_problem(401, "no token");
    assert!(anonymous.header("www-authenticate").starts_with("Bearer"));
    let create = |arguments: &[&str]| {
        let token = testnet.ok(&[&["serve", "token", "create"], arguments].concat());
        HttpTestClient { address: gateway.address.clone(), token: token.trim().to_owned() }
    };
    let reader = create(&["reader", "--allow", "read"]);
    reader.get(&path).assert_problem(404, "no value");
    reader.put(&path, b"x").assert_problem(403, "not permitted");
    let shop = create(&["shop", "--buckets", "carts,shop-*"]);
    shop.get(&path).assert_problem(403, "not permitted");
    testnet.ok(&["serve", "token", "revoke", "reader"]);
    until("the token is rejected", || reader.get(&path).status == 401);

    for path in ["/livez", "/readyz"] {
        let headers = [("Authorization", ""), ("Host", "10.0.0.1:7480")];
        gateway.request("GET", path, &headers, b"").assert_status(200);
    }
    let metrics = String::from_utf8(gateway.get("/metrics").assert_status(200).body).expect("text");
    assert!(metrics.contains("atoll_up{node=\"n1\"} 1"), "{metrics}");
}

#[test]
fn openapi_document_matches_the_routes_and_parameters() {
    let testnet = ProcessTestnet::shared(1);
    let token = testnet.ok(&["serve", "token", "create", "openapi", "--allow", "manage"]);
    let token = token.trim().to_owned();
    let gateway = HttpTestClient { token, ..HttpTestClient::for_testnet(testnet) };
    let description = gateway.get("/openapi.json").assert_status(200).json();
    let paths = description["paths"].as_object().expect("paths");
    assert!(paths.len() > 10, "{paths:?}");
    for (template, methods) in paths {
        let path = template.replace("{bucket}", "default").replace("{key}", "a");
        let methods = methods.as_object().expect("methods");
        for method in ["GET", "PUT", "POST", "DELETE", "PATCH"] {
            let response = gateway.request(method, &format!("{path}?unknown"), &[], b"");
            let Some(described) = methods.get(&method.to_lowercase()) else {
                let allowed =
                    response.assert_problem(405, "no such method").header("allow").to_lowercase();
                assert!(methods.keys().all(|method| allowed.contains(method)), "{path}: {allowed}");
                continue;
            };
            let refused = response.assert_problem(400, "bad request").json();
            let detail = refused["detail"].as_str().expect("text");
            let accepted = detail
                .split_once("accepted parameters: ")
                .expect("the error lists the parameters")
                .1;
            let accepted = accepted.split(", ").filter(|name| !["none", "key64"].contains(name));
            let all = described["parameters"].as_array().expect("parameters").iter();
            let in_query =
                all.filter(|parameter| parameter["in"] == "query" && parameter["name"] != "key64");
            let names = in_query.map(|parameter| parameter["name"].as_str().expect("a name"));
            assert_eq!(names.collect::<Vec<_>>(), accepted.collect::<Vec<_>>(), "{method} {path}");
        }
    }
}

/// A renewed certificate is served without a restart, and its names are accepted as hosts.
#[test]
fn non_loopback_address_requires_tls_and_certificates_are_reloaded() {
    let testnet = ProcessTestnet::up(1, 17_080);
    let refused = testnet.run(&["serve", "--http", "0.0.0.0:0"]);
    assert!(refused.code == 2 && refused.stderr.contains("--cert FILE --key FILE"), "{refused:?}");

    let [cert, key] = ["cert", "key"].map(|name| testnet.dir().join(name));
    let write = |name: &str| {
        let created = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        std::fs::write(&cert, created.cert.pem()).expect("writable");
        std::fs::write(&key, created.signing_key.serialize_pem()).expect("writable");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600))
            .expect("the file is accessible");
    };
    write("shop.example");
    let [cert, key] = [&cert, &key].map(|path| path.to_str().expect("text"));
    let serve = ["serve", "--http", "127.0.0.1:0", "--cert", cert, "--key", key, "-o", "plain"];
    let mut serve =
        testnet.command(&serve).stdout(Stdio::piped()).spawn().expect("the command runs");
    let mut url = String::new();
    let output = BufReader::new(serve.stdout.take().expect("piped")).read_line(&mut url);
    output.expect("the URL");
    let address = url.trim().strip_prefix("https://").expect("TLS").to_owned();
    let port = address.rsplit(':').next().expect("a port");
    let curl = |host: &str, path: &str| {
        let (to, url) = (format!("::{address}"), format!("https://{host}:{port}{path}"));
        let curl = ["-s", "--cacert", cert, "--connect-to", &to, &url];
        let output = Command::new("curl").args(curl).output().expect("curl");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    assert_eq!(curl("shop.example", "/livez"), "ok\n");
    assert!(curl("shop.example", "/v1/ring").contains("no token"));
    assert_eq!(
        curl("other.example", "/livez"),
        "",
        "the certificate must not be valid for this host"
    );
    let plain = HttpTestClient { address: address.clone(), token: String::new() };
    let mut socket = plain.send("GET", "/livez", &[], b"");
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{response:?}");

    write("other.example");
    until("the new certificate is served", || curl("other.example", "/livez") == "ok\n");
    serve.kill().expect("the process is running");
    serve.wait().expect("the command can be awaited");
}

/// The commands in the banner work, and the curl file is private. Each testnet has its own
/// gateway, which stops with it. A gateway whose port is taken does not prevent the nodes from
/// starting.
#[test]
fn testnet_runs_its_own_http_gateway() {
    let testnet = ProcessTestnet::up(1, 17_200);
    testnet.ok(&["put", "a", "apples"]);
    let env = testnet.ok(&["testnet", "env"]);
    let script = format!("{env}\ncurl -sK \"$ATOLL_CURL\" $ATOLL_HTTP{KEYS}a");
    let curl = Command::new("sh").args(["-c", &script]).output().expect("a shell");
    assert_eq!(String::from_utf8_lossy(&curl.stdout), "apples", "{curl:?}");
    let file = testnet.dir().join("http/curl");
    let mode = std::fs::metadata(file).expect("the file exists").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let other = ProcessTestnet::up(1, 17_200);
    let (first_gateway, second_gateway) =
        (HttpTestClient::for_testnet(&testnet), HttpTestClient::for_testnet(&other));
    assert_ne!(first_gateway.address, second_gateway.address);
    second_gateway.get(&format!("{KEYS}a")).assert_problem(404, "no value");
    other.ok(&["testnet", "down"]);
    assert!(
        TcpStream::connect(&second_gateway.address).is_err(),
        "the gateway must stop with its testnet"
    );
    first_gateway.get(&format!("{KEYS}a")).assert_status(200);

    let taken = std::net::TcpListener::bind(&second_gateway.address).expect("the port is free");
    let up = other.run(&["testnet", "up"]);
    assert!(up.code == 0 && up.stderr.contains("is in use by another program"), "{up:?}");
    drop(taken);
    other.ok(&["testnet", "up"]);
    second_gateway.get(&format!("{KEYS}a")).assert_problem(404, "no value");
}

/// The session cookie is accepted only from the gateway's own origin.
#[test]
fn console_link_is_exchanged_once_for_a_session_cookie() {
    let testnet = ProcessTestnet::up(3, 17_090);
    let gateway = HttpTestClient::for_testnet(&testnet);
    let anonymous = [("Authorization", "")];
    let page = gateway.request("GET", "/ui/", &anonymous, b"").assert_status(200);
    assert!(page.header("content-security-policy").starts_with("default-src 'self'"), "{page:?}");
    gateway.request("GET", "/ui/events", &anonymous, b"").assert_problem(401, "no token");

    let link = testnet.ok(&["console", "--print"]);
    let link = link.trim().strip_prefix(&format!("http://{}", gateway.address)).expect("its URL");
    let entered = gateway.request("GET", link, &anonymous, b"").assert_status(303);
    let cookie = entered.header("set-cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    assert_eq!(
        gateway.request("GET", link, &anonymous, b"").assert_status(303).header("set-cookie"),
        ""
    );
    let cookie = cookie.split(';').next().expect("a cookie");

    let with_cookie = [("Authorization", ""), ("Cookie", cookie)];
    gateway.request("PUT", &format!("{KEYS}a"), &with_cookie, b"1").assert_status(200);
    let foreign = [("Authorization", ""), ("Cookie", cookie), ("Origin", "http://localhost:3000")];
    gateway
        .request("PUT", &format!("{KEYS}a"), &foreign, b"2")
        .assert_problem(403, "foreign origin");
    let event = gateway.events("/ui/events")();
    assert_eq!(event["status"]["nodes"].as_array().map(Vec::len), Some(3), "{event}");
    assert!(event["cut"].is_null(), "fault injection is disabled: {event}");
    gateway
        .request("PUT", "/ui/cut/n1", &with_cookie, b"")
        .assert_problem(403, "faults not allowed");

    // Read and write quorums overlap, so no probe may be stale.
    let measured = gateway
        .request("POST", "/ui/freshness?r=2&w=2&strict=true", &with_cookie, b"")
        .assert_status(200)
        .json();
    let points = measured["points"].as_array().expect("a list");
    assert_eq!(points.len(), 12, "{measured}");
    assert!(points.iter().all(|point| point["fresh"] == point["reads"]), "{measured}");
    assert!(measured["title"].as_str().is_some_and(|title| title.ends_with("reads were fresh")));
    assert!(measured["figure"].as_str().is_some_and(|it| it.contains("<svg")), "{measured}");
    let traffic =
        gateway.request("GET", "/ui/freshness", &with_cookie, b"").assert_status(200).json();
    assert!(traffic["buckets"].is_array(), "{traffic}");
    gateway.request("POST", "/ui/freshness?r=9", &with_cookie, b"").assert_status(400);
}

/// The gateway is located in eu, so each of these faults cuts it off from a node that it controls.
#[test]
fn console_isolates_and_reconnects_across_the_simulated_wan() {
    let testnet = ProcessTestnet::up_with_datacenters("eu=1,us=1", "400ms", 23_900);
    let gateway = HttpTestClient::for_testnet(&testnet);
    for name in ["us", "eu", "n2"] {
        gateway.request("PUT", &format!("/ui/cut/{name}"), &[], b"").assert_status(200);
        let mut next_event = gateway.events("/ui/events");
        until("the console shows the fault", || next_event()["cut"][name].is_number());
        assert_eq!(list_faults(&testnet).len(), 2);
        gateway.request("DELETE", "/ui/cut", &[], b"").assert_status(200);
        assert_eq!(list_faults(&testnet), [""; 0]);
        until("the console shows no fault", || next_event()["cut"] == json!({}));
    }
}

impl HttpTestClient {
    pub fn for_testnet(testnet: &ProcessTestnet) -> HttpTestClient {
        let env: Value = serde_json::from_str(&testnet.ok(&["testnet", "env", "-o", "json"]))
            .expect("a document");
        let curl = std::fs::read_to_string(env["curl"].as_str().expect("a file"))
            .expect("the file exists");
        let token = curl.split_once("Bearer ").expect("a token").1.trim_end_matches(['"', '\n']);
        let address = env["http"].as_str().and_then(|url| url.strip_prefix("http://"));
        let gateway =
            HttpTestClient { address: address.expect("a URL").to_owned(), token: token.to_owned() };
        // The gateway caches buckets for a minute, and it started before the default bucket's
        // timeout was set.
        until("the gateway has read the buckets again", || {
            gateway.get("/v1/buckets").status == 200
        });
        gateway
    }

    fn get(&self, path: &str) -> HttpResponse {
        self.request("GET", path, &[], b"")
    }

    /// Returns the status code of a GET request.
    pub fn status_code(&self, path: &str) -> u16 {
        self.get(path).status
    }

    /// Returns the guarantee of a successful GET request.
    pub fn guarantee(&self, path: &str) -> String {
        self.get(path).assert_status(200).header("atoll-guarantee").into()
    }

    /// Returns the value of a metric without labels.
    pub fn metric(&self, name: &str) -> Option<u64> {
        let text = String::from_utf8(self.get("/metrics").assert_status(200).body).expect("text");
        let prefix = format!("{name} ");
        text.lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }

    /// Returns a client with a new read-only token.
    fn reader(&self, testnet: &ProcessTestnet, name: &str) -> HttpTestClient {
        let token = testnet.ok(&["serve", "token", "create", name, "--allow", "read"]);
        let reader =
            HttpTestClient { address: self.address.clone(), token: token.trim().to_owned() };
        until("the gateway knows the new token", || reader.get("/v1/ring").status == 200);
        reader
    }

    fn put(&self, path: &str, value: &[u8]) -> HttpResponse {
        self.request("PUT", path, &[], value)
    }

    /// Sends one request on a new connection. `headers` override the default headers, and an empty
    /// value omits the header.
    fn request(&self, method: &str, path: &str, headers: Headers<'_>, body: &[u8]) -> HttpResponse {
        let mut socket = self.send(method, path, headers, body);
        let mut bytes = Vec::new();
        socket.read_to_end(&mut bytes).expect("a response");
        let end = bytes.windows(4).position(|window| window == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8(bytes[..end].to_vec()).expect("text");
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).expect("a status");
        let headers = lines.filter_map(|line| line.split_once(": "));
        let mut response = HttpResponse {
            status: status.parse().expect("a number"),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: bytes[end + 4..].to_vec(),
        };
        if response.header("transfer-encoding") == "chunked" {
            response.body = decode_chunked(&response.body);
        }
        assert_eq!(response.header("x-content-type-options"), "nosniff", "{method} {path}");
        response
    }

    fn send(&self, method: &str, path: &str, headers: Headers<'_>, body: &[u8]) -> TcpStream {
        let (token, length) = (format!("Bearer {}", self.token), body.len().to_string());
        let defaults = [
            ("Host", self.address.as_str()),
            ("Authorization", &token),
            ("Content-Length", &length),
            ("Connection", "close"),
        ];
        let is_overridden = |name: &str| headers.iter().any(|(named, _)| *named == name);
        let defaults = defaults.iter().filter(|(name, _)| !is_overridden(name));
        let mut head = format!("{method} {path} HTTP/1.1\r\n");
        for (name, value) in defaults.chain(headers).filter(|(_, value)| !value.is_empty()) {
            head += &format!("{name}: {value}\r\n");
        }
        let mut socket = TcpStream::connect(&self.address).expect("the gateway listens");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
        socket.write_all(format!("{head}\r\n").as_bytes()).expect("the peer reads its input");
        socket.write_all(body).expect("the peer reads its input");
        socket
    }

    /// Opens an event stream and returns a function that reads the next event.
    fn events(&self, path: &str) -> impl FnMut() -> Value {
        let mut lines = BufReader::new(self.send("GET", path, &[], b"")).lines();
        move || loop {
            let line = lines.next().expect("the stream is open").expect("text");
            if let Some(data) = line.strip_prefix("data: ") {
                return serde_json::from_str(data).expect("a document");
            }
        }
    }
}

impl HttpResponse {
    fn header(&self, name: &str) -> &str {
        let entry = self.headers.iter().find(|(other, _)| other == name);
        entry.map_or("", |(_, value)| value)
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    fn assert_status(self, status: u16) -> HttpResponse {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.status, status, "{:?}\n{text}", self.headers);
        self
    }

    /// Asserts that the response is an RFC 9457 problem with this status and title.
    #[track_caller]
    fn assert_problem(self, status: u16, title: &str) -> HttpResponse {
        let response = self.assert_status(status);
        let document = response.json();
        assert_eq!(response.header("content-type"), "application/problem+json");
        assert_eq!((&document["title"], &document["status"]), (&json!(title), &json!(status)));
        assert!(document["type"].is_string() && document["detail"].is_string(), "{document}");
        response
    }
}

/// Decodes a body with chunked transfer encoding.
fn decode_chunked(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    loop {
        let end = rest.windows(2).position(|window| window == b"\r\n").expect("a length");
        let length = std::str::from_utf8(&rest[..end]).expect("text");
        let length = usize::from_str_radix(length, 16).expect("a number");
        if length == 0 {
            return body;
        }
        body.extend(&rest[end + 2..end + 2 + length]);
        rest = &rest[end + 2 + length + 2..];
    }
}
