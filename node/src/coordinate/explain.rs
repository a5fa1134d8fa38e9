//! `explain`: predicts how a request would be routed from the view, peer liveness and measured
//! latencies, without sending anything.

use atoll_ring::{ConsistencyLevel, NodeId, PartitionOwners};
use atoll_wire::{
    ExplainReply, ExplainRequest, Failure, NodeDatacenters, ReplicaHealth, ReplicaInfo, Reply,
    explain::REPLICAS_MAX, hop_latencies::HOP_SAMPLE_AGE_MAX,
};

use crate::{
    catalog::route::KeyRoute,
    coordinate::{Coordinator, fallbacks::Fallbacks, proof::bounded_quorum, quorum},
    request::{RequestContext, failed},
    trust::{Purpose, Rows},
};

/// Describes the placement of a key as seen by this node.
///
/// `is_recovering` returns true for a peer that has reported possible data loss.
pub(crate) fn explain(
    coordinator: &Coordinator,
    request: &ExplainRequest,
    ctx: RequestContext,
    is_recovering: impl Fn(NodeId) -> bool,
) -> Reply {
    match build_explanation(coordinator, request, ctx, is_recovering) {
        Ok(reply) => Reply::Explained(Box::new(reply)),
        Err(failure) => failed(failure),
    }
}

fn build_explanation(
    coordinator: &Coordinator,
    request: &ExplainRequest,
    ctx: RequestContext,
    is_recovering: impl Fn(NodeId) -> bool,
) -> Result<ExplainReply, Failure> {
    let route = KeyRoute::new(&coordinator.replica.buckets, ctx.bucket, request.key.clone())?;
    let mut requested = request.quorum;
    let properties = &route.definition().properties;
    let max_staleness_ms = properties.staleness_bound(request.max_staleness_ms, &requested);
    if let Some(bound_ms) = max_staleness_ms {
        // The read is strict, and its bound covers only writes that owners have acknowledged.
        let read = bounded_quorum(&requested, bound_ms, &route)?.read_requirements();
        (requested.r, requested.sloppy) = (Some(read.acks.level()), Some(false));
        requested.pr = Some(ConsistencyLevel::Count(0));
    }
    let quorum = quorum(&requested, &route)?;
    let owners = route.owners(quorum.n());
    let mut all = owners.all();
    let mut fallbacks = Fallbacks::for_route(&route).all();
    fallbacks.truncate(REPLICAS_MAX - all.len());
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u32>>();
    let (old, joining) = match owners {
        PartitionOwners::One(set) => (ids(&set), None),
        PartitionOwners::Joint { old, new } => (ids(&old), Some(ids(&new))),
    };
    all.extend(&fallbacks);
    all.sort_by_key(|node| route.view.datacenter_of(*node));
    let mentioned = all.iter().copied().chain([coordinator.cluster.id]);
    let mut reply = ExplainReply {
        node: coordinator.cluster.id.0,
        token: route.token().0,
        partition: route.partition.0,
        changed_in: route.view.last_changed(route.partition).0,
        quorum,
        max_staleness_ms,
        bucket_n: route.bucket_n(),
        owners: old,
        joining,
        datacenters: NodeDatacenters::new(&route.view, mentioned),
        replicas: all
            .into_iter()
            .map(|replica| describe_replica(coordinator, &route, replica, is_recovering(replica)))
            .collect(),
        fallbacks: ids(&fallbacks),
        repair: properties.repair.unwrap_or_default(),
    };
    let (timed, now) = (reply.timed_nodes(), coordinator.clock.now());
    for replica in reply.replicas.iter_mut().filter(|replica| timed.contains(&replica.node)) {
        let hops = coordinator.peer_latencies.recent(NodeId(replica.node), now, HOP_SAMPLE_AGE_MAX);
        (replica.fetch, replica.written, replica.durable) =
            (hops.fetch, hops.written, hops.durable);
    }
    Ok(reply)
}

/// Returns the health of one replica as seen by this node.
fn describe_replica(
    coordinator: &Coordinator,
    route: &KeyRoute,
    replica: NodeId,
    is_recovering: bool,
) -> ReplicaInfo {
    let member = route.view.member(replica);
    let (health, round_trip_micros) = match replica == coordinator.cluster.id {
        true if !coordinator.replica.trust.counts(Rows::Key(&route.row), Purpose::ShowKey) => {
            (ReplicaHealth::Recovering, 0)
        }
        true => (ReplicaHealth::Up, 0),
        false => match coordinator.cluster.failure_detector.health(replica) {
            (ReplicaHealth::Up, time) if is_recovering => (ReplicaHealth::Recovering, time),
            observed => observed,
        },
    };
    ReplicaInfo {
        node: replica.0,
        zone: member.map(|member| member.zone.clone()).unwrap_or_default(),
        health,
        round_trip_micros,
        fetch: Default::default(),
        written: Default::default(),
        durable: Default::default(),
    }
}
