//! Tests of `antientropy/src/causal_part.rs`.

use atoll_antientropy::{
    Actor, CausalContext, CrdtState, DotEvent, HybridTimestamp, Kind, Operation, WriteStamp,
};
use bytes::Bytes;

fn put(
    state: &CrdtState,
    observed: Option<&CausalContext>,
    actor: u32,
    operation: u128,
) -> CrdtState {
    let event = DotEvent::single(Actor::new(actor, 0), u64::from(actor));
    let stamp = WriteStamp { event, at: HybridTimestamp::new(9, 0), wall_ms: 9, operation };
    state.change(&value(), observed, &stamp).expect("valid for registers")
}

fn value() -> Operation {
    Operation::Put { value: Bytes::from_static(b"tea"), expires_ms: None }
}

/// The join laws would also hold if the causal part were never usable, so check when it is.
#[test]
fn causal_part_suffices_when_all_values_are_replaced() {
    let state = put(&CrdtState::unknown(Kind::Register), None, 1, 7);
    let part = || state.causal_part().expect("a register has one");
    let observed = state.context();
    assert!(part().for_change(&value(), Some(observed), 8).is_some());
    assert!(part().for_change(&value(), None, 8).is_none(), "both values stay");
    assert!(part().for_change(&value(), Some(observed), 7).is_none(), "this may be a retry");

    let (later, concurrent) = (put(&state, Some(observed), 2, 8), put(&state, None, 3, 9));
    assert!(part().for_join(&later).is_some());
    assert!(part().for_join(&concurrent).is_none(), "both values stay");
    let newer = later.causal_part().expect("a register has one");
    assert!(newer.for_join(&state).is_some_and(|newer| newer.covers(&state)));
    assert!(part().for_join(&state).is_none(), "the payload may exist on only one side");
}
