//! Tests of peers that crash or restart.

use std::{net::SocketAddr, sync::mpsc, thread::JoinHandle};

use atoll_ring::NodeId;
use atoll_transport::{CallError, CloseReason, ExpectedPeer, Identity, Link, Quic};
use atoll_wire::{Channel, Role};
use tokio::sync::oneshot;

use crate::support::{
    BLOCKING_KEY, StubNode, TestPki, assert_responsive, fetch, loopback, send, wait_until,
    with_timeout,
};

/// A stub node with its own thread and runtime, so that it can be killed without closing its
/// connections.
pub struct KillableNode {
    pub address: SocketAddr,
    stub: std::sync::Arc<StubNode>,
    kill: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl KillableNode {
    pub fn start(identity: Identity, address: SocketAddr) -> KillableNode {
        let (kill, killed) = oneshot::channel();
        let (ready, started) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            let stub = StubNode::new(1);
            let quic = runtime.block_on(async {
                let quic = Quic::bind(address, &identity).unwrap();
                let (accepting, handler) = (quic.clone(), stub.clone());
                tokio::spawn(async move { accepting.serve(handler).await });
                ready.send((quic.address().unwrap(), stub)).unwrap();
                killed.await.unwrap();
                quic
            });
            drop(runtime); // Drop all tasks first, and only then close the socket.
            drop(quic);
        });
        let (address, stub) = started.recv().unwrap();
        KillableNode { address, stub, kill, thread }
    }

    pub fn kill(self) {
        self.kill.send(()).unwrap();
        self.thread.join().unwrap();
    }
}

/// Returns an address whose port stays free while its node is down. Other tests use 127.0.0.1, and
/// Linux allocates ports per address.
pub fn own_address(last: u8) -> SocketAddr {
    let last = if cfg!(target_os = "linux") { last } else { 1 };
    SocketAddr::from(([127, 0, 0, last], 0))
}

/// A restarted process has no state for earlier connections, but can authenticate resets for them
/// because both keys derive from its private key. Its first received packet triggers a stateless
/// reset, which fails pending calls with that reason.
#[tokio::test]
async fn restarted_peer_is_detected_by_stateless_reset() {
    let pki = TestPki::new();
    let process = KillableNode::start(pki.node(1), own_address(2));
    let address = process.address;
    let link = std::sync::Arc::new(dial(&pki, address).await);
    let stub = process.stub.clone();
    let shared_link = link.clone();
    let waiting =
        tokio::spawn(
            async move { send(&shared_link, Channel::Request, &fetch(BLOCKING_KEY)).await },
        );
    wait_until("the request is in flight", || stub.in_flight() == 1).await;

    process.kill();
    let process = KillableNode::start(pki.node(1), address);
    assert_eq!(with_timeout(link.closed()).await, CloseReason::Reset);
    let lost = with_timeout(waiting).await.unwrap();
    assert_eq!(lost, Err(CallError::Lost("the peer was restarted".into())));
    assert_eq!(with_timeout(link.closed()).await, CloseReason::Reset, "the reason is preserved");

    assert_responsive(&dial(&pki, address).await).await;
    process.kill();
}

/// Without a restart, no reset is sent.
#[tokio::test]
async fn slow_crashed_peer_is_detected_by_idle_timeout() {
    let pki = TestPki::new();
    let process = KillableNode::start(pki.node(1), own_address(3));
    let link = dial(&pki, process.address).await;
    process.kill();
    assert_eq!(with_timeout(link.closed()).await, CloseReason::IdleTimeout);
}

async fn dial(pki: &TestPki, address: SocketAddr) -> Link {
    let quic = Quic::bind(loopback(), &pki.node(9)).unwrap();
    let dial = quic.dial(address, ExpectedPeer::Node(NodeId(1)), Role::Node, Some(NodeId(9)));
    with_timeout(dial).await.unwrap()
}

/// A node that has founded or joined a cluster binds its port again under its new identity.
#[tokio::test]
async fn released_port_can_be_bound_while_the_old_endpoint_lingers() {
    let identity = TestPki::new().node(1);
    let quic = Quic::bind(own_address(77), &identity).unwrap();
    let address = quic.address().unwrap();
    quic.close(std::time::Duration::ZERO).await;
    assert!(Quic::bind(address, &identity).is_err(), "closing alone frees nothing");
    quic.release_ports().unwrap();
    Quic::bind(address, &identity).expect("the port is free");
}
