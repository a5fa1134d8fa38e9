//! Membership changes and restarts in a cluster with several datacenters.

use std::time::Duration;

use atoll_node_backup::coverage::BackupCoverage;
use atoll_ring::{
    ConsistencyLevel::{self, LocalQuorum},
    DatacenterSet, Epoch, MembershipCommand, MembershipEntry, NodeId, RebalancePlan, Replication,
    TopologyChange, View,
};
use atoll_wire::{ErrorCode, WriteEffect};

use crate::cluster::{RequestOptions, TestCluster, at, blind, datacenter, values};

const RTT: Duration = Duration::from_millis(60);

/// Asserts that a strict local read through the first owner in a datacenter returns `v`.
async fn assert_readable(cluster: &TestCluster, name: &str, key: &str) {
    let found = cluster.get(cluster.owners_in(name, key)[0], key, &at(LocalQuorum, name)).await;
    assert_eq!(values(&found.expect("the datacenter has a quorum")), ["v"], "{key} in {name}");
}

async fn put(cluster: &TestCluster, name: &str, key: &str) {
    let (via, options) = (cluster.owners_in(name, key)[0], at(LocalQuorum, name));
    cluster.put(via, key, "v", &blind(), &options).await.expect("the datacenter has a quorum");
}

#[tokio::test(start_paused = true)]
async fn cluster_moves_to_another_datacenter_in_two_changes() {
    let mut cluster = TestCluster::start_datacenters("eu=3", "3", RTT).await;
    put(&cluster, "eu", "before").await;
    let nodes = cluster.add_nodes("us", 3).await;
    assert!(cluster.owners_in("us", "before").is_empty());
    cluster.set_replicas("us=3").await;
    assert_readable(&cluster, "us", "before").await;
    put(&cluster, "eu", "between").await;
    cluster.remove_datacenter("eu").await;
    assert_eq!(cluster.view.voters(), nodes);
    assert_readable(&cluster, "us", "before").await;
    assert_readable(&cluster, "us", "between").await;
}

/// The survivor has fewer replicas than the N of the default bucket.
#[tokio::test(start_paused = true)]
async fn smaller_datacenter_takes_over_from_a_lost_one() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    put(&cluster, "eu", "before").await;
    cluster.settle().await;
    cluster.lose_datacenter("eu").await;
    assert_eq!(cluster.view.members().len(), 1);
    assert_readable(&cluster, "us", "before").await;
    put(&cluster, "us", "after").await;
}

/// Neither side has a majority of the members, and no restarted node reaches enough voters to
/// confirm its view.
#[tokio::test(start_paused = true)]
async fn datacenters_restart_and_serve_while_cut_off() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    cluster.set_wan_rtt(Duration::from_millis(300));
    cluster.enable_anti_entropy();
    put(&cluster, "eu", "before").await;
    cluster.settle().await;
    cluster.cut_off("us");
    cluster.log.set_majority(false);
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.settle().await;
    cluster.settle().await;
    for name in ["eu", "us"] {
        assert_readable(&cluster, name, "before").await;
        put(&cluster, name, name).await;
        assert_readable(&cluster, name, name).await;
    }
}

fn apply(view: &View, command: MembershipCommand) -> View {
    let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
    view.apply(&entry).expect("the command is valid")
}

/// Returns the view in which a change is accepted, but none of its moves has begun.
fn with_change(view: &View, change: &TopologyChange) -> View {
    apply(view, RebalancePlan::new(view, change).expect("the change is valid").command())
}

fn with_replicas(view: &View, replicas: &str) -> View {
    let replicas = replicas.parse().expect("valid replica counts");
    with_change(view, &TopologyChange::Replicas { replicas })
}

fn with_moves_begun(view: &View) -> View {
    let partitions = view.scheduled_moves().keys().copied().collect();
    apply(view, MembershipCommand::Begin { partitions })
}

fn with_moves_finished(view: &View) -> View {
    let view = with_moves_begun(view);
    let partitions = view.moves().keys().map(|partition| (*partition, view.epoch())).collect();
    apply(&view, MembershipCommand::Finish { partitions })
}

/// Returns the view in which the moves to a datacenter `us` with the single node n4 are scheduled.
fn with_second_datacenter(view: &View) -> View {
    let node = NodeId(4);
    let register = MembershipCommand::Register {
        node,
        address: ([127, 0, 1, 4], 1).into(),
        datacenter: datacenter("us"),
        zone: "z1".into(),
        weight: 1,
    };
    let view = with_change(&apply(view, register), &TopologyChange::Join { node });
    with_replicas(&view, "us=1")
}

/// Returns a cluster, its only node that has missed the addition of `us`, and the new view. The
/// owner in `us` never responds.
async fn cluster_with_stale_coordinator() -> (TestCluster, NodeId, View) {
    let cluster = TestCluster::start_datacenters("eu=3", "3", RTT).await;
    let (stale, view) = (NodeId(1), with_moves_finished(&with_second_datacenter(&cluster.view)));
    // Both adopt it at once, because the stale node fetches it one sync after the first has.
    let adopt = |node| cluster.node(NodeId(node)).adopt(view.clone(), &[], Vec::new());
    tokio::try_join!(adopt(2), adopt(3)).expect("the in-memory store does not fail");
    assert_eq!(cluster.node(stale).view().epoch(), cluster.view.epoch());
    (cluster, stale, view)
}

/// Two of the four owners are not a majority, and would miss a write that the other two
/// acknowledged.
#[tokio::test(start_paused = true)]
async fn coordinator_that_missed_a_new_datacenter_reads_a_majority_of_all_owners() {
    let (cluster, stale, view) = cluster_with_stale_coordinator().await;
    let found = cluster.get(stale, "k", &at(ConsistencyLevel::Quorum, "eu")).await;
    let receipt = found.expect("three owners are up").receipt;
    assert_eq!((receipt.epoch, receipt.needed), (view.epoch(), 3));
}

#[tokio::test(start_paused = true)]
async fn coordinator_that_missed_a_new_datacenter_writes_to_a_majority_of_all_owners() {
    let (cluster, stale, view) = cluster_with_stale_coordinator().await;
    let written = cluster.put(stale, "k", "v", &blind(), &at(ConsistencyLevel::Quorum, "eu")).await;
    let receipt = written.expect("three owners are up").receipt;
    assert_eq!((receipt.epoch, receipt.n, receipt.needed), (view.epoch(), 4, 3));
}

#[tokio::test(start_paused = true)]
async fn replanned_write_to_all_owners_requires_the_new_datacenter() {
    let (cluster, stale, view) = cluster_with_stale_coordinator().await;
    let written = cluster.put(stale, "k", "v", &blind(), &at(ConsistencyLevel::All, "eu")).await;
    let failure = written.expect_err("the owner in us is down");
    let receipt = failure.receipt.expect("the write was sent");
    assert_eq!((receipt.epoch, receipt.needed), (view.epoch(), 4));
}

/// A request cannot set n once its bucket is stored in several datacenters.
#[tokio::test(start_paused = true)]
async fn write_whose_quorum_has_become_invalid_fails_and_may_be_applied() {
    let (cluster, stale, _) = cluster_with_stale_coordinator().await;
    let options = RequestOptions { n: Some(3), ..at(ConsistencyLevel::All, "eu") };
    let written = cluster.put(stale, "k", "v", &blind(), &options).await;
    let failure = written.expect_err("three of the four owners are not all");
    assert_eq!(failure.code, ErrorCode::StaleView);
    assert_ne!(failure.effect, WriteEffect::NotApplied);
}

/// The receipt must not claim four responses, which a majority of the previous six owners had.
#[tokio::test(start_paused = true)]
async fn replanned_read_reports_the_majority_of_the_remaining_owners() {
    let cluster = TestCluster::start_datacenters("eu=3,us=3", "3", RTT).await;
    let view = with_moves_finished(&with_replicas(&cluster.view, "us=1"));
    for node in (2..=6).map(NodeId) {
        let adopted = cluster.node(node).adopt(view.clone(), &[], Vec::new()).await;
        adopted.expect("the in-memory store does not fail");
    }
    let found = cluster.get(NodeId(1), "k", &at(ConsistencyLevel::Quorum, "eu")).await;
    let receipt = found.expect("all owners are up").receipt;
    assert_eq!((receipt.epoch, receipt.needed), (view.epoch(), 3));
}

/// The bucket cannot have data before its first owners exist.
#[tokio::test(start_paused = true)]
async fn bucket_pinned_to_a_datacenter_that_is_being_added_does_not_prevent_a_backup() {
    let cluster = TestCluster::start_datacenters("eu=3", "3", RTT).await;
    let scheduled = with_second_datacenter(&cluster.view);
    let us = scheduled.datacenter_id(datacenter("us")).expect("n4 is registered");
    let mut coverage = BackupCoverage::default();
    coverage
        .buckets
        .insert((Replication { n: 1, datacenters: DatacenterSet::only(us) }.into(), false));
    coverage.nodes.extend((1..=4).map(|id| (NodeId(id), Default::default())));
    assert_eq!(coverage.check(&scheduled), Ok(()));
    assert_eq!(coverage.check(&with_moves_begun(&scheduled)), Ok(()));
    coverage.nodes.remove(&NodeId(4));
    assert!(coverage.check(&with_moves_finished(&scheduled)).is_err());
}

/// No other member can tell n4 that its disk is older than its last start.
#[tokio::test(start_paused = true)]
async fn only_node_of_a_cut_off_datacenter_does_not_trust_its_disk() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=1", "eu=3,us=1", RTT).await;
    cluster.enable_anti_entropy();
    let node = cluster.nodes_in("us")[0];
    cluster.crash(node);
    let copy = cluster.backup(node);
    cluster.boot(node).await;
    cluster.settle().await;
    put(&cluster, "us", "k").await;
    cluster.settle().await;
    cluster.cut_off("us");
    cluster.crash(node);
    cluster.restore(node, &copy);
    cluster.boot(node).await;
    cluster.settle().await;
    cluster.settle().await;
    let strict = at(LocalQuorum, "us");
    let found = cluster.get(node, "k", &strict).await.map(|found| values(&found));
    assert!(found.is_err(), "{found:?}");
    let sloppy = RequestOptions { sloppy: true, ..strict };
    cluster.put(node, "other", "v", &blind(), &sloppy).await.expect("it counts as a fallback");
}

/// The default bucket has N = 3, but only one replica remains.
#[tokio::test(start_paused = true)]
async fn wiped_last_replica_reports_the_loss_instead_of_an_absent_key() {
    let mut cluster = TestCluster::start_datacenters("eu=3,us=2", "eu=3,us=1", RTT).await;
    put(&cluster, "us", "k").await;
    cluster.lose_datacenter("eu").await;
    let owner = cluster.owners("k")[0];
    cluster.wipe(owner);
    cluster.boot(owner).await;
    cluster.enable_anti_entropy();
    tokio::time::sleep(atoll_node::RECOVERY_DELAY + Duration::from_secs(10)).await;
    let found = cluster.get(owner, "k", &at(LocalQuorum, "us")).await;
    assert_eq!(found.expect_err("the only copy is lost").code, ErrorCode::Corrupt);
}
