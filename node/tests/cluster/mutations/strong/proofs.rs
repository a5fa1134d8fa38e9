//! One scenario for each rule of the proofs against rollbacks, under the default settings. In most,
//! two owners grant a seat to Ann, one of them is rolled back, and Ben must not get the seat too.

use std::time::Duration;

use atoll_node::{mutation::Mutation, storage::volatile_mark::VolatileMark};
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use atoll_wire::Request;

use super::{check, fixture::StrongFixture};
use crate::cluster::{blind, w};

/// Starts a cluster that repairs its data. Of the second and third owner, the second has the lower
/// ID.
async fn start<const NODES: usize>() -> (StrongFixture, [NodeId; NODES]) {
    let (mut fixture, mut nodes) = StrongFixture::start().await;
    fixture.cluster.enable_anti_entropy();
    nodes[1..3].sort();
    (fixture, nodes)
}

fn is_announcement(request: &Request) -> bool {
    matches!(request, Request::Recall(_))
}

impl StrongFixture {
    async fn boot(&mut self, node: NodeId) {
        self.cluster.boot(node).await;
        self.cluster.settle().await;
    }

    async fn stop(&mut self, node: NodeId) {
        self.cluster.stop(node).await;
        self.cluster.crash(node);
    }

    /// Grants the seat on `a` and `b` while `c` is isolated, and then kills both.
    async fn grant_to_ann(&mut self, [a, b, c]: [NodeId; 3]) {
        self.cluster.isolate(c);
        self.put(a, "ann", ChangeCondition::Absent).await.expect("two of three");
        self.cluster.crash_all(&[a, b]);
        self.cluster.heal();
    }

    async fn refuses_ben(&self, via: NodeId) -> bool {
        self.put(via, "ben", ChangeCondition::Absent).await.is_err()
    }
}

#[test]
fn owner_without_a_proof_waits_for_the_other_holder() {
    for bug in [Mutation::TrustDiskByDefault, Mutation::TrustSilentPeer] {
        check(bug, async || {
            let (mut fixture, [a, b, c]) = start().await;
            let copy = fixture.cluster.backup(a);
            fixture.grant_to_ann([a, b, c]).await;
            fixture.cluster.restore(a, &copy);
            fixture.boot(a).await;
            fixture.refuses_ben(c).await
        });
    }
}

#[test]
fn rollback_on_a_running_host_is_detected() {
    check(Mutation::TrustSameBoot, async || {
        let (mut fixture, [a, b, c]) = start().await;
        let copy = fixture.cluster.backup(a);
        fixture.grant_to_ann([a, b, c]).await;
        let host = fixture.cluster.change_host(a, VolatileMark::in_memory());
        fixture.cluster.restore(a, &copy);
        fixture.cluster.change_host(a, host);
        fixture.boot(a).await;
        fixture.refuses_ben(c).await
    });
}

#[test]
fn second_restart_does_not_verify_a_rolled_back_disk() {
    check(Mutation::MarkWhileUnverified, async || {
        let (mut fixture, [a, b, c]) = start().await;
        let copy = fixture.cluster.backup(a);
        fixture.grant_to_ann([a, b, c]).await;
        fixture.cluster.restore(a, &copy);
        fixture.boot(a).await;
        fixture.cluster.crash(a);
        fixture.boot(a).await;
        fixture.refuses_ben(c).await
    });
}

/// A cleanly stopped copy starts with one witness, and then again on its first host with the other.
#[test]
fn two_starts_from_one_clean_stop_do_not_both_count() {
    for bug in [Mutation::TrustAnyWitness, Mutation::UseBothProofs] {
        check(bug, async || {
            let (mut fixture, [a, b, c]) = start().await;
            fixture.stop(a).await;
            let copy = fixture.cluster.backup(a);
            let first_host = fixture.cluster.change_host(a, VolatileMark::in_memory());
            fixture.cluster.isolate(c);
            fixture.boot(a).await;
            fixture.grant_to_ann([a, b, c]).await;
            fixture.cluster.restore(a, &copy);
            fixture.cluster.change_host(a, first_host);
            fixture.boot(a).await;
            fixture.refuses_ben(c).await
        });
    }
}

/// Only the owners learn of a start on another host. The next start reaches only the other members.
#[test]
fn proof_needs_a_majority_of_the_owners() {
    for bug in [Mutation::MarkWithoutOwner, Mutation::WitnessesWithoutOwner] {
        check(bug, async || {
            let (mut fixture, [a, b, c, d, e]) = start().await;
            let older = fixture.cluster.backup(a);
            if bug == Mutation::MarkWithoutOwner {
                fixture.cluster.crash(a);
            } else {
                fixture.cluster.split(&[b, c]);
                fixture.cluster.settle().await;
                fixture.stop(a).await;
                fixture.cluster.heal();
            }
            let copy = fixture.cluster.backup(a);
            let first_host = fixture.cluster.change_host(a, VolatileMark::in_memory());
            fixture.cluster.restore(a, &older);
            fixture.drop_requests(&[d, e], is_announcement);
            fixture.boot(a).await;
            fixture.grant_to_ann([a, b, c]).await;

            fixture.cluster.restore(a, &copy);
            fixture.cluster.change_host(a, first_host);
            fixture.drop_requests(&[d, e], |_| false);
            fixture.drop_requests(&[c], is_announcement);
            fixture.cluster.isolate(c);
            fixture.boot(a).await;
            fixture.cluster.heal();
            fixture.cluster.settle().await;
            fixture.refuses_ben(c).await
        });
    }
}

#[test]
fn witness_remembers_a_start_after_a_power_failure() {
    check(Mutation::AcknowledgeStartUnsynced, async || {
        let (mut fixture, [a, b, c]) = start().await;
        fixture.cluster.crash(b);
        fixture.cluster.boot_slow(b, Duration::from_secs(1)).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        fixture.cluster.crash(c);
        fixture.stop(a).await;
        let copy = fixture.cluster.backup(a);
        fixture.cluster.boot(a).await;
        fixture.cluster.lose_power(&[a, b]);
        fixture.cluster.restore(a, &copy);
        fixture.boot(b).await;
        fixture.boot(a).await;
        fixture.cluster.status(a).await.recovery_reason.contains("knows of a later start")
    });
}

/// The witnesses of an older copy would know nothing of such a write.
#[test]
fn unannounced_node_acknowledges_no_write_as_an_owner() {
    check(Mutation::OwnerBeforeAnnouncement, async || {
        let (mut fixture, [a, b, c]) = start().await;
        fixture.cluster.lose_power(&[a]);
        fixture.drop_requests(&[b, c], is_announcement);
        fixture.boot(a).await;
        let cluster = &fixture.cluster;
        cluster.put(a, "k", "v", &blind(), &w(3)).await.is_err()
            && cluster.put(b, "k", "v", &blind(), &w(3)).await.is_err()
    });
}

/// Under load, the comparison after a start takes seconds, in which the next node can fail.
#[tokio::test(start_paused = true)]
async fn owner_with_a_proof_votes_before_it_has_compared_its_records() {
    let (mut fixture, [a, b, c]) = start().await;
    fixture.put(a, "ann", ChangeCondition::Absent).await.expect("all are up");
    fixture.cluster.crash(a);
    fixture.put(b, "ben", ChangeCondition::None).await.expect("two of three");
    fixture.drop_requests(&[b, c], |request| {
        matches!(request, Request::CompareRoots(_) | Request::Compare(_))
    });
    fixture.boot(a).await;
    fixture.cluster.crash(b);
    fixture.cluster.settle().await;
    fixture.put(c, "carl", ChangeCondition::None).await.expect("the restarted owner counts");
}
