//! Requests to the directory of HTTP gateways; see [`atoll_wire::gateways`].

use std::time::Duration;

use atoll_wire::{
    Reply, Request,
    gateways::{GatewayEntry, GatewaysQuery},
};
use bytes::Bytes;

use crate::{Client, NodeId, Options, RequestError, request::invalid_reply};

impl Client {
    /// Returns the gateways that have announced themselves to `node`, after announcing one.
    ///
    /// The node ignores the announcement unless this client is an operator, an embedded gateway or
    /// a user with the right `manage` on all buckets.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn gateways(
        &self,
        node: NodeId,
        announce: Option<GatewayEntry>,
        timeout: Duration,
    ) -> Result<Vec<GatewayEntry>, RequestError> {
        let options = Options { timeout: Some(timeout), via: Some(node), ..Options::default() };
        let query = Request::Gateways(GatewaysQuery { announce });
        match self.send(&Bytes::new(), &query, &options).await? {
            (_, Reply::Gateways(reply)) => Ok(reply.gateways),
            (node, _) => Err(invalid_reply(node, "expected a list of gateways")),
        }
    }
}
