//! Allocates ports for a testnet: consecutive UDP ports, one per node. The first is also used for
//! TCP.
//!
//! Blocks start at the base port and then every 10 ports, or every 100 for more than ten nodes.
//! With the default base of 7401, n3 listens on 7403, or on 7413 in a second testnet. A block is
//! available if all its ports can be bound and none is recorded by another testnet, running or not.

use std::{
    net::{Ipv4Addr, TcpListener, UdpSocket},
    ops::Range,
};

/// The default base port.
pub const BASE_PORT: u16 = 7401;

/// No block of ports is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot find {nodes} consecutive free UDP ports at or above {base_port}")]
pub struct NoPorts {
    /// The port at which the search began.
    pub base_port: u16,
    /// The number of ports needed.
    pub nodes: u32,
}

/// Returns the first port of the first available block at or above `base_port`.
///
/// `taken` are the ports of other testnets, and `is_free` tests whether a port can be bound.
pub(crate) fn first_free(
    base_port: u16,
    nodes: u32,
    taken: &[Range<u32>],
    is_free: impl Fn(u16) -> bool,
) -> Result<u16, NoPorts> {
    (base_port..=u16::MAX)
        .step_by(stride(nodes))
        .find(|first| {
            block(*first, nodes).all(|port| {
                !taken.iter().any(|block| block.contains(&port))
                    && u16::try_from(port).is_ok_and(&is_free)
            })
        })
        .ok_or(NoPorts { base_port, nodes })
}

/// Returns the ports of a testnet that starts at port `first`.
pub(crate) fn block(first: u16, nodes: u32) -> Range<u32> {
    u32::from(first)..u32::from(first) + nodes
}

/// Returns the distance between blocks.
pub(crate) fn stride(nodes: u32) -> usize {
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

/// Returns true if the port is free for UDP and TCP. A new testnet needs both, because its gateway
/// uses n1's port number.
pub(crate) fn is_unused(port: u16) -> bool {
    is_free(port) && is_free_for_tcp(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_free_skips_bound_and_reserved_blocks() {
        let check = |nodes: u32, used: &[u16], taken: &[Range<u32>], expected| {
            let first = first_free(7401, nodes, taken, |port| !used.contains(&port));
            assert_eq!(first.ok(), expected, "{nodes} {used:?} {taken:?}");
        };
        check(5, &[], &[], Some(7401));
        check(5, &[7400, 7406], &[], Some(7401));
        check(5, &[7405], &[], Some(7411));
        check(5, &[7401, 7412], &[], Some(7421));
        // a stopped testnet keeps its ports
        check(5, &[], &[block(7401, 5)], Some(7411));
        check(5, &[7411], &[block(7401, 5)], Some(7421));
        // a large testnet spans several blocks
        check(3, &[], &[block(7401, 25)], Some(7431));
        check(11, &[], &[block(7411, 3)], Some(7501));
        // nothing left
        assert!(first_free(65_533, 5, &[], |_| true).is_err());
        assert_eq!(first_free(65_531, 5, &[], |_| true), Ok(65_531));
    }

    #[test]
    fn bound_port_is_not_free() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = socket.local_addr().unwrap().port();
        assert!(!is_free(port));
        let first = first_free(port, 1, &[], is_free);
        assert!(first != Ok(port));
    }
}
