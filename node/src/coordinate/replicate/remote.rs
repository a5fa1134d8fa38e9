//! Replication to other datacenters. Each receives one copy of the write, through a
//! [relay](crate::replica::relay).
//!
//! | event | the quorum waits for the datacenter | otherwise |
//! |---|---|---|
//! | the relay fails or is silent | send to each owner directly | try the next relay |
//! | the relay replies without a vote that is needed | send to that owner directly | |
//! | an owner is down or refuses | use a fallback there if needed | the relay stores a hint |
//! | no owner responds, or memory is short | | store one hint for the datacenter |
//!
//! Nothing here blocks or fails a write whose quorum does not include the datacenter.

use std::time::Duration;

use atoll_ring::{DatacenterId, NodeId, OwnerSet, QuorumOutcome, ReplicaVote};
use atoll_transport::BoxFuture;
use atoll_wire::{
    AckLevel, RelayRequest, RelayedVote, ReplicaHealth, ReplicaOutcome, TraceEvent, millis_u32,
    relay::hint_target,
};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use super::{
    Replication, first_ack, overlap,
    step::{RelayResponse, ReplicaRefusal, ReplicaResponse, StoredAs, WriteTarget},
};
use crate::{
    clock::sleep_until,
    cluster::distance::BackgroundPermit,
    request::{HOP_TIMEOUT, peer_latency::Hop},
};

/// The minimum and maximum time for which a relay collects votes.
const RELAY_WAIT: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(1));

/// The time by which a relay may be later than expected before it counts as silent.
const SILENCE_MARGIN: Duration = Duration::from_millis(50);

/// The part of a write that concerns other datacenters.
pub(super) struct RemoteReplication {
    groups: Vec<RemoteGroup>,
    calls: FuturesUnordered<BoxFuture<RelayResponse>>,
    /// The nodes that were contacted without a relay, and when.
    direct: Vec<(NodeId, Instant)>,
    /// The deadline of the relays. A client's timeout may be shorter than a round trip.
    deadline: Instant,
}

/// The owners in one other datacenter.
struct RemoteGroup {
    datacenter: DatacenterId,
    owners: OwnerSet,
    /// The owners that were not known to be down at the start.
    live: OwnerSet,
    /// True if a clause of the quorum includes one of the owners.
    counts: bool,
    ack: AckLevel,
    /// The live owners that have neither voted nor been contacted directly.
    unanswered: OwnerSet,
    /// The owners that have not been tried as relays.
    candidates: OwnerSet,
    /// The owners that need no hint from this node, because they have the write or a relay is
    /// responsible for them.
    covered: OwnerSet,
    /// The owners that missed the write, and get a fallback only if the quorum needs one.
    deferred: OwnerSet,
    awaited: Option<AwaitedRelay>,
    permit: Option<BackgroundPermit>,
}

#[derive(Clone, Copy)]
struct AwaitedRelay {
    node: NodeId,
    sent_at: Instant,
    silent_at: Instant,
}

/// An event that concerns a relay.
pub(super) enum RemoteEvent {
    Response(RelayResponse),
    /// A relay has not responded in the expected time.
    Overdue,
}

impl RemoteReplication {
    /// Waits for the next event, which may never come.
    pub(super) async fn next_event(&mut self) -> RemoteEvent {
        let silent_at = self.awaited().map(|relay| relay.silent_at).min();
        tokio::select! { biased;
            Some(response) = self.calls.next() => RemoteEvent::Response(response),
            () = sleep_until(silent_at) => RemoteEvent::Overdue,
        }
    }

    /// Returns true if a relay may still return votes that count.
    pub(super) fn expects_votes(&self) -> bool {
        !self.calls.is_empty() && self.groups.iter().any(|group| group.counts)
    }

    /// Returns true if the write goes to this owner only through a relay.
    pub(super) fn is_relayed(&self, node: NodeId) -> bool {
        self.group_of(node).is_some() && self.contacted_at(node).is_none()
    }

    /// Returns the time at which the write was sent to a node directly.
    pub(super) fn contacted_at(&self, node: NodeId) -> Option<Instant> {
        self.direct.iter().rev().find(|(other, _)| *other == node).map(|(_, at)| *at)
    }

    /// Records that an owner has missed the write. Returns false if it is not a remote owner.
    pub(super) fn defer_fallback(&mut self, owner: NodeId) -> bool {
        let index = self.group_of(owner);
        index.inspect(|index| self.groups[*index].deferred.push(owner)).is_some()
    }

    /// Returns the owners that a hint for this target stands for, if it is a datacenter.
    pub(super) fn owners_behind(&self, target: NodeId) -> Option<OwnerSet> {
        let group = self.groups.iter().find(|group| hint_target(group.datacenter) == target)?;
        Some(group.owners.clone())
    }

    fn group_of(&self, owner: NodeId) -> Option<usize> {
        self.groups.iter().position(|group| group.owners.contains(&owner))
    }

    fn awaited(&self) -> impl Iterator<Item = AwaitedRelay> {
        self.groups.iter().filter_map(|group| group.awaited)
    }
}

impl Replication {
    fn remote(&mut self) -> &mut RemoteReplication {
        self.remote.as_mut().expect("the write has owners in another datacenter")
    }

    /// Returns true if the node is an owner in another datacenter.
    pub(super) fn is_remote(&self, node: NodeId) -> bool {
        self.remote.as_ref().is_some_and(|remote| remote.group_of(node).is_some())
    }

    /// Records that the write is sent to a node without a relay.
    pub(super) fn record_contact(&mut self, node: NodeId) {
        if let Some(remote) = &mut self.remote {
            remote.direct.push((node, self.coordinator.clock.now()));
        }
    }

    /// Prepares the replication to other datacenters, if they have owners. Sends nothing.
    pub(super) fn plan_remote(&self) -> Option<Box<RemoteReplication>> {
        if self.write.route.view.datacenters().len() == 1 {
            return None;
        }
        let (cluster, owners) =
            (&self.coordinator.cluster, self.write.route.owners(self.write.quorum.n()));
        let home = self.write.route.view.datacenter_of(cluster.id);
        let (clauses, at_home) = (self.tracker.tally.clauses(), self.live_local_owners());
        let group = |datacenter| {
            let owners: OwnerSet = owners.in_datacenter(datacenter).all().into();
            let is_live = |owner: &NodeId| !cluster.failure_detector.is_down(*owner);
            let live: OwnerSet = owners.iter().copied().filter(is_live).collect();
            let clauses = || clauses.iter().filter(|clause| overlap(clause, &owners) > 0);
            // Requesting an fsync later would send the state again.
            let must_fsync =
                clauses().any(|clause| usize::from(clause.durable) > overlap(clause, &at_home));
            RemoteGroup {
                datacenter,
                counts: clauses().next().is_some(),
                ack: if must_fsync { AckLevel::Durable } else { first_ack(&self.write.quorum) },
                unanswered: live.clone(),
                candidates: live.clone(),
                covered: OwnerSet::new(),
                deferred: OwnerSet::new(),
                awaited: None,
                permit: cluster.reserve_background(datacenter, self.write.state.len()),
                live,
                owners,
            }
        };
        let groups: Vec<_> =
            owners.datacenters().iter().filter(|id| Some(*id) != home).map(group).collect();
        let deadline = self.write.ctx.deadline.max(self.coordinator.clock.now() + HOP_TIMEOUT);
        let (calls, direct) = (FuturesUnordered::new(), Vec::new());
        (!groups.is_empty())
            .then(|| Box::new(RemoteReplication { groups, calls, direct, deadline }))
    }

    fn live_local_owners(&self) -> OwnerSet {
        let (cluster, view) = (&self.coordinator.cluster, &self.write.route.view);
        let is_local =
            |owner: &NodeId| view.datacenter_of(*owner) == view.datacenter_of(cluster.id);
        let owners = self.tracker.owners().into_iter().filter(is_local);
        owners.filter(|owner| !cluster.failure_detector.is_down(*owner)).collect()
    }

    /// Sends the write to a relay in each other datacenter.
    pub(super) fn begin_remote(&mut self) {
        let Some(remote) = &self.remote else { return };
        let (groups, now) = (remote.groups.len(), self.coordinator.clock.now());
        for index in 0..groups {
            let group = &self.remote().groups[index];
            let (owners, live, ack) = (group.owners.clone(), group.live.clone(), group.ack);
            for owner in owners.into_iter().filter(|owner| !live.contains(owner)) {
                self.tracker.update_report(owner, ReplicaOutcome::Down, now);
                self.tracker.count(owner, ReplicaVote::Refused);
                self.handle_missed_owner(owner);
            }
            if ack == AckLevel::Durable && self.remote().groups[index].counts {
                self.fsyncs.extend(live);
            }
            self.send_to_next_relay(index);
        }
    }

    /// Returns true if the client waits for a quorum that includes this group.
    fn is_needed(&self, group: &RemoteGroup) -> bool {
        group.counts && !self.is_decided && self.tracker.tally.is_pending()
    }

    /// Returns the number of acknowledgements after which a group's relay replies: half of the live
    /// owners, or more if the quorum cannot be met with half of each other datacenter.
    fn votes_to_await(&self, remote: &RemoteReplication, group: &RemoteGroup) -> u8 {
        let mut votes = group.live.len().div_ceil(2);
        let at_home = if group.counts { self.live_local_owners() } else { OwnerSet::new() };
        for clause in self.tracker.tally.clauses() {
            let others = remote.groups.iter().filter(|other| other.datacenter != group.datacenter);
            let elsewhere: usize =
                others.map(|other| overlap(clause, &other.live).div_ceil(2)).sum();
            let required = usize::from(clause.acks.max(clause.owner_acks).max(clause.durable));
            let needed = required.saturating_sub(overlap(clause, &at_home) + elsewhere);
            let members = overlap(clause, &group.live);
            if needed > 0 && members > 0 {
                // During a move, the first votes may come from owners outside the clause.
                votes = votes.max(group.live.len() - members.saturating_sub(needed));
            }
        }
        u8::try_from(votes).unwrap_or(u8::MAX)
    }

    fn relay_wait(&self) -> Duration {
        self.write.response_timeout.clamp(RELAY_WAIT.0, RELAY_WAIT.1)
    }

    /// Returns the time after which a relay that shows no sign of life counts as silent.
    fn silence_limit(&self, group: &RemoteGroup, relay: NodeId) -> Duration {
        let coordinator = &self.coordinator;
        let transfer = coordinator.cluster.transfer_time(relay, self.write.state.len());
        let wait = match self.is_needed(group) {
            true => {
                let usual = coordinator.peer_latencies.percentile(relay, group.ack.into(), 50, 1);
                transfer.max(usual.unwrap_or_default() * 9 / 8).min(self.write.response_timeout)
            }
            false => self.relay_wait(),
        };
        transfer + wait + SILENCE_MARGIN
    }

    /// Sends the write to an owner that has not been tried as the group's relay, or stores a hint.
    fn send_to_next_relay(&mut self, index: usize) {
        let coordinator = self.coordinator.clone();
        let (cluster, now) = (&coordinator.cluster, coordinator.clock.now());
        let Some(remote) = &self.remote else { return };
        let group = &remote.groups[index];
        let is_worthwhile = |relay: &NodeId| {
            let is_silent = cluster.failure_detector.health(*relay).0 == ReplicaHealth::Silent;
            self.is_needed(group) || (group.permit.is_some() && !is_silent)
        };
        let relay = cluster.choose_relay(&group.candidates, self.write.route.partition);
        let Some(node) = relay.filter(is_worthwhile) else { return self.hint_group(index) };
        let request = RelayRequest {
            forward_to: group.owners.iter().copied().filter(|owner| *owner != node).collect(),
            wait_for: self.votes_to_await(remote, group),
            wait_ms: millis_u32(self.relay_wait()),
            write: self.write.request(group.ack, None),
        };
        let call = self.send_to_relay(node, request, remote.deadline);
        let silent_at = now + self.silence_limit(group, node);
        coordinator.traces.record_with_peer(self.write.ctx, TraceEvent::SentToRelay, node);
        for owner in group.live.iter().filter(|owner| **owner != node) {
            coordinator.traces.record_with_peer(
                self.write.ctx,
                TraceEvent::SentThroughRelay,
                *owner,
            );
        }
        let remote = self.remote();
        remote.calls.push(call);
        remote.groups[index].candidates.retain(|candidate| *candidate != node);
        remote.groups[index].awaited = Some(AwaitedRelay { node, sent_at: now, silent_at });
    }

    pub(super) fn handle_remote_event(&mut self, event: RemoteEvent) {
        match event {
            RemoteEvent::Response(response) => self.record_relay_response(response),
            RemoteEvent::Overdue => {
                (0..self.remote().groups.len()).for_each(|index| self.check_relay(index));
            }
        }
    }

    fn record_relay_response(&mut self, response: RelayResponse) {
        let RelayResponse { relay, latency, outcome } = response;
        let Some(index) = self.remote().group_of(relay) else { return };
        let group = &mut self.remote().groups[index];
        let (datacenter, is_awaited) =
            (group.datacenter, group.awaited.is_some_and(|awaited| awaited.node == relay));
        let reply = match outcome {
            Ok(reply) => reply,
            Err(refusal) => {
                self.record_vote(index, relay, Err(refusal));
                if is_awaited {
                    self.bypass_relay(index);
                }
                return;
            }
        };
        group.awaited = None;
        for &owner in &group.owners {
            let vote = reply.votes.iter().find(|(node, _)| *node == owner).map(|(_, vote)| *vote);
            let has_missed = !matches!(vote, None | Some(RelayedVote::Stored { .. }));
            if !has_missed || (reply.stores_hints && owner != relay) {
                group.covered.push(owner);
            }
        }
        let (live, hop) = (group.live.clone(), Hop::from(group.ack));
        let now = self.coordinator.clock.now();
        self.coordinator.cluster.record_relay_latency(datacenter, latency);
        for (owner, vote) in reply.votes.into_iter().filter(|(owner, _)| live.contains(owner)) {
            let outcome = match vote {
                RelayedVote::Stored { may_be_outdated, fence } => {
                    self.coordinator.cluster.restart_fence.observe(owner, fence);
                    self.coordinator.peer_latencies.add(owner, hop, latency, now);
                    Ok(StoredAs::new(may_be_outdated))
                }
                RelayedVote::Stale(_) => Err(ReplicaRefusal::Stale),
                RelayedVote::Refused => Err(ReplicaRefusal::Refused),
                RelayedVote::Unreachable => continue, // This node may still reach the owner.
            };
            self.record_vote(index, owner, outcome);
        }
        let unanswered = self.remote().groups[index].unanswered.clone();
        self.fsyncs.retain(|owner| !unanswered.contains(owner));
        self.request_fsyncs();
    }

    fn record_vote(
        &mut self,
        index: usize,
        owner: NodeId,
        outcome: Result<StoredAs, ReplicaRefusal>,
    ) {
        let group = &mut self.remote().groups[index];
        group.unanswered.retain(|other| *other != owner);
        let (target, requested_ack) = (WriteTarget::Owner(owner), group.ack);
        self.record_response(ReplicaResponse { target, requested_ack, outcome });
    }

    /// Gives up on a group's relay if it is overdue, unless it is still receiving the write or is
    /// merely busy. Its reply counts even then.
    fn check_relay(&mut self, index: usize) {
        let coordinator = self.coordinator.clone();
        let (cluster, now) = (&coordinator.cluster, coordinator.clock.now());
        let Some(group) = self.remote.as_ref().map(|remote| &remote.groups[index]) else { return };
        let Some(relay) = group.awaited.filter(|relay| relay.silent_at <= now) else { return };
        let limit = self.silence_limit(group, relay.node);
        let progress = cluster.last_progress(relay.node, self.write.ctx.operation);
        let may_be_busy =
            !self.is_needed(group) || now < relay.sent_at + self.write.response_timeout;
        let is_busy = cluster.failure_detector.has_acked_since(relay.node, now - limit / 2);
        // A relay that the quorum no longer needs has a longer limit.
        if now < progress.unwrap_or(relay.sent_at) + limit || (may_be_busy && is_busy) {
            let silent_at = now + limit / 2;
            self.remote().groups[index].awaited = Some(AwaitedRelay { silent_at, ..relay });
            return;
        }
        coordinator.traces.record_with_peer(self.write.ctx, TraceEvent::StoppedWaiting, relay.node);
        cluster.failure_detector.mark_unresponsive(relay.node);
        self.tracker.update_report(relay.node, ReplicaOutcome::Silent, now);
        self.remote().groups[index].unanswered.retain(|owner| *owner != relay.node);
        self.handle_missed_owner(relay.node);
        self.bypass_relay(index);
    }

    /// Reaches a group's owners without the relay that has failed.
    fn bypass_relay(&mut self, index: usize) {
        self.remote().groups[index].awaited = None;
        if self.is_stale() {
            return; // The write is replanned, or ends with hints.
        }
        match self.remote.as_ref().is_some_and(|remote| self.is_needed(&remote.groups[index])) {
            true => self.send_directly(index),
            false => self.send_to_next_relay(index),
        }
    }

    fn send_directly(&mut self, index: usize) {
        let group = &mut self.remote().groups[index];
        let (owners, ack) = (std::mem::take(&mut group.unanswered), group.ack);
        owners.into_iter().for_each(|owner| self.send_to_owner(owner, ack));
    }

    /// Sends further copies to the datacenters without which the pending quorum would fail: to
    /// owners whose vote the relay did not return, and to fallbacks. After a response timeout, does
    /// so for all datacenters that count, unless a relay is still awaited.
    pub(super) fn complete_remote_quorum(&mut self, has_timed_out: bool) {
        let Some(remote) = &self.remote else { return };
        if !remote.groups.iter().any(|group| self.is_needed(group)) || self.is_stale() {
            return;
        }
        let fails_without = |groups: &[RemoteGroup]| {
            let mut best_case = self.tracker.tally.clone();
            for group in groups {
                let unasked = group.unanswered.iter().filter(|_| group.awaited.is_none());
                for owner in unasked.clone() {
                    best_case.add(*owner, ReplicaVote::Refused);
                }
                for owner in unasked.chain(&group.deferred) {
                    best_case.add_fallback(*owner, ReplicaVote::Refused);
                }
            }
            best_case.outcome() == QuorumOutcome::Failed
        };
        let all = 0..remote.groups.len();
        let mut short: Vec<usize> =
            all.clone().filter(|index| fails_without(&remote.groups[*index..=*index])).collect();
        let is_stuck = has_timed_out && remote.awaited().next().is_none();
        if is_stuck || (short.is_empty() && fails_without(&remote.groups)) {
            short = all.filter(|index| remote.groups[*index].counts).collect();
        }
        short.retain(|index| {
            let group = &remote.groups[*index];
            !group.deferred.is_empty() || (group.awaited.is_none() && !group.unanswered.is_empty())
        });
        if short.is_empty() {
            return;
        }
        for index in short {
            if self.remote().groups[index].awaited.is_none() {
                self.send_directly(index);
            }
            for owner in std::mem::take(&mut self.remote().groups[index].deferred) {
                self.send_to_next_fallback(owner);
            }
        }
        // A datacenter without fallbacks may leave the quorum dependent on the others.
        self.complete_remote_quorum(false);
    }

    /// Waits for the relays, as far as the memory limit permits, and stores hints for the owners
    /// for which no relay is responsible.
    pub(super) async fn finish_remote(&mut self) {
        let Some(remote) = &mut self.remote else { return };
        let deadline = remote.deadline;
        for group in remote.groups.iter_mut().filter(|group| group.permit.is_none()) {
            group.awaited = None;
        }
        while self.remote().awaited().next().is_some()
            && let Ok(event) = tokio::time::timeout_at(deadline, self.remote().next_event()).await
        {
            self.handle_remote_event(event);
        }
        (0..self.remote().groups.len()).for_each(|index| self.hint_group(index));
    }

    /// Stores one hint for a datacenter if most of its owners lack the write, or else one for each
    /// owner that does.
    fn hint_group(&mut self, index: usize) {
        let Some(group) = self.remote.as_ref().map(|remote| &remote.groups[index]) else { return };
        let target = hint_target(group.datacenter);
        let is_missing = |owner: &NodeId| !group.covered.contains(owner) && self.needs_hint(*owner);
        let missing: OwnerSet = group.owners.iter().copied().filter(is_missing).collect();
        match missing.len() * 2 > group.owners.len() {
            _ if self.hinted.contains(&target) => {}
            true => self.hint(target),
            false => missing.into_iter().for_each(|owner| self.hint(owner)),
        }
    }
}
