//! Parses the JSON operations that POST requests apply to CRDT values.
//!
//! ```text
//!   {"increment": 5}                          a counter, or a numeric strong key
//!   {"increment": {"session": "1f…", "sequence": 3, "total": 12}}
//!                                             idempotent increment using a running total
//!   {"add": ["sea", "sun"]}  {"remove": ["sea"]}      a set
//!   {"enable": true}         {"enable": false}        a flag
//!   {"raise": 9}                                      a maximum
//!   {"put": "text"}                                   a register, same as PUT
//!   {"update": [{"field": "visits", "kind": "counter", "increment": 1},
//!               {"field": "old", "kind": "set", "drop": true}]}
//! ```
//!
//! Names and values are strings, or `{"base64": "…"}` for arbitrary bytes. Integers may be quoted
//! to avoid rounding by JSON libraries.

use atoll_client::{FieldChange, Increment, Kind, MapField, Operation, export::JsonBytes};
use atoll_output::options::parse_operation;
use bytes::Bytes;
use itertools::Itertools;
use serde::{Deserialize, Deserializer, de::DeserializeOwned, de::Error};
use serde_json::{Map, Value};

/// The parser's limit on map nesting. The store enforces its own limit.
const DEPTH_MAX: usize = 16;

/// A 64-bit integer, optionally quoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JsonInteger<T>(pub(crate) T);

impl<'de, T: std::str::FromStr> Deserialize<'de> for JsonInteger<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = match Value::deserialize(deserializer)? {
            Value::String(text) => text,
            other => other.to_string(),
        };
        text.parse()
            .map(JsonInteger)
            .map_err(|_| D::Error::custom(format!("`{text}` is not a 64-bit integer")))
    }
}

/// A flag that must be `true` if it is present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TrueOnly;

impl<'de> Deserialize<'de> for TrueOnly {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if bool::deserialize(deserializer)? {
            Ok(TrueOnly)
        } else {
            Err(D::Error::custom("must be `true` or omitted"))
        }
    }
}

/// Parses the operation in a request body.
///
/// # Errors
/// Returns a description of the syntax error.
pub(crate) fn parse(json: &[u8]) -> Result<Operation, String> {
    let document: Map<String, Value> = serde_json::from_slice(json).map_err(|error| {
        format!("the operation must be a JSON object, e.g. {{\"increment\": 1}}: {error}")
    })?;
    from_object(document, 0)
}

/// Removes a field with bytes from an object, and returns them if the field was present.
pub(crate) fn take_bytes(
    fields: &mut Map<String, Value>,
    name: &str,
) -> Result<Option<Bytes>, String> {
    fields.remove(name).map(|value| Ok(read::<JsonBytes>(name, value)?.0)).transpose()
}

/// Parses the operation of one change in a batch, which may also be `{"delete": true}`.
pub(crate) fn from_change(fields: Map<String, Value>) -> Result<Operation, String> {
    match fields.get("delete") {
        Some(Value::Bool(true)) if fields.len() == 1 => Ok(Operation::Clear),
        _ => from_object(fields, 0),
    }
}

/// Parses an object whose only field is an operation.
fn from_object(document: Map<String, Value>, depth: usize) -> Result<Operation, String> {
    let Ok((name, value)) = document.into_iter().exactly_one() else {
        return Err(format!("expected exactly one operation: {OPERATIONS}"));
    };
    let names = |value| {
        read::<Vec<JsonBytes>>(&name, value)
            .map(|all| all.into_iter().map(|bytes| bytes.0).collect())
    };
    Ok(match name.as_str() {
        "put" => Operation::put(read::<JsonBytes>(&name, value)?.0),
        "increment" => Operation::Increment(increment(&name, value)?),
        "add" => Operation::Add(names(value)?),
        "remove" => Operation::Remove(names(value)?),
        "enable" if read::<bool>(&name, value.clone())? => Operation::Enable,
        "enable" => Operation::Disable,
        "raise" => Operation::Raise(read::<JsonInteger<i64>>(&name, value)?.0),
        "update" if depth < DEPTH_MAX => {
            let fields: Vec<Map<String, Value>> = read(&name, value)?;
            let changes = fields.into_iter().map(|field| field_change(field, depth + 1));
            Operation::Update(changes.collect::<Result<_, _>>()?)
        }
        "update" => return Err(format!("maps can be nested at most {DEPTH_MAX} deep")),
        _ => return Err(format!("unknown operation `{name}`; expected one of {OPERATIONS}")),
    })
}

const OPERATIONS: &str = "put, increment, add, remove, enable, raise, update";

fn increment(name: &str, value: Value) -> Result<Increment, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct RunningTotal {
        session: String,
        sequence: JsonInteger<u64>,
        total: JsonInteger<i64>,
        #[serde(default)]
        resumes: bool,
    }
    if !value.is_object() {
        return Ok(Increment::Once(read::<JsonInteger<i64>>(name, value)?.0));
    }
    let RunningTotal { session, sequence, total, resumes } = read(name, value)?;
    let session = parse_operation(&session).map_err(|reason| format!("`session`: {reason}"))?;
    let sequence = sequence.0;
    let total = total.0;
    Ok(if resumes {
        Increment::Resumed { session, sequence, total }
    } else {
        Increment::Session { session, sequence, total }
    })
}

fn field_change(
    mut change: Map<String, Value>,
    depth: usize,
) -> Result<(MapField, FieldChange), String> {
    let mut take = |name: &str| {
        change.remove(name).ok_or_else(|| format!("each change in `update` requires a `{name}`"))
    };
    let name = read::<JsonBytes>("field", take("field")?)?.0;
    let label = read::<String>("kind", take("kind")?)?;
    let kind =
        Kind::MERGEABLE.into_iter().find(|kind| kind.as_str() == label).ok_or_else(|| {
            format!(
                "unknown field kind `{label}`; expected one of {}",
                Kind::MERGEABLE.map(Kind::as_str).join(", ")
            )
        })?;
    let field = MapField { name, kind };
    if change.len() == 1 && change.get("drop") == Some(&Value::Bool(true)) {
        return Ok((field, FieldChange::Remove));
    }
    Ok((field, FieldChange::Change(from_object(change, depth)?)))
}

fn read<T: DeserializeOwned>(name: &str, value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| format!("`{name}`: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn documented_operations_are_parsed() {
        let check =
            |json: &str, expected: Operation| assert_eq!(parse(json.as_bytes()), Ok(expected));
        let once = |by| Operation::Increment(Increment::Once(by));
        check(r#"{"increment": 5}"#, once(5));
        check(r#"{"increment": "-9223372036854775808"}"#, once(i64::MIN));
        let total = Increment::Session { session: 0x1f, sequence: 3, total: 12 };
        check(
            r#"{"increment": {"session": "1f", "sequence": 3, "total": 12}}"#,
            Operation::Increment(total),
        );
        check(
            r#"{"add": ["sea", {"base64": "/w=="}]}"#,
            Operation::Add(vec!["sea".into(), Bytes::from_static(b"\xff")]),
        );
        check(r#"{"remove": ["sea"]}"#, Operation::Remove(vec!["sea".into()]));
        check(r#"{"enable": true}"#, Operation::Enable);
        check(r#"{"enable": false}"#, Operation::Disable);
        check(r#"{"raise": 9}"#, Operation::Raise(9));
        let field = |name: &'static str, kind| MapField { name: name.into(), kind };
        check(
            r#"{"update": [{"field": "visits", "kind": "counter", "increment": 1},
                {"field": "address", "kind": "map", "update": [{"field": "old", "kind": "set", "drop": true}]}]}"#,
            Operation::Update(vec![
                (field("visits", Kind::Counter), FieldChange::Change(once(1))),
                (
                    field("address", Kind::Map),
                    FieldChange::Change(Operation::Update(vec![(
                        field("old", Kind::Set),
                        FieldChange::Remove,
                    )])),
                ),
            ]),
        );
    }

    #[test]
    fn invalid_operations_are_rejected_with_a_reason() {
        let check = |json: &str, reason: &str| {
            let error = parse(json.as_bytes()).expect_err(json);
            assert!(error.contains(reason), "{json}: {error}");
        };
        check("5", "must be a JSON object");
        check("{}", "exactly one operation");
        check(r#"{"increment": 1, "raise": 2}"#, "exactly one operation");
        check(r#"{"incr": 1}"#, "unknown operation `incr`; expected one of put, increment");
        check(r#"{"increment": 1.5}"#, "not a 64-bit integer");
        check(r#"{"increment": {"session": "0", "sequence": 1, "total": 1}}"#, "`session`");
        check(r#"{"add": [{"base64": "%"}]}"#, "invalid base64");
        check(r#"{"enable": "yes"}"#, "`enable`");
        check(r#"{"update": [{"kind": "set", "add": []}]}"#, "requires a `field`");
        check(r#"{"update": [{"field": "a", "kind": "list", "add": []}]}"#, "unknown field kind");
        let deep = (0..=DEPTH_MAX).fold(r#""raise": 1"#.to_owned(), |inner, _| {
            format!(r#""update": [{{"field": "a", "kind": "map", {inner}}}]"#)
        });
        check(&format!("{{{deep}}}"), "at most 16 deep");
    }
}
