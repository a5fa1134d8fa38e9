//! The backup protocol of a single running node.

use std::collections::BTreeMap;

use atoll_node::storage::{Keyspace, rows};
use atoll_ring::NodeId;
use atoll_wire::{
    BackupPage, BackupRequest, BackupRow, BackupStep, ErrorCode, Failure, Reply, Request,
};

use crate::cluster::{TestCluster, blind, w};

pub(crate) async fn step(
    cluster: &TestCluster,
    node: NodeId,
    backup: u128,
    step: BackupStep,
) -> Result<BackupPage, Failure> {
    match cluster.client().call(node, Request::Backup(BackupRequest { backup, step }), 5000).await?
    {
        Reply::BackedUp(page) => Ok(page),
        other => panic!("unexpected reply to a backup: {other:?}"),
    }
}

async fn page(
    cluster: &TestCluster,
    node: NodeId,
    backup: u128,
    page: u32,
) -> Result<BackupPage, Failure> {
    step(cluster, node, backup, BackupStep::Page(page)).await
}

const PAUSE: BackupStep = BackupStep::Pause { attempt: 1, limit_ms: 300 };
const RESUME: BackupStep = BackupStep::Resume { attempt: 1 };

/// Takes and confirms a snapshot of one node.
async fn snapshot(cluster: &TestCluster, node: NodeId, backup: u128) -> Result<(), Failure> {
    for next in [BackupStep::Prepare, PAUSE, RESUME] {
        step(cluster, node, backup, next).await?;
    }
    Ok(())
}

/// Returns all rows from the given page onward.
async fn remaining_rows(
    cluster: &TestCluster,
    node: NodeId,
    backup: u128,
    from: u32,
) -> Vec<BackupRow> {
    let mut all = Vec::new();
    for number in from.. {
        let page = page(cluster, node, backup, number).await.expect("the backup is in progress");
        all.extend(page.decode_rows().expect("rows"));
        if page.is_last {
            break;
        }
    }
    all
}

fn keys(rows: &[BackupRow], space: Keyspace) -> Vec<&[u8]> {
    rows.iter().filter(|row| row.keyspace == space as u8).map(|row| &row.key[..]).collect()
}

/// Each row appears once, regardless of the number of pages and of concurrent writes. State that is
/// specific to the node's incarnation is excluded.
#[tokio::test(start_paused = true)]
async fn backup_is_a_point_in_time_snapshot() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    for number in 0..12 {
        let value = "v".repeat(200 << 10);
        cluster
            .put(node, &format!("k{number}"), &value, &blind(), &w(3))
            .await
            .expect("the owners are up");
    }
    snapshot(&cluster, node, 7).await.expect("confirmed");
    let first = page(&cluster, node, 7, 1).await.expect("accepted");
    assert!(!first.is_last);
    cluster.put(node, "later", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.put(node, "k3", "changed", &blind(), &w(3)).await.expect("the owners are up");
    let repeated = page(&cluster, node, 7, 1).await.expect("the last page can be requested again");
    assert_eq!(first, repeated);
    let mut rows = first.decode_rows().expect("rows");
    rows.extend(remaining_rows(&cluster, node, 7, 2).await);

    assert_eq!(keys(&rows, Keyspace::Data).len(), 12);
    assert_eq!(keys(&rows, Keyspace::Digests).len(), 0, "a restore recomputes them");
    let by_key: BTreeMap<_, _> = rows.iter().map(|row| ((row.keyspace, &row.key), row)).collect();
    assert_eq!(by_key.len(), rows.len(), "no row twice");
    let meta_rows = keys(&rows, Keyspace::Meta);
    assert!(
        meta_rows.contains(&rows::VIEW) && meta_rows.iter().all(|row| rows::belongs_in_backup(row))
    );
}

/// A client that dies after `Pause` delays writes only until the limit. The snapshot can then be
/// neither confirmed nor read.
#[tokio::test(start_paused = true)]
async fn expired_pause_resumes_writes_and_invalidates_the_snapshot() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    for owner in cluster.owners("k") {
        step(&cluster, owner, 7, PAUSE).await.expect("paused");
    }
    cluster.put(node, "k", "v", &blind(), &w(3)).await.expect("the pause expires");
    step(&cluster, node, 7, PAUSE).await.expect("a repeated request takes no new snapshot");
    let failure = step(&cluster, node, 7, RESUME).await.expect_err("a commit was applied");
    assert_eq!(failure.code, ErrorCode::DeadlinePassed);
    assert_eq!(page(&cluster, node, 7, 1).await.expect_err("refused").code, ErrorCode::Malformed);
}

#[tokio::test(start_paused = true)]
async fn restarted_node_does_not_confirm_its_snapshot() {
    let mut cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    step(&cluster, node, 7, PAUSE).await.expect("paused");
    cluster.stop(node).await;
    cluster.crash(node);
    cluster.boot(node).await;
    assert_eq!(step(&cluster, node, 7, RESUME).await.expect_err("lost").code, ErrorCode::Malformed);
}

/// Requests for an unknown or finished backup are rejected, and an abandoned backup expires.
#[tokio::test(start_paused = true)]
async fn node_runs_only_one_backup_at_a_time() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    let value = "v".repeat(900 << 10);
    for key in ["a", "b", "c"] {
        cluster.put(node, key, &value, &blind(), &w(3)).await.expect("the owners are up");
    }
    let code = |answer: Result<BackupPage, Failure>| answer.expect_err("refused").code;
    assert_eq!(code(page(&cluster, node, 7, 1).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 7).await.expect("confirmed");
    assert!(!page(&cluster, node, 7, 1).await.expect("accepted").is_last);
    assert_eq!(code(step(&cluster, node, 8, BackupStep::Prepare).await), ErrorCode::Overloaded);
    assert_eq!(code(page(&cluster, node, 7, 5).await), ErrorCode::Malformed);
    tokio::time::sleep(std::time::Duration::from_secs(21)).await;
    assert_eq!(code(page(&cluster, node, 7, 2).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 8).await.expect("the first one is forgotten");
    step(&cluster, node, 8, BackupStep::Cancel).await.expect("cancelled");
    snapshot(&cluster, node, 9).await.expect("a cancelled backup is forgotten at once");
}
