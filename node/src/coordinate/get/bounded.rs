//! Reads with a staleness bound.
//!
//! The coordinator counts its own copy and the [votes](crate::replica::freshness) of the other
//! owners in the tally of a strict read. If votes that are young enough reach the quorum, it
//! answers from its own copy. Otherwise it performs that strict read. It never returns data whose
//! age it cannot prove.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use atoll_antientropy::Kind;
use atoll_ring::{
    ConsistencyLevel, NodeId, Quorum, QuorumOutcome, QuorumRequest, QuorumTally, ReplicaVote,
};
use atoll_wire::{
    ErrorCode, Failure, GetRequest, ReadRepairMode, ReadResponse, RecoveryStatus, Staleness,
    limits::STALENESS_MS_MAX,
};
use smallvec::SmallVec;

use super::{ReadOptions, ReadTarget, read};
use crate::{
    coordinate::{self, Coordinator},
    replica::{self, LocalReplica, freshness, route::KeyRoute},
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
    let quorum = bounded_quorum(&get.quorum, bound_ms, &route)?;
    let options = ReadOptions::for_request(coordinator, get, quorum, &route)?;
    let (replica, counters) = (&coordinator.replica, &coordinator.replica.freshness.counters);

    let bounded = async {
        let local = read_own_copy(coordinator, &route, &get.quorum, &options, bound_ms, ctx);
        if let Some(response) = local.await? {
            return Ok(response);
        }
        let (read, joined) = read(coordinator, route.clone(), options.clone(), ctx).await?;
        let mut response = read.into_reply(joined)?;
        response.receipt.staleness =
            Some(Staleness { bound_ms, age_micros: 0, from_one_replica: false });
        Ok(response)
    };
    let result: Result<ReadResponse, Failure> = bounded.await;
    let counter = match result.as_ref().map(|response| response.receipt.staleness) {
        Ok(Some(Staleness { from_one_replica: true, .. })) => &counters.reads_from_one_replica,
        Ok(_) => &counters.reads_from_several,
        Err(_) => &counters.reads_failed,
    };
    counter.fetch_add(1, Ordering::Relaxed);
    result.inspect(|_| coordinator.request_stats.count_read()).map_err(|failure| {
        match failure.code {
            ErrorCode::ReadQuorumNotMet | ErrorCode::DeadlinePassed => {
                bound_not_met(replica, &route.refresh(&replica.cluster), &quorum, bound_ms, failure)
            }
            _ => failure,
        }
    })
}

/// Validates a read with a staleness bound, and returns the strict quorum to which it refers.
pub(crate) fn bounded_quorum(
    request: &QuorumRequest,
    bound_ms: u32,
    route: &KeyRoute,
) -> Result<Quorum, Failure> {
    let detail = if route.kind == Kind::Strong {
        format!(
            "bucket `{}` is strong, and its reads are always linearizable; omit the staleness \
             bound, or use a bucket of kind register, lww, counter, set, flag, max or map",
            route.definition().name
        )
    } else if !(1..=STALENESS_MS_MAX).contains(&bound_ms) {
        format!(
            "the staleness bound is {bound_ms}ms, but must be from 1ms to 24h; for no staleness, \
             omit the bound and use a strict read"
        )
    } else if request.sloppy == Some(true) {
        "a read with a staleness bound is always strict, because a fallback cannot prove \
         freshness; omit either the sloppy option or the bound"
            .into()
    } else {
        let default = || route.definition().bounded_read_level(&route.view);
        return strict_quorum(request, request.r.unwrap_or_else(default), route);
    };
    Err(Failure::refused(ErrorCode::BadStaleness, detail))
}

/// Resolves a strict read quorum of this level, on which no default of the bucket has an effect.
fn strict_quorum(
    request: &QuorumRequest,
    level: ConsistencyLevel,
    route: &KeyRoute,
) -> Result<Quorum, Failure> {
    let [zero, one] = [0, 1].map(|count| Some(ConsistencyLevel::Count(count)));
    let (r, pr, sloppy) = (Some(level), request.pr.or(zero), Some(false));
    let strict = QuorumRequest { r, pr, sloppy, w: one, pw: zero, dw: zero, ..*request };
    coordinate::quorum(&strict, route)
}

/// Answers from the local replica, or returns `None` if it is not provably fresh enough. A session
/// may make the read query further owners.
async fn read_own_copy(
    coordinator: &Arc<Coordinator>,
    route: &KeyRoute,
    request: &QuorumRequest,
    options: &ReadOptions,
    bound_ms: u32,
    ctx: RequestContext,
) -> Result<Option<ReadResponse>, Failure> {
    if options.repair == ReadRepairMode::Blocking {
        return Ok(None); // The result must be on a quorum before it is returned.
    }
    let (replica, bound) = (&coordinator.replica, Duration::from_millis(bound_ms.into()));
    let continuity = replica.watermarks.continuity(replica);
    let age = provable_age(replica, route, &options.quorum, bound, continuity);
    let Some(age) = age.filter(|age| *age <= bound) else { return Ok(None) };

    let request = QuorumRequest { pr: None, ..*request };
    let one = strict_quorum(&request, ConsistencyLevel::Count(1), route)?;
    let local_options = ReadOptions { quorum: one, ..options.clone() };
    let (mut read, joined) = read(coordinator, route.clone(), local_options, ctx).await?;
    // The record has only grown since the votes were counted, unless it was lost or handed off.
    let me = ReadTarget::Owner(replica.cluster.id);
    if !read.responses.iter().any(|(target, _)| *target == me)
        || replica.watermarks.continuity(replica) != continuity
        || route.is_stale(&replica.cluster)
    {
        return Ok(None);
    }
    let from_one_replica = read.responses.len() == 1;
    let age_micros = u64::try_from(age.as_nanos().div_ceil(1000)).unwrap_or(u64::MAX);
    read.options.quorum = options.quorum;
    let mut response = read.into_reply(joined)?;
    response.receipt.staleness = Some(Staleness { bound_ms, age_micros, from_one_replica });
    Ok(Some(response))
}

/// Returns the smallest bound that the local copy satisfies, or `None` if it satisfies none. Also
/// requests future votes of at most the age `bound` from the owners that the quorum can count.
fn provable_age(
    replica: &LocalReplica,
    route: &KeyRoute,
    quorum: &Quorum,
    bound: Duration,
    continuity: u64,
) -> Option<Duration> {
    let (me, owners) = (replica.cluster.id, route.owners(quorum.n()));
    if !owners.contains(me)
        || replica::key_recovery_status(replica, &route.row) != RecoveryStatus::Verified
    {
        return None;
    }
    let mut tally = QuorumTally::new(owners, quorum.read_requirements(), false);
    if tally.add(me, ReplicaVote::Durable) == QuorumOutcome::Reached {
        return Some(Duration::ZERO);
    }
    let (now, epoch) = (replica.clock.uptime(), route.view.last_changed(route.partition));
    let counts =
        |owner: &NodeId| tally.clauses().iter().any(|clause| clause.owners.contains(owner));
    let mut ages: SmallVec<[(Duration, NodeId); 8]> = SmallVec::new();
    for owner in owners.all().into_iter().filter(|owner| *owner != me && counts(owner)) {
        let peer = replica.freshness.peer(owner);
        peer.demand(bound, now);
        let is_covered = |change| replica.changes.covers(change, continuity);
        let vote = peer.votes.lock().vote(&route.row, epoch, continuity, is_covered);
        ages.extend(vote.map(|vote| (freshness::age(vote, now), owner)));
    }
    ages.sort_unstable();
    let decisive = ages
        .into_iter()
        .find(|(_, owner)| tally.add(*owner, ReplicaVote::Durable) == QuorumOutcome::Reached);
    decisive.map(|(age, _)| age)
}

/// Returns the error for a read that could neither prove its bound nor reach a quorum.
fn bound_not_met(
    replica: &LocalReplica,
    route: &KeyRoute,
    quorum: &Quorum,
    bound_ms: u32,
    failure: Failure,
) -> Failure {
    let (me, bound) = (replica.cluster.id, Duration::from_millis(bound_ms.into()));
    let continuity = replica.watermarks.continuity(replica);
    let proof = match provable_age(replica, route, quorum, bound, continuity) {
        Some(age) => {
            let age_ms = u64::try_from(age.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
            let age = humantime::format_duration(Duration::from_millis(age_ms));
            format!("the best provable age on {me} is {age}")
        }
        None => format!("{me} cannot prove any age for this key"),
    };
    let detail = format!(
        "cannot meet the staleness bound of {}: {proof}, and a strict read failed: {}",
        humantime::format_duration(bound),
        failure.detail
    );
    Failure { code: ErrorCode::StalenessBoundNotMet, detail, ..failure }
}
