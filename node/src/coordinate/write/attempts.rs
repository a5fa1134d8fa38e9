//! Puts into a register that may have been applied before, so that they take effect once.
//!
//! A put whose value the coordinator already has under the same operation ID gets no new dot. The
//! coordinator replicates its state instead, and reports the existing dot.
//!
//! A client marks a put as *resent* if its first coordinator has stopped responding. The next
//! coordinator then reads the other owners, and decides as `antientropy/src/attempts.rs` describes.

use atoll_antientropy::{CrdtState, Dot, DotEvent, Kind, Operation, WatermarkedState};
use atoll_wire::{ErrorCode, Failure, ReturnedValue};

use super::PlannedWrite;
use crate::{
    coordinate::{local_write::LocalWrite, read_before_write::PriorRead},
    mutation::{self, Mutation},
    replica::{PriorCopy, deltas::Deltas},
};

/// An earlier attempt of a put, and the state that contains it.
pub(super) struct StoredAttempt {
    dot: Dot,
    state: WatermarkedState,
}

impl PlannedWrite<'_> {
    /// Completes the first attempt of a resent put, or cancels it and writes the value again.
    pub(super) async fn apply_resent(&mut self) -> Result<LocalWrite, Failure> {
        let is_put = matches!(self.change.operation(), Some(Operation::Put { .. }));
        if !is_put || self.route.kind != Kind::Register || self.ctx.operation == 0 {
            let detail = "only a put with an operation ID into a register can be resent";
            return Err(Failure::refused(ErrorCode::BadOperation, detail));
        }
        let mut prior = self.read_before_resend().await?;
        let local = self.read_for_write(&prior).await?;
        if let Some(attempt) = self.find_attempt(&prior, local.as_ref())? {
            return self.complete(attempt).await;
        }
        let known = self.known_state(&prior, local.as_ref())?;
        if !known.state.allows_second_attempt(&self.context)
            && !mutation::is_on(Mutation::ResendAnyPut)
        {
            let detail = "the put was not repeated, because the key has changed and its first \
                          attempt may have been applied";
            return Err(Failure::refused(ErrorCode::OutcomeForgotten, detail));
        }
        if !mutation::is_on(Mutation::KeepFirstAttempt) {
            self.context.cancel(self.ctx.operation);
        }
        prior.observed = Some(self.context.clone());
        self.apply_locally(prior, local)
    }

    /// Finds an earlier attempt of this put in the local copy or in the replicas that were read.
    pub(super) fn find_attempt(
        &self,
        prior: &PriorRead,
        local: Option<&PriorCopy>,
    ) -> Result<Option<StoredAttempt>, Failure> {
        let Some(operation) = self.change.operation() else { return Ok(None) };
        let find = |state: &CrdtState| state.stored_attempt(operation, self.ctx.operation);
        let is_in_local = local.is_some_and(|local| find(&local.state).is_some());
        let is_in_others = prior.others.as_ref().is_some_and(|it| find(&it.state).is_some());
        if !(is_in_local || is_in_others) || self.change.request().returning {
            return Ok(None);
        }
        let state = self.known_state(prior, local)?;
        // A writer that has read the value replaces it, possibly with another TTL.
        let dot = find(&state.state).filter(|dot| !self.context.contains(dot));
        let dot = dot.filter(|_| state.covers_events(&prior.required_context));
        Ok(dot.map(|dot| StoredAttempt { dot, state }))
    }

    /// Stores the state of an earlier attempt locally, and returns it for replication.
    pub(super) async fn complete(&self, attempt: StoredAttempt) -> Result<LocalWrite, Failure> {
        let event = DotEvent::single(attempt.dot.actor, attempt.dot.counter);
        let deltas = Deltas::single(self.route.row.clone(), attempt.state);
        self.store_as_replica(event, deltas, ReturnedValue::default()).await
    }

    /// Returns the local copy, joined with the replicas that were read.
    fn known_state(
        &self,
        prior: &PriorRead,
        local: Option<&PriorCopy>,
    ) -> Result<WatermarkedState, Failure> {
        let unknown = || CrdtState::unknown(self.route.kind);
        let state = local.map_or_else(unknown, |local| local.state.clone());
        match prior.others.clone() {
            Some(others) => self.local_watermark().join(state, others),
            None => Ok(WatermarkedState { state, watermark: self.local_watermark().current }),
        }
    }
}
