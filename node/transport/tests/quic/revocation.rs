//! Tests that revocation closes existing connections and rejects new ones.

use std::{fs, sync::Arc};

use atoll_ring::NodeId;
use atoll_transport::{
    CloseReason, ExpectedPeer, IssuedCertificate, Link, Peers, Quic, Transport as _,
    issued::REGISTER, removal_record,
};
use atoll_wire::{AccessChange, AccessControl, Channel, Revocation, RevocationId, Role};
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, Issuer, KeyPair};
use time::{Duration, OffsetDateTime};
use tokio::sync::watch;

use crate::support::{
    CLUSTER, DAY, TestPki, TestServer, assert_responsive, loopback, ping, send, serve, wait_until,
    with_timeout,
};

/// Returns an access control state in which these certificates are revoked.
fn revoking(certificates: &str) -> Arc<AccessControl> {
    let (certificates, id) = (certificates.parse().unwrap(), RevocationId(7));
    let revocation = AccessChange::Revoke(Revocation { certificates, id, only_if_known: false });
    let mut access = AccessControl::default();
    assert_eq!(access.apply_change(&revocation, 1, 0), Ok(true));
    Arc::new(access)
}

/// Revokes certificates on the server.
pub fn revoke(server: &TestServer, certificates: &str) {
    server.stub.access.send_replace(revoking(certificates));
}

async fn link_as_user(pki: &TestPki, server: &TestServer) -> Result<Link, String> {
    let quic = Quic::bind(loopback(), &pki.load("user")).unwrap();
    let dialed =
        with_timeout(quic.dial(server.address, ExpectedPeer::AnyNode, Role::Client, None)).await;
    dialed.map_err(|error| error.to_string())
}

/// Revocation takes effect immediately, even on open connections. A certificate issued within the
/// same second is accepted.
#[tokio::test]
async fn revoked_user_is_rejected_until_reissued() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    let open = link_as_user(&pki, &server).await.unwrap();
    let node = crate::support::link(&pki, &server).await;
    revoke(&server, "user");
    assert_eq!(with_timeout(open.closed()).await, CloseReason::Revoked);
    let refused = link_as_user(&pki, &server).await.err().unwrap();
    assert!(refused.contains("revoked"), "{refused}");
    let rejections = server.stub.rejections.lock().unwrap().clone();
    assert_eq!(rejections, vec![("user".into(), "certificate revoked".into()); 2]);
    record_revocations(&pki, &server);
    pki.user(&[Role::Client]);
    link_as_user(&pki, &server).await.unwrap();
    assert_responsive(&node).await;
}

/// Writes the server's revocations to the authority's removal record.
fn record_revocations(pki: &TestPki, server: &TestServer) {
    let path = removal_record::path(&pki.path(""), CLUSTER);
    removal_record::update(&path, &server.stub.access.borrow()).unwrap();
}

#[tokio::test]
async fn renewal_ends_a_revocation_only_with_a_new_key() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    revoke(&server, "user");
    record_revocations(&pki, &server);
    pki.renew("user", DAY, false);
    assert!(link_as_user(&pki, &server).await.is_err());
    pki.renew("user", DAY, true);
    link_as_user(&pki, &server).await.unwrap();
    pki.renew("user", DAY, false);
    link_as_user(&pki, &server).await.unwrap();
}

/// Replaces the user's certificate with one that another tool has signed with the cluster's key.
fn sign_externally(pki: &TestPki, dns_names: &[&str], adjust: impl Fn(&mut CertificateParams)) {
    let read = |name| fs::read_to_string(pki.path(name)).unwrap();
    let key = |name| KeyPair::from_pem(&read(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), key("ca.key")).unwrap();
    let names = dns_names.iter().chain(&["client.atoll"]).map(|name| (*name).to_owned());
    let mut params = CertificateParams::new(names.collect::<Vec<_>>()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "atoll user");
    adjust(&mut params);
    let signed = params.signed_by(&key("user.key"), &issuer).unwrap();
    fs::write(pki.path("user.pem"), signed.pem()).unwrap();
}

#[tokio::test]
async fn revoking_a_name_rejects_certificates_of_any_issuer() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    let check = async |case: &str, name: &str| {
        server.stub.access.send_replace(Arc::default());
        let open = link_as_user(&pki, &server).await.expect(case);
        revoke(&server, name);
        assert_eq!(with_timeout(open.closed()).await, CloseReason::Revoked, "{case}");
        let refused = link_as_user(&pki, &server).await.err().expect(case);
        assert!(refused.contains("revoked"), "{case}: {refused}");
    };
    let random = 0x5c1f_9a7e_30b2_4d68_a1c3_e5f7_092b_4d6f_u128.to_be_bytes();
    let year_2100 = (4_102_444_800_000_u128 << 80).to_be_bytes();
    for serial in [&random[..], &year_2100, &[1], &[0x7f; 20]] {
        sign_externally(&pki, &[], |params| params.serial_number = Some(serial.to_vec().into()));
        check(&format!("serial {serial:x?}"), "user").await;
    }
    let second_common_name = DnType::CustomDnType(vec![2, 5, 4, 3]);
    sign_externally(&pki, &[], |params| {
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationName, "Example");
        subject.push(DnType::CommonName, DnValue::PrintableString("staff".try_into().unwrap()));
        subject.push(second_common_name.clone(), "user");
    });
    check("two common names", "user").await;
    for (common_name, typed) in [("atoll user ", "user"), ("Ann M. Müller", "Ann M. Müller")] {
        sign_externally(&pki, &[], |params| {
            params.distinguished_name.push(DnType::CommonName, common_name);
        });
        check(common_name, typed).await;
    }
    sign_externally(&pki, &["node.atoll", "N7.node.atoll"], |_| {});
    check("a node under another common name", "n7").await;

    // A certificate dated after the revocation is still rejected, because dates can be forged. It
    // must list the revocation.
    revoke(&server, "user");
    let recently = OffsetDateTime::now_utc() - Duration::seconds(1);
    sign_externally(&pki, &[], |params| params.not_before = recently);
    assert!(link_as_user(&pki, &server).await.is_err());
    sign_externally(&pki, &[&RevocationId(7).to_string()], |_| {});
    link_as_user(&pki, &server).await.unwrap();
}

#[tokio::test]
async fn certificate_that_could_not_be_revoked_by_name_is_rejected() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    pki.user(&[Role::Client]);
    let bmp = DnValue::BmpString("atoll user".try_into().unwrap());
    for name in [" ".into(), "@everybody".into(), bmp] {
        sign_externally(&pki, &[], |params| {
            params.distinguished_name.push(DnType::CommonName, name.clone());
        });
        assert!(link_as_user(&pki, &server).await.is_err(), "{name:?}");
    }
    sign_externally(&pki, &["*.node.atoll"], |_| {});
    assert!(link_as_user(&pki, &server).await.is_err());
}

#[test]
fn removal_record_accumulates_and_detects_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let path = removal_record::path(dir.path(), CLUSTER);
    removal_record::update(&path, &AccessControl::default()).unwrap();
    assert_eq!(removal_record::load(&path).unwrap(), None);
    for name in ["ann", "bob"] {
        removal_record::update(&path, &revoking(name)).unwrap();
    }
    assert_eq!(removal_record::load(&path).unwrap().unwrap().revoked().count(), 2);
    let mut bytes = fs::read(&path).unwrap();
    bytes[3] ^= 1;
    fs::write(&path, bytes).unwrap();
    assert!(removal_record::load(&path).is_err());
    removal_record::update(&path, &revoking("ann")).unwrap();
    assert_eq!(removal_record::load(&path).unwrap().unwrap().revoked().count(), 1);
}

/// Renewal assigns a new serial number, even with the same key.
#[tokio::test]
async fn single_certificate_is_revoked_by_serial_number() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let node = crate::support::link(&pki, &server).await;
    send(&node, Channel::Control, &ping()).await.unwrap();
    let serial = server.stub.requests()[0].2.holder.serial;
    revoke(&server, &serial.to_string());
    assert_eq!(with_timeout(node.closed()).await, CloseReason::Revoked);
    pki.renew("n9", DAY, false);
    assert_responsive(&crate::support::link(&pki, &server).await).await;
}

#[tokio::test]
async fn revoked_node_is_not_dialed_until_renewed() {
    let pki = TestPki::new();
    let server = serve(&pki, 1);
    let quic = Quic::bind(loopback(), &pki.node(9)).unwrap();
    let peers = Peers::new(quic, Role::Node, Some(NodeId(9)));
    let access = watch::channel(Arc::<AccessControl>::default()).0;
    peers.enforce_revocations(access.subscribe());
    peers.set(&[(NodeId(1), server.address.into())]);
    assert_eq!(with_timeout(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
    let issued = IssuedCertificate::all(&pki.path(REGISTER))
        .unwrap()
        .into_iter()
        .find(|entry| entry.name == "n1");
    access.send_replace(revoking(&issued.unwrap().serial.to_string()));
    wait_until("the link is down because of the revocation", || {
        peers.link(NodeId(1)).err().is_some_and(|error| error.to_string().contains("revoked"))
    })
    .await;
    peers.on_peer_activity(NodeId(1));
    assert!(with_timeout(peers.first_up(&[NodeId(1)])).await.is_empty());

    pki.renew("n1", DAY, false);
    server.quic.renew(&pki.load("n1")).unwrap();
    wait_until("it has another certificate", || peers.link(NodeId(1)).is_ok()).await;
    peers.close();
}
