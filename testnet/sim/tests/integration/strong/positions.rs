//! Revisions and log offsets are never reused, and lost ones are rejected.

use std::time::Duration;

use atoll_antientropy::{Agreed, Kind, State};
use atoll_node::{config::HintLimits, mutation::Mutation};
use atoll_paxos::{Ballot, Change, Condition, Home, Record, Request as Wish};
use atoll_ring::{NodeId, Plan, QuorumRequest};
use atoll_wire::{
    BucketChange, ErrorCode, Failure, Get, Repair, RepairRun, Replicate, Reply, Request, Write,
    bucket::RevisionFloor,
};
use bytes::Bytes;
use tokio::time::sleep;

use super::{
    DOUBT, check,
    stage::{KEY, Stage, write},
};
use crate::{
    bucket::{Bucket, put},
    cluster::Cluster,
};

/// Writes [`KEY`] and returns the new revision.
async fn store(
    bucket: &Bucket,
    via: NodeId,
    value: &str,
    condition: Condition,
) -> Result<u64, Failure> {
    let request = Request::Write(Write { condition, ..write(&put(value)) });
    let reply = bucket.client().call(via, request, 2000).await?;
    let Reply::Written(stored) = reply else { panic!("{reply:?}") };
    Ok(stored.receipt.agreed.expect("a strong key").revision)
}

/// Writes [`KEY`] twice and loses the second write with two disks. Returns the lost revision.
async fn lose_a_write() -> (Stage, NodeId, u64) {
    let (mut stage, [a, b, c]) = Stage::start().await;
    stage.cluster.release_exchange();
    store(&stage.bucket, a, "7", Condition::None).await.expect("up");
    stage.cluster.crash(a);
    stage.cluster.settle().await;
    let lost = store(&stage.bucket, b, "8", Condition::None).await.expect("a majority");
    stage.cluster.wipe(b);
    stage.cluster.wipe(c);
    stage.cluster.boot_all(&[a, b, c]).await;
    sleep(DOUBT).await;
    for node in [b, c] {
        let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
        stage.ask(node, accept).await.expect("up");
    }
    sleep(DOUBT).await;
    assert_eq!(stage.get(a, KEY).await.expect("the loss is accepted"), "7");
    (stage, a, lost)
}

/// Drops the bucket, restarts all nodes so that they forget their steps, and creates it again.
async fn recreate(stage: &mut Stage) -> Bucket {
    let nodes = stage.cluster.up();
    let change = atoll_wire::Change::Drop(stage.bucket.id);
    let drop = BucketChange { change, asked_ms: 0, registry: Bytes::new() };
    stage.ask(nodes[0], Request::BucketChange(drop)).await.expect("up");
    stage.cluster.crash_all(&nodes);
    stage.cluster.boot_all(&nodes).await;
    stage.cluster.settle().await;
    Bucket::create(&stage.cluster, Kind::Strong).await
}

#[test]
fn compare_and_set_with_a_lost_revision_never_matches() {
    check(Mutation::ReuseLostRevisions, async || {
        let (stage, via, lost) = lose_a_write().await;
        let next = store(&stage.bucket, via, "9", Condition::None).await.expect("up");
        let stale = store(&stage.bucket, via, "10", Condition::Revision(lost)).await;
        next > lost && stale.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn watch_from_a_lost_revision_is_rejected() {
    check(Mutation::WatchLostRevision, async || {
        let (stage, via, lost) = lose_a_write().await;
        let (quorum, repair) = (QuorumRequest::default(), Repair::Async);
        let get = Get { key: KEY.into(), session: None, quorum, repair, newer_than: Some(lost) };
        let reply = stage.ask(via, Request::Get(get)).await;
        reply.is_err_and(|failure| failure.code == ErrorCode::PositionLost)
    });
}

#[test]
fn log_cannot_allocate_an_offset_below_the_floor() {
    check(Mutation::ReuseLogOffsets, async || {
        let (stage, via, _) = lose_a_write().await;
        let allocated = store(&stage.bucket, via, "8", Condition::AtLeastFloor).await;
        allocated.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn log_cannot_write_an_offset_that_was_allocated_in_a_dropped_bucket() {
    check(Mutation::ReuseLogOffsets, async || {
        let (mut stage, [a, _, _]) = Stage::start().await;
        store(&stage.bucket, a, "entry", Condition::UnusedSince(1)).await.expect("the floor is 0");
        let bucket = recreate(&mut stage).await;
        let written = store(&bucket, a, "entry", Condition::UnusedSince(1)).await;
        written.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn recreated_bucket_continues_above_the_dropped_one() {
    check(Mutation::ReuseDroppedRevisions, async || {
        let (mut stage, [a, _, _]) = Stage::start().await;
        let old = store(&stage.bucket, a, "ann", Condition::None).await.expect("up");
        let bucket = recreate(&mut stage).await;
        store(&bucket, a, "ben", Condition::None).await.expect("up") > old
    });
}

/// The dropped bucket has taken more steps than one raise of the floor skips.
#[test]
fn recreated_bucket_continues_above_a_long_history() {
    check(Mutation::ForgetHighWater, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        let ballot = Ballot { round: 1, node: a, ..Ballot::NONE };
        let wish = Wish::new(1, 0, Condition::None, Change::Put("ann".into()));
        let step = 5 * RevisionFloor::GAP;
        let (record, _) = Home::default().next(ballot, &Record::default(), &[wish], step);
        let state = State::of_agreed(Agreed {
            stamp: record.stamp.to_bytes(),
            revision: record.revision,
            value: record.value.clone(),
            operations: record.operations().into(),
        });
        for owner in [b, c] {
            let accept = Replicate::durably(KEY.into(), state.encode().into());
            stage.as_peer(a, owner, Request::Replicate(accept)).await;
        }
        assert_eq!(stage.get(a, KEY).await.expect("up"), "ann");
        sleep(Duration::from_secs(5)).await;
        let bucket = recreate(&mut stage).await;
        store(&bucket, a, "ben", Condition::None).await.expect("up") > record.revision
    });
}

#[test]
fn only_owner_that_lost_its_disk_continues_above_its_revisions() {
    check(Mutation::ReuseLostRevisions, async || {
        let mut cluster = Cluster::start_of(3, 1, HintLimits::default()).await;
        cluster.release_exchange();
        let bucket = Bucket::create(&cluster, Kind::Strong).await;
        let owner = bucket.owners(KEY)[0];
        let lost = store(&bucket, owner, "ann", Condition::None).await.expect("up");
        cluster.wipe(owner);
        cluster.boot(owner).await;
        let accept = atoll_wire::RepairRun { partition: None, accept_loss: true };
        cluster
            .client()
            .call(owner, atoll_wire::Request::RepairRun(accept), 2000)
            .await
            .expect("up");
        sleep(DOUBT).await;
        store(&bucket, owner, "ben", Condition::None).await.expect("up") > lost
    });
}

/// Nobody can tell which records only the dead member held.
#[test]
fn revisions_skip_ahead_when_a_member_is_declared_dead() {
    check(Mutation::ReuseLostRevisions, async || {
        let (mut stage, [a, _, _, dead]) = Stage::start().await;
        let before = store(&stage.bucket, a, "ann", Condition::None).await.expect("up");
        stage.cluster.crash(dead);
        let plan = Plan::of(&stage.cluster.view, &atoll_ring::Wish::RemoveDead { node: dead });
        stage.change_ring(a, plan.expect("three are left").command()).await;
        let after = store(&stage.bucket, a, "ben", Condition::None).await.expect("up");
        after > before + RevisionFloor::GAP / 2
    });
}
