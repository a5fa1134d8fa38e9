//! `cluster revoke` reports what it achieved, and no restore undoes it silently.

use std::{
    fs,
    path::{Path, PathBuf},
};

use serde_json::{Value, json};

use crate::{
    positions::Follower,
    testnet::{CommandOutput, ProcessTestnet},
};

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

/// Issues a certificate for ann into a new directory, and returns her profile.
fn issue(testnet: &ProcessTestnet, dir: &str) -> PathBuf {
    let (cluster, out) = (testnet.dir(), testnet.dir().join(dir));
    testnet.ok(&["cluster", "client-cert", text(&cluster), "--name", "ann", "--out", text(&out)]);
    testnet.ok(&["cluster", "grant", "ann", "write", "*"]);
    out.join("profile.toml")
}

fn put(testnet: &ProcessTestnet, profile: &Path) -> CommandOutput {
    testnet.run(&["put", "a", "b", "--cluster", text(profile)])
}

#[track_caller]
fn assert_fails(output: CommandOutput, reason: &str) {
    assert!(output.code != 0 && output.stderr.contains(reason), "{output:?}");
}

/// Deletes the removal record in a directory, and returns its path and contents.
fn take_record(dir: &Path) -> Option<(PathBuf, Vec<u8>)> {
    let mut files =
        fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
    let record = files
        .find(|entry| text(entry).contains("/removed-access-") && entry.extension().is_none())?;
    let contents = fs::read(&record).expect("the record is readable");
    fs::remove_file(&record).expect("the directory is writable");
    Some((record, contents))
}

#[test]
fn restore_keeps_a_later_revocation_or_suspends_users() {
    let testnet = ProcessTestnet::up_with_partitions(1, 21_700, 8);
    let (dir, node) = (testnet.dir(), testnet.node_config(1).with_file_name(""));
    let (old, backup) = (issue(&testnet, "old"), dir.join("backup"));
    testnet.ok(&["cluster", "backup", text(&backup)]);
    assert_fails(testnet.run(&["cluster", "revoke", "anne"]), "nothing was revoked");
    testnet.ok(&["cluster", "revoke", "ann"]);
    assert_fails(put(&testnet, &old), "revoked");
    take_record(&dir).expect("the revocation was recorded");
    let new = issue(&testnet, "new"); // learns of the revocation from the cluster
    assert_eq!(put(&testnet, &new).code, 0);
    let restore = |options: &[&str]| {
        let arguments = ["cluster", "restore", text(&backup), "--set-aside", "-o", "json"];
        let report = testnet.ok(&[&arguments, options].concat());
        let access = &serde_json::from_str::<Value>(&report).expect("JSON")["access"];
        json!([access["suspended"], access["revoked"]])
    };
    let stop_and_take_records = || {
        testnet.ok(&["testnet", "down"]);
        take_record(&dir);
        take_record(&node).expect("the node keeps a record")
    };

    // Only the data that is set aside contains the revocation.
    stop_and_take_records();
    assert_eq!(restore(&[]), json!([false, ["ann"]]));
    testnet.ok(&["testnet", "up"]);
    assert_fails(put(&testnet, &old), "revoked");
    assert_eq!(put(&testnet, &new).code, 0);

    // The revocation is not stored anywhere.
    let (record, contents) = stop_and_take_records();
    fs::remove_dir_all(node.join("data")).expect("the node is stopped");
    assert_eq!(restore(&[]), json!([true, []]));
    testnet.ok(&["testnet", "up"]);
    assert_fails(put(&testnet, &old), "grants --confirm");
    testnet.ok(&["cluster", "grants", "--confirm"]);
    assert_eq!(put(&testnet, &old).code, 0);

    // The node's record is newer than its data, as after a rollback of the data directory.
    testnet.ok(&["testnet", "down"]);
    fs::write(&record, contents).expect("the directory is writable");
    testnet.ok(&["testnet", "up"]);
    assert_fails(put(&testnet, &old), "revoked");

    // Only a removal record contains the revocation.
    testnet.ok(&["testnet", "down"]);
    fs::remove_dir_all(node.join("data")).expect("the node is stopped");
    assert_eq!(restore(&["--confirm-grants"]), json!([false, ["ann"]]));
}

#[test]
fn revoke_fails_while_a_node_has_not_applied_it() {
    let testnet = ProcessTestnet::up_with_partitions(3, 21_720, 8);
    let ann = issue(&testnet, "ann");
    testnet.ok(&["testnet", "stop", "n3"]);
    let output = testnet.run(&["cluster", "revoke", "ann"]);
    assert!(output.code == 5 && output.stdout.contains("on n1, n2 but not on n3"), "{output:?}");
    testnet.ok(&["testnet", "start", "n3"]);
    assert_fails(put(&testnet, &ann), "revoked");

    testnet.until_healthy();
    let output = testnet.ok(&["cluster", "revoke", "n3"]);
    assert!(output.contains("done: revoke n3, applied on n1, n2"), "{output}");
    assert_ne!(testnet.run(&["put", "k", "v", "-w", "all", "--strict"]).code, 0);
    testnet.ok(&["cluster", "renew", text(&testnet.dir()), "n3", "--new-keys"]);
    testnet.until_ok(&["put", "k", "v", "-w", "all", "--strict"]);
}

#[test]
fn followers_exit_when_their_access_is_removed() {
    let testnet = ProcessTestnet::up_with_partitions(1, 21_740, 8);
    let ann = issue(&testnet, "ann");
    testnet.ok(&["bucket", "create", "logs", "--kind", "strong", "--sorted", "--timeout", "30s"]);
    testnet.until_ok(&["log", "append", "jobs", "first", "--bucket", "logs"]);
    testnet.ok(&["put", "key", "value", "--sort", "a", "--bucket", "logs"]);
    let follow = || {
        let commands: [&[&str]; 2] = [&["watch", "key", "--sort", "a"], &["log", "follow", "jobs"]];
        let as_ann = |command: &[&str]| {
            Follower::start(&testnet, &[command, &["--cluster", text(&ann)]].concat())
        };
        commands.map(as_ann)
    };

    let followers = follow();
    testnet.ok(&["cluster", "ungrant", "ann", "write", "*"]);
    assert_eq!(followers.map(Follower::exit_code), [Some(1); 2]);

    testnet.ok(&["cluster", "grant", "ann", "write", "logs"]);
    let followers = follow();
    testnet.ok(&["cluster", "revoke", "ann"]);
    assert!(followers.map(Follower::exit_code).iter().all(|code| matches!(code, Some(1 | 4))));
}
