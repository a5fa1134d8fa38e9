//! A bucket that is restored from a backup equals the one in the backup.

use std::process::Stdio;

use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

const OPERATION: &str = "0123456789abcdef0123456789abcdef";

/// A testnet whose commands are given as one line.
struct Shell(ProcessTestnet);

impl Shell {
    fn ok(&self, line: &str) -> String {
        self.0.ok(&Vec::from_iter(line.split(' ')))
    }

    fn code(&self, line: &str) -> i32 {
        self.0.run(&Vec::from_iter(line.split(' '))).code
    }

    fn backup_dir(&self) -> String {
        self.0.dir().join("backup").display().to_string()
    }

    fn buckets(&self) -> Vec<Value> {
        let list: Value = serde_json::from_str(&self.ok("bucket list -o json")).expect("JSON");
        list["buckets"].as_array().expect("a list").clone()
    }

    /// Returns the definition and the sorted entries of a bucket.
    fn contents(&self, bucket: &str) -> (Vec<Value>, Vec<String>) {
        let buckets = self.buckets();
        let found = buckets.iter().find(|it| it["qualified_name"] == bucket).expect("it exists");
        let fields = ["kind", "n", "sorted", "index", "feed", "properties"];
        let export = self.ok(&format!("export --bucket {bucket}"));
        let entries = export.lines().filter(|line| line.starts_with("{\"key\""));
        let mut entries: Vec<String> = entries.map(String::from).collect();
        entries.sort();
        assert!(!entries.is_empty(), "{bucket} is empty");
        (fields.map(|field| found[field].clone()).into(), entries)
    }
}

/// A restored bucket equals the one in the backup, and appears completely or not at all.
///
/// Regression test: the keys were written as by a client, so the first one above a limit ended the
/// restore.
#[test]
#[ignore = "slow"]
fn every_kind_is_restored_with_its_properties_and_keys_above_the_limits() {
    let shell = Shell(ProcessTestnet::up_with_faults(3, 30_900));
    let kinds = ["register", "lww", "counter", "set", "flag", "max", "map", "strong"];
    for kind in kinds {
        shell.ok(&format!("bucket create {kind} --kind {kind} --feed --ttl 2h --timeout 20s"));
    }
    let fields = |prefix| Vec::from_iter((0..600).map(|at| format!("{prefix}{at}:counter+=1")));
    shell.ok("testnet fault add isolate n1");
    shell.ok(&format!("map update big {} --bucket map --via n1 -w 1 -r 1", fields("a").join(" ")));
    shell.ok(&format!("map update big {} --bucket map --via n2", fields("b").join(" ")));
    shell.ok("testnet heal");
    shell.0.until_ok(&["get", "big", "--bucket", "map", "-r", "all", "--strict"]);
    for line in [
        "put k one --blind --ttl 1h --bucket register",
        "put k two --blind --ttl forever --bucket register",
        "put k longer-than-the-limit --bucket lww",
        "put k longer-than-the-limit --bucket strong",
        "counter incr k 5 --bucket counter",
        &format!("counter incr k 2 --operation {OPERATION} --bucket counter"),
        "set add k a b --ttl 1h --bucket set",
        "flag on k --bucket flag",
        "max put k 7 --ttl forever --bucket max",
        "map update k s:set+=a r:register=b m:map/l:lww=c x:max=1 f:flag=on --bucket map",
        "bucket alter lww --value-bytes-max 3",
        "bucket alter strong --value-bytes-max 3",
    ] {
        shell.ok(line);
    }
    shell.ok(&format!("cluster backup {}", shell.backup_dir()));
    shell.ok("testnet kill n3");
    for kind in kinds {
        shell.ok(&format!("cluster restore {} --bucket {kind} --as {kind}2", shell.backup_dir()));
        assert_eq!(shell.contents(&format!("{kind}2")), shell.contents(kind));
    }
    shell.ok(&format!("counter incr k 2 --operation {OPERATION} --bucket counter2"));
    shell.ok("counter incr k 1 --bucket counter2");
    assert_eq!(shell.ok("counter get k --bucket counter2 -o plain").trim(), "8");
    assert!(shell.ok("changes --bucket lww2").contains("longer-than-the-limit"));
}

/// A restored bucket equals the one in the backup, and appears completely or not at all.
#[test]
fn logs_tokens_revisions_and_operation_ids_survive_and_no_position_is_reused() {
    let shell = Shell(ProcessTestnet::up_with_partitions(1, 30_930, 16));
    shell.ok("bucket create s --kind strong --timeout 20s");
    shell.ok("bucket create logs --kind strong --sorted --timeout 20s");
    let number = |line: &str| -> u64 { shell.ok(line).trim().parse().expect("a number") };
    let append = |entry| number(&format!("log append l {entry} --bucket logs -o plain"));
    let token = || number("lock job --bucket s -- printenv ATOLL_LOCK_TOKEN");
    let revision = || {
        let read: Value = serde_json::from_str(&shell.ok("get n --bucket s -o json")).unwrap();
        read["revision"].as_u64().expect("a revision")
    };
    let increment = format!("counter incr n 5 --operation {OPERATION} --bucket s");
    let offsets = ["a", "b", "c"].map(append);
    shell.ok(&format!("log trim l {} --bucket logs", offsets[1]));
    let (old_token, fenced_token) = (token(), token());
    shell.ok(&format!("put fenced x --fencing-token {fenced_token} --bucket s"));
    shell.ok("del fenced --bucket s");
    shell.ok(&increment);
    let (saved_revision, saved_log) = (revision(), shell.ok("log read l --bucket logs"));
    shell.ok(&format!("cluster backup {}", shell.backup_dir()));
    shell.ok("put n 100 --bucket s");
    let (lost_offset, lost_token, lost_revision) = (append("lost"), token(), revision());

    for bucket in ["s", "logs"] {
        shell.ok(&format!("cluster restore {} --bucket {bucket} --overwrite", shell.backup_dir()));
    }
    assert_eq!((revision(), shell.ok("log read l --bucket logs")), (saved_revision, saved_log));
    assert_eq!(shell.code("log read l --after 0 --bucket logs"), 16, "the trim point is kept");
    assert!(append("d") > lost_offset && token() > lost_token);
    assert_eq!(shell.code(&format!("log read l --after {lost_offset} --bucket logs")), 15);
    assert_eq!(shell.code(&format!("put fenced y --fencing-token {old_token} --bucket s")), 8);
    shell.ok(&increment);
    assert_eq!(shell.ok("get n --raw --bucket s"), "5");
    shell.ok(&format!("put n 6 --if-revision {saved_revision} --bucket s"));
    assert!(revision() > lost_revision);

    shell.ok(&format!("cluster restore {} --bucket s --as t", shell.backup_dir()));
    let put = |token: u64| shell.code(&format!("put fenced y --fencing-token {token} --bucket t"));
    let renamed_token = number("lock job --bucket t -- printenv ATOLL_LOCK_TOKEN");
    assert_eq!([old_token, renamed_token, renamed_token + 1].map(put), [8, 0, 8]);
}

/// A restored bucket equals the one in the backup, and appears completely or not at all.
#[test]
fn interrupted_restore_leaves_the_bucket_unchanged_and_can_be_repeated() {
    let shell = Shell(ProcessTestnet::up_with_faults(1, 30_960));
    shell.ok("bucket create b --kind lww --timeout 20s");
    let pairs = Vec::from_iter((0..2000).map(|at| format!("{at}=old")));
    shell.ok(&format!("mput {} --bucket b", pairs.join(" ")));
    shell.ok(&format!("cluster backup {}", shell.backup_dir()));
    let saved = shell.contents("b");
    shell.ok("put 7 new --bucket b");
    let current = shell.contents("b");

    // With this disk, the restore needs at least 2000 / 64 seconds.
    shell.ok("testnet fault add disk-slow n1 1s");
    let line = format!("cluster restore {} --bucket b --overwrite", shell.backup_dir());
    let mut restore = shell.0.command(&Vec::from_iter(line.split(' ')));
    let mut restore = restore.stderr(Stdio::null()).spawn().expect("the program runs");
    let incomplete = || shell.buckets().into_iter().find(|bucket| bucket["incomplete"] == true);
    until("the bucket is staged", || incomplete().is_some());
    restore.kill().and_then(|()| restore.wait()).expect("it is a child");
    shell.ok("testnet heal --all");
    assert_eq!(shell.contents("b"), current);
    let staged = incomplete().expect("it remains")["qualified_name"].clone();
    assert_ne!(shell.code(&format!("put k v --blind --bucket {}", staged.as_str().unwrap())), 0);

    shell.ok(&line);
    assert_eq!((shell.contents("b"), incomplete()), (saved, None));
}
