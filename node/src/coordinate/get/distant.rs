//! Keeps values off the WAN when a read needs owners in other datacenters.
//!
//! An owner omits its state if it is sent a matching digest ([`super::fetch`]). Two rules make that
//! the usual case for distant owners:
//!
//! - If the coordinator has no state yet but has queried a nearby replica, it briefly waits for
//!   that response, and sends its digest.
//! - Only the nearest distant owner may return a large state. Another one reports the size instead,
//!   and is queried again with the digest of the state that has arrived by then.

use std::time::Duration;

use atoll_ring::{NodeId, QuorumOutcome as TallyOutcome};
use atoll_wire::{ReplicaOutcome, TraceEvent};
use tokio::time::Instant;

use super::{EncodedState, FetchOutcome, QuorumRead, ReadTarget};
use crate::coordinate::is_distant;

/// The maximum time for which a read waits for a digest that it can send. It covers a disk read.
pub(super) const DIGEST_WAIT: Duration = Duration::from_millis(10);

/// The size in bytes above which a second copy of a state costs more than a second round trip.
const SMALL_BYTES: usize = 32 << 10;

/// The queries of a read to owners in other datacenters.
#[derive(Default)]
pub(super) struct DistantFetches {
    deferred: Vec<DeferredFetch>,
    /// The owners that were asked for a small state only, each with the owner that was not.
    limited: Vec<(NodeId, NodeId)>,
    /// The end of the wait for a nearby response.
    pub(super) wait_until: Option<Instant>,
    has_waited: bool,
}

/// A query that waits for the response of another replica.
struct DeferredFetch {
    owner: NodeId,
    source: NodeId,
    /// The size of the owner's state, if it has already been queried and has omitted it.
    omitted_bytes: Option<usize>,
}

impl QuorumRead {
    /// Returns true if the node is in another datacenter than the coordinator.
    pub(super) fn is_distant(&self, node: NodeId) -> bool {
        is_distant(&self.route, node)
    }

    /// Queries an owner in another datacenter, now or as soon as there is a digest to send.
    pub(super) fn query_distant(&mut self, owner: NodeId) {
        let has_digest = self.local_state.is_some() || !self.responses.is_empty();
        if !has_digest
            && !self.distant.has_waited
            && let Some(source) = self.pending_source(owner, false)
        {
            self.distant.wait_until.get_or_insert(self.coordinator.clock.now() + DIGEST_WAIT);
            return self.defer(DeferredFetch { owner, source, omitted_bytes: None });
        }
        let source = self.pending_source(owner, true);
        self.distant.limited.extend(source.map(|source| (owner, source)));
        let bytes_max = if source.is_some() { SMALL_BYTES } else { self.bytes_max() };
        self.send_distant(owner, self.expected_state(None), bytes_max);
    }

    /// Returns true if the response only reports the size of a state that another owner is sending.
    /// The owner is then queried again later.
    pub(super) fn defer_omitted(&mut self, target: ReadTarget, fetched: &FetchOutcome) -> bool {
        let limited = &mut self.distant.limited;
        let Some(index) = limited.iter().position(|(owner, _)| *owner == target.node()) else {
            return false;
        };
        let (owner, source) = limited.remove(index);
        let FetchOutcome::TooLarge(bytes) = fetched else { return false };
        self.defer(DeferredFetch { owner, source, omitted_bytes: Some(*bytes) });
        true
    }

    /// Queries the deferred owners without a digest.
    pub(super) fn stop_waiting_for_digest(&mut self) {
        self.distant.has_waited = true;
        self.release_deferred();
    }

    /// Sends the deferred queries whose source has responded or timed out.
    pub(super) fn release_deferred(&mut self) {
        if self.distant.deferred.is_empty() {
            return;
        }
        if self.tally.outcome() == TallyOutcome::Reached && self.satisfies_session() {
            // A blocking read repair may still need these owners.
            return self.reserve.extend(self.distant.deferred.drain(..).map(|fetch| fetch.owner));
        }
        while let Some(index) = self.distant.deferred.iter().position(|fetch| {
            (fetch.omitted_bytes.is_none() && self.distant.has_waited)
                || self.outcome_of(ReadTarget::Owner(fetch.source)) != Some(ReplicaOutcome::Pending)
        }) {
            let DeferredFetch { owner, omitted_bytes, .. } = self.distant.deferred.remove(index);
            if omitted_bytes.is_some() {
                self.update_report(ReadTarget::Owner(owner), ReplicaOutcome::Pending);
                self.send_distant(owner, self.expected_state(omitted_bytes), self.bytes_max());
            } else {
                (self.distant.has_waited, self.distant.wait_until) = (true, None);
                self.query(ReadTarget::Owner(owner));
            }
        }
    }

    fn defer(&mut self, fetch: DeferredFetch) {
        self.update_report(ReadTarget::Owner(fetch.owner), ReplicaOutcome::NotContacted);
        self.distant.deferred.push(fetch);
    }

    fn send_distant(&mut self, owner: NodeId, expected: Option<EncodedState>, bytes_max: usize) {
        self.coordinator.traces.record_with_peer(self.ctx, TraceEvent::Sent, owner);
        self.in_flight.push(self.fetch(ReadTarget::Owner(owner), expected, bytes_max, None));
    }

    /// Returns a distant or nearby owner, other than `except`, whose full state is on its way.
    fn pending_source(&self, except: NodeId, is_distant: bool) -> Option<NodeId> {
        self.pending_owners().map(|(owner, _)| owner).find(|owner| {
            *owner != except
                && self.is_distant(*owner) == is_distant
                && self.distant.limited.iter().all(|(limited, _)| limited != owner)
        })
    }

    /// Returns the known state that an owner most likely has, given the size of its state if known.
    fn expected_state(&self, bytes: Option<usize>) -> Option<EncodedState> {
        if bytes.is_none() && self.local_state.is_some() {
            return self.local_state.clone();
        }
        let mut states = self.responses.iter().rev().map(|(_, response)| &response.state);
        let found = states
            .find(|state| !state.is_empty() && bytes.is_none_or(|bytes| state.len() == bytes))?;
        let state = self.coordinator.replica.buckets.decode_state(self.route.bucket, found)?;
        Some(EncodedState { state, bytes: found.clone() })
    }
}
