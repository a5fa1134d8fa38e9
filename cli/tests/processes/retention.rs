//! A series of backups in a directory. `testnet/system/test_s3.py` tests the same in an object
//! store.

use std::{fs, io::Read as _, io::Write as _, net::TcpStream, path::Path, process::Command};

use serde_json::Value;

use crate::testnet::ProcessTestnet;

#[test]
fn series_keeps_the_newest_backups_and_nodes_record_the_time() {
    let testnet = ProcessTestnet::up_with_partitions(1, 32_650, 16);
    let series = testnet.dir().join("series");
    let dir = series.to_str().expect("the path is UTF-8");
    let back_up = |value: &str| {
        testnet.ok(&["put", "key", value]);
        let arguments = ["cluster", "backup", dir, "--keep", "2", "--verify", "-o", "json"];
        serde_json::from_str::<Value>(&testnet.ok(&arguments)).expect("JSON")
    };
    let names = || {
        let entries = fs::read_dir(&series).expect("it exists").flatten();
        let mut names = Vec::from_iter(entries.map(|it| it.file_name().into_string().unwrap()));
        names.sort();
        names
    };
    assert_eq!(last_backup(), 0);
    back_up("first");
    fs::write(series.join("notes"), "not a backup").expect("writable");
    assert!(back_up("second")["reused_bytes"].as_u64() > Some(0));
    // An interrupted backup is resumed, and does not count toward the two.
    fs::create_dir(series.join("backup-000003")).expect("writable");
    fs::write(series.join("backup-000003/incomplete"), "").expect("writable");
    assert_eq!(back_up("third")["deleted"][0], format!("{dir}/backup-000001"));
    assert_eq!(names(), ["backup-000002", "backup-000003", "notes"]);

    let ambiguous = testnet.run(&["cluster", "restore", dir, "--bucket", "default", "--as", "a"]);
    assert!(ambiguous.code == 2 && ambiguous.stderr.contains("backup-000003"), "{ambiguous:?}");
    let second = format!("{dir}/backup-000002");
    testnet.ok(&["cluster", "restore", &second, "--bucket", "default", "--as", "old"]);
    assert_eq!(testnet.ok(&["get", "key", "--bucket", "old"]).trim(), "second");

    // A corrupt backup must not displace the last good one.
    fs::write(series.join("backup-000003/backup.toml"), "corrupt").expect("writable");
    let blocked = testnet.run(&["cluster", "backup", dir, "--keep", "2"]);
    assert!(blocked.code == 1 && blocked.stderr.contains("backup-000003"), "{blocked:?}");
    assert_eq!(names(), ["backup-000002", "backup-000003", "backup-000004", "notes"]);

    // A backup of an unknown format is never deleted.
    let manifest = series.join("backup-000003/backup.toml");
    fs::write(&manifest, "format = 99\n").expect("writable");
    let refused = testnet.run(&["cluster", "backup", dir, "--keep", "1"]);
    assert!(refused.code != 0 && refused.stderr.contains("format 99"), "{refused:?}");
    assert!(manifest.exists());

    // Neither is one that cannot be identified, however old it is.
    fs::remove_dir_all(series.join("backup-000003")).expect("writable");
    let manifest = series.join("backup-000002/backup.toml");
    let intact = fs::read_to_string(&manifest).expect("readable");
    let assert_kept = |reason: &str| {
        let refused = testnet.run(&["cluster", "backup", dir, "--keep", "1"]);
        assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
        assert!(series.join("backup-000002/n1/files.json").exists());
    };
    fs::write(&manifest, intact.replace("\nformat = ", "\nformat = 9")).expect("writable");
    assert_kept("has backup format 9");
    let next = testnet.dir().join("next");
    let incremental =
        ["cluster", "backup", next.to_str().expect("UTF-8"), "--incremental", &second];
    let warned = testnet.run(&incremental);
    assert!(warned.code == 0 && warned.stderr.contains("has backup format 9"), "{warned:?}");
    fs::write(&manifest, intact.replace("\nepoch = ", "\nepoch = 9")).expect("writable");
    assert_kept("is corrupt");
    fs::remove_file(&manifest).expect("writable");
    let view_file = series.join("backup-000002/view.json");
    let view = fs::read_to_string(&view_file).expect("readable");
    let cluster = serde_json::from_str::<Value>(&view).expect("JSON")["cluster"].to_string();
    let other = format!("{:?}", "07".repeat(16));
    fs::write(&view_file, view.replace(&cluster, &other)).expect("writable");
    assert_kept("another cluster");
    fs::remove_file(&view_file).expect("writable");
    assert_kept("neither backup.toml nor view.json");

    // An interrupted deletion is continued.
    fs::write(&view_file, view).expect("writable");
    testnet.ok(&["cluster", "backup", dir, "--keep", "1"]);
    assert_eq!(names().len(), 2, "{:?}", names());

    let recorded = last_backup();
    assert!(recorded > 0);
    testnet.ok(&["testnet", "restart", "n1"]);
    testnet.until_healthy();
    assert_eq!(last_backup(), recorded);
}

/// A restart does not rely on the page cache, and new directories are durable.
///
/// The name of a directory is durable only after its parent has been synced.
#[test]
fn every_new_directory_is_synced_in_its_parent() {
    let testnet = ProcessTestnet::up_with_partitions(1, 32_660, 16);
    let root = testnet.dir().canonicalize().expect("it exists");
    let path = |name: &str| root.join(name).display().to_string();
    let assert_synced = |arguments: &[&str]| {
        let atoll = testnet.command(arguments);
        let mut strace = Command::new("strace");
        strace.args(["-fyz", "-e", "trace=/mkdir|fsync", "-o", &path("trace")]);
        strace.arg(atoll.get_program()).args(arguments);
        strace.envs(atoll.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = strace.output().expect("strace is installed");
        assert!(output.status.success(), "{output:?}");
        let trace = fs::read_to_string(path("trace")).expect("readable");
        assert!(trace.contains("mkdir"), "{trace}");
        for (at, _) in trace.match_indices("mkdir") {
            let created = Path::new(trace[at..].split('"').nth(1).expect("a path"));
            let parent = created.parent().expect("an absolute path").canonicalize();
            let sync = format!("<{}>)", parent.expect("it exists").display());
            assert!(trace[at..].contains(&sync), "{created:?} in {trace}");
        }
    };
    assert_synced(&["cluster", "init", &path("clusters/prod")]);
    assert_synced(&["cluster", "backup", &path("backups/series"), "--keep", "1"]);
    testnet.ok(&["testnet", "down"]);
    assert_synced(&["cluster", "restore", &path("backups/series/backup-000001"), "--set-aside"]);
}

#[test]
fn series_does_not_delete_through_a_link() {
    let testnet = ProcessTestnet::up_with_partitions(1, 24_970, 4);
    let series = testnet.dir().join("series");
    let archive = testnet.dir().join("archive");
    let backup = ["cluster", "backup", series.to_str().expect("a plain path"), "--keep", "1"];
    testnet.ok(&backup);
    fs::rename(series.join("backup-000001"), &archive).expect("the backup exists");
    std::os::unix::fs::symlink(&archive, series.join("backup-000001")).expect("a new link");
    testnet.ok(&backup);
    assert!(archive.join("backup.toml").exists());
}

/// Regression test: the backup was written to a local directory named after the scheme.
#[test]
fn backup_to_an_unsupported_url_is_refused() {
    let (testnet, dir) = (ProcessTestnet::shared(1), tempfile::tempdir().expect("a directory"));
    let mut command = testnet.command(&["cluster", "backup", "gs://bucket/monday"]);
    let output = command.current_dir(dir.path()).output().expect("the program runs");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    assert_eq!(fs::read_dir(dir.path()).expect("it exists").count(), 0);
}

fn last_backup() -> u64 {
    let (mut socket, mut text) =
        (TcpStream::connect("127.0.0.1:32650").expect("up"), String::new());
    socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").expect("connected");
    socket.read_to_string(&mut text).expect("a response");
    let value = text.lines().find_map(|it| it.strip_prefix("atoll_last_backup_timestamp_seconds "));
    value.expect("the metric exists").parse().expect("a number")
}
