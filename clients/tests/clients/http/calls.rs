//! Tests of the binary body of `many`, and of the number of requests that a write takes.

use std::collections::BTreeMap;

use atoll_client::NodeId;
use atoll_client_tests::{HttpResponse, HttpTestClient, KEYS, VirtualCluster};
use atoll_wire::Right;
use bytes::{Buf as _, BufMut as _};
use serde_json::{Value, json};

use crate::count_reads;

const CALLS: (&str, &str) = ("Content-Type", "application/vnd.atoll.calls");

/// The parts of an outcome.
struct Outcome {
    headers: String,
    document: Value,
    values: Vec<u8>,
}

fn encode(calls: &[(&str, &[u8])]) -> Vec<u8> {
    let mut body = Vec::new();
    for (head, value) in calls {
        body.put_u32(head.len() as u32);
        body.put_u32(value.len() as u32);
        body.extend([head.as_bytes(), value].concat());
    }
    body
}

fn post(gateway: &HttpTestClient, bucket: &str, body: &[u8]) -> HttpResponse {
    gateway.request("POST", &format!("/v1/buckets/{bucket}/many"), &[CALLS], body)
}

/// Returns the outcomes with the indexes of their calls, in the order of the response.
fn decode(response: &HttpResponse) -> Vec<(u32, Outcome)> {
    let (mut rest, mut outcomes) = (&response.body[..], Vec::new());
    while !rest.is_empty() {
        let index = rest.get_u32();
        let lengths = [rest.get_u32(), rest.get_u32(), rest.get_u32()];
        let [headers, document, values] =
            lengths.map(|it| rest.copy_to_bytes(it as usize).to_vec());
        let headers = String::from_utf8(headers).expect("text");
        let document = serde_json::from_slice(&document).expect("JSON");
        outcomes.push((index, Outcome { headers, document, values }));
    }
    outcomes
}

/// Returns the outcomes in the order of the calls.
fn call(gateway: &HttpTestClient, bucket: &str, calls: &[(&str, &[u8])]) -> Vec<Outcome> {
    let response = post(gateway, bucket, &encode(calls)).assert_status(200);
    let outcomes = BTreeMap::from_iter(decode(&response));
    assert!(outcomes.keys().copied().eq(0..calls.len() as u32));
    outcomes.into_values().collect()
}

#[test]
fn each_call_has_its_own_options_and_outcome() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
    let blind = "PUT keys/?key64=YQ&w=all\nAtoll-Context: none";
    call(&gateway, "default", &[(blind, b"\xff\0"), (blind, b"two")]);
    let outcomes = call(
        &gateway,
        "default",
        &[
            ("GET keys/?key64=YQ&strict\nAtoll-Session: new", b""),
            ("GET keys/?key64=Yg", b""),
            ("GET keys/?key64=YQ&r=4", b""),
            ("GET keys/?key64=YQ&stric", b""),
            ("GET keys/?", b""),
            ("GET rows/?key64=YQ", b""),
            ("PUT keys/?key64=YQ\nno header", b"v"),
            ("PUT keys/?key64=YQ\nAtoll-Attempt: !", b"v"),
            (&format!("GET keys/?key64=YQ{}", "\na: b".repeat(40_000)), b""),
        ],
    );
    let [siblings, missing, invalid @ ..] = &outcomes[..] else { panic!("too few outcomes") };
    assert!([&b"\xff\0two"[..], b"two\xff\0"].contains(&&siblings.values[..]));
    assert_eq!(siblings.document["values"].as_array().map(Vec::len), Some(2));
    assert_eq!(siblings.document["receipt"]["guarantee"], "strict");
    let context = siblings.document["context"].as_str().expect("a context");
    assert_eq!(siblings.headers, format!("atoll-session: {context}\n"));
    assert_eq!(missing.document["values"], json!([]));
    for outcome in invalid {
        assert_eq!(outcome.document["status"], 400, "{}", outcome.document);
    }
}

#[test]
fn receipt_that_differs_only_in_its_times_is_sent_once() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
    let body = encode(&[("GET keys/?key64=YQ", b""), ("GET keys/?key64=Yg", b"")]);
    let outcomes = decode(&post(&gateway, "default", &body));
    let [(first, full), (_, abridged)] = &outcomes[..] else { panic!("two outcomes") };
    assert_eq!(full.document["receipt"]["replicas"][0]["node"], "n1");
    assert_eq!(abridged.document["receipt_like"], *first);
    assert_eq!(abridged.document["micros"].as_array().map(Vec::len), Some(1));
    assert_eq!(abridged.document.get("receipt"), None);
}

#[test]
fn slow_call_delays_no_other() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
    gateway.put(&format!("{KEYS}a?w=all"), b"v").assert_status(200);
    cluster.with_nodes(async |nodes| nodes.isolate(NodeId(3)));
    let slow = ("GET keys/?key64=YQ&r=all&via=n1", &b""[..]);
    let body = encode(&[slow, ("GET keys/?key64=YQ&r=1&via=n1", b"")]);
    let outcomes = decode(&post(&gateway, "default", &body));
    let [(1, fast), (0, failed)] = &outcomes[..] else { panic!("the fast call must be first") };
    assert_eq!(fast.values, b"v");
    assert_eq!(failed.document["transient"], true, "{}", failed.document);
}

#[test]
fn malformed_or_oversized_batch_is_refused_and_changes_nothing() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
    let put = encode(&[("PUT keys/?key64=YQ", b"value")]);
    for (body, detail) in [
        (Vec::new(), "ends within a call"),
        ([&put[..], &put[..3]].concat(), "ends within a call"),
        ([&put[..], &put[..put.len() - 1]].concat(), "ends within a call"),
        ([&put[..], &[0xff; 8]].concat(), "ends within a call"),
        (put.repeat(257), "at most 256 calls"),
    ] {
        let problem = post(&gateway, "default", &body).assert_status(400).json();
        assert!(problem["detail"].as_str().is_some_and(|it| it.contains(detail)), "{problem}");
    }
    let headers = [CALLS, ("Content-Length", "7000000"), ("Expect", "100-continue")];
    gateway.request("POST", "/v1/buckets/default/many", &headers, b"").assert_status(413);
    assert_eq!(gateway.status_code(&format!("{KEYS}a")), 404);
}

#[test]
fn invalid_head_is_refused_with_its_cause() {
    let cluster = VirtualCluster::start(1);
    let gateway = cluster.http();
    cluster.create_bucket("sums", "strong");
    let read = encode(&[("GET keys/?key64=aw", b"")]);
    let media_type = ("Content-Type", "Application/vnd.atoll.calls; v=1");
    let read = gateway.request("POST", "/v1/buckets/sums/many", &[media_type], &read);
    let context = read.header("atoll-strong-context");
    for (head, cause) in [
        ("PATCH keys/?key64=aw", "must begin like"),
        ("PUT keys/?key64=aw\nAtoll-Session:new", "Atoll-Session:new"),
        ("PUT keys/?key64=aw\nAtoll-Attempt: ?", "Atoll-Attempt: ?"),
        (&format!("PUT keys/?key64=aw\nAtoll-Attempt: {context}"), "needs an Idempotency-Key"),
    ] {
        let problem = call(&gateway, "sums", &[(head, b"1")]).remove(0).document;
        assert!(problem["detail"].as_str().is_some_and(|it| it.contains(cause)), "{problem}");
    }
}

#[test]
fn call_needs_its_own_right() {
    let cluster = VirtualCluster::start(1);
    let reader = cluster.http().with_token(&cluster.token("reader", Right::Read));
    let heads = ["PUT keys/", "POST keys/", "DELETE keys/", "POST prepare/", "GET keys/"]
        .map(|target| format!("{target}?key64=YQ"));
    let calls = heads.each_ref().map(|head| (head.as_str(), &b"{\"increment\": 1}"[..]));
    let outcomes = call(&reader, "default", &calls);
    let statuses = Vec::from_iter(outcomes.iter().map(|it| it.document["status"].as_u64()));
    assert_eq!(statuses, [Some(403), Some(403), Some(403), Some(403), None]);
}

#[test]
fn put_without_a_context_is_one_request_and_replaces_what_other_owners_have() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
    let reads = count_reads(&cluster, || {
        for (via, value) in [("n1", "one"), ("n2", "two"), ("n3", "three")] {
            gateway.put(&format!("{KEYS}k?via={via}"), value.as_bytes()).assert_status(200);
        }
    });
    assert_eq!(reads, 0);
    assert_eq!(gateway.get(&format!("{KEYS}k?r=all")).assert_status(200).body, b"three");
}

#[test]
fn attempt_is_applied_once_and_never_after_the_key_has_forgotten_it() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.http();
    cluster.create_bucket("sums", "strong");
    let read = post(&gateway, "sums", &encode(&[("GET keys/?key64=aw", b"")]));
    let context = read.header("atoll-strong-context");
    let increment = |header: &str| {
        let head = format!("POST keys/?key64=aw\nIdempotency-Key: 1\n{header}: {context}");
        call(&gateway, "sums", &[(&head, br#"{"increment": 1}"#)]).remove(0).document
    };
    for header in ["Atoll-Attempt", "Atoll-Retry", "Atoll-Attempt"] {
        assert_eq!(increment(header)["sum"], 1);
    }
    let path = "/v1/buckets/sums/keys/k";
    for _ in 0..100 {
        gateway.request("POST", path, &[], br#"{"increment": 1}"#).assert_status(200);
    }
    // The owners remember more operations in memory than on disk.
    cluster.with_nodes(async |nodes| {
        let all = nodes.up();
        nodes.crash_all(&all);
        nodes.boot_all(&all).await;
    });
    cluster.until("the key is available", || gateway.status_code(path) == 200);
    for (header, effect) in [("Atoll-Attempt", "not applied"), ("Atoll-Retry", "unknown")] {
        let problem = increment(header);
        assert_eq!(problem["title"], "outcome forgotten", "{problem}");
        assert_eq!(problem["effect"], effect);
    }
    assert_eq!(gateway.get(path).body, b"101");
}
