//! The address of a node: a DNS name or an IP address, and a port.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A host and a UDP port: `db1.example.com:7400`, `10.0.0.1:7400` or `[fd00::1]:7400`.
///
/// Names are stored in lowercase and are resolved only when they are dialed. An IPv6 scope ID is
/// dropped, because it has no meaning on another machine. Serialized as text in every format.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address {
    host: Host,
    port: u16,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Host {
    Ip(IpAddr),
    Name(Arc<str>),
}

/// The maximum length of a DNS name and of one of its labels (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

impl Address {
    /// The maximum length of the text form, in bytes.
    const TEXT_BYTES_MAX: usize = NAME_BYTES_MAX + ":65535".len();

    /// Creates an address from a DNS name or an IP address without brackets.
    ///
    /// # Errors
    /// `host` is neither.
    pub fn new(host: &str, port: u16) -> Result<Address, AddressError> {
        match host.parse::<IpAddr>() {
            Ok(ip) => Ok((ip, port).into()),
            Err(_) if is_name(host) => {
                Ok(Address { host: Host::Name(host.to_ascii_lowercase().into()), port })
            }
            Err(_) => Err(AddressError::new(&format!("{host}:{port}"))),
        }
    }

    /// Returns the name, or the IP address without brackets.
    #[must_use]
    pub fn host(&self) -> String {
        match &self.host {
            Host::Ip(ip) => ip.to_string(),
            Host::Name(name) => name.to_string(),
        }
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the DNS name, or `None` if the host is an IP address.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        match &self.host {
            Host::Ip(_) => None,
            Host::Name(name) => Some(name),
        }
    }

    /// Returns the socket address, or `None` if the host is a name.
    #[must_use]
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self.host {
            Host::Ip(ip) => Some(SocketAddr::new(ip, self.port)),
            Host::Name(_) => None,
        }
    }

    /// Returns false for port 0 and for wildcard and multicast addresses, which identify no node.
    #[must_use]
    pub fn is_dialable(&self) -> bool {
        let is_group =
            matches!(self.host, Host::Ip(ip) if ip.is_unspecified() || ip.is_multicast());
        self.port != 0 && !is_group
    }
}

/// Returns true for a host name (RFC 1123, section 2.1) with an optional final dot. Underscores are
/// accepted because container runtimes generate them. The last label must not be a number: the
/// resolver would read a mistyped address such as `10.0.1` as `10.0.0.1`.
fn is_name(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && !label.starts_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    let name = host.trim_suffix('.');
    let last = name.rsplit('.').next().unwrap_or(name);
    host.len() <= NAME_BYTES_MAX
        && name.split('.').all(is_label)
        && !last.bytes().all(|byte| byte.is_ascii_digit())
}

impl<I: Into<IpAddr>> From<(I, u16)> for Address {
    fn from((ip, port): (I, u16)) -> Self {
        Address { host: Host::Ip(ip.into().to_canonical()), port }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        (address.ip(), address.port()).into()
    }
}

impl From<&Address> for Address {
    fn from(address: &Address) -> Self {
        address.clone()
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Ok(address.into());
        }
        // `u16::from_str` would accept a sign.
        let parts = text.split_once(':').filter(|(_, port)| !port.starts_with('+'));
        parts
            .and_then(|(host, port)| Address::new(host, port.parse().ok()?).ok())
            .ok_or_else(|| AddressError::new(text))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(ip) => SocketAddr::new(*ip, self.port).fmt(f),
            Host::Name(name) => f.pad(&format!("{name}:{}", self.port)),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Address {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Address {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// An error from parsing an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid address {text:?}: expected HOST:PORT, e.g. db1.example.com:7400, 10.0.0.1:7400 or \
     [fd00::1]:7400"
)]
pub struct AddressError {
    text: String,
}

impl AddressError {
    fn new(text: &str) -> Self {
        AddressError { text: text.chars().take(Address::TEXT_BYTES_MAX + 1).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_are_normalized() {
        for (text, expected) in [
            ("10.0.0.1:7400", "10.0.0.1:7400"),
            ("[FD00::1%3]:1", "[fd00::1]:1"),
            ("[::ffff:10.0.0.1]:1", "10.0.0.1:1"),
            ("Atoll-0.atoll.svc.cluster.local.:7400", "atoll-0.atoll.svc.cluster.local.:7400"),
            ("project_db_1:65535", "project_db_1:65535"),
            ("3f2a9c:1", "3f2a9c:1"),
        ] {
            let address: Address = text.parse().unwrap();
            assert_eq!(address.to_string(), expected);
            assert_eq!(Address::new(&address.host(), address.port()), Ok(address));
        }
    }

    #[test]
    fn invalid_addresses_are_rejected_by_name() {
        let long_label = format!("{}:1", "a".repeat(64));
        let long_name = format!("{}ab:1", "a.".repeat(126));
        let short = "a a: :1 a:+1 a:65536 a..b:1 .:1 -a:1 10.0.1:1 10.0.0.256:1 fd00::1:1 [a]:1 \
                     udp://a:1 é:1";
        for text in short.split(' ').chain(["", "a b:1", &long_label, &long_name]) {
            let error = text.parse::<Address>().expect_err(text);
            assert!(error.to_string().contains(&format!("{text:?}")), "{error}");
        }
    }
}
