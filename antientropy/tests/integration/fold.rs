//! Tests of counters that fold old increments and forget their operation IDs.

use std::collections::BTreeSet;

use atoll_antientropy::{
    Actor, ChangeError, CrdtState, DotEvent, ExpiryRule, FieldChange, HybridTimestamp, Increment,
    Kind, MapField, OPERATION_RETENTION_MS, Operation, RETRY_WINDOW_MS, ReadValue, WriteStamp,
};
use proptest::{collection::vec, prelude::*};

const MINUTE_MS: u64 = 60_000;

/// A replica of a counter, or of a map with one counter, that folds with every write.
#[derive(Clone)]
struct Replica {
    node: u32,
    /// The counter of its last event.
    counter: u64,
    /// The time at which it last had everything that the other replicas had.
    known_ms: u64,
    state: CrdtState,
}

impl Replica {
    fn new(node: u32, kind: Kind) -> Self {
        Replica { node, counter: 0, known_ms: 0, state: CrdtState::unknown(kind) }
    }

    fn write(
        &mut self,
        now_ms: u64,
        operation: Operation,
        rule: ExpiryRule,
    ) -> Result<CrdtState, ChangeError> {
        let field = MapField { name: "hits".into(), kind: Kind::Counter };
        let operation = match self.state.kind() {
            Kind::Map => Operation::Update(vec![(field, FieldChange::Change(operation))]),
            _ => operation,
        };
        let (actor, after) = (Actor::new(self.node, 0), self.counter);
        let event = DotEvent { actor, after, counter: after + 2 };
        let at = HybridTimestamp::new(now_ms, 0);
        let stamp = WriteStamp { event, at, wall_ms: now_ms, operation: 0 };
        let mut delta = self.state.change_with_expiry(&operation, None, &stamp, rule)?;
        if let Some(folded) = self.state.fold(&event, self.known_ms, now_ms) {
            delta.join(folded);
        }
        self.counter = event.counter;
        self.state.join(delta.clone());
        Ok(delta)
    }

    fn increment(&mut self, now_ms: u64, operation: u128, by: i64) -> CrdtState {
        self.write(now_ms, identified(operation, by), ExpiryRule::Keep).unwrap()
    }
}

fn identified(operation: u128, by: i64) -> Operation {
    Operation::Increment(Increment::Identified { operation, by })
}

fn value(state: &CrdtState, now_ms: u64) -> i128 {
    fn sum(value: &ReadValue) -> i128 {
        match value {
            ReadValue::Counter(sum) => *sum,
            ReadValue::Map(fields) => fields.iter().map(|(_, field)| sum(field)).sum(),
            other => panic!("not a counter or map: {other:?}"),
        }
    }
    sum(&state.read(now_ms))
}

#[test]
fn state_stays_bounded_and_retries_count_once_for_the_whole_window() {
    for kind in [Kind::Counter, Kind::Map] {
        let (mut replica, mut sizes) = (Replica::new(1, kind), Vec::new());
        for second in 1..=3600_u64 {
            replica.known_ms = second * 1000;
            replica.increment(second * 1000, second.into(), 1);
            let oldest = second.saturating_sub(RETRY_WINDOW_MS / 1000).max(1);
            replica.increment(second * 1000, oldest.into(), 1);
            sizes.push(replica.state.encode().len());
        }
        assert_eq!(value(&replica.state, 0), 3600);
        assert!(sizes[3599] < sizes[999] * 11 / 10, "{} and {}", sizes[999], sizes[3599]);
        let other_amount = replica.write(3_600_000, identified(3000, 2), ExpiryRule::Keep);
        assert_eq!(other_amount, Err(ChangeError::OperationIdReused));
    }
}

#[test]
fn reset_removes_what_a_concurrent_write_has_folded() {
    let mut a = Replica::new(1, Kind::Counter);
    a.increment(1, 1, 5);
    let mut b = Replica { node: 2, ..a.clone() };
    let now_ms = 2 * OPERATION_RETENTION_MS;
    a.known_ms = now_ms;
    a.increment(now_ms, 2, 1);
    a.state.join(b.write(now_ms, Operation::Clear, ExpiryRule::Keep).unwrap());
    assert_eq!(value(&a.state, now_ms), 1);
}

#[test]
fn folded_and_retried_increments_expire_with_their_key() {
    let (mut a, end_ms) = (Replica::new(1, Kind::Counter), 60 * MINUTE_MS);
    a.write(1, identified(1, 5), ExpiryRule::Set(Some(end_ms))).unwrap();
    let retry = a.increment(2, 1, 5);
    assert_eq!([value(&retry, end_ms - 1), value(&retry, end_ms)], [5, 0]);
    a.known_ms = 30 * MINUTE_MS;
    a.increment(a.known_ms, 2, 1);
    assert_eq!([value(&a.state, end_ms - 1), value(&a.state, end_ms)], [6, 0]);
    a.known_ms = 90 * MINUTE_MS;
    a.increment(a.known_ms, 3, 2);
    a.known_ms = 120 * MINUTE_MS;
    a.increment(a.known_ms, 4, 2);
    assert_eq!(value(&a.state, a.known_ms), 4);
}

#[derive(Clone, Debug)]
enum Step {
    Increment,
    /// Repeats one of the recent increments.
    Retry(usize),
    /// Joins the state of one other replica.
    Pull(usize),
    PullAll,
    Reset,
    /// Leaves a gap in the replica's events.
    Crash,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        5 => Just(Step::Increment),
        3 => (1..4_usize).prop_map(Step::Retry),
        2 => (0..3_usize).prop_map(Step::Pull),
        3 => Just(Step::PullAll),
        1 => Just(Step::Reset),
        1 => Just(Step::Crash),
    ]
}

/// The increments that a replica has received, and those of them that were reset.
#[derive(Clone, Default)]
struct Expected {
    received: BTreeSet<usize>,
    reset: BTreeSet<usize>,
}

impl Expected {
    fn value(&self) -> i128 {
        self.received.difference(&self.reset).map(|number| 1 << number).sum()
    }
}

fn pull(all: &mut [(Replica, Expected)], to: usize, from: usize) {
    let (source, expected) = all[from].clone();
    all[to].0.state.join(source.state);
    all[to].1.received.extend(expected.received);
    all[to].1.reset.extend(expected.reset);
}

proptest! {
    /// Increment `n` adds 2^n, so a value shows exactly what it counts.
    #[test]
    fn each_increment_counts_once_despite_retries_resets_and_concurrent_folds(
        kind in prop_oneof![Just(Kind::Counter), Just(Kind::Map)],
        steps in vec((0..3_usize, 0..4 * MINUTE_MS, step()), 1..60),
    ) {
        let mut all = [1, 2, 3].map(|node| (Replica::new(node, kind), Expected::default()));
        let (mut now_ms, mut sent_ms, mut deltas) = (1, Vec::new(), Vec::new());
        for (at, pause_ms, step) in steps {
            now_ms += pause_ms;
            let number = match step {
                Step::Increment => {
                    sent_ms.push(now_ms);
                    Some(sent_ms.len() - 1)
                }
                Step::Retry(back) => sent_ms
                    .len()
                    .checked_sub(back)
                    .filter(|number| now_ms <= sent_ms[*number] + RETRY_WINDOW_MS),
                Step::Pull(from) => {
                    pull(&mut all, at, from);
                    None
                }
                Step::PullAll | Step::Reset => {
                    (0..3).for_each(|from| pull(&mut all, at, from));
                    all[at].0.known_ms = now_ms;
                    None
                }
                Step::Crash => {
                    all[at].0.counter += 10;
                    None
                }
            };
            let (replica, expected) = &mut all[at];
            if let Some(number) = number {
                deltas.push(replica.increment(now_ms, number as u128, 1 << number));
                expected.received.insert(number);
            } else if matches!(step, Step::Reset) {
                deltas.push(replica.write(now_ms, Operation::Clear, ExpiryRule::Keep).unwrap());
                expected.reset = expected.received.clone();
            }
            prop_assert_eq!(value(&replica.state, now_ms), expected.value());
        }
        for (to, from) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            pull(&mut all, to, from);
        }
        let (Replica { state, .. }, expected) = &all[0];
        prop_assert!(all.iter().all(|(other, _)| other.state == *state));
        prop_assert_eq!(value(state, now_ms), expected.value());
        prop_assert_eq!(&CrdtState::decode(&state.encode().into()).unwrap(), state);
        let mut late = state.clone();
        for delta in deltas.into_iter().rev() {
            late.join(delta);
        }
        prop_assert_eq!(value(&late, now_ms), expected.value());
    }
}
