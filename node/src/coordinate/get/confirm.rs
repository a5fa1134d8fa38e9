//! The first stage of a read: the local owner replies with its own record if the nearest other
//! owners confirm that they have the same one.
//!
//! The reply is normally cached, and the digests of all reads in one event loop iteration share a
//! message, so that no replica decodes a record. An uncached record is read from one disk only. If
//! an owner disagrees, fails or is late, the read continues as a [`QuorumRead`](super::QuorumRead),
//! which takes over the requests that were sent here.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{CausalContext, CrdtState, Digest};
use atoll_ring::{NodeId, OwnerSet, PartitionOwners, QuorumOutcome, QuorumTally, ReplicaVote};
use atoll_wire::{
    BatchedReply, FetchRequest, ReadResponse, Receipt, RecoveryStatus, ReplicaOutcome,
    ReplicaReport, TraceEvent,
};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout_at};

use super::{
    EncodedState, FetchOutcome, LARGE_BYTES, ReadOptions, ReadTarget, distant::DIGEST_WAIT,
    hedge_delay, read_local, record_local_read, reply::present,
};
use crate::{
    catalog::{fence, route::KeyRoute},
    cluster::{batch::BatchedCall, call::Policy},
    coordinate::{Coordinator, is_distant},
    fast_paths,
    request::{
        RESPONSE_TIMEOUT_DIVISOR, RequestContext, micros, not_contacted, peer_latency::Hop,
        trace::TraceHandle,
    },
    storage::row_table::CachedReply,
    trust::{Purpose, Rows},
};

/// The longest time that a read spends in this stage. Only the next one notices an isolated node.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The progress of a read before its [`QuorumRead`](super::QuorumRead).
pub(super) struct Confirmation {
    pub(super) started: Instant,
    /// The time at which the calls were sent.
    pub(super) sent_at: Instant,
    /// The digest of the local record, or `None` if it has none.
    digest: Option<Digest>,
    calls: SmallVec<BatchedCall, 2>,
}

/// The result that the local record gives.
struct LocalReply {
    reply: CachedReply,
    expires_ms: Option<u64>,
    digest: Option<Digest>,
}

impl Confirmation {
    pub(super) fn new(started: Instant) -> Self {
        Confirmation { started, sent_at: started, digest: None, calls: SmallVec::new() }
    }

    /// Returns the response if enough owners confirm the local record in time.
    pub(super) async fn read(
        &mut self,
        coordinator: &Arc<Coordinator>,
        route: &KeyRoute,
        options: &ReadOptions,
        ctx: RequestContext,
    ) -> Option<ReadResponse> {
        let (cluster, disk, quorum) =
            (&coordinator.cluster, &coordinator.replica.disk, &options.quorum);
        let owners = route.owners(quorum.n());
        let peers = select_peers(coordinator, route, options, owners)?;
        // A traced request joins no batch, and only the next stage can lower the level.
        if (ctx.traced != TraceHandle::Off || options.downgrade_at.is_some()) && !peers.is_empty() {
            return None;
        }
        let remaining = ctx.deadline.saturating_duration_since(self.started);
        let limit = self.started + WAIT_MAX.min(remaining / RESPONSE_TIMEOUT_DIVISOR);

        let local = disk
            .run_step(limit.min(self.started + DIGEST_WAIT), || local_reply(coordinator, route));
        let LocalReply { reply, expires_ms, digest } = local.await.ok()??;
        let read_at = record_local_read(coordinator, ctx, self.started);
        self.sent_at = read_at;
        self.digest = digest;
        for peer in peers {
            let request = FetchRequest {
                durable: false,
                bytes_max: LARGE_BYTES as u32,
                ..FetchRequest::durable(route.key.clone(), digest.map(|digest| digest.0))
            };
            let terms = route.terms(Policy::QUORUM, ctx);
            self.calls.push(cluster.join_batch(peer, request.into(), terms).ok()?);
        }

        let mut confirmed = SmallVec::<_, 3>::from([(cluster.id, read_at)]);
        for call in &self.calls {
            let late_at = hedge_delay(coordinator, call.peer()).map_or(limit, |it| read_at + it);
            let reply = timeout_at(late_at.min(limit), call.reply()).await.ok()??;
            let BatchedReply::Fetched(reply) = reply else { return None };
            let is_same = reply.digest_matches || (digest.is_none() && !reply.exists);
            if !is_same || reply.recovery_status != RecoveryStatus::Verified {
                return None;
            }
            confirmed.push((call.peer(), call.received_at()?));
        }
        fence::check_local_plan(cluster, route.partition, route.epoch()).ok()?;
        for &(peer, at) in &confirmed[1..] {
            coordinator.hedge.record_latency(at - read_at);
            coordinator.peer_latencies.add(peer, Hop::Fetch, at - read_at, at);
        }
        if !self.calls.is_empty() {
            coordinator.hedge.count_read();
        }

        coordinator.traces.record(ctx, TraceEvent::Decided);
        let report = |owner: &NodeId| match confirmed.iter().find(|(node, _)| node == owner) {
            Some((_, at)) => ReplicaReport {
                outcome: ReplicaOutcome::Current,
                micros: micros(self.started, *at),
                ..not_contacted(*owner)
            },
            None => not_contacted(*owner),
        };
        let reports = owners.lists().flatten().map(report).collect();
        let receipt = Receipt::for_read(&route.view, owners, quorum, cluster.id, reports);
        Some(ReadResponse { context: reply.context, receipt, expires_ms, reading: reply.reading })
    }

    /// Returns the request that was sent to an owner, if its reply is of use to a read whose local
    /// state is now `local`.
    pub(super) fn take_call(
        &mut self,
        owner: NodeId,
        local: Option<&EncodedState>,
    ) -> Option<BatchedCall> {
        let call = self.calls.remove(self.calls.iter().position(|call| call.peer() == owner)?);
        let has_state =
            matches!(call.arrived_reply(), Some(BatchedReply::Fetched(it)) if !it.digest_matches);
        (has_state || local.map(EncodedState::digest) == self.digest).then_some(call)
    }
}

/// Returns the nearest owners that meet the level together with this node. Returns `None` if the
/// read needs more than that, or owners that are down or distant.
fn select_peers(
    coordinator: &Coordinator,
    route: &KeyRoute,
    options: &ReadOptions,
    owners: PartitionOwners,
) -> Option<OwnerSet> {
    let (me, detector) = (route.local_id, &coordinator.cluster.failure_detector);
    let PartitionOwners::One(list) = &owners else { return None };
    let mut tally = QuorumTally::new(owners, options.quorum.read_requirements(), false);
    if options.durable() || !fast_paths::are_on() || !tally.counts(me) {
        return None;
    }
    let mut needs_next = |owner| tally.add(owner, ReplicaVote::Durable) != QuorumOutcome::Reached;
    if !needs_next(me) {
        return Some(OwnerSet::new());
    }
    let is_usable = |it: &NodeId| *it != me && !is_distant(route, *it) && !detector.is_down(*it);
    let mut peers: OwnerSet = list.iter().copied().filter(is_usable).collect();
    peers.sort_by_key(|peer| detector.rank(*peer));
    let last = peers.iter().position(|peer| !needs_next(*peer))?;
    peers.truncate(last + 1);
    Some(peers)
}

/// Returns what a get shows of the local record, if it is verified.
fn local_reply(coordinator: &Coordinator, route: &KeyRoute) -> Option<LocalReply> {
    let (replica, row) = (&coordinator.replica, &route.row);
    if let Some((reply, digest)) = replica.disk.cached_reply(row)
        && fence::check_local_plan(&coordinator.cluster, route.partition, route.epoch()).is_ok()
        && replica.trust.status(Rows::Key(row), Purpose::Read) == RecoveryStatus::Verified
    {
        return Some(LocalReply { reply, expires_ms: None, digest: Some(digest) });
    }
    let (fetched, local) = read_local(coordinator, route, ReadTarget::Owner(route.local_id), false);
    let FetchOutcome::State(_) = fetched else { return None };
    let digest = local.as_ref().map(|local| local.digest());
    let state = local.map_or_else(|| CrdtState::unknown(route.kind), |local| local.state);
    let (reply, expires_ms) = present(coordinator, route, &state, &CausalContext::new()).ok()?;
    if let Some(digest) = digest.filter(|_| !state.is_unknown() && state.never_expires()) {
        replica.disk.cache_reply(row, reply.clone(), digest);
    }
    Some(LocalReply { reply, expires_ms, digest })
}
