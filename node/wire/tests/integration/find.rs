//! Definitions, values and bounds of secondary indexes, and their compatibility with 0.1.0.

use atoll_ring::NodeId;
use atoll_wire::{
    BucketChange, ErrorCode, Feature, FrameError, NodeStatus, PROTOCOL, RegistryChange, Request,
    bucket::{Definition, Kind, PropertyUpdate, Registry, SecondaryIndex},
    feature::{FIRST_PROTOCOL, StoredFormat},
    find::{FindRequest, position},
};
use bytes::Bytes;
use proptest::{option, prelude::*};
use serde_json::json;

fn index(definition: &str) -> SecondaryIndex<'_> {
    SecondaryIndex { name: "i", definition }
}

fn query() -> FindRequest {
    FindRequest { limit: 1, ..FindRequest::default() }
}

fn add(name: &str, definition: &str) -> PropertyUpdate {
    let indexes = [(name.to_owned(), Some(definition.to_owned()))].into();
    PropertyUpdate { indexes, ..PropertyUpdate::default() }
}

fn check(kind: Kind, name: &str, definition: &str) -> Result<(), String> {
    let name_of_bucket = "b".to_owned().try_into().expect("a valid name");
    let mut bucket = Definition { name: name_of_bucket, kind, ..Definition::default_bucket(3) };
    bucket.layout = bucket.layout.with_update(&add(name, definition));
    bucket.check().map_err(|error| error.to_string())
}

/// Short strings that often share a prefix, some of them longer than an entry can hold.
fn text() -> impl Strategy<Value = String> {
    (prop_oneof![Just(0), 1015..1030usize], "[\\x00\\x01a\u{ff}]{0,3}")
        .prop_map(|(length, end)| "a".repeat(length) + &end)
}

fn number() -> impl Strategy<Value = f64> {
    prop_oneof![(-3..3).prop_map(f64::from), Just(-0.0), proptest::num::f64::NORMAL]
}

proptest! {
    #[test]
    fn index_values_have_the_order_of_their_tuples(a in (text(), number()), b in (text(), number())) {
        let value = |(text, number): &(String, f64)| {
            let document = json!({"s": text, "n": number}).to_string();
            index("/s,/n:number").value_of(document.as_bytes()).expect("both parts exist")
        };
        prop_assert_eq!(Some(value(&a).cmp(&value(&b))), a.partial_cmp(&b));
    }

    /// A matching value must also lie within the scanned positions, however long it is.
    #[test]
    fn query_selects_exactly_the_matching_values(
        (first, second) in (number(), text()),
        equal in number(),
        (from, to, prefix) in (option::of(text()), option::of(text()), option::of(text())),
    ) {
        let index = index("/n:number,/s");
        let (from, to) = if prefix.is_some() { (None, None) } else { (from, to) };
        prop_assume!(to.is_none() || from <= to);
        let expected = first == equal
            && from.as_ref().is_none_or(|from| *from <= second)
            && to.as_ref().is_none_or(|to| second < *to)
            && prefix.as_ref().is_none_or(|prefix| second.starts_with(prefix));
        let [from, to, prefix] = [from, to, prefix].map(|bound| bound.map(Bytes::from));
        let equal = vec![json!(equal).to_string().into()];
        let request = FindRequest { equal, from, to, prefix, ..query() };
        let values = request.values(index).expect("the bounds fit");
        let document = json!({"n": first, "s": second}).to_string();
        let value = index.value_of(document.as_bytes()).expect("both parts exist");
        prop_assert_eq!(values.contains(&value), expected);
        prop_assert!(!expected || request.positions(&values).contains(&position(&value, b"\xff")));
    }
}

#[test]
fn document_without_a_part_of_the_right_type_is_not_indexed() {
    let is_indexed = |definition, text: &str| index(definition).value_of(text.as_bytes()).is_some();
    assert!(is_indexed("/a/1/b~1c", r#"{"a": [0, {"b/c": ""}]}"#));
    assert!(is_indexed("/dc:title:string,/ok:boolean", r#"{"dc:title": "t", "ok": false}"#));
    assert!(is_indexed("", "not JSON") && is_indexed(":number", " 1e3\n"));
    let nested = format!(r#"{{"a": "x", "b": {}}}"#, "[".repeat(100_000));
    for text in ["", "a", "{}", "[]", r#"{"a": 1}"#, r#"{"a": null}"#, r#"{"a": "x"} 1"#, &nested] {
        assert!(!is_indexed("/a", text), "{text}");
    }
    assert!(!is_indexed("/a:number", r#"{"a": "1"}"#) && !is_indexed(":number", "NaN"));
    assert!(!is_indexed("/a,/b", r#"{"a": "x"}"#));
}

#[test]
fn invalid_definitions_are_rejected_with_their_rule() {
    for (kind, definition) in
        [(Kind::Strong, ""), (Kind::Lww, "/a,/b:number,/c"), (Kind::Map, "f/a,f/b,/c")]
    {
        assert_eq!(check(kind, "a-1_", definition), Ok(()));
    }
    for (kind, name, definition, rule) in [
        (Kind::Counter, "i", "", "only register"),
        (Kind::Lww, "", "/a", "a name has"),
        (Kind::Lww, "a/b", "/a", "a name has"),
        (Kind::Lww, "i", "/a,/b,/c,/d", "3 parts"),
        (Kind::Lww, "i", &"/a".repeat(100), "192 bytes"),
        (Kind::Lww, "i", "status", "begins with `/`"),
        (Kind::Lww, "i", "/a,", "each needs a JSON pointer"),
        (Kind::Lww, "i", "/a~2", "`~0`"),
        (Kind::Lww, "i", "/a:int", "string, number or boolean"),
        (Kind::Map, "i", "/a", "field comes first"),
        (Kind::Map, "i", "city,zip", "two fields"),
    ] {
        let error = check(kind, name, definition).expect_err(definition);
        assert!(error.contains(rule), "{definition}: {error}");
    }
}

#[test]
fn bounds_that_do_not_fit_the_parts_are_rejected() {
    let some = |text: &'static str| Some(Bytes::from(text));
    let one = || vec![Bytes::from("a")];
    for request in [
        FindRequest { limit: 1001, ..query() },
        FindRequest { equal: vec!["a".into(), "1".into(), "1".into()], ..query() },
        FindRequest { equal: vec!["a".into(), "1".into()], to: some("1"), ..query() },
        FindRequest { equal: one(), from: some("one"), ..query() },
        FindRequest { equal: one(), prefix: some("1"), ..query() },
        FindRequest { equal: one(), from: some("10"), to: some("9"), ..query() },
        FindRequest { from: some("a"), prefix: some("a"), ..query() },
    ] {
        let refused = request.values(index("/s,/n:number")).map_err(|failure| failure.code);
        assert_eq!(refused, Err(ErrorCode::BadRange), "{request:?}");
    }
}

/// Atoll 0.1.0 accepts only its own canonical encoding of a registry.
#[test]
fn registry_differs_from_that_of_the_first_release_only_once_it_has_an_index() {
    let mut registry = Registry::new(3);
    assert_eq!(registry.encode(), b"\x01\0\0\0\x0e\0\0\0\0\0\0\0\x07default\0\x03");
    let (id, _) = registry.resolve("default").expect("the bucket exists");
    registry.alter(id, &add("i", "/a"), 1).expect("a valid index");
    registry.raise_min_protocol(Feature::NEWEST.protocol);
    assert_eq!(Registry::decode(&registry.encode(), 3).as_ref(), Ok(&registry));

    let mut other = Registry::new(3);
    other.join(&registry);
    other.join(&Registry::new(3));
    assert_eq!(other, registry);

    registry.raise_min_protocol(Feature::NEWEST.protocol + 1);
    assert!(Registry::decode(&registry.encode(), 3).is_err(), "a node cannot serve it");
    assert!(Registry::decode_for_client(&registry.encode(), 3).is_ok());
}

#[test]
fn change_of_an_index_is_not_sent_to_a_node_that_would_ignore_it() {
    let alter = |update| {
        let change = RegistryChange::Alter(Definition::default_bucket(3).id(), update);
        Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() })
    };
    assert_eq!(alter(PropertyUpdate::default()).check_supported(FIRST_PROTOCOL), Ok(()));
    for request in [alter(add("i", "/a")), Request::Find(query())] {
        assert!(matches!(request.check_supported(FIRST_PROTOCOL), Err(FrameError::TooNew { .. })));
        assert_eq!(request.check_supported(PROTOCOL), Ok(()));
    }
}

#[test]
fn feature_is_refused_with_the_members_that_are_old_or_silent() {
    let status = |version: &str, protocol| {
        Some(NodeStatus { version: version.into(), protocol, ..NodeStatus::default() })
    };
    let mut members = vec![(NodeId(1), status("0.2.0", 6))];
    assert_eq!(Feature::SECONDARY_INDEXES.check_members(members.clone()), Ok(()));
    members.extend([(NodeId(2), status("0.1.0", 0)), (NodeId(3), None)]);
    let failure = Feature::SECONDARY_INDEXES.check_members(members).expect_err("n2 is old");
    assert_eq!(failure.code, ErrorCode::UpgradeRequired);
    assert!(failure.detail.contains("but n2 runs 0.1.0, n3 did not report"), "{failure}");
}

#[test]
fn stored_format_rises_only_with_the_minimum_protocol() {
    let format = StoredFormat(15);
    assert_eq!([0, FIRST_PROTOCOL, 6].map(|protocol| format.number(protocol)), [15, 15, 16]);
    assert!(!format.is_supported(14) && format.is_supported(15) && format.is_supported(16));
    assert!(!format.is_supported(format.number(Feature::NEWEST.protocol + 1).into()));
}

#[test]
fn unusual_json_in_another_field_does_not_hide_a_document() {
    let nested = "[".repeat(100_000) + &"]".repeat(100_000);
    let expected = index("/a").value_of(br#"{"a": "x"}"#);
    for other in
        [r#""b": "\ud800""#, r#""\ud800": 1"#, r#""b": 1e999"#, &format!(r#""b": {nested}"#)]
    {
        let document = format!(r#" {{{other}, "\u0061": "\u0078"}}"#);
        assert_eq!(index("/a").value_of(document.as_bytes()), expected, "{document:.30}");
    }
}
