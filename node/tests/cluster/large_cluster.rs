//! Background traffic and failure detection in clusters that are too large for all-to-all pings.

use std::time::Duration;

use atoll_ring::NodeId;
use tokio::time::sleep;

use crate::cluster::TestCluster;

/// Returns the messages that each running node sends per second, on average.
async fn message_rate(cluster: &TestCluster) -> f64 {
    let before = cluster.network.traffic().sent;
    sleep(Duration::from_secs(5)).await;
    (cluster.network.traffic().sent - before) as f64 / 5.0 / cluster.up().len() as f64
}

/// Returns the running nodes that consider `peer` to be up.
async fn nodes_reaching(cluster: &TestCluster, peer: NodeId) -> Vec<NodeId> {
    let mut nodes = Vec::new();
    for node in cluster.up() {
        let peers = cluster.status(node).await.peers;
        nodes.extend(peers.iter().any(|other| other.node == peer.0 && other.up).then_some(node));
    }
    nodes
}

/// Failed nodes must not increase the traffic either.
#[tokio::test(start_paused = true)]
async fn idle_messages_per_node_do_not_grow_with_the_cluster() {
    let mut small = TestCluster::start(10).await;
    small.enable_anti_entropy();
    let at_10 = message_rate(&small).await;
    let mut large = TestCluster::start(30).await;
    large.enable_anti_entropy();
    let at_30 = message_rate(&large).await;
    assert!(at_30 <= 1.2 * at_10, "{at_30} messages per second at 30 nodes, {at_10} at 10");

    large.split(&(1..=15).map(NodeId).collect::<Vec<_>>());
    sleep(Duration::from_secs(8)).await;
    let while_split = message_rate(&large).await;
    assert!(while_split <= at_30, "{while_split} messages per second while split, {at_30} before");
}

/// With 48 nodes, regular pings to a peer are 4 s apart, so these times require the piggybacked
/// observations. A ping times out after 2 s.
#[tokio::test(start_paused = true)]
async fn all_nodes_soon_notice_a_failed_or_returned_node() {
    let mut cluster = TestCluster::start(48).await;
    let peer = NodeId(17);
    assert_eq!(nodes_reaching(&cluster, peer).await.len(), 47);

    cluster.isolate(peer);
    sleep(Duration::from_millis(3500)).await;
    assert_eq!(nodes_reaching(&cluster, peer).await, [], "after its links were cut");
    sleep(Duration::from_secs(3)).await;
    cluster.rejoin(peer);
    sleep(Duration::from_millis(2500)).await;
    assert_eq!(nodes_reaching(&cluster, peer).await.len(), 47, "after its links were restored");

    cluster.crash(peer);
    sleep(Duration::from_millis(1500)).await;
    assert_eq!(nodes_reaching(&cluster, peer).await, [], "after it crashed");
    cluster.boot(peer).await;
    sleep(Duration::from_millis(500)).await;
    assert_eq!(nodes_reaching(&cluster, peer).await.len(), 47, "after it restarted");
}

/// Other nodes hear of the failure, but rely on their own pings.
#[tokio::test(start_paused = true)]
async fn cut_link_is_reported_only_by_its_two_ends() {
    let cluster = TestCluster::start(12).await;
    let (a, b) = (NodeId(3), NodeId(8));
    cluster.network.cut(a, b);
    sleep(Duration::from_secs(3)).await;
    for _ in 0..5 {
        let mut expected = cluster.up();
        expected.retain(|node| ![a, b].contains(node));
        assert_eq!(nodes_reaching(&cluster, a).await, expected);
        assert_eq!(nodes_reaching(&cluster, b).await, expected);
        sleep(Duration::from_millis(400)).await;
    }
}
