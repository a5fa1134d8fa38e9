//! `atoll export` and `import`, and streamed input of `mput` and `mget`.

use std::fs;

use crate::testnet::ProcessTestnet;

/// A time in the year 2096.
const LATER: &str = r#""expires_ms":4000000000000"#;

fn export_text(kind: &str, entries: &[String]) -> String {
    let header = format!(r#"{{"schema":"atoll.export/v1","bucket":"x-{kind}","kind":"{kind}"}}"#);
    format!("{header}\n{}\n{{\"end\":true}}\n", entries.join("\n"))
}

fn entries_of(export: &str) -> Vec<&str> {
    let mut entries: Vec<&str> =
        export.lines().filter(|line| line.starts_with("{\"key\"")).collect();
    entries.sort_unstable();
    entries
}

/// Sets are exported as rows, which `sets.rs` covers.
#[test]
fn import_followed_by_export_reproduces_every_kind() {
    let (testnet, dir) = (ProcessTestnet::shared(1), tempfile::tempdir().expect("a directory"));
    let siblings = format!(r#"[{{"value":"a"}},{{"value":"a"}},{{"value":"b",{LATER}}}]"#);
    let values = [
        ("register", siblings.clone()),
        ("lww", format!(r#"{{"base64":"/wA="}},{LATER}"#)),
        ("counter", format!("-5,{LATER}")),
        ("flag", format!("true,{LATER}")),
        ("max", format!("7,{LATER}")),
        (
            "map",
            format!(r#"[{{"key":"c","counter":2}},{{"key":"r","register":{siblings}}}],{LATER}"#),
        ),
        ("strong", format!(r#""v",{LATER}"#)),
    ];
    for (kind, value) in values {
        let (bucket, path) = (format!("x-{kind}"), dir.path().join(kind));
        let entry = format!(r#"{{"key":{{"base64":"/2s="}},"{kind}":{value}}}"#);
        let expired = entry.replace("/2s=", "/2U=").replace("4000000000000", "1");
        let skipped = usize::from(kind != "register");
        let entries = [entry.clone(), expired];
        fs::write(&path, export_text(kind, &entries[..=skipped])).expect("a writable file");
        testnet.create_bucket(&bucket, kind);
        let import = || testnet.ok(&["import", path.to_str().expect("UTF-8")]);
        assert!(import().contains(&format!("1 written, 0 unchanged, {skipped} skipped")), "{kind}");
        assert!(import().contains("0 written, 1 unchanged"), "{kind}");
        testnet.ok(&["del", "%%%FFk", "--bucket", &bucket]);
        assert!(import().contains("1 written"), "{kind}");
        assert_eq!(entries_of(&testnet.ok(&["export", "--bucket", &bucket])), [entry]);
    }
}

#[test]
fn interrupted_import_and_export_report_their_position_and_resume() {
    let (testnet, dir) = (ProcessTestnet::shared(1), tempfile::tempdir().expect("a directory"));
    testnet.create_bucket("resumed", "counter");
    let entries: Vec<_> =
        (0..1100).map(|key| format!(r#"{{"key":"{key}","counter":1}}"#)).collect();
    let (text, path) = (export_text("counter", &entries), dir.path().join("export"));
    let run = |command: &str, content: &str| {
        fs::write(&path, content).expect("a writable file");
        testnet.run(&[command, path.to_str().expect("UTF-8"), "--bucket", "resumed", "--resume"])
    };
    let malformed = run("import", &text.replace(r#""40","counter""#, r#""40","count""#));
    assert!(malformed.stderr.contains("line 42: unknown field `count`"), "{}", malformed.stderr);
    assert!(malformed.stderr.contains("up to line 41 are imported"), "{}", malformed.stderr);
    assert!(run("import", &text.replace(r#""7""#, r#""x""#)).stderr.contains("cannot resume"));
    let truncated = run("import", &text[..text.find(r#""50""#).expect("an entry")]);
    assert!(truncated.stderr.contains("truncated in the middle of line 52") && truncated.code == 1);
    assert!(run("import", &text).stdout.contains("1050 written, 0 unchanged"));
    assert_eq!(run("import", &export_text("set", &[])).code, 2);

    assert_eq!(run("export", "").code, 0);
    let exported = fs::read_to_string(&path).expect("an export");
    assert_eq!(entries_of(&exported), entries_of(&text));
    assert_eq!(run("export", &exported[..exported.len() - 100]).code, 0);
    assert_eq!(fs::read_to_string(&path).expect("an export"), exported);
    assert_eq!(run("export", "another file\n").code, 2);
}

#[test]
fn mput_writes_repeated_keys_in_order_up_to_a_malformed_line() {
    let (testnet, dir) = (ProcessTestnet::shared(1), tempfile::tempdir().expect("a directory"));
    testnet.create_bucket("streamed", "register");
    let lines: String = (0..60).map(|line| format!("k{}\t{line}\n", line % 20)).collect();
    let path = dir.path().join("pairs");
    fs::write(&path, lines + "malformed\nlate\t1\n").expect("a writable file");
    let mut mput = testnet.command(&["mput", "-", "--bucket", "streamed", "-o", "json"]);
    let output = mput.stdin(fs::File::open(&path).expect("a file")).output().expect("it runs");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("line 61: invalid pair"),
        "{output:?}"
    );
    let document: serde_json::Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(document["keys"].as_array().map(Vec::len), Some(60));
    let read =
        testnet.ok(&["mget", "k0", "late", "k19", "k0", "--bucket", "streamed", "-o", "plain"]);
    assert_eq!(read, "k0\t40\nk19\t59\nk0\t40\n");
}

/// Standard input counts as a large input, for which the import checks if the bucket is empty.
#[test]
fn import_into_an_empty_bucket_keeps_the_last_line_of_each_key() {
    let testnet = ProcessTestnet::up_with_partitions(1, 12_020, 8);
    let path = testnet.dir().join("input");
    for (kind, value) in [
        ("register", r#"[{"value":"N"}]"#),
        ("lww", r#""N""#),
        ("counter", "N"),
        ("max", "-N"),
        ("map", r#"[{"key":"N","counter":2}]"#),
        ("strong", r#""N""#),
    ] {
        let bucket = format!("x-{kind}");
        testnet.create_bucket(&bucket, kind);
        let entry =
            |key, number| format!(r#"{{"key":"{key}","{kind}":{}}}"#, value.replace('N', number));
        // The second import finds values, so it must read.
        for [old, new] in [["1", "2"], ["3", "4"]] {
            let lines = [entry("b", old), entry("a", old), entry("b", new)];
            fs::write(&path, export_text(kind, &lines)).expect("a writable file");
            let input = fs::File::open(&path).expect("a file");
            let output = testnet.command(&["import"]).stdin(input).output().expect("it runs");
            assert!(output.status.success(), "{output:?}");
            assert_eq!(entries_of(&testnet.ok(&["export", "--bucket", &bucket])), lines[1..]);
        }
    }
}
