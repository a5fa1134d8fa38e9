//! Undetectable disk rollbacks, and the cost of assuming one at every start.

use std::time::Duration;

use atoll_node::{
    HintLimits,
    UnverifiedStart::{self, Serve, TrustDisk, Wait},
    storage::volatile_mark::VolatileMark,
};
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, RepairRun, Request};
use tokio::time::{sleep, timeout};

use crate::{
    cluster::{RequestOptions, TestCluster, blind, r, sloppy_r, sloppy_w, values, w},
    strong::{StrongBucket, put},
};

const CONTESTED_KEY: &str = "seat";
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// Starts `nodes` nodes that each hold every key. The key `k` is "old" in a strong bucket and in
/// the default bucket.
async fn start(nodes: u8, mode: UnverifiedStart) -> (TestCluster, StrongBucket) {
    let mut cluster =
        TestCluster::start_with_replicas(nodes.into(), nodes, HintLimits::default()).await;
    cluster.unverified_start = mode;
    cluster.enable_anti_entropy();
    let strong = StrongBucket::create(&cluster).await;
    strong.apply(N1, "k", put("old")).await;
    cluster.put(N1, "k", "old", &blind(), &w(nodes)).await.expect("all are up");
    cluster.settle().await;
    (cluster, strong)
}

async fn write_new(cluster: &TestCluster, strong: &StrongBucket, acks: u8) {
    strong.apply(N1, "k", put("new")).await;
    cluster.put(N1, "k", "new", &blind(), &w(acks)).await.expect("enough are up");
}

async fn assert_new(
    cluster: &TestCluster,
    strong: &StrongBucket,
    via: NodeId,
    options: &RequestOptions,
) {
    let (_, value) = strong.get(via, "k").await.expect("a majority is up");
    assert_eq!(value.as_deref(), Some("new"));
    assert_eq!(
        values(&cluster.get(via, "k", options).await.expect("a quorum is up")),
        ["new", "old"]
    );
}

/// Starts the nodes and waits until they are ready, on virtual time.
async fn boot_until_ready(cluster: &mut TestCluster, nodes: &[NodeId]) {
    cluster.boot_all(nodes).await;
    for node in nodes {
        let ready = timeout(Duration::from_secs(3), cluster.node(*node).synchronized());
        ready.await.expect("the node becomes ready");
    }
    sleep(Duration::from_millis(600)).await; // Wait for the peers' next heartbeat.
}

/// A rollback cannot cause two decisions.
#[tokio::test(start_paused = true)]
async fn older_copy_does_not_decide_twice_while_the_other_holder_is_away() {
    let (mut cluster, strong) = start(3, Serve).await;
    cluster.isolate(N3);
    cluster.stop(N1).await;
    cluster.crash(N1);
    let copy = cluster.backup(N1);
    boot_until_ready(&mut cluster, &[N1]).await;
    strong.apply(N1, CONTESTED_KEY, put("ann").only_if(ChangeCondition::Absent)).await;
    write_new(&cluster, &strong, 2).await;
    cluster.crash_all(&[N1, N2]);
    cluster.restore(N1, &copy);
    cluster.heal();
    boot_until_ready(&mut cluster, &[N1]).await;
    cluster.settle().await;

    for via in [N1, N3] {
        let bob =
            strong.change(via, CONTESTED_KEY, put("bob").only_if(ChangeCondition::Absent)).await;
        assert_ne!(bob.expect_err("n2 is down").code, ErrorCode::ConditionNotMet);
        strong.get(via, "k").await.expect_err("n2 is down");
        cluster.get(via, "k", &r(2)).await.expect_err("n2 is down");
        cluster
            .put(via, "sloppy", "v", &blind(), &sloppy_w(2))
            .await
            .expect("sloppy requests still succeed");
        cluster.get(via, "sloppy", &sloppy_r(2)).await.expect("sloppy requests still succeed");
    }
    assert_eq!(cluster.status(N1).await.waits_for, [2]);
    let errors = [strong.get(N1, "k").await.err(), cluster.get(N1, "k", &r(2)).await.err()];
    for detail in errors.map(|error| error.expect("n2 is down").detail) {
        assert!(detail.contains("n2") && detail.contains("repair run --accept-loss"), "{detail}");
    }

    boot_until_ready(&mut cluster, &[N2]).await;
    assert_eq!(strong.get(N3, CONTESTED_KEY).await.expect("all are up").1.as_deref(), Some("ann"));
    assert_new(&cluster, &strong, N3, &r(2)).await;
}

/// Both starts from the copy reach one peer, but only the first reaches the witness of the stop.
#[tokio::test(start_paused = true)]
async fn cleanly_stopped_node_votes_if_it_reaches_its_witness() {
    let (mut cluster, strong) = start(3, Wait).await;
    cluster.crash(N1);
    boot_until_ready(&mut cluster, &[N1]).await;
    cluster.isolate(N3);
    cluster.settle().await;
    cluster.stop(N1).await;
    cluster.crash(N1);
    let copy = cluster.backup(N1);
    boot_until_ready(&mut cluster, &[N1]).await;
    strong.apply(N1, CONTESTED_KEY, put("ann").only_if(ChangeCondition::Absent)).await;

    cluster.crash_all(&[N1, N2]);
    cluster.restore(N1, &copy);
    cluster.heal();
    boot_until_ready(&mut cluster, &[N1]).await;
    strong.get(N3, CONTESTED_KEY).await.expect_err("the witness is down");
    cluster.isolate(N3);
    boot_until_ready(&mut cluster, &[N2]).await;
    assert!(cluster.status(N1).await.recovery_reason.contains("n2 knows of a later start"));
}

/// One rolled-back disk causes no stale read.
#[tokio::test(start_paused = true)]
async fn restored_copy_that_is_started_twice_shows_no_older_value() {
    for mode in [Serve, Wait] {
        let (mut cluster, strong) = start(3, mode).await;
        cluster.crash(N3);
        let copy = cluster.backup(N1);
        write_new(&cluster, &strong, 2).await;
        cluster.crash_all(&[N1, N2]);
        cluster.restore(N1, &copy);
        cluster.boot(N1).await;
        for number in 0..60 {
            let key = format!("filler{number}");
            cluster
                .put(N1, &key, "x", &blind(), &sloppy_w(1))
                .await
                .expect("the node serves while isolated");
        }
        cluster.crash(N1);
        cluster.boot(N2).await;
        boot_until_ready(&mut cluster, &[N1]).await;
        cluster.crash(N2);
        boot_until_ready(&mut cluster, &[N3]).await;
        if mode == Wait {
            strong.get(N3, "k").await.expect_err("n3 waits for n2");
            boot_until_ready(&mut cluster, &[N2]).await;
        }
        assert_new(&cluster, &strong, N3, &r(2)).await;
    }
}

/// One rolled-back disk causes no stale read.
#[tokio::test(start_paused = true)]
async fn disk_that_loses_its_last_commits_shows_no_older_value() {
    for mode in [Serve, Wait] {
        let (mut cluster, strong) = start(3, mode).await;
        cluster.isolate(N3);
        cluster.settle().await;
        let copy = cluster.backup(N1);
        write_new(&cluster, &strong, 2).await;
        cluster.crash(N1);
        cluster.restore(N1, &copy);
        boot_until_ready(&mut cluster, &[N1]).await;
        cluster.crash(N2);
        cluster.heal();
        cluster.settle().await;
        assert_new(&cluster, &strong, N3, &r(2)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn restarts_need_no_operator_and_no_new_incarnation() {
    for (nodes, mode) in [1, 2, 3, 5].into_iter().flat_map(|n| [(n, Serve), (n, Wait)]) {
        let (mut cluster, strong) = start(nodes, mode).await;
        let (all, majority) = (cluster.up(), nodes / 2 + 1);
        write_new(&cluster, &strong, majority).await;
        for group in all.iter().map(|node| vec![*node]).chain([all.clone()]) {
            cluster.crash_all(&group);
            boot_until_ready(&mut cluster, &group).await;
            assert_new(&cluster, &strong, group[0], &r(majority)).await;
            strong.apply(group[0], "k", put("new")).await;
            assert_eq!(cluster.status(group[0]).await.incarnation, 0);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn recovery_ends_under_continuous_writes() {
    let (mut cluster, strong) = start(3, Wait).await;
    for writer in 0..4 {
        let (client, strong) = (cluster.client(), StrongBucket(strong.0.clone()));
        tokio::spawn(async move {
            for number in 0..=u64::MAX {
                let key = format!("{writer}-{number}");
                client.put(N2, &key, "v", &blind(), &w(2)).await.expect("two are up");
                strong.apply(N2, &format!("hot{writer}"), put(&key)).await;
            }
        });
    }
    cluster.network.set_delay(N2, N1, Duration::from_millis(5));
    cluster.crash(N1);
    sleep(Duration::from_millis(300)).await;
    boot_until_ready(&mut cluster, &[N1]).await;
    assert!(cluster.node(N1).is_recovered());
}

/// With five replicas, three peers are enough for writes that a majority acknowledged.
#[tokio::test(start_paused = true)]
async fn replica_that_misses_one_of_four_peers_counts_only_for_majority_writes() {
    let (mut cluster, strong) = start(5, Wait).await;
    write_new(&cluster, &strong, 3).await;
    cluster.settle().await;
    let copy = cluster.backup(N1);
    cluster.split(&[N1, N2]);
    cluster.put(N1, "weak", "v", &blind(), &w(2)).await.expect("two are connected");
    cluster.crash_all(&[N1, N2]);
    cluster.restore(N1, &copy);
    cluster.heal();
    boot_until_ready(&mut cluster, &[N1]).await;
    cluster.get(N3, "weak", &r(4)).await.expect_err("only n2 holds the write");
    cluster.crash(N3);
    assert_new(&cluster, &strong, N1, &r(3)).await;
}

#[tokio::test(start_paused = true)]
async fn waiting_node_serves_after_the_operator_accepts_the_loss() {
    let (mut cluster, strong) = start(3, Wait).await;
    cluster.crash_all(&[N1, N2]);
    boot_until_ready(&mut cluster, &[N1]).await;
    strong.get(N1, "k").await.expect_err("n1 waits for n2");
    let accept = Request::RepairRun(RepairRun { partition: None, accept_loss: true });
    cluster.client().call(N1, accept, 5000).await.expect("the node is up");
    write_new(&cluster, &strong, 2).await;
    assert_new(&cluster, &strong, N1, &r(2)).await;
    assert_eq!(cluster.status(N1).await.waits_for, [0; 0]);
}

/// One rolled-back disk causes no stale read.
///
/// The next event after a clean stop covers all counters since the previous one. On an older copy,
/// that would erase the events of the lost start.
#[tokio::test(start_paused = true)]
async fn cleanly_stopped_copy_erases_no_later_write() {
    for mode in [Serve, Wait] {
        let (mut cluster, strong) = start(3, mode).await;
        cluster.stop(N1).await;
        cluster.crash_all(&[N1, N3]);
        let copy = cluster.backup(N1);
        cluster.boot(N1).await;
        cluster.put(N1, "k", "lost", &blind(), &sloppy_w(2)).await.expect("two are up");
        cluster.crash_all(&[N1, N2]);
        cluster.restore(N1, &copy);
        cluster.clock(N1).jump(1_770_000_000_000);
        cluster.boot_all(&[N1, N3]).await;
        cluster.put(N1, "k", "new", &blind(), &sloppy_w(1)).await.expect("the node serves");
        boot_until_ready(&mut cluster, &[N2]).await;
        sleep(Duration::from_secs(90)).await;
        cluster.assert_converged("k", &["lost", "new", "old"]).await;
        strong.get(N1, "k").await.expect("all are up");
    }
}

/// The ways in which a process can end without a loss of power.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Crash,
    Stop,
    StopAndReboot,
}

async fn restart(cluster: &mut TestCluster, nodes: &[NodeId], ending: Ending) {
    for node in nodes {
        if !matches!(ending, Ending::Crash) {
            cluster.stop(*node).await;
        }
        cluster.crash(*node);
        if matches!(ending, Ending::StopAndReboot) {
            cluster.lose_power(&[*node]);
        }
        cluster.settle().await;
    }
    boot_until_ready(cluster, nodes).await;
}

#[tokio::test(start_paused = true)]
async fn crashes_and_clean_restarts_stay_available_while_an_owner_is_down() {
    use Ending::{Crash, Stop, StopAndReboot};
    let (mut cluster, strong) = start(3, Serve).await;
    cluster.crash(N3);
    write_new(&cluster, &strong, 2).await;
    cluster.settle().await;
    let steps: [(&[NodeId], Ending); 7] = [
        (&[N1], Crash),
        (&[N1], Crash),
        (&[N1], StopAndReboot),
        (&[N2], Stop),
        (&[N1, N2], Crash),
        (&[N1, N2], Stop),
        (&[N2], Crash),
    ];
    for (nodes, ending) in steps {
        restart(&mut cluster, nodes, ending).await;
        assert_new(&cluster, &strong, N1, &r(2)).await;
        strong.apply(N2, "k", put("new")).await;
        cluster.put(N2, "other", "v", &blind(), &w(2)).await.expect("both count as owners");
        assert_eq!(cluster.status(nodes[0]).await.waits_for, [0; 0], "{nodes:?} {ending:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn power_failure_stops_only_strict_requests_unless_the_disk_is_trusted() {
    for mode in [Serve, TrustDisk] {
        let (mut cluster, strong) = start(3, mode).await;
        cluster.lose_power(&[N1, N2, N3]);
        boot_until_ready(&mut cluster, &[N1, N2]).await;
        cluster.put(N1, "sloppy", "v", &blind(), &sloppy_w(2)).await.expect("two are up");
        cluster.get(N2, "sloppy", &sloppy_r(2)).await.expect("two are up");
        let errors = [
            strong.get(N1, "k").await.err(),
            strong.change(N1, "k", put("new")).await.err(),
            cluster.get(N1, "k", &r(2)).await.err(),
            cluster.put(N1, "k", "new", &blind(), &w(2)).await.err(),
        ];
        for error in errors {
            assert_eq!(error.is_some(), mode == Serve, "{mode}: {error:?}");
            let detail = error.map(|error| error.detail);
            let names_command = |detail: &String| detail.contains("repair run --accept-loss");
            assert!(detail.as_ref().is_none_or(names_command), "{detail:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn store_behind_the_volatile_mark_is_a_known_loss() {
    let (mut cluster, strong) = start(3, Serve).await;
    let copy = cluster.backup(N1);
    write_new(&cluster, &strong, 2).await;
    cluster.crash(N1);
    let host = cluster.change_host(N1, VolatileMark::in_memory());
    cluster.restore(N1, &copy);
    cluster.change_host(N1, host);
    cluster.boot(N1).await;
    let reason = cluster.status(N1).await.recovery_reason;
    assert!(reason.contains("has lost its newest commits"), "{reason}");
}
