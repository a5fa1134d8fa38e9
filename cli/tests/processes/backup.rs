//! Backup and restore, as a person does it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use atoll_client::Options;
use serde_json::Value;

use crate::testnet::{Ran, Testnet, until};

fn json(text: &str) -> Value {
    serde_json::from_str(text).expect("JSON")
}

fn path(folder: &Path) -> &str {
    folder.to_str().expect("plain names")
}

/// A folder for backups that goes with the test.
fn place() -> (tempfile::TempDir, PathBuf) {
    let folder = tempfile::tempdir().expect("a directory");
    let backup = folder.path().join("monday");
    (folder, backup)
}

/// Refused: exit 2, these words, and a command that helps.
fn refused(ran: &Ran, words: &[&str]) {
    assert_eq!(ran.code, 2, "{ran:?}");
    for word in words.iter().chain(&["try"]) {
        assert!(ran.stderr.contains(word), "no {word:?} in {ran:?}");
    }
}

/// Puts `load-0`, `load-1` and so on until told to stop; gives how many were acknowledged.
async fn load(testnet: &Testnet, acknowledged: Arc<AtomicU32>, stop: Arc<AtomicBool>) {
    let client = testnet.client().await;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("load-{number}");
        client.put(key.as_bytes(), "v", None, &Options::default()).await.expect("all nodes are up");
        acknowledged.store(number + 1, Ordering::SeqCst);
    }
    client.close().await;
}

/// A testnet is backed up under load, removed with everything, and comes back from the backup: each write that was acknowledged
/// before the backup began is read, and the ring can change again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_whole_testnet_comes_back() {
    let testnet = Arc::new(Testnet::up_with_partitions(3, 30_100, 64));
    let (_folder, backup) = place();
    testnet.create_bucket("tags", "set");
    testnet.ok(&["set", "add", "colours", "red", "--bucket", "tags"]);
    let (acknowledged, stop) = (Arc::new(AtomicU32::new(0)), Arc::new(AtomicBool::new(false)));
    let loading = tokio::spawn({
        let (testnet, acknowledged, stop) = (testnet.clone(), acknowledged.clone(), stop.clone());
        async move { load(&testnet, acknowledged, stop).await }
    });
    let (before, report) = tokio::task::spawn_blocking({
        let (testnet, backup) = (testnet.clone(), backup.clone());
        move || {
            until("something is written", || acknowledged.load(Ordering::SeqCst) > 100);
            let before = acknowledged.load(Ordering::SeqCst);
            (before, testnet.ok(&["cluster", "backup", path(&backup), "--verify", "-o", "json"]))
        }
    })
    .await
    .expect("no panic");
    stop.store(true, Ordering::Relaxed);
    loading.await.expect("no panic");
    let report = json(&report);
    assert_eq!(report["schema"], "atoll.cluster-backup/v1");
    assert_eq!(report["nodes"].as_array().map(Vec::len), Some(3));

    testnet.ok(&["testnet", "down", "--remove"]);
    assert!(!testnet.folder().exists());
    assert!(report["created"] == true && report["verification"]["ok"] == true, "{report}");
    let report = json(&testnet.ok(&["cluster", "backup", path(&backup), "--verify", "-o", "json"]));
    assert!(report["created"] == false && report["verification"]["ok"] == true, "{report}");
    let restored = json(&testnet.ok(&["cluster", "restore", path(&backup), "-o", "json"]));
    assert_eq!(restored["schema"], "atoll.cluster-restore/v1");
    assert_eq!(restored["testnet"], "dev");
    testnet.ok(&["testnet", "up"]);

    let client = testnet.client().await;
    for number in 0..before {
        let got = client.get(format!("load-{number}").as_bytes(), &Options::default()).await;
        assert!(!got.expect("all nodes are up").values.is_empty(), "load-{number} of {before}");
    }
    client.close().await;
    assert!(testnet.ok(&["set", "members", "colours", "--bucket", "tags"]).contains("red"));
    until("the voters agree again", || {
        // The exit code stays 5 until the restored nodes have verified their data.
        let status = json(&testnet.run(&["status", "-o", "json"]).stdout);
        let all_up = (0..3).all(|node| status["nodes"][node]["state"] == "up");
        all_up && status["frozen"].is_null() && status["voters"].as_array().map(Vec::len) == Some(3)
    });
    testnet.ok(&["cluster", "alter", "n2", "--weight", "2", "--yes", "--wait"]);
}

/// One node has lost its disk. It comes back from the backup, the others bring it the rest, and what they had acknowledged
/// since the backup stays.
#[test]
fn one_node_comes_back_among_the_living() {
    let testnet = Testnet::up(3, 30_200);
    let (_folder, backup) = place();
    testnet.ok(&["put", "old", "1", "-w", "all"]);
    testnet.ok(&["cluster", "backup", path(&backup)]);
    testnet.ok(&["put", "old", "2", "-w", "all"]);
    testnet.ok(&["put", "new", "3", "-w", "all"]);
    testnet.ok(&["testnet", "fault", "add", "wipe", "n2"]);
    let config = testnet.node_config(2);
    let restore = ["cluster", "restore", path(&backup), "--config", path(&config)];
    until("the others know that it is gone", || testnet.run(&restore).code == 0);
    testnet.ok(&["testnet", "start", "n2"]);
    assert!(testnet.log(2).contains("restored from the backup of"), "{}", testnet.log(2));
    for (key, value) in [("old", "2"), ("new", "3")] {
        let got = testnet.ok(&["get", key, "--via", "n2", "--strict", "-o", "json"]);
        assert!(got.contains(&format!("\"{value}\"")), "{got}");
    }
    refused(&testnet.run(&restore), &["holds data already", "--set-aside"]);
}

/// Whatever can be seen to be wrong is refused with the reason and what to type, and nothing is changed.
#[test]
fn what_is_refused() {
    let testnet = Testnet::up(2, 30_300);
    let (folder, backup) = place();
    testnet.ok(&["put", "k", "v", "-w", "all"]);
    testnet.ok(&["cluster", "backup", path(&backup)]);
    let config = testnet.node_config(1);
    let restore = ["cluster", "restore", path(&backup), "--config", path(&config)];

    refused(&testnet.run(&["cluster", "backup", path(&backup)]), &["not empty"]);
    refused(&testnet.run(&["cluster", "restore", path(folder.path())]), &["no whole backup"]);
    refused(&testnet.run(&["cluster", "restore", path(&backup)]), &["runs", "testnet down dev"]);
    refused(&testnet.run(&restore), &["holds data already", "--set-aside"]);
    let aside = [&restore[..], &["--set-aside"]].concat();
    refused(&testnet.run(&aside), &["n1 runs", "stop n1"]);

    // n1 is gone, n2 lives
    testnet.ok(&["testnet", "fault", "add", "wipe", "n1"]);
    let whole = [&restore[..], &["--whole-cluster"]].concat();
    until("n2 knows that n1 is gone", || {
        let ran = testnet.run(&whole);
        refused(&ran, &["runs"]);
        ran.stderr.contains("n2 runs") && ran.stderr.contains("without --whole-cluster")
    });
    assert_eq!(fs::read_dir(testnet.folder().join("n1/data")).expect("there").count(), 0);

    // nobody lives
    testnet.ok(&["testnet", "down"]);
    refused(&testnet.run(&restore), &["no other node answers", "--whole-cluster"]);
    refused(&testnet.run(&["cluster", "restore", path(&backup)]), &["n2", "holds data already"]);

    // a file that is cut, one with a byte that changed, and one of another backup
    let file = backup.join("n1.rows");
    let good = fs::read(&file).expect("written");
    let mut changed = good.clone();
    changed[good.len() / 2] ^= 1;
    for (bytes, word) in
        [(&good[..good.len() - 9], "is not whole"), (&changed, "is damaged in page")]
    {
        fs::write(&file, bytes).expect("ours");
        refused(&testnet.run(&whole), &[word, "earlier one"]);
        let ran = testnet.run(&["cluster", "backup", path(&backup), "--verify", "-o", "json"]);
        assert!(ran.code == 1 && ran.stderr.contains(&format!("n1.rows {word}")), "{ran:?}");
        assert_eq!(json(&ran.stdout)["verification"]["ok"], false);
    }
    fs::copy(backup.join("n2.rows"), &file).expect("ours");
    refused(&testnet.run(&whole), &["not the file that was written for n1"]);
    fs::write(&file, good).expect("ours");

    // another cluster's settings
    let other = folder.path().join("other");
    let init = ["cluster", "init", path(&other), "--node", "127.0.0.1:30390", "--replicas", "1"];
    testnet.ok(&init);
    let config = other.join("n1/node.toml");
    let strange = ["cluster", "restore", path(&backup), "--config", path(&config)];
    refused(&testnet.run(&strange), &["is of cluster", "belongs to cluster"]);
    assert!(!other.join("n1/data").exists());
}

/// A node that is down is not forgotten silently: it must be left out by name.
#[test]
fn a_node_that_is_down_is_named() {
    let testnet = Testnet::up(3, 30_400);
    let (_folder, backup) = place();
    testnet.ok(&["testnet", "kill", "n3"]);
    let ran = testnet.run(&["cluster", "backup", path(&backup)]);
    assert!(ran.code != 0 && ran.stderr.contains("--without n3"), "{ran:?}");
    assert!(!backup.exists());
    let made = testnet.ok(&["cluster", "backup", path(&backup), "--without", "n3"]);
    assert!(made.contains("n3 is not in it"), "{made}");
    assert!(backup.join("n2.rows").exists() && !backup.join("n3.rows").exists());
}
