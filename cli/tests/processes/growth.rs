//! Adding and removing nodes in a running cluster, with `testnet add` and `decommission` and with
//! the `cluster` commands.

use std::time::{Duration, Instant};

use atoll_client::{NodeId, Options, RequestError};
use serde_json::Value;

use crate::testnet::{CommandOutput, ProcessTestnet, until};

/// Every key must be readable throughout, and end up on all of its owners.
#[test]
#[ignore = "slow"]
fn keys_survive_adding_and_decommissioning_nodes() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_400, 64);
    let keys: Vec<String> = (0..40).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        testnet.ok(&["put", key, &format!("of {key}"), "-w", "all"]);
    }
    let assert_all_readable = |quorum: &str| {
        for key in &keys {
            let read = testnet.ok(&["get", key, "--raw", "-r", quorum]);
            assert_eq!(read, format!("of {key}"), "with r = {quorum}");
        }
    };

    let added: Value =
        serde_json::from_str(&testnet.ok(&["testnet", "add", "--zone", "z2", "-o", "json"]))
            .expect("JSON");
    assert_eq!((added["node"].as_str(), added["zone"].as_str()), (Some("n4"), Some("z2")));
    assert_all_readable("all");
    let status = cluster_status(&testnet);
    assert_eq!(nodes(&status), ["n1", "n2", "n3", "n4"]);
    let n4 = &status["nodes"][3];
    assert_eq!(n4["membership"], "active");
    assert!(n4["ownership"]["partitions"].as_u64().expect("a number") >= 32, "{n4}");

    testnet.ok(&["testnet", "decommission", "n2"]);
    assert_all_readable("all");
    assert_eq!(nodes(&cluster_status(&testnet)), ["n1", "n3", "n4"]);
    let refused = testnet.run(&["testnet", "start", "n2"]);
    assert!(refused.code == 2 && refused.stderr.contains("n1, n3, n4"), "{refused:?}");

    // the testnet restarts with the remaining nodes, and the removed node's ID is not reused
    testnet.ok(&["testnet", "down"]);
    testnet.ok(&["testnet", "up"]);
    testnet.until_healthy();
    assert_all_readable("quorum");
    let added = testnet.ok(&["testnet", "add", "-o", "plain"]);
    assert!(added.starts_with("n5\t"), "{added}");
    assert_all_readable("all");

    // a removed node that is started again exits with code 12
    let config = testnet.node_config(2);
    let config = config.to_str().expect("the path is UTF-8");
    let restarted = testnet.run(&["node", "run", "--config", config]);
    assert_eq!(restarted.code, 12, "{restarted:?}");
    let last = restarted.stderr.trim_end().lines().last().unwrap_or_default();
    assert!(last.contains("n2 was removed from the ring in epoch"), "{last}");
}

/// Regression test: a node that was registered but failed to start remained a member without
/// partitions, and the next `add` used a new ID.
#[test]
fn interrupted_testnet_add_is_resumed() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_900, 64);
    let failed = testnet.run(&["testnet", "add", "--allow-faults", "--fail-sync", "1"]);
    assert!(failed.stderr.contains("n4 owns no partitions"), "{failed:?}");
    assert_eq!(cluster_status(&testnet)["nodes"][3]["membership"], "joining");
    let added = testnet.ok(&["testnet", "add", "-o", "plain"]);
    assert!(added.starts_with("n4\t"), "{added}");
    let status = cluster_status(&testnet);
    assert_eq!(nodes(&status), ["n1", "n2", "n3", "n4"]);
    assert_eq!(status["nodes"][3]["membership"], "active");
    let added = testnet.ok(&["testnet", "add", "-o", "plain"]);
    assert!(added.starts_with("n5\t"), "{added}");
}

/// Regression test: `cluster leave` does not update the testnet, whose start then failed because
/// the removed node exited immediately.
#[test]
#[ignore = "slow"]
fn testnet_starts_after_nodes_were_removed_with_cluster_leave() {
    let testnet = ProcessTestnet::up_with_partitions(5, 27_500, 16);
    testnet.ok(&["put", "k", "kept", "-w", "all"]);
    testnet.ok(&["testnet", "kill", "n5"]);
    // An attempt that ends with an unknown outcome may still remove the node.
    testnet.until_output(&["cluster", "leave", "--dead", "n5", "--yes", "--wait"], |output| {
        output.code == 0 || output.stderr.contains("n5 is not a member")
    });
    testnet.ok(&["testnet", "down"]);
    let up = testnet.run(&["testnet", "up"]);
    assert_eq!(up.code, 0, "{up:?}");
    let removal_lines: Vec<&str> =
        up.stderr.lines().filter(|line| line.contains("has left the ring")).collect();
    assert!(
        matches!(removal_lines[..], [line] if line.contains("n5") && line.contains("files")),
        "{up:?}"
    );
    let up = testnet.run(&["testnet", "up"]);
    assert!(up.code == 0 && !up.stderr.contains("n5"), "the removal is reported only once: {up:?}");

    // the first node can also be removed while it runs; it then exits
    testnet.ok(&["cluster", "leave", "n1", "--yes", "--wait"]);
    until("the remaining nodes are healthy", || {
        let status = testnet.run(&["testnet", "status", "-o", "plain"]);
        let remaining: Vec<&str> = status.stdout.lines().filter_map(|line| line.get(..2)).collect();
        status.code == 0 && remaining == ["n2", "n3", "n4"]
    });
    testnet.ok(&["testnet", "restart", "all"]);
    testnet.until_healthy();
    assert_eq!(testnet.ok(&["get", "k", "--raw", "-r", "all"]), "kept");
    let gone = testnet.run(&["testnet", "start", "n1"]);
    assert!(gone.code == 2 && gone.stderr.contains("it has n2, n3, n4"), "{gone:?}");
    testnet.ok(&["testnet", "decommission", "n1"]); // nothing is left to do
}

/// Each rejected command must exit with 2, report the reason and the next step, and leave the epoch
/// unchanged.
#[test]
fn invalid_nodes_plans_and_membership_changes_are_rejected() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_500, 64);
    let dir = testnet.dir();
    let path_for =
        |name: &str| dir.parent().expect("a parent directory").join(name).display().to_string();
    let dir_text = dir.display().to_string();
    let address = free_address(26_550);
    let status = cluster_status(&testnet);
    let n1_address = status["nodes"][0]["address"].as_str().expect("an address");

    // Epochs only grow, so one comparison covers a series of commands.
    let epoch = || cluster_status(&testnet)["epoch"].as_u64().expect("a number");
    let assert_refused = |arguments: &[&str], fragments: &[&str]| {
        let output = testnet.run(arguments);
        assert_eq!(output.code, 2, "atoll {}: {output:?}", arguments.join(" "));
        for fragment in fragments {
            assert!(output.stderr.contains(fragment), "no {fragment:?} in {:?}", output.stderr);
        }
    };
    let assert_add_refused = |node: &str, fragments: &[&str]| {
        assert_refused(&["cluster", "credentials", &dir_text, "--add", node], fragments);
    };

    // an address in use, a weight of 0, and IDs of a member and of an earlier certificate
    let before = epoch();
    assert_add_refused(n1_address, &["already used by n1", "another"]);
    assert_add_refused(&format!("{address},weight=0"), &["weight 0"]);
    assert_add_refused(&format!("n1={address}"), &["cannot be reused"]);
    assert!(!dir.join("n4").exists());
    let added = testnet.ok(&["cluster", "credentials", &dir_text, "--add", &address, "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&added).expect("JSON")["nodes"][0]["node"], "n4");
    assert_add_refused(&format!("n4={address}"), &["cannot be reused"]);
    // nothing moves to a node that was not started
    assert_refused(&["cluster", "join", "n4", "--yes"], &["n4 is not registered", "credentials"]);

    // members
    assert_refused(
        &["cluster", "alter", "n1", "--weight", "0"],
        &["weight 0", "atoll cluster leave n1"],
    );
    assert_refused(&["cluster", "leave", "n1", "--yes"], &["2 nodes would be left", "--join"]);
    assert_refused(
        &["cluster", "leave", "--dead", "n1", "--yes"],
        &["n1 is responding", "atoll cluster leave n1"],
    );
    assert_refused(&["cluster", "leave", "n9", "--yes"], &["not a member", "atoll status"]);
    let config = testnet.node_config(1).display().to_string();
    let recover = ["cluster", "recover", "--from", "n1", "--yes", "--config", &config];
    assert_refused(&recover, &["n1 is still running", "stop n1"]);
    assert_refused(&["ring", "cancel", "--yes"], &["nothing to cancel"]);
    assert_refused(
        &["cluster", "alter", "n1", "--zone", "z9"],
        &["confirmation required", "--yes"],
    );
    assert_eq!(epoch(), before);

    // a plan is valid for one epoch
    let plan = path_for("zone.plan");
    std::fs::write(&plan, testnet.ok(&["cluster", "alter", "n1", "--zone", "z9", "--dry-run"]))
        .expect("writable");
    testnet.ok(&["ring", "commit", &plan, "--yes"]);
    let before = epoch();
    assert_refused(&["ring", "commit", &plan, "--yes"], &["planned for epoch", "--dry-run"]);
    assert_eq!(epoch(), before);
}

/// Reads and writes continue while the ring is frozen.
#[test]
#[ignore = "slow"]
fn ring_is_frozen_without_a_voter_majority_and_resumes_with_one() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_700, 64);
    testnet.ok(&["put", "k", "before", "-w", "all"]);
    testnet.ok(&["testnet", "kill", "n2", "n3"]);
    let until = |description: &str, condition: &mut dyn FnMut() -> bool| {
        let started = Instant::now();
        while !condition() {
            assert!(
                started.elapsed() < Duration::from_secs(60),
                "timed out waiting until {description}"
            );
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    let status = |testnet: &ProcessTestnet| -> (CommandOutput, Value) {
        let output = testnet.run(&["status", "-o", "json"]);
        let document = serde_json::from_str(&output.stdout).expect("JSON");
        (output, document)
    };
    until("the ring is frozen", &mut || {
        let (output, document) = status(&testnet);
        output.code == 5
            && document["frozen"].as_str().is_some_and(|reason| reason.contains("1 of 3"))
    });
    let table = testnet.run(&["status"]);
    assert!(table.stdout.contains("64 of 64 partitions have no quorum"), "{table:?}");
    let warning = "membership changes are blocked: only 1 of 3 Raft voters (n1) is reachable";
    assert!(table.stderr.contains(warning) && !table.stderr.contains("writes"), "{table:?}");
    assert!(testnet.ok(&["get", "k", "-r", "1"]).contains("before"));
    testnet.ok(&["put", "k", "meanwhile", "-w", "1"]);
    let refused = testnet.run(&["cluster", "alter", "n1", "--zone", "z9", "--yes"]);
    assert_eq!(refused.code, 6, "{refused:?}");
    assert!(refused.stderr.contains("frozen") && refused.stderr.contains("1 of 3"), "{refused:?}");

    // the voters could still return, so recovery requires confirmation
    let config = testnet.node_config(2).display().to_string();
    let recover = ["cluster", "recover", "--from", "n2", "--config", &config];
    let refused = testnet.run(&recover);
    assert!(refused.code == 2 && refused.stderr.contains("confirmation required"), "{refused:?}");
    assert!(refused.stderr.contains("voters do not respond: n3."), "n1 survives: {refused:?}");

    testnet.ok(&["testnet", "start", "n2", "n3"]);
    until("the ring is no longer frozen", &mut || status(&testnet).1["frozen"].is_null());
    testnet.ok(&["cluster", "alter", "n1", "--zone", "z9", "--yes"]);
    assert_eq!(status(&testnet).1["nodes"][0]["zone"], "z9");
}

fn cluster_status(testnet: &ProcessTestnet) -> Value {
    let output = testnet.run(&["status", "-o", "json"]);
    serde_json::from_str(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
}

fn nodes(status: &Value) -> Vec<&str> {
    let members = status["nodes"].as_array().expect("a list").iter();
    members.map(|member| member["node"].as_str().expect("a name")).collect()
}

/// Returns a free address, searching from `base_port`, which must differ between tests.
fn free_address(base_port: u16) -> String {
    let free = |port: &u16| std::net::UdpSocket::bind(("127.0.0.1", *port)).is_ok();
    let port = (base_port..base_port + 50).find(free).expect("a free port");
    format!("127.0.0.1:{port}")
}

/// An idle client has seen no reply that announces the new view.
#[tokio::test]
async fn idle_client_can_name_a_node_that_has_joined_since() {
    let testnet = ProcessTestnet::up_with_partitions(3, 26_450, 64);
    let client = testnet.client().await;
    testnet.ok(&["testnet", "add"]);
    // This blocks the client's runtime, so that the nodes close its connections.
    std::thread::sleep(atoll_transport::tls::IDLE_TIMEOUT * 2);
    let via = |node| Options {
        via: Some(NodeId(node)),
        timeout: Some(Duration::from_secs(30)),
        ..Options::default()
    };
    client.put("k", "v", None, &via(4)).await.expect("n4 is a member");
    let refused = client.put("k", "v", None, &via(5)).await.expect_err("there is no n5");
    assert!(refused.to_string().contains("n1, n2, n3, n4"), "{refused}");

    testnet.ok(&["testnet", "stop", "--all"]);
    let unknown = client.put("k", "v", None, &via(5)).await.expect_err("no node is running");
    assert!(matches!(unknown, RequestError::Unreachable { .. }), "{unknown}");
}
