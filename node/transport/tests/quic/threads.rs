//! Request threads, pooled connections, and the queues of an embedded gateway.

use std::sync::Arc;

use atoll_ring::NodeId;
use atoll_transport::{
    ExpectedPeer, Link, Peers, Quic,
    threads::{self, RequestThreads},
};
use atoll_wire::{Channel, ErrorCode, Reply, Role};
use futures_util::{FutureExt as _, future::join_all};
use tokio::runtime::Handle;

use crate::support::{
    BLOCKING_KEY, TestPki, TestServer, envelope, fetch, get, loopback, put, send, serve,
    wait_until, with_timeout,
};

const SERVER: NodeId = NodeId(1);

fn start_threads(count: usize) -> RequestThreads {
    RequestThreads::start(&Handle::current(), count, || ()).unwrap()
}

async fn connect(peers: &Arc<Peers>, server: &TestServer) -> Arc<Link> {
    peers.set(&[(SERVER, server.address.into())]);
    with_timeout(peers.first_up(&[SERVER])).await;
    peers.link(SERVER).unwrap()
}

/// Returns the threads that have handled a request since the last call.
fn used_threads(server: &TestServer) -> Vec<usize> {
    Vec::from_iter(std::mem::take(&mut *server.stub.threads.lock().unwrap()))
}

#[tokio::test]
async fn client_uses_one_thread_until_its_connection_is_full_and_then_all() {
    let (_threads, pki) = (start_threads(3), TestPki::new());
    let (server, quic) = (serve(&pki, 1), Quic::bind_outbound(&pki.user(&[Role::Client])).unwrap());
    let peers = Peers::new(quic, Role::Client, None);
    let (link, envelope, request) =
        (connect(&peers, &server).await, envelope(Role::Client), get(9));
    let call_at_once = async |count| {
        let replies =
            join_all((0..count).map(|_| link.call(Channel::Request, &envelope, &request)));
        assert!(replies.await.iter().all(|reply| matches!(reply, Ok((_, Reply::Found(_))))));
    };
    for _ in 0..20 {
        call_at_once(16).await;
    }
    assert_eq!((used_threads(&server).len(), server.quic.open_connections()), (1, 1));
    with_timeout(async {
        while used_threads(&server) != [1, 2, 3] {
            call_at_once(128).await;
        }
    })
    .await;
    peers.close();
    with_timeout(server.stub.drain.closed()).await;
}

#[tokio::test]
async fn each_thread_of_a_node_gets_a_connection_and_a_drain_loses_no_reply() {
    let (_threads, pki) = (start_threads(2), TestPki::new());
    let (server, quic) = (serve(&pki, 1), Quic::bind(loopback(), &pki.node(2)).unwrap());
    let peers = Peers::new(quic, Role::Node, Some(NodeId(2)));
    let link = connect(&peers, &server).await;
    let call_from = |thread, key: &'static str| {
        let link = link.clone();
        threads::runtime(thread)
            .spawn(async move { send(&link, Channel::Request, &fetch(key)).await })
    };
    call_from(0, "1").await.unwrap().unwrap();
    assert_eq!(used_threads(&server), [0]);
    with_timeout(async {
        while used_threads(&server) != [1, 2] {
            for call in [1, 2].map(|thread| call_from(thread, "1")) {
                call.await.unwrap().unwrap();
            }
        }
    })
    .await;
    let blocked = [1, 2].map(|thread| call_from(thread, BLOCKING_KEY));
    wait_until("both requests have arrived", || server.stub.in_flight() == 2).await;
    server.stub.drain.dismiss_all();
    with_timeout(link.closed()).await;
    server.stub.gate.add_permits(2);
    for call in blocked {
        assert!(matches!(call.await.unwrap(), Ok(Reply::Fetched(_))));
    }
    with_timeout(server.stub.drain.closed()).await;
}

#[tokio::test]
async fn embedded_gateway_needs_no_packets_but_keeps_its_role_and_ends_with_its_connection() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    // The connection passes through a forwarder, which is stopped after the handshake.
    let socket = tokio::net::UdpSocket::bind(loopback()).await.unwrap();
    let (address, node) = (socket.local_addr().unwrap(), server.address);
    let mut forward = Box::pin(async move {
        let (mut buffer, mut gateway) = (vec![0; 1 << 16], node);
        while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
            gateway = if from == node { gateway } else { from };
            let _ =
                socket.send_to(&buffer[..length], if from == node { gateway } else { node }).await;
        }
    });
    let quic = server.quic.for_embedded_gateway().unwrap();
    let link = tokio::select! {
        link = quic.dial(address, ExpectedPeer::Node(SERVER), Role::Client, None) => link.unwrap(),
        () = &mut forward => panic!("the forwarder has failed"),
    };
    let call = async |role, request| link.call(Channel::Request, &envelope(role), &request).await;
    assert!(matches!(call(Role::Client, get(1 << 20)).await, Ok((_, Reply::Found(_)))));
    let refused = call(Role::Node, fetch("1")).await;
    assert!(matches!(refused, Ok((_, Reply::Failed(it))) if it.code == ErrorCode::NotPermitted));
    tokio::spawn(forward);
    let close = async {
        wait_until("the request has arrived", || server.stub.in_flight() == 1).await;
        server.quic.close(std::time::Duration::ZERO).await;
    };
    let (lost, ()) =
        tokio::join!(with_timeout(call(Role::Client, put(BLOCKING_KEY, "v".into()))), close);
    assert!(lost.is_err_and(|error| !error.not_sent()));
}

#[tokio::test]
async fn direct_read_reaches_the_handler_at_once_but_not_with_another_role_or_after_a_close() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let quic = server.quic.for_embedded_gateway().unwrap();
    let link = quic.dial(server.address, ExpectedPeer::Node(SERVER), Role::Client, None).await;
    let link = link.unwrap();
    // No other task runs during a single poll.
    let is_handled = |role| {
        link.call(Channel::Request, &envelope(role), &get(1)).now_or_never();
        server.stub.threads.lock().unwrap().pop_first().is_some()
    };
    assert!(is_handled(Role::Client));
    assert!(!is_handled(Role::Node));
    server.quic.close(std::time::Duration::ZERO).await;
    link.closed().await;
    assert!(!is_handled(Role::Client));
}
