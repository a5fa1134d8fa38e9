//! Reads of one key with a staleness bound.
//!
//! A coordinator that has a [proof](crate::coordinate::proof) answers from its own copy. Otherwise
//! it forwards the read to a nearby owner that has one, or performs the strict read. It never
//! returns data whose age is not proven, unless the request allows a downgrade.

use std::sync::{Arc, atomic::Ordering};

use atoll_ring::{ConsistencyLevel, QuorumRequest};
use atoll_wire::{Failure, GetRequest, ReadRepairMode, ReadResponse, Staleness};
use tokio::time::{timeout, timeout_at};

use super::{ReadOptions, ReadTarget, read_after};
use crate::{
    catalog::route::KeyRoute,
    cluster::call::Policy,
    coordinate::{
        Coordinator,
        proof::{BoundedRead, strict_quorum},
    },
    replica::freshness::Rows,
    request::RequestContext,
};

/// Reads a key such that the result is at most `bound_ms` older than that of a strict read.
pub(super) async fn get(
    coordinator: &Arc<Coordinator>,
    get: &GetRequest,
    route: KeyRoute,
    bound_ms: u32,
    ctx: RequestContext,
) -> Result<ReadResponse, Failure> {
    let (replica, counters) = (&coordinator.replica, &coordinator.replica.freshness.counters);
    let bounded = BoundedRead::new(replica, route.clone(), Rows::One, get.quorum, bound_ms)?;
    let options = ReadOptions::for_request(coordinator, get, bounded.quorum, &route)?;
    let attempts = async {
        // With blocking repair, the result must be on a quorum before it is returned.
        if options.repair != ReadRepairMode::Blocking {
            let local = read_own_copy(coordinator, &bounded, &route, &get.quorum, &options, ctx);
            if let Some(response) = local.await? {
                return Ok(response);
            }
            // The search for a proof must not delay a downgrade.
            let limit = options.downgrade_at.unwrap_or(ctx.deadline);
            let forwarded = timeout_at(limit, forward(coordinator, &bounded, &route, get, ctx));
            if let Ok(Some(response)) = forwarded.await {
                return Ok(response);
            }
        }
        let (read, joined) =
            read_after(None, coordinator, route.clone(), options.clone(), ctx).await?;
        let staleness = bounded.staleness(None, read.responses.len());
        let mut response = read.into_reply(joined)?;
        response.receipt.staleness = (!response.receipt.downgraded).then_some(staleness);
        Ok(response)
    };
    let result: Result<ReadResponse, Failure> = attempts.await;
    if result.as_ref().is_ok_and(|response| response.receipt.coordinator != route.local_id.0) {
        return result; // The owner has counted the read.
    }
    let counter = match result.as_ref().map(|response| response.receipt.staleness) {
        Ok(Some(Staleness { from_one_replica: true, .. })) => &counters.reads_from_one_replica,
        Ok(Some(_)) => &counters.reads_from_several,
        Ok(None) | Err(_) => &counters.reads_failed,
    };
    counter.fetch_add(1, Ordering::Relaxed);
    result.inspect(|_| coordinator.request_stats.count_read()).map_err(|it| bounded.explain(it))
}

/// Answers from the local replica, or returns `None` if it is not provably fresh enough. A session
/// may make the read query further owners.
async fn read_own_copy(
    coordinator: &Arc<Coordinator>,
    bounded: &BoundedRead<'_>,
    route: &KeyRoute,
    request: &QuorumRequest,
    options: &ReadOptions,
    ctx: RequestContext,
) -> Result<Option<ReadResponse>, Failure> {
    let replica = &coordinator.replica;
    let continuity = replica.continuity();
    let Some(proof) = bounded.local_proof() else { return Ok(None) };

    let request = QuorumRequest { pr: None, ..*request };
    let one = strict_quorum(&request, ConsistencyLevel::Count(1), route)?;
    let local_options = ReadOptions { quorum: one, downgrade_at: None, ..options.clone() };
    let (mut read, joined) =
        read_after(None, coordinator, route.clone(), local_options, ctx).await?;
    // The record has only grown since the votes were counted, unless it was lost or handed off.
    let me = ReadTarget::Owner(replica.cluster.id);
    if !read.responses.iter().any(|(target, _)| *target == me)
        || replica.continuity() != continuity
        || route.is_stale(&replica.cluster)
    {
        return Ok(None);
    }
    let staleness = bounded.staleness(Some(proof), read.responses.len());
    read.options.quorum = options.quorum;
    let mut response = read.into_reply(joined)?;
    response.receipt.staleness = Some(staleness);
    Ok(Some(response))
}

/// Lets a nearby owner that has a proof coordinate the read, within half of the remaining time.
async fn forward(
    coordinator: &Coordinator,
    bounded: &BoundedRead<'_>,
    route: &KeyRoute,
    get: &GetRequest,
    ctx: RequestContext,
) -> Option<ReadResponse> {
    let (cluster, owner) = (&coordinator.cluster, bounded.nearby_proof(ctx).await?.owner);
    let call = cluster.call(owner, get.clone(), route.terms(Policy::REQUEST, ctx));
    let time = ctx.deadline.saturating_duration_since(cluster.clock.now()) / 2;
    timeout(time, call).await.ok()?.ok()
}
