//! Fetches the statistics and events that a node has recorded.

use std::time::Duration;

use atoll_wire::{
    BucketId, Reply, Request,
    activity::{ActivityQuery, ActivityReport},
    history::{HistoryQuery, HistoryReport},
};

use crate::{Client, NodeId, RequestError, request::invalid_reply};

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
        self.ask(node, query, timeout).await
    }

    /// Returns the recent activity of a node in those of `buckets` that this client may read. An
    /// operator may first set the threshold of the node's slow-request log, in milliseconds.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn node_activity(
        &self,
        node: NodeId,
        buckets: &[BucketId],
        slow_threshold_ms: Option<u32>,
        timeout: Duration,
    ) -> Result<ActivityReport, RequestError> {
        let buckets = buckets.iter().flat_map(|bucket| bucket.0).collect();
        let query = Request::Activity(ActivityQuery { slow_threshold_ms, buckets });
        match self.send_query(Some(node), &query, timeout).await? {
            (node, Reply::Activity(reply)) => postcard::take_from_bytes(&reply.report)
                .map(|(report, rest)| {
                    let (shapes, tenants) = postcard::from_bytes(rest).unwrap_or_default();
                    ActivityReport { shapes, tenants, ..report }
                })
                .map_err(|_| invalid_reply(node, "malformed report of activity")),
            (node, _) => Err(invalid_reply(node, "expected a report of activity")),
        }
    }
}
