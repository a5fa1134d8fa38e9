//! A disk fails at its n-th write or sync under load. Acknowledged writes survive, the node stops,
//! and the others keep serving.

use std::{collections::BTreeMap, num::NonZeroU64, time::Duration};

use atoll_node::{
    storage::record::StoredRecord,
    testing::faulty_store::{StoreFaults, StoreOperation},
};
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, Failure, ReplicaOutcome, WriteEffect, WriteResponse};
use futures_util::future::join_all;

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, replica_outcomes, values, w};

/// The node whose disk fails.
const BROKEN: NodeId = NodeId(1);

/// A node stops after a storage error.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_a_failure_of_the_nth_write() {
    for n in 1..=50 {
        check(StoreOperation::Write, n).await;
    }
}

/// A node stops after a storage error.
///
/// This fails if writes are acknowledged before the sync.
#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_a_failure_of_the_nth_sync() {
    for n in 1..=50 {
        check(StoreOperation::Sync, n).await;
    }
}

/// Regression test: a receipt showed fewer acknowledgements than the write needed. An owner was
/// counted as `written`, its disk then failed during the fsync that the coordinator requested next,
/// and `down` replaced `written` in the receipt.
#[tokio::test(start_paused = true)]
async fn an_acknowledgement_that_was_counted_stays_on_the_receipt() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.faults(owners[1]).fail_next(StoreOperation::Sync);
    cluster.network.set_delay(owners[2], owners[0], Duration::from_millis(50));
    let options = RequestOptions { w: Some(3), dw: Some(1), ..DEFAULT };
    let stored = cluster.put(owners[0], "k", "v", &blind(), &options).await.expect("three have it");
    let outcomes: Vec<ReplicaOutcome> =
        replica_outcomes(&stored.receipt).into_iter().map(|replica| replica.2).collect();
    assert_eq!(
        outcomes,
        [ReplicaOutcome::Durable, ReplicaOutcome::Written, ReplicaOutcome::Written]
    );
}

async fn check(operation: StoreOperation, n: u64) {
    let mut cluster = TestCluster::start(3).await;
    let mut load = WriteWorkload::default();
    load.round(&cluster).await;
    cluster.crash(BROKEN);
    let faults = StoreFaults::new();
    faults.fail(operation, NonZeroU64::new(n).expect("n is at least 1"));
    let started = cluster.boot_with(BROKEN, faults.clone()).await;

    if n == 1 {
        // The first commit is part of startup, so the node never serves.
        let error = started.expect_err("the first commit fails");
        assert!(error.0.contains(&format!("{operation} 1 ")), "{error}");
    } else {
        started.expect("only its first commit is needed");
        cluster.settle().await;
        for _ in 0..ROUNDS_MAX {
            if faults.broken().is_some() {
                break;
            }
            load.round(&cluster).await;
        }
        assert_eq!(
            faults.count(operation),
            n,
            "the disk failed at a different {operation}, or was used after failing"
        );
        let error = cluster.node(BROKEN).disk().failed();
        let error = tokio::time::timeout(Duration::ZERO, error)
            .await
            .expect("the failure is already reported");
        assert_eq!(Some(error), faults.broken());
        // Until its process exits, the node rejects all requests, both as coordinator and as owner.
        let refused = load.put(&cluster, BROKEN).await.expect_err("no disk");
        assert_eq!((refused.code, refused.effect), (ErrorCode::Stopping, WriteEffect::NotApplied));
        assert_eq!(cluster.try_status(BROKEN).await.map_err(|f| f.code), Err(ErrorCode::Stopping));
        let stored = load.put(&cluster, NodeId(2)).await.expect("two disks");
        assert!(
            !durable(&stored).contains(&BROKEN),
            "{operation} {n}: it acknowledged: {stored:?}"
        );
    }

    cluster.crash(BROKEN);
    load.assert_still_available(&cluster).await;
    for node in 1..=3 {
        cluster.crash(NodeId(node));
    }
    load.assert_durable_as_reported(&cluster);
    for node in 1..=3 {
        cluster.boot(NodeId(node)).await;
    }
    cluster.settle().await;
    load.assert_readable(&cluster).await;
}

/// Enough for the largest n, since each round causes at least one commit.
const ROUNDS_MAX: usize = 60;

/// A write workload that continues through failures and records its acknowledgements.
#[derive(Default)]
struct WriteWorkload {
    next: u32,
    /// The nodes that reported each key as durable.
    acknowledged: BTreeMap<String, Vec<NodeId>>,
}

impl WriteWorkload {
    /// Sends two concurrent writes through each node. They must succeed if their coordinator's disk
    /// works.
    async fn round(&mut self, cluster: &TestCluster) {
        let writes = [1, 2, 3, 1, 2, 3].map(|via| {
            self.next += 1;
            (NodeId(via), format!("k{}", self.next))
        });
        let answers = join_all(writes.iter().map(|(via, key)| write(cluster, *via, key))).await;
        for ((via, key), answer) in writes.into_iter().zip(answers) {
            match answer {
                Ok(stored) => {
                    self.acknowledged.insert(key, durable(&stored));
                }
                Err(failure) => {
                    assert_eq!(via, BROKEN, "{key} through a healthy node: {failure:?}")
                }
            }
        }
    }

    async fn put(&mut self, cluster: &TestCluster, via: NodeId) -> Result<WriteResponse, Failure> {
        self.next += 1;
        let key = format!("k{}", self.next);
        let stored = write(cluster, via, &key).await?;
        self.acknowledged.insert(key, durable(&stored));
        Ok(stored)
    }

    /// Asserts that the two remaining nodes serve reads and writes.
    async fn assert_still_available(&mut self, cluster: &TestCluster) {
        for via in [2, 3] {
            self.put(cluster, NodeId(via)).await.expect("two are up");
        }
        for key in self.acknowledged.keys().rev().take(9) {
            let found = cluster.get(NodeId(3), key, &r(2)).await.expect("two are up");
            assert_eq!(values(&found), [value(key)], "{key}");
        }
    }

    /// Asserts, after a power loss, that each write is on every disk that its receipt reported as
    /// durable.
    fn assert_durable_as_reported(&self, cluster: &TestCluster) {
        assert!(
            self.acknowledged.values().any(|disks| disks.contains(&BROKEN)),
            "the failing node acknowledged no write"
        );
        for (key, disks) in &self.acknowledged {
            assert!(disks.len() >= 2, "{key} was acknowledged with {disks:?}");
            for disk in disks {
                let row = cluster.on_disk(*disk, key).unwrap_or_else(|| panic!("{key} on {disk}"));
                let record =
                    StoredRecord::decode(&cluster.row(key), &row).expect("the record is intact");
                let stored_values: Vec<_> =
                    record.state.values().map(|(_, value)| value.to_vec()).collect();
                assert_eq!(stored_values, [value(key).into_bytes()], "{key} on {disk}");
            }
        }
    }

    async fn assert_readable(&self, cluster: &TestCluster) {
        for key in self.acknowledged.keys() {
            let found = cluster.get(BROKEN, key, &r(2)).await.expect("all are up");
            assert_eq!(values(&found), [value(key)], "{key}");
        }
    }
}

async fn write(cluster: &TestCluster, via: NodeId, key: &str) -> Result<WriteResponse, Failure> {
    cluster.put(via, key, &value(key), &blind(), &DEFAULT).await
}

/// Returns a value that is unique to the key.
fn value(key: &str) -> String {
    format!("value of {key}")
}

/// Returns the nodes that the receipt reports as having fsynced the write.
fn durable(stored: &WriteResponse) -> Vec<NodeId> {
    let reports = stored.receipt.replicas.iter();
    let durable = reports.filter(|report| report.outcome == ReplicaOutcome::Durable);
    durable.map(|report| NodeId(report.node)).collect()
}

/// The coordinator learns of the failure immediately.
#[tokio::test(start_paused = true)]
async fn an_owner_whose_disk_fails_does_not_count() {
    for operation in [StoreOperation::Write, StoreOperation::Sync] {
        let cluster = TestCluster::start(3).await;
        cluster.put(NodeId(2), "k", "leased", &blind(), &w(3)).await.expect("the owners are up");
        cluster.faults(BROKEN).fail_next(operation);
        let failure = cluster.put(NodeId(2), "k", "v", &blind(), &w(3)).await;
        let failure = failure.expect_err("one of three disks failed");
        assert_eq!(
            (failure.code, failure.received),
            (ErrorCode::WriteQuorumNotMet, 2),
            "{operation}"
        );
        assert_eq!(failure.effect, WriteEffect::Applied(2), "{operation}");
    }
}
