//! Tests of the connections in a large cluster, which are dialed on demand.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use atoll_ring::{Address, NodeId};
use atoll_transport::{CloseReason, Peers, Quic, Transport as _};
use atoll_wire::{Channel, Reply, Role};

use crate::{
    restart::{KillableNode, own_address},
    support::{
        BLOCKING_KEY, TestPki, envelope, fetch, loopback, ping, serve, wait_until, with_timeout,
    },
};

const ME: NodeId = NodeId(99);

/// Returns twelve members. Those beyond `addresses` have the last address.
fn members(addresses: &[SocketAddr]) -> Vec<(NodeId, Address)> {
    let padded = addresses.iter().chain(addresses.last().into_iter().cycle());
    (1..=12).map(NodeId).zip(padded.map(|address| Address::from(*address))).collect()
}

fn node_peers(pki: &TestPki, addresses: &[SocketAddr]) -> (Quic, Arc<Peers>) {
    let quic = Quic::bind(loopback(), &pki.node(ME.0)).unwrap();
    let peers = Peers::new(quic.clone(), Role::Node, Some(ME));
    peers.set(&members(addresses));
    (quic, peers)
}

async fn responds(peers: &Peers, node: NodeId) -> bool {
    let call = peers.call(node, Channel::Control, envelope(Role::Node), ping());
    matches!(with_timeout(call).await, Ok((_, Reply::Pong(_))))
}

#[tokio::test]
async fn call_dials_only_its_peer_and_waits_for_the_link() {
    let pki = TestPki::new();
    let one = serve(&pki, 1);
    let (quic, peers) = node_peers(&pki, &[one.address]);
    let established = peers.link_changed(NodeId(1));
    assert!(responds(&peers, NodeId(1)).await);
    assert_eq!(quic.open_connections(), 1);
    with_timeout(established).await;

    let lost = peers.link_changed(NodeId(1));
    one.quic.close(Duration::ZERO).await;
    with_timeout(lost).await;
    assert!(!responds(&peers, NodeId(1)).await);
}

#[tokio::test]
async fn first_up_dials_further_nodes_while_none_responds() {
    let pki = TestPki::new();
    let (silent, five) = (std::net::UdpSocket::bind(loopback()).unwrap(), serve(&pki, 5));
    let mut addresses = [silent.local_addr().unwrap(); 6];
    addresses[4] = five.address;
    let (_, peers) = node_peers(&pki, &addresses);
    let all: Vec<NodeId> = (1..=12).map(NodeId).collect();
    assert_eq!(with_timeout(peers.first_up(&all)).await, [NodeId(5)]);
}

/// A link without keep-alives survives idleness and a slow request, but not a dead peer. This takes
/// two idle timeouts.
#[tokio::test]
async fn slow_quiet_link_closes_only_if_a_request_meets_silence() {
    let pki = TestPki::new();
    let process = KillableNode::start(pki.node(1), own_address(14));
    let (idle, busy) = (serve(&pki, 2), serve(&pki, 3));
    let (_, peers) = node_peers(&pki, &[process.address, idle.address, busy.address]);
    let nodes = [NodeId(1), NodeId(2), NodeId(3)];
    peers.connect(&nodes);
    wait_until("all are up", || peers.up(&nodes) == nodes).await;
    let [dead, idle, busy] = nodes.map(|node| peers.link(node).unwrap());
    let blocked = peers.call(nodes[2], Channel::Request, envelope(Role::Node), fetch(BLOCKING_KEY));
    let blocked = tokio::spawn(blocked);
    tokio::time::sleep(Duration::from_secs(3)).await;

    process.kill();
    let abandoned = peers.call(nodes[0], Channel::Control, envelope(Role::Node), ping());
    assert!(tokio::time::timeout(Duration::from_millis(10), abandoned).await.is_err());
    assert_eq!(with_timeout(dead.closed()).await, CloseReason::IdleTimeout);
    assert!(idle.is_open() && busy.is_open() && !blocked.is_finished());
}

/// This takes up to two checks for unused links.
#[tokio::test]
async fn slow_client_closes_an_unused_link_and_redials_on_demand() {
    let pki = TestPki::new();
    let one = serve(&pki, 1);
    let quic = Quic::bind_outbound(&pki.user(&[Role::Client])).unwrap();
    let peers = Peers::new(quic, Role::Client, None);
    peers.set(&members(&[one.address]));
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
    wait_until("the link is closed", || one.quic.open_connections() == 0).await;
    assert_eq!(peers.up(&[NodeId(1)]), []);
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
}
