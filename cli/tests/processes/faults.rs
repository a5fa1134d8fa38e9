//! Storage faults injected into node processes: exit codes, error messages and the availability of
//! the other nodes.

use std::{
    fs::{self, File},
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use atoll_client::{Client, ConsistencyLevel, NodeId, Options, QuorumRequest, RequestError};

use crate::testnet::{CommandOutput, ProcessTestnet};

/// A limit far above the duration of any step, even on a busy machine.
const WAIT_LIMIT: Duration = Duration::from_secs(60);

/// A node stops after a storage error.
///
/// The disk of n2 fails at its n-th write or fsync, for a sample of the fifty values that the
/// in-process test covers. Each time, the process exits with code 10 and reports the cause and the
/// next step. No write through the other nodes fails, and every acknowledged write remains
/// readable.
#[tokio::test]
async fn failed_write_or_fsync_stops_the_node_without_losing_writes() {
    let testnet = ProcessTestnet::up(3, 28_100);
    let client = testnet.client().await;
    let mut keys = Vec::new();
    for (option, operation) in [("--fail-write", "write"), ("--fail-sync", "fsync")] {
        for n in [1, 2, 3, 5, 17, 50] {
            testnet.ok(&["testnet", "stop", "n2"]);
            let n = n.to_string();
            let mut node = ChildNode::spawn(&testnet, 2, &["--allow-faults", option, &n]);
            let started = Instant::now();
            let code = loop {
                if let Some(status) =
                    node.process.try_wait().expect("the child process can be awaited")
                {
                    break status.code();
                }
                assert!(
                    started.elapsed() < WAIT_LIMIT,
                    "{option} {n}: the node is still running: {}",
                    node.log_text()
                );
                put(&client, &mut keys).await;
            };
            assert_eq!(code, Some(10), "{option} {n}: {}", node.log_text());
            let log_text = node.log_text();
            let last = log_text.lines().last().expect("the node logs the cause");
            for fragment in [&format!("{operation} {n} failed")[..], "then restart the node"] {
                assert!(last.contains(fragment), "{last:?} does not mention {fragment}");
            }
            put(&client, &mut keys).await;
            let newest = keys.last().expect("just written");
            assert_eq!(get(&client, newest).await, [newest.as_str()], "{option} {n}");
        }
    }
    testnet.ok(&["testnet", "start", "n2"]);
    for key in &keys {
        assert_eq!(get(&client, key).await, [key.as_str()]);
    }
    client.close().await;
}

/// Writes through n1 with a quorum of two durable acknowledgements.
async fn put(client: &Client, keys: &mut Vec<String>) {
    let key = format!("key-{}", keys.len());
    let options =
        Options { timeout: Some(WAIT_LIMIT / 2), via: Some(NodeId(1)), ..Options::default() };
    client.put(key.as_bytes(), key.clone(), None, &options).await.expect("two disks are healthy");
    keys.push(key);
}

async fn get(client: &Client, key: &str) -> Vec<String> {
    let quorum = QuorumRequest { r: Some(ConsistencyLevel::Count(2)), ..QuorumRequest::default() };
    let options = Options { timeout: Some(WAIT_LIMIT / 2), quorum, ..Options::default() };
    let read = client.get(key.as_bytes(), &options).await.expect("two nodes are up");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    read.values.iter().map(|value| text(&value.bytes)).collect()
}

/// Regression test: the connection used to break immediately, so the client could not report which
/// replicas had the write.
#[tokio::test]
async fn pending_requests_get_a_response_when_the_coordinator_disk_fails() {
    let testnet = ProcessTestnet::up(3, 28_200);
    testnet.ok(&["testnet", "restart", "n1", "--allow-faults", "--fail-sync", "8"]);
    let client = testnet.client().await;
    let all = QuorumRequest { w: Some(ConsistencyLevel::Count(3)), ..QuorumRequest::default() };
    let (timeout, via) = (Some(WAIT_LIMIT / 2), Some(NodeId(1)));
    let options = Options { timeout, via, quorum: all, ..Options::default() };
    let mut failed = Vec::new();
    while failed.is_empty() {
        let keys: Vec<String> = (0..8).map(|number| format!("key-{number}")).collect();
        let puts = keys.iter().map(|key| client.put(key.as_bytes(), "v", None, &options));
        let responses = futures_util::future::join_all(puts).await;
        failed = responses.into_iter().filter_map(Result::err).collect();
    }
    for error in failed {
        assert!(matches!(error, RequestError::Failed(_)), "no answer: {error}");
    }
    client.close().await;
}

/// Fault injection is never enabled by accident and never silently ignored.
#[test]
fn storage_faults_require_allow_faults_and_a_restart() {
    let testnet = ProcessTestnet::up(1, 28_300);
    let assert_refused = |output: CommandOutput, code: i32, fragments: &[&str]| {
        assert_eq!(output.code, code, "{output:?}");
        for fragment in fragments {
            assert!(
                output.stderr.contains(fragment),
                "{:?} does not mention {fragment}",
                output.stderr
            );
        }
    };
    let config = testnet.node_config(1);
    let config = config.to_str().expect("the path is UTF-8");
    let faulty = &["--allow-faults", "--fail-sync", "1"];
    assert_refused(
        testnet.run(&["node", "run", "--config", config, "--fail-write", "7"]),
        2,
        &["--fail-write", "--allow-faults"],
    );
    assert_refused(
        testnet.run(&["testnet", "restart", "n1", "--fail-sync", "7"]),
        2,
        &["--fail-sync", "--allow-faults"],
    );
    assert_refused(
        testnet.run(&[&["testnet", "start", "n1"][..], faulty].concat()),
        2,
        &["n1", "restart"],
    );
    testnet.ok(&["put", "k", "the node is still running"]);
    assert_refused(
        testnet.run(&[&["testnet", "restart", "n1"][..], faulty].concat()),
        10,
        &["fsync 1 failed", "restart the node"],
    );
    fs::write(data_dir(&testnet, 1).join("faults.toml"), "free_bites = 1")
        .expect("the file is accessible");
    assert_refused(
        testnet.run(&["testnet", "start", "n1", "--allow-faults"]),
        2,
        &["faults.toml", "free_bites"],
    );
    // without --allow-faults, both the file and the flags of the previous start are ignored
    testnet.ok(&["testnet", "start", "n1"]);
    testnet.ok(&["put", "k", "v"]);
}

/// The other nodes are unaffected. If all disks are full, a write is rejected as read-only.
#[test]
fn node_with_full_disk_is_read_only_until_space_is_freed() {
    let testnet = ProcessTestnet::up(3, 28_400);
    testnet.ok(&["testnet", "restart", "--all", "--allow-faults"]);
    testnet.until_healthy();
    testnet.ok(&["put", "k", "before", "-w", "3"]);
    let fill_disk = |node: u32| {
        fs::write(data_dir(&testnet, node).join("faults.toml"), "free_bytes = 1_000_000")
            .expect("the file is accessible");
    };
    let free_disk = |node: u32| {
        fs::remove_file(data_dir(&testnet, node).join("faults.toml")).expect("written before");
    };

    fill_disk(2);
    let output = testnet.until_output(&["status"], |output| {
        output.stdout.contains("read-only: free space 976.6 KiB is")
    });
    assert_eq!(output.code, 5, "{output:?}");
    assert!(testnet.ok(&["get", "k", "--via", "n2", "-r", "3"]).contains("before"));
    testnet.ok(&["put", "k", "after", "--via", "n1"]);
    let output = testnet.run(&["put", "l", "v", "-w", "3", "--via", "n1"]);
    assert_eq!(output.code, 6, "only two of three nodes can store the write: {output:?}");
    assert!(output.stderr.contains("n2 refused"), "{output:?}");

    fill_disk(1);
    fill_disk(3);
    testnet.until_output(&["status"], |output| output.stdout.matches("read-only").count() == 3);
    let output = testnet.run(&["put", "m", "v"]);
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("read-only: free space"), "{output:?}");
    testnet.until_output(&["explain", "m"], |output| {
        output.stdout.contains("unavailable: too many nodes are read-only")
    });
    let gateway = crate::gateways::http_client(&testnet);
    crate::testnet::until("the gateway is ready but reports that writes have no majority", || {
        gateway.metric("atoll_cluster_partitions_without_write_majority") == Some(1024)
            && gateway.status_code("/readyz") == 200
    });

    (1..=3).for_each(free_disk);
    testnet.until_output(&["status"], |output| output.code == 0);
    testnet.ok(&["put", "m", "v", "-w", "3"]);
    assert!(testnet.ok(&["get", "k", "-r", "3"]).contains("after"));
}

fn data_dir(testnet: &ProcessTestnet, node: u32) -> PathBuf {
    testnet.dir().join(format!("n{node}/data"))
}

/// A node that runs as a child of the test, so that its exit code can be observed.
struct ChildNode {
    process: Child,
    log: PathBuf,
}

impl ChildNode {
    fn spawn(testnet: &ProcessTestnet, node: u32, arguments: &[&str]) -> ChildNode {
        let log = testnet.dir().join(format!("n{node}/log-of-test"));
        let process = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(["node", "run", "--config"])
            .arg(testnet.node_config(node))
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).expect("writable"))
            .spawn()
            .expect("the program runs");
        ChildNode { process, log }
    }

    fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }
}

impl Drop for ChildNode {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
