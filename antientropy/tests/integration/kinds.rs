//! Tests of the client-visible semantics of each kind.

use atoll_antientropy::{
    Actor, CausalContext, ChangeError, CrdtState, DotEvent, FieldChange, HybridTimestamp,
    Increment, Kind, Lifetime, MapField, Operation, ReadValue, WriteStamp,
};
use bytes::Bytes;

/// A replica of one key.
struct TestReplica {
    actor: Actor,
    counter: u64,
    state: CrdtState,
}

impl TestReplica {
    fn new(number: u32, kind: Kind) -> TestReplica {
        TestReplica { actor: Actor::new(number, 0), counter: 0, state: CrdtState::unknown(kind) }
    }

    fn stamp(&mut self, wall_ms: u64, operation: u128) -> WriteStamp {
        let after = self.counter;
        self.counter += 1;
        let event = DotEvent { actor: self.actor, after, counter: self.counter };
        WriteStamp { event, at: HybridTimestamp::new(wall_ms, 0), wall_ms, operation }
    }

    /// Applies an operation locally and returns the delta.
    fn apply(&mut self, operation: &Operation, observed: Option<&CausalContext>) -> CrdtState {
        let stamp = self.stamp(5000 + self.counter, 0);
        let delta = self.state.change(operation, observed, &stamp).unwrap();
        self.state.join(delta.clone());
        delta
    }

    /// Applies an operation with the context of a read from this replica.
    fn apply_with_context(&mut self, operation: &Operation) -> CrdtState {
        let observed = self.state.context().clone();
        self.apply(operation, Some(&observed))
    }

    fn rejection(&mut self, operation: &Operation) -> ChangeError {
        let stamp = self.stamp(5000, 0);
        self.state.change(operation, None, &stamp).unwrap_err()
    }

    fn receive(&mut self, state: &CrdtState) {
        self.state.join(state.clone());
    }

    fn read(&self) -> ReadValue {
        self.state.read(6000)
    }
}

fn replica_pair(kind: Kind) -> (TestReplica, TestReplica) {
    (TestReplica::new(1, kind), TestReplica::new(2, kind))
}

fn text(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(value: &str) -> Operation {
    Operation::Put { value: text(value), expires_ms: None }
}

fn add(elements: &[&str]) -> Operation {
    Operation::Add(elements.iter().map(|element| text(element)).collect())
}

fn remove(elements: &[&str]) -> Operation {
    Operation::Remove(elements.iter().map(|element| text(element)).collect())
}

fn once(number: i64) -> Operation {
    Operation::Increment(Increment::Once(number))
}

fn session(session: u128, sequence: u64, total: i64) -> Operation {
    Operation::Increment(Increment::Session { session, sequence, total })
}

fn change(name: &str, kind: Kind, operation: Operation) -> (MapField, FieldChange) {
    (MapField { name: text(name), kind }, FieldChange::Change(operation))
}

fn remove_field(name: &str, kind: Kind) -> Operation {
    Operation::Update(vec![(MapField { name: text(name), kind }, FieldChange::Remove)])
}

fn update(name: &str, kind: Kind, operation: Operation) -> Operation {
    Operation::Update(vec![change(name, kind, operation)])
}

fn values(value: &ReadValue) -> Vec<&[u8]> {
    let ReadValue::Register(siblings) = value else { panic!("{value:?} is not a register") };
    siblings.iter().map(|sibling| &sibling.value[..]).collect()
}

fn elements(node: &TestReplica) -> Vec<Bytes> {
    let ReadValue::Set(elements) = node.read() else { unreachable!() };
    elements
}

/// Returns the visible value of a map field.
fn field_value(node: &TestReplica, name: &str, kind: Kind) -> Option<ReadValue> {
    let ReadValue::Map(fields) = node.read() else { unreachable!() };
    let expected = MapField { name: text(name), kind };
    fields.into_iter().find(|(field, _)| *field == expected).map(|(_, value)| value)
}

// --- Registers and lww ---------------------------------------------------------------------------

#[test]
fn concurrent_puts_are_siblings_until_overwritten_with_context() {
    let (mut a, mut b) = replica_pair(Kind::Register);
    let tea = a.apply(&put("tea"), None);
    b.apply(&put("milk"), None);
    b.receive(&tea);
    assert_eq!(b.state.siblings(), 2);
    assert_eq!(values(&b.read()), [b"tea", &b"milk"[..]]);
    b.apply_with_context(&put("milk tea"));
    assert_eq!(values(&b.read()), [b"milk tea"]);
}

#[test]
fn delete_is_an_event_and_removes_only_observed_values() {
    let mut a = TestReplica::new(1, Kind::Register);
    let first = a.apply(&put("tea"), None);
    a.apply(&put("milk"), None);
    let delete = a.apply(&Operation::Clear, Some(first.context()));
    assert!(delete.is_tombstone() && !delete.is_unknown());
    assert_eq!(values(&a.read()), [b"milk"]);
    a.apply(&Operation::Clear, None);
    assert!(a.state.is_tombstone() && a.read().is_absent());
}

/// A retried put with the same operation ID appears once.
///
/// A client retries a put after a timeout, and both attempts are applied.
#[test]
fn retried_put_is_returned_once() {
    let (mut a, mut b) = replica_pair(Kind::Register);
    for node in [&mut a, &mut b] {
        let stamp = node.stamp(5000, 77);
        let delta = node.state.change(&put("tea"), None, &stamp).unwrap();
        node.state.join(delta);
    }
    b.receive(&a.state);
    assert_eq!((b.state.siblings(), values(&b.read())), (2, vec![&b"tea"[..]]));
    // Operations without an ID are never deduplicated.
    b.apply(&put("tea"), None);
    b.apply(&put("tea"), None);
    assert_eq!(values(&b.read()).len(), 3);
}

/// Two disconnected coordinators accept different values with the same operation ID, and both are
/// returned. A coordinator that has one of them rejects the other.
#[test]
fn different_values_with_one_operation_id_are_not_deduplicated() {
    let (mut a, mut b) = replica_pair(Kind::Register);
    for (node, value) in [(&mut a, "tea"), (&mut b, "milk")] {
        let stamp = node.stamp(5000, 77);
        let delta = node.state.change(&put(value), None, &stamp).unwrap();
        node.state.join(delta);
    }
    let stamp = a.stamp(5000, 77);
    for other in [put("milk"), Operation::Clear] {
        assert_eq!(a.state.change(&other, None, &stamp), Err(ChangeError::OperationIdReused));
    }
    b.receive(&a.state);
    assert_eq!(values(&b.read()), [b"tea", b"milk" as &[u8]]);
    let mut c = TestReplica::new(3, Kind::Counter);
    c.apply(&session(77, 1, 10), None);
    assert_eq!(c.rejection(&session(77, 1, 99)), ChangeError::OperationIdReused);
    c.apply(&session(77, 1, 10), None);
    assert_eq!(c.read(), ReadValue::Counter(10));
}

/// An expired value is hidden from reads but still takes part in causality.
#[test]
fn expiry_filters_reads_only() {
    let (mut a, mut b) = replica_pair(Kind::Register);
    let short = Operation::Put { value: text("tea"), expires_ms: Some(6001) };
    let tea = a.apply(&short, None);
    assert_eq!(values(&a.state.read(6000)), [b"tea"]);
    assert!(a.state.read(6001).is_absent() && a.state.read(u64::MAX).is_absent());
    assert!(a.state.siblings() == 1 && !a.state.is_tombstone());
    b.receive(&tea);
    b.apply_with_context(&put("milk"));
    b.receive(&tea);
    assert_eq!(values(&b.state.read(6000)), [b"milk"]);
    // The digest covers the expiry but not the payload.
    let digest = |expires_ms, value: &str| {
        let operation = Operation::Put { value: text(value), expires_ms };
        let stamp = TestReplica::new(1, Kind::Register).stamp(5000, 0);
        CrdtState::unknown(Kind::Register).change(&operation, None, &stamp).unwrap().digest()
    };
    assert_eq!(digest(None, "tea"), digest(None, "milk"));
    assert_ne!(digest(None, "tea"), digest(Some(1), "tea"));
}

/// The latest `lww` timestamp wins, and a skewed clock does not affect it.
#[test]
fn latest_lww_put_or_delete_wins() {
    let (mut a, mut b) = replica_pair(Kind::Lww);
    let tea = a.apply(&put("tea"), None); // at 5000
    b.apply(&put("rice"), None);
    b.apply(&put("milk"), None); // at 5001
    b.receive(&tea);
    let ReadValue::Lww(Some(latest)) = b.read() else { unreachable!() };
    assert_eq!((&latest.value[..], latest.written_ms), (&b"milk"[..], 5001));
    let clear = b.apply(&Operation::Clear, None);
    a.receive(&b.state);
    assert!(a.read().is_absent() && a.state.is_tombstone() && a.state.siblings() == 0);
    assert!(clear.is_tombstone());
}

// --- Counters and maxima -------------------------------------------------------------------------

#[test]
fn a_repeated_session_increment_counts_once_anywhere_and_late() {
    let (mut a, mut b) = replica_pair(Kind::Counter);
    a.apply(&session(1, 1, 5), None);
    b.apply(&session(1, 1, 5), None); // repeated elsewhere
    let late = b.apply(&session(1, 2, 12), None);
    b.apply(&session(2, 1, -20), None);
    b.apply(&session(2, 2, -25), None);
    a.receive(&b.state);
    a.apply(&session(1, 1, 5), None); // and again, after the next one
    a.receive(&late);
    assert_eq!(a.read(), ReadValue::Counter(-13));
}

/// A replica that receives the reset first does not go negative, and concurrent increments survive.
#[test]
fn reset_removes_only_observed_increments() {
    let (mut a, mut b) = replica_pair(Kind::Counter);
    let first = a.apply(&session(1, 1, 5), None);
    b.apply(&session(1, 2, 7), None);
    let reset = a.apply(&Operation::Clear, None);
    assert!(a.state.is_tombstone());
    let mut c = TestReplica::new(3, Kind::Counter);
    c.receive(&reset);
    assert_eq!(c.read(), ReadValue::Counter(0));
    c.receive(&first);
    assert_eq!(c.read(), ReadValue::Counter(0));
    c.receive(&b.state);
    assert_eq!(c.read(), ReadValue::Counter(2));
    assert!(!c.read().is_absent() && !c.state.is_tombstone());
}

/// The second reset changes nothing at its coordinator, but another replica missed the first.
#[test]
fn repeated_reset_reaches_replica_that_missed_the_first() {
    let (mut a, mut b) = replica_pair(Kind::Counter);
    b.receive(&a.apply(&session(1, 1, 5), None));
    a.apply(&Operation::Clear, None);
    b.receive(&a.apply(&Operation::Clear, None));
    assert_eq!(b.read(), ReadValue::Counter(0));
    let (mut a, mut b) = replica_pair(Kind::Map);
    b.receive(&a.apply(&update("mood", Kind::Lww, put("good")), None));
    a.apply(&remove_field("mood", Kind::Lww), None);
    b.receive(&a.apply(&remove_field("mood", Kind::Lww), None));
    assert!(b.read().is_absent());
}

/// Plain increments use one entry per coordinator.
///
/// Other operations in between do not break the chain.
#[test]
fn increments_without_a_session_form_one_chain_per_coordinator() {
    let mut a = TestReplica::new(1, Kind::Counter);
    a.apply(&once(1), None);
    let length = a.state.encode().len();
    for _ in 0..20 {
        a.apply(&once(1), None);
        a.apply(&session(1, 1, 5), None);
    }
    assert_eq!(a.read(), ReadValue::Counter(26));
    assert!(a.state.encode().len() < length + 30, "two sessions");
}

/// A node that has lost its record but not its counter reservation starts a new chain. Both chains
/// count after a merge.
#[test]
fn chain_is_not_extended_after_data_loss() {
    let (mut a, mut b) = replica_pair(Kind::Counter);
    b.receive(&a.apply(&once(1), None));
    b.receive(&a.apply(&once(2), None));
    a.state = CrdtState::unknown(Kind::Counter);
    let stamp = a.stamp(5000, 0);
    let single_dot = WriteStamp { event: DotEvent::single(a.actor, a.counter), ..stamp };
    let delta = a.state.change(&once(4), None, &single_dot).unwrap();
    b.receive(&delta);
    assert_eq!(b.read(), ReadValue::Counter(7));
    // The node regains the first link but not the second, and must not extend the chain.
    let mut c = TestReplica::new(3, Kind::Counter);
    c.receive(&b.state);
    let mut recovered = TestReplica { counter: 9, ..TestReplica::new(1, Kind::Counter) };
    let first = TestReplica::new(1, Kind::Counter).apply(&once(1), None);
    recovered.receive(&first);
    let single_dot = WriteStamp { event: DotEvent::single(recovered.actor, 10), ..single_dot };
    let delta = recovered.state.change(&once(8), None, &single_dot).unwrap();
    c.receive(&delta);
    assert_eq!(c.read(), ReadValue::Counter(15));
}

#[test]
fn a_counter_never_wraps() {
    let mut a = TestReplica::new(1, Kind::Counter);
    a.apply(&once(i64::MAX), None);
    assert_eq!(a.rejection(&once(1)), ChangeError::CounterOverflow);
    assert_eq!(a.rejection(&session(1, 1, 1)), ChangeError::CounterOverflow);
    a.apply(&session(1, 1, -1), None);
    a.apply(&session(1, 2, 0), None);
    assert_eq!(a.rejection(&session(1, 3, 1)), ChangeError::CounterOverflow);
    // A merge may exceed the limit. Only changes towards the valid range are then accepted.
    let mut b = TestReplica::new(2, Kind::Counter);
    b.apply(&once(2), None);
    b.receive(&a.state);
    assert_eq!(b.read(), ReadValue::Counter(i128::from(i64::MAX) + 2));
    assert_eq!(b.rejection(&once(1)), ChangeError::CounterOverflow);
    b.apply(&once(-1), None);
    b.apply(&Operation::Clear, None);
    assert_eq!(b.read(), ReadValue::Counter(0));
}

#[test]
fn a_max_keeps_its_greatest_value() {
    let (mut a, mut b) = replica_pair(Kind::Max);
    assert!(a.read().is_absent());
    a.apply(&Operation::Raise(-7), None);
    b.apply(&Operation::Raise(-9), None);
    b.receive(&a.state);
    assert_eq!(b.read(), ReadValue::Max(Some(-7)));
    // A smaller number survives the delete of a greater one, even if its coordinator missed that.
    a.apply(&Operation::Clear, None);
    assert!(a.state.is_tombstone());
    b.apply(&Operation::Raise(-8), None);
    b.receive(&a.state);
    assert_eq!(b.read(), ReadValue::Max(Some(-8)));
}

// --- Flags and sets ------------------------------------------------------------------------------

/// Turning a flag on wins over turning it off concurrently.
#[test]
fn enabling_wins_over_a_concurrent_disabling() {
    let (mut a, mut b) = replica_pair(Kind::Flag);
    let on = a.apply(&Operation::Enable, None);
    b.receive(&on);
    let off = b.apply_with_context(&Operation::Disable);
    assert_eq!(b.read(), ReadValue::Flag(false));
    assert!(b.state.is_tombstone());
    a.apply(&Operation::Enable, None);
    a.receive(&off);
    b.receive(&a.state);
    assert_eq!((a.read(), b.read()), (ReadValue::Flag(true), ReadValue::Flag(true)));
    assert_eq!(a.state, b.state);
}

/// Other elements are unaffected, even those added by the same event.
#[test]
fn removing_an_element_spares_a_concurrent_addition_of_it() {
    let (mut a, mut b) = replica_pair(Kind::Set);
    b.receive(&a.apply(&add(&["tea", "milk", "tea"]), None));
    let removal = b.apply_with_context(&remove(&["tea", "rice"]));
    assert_eq!(elements(&b), ["milk"]);
    let again = a.apply(&add(&["tea"]), None);
    b.receive(&again);
    a.receive(&removal);
    assert_eq!((elements(&a), elements(&b)), (vec![text("milk"), text("tea")], elements(&a)));
    assert_eq!(a.state, b.state);
}

/// A set addition wins over a concurrent removal.
///
/// An element is added everywhere, then re-added and removed at one node, and the second addition
/// is lost. A removal that listed only the coordinator's live dots would leave the first addition
/// on the other replicas, although the client had seen it and they acknowledged the removal.
#[test]
fn removal_also_covers_replaced_dots() {
    let (mut a, mut b) = replica_pair(Kind::Set);
    b.receive(&a.apply(&add(&["tea", "milk"]), None));
    let lost = a.apply(&add(&["tea"]), None);
    b.receive(&a.apply_with_context(&remove(&["tea"])));
    assert_eq!(elements(&b), ["milk"]);
    assert!(!b.state.context().covers(lost.context()), "it never arrived");
    // If it arrives late, it has no effect and the extra context is dropped.
    b.receive(&lost);
    assert_eq!(b.state, a.state);
    assert_eq!(elements(&b), ["milk"]);
}

/// The other element of the late addition is still added.
#[test]
fn removal_may_arrive_before_the_addition() {
    let (mut a, mut b) = replica_pair(Kind::Set);
    let added = a.apply(&add(&["tea", "milk"]), None);
    let removed = a.apply(&remove(&["tea"]), None);
    b.receive(&removed);
    assert!(elements(&b).is_empty() && b.state.is_tombstone());
    b.receive(&added);
    assert_eq!(elements(&b), ["milk"]);
    assert_eq!(b.state.encode(), a.state.encode());
}

#[test]
fn clearing_a_set_removes_only_observed_elements() {
    let (mut a, mut b) = replica_pair(Kind::Set);
    a.apply(&add(&["tea"]), None);
    let observed = a.state.context().clone();
    a.apply(&add(&["milk"]), None);
    let clear = a.apply(&Operation::Clear, Some(&observed));
    assert_eq!(elements(&a), ["milk"]);
    b.apply(&add(&["rice"]), None);
    b.receive(&clear);
    assert_eq!(elements(&b), ["rice"]);
    b.receive(&a.state);
    assert_eq!(elements(&b), ["milk", "rice"]);
}

/// A repeatedly added element keeps one dot, so its deltas stay small.
#[test]
fn a_change_of_a_large_set_is_small() {
    let mut a = TestReplica::new(1, Kind::Set);
    let names: Vec<String> = (0..999).map(|number| format!("{number:0100}")).collect();
    a.apply(&add(&names.iter().map(String::as_str).collect::<Vec<_>>()), None);
    let delta = a.apply(&add(&["new"]), None);
    assert!(delta.encode().len() < 30, "{}", delta.encode().len());
    for _ in 0..20 {
        let delta = a.apply(&add(&[&names[5]]), None);
        assert!(delta.encode().len() < 240, "{}", delta.encode().len());
    }
    let delta = a.apply_with_context(&remove(&[&names[7]]));
    assert!(delta.encode().len() < 140, "{}", delta.encode().len());
    assert!(a.state.encode().len() < 999 * 107);
    assert_eq!(elements(&a).len(), 999);
}

// --- Maps ----------------------------------------------------------------------------------------

/// Reset-remove semantics: observed updates are removed and concurrent ones survive.
#[test]
fn removing_a_field_spares_concurrent_updates_of_it() {
    let (mut a, mut b) = replica_pair(Kind::Map);
    let everything = Operation::Update(vec![
        change("name", Kind::Register, put("Ann")),
        change("mood", Kind::Lww, put("good")),
        change("hits", Kind::Counter, session(1, 1, 5)),
        change("tags", Kind::Set, add(&["x", "y"])),
        change("on", Kind::Flag, Operation::Enable),
        change("deep", Kind::Map, update("tags", Kind::Set, add(&["x"]))),
    ]);
    b.receive(&a.apply(&everything, None));
    let names = [
        ("name", Kind::Register),
        ("mood", Kind::Lww),
        ("hits", Kind::Counter),
        ("tags", Kind::Set),
        ("on", Kind::Flag),
        ("deep", Kind::Map),
    ];
    let removals: Vec<CrdtState> =
        names.iter().map(|(name, kind)| a.apply_with_context(&remove_field(name, *kind))).collect();
    assert!(a.read().is_absent() && a.state.is_tombstone());

    // Concurrent updates on the other replica.
    b.apply(&update("tags", Kind::Set, add(&["z"])), None);
    b.apply(&update("hits", Kind::Counter, session(1, 2, 7)), None);
    b.apply(&update("deep", Kind::Map, update("on", Kind::Flag, Operation::Enable)), None);
    for removal in removals.iter().rev() {
        b.receive(removal);
    }
    for node in [&b, &{
        a.receive(&b.state);
        a
    }] {
        assert_eq!(field_value(node, "tags", Kind::Set), Some(ReadValue::Set(vec![text("z")])));
        assert_eq!(field_value(node, "hits", Kind::Counter), Some(ReadValue::Counter(2)));
        let on = MapField { name: text("on"), kind: Kind::Flag };
        let deep = ReadValue::Map(vec![(on, ReadValue::Flag(true))]);
        assert_eq!(field_value(node, "deep", Kind::Map), Some(deep));
        for (name, kind) in [names[0], names[1], names[4]] {
            assert_eq!(field_value(node, name, kind), None);
        }
    }
}

/// One event updates two fields, and the removal of one field arrives first. The other field is
/// still updated, and the context does not claim the event before it arrives.
#[test]
fn field_removal_may_arrive_before_a_multi_field_update() {
    let (mut a, mut b) = replica_pair(Kind::Map);
    let both = a.apply(
        &Operation::Update(vec![
            change("tags", Kind::Set, add(&["x"])),
            change("hits", Kind::Counter, once(1)),
        ]),
        None,
    );
    let removal = a.apply_with_context(&remove_field("tags", Kind::Set));
    b.receive(&removal);
    assert!(!b.state.context().covers(both.context()));
    b.receive(&both);
    assert_eq!(field_value(&b, "tags", Kind::Set), None);
    assert_eq!(field_value(&b, "hits", Kind::Counter), Some(ReadValue::Counter(1)));
    assert_eq!(a.state, b.state);
}

#[test]
fn put_to_register_field_replaces_only_observed_values() {
    let (mut a, mut b) = replica_pair(Kind::Map);
    let name = |value| update("name", Kind::Register, put(value));
    b.receive(&a.apply(&name("Ann"), None));
    a.apply_with_context(&name("Bob"));
    b.apply(&name("Cid"), None); // no context: replaces the coordinator's values
    b.receive(&a.state);
    assert_eq!(values(&field_value(&b, "name", Kind::Register).unwrap()), [b"Bob", b"Cid"]);
    let (observed, nothing) = (b.state.context().clone(), CausalContext::new());
    b.apply(&name("Dan"), Some(&nothing));
    assert_eq!(values(&field_value(&b, "name", Kind::Register).unwrap()).len(), 3);
    b.apply(&name("Eve"), Some(&observed));
    assert_eq!(values(&field_value(&b, "name", Kind::Register).unwrap()), [b"Dan", b"Eve"]);
}

#[test]
fn removing_an_lww_field_keeps_an_unobserved_value() {
    let mut a = TestReplica::new(1, Kind::Map);
    a.apply(&update("mood", Kind::Lww, put("good")), None);
    let observed = a.state.context().clone();
    a.apply(&update("mood", Kind::Lww, put("better")), None);
    a.apply(&remove_field("mood", Kind::Lww), Some(&observed));
    assert!(field_value(&a, "mood", Kind::Lww).is_some());
    a.apply_with_context(&remove_field("mood", Kind::Lww));
    assert_eq!(field_value(&a, "mood", Kind::Lww), None);
}

#[test]
fn same_name_with_two_kinds_is_two_fields() {
    let mut a = TestReplica::new(1, Kind::Map);
    a.apply(&update("x", Kind::Flag, Operation::Enable), None);
    a.apply(&update("x", Kind::Max, Operation::Raise(3)), None);
    assert_eq!(field_value(&a, "x", Kind::Flag), Some(ReadValue::Flag(true)));
    assert_eq!(field_value(&a, "x", Kind::Max), Some(ReadValue::Max(Some(3))));
}

#[test]
fn clearing_a_map_removes_observed_updates_at_every_depth() {
    let (mut a, mut b) = replica_pair(Kind::Map);
    let deep = |operation| update("deep", Kind::Map, operation);
    b.receive(&a.apply(&deep(update("tags", Kind::Set, add(&["x"]))), None));
    b.receive(&a.apply(&update("hits", Kind::Counter, once(5)), None));
    let removal = b.apply_with_context(&remove_field("deep", Kind::Map)); // not delivered to a yet
    let clear = b.apply_with_context(&Operation::Clear);
    a.apply(&deep(update("tags", Kind::Set, add(&["y"]))), None);
    a.receive(&clear);
    assert_eq!(field_value(&a, "hits", Kind::Counter), None);
    let tags = MapField { name: text("tags"), kind: Kind::Set };
    let remaining = ReadValue::Map(vec![(tags, ReadValue::Set(vec![text("y")]))]);
    assert_eq!(field_value(&a, "deep", Kind::Map), Some(remaining));
    a.receive(&removal);
    b.receive(&a.state);
    assert_eq!(a.state, b.state);
}

/// This applies both to the field and to the map that contains it.
#[test]
fn a_max_in_a_map_can_be_removed() {
    let mut a = TestReplica::new(1, Kind::Map);
    for operation in [
        Operation::Clear,
        remove_field("deep", Kind::Map),
        update("deep", Kind::Map, remove_field("best", Kind::Max)),
        update("deep", Kind::Map, update("best", Kind::Max, Operation::Clear)),
    ] {
        a.apply(&update("deep", Kind::Map, update("best", Kind::Max, Operation::Raise(3))), None);
        a.apply(&operation, None);
        assert_eq!(a.state.lifetime(), Lifetime::Tombstone);
    }
}
