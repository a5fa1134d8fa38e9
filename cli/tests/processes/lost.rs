//! Real nodes that have lost something: they come back under a new incarnation, and the others have what they lost.

use std::{fs, path::PathBuf};

use crate::testnet::{Ran, Testnet};

/// What begins each batch in the log of the engine.
const BATCH_BEGINS: &[u8] = b"ATLB";

/// The newest file of a node's log that holds something.
pub fn journal(testnet: &Testnet, node: u32) -> PathBuf {
    let store = testnet.folder().join(format!("n{node}/data/store"));
    let files = fs::read_dir(store).expect("ours").flatten();
    let is_log = |file: &fs::DirEntry| file.file_name().to_string_lossy().starts_with("log-");
    let is_used = |file: &fs::DirEntry| file.metadata().is_ok_and(|about| about.len() > 0);
    let logs = files.filter(|file| is_log(file) && is_used(file)).map(|file| file.path());
    logs.max().expect("a log")
}

/// What a node says of itself in `atoll status`.
fn status(testnet: &Testnet, node: usize) -> serde_json::Value {
    let of_node = |ran: &Ran| {
        let document: serde_json::Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
        document["nodes"][node - 1]["status"].clone()
    };
    of_node(&testnet.until_ran(&["status", "-o", "json"], |ran| of_node(ran).is_object()))
}

fn incarnation(testnet: &Testnet, node: usize) -> u64 {
    status(testnet, node)["incarnation"].as_u64().expect("it answers")
}

/// Puts twenty keys on all nodes.
fn fill(testnet: &Testnet) {
    testnet.until_healthy();
    for number in 0..20 {
        testnet.ok(&["put", &format!("k{number}"), "v", "-w", "all"]);
    }
}

/// All twenty are found by reads that begin at the node that lost them: it does not take its silence for knowledge.
fn all_are_found_through(testnet: &Testnet, node: &str) {
    for number in 0..20 {
        let key = format!("k{number}");
        assert!(testnet.ok(&["get", &key, "--via", node, "--strict"]).contains('v'), "{key}");
    }
}

/// A disk is exchanged for an empty one, twice. The node comes back as another each time, and nothing is missing.
#[test]
fn a_wiped_node_comes_back_as_a_new_incarnation() {
    let testnet = Testnet::up(3, 24_200);
    fill(&testnet);
    let mut seen = vec![incarnation(&testnet, 2)];
    for _ in 1..=2 {
        let wiped = testnet.run(&["testnet", "fault", "add", "wipe", "n2"]);
        assert_eq!(wiped.code, 0, "{wiped:?}");
        assert!(wiped.stderr.contains("atoll testnet restart n2"), "{wiped:?}");
        assert!(testnet.folder().join("n2/node.key").exists(), "its credentials stay");
        assert_eq!(fs::read_dir(testnet.folder().join("n2/data")).expect("there").count(), 0);
        testnet.ok(&["testnet", "restart", "n2"]);
        let now = incarnation(&testnet, 2);
        assert!(!seen.contains(&now), "{now} after {seen:?}");
        seen.push(now);
        assert!(testnet.log(2).contains("is empty"), "{}", testnet.log(2));
        all_are_found_through(&testnet, "n2");
    }
    let document = testnet.ok(&["testnet", "fault", "add", "wipe", "n3", "-o", "json"]);
    let document: serde_json::Value = serde_json::from_str(&document).expect("JSON");
    assert_eq!(document["nodes"], serde_json::json!(["n3"]));
    assert!(document["next"].as_str().expect("a command").contains("restart n3"));
}

/// A directory that somebody emptied by hand, or a disk that did not come up: the same.
#[test]
fn an_emptied_data_directory_is_not_a_first_start() {
    let testnet = Testnet::up(3, 24_300);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    fs::remove_dir_all(testnet.folder().join("n2/data")).expect("ours");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    all_are_found_through(&testnet, "n2");
}

/// It needs no majority of the voters, and nobody else either.
#[test]
fn a_wiped_node_serves_without_a_majority() {
    let testnet = Testnet::up(3, 24_500);
    fill(&testnet);
    testnet.ok(&["testnet", "fault", "add", "wipe", "n2"]);
    testnet.ok(&["testnet", "kill", "n1", "n3"]);
    testnet.ok(&["testnet", "start", "n2"]);
    testnet.ok(&["put", "alone", "v", "--blind", "-w", "1", "--via", "n2"]);
    testnet.ok(&["testnet", "start", "--all"]);
    // n1 and n3 are a quorum before either has been handed the write
    assert_eq!(testnet.until_ok(&["get", "alone", "--raw", "--via", "n1"]), "v");
    all_are_found_through(&testnet, "n2");
}

/// A folder of a whole testnet is copied and the copy used; a disk is numbered anew at a reboot: nothing is lost, and nothing
/// says so. Once no node ever served again after that.
#[test]
fn a_copied_testnet_goes_on() {
    let testnet = Testnet::up(3, 24_400);
    fill(&testnet);
    testnet.ok(&["testnet", "stop", "--all"]);
    for node in ["n1", "n2", "n3"] {
        let data = testnet.folder().join(node).join("data");
        let copy = testnet.folder().join(node).join("copy");
        crate::start::copy_folder(&data, &copy);
        fs::remove_dir_all(&data).expect("ours");
        fs::rename(&copy, &data).expect("ours");
    }
    testnet.ok(&["testnet", "start", "--all"]);
    for node in 1..=3 {
        assert_eq!(status(&testnet, node)["partitions_in_doubt"], 0);
        all_are_found_through(&testnet, &format!("n{node}"));
    }
}

/// One bit flips in the middle of the WAL, and one copy of the manifest is overwritten.
#[test]
fn corrupt_wal_header_and_manifest_lose_nothing() {
    let testnet = Testnet::up(3, 24_700);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    let path = journal(&testnet, 2);
    let mut bytes = fs::read(&path).expect("ours");
    let windows = bytes.windows(BATCH_BEGINS.len()).enumerate();
    let begin = windows.filter(|(_, window)| *window == BATCH_BEGINS).map(|(at, _)| at);
    let begin: Vec<usize> = begin.collect();
    assert!(begin.len() > 10, "this is no log of the version that we know");
    bytes[begin[begin.len() / 2]] ^= 0x10;
    fs::write(&path, bytes).expect("ours");
    fs::write(path.with_file_name("manifest"), "garbage").expect("ours");
    testnet.ok(&["testnet", "start", "n2"]);
    assert!(!testnet.log(2).contains("has lost"), "{}", testnet.log(2));
    all_are_found_through(&testnet, "n2");
}

/// A directory has replaced the manifest: the engine does not open at all. The node ends with exit code 10 and says what to do, and doing
/// it helps.
#[test]
fn a_store_that_does_not_open_is_moved_away() {
    let testnet = Testnet::up(3, 24_800);
    fill(&testnet);
    testnet.ok(&["testnet", "kill", "n2"]);
    let data = testnet.folder().join("n2/data");
    let path = data.join("store/manifest");
    fs::remove_file(&path).expect("ours");
    fs::create_dir(&path).expect("ours");
    let refused = testnet.run(&["testnet", "start", "n2"]);
    assert_eq!(refused.code, 10, "{refused:?}");
    for word in ["n2/data/store away", "start the node again", "new incarnation"] {
        assert!(refused.stderr.contains(word), "{refused:?} does not speak of {word}");
    }
    fs::rename(data.join("store"), testnet.folder().join("to-be-looked-into")).expect("ours");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    all_are_found_through(&testnet, "n2");
}

/// A restored backup: the peers remember more. It is moved over the original while that is stopped.
#[test]
fn a_restored_directory_is_a_new_incarnation() {
    let testnet = Testnet::up(3, 24_900);
    testnet.ok(&["testnet", "stop", "n2"]);
    let data = testnet.folder().join("n2/data");
    let backup = testnet.folder().join("backup");
    crate::start::copy_folder(&data, &backup);
    testnet.ok(&["testnet", "start", "n2"]);
    fill(&testnet);
    testnet.ok(&["testnet", "stop", "n2"]);
    fs::remove_dir_all(&data).expect("ours");
    fs::rename(&backup, &data).expect("ours");
    testnet.ok(&["testnet", "start", "n2"]);
    assert_ne!(incarnation(&testnet, 2), 0);
    assert!(testnet.log(2).contains("remembers a start"), "{}", testnet.log(2));
    all_are_found_through(&testnet, "n2");
}
