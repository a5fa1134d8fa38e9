//! Logs and resumed watches, through the gateway and the command line.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use super::*;

const LOGS: &str = "/v1/buckets/journal/logs/";

/// The requests for logs.
trait LogClient {
    fn append(&self, log: &str, headers: Headers<'_>, value: &str) -> u64;
    /// Returns the offsets and values of a page.
    fn page(&self, log_and_query: &str) -> Vec<(u64, String)>;
    fn follow(&self, log: &str, last_id: &str) -> Box<dyn Iterator<Item = Value>>;
}

impl LogClient for HttpTestClient {
    fn append(&self, log: &str, headers: Headers<'_>, value: &str) -> u64 {
        let response = self.request("POST", &format!("{LOGS}{log}"), headers, value.as_bytes());
        response.assert_status(200).json()["number"].as_u64().expect("an offset")
    }

    fn page(&self, log_and_query: &str) -> Vec<(u64, String)> {
        let page = self.get(&format!("{LOGS}{log_and_query}")).assert_status(200).json();
        page["entries"].as_array().expect("entries").iter().map(offset_and_value).collect()
    }

    fn follow(&self, log: &str, last_id: &str) -> Box<dyn Iterator<Item = Value>> {
        let headers = [("Accept", "text/event-stream"), ("Last-Event-ID", last_id)];
        let lines =
            BufReader::new(self.send("GET", &format!("{LOGS}{log}"), &headers, b"")).lines();
        Box::new(
            lines.filter_map(|line| serde_json::from_str(line.ok()?.strip_prefix("data: ")?).ok()),
        )
    }
}

fn offset_and_value(entry: &Value) -> (u64, String) {
    let number = entry["number"].as_u64().unwrap_or_else(|| panic!("{entry}"));
    (number, entry["text"].as_str().expect("text").to_owned())
}

#[test]
fn logs_and_watches_miss_nothing_with_read_access_only() {
    let testnet = ProcessTestnet::up_with_partitions(1, 25_300, 8);
    let bucket =
        ["bucket", "create", "journal", "--kind", "strong", "--sorted", "--timeout", "30s"];
    testnet.ok(&[&bucket[..], &["--value-bytes-max", "1000"]].concat());
    let gateway = http_client(&testnet);
    let reader = gateway.with_token(&token(&testnet, &["reader", "--allow", "read"]));
    concurrent_appends_are_seen_in_one_order(&testnet, &gateway, &reader);
    retried_append_adds_one_entry(&gateway);
    pages_resume_and_trim(&gateway, &reader);
    watch_resumes_each_key_separately(&testnet);
    reader_passes_failed_and_crashed_writers(&testnet, &gateway);
}

/// The gateway and the commands are separate clients, which must wait for each other's entries.
fn concurrent_appends_are_seen_in_one_order(
    testnet: &ProcessTestnet,
    gateway: &HttpTestClient,
    reader: &HttpTestClient,
) {
    let (follower, next) = (reader.follow("busy", ""), AtomicU64::new(0));
    let append = |writer| {
        let value = next.fetch_add(1, Ordering::Relaxed).to_string();
        let command = ["log", "append", "busy", &value, "--bucket", "journal", "-o", "plain"];
        let offset = match writer {
            0 | 1 => testnet.ok(&command).trim().parse().expect("an offset"),
            _ => gateway.append("busy", &[], &value),
        };
        let visible = reader.page(&format!("busy?after={}&limit=1", offset - 1));
        assert_eq!(visible, [(offset, value.clone())], "an acknowledged entry is readable");
        (offset, value)
    };
    let acknowledged: BTreeMap<u64, String> = std::thread::scope(|scope| {
        let writers = [0, 1, 2, 3, 4, 5].map(|id| scope.spawn(move || [id; 5].map(append)));
        writers.into_iter().flat_map(|writer| writer.join().expect("no failure")).collect()
    });
    let acknowledged = Vec::from_iter(acknowledged);
    assert_eq!(reader.page("busy"), acknowledged);
    assert_eq!(Vec::from_iter(follower.take(30).map(|at| offset_and_value(&at))), acknowledged);
}

fn retried_append_adds_one_entry(gateway: &HttpTestClient) {
    let id = [("Idempotency-Key", "2f")];
    let offsets = std::thread::scope(|scope| {
        let attempts = [(); 3].map(|()| scope.spawn(|| gateway.append("once", &id, "a")));
        attempts.map(|attempt| attempt.join().expect("no failure"))
    });
    assert_eq!(offsets, [gateway.append("once", &id, "a"); 3]);
    let reused = gateway.request("POST", &format!("{LOGS}once"), &id, b"b");
    assert_eq!(reused.json()["effect"], "not applied", "{reused:?}");
    let next = gateway.append("once", &[], "c");
    assert_eq!(gateway.page("once"), [(offsets[0], "a".into()), (next, "c".into())]);
}

fn pages_resume_and_trim(gateway: &HttpTestClient, reader: &HttpTestClient) {
    assert_eq!(reader.page("a/b"), []);
    assert_eq!(["x", "y", "z"].map(|value| gateway.append("a/b", &[], value)), [1, 2, 3]);
    let page = reader.get(&format!("{LOGS}a/b?limit=2")).json();
    assert_eq!((&page["after"], &page["last"]), (&json!(2), &json!(3)));
    assert_eq!(reader.follow("a/b?after=0", "2").next().expect("an event")["text"], "z");

    let trim = format!("{LOGS}a/b?before=3");
    reader.request("DELETE", &trim, &[], b"").assert_problem(403, "not permitted");
    reader.request("POST", &format!("{LOGS}a/b"), &[], b"").assert_problem(403, "not permitted");
    gateway.request("DELETE", &format!("{LOGS}a/b"), &[], b"").assert_problem(400, "bad request");
    gateway.request("DELETE", &trim, &[], b"").assert_status(200);
    assert_eq!(reader.page("a/b"), [(3, "z".into())]);
    reader.get(&format!("{LOGS}a/b?after=1")).assert_problem(410, "position trimmed");
    reader.get(&format!("{LOGS}a/b?after=4")).assert_problem(410, "position lost");
    reader.get(LOGS).assert_problem(400, "bad request");
    reader.get("/v1/buckets/default/logs/a").assert_problem(409, "wrong kind");
}

fn watch_resumes_each_key_separately(testnet: &ProcessTestnet) {
    testnet.create_bucket("watched", "strong");
    let run = |arguments: &str| {
        let arguments = format!("{arguments} --bucket watched -o plain");
        testnet.ok(&arguments.split(' ').collect::<Vec<_>>())
    };
    let revision = |key| {
        run(&format!("put {key} old"));
        run(&format!("watch {key} --count 1")).split('\t').nth(1).expect("a revision").to_owned()
    };
    let (a, b) = (revision("a"), revision("b"));
    run("del a");
    let changed = run(&format!("watch a b --since a={a} --since b={b} --count 1"));
    assert!(changed.starts_with("a\t") && !changed.contains("old"), "{changed}");
    // One revision says nothing about the other keys, so all are printed.
    let all = run(&format!("watch a b --since {b} --count 2"));
    assert!(all.contains("a\t") && all.contains("b\t"), "{all}");
}

fn reader_passes_failed_and_crashed_writers(testnet: &ProcessTestnet, gateway: &HttpTestClient) {
    let run = |arguments: &[&str]| testnet.run(&[arguments, &["--bucket", "journal"]].concat());
    let crash = || assert_eq!(run(&["counter", "incr", "jobs", "--sort", "atoll/log/end"]).code, 0);
    gateway.append("jobs", &[], "one");
    gateway
        .request("POST", &format!("{LOGS}jobs"), &[], &[0; 2000])
        .assert_problem(400, "limit exceeded");
    crash();
    assert_eq!(gateway.append("jobs", &[], "three"), 3);
    let late_write =
        run(&["put", "jobs", "--sort", "00000000000000000002", "late", "--if-revision", "0"]);
    assert_eq!(late_write.code, 8, "a slow writer cannot fill a skipped offset: {late_write:?}");
    crash();

    let (dir, ann) = (testnet.dir(), testnet.dir().join("ann"));
    let [dir, ann] = [&dir, &ann].map(|path| path.to_str().expect("the path is UTF-8"));
    testnet.ok(&["cluster", "client-cert", dir, "--name", "ann", "--out", ann]);
    testnet.ok(&["cluster", "grant", "ann", "read", "journal"]);
    let profile = format!("{ann}/profile.toml");
    let as_ann = |arguments: &[&str]| run(&[arguments, &["--cluster", &profile]].concat());
    assert_ne!(as_ann(&["log", "append", "jobs", "denied"]).code, 0);
    for command in [&["log", "read", "jobs"][..], &["log", "follow", "jobs", "--count", "2"]] {
        let output = as_ann(&[command, &["-o", "plain"]].concat());
        assert_eq!((output.code, output.stdout.as_str()), (0, "1\tone\n3\tthree\n"), "{output:?}");
    }
}
