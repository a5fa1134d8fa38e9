//! Fallbacks and hints for the owners that miss a write.

use atoll_ring::{NodeId, ReplicaVote};
use atoll_wire::{AckLevel, ErrorCode, TraceEvent};
use smallvec::smallvec;

use super::Replication;
use crate::coordinate::step::{
    WriteTarget, await_local_commit, send_to_replica, store_uncached_hint,
};

impl Replication {
    /// Assigns a fallback to an owner that missed the write, at most once per owner. In another
    /// datacenter, this happens only when the quorum needs it.
    pub(super) fn handle_missed_owner(&mut self, owner: NodeId) {
        if self.missed.insert(owner)
            && !self.remote.as_mut().is_some_and(|remote| remote.defer_fallback(owner))
        {
            self.send_to_next_fallback(owner);
        }
    }

    /// Sends the delta to the next fallback on behalf of `owner`, or stores a local hint if none
    /// remains.
    pub(super) fn send_to_next_fallback(&mut self, owner: NodeId) {
        match self.fallbacks.next_for(&self.coordinator.cluster, owner) {
            Some(fallback) => {
                self.tracker.add_fallback(fallback, owner);
                self.record_contact(fallback);
                let target = WriteTarget::Fallback(fallback, owner);
                let replicate = self.replicate(AckLevel::Durable, Some(owner));
                self.coordinator.traces.record_with_peer(
                    self.ctx,
                    TraceEvent::SentToFallback,
                    fallback,
                );
                self.steps.push(send_to_replica(
                    &self.coordinator,
                    target,
                    &self.route,
                    replicate,
                    self.ctx,
                ));
            }
            None => {
                if !self.tracker.has_pending_fallback(owner) {
                    self.tracker.tally.add_fallback(owner, ReplicaVote::Refused);
                }
                if !self.is_remote(owner) {
                    self.hint(owner);
                }
            }
        }
    }

    /// Stores a local hint for an owner or a datacenter that missed the write.
    pub(super) fn hint(&mut self, owner: NodeId) {
        if owner == self.coordinator.cluster.id || !self.hinted.insert(owner) {
            // Either the local disk failed and the node is stopping, or the hint already exists.
            return;
        }
        if let Err(failure) =
            self.coordinator.replica.check_change_allowed(self.deltas.only_removes())
        {
            if failure.code == ErrorCode::ReadOnly {
                self.record_hint(owner, false); // A hint needs disk space like any other write.
            }
            return;
        }
        let replica = &self.coordinator.replica;
        let is_for_datacenter = atoll_wire::relay::hinted_datacenter(owner).is_some();
        if is_for_datacenter
            && (replica.disk.is_half_full() || !replica.hints.has_capacity(owner, self.state.len()))
        {
            // The disk must stay available to local writes. Anti-entropy replaces the hint.
            replica.hints.count_refused();
            return self.record_hint(owner, false);
        }
        let merge = || self.deltas.hint(replica, owner);
        // The hints of a batch are always loaded first.
        let merged = (!self.deltas.is_batch).then(|| replica.disk.try_step(merge).ok()).flatten();
        match merged {
            Some(Ok(Some(commit))) => {
                self.steps.push(await_local_commit(
                    &self.coordinator,
                    WriteTarget::Hint(owner),
                    AckLevel::Durable,
                    commit,
                ));
            }
            Some(Ok(None)) => self.record_hint(owner, false),
            Some(Err(_)) => {} // The local disk failed; the node is stopping.
            None => self.steps.push(store_uncached_hint(
                &self.coordinator,
                owner,
                &self.route,
                self.deltas.clone(),
            )),
        }
    }

    /// Records for the receipt whether the hint for an owner or a datacenter is on disk.
    pub(super) fn record_hint(&mut self, target: NodeId, is_stored: bool) {
        let owners = self.remote.as_ref().and_then(|remote| remote.owners_behind(target));
        for owner in owners.unwrap_or_else(|| smallvec![target]) {
            match is_stored {
                true => self.tracker.record_hinted(owner),
                false => self.tracker.record_unhinted(owner),
            }
        }
    }

    /// Returns true if an owner has not acknowledged the write and still owns the key. A former
    /// owner does not need the write, and a new owner receives it through the move.
    pub(super) fn needs_hint(&self, owner: NodeId) -> bool {
        let owners = self.coordinator.cluster.view().owners(self.route.partition);
        owners.of(self.route.definition().replication()).contains(owner)
            && !self.tracker.tally.has_acked(owner)
    }
}
