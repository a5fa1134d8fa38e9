//! A node's drain before it stops, and its readiness after it starts.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, WriteEffect};
use tokio::time::sleep;

use crate::{
    cluster::{DEFAULT, RequestOptions, TestCluster, blind},
    strong::{StrongBucket, put},
};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

const TIMEOUT: Duration = Duration::from_secs(20);

fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// n3 never receives the write, so the coordinator must stay until it has stored the hint.
#[tokio::test(start_paused = true)]
async fn drain_finishes_an_accepted_write_with_its_hint_and_refuses_new_requests() {
    let cluster = TestCluster::start(3).await;
    cluster.network.set_delay(N1, N2, ms(100));
    cluster.network.cut(N1, N3);
    let context = blind();
    let accepted = cluster.put(N1, "cart", "apples", &context, &DEFAULT);
    let drain = async {
        sleep(ms(10)).await;
        assert!(cluster.node(N1).drain_requests(TIMEOUT).await);
        cluster.node(N1).stop().await.expect("the in-memory store does not fail");
    };
    let late = async {
        sleep(ms(20)).await;
        assert!(cluster.status(N1).await.is_draining);
        cluster.put(N1, "late", "pears", &context, &DEFAULT).await
    };
    let (accepted, (), late) = tokio::join!(accepted, drain, late);
    accepted.expect("the write was accepted before the drain");
    assert!(cluster.hint(N1, N3, "cart").is_some());
    let refusal = late.expect_err("the node is draining");
    assert_eq!((refusal.code, refusal.effect), (ErrorCode::Draining, WriteEffect::NotApplied));
    assert!([N1, N2, N3].iter().all(|node| cluster.state(*node, "late").is_none()));
}

#[tokio::test(start_paused = true)]
async fn drain_ends_at_its_timeout() {
    let cluster = TestCluster::start(3).await;
    cluster.isolate(N1);
    let (context, patient) = (blind(), RequestOptions { timeout_ms: 30_000, ..DEFAULT });
    let drain = async {
        sleep(ms(10)).await;
        cluster.node(N1).drain_requests(ms(1000)).await
    };
    tokio::select! { biased;
        is_complete = drain => assert!(!is_complete),
        outcome = cluster.put(N1, "cart", "apples", &context, &patient) => panic!("{outcome:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn drain_ends_watches_and_another_owner_proposes() {
    let cluster = TestCluster::start(3).await;
    let bucket = StrongBucket::create(&cluster).await;
    let stored = bucket.change(N1, "seat", put("ann")).await.expect("all nodes are up");
    let (proposer, revision) = (
        NodeId(stored.receipt.coordinator),
        stored.receipt.consensus.expect("a strong key").revision,
    );
    let drain = async {
        sleep(ms(100)).await;
        cluster.node(proposer).drain_requests(TIMEOUT).await
    };
    let (watched, is_complete) =
        tokio::join!(bucket.wait_for_newer(proposer, "seat", revision), drain);
    assert_eq!((watched, is_complete), (Err(ErrorCode::Draining), true));
    let other = if proposer == N1 { N2 } else { N1 };
    let stored = bucket.change(other, "seat", put("bob")).await.expect("a majority serves");
    assert_ne!(NodeId(stored.receipt.coordinator), proposer);
}

/// Otherwise n1 would find no quorum if n2 were stopped next.
#[tokio::test(start_paused = true)]
async fn restarted_node_is_ready_only_when_its_peers_consider_it_up() {
    let mut cluster = TestCluster::start(3).await;
    cluster.crash(N3);
    cluster.settle().await;
    cluster.network.set_delay(N1, N3, ms(150));
    cluster.boot(N3).await;
    cluster.node(N3).synchronized().await;
    assert!(cluster.status(N1).await.peers.iter().all(|peer| peer.up));
}
