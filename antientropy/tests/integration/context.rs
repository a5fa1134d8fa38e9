//! Tests of `antientropy/src/context.rs`.

use atoll_antientropy::{Actor, CausalContext, DecodeError, Dot, DotEvent};
use bytes::Bytes;

#[test]
fn truncation_keeps_requested_dots_then_highest_intervals() {
    let full = context(0b111_1111); // n1:(0,4], n2:(1,3], n3:(8,9]
    assert_eq!(full.truncated(3, &[]), full);
    assert_eq!(full.truncated(2, &[]), context(0b100_1111));
    assert_eq!(full.truncated(2, &[dot((2, 3))]), context(0b111_0000));
    assert_eq!(full.truncated(1, &[dot((1, 1))]), context(0b000_1111));
}

const EVENTS: [(u32, u64); 7] = [(1, 1), (1, 2), (1, 3), (1, 4), (2, 2), (2, 3), (3, 9)];

fn dot((node, counter): (u32, u64)) -> Dot {
    Dot { actor: Actor::new(node, 0), counter }
}

/// Builds a context from the events selected by `mask`.
fn context(mask: u32) -> CausalContext {
    let mut context = CausalContext::new();
    // Add alternate events first, so that intervals merge in both directions.
    for index in [0, 2, 4, 6, 1, 3, 5] {
        if mask & (1 << index) != 0 {
            let (node, counter) = EVENTS[index];
            context.add(&DotEvent::single(Actor::new(node, 0), counter));
        }
    }
    context
}

/// For all pairs of subsets of seven events, `contains`, `join`, `without`, `covers` and equality
/// match the set operations.
#[test]
fn a_context_is_a_set_of_events() {
    let all: Vec<CausalContext> = (0..128).map(context).collect();
    for (mask, subject) in (0u32..).zip(&all) {
        for (index, event) in EVENTS.into_iter().enumerate() {
            assert_eq!(
                subject.contains(&dot(event)),
                mask & (1 << index) != 0,
                "{event:?} in {subject}"
            );
        }
        for absent in [(1, 0), (1, 5), (2, 1), (2, 4), (3, 8), (3, 10), (0, 1), (4, 1)] {
            assert!(!subject.contains(&dot(absent)), "{absent:?} in {subject}");
        }
        for (other_mask, other) in (0u32..).zip(&all) {
            let mut joined = subject.clone();
            joined.join(other);
            assert_eq!(joined, all[(mask | other_mask) as usize], "{subject} with {other}");
            let rest = subject.without(other);
            assert_eq!(rest, all[(mask & !other_mask) as usize], "{subject} without {other}");
            assert_eq!(
                subject.covers(other),
                mask & other_mask == other_mask,
                "{subject} over {other}"
            );
        }
        assert_eq!(CausalContext::decode(&subject.encode().into()).as_ref(), Ok(subject));
    }
}

#[test]
fn overlapping_and_adjacent_intervals_are_merged() {
    let check = |intervals: &[(u32, u64, u64)], expected: &str| {
        let mut context = CausalContext::new();
        for &(node, lo, hi) in intervals {
            context.add_interval(Actor::new(node, 0), lo, hi);
        }
        assert_eq!(context.to_string(), expected);
        assert_eq!(context.intervals(), context.iter().count());
    };
    check(&[], "nothing");
    check(&[(1, 0, 4), (2, 3, 9)], "n1.0:(0,4] n2.0:(3,9]");
    check(&[(1, 4, 7), (1, 0, 4)], "n1.0:(0,7]");
    check(&[(1, 5, 7), (1, 0, 4)], "n1.0:(0,4] n1.0:(5,7]");
    check(&[(1, 5, 7), (1, 0, 4), (1, 2, 6)], "n1.0:(0,7]");
    check(&[(1, 0, 9), (1, 2, 3)], "n1.0:(0,9]");
    check(&[(2, 0, 1), (1, 0, 1), (1, 8, 9), (1, 3, 4), (1, 0, 9)], "n1.0:(0,9] n2.0:(0,1]");
}

#[test]
fn actors_are_listed_once_each() {
    let context = context(0b101_0101);
    let actors: Vec<String> = context.actors().map(|actor| actor.to_string()).collect();
    assert_eq!(actors, ["n1.0", "n2.0", "n3.0"]);
}

#[test]
fn non_canonical_contexts_are_rejected() {
    let check = |bytes: &'static [u8], expected: Result<&str, DecodeError>| {
        let decoded = CausalContext::decode(&Bytes::from_static(bytes));
        assert_eq!(decoded.map(|context| context.to_string()), expected.map(str::to_string));
    };
    check(&[0], Ok("nothing"));
    check(&[1, 1, 0, 1, 0, 4], Ok("n1.0:(0,4]"));
    check(&[1, 1, 0, 2, 0, 4, 1, 1], Ok("n1.0:(0,4] n1.0:(5,6]"));
    check(&[1, 1, 0, 2, 0, 4, 0, 1], Err(DecodeError::Interval)); // touching
    check(&[1, 1, 0, 1, 4, 0], Err(DecodeError::Interval)); // empty
    check(&[2, 1, 0, 1, 0, 4, 0, 9, 1, 0, 4], Err(DecodeError::Order)); // n0.9 after n1.0
    check(&[2, 1, 0, 1, 0, 4, 1, 0, 1, 5, 4], Err(DecodeError::Order)); // n1.0 twice
    check(&[1, 1, 0, 0, 0, 0], Err(DecodeError::Empty)); // an actor without intervals
    check(&[0, 0], Err(DecodeError::Trailing(1)));
    check(&[1, 1, 0, 9, 0, 4], Err(DecodeError::Truncated)); // nine intervals in two bytes
    check(&[], Err(DecodeError::Truncated));
    check(
        &[1, 1, 0, 1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 1],
        Err(DecodeError::Number), // beyond the last counter
    );
    check(&[1, 0xff, 0xff, 0xff, 0xff, 0x1f, 0, 1, 0, 4], Err(DecodeError::Number)); // node
}
