//! Tests that Paxos records join like any other state, with the newer record winning.

use atoll_antientropy::{ChangeError, CrdtState, Digest, Kind, Operation, PaxosRecord, ReadValue};
use bytes::Bytes;

/// Returns a record with this stamp. Even stamps are deletions.
fn paxos_state(age: u8) -> CrdtState {
    let mut stamp = [0; 32];
    stamp[31] = age;
    let value = (age % 2 == 1).then(|| Bytes::from(vec![age; 3]));
    CrdtState::from_paxos_record(PaxosRecord {
        stamp,
        revision: age.into(),
        value,
        operations: Bytes::from(vec![9; usize::from(age)]),
        ..PaxosRecord::default()
    })
}

#[test]
fn newer_paxos_record_wins_the_join() {
    let nothing = CrdtState::unknown(Kind::Strong);
    let all = [nothing.clone(), paxos_state(1), paxos_state(2), paxos_state(3)];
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
    assert!(paxos_state(2).is_tombstone() && !paxos_state(1).is_tombstone());
    assert_eq!(nothing.read(0), ReadValue::Strong { revision: 0, value: None, expires_ms: None });
    let value = Some(Bytes::from_static(&[3; 3]));
    assert_eq!(paxos_state(3).read(0), ReadValue::Strong { revision: 3, value, expires_ms: None });
}

#[test]
fn paxos_record_encoding_matches_golden_bytes() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let zeros = "00".repeat(31);
    assert_eq!(hex(&CrdtState::unknown(Kind::Strong).encode()), "280000");
    assert_eq!(hex(&paxos_state(1).encode()), format!("280002{zeros}0101030101010109"));
    assert_eq!(hex(&paxos_state(2).encode()), format!("280001{zeros}0202020909"));
    assert_eq!(paxos_state(1).digest(), Digest::from_bytes(&paxos_state(1).encode()[..35]));
    for state in [CrdtState::unknown(Kind::Strong), paxos_state(1), paxos_state(2)] {
        let bytes = Bytes::from(state.encode());
        assert_eq!(CrdtState::decode(&bytes).as_ref(), Ok(&state));
        for length in 0..bytes.len() {
            assert!(CrdtState::decode(&bytes.slice(..length)).is_err());
        }
        let value = state.read(0);
        assert_eq!(ReadValue::decode(&value.encode().into()), Ok(value));
    }
    let with_context = Bytes::from_static(&[0x28, 1, 1, 0, 1, 0, 1, 0]);
    assert!(CrdtState::decode(&with_context).is_err(), "a strong key has no context");
}

#[test]
fn strong_key_rejects_local_changes() {
    use atoll_antientropy::{Actor, DotEvent, HybridTimestamp, WriteStamp};
    let event = DotEvent::single(Actor::new(1, 0), 1);
    let stamp = WriteStamp { event, at: HybridTimestamp::new(1, 0), wall_ms: 1, operation: 0 };
    let refused = paxos_state(1).change(&Operation::Clear, None, &stamp);
    assert_eq!(refused, Err(ChangeError::WrongKind { operation: "clear", kind: Kind::Strong }));
}
