//! The readiness check for load balancers and orchestrators.
//!
//! It requires no token, so it reveals node names and counts but no addresses.

use std::collections::BTreeSet;

use atoll_client::{NodeId, Options};
use axum::{
    http::StatusCode,
    response::{IntoResponse as _, Response},
};

use crate::http::{
    problem::{HttpProblem, RequestKind},
    request::GatewayRequest,
};

/// Handles `GET /readyz`, which succeeds if every partition has enough serving owners for the
/// default quorum. With `?node=`, that node must be serving, and only the peers that it can reach
/// count.
pub(crate) async fn ready(request: &GatewayRequest) -> Result<Response, HttpProblem> {
    let requested_node = request.node()?;
    let cluster = request.gateway.status_cache.status().await;
    let not_ready =
        |reason: String| HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, "not ready", reason);
    let serving_status = |node: NodeId| {
        let status =
            cluster.nodes.iter().find(|report| report.member.id == node)?.status.as_ref()?;
        status.starting_reason.is_empty().then_some(status)
    };
    let mut serving: BTreeSet<NodeId> = cluster
        .nodes
        .iter()
        .map(|report| report.member.id)
        .filter(|node| serving_status(*node).is_some())
        .collect();
    if let Some(node) = requested_node {
        let Some(status) = serving_status(node) else {
            return Err(not_ready(format!("{node} is not serving requests")));
        };
        if !status.unconfirmed.is_empty() {
            return Err(not_ready(format!("{node} is still synchronizing after startup")));
        }
        let is_reachable = |other: &NodeId| {
            *other == node || status.peers.iter().any(|peer| peer.up && NodeId(peer.node) == *other)
        };
        serving.retain(is_reachable);
    }
    let quorum = request.gateway.client.quorum(&Options::default()).await;
    let quorum = quorum.map_err(|error| HttpProblem::from_error(RequestKind::Read, &error))?;
    let needed = usize::from(quorum.r().max(quorum.w()));
    let partitions = cluster.view.partitions();
    let unavailable = partitions.all().filter(|partition| {
        let sets = cluster.view.owners(*partition).first(quorum.n()).sets();
        sets.iter().any(|set| set.iter().filter(|owner| serving.contains(owner)).count() < needed)
    });
    match unavailable.count() {
        0 => Ok("ok\n".into_response()),
        unavailable => {
            let count = partitions.count();
            let reason = format!(
                "{unavailable} of {count} partitions have fewer than {needed} available owners"
            );
            Err(not_ready(reason))
        }
    }
}
