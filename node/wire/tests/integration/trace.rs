//! Tests of `node/wire/src/trace.rs`.

use atoll_wire::{Deed, Step, Trace, trace::STEPS_MAX};

/// Numbers are distinct, come back as they went, and those of later versions are nothing else.
#[test]
fn numbers_of_deeds_never_change_their_meaning() {
    let numbers: Vec<u8> = Deed::ALL.iter().map(|deed| deed.number()).collect();
    assert_eq!(numbers, (1..=23).collect::<Vec<u8>>());
    for deed in Deed::ALL {
        assert_eq!(Deed::from(deed.number()), *deed);
    }
    assert_eq!((Deed::from(200), Deed::Unknown(200).number()), (Deed::Unknown(200), 200));
}

/// What does not fit is counted, whoever has noted it.
#[test]
fn a_trace_has_a_bound() {
    let step = Step { node: 1, micros: 1, deed: Deed::Sent, peer: Some(2) };
    let mut trace = Trace::default();
    (0..STEPS_MAX - 1).for_each(|_| trace.push(step));
    trace.absorb(Trace { steps: vec![step; 3], untraced: vec![4], left_out: 5 });
    assert_eq!((trace.steps.len(), trace.left_out), (STEPS_MAX, 7));
    assert_eq!(trace.untraced, [4]);
}
