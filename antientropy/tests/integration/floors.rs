//! A model of tombstone collection for every kind of value: owners with floors show what a replica shows that keeps all tombstones.
//!
//! One key, three owners. Changes reach some owners, any earlier state may arrive at any time, disks are emptied and restored,
//! values expire, and rounds raise the floors of some owners only. The oracle is the plain join of all deltas.
//! `PROPTEST_CASES=1000000` plays more histories.

use atoll_antientropy::{
    Actor, Context, Event, Field, FieldChange, Floor, Hybrid, Increment, Kind, Lifetime, Operation,
    Replica, Stamp, State,
};
use bytes::Bytes;
use proptest::{collection::vec, prelude::*, sample::select};

const KINDS: [Kind; 5] = [Kind::Register, Kind::Lww, Kind::Set, Kind::Flag, Kind::Map];

#[derive(Clone, Copy, Debug)]
enum Step {
    Change,
    Delete,
    Expire,
    /// An earlier delta, hint or repair arrives.
    Deliver,
    /// A full comparison with another owner, whose floor is taken.
    CatchUp,
    Restore,
    Round,
}

struct World {
    owners: [Replica; 3],
    /// All that was ever sent or lay on a disk.
    past: Vec<Replica>,
    /// Deltas that are still on some disk: a round waits for them.
    hints: Vec<State>,
    oracle: State,
    /// Counts events, and is the time.
    now: u64,
}

impl World {
    fn new(kind: Kind) -> World {
        let nothing = Replica::from(State::unknown(kind));
        let (owners, oracle) = ([(); 3].map(|()| nothing.clone()), nothing.state.clone());
        World { owners, past: vec![nothing], hints: Vec::new(), oracle, now: 0 }
    }

    fn step(&mut self, step: Step, at: usize, drawn: usize) {
        self.now += 1;
        let earlier = self.past[drawn / 64 % self.past.len()].clone();
        let event = Event::alone(Actor::new(at as u32, 0), self.now);
        let own = &self.owners[at].state;
        match step {
            Step::Change | Step::Delete => {
                let operation = match step {
                    Step::Change => operation(own.kind(), drawn / 16, self.now),
                    _ => Operation::Clear,
                };
                let seen = [None, Some(own.context()), Some(earlier.state.context())][drawn % 3];
                let seen =
                    seen.map(|seen| self.owners[at].floor.without_collected(seen.clone(), own));
                let delta = own.change(&operation, seen.as_ref(), &stamp(event)).expect("it suits");
                self.send(at, delta, drawn);
            }
            Step::Expire => {
                if let Some(delta) = own.expire(self.now, &event) {
                    self.send(at, delta, drawn);
                }
            }
            Step::Deliver if drawn.is_multiple_of(2) => self.take(at, earlier),
            Step::Deliver => self.take(at, earlier.state.into()),
            Step::CatchUp => self.catch_up(at, drawn % 3),
            Step::Restore => {
                let floor = &self.owners[at].floor;
                if (0..3).any(|other| other != at && self.owners[other].floor.covers(floor)) {
                    self.owners[at] = earlier;
                }
            }
            Step::Round => self.round(drawn),
        }
        self.past.push(self.owners[at].clone());
    }

    /// A delta reaches its coordinator, and the owners whose bits are set.
    fn send(&mut self, by: usize, delta: State, to: usize) {
        for at in (0..3).filter(|at| *at == by || to >> at & 1 == 1) {
            self.take(at, delta.clone().into());
        }
        self.oracle.join(delta.clone());
        self.past.push(delta.clone().into());
        self.hints.push(delta);
    }

    /// An owner joins one key: its floor, which is of all keys, stays.
    fn take(&mut self, at: usize, incoming: Replica) {
        self.owners[at].state = joined(&self.owners[at], &incoming).state;
        self.sweep(at);
    }

    fn catch_up(&mut self, at: usize, with: usize) {
        self.owners[at] = joined(&self.owners[at], &self.owners[with]);
    }

    fn sweep(&mut self, at: usize) {
        let Replica { state, floor } = &mut self.owners[at];
        if floor.stands_for(state) {
            *state = State::unknown(state.kind());
        }
    }

    /// The first three bits say who hears the last step, the next three who sweeps.
    fn round(&mut self, bits: usize) {
        self.hints.clone().into_iter().for_each(|hint| self.take(0, hint.into()));
        for (at, with) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
            self.catch_up(at, with);
        }
        for at in (0..3).filter(|at| bits >> at & 1 == 1) {
            self.hints.clear();
            self.owners[at].floor.join(&Floor::above(self.oracle.context()));
            if bits >> (3 + at) & 1 == 1 {
                self.sweep(at);
            }
        }
    }
}

/// The join, and its laws on the way.
fn joined(a: &Replica, b: &Replica) -> Replica {
    let join = |a: &Replica, b: &Replica| {
        let mut both = a.clone();
        both.join(b.clone());
        both
    };
    let both = join(a, b);
    assert_eq!(both, join(b, a), "it commutes");
    assert_eq!(join(&both, b).state.read(0), both.state.read(0), "it can be repeated");
    assert_eq!(State::decode(&both.state.encode().into()).as_ref(), Ok(&both.state));
    assert_eq!(Floor::decode(&both.floor.encode()).as_ref(), Ok(&both.floor));
    both
}

fn stamp(event: Event) -> Stamp {
    Stamp { event, at: Hybrid::of(event.counter, 0), wall_ms: event.counter, operation: 0 }
}

fn operation(kind: Kind, drawn: usize, now: u64) -> Operation {
    let names = [&["a"][..], &["b"], &["a", "b"]][drawn / 4 % 3];
    let names = names.iter().map(|name| Bytes::from(*name));
    let is_rare = drawn.is_multiple_of(4);
    match kind {
        Kind::Register | Kind::Lww => {
            Operation::Put { value: now.to_string().into(), expires_ms: is_rare.then_some(now + 2) }
        }
        Kind::Set if is_rare => Operation::Remove(names.collect()),
        Kind::Set => Operation::Add(names.collect()),
        Kind::Flag => Operation::Enable,
        Kind::Map => {
            let kind = if drawn % 31 == 1 { Kind::Counter } else { KINDS[drawn / 12 % 5] };
            let change = match is_rare {
                true => FieldChange::Remove,
                false => FieldChange::Change(operation(kind, drawn / 60, now)),
            };
            Operation::Update(names.map(|name| (Field { name, kind }, change.clone())).collect())
        }
        _ => Operation::Increment(Increment::Once(1)),
    }
}

fn steps() -> impl Strategy<Value = Vec<(Step, usize, usize)>> {
    use Step::{CatchUp, Change, Delete, Deliver, Expire, Restore, Round};
    let step = [Change, Change, Delete, Delete, Expire, Deliver, Deliver, CatchUp, Restore, Round];
    vec((select(step.to_vec()), 0..3usize, 0..1usize << 24), 1..50)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5000))]

    #[test]
    fn floors_stand_for_tombstones(kind in select(&KINDS[..]), steps in steps()) {
        let mut world = World::new(kind);
        for (step, at, drawn) in steps {
            world.step(step, at, drawn);
        }
        world.round(usize::MAX);
        for owner in &world.owners {
            prop_assert_eq!(owner.state.read(0), world.oracle.read(0));
            prop_assert!(owner.knows(world.oracle.context()));
            prop_assert_ne!(owner.state.lifetime(), Lifetime::Tombstone);
        }
    }
}

/// The owner that deletes an expired last-write-wins value has not heard of the next put yet.
#[test]
fn expiry_does_not_win_against_a_later_put() {
    let event = |actor, counter| Event::alone(Actor::new(actor, 0), counter);
    let put = |event, expires_ms| {
        let put = Operation::Put { value: "v".into(), expires_ms };
        State::unknown(Kind::Lww).change(&put, None, &stamp(event)).expect("it suits")
    };
    let (mut state, later) = (put(event(1, 1), Some(10)), put(event(2, 2), None));
    assert_eq!(state.expire(9, &event(1, 20)), None);
    state.join(state.expire(10, &event(1, 20)).expect("it has expired"));
    assert!(state.is_tombstone());
    state.join(later.clone());
    assert_eq!(state.read(20), later.read(20));
}

#[test]
fn a_floor_has_no_gaps() {
    for context in [Context::new(), Event::alone(Actor::new(1, 0), 5).context()] {
        assert!(Floor::decode(&context.encode().into()).is_err(), "{context}");
    }
}
