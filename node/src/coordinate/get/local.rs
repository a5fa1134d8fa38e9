//! Reads a key's state from the coordinator's own replica.
//!
//! A cached record is read immediately, so that the other owners can be sent its digest. An
//! uncached one is awaited like a remote response. The other owners then read their disks at the
//! same time, and a slow local disk is hedged like a slow peer.

use atoll_antientropy::{CrdtState, GcWatermark};
use atoll_ring::{NodeId, PartitionOwners, QuorumOutcome, QuorumTally, ReplicaVote};
use atoll_wire::{
    ReadResponse, Receipt, RecoveryStatus, ReplicaOutcome, ReplicaReport, TraceEvent,
};
use bytes::Bytes;
use tokio::time::Instant;

use super::{
    QuorumRead, ReadOptions, ReadTarget,
    fetch::{EncodedState, FetchOutcome},
    large::LARGE_BYTES,
    reply::response,
};
use crate::{
    coordinate::Coordinator,
    fast_paths,
    replica::{self, KeyState, fence, route::KeyRoute, watermarks::KeyWatermark},
    request::{RequestContext, micros, peer_latency::Hop},
    storage::record::StoredRecord,
};

impl QuorumRead {
    /// Loads the cached local record only for its digest. Used if the request refers to another
    /// datacenter, so that this owner's response does not count.
    pub(super) fn load_local_digest(&mut self) {
        let target = ReadTarget::Owner(self.coordinator.cluster.id);
        let read = || read_local(&self.coordinator, &self.route, target, self.permit.is_some()).1;
        self.local_state = self.coordinator.replica.disk.try_step(read).ok().flatten();
    }

    /// Reads the local record or hints.
    pub(super) fn query_local(&mut self, target: ReadTarget) {
        let (ctx, has_permit) = (self.ctx, self.permit.is_some());
        let (disk, started_at) = (&self.coordinator.replica.disk, self.coordinator.clock.now());
        let read = || read_local(&self.coordinator, &self.route, target, has_permit);
        let (fetched, local_state) = match disk.try_step(read) {
            Ok(read) => read,
            Err(cold) => {
                let (coordinator, route) = (self.coordinator.clone(), self.route.clone());
                let is_durable = self.options.durable();
                self.in_flight.push(Box::pin(async move {
                    let disk = &coordinator.replica.disk;
                    let read = || read_local(&coordinator, &route, target, has_permit).0;
                    let Ok(fetched) = disk.resume_step(cold, ctx.deadline, read).await else {
                        return (target, FetchOutcome::Refused);
                    };
                    record_local_read(&coordinator, ctx, started_at);
                    let has_failed = is_durable && disk.synced().done().await.is_err();
                    (target, if has_failed { FetchOutcome::Refused } else { fetched })
                }));
                return;
            }
        };
        record_local_read(&self.coordinator, ctx, started_at);
        if local_state.is_some() {
            self.local_state = local_state;
        }
        if self.options.durable() && !matches!(fetched, FetchOutcome::Stale) {
            // The state that was read may still be in the commit queue.
            let synced = self.coordinator.replica.disk.synced();
            self.in_flight.push(Box::pin(async move {
                (target, if synced.done().await.is_ok() { fetched } else { FetchOutcome::Refused })
            }));
        } else {
            self.record_response(target, fetched);
        }
    }
}

/// Answers a read without the state of a [`QuorumRead`] if the local owner alone meets its quorum,
/// with a record that is cached and verified.
pub(super) fn read_alone(
    coordinator: &Coordinator,
    route: &KeyRoute,
    options: &ReadOptions,
    ctx: RequestContext,
) -> Option<ReadResponse> {
    let (me, quorum) = (coordinator.cluster.id, &options.quorum);
    if quorum.r() > 1 || options.durable() || !fast_paths::are_on() {
        return None;
    }
    let owners = route.owners(quorum.n());
    let PartitionOwners::One(list) = &owners else { return None };
    let mut tally = QuorumTally::new(owners, quorum.read_requirements(), quorum.sloppy());
    if !tally.counts(me) || tally.add(me, ReplicaVote::Durable) != QuorumOutcome::Reached {
        return None;
    }
    let started_at = coordinator.clock.now();
    let read = || read_local(coordinator, route, ReadTarget::Owner(me), false);
    let Ok((FetchOutcome::State(_), local)) = coordinator.replica.disk.try_step(read) else {
        return None;
    };
    let elapsed = micros(started_at, record_local_read(coordinator, ctx, started_at));
    coordinator.traces.record(ctx, TraceEvent::Decided);
    let report = |owner: &NodeId| {
        let (outcome, micros) = match *owner == me {
            true => (ReplicaOutcome::Current, elapsed),
            false => (ReplicaOutcome::NotContacted, 0),
        };
        ReplicaReport { node: owner.0, fallback_for: None, outcome, micros }
    };
    let receipt =
        Receipt::for_read(&route.view, owners, quorum, me, list.iter().map(report).collect());
    let state = local.map_or_else(|| CrdtState::unknown(route.kind), |local| local.state);
    response(coordinator, route, &state, &options.required_context, receipt).ok()
}

/// Records the end of a local read and returns its time.
fn record_local_read(
    coordinator: &Coordinator,
    ctx: RequestContext,
    started_at: Instant,
) -> Instant {
    coordinator.traces.record(ctx, TraceEvent::LocalRead);
    let now = coordinator.clock.now();
    coordinator.peer_latencies.add(coordinator.cluster.id, Hop::Fetch, now - started_at);
    now
}

/// Returns the local replica's response, and the decoded state if this node is an owner.
fn read_local(
    coordinator: &Coordinator,
    route: &KeyRoute,
    target: ReadTarget,
    has_permit: bool,
) -> (FetchOutcome, Option<EncodedState>) {
    if fence::check_local_plan(&coordinator.cluster, route.partition, route.epoch()).is_err() {
        return (FetchOutcome::Stale, None);
    }
    let (replica, is_owner) = (&coordinator.replica, matches!(target, ReadTarget::Owner(_)));
    let (key_state, watermark) = match is_owner {
        true => (
            replica::key_state(replica, &route.row),
            KeyWatermark::for_row(replica, &route.row).current,
        ),
        false => {
            let hints = replica::joined_hints(replica, route.bucket, &route.key);
            (hints.map(|key_state| (key_state, RecoveryStatus::Verified)), GcWatermark::NONE)
        }
    };
    let fetched = match key_state {
        Ok((KeyState::Corrupt, _)) => FetchOutcome::Corrupt,
        Ok((KeyState::Nothing, _)) if !is_owner => FetchOutcome::Nothing,
        Ok((KeyState::Nothing, recovery_status)) => {
            FetchOutcome::new(Bytes::new(), watermark, recovery_status)
        }
        Ok((KeyState::State(record), _)) if !has_permit && record.bytes.len() > LARGE_BYTES => {
            FetchOutcome::TooLarge(record.bytes.len())
        }
        Ok((KeyState::State(StoredRecord { state, bytes, .. }), recovery_status)) => {
            let local_state = is_owner.then(|| EncodedState { state, bytes: bytes.clone() });
            return (FetchOutcome::new(bytes, watermark, recovery_status), local_state);
        }
        Ok((KeyState::Same, _)) | Err(_) => FetchOutcome::Refused,
    };
    (fetched, None)
}
