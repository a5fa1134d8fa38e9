//! Tests of almost-valid certificates, presented by clients and by servers, both on a first
//! connection and right after a valid one.
//!
//! The attacker also has a valid certificate, reuses one endpoint and TLS configuration, caches
//! sessions and requests early data. No TLS state from the valid connection may help the forged
//! one.

use std::sync::{Arc, Mutex};

use atoll_ring::NodeId;
use atoll_transport::{DialError, ExpectedPeer, Identity, Quic};
use atoll_wire::{
    ALPN, Channel, ErrorCode, Hello, MessageKind, PROTOCOL, Reply, Request, Role,
    frame::encode_request,
};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose as Usage, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use rustls::{
    SignatureScheme,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer},
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use time::{Duration, OffsetDateTime};

use crate::{
    raw,
    support::{TestServer, envelope, loopback, sample_request, serve_as, with_timeout},
};

/// Returns the forged certificates with their descriptions.
fn forgeries(ca: &Ca) -> Vec<(&'static str, KeyAndChain)> {
    let now = OffsetDateTime::now_utc();
    let node = || leaf(&["node.atoll", "n1.node.atoll"], &BOTH);
    let mut expired = node();
    (expired.not_before, expired.not_after) = (now - Duration::days(2), now - Duration::days(1));
    let mut early = node();
    (early.not_before, early.not_after) = (now + Duration::days(1), now + Duration::days(2));
    let (other, same_name) = (Ca::named("another authority"), Ca::named(NAME));
    let self_signed = {
        let key = KeyPair::generate().unwrap();
        let signed = node().self_signed(&key).unwrap();
        key_and_chain(vec![signed.der().clone()], &key)
    };
    let by_a_leaf = {
        // The holder of a valid certificate uses it to sign another.
        let key = KeyPair::generate().unwrap();
        let params = node();
        let intermediate = params.signed_by(&key, &ca.issuer).unwrap();
        let leaf_key = KeyPair::generate().unwrap();
        let signed = node().signed_by(&leaf_key, &Issuer::new(params, &key)).unwrap();
        key_and_chain(vec![signed.der().clone(), intermediate.der().clone()], &leaf_key)
    };
    let by_a_ca_of_a_leaf = {
        // The same, but the signer claims to be a CA, which the real authority never certified.
        let key = KeyPair::generate().unwrap();
        let mut params = node();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let intermediate = params.self_signed(&key).unwrap();
        let leaf_key = KeyPair::generate().unwrap();
        let signed = node().signed_by(&leaf_key, &Issuer::new(params, &key)).unwrap();
        key_and_chain(vec![signed.der().clone(), intermediate.der().clone()], &leaf_key)
    };
    let stolen = {
        // Another holder's certificate, without its key.
        let good = ca.sign(node());
        key_and_chain(good.cert.clone(), &KeyPair::generate().unwrap())
    };
    vec![
        ("expired", ca.sign(expired)),
        ("not yet valid", ca.sign(early)),
        ("from another authority", other.sign(node())),
        ("from an authority with the same name but another key", same_name.sign(node())),
        ("self-signed", self_signed),
        ("signed by a valid leaf", by_a_leaf),
        ("signed by a leaf that claims to be a CA", by_a_ca_of_a_leaf),
        ("stolen, without the key", stolen),
    ]
}

/// Each forgery is rejected on a fresh endpoint and on one that was just accepted, even with early
/// data. None of their requests reaches the handler, and the valid certificate keeps working.
#[tokio::test]
async fn forged_client_certificates_are_rejected() {
    let ca = Ca::named(NAME);
    let server = ca.serve();
    let good = ca.sign(leaf(&["client.atoll"], &[Usage::ClientAuth]));
    let mut bad = forgeries(&ca);
    let only_server = leaf(&["node.atoll", "n1.node.atoll"], &[Usage::ServerAuth]);
    bad.push(("for accepting connections only", ca.sign(only_server)));
    for (case, forged) in bad {
        for after_valid_connection in [false, true] {
            let forger = Forger::new(&ca);
            if after_valid_connection {
                forger.set_certificate(Some(good.clone()));
                assert_accepted(&forger, &server).await;
            }
            forger.set_certificate(Some(forged.clone()));
            assert_rejected(&forger, &server, case).await;
            forger.set_certificate(None);
            assert_rejected(&forger, &server, "none at all").await;
            forger.set_certificate(Some(good.clone()));
            assert_accepted(&forger, &server).await;
        }
    }
    assert!(server.stub.requests().is_empty(), "no request may reach the handler");
}

/// Each forgery is rejected both before and after a valid connection to the same address.
#[tokio::test]
async fn forged_server_certificates_are_rejected() {
    let ca = Ca::named(NAME);
    let good = ca.sign(leaf(&["node.atoll", "n1.node.atoll"], &BOTH));
    let mut bad = forgeries(&ca);
    bad.extend([
        ("a client's", ca.sign(leaf(&["client.atoll"], &[Usage::ClientAuth]))),
        ("a client's that may accept", ca.sign(leaf(&["client.atoll"], &BOTH))),
        ("another node's", ca.sign(leaf(&["node.atoll", "n2.node.atoll"], &BOTH))),
        ("for opening connections only", {
            ca.sign(leaf(&["node.atoll", "n1.node.atoll"], &[Usage::ClientAuth]))
        }),
    ]);
    let certificate = SwappableCertificate::default();
    let endpoint = ca.listen(&certificate);
    let address = endpoint.local_addr().unwrap();
    tokio::spawn(accept_all(endpoint));
    let quic = Quic::bind(loopback(), &ca.identity("client.atoll", &[Usage::ClientAuth])).unwrap();
    let dial =
        || with_timeout(quic.dial(address, ExpectedPeer::Node(NodeId(1)), Role::Client, None));
    for (case, forged) in bad {
        certificate.replace(Some(forged));
        for _ in 0..2 {
            match dial().await.err() {
                Some(DialError::Handshake(_) | DialError::Clock) => {}
                other => panic!("a certificate {case}: {other:?}"),
            }
            // Connect successfully, so that the second round follows a valid connection.
            let bad = certificate.replace(Some(good.clone()));
            drop(dial().await.unwrap());
            certificate.replace(bad);
        }
    }
}

/// The authority signed these certificates, so the handshake succeeds, but every request is
/// rejected.
#[tokio::test]
async fn valid_certificate_with_wrong_identity_is_not_permitted() {
    let ca = Ca::named(NAME);
    let server = ca.serve();
    let cases = [
        ("of n2 claiming to be n1", vec!["node.atoll", "n2.node.atoll"], Role::Node, Some(1)),
        ("a client's as a node", vec!["client.atoll"], Role::Node, None),
        ("an operator's as a client", vec!["operator.atoll"], Role::Client, None),
        ("without a role", vec!["web.example"], Role::Client, None),
        ("without a name", vec![], Role::Client, None),
        ("n1's number and no role", vec!["n1.node.atoll"], Role::Node, Some(1)),
    ];
    for (case, names, role, node) in cases {
        let forger = Forger::new(&ca);
        forger.set_certificate(Some(ca.sign(leaf(&names, &BOTH))));
        let connection = forger.connect(&server).await.unwrap();
        let mut channel = raw::RawChannel::open(&connection).await;
        let hello = Request::Hello(Hello {
            channel: Channel::Request,
            node,
            cluster: None,
            protocol: PROTOCOL,
            address: None,
            trusted: Vec::new(),
            is_pooled: false,
        });
        for request in
            [hello, sample_request(MessageKind::Get), sample_request(MessageKind::Replicate)]
        {
            let frame = encode_request(1, &envelope(role), &request).unwrap().concat();
            channel.send.write_all(&frame).await.unwrap();
            let Ok((_, Reply::Failed(failure))) = with_timeout(channel.read()).await.reply() else {
                panic!("a certificate {case} was answered");
            };
            assert_eq!(failure.code, ErrorCode::NotPermitted, "{case}");
        }
    }
    assert!(server.stub.requests().is_empty());
}

async fn assert_accepted(forger: &Forger, server: &TestServer) {
    let connection = forger.connect(server).await.unwrap();
    let mut channel = raw::RawChannel::open(&connection).await;
    channel.send.write_all(&hello()).await.unwrap();
    assert!(matches!(with_timeout(channel.read()).await.reply(), Ok((_, Reply::Welcome(_)))));
    connection.close(0u32.into(), b"");
}

async fn assert_rejected(forger: &Forger, server: &TestServer, case: &str) {
    // In TLS 1.3, the client completes the handshake before the server has verified its
    // certificate.
    let Ok(connection) = forger.connect(server).await else { return };
    if let Ok((mut send, _receive)) = connection.open_bi().await {
        let _ = send.write_all(&hello()).await;
        let end = with_timeout(connection.closed()).await;
        assert!(matches!(end, quinn::ConnectionError::ConnectionClosed(_)), "{case}: {end}");
    }
}

fn hello() -> Vec<u8> {
    let hello = Request::Hello(Hello {
        channel: Channel::Request,
        node: None,
        cluster: None,
        protocol: PROTOCOL,
        address: None,
        trusted: Vec::new(),
        is_pooled: false,
    });
    encode_request(1, &envelope(Role::Client), &hello).unwrap().concat()
}

/// Accepts every connection and replies to its hellos as node 1.
async fn accept_all(endpoint: quinn::Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            let Ok(connection) = incoming.await else { return };
            let mut channels = Vec::new();
            while let Ok(stream) = connection.accept_bi().await {
                let mut channel = raw::RawChannel::new(stream);
                channel.accept_hello().await;
                channels.push(channel);
            }
        });
    }
}

/// A test authority that signs arbitrary certificates.
struct Ca {
    issuer: CertifiedIssuer<'static, KeyPair>,
}

const NAME: &str = "atoll authority of test";
const BOTH: [Usage; 2] = [Usage::ServerAuth, Usage::ClientAuth];

type KeyAndChain = Arc<CertifiedKey>;

impl Ca {
    fn named(name: &str) -> Ca {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().unwrap();
        Ca { issuer: CertifiedIssuer::self_signed(params, key).unwrap() }
    }

    fn sign(&self, params: CertificateParams) -> KeyAndChain {
        let key = KeyPair::generate().unwrap();
        let signed = params.signed_by(&key, &self.issuer).unwrap();
        key_and_chain(vec![signed.der().clone()], &key)
    }

    /// Issues a certificate and loads it as an `Identity`.
    fn identity(&self, names: &str, usages: &[Usage]) -> Identity {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let [ca, certificate, key] = ["ca.pem", "it.pem", "it.key"].map(|n| dir.path().join(n));
        let pair = KeyPair::generate().unwrap();
        let names: Vec<&str> = names.split(' ').collect();
        let signed = leaf(&names, usages).signed_by(&pair, &self.issuer).unwrap();
        std::fs::write(&ca, self.issuer.pem()).unwrap();
        std::fs::write(&certificate, signed.pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        Identity::load(&ca, &certificate, &key).unwrap()
    }

    fn serve(&self) -> TestServer {
        serve_as(&self.identity("node.atoll n1.node.atoll", &BOTH), 1)
    }

    fn roots(&self) -> rustls::RootCertStore {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(self.issuer.der().clone()).unwrap();
        roots
    }

    /// Starts a server with the rustls defaults, which issue tickets and resume sessions.
    fn listen(&self, certificate: &SwappableCertificate) -> quinn::Endpoint {
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(certificate.clone()));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.max_early_data_size = u32::MAX;
        let config = QuicServerConfig::try_from(config).unwrap();
        quinn::Endpoint::server(quinn::ServerConfig::with_crypto(Arc::new(config)), loopback())
            .unwrap()
    }
}

fn leaf(names: &[&str], usages: &[Usage]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = usages.to_vec();
    params.not_before = OffsetDateTime::now_utc() - Duration::hours(1);
    params.not_after = OffsetDateTime::now_utc() + Duration::days(1);
    params
}

fn key_and_chain(chain: Vec<CertificateDer<'static>>, key: &KeyPair) -> KeyAndChain {
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let key = rustls::crypto::ring::sign::any_supported_type(&key).unwrap();
    Arc::new(CertifiedKey::new(chain, key))
}

/// A certificate resolver whose certificate can be replaced.
#[derive(Clone, Debug, Default)]
struct SwappableCertificate(Arc<Mutex<Option<KeyAndChain>>>);

impl SwappableCertificate {
    fn replace(&self, certificate: Option<KeyAndChain>) -> Option<KeyAndChain> {
        std::mem::replace(&mut *self.0.lock().unwrap(), certificate)
    }

    fn current(&self) -> Option<KeyAndChain> {
        self.0.lock().unwrap().clone()
    }
}

impl ResolvesClientCert for SwappableCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<KeyAndChain> {
        self.current()
    }

    fn has_certs(&self) -> bool {
        self.current().is_some()
    }
}

impl ResolvesServerCert for SwappableCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<KeyAndChain> {
        self.current()
    }
}

/// A client that caches sessions and can switch certificates.
struct Forger {
    certificate: SwappableCertificate,
    endpoint: quinn::Endpoint,
}

impl Forger {
    fn new(ca: &Ca) -> Forger {
        let certificate = SwappableCertificate::default();
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(ca.roots())
            .with_client_cert_resolver(Arc::new(certificate.clone()));
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.enable_early_data = true;
        let config = QuicClientConfig::try_from(config).unwrap();
        let mut endpoint = quinn::Endpoint::client(loopback()).unwrap();
        endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(config)));
        Forger { certificate, endpoint }
    }

    fn set_certificate(&self, certificate: Option<KeyAndChain>) {
        self.certificate.replace(certificate);
    }

    /// Connects, and asserts that there is no session to resume with early data.
    async fn connect(
        &self,
        server: &TestServer,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        let connecting = self.endpoint.connect(server.address, "node.atoll").unwrap();
        match connecting.into_0rtt() {
            Ok(_) => panic!("a resumable session exists"),
            Err(connecting) => with_timeout(connecting).await,
        }
    }
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(atoll_transport::tls::crypto_provider())
}
