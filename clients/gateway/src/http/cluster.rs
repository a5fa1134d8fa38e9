//! Cluster endpoints. They return the same documents as the command line.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_output::{
    buckets as documents, conditions::Forecast, explain as explain_output, ring as ring_output,
    status::ClusterStatus,
};
use atoll_ring::DatacenterId;
use axum::response::Response;
use futures_util::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;

use crate::http::{
    gateway::HttpGateway,
    keys::document,
    problem::{HttpProblem, HttpResult, RequestKind},
    request::GatewayRequest,
};

/// The timeout of a request to a node.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The time for which a cluster status is reused.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// Caches the cluster status, so that the nodes are queried at most once per second regardless of
/// the number of callers.
#[derive(Default)]
pub(crate) struct StatusCache {
    /// The latest status of the entire cluster (`None`) and of single datacenters.
    last: Mutex<std::collections::BTreeMap<Option<DatacenterId>, (Instant, SharedStatus)>>,
}

type SharedStatus = Shared<BoxFuture<'static, Arc<ClusterStatus>>>;

impl HttpGateway {
    /// Returns the status of the nodes in one datacenter, or of all. It may be cached.
    pub(crate) fn cluster_status(&self, datacenter: Option<DatacenterId>) -> SharedStatus {
        let mut last = self.status_cache.last.lock();
        if let Some((fetched_at, pending)) = last.get(&datacenter)
            && fetched_at.elapsed() < CACHE_TTL
        {
            return pending.clone();
        }
        let client = self.client.clone();
        let fetch = async move {
            Arc::new(match datacenter {
                None => ClusterStatus::fetch(&client, NODE_TIMEOUT).await,
                Some(id) => ClusterStatus::fetch_datacenter(&client, id, NODE_TIMEOUT).await,
            })
        };
        let pending = fetch.boxed().shared();
        last.insert(datacenter, (Instant::now(), pending.clone()));
        pending
    }
}

/// Lists the buckets that the token may read.
pub(crate) async fn buckets(request: &GatewayRequest) -> HttpResult {
    let registry = super::buckets::registry(request).await.map_err(HttpProblem::from_read)?;
    let all = documents::documents(&request.gateway.client.view(), &registry, |entry| {
        let name = entry.definition.name.as_str();
        request.may_read(name)
            && !entry.dropped
            && request.gateway.client.is_listed(&entry.definition)
    });
    Ok(document(&documents::list(&all)))
}

/// Explains how a request for the key would be routed.
pub(crate) async fn explain(request: &GatewayRequest) -> HttpResult {
    let client = &request.gateway.client;
    let mut options = request.options()?;
    let is_strong = request.is_strong();
    if is_strong {
        explain_output::apply_strong_quorum(&mut options).map_err(HttpProblem::bad_request)?;
    }
    let row = request.name().row_for_placement(request.bucket().layout.sorted);
    request.check_row(&row, RequestKind::Read).await?;
    let explanation = if request.query.cached {
        client.explain(&row, &options).await
    } else {
        client.explain_measured(&row, &options).await
    };
    let explanation = explanation.map_err(HttpProblem::from_read)?;
    let read_only = explain_output::read_only_nodes(client, &explanation.details).await;
    let what_if = request.query.what_if.clone();
    let details = &explanation.details;
    let is_assumed = what_if != Default::default();
    let forecast = Forecast::new(client, request.bucket().clone(), details, what_if);
    let forecast = match is_assumed {
        true => Some(forecast.await.map_err(|error| HttpProblem::bad_request(error.to_string()))?),
        false if request.query.cached => None,
        false => forecast.await.ok(),
    };
    let name = request.name();
    let forecast = forecast.as_ref();
    Ok(document(&explain_output::document(&name, &explanation, &read_only, is_strong, forecast)))
}

/// Returns the status of all nodes.
pub(crate) async fn status(request: &GatewayRequest) -> HttpResult {
    let status = match request.query.options.timeout {
        Some(timeout) => Arc::new(ClusterStatus::fetch(&request.gateway.client, timeout).await),
        None => request.gateway.cluster_status(None).await,
    };
    Ok(document(&status.document(None, &|name| request.may_read(name))))
}

/// Returns the partition ownership of all members.
pub(crate) fn ring(request: &GatewayRequest) -> Response {
    document(&ring_output::document(&request.gateway.client.view()))
}
