//! Generates one history of a key: three or four replicas, three clients, and 12 to 25 steps with
//! faults. The history depends only on the seed, so every scheme runs the same one.

use std::cell::Cell;
use std::collections::BTreeMap;

use atoll_antientropy::{Actor, ActorState, CounterReservation, Dot, DotNote};

use crate::oracle::schemes::{CausalityScheme, CoordinatorInputs, DeltaCoverage, SchemeWrite};
use crate::oracle::truth::{ContainedWrites, Oracle, PositionAction, WriteActions, WriteSet};

/// The result of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HistoryResult {
    Passed,
    Lost,
    Resurrected,
    Misclaimed,
}

/// Runs the history of a seed until the first wrong value. An inexact context is reported only if
/// no wrong value follows.
pub fn run<S: CausalityScheme>(scheme: &S, seed: u64) -> HistoryResult {
    let mut rng = HistoryRng(seed.wrapping_mul(0xa076_1d64_78bd_642f));
    let mut model = OracleModel::new(scheme, 3 + rng.below(2));
    for _ in 0..12 + rng.below(14) {
        if let Err(failure) = model.step(&mut rng) {
            return failure;
        }
    }
    match model.check_final_state() {
        Err(failure) => failure,
        Ok(()) if model.misclaimed.get() => HistoryResult::Misclaimed,
        Ok(()) => HistoryResult::Passed,
    }
}

/// The state in a record or message, with the set of writes that it really contains.
struct OracleTrackedState<S: CausalityScheme> {
    state: S::State,
    writes: ContainedWrites,
}

/// A client's context, with the set of writes that it really represents.
struct OracleClientContext<S: CausalityScheme> {
    context: S::Context,
    truth: WriteSet,
}

struct OracleReplica<S: CausalityScheme> {
    actor: Actor,
    unclean_starts: u64,
    role_changes: u64,
    role: ReplicaRole,
    reservation: CounterReservation,
    /// Always synced before any counter below it is issued.
    reservation_end: u64,
    reservation_end_at_last_sync: u64,
    /// Indexed by role, because an owner's record and a fallback's hint are stored separately.
    current: [RoleStorage<S>; 2],
    /// The data that survives a crash.
    synced: [RoleStorage<S>; 2],
}

#[derive(Clone, Copy)]
enum ReplicaRole {
    Owner = 0,
    Fallback = 1,
}

struct RoleStorage<S: CausalityScheme> {
    record: OracleTrackedState<S>,
    note: Option<DotNote>,
}

struct OracleModel<'a, S: CausalityScheme> {
    scheme: &'a S,
    truth: Oracle,
    replicas: Vec<OracleReplica<S>>,
    /// All contexts that each client has received. The first is empty.
    clients: Vec<Vec<OracleClientContext<S>>>,
    /// The increments in each session, by client and position.
    sessions: BTreeMap<(usize, usize), WriteSet>,
    /// Messages in flight, which may be delayed indefinitely.
    in_flight: Vec<OracleTrackedState<S>>,
    /// The replica of the last step.
    at: usize,
    /// True if some context did not match the writes that its state contained.
    misclaimed: Cell<bool>,
}

impl<'a, S: CausalityScheme> OracleModel<'a, S> {
    fn new(scheme: &'a S, replicas: u64) -> Self {
        OracleModel {
            scheme,
            truth: Oracle::new(scheme.positions()),
            replicas: (0..replicas as u32)
                .map(|node| OracleReplica::new(Actor::new(node, 0)))
                .collect(),
            clients: (0..3).map(|_| vec![OracleClientContext::default()]).collect(),
            sessions: BTreeMap::new(),
            in_flight: Vec::new(),
            at: 0,
            misclaimed: Cell::new(false),
        }
    }

    fn step(&mut self, rng: &mut HistoryRng) -> Result<(), HistoryResult> {
        // Half of the steps use the same replica as the previous one, because most losses need
        // several faults at one replica.
        if rng.below(2) == 0 {
            self.at = rng.index(self.replicas.len());
        }
        let at = self.at;
        let replica = &mut self.replicas[at];
        match rng.below(100) {
            0..32 => self.write(at, rng)?,
            32..52 => self.deliver(at, rng)?,
            52..62 => self.read(rng),
            62..69 => self.exchange(at, rng)?,
            69..73 => self.lose_message(rng),
            73..79 => replica.sync(),
            79..87 => replica.crash(self.scheme),
            87..88 => replica.restart(),
            88..91 => replica.lose_record(rng),
            91..92 => replica.lose_disk(),
            92.. => {
                let handed_off = replica.change_role(rng);
                self.in_flight.extend(handed_off);
            }
        }
        Ok(())
    }

    /// Applies a client write at a replica and sends the delta to the others.
    fn write(&mut self, at: usize, rng: &mut HistoryRng) -> Result<(), HistoryResult> {
        let client = rng.index(self.clients.len());
        let newest = self.clients[client].len() - 1;
        let context_index = match rng.below(4) {
            0 => 0,                     // nothing
            1 => rng.index(newest + 1), // something old
            _ => newest,                // the newest
        };
        let actions = self.scheme.actions(rng.below(S::ACTION_COUNT));
        let number = self.truth.next();
        let actions = self.with_totals(actions, client, number, rng);

        let counter = self.replicas[at].take_counter(rng);
        let replica = &self.replicas[at];
        let storage = replica.storage();
        let client_context = &self.clients[client][context_index];
        let omits_context = self.scheme.context_is_optional() && context_index == 0;
        let coordinator = CoordinatorInputs {
            actor_state: replica.actor_state(),
            note: storage.note.as_ref(),
            record: &storage.record.state,
            counter,
        };
        let dot = Dot { actor: replica.actor, counter };
        let context = (!omits_context).then_some(&client_context.context);
        let Some(SchemeWrite { delta, delta_coverage, note, reply, reply_shows_record }) =
            self.scheme.write(coordinator, context, &actions, number, client)
        else {
            return Err(HistoryResult::Lost);
        };

        let observed = client_context.truth;
        let observed_if_sent = (!omits_context).then_some(observed);
        let event_writes = self.truth.add(dot, &actions, observed_if_sent, storage.record.writes);
        let mut record = storage.record.writes;
        record.join(event_writes);
        let own_truth = observed | 1 << number;
        let delta_writes = match delta_coverage {
            DeltaCoverage::Event => event_writes,
            DeltaCoverage::Observed => ContainedWrites { truth: own_truth, ..event_writes },
            DeltaCoverage::Record => ContainedWrites { truth: record.truth | own_truth, ..record },
        };
        let delta = OracleTrackedState { state: delta, writes: delta_writes };
        self.compare(&delta)?;
        let storage = self.replicas[at].storage_mut();
        storage.record.join(self.scheme, delta.clone());
        storage.note = note;
        let record_truth = storage.record.writes.truth;
        self.in_flight.push(delta);
        if rng.below(4) > 0 {
            let truth = if reply_shows_record { record_truth | own_truth } else { own_truth };
            self.clients[client].push(OracleClientContext { context: reply, truth });
        }
        self.compare(&self.replicas[at].storage().record)
    }

    /// Fills in the session totals. A client either adds to its total or retries its last
    /// increment.
    fn with_totals(
        &mut self,
        actions: WriteActions,
        client: usize,
        number: usize,
        rng: &mut HistoryRng,
    ) -> WriteActions {
        let mut with_total = |(position, action)| {
            let PositionAction::Session(_) = action else {
                return (position, action);
            };
            let total = self.sessions.entry((client, position)).or_default();
            if *total == 0 || rng.below(3) > 0 {
                *total |= 1 << number;
            }
            (position, PositionAction::Session(*total))
        };
        actions.into_iter().map(&mut with_total).collect()
    }

    /// Delivers a message, possibly leaving a duplicate in flight.
    fn deliver(&mut self, to: usize, rng: &mut HistoryRng) -> Result<(), HistoryResult> {
        if self.in_flight.is_empty() {
            return Ok(());
        }
        let which = rng.index(self.in_flight.len());
        let duplicate = rng.below(2) == 0;
        let message = if duplicate {
            self.in_flight[which].clone()
        } else {
            self.in_flight.swap_remove(which)
        };
        self.replicas[to].storage_mut().record.join(self.scheme, message);
        self.compare(&self.replicas[to].storage().record)
    }

    /// Sends a replica's full record, then delivers any message in flight.
    fn exchange(&mut self, from: usize, rng: &mut HistoryRng) -> Result<(), HistoryResult> {
        let full_record = self.replicas[from].storage().record.clone();
        self.in_flight.push(full_record);
        self.deliver(rng.index(self.replicas.len()), rng)
    }

    fn lose_message(&mut self, rng: &mut HistoryRng) {
        if !self.in_flight.is_empty() {
            self.in_flight.swap_remove(rng.index(self.in_flight.len()));
        }
    }

    /// Reads some replicas and gives the client their joined context. In a session, it is joined
    /// with the client's previous context.
    fn read(&mut self, rng: &mut HistoryRng) {
        let mut read = OracleTrackedState::<S>::default();
        for _ in 0..1 + rng.below(3) {
            let replica = &self.replicas[rng.index(self.replicas.len())];
            read.join(self.scheme, replica.storage().record.clone());
        }
        let mut client_context =
            OracleClientContext::<S> { context: S::context(&read.state), truth: read.writes.truth };
        let client = rng.index(self.clients.len());
        let in_session = rng.below(3) == 0;
        if let Some(before) = self.clients[client].last().filter(|_| in_session) {
            S::join_context(&mut client_context.context, &before.context);
            client_context.truth |= before.truth;
        }
        self.clients[client].push(client_context);
    }

    /// Joins all surviving states and checks that no surviving write is missing.
    fn check_final_state(&mut self) -> Result<(), HistoryResult> {
        let mut all = OracleTrackedState::<S>::default();
        for replica in &self.replicas {
            for storage in &replica.current {
                all.join(self.scheme, storage.record.clone());
            }
        }
        for message in &self.in_flight {
            all.join(self.scheme, message.clone());
        }
        self.compare(&all)?;
        match self.truth.has_lost_write(all.writes.truth, &self.scheme.visible(&all.state)) {
            true => Err(HistoryResult::Lost),
            false => Ok(()),
        }
    }

    /// Compares the visible values of a state with the oracle.
    fn compare(&self, tracked: &OracleTrackedState<S>) -> Result<(), HistoryResult> {
        let visible = self.scheme.visible(&tracked.state);
        for (visible, (at_least, at_most)) in
            visible.into_iter().zip(self.truth.visible(tracked.writes))
        {
            if at_least & !visible != 0 {
                return Err(HistoryResult::Lost);
            }
            if visible & !at_most != 0 {
                return Err(HistoryResult::Resurrected);
            }
        }
        if self.truth.claimed(|dot| S::contains_dot(&tracked.state, dot)) != tracked.writes.truth {
            self.misclaimed.set(true);
        }
        Ok(())
    }
}

impl<S: CausalityScheme> OracleReplica<S> {
    fn new(actor: Actor) -> Self {
        OracleReplica {
            actor,
            unclean_starts: 0,
            role_changes: 0,
            role: ReplicaRole::Owner,
            reservation: CounterReservation::resume(0),
            reservation_end: 0,
            reservation_end_at_last_sync: 0,
            current: Default::default(),
            synced: Default::default(),
        }
    }

    fn storage(&self) -> &RoleStorage<S> {
        &self.current[self.role as usize]
    }

    fn storage_mut(&mut self) -> &mut RoleStorage<S> {
        &mut self.current[self.role as usize]
    }

    fn actor_state(&self) -> ActorState {
        ActorState {
            actor: self.actor,
            unclean_starts: self.unclean_starts,
            role_changes: self.role_changes,
        }
    }

    /// Issues the next counter, skipping some that other keys of the partition have used.
    fn take_counter(&mut self, rng: &mut HistoryRng) -> u64 {
        for _ in 0..rng.below(3) {
            self.take_next(rng);
        }
        self.take_next(rng)
    }

    fn take_next(&mut self, rng: &mut HistoryRng) -> u64 {
        loop {
            match self.reservation.take() {
                Some(counter) => return counter,
                None => {
                    self.reservation_end = self.reservation.next_end(1 + rng.below(4));
                    self.reservation.extend_to(self.reservation_end);
                }
            }
        }
    }

    fn sync(&mut self) {
        self.synced = self.current.clone();
        self.reservation_end_at_last_sync = self.reservation_end;
    }

    /// Discards all unsynced data. The counter reservation is always synced.
    fn crash(&mut self, scheme: &S) {
        self.current = self.synced.clone();
        self.reservation_end =
            scheme.reservation_after_crash(self.reservation_end, self.reservation_end_at_last_sync);
        self.reservation = CounterReservation::resume(self.reservation_end);
        self.unclean_starts += 1;
    }

    /// Shuts down cleanly and restarts.
    fn restart(&mut self) {
        self.sync();
        self.reservation = CounterReservation::resume(self.reservation_end);
    }

    /// Permanently loses the record and possibly its note, but not the counter reservation.
    fn lose_record(&mut self, rng: &mut HistoryRng) {
        let with_note = rng.below(4) > 0;
        for storage in [&mut self.current[self.role as usize], &mut self.synced[self.role as usize]]
        {
            storage.record = OracleTrackedState::default();
            storage.note = storage.note.filter(|_| !with_note);
        }
    }

    /// Loses all data. The node continues as a new incarnation and learns its role from the view.
    fn lose_disk(&mut self) {
        let Actor { node, incarnation } = self.actor;
        let (role, role_changes) = (self.role, self.role_changes);
        *self = OracleReplica {
            role,
            role_changes,
            ..OracleReplica::new(Actor::new(node, incarnation + 1))
        };
    }

    /// Switches between owner and fallback. The previous role's record is kept, handed off or
    /// dropped.
    fn change_role(&mut self, rng: &mut HistoryRng) -> Option<OracleTrackedState<S>> {
        let handed_off = match rng.below(3) {
            0 => None,
            1 => Some(std::mem::take(self.storage_mut()).record),
            _ => {
                *self.storage_mut() = RoleStorage::default();
                None
            }
        };
        self.role_changes += 1;
        self.role = match self.role {
            ReplicaRole::Owner => ReplicaRole::Fallback,
            ReplicaRole::Fallback => ReplicaRole::Owner,
        };
        handed_off
    }
}

impl<S: CausalityScheme> OracleTrackedState<S> {
    fn join(&mut self, scheme: &S, other: Self) {
        scheme.join(&mut self.state, other.state);
        self.writes.join(other.writes);
    }
}

// Implemented manually because a derive would also require the trait of the scheme.
impl<S: CausalityScheme> Clone for OracleTrackedState<S> {
    fn clone(&self) -> Self {
        OracleTrackedState { state: self.state.clone(), writes: self.writes }
    }
}

impl<S: CausalityScheme> Clone for RoleStorage<S> {
    fn clone(&self) -> Self {
        RoleStorage { record: self.record.clone(), note: self.note }
    }
}

impl<S: CausalityScheme> Default for OracleTrackedState<S> {
    fn default() -> Self {
        OracleTrackedState { state: S::State::default(), writes: ContainedWrites::default() }
    }
}

impl<S: CausalityScheme> Default for RoleStorage<S> {
    fn default() -> Self {
        RoleStorage { record: OracleTrackedState::default(), note: None }
    }
}

impl<S: CausalityScheme> Default for OracleClientContext<S> {
    fn default() -> Self {
        OracleClientContext { context: S::Context::default(), truth: 0 }
    }
}

/// A seeded pseudo-random number generator: splitmix64 (Steele, Lea and Flood, 2014).
struct HistoryRng(u64);

impl HistoryRng {
    /// Returns a number below `end`. The modulo bias is negligible for these tests.
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }
}
