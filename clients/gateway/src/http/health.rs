//! The readiness check for load balancers and orchestrators.
//!
//! It requires no token, so it reveals node names and counts but no addresses.

use std::sync::atomic::Ordering::Relaxed;

use atoll_client::Options;
use atoll_ring::QuorumScope;
use axum::{http::StatusCode, response::IntoResponse as _};

use crate::http::{
    problem::{HttpProblem, HttpResult},
    request::GatewayRequest,
};

/// Handles `GET /readyz`, which succeeds if every partition has enough connected, serving owners
/// for the default quorum. With `?node=`, that node must be serving, and only the peers that are
/// connected to it count. It fails once the gateway is shutting down.
///
/// Read-only nodes count, so that a load balancer keeps sending reads and the deletes that free
/// disk space.
pub(crate) async fn ready(request: &GatewayRequest) -> HttpResult {
    let requested_node = request.node()?;
    let not_ready =
        |reason: String| HttpProblem::new(StatusCode::SERVICE_UNAVAILABLE, "not ready", reason);
    if request.gateway.is_draining.load(Relaxed) {
        return Err(not_ready("the gateway is shutting down".into()));
    }
    let quorum =
        request.gateway.client.quorum(&Options::default()).await.map_err(HttpProblem::from_read)?;
    // Local quorums do not depend on other datacenters, so the check does not wait for them.
    let scopes = (quorum.read_requirements().acks.scope, quorum.write_requirements().acks.scope);
    let local = match scopes {
        (QuorumScope::Local(id), QuorumScope::Local(_)) if requested_node.is_none() => Some(id),
        _ => None,
    };
    let cluster = request.gateway.cluster_status(local).await;
    if let Some(node) = requested_node {
        let report = cluster.nodes.iter().find(|report| report.member.id == node);
        let status = report.and_then(|report| report.status.as_ref());
        let Some(status) = status.filter(|status| status.starting_reason.is_empty()) else {
            return Err(not_ready(format!("{node} is not serving requests")));
        };
        if !status.unconfirmed.is_empty() {
            return Err(not_ready(format!("{node} is still synchronizing after startup")));
        }
    }
    let needed = quorum.r().max(quorum.w());
    match cluster.partitions_below_quorum(&quorum, requested_node) {
        0 => Ok("ok\n".into_response()),
        unavailable => {
            let count = cluster.view.partitions().count();
            let reason = format!(
                "{unavailable} of {count} partitions have fewer than {needed} available owners"
            );
            Err(not_ready(reason))
        }
    }
}
