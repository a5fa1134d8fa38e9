//! The HTTP door as a program in any language meets it: bytes on a socket, and nothing of ours between.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::TcpStream,
    os::unix::fs::PermissionsExt as _,
    process::{Command, Stdio},
    time::Duration,
};

use serde_json::{Value, json};

use crate::testnet::{Testnet, until};

/// The door of a testnet, and the token that its owner has.
struct Door {
    address: String,
    token: String,
}

#[derive(Debug)]
struct Answer {
    status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

type Headers<'a> = &'a [(&'a str, &'a str)];

const KEYS: &str = "/v1/buckets/default/keys/";

/// Bytes come back as they went in, whatever they are and whatever their key is called. A second put replaces the first, though it
/// names no context.
#[test]
fn bytes_go_in_and_out() {
    let testnet = Testnet::shared(3);
    let door = Door::of(testnet);
    let every_byte: Vec<u8> = (0..=u8::MAX).collect();
    for key in ["a", "cart%3A7", "2026/a.jpg", "%FF%00", "?key64=Li4", "?key64=YS8uL2I"] {
        let path = format!("{KEYS}{key}");
        door.put(&path, b"first").is(200);
        let stored = door.put(&path, &every_byte).is(200);
        assert!(stored.json()["receipt"]["needed"] == 2, "{stored:?}");
        let read = door.get(&path).is(200);
        assert_eq!(read.body, every_byte, "{key}");
        assert_eq!(read.header("content-type"), "application/octet-stream");
        assert_eq!(read.header("atoll-promise"), "eventual");
        assert!(read.header("server-timing").contains("desc="), "{read:?}");

        let tag = read.header("etag").to_owned();
        let known = door.ask("GET", &path, &[("If-None-Match", &tag)], b"").is(304);
        assert!(known.body.is_empty() && known.header("etag") == tag, "{known:?}");
        let head = door.ask("HEAD", &path, &[], b"").is(200);
        assert!(head.body.is_empty() && head.header("content-length") == "256", "{head:?}");
    }
    assert_eq!(testnet.ok(&["get", "..", "--raw"]).len(), testnet.ok(&["get", "a", "--raw"]).len());

    door.ask("DELETE", &format!("{KEYS}a"), &[], b"").is(200);
    let gone = door.get(&format!("{KEYS}a")).problem(404, "no value");
    assert!(!gone.header("atoll-context").is_empty(), "the delete can be replaced: {gone:?}");
    door.get(&format!("{KEYS}never")).problem(404, "no value");
    let json = door.ask("GET", &format!("{KEYS}a"), &[("Accept", "application/json")], b"").is(200);
    assert_eq!(json.json()["schema"], "atoll.get/v1");
}

/// Values that were written without knowledge of each other are all there, each with a URL; who has seen both replaces both.
#[test]
fn siblings_have_urls() {
    let testnet = Testnet::shared(3);
    let door = Door::of(testnet);
    let path = format!("{KEYS}cart");
    for value in ["apples", "pears"] {
        door.ask("PUT", &path, &[("Atoll-Context", "none")], value.as_bytes()).is(200);
    }
    let both = door.get(&path).is(300);
    let document = both.json();
    let urls = document["values"].as_array().expect("values").iter().map(|one| &one["url"]);
    let mut values: Vec<Vec<u8>> =
        urls.map(|url| door.get(url.as_str().expect("a URL")).is(200).body).collect();
    values.sort();
    assert_eq!(values, [b"apples".to_vec(), b"pears".to_vec()]);

    let seen = [("Atoll-Context", both.header("atoll-context"))];
    door.ask("PUT", &path, &seen, b"both").is(200);
    assert_eq!(door.get(&path).is(200).body, b"both");
    door.get(&format!("{path}?dot=n1.0.7")).problem(404, "no value");
    // what was seen is gone by now, and what came since stays
    door.ask("DELETE", &path, &seen, b"").is(200);
    assert_eq!(door.get(&path).is(200).body, b"both");
}

/// Each kind of value takes its operations. What is sent twice under one number counts once, and a session sees its own writes.
#[test]
fn operations_count_once() {
    let testnet = Testnet::shared(3);
    for kind in ["counter", "set", "flag", "max", "map"] {
        testnet.create_bucket(kind, kind);
    }
    let door = Door::of(testnet);
    let read = |kind: &str| door.get(&format!("/v1/buckets/{kind}/keys/a")).is(200).json();
    let post = |kind: &str, headers: Headers<'_>, operation: Value| {
        let path = format!("/v1/buckets/{kind}/keys/a");
        door.ask("POST", &path, headers, operation.to_string().as_bytes())
    };

    let number = [("Idempotency-Key", "\"9c5b94b1-35ad-49bb-b118-8e8fc24abf80\"")];
    for _ in 0..3 {
        post("counter", &number, json!({"increment": 5})).is(200);
    }
    let total = json!({"increment": {"session": "1f", "sequence": 1, "total": 12}});
    for _ in 0..3 {
        post("counter", &[], total.clone()).is(200);
    }
    assert_eq!(read("counter")["value"], 17);

    let prefer = [("Prefer", "wait=1, return=representation")];
    let returned = post("set", &prefer, json!({"add": ["sea"]})).is(200);
    assert_eq!(returned.header("preference-applied"), "return=representation");
    assert_eq!(returned.json()["after"]["added"], 1);
    assert_eq!(returned.json()["after"]["elements"][0]["text"], "sea");
    let counted = testnet.ok(&["counter", "incr", "b", "4", "--bucket", "counter", "-o", "table"]);
    assert!(counted.ends_with(": now 4\n"), "{counted}");

    post("set", &[], json!({"add": ["sea", "sun"]})).is(200);
    post("set", &[], json!({"remove": ["sea"]})).is(200);
    assert!(read("set").to_string().contains("sun") && !read("set").to_string().contains("sea"));
    post("flag", &[], json!({"enable": true})).is(200);
    post("max", &[], json!({"raise": 9})).is(200);
    let visits = json!({"update": [{"field": "visits", "kind": "counter", "increment": 1}]});
    post("map", &[], visits).is(200);
    assert!(read("map").to_string().contains("visits"));

    post("counter", &[], json!({"add": ["sea"]})).problem(409, "wrong kind");
    post("counter", &[], json!({"incr": 1})).problem(400, "bad request");
    post("counter", &[("Idempotency-Key", "monday")], json!({"increment": 1}))
        .problem(400, "bad request");

    let path = format!("{KEYS}session?r=1&w=1");
    let mut session = "new".to_owned();
    for value in ["1", "2", "3"] {
        let wrote =
            door.ask("PUT", &path, &[("Atoll-Session", &session)], value.as_bytes()).is(200);
        wrote.header("atoll-session").clone_into(&mut session);
        let read = door.ask("GET", &path, &[("Atoll-Session", &session)], b"").is(200);
        assert_eq!(read.body, value.as_bytes());
        read.header("atoll-session").clone_into(&mut session);
    }
    door.ask("GET", &path, &[("Atoll-Session", "x")], b"").problem(400, "bad request");
}

/// In a strong bucket a condition holds; in any other one it is refused. A transaction does all or nothing, and whoever watches hears of it.
#[test]
fn strong_keys_have_conditions() {
    let testnet = Testnet::shared(3);
    testnet.create_bucket("seats", "strong");
    let door = Door::of(testnet);
    let path = "/v1/buckets/seats/keys/12A";
    let absent = [("If-None-Match", "*")];
    let first = door.ask("PUT", path, &absent, b"ann").is(200);
    let tag = first.header("etag").to_owned();
    let late = door.ask("PUT", path, &absent, b"bob").problem(412, "condition not met");
    assert_eq!(late.header("etag"), tag, "what there is instead");
    assert_eq!(door.get(path).is(200).header("etag"), tag);
    door.ask("PUT", path, &[("If-Match", &tag)], b"eve").is(200);
    door.ask("DELETE", path, &[("If-Match", &tag)], b"").problem(412, "condition not met");
    assert_eq!(door.get(path).is(200).body, b"eve");
    for condition in [absent[0], ("If-Match", &tag), ("If-Unmodified-Since", "now")] {
        let elsewhere = door.ask("PUT", &format!("{KEYS}a"), &[condition], b"x");
        elsewhere.problem(409, "no compare-and-set");
    }

    let mut events = door.events("/v1/buckets/seats/watch/ann");
    assert_eq!(events()["deleted"], true, "what there is comes first, and there is nothing");
    let transact = |changes: Value| {
        let changes = json!({"changes": changes}).to_string();
        door.ask("POST", "/v1/buckets/seats/tx", &[], changes.as_bytes())
    };
    let both = json!([{"key": "ann", "increment": 30}, {"key": "ben", "increment": 70}]);
    transact(both).is(200);
    let seen = events();
    assert!(seen["schema"] == "atoll.watch/v1" && seen["text"] == "30", "{seen}");
    let too_much = json!([{"key": "ann", "increment": -40, "if-at-least": 40}, {"key": "ben", "increment": 40}]);
    transact(too_much).problem(412, "condition not met");
    assert_eq!(door.get("/v1/buckets/seats/keys/ben").is(200).body, b"70");
    transact(json!([{"key": "ann"}])).problem(400, "bad request");
    door.get("/v1/buckets/default/watch/a").problem(409, "wrong kind");
}

/// A stream looked at its token with each heartbeat only, and told new values for 15 s after the token was revoked.
#[test]
fn a_revoked_token_hears_no_more_events() {
    let testnet = Testnet::up(1, 17_110);
    testnet.create_bucket("seats", "strong");
    let door = Door::of(&testnet);
    let reader = door.reader(&testnet, "reader");
    let mut stream = reader.send("GET", "/v1/buckets/seats/watch/a", &[], b"");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("an answer");
    assert_eq!(&status, b"HTTP/1.1 200");
    testnet.ok(&["serve", "token", "revoke", "reader"]);
    until("the token is good no longer", || reader.get("/v1/ring").status == 401);
    door.put("/v1/buckets/seats/keys/a", b"secret").is(200);
    let heard = std::io::read_to_string(stream).expect("the stream ends");
    assert!(!heard.contains("secret"), "{heard}");
}

/// They were answered with 200 and a stream of problems that never ended.
#[test]
fn keys_that_cannot_be_are_not_watched() {
    let testnet = Testnet::shared(1);
    testnet.create_bucket("seats", "strong");
    let door = Door::of(testnet);
    for key in [String::new(), "a".repeat(5000)] {
        door.ask("HEAD", &format!("/v1/buckets/seats/watch/{key}"), &[], b"").is(400);
    }
}

/// Answers without an `ETag` told caches to keep them and to revalidate, which they cannot.
#[test]
fn only_what_has_a_tag_is_cached() {
    let testnet = Testnet::shared(1);
    let door = Door::of(testnet);
    door.put(&format!("{KEYS}cached"), b"x").is(200);
    assert_eq!(door.get(&format!("{KEYS}cached")).header("cache-control"), "no-cache");
    assert_eq!(door.get("/v1/status").header("cache-control"), "no-store");
}

/// After a restart, keys that had been changed more than 64 times refused every numbered transaction and `counter incr`, for ever: neither could say
/// that it was younger than what the key had forgotten.
#[test]
fn old_keys_take_numbered_changes() {
    let testnet = Testnet::up(1, 17_140);
    testnet.create_bucket("bank", "strong");
    let door = Door::of(&testnet);
    let transact = |number: &str, changes: &Value| {
        let body = json!({"changes": changes}).to_string();
        door.ask("POST", "/v1/buckets/bank/tx", &[("Idempotency-Key", number)], body.as_bytes())
    };
    let read = |key: &str| door.get(&format!("/v1/buckets/bank/keys/{key}"));
    let mut both = json!([{"key": "ann", "increment": 1}, {"key": "ben", "increment": 1}]);
    for _ in 0..70 {
        transact("", &both).is(200);
    }
    testnet.ok(&["testnet", "restart", "n1"]);
    until("the door reaches the node", || read("ann").status == 200);
    transact("1", &both).problem(409, "outcome forgotten");

    let context = read("ann").header("atoll-context").to_owned();
    both[0]["context"] = json!(context);
    both[1]["context"] = json!(read("ben").header("atoll-context"));
    let count = ["counter", "incr", "ann", "--bucket", "bank", "--timeout", "10s"];
    for _ in 0..2 {
        transact("2", &both).is(200);
        testnet.ok(&[&count[..], &["--operation", "3", "--context", &context]].concat());
    }
    assert_eq!([read("ann").body, read("ben").body], [b"72", b"71"]);
}

/// A read could not show a token over HTTP; and token 0 passed every fence, there and on the command line.
#[test]
fn no_older_token_passes_a_fence() {
    let testnet = Testnet::shared(1);
    testnet.create_bucket("wiki", "strong");
    let door = Door::of(testnet);
    let with = |token: u64| format!("/v1/buckets/wiki/keys/page?token={token}");
    door.get(&with(5)).problem(404, "no value");
    door.put(&with(4), b"x").problem(409, "token too old");
    door.put(&with(0), b"x").problem(400, "bad request");
    assert_eq!(testnet.run(&["put", "page", "x", "--bucket", "wiki", "--token", "0"]).code, 2);
    door.reader(testnet, "fence-reader").get(&with(9)).problem(403, "not permitted");
    door.put(&with(5), b"x").is(200);
}

/// A key of a batch fails alone, a batch that makes no sense changes nothing, and a reader's token changes nothing either.
#[test]
fn many_keys_have_an_outcome_each() {
    let testnet = Testnet::shared(1);
    let door = Door::of(testnet);
    let many = |door: &Door, batch: Value| {
        door.ask("POST", "/v1/buckets/default/many?timeout=10s", &[], batch.to_string().as_bytes())
    };
    let put = |key| json!({"key": key, "put": "old"});
    many(&door, json!({"change": [put("a"), put("b"), put("c"), put("d")]})).is(200);
    let change = json!([
        {"key": "a", "put": "new"},
        {"key": "b", "delete": true},
        {"key": "c", "increment": 1},
        {"key": "d", "put": "beside", "context": "none"},
    ]);
    let done = many(&door, json!({"change": change, "get": ["a", "b", "c", "d"]})).is(200).json();
    assert_eq!(done["changed"][2]["title"], "wrong kind", "{done}");
    let values = [0, 1, 2, 3].map(|at| done["found"][at]["values"].as_array().map(Vec::len));
    assert_eq!(values, [1, 0, 1, 2].map(Some), "{done}");

    many(&door, json!({"change": [put("a"), put("a")]})).problem(400, "bad request");
    many(&door, json!({"change": [put("a")], "get": vec!["a"; 256]})).problem(400, "bad request");
    let reader = door.reader(testnet, "batch-reader");
    many(&reader, json!({"change": [put("a")]})).problem(403, "not permitted");
    let read = many(&reader, json!({"get": vec!["a"; 256]})).is(200).json();
    assert_eq!(read["found"][255]["values"][0]["text"], "new");
}

/// A listing comes in pages, or as lines of which the last one says that it was all.
#[test]
fn listings_say_that_they_are_done() {
    let testnet = Testnet::shared(1);
    let door = Door::of(testnet);
    for number in 0..25 {
        door.put(&format!("{KEYS}item-{number}"), b"v").is(200);
    }
    door.put(&format!("{KEYS}other"), b"v").is(200);
    let list = "/v1/buckets/default/keys?prefix=item-";
    let mut names = Vec::new();
    let mut next = String::new();
    loop {
        let page = door.get(&format!("{list}&limit=10{next}")).is(200).json();
        names.extend(page["keys"].as_array().expect("keys").iter().map(|key| key["name"].clone()));
        let Some(page) = page["next"].as_str() else { break };
        next = format!("&page={page}");
    }
    assert_eq!(names.len(), 25);

    let lines = door.ask("GET", list, &[("Accept", "application/x-ndjson")], b"").is(200);
    let lines = String::from_utf8(lines.body).expect("text");
    assert_eq!(lines.lines().count(), 26);
    assert_eq!(lines.lines().last(), Some(r#"{"done":true}"#));

    for (path, schema) in [
        ("/v1/buckets", "atoll.buckets/v1"),
        ("/v1/explain/default/item-1", "atoll.explain/v1"),
        ("/v1/status", "atoll.status/v1"),
        ("/v1/ring", "atoll.ring/v1"),
    ] {
        assert_eq!(door.get(path).is(200).json()["schema"], schema, "{path}");
    }
}

/// Whatever is wrong with a request is a problem in JSON that says what would be right.
#[test]
fn what_is_wrong_is_refused() {
    let testnet = Testnet::up(1, 17_050);
    let door = Door::of(&testnet);
    let path = format!("{KEYS}a");
    let unknown = door.get(&format!("{path}?stric")).problem(400, "bad request");
    assert!(unknown.json()["detail"].as_str().is_some_and(|why| why.contains("strict")));
    let patched = door.ask("PATCH", &path, &[], b"").problem(405, "no such method");
    assert_eq!(patched.header("allow"), "GET,HEAD,PUT,POST,DELETE");
    door.get("/v2/keys").problem(404, "no such resource");
    door.get("/v1/buckets/none/keys/a").problem(404, "unknown bucket");
    door.put(&path, &vec![0; 3 << 20]).problem(413, "value too large");
    door.ask("PUT", &path, &[("Content-Encoding", "gzip")], b"x").problem(415, "encoded");

    // a page of a stranger in a browser on this machine
    door.ask("GET", &path, &[("Host", "evil.example")], b"").problem(403, "foreign host");
    door.get("http://evil.example/livez").problem(403, "foreign host");
    let origin = [("Origin", "http://evil.example")];
    door.ask("GET", &path, &origin, b"").problem(403, "foreign origin");

    let anonymous = door.ask("GET", &path, &[("Authorization", "")], b"").problem(401, "no token");
    assert!(anonymous.header("www-authenticate").starts_with("Bearer"));
    let create = |arguments: &[&str]| {
        let token = testnet.ok(&[&["serve", "token", "create"], arguments].concat());
        Door { address: door.address.clone(), token: token.trim().to_owned() }
    };
    let reader = create(&["reader", "--may", "read"]);
    until("the door knows the new token", || reader.get("/v1/ring").status == 200);
    reader.get(&path).problem(404, "no value");
    reader.put(&path, b"x").problem(403, "not permitted");
    let shop = create(&["shop", "--buckets", "carts,shop-*"]);
    until("the door knows the new token", || shop.get("/v1/ring").status == 200);
    shop.get(&path).problem(403, "not permitted");
    testnet.ok(&["serve", "token", "revoke", "reader"]);
    until("the token is good no longer", || reader.get(&path).status == 401);

    for path in ["/livez", "/readyz"] {
        door.ask("GET", path, &[("Authorization", "")], b"").is(200);
    }
    let metrics = String::from_utf8(door.get("/metrics").is(200).body).expect("text");
    assert!(metrics.contains("atoll_up{node=\"n1\"} 1"), "{metrics}");
}

/// Each path, method and option that `/openapi.json` names is there, and no other one.
#[test]
fn the_description_is_true() {
    let testnet = Testnet::shared(1);
    let door = Door::of(testnet);
    let description = door.get("/openapi.json").is(200).json();
    let paths = description["paths"].as_object().expect("paths");
    assert!(paths.len() > 10, "{paths:?}");
    for (template, methods) in paths {
        let path = template.replace("{bucket}", "default").replace("{key}", "a");
        let methods = methods.as_object().expect("methods");
        for method in ["GET", "PUT", "POST", "DELETE", "PATCH"] {
            let asked = door.ask(method, &format!("{path}?nonsense"), &[], b"");
            let Some(described) = methods.get(&method.to_lowercase()) else {
                let allowed = asked.problem(405, "no such method").header("allow").to_lowercase();
                assert!(methods.keys().all(|method| allowed.contains(method)), "{path}: {allowed}");
                continue;
            };
            let refused = asked.problem(400, "bad request").json();
            let detail = refused["detail"].as_str().expect("text");
            let taken = detail.split_once("it takes ").expect("all that there are").1;
            let taken = taken.split(", ").filter(|name| !["none", "key64"].contains(name));
            let all = described["parameters"].as_array().expect("parameters").iter();
            let in_query = all.filter(|one| one["in"] == "query" && one["name"] != "key64");
            let names = in_query.map(|one| one["name"].as_str().expect("a name"));
            assert_eq!(names.collect::<Vec<_>>(), taken.collect::<Vec<_>>(), "{method} {path}");
        }
    }
}

/// Other machines reach the door by TLS only. A certificate that is renewed is shown without a restart, and its names are names of the door.
#[test]
fn others_come_by_tls() {
    let testnet = Testnet::up(1, 17_080);
    let refused = testnet.run(&["serve", "--http", "0.0.0.0:0"]);
    assert!(refused.code == 2 && refused.stderr.contains("--cert FILE --key FILE"), "{refused:?}");

    let [cert, key] = ["cert", "key"].map(|name| testnet.folder().join(name));
    let write = |name: &str| {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        std::fs::write(&cert, made.cert.pem()).expect("writable");
        std::fs::write(&key, made.signing_key.serialize_pem()).expect("writable");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).expect("ours");
    };
    write("shop.example");
    let [cert, key] = [&cert, &key].map(|path| path.to_str().expect("text"));
    let serve = ["serve", "--http", "127.0.0.1:0", "--cert", cert, "--key", key, "-o", "plain"];
    let mut serve = testnet.command(&serve).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut url = String::new();
    let said = BufReader::new(serve.stdout.take().expect("piped")).read_line(&mut url);
    said.expect("the URL");
    let address = url.trim().strip_prefix("https://").expect("TLS").to_owned();
    let port = address.rsplit(':').next().expect("a port");
    let curl = |host: &str, path: &str| {
        let (to, url) = (format!("::{address}"), format!("https://{host}:{port}{path}"));
        let curl = ["-s", "--cacert", cert, "--connect-to", &to, &url];
        let ran = Command::new("curl").args(curl).output().expect("curl");
        String::from_utf8_lossy(&ran.stdout).into_owned()
    };
    assert_eq!(curl("shop.example", "/livez"), "the door runs\n");
    assert!(curl("shop.example", "/v1/ring").contains("no token"));
    assert_eq!(curl("other.example", "/livez"), "", "it is not trusted");
    let plain = Door { address: address.clone(), token: String::new() };
    let mut spoken = plain.send("GET", "/livez", &[], b"");
    let mut answer = Vec::new();
    let _ = spoken.read_to_end(&mut answer);
    assert!(!answer.starts_with(b"HTTP"), "{answer:?}");

    write("other.example");
    until("the new certificate is shown", || curl("other.example", "/livez") == "the door runs\n");
    serve.kill().expect("it runs");
    serve.wait().expect("it has ended");
}

/// What the banner tells to type works: the variables, the file with the token that only its owner reads, curl. Two testnets have two doors; a
/// door ends with its testnet, and one whose port is taken keeps no node from serving.
#[test]
fn a_testnet_has_a_door() {
    let testnet = Testnet::up(1, 17_200);
    testnet.ok(&["put", "a", "apples"]);
    let env = testnet.ok(&["testnet", "env"]);
    let script = format!("{env}\ncurl -sK \"$ATOLL_CURL\" $ATOLL_HTTP{KEYS}a");
    let curl = Command::new("sh").args(["-c", &script]).output().expect("a shell");
    assert_eq!(String::from_utf8_lossy(&curl.stdout), "apples", "{curl:?}");
    let file = testnet.folder().join("http/curl");
    let mode = std::fs::metadata(file).expect("there").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);

    let other = Testnet::up(1, 17_200);
    let (one, two) = (Door::of(&testnet), Door::of(&other));
    assert_ne!(one.address, two.address);
    two.get(&format!("{KEYS}a")).problem(404, "no value");
    other.ok(&["testnet", "down"]);
    assert!(TcpStream::connect(&two.address).is_err(), "it has ended");
    one.get(&format!("{KEYS}a")).is(200);

    let taken = std::net::TcpListener::bind(&two.address).expect("it is free");
    let up = other.run(&["testnet", "up"]);
    assert!(up.code == 0 && up.stderr.contains("is taken by another program"), "{up:?}");
    drop(taken);
    other.ok(&["testnet", "up"]);
    two.get(&format!("{KEYS}a")).problem(404, "no value");
}

/// A link lets a browser in once. From then on its cookie does, for pages of the door itself and for no others.
#[test]
fn the_console_opens_by_a_link() {
    let testnet = Testnet::up(3, 17_090);
    let door = Door::of(&testnet);
    let outside = [("Authorization", "")];
    let page = door.ask("GET", "/ui/", &outside, b"").is(200);
    assert!(page.header("content-security-policy").starts_with("default-src 'self'"), "{page:?}");
    door.ask("GET", "/ui/events", &outside, b"").problem(401, "no token");

    let link = testnet.ok(&["console", "--print"]);
    let link = link.trim().strip_prefix(&format!("http://{}", door.address)).expect("its URL");
    let entered = door.ask("GET", link, &outside, b"").is(303);
    let cookie = entered.header("set-cookie");
    assert!(cookie.contains("HttpOnly") && cookie.contains("SameSite=Strict"), "{cookie}");
    assert_eq!(door.ask("GET", link, &outside, b"").is(303).header("set-cookie"), "");
    let cookie = cookie.split(';').next().expect("a cookie");

    let inside = [("Authorization", ""), ("Cookie", cookie)];
    door.ask("PUT", &format!("{KEYS}a"), &inside, b"1").is(200);
    let foreign = [("Authorization", ""), ("Cookie", cookie), ("Origin", "http://localhost:3000")];
    door.ask("PUT", &format!("{KEYS}a"), &foreign, b"2").problem(403, "foreign origin");
    let news = door.events("/ui/events")();
    assert_eq!(news["status"]["nodes"].as_array().map(Vec::len), Some(3), "{news}");
    assert!(news["cut"].is_null(), "these nodes may not be broken: {news}");
    door.ask("PUT", "/ui/cut/n1", &inside, b"").problem(403, "faults not allowed");

    // Read and write quorums overlap, so no probe may be stale.
    let measured =
        door.ask("POST", "/ui/freshness?r=2&w=2&strict=true", &inside, b"").is(200).json();
    let points = measured["points"].as_array().expect("a list");
    assert_eq!(points.len(), 12, "{measured}");
    assert!(points.iter().all(|point| point["stale"] == 0), "{measured}");
    assert!(measured["title"].as_str().is_some_and(|title| title.ends_with("fresh at once")));
    door.ask("POST", "/ui/freshness?r=9", &inside, b"").is(400);
}

impl Door {
    fn of(testnet: &Testnet) -> Door {
        let env: Value = serde_json::from_str(&testnet.ok(&["testnet", "env", "-o", "json"]))
            .expect("a document");
        let curl = std::fs::read_to_string(env["curl"].as_str().expect("a file")).expect("there");
        let token = curl.split_once("Bearer ").expect("a token").1.trim_end_matches(['"', '\n']);
        let address = env["http"].as_str().and_then(|url| url.strip_prefix("http://"));
        let door = Door { address: address.expect("a URL").to_owned(), token: token.to_owned() };
        // it started before the default bucket got its timeout, and caches buckets for a minute
        until("the door has read the buckets again", || door.get("/v1/buckets").status == 200);
        door
    }

    fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, &[], b"")
    }

    /// The same door with a new token, `reader`, that may only read.
    fn reader(&self, testnet: &Testnet, name: &str) -> Door {
        let token = testnet.ok(&["serve", "token", "create", name, "--may", "read"]);
        let reader = Door { address: self.address.clone(), token: token.trim().to_owned() };
        until("the door knows the new token", || reader.get("/v1/ring").status == 200);
        reader
    }

    fn put(&self, path: &str, value: &[u8]) -> Answer {
        self.ask("PUT", path, &[], value)
    }

    /// One request on a connection of its own. A header that is named here replaces the usual one; an empty one is left out.
    fn ask(&self, method: &str, path: &str, headers: Headers<'_>, body: &[u8]) -> Answer {
        let mut socket = self.send(method, path, headers, body);
        let mut bytes = Vec::new();
        socket.read_to_end(&mut bytes).expect("an answer");
        let end = bytes.windows(4).position(|four| four == b"\r\n\r\n").expect("a head");
        let head = String::from_utf8(bytes[..end].to_vec()).expect("text");
        let mut lines = head.lines();
        let status = lines.next().and_then(|line| line.split(' ').nth(1)).expect("a status");
        let headers = lines.filter_map(|line| line.split_once(": "));
        let mut answer = Answer {
            status: status.parse().expect("a number"),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: bytes[end + 4..].to_vec(),
        };
        if answer.header("transfer-encoding") == "chunked" {
            answer.body = unchunked(&answer.body);
        }
        assert_eq!(answer.header("x-content-type-options"), "nosniff", "{method} {path}");
        answer
    }

    fn send(&self, method: &str, path: &str, headers: Headers<'_>, body: &[u8]) -> TcpStream {
        let (token, length) = (format!("Bearer {}", self.token), body.len().to_string());
        let usual = [
            ("Host", self.address.as_str()),
            ("Authorization", &token),
            ("Content-Length", &length),
            ("Connection", "close"),
        ];
        let is_named = |name: &str| headers.iter().any(|(named, _)| *named == name);
        let usual = usual.iter().filter(|(name, _)| !is_named(name));
        let mut head = format!("{method} {path} HTTP/1.1\r\n");
        for (name, value) in usual.chain(headers).filter(|(_, value)| !value.is_empty()) {
            head += &format!("{name}: {value}\r\n");
        }
        let mut socket = TcpStream::connect(&self.address).expect("the door listens");
        socket.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
        socket.write_all(format!("{head}\r\n").as_bytes()).expect("it reads");
        socket.write_all(body).expect("it reads");
        socket
    }

    /// Follows a stream of events: what it gives is the next one.
    fn events(&self, path: &str) -> impl FnMut() -> Value {
        let mut lines = BufReader::new(self.send("GET", path, &[], b"")).lines();
        move || loop {
            let line = lines.next().expect("it goes on").expect("text");
            if let Some(data) = line.strip_prefix("data: ") {
                return serde_json::from_str(data).expect("a document");
            }
        }
    }
}

impl Answer {
    fn header(&self, name: &str) -> &str {
        let found = self.headers.iter().find(|(other, _)| other == name);
        found.map_or("", |(_, value)| value)
    }

    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    fn is(self, status: u16) -> Answer {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.status, status, "{:?}\n{text}", self.headers);
        self
    }

    /// It is an error of this kind, as RFC 9457 writes one.
    #[track_caller]
    fn problem(self, status: u16, title: &str) -> Answer {
        let answer = self.is(status);
        let problem = answer.json();
        assert_eq!(answer.header("content-type"), "application/problem+json");
        assert_eq!((&problem["title"], &problem["status"]), (&json!(title), &json!(status)));
        assert!(problem["type"].is_string() && problem["detail"].is_string(), "{problem}");
        answer
    }
}

/// A body that came in pieces, each with its length before it.
fn unchunked(mut rest: &[u8]) -> Vec<u8> {
    let mut whole = Vec::new();
    loop {
        let end = rest.windows(2).position(|two| two == b"\r\n").expect("a length");
        let length = std::str::from_utf8(&rest[..end]).expect("text");
        let length = usize::from_str_radix(length, 16).expect("a number");
        if length == 0 {
            return whole;
        }
        whole.extend(&rest[end + 2..end + 2 + length]);
        rest = &rest[end + 2 + length + 2..];
    }
}
