//! Tests of `antientropy/src/dot_note.rs`.

use atoll_antientropy::{Actor, DecodeError, DotNote, Event, Standing};

const NOW: Standing = Standing { actor: Actor::new(1, 2), unclean_starts: 3, role_changes: 4 };
const NOTE: DotNote =
    DotNote { actor: Actor::new(1, 2), last: 7, unclean_starts: 3, role_changes: 4 };

/// An event extends from the last one only while actor, starts and role are what they were.
#[test]
fn a_note_holds_only_in_the_same_life_start_and_role() {
    let check = |note: Option<DotNote>, after: u64| {
        let (event, next) = NOW.event(note.as_ref(), 12);
        assert_eq!(event, Event { actor: NOW.actor, after, counter: 12 });
        assert_eq!(next, DotNote { last: 12, ..NOTE });
    };
    check(Some(NOTE), 7);
    check(None, 11);
    check(Some(DotNote { actor: Actor::new(1, 1), ..NOTE }), 11);
    check(Some(DotNote { actor: Actor::new(9, 2), ..NOTE }), 11);
    check(Some(DotNote { unclean_starts: 2, ..NOTE }), 11);
    check(Some(DotNote { unclean_starts: 4, ..NOTE }), 11);
    check(Some(DotNote { role_changes: 3, ..NOTE }), 11);
    check(Some(DotNote { role_changes: 5, ..NOTE }), 11);
}

/// A note from another life says nothing about counters; a note from this one forbids giving a
/// counter twice.
#[test]
#[should_panic(expected = "given before")]
fn a_counter_below_the_note_is_refused() {
    let other_life = DotNote { actor: Actor::new(1, 1), ..NOTE };
    NOW.event(Some(&other_life), 7); // fine
    NOW.event(Some(&NOTE), 7);
}

#[test]
fn notes_come_back() {
    assert_eq!(DotNote::decode(&NOTE.encode()), Ok(NOTE));
    assert_eq!(DotNote::decode(&NOTE.encode()[..31]), Err(DecodeError::Truncated));
    assert_eq!(DotNote::decode(&[0; 33]), Err(DecodeError::Trailing(1)));
}
