//! Tests of `antientropy/src/causal_part.rs`.

use atoll_antientropy::{Actor, Context, Event, Hybrid, Kind, Operation, Stamp, State};
use bytes::Bytes;

fn put(own: &State, seen: Option<&Context>, actor: u32, operation: u128) -> State {
    let event = Event::alone(Actor::new(actor, 0), u64::from(actor));
    let stamp = Stamp { event, at: Hybrid::of(9, 0), wall_ms: 9, operation };
    own.change(&value(), seen, &stamp).expect("it is one for registers")
}

fn value() -> Operation {
    Operation::Put { value: Bytes::from_static(b"tea"), expires_ms: None }
}

/// The laws hold for a part that is never enough, too. This says when it is.
#[test]
fn who_replaces_everything_needs_no_payload() {
    let state = put(&State::unknown(Kind::Register), None, 1, 7);
    let part = || state.causal_part().expect("a register has one");
    let seen = state.context();
    assert!(part().for_change(&value(), Some(seen), 8).is_some());
    assert!(part().for_change(&value(), None, 8).is_none(), "both values stay");
    assert!(part().for_change(&value(), Some(seen), 7).is_none(), "perhaps it was done before");

    let (later, beside) = (put(&state, Some(seen), 2, 8), put(&state, None, 3, 9));
    assert!(part().for_join(&later).is_some());
    assert!(part().for_join(&beside).is_none(), "both values stay");
    let newer = later.causal_part().expect("a register has one");
    assert!(newer.for_join(&state).is_some_and(|newer| newer.covers(&state)));
    assert!(part().for_join(&state).is_none(), "perhaps only one has the payload");
}
