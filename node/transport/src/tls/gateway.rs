//! Connections of a gateway that runs inside a node.
//!
//! Such a gateway has no certificate of its own. It presents the node's, and announces in the TLS
//! handshake, by a second ALPN identifier, that it gives up the node's role. The receiver then
//! treats it as the user [`EMBEDDED_GATEWAY`](crate::holder::EMBEDDED_GATEWAY). This is decided
//! before admission, so its requests never use the memory that is reserved for replication.

use std::{io, net::Ipv6Addr};

use atoll_wire::ALPN;
use quinn::crypto::rustls::HandshakeData;
use tokio::sync::watch;

use super::{DATAGRAM_BYTES_MAX, Quic};
use crate::{address_book::AddressBook, endpoints::Endpoints};

pub(super) fn alpn() -> Vec<u8> {
    [ALPN, b"/gateway"].concat()
}

/// Returns true if the peer of an inbound connection is an embedded gateway.
pub(crate) fn is_gateway(connection: &quinn::Connection) -> bool {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    data.is_some_and(|data| data.protocol == Some(alpn()))
}

impl Quic {
    /// Returns an outbound-only endpoint for a gateway inside this node, which runs on the calling
    /// runtime. It always uses the node's current certificate and trusted CAs.
    ///
    /// # Errors
    /// Fails if no socket can be opened.
    pub fn for_embedded_gateway(&self) -> io::Result<Quic> {
        let mut config = quinn::EndpointConfig::default();
        config.max_udp_payload_size(DATAGRAM_BYTES_MAX).expect("from 1,200 to 65,527");
        let bound = Endpoints::bind(&[(Ipv6Addr::UNSPECIFIED, 0).into()], &config, 0, None, None);
        let (endpoint, book) = (bound.map_err(|error| error.source)?, AddressBook::new(None));
        Ok(Quic {
            endpoint,
            book,
            listens: false,
            is_gateway: true,
            selector: super::next_selector(),
            ..self.clone()
        })
    }

    /// Returns a receiver that is notified after each [`Quic::renew`].
    pub fn renewals(&self) -> watch::Receiver<()> {
        self.renewals.subscribe()
    }
}
