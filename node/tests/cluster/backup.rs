//! The backup protocol of a single running node.

use atoll_ring::NodeId;
use atoll_wire::{
    BackupExtent, BackupPage, BackupRequest, BackupStep, ErrorCode, Failure, Reply, Request,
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

async fn list(cluster: &TestCluster, node: NodeId, backup: u128) -> Result<BackupPage, Failure> {
    step(cluster, node, backup, BackupStep::List).await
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

#[tokio::test(start_paused = true)]
async fn range_outside_the_snapshot_is_refused() {
    let cluster = TestCluster::start(3).await;
    let node = cluster.owners("k")[0];
    snapshot(&cluster, node, 7).await.expect("confirmed");
    let read = |file, offset, bytes| BackupStep::Read(BackupExtent { file, offset, bytes });
    assert_eq!(step(&cluster, node, 7, read(0, 1, 2)).await.expect("inside").data.len(), 2);
    for outside in [read(99, 0, 1), read(0, 0, 1 << 20), read(0, u64::MAX, 2), read(0, 0, !0)] {
        let failure = step(&cluster, node, 7, outside).await.expect_err("refused");
        assert_eq!(failure.code, ErrorCode::Malformed);
    }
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
    assert_eq!(list(&cluster, node, 7).await.expect_err("refused").code, ErrorCode::Malformed);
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
    let code = |answer: Result<BackupPage, Failure>| answer.expect_err("refused").code;
    assert_eq!(code(list(&cluster, node, 7).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 7).await.expect("confirmed");
    for _ in 0..3 {
        tokio::time::sleep(std::time::Duration::from_secs(15)).await;
        step(&cluster, node, 7, BackupStep::KeepAlive).await.expect("the snapshot is kept");
    }
    assert_eq!(code(step(&cluster, node, 8, BackupStep::Prepare).await), ErrorCode::Overloaded);
    tokio::time::sleep(std::time::Duration::from_secs(21)).await;
    assert_eq!(code(list(&cluster, node, 7).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 8).await.expect("the first one is forgotten");
    step(&cluster, node, 8, BackupStep::Cancel).await.expect("cancelled");
    snapshot(&cluster, node, 9).await.expect("a cancelled backup is forgotten at once");
}
