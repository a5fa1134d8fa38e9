//! Clients complete their requests elsewhere when a node that they reach loses its peers.

use std::{thread, time::Duration};

use atoll_antientropy::{Increment, Kind, Operation, ReadValue};
use atoll_client::{Client, KeyChange, Options};
use atoll_ring::NodeId;
use atoll_wire::bucket::{BucketSpec, decisions};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    gateways::RedisGatewayProcess,
    testnet::{ProcessTestnet, TIMEOUT, until},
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

fn spec(name: &str, kind: Kind) -> BucketSpec {
    let (datacenters, layout, properties) = Default::default();
    BucketSpec { name: name.into(), kind, n: None, datacenters, layout, properties }
}

fn in_bucket(name: &str) -> Options {
    Options {
        bucket: Some(name.into()),
        timeout: Some(Duration::from_secs(5)),
        ..Options::default()
    }
}

/// Regression test: clients believed a node that had missed the creation of a bucket. Each client
/// and command chooses its nodes at random, so every step is repeated.
#[tokio::test]
async fn bucket_is_usable_while_a_minority_has_missed_its_creation() {
    let testnet = ProcessTestnet::up_with_faults(5, 32_200);
    let clients = join_all((0..12).map(|_| testnet.client())).await;
    let creator = testnet.client().await;
    testnet.ok(&["testnet", "fault", "add", "partition", "n1,n2", "n3,n4,n5"]);
    // The majority can create a name only if it has most owners of the name's register.
    let view = creator.view();
    let is_in_majority = |name: &String| {
        let token = decisions::catalog_bucket().token(&decisions::catalog_key(name));
        let owners = view.owners(view.partition(token)).all();
        owners.iter().filter(|owner| owner.0 <= 2).count() < 2
    };
    let name =
        (0..100).map(|number| format!("strict{number}")).find(is_in_majority).expect("a name");
    let options = in_bucket(&name);
    let on_majority = Options { via: Some(NodeId(3)), ..options.clone() };
    creator.create_bucket(spec(&name, Kind::Strong), &on_majority).await.expect("n3 is up");
    // One owner of each key is in the minority.
    let mut keys = Vec::new();
    for key in (0..200).map(|number| Bytes::from(format!("key{number}"))) {
        let owners = creator.explain(&key, &on_majority).await.expect("n3 is up").details.owners;
        keys.extend((owners.iter().filter(|owner| **owner <= 2).count() == 1).then_some(key));
    }
    let use_bucket = async |(number, client): (usize, &Client)| {
        let key = &keys[number];
        match number % 3 {
            0 => drop(client.put(key, "v", None, &options).await?),
            1 => drop(client.transaction().put(key, "v").commit(&options).await?),
            _ => drop(client.snapshot(std::slice::from_ref(key), &options).await?),
        }
        client.buckets(None, Duration::from_secs(5)).await
    };
    for outcome in join_all(clients.iter().enumerate().map(use_bucket)).await {
        outcome.expect("three of five nodes are connected");
    }
    for _ in 0..8 {
        assert!(testnet.ok(&["bucket", "list"]).contains("strict"));
    }
}

/// Regression test: an isolated node accepted a bucket change, and reported that a bucket which the
/// others had dropped still existed.
#[tokio::test]
async fn bucket_changes_avoid_an_isolated_node() {
    let testnet = ProcessTestnet::up_with_faults(3, 32_250);
    let clients = join_all((0..16).map(|_| testnet.client())).await;
    testnet.ok(&["testnet", "fault", "add", "isolate", "n1"]);
    let options = in_bucket("default");
    let create = async |(number, client): (usize, &Client)| {
        client.create_bucket(spec(&format!("b{number}"), Kind::Lww), &options).await
    };
    for created in join_all(clients.iter().enumerate().map(create)).await {
        assert_eq!(created.expect("two nodes are connected").acknowledged, [2, 3]);
    }
}

/// Regression test: a command that had connected to the isolated node used its definitions. That
/// node acknowledged writes to a dropped bucket, and applied a TTL that had been removed. Each
/// command chooses its first node at random, so the writes are repeated.
#[test]
fn new_client_avoids_a_seed_that_has_missed_bucket_changes() {
    let testnet = ProcessTestnet::up_with_faults(3, 32_280);
    let create = |name: &str, options: &[&str]| {
        let create = ["bucket", "create", name, "--kind", "lww", "-r", "1"];
        testnet.ok(&[&create[..], options].concat())
    };
    create("reborn", &[]);
    create("altered", &["--ttl", "1h"]);
    testnet.ok(&["testnet", "fault", "add", "isolate", "n3"]);
    // This command fails only after n3 has noticed that its peers do not respond.
    let failed = testnet.run(&["get", "k", "-r", "all", "--via", "n3", "--timeout", "3s"]);
    assert_ne!(failed.code, 0, "{failed:?}");
    testnet.ok(&["bucket", "drop", "reborn", "--yes"]);
    create("reborn", &[]);
    testnet.ok(&["bucket", "alter", "altered", "--unset", "ttl"]);
    for bucket in ["reborn", "altered"] {
        for key in (0..10).map(|number| format!("k{number}")) {
            testnet.ok(&["put", &key, "v", "--bucket", bucket, "-w", "1", "--timeout", TIMEOUT]);
            let read = ["get", &key, "--bucket", bucket, "-r", "2", "--via", "n1", "-o", "json"];
            let found = testnet.ok(&[&read[..], &["--timeout", TIMEOUT]].concat());
            assert!(!found.contains("expires"), "{found}");
        }
    }
}
