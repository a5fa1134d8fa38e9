//! Clients complete their requests elsewhere when a node that they reach loses its peers.

use std::{thread, time::Duration};

use atoll_antientropy::{Increment, Operation, ReadValue};
use atoll_client::{KeyChange, Options};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    redis::RedisGatewayProcess,
    testnet::{ProcessTestnet, until},
};

/// The requests start before the node has noticed the fault, and the fault outlasts them, so any
/// request that the node keeps fails.
#[test]
fn isolated_node_fails_no_increment_and_applies_none_twice() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_900);
    testnet.create_bucket("sums", "counter");
    let gateway = RedisGatewayProcess::open(&testnet, &[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let clients = [(); 2].map(|()| runtime.block_on(testnet.client()));
    let timeout = Some(Duration::from_secs(5));
    let options = Options { bucket: Some("sums".into()), timeout, ..Options::default() };
    let keys: Vec<Bytes> = (0..24).map(|number| format!("key{number}").into()).collect();
    let increment = Operation::Increment(Increment::Once(1));
    let change =
        |key: &Bytes| KeyChange { key: key.clone(), operation: increment.clone(), context: None };
    let changes: Vec<KeyChange> = keys.iter().map(change).collect();
    // Without a fault, this shows the node to which the second client sends its batches.
    let first = runtime.block_on(clients[1].change_many(&changes, &options)).remove(0);
    let node = format!("n{}", first.expect("all nodes are up").receipt.coordinator);
    let connections: Vec<_> = (0..24).map(|_| gateway.client()).collect();

    testnet.ok(&["testnet", "fault", "add", "isolate", &node]);
    thread::scope(|scope| {
        for (number, mut connection) in connections.into_iter().enumerate() {
            scope.spawn(move || connection.check(&[(&format!("INCR key{}", number / 2), ":…")]));
        }
        let singly =
            join_all(keys.iter().map(|key| clients[0].change(key, &increment, None, &options)));
        let together = clients[1].change_many(&changes, &options);
        let (singly, together) = runtime.block_on(async { tokio::join!(singly, together) });
        for outcome in singly.into_iter().chain(together) {
            outcome.expect("two nodes are connected");
        }
    });

    testnet.ok(&["testnet", "heal"]);
    let mut from_all = options.clone();
    from_all.quorum.r = Some(atoll_ring::ConsistencyLevel::Count(3));
    let read_all = || runtime.block_on(clients[0].read_many(&keys, &from_all));
    until("all nodes answer again", || read_all().iter().all(Result::is_ok));
    for read in read_all() {
        assert_eq!(read.expect("all nodes are up").value, ReadValue::Counter(3));
    }
    let mut connection = gateway.client();
    (0..12).for_each(|number| connection.check(&[(&format!("GET key{number}"), "2")]));
}

/// Regression test: reads from all owners made every node suspect and used up the retry budget, so
/// that other requests went to the isolated node and failed there.
#[tokio::test]
async fn failing_reads_of_all_owners_do_not_fail_other_requests() {
    let testnet = ProcessTestnet::up_with_faults(3, 31_950);
    let client = testnet.client().await;
    let options = Options { timeout: Some(Duration::from_secs(2)), ..Options::default() };
    let mut from_all = options.clone();
    from_all.quorum.r = Some(atoll_ring::ConsistencyLevel::Count(3));
    testnet.ok(&["testnet", "fault", "add", "isolate", "n2"]);
    for round in 0..4 {
        let keys: Vec<Bytes> = (0..24).map(|number| format!("{round}:{number}").into()).collect();
        let reads = join_all(keys.iter().map(|key| client.get(key, &from_all))).await;
        assert!(reads.iter().all(Result::is_err));
        for outcome in join_all(keys.iter().map(|key| client.put(key, "v", None, &options))).await {
            outcome.expect("two nodes are connected");
        }
    }
}
