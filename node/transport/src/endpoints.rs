//! The UDP sockets of a process, with one QUIC endpoint each.
//!
//! An inbound connection stays on the socket at which it arrived. On a wildcard socket, quinn sends
//! each reply from the destination address of the request (`IP_PKTINFO`), as firewalls and NATs
//! require. An outbound connection uses the socket that the routing table prefers for the peer.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Arc,
};

use futures_util::future::{join_all, select_all};
use quinn::Runtime as _;

use crate::{DialError, LinkFaults, faulty_socket::FaultySocket};

pub(crate) const SOCKET_BUFFER_BYTES: usize = 4 << 20;

/// One or more endpoints with the same configuration.
#[derive(Clone)]
pub(crate) struct Endpoints(Arc<[BoundEndpoint]>);

struct BoundEndpoint {
    endpoint: quinn::Endpoint,
    address: SocketAddr,
    /// True for an IPv6 wildcard that also carries IPv4.
    is_dual_stack: bool,
}

/// An address that cannot be bound.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address}: {source}")]
pub struct BindError {
    /// The address.
    pub address: SocketAddr,
    /// The underlying I/O error.
    pub source: io::Error,
}

impl Endpoints {
    /// Binds all addresses, of which there must be at least one. `[::]` includes IPv4, unless an
    /// IPv4 address with the same port is listed. On a system without IPv6, it means `0.0.0.0`.
    pub(crate) fn bind(
        addresses: &[SocketAddr],
        config: &quinn::EndpointConfig,
        server: Option<&quinn::ServerConfig>,
        faults: Option<&Arc<LinkFaults>>,
    ) -> Result<Self, BindError> {
        assert!(!addresses.is_empty(), "an endpoint needs an address");
        let bind = |address: SocketAddr| {
            let is_ipv4_twin =
                |other: &SocketAddr| other.is_ipv4() && other.port() == address.port();
            let is_dual_stack =
                address.ip() == Ipv6Addr::UNSPECIFIED && !addresses.iter().any(is_ipv4_twin);
            let socket = open_socket(address, is_dual_stack)?;
            let address = socket.local_addr()?;
            let runtime = Arc::new(quinn::TokioRuntime);
            let mut socket = runtime.wrap_udp_socket(socket)?;
            if let Some(faults) = faults {
                socket = Arc::new(FaultySocket::new(socket, faults.clone()));
            }
            let (config, server) = (config.clone(), server.cloned());
            let endpoint =
                quinn::Endpoint::new_with_abstract_socket(config, server, socket, runtime)?;
            Ok(BoundEndpoint { endpoint, address, is_dual_stack })
        };
        let bound = addresses
            .iter()
            .map(|&address| bind(address).map_err(|source| BindError { address, source }));
        bound.collect::<Result<_, _>>().map(Endpoints)
    }

    /// Creates an outbound-only endpoint on a wildcard socket.
    pub(crate) fn outbound(socket: Arc<dyn quinn::AsyncUdpSocket>) -> io::Result<Self> {
        let (address, runtime) = (socket.local_addr()?, Arc::new(quinn::TokioRuntime));
        let config = quinn::EndpointConfig::default();
        let endpoint = quinn::Endpoint::new_with_abstract_socket(config, None, socket, runtime)?;
        let is_dual_stack = address.is_ipv6();
        Ok(Endpoints(Arc::new([BoundEndpoint { endpoint, address, is_dual_stack }])))
    }

    fn all(&self) -> impl Iterator<Item = &quinn::Endpoint> {
        self.0.iter().map(|bound| &bound.endpoint)
    }

    /// Returns the endpoint from which to dial an address.
    pub(crate) fn toward(&self, to: SocketAddr) -> Result<&quinn::Endpoint, DialError> {
        let usable = self.0.iter().filter(|bound| {
            bound.address.is_ipv4() == to.is_ipv4() || (bound.is_dual_stack && to.is_ipv4())
        });
        let source = if self.0.len() > 1 { source_address(to) } else { None };
        let best = usable.min_by_key(|bound| {
            let ip = bound.address.ip();
            (Some(ip) != source, !ip.is_unspecified(), ip.is_loopback() != to.ip().is_loopback())
        });
        best.map(|bound| &bound.endpoint).ok_or_else(|| {
            let family = if to.is_ipv4() { "IPv4" } else { "IPv6" };
            DialError::Address(format!("{to} needs {family}, for which this process has no socket"))
        })
    }

    /// Waits for a connection attempt. Returns `None` once the endpoints are closed.
    pub(crate) async fn accept(&self) -> Option<quinn::Incoming> {
        let mut accepts: Vec<_> = self.all().map(|endpoint| Box::pin(endpoint.accept())).collect();
        // Vary the order, so that a flood on one socket cannot starve the others.
        accepts.rotate_left(self.open_connections() % self.0.len());
        select_all(accepts).await.0
    }

    /// Returns the address of the first socket.
    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0[0].endpoint.local_addr()
    }

    pub(crate) fn open_connections(&self) -> usize {
        self.all().map(quinn::Endpoint::open_connections).sum()
    }

    pub(crate) fn set_server_config(&self, config: Option<quinn::ServerConfig>) {
        self.all().for_each(|endpoint| endpoint.set_server_config(config.clone()));
    }

    pub(crate) fn close(&self, code: quinn::VarInt, reason: &[u8]) {
        self.all().for_each(|endpoint| endpoint.close(code, reason));
    }

    /// Moves the endpoints to ephemeral ports.
    pub(crate) fn release_ports(&self) -> io::Result<()> {
        // An endpoint keeps its previous socket open, so each one moves twice.
        self.0.iter().chain(&*self.0).try_for_each(|bound| {
            let mut address = bound.address;
            address.set_port(0);
            bound.endpoint.rebind(UdpSocket::bind(address)?)
        })
    }

    pub(crate) async fn wait_idle(&self) {
        join_all(self.all().map(quinn::Endpoint::wait_idle)).await;
    }
}

fn open_socket(address: SocketAddr, is_dual_stack: bool) -> io::Result<UdpSocket> {
    let domain = socket2::Domain::for_address(address);
    let socket = match socket2::Socket::new(domain, socket2::Type::DGRAM, None) {
        Err(_) if is_dual_stack => {
            return open_socket((Ipv4Addr::UNSPECIFIED, address.port()).into(), false);
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(!is_dual_stack)?;
    }
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.bind(&address.into())?;
    // The kernel silently caps the size and reports twice the granted amount.
    if socket.recv_buffer_size()? < SOCKET_BUFFER_BYTES {
        tracing::warn!(
            bytes = socket.recv_buffer_size()?,
            "the socket buffer is small and may drop packets in bursts; raise net.core.rmem_max to \
             4 MiB"
        );
    }
    Ok(socket.into())
}

/// Returns the local IP address from which the routing table reaches `to`, or `None` if there is no
/// route. No packet is sent.
pub fn source_address(to: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(to).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
