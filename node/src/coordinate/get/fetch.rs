//! One question of a read: another node is asked for its state of the key.
//!
//! Whoever holds the same state as we do says that instead of sending it: owners mostly agree, and then neither reads a value nor
//! does one travel.

use std::sync::Arc;

use atoll_antientropy::{Floor, State};
use atoll_transport::{Boxed, CallError};
use atoll_wire::{Doubt, ErrorCode, Fetch, Reply, Request};
use bytes::Bytes;

use super::{Read, Who};
use crate::{
    coordinate::Coordinator,
    replica::{fence, place::Place},
    request::{Due, peer_latency::Leg},
    short_paths,
};

/// What came of asking somebody.
pub(super) enum Fetched {
    State(Answer),
    /// Perhaps less than the owner once knew, and why.
    InDoubt(Answer, Doubt),
    /// It has so many bytes that there must be room for it first.
    TooLarge(usize),
    /// A fallback without a hint for the key.
    Nothing,
    Corrupt,
    Down,
    Refused,
    /// It knows that the partition has changed since this was planned; by now we know too, unless nobody told us in time.
    Stale,
}

/// What a replica holds.
#[derive(PartialEq, Eq)]
pub(super) struct Answer {
    /// Canonical bytes; empty = it has no record.
    pub(super) state: Bytes,
    pub(super) floor: Floor,
}

impl Fetched {
    pub(super) fn of(state: Bytes, floor: Floor, doubt: Doubt) -> Self {
        let answer = Answer { state, floor };
        match doubt {
            Doubt::No => Fetched::State(answer),
            Doubt::Unheard | Doubt::Partial | Doubt::Forgetful | Doubt::Damaged => {
                Fetched::InDoubt(answer, doubt)
            }
        }
    }
}

/// A state that whoever is asked may hold, too.
#[derive(Clone)]
pub(super) struct Held {
    pub(super) state: State,
    /// Canonical.
    pub(super) bytes: Bytes,
}

impl Read {
    /// Asks another node for its state of the key, or whether it is the one that we hold.
    pub(super) fn fetch(&self, who: Who, held: Option<Held>) -> Boxed<(Who, Fetched)> {
        let held = held.filter(|_| matches!(who, Who::Owner(_)) && short_paths::are_on());
        let request = Fetch {
            key: self.place.key.clone(),
            durable: self.reader.durable(),
            hints: matches!(who, Who::StandIn(..)),
            bytes_max: u32::try_from(self.bytes_max()).unwrap_or(0),
            held: held.as_ref().map(|held| held.state.digest_with(&held.bytes).0),
            ballot: None,
        };
        fetch(&self.coordinator, who, &self.place, self.due, request, held)
    }
}

fn fetch(
    coordinator: &Arc<Coordinator>,
    who: Who,
    place: &Place,
    due: Due,
    request: Fetch,
    held: Option<Held>,
) -> Boxed<(Who, Fetched)> {
    let (coordinator, durable) = (coordinator.clone(), request.durable);
    let (envelope, planned) = (place.envelope(&coordinator.cluster, due), place.epoch());
    let asked = coordinator.clock.now();
    let call = coordinator.cluster.ask(who.node(), envelope, Request::Fetch(request));
    Box::pin(async move {
        let mut answer = call.await;
        coordinator.cluster.failure_detector.learn(who.node(), &answer);
        if answer.is_ok() && !durable {
            coordinator.hedge.answered(coordinator.clock.now() - asked);
        }
        if let Ok((_, Reply::Fetched(found))) = &mut answer {
            coordinator.cluster.restart_fence.observe(who.node(), found.fence);
            if !durable {
                coordinator.peer_latencies.add(
                    who.node(),
                    Leg::Fetch,
                    coordinator.clock.now() - asked,
                );
            }
            coordinator.traces.note_of_others(due, found.trace.take());
        }
        let fetched = match (answer, who) {
            (Ok((_, Reply::Fetched(found))), _) if found.longer > 0 => {
                Fetched::TooLarge(found.longer as usize)
            }
            (Ok((_, Reply::Fetched(found))), Who::StandIn(..)) if !found.known => Fetched::Nothing,
            (Ok((_, Reply::Fetched(found))), _) if found.same => match held {
                Some(held) => Fetched::of(held.bytes, found.floor, found.doubt),
                None => Fetched::Refused, // nobody asked that
            },
            (Ok((_, Reply::Fetched(found))), _) => {
                Fetched::of(found.state, found.floor, found.doubt)
            }
            (Ok((_, Reply::Failed(failure))), _) if failure.code == ErrorCode::Corrupt => {
                Fetched::Corrupt
            }
            (Ok((_, Reply::Failed(failure))), _) if failure.code == ErrorCode::Rising => {
                Fetched::Down
            }
            // somebody who knows less than we do is of no more use than one who is down
            (Ok((epoch, Reply::Failed(failure))), who)
                if failure.code == ErrorCode::StaleView && epoch > planned =>
            {
                fence::catch_up(&coordinator.cluster, who.node(), epoch, due.deadline).await;
                Fetched::Stale
            }
            (Ok(_), _) => Fetched::Refused,
            (Err(CallError::Down(_) | CallError::Lost(_)), _) => Fetched::Down,
            (Err(CallError::Overloaded | CallError::Unsendable(_)), _) => Fetched::Refused,
        };
        (who, fetched)
    })
}
