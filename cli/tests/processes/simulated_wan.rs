//! Tests of a testnet with datacenters. A simulated delay is a lower bound on every round trip, so
//! no assertion depends on the speed of the machine.

use std::time::{Duration, Instant};

use atoll_client::{Client, NodeId};
use serde_json::Value;

use crate::testnet::{ProcessTestnet, until};

const RTT: Duration = Duration::from_millis(80);

fn json(testnet: &ProcessTestnet, line: &str) -> Value {
    let arguments: Vec<&str> = line.split(' ').chain(["-o", "json"]).collect();
    serde_json::from_str(&testnet.ok(&arguments)).expect("a document")
}

/// Checks that both the client in eu and n1 need at least [`RTT`] to reach a node in us.
async fn assert_distant(client: &Client, node: u32) {
    let limit = Duration::from_secs(20);
    let deadline = Instant::now() + 3 * limit;
    loop {
        let started = Instant::now();
        let direct = client.status(NodeId(node), limit).await.map(|_| started.elapsed());
        assert!(direct.as_ref().map_or(true, |time| *time >= RTT), "{direct:?} to n{node}");
        let peers = client.status(NodeId(1), limit).await.expect("n1 is local").peers;
        // The smoothed time may still include the first packets of a new node.
        let is_delayed = |micros: u32| u128::from(micros) >= RTT.as_micros() * 9 / 10;
        let mut peers = peers.iter().filter(|peer| peer.node == node && peer.up);
        if direct.is_ok() && peers.any(|peer| is_delayed(peer.round_trip_micros)) {
            return;
        }
        assert!(Instant::now() < deadline, "n1 has no delayed link to n{node}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn delay_and_cuts_apply_to_nodes_and_clients() {
    let testnet = ProcessTestnet::up_with_datacenters("eu=1,us=1", "80ms", 23_870);
    let nodes = &json(&testnet, "testnet status")["nodes"];
    assert_eq!((&nodes[0]["datacenter"], &nodes[1]["datacenter"]), (&"eu".into(), &"us".into()));
    let client = std::sync::Arc::new(testnet.client().await);
    assert_distant(&client, 2).await;

    testnet.ok(&["testnet", "fault", "add", "isolate", "eu"]);
    for (datacenter, other) in [("eu", "us"), ("us", "eu")] {
        testnet.until_ok(&["put", datacenter, "open", "--strict", "--datacenter", datacenter]);
        let remote_node = if other == "us" { "n2" } else { "n1" };
        let via = ["get", other, "--via", remote_node, "-r", "1", "--timeout", "1s"];
        let refused = testnet.run(&[&via[..], &["--datacenter", datacenter]].concat());
        assert!([4, 7].contains(&refused.code), "a client crossed the cut: {refused:?}");
    }
    assert_eq!(testnet.run(&["get", "eu", "--datacenter", "us"]).code, 3);

    testnet.ok(&["testnet", "heal", "--all"]);
    testnet.ok(&["testnet", "restart", "us"]);
    until("us has the write", || testnet.run(&["get", "eu", "--datacenter", "us"]).code == 0);
    assert_distant(&client, 2).await;

    testnet.until_healthy();
    measure_and_tune(&testnet);
    assert_eq!(json(&testnet, "testnet add --datacenter us")["datacenter"], "us");
    client.refresh(Duration::from_secs(20)).await;
    assert_distant(&client, 3).await;
    client.close().await;
}

/// Writes in eu and reads in us, where a write arrives half a round trip after its acknowledgment.
fn measure_and_tune(testnet: &ProcessTestnet) {
    let load =
        "bench run --for 1500ms --warmup 0s --keys 4 -c 4 --timeout 20s --from eu --read-from us";
    let history = testnet.dir().join("run.jsonl").display().to_string();
    let local = json(testnet, &format!("{load} --history {history}"));
    assert_eq!(local["configuration"]["write_level"], "local-quorum");
    let results = &local["datacenters"];
    assert_eq!(results["local_reads"], results["reads"], "{results}");
    let pair = &results["pairs"][0];
    assert_eq!((&pair["from"], &pair["read_from"]), (&"eu".into(), &"us".into()), "{results}");
    assert!(results["wan"]["bytes"].as_u64() > Some(0), "{results}");
    assert_eq!(json(testnet, &format!("testnet check {history}"))["clean"], true);

    // This bound is shorter than the delay, so no local read could meet it.
    let bounded = &json(testnet, &format!("{load} --max-staleness 10ms"))["bounded"];
    assert!(bounded["checked"].as_u64() > Some(0), "{bounded}");
    assert_eq!((&bounded["too_stale"], &bounded["from_one_replica"]), (&0.into(), &0.into()));

    let tune = "tune --from eu --read-from us --fresh 100% --survive 0 --within";
    let best = &json(testnet, &format!("{tune} 1m"))["best"];
    assert_eq!((&best["max_staleness_ms"], &best["w"]), (&60_000.into(), &"local-one".into()));
    assert!(json(testnet, &format!("{tune} 10ms"))["best"]["max_staleness_ms"].is_null());
}
