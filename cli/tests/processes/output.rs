//! Output that does not arrive: a full disk behind stdout or stderr, and a reader that has left.

use std::{
    fs::File,
    io::Read as _,
    process::{Command, Stdio},
};

use crate::testnet::{Testnet, until};

/// What a program gets that writes to a full disk.
fn full() -> File {
    File::options().write(true).open("/dev/full").expect("Linux has it")
}

/// Runs a command whose stdout is a full disk, and gives its exit code and what it said on stderr.
fn into_full_disk(mut command: Command) -> (Option<i32>, String) {
    let ran = command.stdout(full()).output().expect("the program runs");
    (ran.status.code(), String::from_utf8_lossy(&ran.stderr).into_owned())
}

/// There was a time when `--help` and `get --raw` ended with 0 and everything else crashed: after a put, which was stored.
#[test]
#[cfg(target_os = "linux")]
fn output_that_cannot_be_written_is_an_error() {
    let testnet = Testnet::up(1, 21_100);
    testnet.ok(&["put", "k", "a value without a line end"]);
    testnet.create_bucket("counters", "counter");
    let cases: &[&[&str]] = &[
        &["--help"],
        &["put", "--help"],
        &["--version"],
        &["man"],
        &["completions", "bash"],
        &["get", "k"],
        &["get", "k", "--raw"],
        &["get", "k", "-o", "json"],
        &["get", "k", "-o", "plain"],
        &["mget", "k"],
        &["keys"],
        &["keys", "--all", "-0"],
        &["explain", "k"],
        &["ring", "show"],
        &["status", "-o", "json"],
        &["bucket", "list"],
        &["testnet", "ls"],
        &["testnet", "status"],
        &["testnet", "logs"],
    ];
    for arguments in cases {
        let (code, stderr) = into_full_disk(testnet.command(arguments));
        assert_eq!(code, Some(13), "{arguments:?}: {stderr}");
        assert!(stderr.contains("could not be written: No space left"), "{arguments:?}: {stderr}");
    }
    let deeds: &[(&[&str], &str)] = &[
        (&["put", "k", "new"], "stored `k` as n1."),
        (&["put", "k", "newer", "-o", "json"], "stored `k` as n1."),
        (&["counter", "incr", "visits", "--bucket", "counters"], "counted `visits` as n1."),
        (&["mput", "a=1", "b=2"], "stored, but"),
        (&["del", "a"], "deleted `a` as n1."),
        (&["bucket", "create", "late", "--kind", "register"], "done, but"),
    ];
    for (arguments, done) in deeds {
        let (code, stderr) = into_full_disk(testnet.command(arguments));
        assert_eq!(code, Some(13), "{arguments:?}: {stderr}");
        assert!(stderr.contains(done), "{arguments:?} has to say that it is done: {stderr}");
    }
    assert_eq!(testnet.ok(&["get", "k", "--raw"]), "newer");
    assert_eq!(
        testnet.ok(&["counter", "get", "visits", "--bucket", "counters", "-o", "plain"]),
        "1\n"
    );

    // receipts and progress go to stderr; nobody can be told that they are lost, but the exit code says so
    let put = testnet.command(&["put", "k", "newest"]).stderr(full()).output().expect("it runs");
    assert_eq!(put.status.code(), Some(13));
    assert!(String::from_utf8_lossy(&put.stdout).starts_with("stored"));
}

/// `atoll keys --all | head`: quiet, and no failure.
#[test]
fn a_reader_that_leaves_ends_it_quietly() {
    let testnet = Testnet::up(1, 21_120);
    testnet.ok(&["put", "k", "v"]);
    for arguments in [&["keys", "--all"][..], &["get", "k", "-o", "json"], &["--help"]] {
        let mut child = testnet
            .command(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program runs");
        drop(child.stdout.take());
        let mut stderr = String::new();
        child.stderr.take().expect("piped").read_to_string(&mut stderr).expect("text");
        assert_eq!(child.wait().expect("ends").code(), Some(0), "{arguments:?}: {stderr}");
        assert!(!stderr.contains("error"), "{arguments:?}: {stderr}");
    }
}

/// A node once ended with its first line of log when the disk behind its stderr was full.
#[test]
#[cfg(target_os = "linux")]
fn a_node_outlives_its_log() {
    let testnet = Testnet::up(1, 21_140);
    testnet.ok(&["testnet", "kill", "n1"]);
    let config = testnet.node_config(1);
    let mut node = testnet
        .command(&["node", "run", "--config", config.to_str().expect("plain path")])
        .stderr(full())
        .spawn()
        .expect("the program runs");
    until("the node serves", || testnet.run(&["put", "k", "v"]).code == 0);
    assert_eq!(node.try_wait().expect("ours"), None, "the node has ended");
    node.kill().and_then(|()| node.wait()).expect("ours");
}
