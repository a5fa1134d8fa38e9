//! Availability and durability while two of five nodes are down.

use std::{collections::BTreeMap, time::Duration};

use atoll_client::{Client, ConsistencyLevel, NodeId, Options, QuorumRequest, RequestError};

use crate::testnet::ProcessTestnet;

/// Every put is acknowledged, even for keys with two dead owners. After the nodes return and the
/// hints are delivered, each owner has each value without any read repair.
#[tokio::test]
async fn writes_succeed_with_two_of_five_nodes_down_and_nothing_is_lost() {
    let testnet = ProcessTestnet::up(5, 23_300);
    let client = testnet.client().await;
    let long_timeout = Options { timeout: Some(Duration::from_secs(10)), ..Options::default() };
    let read_one =
        QuorumRequest { r: Some(ConsistencyLevel::Count(1)), ..QuorumRequest::default() };
    let read_one = Options { quorum: read_one, ..long_timeout.clone() };
    let mut stored: BTreeMap<String, String> = BTreeMap::new();
    for number in 0..100 {
        let (key, value) = (format!("before-{number}"), format!("{number}"));
        client.put(key.as_bytes(), value.clone(), None, &long_timeout).await.expect("all are up");
        stored.insert(key, value);
    }
    testnet.ok(&["testnet", "kill", "n1", "n2"]);
    // until a killed node is detected as down, requests to it have an unknown outcome
    for killed in [NodeId(1), NodeId(2)] {
        let query = || client.status(killed, Duration::from_secs(1));
        while !matches!(query().await, Err(RequestError::Unreachable { .. })) {}
    }

    let mut fallback_writes = 0;
    for number in 0..200 {
        // half of the writes overwrite existing keys
        let (key, value) = match number % 2 {
            0 => (format!("before-{}", number / 2), format!("{number} again")),
            _ => (format!("during-{number}"), format!("{number}")),
        };
        let context = match stored.contains_key(&key) {
            true => {
                // fallbacks have no data from before the outage, so r = 2 may be unreachable
                let read = client.get(key.as_bytes(), &read_one).await.expect("one owner is left");
                assert_eq!(read.values.len(), 1, "{key}");
                read.context
            }
            false => None,
        };
        let put = client.put(key.as_bytes(), value.clone(), context.as_ref(), &long_timeout).await;
        let receipt = put.unwrap_or_else(|error| panic!("{key}: {error}")).receipt;
        fallback_writes +=
            receipt.replicas.iter().filter(|replica| replica.fallback_for.is_some()).count();
        stored.insert(key, value);
    }
    assert!(fallback_writes > 0, "no fallback was used, so the test proves nothing");

    testnet.ok(&["testnet", "start", "n1", "n2"]);
    until_no_hints(&client).await;
    let view = client.view();
    let bucket = atoll_wire::BucketId::default_bucket(view.bucket_n());
    for (key, value) in &stored {
        let token = atoll_ring::Token::for_key(&bucket.0, key.as_bytes());
        for owner in view.owners(view.partition(token)).all() {
            let single_owner = QuorumRequest {
                r: Some(ConsistencyLevel::Count(1)),
                sloppy: Some(false),
                ..QuorumRequest::default()
            };
            let single_owner =
                Options { quorum: single_owner, via: Some(owner), ..long_timeout.clone() };
            let read = client.get(key.as_bytes(), &single_owner).await.expect("the node is up");
            let values: Vec<_> = read.values.iter().map(|value| value.bytes.clone()).collect();
            assert_eq!(values, [value.as_bytes()], "{key} at {owner}");
        }
    }
    client.close().await;
}

/// Waits for up to two minutes until all nodes respond and have no hints.
async fn until_no_hints(client: &Client) {
    for _ in 0..1200 {
        let mut remaining = 0;
        for node in (1..=5).map(NodeId) {
            let status = client.status(node, Duration::from_secs(2)).await;
            remaining += status.map_or(1, |status| status.hints);
        }
        if remaining == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("hints are left after two minutes");
}
