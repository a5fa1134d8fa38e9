//! Reads that may return without meeting their level.

use atoll_antientropy::Kind;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, GetRequest, Guarantee, ReadRepairMode, bucket::Properties};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    bucket::TestBucket,
    cluster::{TestCluster, blind, r, values, w},
    staleness::{ms, send},
};

const READER: NodeId = NodeId(1);

fn request(replicas: u8, after_ms: u32) -> GetRequest {
    let (key, quorum) = (Bytes::from_static(b"k"), r(replicas).quorum());
    GetRequest { key, quorum, downgrade_after_ms: Some(after_ms), ..GetRequest::default() }
}

/// Returns a cluster in which n2 and n3 respond to [`READER`] after these round trips.
async fn start(round_trips_ms: [u64; 2]) -> TestCluster {
    let cluster = TestCluster::start(3).await;
    cluster.put(READER, "k", "v", &blind(), &w(3)).await.expect("all are up");
    for (peer, round_trip) in [2, 3].into_iter().zip(round_trips_ms) {
        cluster.network.set_delay(NodeId(peer), READER, ms(round_trip));
    }
    cluster
}

#[tokio::test(start_paused = true)]
async fn read_that_meets_its_level_in_time_is_not_downgraded() {
    let cluster = start([5, 10]).await;
    let found = send(&cluster.client(), READER, request(3, 20)).await.expect("all are up");
    assert!(matches!(found.receipt.guarantee(), Guarantee::Strict { .. }), "{:?}", found.receipt);
}

/// A read is downgraded only if it allows that, and says so.
#[tokio::test(start_paused = true)]
async fn slow_read_returns_the_responses_that_it_has_at_the_given_time() {
    let cluster = start([5, 100]).await;
    cluster.network.cut(NodeId(2), NodeId(3));
    let started_at = Instant::now();
    let found = send(&cluster.client(), READER, request(3, 20)).await.expect("two respond");
    assert!((ms(20)..ms(30)).contains(&started_at.elapsed()), "{:?}", started_at.elapsed());
    assert_eq!(values(&found), ["v"]);
    assert_eq!(
        (found.receipt.downgraded, found.receipt.guarantee()),
        (true, Guarantee::Downgraded)
    );
}

/// The local replica has missed the write, and the read includes the one response that has it.
#[tokio::test(start_paused = true)]
async fn downgraded_read_joins_all_responses_that_have_arrived() {
    let cluster = TestCluster::start(3).await;
    cluster.network.cut(NodeId(2), READER);
    cluster.put(NodeId(2), "k", "v", &blind(), &w(2)).await.expect("two are reachable");
    let found = send(&cluster.client(), READER, request(3, 50)).await.expect("two respond");
    assert!(found.receipt.downgraded);
    assert_eq!(values(&found), ["v"]);
}

#[tokio::test(start_paused = true)]
async fn read_without_a_quorum_is_downgraded_instead_of_failing() {
    let mut cluster = start([0, 0]).await;
    cluster.crash_all(&[NodeId(2), NodeId(3)]);
    cluster.settle().await;
    let strict = GetRequest { downgrade_after_ms: None, ..request(2, 0) };
    send(&cluster.client(), READER, strict).await.expect_err("only one owner is up");
    for max_staleness_ms in [None, Some(100)] {
        let get = GetRequest { max_staleness_ms, ..request(2, 500) };
        let found = send(&cluster.client(), READER, get).await.expect("one owner is up");
        assert_eq!(values(&found), ["v"]);
        assert!(
            found.receipt.downgraded && found.receipt.staleness.is_none(),
            "{:?}",
            found.receipt
        );
    }
}

/// A read is downgraded only if it allows that, and says so.
#[tokio::test(start_paused = true)]
async fn strong_buckets_sessions_and_blocking_repair_refuse_a_downgrade() {
    let cluster = TestCluster::start(3).await;
    let strong = TestBucket::create_with(&cluster, Kind::Strong, Properties::default()).await;
    let plain = GetRequest { quorum: Default::default(), ..request(2, 20) };
    for (client, get, reason) in [
        (strong.client(), plain.clone(), "strong bucket"),
        (&cluster.client(), GetRequest { session: Some(Bytes::new()), ..plain.clone() }, "session"),
        (&cluster.client(), GetRequest { repair: ReadRepairMode::Blocking, ..plain }, "blocking"),
    ] {
        let refusal = send(client, READER, get).await.expect_err(reason);
        assert!(
            refusal.code == ErrorCode::BadQuorum && refusal.detail.contains(reason),
            "{refusal}"
        );
    }
}
