//! Validation and defaults of the settings `listen`, `advertise`, `advertise_clients` and `join`.

use std::net::{Ipv6Addr, SocketAddr};

use atoll_ring::Address;

const DEFAULT_PORT: u16 = 7400;

/// The maximum number of listen addresses. Each has a socket with its own buffers.
const LISTEN_MAX: usize = 16;

/// Returns 1 to [`LISTEN_MAX`] distinct listen addresses.
pub(super) fn listen(setting: Option<Vec<SocketAddr>>) -> Result<Vec<SocketAddr>, String> {
    let addresses = setting.unwrap_or_else(|| vec![(Ipv6Addr::UNSPECIFIED, DEFAULT_PORT).into()]);
    if !(1..=LISTEN_MAX).contains(&addresses.len()) {
        let count = addresses.len();
        return Err(format!("listen has {count} addresses, expected 1 to {LISTEN_MAX}"));
    }
    for (index, address) in addresses.iter().enumerate() {
        if address.port() == 0 {
            return Err(format!("listen = \"{address}\": the port must not be 0"));
        }
        if addresses[..index].contains(address) {
            return Err(format!("listen contains {address} twice"));
        }
        let includes = |other: &&SocketAddr| {
            other.ip().is_unspecified()
                && (other.is_ipv4(), other.port()) == (address.is_ipv4(), address.port())
        };
        if let Some(wildcard) = addresses.iter().find(includes).filter(|other| *other != address) {
            return Err(format!("listen contains {address}, which {wildcard} already includes"));
        }
    }
    Ok(addresses)
}

/// Returns the advertised address. `listen` is the first listen address.
pub(super) fn advertise(listen: SocketAddr, setting: Option<Address>) -> Result<Address, String> {
    let address = match setting {
        Some(address) => address,
        None if listen.ip().is_unspecified() => {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            Address::new(&host, listen.port())
                .unwrap_or_else(|_| (Ipv6Addr::LOCALHOST, listen.port()).into())
        }
        None => listen.into(),
    };
    check_dialable("advertise", std::slice::from_ref(&address))?;
    Ok(address)
}

/// Rejects port 0, wildcards and multicast addresses.
pub(super) fn check_dialable(setting: &str, addresses: &[Address]) -> Result<(), String> {
    match addresses.iter().find(|address| !address.is_dialable()) {
        Some(address) => Err(format!(
            "{setting} = \"{address}\": no host can be reached at this address; use a name or the \
             IP address of one host, and its port"
        )),
        None => Ok(()),
    }
}
