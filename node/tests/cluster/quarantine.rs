//! Corrupt records are quarantined and repaired from the other owners. They do not count for reads
//! until that is done.

use std::time::Duration;

use atoll_node::storage::{Keyspace, RowWrite, Store as _, record::StoredRecord};
use atoll_ring::NodeId;
use atoll_wire::ErrorCode;

use crate::cluster::{DEFAULT, RequestOptions, TestCluster, blind, r, texts, values, w};

/// The maximum time for which a corrupt key stays unverified if all owners are up.
const RECOVERY_TIME: Duration = Duration::from_secs(62);

/// Corrupts a record and makes its owner detect it.
async fn damage(cluster: &TestCluster, owner: NodeId, key: &str) {
    assert!(cluster.store(owner).damage(Keyspace::Data, &cluster.row(key)), "{key} at {owner}");
    let _ = cluster.get(owner, key, &r(1)).await;
}

async fn unverified_keys(cluster: &TestCluster, node: NodeId) -> u64 {
    cluster.status(node).await.unverified_keys
}

/// The data is restored immediately. The corrupt bytes are retained until the key has been
/// verified, and then the owner counts again.
#[tokio::test(start_paused = true)]
async fn corrupt_record_is_repaired_from_the_other_owners() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    damage(&cluster, owners[1], "k").await;
    let damaged = || cluster.store(owners[1]).get(Keyspace::Quarantine, &cluster.row("k"));
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
    assert!(
        damaged().expect("the in-memory store does not fail").is_some(),
        "retained while the key is unverified"
    );
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 1);
    tokio::time::sleep(RECOVERY_TIME).await;
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 0);
    assert!(damaged().expect("the in-memory store does not fail").is_none());
    let all = cluster.get(owners[0], "k", &r(3)).await.expect("all count");
    assert_eq!(values(&all), ["v"]);
}

#[tokio::test(start_paused = true)]
async fn undecodable_record_with_a_valid_checksum_is_repaired() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(owners[1]);
    let row = cluster.row("k");
    let value = Some(StoredRecord::encode(&row, None, b"no state"));
    cluster
        .store(owners[1])
        .apply(&[RowWrite { space: Keyspace::Data, row, value }])
        .expect("the in-memory store does not fail");
    cluster.boot(owners[1]).await;
    cluster.settle().await;
    let found = cluster.get(owners[1], "k", &r(2)).await.expect("two owners are intact");
    assert_eq!(values(&found), ["v"]);
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
}

/// The owner's "not found" does not count, and the record is repaired.
#[tokio::test(start_paused = true)]
async fn missing_record_with_a_digest_is_treated_as_corrupt() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(owners[1]);
    let removal = RowWrite { space: Keyspace::Data, row: cluster.row("k"), value: None };
    cluster.store(owners[1]).apply(&[removal]).expect("the in-memory store does not fail");
    cluster.boot(owners[1]).await;
    cluster.settle().await;
    let found = cluster.get(owners[1], "k", &r(1)).await.expect("another owner");
    assert_eq!(values(&found), ["v"]);
    cluster.settle().await;
    cluster.assert_converged("k", &["v"]).await;
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 1);
}

#[tokio::test(start_paused = true)]
async fn unverified_state_of_a_key_survives_a_power_loss() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    cluster.crash(owners[2]);
    cluster.settle().await;
    damage(&cluster, owners[1], "k").await;
    cluster.settle().await;
    cluster.crash(owners[1]);
    cluster.boot(owners[1]).await;
    cluster.settle().await;
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 1);
    cluster.get(owners[1], "k", &r(2)).await.expect_err("one owner is down and one is unverified");
    cluster.boot(owners[2]).await;
    tokio::time::sleep(2 * RECOVERY_TIME).await;
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 0);
    cluster.get(owners[1], "k", &r(3)).await.expect("all count");
}

/// Two corrupt records are repaired from the third.
#[tokio::test(start_paused = true)]
async fn one_undamaged_copy_is_enough() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    damage(&cluster, owners[0], "k").await;
    damage(&cluster, owners[1], "k").await;
    tokio::time::sleep(RECOVERY_TIME).await;
    for owner in &owners {
        assert_eq!(unverified_keys(&cluster, *owner).await, 0, "{owner}");
        let local_read = cluster.get(*owner, "k", &r(1)).await.expect("the local replica replies");
        assert_eq!(values(&local_read), ["v"]);
    }
}

/// A record that is corrupt on all owners fails with `corrupt`.
///
/// The error gives the next step and never becomes "not found", regardless of time or restarts.
/// Restoring a copy from a backup does not clear it, because later writes may be missing. Only an
/// operator can accept the loss.
#[tokio::test(start_paused = true)]
async fn key_corrupt_on_every_owner_fails_until_the_loss_is_accepted() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    let backup = cluster.backup(owners[2]);
    cluster.crash(owners[2]); // The peers will remember a start that the copy does not contain.
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    for owner in &owners {
        assert!(cluster.store(*owner).damage(Keyspace::Data, &cluster.row("k")));
    }
    for _ in 0..3 {
        for (owner, r) in owners.iter().flat_map(|owner| [1, 2, 3].map(|r| (*owner, r))) {
            let options = RequestOptions { r: Some(r), ..DEFAULT };
            let failure =
                cluster.get(owner, "k", &options).await.expect_err("every copy is damaged");
            assert_eq!((failure.code, failure.received), (ErrorCode::Corrupt, 0), "{owner} r={r}");
            assert!(failure.detail.contains("every replica"), "{}", failure.detail);
            assert!(failure.detail.contains("--accept-loss"), "{}", failure.detail);
        }
        tokio::time::sleep(Duration::from_secs(1000)).await;
        cluster.crash(owners[0]);
        cluster.boot(owners[0]).await;
        cluster.settle().await;
    }
    for owner in &owners {
        assert_eq!(unverified_keys(&cluster, *owner).await, 1, "{owner}");
    }
    cluster.crash(owners[2]);
    cluster.restore(owners[2], &backup);
    cluster.boot(owners[2]).await;
    cluster.enable_anti_entropy(); // All data of the restored node is unverified.
    tokio::time::sleep(3 * RECOVERY_TIME).await;
    let failure = cluster.get(owners[0], "k", &r(1)).await.expect_err("the copy may be old");
    assert_eq!(failure.code, ErrorCode::Corrupt);
    for owner in &owners {
        cluster.accept_loss(*owner, "k").await;
    }
    tokio::time::sleep(3 * RECOVERY_TIME).await;
    let found =
        cluster.get(owners[0], "k", &r(3)).await.expect("the operator has accepted the loss");
    assert_eq!(values(&found), ["v"]);
}

/// The write is stored, but reads still fail because older values may be missing.
#[tokio::test(start_paused = true)]
async fn write_does_not_verify_a_key_that_is_corrupt_on_every_owner() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    for owner in &owners {
        assert!(cluster.store(*owner).damage(Keyspace::Data, &cluster.row("k")));
    }
    cluster.put(owners[0], "k", "new", &blind(), &w(3)).await.expect("all owners store the write");
    tokio::time::sleep(10 * RECOVERY_TIME).await;
    for owner in &owners {
        assert_eq!(texts(&cluster.state(*owner, "k").expect("it is stored")), ["new"]);
    }
    cluster.get(owners[0], "k", &r(1)).await.expect_err("no owner is verified");
}

/// Two owners have quarantined a corrupt record and the third was wiped, so all three trees are
/// equal without the key. After its recovery the third owner must not report "not found", because
/// the other two would accept that. It marks the key as unverified too, until an operator accepts
/// the loss.
#[tokio::test(start_paused = true)]
async fn equal_trees_do_not_hide_an_unverified_key() {
    let mut cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let lost = owners[2];
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    for neighbor in cluster.keys_in_same_partition("k", 40).iter().skip(1) {
        cluster.put(owners[0], neighbor, "near", &blind(), &w(3)).await.expect("the owners are up");
    }
    cluster.wipe(lost);
    cluster.boot(lost).await;
    for owner in &owners[..2] {
        // Corrupt both before one can be repaired from the other.
        assert!(cluster.store(*owner).damage(Keyspace::Data, &cluster.row("k")));
    }
    for owner in &owners[..2] {
        cluster.get(*owner, "k", &r(1)).await.expect_err("no intact copy exists");
        assert_eq!(unverified_keys(&cluster, *owner).await, 1, "{owner}");
    }
    assert_eq!(cluster.state(lost, "k"), None, "the third owner does not receive the key");
    cluster.enable_anti_entropy();
    tokio::time::sleep(10 * RECOVERY_TIME).await;
    assert_eq!(cluster.status(lost).await.unverified_partitions, 0, "it was compared with both");
    for owner in &owners {
        assert_eq!(unverified_keys(&cluster, *owner).await, 1, "{owner}");
        let failure = cluster.get(*owner, "k", &r(1)).await.expect_err("no intact copy exists");
        assert_eq!(failure.code, ErrorCode::Corrupt, "{owner}: {failure}");
    }
    for owner in &owners {
        cluster.accept_loss(*owner, "k").await;
    }
    tokio::time::sleep(3 * RECOVERY_TIME).await;
    let found =
        cluster.get(owners[0], "k", &r(3)).await.expect("the operator has accepted the loss");
    assert_eq!(values(&found), [""; 0]);
}

/// The record is corrupted again both during and after its repair.
#[tokio::test(start_paused = true)]
async fn repeated_corruption_restarts_the_recovery_of_a_key() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    for _ in 0..3 {
        damage(&cluster, owners[1], "k").await;
        tokio::time::sleep(Duration::from_secs(40)).await;
        assert_eq!(unverified_keys(&cluster, owners[1]).await, 1);
    }
    tokio::time::sleep(RECOVERY_TIME).await;
    assert_eq!(unverified_keys(&cluster, owners[1]).await, 0);
    cluster.assert_converged("k", &["v"]).await;
}

/// The unverified state is durable and ends after a full comparison.
///
/// The first copy of a write is corrupted after it was counted, while the other copies are still in
/// flight. An immediate comparison finds nothing. If that verified the key, a read of this owner
/// would miss the write once it is acknowledged.
#[tokio::test(start_paused = true)]
async fn key_stays_unverified_until_in_flight_writes_have_finished() {
    let cluster = TestCluster::start(3).await;
    let owners = cluster.owners("k");
    let (first, slow, other) = (owners[0], owners[1], owners[2]);
    cluster.network.set_delay(first, slow, Duration::from_secs(20));
    cluster.network.cut(first, other); // Not detected yet.
    let client = cluster.client();
    let options = RequestOptions { timeout_ms: 40_000, ..w(2) };
    let put = tokio::spawn(async move { client.put(first, "k", "v", &blind(), &options).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    cluster.network.set_delay(first, slow, Duration::ZERO);
    cluster.network.heal(first, other);
    damage(&cluster, first, "k").await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    assert_eq!(
        unverified_keys(&cluster, first).await,
        1,
        "compared, but the recovery delay has not elapsed"
    );
    put.await.expect("no panic").expect("the first owner and the slow one");
    cluster.network.cut(other, slow); // Not detected yet.
    cluster.network.cut(slow, other);
    let read = cluster.get(other, "k", &r(2)).await;
    assert!(read.is_err() || read.is_ok_and(|found| values(&found) == ["v"]));
    cluster.heal();
    tokio::time::sleep(2 * RECOVERY_TIME).await;
    cluster.assert_converged("k", &["v"]).await;
    assert_eq!(unverified_keys(&cluster, first).await, 0);
}
