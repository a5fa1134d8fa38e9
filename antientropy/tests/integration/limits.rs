//! Tests that each limit is inclusive, and that exceeding it fails without changing the value.

use atoll_antientropy::{
    Actor, ChangeError, CrdtState, DEPTH_MAX, DecodeError, DotEvent, ELEMENTS_MAX, FIELDS_MAX,
    FieldChange, HybridTimestamp, Increment, Kind, MapField, NAME_BYTES_MAX, Operation, ReadValue,
    SESSIONS_MAX, WriteStamp,
};
use bytes::Bytes;

/// Applies an operation at one node without a client context.
fn apply(state: &mut CrdtState, node: u32, operation: &Operation) -> Result<(), ChangeError> {
    let before = state.context().iter().filter(|interval| interval.actor.node == node).last();
    let after = before.map_or(0, |interval| interval.hi);
    let event = DotEvent { actor: Actor::new(node, 0), after, counter: after + 1 };
    let stamp = WriteStamp { event, at: HybridTimestamp::new(1, 0), wall_ms: 1, operation: 0 };
    let delta = state.change(operation, None, &stamp)?;
    state.join(delta);
    Ok(())
}

fn names(range: std::ops::Range<usize>) -> Vec<Bytes> {
    range.map(|number| Bytes::from(format!("{number:05}"))).collect()
}

fn fields(range: std::ops::Range<usize>, kind: Kind, operation: &Operation) -> Operation {
    let field = |name| (MapField { name, kind }, FieldChange::Change(operation.clone()));
    Operation::Update(names(range).into_iter().map(field).collect())
}

#[test]
fn a_set_has_a_thousand_elements_at_most() {
    let mut set = CrdtState::unknown(Kind::Set);
    let add = |range| Operation::Add(names(range));
    let refused =
        |elements| Err(ChangeError::TooManyElements { elements, elements_max: ELEMENTS_MAX });
    assert_eq!(apply(&mut set, 1, &add(0..ELEMENTS_MAX + 1)), refused(1001));
    assert_eq!(apply(&mut set, 1, &add(0..ELEMENTS_MAX)), Ok(()));
    assert_eq!(apply(&mut set, 1, &add(ELEMENTS_MAX..ELEMENTS_MAX + 1)), refused(1001));
    assert_eq!(apply(&mut set, 1, &add(0..ELEMENTS_MAX)), Ok(()), "all of them again");
    // A merge may exceed the limit. The set may then shrink or keep its size.
    let mut other = CrdtState::unknown(Kind::Set);
    apply(&mut other, 2, &add(5000..5010)).unwrap();
    set.join(other);
    assert_eq!(apply(&mut set, 1, &add(5000..5001)), Ok(()));
    assert_eq!(apply(&mut set, 1, &Operation::Remove(names(0..1))), Ok(()));
    assert_eq!(apply(&mut set, 1, &add(0..1)), refused(1010));
    let ReadValue::Set(elements) = set.read(0) else { unreachable!() };
    assert_eq!(elements.len(), 1009);
    assert_eq!(CrdtState::decode(&set.encode().into()), Ok(set));
}

#[test]
fn a_map_has_a_thousand_fields_per_level_at_most() {
    let mut map = CrdtState::unknown(Kind::Map);
    let refused = |fields| Err(ChangeError::TooManyFields { fields, fields_max: FIELDS_MAX });
    let on = |range| fields(range, Kind::Flag, &Operation::Enable);
    assert_eq!(apply(&mut map, 1, &on(0..FIELDS_MAX + 1)), refused(1001));
    assert_eq!(apply(&mut map, 1, &on(0..FIELDS_MAX)), Ok(()));
    assert_eq!(apply(&mut map, 1, &on(FIELDS_MAX..FIELDS_MAX + 1)), refused(1001));
    // One update removes a field and adds another.
    let removal = (MapField { name: names(3..4).remove(0), kind: Kind::Flag }, FieldChange::Remove);
    let Operation::Update(mut swap) = on(FIELDS_MAX..FIELDS_MAX + 1) else { unreachable!() };
    swap.push(removal);
    assert_eq!(apply(&mut map, 1, &Operation::Update(swap)), Ok(()));
    // The limit also applies to nested maps.
    let inner = fields(0..1, Kind::Map, &on(0..FIELDS_MAX + 1));
    let mut other = CrdtState::unknown(Kind::Map);
    assert_eq!(apply(&mut other, 1, &inner), refused(1001));
    // Removed counters retain metadata and count towards the limit.
    let counter = fields(0..FIELDS_MAX, Kind::Counter, &Operation::Increment(Increment::Once(1)));
    apply(&mut other, 1, &counter).unwrap();
    apply(&mut other, 1, &Operation::Clear).unwrap();
    assert!(other.read(0).is_absent() && other.is_tombstone());
    assert_eq!(apply(&mut other, 1, &on(0..1)), refused(1001));
}

/// Both changes and decoders reject a ninth level.
#[test]
fn maps_nest_eight_deep() {
    let nested = |depth: usize| {
        (1..depth).fold(fields(0..1, Kind::Flag, &Operation::Enable), |inner, _| {
            fields(0..1, Kind::Map, &inner)
        })
    };
    let mut map = CrdtState::unknown(Kind::Map);
    assert_eq!(apply(&mut map, 1, &nested(DEPTH_MAX)), Ok(()));
    let refused = Err(ChangeError::TooDeep { depth_max: DEPTH_MAX });
    assert_eq!(apply(&mut map, 1, &nested(DEPTH_MAX + 1)), refused);
    assert_eq!(CrdtState::decode(&map.encode().into()).as_ref(), Ok(&map));
    let value = map.read(0);
    assert_eq!(ReadValue::decode(&value.encode().into()), Ok(value));
    for (depth, expected) in [(DEPTH_MAX, None), (DEPTH_MAX + 1, Some(DecodeError::TooDeep))] {
        let decoded = Operation::decode(&nested(depth).encode().into());
        assert_eq!(decoded.err(), expected, "{depth}");
    }
    // A nesting depth of 100,000 must not overflow the stack.
    let deep = |start: &[u8], level: &[u8]| [start, &level.repeat(100_000)].concat();
    let level = [1, 1, b'f', 7]; // one field, f, a map
    assert_eq!(CrdtState::decode(&deep(&[0x27, 0, 0], &level).into()), Err(DecodeError::TooDeep));
    assert_eq!(ReadValue::decode(&deep(&[7], &level).into()), Err(DecodeError::TooDeep));
    let level = [9, 1, 1, b'f', 7, 1];
    assert_eq!(Operation::decode(&deep(&[], &level).into()), Err(DecodeError::TooDeep));
}

#[test]
fn counter_session_limit_does_not_block_sessionless_increments() {
    let mut counter = CrdtState::unknown(Kind::Counter);
    let increment = |session: usize, sequence| {
        let total = sequence as i64;
        Operation::Increment(Increment::Session { session: session as u128, sequence, total })
    };
    for session in 0..SESSIONS_MAX {
        apply(&mut counter, 1, &increment(session, 1)).unwrap();
    }
    let refused = Err(ChangeError::TooManySessions { sessions_max: SESSIONS_MAX });
    assert_eq!(apply(&mut counter, 1, &increment(SESSIONS_MAX, 1)), refused);
    assert_eq!(apply(&mut counter, 1, &increment(7, 2)), Ok(()), "an existing session continues");
    assert_eq!(counter.read(0), ReadValue::Counter(10_001));
    let once = Operation::Increment(Increment::Once(1));
    for node in 1..=SESSIONS_MAX as u32 {
        assert_eq!(apply(&mut counter, node, &once), Ok(()), "chains have a separate limit");
    }
    assert_eq!(apply(&mut counter, 1, &once), Ok(()), "an existing chain continues");
    assert_eq!(apply(&mut counter, SESSIONS_MAX as u32 + 1, &once), refused);
    assert_eq!(counter.read(0), ReadValue::Counter(20_002));
    assert_eq!(apply(&mut counter, 1, &Operation::Clear), Ok(()));
    assert_eq!(counter.read(0), ReadValue::Counter(0));
    assert_eq!(
        apply(&mut counter, 1, &increment(SESSIONS_MAX, 1)),
        refused,
        "reset sessions still count"
    );
}

#[test]
fn names_have_a_kibibyte_at_most() {
    let name = |len| Bytes::from(vec![b'x'; len]);
    let refused = Err(ChangeError::NameTooLong { bytes: 1025, bytes_max: NAME_BYTES_MAX });
    let field = |len| {
        let field = MapField { name: name(len), kind: Kind::Flag };
        Operation::Update(vec![(field, FieldChange::Change(Operation::Enable))])
    };
    let (mut set, mut map) = (CrdtState::unknown(Kind::Set), CrdtState::unknown(Kind::Map));
    assert_eq!(apply(&mut set, 1, &Operation::Add(vec![name(NAME_BYTES_MAX)])), Ok(()));
    assert_eq!(apply(&mut set, 1, &Operation::Add(vec![name(1), name(1025)])), refused);
    assert_eq!(apply(&mut set, 1, &Operation::Remove(vec![name(1025)])), refused);
    assert_eq!(apply(&mut map, 1, &field(NAME_BYTES_MAX)), Ok(()));
    assert_eq!(apply(&mut map, 1, &field(1025)), refused);
}

/// Every operation with every kind, alone and inside a map.
#[test]
fn an_operation_for_another_kind_is_refused() {
    let put = Operation::Put { value: Bytes::from("v"), expires_ms: None };
    let increment = Operation::Increment(Increment::Once(1));
    let element = || vec![Bytes::from("x")];
    let update = fields(0..1, Kind::Flag, &Operation::Enable);
    use Kind::{Counter, Flag, Lww, Map, Max, Register, Set};
    let table: [(Operation, &str, &[Kind]); 9] = [
        (put, "put", &[Register, Lww]),
        (increment, "increment", &[Counter]),
        (Operation::Add(element()), "add", &[Set]),
        (Operation::Remove(element()), "remove", &[Set]),
        (Operation::Enable, "enable", &[Flag]),
        (Operation::Disable, "disable", &[Flag]),
        (Operation::Raise(3), "raise", &[Max]),
        (update, "update", &[Map]),
        (Operation::Clear, "clear", &[Register, Lww, Counter, Set, Flag, Max, Map]),
    ];
    for (operation, name, kinds) in table {
        for kind in Kind::MERGEABLE {
            let is_valid = kinds.contains(&kind);
            let expected = match is_valid {
                true => Ok(()),
                false => Err(ChangeError::WrongKind { operation: name, kind }),
            };
            assert_eq!(operation.is_valid_for(kind), is_valid, "{name} {kind}");
            assert_eq!(apply(&mut CrdtState::unknown(kind), 1, &operation), expected);
            let inside = fields(0..1, kind, &operation);
            assert_eq!(inside.is_valid_for(Kind::Map), is_valid, "{name} {kind}");
            assert_eq!(apply(&mut CrdtState::unknown(Kind::Map), 1, &inside), expected);
            assert_eq!(Operation::decode(&inside.encode().into()), Ok(inside));
        }
    }
}

#[test]
fn empty_lists_and_duplicate_fields_are_rejected() {
    let (mut set, mut map) = (CrdtState::unknown(Kind::Set), CrdtState::unknown(Kind::Map));
    assert_eq!(apply(&mut set, 1, &Operation::Add(vec![])), Err(ChangeError::EmptyOperation));
    assert_eq!(apply(&mut set, 1, &Operation::Remove(vec![])), Err(ChangeError::EmptyOperation));
    assert_eq!(apply(&mut map, 1, &Operation::Update(vec![])), Err(ChangeError::EmptyOperation));
    let Operation::Update(field) = fields(0..1, Kind::Flag, &Operation::Enable) else {
        unreachable!()
    };
    let twice = Operation::Update([field.clone(), field].concat());
    assert_eq!(apply(&mut map, 1, &twice), Err(ChangeError::FieldTwice));
    assert!(set.is_unknown() && map.is_unknown());
}

/// The declared length is checked before the list is read.
#[test]
fn operation_with_over_ten_thousand_items_is_rejected() {
    let decoded = |count| Operation::decode(&Operation::Add(names(0..count)).encode().into());
    assert!(decoded(10_000).is_ok());
    assert_eq!(decoded(10_001), Err(DecodeError::TooMany));
    // Also spread over many lists.
    let inner = |count| fields(0..count, Kind::Flag, &Operation::Enable);
    let outer = |count| fields(0..count, Kind::Map, &inner(1000)).encode();
    assert!(Operation::decode(&outer(9).into()).is_ok());
    assert_eq!(Operation::decode(&outer(10).into()), Err(DecodeError::TooMany));
}

#[test]
fn removes_observed_identifies_operations_that_read_first() {
    let put = Operation::Put { value: Bytes::from("v"), expires_ms: None };
    let inside = |kind, operation: &Operation| fields(0..1, kind, operation);
    let element = || vec![Bytes::from("x")];
    for (operation, kind, expected) in [
        (put.clone(), Kind::Register, false),
        (Operation::Clear, Kind::Register, true),
        (Operation::Clear, Kind::Counter, true),
        (Operation::Clear, Kind::Map, true),
        (Operation::Clear, Kind::Lww, false),
        (Operation::Add(element()), Kind::Set, false),
        (Operation::Remove(element()), Kind::Set, true),
        (Operation::Enable, Kind::Flag, false),
        (Operation::Disable, Kind::Flag, true),
        (Operation::Raise(1), Kind::Max, false),
        (inside(Kind::Register, &put), Kind::Map, true),
        (inside(Kind::Lww, &put), Kind::Map, false),
        (inside(Kind::Map, &inside(Kind::Register, &put)), Kind::Map, true),
        (inside(Kind::Set, &Operation::Add(element())), Kind::Map, false),
        (inside(Kind::Set, &Operation::Remove(element())), Kind::Map, true),
        (inside(Kind::Counter, &Operation::Clear), Kind::Map, true),
    ] {
        assert_eq!(operation.removes_observed(kind), expected, "{operation:?}");
    }
}

#[test]
fn errors_state_the_limit_and_the_remedy() {
    let text = |refused: ChangeError| refused.to_string();
    assert_eq!(
        text(ChangeError::WrongKind { operation: "add", kind: Kind::Counter }),
        "cannot apply add to a counter: use an operation of that kind, or a key or field of \
         another kind"
    );
    assert_eq!(
        text(ChangeError::TooManyElements { elements: 1001, elements_max: 1000 }),
        "the set would have 1001 elements, but the limit is 1000: remove some, or spread them over \
         several keys"
    );
    assert_eq!(
        text(ChangeError::CounterOverflow),
        "the counter would overflow a signed 64-bit integer: reset it or use a smaller increment"
    );
}
