//! Checks the history of a load on real processes, some of which are killed.

use std::{fs, path::Path, thread};

use serde_json::Value;

use crate::testnet::ProcessTestnet;

/// Two of five nodes are killed and restarted under load. No write may be lost or resurrected,
/// strict reads must be fresh, and the replicas must converge. The saved history gives the same
/// result offline. Removing a value from its final state must be reported as a lost write.
#[test]
#[ignore = "slow"]
fn history_under_kills_passes_and_a_tampered_one_fails() {
    let testnet = ProcessTestnet::up(5, 23_500);
    let dir = tempfile::tempdir().expect("a directory");
    let path_for =
        |name: &str| dir.path().join(name).to_str().expect("the path is UTF-8").to_owned();
    let (history, complete, tampered) =
        (path_for("run.jsonl"), path_for("whole.jsonl"), path_for("lied.jsonl"));
    let workload = ["bench", "run", "--for", "3s", "--warmup", "100ms", "--keys", "200"];
    let options = ["-c", "16", "--timeout", "500ms", "--strict", "--history", &history];
    let load = [&workload[..], &options].concat();
    thread::scope(|scope| {
        let load = scope.spawn(|| testnet.ok(&load));
        for node in ["n2", "n4"] {
            testnet.ok(&["testnet", "kill", node]);
            testnet.ok(&["testnet", "start", node]);
        }
        load.join().expect("the load succeeds");
    });

    let verdict = run_checker(&testnet, &[&history, "--save", &complete], 0);
    assert_eq!(verdict["clean"], true, "{verdict}");
    let statistic = |name: &str| verdict["stats"][name].as_u64().expect("a number");
    assert!(statistic("acknowledged") > 200 && statistic("guaranteed_reads") > 0, "{verdict}");
    assert_eq!((statistic("keys"), statistic("records_compared")), (200, 600), "{verdict}");

    let again = testnet.run(&["testnet", "check", &complete, "--save", &tampered]);
    assert!(
        again.code == 2 && again.stderr.contains("already includes the final state"),
        "{again:?}"
    );
    assert_eq!(run_checker(&testnet, &[&complete], 0)["violations"], Value::Array(vec![]));
    assert_eq!(
        run_checker(&testnet, &[&complete, "--offline"], 0)["violations"],
        Value::Array(vec![])
    );

    let dropped = drop_last_write(&complete, &tampered);
    let verdict = run_checker(&testnet, &[&tampered, "--offline"], 11);
    assert_eq!(verdict["violation_counts"]["no_lost_writes"], 1, "{verdict}");
    let lost = verdict["violations"].as_array().expect("violations").iter();
    let lost: Vec<_> = lost.filter(|violation| violation["property"] == "no_lost_writes").collect();
    assert_eq!(lost[0]["operations"][0], dropped, "{verdict}");
    let output = testnet.run(&["testnet", "check", &tampered, "--offline"]);
    assert!(
        output.stdout.contains(&format!("operation {dropped}: no replica has the value")),
        "{output:?}"
    );
}

/// Regression test: the history omitted the bucket, so the final state was read from the default
/// bucket and every write was reported as lost.
#[test]
fn history_of_a_named_bucket_is_checked_in_that_bucket() {
    let testnet = ProcessTestnet::up(3, 23_560);
    for kind in ["register", "strong"] {
        testnet.ok(&["bucket", "create", kind, "--kind", kind]);
        let history = testnet.dir().join(kind).display().to_string();
        let load = "bench run --ops 300 --warmup 0s --keys 8 -c 4 --timeout 20s --workload f";
        let load: Vec<&str> = load.split(' ').collect();
        testnet.ok(&[&load[..], &["--bucket", kind, "--history", &history]].concat());
        assert_eq!(run_checker(&testnet, &[&history], 0)["clean"], true, "{kind}");
    }
}

#[test]
fn checker_reports_invalid_histories_and_unreachable_nodes() {
    let testnet = ProcessTestnet::up(2, 23_600);
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("run.jsonl");
    let name = file.to_str().expect("the path is UTF-8");
    let assert_refused = |fragments: &[&str]| {
        let output = testnet.run(&["testnet", "check", name]);
        assert!(output.code == 2 && output.stdout.is_empty(), "{output:?}");
        assert!(fragments.iter().all(|fragment| output.stderr.contains(fragment)), "{output:?}");
    };
    assert_refused(&["cannot read", "bench run --history"]);
    fs::write(&file, "").expect("writable");
    assert_refused(&["is empty"]);
    let begin = r#"{"begin":{"op":1,"at_us":0,"session":1,"key":"a","operation":"put","levels":{"n":1,"need":1,"owners":1,"durable":1}}}"#;
    fs::write(&file, format!("{begin}\n{{\"end\":{{\"op\":1,")).expect("writable");
    assert_refused(&["line 2", "interrupted"]);
    fs::write(&file, format!("{begin}\n{begin}\n")).expect("writable");
    assert_refused(&["line 2", "IDs must increase"]);

    fs::write(&file, begin).expect("writable");
    let unfinished = testnet.ok(&["testnet", "check", name, "--offline"]);
    assert!(unfinished.contains("were not checked"), "{unfinished}");
    testnet.ok(&["testnet", "check", name]);
    let output = testnet.run(&["bench", "run", "--for", "100ms", "--history", name]);
    assert!(output.code == 2 && output.stderr.contains("evidence"), "{output:?}");

    let other = testnet.dir().join("profile.toml");
    testnet.ok(&[
        "testnet",
        "check",
        name,
        "--cluster",
        other.to_str().expect("the path is UTF-8"),
    ]);
    testnet.ok(&["testnet", "kill", "n2"]);
    let output = testnet.run(&["testnet", "check", name, "--wait", "1s"]);
    assert!(output.code == 5 && output.stderr.contains("atoll testnet start n2"), "{output:?}");
}

fn run_checker(testnet: &ProcessTestnet, arguments: &[&str], code: i32) -> Value {
    let output = testnet.run(&[&["testnet", "check", "-o", "json"], arguments].concat());
    assert_eq!(output.code, code, "{output:?}");
    serde_json::from_str(&output.stdout).expect("a document")
}

/// Removes an acknowledged value that no writer had read from the final state of a history. Returns
/// its operation number.
fn drop_last_write(from: &str, to: &str) -> u64 {
    let mut events = read_history(Path::new(from));
    let used: Vec<u64> =
        events.iter().filter_map(|event| event["begin"]["context_from"].as_u64()).collect();
    let responses = || {
        events
            .iter()
            .filter_map(|event| Some((event["end"]["op"].as_u64()?, &event["end"]["reply"])))
    };
    let was_read = |value: u64| {
        let reads = responses().filter(|(op, _)| used.contains(op));
        let mut values =
            reads.filter_map(|(_, reply)| reply["found"]["values"].as_array()).flatten();
        values.any(|read| read[0] == value)
    };
    let (last, _) = responses()
        .rfind(|(op, reply)| reply["stored"].is_object() && !used.contains(op) && !was_read(*op))
        .expect("some write is not superseded");
    for event in &mut events {
        if let Some(Value::Array(values)) = event.pointer_mut("/replica/values") {
            values.retain(|value| value[0] != last);
        }
    }
    write_history(Path::new(to), &events);
    last
}

/// Reads a history, which has one JSON object per line.
pub fn read_history(file: &Path) -> Vec<Value> {
    let text = fs::read_to_string(file).expect("the history exists");
    text.lines().map(|line| serde_json::from_str(line).expect("an event")).collect()
}

pub fn write_history(file: &Path, events: &[Value]) {
    let lines: String = events.iter().map(|event| format!("{event}\n")).collect();
    fs::write(file, lines).expect("writable");
}
