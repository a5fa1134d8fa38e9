//! Each rule of recovery after a start, as a story that fails without the rule.

use std::time::Duration;

use atoll_antientropy::{Agreed, State};
use atoll_node::{UnverifiedStart, mutation::Mutation};
use atoll_paxos::{Ballot, Change, Condition, Home, Record, Request as Wish};
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{Get, Repair, Replicate, Reply, Request};
use tokio::time::sleep;

use super::{
    DOUBT, check, is_accept,
    stage::{KEY, Stage},
};

/// Delivers the delayed proposal of a home that had prepared `ballot` and found "ann".
async fn propose_late(stage: &Stage, ballot: Ballot, from: NodeId, to: NodeId) {
    let unchanged = Wish::new(1, 0, Condition::None, Change::Put("ann".into()));
    let (record, _) = Home::default().next(ballot, &Record::default(), &[unchanged], 0);
    let state = State::of_agreed(Agreed {
        stamp: record.stamp.to_bytes(),
        revision: record.revision,
        operations: record.operations().into(),
        value: record.value,
    });
    let accept = Replicate::durably(KEY.into(), state.encode().into());
    stage.as_peer(from, to, Request::Replicate(accept)).await;
}

/// The rolled-back owner can confirm its view, but not reach the other holder of the value.
#[test]
fn rolled_back_owner_waits_for_both_other_owners() {
    for bug in [Mutation::SkipRecovery, Mutation::RecoverFromOne] {
        check(bug, async || {
            let (mut stage, [a, b, c, _, _]) = Stage::start().await;
            stage.cluster.unverified_start = UnverifiedStart::Wait;
            let copy = stage.cluster.backup(a);
            stage.cluster.isolate(c);
            stage.put(a, "ann", Condition::Absent).await.expect("two of three");
            stage.cluster.crash_all(&[a, b]);
            stage.cluster.restore(a, &copy);
            stage.cluster.heal();
            stage.cluster.release_exchange();
            stage.cluster.boot(a).await;
            stage.cluster.settle().await;
            stage.put(c, "ben", Condition::Absent).await.is_err()
        });
    }
}

/// An owner forgets its promise and accepts a change of the former home. Then the proposal for that
/// promise arrives.
#[test]
fn forgotten_promise_is_taken_over_from_the_peers() {
    for is_wiped in [false, true] {
        check(Mutation::SkipPromiseTransfer, async || {
            let (mut stage, [a, b, c]) = Stage::start().await;
            stage.cluster.release_exchange();
            stage.put(a, "ann", Condition::None).await.expect("up");
            stage.cluster.settle().await;
            let copy = stage.cluster.backup(c);
            let ballot = stage.prepare(b, &[b, c]).await;
            stage.cluster.crash(c);
            match is_wiped {
                true => stage.cluster.wipe(c),
                false => stage.cluster.restore(c, &copy),
            }
            stage.cluster.boot(c).await;
            sleep(DOUBT).await;
            stage.put(a, "ben", Condition::None).await.expect("up");
            propose_late(&stage, ballot, b, c).await;
            stage.get(c, KEY).await.expect("up") == "ben"
        });
    }
}

/// A reader finds a value at one owner and writes it back to a second. The first is rolled back and
/// recovers while that message is in flight.
#[test]
fn vote_from_before_a_restart_does_not_count() {
    check(Mutation::SkipRestartFence, async || {
        let (mut stage, [a, b, c, d]) = Stage::start().await;
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.cluster.settle().await;
        let copy = stage.cluster.backup(a);
        stage.lose(&[b, c], is_accept);
        stage.put(a, "ben", Condition::None).await.expect_err("only the home accepts");
        stage.lose(&[b, c], |_| false);
        stage.cluster.network.cut(d, c);
        stage.cluster.network.slow(d, b, Duration::from_millis(400));
        stage.cluster.settle().await;

        let (client, quorum) = (stage.bucket.client().clone(), QuorumRequest::default());
        let get =
            Get { key: KEY.into(), session: None, quorum, repair: Repair::Async, newer_than: None };
        let first = tokio::spawn(async move { client.call(d, Request::Get(get), 20_000).await });
        sleep(Duration::from_millis(500)).await;
        stage.cluster.crash(a);
        stage.cluster.restore(a, &copy);
        stage.cluster.boot(a).await;
        stage.cluster.node(a).hold_exchange(false);
        let Ok(Reply::Found(first)) = first.await.expect("it ends") else { panic!("no answer") };
        let has_shown_ben = first.reading.windows(3).any(|bytes| bytes == b"ben");
        stage.cluster.crash(b);
        !has_shown_ben || stage.get(c, KEY).await.expect("two are up") == "ben"
    });
}

/// A restarted owner copies a value that it had promised to refuse. A reader finds two holders, and
/// then the proposal for that promise arrives.
#[test]
fn copied_record_is_not_a_vote() {
    check(Mutation::CopyIsVote, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.lose(&[b, c], is_accept);
        stage.put(a, "ben", Condition::None).await.expect_err("only the home accepts");
        stage.lose(&[b, c], |_| false);
        let ballot = stage.prepare(b, &[b, c]).await;
        stage.cluster.isolate(b);
        stage.cluster.crash(c);
        stage.cluster.release_exchange();
        stage.cluster.boot(c).await;
        stage.cluster.settle().await;
        assert_eq!(stage.get(c, KEY).await.expect("two are up"), "ben");
        stage.cluster.crash(c);
        stage.cluster.heal();
        propose_late(&stage, ballot, a, b).await;
        stage.cluster.settle().await;
        stage.get(b, KEY).await.expect("two are up") == "ben"
    });
}

/// The same, but a new owner takes the place of the one with the copy before the read.
#[test]
fn copied_record_does_not_become_a_vote_in_a_move() {
    check(Mutation::MovedRecordIsVote, async || {
        let (mut stage, [a, b, c, d]) = Stage::start().await;
        stage.put(a, "ann", Condition::None).await.expect("up");
        stage.lose(&[b, c], is_accept);
        stage.put(a, "ben", Condition::None).await.expect_err("only the home accepts");
        stage.lose(&[b, c], |_| false);
        let ballot = stage.prepare(b, &[b, c]).await;
        propose_late(&stage, ballot, a, b).await;
        stage.cluster.crash_all(&[b, c]);
        stage.cluster.release_exchange();
        stage.cluster.boot(c).await;
        stage.cluster.settle().await;
        stage.begin_move([d, a, b]).await;
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        let partitions = vec![(stage.partition, stage.cluster.view.epoch())];
        stage.change_ring(d, atoll_ring::Command::Finish { partitions }).await;
        assert_eq!(stage.get(d, KEY).await.expect("two are up"), "ben");
        stage.cluster.boot(b).await;
        stage.cluster.settle().await;
        stage.cluster.crash(a);
        stage.cluster.settle().await;
        stage.get(b, KEY).await.expect("two are up") == "ben"
    });
}

/// A copy made after a clean stop is started for the second time while its witness is down.
#[test]
fn cleanly_stopped_node_waits_for_its_witness() {
    check(Mutation::SkipWitnesses, async || {
        let (mut stage, [a, b, c]) = Stage::start().await;
        stage.cluster.unverified_start = UnverifiedStart::Wait;
        stage.cluster.release_exchange();
        stage.cluster.crash(a);
        stage.cluster.boot(a).await;
        stage.cluster.settle().await;
        stage.cluster.isolate(c);
        stage.cluster.settle().await;
        stage.cluster.stop(a).await;
        stage.cluster.crash(a);
        let copy = stage.cluster.backup(a);
        stage.cluster.boot(a).await;
        stage.cluster.settle().await;
        stage.put(a, "ann", Condition::Absent).await.expect("the witness is up");
        stage.cluster.crash_all(&[a, b]);
        stage.cluster.restore(a, &copy);
        stage.cluster.heal();
        stage.cluster.boot(a).await;
        stage.cluster.settle().await;
        stage.put(c, "ben", Condition::Absent).await.is_err()
    });
}

/// A node starts from an older, cleanly stopped copy, with or without its peers. Under its old
/// incarnation, its next event would claim the counters of the lost start and erase that write.
#[test]
fn older_copy_does_not_keep_its_incarnation() {
    use crate::cluster::{Cluster, blind, r, sloppy_w, values, w};
    for (bug, is_alone) in [(Mutation::TrustCopy, true), (Mutation::IgnoreMemory, false)] {
        check(bug, async || {
            let (mut cluster, node) = (Cluster::start(3).await, NodeId(1));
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
            cluster.put(node, "k", "new", &blind(), &sloppy_w(1)).await.expect("it serves");
            cluster.heal();
            cluster.release_exchange();
            tokio::time::sleep(super::DOUBT).await;
            let found = cluster.get(NodeId(2), "k", &r(3)).await.expect("all are up");
            values(&found) == ["lost", "new", "old"]
        });
    }
}
