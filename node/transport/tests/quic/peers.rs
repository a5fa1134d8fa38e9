//! Tests of persistent connections.

use std::{
    net::{SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_transport::{CallError, CloseReason, Peers, Quic, Transport as _};
use atoll_wire::{Channel, Reply, Role};

use crate::{
    restart::{KillableNode, own_address},
    support::{TestPki, envelope, loopback, ping, serve, serve_as, wait_until, with_timeout},
};

const ME: NodeId = NodeId(9);

#[tokio::test]
async fn peers_are_connected_or_report_a_reason() {
    let pki = TestPki::new();
    let (one, two) = (serve(&pki, 1), serve(&pki, 2));
    let foreign = serve_as(&TestPki::new().node(3), 3);
    let peers = peers(&pki);
    let all = [
        (NodeId(1), one.address.into()),
        (NodeId(2), two.address.into()),
        (NodeId(3), foreign.address.into()), // Right name, wrong authority.
        (NodeId(4), two.address.into()),     // Right authority, wrong name.
        (ME, one.address.into()),
    ];
    peers.set(&all);
    let nodes = all.map(|(node, _)| node);
    wait_until("both are up", || peers.up(&nodes) == [NodeId(1), NodeId(2)]).await;
    for node in [NodeId(3), NodeId(4)] {
        assert!(with_timeout(peers.first_up(&[node])).await.is_empty());
        let reason = down_reason(&peers, node).await;
        assert!(reason.contains("certificate"), "{node}: {reason}");
    }
    assert_eq!(down_reason(&peers, ME).await, "not a member", "a node does not dial itself");
    assert_eq!(down_reason(&peers, NodeId(77)).await, "not a member");
    for node in [1, 2] {
        assert!(responds(&peers, NodeId(node)).await);
    }
}

#[tokio::test]
async fn first_up_returns_as_soon_as_one_peer_is_up() {
    let pki = TestPki::new();
    let one = serve(&pki, 1);
    let (_socket, silent) = unresponsive_socket();
    let peers = peers(&pki);
    peers.set(&[(NodeId(1), one.address.into()), (NodeId(2), silent.into())]);
    assert_eq!(down_reason(&peers, NodeId(2)).await, "not connected yet");
    assert_eq!(with_timeout(peers.first_up(&[NodeId(2), NodeId(1)])).await, [NodeId(1)]);
    assert_eq!(with_timeout(peers.first_up(&[])).await, []);
}

#[tokio::test]
async fn first_up_gives_up_when_each_has_failed() {
    let pki = TestPki::new();
    let other = serve(&pki, 7);
    let peers = peers(&pki);
    let nodes = [NodeId(1), NodeId(2), NodeId(3)];
    peers.set(&nodes.map(|node| (node, other.address.into())));
    assert_eq!(with_timeout(peers.first_up(&nodes)).await, []);
    for node in nodes {
        assert_ne!(down_reason(&peers, node).await, "not connected yet");
    }
}

/// This takes one dial timeout.
#[tokio::test]
async fn slow_first_up_gives_up_on_a_silent_port() {
    let pki = TestPki::new();
    let (_socket, silent) = unresponsive_socket();
    let peers = peers(&pki);
    peers.set(&[(NodeId(1), silent.into())]);
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, []);
    assert_eq!(down_reason(&peers, NodeId(1)).await, "no response");
}

#[tokio::test]
async fn restarted_peer_is_reconnected_automatically() {
    let pki = TestPki::new();
    let mut process = KillableNode::start(pki.node(1), own_address(4));
    let address = process.address;
    let peers = peers(&pki);
    peers.set(&[(NodeId(1), address.into())]);
    for _ in 0..3 {
        wait_until("it is connected", || peers.up(&[NodeId(1)]) == [NodeId(1)]).await;
        assert!(responds(&peers, NodeId(1)).await);
        let link = peers.link(NodeId(1)).unwrap();
        process.kill();
        process = KillableNode::start(pki.node(1), address);
        assert_eq!(with_timeout(link.closed()).await, CloseReason::Reset);
        wait_until("the dead link is gone", || match peers.link(NodeId(1)) {
            Ok(current) => !Arc::ptr_eq(&current, &link),
            Err(_) => true,
        })
        .await;
    }
    wait_until("it is connected", || peers.up(&[NodeId(1)]) == [NodeId(1)]).await;
    assert!(responds(&peers, NodeId(1)).await);
    process.kill();
}

#[tokio::test]
async fn a_peer_that_stops_is_down() {
    let pki = TestPki::new();
    let one = serve(&pki, 1);
    let peers = peers(&pki);
    peers.set(&[(NodeId(1), one.address.into())]);
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
    let link = peers.link(NodeId(1)).unwrap();
    one.quic.close(Duration::from_secs(1)).await;
    assert_eq!(with_timeout(link.closed()).await, CloseReason::ByPeer);
    wait_until("it is down", || peers.up(&[NodeId(1)]).is_empty()).await;
}

/// Removed peers are disconnected, moved peers are redialed, and unchanged peers keep their link.
#[tokio::test]
async fn changing_peer_set_affects_only_changed_peers() {
    let pki = TestPki::new();
    let (one, two, moved) = (serve(&pki, 1), serve(&pki, 2), serve(&pki, 2));
    let peers = peers(&pki);
    let nodes = [NodeId(1), NodeId(2)];
    peers.set(&[(NodeId(1), one.address.into()), (NodeId(2), two.address.into())]);
    wait_until("both are up", || peers.up(&nodes) == nodes).await;
    let links = nodes.map(|node| peers.link(node).unwrap());

    peers.set(&[(NodeId(1), one.address.into()), (NodeId(2), moved.address.into())]);
    wait_until("both are up", || peers.up(&nodes) == nodes).await;
    assert!(Arc::ptr_eq(&links[0], &peers.link(NodeId(1)).unwrap()));
    assert!(responds(&peers, NodeId(2)).await);
    assert_eq!((two.stub.requests().len(), moved.stub.requests().len()), (0, 1));

    peers.set(&[(NodeId(2), moved.address.into())]);
    assert_eq!(down_reason(&peers, NodeId(1)).await, "not a member");
    assert!(responds(&peers, NodeId(2)).await);
}

/// After a long absence, all members that a node knows may be gone, leaving it no source for a
/// newer view. It can therefore call a limited number of nodes that contact it, until its member
/// list is updated.
#[tokio::test]
async fn provisional_peers_can_be_called_up_to_a_limit() {
    let pki = TestPki::new();
    let servers: Vec<_> = (1..=5).map(|node| serve(&pki, node)).collect();
    let quic = Quic::bind(loopback(), &pki.node(ME.0)).unwrap();
    let local_address = quic.address().unwrap();
    let peers = Peers::new(quic, Role::Node, Some(ME));
    peers.set(&[]);
    for (node, server) in (1..).map(NodeId).zip(&servers) {
        peers.add_provisional_peer(node, server.address);
    }
    assert_eq!(
        down_reason(&peers, NodeId(5)).await,
        "not a member",
        "provisional peers are limited"
    );
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
    assert!(responds(&peers, NodeId(1)).await);
    let (_, _, caller) = servers[0].stub.requests()[0].clone();
    assert_eq!(caller.address, Some(local_address), "a node sends from its listening address");

    let link = peers.link(NodeId(1)).unwrap();
    peers.set(&[(NodeId(1), servers[0].address.into())]);
    assert!(Arc::ptr_eq(&link, &peers.link(NodeId(1)).unwrap()));
    assert_eq!(down_reason(&peers, NodeId(2)).await, "not a member");
    peers.add_provisional_peer(NodeId(5), servers[4].address);
    assert_eq!(with_timeout(peers.first_up(&[NodeId(5)])).await, [NodeId(5)]);
}

#[tokio::test]
async fn first_up_returns_when_peer_is_removed_or_peers_are_closed() {
    let pki = TestPki::new();
    let (_socket, silent) = unresponsive_socket();
    let ends: [fn(&Arc<Peers>); 2] = [|peers| peers.set(&[]), |peers| peers.close()];
    for end in ends {
        let peers = peers(&pki);
        peers.set(&[(NodeId(1), silent.into())]);
        let (connected, ()) =
            tokio::join!(with_timeout(peers.first_up(&[NodeId(1)])), async { end(&peers) });
        assert_eq!(connected, []);
        assert_eq!(down_reason(&peers, NodeId(1)).await, "not a member");
    }
}

/// A connection task must not keep an unusable connection open.
#[tokio::test]
async fn closing_or_dropping_peers_closes_links() {
    let pki = TestPki::new();
    let one = serve(&pki, 1);
    let ends: [fn(Arc<Peers>); 2] = [|peers| peers.close(), drop];
    for end in ends {
        let peers = peers(&pki);
        peers.set(&[(NodeId(1), one.address.into())]);
        assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
        let link = peers.link(NodeId(1)).unwrap();
        end(peers);
        assert_eq!(with_timeout(link.closed()).await, CloseReason::Local);
    }
}

async fn responds(peers: &Peers, node: NodeId) -> bool {
    let call = peers.call(node, Channel::Control, envelope(Role::Node), ping());
    matches!(with_timeout(call).await, Ok((_, Reply::Pong(pong))) if pong.node == node.0)
}

/// Returns the reason why a node is down.
async fn down_reason(peers: &Peers, node: NodeId) -> String {
    match with_timeout(peers.call(node, Channel::Control, envelope(Role::Node), ping())).await {
        Err(CallError::Down(reason)) => reason.to_string(),
        other => panic!("{node} is not down: {other:?}"),
    }
}

fn peers(pki: &TestPki) -> Arc<Peers> {
    Peers::new(Quic::bind(loopback(), &pki.node(ME.0)).unwrap(), Role::Node, Some(ME))
}

/// Binds a socket that never responds.
fn unresponsive_socket() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind(loopback()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}
