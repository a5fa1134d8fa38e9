//! Tests of `node/src/storage/record.rs`.

use atoll_antientropy::{Actor, CausalContext, CrdtState, DotEvent, DotNote};
use atoll_node::storage::{
    record::{CorruptRecord, HEAD_BYTES, LocalNote, RecordHead, StoredRecord},
    summary::RecordSummary,
};
use atoll_paxos::Ballot;
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;

fn sample() -> (LocalNote, CrdtState) {
    let actor = Actor { node: 1, incarnation: 0 };
    let event = DotEvent::single(actor, 5);
    let note = DotNote { actor, last: 5, unclean_starts: 1, role_changes: 0 };
    (
        LocalNote::Dot(note),
        CrdtState::put(&CausalContext::new(), event, Bytes::from_static(b"value")),
    )
}

#[test]
fn record_round_trips_through_encoding() {
    let (note, state) = sample();
    let (partition_epoch, node) = (Epoch(300), NodeId(7));
    let promise =
        LocalNote::Promise(Ballot { partition_epoch, round: 2, node, start: u64::MAX - 1 });
    for note in [None, Some(note), Some(promise)] {
        let sealed = StoredRecord::build(b"row", note.as_ref(), &state, || true);
        let record = StoredRecord::decode(b"row", &sealed.value).expect("untouched");
        assert_eq!(record.summary(), RecordSummary::from_state(&state));
        assert_eq!((record.summary(), record.bytes.len()), (sealed.summary, sealed.bytes));
        assert_eq!(record.note, note);
        assert_eq!(record.bytes, state.encode());
        assert_eq!(record.state, state);
    }
}

/// Covers every flipped bit, every truncation, and a value stored under the wrong row key.
#[test]
fn every_corruption_of_a_record_is_detected() {
    let (note, state) = sample();
    let value = StoredRecord::encode(b"row", Some(&note), &state.encode());
    for bit in 0..value.len() * 8 {
        let mut bytes = value.to_vec();
        bytes[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(StoredRecord::decode(b"row", &bytes.into()), Err(CorruptRecord), "bit {bit}");
    }
    for length in 0..value.len() {
        assert_eq!(StoredRecord::decode(b"row", &value.slice(..length)), Err(CorruptRecord));
    }
    assert_eq!(StoredRecord::decode(b"other", &value), Err(CorruptRecord));
    let invalid = StoredRecord::encode(b"row", None, b"no state");
    assert_eq!(StoredRecord::decode(b"row", &invalid), Err(CorruptRecord));
}

#[test]
fn only_large_compressible_states_are_compressed() {
    let event = DotEvent::single(Actor::new(1, 0), 5);
    let mut random = vec![0; 4000];
    blake3::Hasher::new().finalize_xof().fill(&mut random);
    let repetitive = b"abcd".repeat(1000);
    for (payload, may_compress, is_compressed) in [
        (&repetitive[..], true, true),
        (&repetitive[..], false, false),
        (&repetitive[..200], true, false),
        (&random[..], true, false),
    ] {
        let state = CrdtState::put(&CausalContext::new(), event, Bytes::copy_from_slice(payload));
        let value = StoredRecord::build(b"row", None, &state, || may_compress).value;
        assert_eq!(value.len() < payload.len(), is_compressed);
        let record = StoredRecord::decode(b"row", &value).expect("the record is intact");
        assert_eq!(record.bytes, state.encode());
        let head = RecordHead::read(b"row", &value[..HEAD_BYTES]).expect("the head is intact");
        assert_eq!((head.digest, head.has_value(0)), (state.digest(), Some(true)));
    }
}
