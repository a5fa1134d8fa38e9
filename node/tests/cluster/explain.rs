//! Explain requests, and whether their predictions match actual behavior.

use std::time::Duration;

use atoll_antientropy::Operation;
use atoll_ring::{Consistency, ConsistencyLevel, NodeId, Token};
use atoll_wire::{ErrorCode, ExplainReply, LatencyEstimate, ReplicaHealth};

use crate::{
    cluster::{DEFAULT, RequestOptions, SLOPPY, SYNC_TIME, TestCluster, blind, r, w},
    fencing::FencingFixture,
};

fn ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

fn health(explained: &ExplainReply, node: NodeId) -> ReplicaHealth {
    explained.replica(node.0).expect("the node is an owner or a fallback").health.clone()
}

/// Every node reports the key's partition, its owners and fallbacks in order, and the effective
/// quorum, without reading or writing data.
#[tokio::test(start_paused = true)]
async fn every_node_explains_the_same_route() {
    let cluster = TestCluster::start(6).await;
    cluster.put(NodeId(1), "k", "v", &blind(), &DEFAULT).await.expect("all are up");
    cluster.settle().await;
    let sent = || cluster.network.traffic().sent;
    let before = sent();
    for via in 1..=6 {
        cluster.status(NodeId(via)).await;
    }
    let client_messages = sent() - before;
    let before = sent();
    let token = Token::for_key(&cluster.bucket().0, b"k");
    for via in 1..=6 {
        let via = NodeId(via);
        let explanation =
            cluster.client().explain(via, "k", &SLOPPY).await.expect("the owners are up");
        assert_eq!(explanation.node, via.0);
        assert_eq!(
            (explanation.token, explanation.partition),
            (token.0, cluster.view.partition(token).0)
        );
        assert_eq!(
            (explanation.owners.clone(), explanation.joining.clone()),
            (ids(&cluster.owners("k")), None)
        );
        assert_eq!(explanation.fallbacks, ids(&cluster.fallbacks("k")));
        assert_eq!(
            (explanation.quorum.n(), explanation.quorum.r(), explanation.quorum.w()),
            (3, 2, 2)
        );
        assert!(
            explanation.replicas.iter().all(|replica| replica.health == ReplicaHealth::Up),
            "{explanation:?}"
        );
        assert!(explanation.replicas.iter().all(|replica| replica.zone == "z1"), "{explanation:?}");
        assert_eq!(explanation.consistency().as_str(), "eventual");
    }
    assert_eq!(sent() - before, client_messages, "no messages are sent between nodes");
}

/// `atoll explain` reports the correct failure tolerance.
#[tokio::test(start_paused = true)]
async fn reported_tolerances_match_behavior_as_owners_fail() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let via = owners[0];
    let check = async |cluster: &TestCluster,
                       options: RequestOptions,
                       read: Option<u8>,
                       write: Option<u8>| {
        let explanation =
            cluster.client().explain(via, "k", &options).await.expect("the owners are up");
        let tolerance = explanation.tolerance();
        assert_eq!((tolerance.read, tolerance.write), (read, write), "{options:?} {explanation:?}");
        let written = cluster.put(via, "k", "v", &blind(), &options).await;
        assert_eq!(written.is_ok(), write.is_some(), "{options:?} {written:?}");
        let found = cluster.get(via, "k", &options).await;
        assert!(found.is_ok() || read.is_none(), "{options:?} {found:?}");
    };
    check(&cluster, DEFAULT, Some(1), Some(1)).await;
    check(&cluster, SLOPPY, Some(1), Some(3)).await;
    cluster.crash(owners[1]);
    cluster.settle().await;
    let explanation =
        cluster.client().explain(via, "k", &DEFAULT).await.expect("the owners are up");
    assert!(matches!(health(&explanation, owners[1]), ReplicaHealth::Down(_)), "{explanation:?}");
    check(&cluster, DEFAULT, Some(0), Some(0)).await;
    check(&cluster, SLOPPY, Some(0), Some(2)).await;
    cluster.crash(owners[2]);
    cluster.settle().await;
    check(&cluster, DEFAULT, None, None).await;
    check(&cluster, SLOPPY, None, Some(1)).await;
}

/// A wiped node accepts writes but does not count for reads. Both it and the other nodes report
/// this.
#[tokio::test(start_paused = true)]
async fn explain_reports_a_recovering_owner() {
    let mut cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
    cluster.crash(owners[2]);
    cluster.wipe(owners[2]);
    cluster.boot(owners[2]).await;
    cluster.settle().await;
    for via in [owners[0], owners[2]] {
        let explanation =
            cluster.client().explain(via, "k", &DEFAULT).await.expect("the owners are up");
        assert_eq!(health(&explanation, owners[2]), ReplicaHealth::Recovering, "through {via}");
        let tolerance = explanation.tolerance();
        assert_eq!((tolerance.read, tolerance.write), (Some(0), Some(1)), "through {via}");
    }
}

/// The tolerances hold for both owner sets.
#[tokio::test(start_paused = true)]
async fn explain_reports_both_owner_sets_during_a_move() {
    let moving = FencingFixture::start().await;
    moving.install_view(&moving.all_nodes(), &moving.joint).await;
    let explanation = moving
        .cluster
        .client()
        .explain(moving.first, "k", &DEFAULT)
        .await
        .expect("the owners are up");
    assert!(
        explanation.owners.contains(&moving.leaving.0)
            && !explanation.owners.contains(&moving.joining.0)
    );
    let joining = explanation.joining.clone().expect("it moves");
    assert!(joining.contains(&moving.joining.0) && !joining.contains(&moving.leaving.0));
    assert_eq!(explanation.changed_in, moving.joint.epoch().0);
    assert_eq!(explanation.replicas.len(), 4);
    let tolerance = explanation.tolerance();
    assert_eq!((tolerance.read, tolerance.write, tolerance.loss.running), (Some(1), Some(1), 1));
}

/// `atoll explain` reports the measured latencies.
///
/// The expected latency is that of the second fastest of three owners, with links of 4 ms and 30
/// ms.
#[tokio::test(start_paused = true)]
async fn expected_latencies_match_the_measured_ones() {
    let cluster = TestCluster::start(5).await;
    let owners = cluster.owners("k");
    let fresh =
        cluster.client().explain(owners[0], "k", &DEFAULT).await.expect("the owners are up");
    assert_eq!(
        (fresh.expected_read(), fresh.expected_write()),
        (None, None),
        "nothing was measured"
    );
    let ms = Duration::from_millis;
    for (owner, round_trip) in [(owners[1], ms(4)), (owners[2], ms(30))] {
        cluster.network.set_delay(owners[0], owner, round_trip / 2);
        cluster.network.set_delay(owner, owners[0], round_trip / 2);
    }
    for _ in 0..20 {
        cluster.put(owners[0], "k", "v", &blind(), &w(3)).await.expect("all are up");
        cluster.get(owners[0], "k", &r(3)).await.expect("all are up");
    }
    let explanation =
        cluster.client().explain(owners[0], "k", &DEFAULT).await.expect("the owners are up");
    let assert_close = |expected: Option<LatencyEstimate>, exact: Duration| {
        let expected = expected.expect("measured");
        let estimate = Duration::from_micros(expected.p50_micros.into());
        assert!(exact <= estimate && estimate <= exact * 5 / 4 + ms(1), "{exact:?} {estimate:?}");
        assert!(expected.samples >= 20, "{expected:?}");
    };
    assert_close(explanation.expected_read(), ms(4));
    assert_close(explanation.expected_write(), ms(4) + SYNC_TIME);
    let all = RequestOptions { r: Some(3), w: Some(3), ..DEFAULT };
    let explanation =
        cluster.client().explain(owners[0], "k", &all).await.expect("the owners are up");
    assert_close(explanation.expected_read(), ms(30));
    assert_close(explanation.expected_write(), ms(30) + SYNC_TIME);
}

/// The errors are the same as for a real request.
#[tokio::test(start_paused = true)]
async fn explain_rejects_invalid_quorums_and_keys() {
    let cluster = TestCluster::start(3).await;
    let client = cluster.client();
    let options = RequestOptions { r: Some(4), ..DEFAULT };
    let refused = client.explain(NodeId(1), "k", &options).await.expect_err("r is above n");
    assert_eq!(refused.code, ErrorCode::BadQuorum);
    let refused = client.explain(NodeId(1), "", &DEFAULT).await.expect_err("no key");
    assert_eq!(refused.code, ErrorCode::KeyLength);
    let explanation = client.explain(NodeId(1), "k", &DEFAULT).await.expect("the owners are up");
    let strict = Consistency::Strict { r: 2, w: 2, n: 3, after_power_loss: true };
    assert_eq!(explanation.consistency(), strict);
}

#[tokio::test(start_paused = true)]
async fn explain_applies_the_bucket_defaults() {
    use atoll_wire::{
        BucketChange, RegistryChange, Reply, Request,
        bucket::{BucketSpec, Properties},
    };
    let cluster = TestCluster::start(5).await;
    let properties = Properties {
        r: Some(ConsistencyLevel::Count(1)),
        sloppy: Some(false),
        ..Properties::default()
    };
    let creation = BucketSpec {
        name: "two".into(),
        kind: atoll_antientropy::Kind::Register,
        n: Some(2),
        datacenters: Vec::new(),
        layout: Default::default(),
        properties,
    };
    let change = RegistryChange::Create(creation);
    let request = Request::BucketChange(BucketChange {
        change,
        requested_ms: 0,
        registry: bytes::Bytes::new(),
    });
    let created = cluster.client().call(NodeId(1), request, 1000).await.expect("the owners are up");
    let Reply::BucketChanged(created) = created else { panic!("{created:?}") };
    let client = cluster.client().in_bucket(created.bucket);
    let quorum = atoll_ring::QuorumRequest::default();
    let put = Operation::Put { value: "v".into(), expires_ms: None };
    let write = atoll_wire::WriteRequest::new("k".into(), quorum, &put);
    client.call(NodeId(2), Request::Write(write), 1000).await.expect("the owners are up");
    let request = Request::Explain(atoll_wire::ExplainRequest {
        key: "k".into(),
        quorum,
        max_staleness_ms: None,
    });
    let explanation = client.call(NodeId(3), request, 1000).await.expect("the owners are up");
    let Reply::Explained(explanation) = explanation else { panic!("{explanation:?}") };
    assert_eq!(
        (
            explanation.bucket_n,
            explanation.owners.len(),
            explanation.quorum.r(),
            explanation.quorum.w()
        ),
        (2, 2, 1, 2)
    );
    assert!(!explanation.quorum.sloppy());
}

/// `atoll explain` reports the measured latencies.
///
/// Regression test: samples never aged, so a prediction described links that no longer existed.
#[tokio::test(start_paused = true)]
async fn old_samples_expire_and_probes_replace_them() {
    let cluster = TestCluster::start(3).await;
    let (via, client) = (NodeId(1), cluster.client());
    for _ in 0..50 {
        cluster.put(via, "k", "v", &blind(), &w(3)).await.expect("all are up");
        cluster.get(via, "k", &r(3)).await.expect("all are up");
    }
    let explain = async || client.explain(via, "k", &DEFAULT).await.expect("the node is up");
    assert!(explain().await.expected_read().is_some_and(|it| it.p50_micros < 10_000));
    for peer in [2, 3] {
        cluster.network.set_delay(via, NodeId(peer), Duration::from_millis(100));
    }
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(!explain().await.has_samples(), "the client must ask for probes");

    let query = atoll_wire::HopLatencyQuery { measure: vec![1, 2, 3], measure_written: false };
    client.call(via, atoll_wire::Request::HopLatencies(query), 5000).await.expect("the node is up");
    let measured = explain().await;
    for estimate in [measured.expected_read(), measured.expected_write()] {
        let estimate = estimate.expect("the probes have succeeded");
        assert!((100_000..110_000).contains(&estimate.p50_micros), "{estimate:?}");
        assert!(estimate.samples == 40 && estimate.age_ms <= 1200, "{estimate:?}");
    }
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_eq!(explain().await.expected_read(), None);
}

/// Regression test: with w = 1, `explain` promised that two nodes may fail, although a delete
/// without a context needs all three.
#[tokio::test(start_paused = true)]
async fn reported_tolerance_of_removals_matches_their_behavior() {
    let mut cluster = TestCluster::start(3).await;
    cluster.put(NodeId(1), "k", "v", &blind(), &w(3)).await.expect("all are up");
    let [one, two] = [1, 2].map(|acks| RequestOptions { r: Some(1), w: Some(acks), ..SLOPPY });
    for (options, expected) in [(&one, Some(0)), (&two, Some(1))] {
        let explanation = cluster.client().explain(NodeId(1), "k", options).await;
        assert_eq!(explanation.expect("the node is up").tolerance().removal, expected);
    }
    cluster.crash(NodeId(3));
    cluster.settle().await;
    cluster.delete(NodeId(1), "k", &blind(), &one).await.expect_err("its read needs every owner");
    cluster.delete(NodeId(1), "k", &blind(), &two).await.expect("two owners suffice");
}
