//! Cuts and heals links between real nodes from the command line.

use serde_json::Value;

use crate::{
    gateways::http_client,
    testnet::{CommandOutput, ProcessTestnet, until},
};

/// The partition is in effect when the command returns, is listed by `fault ls` and survives a node
/// restart.
#[test]
fn minority_rejects_strict_writes_until_the_partition_heals() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_000);
    let put = |via: &str| {
        let strict = ["put", "k", "v", "--blind", "--strict", "--via", via];
        testnet.run(&strict).code
    };
    assert_eq!((put("n1"), put("n2")), (0, 0));
    testnet.ok(&["testnet", "fault", "add", "partition", "n1"]);
    assert!([6, 7].contains(&put("n1")), "n1 wrote without a majority");
    assert_eq!(put("n2"), 0);
    let cut = ["n1 n2 cut now", "n1 n3 cut now", "n2 n1 cut now", "n3 n1 cut now"];
    assert_eq!(list_faults(&testnet), cut);
    testnet.ok(&["testnet", "restart", "n3"]);
    assert_eq!(list_faults(&testnet), cut);

    // a new cut replaces the previous one, but the delay remains
    testnet.ok(&["testnet", "fault", "add", "slow", "n2", "n3", "20ms±5"]);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n1", "in"]);
    let one_way =
        ["n2 n1 cut now", "n2 n3 20 ms ± 5 ms now", "n3 n1 cut now", "n3 n2 20 ms ± 5 ms now"];
    assert_eq!(list_faults(&testnet), one_way);

    testnet.ok(&["testnet", "heal"]);
    assert_eq!(list_faults(&testnet), [""; 0]);
    until("n1 writes again", || put("n1") == 0);
    assert_eq!(put("n2"), 0);
}

/// An isolated coordinator cannot reach a quorum, so the client must retry through another node.
/// One request in three starts at the isolated one. The gateway is ready until no two nodes are
/// connected, although all of them still respond to it.
#[test]
fn client_avoids_an_isolated_coordinator() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_600);
    let gateway = http_client(&testnet);
    testnet.ok(&["testnet", "fault", "add", "partition", "n1"]);
    let via_n1 = ["put", "k", "v", "--blind", "--strict", "--via", "n1"];
    until("n1 detects that it is isolated", || testnet.run(&via_n1).code == 6);
    for key in 0..20 {
        let key = format!("k{key}");
        testnet.ok(&["put", &key, "v", "--blind", "--strict"]);
        testnet.ok(&["get", &key, "--strict"]);
    }

    let paths = ["/readyz", "/readyz?node=n1", "/readyz?node=n2"];
    let readiness = || paths.map(|path| gateway.status_code(path));
    until("only n1 is not ready", || readiness() == [200, 503, 200]);
    testnet.ok(&["testnet", "fault", "add", "partition", "n1", "n2", "n3"]);
    until("the cluster is not ready", || readiness() == [503; 3]);
    until("the metric counts every partition", || {
        gateway.metric("atoll_cluster_partitions_without_majority") == Some(1024)
    });
}

/// A fault on a stopped node takes effect when the node starts, and survives a wipe of its data.
#[test]
fn timed_faults_expire_and_faults_of_stopped_nodes_persist() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_100);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n1", "for", "1s"]);
    until("the timed fault has expired", || list_faults(&testnet).is_empty());
    until("n1 writes again", || {
        let put = ["put", "k", "v", "--blind", "--strict", "--timeout", "2s", "--via", "n1"];
        testnet.run(&put).code == 0
    });

    testnet.ok(&["testnet", "stop", "n3"]);
    let output = testnet.ok(&["testnet", "fault", "add", "isolate", "n3", "-o", "json"]);
    let output: Value = serde_json::from_str(&output).expect("a document");
    let effects: Vec<&str> = output["nodes"]
        .as_array()
        .expect("nodes")
        .iter()
        .map(|node| text(&node["takes_effect"]))
        .collect();
    assert_eq!(effects, ["now", "now", "when started"]);
    testnet.ok(&["testnet", "fault", "add", "wipe", "n3"]);
    let waits =
        ["n1 n3 cut now", "n2 n3 cut now", "n3 n1 cut when started", "n3 n2 cut when started"];
    assert_eq!(list_faults(&testnet), waits);
    testnet.ok(&["testnet", "heal", "--all"]);
    assert_eq!(list_faults(&testnet), [""; 0]);
}

#[test]
fn invalid_faults_are_rejected_without_changes() {
    let assert_refused = |testnet: &ProcessTestnet, arguments: &[&str], fragments: &[&str]| {
        let output: CommandOutput = testnet.run(&[&["testnet"][..], arguments].concat());
        assert_eq!(output.code, 2, "{arguments:?}: {output:?}");
        for fragment in fragments {
            assert!(
                output.stderr.contains(fragment),
                "{:?} does not mention {fragment:?}",
                output.stderr
            );
        }
    };
    let without_faults = ProcessTestnet::up(2, 31_200);
    assert_refused(
        &without_faults,
        &["fault", "add", "partition", "n1"],
        &["n1 of testnet dev", "--allow-faults"],
    );
    assert_refused(&without_faults, &["fault", "ls"], &["--allow-faults"]);
    assert_refused(
        &without_faults,
        &["up", "--allow-faults"],
        &["dev is already running", "testnet down dev"],
    );
    without_faults.ok(&["testnet", "down"]);
    without_faults.ok(&["testnet", "up", "--allow-faults"]);
    without_faults.ok(&["testnet", "restart", "n1"]);
    without_faults.ok(&["testnet", "fault", "ls"]);

    let testnet = ProcessTestnet::up_with_faults(3, 31_300);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n1"]);
    let before = list_faults(&testnet);
    for (arguments, fragments) in [
        (&["partition", "n1", "n9"][..], &["no node n9", "n1 to n3"][..]),
        (&["partition", "n1", ""], &["invalid node selector \"\"", "n3 or 3"]),
        (&["partition", "n1,n2", "n2,n3"], &["n2 is in more than one group", "n1,n2 n3"]),
        (&["partition", "n1,n2,n3"], &["no link would be cut"]),
        (&["isolate", "n7"], &["no node n7"]),
        (&["ring"], &["ring needs at least 4 nodes", "testnet add"]),
        (&["slow", "n1", "n1", "40ms"], &["n1 is on both ends"]),
        (&["slow", "n1", "n2"], &["invalid delay", "40ms±10ms"]),
        (&["flaky", "5"], &["invalid probability"]),
        (&["drop", "5%", "every", "20s"], &["needs a duration"]),
        (&["drop", "5%", "for", "30s", "every", "20s"], &["must be longer"]),
        (&["kill", "n1", "for", "5s"], &["cannot end automatically"]),
        (&["rate", "fast"], &["invalid rate"]),
    ] {
        assert_refused(&testnet, &[&["fault", "add"], arguments].concat(), fragments);
    }
    testnet.ok(&["testnet", "stop", "n3"]);
    assert_refused(&testnet, &["fault", "add", "wan3"], &["n3 is stopped"]);
    testnet.ok(&["testnet", "start", "n3"]);
    assert_eq!(list_faults(&testnet), before);
}

/// Returns the source, target, details and state of each fault that `fault ls` lists.
pub fn list_faults(testnet: &ProcessTestnet) -> Vec<String> {
    let listed = testnet.ok(&["testnet", "fault", "ls", "-o", "json"]);
    let listed: Value = serde_json::from_str(&listed).expect("a document");
    assert_eq!(listed["schema"], "atoll.testnet-faults/v1");
    let line = |fault: &Value| {
        let columns =
            ["from", "to", "details", "state"].map(|field| text(&fault[field]).to_owned());
        columns.join(" ")
    };
    listed["faults"].as_array().expect("a list").iter().map(line).collect()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a text")
}
