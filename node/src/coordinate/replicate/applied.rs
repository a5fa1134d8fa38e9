//! A write that the coordinator has applied locally, and the messages that are built from it.

use std::time::Duration;

use atoll_antientropy::{CausalContext, DotEvent};
use atoll_ring::{NodeId, Quorum, QuorumRequest};
use atoll_wire::{AckLevel, DotParts, Receipt, ReplicateRequest, ReturnedValue, WriteResponse};
use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::{
    catalog::route::KeyRoute,
    cluster::{
        batch::BatchedCall,
        call::{Policy, Terms},
        restart_fence::FenceMark,
    },
    coordinate::{
        Coordinator,
        deadline_changes::DeadlinePlan,
        local_write::{LocalWrite, ReplicaSlot},
        write::PlannedWrite,
    },
    mutation::{self, Mutation, assert_invariant},
    replica::{self, deltas::Deltas},
    request::{RESPONSE_TIMEOUT_DIVISOR, RequestContext},
    storage::commit::CommitTicket,
};

/// A write that has an event, and its current plan.
pub(in crate::coordinate) struct AppliedWrite {
    pub(super) route: KeyRoute,
    pub(super) requested_quorum: QuorumRequest,
    pub(super) deadline_plan: DeadlinePlan,
    /// `requested_quorum`, resolved in the view of `route`.
    pub(super) quorum: Quorum,
    pub(super) ctx: RequestContext,
    /// The role in which this node stores its local copy.
    pub(super) slot: ReplicaSlot,
    /// The causal context supplied by the writer.
    context: CausalContext,
    session: Option<CausalContext>,
    pub(super) event: DotEvent,
    /// False for the deletion of expired values.
    has_client: bool,
    pub(super) returned: ReturnedValue,
    pub(super) deltas: Deltas,
    /// The encoding of `deltas`.
    pub(super) state: Bytes,
    pub(super) on_disk: CommitTicket,
    /// The level of `on_disk`.
    pub(super) local_ack: AckLevel,
    /// The first requests to other owners, if they were sent in batches.
    pub(super) calls: SmallVec<BatchedCall, 2>,
    /// The time from which the receipt counts.
    pub(super) started: Instant,
    /// The beginning of the current plan.
    pub(super) sent_at: Instant,
    /// Taken at the beginning of the current plan.
    pub(super) fence: FenceMark,
    /// A quarter of the remaining time. A replica that has not responded within it is replaced.
    pub(super) response_timeout: Duration,
}

impl AppliedWrite {
    pub(in crate::coordinate) fn new(
        write: PlannedWrite<'_>,
        LocalWrite { event, deltas, on_disk, returned }: LocalWrite,
        started: Instant,
    ) -> Box<Self> {
        let now = write.coordinator.clock.now();
        let remaining = write.ctx.deadline.saturating_duration_since(now);
        Box::new(AppliedWrite {
            local_ack: write.local_ack(),
            route: write.route,
            requested_quorum: write.change.request().quorum,
            deadline_plan: write.deadline_plan,
            quorum: write.quorum,
            ctx: write.ctx,
            slot: write.slot,
            context: write.context,
            session: write.session,
            event,
            has_client: !write.change.is_expiry(),
            returned,
            state: deltas.encode(),
            deltas,
            on_disk,
            calls: SmallVec::new(),
            started,
            sent_at: now,
            fence: write.coordinator.cluster.restart_fence.mark(),
            response_timeout: remaining / RESPONSE_TIMEOUT_DIVISOR,
        })
    }

    fn dot(&self) -> DotParts {
        (self.event.actor.node, self.event.actor.incarnation, self.event.counter)
    }

    /// Returns the request to a replica.
    pub(super) fn request(&self, ack: AckLevel, hint_for: Option<NodeId>) -> ReplicateRequest {
        ReplicateRequest {
            key: self.route.key.clone(),
            ack,
            hint_for: hint_for.map(|owner| owner.0),
            event: Some(self.dot()),
            watermark: self.deltas.watermark.clone(),
            state: self.state.clone(),
        }
    }

    /// Returns the terms of a request to a replica.
    pub(super) fn terms(&self) -> Terms {
        self.route.terms(Policy::QUORUM, self.ctx).under(&self.route.entry)
    }

    /// Returns the reply to the client, given a receipt that meets the quorum.
    pub(super) fn acknowledge(
        &mut self,
        coordinator: &Coordinator,
        receipt: Receipt,
    ) -> WriteResponse {
        assert_invariant!(
            receipt.write_violation(&self.quorum).is_none(),
            "a write succeeds only if its receipt meets the quorum: {receipt:?}"
        );
        // The returned context must contain only what the client has observed, plus its own event.
        let (route, event) = (&self.route, self.event);
        let seal = |context: &_| route.seal_context(&coordinator.cluster, context, &[event.dot()]);
        let mut observed = std::mem::take(&mut self.context);
        observed.add(&event);
        let session = self.session.take().map(|mut session| {
            session.join(&observed);
            seal(&session)
        });
        if mutation::is_on(Mutation::ReplyWithRecord)
            && let Ok(Some(record)) =
                route.scope().run(|| replica::read(&coordinator.replica, &route.row))
        {
            observed.join(record.state.context());
        }
        if self.has_client {
            let now = coordinator.clock.now();
            coordinator.traffic.record_acknowledgement(route, &event, self.quorum.w(), now);
        }
        WriteResponse {
            context: seal(&observed),
            session: session.unwrap_or_default(),
            dot: self.dot(),
            receipt,
            returned: std::mem::take(&mut self.returned),
        }
    }
}
