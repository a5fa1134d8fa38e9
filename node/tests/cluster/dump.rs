//! Dumps of the raw states on one node's disk.

use atoll_antientropy::CrdtState;
use atoll_node::storage::Keyspace;
use atoll_wire::{DumpRequest, DumpedRow, ErrorCode, Request};
use bytes::Bytes;

use crate::cluster::{TestCluster, blind, texts, w};

/// A dump contains the records or hints of one partition on one node, without merging them.
#[tokio::test(start_paused = true)]
async fn dump_returns_the_stored_records_and_hints() {
    let mut cluster = TestCluster::start(4).await;
    let owners = cluster.owners("k");
    let partition = u16::from_be_bytes(cluster.row("k")[..2].try_into().expect("two bytes"));
    let keys = cluster.keys_in_same_partition("k", 3);
    cluster.crash(owners[2]);
    cluster.settle().await;
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &w(2)).await.expect("two are up");
    }
    cluster.put(owners[0], "elsewhere", "v", &blind(), &w(2)).await.expect("two are up");
    let value = |row: &DumpedRow| {
        let state =
            CrdtState::decode(row.state.as_ref().expect("the record is intact")).expect("a state");
        texts(&state)
    };
    let (rows, _) = cluster.dump(owners[0], partition, false).await;
    let mut dumped_keys: Vec<Bytes> = rows.iter().map(|row| row.key.clone()).collect();
    dumped_keys.sort();
    assert_eq!(dumped_keys, keys);
    assert!(
        rows.iter().all(|row| value(row) == ["v"] && row.hint_for.is_none() && !row.unverified)
    );
    cluster.settle().await;
    let (hints, _) = cluster.dump(owners[0], partition, true).await;
    assert_eq!(hints.len(), keys.len());
    assert!(hints.iter().all(|row| value(row) == ["v"] && row.hint_for == Some(owners[2].0)));
    let (none, _) = cluster.dump(cluster.non_owner("k"), partition, false).await;
    assert!(none.is_empty());
}

/// The other records in the partition are returned normally.
#[tokio::test(start_paused = true)]
async fn dump_marks_a_corrupt_record() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let partition = u16::from_be_bytes(cluster.row("k")[..2].try_into().expect("two bytes"));
    for key in cluster.keys_in_same_partition("k", 2) {
        cluster.put(owners[0], &key, "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    assert!(cluster.store(owners[1]).damage(Keyspace::Data, &cluster.row("k")));
    let (rows, _) = cluster.dump(owners[1], partition, false).await;
    let damaged: Vec<bool> = rows.iter().filter(|row| row.state.is_none()).map(|_| true).collect();
    assert_eq!((rows.len(), damaged.len()), (2, 1));
    assert!(rows.iter().any(|row| row.state.is_none() && row.key == "k"));
}

/// No state appears twice, and a state larger than a page gets its own page.
#[tokio::test(start_paused = true)]
async fn dump_of_large_states_is_paginated() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let partition = u16::from_be_bytes(cluster.row("k")[..2].try_into().expect("two bytes"));
    let keys = cluster.keys_in_same_partition("k", 12);
    for (number, key) in keys.iter().enumerate() {
        let value = "v".repeat(if number == 5 { 600 << 10 } else { 50 << 10 });
        cluster.put(owners[0], key, &value, &blind(), &w(3)).await.expect("the owners are up");
    }
    let (rows, pages) = cluster.dump(owners[0], partition, false).await;
    let mut dumped_keys: Vec<Bytes> = rows.iter().map(|row| row.key.clone()).collect();
    dumped_keys.sort();
    let mut keys = keys;
    keys.sort();
    assert_eq!(dumped_keys, keys);
    assert!((3..=6).contains(&pages), "{pages} pages");
}

/// The error for an invalid partition gives the valid range. A start position outside the partition
/// is not an error.
#[tokio::test(start_paused = true)]
async fn dump_rejects_an_invalid_partition_but_accepts_any_position() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    let request_dump = |partition, after: &'static [u8], hints| {
        let after = Bytes::from_static(after);
        let dump = Request::Dump(DumpRequest { partition, hints, after });
        let client = cluster.client();
        async move { client.call(node, dump, 1000).await }
    };
    let failure = request_dump(64, b"", false).await.expect_err("there are 64");
    assert_eq!(failure.code, ErrorCode::Malformed);
    assert!(failure.detail.contains("0 to 63"), "{}", failure.detail);
    for (after, hints) in [(&b"\xff"[..], false), (b"\xff", true), (b"\0", false), (b"\0", true)] {
        assert!(request_dump(1, after, hints).await.is_ok());
    }
}
