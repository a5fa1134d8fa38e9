//! Tests of every request kind in every role with every certificate.

use atoll_ring::NodeId;
use atoll_transport::{DialError, ExpectedPeer, Identity, Link, Quic};
use atoll_wire::{
    Channel, ErrorCode, MessageKind, Reply, Request, Role, Roles, limits::CHANNEL_FRAME_BYTES_MAX,
};

use crate::support::{
    TestPki, TestServer, envelope, loopback, pattern, put, replicate, sample_request, serve,
    with_timeout,
};

/// A certificate may act only in its own role, and only as the message table allows. Rejected
/// requests never reach the handler.
#[tokio::test]
async fn permissions_hold_for_every_kind_role_and_certificate() {
    let pki = TestPki::new();
    for certified in Role::ALL {
        let server = serve(&pki, 1);
        let link = dial(&server, &pki.user(&[certified]), certified, None).await.unwrap();
        let mut expected = Vec::new();
        for (claimed, kind) in
            Role::ALL.into_iter().flat_map(|r| MessageKind::ALL.map(|kind| (r, kind)))
        {
            let allowed = claimed == certified && claimed.may_send_request(&sample_request(kind));
            check(&link, claimed, &sample_request(kind), allowed).await;
            if allowed && kind != MessageKind::Hello {
                expected.push((claimed, kind));
            }
        }
        let received: Vec<_> =
            server.stub.requests().into_iter().map(|(role, kind, _)| (role, kind)).collect();
        assert_eq!(received, expected, "a certificate for {certified}");
    }
}

/// An embedded gateway gives up the role of its node, and only a node can have one.
#[tokio::test]
async fn embedded_gateway_acts_only_as_a_client_and_keeps_the_names_of_its_node() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let dial_as_gateway = async |identity: Identity, role| {
        let quic = Quic::bind_outbound(&identity).unwrap().for_embedded_gateway().unwrap();
        quic.dial(server.address, ExpectedPeer::AnyNode, role, None).await
    };
    assert!(dial_as_gateway(pki.user(&[Role::Client]), Role::Client).await.is_err());
    assert!(dial_as_gateway(pki.node(2), Role::Node).await.is_err());
    let link = dial_as_gateway(pki.node(2), Role::Client).await.unwrap();
    for role in Role::ALL {
        check(&link, role, &sample_request(MessageKind::Get), role == Role::Client).await;
    }
    let [(_, _, caller)] = &server.stub.requests()[..] else { panic!("expected one request") };
    assert_eq!(caller.holder.names().collect::<Vec<_>>(), ["embedded-gateway", "n2"]);
    assert_eq!((caller.holder.host, caller.node), (Some(NodeId(2)), None));
}

/// The same checks apply to requests on dedicated streams.
#[tokio::test]
async fn permissions_apply_to_large_requests() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let long = pattern(CHANNEL_FRAME_BYTES_MAX);
    for certified in Role::ALL {
        let link = dial(&server, &pki.user(&[certified]), certified, None).await.unwrap();
        for claimed in Role::ALL {
            for request in [put("key", long.clone()), replicate(long.clone())] {
                let allowed = claimed == certified && claimed.may_send(request.kind());
                check(&link, claimed, &request, allowed).await;
            }
        }
    }
}

/// Each frame names the role in which it is sent.
#[tokio::test]
async fn one_certificate_may_carry_several_roles() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let both = pki.user(&[Role::Client, Role::Operator]);
    let link = dial(&server, &both, Role::Client, None).await.unwrap();
    for kind in MessageKind::ALL {
        for role in [Role::Client, Role::Operator] {
            check(&link, role, &sample_request(kind), role.may_send_request(&sample_request(kind)))
                .await;
        }
        check(&link, Role::Node, &sample_request(kind), false).await;
    }
}

/// The hello already names a role.
#[tokio::test]
async fn dial_with_role_not_in_certificate_is_rejected() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    for certified in Role::ALL {
        let identity = pki.user(&[certified]);
        for claimed in Role::ALL.into_iter().filter(|claimed| *claimed != certified) {
            let refused = dial(&server, &identity, claimed, None).await;
            assert_rejected_with(
                refused,
                &format!("the certificate does not have the role {claimed}"),
            );
        }
    }
}

/// The claimed node ID must be in the certificate. A user certificate has no node ID, even with the
/// node role.
#[tokio::test]
async fn claiming_another_node_id_is_rejected() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    for (identity, claims) in [(pki.node(2), 3), (pki.user(&[Role::Node]), 2)] {
        let refused = dial(&server, &identity, Role::Node, Some(NodeId(claims))).await;
        assert_rejected_with(refused, &format!("the certificate is not valid for n{claims}"));
    }
}

#[tokio::test]
async fn handler_receives_roles_and_verified_node_id() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let callers = [
        (pki.node(2), Role::Node, Some(NodeId(2)), Roles::new(&[Role::Node])),
        (pki.node(2), Role::Node, None, Roles::new(&[Role::Node])),
        (pki.user(&[Role::Operator]), Role::Operator, None, Roles::new(&[Role::Operator])),
    ];
    for (identity, role, me, roles) in callers {
        let link = dial(&server, &identity, role, me).await.unwrap();
        check(&link, role, &sample_request(MessageKind::Status), true).await;
        let (_, _, caller) = server.stub.requests().pop().unwrap();
        assert_eq!((caller.node, caller.holder.roles), (me, roles));
    }
}

async fn dial(
    server: &TestServer,
    identity: &Identity,
    role: Role,
    me: Option<NodeId>,
) -> Result<Link, DialError> {
    let quic = Quic::bind(loopback(), identity).unwrap();
    with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, role, me)).await
}

async fn check(link: &Link, role: Role, request: &Request, allowed: bool) {
    let (_, reply) =
        with_timeout(link.call(Channel::Request, &envelope(role), request)).await.unwrap();
    let refused = matches!(&reply, Reply::Failed(f) if f.code == ErrorCode::NotPermitted);
    assert_eq!(!refused, allowed, "{:?} as {role}: {reply:?}", request.kind());
}

fn assert_rejected_with(dialled: Result<Link, DialError>, detail: &str) {
    match dialled.err() {
        Some(DialError::Refused(reason)) => assert!(reason.contains(detail), "{reason}"),
        other => panic!("expected a rejection containing {detail:?}, got {other:?}"),
    }
}
