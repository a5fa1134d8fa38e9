//! Tests of names, several listen addresses, and addresses that are learned from connections.

use std::net::{SocketAddr, UdpSocket};

use atoll_ring::{Address, NodeId};
use atoll_transport::{DialError, ExpectedPeer, Link, Quic};
use atoll_wire::Role;

use crate::support::{TestPki, TestServer, serve, serve_as, serve_on, with_timeout};

/// Starts a node that advertises its address.
fn node(pki: &TestPki, id: u32) -> TestServer {
    let server = serve(pki, id);
    server.quic.advertise(server.address.into());
    server
}

async fn dial(from: (&TestServer, u32), to: u32, address: SocketAddr) -> Result<Link, DialError> {
    let expected = ExpectedPeer::Node(NodeId(to));
    with_timeout(from.0.quic.dial(address, expected, Role::Node, Some(NodeId(from.1)))).await
}

#[tokio::test]
async fn name_is_resolved_and_retained_by_the_link() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let name = Address::new("localhost", server.address.port()).unwrap();
    let quic = Quic::bind_outbound(&pki.user(&[Role::Client])).unwrap();
    let link = with_timeout(quic.dial(&name, ExpectedPeer::AnyNode, Role::Client, None)).await;
    assert_eq!(link.unwrap().address(), &name);
}

#[tokio::test]
async fn node_accepts_connections_at_every_listen_address() {
    let pki = TestPki::new();
    let free = |ip: &str| UdpSocket::bind((ip, 0)).unwrap().local_addr().unwrap();
    let addresses = [free("127.0.0.71"), free("127.0.0.72")];
    let _server = serve_on(Quic::bind_all(&addresses, &pki.node(1), None).unwrap(), 1);
    let caller = serve(&pki, 2);
    for address in addresses {
        dial((&caller, 2), 1, address).await.unwrap();
    }
    let taken = Quic::bind_all(&[free("127.0.0.73"), addresses[1]], &pki.node(1), None);
    assert_eq!(taken.err().expect("the address is in use").address, addresses[1]);
}

/// Nodes 2 and 3 have moved, and node 1 now has the address at which each expects the other.
#[tokio::test]
async fn moved_nodes_find_each_other_through_a_third() {
    let pki = TestPki::new();
    let (one, two, three) = (node(&pki, 1), node(&pki, 2), node(&pki, 3));
    assert!(dial((&three, 3), 2, one.address).await.is_err());
    let _links = (dial((&two, 2), 1, one.address).await, dial((&three, 3), 1, one.address).await);
    let link = dial((&three, 3), 2, one.address).await.expect("node 1 has relayed the address");
    assert_eq!(link.address(), &two.address.into());
    dial((&two, 2), 3, one.address).await.expect("node 3 has reported its address");
}

/// An impostor cannot attract connections, even with the certificate of another member.
#[tokio::test]
async fn learned_address_requires_the_certificate_of_the_node() {
    let pki = TestPki::new();
    let (one, other) = (node(&pki, 1), node(&pki, 4));
    let impostor = serve_as(&pki.node(3), 2);
    impostor.quic.advertise(impostor.address.into());
    assert!(dial((&impostor, 2), 1, one.address).await.is_err());
    let _link = dial((&one, 1), 3, impostor.address).await.unwrap();
    assert!(dial((&one, 1), 2, other.address).await.is_err());
}
