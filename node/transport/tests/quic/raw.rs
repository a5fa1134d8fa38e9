//! Raw QUIC peers that have valid certificates but bypass the transport, so that they can violate
//! the protocol.

use std::{net::SocketAddr, sync::Arc};

use atoll_ring::Epoch;
use atoll_wire::{
    ALPN, Frame, Hello, HelloReply, MessageKind, PROTOCOL, Reply, Request, Role,
    frame::{encode_reply, encode_request, peek_length},
};
use bytes::Bytes;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use crate::support::{CLUSTER, TestPki, envelope, loopback};

/// Dials with the named certificate, or none, and the given ALPN protocol.
pub async fn dial(
    pki: &TestPki,
    name: Option<&str>,
    alpn: &[u8],
    address: SocketAddr,
) -> Result<quinn::Connection, quinn::ConnectionError> {
    client(pki, name, alpn).connect(address, "node.atoll").unwrap().await
}

/// Creates a client endpoint with the named certificate, or none, and the given ALPN protocol.
pub fn client(pki: &TestPki, name: Option<&str>, alpn: &[u8]) -> quinn::Endpoint {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(roots(pki));
    let mut config = match name {
        Some(name) => {
            let (certificate, key) = pair(pki, name);
            builder.with_client_auth_cert(vec![certificate], key).unwrap()
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(config).unwrap()));
    let mut endpoint = quinn::Endpoint::client(loopback()).unwrap();
    endpoint.set_default_client_config(config);
    endpoint
}

/// Listens with the named certificate.
pub fn listen(pki: &TestPki, name: &str) -> quinn::Endpoint {
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
        Arc::new(roots(pki)),
        provider(),
    );
    let (certificate, key) = pair(pki, name);
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_client_cert_verifier(verifier.build().unwrap())
        .with_single_cert(vec![certificate], key)
        .unwrap();
    config.alpn_protocols = vec![ALPN.to_vec()];
    let config =
        quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(config).unwrap()));
    quinn::Endpoint::server(config, loopback()).unwrap()
}

/// Accepts a connection and replies to the hello on each channel as node 1.
pub async fn accept_with_hello(endpoint: &quinn::Endpoint) -> (quinn::Connection, Vec<RawChannel>) {
    let connection = endpoint.accept().await.unwrap().await.unwrap();
    let mut channels = Vec::new();
    for _ in atoll_wire::Channel::ALL {
        let mut channel = RawChannel::accept(&connection).await;
        channel.accept_hello().await;
        channels.push(channel);
    }
    (connection, channels)
}

/// A manually driven channel.
pub struct RawChannel {
    pub send: quinn::SendStream,
    receive: quinn::RecvStream,
}

impl RawChannel {
    pub async fn accept(connection: &quinn::Connection) -> RawChannel {
        RawChannel::new(connection.accept_bi().await.unwrap())
    }

    pub fn new((send, receive): (quinn::SendStream, quinn::RecvStream)) -> RawChannel {
        RawChannel { send, receive }
    }

    /// Replies to a hello as node 1.
    pub async fn accept_hello(&mut self) {
        self.accept_hello_with_protocol(PROTOCOL).await;
    }

    /// Replies to a hello as node 1 with the given protocol version.
    pub async fn accept_hello_with_protocol(&mut self, protocol: u16) {
        let hello = self.read().await;
        let reply = HelloReply {
            node: 1,
            cluster: CLUSTER.0,
            role: Role::Node,
            protocol,
            addresses: Vec::new(),
            request_threads: 0,
        };
        self.reply(MessageKind::Hello, hello.id, &Reply::Welcome(reply)).await;
    }

    pub async fn open(connection: &quinn::Connection) -> RawChannel {
        let (send, receive) = connection.open_bi().await.unwrap();
        RawChannel { send, receive }
    }

    /// Reads the next frame.
    pub async fn read(&mut self) -> Frame {
        let mut bytes = vec![0; 8];
        self.receive.read_exact(&mut bytes).await.unwrap();
        let length = peek_length(&bytes).unwrap().unwrap();
        bytes.resize(length, 0);
        self.receive.read_exact(&mut bytes[8..]).await.unwrap();
        Frame::parse(&bytes.into()).unwrap()
    }

    /// Opens a channel and completes the hello in the node role, without a node ID.
    pub async fn open_with_hello(
        connection: &quinn::Connection,
        channel: atoll_wire::Channel,
    ) -> RawChannel {
        Self::open_as(connection, Role::Node, channel).await
    }

    /// Opens a channel and completes the hello in this role.
    pub async fn open_as(
        connection: &quinn::Connection,
        role: Role,
        channel: atoll_wire::Channel,
    ) -> RawChannel {
        let mut opened = RawChannel::open(connection).await;
        let hello = Hello {
            channel,
            node: None,
            cluster: None,
            protocol: PROTOCOL,
            address: None,
            trusted: Vec::new(),
            is_pooled: false,
        };
        let frame = encode_request(1, &envelope(role), &Request::Hello(hello)).unwrap();
        opened.send.write_all(&frame.concat()).await.unwrap();
        assert!(matches!(opened.read().await.reply(), Ok((_, Reply::Welcome(_)))));
        opened
    }

    pub async fn reply(&mut self, kind: MessageKind, id: u64, reply: &Reply) {
        let bytes = encode_reply(kind, id, Epoch(5), reply).unwrap().concat();
        self.send.write_all(&bytes).await.unwrap();
    }
}

/// Builds a frame without any validation.
pub fn frame(kind: u8, flags: u16, header: &[u8], tail: &[u8]) -> Vec<u8> {
    let length = 14 + header.len() + tail.len();
    let mut frame = (length as u32).to_le_bytes().to_vec();
    frame.extend([1, kind]);
    frame.extend(flags.to_le_bytes());
    frame.extend(77u64.to_le_bytes());
    frame.extend((header.len() as u16).to_le_bytes());
    frame.extend(header);
    frame.extend(tail);
    frame
}

/// Returns the bytes with their request ID set to `id`, if they are long enough to have one.
pub fn with_request_id(id: u64, bytes: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    if let Some(field) = bytes.get_mut(8..16) {
        field.copy_from_slice(&id.to_le_bytes());
    }
    bytes
}

/// Returns deterministic pseudorandom bytes.
pub fn noise(seed: &str, length: usize) -> Bytes {
    let mut bytes = vec![0; length];
    blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into()
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(atoll_transport::tls::crypto_provider())
}

fn roots(pki: &TestPki) -> rustls::RootCertStore {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(pki.path("ca.pem")).unwrap()).unwrap();
    roots
}

fn pair(pki: &TestPki, name: &str) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let certificate = CertificateDer::from_pem_file(pki.path(&format!("{name}.pem")));
    let key = PrivateKeyDer::from_pem_file(pki.path(&format!("{name}.key")));
    (certificate.unwrap(), key.unwrap())
}
