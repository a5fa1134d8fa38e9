//! Tests of the graceful end of connections, and of relays.

use std::{sync::Arc, time::Duration};

use atoll_ring::NodeId;
use atoll_transport::{
    CallError, CloseReason, DialError, DownReason, ExpectedPeer, Link, Quic, Relay,
};
use atoll_wire::{ALPN, Channel, Reply, Request, Role};
use bytes::Bytes;
use tokio::task::JoinHandle;

use crate::{
    raw::{self, RawChannel},
    support::{
        BLOCKING_KEY, TestPki, TestServer, assert_responsive, envelope, get, link, put, serve,
        wait_until, with_timeout,
    },
};

fn client(pki: &TestPki) -> Quic {
    Quic::bind_outbound(&pki.user(&[Role::Client])).unwrap()
}

async fn dial(quic: &Quic, server: &TestServer) -> Result<Arc<Link>, DialError> {
    quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None).await.map(Arc::new)
}

async fn call(link: &Link, request: &Request) -> Result<Reply, CallError> {
    let envelope = envelope(Role::Client);
    with_timeout(link.call(Channel::Request, &envelope, request)).await.map(|(_, reply)| reply)
}

/// Sends a write that the server holds until the test opens its gate.
async fn blocked_write(
    link: &Arc<Link>,
    server: &TestServer,
) -> JoinHandle<Result<Reply, CallError>> {
    let link = link.clone();
    let write = tokio::spawn(async move { call(&link, &put(BLOCKING_KEY, Bytes::new())).await });
    wait_until("the write has arrived", || server.stub.in_flight() == 1).await;
    write
}

#[tokio::test]
async fn dismissed_client_sends_nothing_more_and_receives_its_pending_reply() {
    let pki = TestPki::new();
    let (server, quic) = (serve(&pki, 1), client(&pki));
    let (user, peer) = (dial(&quic, &server).await.unwrap(), link(&pki, &server).await);
    let write = blocked_write(&user, &server).await;

    server.stub.drain.dismiss_clients();
    assert_eq!(with_timeout(user.closed()).await, CloseReason::Draining);
    assert_eq!(call(&user, &get(1)).await, Err(CallError::Down(DownReason::Draining)));
    assert!(matches!(dial(&quic, &server).await, Err(DialError::Draining)));
    assert_responsive(&peer).await;

    server.stub.drain.dismiss_all();
    assert_eq!(with_timeout(peer.closed()).await, CloseReason::Draining);
    let closed = tokio::time::timeout(Duration::ZERO, server.stub.drain.closed()).await;
    assert!(closed.is_err(), "a request is pending");
    server.stub.gate.add_permits(1);
    assert!(matches!(write.await.unwrap(), Ok(Reply::Written(_))));
    with_timeout(server.stub.drain.closed()).await;
}

#[tokio::test]
async fn client_that_ignores_the_drain_is_told_the_highest_dispatched_request() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    let connection = raw::dial(&pki, Some("user"), ALPN, server.address).await.unwrap();
    let _channel = RawChannel::open_as(&connection, Role::Client, Channel::Request).await;
    server.stub.drain.dismiss_all();
    with_timeout(server.stub.drain.closed()).await;
    let quinn::ConnectionError::ApplicationClosed(close) = connection.closed().await else {
        panic!("{:?}", connection.close_reason());
    };
    assert_eq!(close.reason[..], 1_u64.to_le_bytes(), "the hello was the only request");
}

/// Connects a client to n2 through n1.
async fn relayed(pki: &TestPki) -> (TestServer, TestServer, Arc<Relay>, Arc<Link>) {
    let (one, two, quic) = (serve(pki, 1), serve(pki, 2), client(pki));
    // The address of n3 leads to n2.
    one.stub.members.lock().unwrap().extend([(NodeId(2), two.address), (NodeId(3), two.address)]);
    let relay = Relay::open(&quic, dial(&quic, &one).await.unwrap()).await.unwrap();
    let link = relay.dial(NodeId(2), Role::Client, None).await.unwrap();
    (one, two, relay, Arc::new(link))
}

#[tokio::test]
async fn relayed_link_is_authenticated_end_to_end() {
    let pki = TestPki::new();
    let (one, two, relay, link) = relayed(&pki).await;
    let reply = call(&link, &get(200_000)).await;
    assert!(matches!(reply, Ok(Reply::Found(found)) if found.reading.len() == 200_000));
    assert!(one.stub.requests().is_empty());
    let (_, _, caller) = &two.stub.requests()[0];
    assert!(caller.holder.roles.contains(Role::Client) && caller.node.is_none());
    let impostor = relay.dial(NodeId(3), Role::Client, None).await;
    assert!(matches!(impostor, Err(DialError::Handshake(_))));
}

#[tokio::test]
async fn draining_relay_carries_pending_requests_to_their_end() {
    let pki = TestPki::new();
    let (one, two, relay, link) = relayed(&pki).await;
    let write = blocked_write(&link, &two).await;
    one.stub.drain.dismiss_all();
    with_timeout(relay.carrier().closed()).await;
    assert!(!link.is_open());
    assert!(call(&link, &get(1)).await.is_err_and(|error| error.not_sent()));
    two.stub.gate.add_permits(1);
    assert!(matches!(write.await.unwrap(), Ok(Reply::Written(_))));
    with_timeout(one.stub.drain.closed()).await;
}

#[tokio::test]
async fn loss_of_the_relay_makes_the_outcome_unknown() {
    let pki = TestPki::new();
    let (_one, two, relay, link) = relayed(&pki).await;
    let write = blocked_write(&link, &two).await;
    relay.carrier().close();
    assert!(matches!(write.await.unwrap(), Err(CallError::Lost(_))));
}
