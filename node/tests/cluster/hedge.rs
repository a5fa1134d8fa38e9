//! Hedged reads: a read that encounters a slow owner queries another one, within a budget.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::ReplicaOutcome;
use tokio::time::Instant;

use crate::cluster::{
    DEFAULT, RequestOptions, SLOPPY, TestCluster, blind, r, replica_outcomes, values, w,
};

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Starts a cluster whose replies to the first owner take 4 ms, and performs enough reads for it to
/// learn that latency.
async fn start_warmed_up(nodes: u32) -> (TestCluster, Vec<NodeId>) {
    let cluster = TestCluster::start(nodes).await;
    let owners = cluster.owners("k");
    for owner in &owners[1..] {
        cluster.network.set_delay(*owner, owners[0], ms(4));
    }
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("the owners are up");
    for _ in 0..400 {
        cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
    }
    assert_eq!(cluster.status(owners[0]).await.hedges, 0, "no owner was slow");
    (cluster, owners)
}

/// A queried owner becomes slow. Shortly after the usual 4 ms, and long before it would be
/// considered unresponsive, the next owner is queried and replies.
#[tokio::test(start_paused = true)]
async fn a_read_is_hedged_at_the_observed_p95() {
    for options in [r(2), RequestOptions { r: Some(2), ..SLOPPY }] {
        let (cluster, owners) = start_warmed_up(5).await;
        let usual = cluster.get(owners[0], "k", &options).await.expect("the owners are up");
        let has_outcome =
            |outcome| move |replica: &&(NodeId, _, ReplicaOutcome)| replica.2 == outcome;
        let spare = *replica_outcomes(&usual.receipt)
            .iter()
            .find(has_outcome(ReplicaOutcome::NotContacted))
            .expect("a third");
        let slow = *owners[1..].iter().find(|owner| **owner != spare.0).expect("a second");
        cluster.network.set_delay(slow, owners[0], ms(150));
        let start = Instant::now();
        let found = cluster.get(owners[0], "k", &options).await.expect("the third");
        let elapsed = start.elapsed();
        assert_eq!(values(&found), ["v"]);
        assert!((ms(8)..ms(12)).contains(&elapsed), "p95 of 4 ms, then 4 ms: {elapsed:?}");
        assert!(replica_outcomes(&found.receipt).contains(&(
            spare.0,
            None,
            ReplicaOutcome::Current
        )));
        assert!(replica_outcomes(&found.receipt).contains(&(slow, None, ReplicaOutcome::Pending)));
        assert!(
            replica_outcomes(&found.receipt).iter().all(|replica| replica.1.is_none()),
            "no fallback is queried"
        );
        assert_eq!(cluster.status(owners[0]).await.hedges, 1);
    }
}

/// One read in 25 encounters a slow owner and is hedged. Hedges stay below 5 % of the reads, even
/// if all owners become slow at once, because the saved budget allows a burst of only ten.
#[tokio::test(start_paused = true)]
async fn hedges_are_at_most_a_twentieth_of_the_reads() {
    let (cluster, owners) = start_warmed_up(3).await;
    let mut reads = 401;
    for number in 0..3000 {
        let slow = if number % 25 == 0 { 60 } else { 4 };
        cluster.network.set_delay(owners[1], owners[0], ms(slow));
        cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
        reads += 1;
        let hedges = cluster.status(owners[0]).await.hedges;
        assert!(hedges * 20 <= reads, "{hedges} of {reads}");
    }
    let before = cluster.status(owners[0]).await.hedges;
    assert!(before > 60, "at least half of the slow reads should be hedged: {before}");

    for _ in 0..400 {
        cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
    }
    for owner in &owners[1..] {
        cluster.network.set_delay(*owner, owners[0], ms(60));
    }
    for _ in 0..60 {
        cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
    }
    let burst = cluster.status(owners[0]).await.hedges - before;
    assert!((10..=13).contains(&burst), "{burst}");
}

/// No owner is left to hedge with, and fallbacks are not used for hedging.
#[tokio::test(start_paused = true)]
async fn a_read_of_all_owners_does_not_hedge() {
    let (cluster, owners) = start_warmed_up(5).await;
    cluster.network.set_delay(owners[1], owners[0], ms(100));
    for options in [
        r(3),
        RequestOptions { r: Some(3), ..SLOPPY },
        RequestOptions { n: Some(2), r: Some(2), ..DEFAULT },
    ] {
        for _ in 0..30 {
            let found = cluster.get(owners[0], "k", &options).await.expect("slow but successful");
            assert_eq!(replica_outcomes(&found.receipt).len(), usize::from(options.n.unwrap_or(3)));
        }
    }
    assert_eq!(cluster.status(owners[0]).await.hedges, 0);
}

/// A hedge adds a request, not a vote, so a hedged read still needs replies from two different
/// owners.
#[tokio::test(start_paused = true)]
async fn hedged_read_returns_the_latest_acknowledged_write() {
    let (cluster, owners) = start_warmed_up(3).await;
    let mut context = cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up").context;
    for number in 0..200 {
        let via = owners[1 + number % 2];
        let (near, far) = if number % 4 < 2 { (1, 2) } else { (2, 1) };
        let value = number.to_string();
        context = cluster
            .put(via, "k", &value, &context, &w(2))
            .await
            .expect("the owners are up")
            .context;
        cluster.network.set_delay(owners[near], owners[0], ms(40));
        cluster.network.set_delay(owners[far], owners[0], ms(4));
        let found = cluster.get(owners[0], "k", &r(2)).await.expect("the owners are up");
        assert_eq!(values(&found), [value]);
    }
    assert!(cluster.status(owners[0]).await.hedges > 0);
}
