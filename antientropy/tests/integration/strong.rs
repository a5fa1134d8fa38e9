//! What was agreed on is a state like all others: the newer one stands, in any order and any number of times.

use atoll_antientropy::{Agreed, Digest, Kind, Operation, Reading, Refused, State};
use bytes::Bytes;

/// A record of this age; even ones are deletions.
fn agreed(age: u8) -> State {
    let mut stamp = [0; 32];
    stamp[31] = age;
    let value = (age % 2 == 1).then(|| Bytes::from(vec![age; 3]));
    State::of_agreed(Agreed {
        stamp,
        revision: age.into(),
        value,
        operations: Bytes::from(vec![9; usize::from(age)]),
    })
}

#[test]
fn the_newer_one_stands() {
    let nothing = State::unknown(Kind::Strong);
    let all = [nothing.clone(), agreed(1), agreed(2), agreed(3)];
    for (older, newer) in all.iter().zip(&all[1..]) {
        for (first, second) in [(older, newer), (newer, older), (newer, newer)] {
            let mut joined = first.clone();
            joined.join(second.clone());
            assert_eq!(&joined, newer);
        }
        assert!(newer.covers(older) && newer.covers(newer) && !older.covers(newer));
        assert_ne!(older.digest(), newer.digest());
        let part = || older.causal_part().expect("it has one");
        assert!(part().for_join(newer).is_some_and(|mut part| {
            part.join(newer.clone());
            part == *newer
        }));
    }
    assert!(nothing.is_unknown() && !nothing.is_tombstone());
    assert!(agreed(2).is_tombstone() && !agreed(1).is_tombstone());
    assert_eq!(nothing.read(0), Reading::Strong { revision: 0, value: None });
    let value = Some(Bytes::from_static(&[3; 3]));
    assert_eq!(agreed(3).read(0), Reading::Strong { revision: 3, value });
}

/// States and readings have one encoding, and it never changes.
#[test]
fn bytes() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let zeros = "00".repeat(31);
    assert_eq!(hex(&State::unknown(Kind::Strong).encode()), "280000");
    assert_eq!(hex(&agreed(1).encode()), format!("280002{zeros}0101030101010109"));
    assert_eq!(hex(&agreed(2).encode()), format!("280001{zeros}0202020909"));
    assert_eq!(agreed(1).digest(), Digest::of(&agreed(1).encode()[..35]));
    for state in [State::unknown(Kind::Strong), agreed(1), agreed(2)] {
        let bytes = Bytes::from(state.encode());
        assert_eq!(State::decode(&bytes).as_ref(), Ok(&state));
        for length in 0..bytes.len() {
            assert!(State::decode(&bytes.slice(..length)).is_err());
        }
        let reading = state.read(0);
        assert_eq!(Reading::decode(&reading.encode().into()), Ok(reading));
    }
    let with_context = Bytes::from_static(&[0x28, 1, 1, 0, 1, 0, 1, 0]);
    assert!(State::decode(&with_context).is_err(), "it has no events");
}

/// Nobody changes it alone.
#[test]
fn it_takes_no_delta() {
    use atoll_antientropy::{Actor, Event, Hybrid, Stamp};
    let event = Event::alone(Actor::new(1, 0), 1);
    let stamp = Stamp { event, at: Hybrid::of(1, 0), wall_ms: 1, operation: 0 };
    let refused = agreed(1).change(&Operation::Clear, None, &stamp);
    assert_eq!(refused, Err(Refused::WrongKind { operation: "clear", kind: Kind::Strong }));
}
