//! Replication of a write: its delta on the way to all owners, and the count of those that have it.
//!
//! Each answer moves the tally. For an owner that is known to be down, or has been silent for a quarter of the time, a
//! fallback is asked, if the request is sloppy. Owners that have missed the write and for which nobody stands in leave a
//! hint behind here.
//!
//! If the partition changes meanwhile the same delta goes to the owners of the new view, and the count begins again
//! ([`Replication::plan_anew`]). What was acknowledged to an earlier plan does not count; whoever has the delta by now says so at
//! once.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use atoll_antientropy::{Context, Event, Replica};
use atoll_ring::{NodeId, Outcome as Verdict, Quorum, Vote};
use atoll_transport::Boxed;
use atoll_wire::{
    Ack, Deed, DotParts, Effect, ErrorCode, Failure, Outcome, Receipt, Replicate, Returned, Stored,
};
use bytes::Bytes;
use futures_util::{
    FutureExt as _,
    stream::{FuturesUnordered, StreamExt as _},
};
use tokio::time::Instant;

use super::{
    Coordinator, LEFT_BEHIND, LOST_PATIENCE, PLANS_MAX,
    fallbacks::Fallbacks,
    local_write::{Seat, Turn, own_ack},
    planned_in_vain,
    response_tracker::ResponseTracker,
    step::{Kept, Refusal, Step, Who, other_step, own_step},
    write::Planned,
};
use crate::{
    cluster::restart_fence::FenceMark,
    mutation::{self, Mutation},
    replica::{self, fence, place::Place},
    request::{Due, SILENCE_SHARE, peer_latency::Leg},
    storage::commit::Ticket,
};

/// The delta on its way to all owners.
pub(super) struct Replication {
    coordinator: Arc<Coordinator>,
    place: Place,
    quorum: Quorum,
    due: Due,
    /// In which capacity we keep our own copy.
    seat: Seat,
    /// What the writer has seen.
    context: Context,
    session: Option<Context>,
    event: Event,
    returned: Returned,
    /// A quarter of the time: whoever was asked so long ago and is silent is given up.
    patience: Duration,
    silence_ends: Instant,
    /// Whether that has happened before.
    was_patient: bool,
    /// When our own copy was queued, until the disk has it.
    queued: Option<Instant>,
    tracker: ResponseTracker,
    /// Who else may stand in.
    fallbacks: Fallbacks,
    delta: Replica,
    state: Bytes,
    steps: FuturesUnordered<Boxed<Step>>,
    /// How many were asked for an fsynced copy and have not refused.
    fsyncs: u8,
    /// Owners that have it, and were not asked whether it is fsynced.
    only_written: Vec<NodeId>,
    /// Owners for which a stand-in was looked for.
    missed: BTreeSet<NodeId>,
    /// Owners that may be none any more, and count as fallbacks.
    outdated: BTreeSet<NodeId>,
    /// Of those, how many have it fsynced and could not count at all.
    kept_in_vain: u8,
    /// Owners for which we keep a hint ourselves.
    hinted: BTreeSet<NodeId>,
    /// Somebody has refused because of a view that we have not seen.
    left_behind: bool,
    /// Taken at the beginning of the current plan.
    fence: FenceMark,
}

/// What other owners are asked for first: an fsynced copy, unless fewer of those are needed than copies.
fn first_ack(quorum: &Quorum) -> Ack {
    if quorum.dw() < quorum.w() { Ack::Written } else { Ack::Durable }
}

/// What the coordinator hears next.
enum Heard {
    Answer(Step),
    /// Whoever has not answered by now is taken for unreachable.
    SilentForTooLong,
    Deadline,
    /// Everybody has answered.
    Nothing,
}

impl Replication {
    /// Sends the delta to every other owner that is not known to be down, and to stand-ins for those that are; starts
    /// waiting for the own disk.
    pub(super) fn start(
        write: Planned<'_>,
        turn: Turn,
        tracker: ResponseTracker,
        fallbacks: Fallbacks,
    ) -> Box<Self> {
        let Planned { coordinator, due, place, quorum, seat, context, session, .. } = write;
        let Turn { event, delta, on_disk, returned } = turn;
        let now = coordinator.clock.now();
        let patience = due.deadline.saturating_duration_since(now) / SILENCE_SHARE;
        let asked = match seat {
            Seat::Owner => own_ack(&quorum),
            Seat::StandsInFor(_) => Ack::Durable,
        };
        let mut replication = Box::new(Replication {
            coordinator: coordinator.clone(),
            place,
            quorum,
            due,
            seat,
            context,
            session,
            event,
            returned,
            patience,
            silence_ends: now + patience,
            was_patient: false,
            queued: Some(now),
            tracker,
            fallbacks,
            state: Bytes::from(delta.state.encode()),
            delta,
            steps: FuturesUnordered::new(),
            fsyncs: 0,
            only_written: Vec::new(),
            missed: BTreeSet::new(),
            outdated: BTreeSet::new(),
            kept_in_vain: 0,
            hinted: BTreeSet::new(),
            left_behind: false,
            fence: coordinator.cluster.restart_fence.mark(),
        });
        replication.begin(Some((seat, asked, Some(on_disk))));
        replication
    }

    /// Waits for our own copy, if we keep one that counts (without a ticket it could not be kept), and asks everybody else.
    fn begin(&mut self, own: Option<(Seat, Ack, Option<Ticket>)>) {
        let me = self.coordinator.cluster.id;
        let own_seat = own.as_ref().map(|(seat, ..)| seat.of(me));
        if let Some((seat, asked, on_disk)) = own {
            let who = match seat {
                Seat::Owner => Who::Owner(me),
                Seat::StandsInFor(owner) => {
                    self.tracker.stands_in(me, owner);
                    self.missed.insert(owner);
                    Who::StandIn(me, owner)
                }
            };
            self.steps.push(match on_disk {
                Some(on_disk) => own_step(&self.coordinator, who, asked, on_disk),
                None => {
                    Box::pin(async move { Step { who, asked, outcome: Err(Refusal::Refused) } })
                }
            });
            self.fsyncs += u8::from(asked == Ack::Durable);
        }
        let now = self.coordinator.clock.now();
        for owner in self.tracker.owners() {
            if owner == me {
                continue;
            }
            if self.coordinator.cluster.failure_detector.is_down(owner) {
                self.tracker.note(owner, Outcome::Down, now);
                self.tracker.count(owner, Vote::Refused);
                if Some(owner) != own_seat {
                    self.missed(owner);
                }
            } else {
                self.ask(owner, first_ack(&self.quorum));
            }
        }
    }

    /// Whether the partition has changed since this was planned.
    fn is_stale(&self) -> bool {
        fence::of_own(&self.coordinator.cluster, self.place.partition, self.place.epoch()).is_err()
    }

    /// Returns true if the quorum is met, but may include an owner that has restarted since it
    /// acknowledged. That matters only if a read must meet more than one owner of this write.
    fn is_fenced(&self) -> bool {
        self.quorum.of_write().owners > 1
            && self.tracker.tally.outcome() == Verdict::Won
            && self.coordinator.cluster.restart_fence.has_moved(self.fence)
    }

    /// Begins again among the owners of the present view, with the event that we made. Hints of ours stay: they are states.
    fn plan_anew(&mut self) {
        let (coordinator, from) = (self.coordinator.clone(), self.place.epoch());
        self.place = self.place.anew(&coordinator.cluster);
        self.queued = None;
        coordinator.traces.note(self.due, Deed::PlannedAnew);
        tracing::debug!(%from, to = %self.place.epoch(), "a write is planned anew");
        self.tracker = self.tracker.anew(&coordinator.cluster, &self.place, &self.quorum);
        self.steps.clear();
        self.fsyncs = 0;
        self.only_written.clear();
        self.missed.clear();
        self.outdated.clear();
        self.kept_in_vain = 0;
        self.left_behind = false;
        self.fence = coordinator.cluster.restart_fence.mark();
        self.fallbacks = Fallbacks::beside(&coordinator.cluster, &self.place, &self.quorum);
        let owners = self.tracker.owners();
        self.hinted.retain(|owner| owners.contains(owner));
        for owner in &self.hinted {
            self.steps.push(own_step(
                &coordinator,
                Who::Hint(*owner),
                Ack::Durable,
                coordinator.replica.disk.settled(),
            ));
        }
        let own = self.own_part();
        self.begin(own);
    }

    /// Our own copy in a new plan: that of an owner if we are one now, or once more the hint of a fallback. What a former
    /// owner holds has no vote; it hands it over with everything else of the partition.
    fn own_part(&mut self) -> Option<(Seat, Ack, Option<Ticket>)> {
        let (coordinator, row) = (&self.coordinator, &self.place.row);
        let (seat, kept) = if self.tracker.owners().contains(&coordinator.cluster.id) {
            let joined = replica::join(&coordinator.replica, row, self.delta.clone(), Ack::Durable);
            (Seat::Owner, joined.ok())
        } else {
            let Seat::StandsInFor(_) = self.seat else { return None };
            let owner = self.place.first_owner();
            let kept = coordinator.replica.hints.keep(owner, row, &self.delta.state);
            (Seat::StandsInFor(owner), kept.ok().flatten())
        };
        self.seat = seat;
        Some((seat, Ack::Durable, kept))
    }

    /// As many shall fsync it as the request wants. The others will, too, but nobody waits to hear of it: that would be another
    /// message for each.
    fn ask_for_fsyncs(&mut self) {
        while self.fsyncs < self.quorum.dw()
            && let Some(owner) = self.only_written.pop()
        {
            self.ask(owner, Ack::Durable);
        }
    }

    fn ask(&mut self, owner: NodeId, ack: Ack) {
        self.fsyncs += u8::from(ack == Ack::Durable);
        let step = if owner == self.coordinator.cluster.id {
            own_step(
                &self.coordinator,
                Who::Owner(owner),
                ack,
                self.coordinator.replica.disk.settled(),
            )
        } else {
            self.coordinator.traces.note_with(self.due, Deed::Sent, owner);
            other_step(
                &self.coordinator,
                Who::Owner(owner),
                &self.place,
                self.replicate(ack, None),
                self.due,
            )
        };
        self.steps.push(step);
    }

    fn dot(&self) -> DotParts {
        (self.event.actor.node, self.event.actor.incarnation, self.event.counter)
    }

    fn replicate(&self, ack: Ack, hint_for: Option<NodeId>) -> Replicate {
        Replicate {
            key: self.place.key.clone(),
            ack,
            hint_for: hint_for.map(|owner| owner.0),
            event: Some(self.dot()),
            floor: self.delta.floor.clone(),
            state: self.state.clone(),
        }
    }

    /// Counts answers until the write is won or lost, or time is over; the rest goes on in the background.
    pub(super) async fn until_decided(mut self: Box<Self>) -> Result<Stored, Failure> {
        let mut won_early = false;
        let mut plan = 1;
        loop {
            while self.tracker.tally.is_pending() && !won_early && !self.is_stale() {
                match self.hear().await {
                    Heard::Answer(step) => self.count(step),
                    Heard::SilentForTooLong => self.give_up_the_silent(),
                    Heard::Deadline | Heard::Nothing => break,
                }
                won_early = mutation::is_on(Mutation::AckEarly)
                    && self.tracker.tally.acks() + 1 >= self.quorum.w();
            }
            while let Some(Some(step)) = self.steps.next().now_or_never() {
                self.count(step); // came together with the last one: the receipt shall tell
            }
            let in_time = self.coordinator.clock.now() < self.due.deadline;
            let is_repeated = if self.is_stale() { plan < PLANS_MAX } else { self.is_fenced() };
            if !is_repeated || !in_time {
                break;
            }
            plan += usize::from(self.is_stale());
            self.plan_anew();
        }
        self.coordinator.traces.note(self.due, Deed::Decided);
        if self.is_stale() || self.is_fenced() {
            return Err(self.in_vain());
        }
        let verdict = match won_early {
            true => Verdict::Won,
            false => self.tracker.tally.outcome(),
        };
        match verdict {
            Verdict::Won => {}
            Verdict::Lost => self.hear_the_rest().await,
            Verdict::Pending => self.tracker.time_is_over(),
        }
        let receipt = self.tracker.receipt(&self.coordinator.cluster, &self.quorum);
        // never more than the client has been shown, and its own event
        let event = self.event;
        let (mut known, session) = (std::mem::take(&mut self.context), self.session.take());
        known.add(&event);
        let session = session.map(|mut session| {
            session.join(&known);
            self.place.seal(&self.coordinator.cluster, &session, &[event.dot()])
        });
        if mutation::is_on(Mutation::ReplyWithRecord)
            && let Ok(Some(record)) = replica::read(&self.coordinator.replica, &self.place.row)
        {
            known.join(record.state.context());
        }
        let context = self.place.seal(&self.coordinator.cluster, &known, &[event.dot()]);
        let answer = match verdict {
            Verdict::Won => {
                let dot = self.dot();
                let returned = std::mem::take(&mut self.returned);
                Ok(Stored { context, session: session.unwrap_or_default(), dot, receipt, returned })
            }
            Verdict::Lost if self.left_behind => Err(self.not_met(ErrorCode::StaleView, receipt)),
            Verdict::Lost => Err(self.not_met(ErrorCode::WriteQuorumNotMet, receipt)),
            Verdict::Pending => Err(self.not_met(ErrorCode::DeadlinePassed, receipt)),
        };
        if !self.steps.is_empty() {
            let coordinator = self.coordinator.clone();
            coordinator.tasks.spawn_in(self.place.scope(), self.finish());
        }
        answer
    }

    async fn hear(&mut self) -> Heard {
        if self.steps.is_empty() {
            return Heard::Nothing;
        }
        tokio::select! { biased;
            Some(step) = self.steps.next() => Heard::Answer(step),
            () = tokio::time::sleep_until(self.due.deadline) => Heard::Deadline,
            () = tokio::time::sleep_until(self.silence_ends) => Heard::SilentForTooLong,
        }
    }

    /// A quarter of the time is over: nobody waits for the silent alone any longer. They may still answer; a hint then
    /// brings them nothing new.
    ///
    /// Once the write is won nobody waits: then a hint of ours at the deadline is enough. A cluster that is slow because it
    /// has too much to do would otherwise write everything twice, and be slower still. So whoever has just stored something else is
    /// busy, not silent, and gets as much time again.
    fn give_up_the_silent(&mut self) {
        let (me, lately) = (self.coordinator.cluster.id, self.silence_ends - self.patience / 2);
        let is_first = !std::mem::replace(&mut self.was_patient, true);
        self.silence_ends += self.patience;
        if !self.tracker.tally.is_pending() {
            return;
        }
        for owner in std::mem::take(&mut self.only_written) {
            self.ask(owner, Ack::Durable); // whoever was to fsync may be silent
        }
        let liveness = &self.coordinator.cluster.failure_detector;
        let may_take = |node| node == me || (is_first && liveness.has_stored_since(node, lately));
        for (node, owner) in self.tracker.give_up(may_take) {
            self.coordinator.traces.note_with(self.due, Deed::GivenUp, node);
            self.coordinator.cluster.failure_detector.silent(node);
            if node != owner {
                self.ask_next_stand_in(owner);
            } else if self.quorum.sloppy() {
                self.missed(owner);
            }
        }
    }

    /// A lost write has still been applied somewhere. Waits a moment for the answers on their way, so that the error can
    /// say where.
    async fn hear_the_rest(&mut self) {
        let until = self.due.deadline.min(self.coordinator.clock.now() + LOST_PATIENCE);
        while let Ok(Some(step)) = tokio::time::timeout_at(until, self.steps.next()).await {
            self.count(step);
        }
    }

    /// Waits for the stragglers; whoever is silent at the deadline, and for whom nobody has a hint, gets one. So does
    /// whoever has refused a plan that is over: nobody was asked in its place, and no other plan follows.
    async fn finish(mut self: Box<Self>) {
        loop {
            match self.hear().await {
                Heard::Answer(step) => self.count(step),
                Heard::SilentForTooLong => self.give_up_the_silent(),
                Heard::Deadline => break,
                Heard::Nothing if self.is_stale() => break,
                Heard::Nothing => return,
            }
        }
        for owner in self.tracker.owners() {
            // whoever owns the key no longer needs nothing, and whoever owns it since is brought it by the move
            let (partition, n) = (self.place.partition, self.place.bucket_n());
            let still = self.coordinator.cluster.view().owners(partition).first(n).contains(owner);
            if still && !self.tracker.tally.has_acked(owner) {
                self.hint(owner);
            }
        }
    }

    /// For whoever wants to see each step, and for the measurements of our own disk.
    fn note(&mut self, step: &Step, now: Instant) {
        let (me, who) = (self.coordinator.cluster.id, step.who);
        let (Who::Owner(from) | Who::StandIn(from, _)) = who else { return };
        match &step.outcome {
            Ok(_) if from == me => {
                self.coordinator.traces.note(self.due, replica::reached(step.asked));
                if let Some(queued) = self.queued.take() {
                    self.coordinator.peer_latencies.add(me, Leg::from(step.asked), now - queued);
                }
            }
            Ok(_) => self.coordinator.traces.note_with(self.due, Deed::Answered, from),
            Err(_) => self.coordinator.traces.note_with(self.due, Deed::Refused, from),
        }
    }

    fn count(&mut self, step: Step) {
        let now = self.coordinator.clock.now();
        self.note(&step, now);
        match (step.who, step.outcome, step.asked) {
            (Who::Owner(owner), Ok(kept), asked)
                if kept == Kept::AsFallback || self.outdated.contains(&owner) =>
            {
                self.outdated.insert(owner);
                self.tracker.count(owner, Vote::Refused);
                if !self.quorum.sloppy() {
                    self.kept_in_vain += u8::from(asked == Ack::Durable);
                    return self.tracker.note(owner, Outcome::InDoubt, now);
                }
                self.tracker.stands_in_for_itself(owner);
                match asked {
                    Ack::Written => self.ask(owner, Ack::Durable), // as of any fallback
                    Ack::Durable => {
                        self.tracker.note(owner, Outcome::Durable, now);
                        self.tracker.tally.add_stand_in(owner, Vote::Durable);
                    }
                }
            }
            (Who::Owner(owner), Ok(_), Ack::Durable) => {
                self.tracker.note(owner, Outcome::Durable, now);
                self.tracker.count(owner, Vote::Durable);
            }
            (Who::Owner(owner), Ok(_), Ack::Written) => {
                self.tracker.note(owner, Outcome::Written, now);
                self.tracker.count(owner, Vote::Written);
                self.only_written.push(owner);
                self.ask_for_fsyncs();
            }
            (Who::Owner(owner), Err(refusal), asked) => {
                self.tracker.note(owner, refusal.outcome(), now);
                self.tracker.count(owner, Vote::Refused);
                self.fsyncs -= u8::from(asked == Ack::Durable);
                self.ask_for_fsyncs();
                if self.goes_on_after(&refusal) {
                    self.missed(owner);
                }
            }
            (Who::StandIn(node, owner), Ok(_), _) => {
                self.tracker.note(node, Outcome::Durable, now);
                self.tracker.hinted(owner);
                match mutation::is_on(Mutation::FallbackIsOwner) {
                    true => self.tracker.tally.add(owner, Vote::Durable),
                    false => self.tracker.tally.add_stand_in(owner, Vote::Durable),
                };
            }
            (Who::StandIn(node, owner), Err(refusal), _) => {
                self.tracker.note(node, refusal.outcome(), now);
                if self.goes_on_after(&refusal) {
                    self.ask_next_stand_in(owner);
                }
            }
            (Who::Hint(owner), Ok(_), _) => self.tracker.hinted(owner),
            (Who::Hint(_), Err(_), _) => {} // the own disk has failed; the node stops
        }
    }

    /// Whether somebody else should be asked instead of whoever has refused so. Not if the plan is over.
    fn goes_on_after(&mut self, refusal: &Refusal) -> bool {
        match refusal {
            Refusal::Stale if self.is_stale() => false,
            Refusal::Stale => {
                self.left_behind = true;
                true
            }
            Refusal::Unreachable | Refusal::HintsFull | Refusal::Refused => true,
        }
    }

    /// An owner has missed the write: a fallback takes its seat, once.
    fn missed(&mut self, owner: NodeId) {
        if self.missed.insert(owner) {
            self.ask_next_stand_in(owner);
        }
    }

    /// Asks the next fallback to stand in for this owner; if there is none, the owner gets a hint from us.
    fn ask_next_stand_in(&mut self, owner: NodeId) {
        match self.fallbacks.next(&self.coordinator.cluster) {
            Some(fallback) => {
                self.tracker.stands_in(fallback, owner);
                let who = Who::StandIn(fallback, owner);
                let replicate = self.replicate(Ack::Durable, Some(owner));
                self.coordinator.traces.note_with(self.due, Deed::SentToFallback, fallback);
                self.steps.push(other_step(
                    &self.coordinator,
                    who,
                    &self.place,
                    replicate,
                    self.due,
                ));
            }
            None => {
                if !self.tracker.may_be_stood_in_for(owner) {
                    self.tracker.tally.add_stand_in(owner, Vote::Refused);
                }
                self.hint(owner);
            }
        }
    }

    /// Keeps the delta for an owner that missed it.
    fn hint(&mut self, owner: NodeId) {
        if owner == self.coordinator.cluster.id || !self.hinted.insert(owner) {
            return; // our own disk failed and the node stops; or it is kept already
        }
        if let Err(failure) = self.coordinator.replica.takes_change(self.delta.state.is_tombstone())
        {
            if failure.code == ErrorCode::ReadOnly {
                self.tracker.unhinted(owner); // a hint takes room like any write
            }
            return;
        }
        match self.coordinator.replica.hints.keep(owner, &self.place.row, &self.delta.state) {
            Ok(Some(kept)) => {
                self.steps.push(own_step(&self.coordinator, Who::Hint(owner), Ack::Durable, kept));
            }
            Ok(None) => self.tracker.unhinted(owner),
            Err(_) => {} // the own disk has failed; the node stops
        }
    }

    /// What has happened to a change that has its event, and for which too few spoke up.
    fn effect(&self) -> Effect {
        match self.tracker.tally.durable_acks() + self.kept_in_vain {
            0 => Effect::Unknown,
            durable => Effect::Applied(durable),
        }
    }

    /// The partition has changed once more, and there is no time, or patience, for another plan.
    fn in_vain(mut self: Box<Self>) -> Failure {
        self.tracker.time_is_over();
        let receipt = Some(Box::new(self.tracker.receipt(&self.coordinator.cluster, &self.quorum)));
        let (got, needed) = (self.tracker.acks(), self.quorum.w());
        let failure = Failure { got, needed, receipt, ..planned_in_vain(self.effect()) };
        self.coordinator.tasks.clone().spawn_in(self.place.scope(), self.finish());
        failure
    }

    fn not_met(&self, code: ErrorCode, receipt: Receipt) -> Failure {
        let (got, durable) = (self.tracker.acks(), self.tracker.tally.durable_acks());
        let when = match code {
            ErrorCode::DeadlinePassed => "in time",
            ErrorCode::StaleView => LEFT_BEHIND,
            _ => "and no more can come",
        };
        Failure {
            code,
            effect: self.effect(),
            got,
            needed: self.quorum.w(),
            retry_after_ms: 0,
            detail: format!(
                "{got} of {} acknowledgements {when}, {durable} of {} fsynced{}{}{}",
                self.quorum.w(),
                self.quorum.dw(),
                match (self.quorum.sloppy(), self.quorum.pw()) {
                    (true, 1..) => format!(
                        ", {} of {} from owners (--pw)",
                        self.tracker.owner_acks(),
                        self.quorum.pw()
                    ),
                    (true, 0) | (false, _) => String::new(),
                },
                self.tracker.where_counted(),
                self.outdated_words()
            ),
            receipt: Some(Box::new(receipt)),
        }
    }

    /// Who has the write and did not count as an owner, for the words of an error.
    fn outdated_words(&self) -> String {
        let named: Vec<String> = self.outdated.iter().map(NodeId::to_string).collect();
        match named.is_empty() {
            true => String::new(),
            false => format!(
                "; {} stored it, but too few other nodes were heard since the start to tell whether the key still lies there, so \
                 that does not count: start the others, or remove those that will not return (atoll cluster leave --dead)",
                named.join(" and ")
            ),
        }
    }
}
