//! Tests of the HTTP gateway.

use std::io::Read as _;

use atoll_client::{
    Kind, Options,
    bucket::{BucketSpec, Properties},
};
use atoll_client_tests::{Headers, HttpTestClient, KEYS, VirtualCluster, bucket_spec, token_spec};
use atoll_wire::Right;
use serde_json::{Value, json};

mod calls;
mod rows;

/// The first write of a key gets the same dot in a re-created bucket.
#[test]
fn etag_is_not_reused_after_a_recreation_or_a_change_of_the_ttl() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
    let path = "/v1/buckets/pages/keys/index";
    let mut tags = std::collections::BTreeSet::new();
    for (kind, method, body) in [
        ("register", "PUT", "v"),
        ("lww", "PUT", "v"),
        ("strong", "PUT", "v"),
        ("counter", "POST", r#"{"increment": 0}"#),
        ("set", "POST", r#"{"add": ["v"]}"#),
    ] {
        for _ in 0..2 {
            cluster.create_bucket("pages", kind);
            for ttl in ["forever", "1h"] {
                gateway
                    .request(method, &format!("{path}?ttl={ttl}"), &[], body.as_bytes())
                    .assert_status(200);
                let tag = gateway.get(path).assert_status(200).header("etag").to_owned();
                gateway.request("GET", path, &[("If-None-Match", &tag)], b"").assert_status(304);
                assert!(tags.insert(tag), "{kind} with the TTL {ttl}: {tags:?}");
            }
            cluster.drop_bucket("pages");
        }
    }
}

/// Regression test: `keep-ttl` gave the bucket's TTL to a value that never expired.
#[test]
fn keep_ttl_applies_the_ttl_of_the_bucket_only_to_a_new_value() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
    for (kind, operation) in [
        ("counter", r#"{"increment": 0}"#),
        ("max", r#"{"raise": 1}"#),
        ("flag", r#"{"enable": true}"#),
        ("set", r#"{"add": ["v"]}"#),
        ("map", r#"{"update": [{"field": "f", "kind": "lww", "put": "v"}]}"#),
    ] {
        cluster.create_bucket(kind, kind);
        let expiry_after = |key: &str, query: &str| {
            let path = format!("/v1/buckets/{kind}/keys/{key}");
            gateway
                .request("POST", &format!("{path}?{query}"), &[], operation.as_bytes())
                .assert_status(200);
            gateway.get(&path).assert_status(200).json()["expires"].clone()
        };
        expiry_after("older", "");
        cluster.set_default_ttl(kind, std::time::Duration::from_secs(3600));
        expiry_after("forever", "ttl=forever");
        for key in ["older", "forever"] {
            assert!(expiry_after(key, "keep-ttl").is_null(), "{kind}, {key}");
        }
        assert!(expiry_after("new", "keep-ttl").is_string(), "{kind}");
    }
}

/// Regression test: the gateway rejected requests because of the cached definition.
#[test]
fn request_follows_the_name_to_a_bucket_of_another_kind() {
    let cluster = VirtualCluster::start(1);
    cluster.create_bucket("reborn", "lww");
    let gateway = cluster.http();
    let json = [("Content-Type", "application/json")];
    for (kind, path, body) in [
        ("strong", "locks/l", ""),
        ("set", "keys/k", r#"{"add": ["a"]}"#),
        ("counter", "keys/k", r#"{"increment": 1}"#),
        ("strong", "tx", r#"{"changes": [{"key": "a", "put": "b"}]}"#),
    ] {
        cluster.drop_bucket("reborn");
        cluster.create_bucket("reborn", kind);
        let path = format!("/v1/buckets/reborn/{path}");
        gateway.request("POST", &path, &json, body.as_bytes()).assert_status(200);
    }
}

/// A second put replaces the first even without a context.
#[test]
fn arbitrary_keys_and_values_round_trip() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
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
    let read = cluster.with_client(async |client| client.get("..", &Options::default()).await);
    assert_eq!(read.expect("the nodes are up").values[0].bytes, every_byte);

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
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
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
    let cluster = VirtualCluster::start(3);
    for kind in ["counter", "set", "flag", "max"] {
        cluster.create_bucket(kind, kind);
    }
    cluster.create_bucket("documents", "map");
    let gateway = cluster.http();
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
    let cluster = VirtualCluster::start(3);
    cluster.create_bucket("rooms", "strong");
    let gateway = cluster.http();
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

#[test]
fn transaction_and_snapshot_across_buckets_need_a_right_on_each() {
    let cluster = VirtualCluster::start(3);
    cluster.create_bucket("http-orders", "strong");
    cluster.create_bucket("http-stock", "strong");
    let gateway = cluster.http();
    let post = |client: &HttpTestClient, resource: &str, body: &Value| {
        let path = format!("/v1/buckets/http-orders/{resource}");
        client.request("POST", &path, &[], body.to_string().as_bytes())
    };
    gateway.put("/v1/buckets/http-stock/keys/pen", b"1").assert_status(200);
    let take = json!({"bucket": "http-stock", "key": "pen", "increment": -1, "if-at-least": 1});
    let order = json!({"changes": [{"key": "count", "increment": 1}, take]});
    let keys = json!({"keys": [{"key": "count"}, {"bucket": "http-stock", "key": "pen"}]});

    let token = cluster.create_token(token_spec("orders-only", Right::Write, "http-orders"));
    let limited = gateway.with_token(&token);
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

    let reader = gateway.with_token(&cluster.token("snapshots", Right::Read));
    let read = post(&reader, "snapshot", &keys).assert_status(200).json();
    assert!(read["keys"][0]["text"] == "1" && read["keys"][1]["text"] == "0", "{read}");
    assert_eq!(&read["keys"][1]["revision"], revision);
    post(&reader, "snapshot", &json!({"keys": []})).assert_problem(400, "bad request");
    let unknown = json!({"keys": [{"bucket": "http-none", "key": "a"}]});
    post(&reader, "snapshot", &unknown).assert_problem(404, "unknown bucket");
}

/// Regression test: the token was checked only at each heartbeat, so values were sent for 15 s
/// after its revocation.
#[test]
fn revoked_token_receives_no_further_events() {
    let cluster = VirtualCluster::start(1);
    cluster.create_bucket("rooms", "strong");
    let gateway = cluster.http();
    let reader = gateway.with_token(&cluster.token("reader", Right::Read));
    let mut stream = reader.send("GET", "/v1/buckets/rooms/watch/a", &[], b"");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("a response");
    assert_eq!(&status, b"HTTP/1.1 200");
    cluster.revoke_token("reader");
    cluster.until("the token is rejected", || reader.get("/v1/ring").status == 401);
    gateway.put("/v1/buckets/rooms/keys/a", b"secret").assert_status(200);
    let received = std::io::read_to_string(stream).expect("the stream ends");
    assert!(!received.contains("secret"), "{received}");
}

/// Regression test: these requests returned 200 and an endless stream of errors.
#[test]
fn watch_rejects_empty_and_oversized_keys() {
    let cluster = VirtualCluster::start(1);
    cluster.create_bucket("rooms", "strong");
    let gateway = cluster.http();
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
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
    gateway.put(&format!("{KEYS}cached"), b"x").assert_status(200);
    assert_eq!(gateway.get(&format!("{KEYS}cached")).header("cache-control"), "no-cache");
    assert_eq!(gateway.get("/v1/status").header("cache-control"), "no-store");
}

/// Regression test: reads could not carry a fencing token over HTTP, and token 0 bypassed
/// fencing.
#[test]
fn older_and_zero_fencing_tokens_are_rejected() {
    let cluster = VirtualCluster::start(1);
    cluster.create_bucket("wiki", "strong");
    let gateway = cluster.http();
    let path_with_token = |token: u64| format!("/v1/buckets/wiki/keys/page?token={token}");
    gateway.get(&path_with_token(5)).assert_problem(404, "no value");
    gateway.put(&path_with_token(4), b"x").assert_problem(409, "token too old");
    gateway.put(&path_with_token(0), b"x").assert_problem(400, "bad request");
    gateway
        .with_token(&cluster.token("fence-reader", Right::Read))
        .get(&path_with_token(9))
        .assert_problem(403, "not permitted");
    gateway.put(&path_with_token(5), b"x").assert_status(200);
}

/// An invalid batch and a batch with a read-only token change nothing.
#[test]
fn batch_reports_an_outcome_per_key() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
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
    let reader = gateway.with_token(&cluster.token("batch-reader", Right::Read));
    many(&reader, json!({"change": [put("a")]})).assert_problem(403, "not permitted");
    let read = many(&reader, json!({"get": vec!["a"; 256]})).assert_status(200).json();
    assert_eq!(read["found"][255]["values"][0]["text"], "new");
}

#[test]
fn key_listing_is_paged_or_streamed_with_a_done_marker() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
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
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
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
    let reader = gateway.with_token(&cluster.token("reader", Right::Read));
    reader.get(&path).assert_problem(404, "no value");
    reader.put(&path, b"x").assert_problem(403, "not permitted");
    let shop =
        gateway.with_token(&cluster.create_token(token_spec("shop", Right::Write, "carts,shop-*")));
    shop.get(&path).assert_problem(403, "not permitted");
    cluster.revoke_token("reader");
    cluster.until("the token is rejected", || reader.get(&path).status == 401);

    for path in ["/livez", "/readyz"] {
        let headers = [("Authorization", ""), ("Host", "10.0.0.1:7480")];
        gateway.request("GET", path, &headers, b"").assert_status(200);
    }
    let metrics = String::from_utf8(gateway.get("/metrics").assert_status(200).body).expect("text");
    assert!(metrics.contains("atoll_up{node=\"n1\"} 1"), "{metrics}");
}

#[test]
fn openapi_document_matches_the_routes_and_parameters() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http().with_token(&cluster.token("openapi", Right::Manage));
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

/// Regression test: the first request after a change was checked against the previous definition.
#[test]
fn first_request_after_a_change_of_its_bucket_uses_the_new_definition() {
    let cluster = VirtualCluster::start(3);
    let spec = |kind| bucket_spec("reborn", kind);
    cluster.create(BucketSpec { n: Some(1), ..spec(Kind::Lww) });
    let gateway = cluster.http();
    let recreate = |spec| {
        cluster.drop_bucket("reborn");
        cluster.create(spec);
    };
    let key = "/v1/buckets/reborn/keys/k?timeout=10s";
    gateway.put(key, b"v").assert_status(200);
    let properties = Properties { value_bytes_max: Some(1), ..Properties::default() };
    recreate(BucketSpec { properties, ..spec(Kind::Lww) });
    gateway.put(&format!("{key}&w=3"), b"v").assert_status(200);
    recreate(spec(Kind::Strong));
    gateway.put(key, b"large").assert_status(200);
    recreate(spec(Kind::Register));
    gateway.put(key, b"v").assert_status(200);
    recreate(spec(Kind::Set));
    let batch = br#"{"change": [{"key": "a", "add": ["x"]}, {"key": "b", "add": ["y"]}]}"#;
    let reply = gateway.request("POST", "/v1/buckets/reborn/many?timeout=10s", &[], batch).json();
    let changed = reply["changed"].as_array().expect("one outcome per key");
    assert!(changed.iter().all(|outcome| outcome["receipt"]["needed"] == 2), "{reply}");
}

#[test]
fn posted_put_replaces_the_value_like_a_put() {
    let cluster = VirtualCluster::start(1);
    let (http, path) = (cluster.http(), "/v1/buckets/default/keys/k");
    http.put(path, b"old").assert_status(200);
    http.request("POST", path, &[], br#"{"put": "new"}"#).assert_status(200);
    http.get(path).assert_status(200);
}

#[test]
fn condition_that_a_resource_would_ignore_is_refused() {
    let cluster = VirtualCluster::start(1);
    for (resource, header) in [("tx", "If-Match"), ("logs/k", "If-None-Match")] {
        let path = format!("/v1/buckets/default/{resource}");
        let refused = cluster.http().request("POST", &path, &[(header, "*")], b"[]");
        let detail = refused.assert_status(400).json()["detail"].to_string();
        assert!(detail.contains(&header.to_lowercase()), "{detail}");
    }
}
