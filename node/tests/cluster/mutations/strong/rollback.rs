//! One scenario for each rule of recovery after a start. Each fails without its rule.

use std::time::Duration;

use atoll_antientropy::{CrdtState, PaxosRecord};
use atoll_node::{UnverifiedStart, mutation::Mutation};
use atoll_paxos::{
    Ballot, ChangeCondition, ChangeRequest as PaxosRequest, Proposer, RegisterRecord, ValueChange,
};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{GetRequest, ReadRepairMode, ReplicateRequest, Reply, Request};
use tokio::time::sleep;

use super::{
    RECOVERY_TIME, check,
    fixture::{KEY, StrongFixture},
    is_accept,
};

/// Delivers the delayed proposal of a proposer that had prepared `ballot` and found "ann".
async fn propose_late(fixture: &StrongFixture, ballot: Ballot, from: NodeId, to: NodeId) {
    let unchanged = PaxosRequest::new(1, 0, ChangeCondition::None, ValueChange::Put("ann".into()));
    let (record, _) = Proposer::default().next(ballot, &RegisterRecord::default(), &[unchanged], 0);
    let state = CrdtState::from_paxos_record(PaxosRecord {
        stamp: record.stamp.to_bytes(),
        revision: record.revision,
        operations: record.encode_history().into(),
        value: record.value,
        ..PaxosRecord::default()
    });
    let accept = ReplicateRequest::durable(KEY.into(), state.encode().into());
    fixture.as_peer(from, to, Request::Replicate(accept)).await;
}

/// The rolled-back owner can confirm its view, but not reach the other holder of the value.
#[test]
fn rolled_back_owner_waits_for_both_other_owners() {
    for bug in [Mutation::SkipRecovery, Mutation::RecoverFromOne] {
        check(bug, async || {
            let (mut fixture, [a, b, c, _, _]) = StrongFixture::start().await;
            fixture.cluster.unverified_start = UnverifiedStart::Wait;
            let copy = fixture.cluster.backup(a);
            fixture.cluster.isolate(c);
            fixture.put(a, "ann", ChangeCondition::Absent).await.expect("two of three");
            fixture.cluster.crash_all(&[a, b]);
            fixture.cluster.restore(a, &copy);
            fixture.cluster.heal();
            fixture.cluster.enable_anti_entropy();
            fixture.cluster.boot(a).await;
            fixture.cluster.settle().await;
            fixture.put(c, "ben", ChangeCondition::Absent).await.is_err()
        });
    }
}

/// An owner loses its promise and accepts a write from the former proposer. Then the proposal for
/// that promise arrives.
#[test]
fn lost_promise_is_recovered_from_the_peers() {
    for is_wiped in [false, true] {
        check(Mutation::SkipPromiseTransfer, async || {
            let (mut fixture, [a, b, c]) = StrongFixture::start().await;
            fixture.cluster.enable_anti_entropy();
            fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
            fixture.cluster.settle().await;
            let copy = fixture.cluster.backup(c);
            let ballot = fixture.prepare(b, &[b, c]).await;
            fixture.cluster.crash(c);
            match is_wiped {
                true => fixture.cluster.wipe(c),
                false => fixture.cluster.restore(c, &copy),
            }
            fixture.cluster.boot(c).await;
            sleep(RECOVERY_TIME).await;
            fixture.put(a, "ben", ChangeCondition::None).await.expect("up");
            propose_late(&fixture, ballot, b, c).await;
            fixture.get(c, KEY).await.expect("up") == "ben"
        });
    }
}

/// A reader finds a value at one owner and writes it back to a second. The first is rolled back and
/// recovers while that message is in flight.
#[test]
fn vote_from_before_a_restart_does_not_count() {
    check(Mutation::SkipRestartFence, async || {
        let (mut fixture, [a, b, c, d]) = StrongFixture::start().await;
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.cluster.settle().await;
        let copy = fixture.cluster.backup(a);
        fixture.drop_requests(&[b, c], is_accept);
        fixture.put(a, "ben", ChangeCondition::None).await.expect_err("only the proposer accepts");
        fixture.drop_requests(&[b, c], |_| false);
        fixture.cluster.network.cut(d, c);
        fixture.cluster.network.set_delay(d, b, Duration::from_millis(400));
        fixture.cluster.settle().await;

        let (client, quorum) = (fixture.bucket.client().clone(), QuorumRequest::default());
        let get = GetRequest {
            key: KEY.into(),
            session: None,
            quorum,
            repair: ReadRepairMode::Async,
            newer_than: None,
            max_staleness_ms: None,
            downgrade_after_ms: None,
        };
        let first = tokio::spawn(async move { client.call(d, Request::Get(get), 20_000).await });
        sleep(Duration::from_millis(500)).await;
        fixture.cluster.crash(a);
        fixture.cluster.restore(a, &copy);
        fixture.cluster.boot(a).await;
        fixture.cluster.node(a).pause_anti_entropy(false);
        let Ok(Reply::Found(first)) = first.await.expect("the task completes") else {
            panic!("no answer")
        };
        let returned_ben = first.reading.windows(3).any(|bytes| bytes == b"ben");
        fixture.cluster.crash(b);
        !returned_ben || fixture.get(c, KEY).await.expect("two are up") == "ben"
    });
}

/// A restarted owner copies a value that it had promised to refuse. A reader finds two holders, and
/// then the proposal for that promise arrives.
#[test]
fn copied_record_is_not_a_vote() {
    check(Mutation::CopyIsVote, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.drop_requests(&[b, c], is_accept);
        fixture.put(a, "ben", ChangeCondition::None).await.expect_err("only the proposer accepts");
        fixture.drop_requests(&[b, c], |_| false);
        let ballot = fixture.prepare(b, &[b, c]).await;
        fixture.cluster.isolate(b);
        fixture.cluster.crash(c);
        fixture.cluster.enable_anti_entropy();
        fixture.cluster.boot(c).await;
        fixture.cluster.settle().await;
        assert_eq!(fixture.get(c, KEY).await.expect("two are up"), "ben");
        fixture.cluster.crash(c);
        fixture.cluster.heal();
        propose_late(&fixture, ballot, a, b).await;
        fixture.cluster.settle().await;
        fixture.get(b, KEY).await.expect("two are up") == "ben"
    });
}

/// Like the previous test, but a new owner replaces the one with the copy before the read.
#[test]
fn copied_record_does_not_become_a_vote_in_a_move() {
    check(Mutation::MovedRecordIsVote, async || {
        let (mut fixture, [a, b, c, d]) = StrongFixture::start().await;
        fixture.put(a, "ann", ChangeCondition::None).await.expect("up");
        fixture.drop_requests(&[b, c], is_accept);
        fixture.put(a, "ben", ChangeCondition::None).await.expect_err("only the proposer accepts");
        fixture.drop_requests(&[b, c], |_| false);
        let ballot = fixture.prepare(b, &[b, c]).await;
        propose_late(&fixture, ballot, a, b).await;
        fixture.cluster.crash_all(&[b, c]);
        fixture.cluster.enable_anti_entropy();
        fixture.cluster.boot(c).await;
        fixture.cluster.settle().await;
        fixture.begin_move([d, a, b]).await;
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        let partitions = vec![(fixture.partition, fixture.cluster.view.epoch())];
        fixture.change_ring(d, atoll_ring::MembershipCommand::Finish { partitions }).await;
        assert_eq!(fixture.get(d, KEY).await.expect("two are up"), "ben");
        fixture.cluster.boot(b).await;
        fixture.cluster.settle().await;
        fixture.cluster.crash(a);
        fixture.cluster.settle().await;
        fixture.get(b, KEY).await.expect("two are up") == "ben"
    });
}

/// A copy made after a clean stop is started for the second time while its witness is down.
#[test]
fn cleanly_stopped_node_waits_for_its_witness() {
    check(Mutation::SkipWitnesses, async || {
        let (mut fixture, [a, b, c]) = StrongFixture::start().await;
        fixture.cluster.unverified_start = UnverifiedStart::Wait;
        fixture.cluster.enable_anti_entropy();
        fixture.cluster.crash(a);
        fixture.cluster.boot(a).await;
        fixture.cluster.settle().await;
        fixture.cluster.isolate(c);
        fixture.cluster.settle().await;
        fixture.cluster.stop(a).await;
        fixture.cluster.crash(a);
        let copy = fixture.cluster.backup(a);
        fixture.cluster.boot(a).await;
        fixture.cluster.settle().await;
        fixture.put(a, "ann", ChangeCondition::Absent).await.expect("the witness is up");
        fixture.cluster.crash_all(&[a, b]);
        fixture.cluster.restore(a, &copy);
        fixture.cluster.heal();
        fixture.cluster.boot(a).await;
        fixture.cluster.settle().await;
        fixture.put(c, "ben", ChangeCondition::Absent).await.is_err()
    });
}

/// A node starts from an older, cleanly stopped copy, with or without its peers. Under its old
/// incarnation, its next event would claim the counters of the lost start and erase that write.
#[test]
fn older_copy_does_not_keep_its_incarnation() {
    use crate::cluster::{TestCluster, blind, r, sloppy_w, values, w};
    for (bug, is_alone) in [(Mutation::TrustCopy, true), (Mutation::IgnoreLaterStart, false)] {
        check(bug, async || {
            let (mut cluster, node) = (TestCluster::start(3).await, NodeId(1));
            cluster.put(node, "k", "old", &blind(), &w(3)).await.expect("all are up");
            cluster.stop(node).await;
            cluster.crash(node);
            let copy = cluster.backup(node);
            cluster.boot(node).await;
            cluster.settle().await;
            cluster.put(node, "k", "lost", &blind(), &w(3)).await.expect("all are up");
            cluster.crash(node);
            cluster.restore(node, &copy);
            cluster.clock(node).jump(1_770_000_000_000);
            if is_alone {
                cluster.isolate(node);
            }
            cluster.boot(node).await;
            cluster
                .put(node, "k", "new", &blind(), &sloppy_w(1))
                .await
                .expect("the restored node accepts writes");
            cluster.heal();
            cluster.enable_anti_entropy();
            tokio::time::sleep(super::RECOVERY_TIME).await;
            let found = cluster.get(NodeId(2), "k", &r(3)).await.expect("all are up");
            values(&found) == ["lost", "new", "old"]
        });
    }
}
