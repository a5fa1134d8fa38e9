//! Node startup, and when a node takes a new incarnation.
//!
//! The simulated clocks are set long before 2025, so counters do not jump at startup unless a test
//! changes the clocks. These tests therefore do not rely on clocks for safety.

use std::time::Duration;

use atoll_node::{HintLimits, Node, StoreFaults, UnverifiedStart};
use atoll_ring::{
    Epoch, MembershipCommand, MembershipEntry, NodeId, RebalancePlan, TopologyChange, View,
};
use atoll_wire::{ErrorCode, ReplicaOutcome, WriteEffect, limits::TIMEOUT_MS_MAX};

use crate::cluster::{
    DEFAULT, RequestOptions, TestCluster, blind, r, replica_outcomes, sloppy_w, values, w,
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const ALL: [NodeId; 3] = [N1, N2, N3];

async fn incarnation(cluster: &TestCluster, node: NodeId) -> u32 {
    cluster.status(node).await.incarnation
}

/// Restarts a node, so that its peers record a start that an earlier copy of its disk does not
/// contain.
async fn restart(cluster: &mut TestCluster, node: NodeId) {
    cluster.crash(node);
    cluster.boot(node).await;
    cluster.settle().await;
}

/// Sets all wall clocks to 2026 if `day` is 0, and otherwise advances them by one day.
fn set_clocks(cluster: &TestCluster, day: i64) {
    const DAY_MS: i64 = 24 * 3_600_000;
    const IN_2026_MS: i64 = 1_770_000_000_000;
    for node in ALL {
        cluster.clock(node).jump(if day == 0 { IN_2026_MS } else { DAY_MS });
    }
}

/// A node detects data loss and never reuses a dot.
///
/// A wiped node takes a new incarnation each time, reports why its data is unverified, and uses
/// distinct dots in each incarnation.
#[tokio::test(start_paused = true)]
async fn each_wipe_is_a_new_incarnation() {
    let mut cluster = TestCluster::start(3).await;
    let mut incarnations = Vec::new();
    for _ in 0..4 {
        let status = cluster.status(N1).await;
        assert!(!incarnations.contains(&status.incarnation), "{incarnations:?}");
        incarnations.push(status.incarnation);
        let stored = cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
        assert_eq!((stored.dot.0, stored.dot.1), (1, status.incarnation));
        cluster.wipe(N1);
        cluster.boot(N1).await;
        let status = cluster.status(N1).await;
        assert!(status.recovery_reason.contains("is empty"), "{}", status.recovery_reason);
        assert_eq!((status.unverified_partitions, status.starting_reason.as_str()), (64, ""));
        cluster.settle().await;
    }
    let found = cluster.get(N2, "k", &r(2)).await.expect("the owners are up");
    assert_eq!(values(&found), ["v"; 4], "every incarnation has its own dots");
}

/// Nodes that start together with consistent histories count for each other's reads immediately,
/// even if they were contacted before they were serving. If one is then cut off, the others form a
/// quorum.
#[tokio::test(start_paused = true)]
async fn nodes_that_start_together_and_agree_count() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash_all(&ALL);
    // n1 is still waiting for n3 when n2 has replied and is serving.
    cluster.network.set_delay(N1, N3, Duration::from_millis(100));
    cluster.boot_all(&ALL).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.status(N1).await.unconfirmed, [0; 0]);
    cluster.isolate(N3);
    let found = cluster.get(N2, "k", &r(2)).await.expect("two owners are up and count");
    assert_eq!(values(&found), ["v"]);
}

/// This holds whichever unsynced batches survive.
#[tokio::test(start_paused = true)]
async fn power_loss_causes_no_new_incarnation_or_recovery() {
    let mut cluster = TestCluster::start(3).await;
    for keep in 0..4 {
        for number in 0..10 {
            let options = RequestOptions { w: Some(1), dw: Some(0), ..DEFAULT };
            cluster
                .put(N1, &format!("k{number}"), "v", &blind(), &options)
                .await
                .expect("the owners are up");
        }
        ALL.iter().for_each(|node| cluster.crash_keeping(*node, keep));
        cluster.boot_all(&ALL).await;
        cluster.settle().await;
        for node in ALL {
            let status = cluster.status(node).await;
            assert_eq!((status.incarnation, status.recovery_reason.as_str()), (0, ""), "{node}");
        }
    }
}

/// An isolated node serves after data loss without losing writes.
///
/// A wiped node serves immediately, even with no reachable peer and no Raft majority. Its writes
/// are merged with the others' data when they return. It cannot know whether it is still an owner,
/// so it counts as a fallback: a strict write is stored but not acknowledged.
#[tokio::test(start_paused = true)]
async fn wiped_node_serves_as_a_fallback_while_isolated() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N2, "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    cluster.log.set_majority(false);
    cluster.crash_all(&[N2, N3]);
    cluster.wipe(N1);
    cluster.boot(N1).await;
    assert_ne!(incarnation(&cluster, N1).await, 0);
    let stored =
        cluster.put(N1, "k", "alone", &blind(), &sloppy_w(1)).await.expect("the node serves");
    assert_eq!(replica_outcomes(&stored.receipt)[0], (N1, Some(N1), ReplicaOutcome::Durable));
    let strict = cluster.put(N1, "k", "strict", &blind(), &w(1)).await.expect_err("no owner");
    assert_eq!(
        (strict.code, strict.effect),
        (ErrorCode::WriteQuorumNotMet, WriteEffect::Applied(1))
    );
    assert!(strict.detail.contains("; n1 stored the write but"), "{}", strict.detail);
    cluster.boot_all(&[N2, N3]).await;
    cluster.settle().await;
    let found = cluster.get(N2, "k", &r(3)).await.expect("all nodes are up");
    assert_eq!(values(&found), ["alone", "before", "strict"]);
    cluster.crash_all(&[N2, N3]);
    cluster.put(N1, "k", "owner", &blind(), &w(1)).await.expect("the view is confirmed");
}

/// A node detects data loss and never reuses a dot.
///
/// A complete older copy of the data directory looks intact, but the peers remember a later start.
/// The node's next write does not erase what it wrote after the copy was taken.
#[tokio::test(start_paused = true)]
async fn a_restored_copy_is_noticed_by_the_peers() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N1, "k", "before", &blind(), &w(3)).await.expect("the owners are up");
    let copy = cluster.backup(N1);
    restart(&mut cluster, N1).await;
    cluster.put(N1, "k", "after", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.crash(N1);
    cluster.restore(N1, &copy);
    cluster.boot(N1).await;
    let status = cluster.status(N1).await;
    assert_ne!(status.incarnation, 0);
    assert!(
        status.recovery_reason.contains("knows of a later start"),
        "{}",
        status.recovery_reason
    );
    let stored = cluster.put(N1, "k", "again", &blind(), &w(3)).await.expect("the owners are up");
    assert_eq!((stored.dot.0, stored.dot.1), (1, status.incarnation));
    let found = cluster.get(N2, "k", &r(2)).await.expect("the owners are up");
    assert_eq!(values(&found), ["after", "again", "before"]);
}

/// Peers learn of a node's starts from pings and persist this with their next commits.
#[tokio::test(start_paused = true)]
async fn rollback_is_detected_after_the_peers_restart() {
    let mut cluster = TestCluster::start(3).await;
    let copy = cluster.backup(N1);
    restart(&mut cluster, N1).await;
    cluster.put(N1, "k", "after", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.put(N1, "k2", "their next commits", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash_all(&ALL);
    cluster.restore(N1, &copy);
    cluster.boot_all(&ALL).await;
    assert_ne!(incarnation(&cluster, N1).await, 0);
    assert_eq!(incarnation(&cluster, N2).await, 0);
}

/// A node detects data loss and never reuses a dot.
///
/// No peer is needed to detect it. Once the node has handled the loss, the next start keeps its
/// incarnation.
#[tokio::test(start_paused = true)]
async fn truncated_wal_is_detected_by_the_durable_mark_alone() {
    let mut cluster = TestCluster::start(3).await;
    let copy = cluster.backup(N1);
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash_all(&ALL);
    cluster.lose_tail(N1, &copy);
    cluster.boot(N1).await;
    let status = cluster.status(N1).await;
    assert!(
        status.recovery_reason.contains("has lost its newest commits"),
        "{}",
        status.recovery_reason
    );
    cluster.boot_all(&[N2, N3]).await;
    cluster.settle().await;
    cluster.crash(N1);
    cluster.boot(N1).await;
    let after = cluster.status(N1).await;
    assert_eq!(after.incarnation, status.incarnation, "the loss was already handled");
    assert_eq!(after.unverified_partitions, 64, "a restart does not end the recovery");
}

/// An isolated node serves after data loss without losing writes.
///
/// Regression test: a node restored from a backup served before reaching its peers and reused dots.
/// A new value took the dot of an acknowledged one, which then vanished on all owners. An isolated
/// node now writes under a new incarnation, and detects the data loss when it reaches its peers.
#[tokio::test(start_paused = true)]
async fn restored_node_that_starts_isolated_loses_no_writes() {
    let mut cluster = TestCluster::start(3).await;
    let copy = cluster.backup(N1);
    restart(&mut cluster, N1).await;
    cluster.put(N1, "k", "A", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.crash(N1);
    cluster.restore(N1, &copy);
    cluster.isolate(N1);
    cluster.boot(N1).await;
    let isolated = cluster.status(N1).await;
    assert_ne!(isolated.incarnation, 0);
    cluster.put(N1, "k", "B", &blind(), &sloppy_w(1)).await.expect("the node serves");
    for number in 0..30 {
        // Give it more commits than its peers remember.
        let options = RequestOptions { w: Some(1), timeout_ms: 100, ..DEFAULT };
        let _ = cluster.put(N1, &format!("other{number}"), "v", &blind(), &options).await;
    }
    cluster.rejoin(N1);
    cluster.settle().await;
    let reconnected = cluster.status(N1).await;
    assert!(
        reconnected.recovery_reason.contains("knows of a later start"),
        "{}",
        reconnected.recovery_reason
    );
    assert_ne!(
        reconnected.incarnation, isolated.incarnation,
        "detecting the rollback starts another incarnation"
    );
    cluster.put(N1, "k", "C", &blind(), &w(3)).await.expect("the node serves");
    for node in ALL {
        let found = cluster.get(node, "k", &r(3)).await.expect("all nodes are up");
        assert_eq!(values(&found), ["A", "B", "C"], "{node}");
    }
}

/// A strict read of a restored copy and one other owner must not miss a write that the node
/// acknowledged before the restore.
#[tokio::test(start_paused = true)]
async fn restored_node_does_not_count_until_its_peers_confirm_its_start() {
    for delay_ms in 0..40 {
        let mut cluster = TestCluster::start(3).await;
        cluster.unverified_start = UnverifiedStart::Wait;
        let copy = cluster.backup(N1);
        cluster.crash(N2);
        cluster.put(N1, "k", "v", &blind(), &w(2)).await.expect("two owners are up");
        cluster.settle().await;
        cluster.crash_all(&[N1, N3]);
        cluster.restore(N1, &copy);
        cluster.boot(N1).await;
        cluster.boot_in_background(N2).await;
        tokio::time::sleep(Duration::from_millis(delay_ms * 20)).await;
        for via in [N1, N2] {
            if let Ok(found) = cluster.get(via, "k", &r(2)).await {
                assert_eq!(
                    values(&found),
                    ["v"],
                    "{delay_ms} at {via}: the read missed an acknowledged write"
                );
            }
        }
    }
}

/// A sloppy read counts an unsynchronized owner toward `r` but not toward `pr`. The read must then
/// end as a strict one does, and must not report a deadline that has not passed.
#[tokio::test(start_paused = true)]
async fn sloppy_read_with_pr_does_not_wait_for_an_unsynchronized_owner() {
    let mut cluster = TestCluster::start(3).await;
    cluster.unverified_start = UnverifiedStart::Wait;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    let with_pr = |count, pr| RequestOptions { sloppy: true, pr: Some(pr), ..r(count) };

    // n1 cannot synchronize with n3, but n2 reaches all replicas.
    cluster.crash(N1);
    cluster.network.cut(N1, N3);
    cluster.boot(N1).await;
    cluster.settle().await;
    for options in [r(3), with_pr(3, 3)] {
        let found = cluster.get(N2, "k", &options).await.expect("every replica responds");
        assert_eq!(values(&found), ["v"]);
    }

    cluster.crash(N3);
    cluster.settle().await;
    for via in [N1, N2] {
        let failure = cluster.get(via, "k", &with_pr(2, 2)).await.expect_err("one owner counts");
        assert_eq!(failure.code, ErrorCode::ReadQuorumNotMet);
        let cause = if via == N1 { "n1 has restarted" } else { "n1: not synchronized" };
        for phrase in ["1 of 2 from owners", cause] {
            assert!(failure.detail.contains(phrase), "{} lacks {phrase}", failure.detail);
        }
        let found = cluster.get(via, "k", &with_pr(2, 1)).await.expect("n1 counts toward r");
        assert_eq!(values(&found), ["v"]);
    }
}

/// A wiped disk is declared to be new, but the peers remember the node.
#[tokio::test(start_paused = true)]
async fn first_start_claim_is_overridden_if_peers_remember_the_node() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.wipe(N1);
    cluster.mark_as_new(N1);
    cluster.boot(N1).await;
    let status = cluster.status(N1).await;
    assert_ne!(status.incarnation, 0);
    assert!(
        status.recovery_reason.contains("knows of a later start"),
        "{}",
        status.recovery_reason
    );
}

/// All nodes are rolled back to the same moment, which is undetectable. A client's context from the
/// lost period covers nothing that was written after the restore.
#[tokio::test(start_paused = true)]
async fn a_context_from_before_a_restore_of_all_erases_nothing() {
    let mut cluster = TestCluster::start(3).await;
    set_clocks(&cluster, 0);
    cluster.crash_all(&ALL);
    cluster.boot_all(&ALL).await;
    cluster.settle().await;
    cluster.put(N1, "k", "kept", &blind(), &w(3)).await.expect("the owners are up");
    let copies = ALL.map(|node| cluster.backup(node));
    for restarts in 0..2 {
        for number in 0..5 {
            cluster
                .put(N1, "k", &format!("gone{number}"), &blind(), &w(3))
                .await
                .expect("the owners are up");
        }
        let read_context = cluster.get(N1, "k", &r(3)).await.expect("the owners are up").context;
        for _ in 0..restarts {
            set_clocks(&cluster, 1);
            cluster.crash_all(&ALL);
            cluster.boot_all(&ALL).await;
        }
        cluster.crash_all(&ALL);
        ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
        set_clocks(&cluster, 1);
        cluster.boot_all(&ALL).await;
        cluster.settle().await;
        for number in 0..9 {
            cluster
                .put(N1, "k", &format!("new{number}"), &blind(), &w(3))
                .await
                .expect("the owners are up");
        }
        cluster.put(N1, "k", "late", &read_context, &w(3)).await.expect("the owners are up");
        let found = cluster.get(N2, "k", &r(3)).await.expect("the owners are up");
        let new: Vec<String> = (0..9).map(|number| format!("new{number}")).collect();
        assert_eq!(values(&found), [&["late".to_owned()][..], &new].concat(), "{restarts}");
    }
}

/// Contexts from lost history erase nothing.
///
/// As above, but without help from the clocks. The coordinator sees that the context contains its
/// own dots that it has not issued, and rejects it. (Previously the node stopped permanently.)
#[tokio::test(start_paused = true)]
async fn context_with_dots_from_a_lost_history_is_rejected() {
    let mut cluster = TestCluster::start(3).await;
    let copies = ALL.map(|node| cluster.backup(node));
    restart(&mut cluster, N1).await; // Skips as many counters as the restored node will.
    for number in 0..9 {
        cluster
            .put(N1, "k", &format!("gone{number}"), &blind(), &w(3))
            .await
            .expect("the owners are up");
    }
    let read_context = cluster.get(N1, "k", &r(3)).await.expect("the owners are up").context;
    cluster.crash_all(&ALL);
    ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
    cluster.boot_all(&ALL).await;
    cluster.settle().await;
    assert_eq!(incarnation(&cluster, N1).await, 0, "the rollback is undetectable");
    let refused = cluster
        .put(N1, "k", "v", &read_context, &w(3))
        .await
        .expect_err("the context contains unissued dots");
    assert_eq!(refused.code, ErrorCode::ContextMalformed);
    assert!(refused.detail.contains("Read the key again"), "{}", refused.detail);
    assert_ne!(incarnation(&cluster, N1).await, 0);
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the node keeps serving");
    let found = cluster.get(N2, "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["v"]);
}

/// The nodes serve as soon as they have contacted each other. Data from every copy is present, and
/// recovery eventually finishes on all of them.
#[tokio::test(start_paused = true)]
async fn a_cluster_restored_from_different_moments_serves_at_once() {
    let mut cluster = TestCluster::start(3).await;
    let mut copies = Vec::new();
    for node in ALL {
        cluster
            .put(node, "all", &format!("until {node}"), &blind(), &w(3))
            .await
            .expect("the owners are up");
        cluster
            .put(node, &format!("before {node}"), "v", &blind(), &w(3))
            .await
            .expect("the owners are up");
        cluster.settle().await;
        copies.push(cluster.backup(node));
    }
    cluster.put(N1, "all", "gone", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    cluster.crash_all(&ALL);
    ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
    cluster.enable_anti_entropy();
    cluster.boot_all(&ALL).await;
    tokio::time::sleep(Duration::from_secs(1)).await; // Wait until they have contacted each other.
    for via in ALL {
        for node in ALL {
            let found = cluster
                .get(via, &format!("before {node}"), &r(2))
                .await
                .expect("served immediately");
            assert_eq!(values(&found), ["v"], "of {node} via {via}");
        }
        let found = cluster.get(via, "all", &r(2)).await.expect("served immediately");
        assert_eq!(values(&found), ["until n1", "until n2", "until n3"]);
        let found = cluster.get(via, "never written", &r(2)).await.expect("served immediately");
        assert_eq!(values(&found), [""; 0]);
        cluster
            .put(via, "new", &via.to_string(), &blind(), &w(2))
            .await
            .expect("served immediately");
    }
    tokio::time::sleep(Duration::from_millis(3 * u64::from(TIMEOUT_MS_MAX))).await;
    for node in ALL {
        assert_eq!(cluster.status(node).await.unverified_partitions, 0, "{node}");
        let found = cluster.get(node, "new", &r(1)).await.expect("the owners are up");
        assert_eq!(values(&found), ["n1", "n2", "n3"]);
    }
}

/// A copy of a data directory is started elsewhere while the original is serving. It exits before
/// acknowledging anything, and the original is unaffected.
#[tokio::test(start_paused = true)]
async fn duplicate_of_a_running_node_fails_to_start() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(N1, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.settle().await;
    let copy = cluster.backup(N1);
    let error = cluster.start_duplicate(N1, &copy).await.expect_err("it is a duplicate");
    assert!(error.0.contains("another process is running as n1"), "{error}");
    cluster.settle().await;
    let status = cluster.status(N1).await;
    assert_eq!((status.incarnation, status.recovery_reason.as_str()), (0, ""));
    cluster.put(N1, "k", "w", &blind(), &w(3)).await.expect("the owners are up");
}

/// A key is written and all nodes are restarted every week, together or in sequence. After a year
/// the context still has one interval per node.
#[tokio::test(start_paused = true)]
async fn weekly_restarts_for_a_year_do_not_grow_a_context() {
    for together in [true, false] {
        let mut cluster = TestCluster::start(3).await;
        set_clocks(&cluster, 0);
        let mut bytes = Vec::new();
        for _ in 0..52 {
            for node in ALL {
                let read_context =
                    cluster.get(node, "k", &r(2)).await.expect("the owners are up").context;
                cluster.put(node, "k", "v", &read_context, &w(3)).await.expect("the owners are up");
            }
            for _ in 0..7 {
                set_clocks(&cluster, 1);
            }
            if together {
                for node in ALL {
                    cluster.stop(node).await;
                }
                cluster.crash_all(&ALL);
                cluster.boot_all(&ALL).await;
            } else {
                for node in ALL {
                    cluster.stop(node).await;
                    cluster.crash(node);
                    cluster.boot(node).await;
                }
            }
            cluster.settle().await;
            let context = cluster.state(N1, "k").expect("it exists").context().clone();
            assert_eq!(context.intervals(), 3, "{context}");
            bytes.push(context.encode().len());
        }
        println!("together: {together}: {} bytes at first, {} after a year", bytes[0], bytes[51]);
        assert!(bytes[51] <= 3 * (3 + 1 + 7) + 1, "{bytes:?}");
    }
}

/// In a single-node cluster, no peer can supply the lost data. The error gives the next step.
#[tokio::test(start_paused = true)]
async fn a_single_node_without_data_does_not_start() {
    let mut cluster = TestCluster::start_with_replicas(1, 1, HintLimits::default()).await;
    cluster.put(N1, "k", "v", &blind(), &w(1)).await.expect("the owners are up");
    let backup = cluster.backup(N1);
    cluster.wipe(N1);
    let error = cluster.boot_with(N1, StoreFaults::new()).await.expect_err("no peer has the data");
    assert!(error.0.contains("--first-start"), "{error}");
    cluster.crash(N1);
    cluster.restore(N1, &backup);
    cluster.boot(N1).await;
    let found = cluster.get(N1, "k", &r(1)).await.expect("its data is back");
    assert_eq!(values(&found), ["v"]);
}

/// A [`Node`] that is not serving yet can be stopped cleanly, and its next start continues the
/// recovery.
#[tokio::test(start_paused = true)]
async fn starting_node_can_be_stopped() {
    let mut cluster = TestCluster::start(3).await;
    cluster.crash(N3);
    cluster.wipe(N1);
    cluster.boot_in_background(N1).await;
    Node::stop(cluster.node(N1)).await.expect("the in-memory store does not fail");
    cluster.crash(N1);
    cluster.boot_in_background(N1).await;
    cluster.boot(N3).await;
    cluster.settle().await;
    let status = cluster.status(N1).await;
    assert_ne!(status.incarnation, 0);
    assert_eq!(status.unverified_partitions, 64);
}

/// Regression test: a node detected data loss while installing a view in which it owns nothing. Its
/// former partitions stayed unverified permanently, because no node compared them with it.
#[tokio::test(start_paused = true)]
async fn data_loss_during_a_ring_change_leaves_no_unverified_partitions() {
    let mut cluster = TestCluster::start(4).await;
    let leaver = NodeId(4);
    let mut next = View::clone(&cluster.node(leaver).view());
    let apply = |view: &View, command| {
        let epoch = Epoch(view.epoch().0 + 1);
        view.apply(&MembershipEntry { epoch, at_ms: 0, command }).expect("the ring change is valid")
    };
    let plan =
        RebalancePlan::new(&next, &TopologyChange::Leave { node: leaver }).expect("three are left");
    next = apply(&next, plan.command());
    let partitions: Vec<_> = next.scheduled_moves().keys().copied().collect();
    next = apply(&next, MembershipCommand::Begin { partitions });
    let partitions =
        next.moves().keys().map(|partition| (*partition, next.last_changed(*partition))).collect();
    next = apply(&next, MembershipCommand::Finish { partitions });
    assert!(next.partitions().all().all(|partition| !next.owners(partition).contains(leaver)));

    cluster.wipe(leaver);
    cluster.boot_in_background(leaver).await;
    let node = cluster.node(leaver).clone();
    node.adopt(next, &[], Vec::new()).await.expect("the in-memory store does not fail");
    cluster.settle().await;
    assert_eq!(cluster.status(leaver).await.unverified_partitions, 0);
}
