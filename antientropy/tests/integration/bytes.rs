//! Tests that decoders never panic and accept only canonical encodings.
//!
//! Golden bytes ensure that later versions can read the records and tokens written today.

use atoll_antientropy::{
    Actor, CausalContext, ClusterSecret, ContextToken, CrdtState, DecodeError, DotEvent,
    FieldChange, HybridTimestamp, Increment, Kind, MapField, Operation, ReadValue, WriteStamp,
};
use bytes::Bytes;
use proptest::prelude::*;

/// Passes the input to every decoder.
fn check(input: &Bytes) {
    if let Ok(state) = CrdtState::decode(input) {
        assert_eq!(state.encode(), *input, "{state:?}");
    }
    if let Ok(operation) = Operation::decode(input) {
        assert_eq!(operation.encode(), *input, "{operation:?}");
    }
    if let Ok(value) = ReadValue::decode(input) {
        assert_eq!(value.encode(), *input, "{value:?}");
    }
    if let Ok(context) = CausalContext::decode(input) {
        assert_eq!(context.encode(), *input, "{context}");
    }
    let token = ContextToken::from(input.clone());
    if let Ok(context) = token.peek() {
        assert_eq!(context.encode(), input[13..input.len() - 16]);
    }
    let opened = token.open(&ClusterSecret([0; 32]), &[0; 16], &[0; 16], b"key");
    assert!(opened.is_err() || token == golden_token(), "a token must not be forgeable");
}

fn golden_context() -> CausalContext {
    let mut context = CausalContext::new();
    context.add_interval(Actor::new(1, 0), 0, 4);
    context.add_interval(Actor::new(1, 0), 6, 300);
    context.add_interval(Actor::new(2, 3), 9, 10);
    context
}

fn golden_token() -> ContextToken {
    ContextToken::seal(&ClusterSecret([0; 32]), &[0; 16], &[0; 16], b"key", &golden_context())
}

fn stamp(event: DotEvent) -> WriteStamp {
    WriteStamp { event, at: HybridTimestamp::new(9_000, 1), wall_ms: 9_000, operation: 77 }
}

/// Returns a golden state of this kind and the last operation applied to it.
fn golden(kind: Kind) -> (CrdtState, Operation) {
    let mut state = CrdtState::unknown(kind);
    let mut last = None;
    for (counter, operation) in (1..).zip(golden_operations(kind)) {
        let event =
            DotEvent { actor: Actor::new(1, 0), after: 3 * counter - 2, counter: 3 * counter };
        // Both register values share an operation ID, so a state with the first would reject the
        // second.
        let unknown = CrdtState::unknown(kind);
        let base = if kind == Kind::Register { &unknown } else { &state };
        let delta = base.change(&operation, Some(&other_context()), &stamp(event)).unwrap();
        state.join(delta);
        last = Some(operation);
    }
    (state, last.unwrap())
}

fn golden_operations(kind: Kind) -> Vec<Operation> {
    let put = |value: &'static str, expires_ms| Operation::Put { value: value.into(), expires_ms };
    let session = Increment::Session { session: 0xab, sequence: 2, total: -300 };
    match kind {
        Kind::Register => vec![put("tea", None), put("milk", Some(10_000))],
        Kind::Lww => vec![put("tea", Some(10_000))],
        Kind::Counter => vec![
            Operation::Increment(Increment::Once(1)),
            Operation::Clear,
            Operation::Increment(session),
            Operation::Increment(Increment::Once(70)),
        ],
        Kind::Set => vec![
            Operation::Add(vec!["tea".into(), "milk".into()]),
            Operation::Remove(vec!["tea".into()]),
            Operation::Add(vec!["rice".into()]),
        ],
        Kind::Flag => vec![Operation::Disable, Operation::Enable],
        Kind::Max => vec![Operation::Raise(-5)],
        Kind::Strong => panic!("strong keys change only through consensus"),
        Kind::Map => {
            let field = |kind: Kind| MapField { name: Bytes::from(format!("a {kind}")), kind };
            let inner = Operation::Update(vec![(
                field(Kind::Flag),
                FieldChange::Change(Operation::Enable),
            )]);
            let change = |kind| match kind {
                Kind::Map => (field(kind), FieldChange::Change(inner.clone())),
                _ => (field(kind), FieldChange::Change(golden_operations(kind).remove(0))),
            };
            let removal = (field(Kind::Lww), FieldChange::Remove);
            vec![
                Operation::Update(Kind::MERGEABLE.into_iter().map(change).collect()),
                Operation::Update(vec![removal]),
            ]
        }
    }
}

fn other_context() -> CausalContext {
    DotEvent { actor: Actor::new(9, 0), after: 0, counter: 2 }.context()
}

fn valid_encodings() -> Vec<Bytes> {
    let mut valid: Vec<Bytes> =
        vec![golden_context().encode().into(), golden_token().as_bytes().clone()];
    for kind in Kind::MERGEABLE {
        let (state, operation) = golden(kind);
        valid.push(state.encode().into());
        valid.push(operation.encode().into());
        valid.push(state.read(9_500).encode().into());
    }
    valid
}

/// Tries every single-byte change and every truncation of each valid encoding.
#[test]
fn single_byte_changes_are_rejected_or_canonical() {
    for valid in valid_encodings() {
        check(&valid);
        for at in 0..valid.len() {
            check(&valid.slice(..at));
            for byte in 0..=255 {
                let mut changed = valid.to_vec();
                changed[at] = byte;
                check(&changed.into());
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4000,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn random_bytes_are_rejected_or_canonical(input in prop::collection::vec(any::<u8>(), 0..80)) {
        check(&input.into());
    }

    /// A valid first byte followed by small numbers exercises the deeper parts of the decoders.
    #[test]
    fn nearly_valid_bytes_are_rejected_or_canonical(
        kind in prop::sample::select((0x00..0x2au8).collect::<Vec<_>>()),
        rest in prop::collection::vec(prop_oneof![0..4u8, any::<u8>()], 0..40),
    ) {
        check(&[&[kind][..], &rest].concat().into());
    }

    #[test]
    fn mutated_bytes_are_rejected_or_canonical(
        which in any::<prop::sample::Index>(),
        changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        cut in any::<prop::sample::Index>(),
        insert in any::<bool>(),
    ) {
        let mut bytes = which.get(&valid_encodings()).to_vec();
        for (at, byte) in changes {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let at = cut.index(bytes.len());
        if insert { bytes.insert(at, 0) } else { bytes.truncate(at) }
        check(&bytes.into());
    }
}

/// Context decoding errors are tested in `context.rs`.
#[test]
fn malformed_states_return_specific_errors() {
    let check = |bytes: &'static [u8], expected: Result<usize, DecodeError>| {
        let decoded = CrdtState::decode(&Bytes::from_static(bytes));
        assert_eq!(decoded.map(|state| state.siblings()), expected);
    };
    let set = |dots: &[u8]| [&[0x24, 1, 1, 0, 1, 0, 2, 0, 1, 1, b't', 1][..], dots].concat();
    check(set(&[1, 0, 2, 0]).leak(), Ok(1));
    check(set(&[1, 0, 3, 0]).leak(), Err(DecodeError::Uncovered));
    // the element has no dot
    check(&[0x24, 0, 0, 1, 3, b't', b'e', b'a', 0, 0], Err(DecodeError::Empty));
    // n1.0.3 is in the extra context of the whole set, or of one element.
    check(&[0x24, 1, 1, 0, 1, 0, 2, 1, 1, 0, 1, 2, 1, 0, 0], Ok(0));
    // recorded twice
    check(&[0x24, 1, 1, 0, 1, 0, 2, 1, 1, 0, 1, 1, 1, 0, 0], Err(DecodeError::Uncovered));
    check(&[0x24, 1, 1, 0, 1, 0, 2, 0, 0, 1, 1, b't', 1, 1, 0, 1, 2, 1], Ok(0));
    let again = &[0x24, 1, 1, 0, 1, 0, 2, 0, 0, 1, 1, b't', 1, 1, 0, 1, 1, 1];
    check(again, Err(DecodeError::Uncovered));
    let nothing = &[0x24, 1, 1, 0, 1, 0, 2, 0, 0, 1, 1, b't', 0, 0, 0, 0, 0, 0];
    check(nothing, Err(DecodeError::Empty));
    check(&[0x26, 1, 1, 0, 1, 0, 2, 0, 1, 1, 0, 2, 9], Ok(1));
    check(&[0x26, 0, 0, 1, 1, 0, 2, 9], Err(DecodeError::Uncovered));
    // a flag with two deadlines, the first for n1.0:(0,1] and the second for (lo, lo + 1]
    let flag = |second_ms: u8, lo: u8| {
        let entry = |end_ms, lo| [&[0; 8][..], &[end_ms, 1, 1, 0, 1, lo, 1]].concat();
        [&[0x35, 1, 1, 0, 1, 0, 2, 0, 2][..], &entry(5, 0), &entry(second_ms, lo), &[0]].concat()
    };
    check(flag(6, 1).leak(), Ok(0));
    check(flag(5, 1).leak(), Err(DecodeError::Order));
    check(flag(6, 0).leak(), Err(DecodeError::Interval));
    check(&[0x31, 0, 0], Err(DecodeError::Tag(0x31))); // a register has no deadlines
    check(&[0x29, 0, 0], Err(DecodeError::Tag(0x29))); // no such kind
    check(&[0x04, 0, 0], Err(DecodeError::Tag(0x04))); // no such format
    check(&[0x23, 0, 1, 0, 1, 0, 1, 5, 8, 1, 0, 5, 1, 0, 1, 1], Ok(0)); // a chain of n1.0.1, all reset
    check(&[0x23, 0, 1, 0, 1, 0, 1, 5, 8, 1, 0, 5, 1, 0, 1, 2, 4, 8], Ok(1));
    check(&[0x23, 0, 1, 0, 1, 0, 1, 5, 8, 1, 0, 5, 1, 0, 1, 2, 5, 8], Err(DecodeError::Reset)); // must use tag 1
    check(&[0x23, 0, 1, 0, 1, 0, 1, 5, 8, 1, 0, 5, 1, 0, 1, 2, 6, 0], Err(DecodeError::Reset));
    check(&[0x27, 0, 0, 1, 1, b'f', 6, 0, 0], Err(DecodeError::Empty));
    check(&[0x27, 1, 1, 0, 1, 0, 2, 0, 1, 1, b'f', 6, 1, 1, 0, 2, 9, 0], Ok(1));
    let field = [1, b'f', 6, 1, 1, 0, 2, 9];
    check([&[0x27, 0, 0, 2][..], &field, &field, &[0]].concat().leak(), Err(DecodeError::Order));
    check(&[0x27, 0, 0, 1, 1, b'f', 8, 1, 9, 0], Err(DecodeError::Tag(8)));
}

/// Two states with the same context but different content cannot result from a valid history, but
/// can be decoded. `covers` must still mean that a join would change nothing.
#[test]
fn covers_agrees_with_join_for_inconsistent_states() {
    let context: &[u8] = &[1, 1, 0, 1, 0, 2]; // n1.0:(0,2]
    let state = |kind: u8, rest: &[u8]| {
        CrdtState::decode(&[&[kind][..], context, rest].concat().into()).expect("well-formed")
    };
    for (less, more) in [
        (state(0x24, &[0, 0, 0]), state(0x24, &[0, 0, 1, 1, b't', 1, 1, 0, 1, 2, 1])),
        (state(0x24, &[0, 0, 0]), state(0x24, &[1, 1, 0, 1, 2, 1, 0, 0])),
        (
            state(0x27, &[0, 0, 0]),
            state(0x27, &[0, 1, 1, b'f', 3, 1, 0, 1, 0, 1, 1, 2, 1, 0, 1, 1, 0, 1, 0, 0]),
        ),
        (state(0x27, &[0, 0, 0]), state(0x27, &[0, 0, 1, 1, b'f', 4, 1, 1, 0, 1, 2, 1])),
        (state(0x26, &[0, 1, 1, 0, 2, 4]), state(0x26, &[0, 1, 1, 0, 2, 6])),
    ] {
        assert!(!less.covers(&more) && more.covers(&less), "{less:?} {more:?}");
        let mut joined = less.clone();
        joined.join(more.clone());
        assert_eq!(joined, more);
        assert_ne!(less.digest(), more.digest());
    }
}

/// Decoding does not copy a large value.
#[test]
fn values_share_memory_with_the_input() {
    let value = Bytes::from(vec![5; 100_000]);
    let event = DotEvent::single(Actor::new(1, 0), 1);
    let input = Bytes::from(CrdtState::put(&CausalContext::new(), event, value).encode());
    let state = CrdtState::decode(&input).unwrap();
    let (_, value) = state.values().next().unwrap();
    assert!(input.as_ptr_range().contains(&value.as_ptr()));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// If this test fails, the format has changed: give it a new number and keep reading the old one.
#[test]
fn encodings_match_golden_bytes() {
    assert_eq!(hex(&golden_context().encode()), "02010002000402a6020203010901");
    let mut all = String::new();
    for kind in Kind::MERGEABLE {
        let (state, operation) = golden(kind);
        for (label, bytes) in [
            ("state", state.encode()),
            ("digest", state.digest().0.to_vec()),
            ("operation", operation.encode()),
            ("reading", state.read(9_500).encode()),
        ] {
            all += &format!("{label} {kind}: {}\n", hex(&bytes));
        }
    }
    if std::env::var_os("ATOLL_BLESS").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/integration/golden.txt");
        return std::fs::write(path, all).expect("the golden file is writable");
    }
    assert_eq!(all, include_str!("golden.txt"));
    assert_eq!(
        hex(golden_token().as_bytes()),
        "01c4da1357bbd38e43ffc8463402010002000402a602020301090149ebd802d0be3eab052d27e1b2e0b488"
    );
}
