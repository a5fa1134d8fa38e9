//! Fetches the statistics and events that a node has recorded.

use std::time::Duration;

use atoll_wire::{
    Reply, Request,
    history::{HistoryQuery, HistoryReport},
};
use bytes::Bytes;

use crate::{Client, NodeId, Options, RequestError, request::invalid_reply};

impl Client {
    /// Returns one page of a node's recent statistics, and its events. Any client may call this.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn node_history(
        &self,
        node: NodeId,
        query: HistoryQuery,
        timeout: Duration,
    ) -> Result<HistoryReport, RequestError> {
        let options = Options { timeout: Some(timeout), via: Some(node), ..Options::default() };
        match self.send(&Bytes::new(), &Request::History(query), &options).await? {
            (_, Reply::History(report)) => Ok(report),
            (node, _) => Err(invalid_reply(node, "expected a history")),
        }
    }
}
