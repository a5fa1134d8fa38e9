//! Acknowledged writes are durable, and dot counters are never reused.

use std::{collections::BTreeSet, time::Duration};

use atoll_node::storage::{Keyspace, Store as _, guard::GuardedStore};
use atoll_ring::NodeId;
use atoll_wire::ErrorCode;

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, values, w};

/// All nodes lose power as soon as the client has its acknowledgement. This fails if writes are
/// acknowledged before the fsync.
#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_a_power_loss_of_all_nodes() {
    let mut cluster = TestCluster::start(5).await;
    for number in 0..20 {
        let key = format!("k{number}");
        let via = NodeId(number % 5 + 1);
        cluster.put(via, &key, "v", &blind(), &DEFAULT).await.expect("the owners are up");
        for node in 1..=5 {
            cluster.crash(NodeId(node));
        }
        for node in 1..=5 {
            cluster.boot(NodeId(node)).await;
        }
        cluster.settle().await;
    }
    for number in 0..20 {
        let found =
            cluster.get(NodeId(1), &format!("k{number}"), &r(2)).await.expect("the owners are up");
        assert_eq!(values(&found), ["v"], "k{number}");
    }
}

/// Performs 200 writes while one owner at a time crashes and restarts.
#[tokio::test(start_paused = true)]
async fn writes_survive_rolling_owner_crashes() {
    let mut cluster = TestCluster::start(5).await;
    let mut down: Option<NodeId> = None;
    for number in 0..200u32 {
        if number % 7 == 0 {
            if let Some(node) = down.take() {
                cluster.boot(node).await;
                cluster.settle().await; // one at a time
            }
            let node = NodeId(number / 7 % 5 + 1);
            cluster.crash(node);
            down = Some(node);
        }
        let via = (1..=5).map(NodeId).find(|node| Some(*node) != down).expect("four are up");
        let key = format!("k{}", number % 40);
        let read = cluster.get(via, &key, &r(2)).await.expect("two of three owners are up");
        let value = number.to_string();
        cluster.put(via, &key, &value, &read.context, &w(2)).await.expect("two owners are up");
    }
    cluster.boot(down.expect("one is down")).await;
    cluster.settle().await;
    for key in 0..40 {
        let newest = (0..200u32).filter(|number| number % 40 == key).max().expect("not empty");
        let found =
            cluster.get(NodeId(1), &format!("k{key}"), &r(3)).await.expect("the owners are up");
        assert_eq!(values(&found), [newest.to_string()], "k{key}");
    }
}

/// `dw` determines the number of synced copies.
///
/// With dw=0 a write is acknowledged before it is synced, and the receipt shows this. With a higher
/// dw the write survives a power loss.
#[tokio::test(start_paused = true)]
async fn write_survives_a_power_loss_only_if_dw_is_positive() {
    for (dw, survives) in [(0, false), (1, true), (2, true)] {
        let mut cluster = TestCluster::start(3).await;
        let options = RequestOptions { w: Some(2), dw: Some(dw), ..DEFAULT };
        // The first write to a partition waits for its counter reservation, which would hide the
        // difference.
        cluster.put(NodeId(1), "k", "first", &blind(), &w(3)).await.expect("the owners are up");
        let read = cluster.get(NodeId(1), "k", &r(3)).await.expect("the owners are up");
        let stored = cluster
            .put(NodeId(1), "k", "second", &read.context, &options)
            .await
            .expect("the owners are up");
        assert_eq!(stored.receipt.durable_needed, dw);
        for node in 1..=3 {
            cluster.crash(NodeId(node));
        }
        for node in 1..=3 {
            cluster.boot(NodeId(node)).await;
        }
        cluster.settle().await;
        let found = cluster.get(NodeId(1), "k", &r(3)).await.expect("the owners are up");
        let expected = if survives { "second" } else { "first" };
        assert_eq!(values(&found), [expected], "dw={dw}");
    }
}

/// This holds even if the power fails right after the first acknowledgement, when only the counter
/// reservation is on disk.
#[tokio::test(start_paused = true)]
async fn dots_are_never_reused_after_a_crash() {
    let mut cluster = TestCluster::start(3).await;
    let mut dots = BTreeSet::new();
    for restart in 0..6 {
        for number in 0..1 + restart * 2 {
            let options = RequestOptions { w: Some(1), dw: Some(0), ..DEFAULT };
            let key = format!("k{}", number % 3);
            let stored = cluster
                .put(NodeId(1), &key, "v", &blind(), &options)
                .await
                .expect("the owners are up");
            let partition = cluster.row(&key).slice(..2);
            assert!(
                dots.insert((partition, stored.dot)),
                "{:?} was reused after restart {restart}",
                stored.dot
            );
        }
        cluster.crash(NodeId(1));
        cluster.boot(NodeId(1)).await;
        cluster.settle().await;
    }
}

/// The two other owners acknowledge a write that the coordinator then loses in a crash, so its dot
/// note is outdated. After the restart, the context of its next write is only its own dot, and the
/// earlier write remains as a sibling. (Trusting the note, or deriving the context from the record,
/// would lose "lost here".)
#[tokio::test(start_paused = true)]
async fn write_after_a_crash_does_not_cover_writes_lost_in_the_crash() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.stop(owners[0]).await; // A clean stop must not affect how later crashes are handled.
    cluster.crash(owners[0]);
    cluster.boot_slow(owners[0], Duration::from_millis(100)).await;
    cluster.settle().await;
    cluster.put(owners[0], "k", "base", &blind(), &w(3)).await.expect("the owners are up");
    cluster.put(owners[0], "k", "lost here", &blind(), &w(2)).await.expect("the others are faster");
    cluster.crash(owners[0]);
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    let local_read = cluster.get(owners[0], "k", &r(1)).await.expect("the local replica replies");
    assert_eq!(values(&local_read), ["base"]);
    cluster.put(owners[0], "k", "after", &blind(), &w(3)).await.expect("the owners are up");
    let found = cluster.get(owners[1], "k", &r(3)).await.expect("the owners are up");
    assert_eq!(values(&found), ["after", "base", "lost here"]);
}

/// A clean stop records that nothing is missing, so the next start trusts the dot notes. The node
/// must therefore not coordinate writes that only other nodes store after that point, because the
/// context of its next write to the key would cover and erase them.
#[tokio::test(start_paused = true)]
async fn node_rejects_writes_after_a_clean_stop() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "base", &blind(), &w(3)).await.expect("the owners are up");
    cluster.stop(owners[0]).await;
    let late = cluster.put(owners[0], "k", "late", &blind(), &w(2)).await;
    cluster.crash(owners[0]);
    cluster.boot(owners[0]).await;
    cluster.settle().await;
    cluster.put(owners[0], "k", "next", &blind(), &w(3)).await.expect("the owners are up");
    let found = values(&cluster.get(owners[1], "k", &r(3)).await.expect("the owners are up"));
    assert!(late.is_err() || found.contains(&"late".into()), "acknowledged and lost: {found:?}");
    assert_eq!(late.expect_err("the node is stopping").code, ErrorCode::Stopping);
}

/// A counter reservation that is too low would reuse counters, and a forgotten unclean start would
/// trust invalid dot notes. A corrupt metadata row is therefore restored from its mirror.
#[tokio::test(start_paused = true)]
async fn damaged_metadata_row_is_repaired_from_its_mirror() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.stop(NodeId(1)).await;
    cluster.crash(NodeId(1));
    let intact = cluster.store(NodeId(1)).copy();
    let mut rows = Vec::new();
    for (row, _) in intact.synced(Keyspace::Meta) {
        for (space, is_reported) in
            [Keyspace::Meta, Keyspace::Mirror].map(|space| [(space, false), (space, true)]).concat()
        {
            let store = std::sync::Arc::new(intact.copy());
            match is_reported {
                true => store.lose_rows(space, &row, Some(&row), None),
                false => assert!(store.damage(space, &row)),
            }
            let guard = GuardedStore::open(store.clone()).expect("one copy is intact");
            assert_eq!(guard.lost(), None);
            for space in [Keyspace::Meta, Keyspace::Mirror] {
                assert_eq!(store.get(space, &row), intact.get(Keyspace::Meta, &row), "{row:?}");
            }
        }
        rows.push(row.escape_ascii().to_string());
    }
    assert!(rows.iter().any(|row| row.starts_with("reservation/")), "{rows:?}");
    for row in ["sequence", "clean", "unclean-starts"] {
        assert!(rows.iter().any(|name| name == row), "{rows:?} has no {row}");
    }
    assert!(cluster.store(NodeId(1)).damage(Keyspace::Meta, b"sequence"));
    cluster.boot(NodeId(1)).await;
}

/// With `dw=1` the coordinator's own disk is enough, so no owner needs a second message for the
/// fsync.
#[tokio::test(start_paused = true)]
async fn message_count_does_not_depend_on_dw() {
    let mut sent = Vec::new();
    for dw in [0, 1, 2] {
        let cluster = TestCluster::start(3).await;
        let before = cluster.network.traffic().sent;
        let options = RequestOptions { w: Some(2), dw: Some(dw), ..DEFAULT };
        cluster.put(NodeId(1), "k", "v", &blind(), &options).await.expect("the owners are up");
        // In virtual time, this lets all follow-up messages be sent.
        tokio::time::sleep(Duration::from_millis(20)).await;
        sent.push(cluster.network.traffic().sent - before);
    }
    assert_eq!(sent, [sent[0]; 3]);
}
