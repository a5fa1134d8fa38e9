//! One step of a write: an owner or a fallback is asked to keep its delta, or the own disk does.
//!
//! How many such answers a write needs is counted in `replicate.rs`.

use std::sync::Arc;

use atoll_ring::NodeId;
use atoll_transport::{Boxed, CallError};
use atoll_wire::{Ack, ErrorCode, Outcome, Replicate, Reply, Request};

use super::Coordinator;
use crate::{
    replica::{fence, place::Place},
    request::{Due, peer_latency::Leg},
    storage::commit::Ticket,
};

/// One answer to one question.
pub(super) struct Step {
    pub(super) who: Who,
    pub(super) asked: Ack,
    pub(super) outcome: Result<Kept, Refusal>,
}

/// A replica has what it was asked to keep.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kept {
    /// As whoever it was asked as.
    AsAsked,
    /// As a fallback, whoever it was asked as: it has lost memory and may be no owner any more.
    AsFallback,
}

impl Kept {
    pub(super) fn of(may_be_outdated: bool) -> Kept {
        if may_be_outdated { Kept::AsFallback } else { Kept::AsAsked }
    }
}

#[derive(Clone, Copy)]
pub(super) enum Who {
    Owner(NodeId),
    /// A fallback, and the owner in whose seat it votes.
    StandIn(NodeId, NodeId),
    /// Our own hint for an owner; no vote.
    Hint(NodeId),
}

pub(super) enum Refusal {
    /// No connection, or it broke, or the node is stopping: a hint will bring it the write.
    Unreachable,
    /// It may keep no more hints.
    HintsFull,
    /// It answered no.
    Refused,
    /// It knows that the partition has changed since this was planned; by now we know too, unless nobody told us in time.
    Stale,
}

impl Refusal {
    pub(super) fn outcome(&self) -> Outcome {
        match self {
            Refusal::Unreachable => Outcome::Down,
            Refusal::HintsFull => Outcome::HintsFull,
            Refusal::Refused | Refusal::Stale => Outcome::Refused,
        }
    }
}

/// Waits for the own disk.
pub(super) fn own_step(
    coordinator: &Arc<Coordinator>,
    who: Who,
    asked: Ack,
    ticket: Ticket,
) -> Boxed<Step> {
    let coordinator = coordinator.clone();
    Box::pin(async move {
        let outcome = ticket.done().await.map_err(|_| Refusal::Unreachable);
        let outcome = outcome.map(|()| Kept::of(coordinator.replica.lifecycle.may_be_outdated()));
        Step { who, asked, outcome }
    })
}

/// Asks another node, and learns from how it answers.
pub(super) fn other_step(
    coordinator: &Arc<Coordinator>,
    who: Who,
    place: &Place,
    replicate: Replicate,
    due: Due,
) -> Boxed<Step> {
    let asked = replicate.ack;
    let (Who::Owner(to) | Who::StandIn(to, _) | Who::Hint(to)) = who;
    let coordinator = coordinator.clone();
    let envelope = place.envelope(&coordinator.cluster, due);
    let (planned, sent) = (place.epoch(), coordinator.clock.now());
    let call = coordinator.cluster.ask(to, envelope, Request::Replicate(replicate));
    Box::pin(async move {
        let answer = call.await;
        coordinator.cluster.failure_detector.learn(to, &answer);
        let outcome = match answer {
            Ok((_, Reply::Replicated(done))) if done.durable || asked == Ack::Written => {
                let now = coordinator.clock.now();
                coordinator.cluster.restart_fence.observe(to, done.fence);
                coordinator.peer_latencies.add(to, Leg::from(asked), now - sent);
                coordinator.cluster.failure_detector.stored(to, now);
                coordinator.traces.note_of_others(due, done.trace);
                Ok(Kept::of(done.may_be_outdated))
            }
            // somebody who knows less than we do is of no more use than one who is down
            Ok((epoch, Reply::Failed(failure)))
                if failure.code == ErrorCode::StaleView && epoch > planned =>
            {
                fence::catch_up(&coordinator.cluster, to, epoch, due.deadline).await;
                Err(Refusal::Stale)
            }
            Ok((_, Reply::Failed(failure))) => Err(match failure.code {
                ErrorCode::HintsFull => Refusal::HintsFull,
                ErrorCode::Stopping | ErrorCode::Rising => Refusal::Unreachable,
                _ => Refusal::Refused,
            }),
            Ok(_) => Err(Refusal::Refused),
            Err(
                CallError::Down(_)
                | CallError::Lost(_)
                | CallError::Overloaded
                | CallError::Unsendable(_),
            ) => Err(Refusal::Unreachable),
        };
        Step { who, asked, outcome }
    })
}
