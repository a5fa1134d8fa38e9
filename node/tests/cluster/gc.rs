//! Garbage collection of tombstones and expired values: deleted data leaves no rows and is never
//! resurrected, and live data is never collected.
//!
//! The simulator's integration tests rerun the public tests, each with a deliberate bug that the
//! test must detect.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, Kind, Operation};
use atoll_node::{
    GC_PERIOD, HintLimits,
    storage::{DiskCapacity, Keyspace, RowWrite, Store as _, rows},
};
use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, RebalancePlan, TopologyChange,
};
use atoll_wire::{
    Channel, Envelope, ErrorCode, GcRequest, GcStep, ReplicateRequest, Reply, Request,
    ResidualQuery, ResidualReport, Role, RowKind, Shard, gc::encode_watermarks,
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{
        TestBucket, TestSession, VisibleValue, WriteParams, add, put, remove, update, user_rows,
    },
    cluster::{RequestOptions, TestCluster, blind, r, sloppy_w, values, w},
};

pub mod absent;
mod index;

const KEY: &str = "k";

/// Long enough for two GC rounds and their sweeps.
const GC_TIME: Duration = Duration::from_secs(30);

/// Long enough for recovery from data loss to finish, and for GC rounds after that.
const RECOVERY_TIME: Duration = Duration::from_secs(120);

/// Starts a cluster with GC enabled. Anti-entropy is paused so that it cannot mask a GC bug.
async fn start_with_gc(nodes: u32) -> TestCluster {
    start_with_gc_and_replicas(nodes, 3).await
}

async fn start_with_gc_and_replicas(nodes: u32, copies: u8) -> TestCluster {
    let mut cluster = TestCluster::start_with_replicas(nodes, copies, HintLimits::default()).await;
    cluster.gc_period = Some(GC_PERIOD);
    restart_all(&mut cluster).await;
    cluster
}

async fn restart_all(cluster: &mut TestCluster) {
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.settle().await;
}

/// Puts a value on all owners of a key, through the first one.
async fn write(cluster: &TestCluster, key: &str, value: &str) {
    let owners = cluster.owners(key);
    cluster
        .put(owners[0], key, value, &blind(), &w(owners.len() as u8))
        .await
        .expect("the owners are up");
}

async fn delete(cluster: &TestCluster, key: &str) {
    let owners = cluster.owners(key);
    cluster
        .delete(owners[0], key, &blind(), &w(owners.len() as u8))
        .await
        .expect("the owners are up");
}

/// Writes and deletes a key, and waits until it is collected. Returns its state before the delete.
async fn write_delete_and_collect(cluster: &TestCluster, key: &str) -> CrdtState {
    write(cluster, key, "old").await;
    let old = cluster.state(cluster.owners(key)[0], key).expect("it was written");
    delete(cluster, key).await;
    sleep(GC_TIME).await;
    assert_gone(cluster, key).await;
    old
}

async fn residual_records(cluster: &TestCluster, node: NodeId, key: &str) -> ResidualReport {
    let request = Request::Residual(ResidualQuery { key: Bytes::copy_from_slice(key.as_bytes()) });
    match cluster.client().call(node, request, 1000).await {
        Ok(Reply::Residual(residual)) => residual,
        other => panic!("{other:?}"),
    }
}

async fn assert_gone(cluster: &TestCluster, key: &str) {
    for node in cluster.up() {
        assert_eq!(cluster.on_disk(node, key), None, "{node}");
        assert_eq!(residual_records(cluster, node, key).await.rows, [], "{node}");
    }
}

/// Makes each job on a node's I/O pool take this long, as on a busy machine.
fn slow_down_io_pool(cluster: &TestCluster, node: NodeId, job: Duration) {
    use atoll_node::storage::commit::ColdReads;
    let slow = ColdReads { seed: 1, misses_per_mille: 0, delay: (job, job), cached_for: job };
    cluster.node(node).disk().simulate_cold_reads(slow);
}

fn assert_no_rows(cluster: &TestCluster) {
    for node in cluster.up() {
        for space in [
            Keyspace::Data,
            Keyspace::Digests,
            Keyspace::Lifetimes,
            Keyspace::Hints,
            Keyspace::Quarantine,
        ] {
            assert_eq!(user_rows(cluster, node, space), 0, "{space:?} of {node}");
        }
    }
}

/// Sends a request to a node on behalf of one of its peers.
async fn send_as_peer(cluster: &TestCluster, to: NodeId, request: Request) -> Reply {
    let from = cluster.up().into_iter().find(|node| *node != to).expect("there are several");
    let (epoch, bucket) = (cluster.node(to).view().epoch(), cluster.bucket());
    let envelope = Envelope {
        epoch,
        remaining_ms: 1000,
        operation: 0,
        bucket,
        trace: false,
        role: Role::Node,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    };
    cluster
        .network
        .port(from)
        .call(to, Channel::Bulk, envelope, request)
        .await
        .expect("the node is up")
        .1
}

fn replicate(state: &CrdtState) -> ReplicateRequest {
    ReplicateRequest::durable(KEY.into(), state.encode().into())
}

/// Delivers a state of [`KEY`] to each owner, as a hint from an old disk would.
async fn deliver_stale_state(cluster: &TestCluster, state: &CrdtState) {
    for owner in cluster.owners(KEY) {
        send_as_peer(cluster, owner, Request::Replicate(replicate(state))).await;
    }
}

/// Applies a command and installs the resulting view on all running nodes.
async fn change_ring(cluster: &mut TestCluster, command: MembershipCommand) {
    let entry = MembershipEntry { epoch: Epoch(cluster.view.epoch().0 + 1), at_ms: 0, command };
    cluster.view = Arc::new(cluster.view.apply(&entry).expect("the ring change is valid"));
    for node in cluster.up() {
        cluster
            .node(node)
            .adopt((*cluster.view).clone(), &[], Vec::new())
            .await
            .expect("the in-memory store does not fail");
    }
    cluster.settle().await;
}

/// Moves the partition of [`KEY`] to these owners.
async fn move_to(cluster: &mut TestCluster, owners: &[NodeId]) {
    let partition = rows::partition_of_data(&cluster.row(KEY)).expect("a row");
    let (base, moves) = (cluster.view.epoch(), BTreeMap::from([(partition, owners.to_vec())]));
    change_ring(
        cluster,
        MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
    )
    .await;
    change_ring(cluster, MembershipCommand::Begin { partitions: vec![partition] }).await;
    sleep(GC_TIME).await;
    let partitions = vec![(partition, cluster.view.epoch())];
    change_ring(cluster, MembershipCommand::Finish { partitions }).await;
}

/// Returns an initial change for each kind of value that is garbage collected.
fn first_changes() -> [(Kind, Operation); 5] {
    let fields = [("a", Kind::Lww, put("v")), ("b", Kind::Set, add(&["x"]))];
    [
        (Kind::Register, put("v")),
        (Kind::Lww, put("v")),
        (Kind::Set, add(&["x", "y"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Map, update(&fields)),
    ]
}

/// The same holds after garbage collection.
///
/// For every kind, a deleted key leaves no row. Data from a disk that predates the delete is never
/// returned and is removed again.
#[tokio::test(start_paused = true)]
pub async fn deleted_key_stays_deleted_after_a_disk_restore() {
    for (kind, change) in first_changes() {
        let mut cluster = start_with_gc(4).await;
        cluster.enable_anti_entropy();
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let empty_value = bucket.read_value(owners[0], KEY).await;
        bucket
            .change(owners[0], KEY, &change, &WriteParams::none(), &w(3))
            .await
            .expect("the owners are up");
        let backup = cluster.backup(owners[2]);
        bucket.apply(owners[1], KEY, &Operation::Clear).await;
        sleep(GC_TIME).await;
        assert_no_rows(&cluster);

        cluster.crash(owners[2]);
        cluster.restore(owners[2], &backup);
        cluster.boot(owners[2]).await;
        assert_eq!(bucket.read_value(owners[2], KEY).await, empty_value, "{kind}");
        sleep(RECOVERY_TIME).await;
        assert_no_rows(&cluster);
        let status = cluster.status(owners[2]).await;
        assert_eq!((status.unverified_partitions, status.collected), (0, 1));
    }
}

/// Covers a truncated WAL, and a copy from before an earlier wipe of the disk.
#[tokio::test(start_paused = true)]
async fn deleted_key_stays_deleted_after_wal_truncation_or_stale_restore() {
    for was_wiped in [false, true] {
        let mut cluster = start_with_gc(3).await;
        cluster.enable_anti_entropy();
        let owner = cluster.owners(KEY)[2];
        write(&cluster, KEY, "v").await;
        let backup = cluster.backup(owner);
        if was_wiped {
            cluster.wipe(owner);
            cluster.boot(owner).await;
            sleep(RECOVERY_TIME).await;
        }
        write_delete_and_collect(&cluster, KEY).await;
        cluster.crash(owner);
        cluster.lose_tail(owner, &backup);
        cluster.boot(owner).await;
        assert_eq!(
            values(&cluster.get(owner, KEY, &r(1)).await.expect("the owners are up")),
            [""; 0]
        );
        sleep(RECOVERY_TIME).await;
        assert_no_rows(&cluster);
    }
}

/// A recovering owner may lack data that it should pass on.
#[tokio::test(start_paused = true)]
async fn gc_waits_for_recovery_to_finish() {
    let mut cluster = start_with_gc(4).await;
    cluster.enable_anti_entropy();
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    delete(&cluster, KEY).await;
    cluster.wipe(owners[2]);
    cluster.boot(owners[2]).await;
    sleep(GC_TIME).await;
    let blocker = cluster.status(owners[0]).await.gc_blocked_reason;
    assert!(
        blocker.starts_with(&format!("{} is recovering from data loss", owners[2])),
        "{blocker}"
    );
    sleep(RECOVERY_TIME).await;
    assert_no_rows(&cluster);
}

/// Partitions gain owners and then lose them again. GC waits during the moves, and the watermark
/// still applies afterwards.
#[tokio::test(start_paused = true)]
async fn gc_watermark_survives_changes_of_the_replica_count() {
    let mut cluster = start_with_gc(4).await;
    let old = write_delete_and_collect(&cluster, KEY).await;
    let other = &cluster.keys_in_same_partition(KEY, 2)[1];
    for replicas in [4, 3] {
        let plan = RebalancePlan::new(
            &cluster.view,
            &TopologyChange::Replicas { replicas: replicas.into() },
        )
        .expect("four nodes");
        change_ring(&mut cluster, plan.command()).await;
        change_ring(&mut cluster, MembershipCommand::Begin { partitions: plan.order.clone() })
            .await;
        let first = cluster.owners(KEY)[0];
        cluster.put(first, other, "v", &blind(), &w(2)).await.expect("the owners are up");
        cluster.delete(first, other, &blind(), &w(2)).await.expect("the owners are up");
        sleep(RECOVERY_TIME).await;
        let blocker = cluster.status(first).await.gc_blocked_reason;
        assert!(blocker.ends_with("is moving"), "{blocker}");
        let partitions =
            plan.order.iter().map(|partition| (*partition, cluster.view.epoch())).collect();
        change_ring(&mut cluster, MembershipCommand::Finish { partitions }).await;
        deliver_stale_state(&cluster, &old).await;
        sleep(RECOVERY_TIME).await;
        assert_no_rows(&cluster);
    }
}

/// `status` reports which owner is blocking GC. When that owner returns, its value is removed too.
#[tokio::test(start_paused = true)]
async fn gc_waits_for_an_owner_that_is_down() {
    let mut cluster = start_with_gc(3).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    cluster.crash(owners[2]);
    cluster.delete(owners[0], KEY, &blind(), &w(2)).await.expect("two are up");
    sleep(5 * RECOVERY_TIME).await;
    let status = cluster.status(owners[0]).await;
    assert!(status.tombstones == 1 && status.gc_lag_ms > 590_000, "{status:?}");
    assert!(status.gc_blocked_reason.starts_with(&format!("{} must be started", owners[2])));
    let kinds =
        residual_records(&cluster, owners[0], KEY).await.rows.into_iter().map(|(kind, _)| kind);
    assert!(kinds.eq([RowKind::Tombstone, RowKind::Hint(owners[2].0)]));
    assert_eq!(residual_records(&cluster, owners[0], "").await.tombstones, 1);

    cluster.boot(owners[2]).await;
    sleep(GC_TIME).await;
    assert_no_rows(&cluster);
    let status = cluster.status(owners[0]).await;
    assert_eq!((status.collected, status.gc_lag_ms), (1, 0));
}

/// Regression test: only the leader could not reach a member and started no round, and the other
/// nodes reported no reason.
#[tokio::test(start_paused = true)]
async fn every_node_reports_why_gc_is_blocked() {
    let cluster = start_with_gc(3).await;
    write(&cluster, KEY, "v").await;
    delete(&cluster, KEY).await;
    cluster.network.cut(NodeId(1), NodeId(3));
    cluster.network.cut(NodeId(3), NodeId(1));
    sleep(RECOVERY_TIME).await;
    for (node, reason) in
        [(1, "n3 must be started"), (2, "n3 must be started"), (3, "n1 must be started")]
    {
        let blocker = cluster.status(NodeId(node)).await.gc_blocked_reason;
        assert!(blocker.contains(reason), "n{node}: {blocker}");
    }
}

/// A permanently failed member blocks GC until it is removed. Its dots are then collected like any
/// others.
#[tokio::test(start_paused = true)]
async fn gc_does_not_wait_for_a_removed_member() {
    let mut cluster = start_with_gc(4).await;
    write(&cluster, KEY, "v").await;
    delete(&cluster, KEY).await;
    let node = cluster.owners(KEY)[0];
    cluster.crash(node);
    let plan = RebalancePlan::new(&cluster.view, &TopologyChange::RemoveDead { node })
        .expect("three are left");
    change_ring(&mut cluster, plan.command()).await;
    change_ring(&mut cluster, MembershipCommand::Begin { partitions: plan.order.clone() }).await;
    sleep(GC_TIME).await;
    let blocker = cluster.status(cluster.owners(KEY)[1]).await.gc_blocked_reason;
    assert!(blocker.starts_with(&format!("{node} must finish leaving the ring")), "{blocker}");
    let partitions =
        plan.order.iter().map(|partition| (*partition, cluster.view.epoch())).collect();
    change_ring(&mut cluster, MembershipCommand::Finish { partitions }).await;
    assert_eq!(cluster.status(cluster.owners(KEY)[0]).await.tombstones, 1);
    let voters = cluster.up();
    change_ring(&mut cluster, MembershipCommand::Voters { voters }).await;
    change_ring(&mut cluster, MembershipCommand::Retire { node }).await;
    sleep(GC_TIME).await;
    assert_no_rows(&cluster);
}

/// A delete that only one owner has received reaches the others before its tombstone is collected.
#[tokio::test(start_paused = true)]
pub async fn gc_round_propagates_a_delete_to_all_owners() {
    let cluster = start_with_gc(3).await;
    write(&cluster, KEY, "v").await;
    let single_replica = RequestOptions { n: Some(1), ..w(1) };
    cluster
        .delete(cluster.owners(KEY)[0], KEY, &blind(), &single_replica)
        .await
        .expect("the owners are up");
    sleep(GC_TIME).await;
    assert_no_rows(&cluster);
}

/// The value is below the GC watermark, the delete is not, and one owner has missed the delete.
#[tokio::test(start_paused = true)]
pub async fn tombstone_partly_below_the_watermark_is_not_collected() {
    let mut cluster = start_with_gc(3).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    write_delete_and_collect(&cluster, &cluster.keys_in_same_partition(KEY, 2)[1]).await;
    cluster.crash(owners[2]);
    cluster.delete(owners[0], KEY, &blind(), &w(2)).await.expect("two are up");
    sleep(GC_TIME).await;
    assert!(cluster.state(owners[1], KEY).is_some_and(|state| state.is_tombstone()));
}

/// Garbage collection and expiry preserve live values.
///
/// The only copy of an acknowledged value is an undeliverable hint, and a tombstone contains a
/// later dot of the same coordinator.
#[tokio::test(start_paused = true)]
pub async fn value_stored_only_in_a_hint_survives_gc() {
    let cluster = start_with_gc(4).await;
    let avoids_leader = |key: &String| {
        // The leader must be able to reach both.
        ![cluster.owners(key)[0], cluster.non_owner(key)].contains(&NodeId(1))
    };
    let key = (0..).map(|number| format!("k{number}")).find(avoids_leader).expect("there is one");
    let (owners, fallback) = (cluster.owners(&key), cluster.non_owner(&key));
    let other = &cluster.keys_in_same_partition(&key, 2)[1];
    cluster.isolate(fallback);
    sleep(GC_TIME).await;
    cluster
        .put(fallback, &key, "v", &blind(), &sloppy_w(1))
        .await
        .expect("the fallback coordinates");
    let later = cluster
        .put(fallback, other, "w", &blind(), &sloppy_w(1))
        .await
        .expect("the fallback coordinates");
    cluster.delete(owners[0], other, &later.context, &w(3)).await.expect("the owners are up");
    for owner in &owners[1..] {
        cluster.network.heal(*owner, fallback);
        cluster.network.heal(fallback, *owner);
    }
    sleep(RECOVERY_TIME).await;
    let blocker = cluster.status(owners[0]).await.gc_blocked_reason;
    cluster.heal();
    sleep(GC_TIME).await;
    cluster.assert_converged(&key, &["v"]).await;
    assert_gone(&cluster, other).await;
    assert!(blocker.starts_with(&fallback.to_string()), "{blocker}");
}

/// The same holds after garbage collection.
///
/// The old state arrives after a restart of all nodes, and again after the key was rewritten.
#[tokio::test(start_paused = true)]
pub async fn stale_state_does_not_resurrect_a_collected_key() {
    let mut cluster = start_with_gc(3).await;
    let old = write_delete_and_collect(&cluster, KEY).await;
    restart_all(&mut cluster).await;
    deliver_stale_state(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
    write(&cluster, KEY, "new").await;
    deliver_stale_state(&cluster, &old).await;
    cluster.assert_converged(KEY, &["new"]).await;
}

/// A change that was on no disk during a GC round is not acknowledged afterwards, and the value
/// that it would have replaced survives.
#[tokio::test(start_paused = true)]
pub async fn change_below_the_gc_watermark_is_rejected() {
    let cluster = start_with_gc(4).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    let context = cluster.state(owners[0], KEY).expect("written").context().clone();
    let collected =
        write_delete_and_collect(&cluster, &cluster.keys_in_same_partition(KEY, 2)[1]).await;
    let (dot, _) = collected.values().next().expect("it had a value");
    let lost = CrdtState::put(&context, DotEvent::single(dot.actor, dot.counter), "lost".into());
    let event = Some((dot.actor.node, dot.actor.incarnation, dot.counter));
    for (to, hint_for) in [(owners[1], None), (cluster.non_owner(KEY), Some(owners[1].0))] {
        let change = Request::Replicate(ReplicateRequest { event, hint_for, ..replicate(&lost) });
        assert!(matches!(send_as_peer(&cluster, to, change).await, Reply::Failed(_)), "{to}");
    }
    deliver_stale_state(&cluster, &lost).await;
    cluster.assert_converged(KEY, &["v"]).await;
}

/// The same holds after garbage collection.
///
/// A session and an old context keep working when only the GC watermarks cover their dots.
#[tokio::test(start_paused = true)]
async fn session_keeps_working_after_its_tombstones_are_collected() {
    for (kind, change) in first_changes() {
        let cluster = start_with_gc(4).await;
        let (bucket, mut session) =
            (TestBucket::create(&cluster, kind).await, TestSession::default());
        let empty_value = bucket.read_value(NodeId(1), KEY).await;
        for via in cluster.up() {
            session.replace(&bucket, via, KEY, &change, &w(2)).await.expect("the owners are up");
            assert_ne!(
                session.read(&bucket, via, KEY, &r(1)).await.expect("the owners are up"),
                empty_value
            );
            session
                .replace(&bucket, via, KEY, &Operation::Clear, &w(2))
                .await
                .expect("the owners are up");
            sleep(GC_TIME).await;
            assert_no_rows(&cluster);
            assert_eq!(
                session
                    .read(&bucket, via, KEY, &r(1))
                    .await
                    .expect("the watermark covers the session"),
                empty_value
            );
        }
    }
}

/// The owners are wiped one after another.
#[tokio::test(start_paused = true)]
async fn wiped_owners_recover_live_values_and_the_gc_watermark() {
    let mut cluster = start_with_gc(3).await;
    cluster.enable_anti_entropy();
    let live_key = &cluster.keys_in_same_partition(KEY, 2)[1];
    write(&cluster, live_key, "v").await;
    let old = write_delete_and_collect(&cluster, KEY).await;
    for owner in cluster.owners(KEY) {
        cluster.wipe(owner);
        cluster.boot(owner).await;
        sleep(RECOVERY_TIME).await;
    }
    deliver_stale_state(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
    cluster.assert_converged(live_key, &["v"]).await;
}

/// The same holds after garbage collection.
///
/// The only owner of a partition hands it off and later gets it back. The watermark moves with the
/// records.
#[tokio::test(start_paused = true)]
pub async fn gc_watermark_moves_with_its_partition() {
    let mut cluster = start_with_gc_and_replicas(3, 1).await;
    let live_key = &cluster.keys_in_same_partition(KEY, 2)[1];
    write(&cluster, live_key, "v").await;
    let old = write_delete_and_collect(&cluster, KEY).await;
    for owner in [cluster.non_owner(KEY), cluster.owners(KEY)[0]] {
        move_to(&mut cluster, &[owner]).await;
        deliver_stale_state(&cluster, &old).await;
        assert_gone(&cluster, KEY).await;
        cluster.assert_converged(live_key, &["v"]).await;
    }
}

/// One owner's record is corrupt, and the other owner, which has no watermark yet, stores the
/// value. The value must not be dropped.
#[tokio::test(start_paused = true)]
pub async fn corrupt_record_is_not_treated_as_collected() {
    let mut cluster = start_with_gc_and_replicas(2, 2).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    write_delete_and_collect(&cluster, &cluster.keys_in_same_partition(KEY, 2)[1]).await;
    delete_watermark(&mut cluster, owners[1]).await;
    assert!(cluster.store(owners[0]).damage(Keyspace::Data, &cluster.row(KEY)));
    let sibling =
        CrdtState::put(&CausalContext::new(), DotEvent::single(Actor::new(9, 0), 1), "w".into());
    send_as_peer(&cluster, owners[0], Request::Replicate(replicate(&sibling))).await;
    assert!(residual_records(&cluster, owners[0], KEY).await.watermark.is_none());
    cluster.enable_anti_entropy();
    sleep(RECOVERY_TIME).await;
    cluster.assert_converged(KEY, &["v", "w"]).await;
}

async fn delete_watermark(cluster: &mut TestCluster, owner: NodeId) {
    cluster.crash(owner);
    let watermarks = cluster
        .store(owner)
        .scan(Keyspace::Meta, rows::WATERMARK, None, 1)
        .expect("the in-memory store does not fail");
    let removal = atoll_node::storage::RowWrite {
        space: Keyspace::Meta,
        row: watermarks[0].0.clone(),
        value: None,
    };
    cluster.store(owner).apply(&[removal]).expect("the in-memory store does not fail");
    cluster.store(owner).sync().expect("the in-memory store does not fail");
    cluster.boot(owner).await;
    assert!(residual_records(cluster, owner, KEY).await.watermark.is_none());
}

#[tokio::test(start_paused = true)]
async fn lost_gc_watermark_is_restored_by_the_next_round() {
    let mut cluster = start_with_gc(3).await;
    let old = write_delete_and_collect(&cluster, KEY).await;
    delete_watermark(&mut cluster, NodeId(2)).await;
    deliver_stale_state(&cluster, &old).await;
    assert!(
        cluster.on_disk(NodeId(2), KEY).is_some(),
        "without a watermark the stale state is accepted"
    );
    sleep(GC_TIME).await;
    deliver_stale_state(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
}

/// The value in a corrupt hint must not outlive the deletion of its key.
#[tokio::test(start_paused = true)]
async fn corrupt_hint_is_removed_after_its_key_is_deleted() {
    let mut cluster = start_with_gc(4).await;
    let (owners, fallback) = (cluster.owners(KEY), cluster.non_owner(KEY));
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], KEY, "secret", &blind(), &sloppy_w(3)).await.expect("a fallback is up");
    cluster.crash(fallback);
    let hint = rows::hint(owners[2], &cluster.row(KEY));
    assert!(cluster.store(fallback).damage(Keyspace::Hints, &hint));
    cluster.boot_all(&[owners[2], fallback]).await;
    cluster.settle().await;
    delete(&cluster, KEY).await;
    sleep(RECOVERY_TIME).await;
    let is_secret = |value: Bytes| value.windows(6).any(|bytes| bytes == b"secret");
    for node in cluster.up() {
        assert!(!cluster.backup(node).into_iter().filter_map(|row| row.value).any(is_secret));
    }
}

/// Garbage collection and expiry preserve live values.
///
/// Between owners with equal watermarks, a missing record is data loss to be repaired, not a delete
/// to be propagated.
#[tokio::test(start_paused = true)]
pub async fn silently_lost_record_is_repaired() {
    let mut cluster = start_with_gc(3).await;
    write(&cluster, KEY, "v").await;
    write_delete_and_collect(&cluster, &cluster.keys_in_same_partition(KEY, 2)[1]).await;
    cluster.crash(NodeId(2));
    let removals =
        [(Keyspace::Data, cluster.row(KEY)), (Keyspace::Digests, rows::digest(&cluster.row(KEY)))];
    let removals = removals.map(|(space, row)| RowWrite { space, row, value: None });
    cluster.store(NodeId(2)).apply(&removals).expect("the in-memory store does not fail");
    cluster.delete_trees(NodeId(2));
    cluster.boot(NodeId(2)).await;
    cluster.settle().await;
    assert_eq!(
        values(&cluster.get(NodeId(2), KEY, &r(3)).await.expect("the owners are up")),
        ["v"]
    );
    sleep(GC_TIME).await;
    cluster.assert_converged(KEY, &["v"]).await;
}

/// The value is deleted soon after it expires, even across a restart and while the first owner is
/// down. The key is collected when that owner returns.
#[tokio::test(start_paused = true)]
pub async fn expired_value_is_deleted_and_its_key_collected() {
    for kind in [Kind::Register, Kind::Lww] {
        let mut cluster = start_with_gc(3).await;
        let bucket = TestBucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        bucket
            .change(owners[0], KEY, &put("v"), &WriteParams::ttl_ms(55_000), &w(3))
            .await
            .expect("the owners are up");
        restart_all(&mut cluster).await;
        cluster.crash(owners[0]);
        for is_deleted in [false, true] {
            sleep(GC_TIME).await;
            let state = bucket
                .state(&cluster, owners[2], KEY)
                .expect("GC is blocked while an owner is down");
            assert_eq!(state.is_tombstone(), is_deleted, "{kind}");
        }
        cluster.boot(owners[0]).await;
        sleep(GC_TIME).await;
        assert_no_rows(&cluster);
    }
}

/// Regression test: only the first owner deleted expired values. While its disk was full it stored
/// none, so they remained on the other owners permanently.
#[tokio::test(start_paused = true)]
async fn values_expire_although_the_first_owner_is_read_only() {
    let cluster = start_with_gc(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    cluster
        .store(owners[0])
        .set_capacity(Some(DiskCapacity { free_bytes: 0, total_bytes: 1 << 30 }));
    cluster.settle().await;
    bucket
        .change(owners[1], KEY, &put("v"), &WriteParams::ttl_ms(1000), &w(2))
        .await
        .expect("two replicas are available");
    sleep(GC_TIME).await;
    let bucket_query = Request::Residual(ResidualQuery { key: Bytes::new() });
    let counted = bucket.client().call(owners[1], bucket_query, 1000).await;
    assert!(
        matches!(counted, Ok(Reply::Residual(ResidualReport { expired: 1, .. }))),
        "{counted:?}"
    );
    sleep(2 * RECOVERY_TIME).await;
    assert_no_rows(&cluster);
}

/// Garbage collection and expiry preserve live values.
#[tokio::test(start_paused = true)]
pub async fn expiry_does_not_delete_a_live_sibling() {
    let cluster = start_with_gc(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    for (value, params) in
        [("a", WriteParams::ttl_ms(10)), ("b", WriteParams::none()), ("c", WriteParams::ttl_ms(10))]
    {
        bucket
            .change(NodeId(1), KEY, &put(value), &params, &w(3))
            .await
            .expect("the owners are up");
    }
    sleep(GC_TIME).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::values(&["b"])).await;
}

/// Regression test: only the first owner had received a put that replaced a value. Expiring a
/// sibling removed the old value from the other owners without sending them its replacement.
#[tokio::test(start_paused = true)]
async fn expiry_propagates_the_live_siblings() {
    let cluster = start_with_gc(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let (first, single_replica) = (bucket.owners(KEY)[0], RequestOptions { n: Some(1), ..w(1) });
    let params = WriteParams::context(&bucket.apply(first, KEY, &put("old")).await.context);
    bucket
        .change(first, KEY, &put("new"), &params, &single_replica)
        .await
        .expect("the owners are up");
    bucket
        .change(first, KEY, &put("brief"), &WriteParams::ttl_ms(10), &w(3))
        .await
        .expect("the owners are up");
    sleep(GC_TIME).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::values(&["new"])).await;
}

/// Regression test: a session's context contained collected dots. Each removal left a pending entry
/// that waited for them, so the set grew without bound.
#[tokio::test(start_paused = true)]
async fn a_set_that_was_collected_does_not_grow_by_removals() {
    let cluster = start_with_gc(3).await;
    let (bucket, mut session) =
        (TestBucket::create(&cluster, Kind::Set).await, TestSession::default());
    for job in 0..50 {
        for change in [add, remove].map(|change| change(&[&job.to_string()])) {
            session
                .replace(&bucket, NodeId(1), KEY, &change, &w(3))
                .await
                .expect("the owners are up");
        }
        if job == 0 {
            sleep(GC_TIME).await;
            assert_no_rows(&cluster);
        }
    }
    let state =
        bucket.state(&cluster, NodeId(1), KEY).expect("no GC round has run since the last removal");
    assert!(state.encode().len() < 64, "{state:?}");
}

/// All clocks are set back after a delete. The tombstone is retained until they reach its timestamp
/// again.
#[tokio::test(start_paused = true)]
async fn tombstone_with_a_future_timestamp_is_not_collected() {
    let cluster = start_with_gc(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Lww).await;
    bucket.apply(NodeId(1), KEY, &put("v")).await;
    bucket.apply(NodeId(1), KEY, &Operation::Clear).await;
    cluster.up().into_iter().for_each(|node| cluster.clock(node).jump(-60_000));
    sleep(GC_TIME).await;
    assert_eq!(cluster.status(NodeId(1)).await.tombstones, 1);
    sleep(RECOVERY_TIME).await;
    assert_no_rows(&cluster);
}

/// Garbage collection and expiry preserve live values.
///
/// The first owner's clock is a day ahead, first while it is connected to the others and then after
/// an isolated restart.
#[tokio::test(start_paused = true)]
async fn one_skewed_clock_does_not_expire_values() {
    let mut cluster = start_with_gc(3).await;
    let bucket = TestBucket::create(&cluster, Kind::Register).await;
    let first = bucket.owners(KEY)[0];
    bucket
        .change(first, KEY, &put("v"), &WriteParams::ttl_ms(3_600_000), &w(3))
        .await
        .expect("the owners are up");
    cluster.clock(first).jump(86_400_000);
    sleep(GC_TIME).await;
    cluster.crash(first);
    cluster.isolate(first);
    cluster.boot(first).await;
    sleep(GC_TIME).await;
    bucket.assert_converged(&cluster, KEY, &VisibleValue::values(&["v"])).await;
}

/// Invalid ranges, invalid shards and out-of-order steps do not raise any watermark.
#[tokio::test(start_paused = true)]
async fn invalid_gc_steps_are_rejected() {
    let cluster = start_with_gc(3).await;
    let encode_shard = |partition, copies| {
        let shard = Shard {
            partition: atoll_ring::Partition(partition),
            copies,
            datacenters: atoll_ring::DatacenterSet::ALL,
            needs_all_members: false,
            altered: None,
        };
        encode_watermarks(&[(shard, Default::default())].into())
    };
    for (step, partitions, watermarks, code) in [
        (GcStep::Watermarks, (9, 1), Bytes::new(), ErrorCode::Malformed),
        (GcStep::Watermarks, (0, u16::MAX), Bytes::new(), ErrorCode::Malformed),
        (GcStep::Fence, (0, 99), encode_shard(64, 3), ErrorCode::Malformed),
        (GcStep::Fence, (0, 99), encode_shard(1, 0), ErrorCode::Malformed),
        (GcStep::Fence, (0, 99), "noise".into(), ErrorCode::Malformed),
        (GcStep::Raise, (0, 99), encode_shard(1, 3), ErrorCode::StaleView),
    ] {
        let request =
            GcRequest { step, round: 7, partitions, absent: vec![], blockers: vec![], watermarks };
        let reply = send_as_peer(&cluster, NodeId(2), Request::Collect(request)).await;
        assert!(matches!(&reply, Reply::Failed(failure) if failure.code == code), "{reply:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn running_node_rewrites_watermarks_when_both_stored_copies_are_lost() {
    let cluster = start_with_gc(3).await;
    write_delete_and_collect(&cluster, KEY).await;
    let store = cluster.store(cluster.owners(KEY)[0]);
    let stored = || store.scan(Keyspace::Meta, rows::WATERMARK, None, usize::MAX).expect("no I/O");
    let before = stored();
    assert_ne!(before, []);

    let end = [rows::WATERMARK, &[0xff]].concat();
    for space in [Keyspace::Meta, Keyspace::Mirror] {
        store.lose_rows(space, rows::WATERMARK, Some(&end), None);
    }
    sleep(GC_TIME).await;
    assert_eq!(stored(), before);
}
