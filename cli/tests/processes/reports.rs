//! `atoll bench show` and `diff`: what can be done with saved reports, without any cluster.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};

/// Code, stdout and stderr of `atoll bench` with these arguments, in a folder that knows of no cluster.
fn bench(folder: &Path, arguments: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_atoll"));
    command.arg("bench").args(arguments).current_dir(folder).env("ATOLL_HOME", folder);
    let output = command.env_remove("ATOLL_CLUSTER").output().expect("the program can be run");
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("UTF-8");
    (output.status.code().expect("an exit"), text(output.stdout), text(output.stderr))
}

/// A report and one with half the throughput and another quorum, in files.
fn saved(folder: &Path) {
    let golden = include_str!("../../../bench/golden/report.json");
    let mut report: Value = serde_json::from_str(golden).expect("a golden document");
    fs::write(folder.join("a.json"), golden).unwrap();
    let half = report["ops_per_s"].as_f64().expect("a rate") / 2.0;
    report["ops_per_s"] = json!(half);
    fs::write(folder.join("b.json"), report.to_string()).unwrap();
    report["configuration"]["r"] = json!(1);
    fs::write(folder.join("c.json"), report.to_string()).unwrap();
    report["reads"]["latency_ms"] = Value::Null;
    fs::write(folder.join("no-reads"), report.to_string()).unwrap();
    report["schema"] = json!("atoll.bench/v9");
    fs::write(folder.join("later.json"), report.to_string()).unwrap();
}

/// A saved report is printed and drawn; as JSON it is the same document.
#[test]
fn a_saved_report_is_shown() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    let (code, said, _) = bench(folder.path(), &["show", "a.json", "--html", "a.html"]);
    assert_eq!(code, 0);
    assert!(said.contains("operations per second"), "{said}");
    let page = fs::read_to_string(folder.path().join("a.html")).unwrap();
    assert!(page.starts_with("<!doctype html>") && page.trim_end().ends_with("</html>"));
    let (_, again, _) = bench(folder.path(), &["show", "a.json", "-o", "json"]);
    let again: Value = serde_json::from_str(&again).expect("a document");
    let first = fs::read_to_string(folder.path().join("a.json")).unwrap();
    assert_eq!(again, serde_json::from_str::<Value>(&first).unwrap());
}

/// So is that of a sweep; but it is no run, and cannot be compared with one.
#[test]
fn a_saved_sweep_is_shown() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    let golden = include_str!("../../../bench/golden/sweep.json");
    fs::write(folder.path().join("sweep.json"), golden).unwrap();
    let (code, said, _) = bench(folder.path(), &["show", "sweep.json", "--html", "sweep.html"]);
    assert_eq!(code, 0);
    assert!(said.contains("without loss") && said.contains("skipped n=2 r=3 w=1"), "{said}");
    let page = fs::read_to_string(folder.path().join("sweep.html")).unwrap();
    assert!(page.starts_with("<!doctype html>") && page.trim_end().ends_with("</html>"));
    let (_, again, _) = bench(folder.path(), &["show", "sweep.json", "-o", "json"]);
    let document = |text: &str| serde_json::from_str::<Value>(text).expect("a document");
    assert_eq!(document(&again), document(golden));
    let (code, _, said) = bench(folder.path(), &["diff", "a.json", "sweep.json"]);
    assert!(code == 2 && said.contains("it is a sweep"), "{said}");
}

/// The plain form is read by scripts: its names and numbers stay as they are.
#[test]
fn a_plain_report_has_this_form() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    let (_, said, _) = bench(folder.path(), &["show", "a.json", "-o", "plain"]);
    assert_eq!(said, include_str!("../../../bench/golden/report.tsv"));
}

/// A report of a later form is refused by its name; what it is refused for is said.
#[test]
fn what_is_no_report_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    fs::write(folder.path().join("empty.json"), "{}").unwrap();
    for (file, word) in
        [("later.json", "atoll.bench/v9"), ("empty.json", "schema"), ("none.json", "none.json")]
    {
        let (code, _, said) = bench(folder.path(), &["show", file]);
        assert_eq!(code, 2, "{file}: {said}");
        assert!(said.contains(word), "{file}: {said}");
    }
}

/// A report does not differ from itself. Half the throughput is beyond a limit of 3 %, and an unknown figure is no limit.
#[test]
fn a_limit_that_is_exceeded_ends_with_9() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    let limit = ["--fail-if", "ops<-3%,p99>+5%"];
    let diff = |one, other, limit: &[&str]| {
        bench(folder.path(), &[&["diff", one, other][..], limit].concat())
    };
    assert_eq!(diff("a.json", "a.json", &limit).0, 0);
    let (code, _, said) = diff("a.json", "b.json", &limit);
    assert_eq!(code, 9, "{said}");
    assert!(said.contains("ops went from"), "{said}");
    assert_eq!(diff("b.json", "a.json", &limit).0, 0, "twice as much is no loss");
    for unknown in ["speed<-3%", "stale>+5ms", "p99>+0.1pp"] {
        let (code, _, said) = diff("a.json", "b.json", &["--fail-if", unknown]);
        assert!(code == 2 && said.contains("reads.p99"), "{unknown}: {code} {said}");
    }
    let (code, _, said) = diff("a.json", "no-reads", &["--fail-if", "reads.p99>+5%"]);
    assert!(code == 9 && said.contains("no such figure"), "nothing was read: {code} {said}");
}

#[test]
fn diff_of_three_reports_lists_each_run_and_its_settings() {
    let folder = tempfile::tempdir().unwrap();
    saved(folder.path());
    let diff =
        |more: &[&str]| bench(folder.path(), &[&["diff", "a.json", "b.json"], more].concat());
    let (code, said, _) = diff(&["c.json", "-o", "json"]);
    assert_eq!(code, 0);
    let trend: Value = serde_json::from_str(&said).expect("a document");
    let runs = trend["runs"].as_array().expect("a list");
    let settings: Value = runs.iter().map(|run| run["settings"].clone()).collect();
    assert_eq!(settings, json!([[], [], ["r: 1"]]));
    assert!(diff(&["c.json"]).1.contains("r: 1"));
    let (code, _, said) = diff(&["later.json"]);
    assert!(code == 2 && said.contains("later.json"), "{said}");
    assert_eq!(diff(&["c.json", "--fail-if", "ops<-3%"]).0, 2);
}
