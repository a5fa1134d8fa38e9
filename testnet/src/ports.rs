//! Allocates ports for a testnet: consecutive ports, one per node, for UDP and for monitoring over
//! TCP. The first gateway uses the TCP port before the first, and all others those after the last.
//!
//! Blocks start at the base port and then every 10 ports, or every 100 for more than ten nodes.
//! With the default base of 7401, n3 listens on 7403, or on 7413 in a second testnet. A block is
//! available if all its ports can be bound and none is recorded by another testnet, running or not,
//! or reserved by a concurrent command.

#[cfg(target_os = "linux")]
use std::os::unix::net::UnixDatagram;
use std::{
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
};

use atoll_cli::exit::{CliError, CliResult};

use crate::{StateDir, membership::MembershipChanges, spec::TestnetSpec};

/// The default base port.
pub const BASE_PORT: u16 = 7401;

/// Returns the error for a search that began at `base_port` and found no block of free ports.
pub(crate) fn exhausted(base_port: u16, nodes: u32) -> CliError {
    CliError::refused(format!(
        "cannot find {nodes} consecutive free UDP ports at or above {base_port}"
    ))
}

/// Keeps other commands from choosing or probing a port until its node has bound it.
///
/// On Linux, the reservation is a socket in the abstract namespace. It therefore has the same scope
/// as the port, whatever the user and the state directory, and it ends with the process. Other
/// systems have no reservations and rely on the retries of `up`.
pub(crate) struct PortReservation {
    #[cfg(target_os = "linux")]
    _socket: Option<UnixDatagram>,
}

impl PortReservation {
    /// Reserves a port that is free for UDP and TCP. Returns `None` if the port is in use or
    /// already reserved.
    pub(crate) fn acquire(port: u16) -> Option<PortReservation> {
        // Probe only under the reservation, because a probe would make a starting node's bind fail.
        PortReservation::exclude_others(port).filter(|_| is_free(port) && is_free_for_tcp(port))
    }

    #[cfg(target_os = "linux")]
    fn exclude_others(port: u16) -> Option<PortReservation> {
        use std::os::{linux::net::SocketAddrExt as _, unix::net::SocketAddr};
        let address = SocketAddr::from_abstract_name(format!("atoll-testnet-port-{port}"));
        match address.and_then(|address| UnixDatagram::bind_addr(&address)) {
            Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => None,
            // A sandbox may forbid abstract sockets. The port is then used without a reservation.
            socket => Some(PortReservation { _socket: socket.ok() }),
        }
    }

    #[cfg(not(target_os = "linux"))]
    fn exclude_others(_: u16) -> Option<PortReservation> {
        Some(PortReservation {})
    }
}

/// Sets `first_port` to the first available block at or above it, and reserves the block. It has
/// room for the initial nodes, the gateways and `added_nodes` more nodes.
pub(crate) fn allocate(
    state_dir: &StateDir,
    spec: &mut TestnetSpec,
    added_nodes: usize,
) -> CliResult<Vec<PortReservation>> {
    let count = spec.port_count() + added_nodes as u32;
    let taken = of_testnets(state_dir, Some(&spec.name))?;
    let (first, reservations) =
        first_free(spec.first_port, count, &taken, PortReservation::acquire)?;
    spec.first_port = first;
    Ok(reservations)
}

/// Returns the ports of all testnets, running or not, except for the one named `excluded`.
pub(crate) fn of_testnets(
    state_dir: &StateDir,
    excluded: Option<&str>,
) -> CliResult<Vec<Range<u32>>> {
    let mut taken = Vec::new();
    for name in state_dir.names()?.iter().filter(|name| Some(name.as_str()) != excluded) {
        let dir = state_dir.entry(name)?;
        // Skip unreadable testnets, whose ports are unknown.
        if let Ok(Some(spec)) = TestnetSpec::load(&dir) {
            taken.push(block(gateway_port(spec.first_port), spec.port_count() + 1));
            let changes = MembershipChanges::load(&dir).unwrap_or_default();
            taken.extend(changes.added.iter().map(|added| block(added.port, 1)));
        }
    }
    Ok(taken)
}

/// Finds the first available block at or above `base_port`. Returns its first port and the
/// reservation of each port.
///
/// `taken` are the ports of other testnets. `reserve` returns `None` if a port is not available.
fn first_free<R>(
    base_port: u16,
    nodes: u32,
    taken: &[Range<u32>],
    reserve: impl Fn(u16) -> Option<R>,
) -> CliResult<(u16, Vec<R>)> {
    let is_taken = |port| taken.iter().any(|block| block.contains(&port));
    (base_port..=u16::MAX)
        .step_by(stride(nodes).into())
        .filter(|first| !block(gateway_port(*first), nodes + 1).any(is_taken))
        .find_map(|first| {
            let reservations = block(first, nodes).map(|port| reserve(port.try_into().ok()?));
            Some((first, reservations.collect::<Option<_>>()?))
        })
        .ok_or_else(|| exhausted(base_port, nodes).hint("use a lower --base-port"))
}

/// Returns the ports of a testnet that starts at port `first`.
pub(crate) fn block(first: u16, nodes: u32) -> Range<u32> {
    u32::from(first)..u32::from(first) + nodes
}

/// Returns the TCP port of the HTTP gateway of a testnet that starts at port `first`.
pub(crate) fn gateway_port(first: u16) -> u16 {
    first.saturating_sub(1)
}

/// Returns the distance between blocks.
pub(crate) fn stride(nodes: u32) -> u16 {
    if nodes <= 10 { 10 } else { 100 }
}

/// Returns true if the UDP port can be bound.
pub(crate) fn is_free(port: u16) -> bool {
    UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

/// Returns true if the TCP port can be bound.
pub(crate) fn is_free_for_tcp(port: u16) -> bool {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_free_skips_bound_and_reserved_blocks() {
        let check = |nodes: u32, used: &[u16], taken: &[Range<u32>], expected| {
            let first =
                first_free(7401, nodes, taken, |port| (!used.contains(&port)).then_some(()));
            assert_eq!(first.ok().map(|(first, _)| first), expected, "{nodes} {used:?} {taken:?}");
        };
        check(5, &[], &[], Some(7401));
        check(5, &[7400, 7406], &[], Some(7401));
        check(5, &[7405], &[], Some(7411));
        check(5, &[7401, 7412], &[], Some(7421));
        // a stopped testnet keeps its ports
        check(5, &[], &[block(7401, 5)], Some(7411));
        check(5, &[7411], &[block(7401, 5)], Some(7421));
        // the gateway's port belongs to n10 of another testnet
        check(3, &[], &[block(7401, 10)], Some(7421));
        // a large testnet spans several blocks
        check(3, &[], &[block(7401, 25)], Some(7431));
        check(11, &[], &[block(7411, 3)], Some(7501));
        // nothing left
        assert!(first_free(65_533, 5, &[], Some).is_err());
        assert_eq!(
            first_free(65_531, 5, &[], Some).ok(),
            Some((65_531, (65_531..=65_535).collect()))
        );
    }

    #[test]
    fn bound_port_is_not_free() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = socket.local_addr().unwrap().port();
        assert!(!is_free(port));
        assert!(PortReservation::acquire(port).is_none());
    }
}
