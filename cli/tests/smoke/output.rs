//! Output failures: a full disk behind stdout or stderr, and a closed pipe.

use std::{
    fs::File,
    io::Read as _,
    process::{Command, Stdio},
};

use crate::testnet::{ProcessTestnet, until};

/// Opens a file on which every write fails with "no space left".
fn full_disk() -> File {
    File::options().write(true).open("/dev/full").expect("/dev/full exists on Linux")
}

/// Runs a command with stdout on a full disk. Returns its exit code and stderr.
fn into_full_disk(mut command: Command) -> (Option<i32>, String) {
    let output = command.stdout(full_disk()).output().expect("the program runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Regression test: `--help` and `get --raw` exited with 0, and all other commands panicked, even
/// after a successful put.
#[test]
#[cfg(target_os = "linux")]
fn unwritable_output_exits_13() {
    let testnet = ProcessTestnet::up(1, 21_100);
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
        &["testnet", "status", "--all"],
        &["testnet", "status"],
        &["testnet", "logs"],
    ];
    for arguments in cases {
        let (code, stderr) = into_full_disk(testnet.command(arguments));
        assert_eq!(code, Some(13), "{arguments:?}: {stderr}");
        assert!(stderr.contains("could not be written: No space left"), "{arguments:?}: {stderr}");
    }
    let (_, stderr) = into_full_disk(testnet.command(&["export", "-"]));
    assert!(stderr.contains("free some space") && stderr.contains("repeat the"), "{stderr}");
    let writes: &[(&[&str], &str)] = &[
        (&["put", "k", "new"], "stored `k`"),
        (&["put", "k", "newer", "-o", "json"], "stored `k`"),
        (&["counter", "incr", "visits", "--bucket", "counters"], "updated `visits`"),
        (&["mput", "a=1", "b=2"], "were written, but"),
        (&["del", "a"], "deleted `a`"),
        (&["bucket", "create", "late", "--kind", "register"], "the command succeeded, but"),
    ];
    for (arguments, success_message) in writes {
        let (code, stderr) = into_full_disk(testnet.command(arguments));
        assert_eq!(code, Some(13), "{arguments:?}: {stderr}");
        assert!(
            stderr.contains(success_message),
            "{arguments:?} must report that it succeeded: {stderr}"
        );
    }
    assert_eq!(testnet.ok(&["get", "k", "--raw"]), "newer");
    assert_eq!(
        testnet.ok(&["counter", "get", "visits", "--bucket", "counters", "-o", "plain"]),
        "1\n"
    );

    // if stderr is unwritable, only the exit code can report the lost output
    let put = testnet
        .command(&["put", "k", "newest"])
        .stderr(full_disk())
        .output()
        .expect("the command runs");
    assert_eq!(put.status.code(), Some(13));
    assert!(String::from_utf8_lossy(&put.stdout).starts_with("OK: stored"));
}

/// A reader that closes the pipe early, as in `atoll keys --all | head`, is not an error.
#[test]
fn closed_pipe_exits_0_without_an_error() {
    let testnet = ProcessTestnet::up(1, 21_120);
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
        assert_eq!(
            child.wait().expect("the command can be awaited").code(),
            Some(0),
            "{arguments:?}: {stderr}"
        );
        assert!(!stderr.contains("error"), "{arguments:?}: {stderr}");
    }
}

/// Regression test: a node exited at its first log line when stderr was on a full disk.
#[test]
#[cfg(target_os = "linux")]
fn node_keeps_running_if_its_log_is_unwritable() {
    let testnet = ProcessTestnet::up(1, 21_140);
    testnet.ok(&["testnet", "kill", "n1"]);
    let config = testnet.node_config(1);
    let mut node = testnet
        .command(&["node", "run", "--config", config.to_str().expect("the path is UTF-8")])
        .stderr(full_disk())
        .spawn()
        .expect("the program runs");
    until("the node serves", || testnet.run(&["put", "k", "v"]).code == 0);
    assert_eq!(node.try_wait().expect("the child process is valid"), None, "the node has ended");
    node.kill().and_then(|()| node.wait()).expect("the child process is valid");
}
