//! Clusters with nodes of adjacent versions, during an upgrade and a rollback.

use std::time::Duration;

use atoll_antientropy::Kind;
use atoll_transport::memory::WireVersion;

use crate::{
    bucket::{TestBucket, VisibleValue, add, once, put, update},
    cluster::TestCluster,
    exchange::assert_trees,
};

/// Each node changes version three times, so that the cluster always has a mix. Every node
/// coordinates writes, one owner is down and receives hints, and all nodes return the same value.
#[tokio::test(start_paused = true)]
async fn nodes_with_different_versions_converge() {
    let mut cluster = TestCluster::start(6).await;
    let bucket = TestBucket::create(&cluster, Kind::Map).await;
    let (key, nodes) = ("k", cluster.up());
    let mut labels: Vec<String> = Vec::new();
    for round in 0..3 {
        for (index, node) in nodes.iter().enumerate() {
            cluster.network.set_wire_version(*node, WireVersion::ALL[(index + round) % 3]);
        }
        let down_owner = bucket.owners(key)[round];
        cluster.crash(down_owner);
        cluster.settle().await;
        for via in cluster.up() {
            labels.push(format!("{round} {via}"));
            let label = labels.last().expect("just added");
            let fields = [
                ("words", Kind::Set, add(&[label])),
                ("count", Kind::Counter, once(1)),
                ("last", Kind::Lww, put(label)),
            ];
            bucket.apply(via, key, &update(&fields)).await;
        }
        cluster.boot(down_owner).await;
        cluster.settle().await;
        let count = i128::try_from(labels.len()).expect("the number is small");
        let mut sorted: Vec<&str> = labels.iter().map(String::as_str).collect();
        sorted.sort_unstable();
        let last = labels.last().expect("not empty");
        let expected = VisibleValue::Fields(vec![
            ("count".into(), VisibleValue::Number(count)),
            ("last".into(), VisibleValue::values(&[last])),
            ("words".into(), VisibleValue::elements(&sorted)),
        ]);
        for via in cluster.up() {
            assert_eq!(bucket.read_value(via, key).await, expected, "round {round}, through {via}");
        }
        bucket.assert_converged(&cluster, key, &expected).await;
    }
    cluster.enable_anti_entropy();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_trees(&cluster);
}
