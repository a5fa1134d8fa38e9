//! Operations in JSON: what a POST says to a value that merges.
//!
//! ```text
//!   {"increment": 5}                          a counter; of a strong key, its number
//!   {"increment": {"session": "1f…", "sequence": 3, "total": 12}}
//!                                             the same by a running total, which may be sent again and counts once
//!   {"add": ["sea", "sun"]}  {"remove": ["sea"]}      a set
//!   {"enable": true}         {"enable": false}        a flag
//!   {"raise": 9}                                      a maximum
//!   {"put": "text"}                                   a register, as PUT does it
//!   {"update": [{"field": "visits", "kind": "counter", "increment": 1}, {"field": "old", "kind": "set", "drop": true}]}
//! ```
//!
//! Names and values are text, or `{"base64": "…"}` for any bytes. A number that JSON readers would round may stand in quotes.

use atoll_client::{Field, FieldChange, Increment, Kind, Operation};
use atoll_output::choices::parse_operation;
use bytes::Bytes;
use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::{Map, Value};

/// How deep maps may lie in maps here; the store says itself what it takes.
const DEPTH_MAX: usize = 16;

/// Any bytes: as text, or in base64.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Text(pub(crate) Bytes);

/// A whole number of 64 bits, perhaps in quotes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Number<T>(pub(crate) T);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Form {
            Text(String),
            Bytes(InBase64),
        }
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct InBase64 {
            base64: String,
        }
        let form = Form::deserialize(from)
            .map_err(|_| D::Error::custom("expected text, or {\"base64\": \"…\"}"))?;
        match form {
            Form::Text(text) => Ok(Text(text.into())),
            Form::Bytes(InBase64 { base64 }) => {
                let bytes = BASE64.decode(base64.as_bytes());
                Ok(Text(
                    bytes.map_err(|error| D::Error::custom(format!("no base64: {error}")))?.into(),
                ))
            }
        }
    }
}

impl<'de, T: std::str::FromStr> Deserialize<'de> for Number<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = match Value::deserialize(from)? {
            Value::String(text) => text,
            other => other.to_string(),
        };
        let number = text.parse().map(Number);
        number.map_err(|_| D::Error::custom(format!("`{text}` is no whole number of 64 bits")))
    }
}

/// `true`, and nothing else: what is not wanted is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Yes;

impl<'de> Deserialize<'de> for Yes {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match bool::deserialize(from)? {
            true => Ok(Yes),
            false => Err(D::Error::custom("it is `true`, or left out")),
        }
    }
}

/// Reads the one operation that a request brings.
///
/// # Errors
/// What is wrong with it.
pub(crate) fn parse(json: &[u8]) -> Result<Operation, String> {
    let document: Map<String, Value> = serde_json::from_slice(json).map_err(|error| {
        format!("an operation is an object, such as {{\"increment\": 1}}: {error}")
    })?;
    of_object(document, 0)
}

/// The operation in an object that has nothing else in it.
pub(crate) fn of_object(document: Map<String, Value>, depth: usize) -> Result<Operation, String> {
    let mut all = document.into_iter();
    let (Some((name, value)), None) = (all.next(), all.next()) else {
        return Err(format!("exactly one operation: {OPERATIONS}"));
    };
    let names =
        |value| read::<Vec<Text>>(&name, value).map(|all| all.into_iter().map(|it| it.0).collect());
    Ok(match name.as_str() {
        "put" => Operation::Put { value: read::<Text>(&name, value)?.0, expires_ms: None },
        "increment" => Operation::Increment(increment(&name, value)?),
        "add" => Operation::Add(names(value)?),
        "remove" => Operation::Remove(names(value)?),
        "enable" if read::<bool>(&name, value.clone())? => Operation::Enable,
        "enable" => Operation::Disable,
        "raise" => Operation::Raise(read::<Number<i64>>(&name, value)?.0),
        "update" if depth < DEPTH_MAX => {
            let fields: Vec<Map<String, Value>> = read(&name, value)?;
            let changes = fields.into_iter().map(|field| field_change(field, depth + 1));
            Operation::Update(changes.collect::<Result<_, _>>()?)
        }
        "update" => return Err(format!("maps lie at most {DEPTH_MAX} deep")),
        _ => return Err(format!("`{name}` is no operation; there are {OPERATIONS}")),
    })
}

const OPERATIONS: &str = "put, increment, add, remove, enable, raise, update";

fn increment(name: &str, value: Value) -> Result<Increment, String> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Total {
        session: String,
        sequence: Number<u64>,
        total: Number<i64>,
    }
    if !value.is_object() {
        return Ok(Increment::Once(read::<Number<i64>>(name, value)?.0));
    }
    let Total { session, sequence, total } = read(name, value)?;
    let session = parse_operation(&session).map_err(|why| format!("`session`: {why}"))?;
    Ok(Increment::Session { session, sequence: sequence.0, total: total.0 })
}

fn field_change(
    mut change: Map<String, Value>,
    depth: usize,
) -> Result<(Field, FieldChange), String> {
    let mut take = |name: &str| {
        change.remove(name).ok_or_else(|| format!("each change in `update` has a `{name}`"))
    };
    let name = read::<Text>("field", take("field")?)?.0;
    let word = read::<String>("kind", take("kind")?)?;
    let kind = Kind::MERGED.into_iter().find(|kind| kind.word() == word).ok_or_else(|| {
        format!(
            "`{word}` is no kind of a field; there are {}",
            Kind::MERGED.map(Kind::word).join(", ")
        )
    })?;
    let field = Field { name, kind };
    if change.len() == 1 && change.get("drop") == Some(&Value::Bool(true)) {
        return Ok((field, FieldChange::Remove));
    }
    Ok((field, FieldChange::Change(of_object(change, depth)?)))
}

fn read<T: for<'de> Deserialize<'de>>(name: &str, value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| format!("`{name}`: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each operation that the documentation names.
    #[test]
    fn operations_are_read() {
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
        let field = |name: &'static str, kind| Field { name: name.into(), kind };
        check(
            r#"{"update": [{"field": "visits", "kind": "counter", "increment": 1},
                {"field": "home", "kind": "map", "update": [{"field": "old", "kind": "set", "drop": true}]}]}"#,
            Operation::Update(vec![
                (field("visits", Kind::Counter), FieldChange::Change(once(1))),
                (
                    field("home", Kind::Map),
                    FieldChange::Change(Operation::Update(vec![(
                        field("old", Kind::Set),
                        FieldChange::Remove,
                    )])),
                ),
            ]),
        );
    }

    /// What is no operation is refused with what would be one.
    #[test]
    fn what_is_none_is_refused() {
        let check = |json: &str, why: &str| {
            let error = parse(json.as_bytes()).expect_err(json);
            assert!(error.contains(why), "{json}: {error}");
        };
        check("5", "an operation is an object");
        check("{}", "exactly one operation");
        check(r#"{"increment": 1, "raise": 2}"#, "exactly one operation");
        check(r#"{"incr": 1}"#, "`incr` is no operation; there are put, increment");
        check(r#"{"increment": 1.5}"#, "no whole number");
        check(r#"{"increment": {"session": "0", "sequence": 1, "total": 1}}"#, "`session`");
        check(r#"{"add": [{"base64": "%"}]}"#, "no base64");
        check(r#"{"enable": "yes"}"#, "`enable`");
        check(r#"{"update": [{"kind": "set", "add": []}]}"#, "has a `field`");
        check(r#"{"update": [{"field": "a", "kind": "list", "add": []}]}"#, "no kind of a field");
        let deep = (0..=DEPTH_MAX).fold(r#""raise": 1"#.to_owned(), |inner, _| {
            format!(r#""update": [{{"field": "a", "kind": "map", {inner}}}]"#)
        });
        check(&format!("{{{deep}}}"), "at most 16 deep");
    }
}
