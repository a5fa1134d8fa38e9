//! Tests of `node/src/storage/record.rs`.

use atoll_antientropy::{Actor, Context, DotNote, Event, State};
use atoll_node::storage::{
    record::{Damaged, Note, Record},
    summary::Summary,
};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;

fn sample() -> (Note, State) {
    let actor = Actor { node: 1, incarnation: 0 };
    let event = Event::alone(actor, 5);
    let note = DotNote { actor, last: 5, unclean_starts: 1, role_changes: 0 };
    (Note::Dot(note), State::put(&Context::new(), event, Bytes::from_static(b"value")))
}

#[test]
fn what_goes_in_comes_out() {
    let (note, state) = sample();
    let (era, node) = (Epoch(300), NodeId(7));
    let promise = Note::Promise(Ballot { era, round: 2, node, start: u64::MAX - 1 });
    for note in [None, Some(note), Some(promise)] {
        let sealed = Record::of(b"row", note.as_ref(), &state);
        let record = Record::decode(b"row", &sealed.value).expect("untouched");
        assert_eq!(record.summary(), Summary::of(&state));
        assert_eq!((record.summary(), record.bytes.len()), (sealed.summary, sealed.bytes));
        assert_eq!(record.note, note);
        assert_eq!(record.bytes, state.encode());
        assert_eq!(record.state, state);
    }
}

/// Every single flipped bit is noticed, and so is every cut and another row's name.
#[test]
fn no_damage_goes_unnoticed() {
    let (note, state) = sample();
    let value = Record::encode(b"row", Some(&note), &state.encode());
    for bit in 0..value.len() * 8 {
        let mut bytes = value.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(Record::decode(b"row", &bytes.into()), Err(Damaged), "bit {bit}");
    }
    for length in 0..value.len() {
        assert_eq!(Record::decode(b"row", &value.slice(..length)), Err(Damaged));
    }
    assert_eq!(Record::decode(b"other", &value), Err(Damaged));
    let nonsense = Record::encode(b"row", None, b"no state");
    assert_eq!(Record::decode(b"row", &nonsense), Err(Damaged));
}
