//! Admission control on a node whose thread is never idle, and the rate limits of users.

use std::{cell::Cell, num::NonZeroU64, sync::Arc, time::Duration};

use atoll_node::WINDOW_MIN;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_transport::CertificateHolder;
use atoll_wire::{
    AccessChange, ErrorCode, Failure, Quota, RegistryChange, Request, Role, Roles, Tenant,
    WriteEffect, WriteRequest,
};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{
    bucket::put,
    cluster::TestCluster,
    permissions::{ann, change_request, operator, send_as},
};

const NODE: NodeId = NodeId(1);

/// The duration of a put, apart from its wait.
const SYNC: Duration = Duration::from_millis(10);

fn eve() -> Arc<CertificateHolder> {
    CertificateHolder::named("eve", Roles::new(&[Role::Client]))
}

/// Starts one node with a slow disk.
async fn start() -> TestCluster {
    let mut cluster = TestCluster::start_with_replicas(1, 1, Default::default()).await;
    cluster.crash(NODE);
    cluster.boot_slow(NODE, SYNC).await;
    cluster.settle().await;
    cluster
}

/// Returns the duration of a put.
async fn timed_put(
    cluster: &TestCluster,
    user: &Arc<CertificateHolder>,
    value: &str,
) -> Result<Duration, Failure> {
    thread_local!(static PUTS: Cell<u32> = const { Cell::new(0) });
    let key = format!("k{}", PUTS.replace(PUTS.get() + 1));
    let write = WriteRequest::new(key.into(), QuorumRequest::default(), &put(value));
    let started = Instant::now();
    send_as(cluster, NODE, user, Request::Write(write)).await.map(|_| started.elapsed())
}

/// The outcomes of a user's puts.
#[derive(Debug, Default)]
struct Outcomes {
    durations: Vec<Duration>,
    failures: Vec<Failure>,
}

/// Sends puts from `callers` concurrent callers, each of which waits for its replies.
async fn load(
    cluster: &TestCluster,
    user: &Arc<CertificateHolder>,
    callers: usize,
    value: &str,
    time: Duration,
) -> Outcomes {
    let end = Instant::now() + time;
    let caller = async |_| {
        let mut results = Vec::new();
        while Instant::now() < end {
            let result = timed_put(cluster, user, value).await;
            match &result {
                Ok(duration) => assert!(!duration.is_zero(), "a put waits for the disk"),
                Err(failure) => {
                    assert!(failure.retry_after_ms > 0, "{failure:?}");
                    sleep(Duration::from_millis(failure.retry_after_ms.into())).await;
                }
            }
            results.push(result);
        }
        results
    };
    let mut outcomes = Outcomes::default();
    for result in join_all((0..callers).map(caller)).await.into_iter().flatten() {
        match result {
            Ok(duration) => outcomes.durations.push(duration),
            Err(failure) => outcomes.failures.push(failure),
        }
    }
    outcomes
}

/// Lets the node find that it is overloaded by these two users.
async fn overload(cluster: &TestCluster) {
    cluster.clock(NODE).set_always_busy(true);
    let (ann, eve, time) = (ann(), eve(), Duration::from_millis(400));
    tokio::join!(load(cluster, &ann, 1, "v", time), load(cluster, &eve, 1, "v", time));
}

async fn set_quota(cluster: &TestCluster, quota: fn(Tenant) -> Quota, user: &str, value: u64) {
    let change = AccessChange::Quota(quota(Tenant::User(user.into())), NonZeroU64::new(value));
    let request = change_request(RegistryChange::Access(change));
    send_as(cluster, NODE, &operator(), request).await.expect("an operator may set quotas");
    sleep(Duration::from_millis(100)).await;
}

#[tokio::test(start_paused = true)]
async fn idle_node_starts_a_burst_at_once() {
    let cluster = start().await;
    let outcomes = load(&cluster, &eve(), 1000, "v", Duration::from_millis(1)).await;
    assert_eq!(outcomes.durations.len(), 1000);
    assert!(outcomes.durations.iter().all(|duration| *duration <= 4 * SYNC), "{outcomes:?}");
}

#[tokio::test(start_paused = true)]
async fn excess_is_refused_as_not_applied_and_another_user_is_unaffected() {
    let cluster = start().await;
    overload(&cluster).await;
    let (ann, eve, time) = (ann(), eve(), Duration::from_millis(600));
    let (heavy, light) = tokio::join!(
        load(&cluster, &eve, 40 * WINDOW_MIN, "v", time),
        load(&cluster, &ann, 4, "v", time)
    );
    assert!(light.failures.is_empty(), "{light:?}");
    assert!(light.durations.iter().all(|duration| *duration <= 4 * SYNC), "{light:?}");

    assert!(heavy.failures.len() > 100, "{} were refused", heavy.failures.len());
    for failure in heavy.failures {
        assert_eq!(
            (failure.code, failure.effect),
            (ErrorCode::Overloaded, WriteEffect::NotApplied)
        );
    }
    let slowest = heavy.durations.into_iter().max().expect("some were served");
    assert!(slowest < Duration::from_millis(300), "no request starts late: {slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn busy_node_is_shared_by_weight_and_by_cost() {
    let cluster = start().await;
    let (ann, eve, time) = (ann(), eve(), Duration::from_millis(400));
    let ratio = async |value_of_eve: &str| {
        overload(&cluster).await;
        let (of_ann, of_eve) = tokio::join!(
            load(&cluster, &ann, 4 * WINDOW_MIN, "v", time),
            load(&cluster, &eve, 4 * WINDOW_MIN, value_of_eve, time)
        );
        of_ann.durations.len() as f64 / of_eve.durations.len() as f64
    };
    let equal = ratio("v").await;
    assert!((0.9..1.1).contains(&equal), "{equal}");
    let by_cost = ratio(&"v".repeat(24 << 10)).await;
    assert!((2.5..4.5).contains(&by_cost), "a put of 24 KiB costs four units: {by_cost}");
    set_quota(&cluster, Quota::Weight, "ann", 3).await;
    let by_weight = ratio("v").await;
    assert!((2.2..3.3).contains(&by_weight), "{by_weight}");
}

#[tokio::test(start_paused = true)]
async fn window_opens_again_after_an_overload() {
    let cluster = start().await;
    let burst =
        async || load(&cluster, &eve(), 8 * WINDOW_MIN, "v", Duration::from_millis(1)).await;
    overload(&cluster).await;
    assert_eq!(burst().await.durations.len(), 2 * WINDOW_MIN, "one window starts, and one waits");
    cluster.clock(NODE).set_always_busy(false);
    sleep(Duration::from_secs(3)).await;
    let durations = burst().await.durations;
    assert_eq!(durations.len(), 8 * WINDOW_MIN);
    assert!(durations.iter().all(|duration| *duration <= 4 * SYNC), "{durations:?}");
}

#[tokio::test(start_paused = true)]
async fn rate_limit_counts_cost_survives_a_restart_and_can_be_removed() {
    let mut cluster = start().await;
    set_quota(&cluster, Quota::Rate, "eve", 20).await;
    cluster.crash(NODE);
    cluster.boot_slow(NODE, SYNC).await;
    cluster.settle().await;
    let (ann, eve, time) = (ann(), eve(), Duration::from_secs(4));
    let (limited, other) =
        tokio::join!(load(&cluster, &eve, 4, "v", time), load(&cluster, &ann, 1, "v", time));
    let served = limited.durations.len();
    assert!((95..=105).contains(&served), "{served} in four seconds, with a burst of one");
    assert!(other.failures.is_empty() && !limited.failures.is_empty());
    for failure in limited.failures {
        assert_eq!(failure.code, ErrorCode::RateLimited);
        assert_eq!(failure.effect, WriteEffect::NotApplied);
        assert!((1..=51).contains(&failure.retry_after_ms), "{failure:?}");
    }
    let large = load(&cluster, &eve, 4, &"v".repeat(24 << 10), time).await.durations.len();
    assert!((18..=22).contains(&large), "{large} puts of four units each");

    set_quota(&cluster, Quota::Rate, "eve", 0).await;
    assert!(load(&cluster, &eve, 4, "v", Duration::from_secs(1)).await.failures.is_empty());
}
