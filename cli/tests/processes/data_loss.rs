//! Real nodes that lose data. They restart with a new incarnation and recover the data from the
//! other nodes.

use std::{fs, path::PathBuf};

use crate::testnet::{CommandOutput, ProcessTestnet};

/// The magic number at the start of each WAL batch.
const BATCH_MAGIC: &[u8] = b"ATLB";

/// Returns the newest non-empty WAL file of a node.
pub fn newest_wal(testnet: &ProcessTestnet, node: u32) -> PathBuf {
    let store = testnet.dir().join(format!("n{node}/data/store"));
    let files = fs::read_dir(store).expect("the file is accessible").flatten();
    let is_log = |file: &fs::DirEntry| file.file_name().to_string_lossy().starts_with("log-");
    let is_used = |file: &fs::DirEntry| file.metadata().is_ok_and(|metadata| metadata.len() > 0);
    let logs = files.filter(|file| is_log(file) && is_used(file)).map(|file| file.path());
    logs.max().expect("a log")
}

/// Returns the `status` object of a node from `atoll status`.
fn status(testnet: &ProcessTestnet, node: usize) -> serde_json::Value {
    let node_status = |output: &CommandOutput| {
        let document: serde_json::Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        document["nodes"][node - 1]["status"].clone()
    };
    node_status(
        &testnet.until_output(&["status", "-o", "json"], |output| node_status(output).is_object()),
    )
}

fn incarnation(testnet: &ProcessTestnet, node: usize) -> u64 {
    status(testnet, node)["incarnation"].as_u64().expect("the node responds")
}

/// Writes twenty keys to all nodes.
fn fill(testnet: &ProcessTestnet) {
    testnet.until_healthy();
    for number in 0..20 {
        testnet.ok(&["put", &format!("k{number}"), "v", "-w", "all"]);
    }
}

/// Reads all twenty keys through `node`, which must not treat its own missing data as "not found".
fn assert_all_readable_via(testnet: &ProcessTestnet, node: &str) {
    for number in 0..20 {
        let key = format!("k{number}");
        assert!(testnet.ok(&["get", &key, "--via", node, "--strict"]).contains('v'), "{key}");
    }
}

/// A node detects data loss and never reuses a dot.
#[test]
fn wiped_node_restarts_with_a_new_incarnation_and_loses_nothing() {
    let testnet = ProcessTestnet::up(3, 24_200);
    fill(&testnet);
    let mut incarnations = vec![incarnation(&testnet, 2)];
    for _ in 1..=2 {
        let wiped = testnet.run(&["testnet", "fault", "add", "wipe", "n2"]);
        assert_eq!(wiped.code, 0, "{wiped:?}");
        assert!(wiped.stderr.contains("atoll testnet restart n2"), "{wiped:?}");
        assert!(
            testnet.dir().join("n2/node.key").exists(),
            "wiping must keep the node's credentials"
        );
        assert_eq!(
            fs::read_dir(testnet.dir().join("n2/data")).expect("the file exists").count(),
            0
        );
        testnet.ok(&["testnet", "restart", "n2"]);
        let new_incarnation = incarnation(&testnet, 2);
        assert!(
            !incarnations.contains(&new_incarnation),
            "{new_incarnation} after {incarnations:?}"
        );
        incarnations.push(new_incarnation);
        assert!(testnet.log(2).contains("is empty"), "{}", testnet.log(2));
        assert_all_readable_via(&testnet, "n2");
    }
    let document = testnet.ok(&["testnet", "fault", "add", "wipe", "n3", "-o", "json"]);
    let document: serde_json::Value = serde_json::from_str(&document).expect("JSON");
    assert_eq!(document["nodes"], serde_json::json!(["n3"]));
    assert!(document["next"].as_str().expect("a command").contains("restart n3"));
}

/// Simulates a manually emptied directory or a disk that failed to mount.
#[test]
fn emptied_data_directory_is_treated_as_data_loss() {
    let testnet = ProcessTestnet::up(3, 24_300);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    fs::remove_dir_all(testnet.dir().join("n2/data")).expect("the file is accessible");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    assert_all_readable_via(&testnet, "n2");
}

#[test]
fn wiped_node_serves_while_all_other_nodes_are_down() {
    let testnet = ProcessTestnet::up(3, 24_500);
    fill(&testnet);
    testnet.ok(&["testnet", "fault", "add", "wipe", "n2"]);
    testnet.ok(&["testnet", "kill", "n1", "n3"]);
    testnet.ok(&["testnet", "start", "n2"]);
    testnet.ok(&["put", "alone", "v", "--blind", "-w", "1", "--via", "n2"]);
    testnet.ok(&["testnet", "start", "--all"]);
    // n1 and n3 form a quorum before hinted handoff has delivered the write
    assert_eq!(testnet.until_ok(&["get", "alone", "--raw", "--via", "n1"]), "v");
    assert_all_readable_via(&testnet, "n2");
}

/// Regression test: after the data directories were copied, or a disk was renumbered at reboot, no
/// node served requests again.
#[test]
#[ignore = "slow"]
fn copied_data_directories_are_not_treated_as_data_loss() {
    let testnet = ProcessTestnet::up(3, 24_400);
    fill(&testnet);
    testnet.ok(&["testnet", "stop", "--all"]);
    for node in ["n1", "n2", "n3"] {
        let data = testnet.dir().join(node).join("data");
        let copy = testnet.dir().join(node).join("copy");
        crate::start::copy_dir(&data, &copy);
        fs::remove_dir_all(&data).expect("the file is accessible");
        fs::rename(&copy, &data).expect("the file is accessible");
    }
    testnet.ok(&["testnet", "start", "--all"]);
    for node in 1..=3 {
        assert_eq!(status(&testnet, node)["unverified_partitions"], 0);
        assert_all_readable_via(&testnet, &format!("n{node}"));
    }
}

/// One bit flips in the middle of the WAL, and one copy of the manifest is overwritten.
#[test]
fn corrupt_wal_header_and_manifest_lose_nothing() {
    let testnet = ProcessTestnet::up(3, 24_700);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    let path = newest_wal(&testnet, 2);
    let mut bytes = fs::read(&path).expect("the file is accessible");
    let windows = bytes.windows(BATCH_MAGIC.len()).enumerate();
    let batch_offsets =
        windows.filter(|(_, window)| *window == BATCH_MAGIC).map(|(offset, _)| offset);
    let batch_offsets: Vec<usize> = batch_offsets.collect();
    assert!(batch_offsets.len() > 10, "unexpected WAL format");
    bytes[batch_offsets[batch_offsets.len() / 2]] ^= 0x10;
    fs::write(&path, bytes).expect("the file is accessible");
    fs::write(path.with_file_name("manifest"), "garbage").expect("the file is accessible");
    testnet.ok(&["testnet", "start", "n2"]);
    assert!(!testnet.log(2).contains("data loss detected"), "{}", testnet.log(2));
    assert_all_readable_via(&testnet, "n2");
}

/// The manifest is replaced by a directory, so the engine cannot open. The node exits with code 10,
/// and following its instructions fixes the problem.
#[test]
fn node_recovers_after_an_unopenable_store_is_moved_away() {
    let testnet = ProcessTestnet::up(3, 24_800);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    let data = testnet.dir().join("n2/data");
    let path = data.join("store/manifest");
    fs::remove_file(&path).expect("the file is accessible");
    fs::create_dir(&path).expect("the file is accessible");
    let refused = testnet.run(&["testnet", "start", "n2"]);
    assert_eq!(refused.code, 10, "{refused:?}");
    for fragment in ["n2/data/store elsewhere", "restart the node", "new incarnation"] {
        assert!(refused.stderr.contains(fragment), "{refused:?} does not mention {fragment}");
    }
    fs::rename(data.join("store"), testnet.dir().join("to-be-looked-into"))
        .expect("the file is accessible");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    assert_all_readable_via(&testnet, "n2");
}

/// The directory is replaced with an older copy while the node is stopped. The volatile mark and
/// the peers have seen a later start.
#[test]
fn rolled_back_data_directory_gets_a_new_incarnation() {
    let testnet = ProcessTestnet::up(3, 24_900);
    testnet.ok(&["testnet", "stop", "n2"]);
    let data = testnet.dir().join("n2/data");
    let backup = testnet.dir().join("backup");
    crate::start::copy_dir(&data, &backup);
    testnet.ok(&["testnet", "start", "n2"]);
    fill(&testnet);
    testnet.ok(&["testnet", "stop", "n2"]);
    fs::remove_dir_all(&data).expect("the file is accessible");
    fs::rename(&backup, &data).expect("the file is accessible");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    assert!(testnet.log(2).contains("data loss detected"), "{}", testnet.log(2));
    assert_all_readable_via(&testnet, "n2");
}

/// Crashes and clean restarts stay available while an owner is down.
///
/// Emptying the runtime directory stands in for the power failure.
#[test]
fn strong_keys_wait_for_a_dead_owner_only_after_a_power_failure() {
    let memory = tempfile::tempdir_in("/dev/shm").expect("a tmpfs");
    let runtime_directory = memory.path().to_str().expect("a plain path");
    let testnet = ProcessTestnet::up_with(3, 24_950, &[("RUNTIME_DIRECTORY", runtime_directory)]);
    testnet.create_bucket("bank", "strong");
    testnet.ok(&["testnet", "kill", "n3"]);
    for ending in ["kill", "stop", "kill"] {
        testnet.ok(&["testnet", ending, "n1"]);
        testnet.ok(&["testnet", "start", "n1"]);
        testnet.until_ok(&["put", "k", ending, "--bucket", "bank"]);
    }

    testnet.ok(&["testnet", "kill", "n1", "n2"]);
    for marks in fs::read_dir(memory.path()).expect("the directory exists").flatten() {
        fs::remove_dir_all(marks.path()).expect("the marks are ours");
    }
    testnet.ok(&["testnet", "start", "n1", "n2"]);
    for command in [&["put", "plain", "v"][..], &["get", "plain"], &["del", "plain"]] {
        testnet.until_ok(command);
    }
    let remedy = "atoll repair run --accept-loss";
    for command in [&["get", "k"][..], &["put", "k", "v"], &["tx", "-e", "put k v"]] {
        let command = [command, &["--bucket", "bank", "--timeout", "3s"]].concat();
        let refused = testnet
            .until_output(&command, |output| output.code == 0 || output.stderr.contains(remedy));
        assert_ne!(refused.code, 0, "{refused:?}");
    }
    testnet.until_output(&["status"], |output| output.stdout.contains(remedy));
    let accepted = testnet.run(&["repair", "run", "--accept-loss"]);
    assert!(accepted.stderr.contains("accepted the loss"), "{accepted:?}");
    assert!(testnet.until_ok(&["get", "k", "--bucket", "bank"]).contains("kill"));
}
