//! Reads through a node that cannot propose, after a proposer has left a round unfinished.

use std::time::Duration;

use atoll_node::storage::DiskCapacity;
use atoll_paxos::ChangeCondition;
use atoll_ring::NodeId;
use tokio::time::sleep;

use super::{
    fixture::{KEY, StrongFixture},
    is_accept,
};

/// Returns the owners `a`, `b` and `c`, and another node `d`. `c` has missed the value, and `b` and
/// `c` reject its write-back. The nearest majority is `a` and `b` for `a`, but `a` and `c` for `d`.
async fn start_with_unfinished_round() -> (StrongFixture, [NodeId; 4]) {
    let (fixture, [a, b, c, d]) = StrongFixture::start().await;
    for (from, to, delay_ms) in [(d, c, 5), (d, b, 20), (a, c, 20)] {
        fixture.cluster.network.set_delay(from, to, Duration::from_millis(delay_ms));
    }
    fixture.drop_requests(&[c], is_accept);
    fixture.put(a, "ann", ChangeCondition::None).await.expect("two of three");
    sleep(Duration::from_secs(30)).await; // The nodes measure the round-trip times.
    fixture.prepare(b, &[b, c]).await;
    fixture.drop_requests(&[c], |_| false);
    (fixture, [a, b, c, d])
}

#[tokio::test(start_paused = true)]
async fn owner_runs_a_round_although_its_nearest_majority_agrees() {
    let (fixture, [.., d]) = start_with_unfinished_round().await;
    assert_eq!(fixture.get(d, KEY).await.expect("all nodes are up"), "ann");
}

#[tokio::test(start_paused = true)]
async fn next_owner_runs_the_round_if_the_nearest_cannot_propose() {
    let (fixture, [a, .., d]) = start_with_unfinished_round().await;
    fixture.cluster.stop(a).await;
    assert_eq!(fixture.get(d, KEY).await.expect("two owners are up"), "ann");
}

#[tokio::test(start_paused = true)]
async fn next_owner_runs_the_round_if_the_first_is_cut_off_from_the_others() {
    let (fixture, [a, b, c, d]) = start_with_unfinished_round().await;
    for (from, to) in [(a, b), (b, a), (a, c), (c, a)] {
        fixture.cluster.network.cut(from, to);
    }
    sleep(Duration::from_secs(30)).await; // `a` marks the other owners as down.
    assert_eq!(fixture.get(d, KEY).await.expect("two owners are connected"), "ann");
}

#[tokio::test(start_paused = true)]
async fn owner_without_space_for_the_record_lets_another_run_the_round() {
    let (fixture, [a, b, c, _]) = start_with_unfinished_round().await;
    fixture.prepare(b, &[a]).await;
    let capacity = DiskCapacity { free_bytes: 1 << 30, total_bytes: 100 << 30 };
    fixture.cluster.store(c).set_capacity(Some(capacity));
    fixture.cluster.settle().await;
    assert!(!fixture.cluster.status(c).await.read_only.is_empty());
    assert_eq!(fixture.get(c, KEY).await.expect("two owners have space"), "ann");
}
