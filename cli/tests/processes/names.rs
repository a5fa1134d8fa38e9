//! Key names in listings can be passed back to other commands.

use std::{
    ffi::OsStr,
    io::Write as _,
    os::unix::ffi::OsStrExt as _,
    process::{Output, Stdio},
};

use crate::testnet::ProcessTestnet;

/// Keys that are unsafe in line-based output, shells or terminals. All start with `tmp`, and some
/// become the key `a` if they are split.
const KEYS: [&[u8]; 8] = [
    b"tmp",
    b"tmp\na",
    b"tmp\ta",
    b"tmp a ",
    b"tmp=a",
    b"tmp\x1b[2Ja",
    b"tmp\xff\0a",
    "tmp\u{202e}a".as_bytes(),
];

fn piped(testnet: &ProcessTestnet, arguments: &[&str], input: &str) -> Output {
    let mut child = testnet
        .command(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program runs");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(input.as_bytes())
        .expect("the peer reads its input");
    child.wait_with_output().expect("the command can be awaited")
}

/// Regression test: `atoll keys --prefix tmp | while read -r key; do atoll del "$key";
/// done` deleted the unrelated key `a`.
#[test]
fn listed_key_names_identify_the_same_keys() {
    let testnet = ProcessTestnet::up(1, 21_160);
    testnet.ok(&["put", "a", "kept"]);
    for key in KEYS.iter().filter(|key| !key.contains(&0)) {
        let put = testnet.command(&["put"]).arg(OsStr::from_bytes(key)).arg("v").output();
        assert!(put.expect("the command runs").status.success(), "{key:?}");
    }
    testnet.ok(&["put", "%%tmp%FF%00a", "v"]); // no argument can hold a NUL
    let list = |prefix: &str| testnet.ok(&["keys", "--all", "--prefix", prefix]);

    let listed = list("tmp");
    assert_eq!(listed.lines().count(), KEYS.len(), "a line for each: {listed:?}");
    assert!(!listed.contains(|c: char| c.is_control() && c != '\n'), "{listed:?}");
    let raw = testnet
        .command(&["keys", "--all", "--prefix", "tmp", "-0"])
        .output()
        .expect("the command runs");
    for key in KEYS.iter().filter(|key| !key.contains(&0)) {
        assert!(
            raw.stdout.split(|byte| *byte == 0).any(|listed_key| listed_key == *key),
            "{key:?}"
        );
    }

    // the listing is valid input for other commands
    let pairs: String = listed.lines().map(|key| format!("{key}\tnew\n")).collect();
    let stored = piped(&testnet, &["mput", "-"], &pairs);
    assert!(stored.status.success(), "{stored:?}");
    let read = piped(&testnet, &["mget", "-", "-o", "plain"], &listed);
    assert_eq!(String::from_utf8_lossy(&read.stdout), pairs);

    for key in listed.lines() {
        assert_eq!(testnet.ok(&["get", key, "--raw"]), "new", "{key}");
        testnet.ok(&["del", key]);
    }
    assert_eq!(list("tmp"), "");
    assert!(list("").lines().any(|key| key == "a"), "the unrelated key `a` must not be deleted");
}

/// Covers stored values and arguments that are echoed in errors.
#[test]
fn output_never_contains_untrusted_escape_sequences() {
    let testnet = ProcessTestnet::up(1, 21_180);
    let malicious = "\x1b]0;mine\x07\x1b[2J\x1b[31mred";
    testnet.ok(&["put", "k", malicious]);
    let cases: &[&[&str]] = &[
        &["get", "k"],
        &["get", "k", "-o", "plain"],
        &["get", "k", "-o", "json"],
        &["mget", "k", malicious],
        &["siblings", "k"],
        &["get", malicious],
        &["get", "k", "--bucket", malicious],
        &["get", "k", "--timeout", malicious],
        &["get", "k", "--cluster", malicious],
        &["mput", malicious],
        &[malicious],
    ];
    for arguments in cases {
        let output = testnet
            .command(arguments)
            .env("CLICOLOR_FORCE", "1")
            .output()
            .expect("the command runs");
        for text in [&output.stdout, &output.stderr] {
            let text = String::from_utf8_lossy(text);
            assert!(
                !text.contains("\x1b[31m") && !text.contains("\x1b[2J"),
                "{arguments:?}: {text:?}"
            );
            assert!(!text.contains("\x1b]") && !text.contains('\x07'), "{arguments:?}: {text:?}");
        }
    }
    assert_eq!(
        testnet.ok(&["get", "k", "--raw"]),
        malicious,
        "--raw writes the exact bytes to a pipe"
    );
}
