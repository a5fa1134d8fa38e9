//! Certificates that are revoked: connections end, and nobody comes in with one again.

use std::{fs, sync::Arc};

use atoll_ring::NodeId;
use atoll_transport::{
    CloseReason, Expect, Issued, Link, Peers, Quic, Transport as _, issued::REGISTER,
    removal_record,
};
use atoll_wire::{Access, AccessChange, Lane, Revocation, RevocationId, Role};
use rcgen::{CertificateParams, DistinguishedName, DnType, DnValue, Issuer, KeyPair};
use time::{Duration, OffsetDateTime};
use tokio::sync::watch;

use crate::house::{
    CLUSTER, DAY, Papers, Server, ask, loopback, ping, serve, still_served, until, within,
};

/// What everybody may do when these have just been revoked.
fn revoking(certificates: &str) -> Arc<Access> {
    let (certificates, id) = (certificates.parse().unwrap(), RevocationId(7));
    let revocation = AccessChange::Revoke(Revocation { certificates, id, only_if_known: false });
    let mut access = Access::default();
    assert_eq!(access.change(&revocation, 1, 0), Ok(true));
    Arc::new(access)
}

/// From now on.
fn revoke(server: &Server, certificates: &str) {
    server.host.access.send_replace(revoking(certificates));
}

async fn link_as_user(papers: &Papers, server: &Server) -> Result<Link, String> {
    let quic = Quic::bind(loopback(), &papers.load("user")).unwrap();
    let dialed = within(quic.dial(server.address, Expect::AnyNode, Role::Client, None)).await;
    dialed.map_err(|error| error.to_string())
}

/// A stolen certificate is of no use from the moment in which its user is revoked, on open connections either. The user gets
/// another one, in the same second.
#[tokio::test]
async fn a_revoked_user_is_out_until_there_is_another_certificate() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    papers.user(&[Role::Client]);
    let open = link_as_user(&papers, &server).await.unwrap();
    let node = crate::house::link(&papers, &server).await;
    revoke(&server, "user");
    assert_eq!(within(open.closed()).await, CloseReason::Revoked);
    let refused = link_as_user(&papers, &server).await.err().unwrap();
    assert!(refused.contains("revoked"), "{refused}");
    let turned_away = server.host.turned_away.lock().unwrap().clone();
    assert_eq!(turned_away, vec![("user".into(), "certificate revoked".into()); 2]);
    record(&papers, &server);
    papers.user(&[Role::Client]);
    link_as_user(&papers, &server).await.unwrap();
    still_served(&node).await;
}

/// Tells the authority of the server's revocations.
fn record(papers: &Papers, server: &Server) {
    let path = removal_record::path(&papers.path(""), CLUSTER);
    removal_record::update(&path, &server.host.access.borrow()).unwrap();
}

#[tokio::test]
async fn renewal_ends_a_revocation_only_with_a_new_key() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    papers.user(&[Role::Client]);
    revoke(&server, "user");
    record(&papers, &server);
    papers.renew("user", DAY, false);
    assert!(link_as_user(&papers, &server).await.is_err());
    papers.renew("user", DAY, true);
    link_as_user(&papers, &server).await.unwrap();
    papers.renew("user", DAY, false);
    link_as_user(&papers, &server).await.unwrap();
}

/// Replaces the user's certificate with one that another tool has signed with the cluster's key.
fn sign_elsewhere(papers: &Papers, dns_names: &[&str], adjust: impl Fn(&mut CertificateParams)) {
    let read = |name| fs::read_to_string(papers.path(name)).unwrap();
    let key = |name| KeyPair::from_pem(&read(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), key("ca.key")).unwrap();
    let names = dns_names.iter().chain(&["client.atoll"]).map(|name| (*name).to_owned());
    let mut params = CertificateParams::new(names.collect::<Vec<_>>()).unwrap();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, "atoll user");
    adjust(&mut params);
    let signed = params.signed_by(&key("user.key"), &issuer).unwrap();
    fs::write(papers.path("user.pem"), signed.pem()).unwrap();
}

#[tokio::test]
async fn revoking_a_name_rejects_certificates_of_any_issuer() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    papers.user(&[Role::Client]);
    let check = async |case: &str, name: &str| {
        server.host.access.send_replace(Arc::default());
        let open = link_as_user(&papers, &server).await.expect(case);
        revoke(&server, name);
        assert_eq!(within(open.closed()).await, CloseReason::Revoked, "{case}");
        let refused = link_as_user(&papers, &server).await.err().expect(case);
        assert!(refused.contains("revoked"), "{case}: {refused}");
    };
    let random = 0x5c1f_9a7e_30b2_4d68_a1c3_e5f7_092b_4d6f_u128.to_be_bytes();
    let year_2100 = (4_102_444_800_000_u128 << 80).to_be_bytes();
    for serial in [&random[..], &year_2100, &[1], &[0x7f; 20]] {
        sign_elsewhere(&papers, &[], |params| params.serial_number = Some(serial.to_vec().into()));
        check(&format!("serial {serial:x?}"), "user").await;
    }
    let second_common_name = DnType::CustomDnType(vec![2, 5, 4, 3]);
    sign_elsewhere(&papers, &[], |params| {
        let subject = &mut params.distinguished_name;
        subject.push(DnType::OrganizationName, "Example");
        subject.push(DnType::CommonName, DnValue::PrintableString("staff".try_into().unwrap()));
        subject.push(second_common_name.clone(), "user");
    });
    check("two common names", "user").await;
    for (common_name, typed) in [("atoll user ", "user"), ("Ann M. Müller", "Ann M. Müller")] {
        sign_elsewhere(&papers, &[], |params| {
            params.distinguished_name.push(DnType::CommonName, common_name);
        });
        check(common_name, typed).await;
    }
    sign_elsewhere(&papers, &["node.atoll", "N7.node.atoll"], |_| {});
    check("a node under another common name", "n7").await;

    // Signed after the revocation, which its dates would suggest for a post-dated one too.
    revoke(&server, "user");
    let recently = OffsetDateTime::now_utc() - Duration::seconds(1);
    sign_elsewhere(&papers, &[], |params| params.not_before = recently);
    assert!(link_as_user(&papers, &server).await.is_err());
    sign_elsewhere(&papers, &[&RevocationId(7).to_string()], |_| {});
    link_as_user(&papers, &server).await.unwrap();
}

#[tokio::test]
async fn certificate_that_could_not_be_revoked_by_name_is_rejected() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    papers.user(&[Role::Client]);
    let bmp = DnValue::BmpString("atoll user".try_into().unwrap());
    for name in [" ".into(), "@everybody".into(), bmp] {
        sign_elsewhere(&papers, &[], |params| {
            params.distinguished_name.push(DnType::CommonName, name.clone());
        });
        assert!(link_as_user(&papers, &server).await.is_err(), "{name:?}");
    }
    sign_elsewhere(&papers, &["*.node.atoll"], |_| {});
    assert!(link_as_user(&papers, &server).await.is_err());
}

#[test]
fn removal_record_accumulates_and_detects_corruption() {
    let folder = tempfile::tempdir().unwrap();
    let path = removal_record::path(folder.path(), CLUSTER);
    removal_record::update(&path, &Access::default()).unwrap();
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

/// One certificate of several: the serial number says which. Renewing gives another number, also for the same key.
#[tokio::test]
async fn one_certificate_is_revoked_by_its_number() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    let node = crate::house::link(&papers, &server).await;
    ask(&node, Lane::Control, &ping()).await.unwrap();
    let serial = server.host.seen()[0].2.holder.serial;
    revoke(&server, &serial.to_string());
    assert_eq!(within(node.closed()).await, CloseReason::Revoked);
    papers.renew("n9", DAY, false);
    still_served(&crate::house::link(&papers, &server).await).await;
}

/// A node does not speak to a member either whose certificate is revoked, until that one shows another.
#[tokio::test]
async fn nobody_connects_to_a_revoked_node() {
    let papers = Papers::new();
    let server = serve(&papers, 1);
    let quic = Quic::bind(loopback(), &papers.node(9)).unwrap();
    let peers = Peers::new(quic, Role::Node, Some(NodeId(9)));
    let access = watch::channel(Arc::<Access>::default()).0;
    peers.obey(access.subscribe());
    peers.set(&[(NodeId(1), server.address)]);
    assert_eq!(within(peers.first_up(&[NodeId(1)])).await, [NodeId(1)]);
    let shown =
        Issued::all(&papers.path(REGISTER)).unwrap().into_iter().find(|one| one.name == "n1");
    access.send_replace(revoking(&shown.unwrap().serial.to_string()));
    until("the link has ended for good", || {
        peers.link(NodeId(1)).err().is_some_and(|error| error.to_string().contains("revoked"))
    })
    .await;
    peers.heard_from(NodeId(1));
    assert!(within(peers.first_up(&[NodeId(1)])).await.is_empty());

    papers.renew("n1", DAY, false);
    server.quic.renew(&papers.load("n1")).unwrap();
    until("it has another certificate", || peers.link(NodeId(1)).is_ok()).await;
    peers.close();
}
