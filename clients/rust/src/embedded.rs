//! The client of a gateway that runs inside a node.

use std::net::SocketAddr;

use atoll_ring::{Address, ClusterId, Member, NodeId};
use atoll_transport::Quic;
use futures_util::future::BoxFuture;

use crate::{
    Client, ConnectError, connect::unreachable, discovery::Dialer, network::Network,
    random::Random, seeds::SeedUpdater,
};

/// The node in whose process a client runs.
pub(crate) struct HostNode {
    pub(crate) id: NodeId,
    /// Its advertised address may be unreachable from its own host, e.g. behind NAT.
    local_address: Address,
}

impl HostNode {
    /// Returns the address at which the host reaches a member.
    pub(crate) fn address_of(&self, member: &Member) -> Address {
        if member.id == self.id { &self.local_address } else { &member.address }.clone()
    }
}

impl Client {
    /// Connects a gateway inside `node`, whose endpoint is `quic` and which listens on `address`.
    ///
    /// The client presents the node's current certificate but acts as the user `embedded-gateway`.
    /// It is served only while the node is a member whose certificate is not revoked.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub fn connect_embedded(
        quic: &Quic,
        cluster: ClusterId,
        node: NodeId,
        address: SocketAddr,
    ) -> BoxFuture<'_, Result<Self, ConnectError>> {
        Box::pin(async move {
            let mut renewals = quic.renewals();
            let dialer =
                Dialer { quic: quic.for_embedded_gateway()?, cluster, node_identity: None };
            let seeds = vec![Address::from(address)];
            let discovered = dialer.discover(&seeds, false).await.map_err(unreachable)?;
            let host = Some(HostNode { id: node, local_address: address.into() });
            let network = Network::quic(dialer, discovered.view.cluster());
            let updater = SeedUpdater::without_file(cluster);
            let client = Client::new(network, seeds, updater, host, Random::default(), discovered);
            let routes = client.routes.clone();
            client.tasks.lock().spawn(async move {
                while renewals.changed().await.is_ok() {
                    routes.replace_links();
                }
            });
            Ok(client)
        })
    }
}
