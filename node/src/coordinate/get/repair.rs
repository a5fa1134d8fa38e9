//! Read repair: updates the replicas whose state is older than the result of a read.
//!
//! [`QuorumRead::repair_blocking`] implements `repair = blocking`, where the client waits.
//! [`QuorumRead::repair_in_background`] runs after the reply has been sent.

use atoll_antientropy::{CrdtState, WatermarkedState};
use atoll_ring::{NodeId, QuorumOutcome as TallyOutcome, QuorumTally, ReplicaVote};
use atoll_transport::BoxFuture;
use atoll_wire::{ErrorCode, Failure, FailureReason, ReplicaOutcome, ReplicateRequest, Shortfall};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};

use super::{EncodedState, FetchOutcome, QuorumRead, ReadTarget, encoded};
use crate::{
    cluster::call::{Policy, Terms},
    coordinate::{fallbacks::Fallbacks, response_tracker::may_still_respond},
    replica::transfer::send_row,
    request::{HOP_TIMEOUT, RESPONSE_TIMEOUT_DIVISOR},
};

/// The outcome of verifying or repairing one replica.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RepairOutcome {
    /// The replica already had the joined state.
    AlreadyCurrent,
    /// The replica has stored the joined state.
    Repaired,
    /// The replica did not confirm that it has the joined state.
    Failed,
}

/// The in-flight repairs of a blocking read.
#[derive(Default)]
struct PendingRepairs {
    steps: FuturesUnordered<BoxFuture<(ReadTarget, RepairOutcome)>>,
    /// The replica slots that the repairs count for.
    slots: Vec<NodeId>,
}

impl PendingRepairs {
    fn push(&mut self, target: ReadTarget, step: BoxFuture<(ReadTarget, RepairOutcome)>) {
        self.slots.push(target.slot());
        self.steps.push(step);
    }

    async fn next(&mut self) -> Option<(ReadTarget, RepairOutcome)> {
        let (target, repair_outcome) = self.steps.next().await?;
        if let Some(index) = self.slots.iter().position(|slot| *slot == target.slot()) {
            self.slots.remove(index);
        }
        Some((target, repair_outcome))
    }

    /// Returns the number of slots in `set` that have acknowledged or have a repair in flight.
    fn potential_acks(&self, tally: &QuorumTally, set: &[NodeId]) -> usize {
        let may_ack = |owner: &&NodeId| tally.has_acked(**owner) || self.slots.contains(*owner);
        set.iter().filter(may_ack).count()
    }
}

impl QuorumRead {
    /// Waits until the joined state is fsynced on enough replicas that any later read with the same
    /// r overlaps them: n - r + 1, as for a write, and at least r, in each clause.
    pub(super) async fn repair_blocking(
        &mut self,
        joined: &WatermarkedState,
    ) -> Result<(), Failure> {
        let state = encoded(&joined.state);
        if state.is_empty() {
            return Ok(()); // There is nothing that a later read could miss.
        }
        let mut tally = self.tally.for_write_back();
        let mut repairs = PendingRepairs::default();
        for (target, response) in &self.responses {
            match target {
                // A session's response from outside a local level's datacenter.
                _ if !tally.counts(target.slot()) => {}
                // Always repair an unverified replica: its response shows whether it still counts
                // as an owner.
                _ if response.state != state || self.is_unverified(target.node()) => {
                    repairs.push(*target, self.repair(*target, joined, &state));
                }
                _ => target.vote(&mut tally, ReplicaVote::Durable),
            }
        }
        // Owners that have not responded, or have only a corrupt record, can still be repaired.
        let unconfirmed = self.reports.iter().filter(|report| {
            let is_owner = report.fallback_for.is_none();
            is_owner
                && (may_still_respond(report.outcome) || report.outcome == ReplicaOutcome::Corrupt)
        });
        let unconfirmed: Vec<NodeId> = unconfirmed.map(|report| NodeId(report.node)).collect();
        self.reserve
            .extend(unconfirmed.into_iter().filter(|owner| *owner != self.coordinator.cluster.id));
        let now = self.coordinator.clock.now();
        let timeout = self.ctx.deadline.saturating_duration_since(now) / RESPONSE_TIMEOUT_DIVISOR;
        let mut give_up_at = now + timeout;
        let clauses = tally.clauses().to_vec();
        let sets = || clauses.iter().map(|clause| &clause.owners[..]);
        while tally.is_pending() {
            for clause in &clauses {
                while repairs.potential_acks(&tally, &clause.owners) < usize::from(clause.acks)
                    && self.repair_next_replica(&clause.owners, &mut repairs, joined, &state)
                {
                }
            }
            if repairs.steps.is_empty() {
                let mut has_started = false;
                for set in sets() {
                    has_started |= self.repair_next_replica(set, &mut repairs, joined, &state);
                }
                if !has_started {
                    break;
                }
            }
            let next = give_up_at.min(self.ctx.deadline);
            let Ok(Some((target, repair_outcome))) =
                tokio::time::timeout_at(next, repairs.next()).await
            else {
                if next == self.ctx.deadline {
                    break;
                }
                give_up_at += timeout;
                for set in sets() {
                    self.repair_next_replica(set, &mut repairs, joined, &state);
                }
                continue;
            };
            let vote = if repair_outcome == RepairOutcome::Failed {
                ReplicaVote::Refused
            } else {
                ReplicaVote::Durable
            };
            target.vote(&mut tally, vote);
            match repair_outcome {
                RepairOutcome::Failed => self.vacant_slots.push_back(target.slot()),
                RepairOutcome::AlreadyCurrent => {}
                RepairOutcome::Repaired => {
                    self.coordinator.count_repair();
                    self.repaired.push(target.node().0);
                    if let Some((_, response)) =
                        self.responses.iter_mut().find(|(responder, _)| *responder == target)
                    {
                        response.state = state.clone();
                    }
                }
            }
        }
        match tally.outcome() {
            TallyOutcome::Reached => Ok(()),
            TallyOutcome::Failed | TallyOutcome::Pending => {
                let late = self.ctx.deadline <= self.coordinator.clock.now();
                let code = match late {
                    true => ErrorCode::DeadlinePassed,
                    false => ErrorCode::ReadQuorumNotMet,
                };
                // The repair skipped these owners because they are down.
                for report in &mut self.reports {
                    if report.outcome == ReplicaOutcome::NotContacted
                        && self.coordinator.cluster.failure_detector.is_down(NodeId(report.node))
                    {
                        report.outcome = ReplicaOutcome::Down;
                    }
                }
                let shortfall = self.shortfall(&tally);
                let Shortfall { received, needed, .. } = shortfall;
                let detail = format!(
                    "blocking read repair with r={} requires {needed} replicas{}, but only \
                     {received} confirmed it; the key can be read without repair=blocking",
                    self.level(),
                    shortfall.place()
                );
                Err(Failure {
                    received,
                    needed,
                    reason: FailureReason::BlockingRepair,
                    receipt: Some(Box::new(self.receipt())),
                    ..Failure::refused(code, detail)
                })
            }
        }
    }

    /// Returns true if this replica's response did not count as an owner's because it may have lost
    /// data.
    pub(super) fn is_unverified(&self, node: NodeId) -> bool {
        let mut reports = self.reports.iter();
        self.unconfirmed.contains(&node)
            || reports
                .any(|report| report.node == node.0 && report.outcome == ReplicaOutcome::Unverified)
    }

    /// Starts verifying the next unqueried owner in `set`. If there is none, repairs a fallback for
    /// an unreachable owner. Returns false if neither is available.
    fn repair_next_replica(
        &mut self,
        set: &[NodeId],
        repairs: &mut PendingRepairs,
        joined: &WatermarkedState,
        state: &Bytes,
    ) -> bool {
        while let Some(index) = self.reserve.iter().position(|owner| set.contains(owner)) {
            let owner = self.reserve.remove(index).expect("the index is valid");
            if !self.coordinator.cluster.failure_detector.is_down(owner) {
                repairs.push(ReadTarget::Owner(owner), self.verify_or_repair(owner, joined, state));
                return true;
            }
            self.vacant_slots.push_back(owner);
        }
        let mut slots = self.vacant_slots.iter().enumerate().filter(|(_, slot)| set.contains(slot));
        let Some((index, fallback)) = slots.find_map(|(index, slot)| {
            Some((index, self.fallbacks.next_for(&self.coordinator.cluster, *slot)?))
        }) else {
            return false;
        };
        let owner = self.vacant_slots.remove(index).expect("the index is valid");
        let target = ReadTarget::Fallback(fallback, owner);
        repairs.push(target, self.repair(target, joined, state));
        true
    }

    /// Fetches an owner's state and sends it the joined state if it is stale.
    fn verify_or_repair(
        &self,
        owner: NodeId,
        joined: &WatermarkedState,
        state: &Bytes,
    ) -> BoxFuture<(ReadTarget, RepairOutcome)> {
        let target = ReadTarget::Owner(owner);
        let fetch_call = self.fetch(
            target,
            Some(EncodedState { state: joined.state.clone(), bytes: state.clone() }),
            self.bytes_max(),
            None,
        );
        let repair_call = self.repair(target, joined, state);
        let joined = joined.state.clone();
        Box::pin(async move {
            match fetch_call.await.1 {
                FetchOutcome::State(remote)
                    if CrdtState::decode(&remote.state)
                        .is_ok_and(|remote| remote.covers(&joined)) =>
                {
                    (target, RepairOutcome::AlreadyCurrent)
                }
                FetchOutcome::State(_)
                | FetchOutcome::Unverified(..)
                | FetchOutcome::Nothing
                | FetchOutcome::Corrupt => repair_call.await,
                FetchOutcome::Down
                | FetchOutcome::Refused
                | FetchOutcome::Stale
                | FetchOutcome::TooLarge(_) => (target, RepairOutcome::Failed),
            }
        })
    }

    /// Writes the joined state durably to a replica.
    fn repair(
        &self,
        target: ReadTarget,
        joined: &WatermarkedState,
        state: &Bytes,
    ) -> BoxFuture<(ReadTarget, RepairOutcome)> {
        let replicate = ReplicateRequest {
            hint_for: match target {
                ReadTarget::Owner(_) => None,
                ReadTarget::Fallback(_, owner) => Some(owner.0),
            },
            watermark: joined.watermark.clone(),
            ..ReplicateRequest::durable(self.route.key.clone(), state.clone())
        };
        let (replica, is_owner) = (self.coordinator.replica.clone(), replicate.hint_for.is_none());
        let terms = self.route.terms(Policy::BULK, self.ctx);
        Box::pin(async move {
            // The repair has its own deadline, because the original request may have ended.
            let terms =
                Terms { deadline: replica.clock.now() + HOP_TIMEOUT, trace: false, ..terms };
            let ack = send_row(&replica, target.node(), replicate, terms).await;
            // An acknowledgement does not count if the node may no longer be an owner.
            let counts = ack.is_ok_and(|ack| !(is_owner && ack.may_be_outdated));
            (target, if counts { RepairOutcome::Repaired } else { RepairOutcome::Failed })
        })
    }

    /// Waits for the remaining in-flight responses, then sends the joined state to all stale
    /// owners.
    pub(super) async fn repair_in_background(
        mut self,
        mut joined: WatermarkedState,
        mut behind: Vec<NodeId>,
    ) {
        let initial_responses = self.responses.len();
        let deadline = self.ctx.deadline;
        self.fallbacks = Fallbacks::none();
        while let Ok(Some((target, fetched))) =
            tokio::time::timeout_at(deadline, self.in_flight.next()).await
        {
            self.record_response(target, fetched);
        }
        if self.responses.len() > initial_responses {
            let Ok(all) = self.joined() else { return };
            joined = all;
            behind = self.stale_owners(&encoded(&joined.state));
        }
        let state = encoded(&joined.state);
        if state.is_empty() {
            return;
        }
        for owner in behind {
            let (_, outcome) = self.repair(ReadTarget::Owner(owner), &joined, &state).await;
            if outcome == RepairOutcome::Repaired {
                self.coordinator.count_repair();
            }
        }
    }
}
