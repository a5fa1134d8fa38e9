//! Builds the reply to a read: the result, or an error that explains why the quorum was not met.

use std::borrow::Cow;

use atoll_antientropy::{CausalContext, CrdtState, Dot, GcWatermark, WatermarkedState};
use atoll_ring::{ConsistencyLevel, NodeId, PartitionOwners, QuorumTally};
use atoll_wire::{
    ErrorCode, Failure, ReadRepairMode, ReadResponse, Receipt, ReplicaOutcome, ReplicaReport,
    Shortfall,
};
use bytes::Bytes;
use itertools::Itertools;
use smallvec::SmallVec;

use super::{QuorumRead, ReadTarget, encoded};
use crate::{
    catalog::route::KeyRoute,
    coordinate::{
        Coordinator, describe_cause, read_receipt, response_tracker::JOINT_QUORUM_SUFFIX,
    },
    storage::row_table::CachedReply,
    trust::WAIT_ADVICE,
};

/// Returns what a state shows to a session that has observed `required`, and its expiry time.
pub(super) fn present(
    coordinator: &Coordinator,
    route: &KeyRoute,
    state: &CrdtState,
    required: &CausalContext,
) -> Result<(CachedReply, Option<u64>), Failure> {
    let now_ms = coordinator.cluster.time.for_state(state)?;
    let live_dots: SmallVec<Dot, 2> = state.values().map(|(dot, _)| dot.clone()).collect();
    // Keep garbage-collected events in the session's context, as one interval per actor.
    let mut context = Cow::Borrowed(state.context());
    if !context.covers(required) {
        let collected = GcWatermark::covering(&required.without(&context));
        context.to_mut().join(collected.context());
    }
    let context = route.seal_context(&coordinator.cluster, &context, &live_dots);
    let reading = state.read(now_ms).encode().into();
    Ok((CachedReply { context, reading }, state.expires_ms(now_ms)))
}

impl QuorumRead {
    /// Returns the owners whose state differs from `state` or whose record is corrupt. Hints are
    /// not repaired, nor are owners outside a local level's datacenter.
    pub(super) fn stale_owners(&self, state: &Bytes) -> Vec<NodeId> {
        let answered = self.responses.iter().filter(|(_, response)| response.state != state);
        let behind = answered.filter_map(|(target, _)| match target {
            ReadTarget::Owner(owner) => Some(*owner),
            ReadTarget::Fallback(..) => None,
        });
        let damaged = self.reports.iter().filter(|report| {
            let is_owner = report.fallback_for.is_none();
            is_owner
                && report.outcome == ReplicaOutcome::Corrupt
                && !self.repaired.contains(&report.node)
        });
        let damaged = damaged.map(|report| NodeId(report.node));
        match state.is_empty() {
            true => Vec::new(), // The key has no state, so there is nothing to repair.
            false => behind.chain(damaged).filter(|owner| self.tally.counts(*owner)).collect(),
        }
    }

    /// Builds the reply from the joined state and starts background repair of stale owners.
    pub(super) fn into_reply(mut self, joined: WatermarkedState) -> Result<ReadResponse, Failure> {
        let state = match &self.responses[..] {
            // Common case: all responses are equal, so the state does not need re-encoding.
            [(_, first), rest @ ..] if rest.iter().all(|(_, other)| other == first) => {
                first.state.clone()
            }
            _ => encoded(&joined.state),
        };
        let behind = self.stale_owners(&state);
        let was_behind = self.responses.iter().filter(|(_, response)| response.state != state);
        let was_behind: Vec<u32> = was_behind.map(|(target, _)| target.node().0).collect();
        for report in &mut self.reports {
            let was_behind =
                was_behind.contains(&report.node) || self.repaired.contains(&report.node);
            if was_behind && report.outcome == ReplicaOutcome::Current {
                report.outcome = ReplicaOutcome::Behind;
            }
        }
        if self.has_left_datacenter {
            // The repair of the local owners must not wait for the remaining distant ones.
            self.in_flight.clear();
        }
        let unfinished = !behind.is_empty() || !self.in_flight.is_empty();
        let permit = match self.options.repair != ReadRepairMode::None && unfinished {
            true => self.coordinator.try_acquire_repair_permit(),
            false => None,
        };
        if permit.is_some() {
            self.repaired.extend(behind.iter().map(|owner| owner.0));
        }
        let mut receipt = match permit.is_some() {
            true => self.receipt(),
            false => {
                // No background repair will need them.
                let replicas = std::mem::take(&mut self.reports);
                self.receipt_with(replicas)
            }
        };
        if self.options.quorum.pr() == 0 {
            self.unconfirmed.iter().for_each(|owner| receipt.mark_recovering(*owner));
        }

        let required = &self.options.required_context;
        let presented = present(&self.coordinator, &self.route, &joined.state, required);
        if let Some(permit) = permit {
            let coordinator = self.coordinator.clone();
            coordinator.tasks.spawn_for_request(
                self.route.scope(),
                self.ctx.operation,
                async move {
                    self.repair_in_background(joined, behind).await;
                    drop(permit);
                },
            );
        }
        let (CachedReply { context, reading }, expires_ms) = presented?;
        Ok(ReadResponse { context, receipt, expires_ms, reading })
    }

    /// Returns the join of all responses. Identical responses are decoded only once.
    pub(super) fn joined(&self) -> Result<WatermarkedState, Failure> {
        let mut joined: Option<WatermarkedState> = None;
        for (index, (target, response)) in self.responses.iter().enumerate() {
            let seen_before =
                self.responses[..index].iter().any(|(_, earlier)| earlier == response);
            if seen_before {
                continue;
            }
            let local = self.local_state.as_ref().filter(|local| local.bytes == response.state);
            let state = match local {
                Some(local) => local.state.clone(),
                None if response.state.is_empty() => CrdtState::unknown(self.route.kind),
                None => self
                    .coordinator
                    .replica
                    .buckets
                    .decode_state(self.route.bucket, &response.state)
                    .ok_or_else(|| {
                        let detail =
                            format!("{} returned an invalid state for the key", target.node());
                        Failure::refused(ErrorCode::Internal, detail)
                    })?,
            };
            let replica_state = WatermarkedState { state, watermark: response.watermark.clone() };
            match &mut joined {
                Some(joined) => joined.join(replica_state),
                None => joined = Some(replica_state),
            }
        }
        Ok(joined.unwrap_or_else(|| CrdtState::unknown(self.route.kind).into()))
    }

    pub(super) fn receipt(&self) -> Receipt {
        self.receipt_with(self.reports.clone())
    }

    fn receipt_with(&self, replicas: Vec<ReplicaReport>) -> Receipt {
        Receipt {
            repaired: self.repaired.clone(),
            downgraded: self.is_downgraded,
            ..read_receipt(&self.route, &self.options.quorum, replicas)
        }
    }

    /// Returns the read's r for use in a message: a number, unless there are several datacenters.
    pub(super) fn level(&self) -> ConsistencyLevel {
        match self.route.view.has_several_datacenters() {
            true => self.options.quorum.read_requirements().acks.level(),
            false => ConsistencyLevel::Count(self.options.quorum.r()),
        }
    }

    /// Returns the clause of a tally that is furthest from being met.
    pub(super) fn shortfall(&self, tally: &QuorumTally) -> Shortfall {
        let (clause, received) = tally.weakest().expect("a read needs at least one response");
        let view = &self.route.view;
        let datacenter = clause.datacenter.filter(|_| view.has_several_datacenters());
        let datacenter = datacenter.and_then(|id| view.datacenter_name(id));
        Shortfall { datacenter, received, needed: clause.acks }
    }

    /// Returns an error if no owner has an intact record. "Not found" would be wrong, and a retry
    /// would not help.
    fn all_corrupt_failure(&self) -> Option<Failure> {
        let owners = || self.reports.iter().filter(|report| report.fallback_for.is_none());
        let damaged = |report: &ReplicaReport| report.outcome == ReplicaOutcome::Corrupt;
        let none_counts =
            owners().all(|report| damaged(report) || report.outcome == ReplicaOutcome::Unverified);
        if self.options.quorum.n() < self.route.bucket_n() || !none_counts || !self.saw_corruption {
            return None;
        }
        let partition = self.route.partition.0;
        let detail = format!(
            "every replica of this key is corrupt or lost. Inspect the remaining data with `atoll \
             debug dump {partition} --node NODE`, or accept the loss with `atoll repair run \
             {partition} --accept-loss`"
        );
        Some(Failure {
            needed: self.options.quorum.r(),
            receipt: Some(Box::new(self.receipt())),
            ..Failure::refused(ErrorCode::Corrupt, detail)
        })
    }

    /// Returns the error for a read whose reachable replicas lack writes that the session has
    /// observed.
    pub(super) fn session_failure(&self) -> Failure {
        let missing = self.options.required_context.without(&self.known_context);
        let responders = self.responses.iter().map(|(target, _)| target.node()).join(", ");
        let detail = format!(
            "the session has observed {missing} for this key, but the replicas that responded ({responders}) \
             do not have it. The missing writes are on unreachable nodes, or were acknowledged \
             with --dw below -w and lost in a crash. Wait for the nodes to return (see `atoll \
             status`), or start a new session, which may read older data"
        );
        Failure {
            received: self.tally.acks(),
            needed: self.options.quorum.r(),
            receipt: Some(Box::new(self.receipt())),
            ..Failure::refused(ErrorCode::SessionNotSatisfied, detail)
        }
    }

    /// Returns an error suffix that lists the unverified responses and the next step.
    fn describe_unverified(&self) -> String {
        let nodes_with = |outcomes: &[ReplicaOutcome]| {
            let reports = self.reports.iter().filter(|report| outcomes.contains(&report.outcome));
            reports.map(|report| NodeId(report.node)).collect_vec()
        };
        let unverified = nodes_with(&[ReplicaOutcome::Unverified]);
        let unreachable = nodes_with(&[ReplicaOutcome::Down, ReplicaOutcome::Silent]);
        let (unconfirmed, recovering): (Vec<NodeId>, Vec<NodeId>) =
            unverified.into_iter().partition(|node| self.unconfirmed.contains(node));
        let is_one = recovering.len() == 1;
        let unconfirmed = unconfirmed.iter().join(" and ");
        let recovering = recovering.iter().join(" and ");
        let mut message = String::new();
        if !unconfirmed.is_empty() {
            message += &match self.unconfirmed.contains(&self.coordinator.cluster.id) {
                true => format!("; {}", self.coordinator.replica.trust.explain()),
                false => format!(
                    "; {unconfirmed}: not synchronized with enough replicas since startup, so the \
                     response does not count; {WAIT_ADVICE}"
                ),
            };
        }
        if !recovering.is_empty() {
            message += &match is_one {
                true => format!(
                    "; {recovering} has lost data, and its response does not count until it has \
                     synchronized with the other owners (`atoll repair status` shows the progress)"
                ),
                false => format!(
                    "; {recovering} have lost data, and their responses do not count until they \
                     have synchronized with the other owners (`atoll repair status` shows the \
                     progress)"
                ),
            };
        }
        if !message.is_empty() && !unreachable.is_empty() {
            let is_remote = |node: &NodeId| crate::coordinate::is_distant(&self.route, *node);
            let advice = match unreachable.iter().any(is_remote) {
                true => {
                    "check the link between the datacenters, or use a local level until it returns"
                }
                false => {
                    "start it, with an empty data directory if necessary, or replace it with a \
                     new node (`atolld run --join`, then `leave --dead`)"
                }
            };
            let names = unreachable.iter().join(" and ");
            message += &format!(". This requires {names}: {advice}");
        }
        message
    }

    pub(super) fn quorum_failure(mut self, code: ErrorCode) -> Failure {
        for report in &mut self.reports {
            if code == ErrorCode::DeadlinePassed && report.outcome == ReplicaOutcome::Pending {
                report.outcome = ReplicaOutcome::Silent;
            }
            if self.options.quorum.pr() > 0 && self.unconfirmed.contains(&NodeId(report.node)) {
                report.outcome = ReplicaOutcome::Unverified;
            }
        }
        if let Some(failure) = self.all_corrupt_failure() {
            return failure;
        }
        let shortfall = self.shortfall(&self.tally);
        let Shortfall { received, needed, .. } = shortfall;
        let joint_suffix = match self.route.owners(self.options.quorum.n()) {
            PartitionOwners::Joint { .. } => JOINT_QUORUM_SUFFIX,
            PartitionOwners::One(_) => "",
        };
        let answered = |owner: &&NodeId| {
            self.reports.iter().any(|report| {
                let is_from_owner = report.node == owner.0 && report.fallback_for.is_none();
                is_from_owner && report.outcome == ReplicaOutcome::Current
            })
        };
        let owners_suffix = match self.tally.weakest() {
            Some((clause, _)) if self.options.quorum.sloppy() && clause.owner_acks > 0 => {
                let owners = clause.owners.iter().filter(answered).count();
                format!(", {owners} of {} from owners", clause.owner_acks)
            }
            Some(_) | None => String::new(),
        };
        let cause = describe_cause(code);
        let detail = format!(
            "{}{} {cause}{owners_suffix}{joint_suffix}{}",
            crate::coordinate::describe_count(received, needed, "responses"),
            shortfall.place(),
            self.describe_unverified()
        );
        let receipt = Some(Box::new(self.receipt()));
        Failure { received, needed, receipt, ..Failure::refused(code, detail) }
    }
}
