//! Revisions and log offsets are never reused, and lost ones are rejected.

use std::time::Duration;

use atoll_antientropy::{CrdtState, Kind, PaxosRecord};
use atoll_node::{config::HintLimits, mutation::Mutation};
use atoll_paxos::{
    Ballot, ChangeCondition, ChangeRequest as PaxosRequest, Proposer, RegisterRecord, ValueChange,
};
use atoll_ring::{NodeId, QuorumRequest, RebalancePlan};
use atoll_wire::{
    BucketChange, ErrorCode, Failure, GetRequest, ReadRepairMode, RepairRun, ReplicateRequest,
    Reply, Request, WriteRequest, bucket::MinRevision,
};
use bytes::Bytes;
use tokio::time::sleep;

use super::{
    RECOVERY_TIME, check,
    fixture::{KEY, StrongFixture, write},
};
use crate::{
    bucket::{TestBucket, put},
    cluster::TestCluster,
};

/// Writes [`KEY`] and returns the new revision.
async fn store(
    bucket: &TestBucket,
    via: NodeId,
    value: &str,
    condition: ChangeCondition,
) -> Result<u64, Failure> {
    let request = Request::Write(WriteRequest { condition, ..write(&put(value)) });
    let reply = bucket.client().call(via, request, 2000).await?;
    let Reply::Written(stored) = reply else { panic!("{reply:?}") };
    Ok(stored.receipt.consensus.expect("a strong key").revision)
}

/// Writes [`KEY`] twice and loses the second write with two disks. Returns the lost revision.
async fn lose_a_write() -> (StrongFixture, NodeId, u64) {
    let (mut fixture, [a, b, c]) = StrongFixture::start().await;
    fixture.cluster.enable_anti_entropy();
    store(&fixture.bucket, a, "7", ChangeCondition::None).await.expect("up");
    fixture.cluster.crash(a);
    fixture.cluster.settle().await;
    let lost = store(&fixture.bucket, b, "8", ChangeCondition::None).await.expect("a majority");
    fixture.cluster.wipe(b);
    fixture.cluster.wipe(c);
    fixture.cluster.boot_all(&[a, b, c]).await;
    sleep(RECOVERY_TIME).await;
    for node in [b, c] {
        let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
        fixture.call(node, accept).await.expect("up");
    }
    sleep(RECOVERY_TIME).await;
    assert_eq!(fixture.get(a, KEY).await.expect("the loss is accepted"), "7");
    (fixture, a, lost)
}

/// Drops the bucket, restarts all nodes to clear their in-memory revision counters, and creates the
/// bucket again.
async fn recreate(fixture: &mut StrongFixture) -> TestBucket {
    let nodes = fixture.cluster.up();
    let change = atoll_wire::RegistryChange::Drop(fixture.bucket.id);
    let drop = BucketChange { change, requested_ms: 0, registry: Bytes::new() };
    fixture.call(nodes[0], Request::BucketChange(drop)).await.expect("up");
    fixture.cluster.crash_all(&nodes);
    fixture.cluster.boot_all(&nodes).await;
    fixture.cluster.settle().await;
    TestBucket::create(&fixture.cluster, Kind::Strong).await
}

#[test]
fn compare_and_set_with_a_lost_revision_never_matches() {
    check(Mutation::ReuseLostRevisions, async || {
        let (fixture, via, lost) = lose_a_write().await;
        let next = store(&fixture.bucket, via, "9", ChangeCondition::None).await.expect("up");
        let stale = store(&fixture.bucket, via, "10", ChangeCondition::Revision(lost)).await;
        next > lost && stale.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn watch_from_a_lost_revision_is_rejected() {
    check(Mutation::WatchLostRevision, async || {
        let (fixture, via, lost) = lose_a_write().await;
        let (quorum, repair) = (QuorumRequest::default(), ReadRepairMode::Async);
        let get = GetRequest {
            key: KEY.into(),
            session: None,
            quorum,
            repair,
            newer_than: Some(lost),
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        let reply = fixture.call(via, Request::Get(get)).await;
        reply.is_err_and(|failure| failure.code == ErrorCode::PositionLost)
    });
}

#[test]
fn log_cannot_allocate_an_offset_below_the_minimum_revision() {
    check(Mutation::ReuseLogOffsets, async || {
        let (fixture, via, _) = lose_a_write().await;
        let allocated = store(&fixture.bucket, via, "8", ChangeCondition::AtLeastMinRevision).await;
        allocated.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn log_cannot_write_an_offset_that_was_allocated_in_a_dropped_bucket() {
    check(Mutation::ReuseLogOffsets, async || {
        let (mut fixture, [a, _, _]) = StrongFixture::start().await;
        store(
            &fixture.bucket,
            a,
            "entry",
            ChangeCondition::UnusedSince { offset: 1, allocated: 1 },
        )
        .await
        .expect("the minimum revision is 0");
        let bucket = recreate(&mut fixture).await;
        let written =
            store(&bucket, a, "entry", ChangeCondition::UnusedSince { offset: 1, allocated: 1 })
                .await;
        written.is_err_and(|failure| failure.code == ErrorCode::ConditionNotMet)
    });
}

#[test]
fn recreated_bucket_continues_above_the_dropped_one() {
    check(Mutation::ReuseDroppedRevisions, async || {
        let (mut fixture, [a, _, _]) = StrongFixture::start().await;
        let old = store(&fixture.bucket, a, "ann", ChangeCondition::None).await.expect("up");
        let bucket = recreate(&mut fixture).await;
        let new = store(&bucket, a, "ben", ChangeCondition::None).await.expect("up");
        // A node that has missed the old writes knows only the minimum revision.
        new > old && new > MinRevision::GAP
    });
}

/// The revisions of the dropped bucket are higher than one increase of the minimum revision would
/// skip.
#[test]
fn recreated_bucket_continues_above_a_long_history() {
    check(Mutation::ForgetHighWater, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        let ballot = Ballot { round: 1, node: a, ..Ballot::NONE };
        let request =
            PaxosRequest::new(1, 0, ChangeCondition::None, ValueChange::Put("ann".into()));
        let step = 5 * MinRevision::GAP;
        let (record, _) =
            Proposer::default().next(ballot, &RegisterRecord::default(), &[request], step);
        let state = CrdtState::from_paxos_record(PaxosRecord {
            stamp: record.stamp.to_bytes(),
            revision: record.revision,
            value: record.value.clone(),
            operations: record.encode_history().into(),
            ..PaxosRecord::default()
        });
        for owner in [b, c] {
            let accept = ReplicateRequest::durable(KEY.into(), state.encode().into());
            fixture.as_peer(a, owner, Request::Replicate(accept)).await;
        }
        assert_eq!(fixture.get(a, KEY).await.expect("up"), "ann");
        sleep(Duration::from_secs(5)).await;
        let bucket = recreate(&mut fixture).await;
        store(&bucket, a, "ben", ChangeCondition::None).await.expect("up") > record.revision
    });
}

#[test]
fn only_owner_that_lost_its_disk_continues_above_its_revisions() {
    check(Mutation::ReuseLostRevisions, async || {
        let mut cluster = TestCluster::start_with_replicas(3, 1, HintLimits::default()).await;
        cluster.enable_anti_entropy();
        let bucket = TestBucket::create(&cluster, Kind::Strong).await;
        let owner = bucket.owners(KEY)[0];
        let lost = store(&bucket, owner, "ann", ChangeCondition::None).await.expect("up");
        cluster.wipe(owner);
        cluster.boot(owner).await;
        let accept = atoll_wire::RepairRun { partition: None, accept_loss: true };
        cluster
            .client()
            .call(owner, atoll_wire::Request::RepairRun(accept), 2000)
            .await
            .expect("up");
        sleep(RECOVERY_TIME).await;
        store(&bucket, owner, "ben", ChangeCondition::None).await.expect("up") > lost
    });
}

/// It is unknown which records only the dead member held.
#[test]
fn revisions_skip_ahead_when_a_member_is_declared_dead() {
    check(Mutation::ReuseLostRevisions, async || {
        let (mut fixture, [a, _, _, dead]) = StrongFixture::start().await;
        let before = store(&fixture.bucket, a, "ann", ChangeCondition::None).await.expect("up");
        fixture.cluster.crash(dead);
        let plan = RebalancePlan::new(
            &fixture.cluster.view,
            &atoll_ring::TopologyChange::RemoveDead { node: dead },
        );
        fixture.change_ring(a, plan.expect("three are left").command()).await;
        let after = store(&fixture.bucket, a, "ben", ChangeCondition::None).await.expect("up");
        after > before + MinRevision::GAP / 2
    });
}
