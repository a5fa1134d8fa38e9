//! Load shedding on a node whose thread is never idle.

use std::time::Duration;

use atoll_node::IN_FLIGHT_LIMIT_MIN;
use atoll_ring::NodeId;
use atoll_wire::{ErrorCode, Failure, WriteEffect};
use futures_util::future::join_all;
use tokio::{task::JoinSet, time::Instant};

use crate::cluster::{TestCluster, blind, w};

const NODE: NodeId = NodeId(1);

/// Sends one put per millisecond through the node. Returns the number rejected.
async fn steady_load(cluster: &TestCluster, ms: usize) -> usize {
    let mut in_flight = JoinSet::new();
    for number in 0..ms {
        let client = cluster.client();
        let put =
            async move { client.put(NODE, &format!("k{number}"), "v", &blind(), &w(3)).await };
        in_flight.spawn(put);
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    in_flight.join_all().await.iter().filter(|outcome| outcome.is_err()).count()
}

/// Sends concurrent puts through the node. Returns the rejections and their latencies.
async fn burst(cluster: &TestCluster, puts: usize) -> Vec<(Failure, Duration)> {
    let (no_context, all_owners, started_at) = (blind(), w(3), Instant::now());
    let keys: Vec<String> = (0..puts).map(|number| format!("k{number}")).collect();
    let puts = keys.iter().map(async |key| {
        let put = cluster.put(NODE, key, "v", &no_context, &all_owners).await;
        put.map_err(|failure| (failure, started_at.elapsed()))
    });
    join_all(puts).await.into_iter().filter_map(Result::err).collect()
}

/// Regression test: at twice its capacity a cluster rejected nothing and finished most requests
/// after their deadline. A node whose thread has been busy for a while now admits as many requests
/// as it finished in the last 100 ms, and immediately rejects the rest as not applied. A node with
/// idle time rejects nothing.
#[tokio::test(start_paused = true)]
async fn an_overloaded_node_sheds_load_at_once() {
    let cluster = TestCluster::start(3).await;
    assert_eq!(steady_load(&cluster, 300).await, 0);
    assert_eq!(burst(&cluster, 300).await.len(), 0, "a burst is not an overload");

    cluster.clock(NODE).set_always_busy(true);
    assert_eq!(steady_load(&cluster, 90).await, 0);
    assert_eq!(burst(&cluster, 300).await.len(), 0, "it may be sharing its core briefly");
    assert_eq!(steady_load(&cluster, 2000).await, 0, "it is busy but keeps up");
    let refused = burst(&cluster, 300).await;
    assert!((190..=210).contains(&refused.len()), "{} of 300, after 100 in 100 ms", refused.len());
    for (failure, after) in refused {
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::Overloaded, WriteEffect::NotApplied)
        );
        assert!(failure.retry_after_ms > 0);
        assert!(after < Duration::from_millis(5), "rejected after {after:?}");
    }

    cluster.clock(NODE).set_always_busy(false);
    assert_eq!(steady_load(&cluster, 300).await, 0);
    assert_ne!(burst(&cluster, 300).await.len(), 0, "the limit rises gradually");
    assert_eq!(steady_load(&cluster, 2000).await, 0);
    assert_eq!(burst(&cluster, 300).await.len(), 0, "it keeps up again");
}

/// Regression test: at four times its capacity, a node was briefly idle whenever it had rejected
/// most requests. It then admitted everything until it had been busy long enough again, and missed
/// all those deadlines. It now starts shedding sooner for a few seconds after an overload.
#[tokio::test(start_paused = true)]
async fn load_shedding_begins_sooner_after_an_overload() {
    let cluster = TestCluster::start(3).await;
    let refused_after_busy_ms = async |ms| {
        cluster.clock(NODE).set_always_busy(true);
        assert_eq!(steady_load(&cluster, ms).await, 0);
        let refused = burst(&cluster, 300).await.len();
        cluster.clock(NODE).set_always_busy(false);
        refused
    };
    assert_eq!(steady_load(&cluster, 300).await, 0);
    assert_eq!(refused_after_busy_ms(90).await, 0, "not yet");
    assert_ne!(refused_after_busy_ms(2000).await, 0, "too busy for too long");
    assert_eq!(steady_load(&cluster, 1500).await, 0);
    assert_ne!(refused_after_busy_ms(90).await, 0, "sooner than the first time");
    assert_eq!(steady_load(&cluster, 8000).await, 0);
    assert_eq!(refused_after_busy_ms(90).await, 0, "the overload is forgotten");
}

/// A few dozen concurrent requests are admitted however busy the node is. Requests from other nodes
/// are always served, because they belong to client requests that were already admitted.
#[tokio::test(start_paused = true)]
async fn load_shedding_always_admits_a_few_requests() {
    let cluster = TestCluster::start(3).await;
    cluster.clock(NODE).set_always_busy(true);
    cluster.settle().await;
    let (no_context, all_owners) = (blind(), w(3));
    let remote_put = cluster.put(NodeId(2), "beside", "v", &no_context, &all_owners);
    let (refused, remote_result) =
        tokio::join!(burst(&cluster, IN_FLIGHT_LIMIT_MIN + 8), remote_put);
    assert_eq!(refused.len(), 8);
    remote_result.expect("the busy node is an owner, too");
}
