//! Causality schemes: Atoll's, Atoll's with one rule disabled, and two in common use.

use atoll_antientropy::{
    Actor, ActorState, CausalContext, CrdtState, Dot, DotEvent, DotInterval, DotNote, Kind,
};
use bytes::Bytes;
use crdts::{CmRDT, CvRDT, MVReg, VClock};

use crate::oracle::truth::{PositionAction, PositionType, WriteActions};

/// A representation of key states and client contexts.
pub trait CausalityScheme {
    type State: Clone + Default;
    type Context: Clone + Default;

    /// The number of distinct writes to choose from.
    const ACTION_COUNT: u64;

    /// Returns true if omitting the context differs from sending an empty one.
    fn context_is_optional(&self) -> bool {
        false
    }

    /// Returns the type of each position of the key.
    fn positions(&self) -> Vec<PositionType> {
        vec![PositionType::Values]
    }

    /// Returns the actions of write `which`. By default, three of four are puts and one is a
    /// delete.
    fn actions(&self, which: u64) -> WriteActions {
        vec![(0, if which > 0 { PositionAction::Put } else { PositionAction::Remove })]
    }

    /// Applies a write with client context `observed` at `coordinator`. `number` is both the index
    /// and the value of the write. Returns `None` if the scheme detects an error.
    fn write(
        &self,
        coordinator: CoordinatorInputs<Self::State>,
        observed: Option<&Self::Context>,
        actions: &WriteActions,
        number: usize,
        client: usize,
    ) -> Option<SchemeWrite<Self::State, Self::Context>>;

    fn join(&self, state: &mut Self::State, other: Self::State);
    fn context(state: &Self::State) -> Self::Context;
    fn join_context(context: &mut Self::Context, other: &Self::Context);
    /// Returns the visible value at each position.
    fn visible(&self, state: &Self::State) -> Vec<u64>;
    /// Returns true if the state's context contains this dot.
    fn contains_dot(state: &Self::State, dot: &Dot) -> bool;

    /// Returns the reservation end after a crash, given its current and last synced values.
    fn reservation_after_crash(&self, end: u64, _end_at_last_sync: u64) -> u64 {
        end
    }
}

/// The coordinator's state at the time of a write.
pub struct CoordinatorInputs<'a, T> {
    pub actor_state: ActorState,
    pub note: Option<&'a DotNote>,
    pub record: &'a T,
    pub counter: u64,
}

/// The result of a write.
pub struct SchemeWrite<T, C> {
    /// Joined into the coordinator's record and sent to the others.
    pub delta: T,
    pub delta_coverage: DeltaCoverage,
    pub note: Option<DotNote>,
    /// The context for the client.
    pub reply: C,
    /// True if the reply returns all values of the record to the client.
    pub reply_shows_record: bool,
}

/// The writes that the context of a delta may cover.
pub enum DeltaCoverage {
    /// Only the write itself.
    Event,
    /// The write and the client's context.
    Observed,
    /// The write, the client's context and the coordinator's record.
    Record,
}

/// Returns the value of a register put, or `None` for a delete.
fn value_of_actions(actions: &WriteActions, number: usize) -> Option<usize> {
    (actions[0].1 == PositionAction::Put).then_some(number)
}

/// Atoll's exact contexts.
pub struct ExactScheme {
    without: Option<CausalityRule>,
}

/// The rules that can be disabled.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum CausalityRule {
    /// An event extends from the note, not from what the record contains.
    NoteNotRecord,
    /// A note from before an unclean start is not trusted.
    UncleanStarts,
    /// A note from another role is not trusted.
    RoleChanges,
    /// The reply to a put covers the request's context and the put, and no more.
    ReplyCoversOwn,
    /// A reservation is synced before its counters are issued.
    ReservationFirst,
    /// A tombstone is kept regardless of its age.
    TombstonesStay,
    /// A delete is an event, and enters the context.
    DeletesAreEvents,
}

impl ExactScheme {
    pub fn with_all_rules() -> ExactScheme {
        ExactScheme { without: None }
    }

    pub fn without(rule: CausalityRule) -> ExactScheme {
        ExactScheme { without: Some(rule) }
    }

    fn has(&self, rule: CausalityRule) -> bool {
        self.without != Some(rule)
    }

    /// Returns the event for a write under the enabled rules.
    pub fn event<T>(
        &self,
        coordinator: &CoordinatorInputs<T>,
        record_context: &CausalContext,
    ) -> (DotEvent, DotNote) {
        let mut actor_state = coordinator.actor_state;
        if !self.has(CausalityRule::UncleanStarts) {
            actor_state.unclean_starts = 0;
        }
        if !self.has(CausalityRule::RoleChanges) {
            actor_state.role_changes = 0;
        }
        let (mut event, note) = actor_state.event(coordinator.note, coordinator.counter);
        if !self.has(CausalityRule::NoteNotRecord) {
            let is_own = |interval: &DotInterval| interval.actor == event.actor;
            let last = record_context.iter().filter(is_own).last();
            event = DotEvent { after: last.map_or(0, |interval| interval.hi), ..event };
        }
        (event, note)
    }

    /// Returns the reservation end after a crash.
    pub fn reservation(&self, end: u64, end_at_last_sync: u64) -> u64 {
        if self.has(CausalityRule::ReservationFirst) { end } else { end_at_last_sync }
    }
}

/// A replica's register, initially unknown.
#[derive(Clone)]
pub struct RegisterState(pub CrdtState);

impl Default for RegisterState {
    fn default() -> RegisterState {
        RegisterState(CrdtState::unknown(Kind::Register))
    }
}

impl CausalityScheme for ExactScheme {
    type State = RegisterState;
    type Context = CausalContext;
    const ACTION_COUNT: u64 = 4;

    fn write(
        &self,
        coordinator: CoordinatorInputs<RegisterState>,
        observed: Option<&CausalContext>,
        actions: &WriteActions,
        number: usize,
        _: usize,
    ) -> Option<SchemeWrite<RegisterState, CausalContext>> {
        let (observed, value) = (observed?, value_of_actions(actions, number));
        let (event, note) = self.event(&coordinator, coordinator.record.0.context());
        if observed.contains(&event.dot()) {
            return None; // a counter was detectably reused
        }
        let delta = match value {
            Some(number) => CrdtState::put(observed, event, value_of(number)),
            None => CrdtState::delete(observed, event),
        };
        let delta = match value {
            None if !self.has(CausalityRule::DeletesAreEvents) => without_event(observed),
            _ => delta,
        };
        let mut reply = delta.context().clone();
        if !self.has(CausalityRule::ReplyCoversOwn) {
            reply.join(coordinator.record.0.context());
        }
        Some(SchemeWrite {
            delta: RegisterState(delta),
            delta_coverage: DeltaCoverage::Observed,
            note: Some(note),
            reply,
            reply_shows_record: false,
        })
    }

    fn join(&self, state: &mut RegisterState, other: RegisterState) {
        state.0.join(other.0);
        if !self.has(CausalityRule::TombstonesStay) && state.0.is_tombstone() {
            *state = RegisterState::default();
        }
    }

    fn context(state: &RegisterState) -> CausalContext {
        state.0.context().clone()
    }

    fn join_context(context: &mut CausalContext, other: &CausalContext) {
        context.join(other);
    }

    fn visible(&self, state: &RegisterState) -> Vec<u64> {
        vec![state.0.values().fold(0, |all, (_, value)| all | 1 << value[0])]
    }

    fn contains_dot(state: &RegisterState, dot: &Dot) -> bool {
        state.0.context().contains(dot)
    }

    fn reservation_after_crash(&self, end: u64, end_at_last_sync: u64) -> u64 {
        self.reservation(end, end_at_last_sync)
    }
}

/// The usual server-side use of `crdts::MVReg`: a write's clock is the client's clock plus the
/// server's new counter. To give it the best chance, counters use the same reservations as Atoll's
/// and replies return all values.
pub struct MultiValue;

impl CausalityScheme for MultiValue {
    /// A deleted value is `None`.
    type State = MVReg<Option<usize>, Actor>;
    type Context = VClock<Actor>;
    const ACTION_COUNT: u64 = 4;

    fn write(
        &self,
        coordinator: CoordinatorInputs<Self::State>,
        observed: Option<&VClock<Actor>>,
        actions: &WriteActions,
        number: usize,
        _: usize,
    ) -> Option<SchemeWrite<Self::State, VClock<Actor>>> {
        let (observed, value) = (observed?, value_of_actions(actions, number));
        let mut clock = observed.clone();
        clock.apply(crdts::Dot::new(coordinator.actor_state.actor, coordinator.counter));
        let put = crdts::mvreg::Op::Put { clock, val: value };
        let (mut delta, mut record) = (MVReg::new(), coordinator.record.clone());
        delta.apply(put.clone());
        record.apply(put);
        Some(SchemeWrite {
            delta,
            delta_coverage: DeltaCoverage::Observed,
            note: None,
            reply: record.read_ctx().add_clock,
            reply_shows_record: true,
        })
    }

    fn join(&self, state: &mut Self::State, other: Self::State) {
        state.merge(other);
    }

    fn context(state: &Self::State) -> VClock<Actor> {
        state.read_ctx().add_clock
    }

    fn join_context(context: &mut VClock<Actor>, other: &VClock<Actor>) {
        context.merge(other.clone());
    }

    fn visible(&self, state: &Self::State) -> Vec<u64> {
        vec![state.read().val.into_iter().flatten().fold(0, |all, number| all | 1 << number)]
    }

    fn contains_dot(state: &Self::State, dot: &Dot) -> bool {
        dot.counter <= state.read_ctx().add_clock.get(&dot.actor)
    }
}

/// A dotted version vector set as in Riak (Preguiça et al., "Dotted version vectors", 2010): dotted
/// values with a plain version vector as context. Coordinators replicate their full record, and
/// replies return all values.
pub struct PlainVector;

#[derive(Clone, Default)]
pub struct DottedSet {
    values: Vec<(Dot, usize)>,
    clock: VClock<Actor>,
}

impl CausalityScheme for PlainVector {
    type State = DottedSet;
    type Context = VClock<Actor>;
    const ACTION_COUNT: u64 = 4;

    fn write(
        &self,
        coordinator: CoordinatorInputs<DottedSet>,
        observed: Option<&VClock<Actor>>,
        actions: &WriteActions,
        number: usize,
        _: usize,
    ) -> Option<SchemeWrite<DottedSet, VClock<Actor>>> {
        let (observed, value) = (observed?, value_of_actions(actions, number));
        let dot = Dot { actor: coordinator.actor_state.actor, counter: coordinator.counter };
        let mut record = coordinator.record.clone();
        record.values.retain(|(dot, _)| dot.counter > observed.get(&dot.actor));
        record.values.extend(value.map(|number| (dot.clone(), number)));
        record.clock.merge(observed.clone());
        record.clock.apply(dot.into());
        Some(SchemeWrite {
            reply: record.clock.clone(),
            delta: record,
            delta_coverage: DeltaCoverage::Record,
            note: None,
            reply_shows_record: true,
        })
    }

    fn join(&self, state: &mut DottedSet, other: DottedSet) {
        let DottedSet { values, clock } = other;
        state
            .values
            .retain(|entry| values.contains(entry) || entry.0.counter > clock.get(&entry.0.actor));
        for (dot, number) in values {
            if dot.counter > state.clock.get(&dot.actor) {
                state.values.push((dot, number));
            }
        }
        state.clock.merge(clock);
    }

    fn context(state: &DottedSet) -> VClock<Actor> {
        state.clock.clone()
    }

    fn join_context(context: &mut VClock<Actor>, other: &VClock<Actor>) {
        context.merge(other.clone());
    }

    fn visible(&self, state: &DottedSet) -> Vec<u64> {
        vec![state.values.iter().fold(0, |all, (_, number)| all | 1 << number)]
    }

    fn contains_dot(state: &DottedSet, dot: &Dot) -> bool {
        dot.counter <= state.clock.get(&dot.actor)
    }
}

/// Returns a delete that has no event of its own.
fn without_event(observed: &CausalContext) -> CrdtState {
    let mut bytes = vec![CrdtState::unknown(Kind::Register).encode()[0]];
    observed.encode_into(&mut bytes);
    bytes.push(0);
    CrdtState::decode(&bytes.into()).expect("a context and no values are a register")
}

/// Returns a one-byte value containing the write's number.
fn value_of(number: usize) -> Bytes {
    static NUMBERS: [u8; 64] = {
        let mut numbers = [0; 64];
        let mut number = 0;
        while number < 64 {
            numbers[number] = number as u8;
            number += 1;
        }
        numbers
    };
    Bytes::from_static(&NUMBERS[number..=number])
}
