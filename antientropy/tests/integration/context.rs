//! Tests of `antientropy/src/context.rs`.

use atoll_antientropy::{Actor, Context, DecodeError, Dot, Event};
use bytes::Bytes;

/// What is left out is never claimed; what is wanted stays, then the highest.
#[test]
fn an_abridged_context_knows_what_is_wanted_and_the_latest() {
    let whole = context(0b111_1111); // n1:(0,4], n2:(1,3], n3:(8,9]
    assert_eq!(whole.abridged(3, &[]), whole);
    assert_eq!(whole.abridged(2, &[]), context(0b100_1111));
    assert_eq!(whole.abridged(2, &[dot((2, 3))]), context(0b111_0000));
    assert_eq!(whole.abridged(1, &[dot((1, 1))]), context(0b000_1111));
}

const EVENTS: [(u32, u64); 7] = [(1, 1), (1, 2), (1, 3), (1, 4), (2, 2), (2, 3), (3, 9)];

fn dot((node, counter): (u32, u64)) -> Dot {
    Dot { actor: Actor::new(node, 0), counter }
}

/// The naive context: a set of events, as the bits of `mask`.
fn context(mask: u32) -> Context {
    let mut context = Context::new();
    // Every second event first, so that neighbours melt both ways.
    for index in [0, 2, 4, 6, 1, 3, 5] {
        if mask & (1 << index) != 0 {
            let (node, counter) = EVENTS[index];
            context.add(&Event::alone(Actor::new(node, 0), counter));
        }
    }
    context
}

/// All sets of seven events, each with each: contains, join, without and covers mean what they
/// mean for plain sets, and equal sets are equal contexts.
#[test]
fn a_context_is_a_set_of_events() {
    let all: Vec<Context> = (0..128).map(context).collect();
    for (mask, own) in (0u32..).zip(&all) {
        for (index, event) in EVENTS.into_iter().enumerate() {
            assert_eq!(own.contains(&dot(event)), mask & (1 << index) != 0, "{event:?} in {own}");
        }
        for unheard in [(1, 0), (1, 5), (2, 1), (2, 4), (3, 8), (3, 10), (0, 1), (4, 1)] {
            assert!(!own.contains(&dot(unheard)), "{unheard:?} in {own}");
        }
        for (other_mask, other) in (0u32..).zip(&all) {
            let mut joined = own.clone();
            joined.join(other);
            assert_eq!(joined, all[(mask | other_mask) as usize], "{own} with {other}");
            let rest = own.without(other);
            assert_eq!(rest, all[(mask & !other_mask) as usize], "{own} without {other}");
            assert_eq!(own.covers(other), mask & other_mask == other_mask, "{own} over {other}");
        }
        assert_eq!(Context::decode(&own.encode().into()).as_ref(), Ok(own));
    }
}

/// Intervals that overlap, touch or lie apart, within one actor and beside another.
#[test]
fn intervals_melt_when_they_touch() {
    let check = |intervals: &[(u32, u64, u64)], expected: &str| {
        let mut context = Context::new();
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
fn actors_come_once_each() {
    let context = context(0b101_0101);
    let actors: Vec<String> = context.actors().map(|actor| actor.to_string()).collect();
    assert_eq!(actors, ["n1.0", "n2.0", "n3.0"]);
}

/// Bytes that say the same in another way are refused, each with its reason.
#[test]
fn other_forms_are_refused() {
    let check = |bytes: &'static [u8], expected: Result<&str, DecodeError>| {
        let decoded = Context::decode(&Bytes::from_static(bytes));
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
