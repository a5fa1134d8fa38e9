//! Reads through a node that is not an owner, after a proposer has stopped in the middle of a round.

use std::time::Duration;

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
