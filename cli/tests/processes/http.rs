//! The tests of the HTTP gateway that need its process, TLS or the command line. The others are in
//! `clients/tests`.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    process::{Command, Stdio},
};

use atoll_client_tests::{Endpoint, Headers, HttpTestClient, KEYS};
use serde_json::{Value, json};

use crate::{
    gateways::{http_client, token},
    links::list_faults,
    testnet::{ProcessTestnet, until},
};

mod lifecycle;
mod logs;
mod top;

/// Regression test: after a restart, keys with more than 64 changes rejected every new idempotency
/// key, because they could not tell it from one that they had forgotten.
#[test]
fn idempotency_keys_apply_once_however_long_the_history_is() {
    let testnet = ProcessTestnet::up(1, 17_140);
    testnet.ok(&["bucket", "create", "bank", "--kind", "strong", "--value-bytes-max", "16"]);
    let gateway = http_client(&testnet);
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
    let plain = HttpTestClient { endpoint: Endpoint::Tcp(address.clone()), token: String::new() };
    let mut socket = plain.send("GET", "/livez", &[], b"");
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{response:?}");

    write("other.example");
    until("the new certificate is served", || curl("other.example", "/livez") == "ok\n");
    serve.kill().expect("the process is running");
    serve.wait().expect("the command can be awaited");
}

/// The session cookie is accepted only from the gateway's own origin.
#[test]
fn console_link_is_exchanged_once_for_a_session_cookie() {
    let testnet = ProcessTestnet::up(3, 17_090);
    let gateway = http_client(&testnet);
    let anonymous = [("Authorization", "")];
    let page = gateway.request("GET", "/ui/", &anonymous, b"").assert_status(200);
    assert!(page.header("content-security-policy").starts_with("default-src 'self'"), "{page:?}");
    gateway.request("GET", "/ui/events", &anonymous, b"").assert_problem(401, "no token");

    let link = testnet.ok(&["console", "--print"]);
    let link = link
        .trim()
        .strip_prefix(&format!("http://{}", gateway.endpoint.address()))
        .expect("its URL");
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
    let gateway = http_client(&testnet);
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
