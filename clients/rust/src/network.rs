//! The network through which a client reaches the nodes: its own QUIC connections, or any other
//! [`Transport`], such as the in-memory network of the simulator.

use std::sync::Arc;

use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_transport::{CallError, Link, Peers, Transport};
use atoll_wire::{Channel, Envelope, Reply, Request, Role};

use crate::{discovery::Dialer, distance::Distance};

/// The direct links to the members.
pub(crate) enum Network {
    /// Connections that the client dials. It can also use seed links and relayed links.
    Quic(Dialer, Arc<Peers>),
    /// A transport that needs no dialing. A node is connected if it has a round-trip time.
    Transport(Arc<dyn Transport>),
}

/// A way to send requests to one node.
#[derive(Clone)]
pub(crate) enum NodeLink {
    Quic(Arc<Link>),
    Transport(Arc<dyn Transport>, NodeId),
}

impl Network {
    /// Creates the network of a client that has discovered this cluster.
    pub(crate) fn quic(mut dialer: Dialer, cluster: ClusterId) -> Network {
        dialer.cluster = cluster; // The profile may have a wildcard.
        dialer.quic.expect_cluster(cluster);
        let peers = Peers::new(dialer.quic.clone(), dialer.role(), dialer.node_identity);
        Network::Quic(dialer, peers)
    }

    pub(crate) fn transport(&self) -> &dyn Transport {
        match self {
            Network::Quic(_, peers) => &**peers,
            Network::Transport(transport) => &**transport,
        }
    }

    pub(crate) fn dialer(&self) -> Option<&Dialer> {
        if let Network::Quic(dialer, _) = self { Some(dialer) } else { None }
    }

    /// See [`Dialer::role`].
    pub(crate) fn role(&self) -> Role {
        self.dialer().map_or(Role::Client, Dialer::role)
    }

    /// See [`Peers::link`].
    pub(crate) fn link(&self, node: NodeId) -> Result<NodeLink, CallError> {
        match self {
            Network::Quic(_, peers) => peers.link(node).map(NodeLink::Quic),
            Network::Transport(_) => {
                self.peek(node).ok_or_else(|| CallError::Down("not connected".into()))
            }
        }
    }

    /// See [`Peers::peek`].
    pub(crate) fn peek(&self, node: NodeId) -> Option<NodeLink> {
        match self {
            Network::Quic(_, peers) => peers.peek(node).map(NodeLink::Quic),
            Network::Transport(transport) => transport
                .round_trip_time(node)
                .map(|_| NodeLink::Transport(transport.clone(), node)),
        }
    }

    /// See [`Peers::up`].
    pub(crate) fn up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        match self {
            Network::Quic(_, peers) => peers.up(nodes),
            Network::Transport(_) => {
                nodes.iter().copied().filter(|node| self.peek(*node).is_some()).collect()
            }
        }
    }

    /// See [`Peers::connect`].
    pub(crate) fn connect(&self, nodes: &[NodeId]) -> bool {
        match self {
            Network::Quic(_, peers) => peers.connect(nodes),
            Network::Transport(_) => self.up(nodes) == nodes,
        }
    }

    /// See [`Peers::first_up`].
    pub(crate) async fn first_up(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        match self {
            Network::Quic(_, peers) => peers.first_up(nodes).await,
            Network::Transport(_) => self.up(nodes),
        }
    }
}

impl NodeLink {
    pub(crate) fn node(&self) -> NodeId {
        match self {
            NodeLink::Quic(link) => link.node(),
            NodeLink::Transport(_, node) => *node,
        }
    }

    pub(crate) fn as_quic(&self) -> Option<&Arc<Link>> {
        if let NodeLink::Quic(link) = self { Some(link) } else { None }
    }

    /// Returns the current round-trip times.
    pub(crate) fn distance(&self) -> Option<Distance> {
        Some(match self {
            NodeLink::Quic(link) => Distance {
                propagation: link.min_round_trip_time(),
                smoothed: link.round_trip_time(),
            },
            NodeLink::Transport(transport, node) => {
                let time = transport.round_trip_time(*node)?;
                Distance { propagation: time, smoothed: time }
            }
        })
    }

    /// See [`Link::call`].
    pub(crate) async fn call(
        &self,
        channel: Channel,
        envelope: &Envelope,
        request: &Request,
    ) -> Result<(Epoch, Reply), CallError> {
        match self {
            NodeLink::Quic(link) => link.call(channel, envelope, request).await,
            NodeLink::Transport(transport, node) => {
                transport.call(*node, channel, envelope.clone(), request.clone()).await
            }
        }
    }
}
