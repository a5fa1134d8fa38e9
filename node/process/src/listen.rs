//! The sockets of a node, and the address that it advertises for them.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{Address, View};
pub(crate) use atoll_transport::BindError;
use atoll_transport::{Identity, LinkFaults, Quic, resolve, source_address};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::config::NodeConfig;

/// The time for which a port may still be held by a process that is exiting.
const IN_USE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time for which an IP address may still be missing at boot, for example during DHCP.
const UNASSIGNED_TIMEOUT: Duration = Duration::from_secs(120);

const RETRY_DELAY: Duration = Duration::from_millis(200);

const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Binds all listen addresses. Retries for a limited time if one is in use or not yet assigned.
pub(crate) async fn bind(
    config: &NodeConfig,
    identity: &Identity,
    faults: Option<Arc<LinkFaults>>,
) -> Result<Quic, BindError> {
    let quic = retry(|| Quic::bind_all(&config.listen, identity, faults.clone())).await?;
    quic.set_congestion_control(config.congestion_control);
    Ok(quic)
}

async fn retry<T>(mut bind: impl FnMut() -> Result<T, BindError>) -> Result<T, BindError> {
    let started = Instant::now();
    let mut next_warning = started;
    loop {
        let error = match bind() {
            Ok(bound) => return Ok(bound),
            Err(error) => error,
        };
        let timeout = match error.source.kind() {
            ErrorKind::AddrInUse => IN_USE_TIMEOUT,
            ErrorKind::AddrNotAvailable => UNASSIGNED_TIMEOUT,
            _ => Duration::ZERO,
        };
        if started.elapsed() >= timeout {
            return Err(error);
        }
        if Instant::now() >= next_warning {
            let BindError { address, source } = error;
            tracing::warn!(%address, error = %source, ?timeout, "cannot listen yet; retrying");
            next_warning = Instant::now() + WARNING_INTERVAL;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns the address that the node advertises. Unless the settings determine it, this is the
/// first of:
///
/// 1. its address in the view, if that is in `join` or still leads to this host
/// 2. an entry of `join` that leads to this host
/// 3. its name in the view, whose DNS record may not have been updated yet
/// 4. the IP address from which this host reaches the other nodes
/// 5. the host name, which comes last because other hosts often cannot resolve it
pub async fn advertised(config: &NodeConfig, view: Option<&View>) -> Address {
    if !config.is_advertise_guessed {
        return config.advertise.clone();
    }
    let members = view.map_or_default(View::members);
    let current = view.and_then(|view| view.member(config.node)).map(|member| &member.address);
    let is_own = |sockets: &[SocketAddr]| {
        let is_listened_on = |socket: &SocketAddr| {
            is_local(*socket) && config.listen.iter().any(|listen| listen.port() == socket.port())
        };
        !sockets.is_empty() && sockets.iter().all(is_listened_on)
    };
    if let Some(current) = current
        && ((current.name().is_some() && config.join.contains(current))
            || is_own(&resolve(current).await.unwrap_or_default()))
    {
        return current.clone();
    }
    let seeds: Vec<_> = join_all(config.join.iter().map(resolve))
        .await
        .into_iter()
        .map(Result::unwrap_or_default)
        .collect();
    // A single entry is a name for the whole cluster, even while it resolves to one node.
    if let Some(index) = seeds.iter().position(|sockets| is_own(sockets) && seeds.len() > 1) {
        return config.join[index].clone();
    }
    if let Some(name) = current.filter(|at| at.name().is_some() && **at != config.advertise) {
        return name.clone();
    }
    let peers = members.iter().filter_map(|member| member.address.socket_addr());
    let targets = seeds.into_iter().flatten().chain(peers).chain(DEFAULT_ROUTES);
    let mut sources = targets.filter_map(source_address).filter(|ip| !ip.is_loopback());
    let found = sources.find_map(|ip| {
        let mut wildcards = config.listen.iter().filter(|listen| listen.ip().is_unspecified());
        let listen = wildcards.find(|listen| ip.is_ipv4() || listen.is_ipv6())?;
        Some((ip, listen.port()).into())
    });
    found.unwrap_or_else(|| config.advertise.clone())
}

/// Addresses that are reserved for documentation, so that only a default route leads to them.
const DEFAULT_ROUTES: [SocketAddr; 2] = [
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 1),
    SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)), 1),
];

/// Returns true if the IP address belongs to this host.
fn is_local(socket: SocketAddr) -> bool {
    let can_bind = |at: SocketAddr| UdpSocket::bind((at.ip(), 0)).is_ok();
    // With `ip_nonlocal_bind`, every address can be bound. The route then decides, although it does
    // not reveal secondary addresses.
    if can_bind(DEFAULT_ROUTES[usize::from(socket.is_ipv6())]) {
        socket.ip().is_loopback() || source_address(socket) == Some(socket.ip())
    } else {
        can_bind(socket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome and its time in seconds if binding fails for the given time.
    async fn fails_for(kind: ErrorKind, seconds: u64) -> (bool, u64) {
        let started = Instant::now();
        let outcome = retry(|| match started.elapsed().as_secs() < seconds {
            true => Err(BindError { address: DEFAULT_ROUTES[0], source: kind.into() }),
            false => Ok(()),
        });
        (outcome.await.is_ok(), started.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn transient_bind_errors_are_retried_for_a_limited_time() {
        assert_eq!(fails_for(ErrorKind::AddrInUse, 3).await, (true, 3));
        assert_eq!(fails_for(ErrorKind::AddrInUse, 999).await, (false, 10));
        assert_eq!(fails_for(ErrorKind::AddrNotAvailable, 60).await, (true, 60));
        assert_eq!(fails_for(ErrorKind::AddrNotAvailable, 999).await, (false, 120));
        assert_eq!(fails_for(ErrorKind::PermissionDenied, 1).await, (false, 0));
    }
}
