//! Scrubbing finds corruption in data that is never read.

use std::time::Duration;

use atoll_node::storage::{Keyspace, RowWrite, Store as _, rows};

use crate::cluster::{TestCluster, blind, sloppy_w, w};

const MINUTE: Duration = Duration::from_secs(60);

/// Every record is checked within the scrub period, without any client reads.
#[tokio::test(start_paused = true)]
async fn scrub_finds_and_repairs_corrupt_records() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    cluster.crash(owners[1]);
    cluster.scrub_period = 10 * MINUTE;
    for key in keys.iter().step_by(10) {
        assert!(cluster.store(owners[1]).damage(Keyspace::Data, &cluster.row(key)));
    }
    cluster.boot(owners[1]).await;
    cluster.settle().await;
    assert_eq!(cluster.status(owners[1]).await.corrupt_records, 0, "not scrubbed yet");
    tokio::time::sleep(5 * MINUTE).await;
    let status = cluster.status(owners[1]).await;
    assert!(
        (1..10).contains(&status.corrupt_records),
        "{} in half the time",
        status.corrupt_records
    );
    let (read, total) = status.scrubbed;
    assert!((16..100).contains(&read) && total == 100, "{read} of {total}");
    tokio::time::sleep(7 * MINUTE).await;
    let status = cluster.status(owners[1]).await;
    assert_eq!((status.scrubs, status.corrupt_records, status.unverified_keys), (1, 10, 0));
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// The intact hints are retained.
#[tokio::test(start_paused = true)]
async fn scrub_drops_corrupt_hints() {
    let mut cluster = TestCluster::start(5).await;
    let (owners, fallbacks) = (cluster.owners("k"), cluster.fallbacks("k"));
    cluster.crash_all(&[owners[2], fallbacks[0]]);
    cluster.scrub_period = 5 * MINUTE;
    cluster.boot(fallbacks[0]).await;
    cluster.settle().await;
    let keys = cluster.keys_in_same_partition("k", 20);
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &sloppy_w(3)).await.expect("the owners are up");
    }
    let row = rows::hint(owners[2], &cluster.row("k"));
    assert!(cluster.store(fallbacks[0]).damage(Keyspace::Hints, &row));
    tokio::time::sleep(7 * MINUTE).await;
    let status = cluster.status(fallbacks[0]).await;
    assert_eq!((status.hints, status.corrupt_records), (19, 1));
    assert_eq!(
        cluster
            .store(fallbacks[0])
            .get(Keyspace::Hints, &row)
            .expect("the in-memory store does not fail"),
        None
    );
}

/// The node is killed every few minutes, and resumes from its previous position each time.
#[tokio::test(start_paused = true)]
async fn scrub_completes_on_a_node_that_restarts_often() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let mut keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    keys.sort_by_key(|key| cluster.row(key));
    let last = keys.last().expect("there are 100 keys");
    assert!(cluster.store(owners[1]).damage(Keyspace::Data, &cluster.row(last)));
    cluster.scrub_period = 20 * MINUTE; // One step every three minutes.
    for _ in 0..10 {
        cluster.crash(owners[1]);
        cluster.boot(owners[1]).await;
        tokio::time::sleep(Duration::from_secs(250)).await;
    }
    cluster.settle().await;
    cluster.assert_converged(last, &["v"]).await;
}

/// A record's digest must match it. A digest without a record indicates data loss, and the key is
/// unverified until it is repaired.
#[tokio::test(start_paused = true)]
async fn scrub_checks_records_against_their_digests() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.put(owners[0], key, "v", &blind(), &w(3)).await.expect("the owners are up");
    }
    cluster.crash(owners[1]);
    let stored_digest = |cluster: &TestCluster, key: &str| {
        cluster
            .store(owners[1])
            .get(Keyspace::Digests, &rows::digest(&cluster.row(key)))
            .expect("the in-memory store does not fail")
    };
    let intact_digest = stored_digest(&cluster, &keys[0]);
    assert!(
        cluster.store(owners[1]).damage(Keyspace::Digests, &rows::digest(&cluster.row(&keys[0])))
    );
    let removal = |space, key: &str| RowWrite { space, row: cluster.row(key), value: None };
    let mut lost: Vec<RowWrite> =
        keys[20..55].iter().map(|key| removal(Keyspace::Data, key)).collect();
    lost.push(RowWrite {
        row: rows::digest(&cluster.row(&keys[1])),
        ..removal(Keyspace::Digests, &keys[1])
    });
    cluster.store(owners[1]).apply(&lost).expect("the in-memory store does not fail");
    cluster.scrub_period = 5 * MINUTE;
    cluster.boot(owners[1]).await;
    tokio::time::sleep(8 * MINUTE).await;
    assert_eq!(stored_digest(&cluster, &keys[0]), intact_digest);
    assert!(stored_digest(&cluster, &keys[1]).is_some());
    let status = cluster.status(owners[1]).await;
    assert_eq!((status.corrupt_records, status.unverified_keys), (37, 0));
    for key in &keys {
        cluster.assert_converged(key, &["v"]).await;
    }
}

/// A start trusts the stored trees, so only the scrub notices that both rows of a key are gone.
#[tokio::test(start_paused = true)]
async fn scrub_rebuilds_a_tree_that_does_not_match_its_digests() {
    let mut cluster = TestCluster::start(3).await;
    let (node, row) = (cluster.owners("k")[1], cluster.row("k"));
    cluster.put(node, "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(node);
    let removals = [(Keyspace::Digests, rows::digest(&row)), (Keyspace::Data, row.clone())];
    let removals = removals.map(|(space, row)| RowWrite { space, row, value: None });
    cluster.store(node).apply(&removals).expect("the in-memory store does not fail");
    cluster.enable_anti_entropy();
    cluster.boot(node).await;
    cluster.settle().await;
    assert_eq!(cluster.node(node).find_wrong_tree(), Ok(rows::partition_of_data(&row)));
    tokio::time::sleep(MINUTE + Duration::from_secs(15)).await;
    assert_eq!(cluster.node(node).find_wrong_tree(), Ok(None));
    assert!(cluster.state(node, "k").is_some(), "anti-entropy has restored the key");
}
