//! Data that no owner has any longer is an error until an operator accepts the loss.

use atoll_antientropy::Kind;
use atoll_node::mutation::Mutation;
use atoll_paxos::ChangeCondition;
use atoll_ring::{NodeId, QuorumRequest, TopologyChange};
use atoll_wire::{ErrorCode, Request, WriteRequest};
use tokio::time::sleep;

use super::{
    RECOVERY_TIME, check,
    fixture::{KEY, StrongFixture},
};
use crate::{
    bucket::{TestBucket, once},
    cluster::{TestCluster, blind, sloppy_r, values, w},
};

async fn declare_dead(cluster: &mut TestCluster, nodes: &[NodeId]) {
    cluster.crash_all(nodes);
    for &node in nodes {
        cluster.propose_change(TopologyChange::RemoveDead { node }).await;
    }
}

/// Returns true if every read of the key fails as long as the recovery can take.
async fn stays_unavailable(cluster: &TestCluster) -> bool {
    for _ in 0..30 {
        for via in cluster.up() {
            if cluster.get(via, "k", &sloppy_r(1)).await.is_ok() {
                return false;
            }
        }
        sleep(RECOVERY_TIME / 30).await;
    }
    true
}

async fn assert_absent_after_accepting(cluster: &TestCluster) {
    let via = cluster.up()[0];
    let failure = cluster.get(via, "k", &sloppy_r(2)).await.expect_err("the key is lost");
    assert_eq!(failure.code, ErrorCode::Corrupt, "{}", failure.detail);
    cluster.accept_all_losses().await;
    sleep(RECOVERY_TIME).await;
    let found = cluster.get(via, "k", &sloppy_r(2)).await.expect("the loss is accepted");
    assert!(values(&found).is_empty());
}

/// Lost data is an error until it is accepted.
///
/// The owners are emptied together, or each just after the previous one has returned.
#[test]
fn key_of_emptied_owners_does_not_read_as_absent() {
    for is_one_by_one in [false, true] {
        check(Mutation::LostReadsAsAbsent, async || {
            let mut cluster = TestCluster::start(5).await;
            let owners = cluster.owners("k");
            cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
            cluster.settle().await;
            for group in owners.chunks(if is_one_by_one { 1 } else { 3 }) {
                group.iter().for_each(|owner| cluster.wipe(*owner));
                cluster.boot_all(group).await;
            }
            cluster.enable_anti_entropy();
            let is_unavailable = stays_unavailable(&cluster).await;
            if is_unavailable {
                assert_absent_after_accepting(&cluster).await;
            }
            is_unavailable
        });
    }
}

/// Lost data is an error until it is accepted.
#[test]
fn key_of_dead_owners_does_not_read_as_absent() {
    check(Mutation::LostReadsAsAbsent, async || {
        let mut cluster = TestCluster::start(6).await;
        cluster.enable_anti_entropy();
        let owners = cluster.owners("k");
        cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
        declare_dead(&mut cluster, &owners).await;
        let is_unavailable = stays_unavailable(&cluster).await;
        if is_unavailable {
            cluster.accept_all_losses().await;
            cluster.wait_for_moves().await;
            let found = cluster.get(cluster.up()[0], "k", &sloppy_r(2)).await;
            assert!(values(&found.expect("the loss is accepted")).is_empty());
        }
        is_unavailable
    });
}

/// Lost data is an error until it is accepted.
///
/// The survivor has missed the last write. It also restarts, which must not end its bar.
#[test]
fn survivor_of_a_dead_majority_does_not_vote() {
    check(Mutation::VoteAfterDeadMajority, async || {
        let (mut fixture, [a, b, c, _, _]) = StrongFixture::start().await;
        fixture.cluster.enable_anti_entropy();
        fixture.put(a, "ann", ChangeCondition::None).await.expect("all are up");
        fixture.cluster.settle().await;
        fixture.cluster.isolate(c);
        fixture.put(a, "ben", ChangeCondition::None).await.expect("two of three");
        fixture.cluster.crash_all(&[a, b]);
        fixture.cluster.heal();
        declare_dead(&mut fixture.cluster, &[a, b]).await;
        sleep(RECOVERY_TIME).await;
        fixture.cluster.crash(c);
        fixture.cluster.boot(c).await;
        sleep(RECOVERY_TIME).await;
        let is_unavailable = fixture.get(c, KEY).await.is_err();
        fixture.cluster.accept_all_losses().await;
        fixture.cluster.wait_for_moves().await;
        assert_eq!(fixture.get(c, KEY).await.expect("the loss is accepted"), "ann");
        is_unavailable
    });
}

/// One holder of the last write is emptied, and the other is declared dead.
#[tokio::test(start_paused = true)]
async fn dead_owner_does_not_confirm_an_emptied_one() {
    let (mut fixture, [a, b, c, _, _]) = StrongFixture::start().await;
    fixture.cluster.enable_anti_entropy();
    fixture.put(a, "ann", ChangeCondition::None).await.expect("all are up");
    fixture.cluster.settle().await;
    fixture.cluster.isolate(c);
    fixture.put(a, "ben", ChangeCondition::None).await.expect("two of three");
    fixture.cluster.crash(b);
    fixture.cluster.wipe(a);
    fixture.cluster.heal();
    fixture.cluster.boot(a).await;
    declare_dead(&mut fixture.cluster, &[b]).await;
    sleep(2 * RECOVERY_TIME).await;
    fixture.get(c, KEY).await.expect_err("a majority has lost the last write");
    fixture.cluster.accept_all_losses().await;
    fixture.cluster.wait_for_moves().await;
    assert_eq!(fixture.get(c, KEY).await.expect("the loss is accepted"), "ann");
}

#[tokio::test(start_paused = true)]
async fn increment_does_not_return_the_sum_of_an_emptied_counter() {
    let mut cluster = TestCluster::start(3).await;
    let counters = TestBucket::create(&cluster, Kind::Counter).await;
    let owners = counters.owners("k");
    counters.apply(owners[0], "k", &once(100)).await;
    for owner in &owners[..2] {
        cluster.wipe(*owner);
    }
    cluster.boot_all(&owners[..2]).await;
    cluster.wipe(owners[2]);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    let increment = WriteRequest::new("k".into(), QuorumRequest::default(), &once(1));
    let request = Request::Write(WriteRequest { returning: true, ..increment });
    let failure = counters.client().call(owners[0], request, 2000).await.expect_err("it is lost");
    assert_eq!(failure.code, ErrorCode::Corrupt, "{}", failure.detail);
}
