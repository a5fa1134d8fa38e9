//! What a running node tells a backup.

use std::collections::BTreeMap;

use atoll_node::storage::{Space, rows};
use atoll_ring::NodeId;
use atoll_wire::{Backup, BackupPage, BackupRow, BackupStep, ErrorCode, Failure, Reply, Request};

use crate::cluster::{Cluster, blind, w};

pub(crate) async fn step(
    cluster: &Cluster,
    node: NodeId,
    backup: u128,
    step: BackupStep,
) -> Result<BackupPage, Failure> {
    match cluster.client().call(node, Request::Backup(Backup { backup, step }), 5000).await? {
        Reply::BackedUp(page) => Ok(page),
        other => panic!("a backup was answered with {other:?}"),
    }
}

async fn page(
    cluster: &Cluster,
    node: NodeId,
    backup: u128,
    page: u32,
) -> Result<BackupPage, Failure> {
    step(cluster, node, backup, BackupStep::Page(page)).await
}

const PAUSE: BackupStep = BackupStep::Pause { attempt: 1, limit_ms: 300 };
const RESUME: BackupStep = BackupStep::Resume { attempt: 1 };

/// Takes and confirms a snapshot of one node.
async fn snapshot(cluster: &Cluster, node: NodeId, backup: u128) -> Result<(), Failure> {
    for next in [BackupStep::Prepare, PAUSE, RESUME] {
        step(cluster, node, backup, next).await?;
    }
    Ok(())
}

/// All rows from this page on.
async fn rest(cluster: &Cluster, node: NodeId, backup: u128, from: u32) -> Vec<BackupRow> {
    let mut all = Vec::new();
    for number in from.. {
        let page = page(cluster, node, backup, number).await.expect("it goes on");
        all.extend(page.read().expect("rows"));
        if page.ends {
            break;
        }
    }
    all
}

fn keys(rows: &[BackupRow], space: Space) -> Vec<&[u8]> {
    rows.iter().filter(|row| row.space == space as u8).map(|row| &row.row[..]).collect()
}

/// All rows of one moment, each once, however many pages they take and whatever is written meanwhile; and nothing of the life
/// of the node.
#[tokio::test(start_paused = true)]
async fn a_backup_is_of_one_moment() {
    let cluster = Cluster::start(3).await;
    let node = cluster.owners("k")[0];
    for number in 0..12 {
        let value = "v".repeat(200 << 10);
        cluster.put(node, &format!("k{number}"), &value, &blind(), &w(3)).await.expect("up");
    }
    snapshot(&cluster, node, 7).await.expect("confirmed");
    let first = page(&cluster, node, 7, 1).await.expect("taken");
    assert!(!first.ends);
    cluster.put(node, "later", "v", &blind(), &w(3)).await.expect("up");
    cluster.put(node, "k3", "changed", &blind(), &w(3)).await.expect("up");
    let again = page(&cluster, node, 7, 1).await.expect("the last page may be asked for again");
    assert_eq!(first, again);
    let mut rows = first.read().expect("rows");
    rows.extend(rest(&cluster, node, 7, 2).await);

    assert_eq!(keys(&rows, Space::Data).len(), 12);
    assert_eq!(keys(&rows, Space::Digests).len(), 0, "a restore recomputes them");
    let by_name: BTreeMap<_, _> = rows.iter().map(|row| ((row.space, &row.row), row)).collect();
    assert_eq!(by_name.len(), rows.len(), "no row twice");
    let own = keys(&rows, Space::Meta);
    assert!(own.contains(&rows::VIEW) && own.iter().all(|row| rows::is_of_any_life(row)));
}

/// A client that dies after `Pause` delays writes only until the limit. The snapshot can then be
/// neither confirmed nor read.
#[tokio::test(start_paused = true)]
async fn expired_pause_resumes_writes_and_invalidates_the_snapshot() {
    let cluster = Cluster::start(3).await;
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
    let mut cluster = Cluster::start(3).await;
    let node = cluster.owners("k")[0];
    step(&cluster, node, 7, PAUSE).await.expect("paused");
    cluster.stop(node).await;
    cluster.crash(node);
    cluster.boot(node).await;
    assert_eq!(step(&cluster, node, 7, RESUME).await.expect_err("lost").code, ErrorCode::Malformed);
}

/// One backup at a time; what was not begun, or is over, says so; and a backup that nobody goes on with makes room.
#[tokio::test(start_paused = true)]
async fn one_at_a_time() {
    let cluster = Cluster::start(3).await;
    let node = cluster.owners("k")[0];
    let value = "v".repeat(900 << 10);
    for key in ["a", "b", "c"] {
        cluster.put(node, key, &value, &blind(), &w(3)).await.expect("up");
    }
    let code = |answer: Result<BackupPage, Failure>| answer.expect_err("refused").code;
    assert_eq!(code(page(&cluster, node, 7, 1).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 7).await.expect("confirmed");
    assert!(!page(&cluster, node, 7, 1).await.expect("taken").ends);
    assert_eq!(code(step(&cluster, node, 8, BackupStep::Prepare).await), ErrorCode::Overloaded);
    assert_eq!(code(page(&cluster, node, 7, 5).await), ErrorCode::Malformed);
    tokio::time::sleep(std::time::Duration::from_secs(21)).await;
    assert_eq!(code(page(&cluster, node, 7, 2).await), ErrorCode::Malformed);
    snapshot(&cluster, node, 8).await.expect("the first one is forgotten");
    step(&cluster, node, 8, BackupStep::Cancel).await.expect("cancelled");
    snapshot(&cluster, node, 9).await.expect("a cancelled backup is forgotten at once");
}
