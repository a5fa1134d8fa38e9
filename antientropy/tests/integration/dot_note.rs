//! Tests of `antientropy/src/dot_note.rs`.

use atoll_antientropy::{Actor, ActorState, DotEvent, DotNote};

const NOW: ActorState = ActorState { actor: Actor::new(1, 2), unclean_starts: 3, role_changes: 4 };
const NOTE: DotNote =
    DotNote { actor: Actor::new(1, 2), last: 7, unclean_starts: 3, role_changes: 4 };

#[test]
fn note_is_trusted_only_with_same_actor_starts_and_role() {
    let check = |note: Option<DotNote>, after: u64| {
        let (event, next) = NOW.event(note.as_ref(), 12);
        assert_eq!(event, DotEvent { actor: NOW.actor, after, counter: 12 });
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

/// A note of another incarnation does not constrain the counter.
#[test]
#[should_panic(expected = "already issued")]
fn counter_not_above_a_valid_note_panics() {
    let other_incarnation = DotNote { actor: Actor::new(1, 1), ..NOTE };
    NOW.event(Some(&other_incarnation), 7); // fine
    NOW.event(Some(&NOTE), 7);
}
