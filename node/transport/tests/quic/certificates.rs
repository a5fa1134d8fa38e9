//! Tests that foreign, expired and mismatched certificates are rejected.

use std::{
    os::unix::fs::PermissionsExt as _,
    time::{Duration, SystemTime},
};

use atoll_ring::NodeId;
use atoll_transport::{
    CallError, CloseReason, DialError, ExpectedPeer, Identity, IdentityError, Link, Quic,
};
use atoll_wire::{ALPN, Channel, ErrorCode, Hello, PROTOCOL, Reply, Request, Role};

use crate::{
    raw,
    support::{
        CLUSTER, TestPki, TestServer, envelope, link, loopback, send, serve, serve_as, with_timeout,
    },
};

#[tokio::test]
async fn another_authority_is_refused_on_both_sides() {
    let (trusted, foreign) = (TestPki::new(), TestPki::new());
    let server = serve(&trusted, 1);
    // The client does not trust the server's authority.
    rejection_reason(dial(&server, &foreign.user(&[Role::Client])).await);
    // The client trusts the server, but the server does not trust the client's authority.
    foreign.user(&[Role::Client]);
    std::fs::copy(trusted.path("ca.pem"), foreign.path("ca.pem")).unwrap();
    rejection_reason(dial(&server, &foreign.load("user")).await);
}

/// The handshake may appear to succeed, but the server then closes the connection.
#[tokio::test]
async fn client_without_certificate_is_rejected() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    if let Ok(connection) = with_timeout(raw::dial(&pki, None, ALPN, server.address)).await {
        let end = with_timeout(connection.closed()).await;
        assert!(matches!(end, quinn::ConnectionError::ConnectionClosed(_)), "{end}");
    }
}

/// A peer of another protocol version is refused in the handshake.
#[tokio::test]
async fn another_protocol_version_is_refused() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    let dialled = with_timeout(raw::dial(&pki, Some("user"), b"atoll/0", server.address)).await;
    assert!(dialled.is_err());
}

/// TLS 1.3 completes on the client before the server has verified the client's certificate. `dial`
/// therefore waits for the hello reply, so that an expired certificate produces an error with the
/// reason instead of a link.
#[tokio::test]
async fn an_expired_client_is_refused() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let expired = pki.user_for(&[Role::Client], Duration::ZERO);
    next_second().await;
    let reason = rejection_reason(dial(&server, &expired).await);
    assert!(reason.contains("expired") || reason.contains("Expired"), "{reason}");
}

/// Session resumption would let a certificate be used after its expiry, so it is disabled.
#[tokio::test]
async fn slow_previously_accepted_certificate_is_rejected_after_expiry() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    for validity in [2, 4, 8, 16, 32].map(Duration::from_secs) {
        let issued = SystemTime::now();
        let identity = pki.user_for(&[Role::Client], validity);
        let quic = Quic::bind(loopback(), &identity).unwrap();
        let dial =
            || with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None));
        let Ok(link) = dial().await else { continue }; // A slow machine needs a longer validity.
        while issued.elapsed().unwrap() <= validity + Duration::from_secs(1) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        rejection_reason(dial().await);
        drop(link);
        rejection_reason(dial().await);
        return;
    }
    panic!("no connection succeeded");
}

/// Regression test: TLS checks a certificate only in the handshake, so a connection could outlive
/// it by months. Both sides now close the connection when the peer's certificate expires.
#[tokio::test]
async fn slow_connection_closes_when_either_certificate_expires() {
    let pki = TestPki::new();
    for validity in [2, 4, 8, 16, 32].map(Duration::from_secs) {
        pki.issue_node(1, validity);
        let (short, long) = (serve(&pki, 1), serve(&pki, 2));
        let client = Quic::bind(loopback(), &pki.user(&[Role::Client])).unwrap();
        let expiring = pki.user_for(&[Role::Client], validity);
        let expiring = Quic::bind(loopback(), &expiring).unwrap();
        let to_short =
            with_timeout(client.dial(short.address, ExpectedPeer::AnyNode, Role::Client, None))
                .await;
        let from_short =
            with_timeout(expiring.dial(long.address, ExpectedPeer::AnyNode, Role::Client, None))
                .await;
        let long_lived =
            with_timeout(client.dial(long.address, ExpectedPeer::AnyNode, Role::Client, None))
                .await;
        // A slow machine needs a longer validity.
        let (Ok(to_short), Ok(from_short), Ok(long_lived)) = (to_short, from_short, long_lived)
        else {
            continue;
        };
        for link in [&to_short, &from_short] {
            assert_ne!(with_timeout(link.closed()).await, CloseReason::IdleTimeout);
        }
        let status = crate::support::sample_request(atoll_wire::MessageKind::Status);
        let late =
            with_timeout(to_short.call(Channel::Control, &envelope(Role::Client), &status)).await;
        assert!(matches!(late, Err(CallError::Down(_))), "{late:?}");
        assert!(
            with_timeout(long_lived.call(Channel::Control, &envelope(Role::Client), &status))
                .await
                .is_ok()
        );
        assert!(long_lived.is_open(), "its certificates are valid for a day");
        return;
    }
    panic!("no connection succeeded");
}

#[tokio::test]
async fn an_expired_server_is_refused() {
    let pki = TestPki::new();
    pki.issue_node(1, Duration::ZERO);
    next_second().await;
    let server = serve(&pki, 1);
    let dialled = dial(&server, &pki.user(&[Role::Client])).await;
    // The local clock might be wrong, and the error points the user to it.
    assert!(matches!(dialled, Err(DialError::Clock)), "{:?}", dialled.err());
}

/// A client certificate is not valid for a server, regardless of its roles.
#[tokio::test]
async fn a_user_cannot_pose_as_a_server() {
    let pki = TestPki::new();
    for roles in [&[Role::Client][..], &[Role::Node], &Role::ALL] {
        let server = serve_as(&pki.user(roles), 1);
        rejection_reason(dial(&server, &pki.user(&[Role::Client])).await);
    }
}

#[tokio::test]
async fn another_node_than_expected_is_refused() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let quic = Quic::bind(loopback(), &pki.user(&[Role::Client])).unwrap();
    let dial = |expect| with_timeout(quic.dial(server.address, expect, Role::Client, None));
    rejection_reason(dial(ExpectedPeer::Node(NodeId(2))).await);
    rejection_reason(dial(ExpectedPeer::Node(NodeId(11))).await);
    let link = dial(ExpectedPeer::Node(NodeId(1))).await.unwrap();
    assert_eq!(link.node(), NodeId(1));
}

/// A hello with the same cluster ID or none is accepted.
#[tokio::test]
async fn another_cluster_in_the_hello_is_refused() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let link = link(&pki, &server).await;
    for (cluster, is_accepted) in [(None, true), (Some(CLUSTER.0), true), (Some([8; 16]), false)] {
        let hello = Request::Hello(Hello {
            channel: Channel::Control,
            node: None,
            cluster,
            protocol: PROTOCOL,
            address: None,
            trusted: Vec::new(),
            is_pooled: false,
        });
        match send(&link, Channel::Control, &hello).await.unwrap() {
            Reply::Welcome(_) => assert!(is_accepted),
            Reply::Failed(failure) => {
                assert!(!is_accepted);
                assert_eq!(failure.code, ErrorCode::OtherCluster);
            }
            other => panic!("a hello was answered with {other:?}"),
        }
    }
}

/// An outbound-only endpoint selects the address family and interface from the target.
#[tokio::test]
async fn outbound_only_endpoint_connects() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let quic = Quic::bind_outbound(&pki.user(&[Role::Client])).unwrap();
    let link = with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None))
        .await
        .unwrap();
    let envelope = envelope(Role::Client);
    let status = crate::support::sample_request(atoll_wire::MessageKind::Status);
    assert!(with_timeout(link.call(Channel::Control, &envelope, &status)).await.is_ok());
}

#[tokio::test]
async fn identity_errors_name_the_unusable_file() {
    let pki = TestPki::new();
    let identity = pki.node(1);
    assert!(identity.roles().contains(Role::Node) && !identity.roles().contains(Role::Client));
    assert!(
        identity.is_for_node(NodeId(1))
            && !identity.is_for_node(NodeId(11))
            && !identity.is_for_node(NodeId(2))
    );
    pki.user(&[Role::Client]);
    let load = |certificate: &str, key: &str| {
        let files = ["ca.pem", certificate, key].map(|name| pki.path(name));
        Identity::load(&files[0], &files[1], &files[2])
    };
    let load_error = |certificate: &str, key: &str| load(certificate, key).err().unwrap();

    assert!(
        matches!(load_error("none.pem", "n1.key"), IdentityError::Read { path, .. } if path == pki.path("none.pem"))
    );
    assert!(
        matches!(load_error("n1.pem", "none.key"), IdentityError::Read { path, .. } if path == pki.path("none.key"))
    );
    assert!(
        matches!(load_error("n1.key", "n1.key"), IdentityError::Unusable { path, .. } if path == pki.path("n1.key"))
    );

    // A key that belongs to another certificate.
    let mixed = load("n1.pem", "user.key").unwrap();
    assert!(Quic::bind(loopback(), &mixed).is_err());

    // A key may be readable by its group, but not by others.
    for (mode, is_exposed) in [(0o440, false), (0o640, false), (0o444, true), (0o602, true)] {
        let permissions = std::fs::Permissions::from_mode(mode);
        std::fs::set_permissions(pki.path("n1.key"), permissions).unwrap();
        match load("n1.pem", "n1.key") {
            Err(IdentityError::Exposed { mode: found, .. }) => assert!(is_exposed && found == mode),
            other => assert!(other.is_ok() && !is_exposed, "{mode:o}"),
        }
    }
}

async fn dial(server: &TestServer, identity: &Identity) -> Result<Link, DialError> {
    let quic = Quic::bind(loopback(), identity).unwrap();
    with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None)).await
}

/// Asserts that a dial was actively rejected, not timed out, and returns the reason.
fn rejection_reason(dialled: Result<Link, DialError>) -> String {
    let reason = dialled.err().expect("the dial must fail").to_string();
    assert_ne!(reason, "no response");
    reason
}

/// Waits for the next second, because a certificate is valid throughout its last second.
async fn next_second() {
    let second = || SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let issued = second();
    while second() == issued {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
