//! Loses chosen requests on their way to a node.

use std::sync::Arc;

use atoll_node::Node;
use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_transport::{Caller, Handler, HandlerReply};
use atoll_wire::{Envelope, Request};

use crate::cluster::TestCluster;

/// Drops the requests to these nodes that match `is_lost`, replacing any earlier filter.
pub fn drop_requests(cluster: &TestCluster, nodes: &[NodeId], is_lost: fn(&Request) -> bool) {
    for node in nodes {
        let node = cluster.node(*node).clone();
        cluster.network.plug(Arc::new(LossyHandler { node, is_lost }));
    }
}

struct LossyHandler {
    node: Arc<Node>,
    is_lost: fn(&Request) -> bool,
}

impl Handler for LossyHandler {
    fn node(&self) -> NodeId {
        Handler::node(&*self.node)
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.node)
    }

    fn epoch(&self) -> Epoch {
        Handler::epoch(&*self.node)
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        match (self.is_lost)(&request) {
            true => HandlerReply::Deferred(Box::pin(std::future::pending())),
            false => self.node.clone().handle(caller, envelope, request),
        }
    }
}
