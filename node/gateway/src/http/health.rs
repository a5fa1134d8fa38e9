//! Whether a request would be answered, for whoever sends requests here: a load balancer, an orchestrator.
//!
//! It needs no token, so it tells counts and names of nodes, and no addresses.

use std::collections::BTreeSet;

use atoll_client::{NodeId, Options};
use axum::{
    http::StatusCode,
    response::{IntoResponse as _, Response},
};

use crate::http::{
    problem::{Asked, Problem},
    request::Request,
};

/// GET of `/readyz`: every partition has as many owners that serve as a request with the defaults needs. With `?node=` as that node sees
/// it, and only if it serves itself.
pub(crate) async fn ready(request: &Request) -> Result<Response, Problem> {
    let wanted = request.node()?;
    let all = request.door.asking.status().await;
    let not_ready = |why: String| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "not ready", why);
    let serves = |node: NodeId| {
        let status = all.nodes.iter().find(|asked| asked.member.id == node)?.status.as_ref()?;
        status.rising.is_empty().then_some(status)
    };
    let mut serving: BTreeSet<NodeId> = all
        .nodes
        .iter()
        .map(|asked| asked.member.id)
        .filter(|node| serves(*node).is_some())
        .collect();
    if let Some(node) = wanted {
        let Some(status) = serves(node) else {
            return Err(not_ready(format!("{node} does not serve")));
        };
        if !status.unheard.is_empty() {
            return Err(not_ready(format!("{node} is still synchronizing after its start")));
        }
        let heard = |other: &NodeId| {
            *other == node || status.peers.iter().any(|peer| peer.up && NodeId(peer.node) == *other)
        };
        serving.retain(heard);
    }
    let quorum = request.door.client.quorum(&Options::default()).await;
    let quorum = quorum.map_err(|error| Problem::of(Asked::Read, &error))?;
    let needed = usize::from(quorum.r().max(quorum.w()));
    let partitions = all.view.partitions();
    let short = partitions.all().filter(|partition| {
        let sets = all.view.owners(*partition).first(quorum.n()).sets();
        sets.iter().any(|set| set.iter().filter(|owner| serving.contains(owner)).count() < needed)
    });
    match short.count() {
        0 => Ok("requests are answered\n".into_response()),
        short => {
            let count = partitions.count();
            let why =
                format!("{short} of {count} partitions have fewer than {needed} owners that serve");
            Err(not_ready(why))
        }
    }
}
