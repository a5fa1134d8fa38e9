//! Riak's single-key model, applied to Atoll's causality rules: three owners and three fallbacks
//! that put, forget, replicate and hand off.
//!
//! For years Riak lost acknowledged writes to one class of bug (issue kv679): a node forgets a key
//! and restarts its clock for that key, and replicas that remember the old events treat the new
//! ones as obsolete. Riak's model (riak_kv, `eqc/kv679_eqc.erl`) puts through any of six nodes,
//! lets nodes forget, replicates and hands off, and checks that no value is lost unless a later
//! write replaced it. This module runs that model against
//! [`ActorState`], [`DotNote`], `CounterReservation` and
//! [`CrdtState`]. Nodes also crash, lose their disks and change roles, as they do when partitions
//! move.
//!
//! The model tracks the exact set of writes merged into each copy. After every step, the live
//! values in the join of all copies must match those sets.
//!
//! As in `atoll_sim::durable_copies`, a node never forgets the last copy of a write.

use atoll_antientropy::{
    Actor, ActorState, CounterReservation, CrdtState, Dot, DotEvent, DotNote, Kind,
};
use atoll_node::mutation::{self, Mutation};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;

const OWNERS: usize = 3;
const NODES: usize = 6;
const CLIENTS: usize = 3;

/// Counters per reservation. Small, so that reservations run out.
const RESERVATION_SIZE: u64 = 4;

/// A set of writes as a bit mask. A sequence has at most `WRITES_MAX` writes.
type WriteMask = u64;
const WRITES_MAX: usize = 63;

/// The result of all sequences.
#[derive(Default)]
struct Kv679Report {
    /// Total number of steps.
    steps: u64,
    /// The seed and the violation of each failed sequence.
    violations: Vec<(u64, String)>,
}

/// No sequence loses a value, resurrects one, or issues a dot twice.
#[test]
fn model_loses_no_writes() {
    let report = run_all(3000, None);
    assert!(report.violations.is_empty(), "{:?}", report.violations.first());
    assert!(report.steps > 20 * 3000);
}

/// The model detects mutations of the rules that apply only when roles change.
#[test]
fn role_change_mutations_are_detected() {
    for mutation in [Mutation::TrustOtherRole, Mutation::ForgetReservation] {
        assert!(!run_all(3000, Some(mutation)).violations.is_empty(), "{mutation:?}");
    }
}

#[test]
#[ignore = "slow"]
fn model_loses_no_writes_in_many_sequences() {
    assert_eq!(run_all(20_000, None).violations.first(), None);
}

/// Runs sequences 1 to `count`.
fn run_all(count: u64, mutation: Option<Mutation>) -> Kv679Report {
    mutation::set(mutation);
    let mut result = Kv679Report::default();
    for seed in 1..=count {
        if let Err(reason) = run_sequence(seed, &mut result.steps) {
            result.violations.push((seed, reason));
        }
    }
    mutation::set(None);
    result
}

fn run_sequence(seed: u64, steps: &mut u64) -> Result<(), String> {
    let mut rng = SeededRng::from_seed(seed).split();
    let mut model = KeyModel::new();
    for _ in 0..rng.between(10, 45) {
        *steps += 1;
        model.step(&mut rng)?;
        model.check()?;
    }
    Ok(())
}

/// A state and the exact set of writes merged into it.
#[derive(Clone)]
struct ModelCopy {
    state: CrdtState,
    true_writes: WriteMask,
}

impl Default for ModelCopy {
    fn default() -> Self {
        ModelCopy { state: CrdtState::unknown(Kind::Register), true_writes: 0 }
    }
}

/// A stored row: a copy of the key and the coordinator's dot note.
#[derive(Clone, Default)]
struct Kv679Row {
    tracked: ModelCopy,
    note: Option<DotNote>,
}

/// A write and the writes that it supersedes.
struct ModelWrite {
    dot: Dot,
    observed: WriteMask,
    is_put: bool,
}

/// A node stores its record as an owner separately from its hint as a fallback.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ModelRole {
    Owner = 0,
    Fallback = 1,
}

struct ModelNode {
    actor: Actor,
    unclean_starts: u64,
    role_changes: u64,
    role: ModelRole,
    reservation: CounterReservation,
    /// The end of the reservation, persisted before any counter below it is issued.
    reservation_end: u64,
    rows: [Kv679Row; 2],
    /// The rows that survive a crash.
    synced: [Kv679Row; 2],
}

struct KeyModel {
    nodes: Vec<ModelNode>,
    /// The states that each client has received. It may send the context of any with a write.
    clients: Vec<Vec<ModelCopy>>,
    /// Deltas in flight. Each may be delivered any number of times.
    in_flight: Vec<ModelCopy>,
    writes: Vec<ModelWrite>,
}

impl KeyModel {
    fn new() -> Self {
        let role = |node| if node < OWNERS { ModelRole::Owner } else { ModelRole::Fallback };
        KeyModel {
            nodes: (0..NODES).map(|node| ModelNode::new(node as u32 + 1, role(node))).collect(),
            clients: vec![vec![ModelCopy::default()]; CLIENTS],
            in_flight: Vec::new(),
            writes: Vec::new(),
        }
    }

    fn step(&mut self, rng: &mut SeededRng) -> Result<(), String> {
        let node_index = rng.index(NODES);
        match rng.below(100) {
            0..34 => self.write(node_index, rng)?,
            34..46 => self.get(rng),
            46..60 => self.replicate(node_index, rng),
            60..72 => self.hand_off(node_index, rng),
            72..80 => self.forget(node_index, rng),
            80..86 => self.nodes[node_index].synced = self.nodes[node_index].rows.clone(),
            86..92 => self.nodes[node_index].crash(),
            92..94 => self.wipe(node_index),
            _ => self.swap_roles(rng),
        }
        Ok(())
    }

    fn write(&mut self, node_index: usize, rng: &mut SeededRng) -> Result<(), String> {
        if self.writes.len() == WRITES_MAX {
            return Ok(());
        }
        let client = rng.index(CLIENTS);
        let contexts = &self.clients[client];
        let observed = match rng.below(4) {
            0 => ModelCopy::default(),
            1 => rng.choose(contexts),
            _ => contexts[contexts.len() - 1].clone(),
        };
        let number = self.writes.len();
        let is_put = rng.below(5) > 0;
        let node = &mut self.nodes[node_index];
        let counter = node.counter();
        let (event, note) = node.event(counter);
        let dot = event.dot();
        if self.writes.iter().any(|write| write.dot == dot) {
            return Err(format!("dot {dot} was issued twice"));
        }
        let state = if is_put {
            CrdtState::put(observed.state.context(), event, Bytes::copy_from_slice(&[number as u8]))
        } else {
            CrdtState::delete(observed.state.context(), event)
        };
        let true_writes = observed.true_writes | 1 << number;
        let delta = ModelCopy { state, true_writes };
        let row = &mut node.rows[node.role as usize];
        row.tracked.join(&delta);
        row.note = Some(note);
        if rng.below(4) > 0 {
            node.synced[node.role as usize] = row.clone();
        }
        self.in_flight.push(delta.clone());
        self.writes.push(ModelWrite { dot, observed: observed.true_writes, is_put });
        self.clients[client].push(delta);
        Ok(())
    }

    /// A client reads the copies of one or two nodes.
    fn get(&mut self, rng: &mut SeededRng) {
        let mut result = ModelCopy::default();
        for _ in 0..rng.between(1, 2) {
            result.join(self.draw_copy(rng));
        }
        self.clients[rng.index(CLIENTS)].push(result);
    }

    /// Delivers a delta, possibly a duplicate, or a full copy.
    fn replicate(&mut self, node_index: usize, rng: &mut SeededRng) {
        let tracked = match rng.below(3) {
            0 => self.draw_copy(rng).clone(),
            _ if self.in_flight.is_empty() => return,
            _ => rng.choose(&self.in_flight),
        };
        let node = &mut self.nodes[node_index];
        node.store_as(node.role, &tracked);
    }

    /// A fallback gives its hint to an owner, and removes it when the owner has it fsynced.
    fn hand_off(&mut self, node_index: usize, rng: &mut SeededRng) {
        let hint = self.nodes[node_index].rows[ModelRole::Fallback as usize].tracked.clone();
        let owner_index = self.draw_node(ModelRole::Owner, rng);
        let owner = &mut self.nodes[owner_index];
        owner.store_as(ModelRole::Owner, &hint);
        owner.synced = owner.rows.clone();
        let node = &mut self.nodes[node_index];
        node.rows[ModelRole::Fallback as usize] = Kv679Row::default();
        if rng.below(2) == 0 {
            node.synced[ModelRole::Fallback as usize] = Kv679Row::default();
        }
    }

    /// Drops a record and its dot note without the node noticing.
    fn forget(&mut self, node_index: usize, rng: &mut SeededRng) {
        let role = rng.choose(&[ModelRole::Owner, ModelRole::Fallback]) as usize;
        if self.has_other_copies(
            self.nodes[node_index].synced[role].tracked.true_writes,
            |node, row| node == node_index && row == role,
        ) {
            self.nodes[node_index].rows[role] = Kv679Row::default();
            self.nodes[node_index].synced[role] = Kv679Row::default();
        }
    }

    /// Wipes a disk. The node continues under a new incarnation.
    fn wipe(&mut self, node_index: usize) {
        let stored =
            self.nodes[node_index].synced.iter().fold(0, |all, row| all | row.tracked.true_writes);
        if self.has_other_copies(stored, |node, _| node == node_index) {
            let ModelNode { actor, role, .. } = self.nodes[node_index];
            let mut wiped = ModelNode::new(actor.node, role);
            wiped.actor.incarnation = actor.incarnation + 1;
            self.nodes[node_index] = wiped;
        }
    }

    /// Swaps the roles of an owner and a fallback, as in a partition move. Old records may remain.
    fn swap_roles(&mut self, rng: &mut SeededRng) {
        let leaving = self.draw_node(ModelRole::Owner, rng);
        let joining = self.draw_node(ModelRole::Fallback, rng);
        let record = self.nodes[leaving].rows[ModelRole::Owner as usize].tracked.clone();
        self.nodes[joining].store_as(ModelRole::Owner, &record);
        self.nodes[joining].synced = self.nodes[joining].rows.clone();
        self.nodes[leaving].change_role(ModelRole::Fallback);
        self.nodes[joining].change_role(ModelRole::Owner);
    }

    /// Returns the index of a random node that has the given role.
    fn draw_node(&self, role: ModelRole, rng: &mut SeededRng) -> usize {
        rng.choose(&Vec::from_iter((0..NODES).filter(|node| self.nodes[*node].role == role)))
    }

    /// Returns the copy that a random node holds in its current role.
    fn draw_copy(&self, rng: &mut SeededRng) -> &ModelCopy {
        let node = &self.nodes[rng.index(NODES)];
        &node.rows[node.role as usize].tracked
    }

    /// Returns true if the synced copies, except the excluded ones, contain all of `writes`.
    fn has_other_copies(
        &self,
        writes: WriteMask,
        is_excluded: impl Fn(usize, usize) -> bool,
    ) -> bool {
        let mut stored: WriteMask = 0;
        for (node_index, node) in self.nodes.iter().enumerate() {
            for (role, row) in node.synced.iter().enumerate() {
                if !is_excluded(node_index, role) {
                    stored |= row.tracked.true_writes;
                }
            }
        }
        writes & !stored == 0
    }

    /// Checks that the join of all copies matches the tracked sets of writes.
    fn check(&self) -> Result<(), String> {
        let mut all = ModelCopy::default();
        for row in self.nodes.iter().flat_map(|node| &node.rows) {
            all.join(&row.tracked);
        }
        let alive: WriteMask =
            all.state.values().fold(0, |alive, (_, value)| alive | 1 << u32::from(value[0]));
        let is_stored = |number: usize| all.true_writes & 1 << number != 0;
        let stored = || self.writes.iter().enumerate().filter(|(number, _)| is_stored(*number));
        let superseded: WriteMask =
            stored().fold(0, |superseded, (_, write)| superseded | write.observed);
        for (number, write) in stored() {
            let is_alive = alive & 1 << number != 0;
            let is_superseded = superseded & 1 << number != 0;
            if !all.state.context().contains(&write.dot) {
                return Err(format!("write {number} is stored, but its dot is in no context"));
            }
            if write.is_put && !is_superseded && !is_alive {
                return Err(format!("write {number} is lost"));
            }
            if is_superseded && is_alive {
                return Err(format!("superseded write {number} was resurrected"));
            }
        }
        Ok(())
    }
}

impl ModelCopy {
    fn join(&mut self, other: &ModelCopy) {
        self.state.join(other.state.clone());
        self.true_writes |= other.true_writes;
    }
}

impl ModelNode {
    fn new(node: u32, role: ModelRole) -> Self {
        ModelNode {
            actor: Actor::new(node, 0),
            unclean_starts: 0,
            role_changes: 0,
            role,
            reservation: CounterReservation::resume(0),
            reservation_end: 0,
            rows: Default::default(),
            synced: Default::default(),
        }
    }

    fn counter(&mut self) -> u64 {
        if self.reservation.remaining() == 0 {
            self.reservation_end = self.reservation.next_end(RESERVATION_SIZE);
            self.reservation.extend_to(self.reservation_end);
        }
        self.reservation.take().expect("the reservation was extended")
    }

    fn event(&self, counter: u64) -> (DotEvent, DotNote) {
        let role_changes =
            if mutation::is_on(Mutation::TrustOtherRole) { 0 } else { self.role_changes };
        let actor_state =
            ActorState { actor: self.actor, unclean_starts: self.unclean_starts, role_changes };
        actor_state.event(self.rows[self.role as usize].note.as_ref(), counter)
    }

    fn store_as(&mut self, role: ModelRole, tracked: &ModelCopy) {
        self.rows[role as usize].tracked.join(tracked);
    }

    fn crash(&mut self) {
        self.rows = self.synced.clone();
        self.unclean_starts += 1;
        self.reservation = CounterReservation::resume(self.reservation_end);
    }

    fn change_role(&mut self, role: ModelRole) {
        self.role = role;
        self.role_changes += 1;
        if mutation::is_on(Mutation::ForgetReservation) {
            self.reservation = CounterReservation::resume(0);
            self.reservation_end = 0;
        }
    }
}
