//! Checks *all* orders of three writes and their deliveries to three replicas. The replicas must
//! converge on the oracle's values.
//!
//! In the oracle, a write is live unless a known write had seen it. It uses plain sets of write
//! numbers, without dots or contexts.

use atoll_antientropy::{Actor, ActorState, CausalContext, CrdtState, DotNote, Kind};
use bytes::Bytes;

const REPLICAS: usize = 3;
const WRITES: usize = 3;
const VALUES: [&str; WRITES] = ["first", "second", "third"];

/// The writes of the three clients.
#[derive(Clone, Copy, Debug)]
struct WritePlan {
    /// Which replica coordinates each write.
    coordinator: [usize; WRITES],
    /// True if the client first reads at the coordinator, false for a blind write.
    reads_first: [bool; WRITES],
    /// True for a put, false for a delete.
    puts: [bool; WRITES],
}

/// The state of the replicas at one point of an execution.
#[derive(Clone)]
struct DeliveryModel {
    records: [CrdtState; REPLICAS],
    notes: [Option<DotNote>; REPLICAS],
    /// The deltas so far, each with a bit mask of the writes that it had seen.
    deltas: Vec<(CrdtState, u8)>,
    /// A bit mask of the writes that each replica really knows.
    truth: [u8; REPLICAS],
    /// A bit mask of the (write, replica) pairs delivered so far.
    delivered: u16,
}

impl Default for DeliveryModel {
    fn default() -> DeliveryModel {
        DeliveryModel {
            records: std::array::from_fn(|_| CrdtState::unknown(Kind::Register)),
            notes: Default::default(),
            deltas: Default::default(),
            truth: Default::default(),
            delivered: Default::default(),
        }
    }
}

impl DeliveryModel {
    fn write(&mut self, plan: &WritePlan) {
        let number = self.deltas.len();
        let at = plan.coordinator[number];
        let (context, observed) = match plan.reads_first[number] {
            true => (self.records[at].context().clone(), self.truth[at]),
            false => (CausalContext::new(), 0),
        };
        let actor_state =
            ActorState { actor: Actor::new(at as u32, 0), unclean_starts: 0, role_changes: 0 };
        let counter = 10 * (number as u64 + 1); // other keys used the counters in between
        let (event, note) = actor_state.event(self.notes[at].as_ref(), counter);
        let delta = match plan.puts[number] {
            true => CrdtState::put(&context, event, Bytes::from(VALUES[number])),
            false => CrdtState::delete(&context, event),
        };
        self.notes[at] = Some(note);
        self.deltas.push((delta, observed));
        self.deliver(number, at, plan);
    }

    fn deliver(&mut self, number: usize, to: usize, plan: &WritePlan) {
        let (delta, observed) = self.deltas[number].clone();
        self.records[to].join(delta);
        self.truth[to] |= observed | 1 << number;
        self.delivered |= 1 << (number * REPLICAS + to);
        self.compare(to, plan);
    }

    /// Asserts that a replica's values match the oracle.
    fn compare(&self, at: usize, plan: &WritePlan) {
        let known = |number: &usize| self.truth[at] & (1 << number) != 0;
        let observed_by = |number: usize| self.deltas[number].1;
        let replaced =
            (0..self.deltas.len()).filter(known).fold(0, |all, number| all | observed_by(number));
        let expected = (0..self.deltas.len())
            .filter(|number| known(number) && plan.puts[*number] && replaced & (1 << number) == 0)
            .map(|number| VALUES[number].as_bytes());
        let mut values: Vec<&[u8]> =
            self.records[at].values().map(|(_, value)| &value[..]).collect();
        values.sort_unstable(); // the values are in alphabetical order
        assert!(values.iter().copied().eq(expected), "{plan:?}: replica {at} shows {values:?}");
    }

    /// Explores every possible next write or delivery. Returns the number of executions.
    fn explore(&self, plan: &WritePlan) -> u64 {
        let mut executions = 0;
        if self.deltas.len() < WRITES {
            let mut next = self.clone();
            next.write(plan);
            executions += next.explore(plan);
        }
        for number in 0..self.deltas.len() {
            for to in 0..REPLICAS {
                if self.delivered & (1 << (number * REPLICAS + to)) == 0 {
                    let mut next = self.clone();
                    next.deliver(number, to, plan);
                    executions += next.explore(plan);
                }
            }
        }
        if executions == 0 {
            self.clone().check_convergence(plan);
            return 1;
        }
        executions
    }

    /// Asserts that all replicas are equal, and that redelivering deltas or full records changes
    /// nothing.
    fn check_convergence(mut self, plan: &WritePlan) {
        let [a, b, c] = &self.records;
        assert!(a == b && b == c, "{plan:?}: {a:?} {b:?} {c:?}");
        let bytes = a.encode();
        let other = a.clone();
        for record in &mut self.records {
            for (delta, _) in self.deltas.iter().rev() {
                assert!(record.covers(delta));
                record.join(delta.clone());
            }
            record.join(other.clone());
            assert_eq!(record.encode(), bytes, "{plan:?}");
        }
    }
}

/// For every choice of coordinators (up to symmetry), blind or read-first writes, and puts or
/// deletes, checks all 2,240 orders of three writes and six deliveries.
#[test]
fn all_orders_of_three_writes_end_equal() {
    let coordinators = [[0, 0, 0], [0, 0, 1], [0, 1, 0], [0, 1, 1], [0, 1, 2]];
    let both = [true, false];
    for coordinator in coordinators {
        for (second_reads, third_reads) in both.map(|a| both.map(|b| (a, b))).concat() {
            for (second_puts, third_puts) in both.map(|a| both.map(|b| (a, b))).concat() {
                let plan = WritePlan {
                    coordinator,
                    reads_first: [false, second_reads, third_reads], // nothing to read yet
                    puts: [true, second_puts, third_puts],
                };
                assert_eq!(DeliveryModel::default().explore(&plan), 2240);
            }
        }
    }
}

/// Delivers three deltas to one replica in every order, with up to two duplicates.
#[test]
fn all_orders_with_duplicates_end_equal() {
    let plan = WritePlan {
        coordinator: [0, 0, 1],
        reads_first: [false, true, false],
        puts: [true; WRITES],
    };
    let mut written = DeliveryModel::default();
    (0..WRITES).for_each(|_| written.write(&plan));
    for deliveries in WRITES as u32..=5 {
        for order in 0..WRITES.pow(deliveries) {
            let order = (0..deliveries).map(|step| order / WRITES.pow(step) % WRITES);
            let mut model = written.clone();
            order.for_each(|number| model.deliver(number, 2, &plan));
            if model.truth[2] == 0b111 {
                let values: Vec<&Bytes> =
                    model.records[2].values().map(|(_, value)| value).collect();
                assert_eq!(values, ["second", "third"]);
            }
        }
    }
}
