//! The local step of a write, between two awaits: the *key's turn*.
//!
//! The own copy is read, the change gets its event and is joined in, and the result is queued for the disk. Nobody else can
//! read the copy in between. The own copy is the record of an owner, or the hint of a fallback that coordinates.

use atoll_antientropy::{
    CausalPart, Context, DotNote, Event, Kind, Reading, Refused, Replica, SESSIONS_FREE, Stamp,
    State,
};
use atoll_ring::{NodeId, Quorum};
use atoll_wire::{
    Ack, ErrorCode, Failure, Returned,
    limits::{SIBLINGS_MAX, STATE_BYTES_MAX},
};

use super::{
    read_before_write::PriorRead,
    session_quota::SESSIONS_PER_USER,
    write::{Change, Planned},
};
use crate::{
    membership::startup,
    mutation::{self, Mutation},
    replica::{
        self, Before, fence,
        floors::{self, KeyFloor},
    },
    storage::{commit::Ticket, record::Note, summary::Summary},
    threads::Scope,
};

/// In which capacity the coordinator keeps its own copy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Seat {
    /// In its own record of the key.
    Owner,
    /// In its hint for this owner. Always the first one's: the note of the own last event lies beside one row then.
    StandsInFor(NodeId),
}

impl Seat {
    /// The owner for whom the vote counts.
    pub(super) fn of(self, me: NodeId) -> NodeId {
        match self {
            Seat::Owner => me,
            Seat::StandsInFor(owner) => owner,
        }
    }
}

/// What came of the key's turn.
pub(super) struct Turn {
    pub(super) event: Event,
    /// What goes to the other owners: the change, or all that is known here.
    pub(super) delta: Replica,
    pub(super) on_disk: Ticket,
    pub(super) returned: Returned,
}

/// How large the own copy was before the change. A key that is over a limit already may become smaller, or stay as it is.
struct Size {
    bytes: usize,
    siblings: usize,
    elements: usize,
}

impl Planned<'_> {
    /// Waits for counters, but not longer than the request has time: past that nothing may be begun.
    pub(super) async fn lease(&self) -> Result<(), Failure> {
        let (waiting, partition) =
            (self.coordinator.replica.lifecycle.clone(), self.place.partition);
        let mut ready = Box::pin(async move { waiting.life().leases.ready(partition).await });
        match tokio::time::timeout_at(self.due.deadline, &mut ready).await {
            Ok(leased) => leased.map_err(|error| replica::stopping(&error)),
            Err(_) => {
                // whoever comes next finds it leased
                self.coordinator
                    .tasks
                    .spawn_in(self.place.scope(), async move { drop(ready.await) });
                let detail = "the disk was slower than the request's time, nothing was begun";
                Err(Failure::refused(ErrorCode::DeadlinePassed, detail))
            }
        }
    }

    /// What the coordinator's own copy knows.
    pub(super) fn own_context(&self) -> Result<Context, Failure> {
        match self.coordinator.replica.disk.outline(&self.place.row) {
            Some(own) if self.seat == Seat::Owner => Ok(own.part.context().clone()),
            _ => Ok(self
                .own_copy(|_| None)?
                .map_or_else(Context::new, |own| own.state.context().clone())),
        }
    }

    /// The floor of the own copy. A hint has none.
    pub(super) fn own_floor(&self) -> KeyFloor {
        match self.seat {
            Seat::Owner => KeyFloor::of(&self.coordinator.replica, &self.place.row),
            Seat::StandsInFor(_) => KeyFloor::default(),
        }
    }

    /// The coordinator's own copy before the change. It is read only if its causal part is not `enough`.
    fn own_copy(
        &self,
        enough: impl FnOnce(CausalPart) -> Option<State>,
    ) -> Result<Option<Before>, Failure> {
        let (coordinator, row) = (self.coordinator, &self.place.row);
        let copy = match self.seat {
            Seat::Owner => replica::before(&coordinator.replica, row, enough),
            Seat::StandsInFor(owner) => {
                coordinator.replica.hints.read(owner, row).map(|own| own.record().map(Before::from))
            }
        };
        copy.map_err(|error| replica::stopping(&error))
    }

    /// The coordinator's own copy, as far as this change needs it.
    pub(super) fn copy_to_change(&self, prior: &PriorRead) -> Result<Option<Before>, Failure> {
        self.own_copy(|part| match prior.others {
            Some(_) => None, // what others hold is joined first
            None => {
                part.for_change(&self.change.operation, prior.seen.as_ref(), self.due.operation)
            }
        })
    }

    /// The key's turn: no await in here, so no other step reads the record between our read and our write.
    /// (`too_early` is a deliberate bug's: see [`Mutation::DotOutsideTurn`](crate::mutation::Mutation::DotOutsideTurn).)
    pub(super) fn take_turn(
        &self,
        prior: PriorRead,
        too_early: Option<Option<Before>>,
    ) -> Result<Turn, Failure> {
        self.may_begin()?;
        let own = match too_early {
            Some(own) => own,
            None => self.copy_to_change(&prior)?,
        };
        let (note, summary, bytes, state) = match own {
            None => (None, None, 0, State::unknown(self.place.kind)),
            Some(Before { note, state, summary, bytes }) => (note, Some(summary), bytes, state),
        };
        let mut before = Size { bytes, siblings: state.siblings(), elements: state.elements() };
        let must_read = prior.others.is_none() && self.returns_damaged_copy();
        let own = match prior.others {
            Some(others) => {
                let joined = self.own_floor().join(state, others)?;
                before.bytes = joined.state.encode().len();
                joined
            }
            None => Replica { state, floor: self.own_floor().held },
        };
        if must_read || !own.knows(&prior.to_know) {
            let detail = "the record was found to be damaged; others are asked for what it held";
            return Err(Failure::refused(ErrorCode::StaleView, detail)); // planned again
        }
        let Replica { mut state, floor } = own;
        self.takes_sessions(&state)?;
        let (event, note) =
            self.next_event(note.as_ref().and_then(Note::dot), &state, prior.seen.as_ref())?;
        // a change that is refused from here on leaves its counter unused: nothing carries it
        let seen = prior.seen.map(|seen| floor.without_collected(seen, &state));
        let delta = self.delta(&state, seen.as_ref(), event)?;
        let read_at_ms = self.change.request.returning.then(|| self.coordinator.clock.wall_ms());
        let shown = read_at_ms.map(|now_ms| (state.read(now_ms), now_ms));
        state.join(delta.clone());
        let returned = shown.map(|(before, now_ms)| returned(&before, &state.read(now_ms)));
        self.check_limits(&before, &state)?;
        let on_disk = self.queue(&note, summary, &state)?;
        // a reader that is shown the change at an owner is to be shown there, too, what its writer's session had seen before
        // and expiry covers what the living siblings had replaced, so these must come with it
        let is_enough = delta.context().covers(&prior.after) && self.change.expired_by_ms.is_none();
        let delta = if is_enough { delta.into() } else { Replica { state, floor } };
        Ok(Turn { event, delta, on_disk, returned: returned.unwrap_or_default() })
    }

    /// Whether the change may still be made here: much may have happened while we waited for counters.
    fn may_begin(&self) -> Result<(), Failure> {
        // what is not ours any more must not get an event here
        fence::of_own(&self.coordinator.cluster, self.place.partition, self.place.epoch())?;
        self.coordinator.replica.buckets.living(self.place.bucket)?; // and what was dropped gets none at all
        // an event that only the others keep could be claimed, and so erased, by our next one after an orderly stop
        self.coordinator.replica.takes_change(self.change.operation.only_removes())
    }

    /// Whether its user may begin the sessions that the change would begin in a crowded counter.
    fn takes_sessions(&self, state: &State) -> Result<(), Failure> {
        let (coordinator, user) = (self.coordinator, self.change.request.user);
        let scarce = state.scarce_sessions(&self.change.operation);
        if scarce == 0
            || user == 0
            || coordinator.session_quotas.take(user, &self.place.row, scarce)
        {
            return Ok(());
        }
        let detail = format!(
            "the counter has more than {SESSIONS_FREE} sessions and numbered increments, and of the last ones each user may begin \
             {SESSIONS_PER_USER}; count without a number"
        );
        Err(Failure::refused(ErrorCode::TooManySessions, detail))
    }

    /// The event of the change, and the note to keep beside it.
    ///
    /// If somebody knows it already, this directory is older than its incarnation: whoever remembers the first use of a dot drops
    /// the second without a word. Then the node goes on under a new one.
    fn next_event(
        &self,
        note: Option<&DotNote>,
        state: &State,
        seen: Option<&Context>,
    ) -> Result<(Event, DotNote), Failure> {
        let (coordinator, partition) = (self.coordinator, self.place.partition);
        let Some(counter) = coordinator.replica.lifecycle.life().leases.take(partition) else {
            return Err(replica::overloaded()); // 65,536 others were faster since we looked
        };
        let (mut event, note) =
            coordinator.replica.lifecycle.standing(partition).event(note, counter);
        if mutation::is_on(Mutation::ExtendFromRecord) {
            let own = state.context().iter().filter(|known| known.actor == event.actor);
            event.after = own.last().map_or(0, |known| known.hi);
        }
        let known = |context: &Context| context.contains(&event.dot());
        let is_known_here = known(state.context())
            || floors::is_fenced(&coordinator.replica, &self.place.row, &event.dot());
        if !is_known_here && !seen.is_some_and(known) {
            return Ok((event, note));
        }
        let why = format!("{} was given out before", event.dot());
        // this ends the key's turn, and another key may be first
        let renewed =
            Scope::Node.run(|| match coordinator.replica.lifecycle.actor() == Some(event.actor) {
                true => startup::begin_anew(&coordinator.replica, &why).map(drop),
                false => Ok(()),
            });
        renewed.map_err(|error| replica::stopping(&error))?;
        Err(match is_known_here {
            true => Failure::refused(ErrorCode::StaleView, why), // planned again, and then as somebody new
            false => Failure::refused(
                ErrorCode::ContextMalformed,
                format!(
                    "the context knows of a change that {} has not made: it was given out before data were restored. Read the \
                     key again, and put with the context that comes with it",
                    coordinator.cluster.id
                ),
            ),
        })
    }

    /// What the change makes of the state: to be joined here and at every other owner.
    fn delta(&self, state: &State, seen: Option<&Context>, event: Event) -> Result<State, Failure> {
        if let Some(wall_ms) = self.change.expired_by_ms {
            let nothing = || Failure::refused(ErrorCode::NothingThere, "no value has expired");
            return match mutation::is_on(Mutation::ExpireAll) && state.kind() == Kind::Register {
                true => Ok(State::delete(state.context(), event)),
                false => state.expire(wall_ms, &event).ok_or_else(nothing),
            };
        }
        let wall_ms = self.coordinator.clock.wall_ms();
        let at = self.coordinator.cluster.hybrid_clock.stamp(wall_ms);
        let stamp = Stamp { event, at, wall_ms, operation: self.due.operation };
        let operation = &self.change.operation;
        mutation::wrong_delta(state, operation, seen, &stamp)
            .unwrap_or_else(|| state.change(operation, seen, &stamp))
            .map_err(refused)
    }

    fn check_limits(&self, before: &Size, after: &State) -> Result<(), Failure> {
        if after.siblings() > SIBLINGS_MAX.max(before.siblings) {
            let detail = format!(
                "the key has {} siblings, at most {SIBLINGS_MAX} are kept, and the context does not replace enough of them; read \
                 the key and put with that context",
                before.siblings
            );
            return Err(Failure::refused(ErrorCode::TooManySiblings, detail));
        }
        let definition = self.place.definition();
        let elements_max = definition.properties.elements_max();
        if after.elements() > elements_max.max(before.elements) {
            let detail = format!(
                "it would have {} elements, and in the bucket `{}` there may be {elements_max}; remove some, or spread them over \
                 several keys",
                after.elements(),
                definition.name
            );
            return Err(Failure::refused(ErrorCode::TooManyElements, detail));
        }
        check_size(after, before.bytes, self.change)
    }

    /// Queues the own copy for the disk. From here on every read sees it.
    fn queue(
        &self,
        note: &DotNote,
        summary: Option<Summary>,
        state: &State,
    ) -> Result<Ticket, Failure> {
        let (coordinator, row) = (self.coordinator, &self.place.row);
        match self.seat {
            Seat::Owner => {
                let ack = own_ack(&self.quorum);
                Ok(replica::store(
                    &coordinator.replica,
                    row,
                    Some(&Note::Dot(*note)),
                    summary,
                    state,
                    ack,
                ))
            }
            Seat::StandsInFor(owner) => {
                let kept =
                    coordinator.replica.hints.put(owner, row, Some(&Note::Dot(*note)), state);
                let kept = kept.map_err(|error| replica::stopping(&error))?;
                kept.ok_or_else(|| replica::hints_full(&coordinator.cluster, owner))
            }
        }
    }
}

/// What a write returns to a client that asked for the reading after it.
fn returned(before: &Reading, after: &Reading) -> Returned {
    let count = |elements| u32::try_from(elements).expect("a state is below 4 GiB");
    Returned {
        added: count(after.elements_not_in(before)),
        removed: count(before.elements_not_in(after)),
        reading: after.encode().into(),
    }
}

/// Whether the state after a change is small enough to be sent about. One that is too large already, because sides of a
/// cluster were merged, may become smaller, or stay as it is.
fn check_size(after: &State, bytes_before: usize, change: &Change) -> Result<(), Failure> {
    if bytes_before + change.bytes() + METADATA_BYTES <= STATE_BYTES_MAX {
        return Ok(()); // nearly always, and nothing had to be encoded
    }
    let bytes = after.encode().len();
    if bytes <= STATE_BYTES_MAX.max(bytes_before + EVENT_BYTES) {
        return Ok(());
    }
    let detail = format!(
        "the key would hold {bytes} bytes in all, and at most {STATE_BYTES_MAX} are kept together; remove some of what it holds, \
         replace siblings (read the key and put with that context), or spread them over several keys"
    );
    Err(Failure::refused(ErrorCode::ValueTooLarge, detail))
}

/// More than a change adds beside the bytes of its operation: the dots of a thousand elements.
const METADATA_BYTES: usize = 64 << 10;

/// What an event itself may add to the context of a key.
const EVENT_BYTES: usize = 64;

/// A change that the value itself does not allow.
fn refused(refused: Refused) -> Failure {
    let code = match refused {
        Refused::WrongKind { .. } => ErrorCode::WrongKind,
        Refused::TooManyElements { .. } | Refused::TooManyFields { .. } => {
            ErrorCode::TooManyElements
        }
        Refused::TooManySessions { .. } => ErrorCode::TooManySessions,
        Refused::CounterOverflow => ErrorCode::CounterOverflow,
        Refused::MaxKeepsItsValue => ErrorCode::KeepsItsValue,
        Refused::NumberUsed
        | Refused::TooDeep { .. }
        | Refused::NameTooLong { .. }
        | Refused::FieldTwice
        | Refused::Nothing => ErrorCode::BadOperation,
    };
    Failure::refused(code, refused.to_string())
}

/// What the coordinator's own copy must be to count. It is the first to be fsynced if any shall be: that takes no message.
pub(super) fn own_ack(quorum: &Quorum) -> Ack {
    if quorum.dw() > 0 { Ack::Durable } else { Ack::Written }
}
