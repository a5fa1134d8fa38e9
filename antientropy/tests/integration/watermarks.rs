//! A model of tombstone GC for every kind: owners with watermarks must return the same values as a
//! replica that keeps all tombstones.
//!
//! There is one key with three owners. Writes reach some owners, any earlier state may arrive at
//! any time, disks are wiped and restored, values expire, and GC rounds raise the watermarks of
//! only some owners. The oracle is the plain join of all deltas. Set `PROPTEST_CASES=1000000` to
//! run more histories.

use atoll_antientropy::{
    Actor, CausalContext, CrdtState, DotEvent, ExpiryRule, FieldChange, GcWatermark,
    HybridTimestamp, Increment, Kind, Lifetime, MapField, Operation, WatermarkedState, WriteStamp,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};

const KINDS: [Kind; 7] = Kind::MERGEABLE;

#[derive(Clone, Copy, Debug)]
enum GcModelStep {
    Change,
    Delete,
    Expire,
    /// An earlier delta, hint or repair arrives.
    Deliver,
    /// A full synchronization with another owner, which also adopts its watermark.
    CatchUp,
    Restore,
    Round,
}

struct GcModel {
    owners: [WatermarkedState; 3],
    /// Every state that was ever sent or stored.
    past: Vec<WatermarkedState>,
    /// Deltas that are still stored as hints. A GC round waits for them.
    hints: Vec<CrdtState>,
    oracle: CrdtState,
    /// The event counter, which also serves as the clock.
    now: u64,
}

impl GcModel {
    fn new(kind: Kind) -> GcModel {
        let nothing = WatermarkedState::from(CrdtState::unknown(kind));
        let (owners, oracle) = ([(); 3].map(|()| nothing.clone()), nothing.state.clone());
        GcModel { owners, past: vec![nothing], hints: Vec::new(), oracle, now: 0 }
    }

    fn step(&mut self, step: GcModelStep, at: usize, random: usize) {
        self.now += 1;
        let earlier = self.past[random / 64 % self.past.len()].clone();
        let event = DotEvent::single(Actor::new(at as u32, 0), self.now);
        let state = &self.owners[at].state;
        match step {
            GcModelStep::Change | GcModelStep::Delete => {
                let operation = match step {
                    GcModelStep::Change => operation(state.kind(), random / 16, self.now),
                    _ => Operation::Clear,
                };
                let observed =
                    [None, Some(state.context()), Some(earlier.state.context())][random % 3];
                let observed = observed.map(|observed| {
                    self.owners[at].watermark.without_collected(observed.clone(), state)
                });
                let rule = match random / 128 % 5 {
                    0 => ExpiryRule::Set(Some(self.now + 3)),
                    1 => ExpiryRule::Initial(self.now + 6),
                    _ => ExpiryRule::Keep,
                };
                let delta = state
                    .change_with_expiry(&operation, observed.as_ref(), &stamp(event), rule)
                    .expect("valid for the kind");
                self.send(at, delta, random);
            }
            GcModelStep::Expire => {
                if let Some(delta) = state.expire(self.now, &event) {
                    self.send(at, delta, random);
                }
            }
            GcModelStep::Deliver if random.is_multiple_of(2) => self.receive(at, earlier),
            GcModelStep::Deliver => self.receive(at, earlier.state.into()),
            GcModelStep::CatchUp => self.catch_up(at, random % 3),
            GcModelStep::Restore => {
                let watermark = &self.owners[at].watermark;
                if (0..3).any(|other| other != at && self.owners[other].watermark.covers(watermark))
                {
                    self.owners[at] = earlier;
                }
            }
            GcModelStep::Round => self.round(random),
        }
        self.past.push(self.owners[at].clone());
    }

    /// Delivers a delta to its coordinator and to the owners whose bits are set in `to`.
    fn send(&mut self, coordinator: usize, delta: CrdtState, to: usize) {
        for at in (0..3).filter(|at| *at == coordinator || to >> at & 1 == 1) {
            self.receive(at, delta.clone().into());
        }
        self.oracle.join(delta.clone());
        self.past.push(delta.clone().into());
        self.hints.push(delta);
    }

    /// Joins one key into an owner, leaving its partition-wide watermark unchanged.
    fn receive(&mut self, at: usize, incoming: WatermarkedState) {
        self.owners[at].state = joined(&self.owners[at], &incoming).state;
        self.sweep(at);
    }

    fn catch_up(&mut self, at: usize, with: usize) {
        self.owners[at] = joined(&self.owners[at], &self.owners[with]);
    }

    fn sweep(&mut self, at: usize) {
        let WatermarkedState { state, watermark } = &mut self.owners[at];
        if watermark.subsumes(state) {
            *state = CrdtState::unknown(state.kind());
        }
    }

    /// Runs a GC round. Bits 0 to 2 select the owners that raise their watermark, and bits 3 to 5
    /// those that sweep.
    fn round(&mut self, bits: usize) {
        self.hints.clone().into_iter().for_each(|hint| self.receive(0, hint.into()));
        for (at, with) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            self.catch_up(at, with);
        }
        for at in (0..3).filter(|at| bits >> at & 1 == 1) {
            self.hints.clear();
            self.owners[at].watermark.join(&GcWatermark::covering(self.oracle.context()));
            if bits >> (3 + at) & 1 == 1 {
                self.sweep(at);
            }
        }
    }
}

/// Joins two replicas and checks the join laws.
fn joined(a: &WatermarkedState, b: &WatermarkedState) -> WatermarkedState {
    let join = |a: &WatermarkedState, b: &WatermarkedState| {
        let mut both = a.clone();
        both.join(b.clone());
        both
    };
    let both = join(a, b);
    assert_eq!(both, join(b, a), "commutative");
    assert_eq!(join(&both, b).state.read(0), both.state.read(0), "idempotent");
    assert_eq!(CrdtState::decode(&both.state.encode().into()).as_ref(), Ok(&both.state));
    assert_eq!(GcWatermark::decode(&both.watermark.encode()).as_ref(), Ok(&both.watermark));
    both
}

fn stamp(event: DotEvent) -> WriteStamp {
    WriteStamp {
        event,
        at: HybridTimestamp::new(event.counter, 0),
        wall_ms: event.counter,
        operation: 0,
    }
}

fn operation(kind: Kind, random: usize, now: u64) -> Operation {
    let names = [&["a"][..], &["b"], &["a", "b"]][random / 4 % 3];
    let names = names.iter().map(|name| Bytes::from(*name));
    let is_rare = random.is_multiple_of(4);
    match kind {
        Kind::Register | Kind::Lww => {
            Operation::Put { value: now.to_string().into(), expires_ms: is_rare.then_some(now + 2) }
        }
        Kind::Set if is_rare => Operation::Remove(names.collect()),
        Kind::Set => Operation::Add(names.collect()),
        Kind::Flag => Operation::Enable,
        Kind::Max => Operation::Raise(random as i64 % 5),
        Kind::Map => {
            let kind = KINDS[random / 12 % 7];
            let change = match is_rare {
                true => FieldChange::Remove,
                false => FieldChange::Change(operation(kind, random / 60, now)),
            };
            Operation::Update(names.map(|name| (MapField { name, kind }, change.clone())).collect())
        }
        _ => Operation::Increment(Increment::Once(1)),
    }
}

fn steps() -> impl Strategy<Value = Vec<(GcModelStep, usize, usize)>> {
    use GcModelStep::{CatchUp, Change, Delete, Deliver, Expire, Restore, Round};
    let step = [Change, Change, Delete, Delete, Expire, Deliver, Deliver, CatchUp, Restore, Round];
    vec((select(step.to_vec()), 0..3usize, 0..1usize << 24), 1..50)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn watermarks_are_equivalent_to_keeping_tombstones(kind in select(&KINDS[..]), steps in steps()) {
        let mut model = GcModel::new(kind);
        for (step, at, random) in steps {
            model.step(step, at, random);
        }
        model.round(usize::MAX);
        for owner in &model.owners {
            prop_assert_eq!(owner.state.read(model.now), model.oracle.read(model.now));
            prop_assert!(owner.covers_events(model.oracle.context()));
            prop_assert_ne!(owner.state.lifetime(), Lifetime::Tombstone);
        }
    }
}

/// The owner that deletes an expired LWW value has not received the next put yet.
#[test]
fn expiry_does_not_win_against_a_later_put() {
    let event = |actor, counter| DotEvent::single(Actor::new(actor, 0), counter);
    let put = |event, expires_ms| {
        let put = Operation::Put { value: "v".into(), expires_ms };
        CrdtState::unknown(Kind::Lww).change(&put, None, &stamp(event)).expect("valid for the kind")
    };
    let (mut state, later) = (put(event(1, 1), Some(10)), put(event(2, 2), None));
    assert_eq!(state.expire(9, &event(1, 20)), None);
    state.join(state.expire(10, &event(1, 20)).expect("it has expired"));
    assert!(state.is_tombstone());
    state.join(later.clone());
    assert_eq!(state.read(20), later.read(20));
}

/// The first reset arrives again after the collection, and then the increment that followed it.
#[test]
fn stale_reset_does_not_readmit_a_collected_increment() {
    let session =
        |session, sequence| Increment::Session { session, sequence, total: sequence as i64 };
    for [first, second] in
        [[Increment::Once(1), Increment::Once(1)], [session(1, 1), session(1, 2)]]
    {
        let change = |state: &mut CrdtState, counter, operation| {
            let stamp = stamp(DotEvent::single(Actor::new(1, 0), counter));
            let delta = state.change(&operation, None, &stamp).expect("valid for the kind");
            state.join(delta.clone());
            delta
        };
        let mut old = CrdtState::unknown(Kind::Counter);
        change(&mut old, 1, Operation::Increment(first));
        let reset = change(&mut old, 2, Operation::Clear);
        let increment = change(&mut old, 3, Operation::Increment(second));
        change(&mut old, 4, Operation::Clear);

        let mut owner = WatermarkedState {
            state: CrdtState::unknown(Kind::Counter),
            watermark: GcWatermark::covering(old.context()),
        };
        change(&mut owner.state, 5, Operation::Increment(Increment::Once(10)));
        let after = joined(&joined(&owner, &reset.into()), &increment.into());
        assert_eq!(after.state.read(5), owner.state.read(5));
    }
}

#[test]
fn watermark_with_gaps_is_rejected() {
    for context in [CausalContext::new(), DotEvent::single(Actor::new(1, 0), 5).context()] {
        assert!(GcWatermark::decode(&context.encode().into()).is_err(), "{context}");
    }
}
